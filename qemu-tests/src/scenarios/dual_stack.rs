//! A cluster whose pods and Services have addresses of IPv4 and IPv6.

use std::net::{IpAddr, SocketAddr};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use super::join::{self, ClusterTokens, FOUNDER, WORKER};
use super::workload;
use crate::kubectl::Kubectl;
use crate::machine::network::{GATEWAY_ADDRESS, TestNetwork};
use crate::machine::{MachineSpec, Volume};
use crate::oci::BUSYBOX_IMAGE;
use crate::scenario::{ONE_MACHINE, Requirements, Scenario, Schedule, TestEnvironment, stop_machines};
use crate::volumes::{VolumeFormat, create_user_data_volume};
use crate::wait::{PollOutcome, await_condition};

/// The scenarios of this file.
pub const SCENARIOS: &[Scenario] = &[Scenario {
    name: "Dual stack: pods and Services of a founder and a worker answer by IPv4 and IPv6",
    requirements: Requirements { machine_count: 2, ..ONE_MACHINE },
    schedule: Schedule::LongRunsOnly,
    run: check_dual_stack,
}];

/// The nodes, in the order of their indexes on the network.
const NODES: [&str; 2] = [FOUNDER, WORKER];

fn check_dual_stack(env: &mut TestEnvironment) -> Result<()> {
    let (tokens, images) = (ClusterTokens::new(env), env.create_image_volume()?);
    let mut founder_spec = add_network_config(env, join::build_founder_spec(env, &tokens, &images)?)?;
    // Only the founder has these settings: the worker learns from its grant that it needs a second address.
    founder_spec.kernel_parameters.extend([
        "kubeboot.cluster.pod-cidr=10.244.0.0/16,fd00:10:244::/56".to_owned(),
        "kubeboot.cluster.service-cidr=10.96.0.0/16,fd00:10:96::/112".to_owned(),
    ]);
    let worker_spec = add_network_config(env, join::build_worker_spec(env, &tokens, &images)?)?;
    let machine = env.start_machine(founder_spec)?;
    let mut worker = env.start_machine(worker_spec)?;
    let mut founder = env.await_ready(machine)?;
    let kubectl = &founder.kubectl;
    join::await_node_ready(kubectl, WORKER, &*worker)
        .and_then(|()| check_nodes(kubectl))
        .and_then(|()| check_pods_and_services(kubectl))
        .inspect_err(|_| kubectl.write_diagnostics(&env.folder.join("cluster.log")))?;
    stop_machines([&mut *worker, &mut *founder.machine])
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

fn check_nodes(kubectl: &Kubectl) -> Result<()> {
    for (index, node) in (0..).zip(NODES) {
        let query = "jsonpath={.status.addresses[?(@.type=='InternalIP')].address}";
        let (found, expected) = (kubectl.run(&["get", "node", node, "-o", query])?, list_machine_addresses(index));
        ensure!(found.split_whitespace().eq(&expected), "{node} has the addresses {found}, expected {expected:?}");
        get_both_families(kubectl, &format!("node/{node}"), ".spec.podCIDRs[*]")?;
    }
    Ok(())
}

fn check_pods_and_services(kubectl: &Kubectl) -> Result<()> {
    workload::start_test_pods(kubectl, &build_test_manifests())?;
    for (node, other) in [(WORKER, FOUNDER), (FOUNDER, WORKER)] {
        let pod = get_both_families(kubectl, &format!("pod/web-{other}"), ".status.podIPs[*].ip")?;
        let service = get_both_families(kubectl, &format!("service/web-{other}"), ".spec.clusterIPs[*]")?;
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

/// Returns the addresses in a field of an object, which must be one of IPv4 and then one of IPv6. A block counts as its
/// first address.
fn get_both_families(kubectl: &Kubectl, object: &str, field: &str) -> Result<[IpAddr; 2]> {
    let text = kubectl.run(&["get", object, "-o", &format!("jsonpath={{{field}}}")])?;
    let addresses: Vec<IpAddr> = text.split_whitespace().filter_map(|it| it.split('/').next()?.parse().ok()).collect();
    let pair = <[IpAddr; 2]>::try_from(addresses).ok().filter(|[first, second]| first.is_ipv4() && second.is_ipv6());
    pair.with_context(|| format!("{field} of {object} is {text:?}, expected IPv4 and then IPv6"))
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
