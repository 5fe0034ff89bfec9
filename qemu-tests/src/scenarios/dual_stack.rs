//! A cluster whose pods and Services have addresses of IPv4 and IPv6.

use std::net::{IpAddr, SocketAddr};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use super::join::{self, ClusterTokens, FOUNDER, WORKER};
use super::seeded_case::check_seeded_case;
use super::workload;
use crate::kubectl::Kubectl;
use crate::machine::network::{GATEWAY_ADDRESS, TestNetwork};
use crate::machine::{Machine, MachineSpec, Volume};
use crate::oci::BUSYBOX_IMAGE;
use crate::scenario::{
    ONE_MACHINE, Requirements, Scenario, TestEnvironment, await_ready_event, check_contains, stop_machines,
};
use crate::volumes::{VolumeFormat, create_user_data_volume};
use crate::wait::{PollOutcome, await_condition};

/// The scenarios of this file.
pub const SCENARIOS: &[Scenario] = &[Scenario {
    name: "Dual stack: pods and Services of a founder and a worker answer by IPv4 and IPv6",
    requirements: Requirements { machine_count: 2, ..ONE_MACHINE },
    run: |env| check_seeded_case(env, &POD_NETWORKS, check_dual_stack),
}];

/// The nodes, in the order of their indexes on the network.
const NODES: [&str; 2] = [FOUNDER, WORKER];

const POD_NETWORKS: [PodNetwork; 3] = [
    PodNetwork { backend: "vxlan", primary: Primary::Ipv4 },
    PodNetwork { backend: "wireguard", primary: Primary::Ipv4 },
    PodNetwork { backend: "host-gw", primary: Primary::Ipv6 },
];

#[derive(Debug, Clone, Copy)]
struct PodNetwork {
    backend: &'static str,
    primary: Primary,
}

/// The family that comes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Primary {
    Ipv4,
    Ipv6,
}

impl Primary {
    fn order<T>(self, [ipv4, ipv6]: [T; 2]) -> [T; 2] {
        if self == Primary::Ipv4 { [ipv4, ipv6] } else { [ipv6, ipv4] }
    }
}

fn check_dual_stack(env: &mut TestEnvironment, PodNetwork { backend, primary }: PodNetwork) -> Result<()> {
    let (tokens, images) = (ClusterTokens::new(env), env.create_image_volume()?);
    let mut founder_spec = add_network_config(env, join::build_founder_spec(env, &tokens, &images)?)?;
    let mut worker_spec = add_network_config(env, join::build_worker_spec(env, &tokens, &images)?)?;
    let blocks = [
        format!("kubeboot.cluster.pod-cidr={}", primary.order(["10.244.0.0/16", "fd00:10:244::/56"]).join(",")),
        format!("kubeboot.cluster.service-cidr={}", primary.order(["10.96.0.0/16", "fd00:10:96::/112"]).join(",")),
    ];
    founder_spec.kernel_parameters.extend(blocks.clone());
    founder_spec.kernel_parameters.push(format!("kubeboot.network.backend={backend}"));
    // With IPv4 first, the worker learns from its grant that it needs a second address.
    if primary == Primary::Ipv6 {
        let [ipv4, ipv6] = list_machine_addresses(0);
        // The test's kubectl has only IPv4.
        founder_spec.kernel_parameters.push(format!("kubeboot.api.extra-sans={ipv4}"));
        worker_spec.kernel_parameters.retain(|parameter| !parameter.starts_with("kubeboot.join="));
        worker_spec.kernel_parameters.extend(blocks.into_iter().chain([format!("kubeboot.join={ipv6}")]));
    }
    let machine = env.start_machine(founder_spec)?;
    let mut worker = env.start_machine(worker_spec.clone())?;
    let mut founder = env.await_ready(machine)?;
    let kubectl = &founder.kubectl;
    join::await_node_ready(kubectl, WORKER, &*worker)
        .and_then(|()| check_nodes(kubectl, primary))
        .and_then(|()| check_pods_and_services(kubectl, primary))
        .inspect_err(|_| kubectl.write_diagnostics(&env.folder.join("cluster.log")))?;
    if primary == Primary::Ipv4 {
        worker = check_lost_ipv6(env, kubectl, worker, worker_spec)?;
    }
    stop_machines([&mut *worker, &mut *founder.machine])
}

/// The founder takes the worker's IPv6 address, so that the worker has none after its boot, as if its router had lost
/// the prefix. It must serve pods by IPv4, and its status must fail.
fn check_lost_ipv6(
    env: &mut TestEnvironment,
    kubectl: &Kubectl,
    mut worker: Box<dyn Machine>,
    spec: MachineSpec,
) -> Result<Box<dyn Machine>> {
    let [[ipv4, _], [_, lost]] = [0, spec.network_index].map(list_machine_addresses);
    worker.cut_power()?;
    let card = format!("$(ip -o address show to {ipv4} | cut -d' ' -f2)");
    workload::run_on_node(kubectl, Some(FOUNDER), &["sh", "-ec", &format!("ip address add {lost}/64 dev {card}")])?;
    let worker = env.start_machine(spec)?;
    await_ready_event(&*worker)?;
    await_condition("the worker to name its lost address", || {
        let status = workload::run_on_node(kubectl, Some(WORKER), &["sh", "-c", "kubeboot status; true"]);
        let expected = ["second-address", &format!("no longer has {lost}")];
        PollOutcome::from_result(status.and_then(|text| check_contains(&text, &expected)))
    })?;
    let [pod, _] = get_both_families(kubectl, Primary::Ipv4, &format!("pod/web-{FOUNDER}"), ".status.podIPs[*].ip")?;
    let request = ["wget", "-q", "-T", "20", "-O", "-", &format!("http://{pod}/")];
    await_condition("a page by IPv4", || PollOutcome::from_result(kubectl.exec(&format!("web-{WORKER}"), &request)))?;
    Ok(worker)
}

fn list_machine_addresses(index: u8) -> [String; 2] {
    [TestNetwork::machine_address(index), format!("fd77::{}", 10 + u32::from(index))]
}

/// Gives a machine its usual IPv4 address and one of IPv6. The test network has no IPv6 router, so that default route
/// leads nowhere.
fn add_network_config(env: &TestEnvironment, mut spec: MachineSpec) -> Result<MachineSpec> {
    let [ipv4, ipv6] = list_machine_addresses(spec.network_index);
    let card = if env.backend.name() == "uml" { "vec0" } else { "e*" };
    let config = format!(
        "version: 2
ethernets:
  lan:
    match: {{name: '{card}'}}
    addresses: [{ipv4}/24, '{ipv6}/64']
    gateway4: {GATEWAY_ADDRESS}
    gateway6: 'fd77::1'
    nameservers: {{addresses: [{GATEWAY_ADDRESS}]}}
"
    );
    let folder = env.folder.join(format!("seed-{}", spec.name));
    let volume = create_user_data_volume(&folder, VolumeFormat::Vfat, "cidata", &[("network-config", &config)])?;
    spec.volumes.push(Volume::read_only(volume));
    Ok(spec)
}

fn check_nodes(kubectl: &Kubectl, primary: Primary) -> Result<()> {
    for (index, node) in (0..).zip(NODES) {
        let query = "jsonpath={.status.addresses[?(@.type=='InternalIP')].address}";
        let (found, expected) =
            (kubectl.run(&["get", "node", node, "-o", query])?, primary.order(list_machine_addresses(index)));
        ensure!(found.split_whitespace().eq(&expected), "{node} has the addresses {found}, expected {expected:?}");
        get_both_families(kubectl, primary, &format!("node/{node}"), ".spec.podCIDRs[*]")?;
    }
    Ok(())
}

fn check_pods_and_services(kubectl: &Kubectl, primary: Primary) -> Result<()> {
    workload::start_test_pods(kubectl, &build_test_manifests())?;
    for (node, other) in [(WORKER, FOUNDER), (FOUNDER, WORKER)] {
        let pod = get_both_families(kubectl, primary, &format!("pod/web-{other}"), ".status.podIPs[*].ip")?;
        let service = get_both_families(kubectl, primary, &format!("service/web-{other}"), ".spec.clusterIPs[*]")?;
        for address in [pod, service].concat() {
            let (client, url) = (format!("web-{node}"), format!("http://{}/", SocketAddr::new(address, 80)));
            // flanneld and kube-proxy learn of a node or an endpoint a moment after it is ready.
            let page = await_condition(&format!("a pod on {node} to reach {url} on {other}"), || {
                PollOutcome::from_result(kubectl.exec(&client, &["wget", "-q", "-T", "20", "-O", "-", &url]))
            })?;
            ensure!(page.contains("a page from the pod"), "{url} answered: {page}");
        }
    }
    Ok(())
}

/// Returns the addresses in a field of an object, which must be one of each family. A block counts as its first
/// address.
fn get_both_families(kubectl: &Kubectl, primary: Primary, object: &str, field: &str) -> Result<[IpAddr; 2]> {
    let text = kubectl.run(&["get", object, "-o", &format!("jsonpath={{{field}}}")])?;
    let addresses: Vec<IpAddr> = text.split_whitespace().filter_map(|it| it.split('/').next()?.parse().ok()).collect();
    let pair = <[IpAddr; 2]>::try_from(addresses)
        .ok()
        .filter(|pair| pair.map(|address| address.is_ipv4()) == primary.order([true, false]));
    pair.with_context(|| format!("{field} of {object} is {text:?}, expected both families, {primary:?} first"))
}

/// Returns manifests with a web server and its Service for each node. busybox listens on both families.
fn build_test_manifests() -> String {
    let build_objects = |node: &str| {
        let name = format!("web-{node}");
        let service = json!({
            "apiVersion": "v1", "kind": "Service", "metadata": { "name": name },
            "spec": { "ipFamilyPolicy": "RequireDualStack", "selector": { "app": name }, "ports": [{ "port": 80 }] },
        });
        let pod = json!({
            "apiVersion": "v1", "kind": "Pod", "metadata": { "name": name, "labels": { "app": name } },
            "spec": {
                "nodeSelector": { "kubernetes.io/hostname": node }, "tolerations": [{ "operator": "Exists" }],
                "terminationGracePeriodSeconds": 1, "shareProcessNamespace": true,
                "containers": [{
                    "name": "main", "image": BUSYBOX_IMAGE, "imagePullPolicy": "Never",
                    "command": ["httpd", "-f", "-p", "80", "-h", "/www"],
                }],
            },
        });
        [service, pod]
    };
    let items: Vec<Value> = NODES.into_iter().flat_map(build_objects).collect();
    json!({ "apiVersion": "v1", "kind": "List", "items": items }).to_string()
}
