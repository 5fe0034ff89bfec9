//! Injects random faults from a seed. Then the faults stop, and all machines must recover and agree.

use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

use protocol::mesh::record::{RecordId, RecordKind};
use protocol::mesh::{MILLISECOND, MeshEvent, MeshKey, Record, SECOND, Time};
use zeroize::Zeroizing;

use crate::invariants::{InvariantChecker, check_agreement, check_held_state, find_differing_machines};
use crate::machines::{CLUSTER_ID, FOREIGN_CLUSTER_ID};
use crate::world::{CALM_NETWORK, NetworkConditions, Packet, World};

const MAX_FOREIGN_MACHINES: usize = 2;
/// A mesh with more nodes is large. Its nodes join within half a minute, each round has faults in a hundredth of
/// them, and only some rounds end with a full check.
const LARGE_MESH_THRESHOLD: usize = 100;
/// Rounds of faults in a large mesh. They take 40 s.
const LARGE_MESH_ROUNDS: usize = 24;
/// In a large mesh, one in this many rounds ends with a full check.
const ROUNDS_PER_FULL_CHECK: usize = 8;
/// How many machines are printed when a run of a large mesh fails.
const MAX_SHOWN_MACHINES: usize = 20;

/// Prints the command that repeats a run, if the run panics.
pub struct ReplayHint {
    pub test: &'static str,
    pub seed: u64,
    pub nodes: usize,
}

impl ReplayHint {
    /// A large mesh needs optimised code. Otherwise it takes an hour.
    fn command(&self) -> String {
        let ReplayHint { test, seed, nodes } = self;
        let profile = if *nodes > LARGE_MESH_THRESHOLD { "simulation" } else { "tools" };
        format!(
            "MESH_SEED={seed} MESH_SEEDS=1 MESH_NODES={nodes} cargo test --profile {profile} --locked -p kubeboot \
             --test mesh_simulation {test} -- --ignored --nocapture --exact"
        )
    }
}

impl Drop for ReplayHint {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("replay: {}", self.command());
        }
    }
}

struct Chaos {
    world: World,
    /// The latest record of each subject that the control planes signed. They publish these again when the faults
    /// stop.
    latest_records: BTreeMap<RecordId, Record>,
    /// The latest of the records that newer ones have replaced.
    replaced_records: VecDeque<Record>,
    node_count: usize,
    is_large_mesh: bool,
}

fn count_rounds(nodes: usize) -> usize {
    match nodes {
        ..=50 => 40,
        51..=LARGE_MESH_THRESHOLD => 12,
        _ => LARGE_MESH_ROUNDS,
    }
}

/// Runs a seed. Returns the sent packets, the sent bytes and the time until all agreed, to compare two runs.
pub fn run_seed(seed: u64, node_count: usize) -> (u64, u64, Time) {
    let replay = ReplayHint { test: "nodes_agree_after_random_faults_with_many_seeds", seed, nodes: node_count };
    let mut chaos = Chaos {
        world: World::new(seed, node_count, InvariantChecker::new(true)),
        latest_records: BTreeMap::new(),
        replaced_records: VecDeque::new(),
        node_count,
        is_large_mesh: node_count > LARGE_MESH_THRESHOLD,
    };
    if chaos.is_large_mesh {
        chaos.world.checker.is_large_mesh = true;
        // Records fewer packets, so that an attacker also sends older ones again.
        chaos.world.capture_one_in = node_count / 5;
    }
    chaos.start_machines();
    for round in 0..count_rounds(node_count) {
        let pause = 200 * MILLISECOND + chaos.world.rng.next_u64() % (3 * SECOND);
        let until = chaos.world.now + pause;
        chaos.world.run_until(until);
        chaos.inject_fault();
        if chaos.is_large_mesh {
            (0..node_count / 100).for_each(|_| chaos.inject_machine_fault());
        }
        if !chaos.is_large_mesh || round % ROUNDS_PER_FULL_CHECK == ROUNDS_PER_FULL_CHECK - 1 {
            chaos.check_invariants();
        }
    }
    chaos.stop_faults();
    let agreed = chaos.wait_for_agreement();
    drop(replay);
    (chaos.world.sent_packets, chaos.world.sent_bytes, agreed)
}

impl Chaos {
    fn start_machines(&mut self) {
        self.world.start_process(0, &[]);
        for machine in 1..self.node_count {
            let within = if self.is_large_mesh { 60 * SECOND / self.node_count as Time } else { SECOND / 4 };
            let until = self.world.now + self.world.rng.next_u64() % within;
            self.world.run_until(until);
            let seeds = self.choose_seed_nodes();
            self.world.start_process(machine, &seeds);
        }
    }

    fn choose_seed_nodes(&mut self) -> Vec<usize> {
        let count = self.world.machines.len();
        let mut seeds = vec![0];
        seeds.extend((0..4).map(|_| self.world.rng.next_below(count)));
        seeds.extend(self.running_machines().into_iter().take(8));
        seeds
    }

    fn running_machines(&self) -> Vec<usize> {
        let machines = self.world.machines.iter().enumerate();
        machines.filter(|(_, machine)| machine.is_up()).map(|(index, _)| index).collect()
    }

    fn choose_running_machine(&mut self) -> Option<usize> {
        let up = self.running_machines();
        (!up.is_empty()).then(|| up[self.world.rng.next_below(up.len())])
    }

    fn log(&mut self, event: String) {
        let now = self.world.now;
        self.world.checker.log(now, event);
    }

    fn check_invariants(&mut self) {
        check_held_state(&self.world.machines);
        self.world.checker.check_all_claims(&self.world.machines);
        // This test does not need them, and a large mesh that is split has millions.
        self.world.checker.down_reports.clear();
        if self.is_large_mesh {
            println!("{:>5} s simulated, {} packets", self.world.now / SECOND, self.world.sent_packets);
        }
    }

    fn inject_fault(&mut self) {
        self.world.checker.calm_since = Time::MAX;
        match self.world.rng.next_below(22) {
            0 | 1 => self.crash_machine(),
            2..=4 => self.start_stopped_machine(),
            5 => self.split_network(),
            6 => self.heal_network(),
            7 => self.change_network_quality(),
            8 => self.pause_machine(),
            9 => self.advance_clock(),
            10 | 11 => self.publish_record(),
            12 => self.publish_forged_records(),
            13 => self.remove_node(),
            14 => self.rotate_key(),
            15 => self.copy_machine(),
            16 => self.restore_old_generation(),
            17 => self.replay_replaced_records(),
            18 => self.add_foreign_machine(),
            _ => self.send_attack_packets(),
        }
    }

    /// Injects a fault into one machine of a large mesh, in addition to the faults of the whole mesh.
    fn inject_machine_fault(&mut self) {
        match self.world.rng.next_below(11) {
            0..=2 => self.crash_machine(),
            3..=5 => self.start_stopped_machine(),
            6 => self.pause_machine(),
            7 => self.advance_clock(),
            8 => self.copy_machine(),
            9 => self.restore_old_generation(),
            _ => self.send_attack_packets(),
        }
    }

    fn crash_machine(&mut self) {
        if self.running_machines().len() * 3 > self.node_count * 2
            && let Some(machine) = self.choose_running_machine()
        {
            self.log(format!("machine {machine} crashes"));
            self.world.stop_process(machine);
        }
    }

    fn start_stopped_machine(&mut self) {
        let is_stopped = |index: &usize| self.world.machines[*index].process.is_none();
        let stopped: Vec<usize> = (0..self.world.machines.len()).filter(is_stopped).collect();
        if !stopped.is_empty() {
            let machine = stopped[self.world.rng.next_below(stopped.len())];
            let seeds = self.choose_seed_nodes();
            self.log(format!("machine {machine} starts"));
            if !self.world.machines[machine].is_removed && self.world.rng.next_below(2) == 0 {
                self.fetch_newest_key(machine);
            }
            self.world.start_process(machine, &seeds);
        }
    }

    /// Gives a machine with an old mesh key the newest one, as enrolment with its node key does.
    fn fetch_newest_key(&mut self, machine: usize) {
        let newest = self.world.signers.newest_key.clone();
        let disk = &mut self.world.machines[machine].disk;
        if disk.mesh_key.epoch < newest.epoch {
            disk.mesh_key = newest;
        }
    }

    /// Gives isolated machines the newest mesh key by enrolment, as the host does. A machine is isolated if it has an
    /// old key, knows no machine with the newest one, and is known to none. A machine that heard of a newer key from
    /// one that does not have it enrols too. All others must get the key from the mesh.
    fn enrol_isolated_machines(&mut self) {
        let newest = self.world.signers.newest_key.epoch;
        for machine in 0..self.world.machines.len() {
            let machines = &self.world.machines;
            // The address must match too: a machine that only knows the address of a copy does not know this one.
            let knows = |machine: usize, other: usize| {
                let process = machines[machine].process.as_ref();
                let member = process.and_then(|process| process.mesh.member(&machines[other].id));
                member.is_some_and(|member| member.announcement.address == machines[other].address)
            };
            let has_newest_key = |machine: usize| {
                machines[machine].process.as_ref().is_some_and(|process| process.mesh.key_epoch() == newest)
            };
            let mut updated = (0..machines.len()).filter(|other| machines[*other].is_up() && has_newest_key(*other));
            let is_isolated = !updated.any(|other| knows(machine, other) || knows(other, machine));
            let heard_of_newer_key =
                machines[machine].process.as_ref().is_some_and(|process| process.mesh.is_key_outdated());
            if machines[machine].is_up() && !has_newest_key(machine) && (is_isolated || heard_of_newer_key) {
                self.log(format!("machine {machine} enrols again"));
                self.world.stop_process(machine);
                self.fetch_newest_key(machine);
                let seeds = self.choose_seed_nodes();
                self.world.start_process(machine, &seeds);
            }
        }
    }

    fn split_network(&mut self) {
        self.log("the network splits".to_owned());
        for machine in 0..self.world.machines.len() {
            self.world.machines[machine].partition = self.world.rng.next_below(2) as u8;
        }
    }

    fn heal_network(&mut self) {
        self.log("the network heals".to_owned());
        self.world.machines.iter_mut().for_each(|machine| machine.partition = 0);
    }

    fn change_network_quality(&mut self) {
        let rng = &mut self.world.rng;
        let max_delay = MILLISECOND * [3, 50, 400][rng.next_below(3)];
        let loss_per_million = [0, 10_000, 100_000, 300_000][rng.next_below(4)];
        let duplicates_per_million = [0, 50_000][rng.next_below(2)];
        self.world.network = NetworkConditions { loss_per_million, duplicates_per_million, delay: (200, max_delay) };
        self.log(format!("network: {:?}", self.world.network));
    }

    fn pause_machine(&mut self) {
        if let Some(machine) = self.choose_running_machine() {
            let until = self.world.now + self.world.rng.next_u64() % (30 * SECOND);
            if let Some(process) = &mut self.world.machines[machine].process {
                process.paused_until = until;
            }
            self.log(format!("machine {machine} is paused until {until}"));
        }
    }

    fn advance_clock(&mut self) {
        if let Some(machine) = self.choose_running_machine() {
            let offset = self.world.rng.next_u64() % (3600 * SECOND);
            if let Some(process) = &mut self.world.machines[machine].process {
                process.clock_ahead_by += offset;
            }
            self.log(format!("machine {machine}'s clock jumps by {offset}"));
            self.world.deliver_event(machine, MeshEvent::Tick);
        }
    }

    fn sign_record(&mut self, kind: RecordKind, subject: &[u8], body: Vec<u8>) -> Record {
        let epoch = self.world.signers.next_epoch(kind);
        let record = self.world.signers.sign_record(kind, subject, epoch, body);
        self.remember_record(&record);
        record
    }

    fn remember_record(&mut self, record: &Record) {
        if let Some(replaced) = self.latest_records.insert(record.id(), record.clone()) {
            self.replaced_records.truncate(63);
            self.replaced_records.push_front(replaced);
        }
    }

    fn publish_record(&mut self) {
        let length = [10, 300, 4_000, 16_000][self.world.rng.next_below(4)];
        let (kind, subject) = match self.world.rng.next_below(3) {
            0 => (RecordKind::Endpoints, Vec::new()),
            1 => (RecordKind::CaBundle, Vec::new()),
            _ => (RecordKind::Verdict, vec![self.world.rng.next_below(8) as u8]),
        };
        let record = self.sign_record(kind, &subject, vec![7; length]);
        if let Some(machine) = self.choose_running_machine() {
            self.log(format!("machine {machine} publishes {kind:?} {} of {length} bytes", record.epoch));
            self.world.deliver_event(machine, MeshEvent::PublishRecord(&record.bytes()));
        }
    }

    /// Publishes records and keys that must be rejected, and checks that the machine accepts none.
    fn publish_forged_records(&mut self) {
        let Some(machine) = self.choose_running_machine() else { return };
        let signers = &self.world.signers;
        let record = |epoch| signers.sign_record(RecordKind::Endpoints, &[], epoch, vec![1]);
        let foreign = signers.sign_record_for(FOREIGN_CLUSTER_ID, RecordKind::Endpoints, &[], u64::MAX, vec![1]);
        let relabelled = Record { cluster: CLUSTER_ID, ..foreign.clone() };
        let forged = Record { body: vec![2], ..record(u64::MAX) };
        let raised = Record { epoch: u64::MAX, ..record(1) };
        let mut uncertified = record(u64::MAX);
        uncertified.certificate.not_after += 1;
        let key = MeshKey::new(signers.newest_key.epoch + 1, Zeroizing::new([1; 32]));
        let commitment = [key.commitment().as_slice(), &[0]].concat();
        let key_record = Record {
            epoch: key.epoch,
            body: commitment,
            ..signers.sign_record(RecordKind::MeshKey, &[], 1, vec![0; 33])
        };
        let read_state = |chaos: &Self| {
            let process = chaos.world.machines[machine].process.as_ref();
            process.map(|process| (process.mesh.records().digest(), process.mesh.key_epoch()))
        };
        let before = read_state(self);
        for record in [foreign, relabelled, forged, raised, uncertified, key_record] {
            self.world.deliver_event(machine, MeshEvent::PublishRecord(&record.bytes()));
        }
        self.world.deliver_event(machine, MeshEvent::InstallKey(&key));
        assert_eq!(before, read_state(self), "no_forged_or_foreign_record_is_accepted: machine {machine}");
    }

    /// Publishes records that newer ones have replaced.
    fn replay_replaced_records(&mut self) {
        let count = self.replaced_records.len();
        let old = (0..count.min(4))
            .map(|_| self.replaced_records[self.world.rng.next_below(count)].clone())
            .collect::<Vec<_>>();
        if let Some(machine) = self.choose_running_machine() {
            old.iter().for_each(|record| self.world.deliver_event(machine, MeshEvent::PublishRecord(&record.bytes())));
        }
    }

    /// Adds a machine of another cluster. It has this cluster's mesh key, trusts every message, and publishes records
    /// that its own cluster signed.
    fn add_foreign_machine(&mut self) {
        if self.world.machines.iter().filter(|machine| machine.is_foreign).count() == MAX_FOREIGN_MACHINES {
            return;
        }
        let Some(victim) = self.choose_running_machine().map(|machine| self.world.machines[machine].id) else { return };
        let machine = self.world.add_foreign_machine();
        self.log(format!("machine {machine} belongs to another cluster"));
        let seeds = self.choose_seed_nodes();
        self.world.start_process(machine, &seeds);
        let key = MeshKey::new(self.world.signers.newest_key.epoch + 1, Zeroizing::new([2; 32]));
        let commitment = [key.commitment().as_slice(), &[0]].concat();
        for (kind, subject, epoch, body) in [
            (RecordKind::Endpoints, &[][..], u64::MAX, vec![1]),
            (RecordKind::Removal, &victim.0, 1, Vec::new()),
            (RecordKind::MeshKey, &[], key.epoch, commitment),
        ] {
            let record = self.world.signers.sign_record_for(FOREIGN_CLUSTER_ID, kind, subject, epoch, body);
            self.world.deliver_event(machine, MeshEvent::PublishRecord(&record.bytes()));
        }
        if self.world.rng.next_below(2) == 0 {
            self.world.deliver_event(machine, MeshEvent::InstallKey(&key));
        }
    }

    /// Removes a node, and gives the others a new mesh key without a grace period. A machine with a new node key
    /// takes its place.
    fn remove_node(&mut self) {
        if self.running_machines().len() * 3 < self.node_count * 2 {
            return;
        }
        let Some(machine) = self.choose_running_machine() else { return };
        let Some(by) = self
            .running_machines()
            .into_iter()
            .find(|other| *other != machine && self.world.machines[*other].id != self.world.machines[machine].id)
        else {
            return;
        };
        let id = self.world.machines[machine].id;
        self.log(format!("machine {machine} is removed, by machine {by}"));
        let removal = self.world.signers.sign_record(RecordKind::Removal, &id.0, 1, Vec::new());
        self.remember_record(&removal);
        self.world.machines.iter_mut().filter(|machine| machine.id == id).for_each(|machine| machine.is_removed = true);
        self.world.deliver_event(by, MeshEvent::PublishRecord(&removal.bytes()));
        self.install_new_key(by, false);
        let replacement = self.world.add_machine();
        let seeds = self.choose_seed_nodes();
        self.world.start_process(replacement, &seeds);
    }

    fn rotate_key(&mut self) {
        if let Some(machine) = self.choose_running_machine() {
            self.install_new_key(machine, true);
        }
    }

    fn install_new_key(&mut self, by: usize, grace: bool) {
        let World { signers, rng, .. } = &mut self.world;
        let (record, key) = signers.create_mesh_key(rng, grace);
        self.log(format!("machine {by} installs key {}, grace {grace}", key.epoch));
        self.remember_record(&record);
        self.world.deliver_event(by, MeshEvent::PublishRecord(&record.bytes()));
        self.world.deliver_event(by, MeshEvent::InstallKey(&key));
    }

    fn copy_machine(&mut self) {
        if let Some(machine) = self.choose_running_machine() {
            let copy = self.world.copy_machine(machine);
            self.log(format!("machine {copy} is a copy of {machine}"));
            let seeds = self.choose_seed_nodes();
            self.world.start_process(copy, &seeds);
        }
    }

    /// Restarts a machine with an older state of its disk. It keeps its records, which are only added to, but not its
    /// generation.
    fn restore_old_generation(&mut self) {
        if let Some(machine) = self.choose_running_machine() {
            self.log(format!("machine {machine} gets its old generation back"));
            self.world.stop_process(machine);
            self.world.machines[machine].disk.generation = 0;
            let seeds = self.choose_seed_nodes();
            self.world.start_process(machine, &seeds);
        }
    }

    /// Acts as an attacker without a key, or as a removed node: sends recorded packets again, changed packets and
    /// random bytes.
    fn send_attack_packets(&mut self) {
        let World { machines, captured_packets, .. } = &self.world;
        let is_from_removed =
            |packet: &&Rc<Packet>| machines.iter().any(|machine| machine.is_removed && machine.address == packet.from);
        let from_removed: Vec<Rc<Packet>> = captured_packets.iter().filter(is_from_removed).cloned().collect();
        for _ in 0..20 {
            let World { rng, machines, captured_packets, .. } = &mut self.world;
            let use_all = rng.next_below(4) > 0 || from_removed.is_empty();
            let captured = if use_all { &*captured_packets } else { &from_removed };
            if captured.is_empty() {
                return;
            }
            let captured = captured[rng.next_below(captured.len())].clone();
            let target = machines[rng.next_below(machines.len())].address;
            let Packet { from, to, sealed_at, .. } = *captured;
            let forge = |to, bytes| Rc::new(Packet { number: 0, from, to, bytes, key_epoch: 0, sealed_at });
            let packet = match rng.next_below(4) {
                0 => captured,
                1 if target == to => continue,
                // Redirects the packet to another machine.
                1 => forge(target, captured.bytes.clone()),
                2 => {
                    let mut bytes = captured.bytes.clone();
                    let index = rng.next_below(bytes.len());
                    bytes[index] ^= 1 << rng.next_below(8);
                    forge(to, bytes)
                }
                _ => forge(to, (0..rng.next_below(400)).map(|_| rng.next_u64() as u8).collect()),
            };
            self.world.send_packet(packet);
        }
    }

    /// Ends the faults. The network heals, and the control planes publish their records again. Copies and removed
    /// machines stop now or stay until the end. Foreign machines stay.
    fn stop_faults(&mut self) {
        self.heal_network();
        self.world.network = CALM_NETWORK;
        let [copies_go, removed_go] = [0; 2].map(|_| self.world.rng.next_below(2) == 0);
        for index in 0..self.world.machines.len() {
            let machine = &mut self.world.machines[index];
            if let Some(process) = &mut machine.process {
                process.paused_until = 0;
            }
            if machine.is_copy && copies_go || machine.is_removed && removed_go {
                self.world.stop_process(index);
            }
        }
        // Packets under way must arrive first: the last one of a copy may displace another process, which then has
        // to be started again.
        self.world.run_until(self.world.now + SECOND);
        for index in 0..self.world.machines.len() {
            let machine = &self.world.machines[index];
            let is_needed = !machine.is_copy && !machine.is_removed && !machine.is_foreign;
            if is_needed && !self.world.machines.iter().any(|other| other.is_up() && other.id == machine.id) {
                self.fetch_newest_key(index);
                let seeds = self.choose_seed_nodes();
                self.world.start_process(index, &seeds);
            }
        }
        self.log("calm".to_owned());
        let (up, machines) = (self.running_machines(), &self.world.machines);
        // A machine that falls silent, because another process has its node key, spreads nothing.
        let is_single = |at: &&usize| up.iter().filter(|other| machines[**other].id == machines[**at].id).count() == 1;
        let by = *up.iter().find(is_single).unwrap_or(&up[0]);
        for record in self.latest_records.values() {
            assert_eq!(record.cluster, CLUSTER_ID);
            self.world.deliver_event(by, MeshEvent::PublishRecord(&record.bytes()));
        }
        let key = self.world.signers.newest_key.clone();
        self.world.deliver_event(by, MeshEvent::InstallKey(&key));
    }

    /// Waits until all machines agree. Then checks that they still agree despite attacks and a clock that jumps.
    /// Returns the time until they agreed.
    fn wait_for_agreement(&mut self) -> Time {
        let (started_at, newest) = (self.world.now, self.world.signers.newest_key.epoch);
        let mut agreement = Err("not checked yet".to_owned());
        while agreement.is_err() && self.world.now < started_at + 180 * SECOND {
            self.world.run_until(self.world.now + SECOND);
            agreement = check_agreement(&self.world.machines, newest);
            if (self.world.now - started_at).is_multiple_of(60 * SECOND) {
                self.enrol_isolated_machines();
            }
        }
        let duration = self.world.now - started_at;
        if let Err(reason) = agreement {
            self.print_state();
            panic!("all_nodes_agree_after_the_faults: after {} s: {reason}", duration / SECOND);
        }
        self.world.checker.calm_since = self.world.now;
        for round in 0..6 {
            self.world.run_until(self.world.now + 5 * SECOND);
            if round >= 2 {
                self.send_attack_packets();
                self.replay_replaced_records();
            }
            if round == 3 {
                self.advance_clock();
            }
            if !self.is_large_mesh || round == 5 {
                self.check_invariants();
            }
        }
        if let Err(reason) = check_agreement(&self.world.machines, newest) {
            self.print_state();
            panic!("nodes_that_agree_continue_to_agree: {reason}");
        }
        duration
    }

    /// Prints the last events and the state of every machine, to explain a failure.
    fn print_state(&self) {
        self.world.checker.log_lines.iter().for_each(|line| eprintln!("{line}"));
        if self.is_large_mesh {
            return self.print_differing_machines();
        }
        for (index, machine) in self.world.machines.iter().enumerate() {
            let Some(mesh) = machine.process.as_ref().map(|process| &process.mesh) else { continue };
            let (copy, removed, foreign) = (machine.is_copy, machine.is_removed, machine.is_foreign);
            eprintln!(
                "machine {index}: copy {copy}, removed {removed}, foreign {foreign}, silent {}",
                mesh.is_silent()
            );
            eprintln!("  key {}, {:?}, {:?}", mesh.key_epoch(), mesh.counters(), mesh.queue_sizes());
            for member in mesh.members().iter() {
                let (announcement, incarnation) = (&member.announcement, member.incarnation);
                eprintln!("  {} {:?} {}/{incarnation}", announcement.name, member.state, announcement.generation);
            }
        }
    }

    /// Prints the first machines of a large mesh that differ.
    fn print_differing_machines(&self) {
        let differing =
            find_differing_machines(&self.world.machines, self.world.signers.newest_key.epoch, MAX_SHOWN_MACHINES);
        for (index, reason) in differing {
            let machine = &self.world.machines[index];
            let Some(mesh) = machine.process.as_ref().map(|process| &process.mesh) else { continue };
            eprintln!("{reason}: copy {}, generation {}", machine.is_copy, mesh.me().generation);
            eprintln!("  {:?}, {:?}, behind {}", mesh.counters(), mesh.queue_sizes(), mesh.is_key_outdated());
        }
    }
}

#[test]
fn large_mesh_is_replayed_with_optimised_code() {
    let command =
        |nodes| ReplayHint { test: "nodes_agree_after_random_faults_with_many_seeds", seed: 7, nodes }.command();
    assert!(command(30).starts_with("MESH_SEED=7 MESH_SEEDS=1 MESH_NODES=30 cargo test --profile tools "));
    assert!(command(2000).contains("MESH_NODES=2000 cargo test --profile simulation "));
}
