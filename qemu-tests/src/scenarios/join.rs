//! Machines that join the first machine's cluster with a token.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use base::certificates::profile;
use base::paths;
use base::timeline::EventKind;
use base::token::{NodeRole, Seed};
use serde_json::{Value, json};

use super::{attacks, workload};
use crate::conformance_suite;
use crate::kubectl::Kubectl;
use crate::machine::network::TestNetwork;
use crate::machine::{Machine, MachineSpec, Volume, report_channel};
use crate::oci::BUSYBOX_IMAGE;
use crate::scenario::{
    ONE_MACHINE, READY_TIMEOUT, ReadyMachine, Requirements, Scenario, TestEnvironment, check_ratio, stop_machines,
};
use crate::transcript::take_last_lines;
use crate::wait::{CONDITION_TIMEOUT, PollOutcome, await_condition};

/// The scenarios of this file.
pub const SCENARIOS: &[Scenario] = &[
    Scenario {
        name: "A founder and a worker renew their certificates while they run",
        requirements: Requirements { machine_count: 2, ..ONE_MACHINE },
        run: |env| {
            check_on_two_nodes(env, |_, kubectl| {
                workload::start_test_pods(kubectl, &build_test_manifests(&[WORKER]))?;
                check_certificate_renewal(kubectl)
            })
        },
    },
    Scenario {
        name: "A founder and a worker pass a sample of the conformance tests",
        requirements: Requirements { machine_count: 2, conformance_tests: true, ..ONE_MACHINE },
        run: |env| check_on_two_nodes(env, conformance_suite::sample::run_sample),
    },
    Scenario {
        name: "A cluster that was off until all node certificates expired recovers by itself",
        requirements: Requirements { machine_count: 2, ..ONE_MACHINE },
        run: check_recovery_after_outage,
    },
];

/// Names of the two machines, and of their nodes.
pub(crate) const FOUNDER: &str = "founder";
pub(crate) const WORKER: &str = "worker";

/// Starts a founder and a worker, and runs `check` when both are Ready.
fn check_on_two_nodes(
    env: &mut TestEnvironment,
    check: fn(&mut TestEnvironment, &Kubectl) -> Result<()>,
) -> Result<()> {
    let (tokens, images) = (ClusterTokens::new(env), env.create_image_volume()?);
    let machine = env.start_machine(build_founder_spec(env, &tokens, &images)?)?;
    let mut worker = env.start_machine(build_worker_spec(env, &tokens, &images)?)?;
    let mut founder = env.await_ready(machine)?;
    await_node_ready(&founder.kubectl, WORKER, &*worker)
        .and_then(|()| check(env, &founder.kubectl))
        .inspect_err(|_| founder.kubectl.write_diagnostics(&env.folder.join("cluster.log")))?;
    stop_machines([&mut *worker, &mut *founder.machine])
}

/// A founder, and the worker that has joined it.
pub(super) struct FounderAndWorker {
    pub(super) founder: ReadyMachine,
    /// How long the founder took until all its health checks passed.
    pub(super) founder_duration: Duration,
    pub(super) worker: Box<dyn Machine>,
}

/// Starts a founder, lets a worker join with the token on the founder's console, and uses both. Returns them running,
/// so that a scenario can go on with them.
pub(super) fn check_worker_join(
    env: &mut TestEnvironment,
    founder_spec: MachineSpec,
    mut spec: MachineSpec,
) -> Result<FounderAndWorker> {
    let start = Instant::now();
    let machine = env.start_machine(founder_spec)?;
    machine.set_preferred(true);
    let founder = env.await_ready(machine)?;
    let kubectl = &founder.kubectl;
    let founder_duration = start.elapsed();
    founder.machine.set_preferred(false);
    let token = read_console_token(&*founder.machine)?;
    spec.credentials = vec![("kubeboot.token".into(), token.into_bytes())];
    // Without an address, the worker has to find its cluster on the network.
    spec.kernel_parameters.retain(|parameter| !parameter.starts_with("kubeboot.join="));
    let mut worker = env.start_machine(spec.clone())?;
    let ready = report_channel::wait_for_event(worker.report(), "the worker to be Ready", READY_TIMEOUT, |event| {
        matches!(event, EventKind::Phase { name } if name == "node-ready").then_some(())
    });
    let result = ready.with_context(|| take_last_lines(&worker.console().text(), 30)).and_then(|()| {
        await_node_ready(kubectl, WORKER, &*worker)?;
        check_admission_time(&*worker, founder_duration)?;
        check_workloads_on_both_nodes(kubectl)?;
        check_bulk_transfer(kubectl)?;
        check_watch_survives_agent_restart(kubectl)?;
        attacks::check_pods_cannot_reach_enrolment(kubectl)?;
        check_token_lifecycle(kubectl)?;
        kubectl.run(&["delete", "pods", "--all"]).map(drop)
    });
    result.inspect_err(|_| kubectl.write_diagnostics(&env.folder.join("cluster.log")))?;
    let before = get_boot_id(kubectl, WORKER)?;
    worker.cut_power()?;
    spec.credentials.retain(|(name, _)| name != "kubeboot.token");
    let worker = env.start_machine(spec)?;
    kubectl
        .wait_for_output(
            "the worker's next boot",
            READY_TIMEOUT,
            &["get", "node", WORKER, "-o", BOOT_ID_QUERY],
            |boot| !boot.is_empty() && boot != before,
        )
        .with_context(|| take_last_lines(&worker.console().text(), 30))?;
    await_node_ready(kubectl, WORKER, &*worker)?;
    Ok(FounderAndWorker { founder, founder_duration, worker })
}

/// Reads the join token from the founder's console. The console must not show any other token, because consoles may
/// be recorded.
fn read_console_token(founder: &dyn Machine) -> Result<String> {
    let find_token = |text: &str| {
        let (_, rest) = text.split_once("kubeboot.role=worker kubeboot.token=")?;
        rest.split_once(' ').map(|(token, _)| token.to_owned())
    };
    let token =
        founder.console().wait_for("the next machine's parameters on the console", READY_TIMEOUT, find_token)?;
    let text = founder.console().text();
    ensure!(
        token.starts_with("kb1w-") && text.matches("kb1").count() == 1,
        "expected exactly one worker token on the console, found:\n{text}"
    );
    Ok(token)
}

/// How long the cluster is off. The nodes' certificates and the tokens expire earlier, the existing kubeconfig
/// does not.
const OUTAGE_DURATION: Duration = Duration::from_secs(25 * 24 * 60 * 60);
const _: () = assert!(OUTAGE_DURATION.as_secs() > profile::NODE_LIFETIME);

fn check_recovery_after_outage(env: &mut TestEnvironment) -> Result<()> {
    let tokens = ClusterTokens::new(env);
    let images = env.create_image_volume()?;
    let (mut spec, mut worker_spec) =
        (build_founder_spec(env, &tokens, &images)?, build_worker_spec(env, &tokens, &images)?);
    let machine = env.start_machine(spec.clone())?;
    let mut worker = env.start_machine(worker_spec.clone())?;
    let mut founder = env.await_ready(machine)?;
    let kubectl = &founder.kubectl;
    await_node_ready(kubectl, WORKER, &*worker)?;
    workload::start_test_pods(kubectl, &build_test_manifests(&[WORKER]))?;
    let before = [get_boot_id(kubectl, FOUNDER)?, get_boot_id(kubectl, WORKER)?];
    worker.cut_power()?;
    founder.machine.cut_power()?;
    let later = SystemTime::now().duration_since(UNIX_EPOCH).context("the clock is before 1970")? + OUTAGE_DURATION;
    for spec in [&mut spec, &mut worker_spec] {
        spec.kernel_parameters.push(format!("systemd.clock_usec={}", later.as_micros()));
        spec.credentials.retain(|(name, _)| name != "kubeboot.token");
    }
    founder.machine = env.start_machine(spec)?;
    worker = env.start_machine(worker_spec)?;
    for ((node, previous_boot), machine) in [FOUNDER, WORKER].iter().zip(&before).zip([&*founder.machine, &*worker]) {
        kubectl
            .wait_for_output(
                &format!("the next boot of {node}"),
                READY_TIMEOUT,
                &["get", "node", node, "-o", BOOT_ID_QUERY],
                |boot| !boot.is_empty() && boot != previous_boot,
            )
            .and_then(|_| await_node_ready(kubectl, node, machine))
            .with_context(|| take_last_lines(&machine.console().text(), 30))
            .inspect_err(|_| kubectl.write_diagnostics(&env.folder.join("cluster.log")))?;
    }
    let now = workload::run_on_node(kubectl, Some(WORKER), &["date", "+%s"])?;
    let now: u64 =
        now.trim().parse().with_context(|| format!("expected the worker's time in seconds, found {now:?}"))?;
    ensure!(now >= later.as_secs(), "the worker's clock was not set forward: it is at {now}");
    check_workloads_on_both_nodes(kubectl)
        .inspect_err(|_| kubectl.write_diagnostics(&env.folder.join("cluster.log")))?;
    stop_machines([&mut *worker, &mut *founder.machine])
}

/// Checks that a machine has found its cluster and got its certificates in a small part of the time that its founder
/// took to become Ready.
pub(super) fn check_admission_time(machine: &dyn Machine, founder_duration: Duration) -> Result<()> {
    let events = report_channel::parse_events(&machine.report().text());
    let seconds = events.iter().find_map(|event| match &event.kind {
        EventKind::Step { step, seconds, .. } if step == "be admitted by a control plane" => Some(*seconds),
        _ => None,
    });
    let seconds = seconds.context("the machine reports no admission")?;
    println!("       the worker found its cluster and got its certificates in {:.0} ms", seconds * 1000.0);
    check_ratio("the admission ÷ the founder's boot", seconds / founder_duration.as_secs_f64(), 0.5)
}

/// Output format for the ID of a node's boot, which its kubelet reports.
const BOOT_ID_QUERY: &str = "jsonpath={.status.nodeInfo.bootID}";

fn get_boot_id(kubectl: &Kubectl, node: &str) -> Result<String> {
    kubectl.run(&["get", "node", node, "-o", BOOT_ID_QUERY])
}

/// All secrets that a cluster starts with, generated in advance and offline.
pub(crate) struct ClusterTokens {
    seed: String,
    worker: String,
    control_plane: String,
}

impl ClusterTokens {
    /// The founder's seed.
    pub(super) fn seed(&self) -> &str {
        &self.seed
    }

    /// The join token for workers.
    pub(super) fn worker(&self) -> &str {
        &self.worker
    }

    /// The seed and both join tokens.
    pub(super) fn secrets(&self) -> [&str; 3] {
        [&self.seed, &self.worker, &self.control_plane]
    }

    pub(crate) fn new(env: &mut TestEnvironment) -> Self {
        let random = [env.random.next_u64(), env.random.next_u64()].map(u64::to_be_bytes).concat();
        let mut bytes = [0; 16];
        bytes.copy_from_slice(&random);
        let seed = Seed::new(bytes);
        let join_token = |role| seed.join_token(role).to_text().to_string();
        let (worker, control_plane) = (join_token(NodeRole::Worker), join_token(NodeRole::ControlPlane));
        Self { seed: seed.to_text().to_string(), worker, control_plane }
    }
}

/// Deletes the seed's join tokens, as if they had expired.
pub(super) fn delete_join_tokens(kubectl: &Kubectl) -> Result<()> {
    let selector = "--selector=kubeboot.local/kind=token";
    kubectl.run(&["delete", "configmap", "--namespace=kubeboot-system", selector]).map(drop)
}

pub(crate) fn build_founder_spec(
    env: &TestEnvironment,
    tokens: &ClusterTokens,
    images: &Volume,
) -> Result<MachineSpec> {
    build_named_founder_spec(env, FOUNDER, 0, tokens, images)
}

/// Describes a machine that bootstraps a cluster from the seed, with this name and this index on the network.
pub(super) fn build_named_founder_spec(
    env: &TestEnvironment,
    name: &str,
    network_index: u8,
    tokens: &ClusterTokens,
    images: &Volume,
) -> Result<MachineSpec> {
    let disk = env.create_disk_for(name)?;
    let mut spec = env.build_init_spec(&disk);
    spec.name = name.into();
    spec.network_index = network_index;
    spec.kernel_parameters.push(format!("kubeboot.name={name}"));
    spec.credentials.push(("kubeboot.token".into(), tokens.seed.clone().into_bytes()));
    spec.volumes.push(images.clone());
    Ok(spec)
}

pub(crate) fn build_worker_spec(env: &TestEnvironment, tokens: &ClusterTokens, images: &Volume) -> Result<MachineSpec> {
    build_joining_spec(env, NodeRole::Worker, WORKER, 1, tokens, images)
}

/// Describes a machine that joins the founder's cluster, with this name and this index on the network.
pub(super) fn build_joining_spec(
    env: &TestEnvironment,
    role: NodeRole,
    name: &str,
    network_index: u8,
    tokens: &ClusterTokens,
    images: &Volume,
) -> Result<MachineSpec> {
    let (role, token) = match role {
        NodeRole::Worker => ("worker", &tokens.worker),
        NodeRole::ControlPlane => ("control-plane", &tokens.control_plane),
    };
    let disk = env.create_disk_for(name)?;
    let mut spec = env.build_spec(&disk);
    spec.name = name.into();
    spec.network_index = network_index;
    let join = format!("kubeboot.join={}", TestNetwork::machine_address(0));
    spec.kernel_parameters.extend([format!("kubeboot.role={role}"), join, format!("kubeboot.name={name}")]);
    spec.credentials.push(("kubeboot.token".into(), token.clone().into_bytes()));
    spec.volumes.push(images.clone());
    Ok(spec)
}

/// Waits until a machine's node is Ready in the cluster.
pub(crate) fn await_node_ready(kubectl: &Kubectl, node: &str, machine: &dyn Machine) -> Result<()> {
    let query = "jsonpath={.status.conditions[?(@.type=='Ready')].status}";
    let ready = kubectl.wait_for_output(
        &format!("node {node} to be Ready"),
        READY_TIMEOUT,
        &["get", "node", node, "-o", query],
        |status| status == "True",
    );
    let console = machine.console().text();
    ready.map(drop).with_context(|| format!("the console of {node}:\n{}", take_last_lines(&console, 30)))
}

/// Checks pods on both machines, with Services across nodes, logs, exec and port forwarding, and the worker's
/// connection to the API server.
pub(super) fn check_workloads_on_both_nodes(kubectl: &Kubectl) -> Result<()> {
    check_workloads_on_workers(kubectl, &[WORKER])
}

/// Does the same with the pod traffic between the founder and each of these workers, of which one is [`WORKER`].
pub(super) fn check_workloads_on_workers(kubectl: &Kubectl, workers: &[&str]) -> Result<()> {
    kubectl.wait_for_pods("kube-system", READY_TIMEOUT)?;
    workload::start_test_pods(kubectl, &build_test_manifests(workers))?;
    for (node, other) in workers.iter().flat_map(|&worker| [(worker, FOUNDER), (FOUNDER, worker)]) {
        let (client, url) = (format!("client-{node}"), format!("http://web-{other}/"));
        // kube-proxy learns of an endpoint a moment after it is ready. Until then it refuses connections.
        let page = await_condition(&format!("a pod on {node} to reach the Service of a pod on {other}"), || {
            PollOutcome::from_result(kubectl.exec(&client, &["wget", "-q", "-T", "20", "-O", "-", &url]))
        })?;
        ensure!(page.contains("a page from the pod"), "web-{other} answered: {page}");
    }
    let logs = kubectl.run(&["logs", "client-worker"])?;
    ensure!(logs.contains("the client started"), "kubectl logs gave: {logs}");
    let forwarded = kubectl.forward_port("web-worker", 80)?.fetch_page(CONDITION_TIMEOUT)?;
    ensure!(forwarded.contains("a page from the pod"), "the forwarded port answered: {forwarded}");
    let view = workload::run_on_node(kubectl, Some(WORKER), &["cat", paths::BALANCER_VIEW])?;
    let view: Value = serde_json::from_str(&view).with_context(|| format!("the balancer's view is no JSON: {view}"))?;
    let expected = format!("{}:6443", TestNetwork::machine_address(0));
    let server = &view["servers"][0];
    ensure!(
        server["address"] == expected.as_str() && server["health"] == "healthy",
        "expected {expected} to be healthy in the balancer's view: {view}"
    );
    Ok(())
}

/// How many bytes the founder sends to the worker in one transfer.
const BULK_TRANSFER_BYTES: u64 = 16 << 20;

/// Checks that the machines' network loses almost nothing of a bulk transfer. Otherwise all other scenarios would
/// have to wait for retransmissions.
fn check_bulk_transfer(kubectl: &Kubectl) -> Result<()> {
    // This uses the machines' own network. On the pod network, packets are already split to fit into tunnels.
    let (founder, worker) =
        (workload::derive_node_pod_name(Some(FOUNDER)), workload::derive_node_pod_name(Some(WORKER)));
    workload::run_on_node(kubectl, Some(FOUNDER), &["true"])?;
    workload::run_on_node(kubectl, Some(WORKER), &["true"])?;
    let count_segments = || -> Result<[u64; 2]> {
        let text = kubectl.exec(&founder, &["cat", "/proc/net/snmp"])?;
        // RFC 4022: the 11th and 12th numbers are the segments sent, and those of them that were retransmitted.
        let numbers = text.lines().filter_map(|line| line.strip_prefix("Tcp: ")).nth(1).unwrap_or_default();
        let mut numbers = numbers.split(' ').skip(10).filter_map(|number| number.parse().ok());
        numbers.next().zip(numbers.next()).map(<[u64; 2]>::from).with_context(|| format!("no TCP statistics in {text}"))
    };
    let serve =
        format!("dd if=/dev/zero of=/tmp/bulk bs=1M count={} 2>&1 && httpd -p 8099 -h /tmp", BULK_TRANSFER_BYTES >> 20);
    kubectl.exec(&founder, &["sh", "-c", &serve])?;
    let before = count_segments()?;
    let fetch = format!("wget -q -T 60 -O - http://{}:8099/bulk | wc -c", TestNetwork::machine_address(0));
    let start = Instant::now();
    let received = kubectl.exec(&worker, &["sh", "-c", &fetch])?;
    let seconds = start.elapsed().as_secs_f64();
    let after = count_segments()?;
    let (sent, retransmitted) = (after[0] - before[0], after[1] - before[1]);
    println!(
        "       {} MiB from machine to machine in {seconds:.1} s, {retransmitted} of {sent} segments retransmitted",
        BULK_TRANSFER_BYTES >> 20
    );
    ensure!(
        received.trim() == BULK_TRANSFER_BYTES.to_string(),
        "the worker received {received} bytes, expected {BULK_TRANSFER_BYTES}"
    );
    ensure!(retransmitted * 20 <= sent, "{retransmitted} of {sent} segments were retransmitted, expected at most 5 %");
    Ok(())
}

/// File on the worker with the output of a watch through its balancer. The watch's process ID is in a file beside
/// it.
const WATCH_OUTPUT: &str = "/run/watched";

/// Checks that a watch through the balancer continues when the agent restarts: the balancer is a separate
/// process.
fn check_watch_survives_agent_restart(kubectl: &Kubectl) -> Result<()> {
    let run = |command: &str| workload::run_on_node(kubectl, Some(WORKER), &["sh", "-c", command]);
    let watch = format!("/run/kubeboot/slot/bin/kubectl get node {WORKER} --watch --output=name");
    let watch = format!("setsid {watch} </dev/null >{WATCH_OUTPUT} 2>&1 & echo $! >{WATCH_OUTPUT}.pid");
    run(&format!("export KUBECONFIG=/etc/kubernetes/kubelet.conf; {watch}"))?;
    let await_lines = |more_than: usize| {
        await_condition("the watch to see the node", || match run(&format!("cat {WATCH_OUTPUT}")) {
            Ok(lines) if lines.lines().count() > more_than => PollOutcome::Met(lines.lines().count()),
            Ok(lines) => PollOutcome::Pending(lines),
            Err(error) => PollOutcome::Pending(format!("{error:#}")),
        })
    };
    await_lines(0)?;
    run("systemctl restart kubeboot-agent.service")?;
    let before = run(&format!("wc -l <{WATCH_OUTPUT}"))?;
    let before = before.trim().parse().with_context(|| format!("expected a number of lines, found {before:?}"))?;
    kubectl.run(&["label", "node", WORKER, "watched=yes"])?;
    await_lines(before)?;
    run(&format!("kill $(cat {WATCH_OUTPUT}.pid) && rm {WATCH_OUTPUT} {WATCH_OUTPUT}.pid"))
        .context("the watch ended when the agent restarted")
        .map(drop)
}

/// Creates a token on the control plane, checks that kubeboot and kubectl list it without its secret, and revokes
/// it.
fn check_token_lifecycle(kubectl: &Kubectl) -> Result<()> {
    let run_token = |arguments: &[&str]| {
        workload::run_kubeboot(kubectl, Some(FOUNDER), &[&["token"], arguments, &["--output", "json"]].concat())
    };
    let get_records = || kubectl.run(&["get", "configmaps", "-n", "kubeboot-system", "-o", "yaml"]);
    let created: Value = serde_json::from_str(&run_token(&["create", "--uses", "2", "--ttl", "1h"])?)?;
    let (Some(id), Some(secret)) = (created["id"].as_str(), created["token"].as_str()) else {
        anyhow::bail!("token create answered: {created}");
    };
    let (list, records) = (run_token(&["list"])?, get_records()?);
    ensure!(list.contains(id), "token {id} is not in the list: {list}");
    ensure!(
        records.contains(&format!("token-{id}")) && records.contains(&format!("node-{WORKER}")),
        "expected records of the token and of the worker, found: {records}"
    );
    ensure!(!list.contains(secret) && !records.contains(secret), "the secret of token {id} is shown");
    run_token(&["revoke", id])?;
    let (list, records) = (run_token(&["list"])?, get_records()?);
    ensure!(!list.contains(id) && !records.contains(&format!(" token-{id}")), "token {id} still exists: {list}");
    ensure!(records.contains(&format!(" revoked-token-{id}")), "the revocation of token {id} has no record");
    Ok(())
}

/// The certificates of a node: two of the kubelet, one of kube-proxy and one of flanneld.
const NODE_CERTIFICATES: [&str; 4] = [
    "/var/lib/kubelet/pki/kubelet-client-current.pem",
    "/var/lib/kubelet/pki/kubelet.crt",
    "/etc/kubernetes/pki/kube-proxy.pem",
    "/etc/kubernetes/pki/flannel.pem",
];
/// Arguments for kubectl to read a lease, which a kubelet renews as its heartbeat.
const GET_NODE_LEASE: [&str; 3] = ["get", "lease", "--namespace=kube-node-lease"];

/// Sets the clocks of both machines forward: first to when the certificates are due for renewal, then to when the
/// old ones have expired. The founder renews its certificates with its own CAs, the worker gets them with its
/// node key, and both kubelets keep working.
fn check_certificate_renewal(kubectl: &Kubectl) -> Result<()> {
    kubectl.wait_for_pods("default", CONDITION_TIMEOUT)?;
    let nodes = [FOUNDER, WORKER];
    let run = |node: &str, command: &[&str]| workload::run_on_node(kubectl, Some(node), command);
    let advance_clocks = |by: &str| nodes.iter().try_for_each(|node| run(node, &["date", "--set", by]).map(drop));
    // One line for each file of each node.
    let digests = || -> Result<Vec<String>> {
        let hash_files = |node: &&str| run(node, &[&["sha256sum"][..], &NODE_CERTIFICATES].concat());
        let outputs = nodes.iter().map(hash_files).collect::<Result<Vec<_>>>()?;
        Ok(outputs.iter().flat_map(|output| output.lines().map(str::to_owned)).collect())
    };
    let before = digests()?;
    ensure!(before.len() == nodes.len() * NODE_CERTIFICATES.len(), "the nodes have the certificates: {before:?}");
    advance_clocks("+5 days")?;
    await_condition("every certificate of both nodes to be renewed", || match digests() {
        Ok(now) if now.len() == before.len() && now.iter().all(|file| !before.contains(file)) => PollOutcome::Met(()),
        Ok(now) => PollOutcome::Pending(format!("{now:?}; before: {before:?}")),
        Err(error) => PollOutcome::Pending(format!("{error:#}")),
    })?;
    advance_clocks("+3 days")?;
    for node in nodes {
        // A kubelet that still uses its expired certificate is restarted, and runs no command meanwhile.
        let now = await_condition("the node's time", || match run(node, &["date", "--utc", "+%Y-%m-%dT%H:%M:%S"]) {
            Ok(now) => PollOutcome::Met(now),
            Err(error) => PollOutcome::Pending(format!("{error:#}")),
        })?;
        let query = [&GET_NODE_LEASE[..], &[node, "--output=jsonpath={.spec.renewTime}"]].concat();
        kubectl.wait_for_output(
            &format!("the kubelet of {node} to renew its lease"),
            CONDITION_TIMEOUT,
            &query,
            |renewed| renewed > now.trim(),
        )?;
    }
    // The API server reads logs over a connection that the kubelet's serving certificate protects.
    kubectl
        .wait_for_output("a log from the worker", CONDITION_TIMEOUT, &["logs", "client-worker"], |log| {
            log.contains("started")
        })
        .map(drop)
}

/// Returns manifests with a web server, its Service and a client for each node.
fn build_test_manifests(workers: &[&str]) -> String {
    let serve = ["httpd", "-f", "-p", "80", "-h", "/www"];
    let wait = ["sh", "-c", "echo the client started; exec sleep 86400"];
    let pod = |name: &str, node: &str, command: &[&str]| {
        let name = format!("{name}-{node}");
        json!({
            "apiVersion": "v1", "kind": "Pod", "metadata": { "name": name, "labels": { "app": name } },
            "spec": {
                "nodeSelector": { "kubernetes.io/hostname": node },
                "tolerations": [{ "operator": "Exists" }], "terminationGracePeriodSeconds": 1,
                // As process 1 of its own PID namespace, a busybox program would ignore the signal to terminate.
                "shareProcessNamespace": true,
                "containers": [
                    { "name": "main", "image": BUSYBOX_IMAGE, "imagePullPolicy": "Never", "command": command },
                ],
            },
        })
    };
    let service = |node: &str| {
        let name = format!("web-{node}");
        json!({
            "apiVersion": "v1", "kind": "Service", "metadata": { "name": name },
            "spec": { "selector": { "app": name }, "ports": [{ "port": 80 }] },
        })
    };
    let items: Vec<Value> = [FOUNDER]
        .iter()
        .chain(workers)
        .flat_map(|node| [service(node), pod("web", node, &serve), pod("client", node, &wait)])
        .collect();
    json!({ "apiVersion": "v1", "kind": "List", "items": items }).to_string()
}
