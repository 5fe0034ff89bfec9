//! Checks that settings are in effect, by asking the programs and the kernel, and that the servers in them answer.

use std::net::{SocketAddr, ToSocketAddrs as _};
use std::time::Duration;

use base::api_objects::{Pod, api_types};
use base::paths;
use common::release::web_client::{PROXY_PROBE_HOST, is_proxy_login_refused, ping_registry};
use common::sys::error::HostError;
use common::sys::root::SystemRoot;
use common::sys::tcp::check_port;
use common::sys::{files, http, process};
use configuration::registry::find_login_url;
use configuration::settings::{Settings, mask_url_credentials};
use coordination::revision::effects::{
    build_token_review, find_ineffective_field, judge_token_review, list_reported_fields,
};
use model::health::{HealthCheckResult, Outcome};
use model::kubernetes::API_PORT;
use model::kubernetes::kubeconfig::KUBELET_PATH;
use model::upgrade::checks::ReleaseProcess;
use reqwest::tls::TlsInfo;
use rustls::RootCertStore;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use serde_json::Value;

use crate::api_client::ApiClient;
use crate::machine::sysctls::check_sysctl;
use crate::state::ThisNode;

const KUBELET_PORT: u16 = 10250;
const TIMEOUT: Duration = Duration::from_secs(10);

fn build_result(check: String, result: Result<Outcome, HostError>) -> HealthCheckResult {
    HealthCheckResult::new(check, result.unwrap_or_else(|error| Err(error.to_string().into())))
}

/// Checks mirrors, proxies and logins. containerd passes over a dead mirror, and no health check pulls an image.
pub fn check_servers(root: &SystemRoot, settings: &Settings) -> Vec<HealthCheckResult> {
    let ping = |url: &str| ping_registry(root, settings, url);
    let name = |kind: &str, url: &str| format!("{kind} {}", mask_url_credentials(url));
    let proxies = [&settings.egress.http_proxy, &settings.egress.https_proxy].into_iter().flatten();
    let proxies = proxies.map(|url| build_result(name("proxy", url), check_proxy(root, settings, url)));
    let mirrors = settings.registry.mirrors.values().flatten().map(|url| build_result(name("mirror", url), ping(url)));
    let registries = settings.registry.credentials.keys().filter_map(|key| Some((key, find_login_url(key)?)));
    // A registry itself may be out of reach for good, behind its mirror.
    let logins = registries.filter_map(|(key, url)| Some(HealthCheckResult::new(name("login", key), ping(&url).ok()?)));
    proxies.chain(mirrors).chain(logins).collect()
}

fn check_proxy(root: &SystemRoot, settings: &Settings, url: &str) -> Result<Outcome, HostError> {
    let url = reqwest::Url::parse(url).map_err(HostError::unexpected)?;
    if is_proxy_login_refused(root, settings, &url) {
        let problem = format!("it demands a login. If your registries need none, add {PROXY_PROBE_HOST} to no-proxy");
        return Ok(Err(problem.into()));
    }
    let server = format!("{}:{}", url.host_str().unwrap_or_default(), url.port_or_known_default().unwrap_or_default());
    let results: Vec<_> = server.to_socket_addrs()?.take(4).map(check_port).collect();
    let best = results.into_iter().min_by_key(Result::is_err);
    Ok(best.map_or_else(|| Err("it has no address".into()), |result| result.map_err(|error| error.to_string().into())))
}

/// Asks the kernel, the kubelet and the API server about the node's settings.
pub fn check_effects(root: &SystemRoot, this_node: &ThisNode) -> Vec<HealthCheckResult> {
    let (programs, api) = (&this_node.settings.programs, &this_node.settings.api);
    let mut results = Vec::new();
    for (name, value) in &programs.sysctls {
        results.push(HealthCheckResult::new(format!("sysctl {name}"), check_sysctl(root, name, value)));
    }
    results
        .extend(programs.modules.iter().map(|name| build_result(format!("module {name}"), check_module(root, name))));
    if !programs.kubelet.is_empty() {
        results.push(build_result("kubelet.config".to_owned(), check_kubelet(root, this_node)));
    }
    if !this_node.is_control_plane() {
        return results;
    }
    for issuer in api.authentication.get("jwt").and_then(Value::as_array).into_iter().flatten().map(|it| &it["issuer"])
    {
        let ask = |api: ApiClient| api.post("/apis/authentication.k8s.io/v1/tokenreviews", &build_token_review(issuer));
        let result = this_node.api_client(root).and_then(ask).map(|answer| judge_token_review(&answer));
        let check = format!("issuer {}", issuer["url"].as_str().unwrap_or_default());
        results.push(build_result(check, result.map_err(HostError::from)));
    }
    if !api.list_further_names().is_empty() {
        results.push(build_result("api.extra-sans".to_owned(), check_api_certificate(root, this_node)));
    }
    results
}

/// A module that is built into the kernel, or that has another name than its alias, may have no folder.
fn check_module(root: &SystemRoot, name: &str) -> Result<Outcome, HostError> {
    let is_loaded = files::exists(&root.path("/sys/module").join(name.replace('-', "_")))
        || process::capture_output("modprobe", &["--dry-run", "--first-time", name], TIMEOUT)?
            .stderr
            .contains("already");
    Ok(if is_loaded {
        Ok("it is loaded".to_owned())
    } else {
        Err("the image has no such module, or it does not load".into())
    })
}

fn check_kubelet(root: &SystemRoot, this_node: &ThisNode) -> Result<Outcome, HostError> {
    let authority = std::fs::read(root.path(paths::PKI).join("kubelet-serving-ca.crt"))?;
    let address = SocketAddr::new(this_node.node.address, KUBELET_PORT);
    api_types! { struct Configz { kubeletconfig: Value } }
    let reported: Configz = ApiClient::for_kubelet(&root.path(KUBELET_PATH), address, &authority)?.read("/configz")?;
    let wanted = list_reported_fields(&this_node.settings);
    let difference = find_ineffective_field("the kubelet's config", &wanted, &reported.kubeletconfig);
    Ok(difference.map_or(Ok("the kubelet reports every field".to_owned()), |found| Err(found.into())))
}

/// The API server loads its certificate again by itself.
fn check_api_certificate(root: &SystemRoot, this_node: &ThisNode) -> Result<Outcome, HostError> {
    let read =
        |name: &str| CertificateDer::from_pem_file(root.path(paths::PKI).join(name)).map_err(HostError::unexpected);
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates([read("ca.crt")?]);
    let client =
        http::configure_client(http::configure_tls(roots).with_no_client_auth()).tls_info(true).timeout(TIMEOUT);
    let url = format!("https://{}/livez", SocketAddr::new(this_node.node.address, API_PORT));
    let response = client.build().and_then(|client| client.get(url).send()).map_err(http::extract_cause)?;
    Ok(match response.extensions().get().and_then(TlsInfo::peer_certificate) == Some(&read("apiserver.crt")?) {
        true => Ok("the API server has the certificate with these names".to_owned()),
        false => Err("the API server still has its previous certificate".into()),
    })
}

/// Checks that a program has started since `before`, and that a static pod has the flags of its manifest.
pub fn check_restart(root: &SystemRoot, program: &str, [before, now]: [&[ReleaseProcess]; 2]) -> HealthCheckResult {
    let manifest = std::fs::read_to_string(root.path(paths::MANIFESTS).join(format!("{program}.yaml"))).ok();
    let pod: Pod = manifest.and_then(|text| serde_saphyr::from_str(&text).ok()).unwrap_or_default();
    let command = pod.spec.containers.iter().take(1).flat_map(|container| &container.command);
    let command: String = command.map(|word| word.replace("$$", "$") + "\0").collect();
    let is_new = |process: &ReleaseProcess| {
        let found = || std::fs::read_to_string(root.path(format!("/proc/{}/cmdline", process.pid))).unwrap_or_default();
        !before.contains(process) && (command.is_empty() || found() == command)
    };
    let result = match now.iter().filter(|process| process.program == program).map(is_new).min() {
        Some(true) => Ok("it has the new settings".to_owned()),
        Some(false) => Err("it still runs with the previous settings".to_owned()),
        None => Err("it does not run".to_owned()),
    };
    HealthCheckResult::new(format!("program/{program}"), result)
}
