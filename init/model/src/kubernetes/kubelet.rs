//! Configuration of the kubelet (`kubelet.config.k8s.io/v1beta1`, KubeletConfiguration).

use serde_json::{Value, json};

use crate::certificates::profile::KUBELET_SERVING_FILES;
use crate::kubernetes::static_pods::CIPHER_SUITES;
use crate::kubernetes::{RenderContext, RenderedFile, select_dns_address, yaml};
use crate::node_removal::SHUTDOWN_GRACE_SECONDS;
use crate::paths;

/// Directory for FlexVolume plugins. The default directory is on the read-only root file system.
pub const VOLUME_PLUGIN_DIR: &str = "/var/lib/kubelet/volume-plugins";

/// With the threshold of evictions, this is what preflight demands of a worker.
const RESERVED_MEMORY: &str = "300Mi";

/// Returns whether a rendered configuration has [`RenderContext::reserves_memory`].
pub fn reserves_memory(config: &str) -> bool {
    serde_saphyr::from_str::<Value>(config).is_ok_and(|config| config["systemReserved"]["memory"] == RESERVED_MEMORY)
}

/// Renders the configuration file and the flags.
pub fn render_files(context: &RenderContext<'_>) -> Vec<RenderedFile> {
    vec![
        RenderedFile::private(
            format!("{}/kubelet.yaml", paths::RENDERED_CONFIG),
            yaml::to_string(&build_config(context)),
        ),
        RenderedFile::new(
            format!("{}/kubelet.env", paths::RENDERED_CONFIG),
            format!("KUBELET_ARGS={}\n", build_arguments(context)),
        ),
    ]
}

/// Returns the flags that have no equivalent in the configuration file. The systemd unit passes them on, split at
/// spaces: names, addresses and labels contain none.
fn build_arguments(context: &RenderContext<'_>) -> String {
    let mut arguments = vec![
        "--kubeconfig=/etc/kubernetes/kubelet.conf".to_owned(),
        format!("--hostname-override={}", context.node.name),
        format!("--node-ip={}", context.node.address),
    ];
    let labels: Vec<String> = select_own_labels(context).map(|(key, value)| format!("{key}={value}")).collect();
    if !labels.is_empty() {
        arguments.push(format!("--node-labels={}", labels.join(",")));
    }
    arguments.join(" ")
}

/// Returns the labels that the kubelet sets on its own Node. On a control plane the agent sets the others.
fn select_own_labels<'a>(context: &'a RenderContext<'_>) -> impl Iterator<Item = (&'a String, &'a String)> {
    let is_control_plane = context.is_control_plane();
    context
        .settings
        .node
        .labels
        .iter()
        .filter(move |(key, _)| is_custom_label(key) || (!is_control_plane && is_allowed_kubernetes_label(key)))
}

/// Whether the label is outside the domains of Kubernetes.
fn is_custom_label(key: &str) -> bool {
    let (domain, _) = key.split_once('/').unwrap_or(("", key));
    !is_subdomain(domain, "kubernetes.io") && !is_subdomain(domain, "k8s.io")
}

/// Whether the label is in a domain of Kubernetes and a kubelet may still set it on its own Node
/// (`k8s.io/kubelet/pkg/apis`, well-known labels).
fn is_allowed_kubernetes_label(key: &str) -> bool {
    let (domain, name) = key.split_once('/').unwrap_or(("", key));
    is_subdomain(domain, "kubelet.kubernetes.io")
        || is_subdomain(domain, "node.kubernetes.io")
        || (domain == "topology.kubernetes.io" && matches!(name, "zone" | "region"))
}

/// Whether `domain` is `parent` or one of its subdomains.
fn is_subdomain(domain: &str, parent: &str) -> bool {
    domain.strip_suffix(parent).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
}

/// Returns the labels of the settings that a worker cannot set on its Node: NodeRestriction reserves them for
/// cluster admins.
pub fn find_restricted_labels(settings: &crate::settings::Settings) -> Vec<&str> {
    settings
        .node
        .labels
        .keys()
        .map(String::as_str)
        .filter(|key| !is_custom_label(key) && !is_allowed_kubernetes_label(key))
        .collect()
}

fn build_config(context: &RenderContext<'_>) -> Value {
    let files = KUBELET_SERVING_FILES.paths();
    json!({
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        "staticPodPath": paths::MANIFESTS,
        "containerRuntimeEndpoint": "unix:///run/containerd/containerd.sock",
        "cgroupDriver": "systemd",
        "clusterDNS": [select_dns_address(context.settings)],
        "clusterDomain": context.settings.cluster.dns_domain,
        // Lists the servers behind systemd-resolved's stub resolver, which pods cannot reach.
        "resolvConf": "/run/systemd/resolve/resolv.conf",
        "authentication": {
            "anonymous": {"enabled": false},
            "webhook": {"enabled": true, "cacheTTL": "2m0s"},
            "x509": {"clientCAFile": "/etc/kubernetes/pki/ca.crt"},
        },
        "authorization": {"mode": "Webhook"},
        "readOnlyPort": 0,
        "tlsCertFile": files[1],
        "tlsPrivateKeyFile": files[0],
        "tlsCipherSuites": CIPHER_SUITES,
        "tlsMinVersion": "VersionTLS12",
        // kubeboot renews all certificates of this node. A control plane authenticates by its own CA keys, a
        // worker by its node key. An old certificate alone is not enough: with it, a removed machine could renew
        // its certificates as long as another machine has its name.
        "rotateCertificates": false,
        "seccompDefault": true,
        "podPidsLimit": 4096,
        // One large image, or a registry that does not answer, must not hold up the pulls of all other pods.
        "serializeImagePulls": false,
        "maxParallelImagePulls": 4,
        "streamingConnectionIdleTimeout": "4h0m0s",
        "failSwapOn": true,
        // kube-proxy and flannel use nftables, so there are no iptables rules to maintain.
        "makeIPTablesUtilChains": false,
        "volumePluginDir": VOLUME_PLUGIN_DIR,
        "registerWithTaints": parse_taints(context),
        // An API server exits after 20 s without etcd. After a power failure of all control planes etcd is down for
        // longer, and the kubelet's default back-off would grow to five minutes.
        "crashLoopBackOff": {"maxContainerRestartPeriod": if context.is_control_plane() { "20s" } else { "5m0s" }},
        "shutdownGracePeriod": format!("{}s", SHUTDOWN_GRACE_SECONDS + 10),
        "shutdownGracePeriodCriticalPods": "10s",
        "systemReserved": {"cpu": "50m", "memory": if context.reserves_memory { RESERVED_MEMORY } else { "128Mi" }},
        "evictionHard": {
            "imagefs.available": "10%",
            "memory.available": "100Mi",
            "nodefs.available": "10%",
            "nodefs.inodesFree": "5%",
        },
        "containerLogMaxSize": "10Mi",
        "containerLogMaxFiles": 5,
        "eventRecordQPS": 50,
    })
}

/// Parses the taints of the setting `node.taints`, each `key[=value]:Effect`.
fn parse_taints(context: &RenderContext<'_>) -> Vec<Value> {
    let parse_taint = |text: &String| {
        let (key, effect) = text.rsplit_once(':')?;
        let (key, value) = key.split_once('=').unwrap_or((key, ""));
        Some(json!({"key": key, "value": value, "effect": effect}))
    };
    context.settings.node.taints.iter().filter_map(parse_taint).collect()
}

#[cfg(test)]
mod tests {
    use crate::kubernetes::kubelet::*;
    use crate::kubernetes::sample;

    #[test]
    fn labels_and_taints_come_from_the_settings() {
        let (mut settings, node) = (sample::settings(), sample::node());
        let label = |key: &str, value: &str| (key.to_owned(), value.to_owned());
        settings.node.labels =
            [label("disk", "ssd"), label("example.org/zone", "a"), label("node-role.kubernetes.io/edge", "")].into();
        settings.node.taints = vec!["dedicated=edge:NoSchedule".into(), "quiet:NoExecute".into()];
        let context = sample::render_context(&settings, &node);
        let text = build_arguments(&context);
        assert!(text.ends_with("--node-labels=disk=ssd,example.org/zone=a"), "{text}");
        let mut worker = settings.clone();
        worker.role = Some(crate::settings::Role::Worker);
        worker.node.labels.insert("topology.kubernetes.io/zone".into(), "b".into());
        let text = build_arguments(&sample::render_context(&worker, &node));
        assert!(text.ends_with("--node-labels=disk=ssd,example.org/zone=a,topology.kubernetes.io/zone=b"), "{text}");
        assert_eq!(find_restricted_labels(&worker), ["node-role.kubernetes.io/edge"]);
        assert_eq!(
            parse_taints(&context),
            [
                json!({"key": "dedicated", "value": "edge", "effect": "NoSchedule"}),
                json!({"key": "quiet", "value": "", "effect": "NoExecute"}),
            ]
        );
    }
}
