//! Configuration of the kubelet (`kubelet.config.k8s.io/v1beta1`, KubeletConfiguration).

use base::api_objects::{Taint, api_types};
use base::certificates::profile::KUBELET_SERVING_FILES;
use base::paths;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use configuration::settings::programs::Document;
use configuration::settings::{Settings, join_with_commas, shutdown};
use serde_json::{Map, Value, json};

use crate::kubernetes::{CIPHER_SUITES, RenderContext, RenderedFile, customize_config, select_dns_address, yaml};

/// The seconds that the kubelet gives ordinary pods when the machine stops.
pub const SHUTDOWN_GRACE_SECONDS: u64 = 20;
/// Directory for FlexVolume plugins. The default directory is on the read-only root file system.
pub const VOLUME_PLUGIN_DIR: &str = "/var/lib/kubelet/volume-plugins";

/// With the threshold of evictions, this is what preflight demands of a worker.
const RESERVED_MEMORY: &str = "300Mi";

/// The first line of a configuration whose own `systemReserved` hides [`RenderContext::reserves_memory`].
const RESERVE_COMMENT: &str = "# reserves memory: ";

/// The kubelet finds the logins for registries in `.docker/config.json` below its home.
const HOME: &str = paths::RENDERED_CONFIG;
pub const LOGINS_DIRECTORY: &str = "/run/kubeboot/config/.docker";

/// The files in which the kubelet assigns processors and memory to containers. It refuses to start with those of
/// another policy.
pub const ASSIGNMENT_FILES: [&str; 2] = ["/var/lib/kubelet/cpu_manager_state", "/var/lib/kubelet/memory_manager_state"];

/// Returns whether a rendered configuration has [`RenderContext::reserves_memory`].
pub fn reserves_memory(config: &str) -> bool {
    if let Some(rest) = config.strip_prefix(RESERVE_COMMENT) {
        return rest.starts_with("true");
    }
    api_types! {
        struct KubeletConfiguration { system_reserved: Resources }
        struct Resources { memory: String }
    }
    serde_saphyr::from_str(config).is_ok_and(|it: KubeletConfiguration| it.system_reserved.memory == RESERVED_MEMORY)
}

/// Returns how many pods the kubelet admits.
pub fn compute_pod_limit(settings: &Settings, cores: usize) -> usize {
    let read = |field| usize::try_from(settings.programs.kubelet.get(field)?.as_u64()?).ok().filter(|it| *it > 0);
    read("maxPods").unwrap_or(110).min(read("podsPerCore").map_or(usize::MAX, |it| it.saturating_mul(cores)))
}

/// Leaves out those of kubeboot's defaults that the kubelet refuses beside one of these fields.
fn drop_conflicting_defaults(mut config: Value, fields: &Document) -> Value {
    let is_serial = fields.get("serializeImagePulls") == Some(&Value::Bool(true));
    let has_priorities = fields.contains_key("shutdownGracePeriodByPodPriority");
    let is_short = shutdown::find_request(fields).is_some_and(|(_, seconds)| seconds < shutdown::CRITICAL_SECONDS);
    let conflicts = |name: &str| {
        (is_serial && name == "maxParallelImagePulls")
            || (is_short && name == "shutdownGracePeriodCriticalPods")
            || (has_priorities && name.starts_with("shutdownGrace"))
    };
    config.as_object_mut().into_iter().for_each(|config| config.retain(|name, _| !conflicts(name)));
    config
}

/// Renders the configuration file, the flags, and the logins for registries.
pub fn render_files(context: &RenderContext<'_>) -> Vec<RenderedFile> {
    let (settings, directory) = (context.settings, paths::RENDERED_CONFIG);
    let mut defaults = drop_conflicting_defaults(build_config(context), &settings.programs.kubelet);
    // The kubelet uses it only when it creates its Node, so an existing Node keeps the ID that it has.
    if let Some(id) = context.provider_id.as_ref().filter(|_| settings.programs.has_external_cloud_provider()) {
        defaults["providerID"] = json!(id);
    }
    let mut config = yaml::to_string(&customize_config(defaults, settings, &settings.programs.kubelet));
    if settings.programs.kubelet.contains_key("systemReserved") {
        config.insert_str(0, &format!("{RESERVE_COMMENT}{}\n", context.reserves_memory));
    }
    let mut files = vec![RenderedFile::private(format!("{directory}/kubelet.yaml"), config)];
    let mut environment = format!("KUBELET_ARGS={}\n", build_arguments(context));
    if !settings.registry.credentials.is_empty() {
        environment += &format!("HOME={HOME}\n");
        files.push(RenderedFile::private(format!("{LOGINS_DIRECTORY}/config.json"), render_logins(settings)));
    }
    files.push(RenderedFile::new(format!("{directory}/kubelet.env"), environment));
    files
}

fn render_logins(settings: &Settings) -> String {
    let encode = |(registry, login): (&String, &String)| (registry.clone(), json!({"auth": STANDARD.encode(login)}));
    json!({"auths": settings.registry.credentials.iter().map(encode).collect::<Map<_, _>>()}).to_string()
}

/// Returns the flags that have no equivalent in the configuration file. The systemd unit passes them on, split at
/// spaces: names, addresses and labels contain none.
fn build_arguments(context: &RenderContext<'_>) -> String {
    let mut arguments = vec![
        "--kubeconfig=/etc/kubernetes/kubelet.conf".to_owned(),
        format!("--hostname-override={}", context.node.name),
        format!("--node-ip={}", join_with_commas(&context.node.addresses())),
    ];
    if context.settings.programs.has_external_cloud_provider() {
        arguments.push("--cloud-provider=external".to_owned());
    }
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
pub fn find_restricted_labels(settings: &Settings) -> Vec<&str> {
    settings.node.labels.keys().map(String::as_str).filter(|key| is_restricted_label(key)).collect()
}

pub fn is_restricted_label(key: &str) -> bool {
    !is_custom_label(key) && !is_allowed_kubernetes_label(key)
}

/// Whether NodeRestriction lets a worker change the label. That includes those which a kubelet sets without being told.
pub fn can_worker_set_label(key: &str) -> bool {
    let is_automatic = matches!(
        key.split_once('/'),
        Some(
            ("kubernetes.io", "hostname" | "os" | "arch")
                | ("beta.kubernetes.io", "instance-type" | "os" | "arch")
                | ("failure-domain.beta.kubernetes.io", "zone" | "region")
        )
    );
    is_automatic || !is_restricted_label(key)
}

/// Whether the label is in the domain that Kubernetes reserves for keeping pods on trusted nodes.
pub fn is_trust_label(key: &str) -> bool {
    key.split_once('/').is_some_and(|(domain, _)| is_subdomain(domain, "node-restriction.kubernetes.io"))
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
        "shutdownGracePeriod": format!("{}s", SHUTDOWN_GRACE_SECONDS + shutdown::CRITICAL_SECONDS),
        "shutdownGracePeriodCriticalPods": format!("{}s", shutdown::CRITICAL_SECONDS),
        "systemReserved": {"cpu": "50m", "memory": if context.reserves_memory { RESERVED_MEMORY } else { "128Mi" }},
        "evictionHard": {
            "imagefs.available": "10%",
            "imagefs.inodesFree": "5%",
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
fn parse_taints(context: &RenderContext<'_>) -> Vec<Taint> {
    context.settings.node.taints.iter().filter_map(|text| Taint::parse(text)).collect()
}

/// Whether two taints have the same key and effect. A node can have only one of them.
pub fn is_same_taint(first: &str, second: &str) -> bool {
    Taint::parse(first).zip(Taint::parse(second)).is_some_and(|(first, second)| first.conflicts_with(&second))
}

#[cfg(test)]
mod tests {
    use crate::kubernetes::kubelet::*;
    use crate::kubernetes::sample;

    #[test]
    fn provider_id_needs_an_external_provider_and_yields_to_the_settings() {
        let render = |settings: &Settings, id: Option<&str>| {
            let node = sample::node();
            let context =
                RenderContext { provider_id: id.map(str::to_owned), ..sample::render_context(settings, &node) };
            let config: Value = serde_saphyr::from_str(&render_files(&context)[0].contents).unwrap();
            config.get("providerID").cloned()
        };
        let mut settings = sample::settings();
        assert_eq!(render(&settings, Some("hcloud://42")), None);
        settings.programs.cloud_provider = Some(configuration::settings::programs::CloudProvider::External);
        assert_eq!(render(&settings, Some("hcloud://42")), Some(json!("hcloud://42")));
        assert_eq!(render(&settings, None), None);
        settings.programs.kubelet.insert("providerID".to_owned(), json!("own://1"));
        assert_eq!(render(&settings, Some("hcloud://42")), Some(json!("own://1")));
    }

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
        worker.role = Some(configuration::settings::Role::Worker);
        worker.node.labels.insert("topology.kubernetes.io/zone".into(), "b".into());
        let text = build_arguments(&sample::render_context(&worker, &node));
        assert!(text.ends_with("--node-labels=disk=ssd,example.org/zone=a,topology.kubernetes.io/zone=b"), "{text}");
        assert_eq!(find_restricted_labels(&worker), ["node-role.kubernetes.io/edge"]);
        assert_eq!(
            json!(parse_taints(&context)),
            json!([{"key": "dedicated", "value": "edge", "effect": "NoSchedule"}, {"key": "quiet", "value": "", "effect": "NoExecute"}])
        );
    }
}
