//! Accesses a machine's API server with the kubectl of the tested release.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use image_builder::command;
use image_builder::qemu::find_free_port;
use serde_json::Value;

use crate::command::run_with_input;
use crate::wait::{POLL_INTERVAL, PollOutcome, wait_until};

/// kubectl, configured for one machine.
#[derive(Debug, Clone)]
pub struct Kubectl {
    /// Path of the program.
    pub program: PathBuf,
    /// Path of the kubeconfig.
    pub kubeconfig: PathBuf,
    /// The network namespace in which kubectl runs; none means the host's own.
    pub network_namespace: Option<String>,
    /// URL of the API server, if it differs from the one in the kubeconfig.
    pub server_url: Option<String>,
}

impl Kubectl {
    /// Creates a kubectl command with these arguments, in the right network namespace.
    #[must_use]
    pub fn command(&self, arguments: &[&str]) -> Command {
        let mut command = command_in_namespace(self.network_namespace.as_deref(), &self.program.to_string_lossy());
        command.arg("--kubeconfig").arg(&self.kubeconfig).arg("--request-timeout=40s");
        if let Some(server) = &self.server_url {
            command.args(["--server", server]);
        }
        command.args(arguments);
        // Without this, kubectl would write its discovery cache to the home directory of the user who runs the tests.
        command.env("KUBECACHEDIR", self.kubeconfig.with_extension("cache"));
        command
    }

    /// Runs kubectl and returns its output.
    ///
    /// # Errors
    /// kubectl failed. The message contains its error output.
    pub fn run(&self, arguments: &[&str]) -> Result<String> {
        command::capture_output(&mut self.command(arguments), &format!("run kubectl {}", arguments.join(" ")))
    }

    /// Returns objects as JSON.
    ///
    /// # Errors
    /// As for [`Kubectl::run`].
    pub fn get(&self, arguments: &[&str]) -> Result<Value> {
        let text = self.run(&[&["get", "-o", "json"], arguments].concat())?;
        serde_json::from_str(&text)
            .with_context(|| format!("the output of kubectl get {} is no JSON", arguments.join(" ")))
    }

    /// Applies manifests (YAML or JSON). Only the API server validates them: for its own validation, kubectl would
    /// first fetch the schema of the whole API, which keeps an emulated machine busy for 20 s.
    ///
    /// # Errors
    /// As for [`Kubectl::run`].
    pub fn apply(&self, manifests: &str) -> Result<()> {
        run_with_input(&mut self.command(&["apply", "--validate=false", "-f", "-"]), manifests.as_bytes()).map(drop)
    }

    /// Runs a command in a pod, given as `POD` or `NAMESPACE/POD`, and returns its output.
    ///
    /// # Errors
    /// As for [`Kubectl::run`].
    pub fn exec(&self, pod: &str, arguments: &[&str]) -> Result<String> {
        let (namespace, pod) = pod.split_once('/').unwrap_or(("default", pod));
        // The usual request timeout would cut the stream.
        self.run(&[&["exec", "--request-timeout=0", "-n", namespace, pod, "--"], arguments].concat())
    }

    /// Whether a pod, given as for [`Kubectl::exec`], runs with every container ready.
    #[must_use]
    pub fn is_pod_ready(&self, pod: &str) -> bool {
        let (namespace, pod) = pod.split_once('/').unwrap_or(("default", pod));
        self.get(&["pod", "-n", namespace, pod]).is_ok_and(|pod| has_ready_containers(&pod))
    }

    /// Waits until a namespace has pods, and all of them run and are ready.
    ///
    /// # Errors
    /// `limit` passed. The message describes each pod that is not ready.
    pub fn wait_for_pods(&self, namespace: &str, limit: Duration) -> Result<()> {
        wait_until(&format!("every pod of {namespace} to run"), limit, POLL_INTERVAL, || {
            let pods = match self.get(&["pods", "-n", namespace]) {
                Ok(pods) => pods["items"].as_array().cloned().unwrap_or_default(),
                Err(error) => return PollOutcome::Pending(format!("{error:#}")),
            };
            let pending: Vec<_> = pods.iter().filter(|pod| !has_ready_containers(pod)).map(describe_pod).collect();
            match (pods.len(), pending.len()) {
                (0, _) => PollOutcome::Pending("there are no pods".into()),
                (_, 0) => PollOutcome::Met(()),
                _ => PollOutcome::Pending(pending.join("; ")),
            }
        })
    }

    /// Waits until a kubectl command succeeds and `accept` returns true for its output.
    ///
    /// # Errors
    /// `limit` passed. The message contains the last output or error.
    pub fn wait_for_output(
        &self,
        condition: &str,
        limit: Duration,
        arguments: &[&str],
        accept: impl Fn(&str) -> bool,
    ) -> Result<String> {
        wait_until(condition, limit, POLL_INTERVAL, || match self.run(arguments) {
            Ok(output) if accept(&output) => PollOutcome::Met(output),
            Ok(output) => PollOutcome::Pending(output),
            Err(error) => PollOutcome::Pending(format!("{error:#}")),
        })
    }

    /// Writes the state of the cluster's nodes and pods to a file, to help find the cause of a failure.
    pub fn write_diagnostics(&self, log: &Path) {
        let commands = [
            &["get", "nodes", "-o", "wide"][..],
            &["get", "pods", "-A", "-o", "wide"],
            &["get", "events", "-A"],
            &["describe", "nodes"],
            &["describe", "pods", "-A"],
        ];
        let outputs = commands.map(|command| {
            let output = self.run(command).unwrap_or_else(|error| format!("{error:#}\n"));
            format!("# kubectl {}\n{output}\n", command.join(" "))
        });
        if let Err(error) = std::fs::write(log, outputs.concat()) {
            eprintln!("can't write {}: {error}", log.display());
        }
    }

    /// Forwards a port of the host to a port of a pod, given as for [`Kubectl::exec`], until the result is dropped.
    ///
    /// # Errors
    /// kubectl can't be started.
    pub fn forward_port(&self, pod: &str, port: u16) -> Result<PortForward> {
        let (namespace, pod) = pod.split_once('/').unwrap_or(("default", pod));
        let namespace = format!("--namespace={namespace}");
        self.start_forward(|local| {
            vec!["port-forward".into(), namespace.clone(), pod.into(), format!("{local}:{port}")]
        })
    }

    /// Makes the API server available on a port of the host until the result is dropped. Requests need no TLS and
    /// have the identity of the kubeconfig. Many requests then need only one start of kubectl.
    ///
    /// # Errors
    /// kubectl can't be started.
    pub fn start_proxy(&self) -> Result<PortForward> {
        self.start_forward(|local| vec!["proxy".into(), format!("--port={local}")])
    }

    /// Does the same as [`Kubectl::start_proxy`] through an address that no API server has in its certificate.
    ///
    /// # Errors
    /// kubectl can't be started.
    pub fn start_proxy_through(&self, url: &str) -> Result<PortForward> {
        let kubectl = Kubectl { server_url: Some(url.to_owned()), ..self.clone() };
        kubectl.start_forward(|local| {
            vec!["proxy".into(), format!("--port={local}"), "--tls-server-name=kubernetes".into()]
        })
    }

    fn start_forward(&self, arguments: impl Fn(u16) -> Vec<String>) -> Result<PortForward> {
        let port = find_free_port()?;
        let mut command = self.command(&["--request-timeout=0"]);
        command.args(arguments(port)).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        let child = command.spawn().context("can't start kubectl")?;
        Ok(PortForward { child, network_namespace: self.network_namespace.clone(), port })
    }
}

/// A port of the host that kubectl forwards.
pub struct PortForward {
    child: Child,
    network_namespace: Option<String>,
    port: u16,
}

impl PortForward {
    /// Fetches a page through the port.
    ///
    /// # Errors
    /// There is no answer within `limit`. The message contains curl's last error.
    pub fn fetch_page(&mut self, limit: Duration) -> Result<String> {
        let url = format!("http://127.0.0.1:{}/", self.port);
        wait_until("an answer through the forwarded port", limit, Duration::from_millis(500), || {
            if let Ok(Some(status)) = self.child.try_wait() {
                return PollOutcome::Impossible(format!("kubectl port-forward ended with {status}"));
            }
            let mut curl = command_in_namespace(self.network_namespace.as_deref(), "curl");
            PollOutcome::from_result(command::capture_output(
                curl.args(["-sS", "--noproxy", "*", "-m", "20", &url]),
                "fetch a page",
            ))
        })
    }

    /// Creates an object with a single request, and waits for the answer for at most `limit`.
    ///
    /// # Errors
    /// There is no answer, or the API server rejects the object.
    pub fn create_object(&self, path: &str, object: &Value, limit: Duration) -> Result<()> {
        let url = format!("http://127.0.0.1:{}{path}", self.port);
        let mut curl = command_in_namespace(self.network_namespace.as_deref(), "curl");
        curl.args(["-sS", "--noproxy", "*", "-f", "-o", "/dev/null", "-H", "Content-Type: application/json"]);
        curl.args(["-m", &limit.as_secs_f32().to_string(), "-d", &object.to_string(), &url]);
        command::capture_output(&mut curl, "create an object").map(drop)
    }
}

impl Drop for PortForward {
    fn drop(&mut self) {
        // The process may have ended already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Checks whether an API server is ready. The request needs no authentication and little of the host's CPU
/// time.
///
/// # Errors
/// The API server can't be reached or is not ready. The message contains its answer.
pub fn check_readyz(namespace: Option<&str>, url: &str) -> Result<()> {
    let mut curl = command_in_namespace(namespace, "curl");
    curl.args(["-sS", "--noproxy", "*", "-k", "-m", "5", "-o", "/dev/null", "-w", "%{http_code}"]);
    curl.arg(format!("{url}/readyz"));
    let status = command::capture_output(&mut curl, "request /readyz")?;
    ensure!(status == "200", "/readyz answers {status}");
    Ok(())
}

/// Creates a command that runs a program in a network namespace, or in the host's own if there is none.
pub fn command_in_namespace(namespace: Option<&str>, program: &str) -> Command {
    match namespace {
        Some(namespace) => {
            let mut command = Command::new("ip");
            command.args(["netns", "exec", namespace, program]);
            command
        }
        None => Command::new(program),
    }
}

/// Whether a pod runs with every container ready.
fn has_ready_containers(pod: &Value) -> bool {
    let statuses = pod["status"]["containerStatuses"].as_array();
    pod["status"]["phase"] == "Running"
        && statuses.is_some_and(|all| !all.is_empty() && all.iter().all(|status| status["ready"] == true))
}

/// Describes a pod and its containers that are not ready, on one line.
fn describe_pod(pod: &Value) -> String {
    let states: Vec<_> = ["initContainerStatuses", "containerStatuses"]
        .iter()
        .filter_map(|key| pod["status"][key].as_array())
        .flatten()
        .filter(|status| status["ready"] != true)
        .map(|status| format!("{} {}", status["name"].as_str().unwrap_or_default(), status["state"]))
        .collect();
    let name = pod["metadata"]["name"].as_str().unwrap_or_default();
    format!("{name} is {} [{}]", pod["status"]["phase"].as_str().unwrap_or("unknown"), states.join(", "))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn pod_is_ready_only_when_each_container_is_ready() {
        let pod = |ready: bool| {
            json!({ "metadata": { "name": "p" }, "status": { "phase": "Running", "containerStatuses": [
                { "name": "a", "ready": true, "state": { "running": {} } },
                { "name": "b", "ready": ready, "state": { "waiting": { "reason": "CrashLoopBackOff" } } },
            ] } })
        };
        assert!(has_ready_containers(&pod(true)) && !has_ready_containers(&pod(false)));
        assert_eq!(describe_pod(&pod(false)), r#"p is Running [b {"waiting":{"reason":"CrashLoopBackOff"}}]"#);
        assert!(!has_ready_containers(&json!({ "status": { "phase": "Running" } })));
    }
}
