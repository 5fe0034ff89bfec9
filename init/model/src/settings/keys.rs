//! The table of all settings. Parsing, suggestions for misspelt keys, `docs/settings.md` and the command line's help
//! use it.

use strsim::osa_distance;

/// How a key's value is written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ValueType {
    /// One text.
    Text,
    /// A list. Commas separate the items on one line.
    List,
    /// A list whose items may contain commas: written as a list, or by repeating the key.
    Lines,
    /// Pairs of `name=text`. Commas separate them on one line.
    Map,
    /// Pairs of `name=text`. A name may repeat to give several texts in order.
    MapOfLists,
}

/// A setting and its documentation.
#[derive(Debug, Clone, Copy)]
pub struct SettingKey {
    /// Its dotted name.
    pub name: &'static str,
    /// How it is written.
    pub value_type: ValueType,
    /// Describes a valid value. Completes "expected …".
    pub expected: &'static str,
    /// Describes the default, for the documentation.
    pub default: &'static str,
    /// What it does, in a sentence.
    pub doc: &'static str,
    /// A valid value, as on the kernel command line.
    pub example: &'static str,
}

/// The key of the token. Its value is a secret, so no message repeats it.
pub const TOKEN_KEY: &str = "token";

/// Keys whose values are URLs. A URL may contain a password, which no message shows.
pub const URL_KEYS: [&str; 3] = ["http-proxy", "https-proxy", "registry.mirrors"];

/// Every setting, in the order of `docs/settings.md`.
pub const KEYS: &[SettingKey] = &[
    SettingKey {
        name: "role",
        value_type: ValueType::Text,
        expected: "init, control-plane or worker",
        default: "none: the console asks",
        doc: "What the machine becomes: `init` bootstraps a cluster and is its first control plane, `control-plane` joins one as a further \
              control plane, `worker` joins one.",
        example: "init",
    },
    SettingKey {
        name: TOKEN_KEY,
        value_type: ValueType::Text,
        expected: "a token such as kb1s-…",
        default: "the founder makes a seed, and forgets it; a machine that joins needs a token",
        doc: "The founder's seed (kb1s-…), or the join token of a worker (kb1w-…) or control plane (kb1c-…). Secret: a systemd credential is the best place for \
              it, because pods can read the kernel command line.",
        example: "(make one with `kubeboot token generate`)",
    },
    SettingKey {
        name: "name",
        value_type: ValueType::Text,
        expected: "a node name: lower-case letters, digits, `-` and `.`, at most 63 characters (RFC 1123)",
        default: "cloud-config's `hostname` or the host name, in lower case and with hyphens for what a node's name can't have \
                  (`K8s_CP1` becomes `k8s-cp1`); where that says nothing (`localhost`), `node-` and eight digits that follow from \
                  the machine-id",
        doc: "The node's name. It is pinned at the first boot.",
        example: "cp-1",
    },
    SettingKey {
        name: "join",
        value_type: ValueType::List,
        expected: "a host name or an address, with or without a port",
        default: "the control planes that answer on the local network ([discovery.md](internals/discovery.md))",
        doc: "Control planes to join through. The port is 7440 where none is given. Not with the role `init`, which joins none.",
        example: "10.0.0.10,cp-2.example",
    },
    SettingKey {
        name: "expect",
        value_type: ValueType::Text,
        expected: "a number from 1 to 16",
        default: "none: the seed's token for control planes admits any number for 24 h",
        doc: "On a founder: how many control planes the cluster is to have, the founder among them. The seed's token for control \
              planes admits no more than the others; later ones need a token of their own.",
        example: "3",
    },
    SettingKey {
        name: "admin",
        value_type: ValueType::Lines,
        expected: "an ssh public key: `ssh-ed25519 AAAA… comment`, `ssh-rsa …` or `ecdsa-sha2-nistp256/384 …`",
        default: "none",
        doc: "ssh public keys that may administer the cluster. Repeat the key for more. A key from a control plane's \
              settings stays valid until `kubeboot admin remove`.",
        example: "\"ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIDtqGXr0WDGZqFbDkGWqIRWHGSfDQHpRq4gsqY9gNyL9 ann\"",
    },
    SettingKey {
        name: "report",
        value_type: ValueType::Text,
        expected: "a serial device of /dev, such as ttyS1",
        default: "none",
        doc: "A serial device that gets every event as one JSON object a line; nothing secret.",
        example: "ttyS1",
    },
    SettingKey {
        name: "log-level",
        value_type: ValueType::List,
        expected: "error, warn, info or debug, also for one module: agent, api, balancer, discovery, enrolment or mesh, as in `mesh=debug`",
        default: "info",
        doc: "How much kubeboot's own services log. The journal gets everything; the console gets only warnings and errors.",
        example: "info,mesh=debug",
    },
    SettingKey {
        name: "restore",
        value_type: ValueType::Text,
        expected: "volume:LABEL/PATH",
        default: "none",
        doc: "With `role=init`: brings back the cluster of this decrypted backup, instead of bootstrapping a new one.",
        example: "volume:backup/cluster.tar",
    },
    SettingKey {
        name: "metadata-service",
        value_type: ValueType::Text,
        expected: "auto or none",
        default: "auto",
        doc: "Whether a new machine asks its [cloud or VMware](clouds.md) for user-data. With `none` it sends nothing, \
              not even the report that Azure waits for.",
        example: "none",
    },
    SettingKey {
        name: "cluster.pod-cidr",
        value_type: ValueType::Text,
        expected: "an address block such as 10.244.0.0/16",
        default: "10.244.0.0/16",
        doc: "The pods' addresses. Each node gets a /24 (IPv6: /64) of it.",
        example: "10.244.0.0/16",
    },
    SettingKey {
        name: "cluster.service-cidr",
        value_type: ValueType::Text,
        expected: "an address block such as 10.96.0.0/16",
        default: "10.96.0.0/16",
        doc: "The Services' addresses. The first is the API server's, the tenth the cluster's DNS.",
        example: "10.96.0.0/16",
    },
    SettingKey {
        name: "cluster.dns-domain",
        value_type: ValueType::Text,
        expected: "a DNS domain such as cluster.local (RFC 1123)",
        default: "cluster.local",
        doc: "The DNS domain of Services and pods.",
        example: "cluster.local",
    },
    SettingKey {
        name: "node.ip",
        value_type: ValueType::Text,
        expected: "an IP address such as 192.168.1.10, or a subnet such as 192.168.1.0/24",
        default: "the source address of the default route",
        doc: "The node's address, or the subnet in which the machine has it. The address is pinned at the first boot; a \
              worker that has lost it takes another.",
        example: "192.168.1.10",
    },
    SettingKey {
        name: "node.labels",
        value_type: ValueType::Map,
        expected: "a label `name=value` by Kubernetes' rules",
        default: "none",
        doc: "Labels of the node.",
        example: "topology.kubernetes.io/zone=a,disk=ssd",
    },
    SettingKey {
        name: "node.taints",
        value_type: ValueType::List,
        expected: "a taint `name[=value]:Effect` with the effect NoSchedule, PreferNoSchedule or NoExecute",
        default: "none: a lone control plane runs pods",
        doc: "Taints of the node.",
        example: "node-role.kubernetes.io/control-plane:NoSchedule",
    },
    SettingKey {
        name: "node.metadata-access",
        value_type: ValueType::Text,
        expected: "none, host-network or all",
        default: "none; a node that was set up before this setting existed keeps `all`",
        doc: "Which pods of this node reach the cloud's [metadata service](clouds.md#pods-and-the-metadata-service), \
              which tells the user-data and its token.",
        example: "host-network",
    },
    SettingKey {
        name: "api.extra-sans",
        value_type: ValueType::List,
        expected: "a DNS name or an IP address",
        default: "none",
        doc: "Further names and addresses in the API server's certificate.",
        example: "api.example.org,203.0.113.7",
    },
    SettingKey {
        name: "network.backend",
        value_type: ValueType::Text,
        expected: "vxlan, host-gw, wireguard or none",
        default: "vxlan",
        doc: "How pods of different nodes reach each other; `none` leaves it to your own CNI plugin. Only such a plugin can \
              enforce NetworkPolicy: kubeboot does not yet.",
        example: "vxlan",
    },
    SettingKey {
        name: "network.mtu",
        value_type: ValueType::Text,
        expected: "a number of bytes from 576 (IPv6: 1280) to 65535",
        default: "the uplink's own",
        doc: "The uplink's MTU, from which the pods' MTU follows.",
        example: "1450",
    },
    SettingKey {
        name: "network.allow-from",
        value_type: ValueType::List,
        expected: "an address block such as 192.168.0.0/16, at most 32 of them",
        default: "none",
        doc: "Networks outside the cluster whose machines may reach pods' and Services' own addresses, by a route through a node. \
              NodePorts, load balancers and host ports need none of this. With the backend `host-gw` every neighbour reaches pods; \
              with `none` your own CNI plugin decides.",
        example: "192.168.0.0/16",
    },
    SettingKey {
        name: "proxy.mode",
        value_type: ValueType::Text,
        expected: "nftables or none",
        default: "nftables",
        doc: "How Services are served; `none` leaves it to your own CNI plugin.",
        example: "nftables",
    },
    SettingKey {
        name: "registry.mirrors",
        value_type: ValueType::MapOfLists,
        expected: "`host=URL`, a registry's host and the URL of a mirror",
        default: "none",
        doc: "Mirrors of image registries, tried in order. Repeat a host for further mirrors of it.",
        example: "docker.io=https://mirror.example.org",
    },
    SettingKey {
        name: "registry.extra-cas",
        value_type: ValueType::Lines,
        expected: "a certificate in PEM form",
        default: "none",
        doc: "Further certificate authorities that are trusted for image registries, in PEM form.",
        example: "(in a file only)",
    },
    SettingKey {
        name: "http-proxy",
        value_type: ValueType::Text,
        expected: "a URL such as http://proxy.example.org:3128",
        default: "none",
        doc: "Proxy for plain HTTP: for containerd, which pulls images, and for the API server, whose webhooks may be outside. \
              One with a password is for containerd only.",
        example: "http://proxy.example.org:3128",
    },
    SettingKey {
        name: "https-proxy",
        value_type: ValueType::Text,
        expected: "a URL such as http://proxy.example.org:3128",
        default: "none",
        doc: "Proxy for HTTPS, as `http-proxy`.",
        example: "http://proxy.example.org:3128",
    },
    SettingKey {
        name: "no-proxy",
        value_type: ValueType::List,
        expected: "a host name, a domain, an address or an address block",
        default: "the cluster's own networks, which are always added",
        doc: "What is reached without the proxy.",
        example: "192.168.0.0/16,.example.org",
    },
    SettingKey {
        name: "addons",
        value_type: ValueType::List,
        expected: "the name of an add-on: coredns",
        default: "coredns",
        doc: "Add-ons that are kept applied, in order. An empty value means none.",
        example: "coredns",
    },
];

/// Returns the setting with exactly this dotted name.
pub fn find_key(name: &str) -> Option<&'static SettingKey> {
    KEYS.iter().find(|key| key.name == name)
}

/// Returns today's name of a setting. Every source accepts a former name as the same key.
pub fn resolve_former_name(name: &str) -> &str {
    match name {
        "operator" => "admin",
        other => other,
    }
}

/// Returns whether `name` is a group of settings, such as `cluster`.
pub fn is_group(name: &str) -> bool {
    KEYS.iter().any(|key| key.name.strip_prefix(name).is_some_and(|rest| rest.starts_with('.')))
}

/// Names that cloud-init, kubeadm, k3s and similar tools use for a setting.
const ALIASES: &[(&str, &str)] = &[
    ("hostname", "name"),
    ("host-name", "name"),
    ("node-name", "name"),
    ("server", "join"),
    ("server-url", "join"),
    ("control-plane-endpoint", "join"),
    ("ssh-key", "admin"),
    ("ssh-keys", "admin"),
    ("ssh-authorized-key", "admin"),
    ("ssh-authorized-keys", "admin"),
    ("tls-san", "api.extra-sans"),
    ("apiserver-cert-extra-sans", "api.extra-sans"),
    ("pod-network-cidr", "cluster.pod-cidr"),
    ("pod-subnet", "cluster.pod-cidr"),
    ("cluster-cidr", "cluster.pod-cidr"),
    ("service-subnet", "cluster.service-cidr"),
    ("service-dns-domain", "cluster.dns-domain"),
    ("cluster-domain", "cluster.dns-domain"),
    ("node-address", "node.ip"),
    ("node-label", "node.labels"),
    ("node-taint", "node.taints"),
    ("flannel-backend", "network.backend"),
    ("registry-mirror", "registry.mirrors"),
    ("log", "log-level"),
    ("debug", "log-level"),
];

/// Returns the key that most resembles an unknown name, or none if nothing is close.
pub fn find_nearest_key(name: &str) -> Option<&'static str> {
    // Limits the work. No key is longer than this, so a longer name is close to none.
    if name.chars().count() > 40 {
        return None;
    }
    let name = name.to_ascii_lowercase().replace('_', "-");
    if let Some((_, key)) = ALIASES.iter().find(|(alias, _)| *alias == name) {
        return Some(*key);
    }
    let distance_to = |key: &'static str| {
        let last = key.rsplit('.').next().unwrap_or(key);
        // A key without its group, such as `pod-cidr`, counts as one edit away.
        osa_distance(&name, key).min(osa_distance(&name, last) + 1)
    };
    let (best, distance) = KEYS.iter().map(|key| (key.name, distance_to(key.name))).min_by_key(|(_, d)| *d)?;
    (distance <= 1 + name.chars().count() / 4).then_some(best)
}

/// Returns whether a word is `kubeboot` with at most two typing errors. With three, `kubelet` would match too.
pub fn is_nearly_kubeboot(word: &str) -> bool {
    word.len() <= 12 && osa_distance(&word.to_ascii_lowercase(), "kubeboot") <= 2
}

#[cfg(test)]
mod tests {
    use crate::settings::keys::*;

    #[test]
    fn nearest_key_corrects_typos_groups_and_underscores() {
        assert_eq!(find_nearest_key("rloe"), Some("role"));
        assert_eq!(find_nearest_key("Role"), Some("role"));
        assert_eq!(find_nearest_key("pod-cidr"), Some("cluster.pod-cidr"));
        assert_eq!(find_nearest_key("pod_cdir"), Some("cluster.pod-cidr"));
        assert_eq!(find_nearest_key("cluster.servce-cidr"), Some("cluster.service-cidr"));
        assert_eq!(find_nearest_key("admins"), Some("admin"));
        assert_eq!(find_nearest_key("extra-sans"), Some("api.extra-sans"));
        assert_eq!(find_nearest_key("quux"), None);
        // A name of three letters may be one edit away, and the missing group is that edit.
        assert_eq!(find_nearest_key("mtu"), Some("network.mtu"));
        assert_eq!(find_nearest_key("mut"), None);
        assert_eq!(find_nearest_key(&"x".repeat(100_000)), None);
    }

    #[test]
    fn misspelt_kubeboot_differs_from_other_programs() {
        for word in ["kubeboot", "Kubeboot", "kubebot", "kube-boot", "kubboot", "kubeobot", "kubboott", "kubeboot«»"]
        {
            assert!(is_nearly_kubeboot(word), "{word}");
        }
        for word in ["kubelet", "kubeadm", "kubectl", "kube", "boot", "reboot", "kubernetes", ""] {
            assert!(!is_nearly_kubeboot(word), "{word}");
        }
        assert!(ALIASES.iter().all(|(alias, key)| find_key(key).is_some() && find_key(alias).is_none()));
    }

    #[test]
    fn keys_are_unique_and_never_also_groups() {
        for key in KEYS {
            assert!(!is_group(key.name), "{} is a key and a group", key.name);
            assert_eq!(KEYS.iter().filter(|other| other.name == key.name).count(), 1, "{}", key.name);
        }
    }
}
