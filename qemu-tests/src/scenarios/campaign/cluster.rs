//! The cluster of a campaign. Events and checks use it from several threads at once.

use std::path::PathBuf;
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base::token::NodeRole;

use super::ledger::Ledger;
use super::lock;
use super::node::{Node, Power};
use super::story::Step;
use super::timeline::Timeline;
use crate::kubectl::Kubectl;
use crate::machine::network::TestNetwork;
use crate::machine::{MachineSpec, Volume};
use crate::random::SeededRandom;
use crate::scenario::{READY_TIMEOUT, TestEnvironment};
use crate::scenarios::admin::{AdminClient, create_ssh_key, read_public_key};
use crate::scenarios::join::{ClusterTokens, build_joining_spec, build_named_founder_spec};
use crate::wait::{PollOutcome, wait_until};

/// Unused addresses of the test's network.
pub(super) const API_ADDRESS: &str = "10.77.0.9";
pub(super) const POOL: &str = "10.77.0.240-10.77.0.250";
/// Machines have the addresses below the pool.
const MAX_NETWORK_INDEX: u8 = 220;

pub(super) struct Cluster<'a> {
    pub(super) env: &'a TestEnvironment<'a>,
    pub(super) timeline: Timeline,
    pub(super) ledger: Mutex<Ledger>,
    /// It asks the address of the API.
    pub(super) kubectl: Kubectl,
    pub(super) client: AdminClient,
    /// The admin's ssh key.
    pub(super) key: PathBuf,
    /// The machines that belong to the cluster or try to join it, the oldest first.
    nodes: Mutex<Vec<Arc<Node>>>,
    tokens: ClusterTokens,
    images: Volume,
    random: Mutex<SeededRandom>,
    next_index: AtomicU8,
}

impl<'a> Cluster<'a> {
    /// Starts the founder, with every add-on. Its machine ends with the calling thread.
    pub(super) fn found(env: &'a mut TestEnvironment<'_>) -> Result<Self> {
        let (tokens, images, key) = (ClusterTokens::new(env), env.create_image_volume()?, create_ssh_key(env, "ann")?);
        let (timeline, mut random) = (Timeline::create(&env.folder)?, SeededRandom::new(env.random.next_u64()));
        let mut spec = build_named_founder_spec(env, "cp-0", 0, &tokens, &images)?;
        spec.kernel_parameters.extend([
            format!("kubeboot.admin=\"{}\"", read_public_key(&key)?),
            format!("kubeboot.api.address={API_ADDRESS}"),
            format!("kubeboot.addresses.pool={POOL}"),
        ]);
        let founder = Node::new(spec, NodeRole::ControlPlane, SeededRandom::new(random.next_u64()));
        founder.play_firmware(env, &timeline)?;
        let kubectl = founder.with_machine(|machine| env.await_admin_kubectl(machine))?;
        Ok(Self {
            client: AdminClient::on_network(env, &tokens)?,
            kubectl: Kubectl { server_url: Some(format!("https://{API_ADDRESS}:6443")), ..kubectl },
            env,
            timeline,
            ledger: Mutex::default(),
            key,
            nodes: Mutex::new(vec![Arc::new(founder)]),
            tokens,
            images,
            random: Mutex::new(random),
            next_index: AtomicU8::new(1),
        })
    }

    /// Whether the machines were installed from the released commit, which lacks some commands.
    pub(super) fn is_released(&self) -> bool {
        self.env.lab.kubeboot != self.env.checkout_lab().kubeboot
    }

    /// Returns all machines, also those that are off or lost.
    pub(super) fn list_nodes(&self) -> Vec<Arc<Node>> {
        lock(&self.nodes).clone()
    }

    /// Returns the machines that are switched on.
    pub(super) fn list_running(&self) -> Vec<Arc<Node>> {
        self.list_nodes().into_iter().filter(|node| node.power() == Power::On).collect()
    }

    /// Finds a machine by its name or its address.
    pub(super) fn find_node(&self, name: &str) -> Option<Arc<Node>> {
        self.list_nodes().into_iter().find(|node| node.name == name || node.address() == name)
    }

    /// Returns the step's machine among those that are switched on and accepted.
    pub(super) fn choose_node(&self, step: &Step, accept: impl Fn(&Node) -> bool) -> Result<Arc<Node>> {
        let mut nodes = self.list_running();
        nodes.retain(|node| accept(node));
        let index = step.machine.checked_rem(nodes.len()).context("no suitable machine is switched on")?;
        Ok(nodes.swap_remove(index))
    }

    /// Returns an index on the network that no machine has had.
    pub(super) fn reserve_index(&self) -> Result<u8> {
        let take = |index: u8| (index < MAX_NETWORK_INDEX).then_some(index + 1);
        let index = self.next_index.try_update(Ordering::Relaxed, Ordering::Relaxed, take);
        index.ok().context("the network has no unused address")
    }

    /// Switches a new machine on that joins the cluster, after `change` has seen its spec. Does not wait for it.
    pub(super) fn add_node(&self, role: NodeRole, change: impl FnOnce(&mut MachineSpec)) -> Result<Arc<Node>> {
        let node = Arc::new(self.build_node(role, change)?);
        lock(&self.nodes).push(Arc::clone(&node));
        Ok(node)
    }

    /// Returns such a machine without adding it to the cluster's list.
    pub(super) fn build_node(&self, role: NodeRole, change: impl FnOnce(&mut MachineSpec)) -> Result<Node> {
        let index = self.reserve_index()?;
        let name = format!("{}-{index}", if role == NodeRole::Worker { "worker" } else { "cp" });
        let mut spec = build_joining_spec(self.env, role, &name, index, &self.tokens, &self.images)?;
        spec.kernel_parameters.retain(|parameter| !parameter.starts_with("kubeboot.join="));
        let known = self.list_nodes().into_iter().filter(|node| node.is_control_plane() && node.power() != Power::Lost);
        spec.kernel_parameters.extend(known.map(|node| format!("kubeboot.join={}", node.address())));
        if lock(&self.ledger).has_outlived_tokens {
            let role = if role == NodeRole::Worker { "--role=worker" } else { "--role=control-plane" };
            let control_plane = self.choose_control_plane()?;
            let token = self.ask(&control_plane, &["token", "create", role])?.require_success()?;
            spec.credentials.retain(|(name, _)| name != "kubeboot.token");
            spec.credentials.push(("kubeboot.token".into(), token.trim().into()));
        }
        change(&mut spec);
        Ok(Node::new(spec, role, SeededRandom::new(lock(&self.random).next_u64())))
    }

    /// Switches off a machine that the cluster has removed, and forgets it.
    pub(super) fn discard_node(&self, node: &Node) {
        // It may be lost already.
        let _ = node.cut_power(Power::Lost);
        lock(&self.nodes).retain(|other| other.name != node.name);
        self.timeline.note(format!("{} is taken away", node.name));
    }

    /// Starts the machines that are switched on and do not run. They end with the calling thread.
    pub(super) fn play_firmware(&self) -> Result<()> {
        self.list_nodes().iter().try_for_each(|node| node.play_firmware(self.env, &self.timeline))
    }

    /// Waits until a machine has reported in this boot that it is Ready.
    pub(super) fn await_ready(&self, node: &Node, limit: Duration) -> Result<()> {
        wait_until(&format!("{} to be Ready", node.name), limit.min(READY_TIMEOUT), Duration::from_secs(1), || {
            match (node.power(), node.has_been_ready()) {
                (Power::On, true) => PollOutcome::Met(()),
                (Power::On, false) => PollOutcome::Pending(crate::transcript::take_last_lines(&node.read_console(), 6)),
                _ => PollOutcome::Impossible("it has no power".into()),
            }
        })
    }

    /// Returns a kubectl that asks this control plane.
    pub(super) fn kubectl_at(&self, node: &Node) -> Kubectl {
        let url = format!("https://{}:6443", TestNetwork::machine_address(node.index()));
        Kubectl { server_url: Some(url), ..self.kubectl.clone() }
    }

    /// Makes a request at the address of the API, or else at a control plane's own.
    pub(super) fn request_at_any_address<T>(&self, request: impl Fn(&Kubectl) -> Result<T>) -> Result<T> {
        request(&self.kubectl).or_else(|error| {
            let node = self.choose_control_plane()?;
            let answer = request(&self.kubectl_at(&node))?;
            self.timeline.note(format!("{} answers, but the address of the API does not: {error:#}", node.name));
            Ok(answer)
        })
    }

    /// Returns a control plane that is switched on, and preferably one that has been Ready. Calls take them in turn, so
    /// that a repeated command reaches each.
    pub(super) fn choose_control_plane(&self) -> Result<Arc<Node>> {
        static TURN: AtomicU8 = AtomicU8::new(0);
        let mut nodes = self.list_running();
        nodes.retain(|node| node.is_control_plane());
        if nodes.iter().any(|node| node.has_been_ready()) {
            nodes.retain(|node| node.has_been_ready());
        }
        ensure!(!nodes.is_empty(), "no control plane is switched on");
        Ok(nodes.swap_remove(usize::from(TURN.fetch_add(1, Ordering::Relaxed)) % nodes.len()))
    }
}
