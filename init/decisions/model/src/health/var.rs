//! A `/var` that can't be written. The kubelet does not notice it: its node stays Ready, and takes pods that never
//! start. So the node cordons itself until `/var` is well again.

use base::api_objects::{Node, Pod};
use base::certificates::UnixSeconds;
use base::fix::{Fix, Problem};
use base::release::timestamp::Timestamp;
use serde_json::{Value, json};

use crate::health::Outcome;

/// On a Node while its `/var` is read-only. It says who has cordoned the node, as no marker on that file system could.
pub const READ_ONLY_ANNOTATION: &str = "kubeboot.local/read-only-var";
const CORDONED_BY_NODE: &str = "cordoned-by-node";
const CORDONED_BY_OTHERS: &str = "cordoned-by-others";

/// `problem` is the error with which the kernel refuses to write.
pub fn check_var(name: &str, problem: Option<impl std::fmt::Display>) -> Outcome {
    let Some(problem) = problem else { return Ok("/var can be written".to_owned()) };
    Err(Problem::new(format!("/var is read-only ({problem}), so no pod can start here"), advise_on_disk(name, "")))
}

/// Returns the finding and the fix for a `/var` that can't be read either. Without its files, a node can't drain itself.
pub fn describe_unreadable_var(name: &str, problem: impl std::fmt::Display) -> (String, Fix) {
    let fix = advise_on_disk(name, " --without-drain").say(". If the node does not answer, switch it off and on.");
    (format!("/var can be neither written nor read ({problem}), so no pod can start here"), fix)
}

pub(crate) fn advise_on_disk(name: &str, flag: &str) -> Fix {
    Fix::new("look for errors of the disk with ")
        .run_here("kubeboot logs --kernel")
        .say(", then let a boot check the file system: ")
        .run(format!("kubeboot node reboot {name}{flag}"))
}

/// Returns the patch that cordons the node, or that undoes this cordon. An admin's cordon stays as it is.
pub fn plan_cordon(node: &Node, is_read_only: bool) -> Option<Value> {
    let is_cordoned = node.spec.unschedulable;
    let (annotation, unschedulable) = match (is_read_only, node.metadata.annotations.get(READ_ONLY_ANNOTATION)) {
        (true, _) if !is_cordoned => (Some(CORDONED_BY_NODE), true),
        (true, None) => (Some(CORDONED_BY_OTHERS), true),
        (false, Some(by)) => (None, is_cordoned && by != CORDONED_BY_NODE),
        (true, Some(_)) | (false, None) => return None,
    };
    // With the version, the patch fails if an admin has cordoned the node since it was read.
    let version = &node.metadata.resource_version;
    let metadata = json!({"resourceVersion": version, "annotations": {READ_ONLY_ANNOTATION: annotation}});
    Some(json!({"metadata": metadata, "spec": {"unschedulable": unschedulable}}))
}

/// Returns the patch after which the node's cordon is an admin's.
pub fn build_cordon_handover() -> Value {
    json!({"metadata": {"annotations": {READ_ONLY_ANNOTATION: CORDONED_BY_OTHERS}}, "spec": {"unschedulable": true}})
}

/// Returns whether a pod that is being deleted has had all the time that it asked for. With a read-only `/var`, the
/// kubelet can't remove the pod's files, and so it never reports the pod's end.
pub fn is_overdue(pod: &Pod, now: UnixSeconds) -> bool {
    let end = pod.metadata.deletion_timestamp.as_ref().and_then(|time| time.parse::<Timestamp>().ok());
    end.is_some_and(|end| end.unix() <= now)
}

#[cfg(test)]
mod tests {
    use crate::health::var::*;

    #[test]
    fn node_undoes_only_its_own_cordon() {
        let plan = |is_cordoned: bool, annotation: Option<&str>, is_read_only| {
            let mut node = Node::default();
            node.spec.unschedulable = is_cordoned;
            node.metadata.annotations.extend(annotation.map(|by| (READ_ONLY_ANNOTATION.to_owned(), by.to_owned())));
            plan_cordon(&node, is_read_only).map_or(Value::Null, |patch| {
                json!([patch["spec"]["unschedulable"], patch["metadata"]["annotations"][READ_ONLY_ANNOTATION]])
            })
        };
        let (own, others) = (Some(CORDONED_BY_NODE), Some(CORDONED_BY_OTHERS));
        assert_eq!(plan(false, None, true), json!([true, own]));
        assert_eq!(plan(false, others, true), json!([true, own]), "it was uncordoned, and still starts no pod");
        assert_eq!(plan(true, own, false), json!([false, null]));
        assert_eq!(plan(true, None, true), json!([true, others]));
        assert_eq!(plan(true, others, false), json!([true, null]));
        assert!([plan(true, own, true), plan(true, None, false), plan(false, None, false)].iter().all(Value::is_null));
    }

    #[test]
    fn deleted_pod_is_overdue_after_its_grace_period() {
        let mut pod = Pod::default();
        assert!(!is_overdue(&pod, 100));
        pod.metadata.deletion_timestamp = Some("1970-01-01T00:01:00Z".to_owned());
        assert_eq!([is_overdue(&pod, 59), is_overdue(&pod, 60)], [false, true]);
    }

    #[test]
    fn read_only_var_is_named_with_the_reboot() {
        assert!(check_var("w-1", None::<&str>).is_ok());
        let finding = check_var("w-1", Some("Read-only file system")).unwrap_err();
        assert!(finding.starts_with("/var is read-only") && finding.ends_with("kubeboot node reboot w-1"), "{finding}");
    }
}
