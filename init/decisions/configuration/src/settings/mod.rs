//! The settings of a machine: one validated [`Settings`] value, and the origin of each key beside it.
//!
//! `Fragment` (everything optional, one per source) → `Inputs` (merged, with origins) → [`Settings`] (validated).

pub mod addon_selection;
pub mod addons;
mod cidr;
pub mod correction;
pub mod description;
mod diagnostics;
pub mod file_policy;
pub mod founder_keys;
mod inputs;
pub mod install;
mod manifest_value;
pub mod manifests;
pub mod new_refusals;
mod origin;
pub mod owned;
pub mod pinned;
pub mod platform;
pub mod programs;
pub mod redaction;
pub(crate) mod remote_file;
pub mod setting_keys;
pub mod shared;
pub mod shutdown;
pub mod size;
mod spelling;
pub mod ssh_keys;
pub mod syntax;
pub mod tree;
pub mod upstream;
pub mod validate;
mod volume_file;

use std::collections::BTreeMap;
use std::net::IpAddr;

pub use cidr::{Cidr, join_with_commas, name_ip_family};
pub use diagnostics::{
    SettingError, SettingWarning, build_settings_error, format_ignored_setting, format_warning, quote_input,
};
pub use inputs::{Fragment, InputValue, Inputs, OsFragment, SourcedValue};
pub use origin::{Origin, Source};
pub use remote_file::RemoteFile;
use serde::{Deserialize, Serialize};
pub use spelling::{ALL_REGISTRIES, normalize_host};
pub use ssh_keys::split_ssh_keys;
pub use syntax::{
    LOG_MODULES, is_dns_name, is_host, is_pem_certificate, is_url, mask_url_credentials, normalize_node_name,
    parse_seconds, url_has_credentials,
};
pub use validate::limit_errors;
pub use validate::{
    ValidatedSettings, parse_report_device, validate_inputs, validate_known_inputs, validate_stored_settings,
};
pub use volume_file::VolumeFile;

/// What a machine becomes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Role {
    /// Bootstraps the cluster and is its first control plane.
    Init,
    /// Joins as a further control plane.
    ControlPlane,
    /// Joins as a worker.
    Worker,
}

/// Every validated setting. The token is kept apart, because it is never pinned.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub struct Settings {
    /// `role`; none when no source gave one.
    pub role: Option<Role>,
    /// `name`: the node's name, an RFC 1123 subdomain; none means the host name.
    pub name: Option<String>,
    /// `join`: hosts to join through.
    pub join: Vec<String>,
    /// `expect`: how many control planes the cluster will have, including the founder; none means any number.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expect: Option<u32>,
    /// `admin`: ssh public keys that may administer the cluster, one `type base64 [comment]` each.
    pub admin: Vec<String>,
    /// `report`: serial device (such as `ttyS1`) that gets events as JSON lines, nothing secret.
    pub report: Option<String>,
    /// `log-level`: how much the services log, as `LEVEL` or `MODULE=LEVEL`; empty means `info`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub log_level: Vec<String>,
    /// `restore`: the backup from which a founder takes its cluster, as `volume:LABEL/PATH`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restore: Option<String>,
    /// `metadata-service`; none means `auto`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub metadata_service: Option<platform::MetadataServiceMode>,
    /// `cluster.*`
    pub cluster: ClusterSettings,
    /// `node.*`
    pub node: NodeSettings,
    /// `api.*`
    pub api: ApiSettings,
    /// `network.*`
    pub network: NetworkSettings,
    /// `proxy.mode`: how Services are served.
    #[serde(rename = "proxy.mode")]
    pub proxy_mode: KubeProxyMode,
    /// `registry.*`
    pub registry: RegistrySettings,
    /// `http-proxy`, `https-proxy`, `no-proxy` for containerd and the API server.
    #[serde(flatten)]
    pub egress: EgressSettings,
    /// `addons`: names of the add-ons to keep applied.
    pub addons: Vec<String>,
    #[serde(flatten)]
    pub addon_values: addons::AddOnSettings,
    #[serde(flatten)]
    pub programs: programs::ProgramSettings,
    #[serde(flatten)]
    pub install: crate::settings::install::InstallSettings,
    /// The digest of what the cluster's settings have laid over these. Pinned settings have none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<base::release::manifest::Digest>,
    /// Settings of the operating system, from cloud-config keys outside `kubeboot:`.
    pub os: OsSettings,
}

impl Default for Settings {
    /// The settings when no source gives any.
    fn default() -> Self {
        Settings {
            role: None,
            name: None,
            join: Vec::new(),
            expect: None,
            admin: Vec::new(),
            report: None,
            log_level: Vec::new(),
            restore: None,
            metadata_service: None,
            cluster: ClusterSettings::default(),
            node: NodeSettings { metadata_access: Some(platform::MetadataAccess::None), ..NodeSettings::default() },
            api: ApiSettings::default(),
            network: NetworkSettings {
                backend: NetworkBackend::Vxlan,
                mtu: None,
                allow_from: Vec::new(),
                allow_to: Vec::new(),
            },
            proxy_mode: KubeProxyMode::Nftables,
            registry: RegistrySettings::default(),
            egress: EgressSettings::default(),
            addons: crate::settings::addons::list_default_addons(true),
            addon_values: addons::AddOnSettings::default(),
            programs: programs::ProgramSettings::default(),
            install: crate::settings::install::InstallSettings::default(),
            revision: None,
            os: OsSettings::default(),
        }
    }
}

impl Settings {
    /// Returns the settings of the operating system together with those of kubeboot's own that become files.
    pub fn combine_os_settings(&self) -> OsSettings {
        let (mut os, programs) = (self.os.clone(), &self.programs);
        if !programs.time_servers.is_empty() {
            os.ntp_servers.clone_from(&programs.time_servers);
        }
        if !programs.modules.is_empty() {
            let (path, text) = ("/etc/modules-load.d/kubeboot-settings.conf", programs.modules.join("\n") + "\n");
            os.write_files.push(EtcFile { path: path.to_owned(), mode: 0o644, contents: text.into_bytes() });
        }
        if programs.trim_encrypted == Some(true) {
            // A condition of fstrim.service.
            os.write_files.push(EtcFile {
                path: "/etc/fstrim-encrypted".to_owned(),
                mode: 0o644,
                contents: Vec::new(),
            });
        }
        os
    }
}

/// `cluster.*`
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub struct ClusterSettings {
    /// `cluster.pod-cidr`, default 10.244.0.0/16.
    pub pod_cidr: Cidr,
    /// `cluster.service-cidr`, default 10.96.0.0/16. Its first address is the API server's, its tenth is DNS.
    pub service_cidr: Cidr,
    /// With dual stack: the second block of `cluster.pod-cidr`, which has the other IP family.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub second_pod_cidr: Option<Cidr>,
    /// With dual stack: the second block of `cluster.service-cidr`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub second_service_cidr: Option<Cidr>,
    /// `cluster.dns-domain`, default `cluster.local`.
    pub dns_domain: String,
    /// `cluster.service-account-issuer`
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service_account_issuer: Option<String>,
}

impl Default for ClusterSettings {
    fn default() -> Self {
        let network = |second_byte| Cidr { address: IpAddr::from([10, second_byte, 0, 0]), prefix: 16 };
        ClusterSettings {
            pod_cidr: network(244),
            service_cidr: network(96),
            second_pod_cidr: None,
            second_service_cidr: None,
            dns_domain: "cluster.local".to_owned(),
            service_account_issuer: None,
        }
    }
}

impl ClusterSettings {
    /// Microsoft Entra verifies only RS256. Other clusters keep ECDSA, the only type that kubeboot 0.2.0 reads.
    pub fn signs_tokens_with_rsa(&self) -> bool {
        self.service_account_issuer.is_some()
    }

    /// Whether pods and Services have addresses of both IP families.
    pub fn is_dual_stack(&self) -> bool {
        self.second_pod_cidr.is_some()
    }

    /// The blocks of `cluster.pod-cidr`, the one of the primary family first.
    pub fn pod_cidrs(&self) -> Vec<Cidr> {
        [self.pod_cidr].into_iter().chain(self.second_pod_cidr).collect()
    }

    /// The blocks of `cluster.service-cidr`, in the same order.
    pub fn service_cidrs(&self) -> Vec<Cidr> {
        [self.service_cidr].into_iter().chain(self.second_service_cidr).collect()
    }

    /// All blocks of pods and Services.
    pub fn all_cidrs(&self) -> Vec<Cidr> {
        [self.pod_cidrs(), self.service_cidrs()].concat()
    }
}

/// `node.*`
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub struct NodeSettings {
    /// `node.ip`; none means the source address of the default route.
    pub ip: Option<IpAddr>,
    /// `node.ip`, if it is a subnet. Older releases accept only an address in the field `ip`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ip_subnet: Option<Cidr>,
    /// `node.metadata-access`. It is missing on a node that an older release set up, whose pods keep their access.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub metadata_access: Option<platform::MetadataAccess>,
    /// `node.labels`
    pub labels: BTreeMap<String, String>,
    /// `node.taints`, each `key[=value]:Effect`.
    pub taints: Vec<String>,
}

/// `api.*`
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub struct ApiSettings {
    /// `api.address`: the address that moves between the control planes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<IpAddr>,
    /// `api.extra-sans`: further names and addresses in the API server's certificate.
    pub extra_sans: Vec<String>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub extra_args: programs::Flags,
    #[serde(default, skip_serializing_if = "programs::Document::is_empty")]
    pub authentication: programs::Document,
    #[serde(default, skip_serializing_if = "programs::Document::is_empty")]
    pub audit_policy: programs::Document,
    #[serde(default, skip_serializing_if = "programs::Document::is_empty")]
    pub pod_security: programs::Document,
}

impl ApiSettings {
    /// Returns what the API server's certificate has beside the node's own names.
    pub fn list_further_names(&self) -> Vec<String> {
        self.extra_sans.iter().cloned().chain(self.address.map(|address| address.to_string())).collect()
    }
}

/// `network.*`
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub struct NetworkSettings {
    /// `network.backend`, default `vxlan`.
    pub backend: NetworkBackend,
    /// `network.mtu`: the uplink's MTU in bytes; none means the interface's own.
    pub mtu: Option<u32>,
    /// `network.allow-from`: networks outside the cluster that may reach the addresses of pods and Services.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub allow_from: Vec<Cidr>,
    /// `network.allow-to`: networks outside the cluster in which pods may reach the ports that kubeboot uses.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub allow_to: Vec<Cidr>,
}

/// How pods of different nodes reach each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum NetworkBackend {
    /// flannel, VXLAN.
    Vxlan,
    /// flannel, plain routes on one layer-2 network.
    HostGw,
    /// flannel, WireGuard.
    Wireguard,
    /// The user's own CNI plugin.
    None,
}

/// `proxy.mode`: how Services are served.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum KubeProxyMode {
    Nftables,
    /// No kube-proxy: the user's CNI serves Services.
    None,
}

/// `registry.*`
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub struct RegistrySettings {
    /// `registry.mirrors`: registry host → endpoints tried in order (URLs).
    pub mirrors: BTreeMap<String, Vec<String>>,
    /// `registry.extra-cas`: PEM certificates trusted for registries.
    pub extra_cas: Vec<String>,
    /// `registry.credentials`: registry → `user:password`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub credentials: BTreeMap<String, String>,
}

/// Proxies for outgoing HTTP.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub struct EgressSettings {
    /// `http-proxy`
    pub http_proxy: Option<String>,
    /// `https-proxy`
    pub https_proxy: Option<String>,
    /// `no-proxy`; the cluster's own networks are always added.
    pub no_proxy: Vec<String>,
}

/// The cloud-config keys that are supported beside `kubeboot:`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub struct OsSettings {
    /// `hostname` / `fqdn`.
    pub hostname: Option<String>,
    /// `ssh_authorized_keys` (also `users[].ssh_authorized_keys`): keys of admins, and for logins on a debug image.
    pub ssh_authorized_keys: Vec<String>,
    /// `write_files`: below /etc only, never over a file of the image or of kubeboot.
    pub write_files: Vec<EtcFile>,
    /// `ntp.servers`
    pub ntp_servers: Vec<String>,
    /// The volume's `network-config` as systemd-networkd files, for `/run/systemd/network`.
    pub network: Vec<NetworkdFile>,
}

/// A file for systemd-networkd.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub struct NetworkdFile {
    /// File name below `/run/systemd/network`, such as `10-kubeboot-eth0.network`.
    pub name: String,
    /// The text (systemd.network(5), systemd.netdev(5)).
    pub text: String,
}

/// One entry of `write_files`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub struct EtcFile {
    /// Absolute path below /etc.
    pub path: String,
    /// Permission bits.
    pub mode: u32,
    /// Decoded contents; base64 in JSON.
    #[serde(with = "base64_bytes")]
    pub contents: Vec<u8>,
}

/// Bytes as base64 text: a list of numbers would be four times as long.
mod base64_bytes {
    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD;
    use serde::de::Error as _;
    use serde::{Deserialize as _, Deserializer, Serializer};

    pub fn serialize<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&STANDARD.encode(bytes))
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
        STANDARD.decode(String::deserialize(deserializer)?).map_err(D::Error::custom)
    }
}

/// Returns how many bytes the tunnel adds to a packet between pods on different nodes: the headers of Ethernet,
/// VXLAN, UDP and IP, or of WireGuard, UDP and IP.
pub fn compute_tunnel_overhead(backend: NetworkBackend, ipv4: bool) -> u32 {
    match (backend, ipv4) {
        (NetworkBackend::Vxlan, true) => 50,
        (NetworkBackend::Vxlan, false) => 70,
        // flanneld leaves room for IPv6 in its device, whatever the family is.
        (NetworkBackend::Wireguard, _) => 80,
        (NetworkBackend::HostGw | NetworkBackend::None, _) => 0,
    }
}
