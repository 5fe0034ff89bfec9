//! Single faults, each one either a past failure or a case that the specification names.

use std::net::SocketAddr;
use std::rc::Rc;

use protocol::mesh::{MILLISECOND, MeshEvent, SECOND, Time};

use crate::invariants::{InvariantChecker, check_agreement, check_held_state};
use crate::world::{CALM_NETWORK, NetworkConditions, Packet, World};

/// Creates a world whose machines do not run yet. It never counts as calm.
fn create_stopped_world(seed: u64, nodes: usize) -> World {
    let mut world = World::new(seed, nodes, InvariantChecker::new(true));
    world.checker.calm_since = Time::MAX;
    world
}

/// Starts machines that all know each other's addresses.
fn start_world(seed: u64, nodes: usize) -> World {
    let mut world = create_stopped_world(seed, nodes);
    let all: Vec<usize> = (0..nodes).collect();
    all.iter().for_each(|machine| world.start_process(*machine, &all));
    world
}

/// Repeats a captured packet, to the same or another address. The checker asserts that no node accepts it.
fn replay_packet(packet: &Packet, to: SocketAddr) -> Rc<Packet> {
    let number = if to == packet.to { packet.number } else { 0 };
    let Packet { from, key_epoch, sealed_at, .. } = *packet;
    Rc::new(Packet { number, from, to, bytes: packet.bytes.clone(), key_epoch, sealed_at })
}

fn wait_for_agreement(world: &mut World, time: Time) {
    let until = world.now + time;
    while let Err(reason) = check_agreement(&world.machines, world.signers.newest_key.epoch) {
        assert!(world.now < until, "after {} s: {reason}", time / SECOND);
        world.run_until(world.now + SECOND);
    }
    check_held_state(&world.machines);
}

/// Regression test for chaos seeds 1289 and 2805: once a node had met any other node, it tried only one of its
/// seed addresses a minute.
#[test]
fn separate_groups_merge_through_their_seed_addresses() {
    for seed in 0..10 {
        let mut world = create_stopped_world(seed, 8);
        for (index, machine) in world.machines[..8].iter_mut().enumerate() {
            machine.partition = (index % 2) as u8;
        }
        // Most seed addresses lead nowhere.
        let stopped: Vec<usize> = (0..8).map(|_| world.add_machine()).collect();
        for machine in 0..8 {
            let seeds = [&[machine % 2, 2, 3][..], &stopped].concat();
            world.start_process(machine, &seeds);
        }
        world.run_until(20 * SECOND);
        world.machines.iter_mut().for_each(|machine| machine.partition = 0);
        wait_for_agreement(&mut world, 45 * SECOND);
    }
}

/// Regression test: a machine had yielded to copies of itself three times. The fourth time it fell silent for a
/// copy that no longer existed, so no process was left. Replayed packets of a stopped copy prove nothing,
/// whoever sends them.
#[test]
fn node_stays_active_after_its_copy_is_gone() {
    let mut world = start_world(1, 3);
    world.capture_one_in = 1;
    for _ in 0..6 {
        wait_for_agreement(&mut world, 30 * SECOND);
        world.machines[0].partition = 1;
        let copy = world.copy_machine(0);
        world.machines[copy].disk.generation += 10;
        world.captured_packets.clear();
        world.start_process(copy, &[2]);
        // A restarted machine makes the copy announce itself.
        world.stop_process(1);
        world.start_process(1, &[2, copy]);
        world.run_until(world.now + 3 * SECOND);
        world.stop_process(copy);
        world.machines[0].partition = 0;
        let captured = std::mem::take(&mut world.captured_packets);
        let (copy, to) = (world.machines[copy].address, world.machines[0].address);
        for _ in 0..15 {
            for packet in captured.iter().filter(|packet| packet.from == copy) {
                world.send_packet(replay_packet(packet, to));
            }
            world.run_until(world.now + SECOND);
        }
    }
    wait_for_agreement(&mut world, 30 * SECOND);
}

#[test]
fn one_of_several_copies_stays_active() {
    for seed in 0..10 {
        let mut world = start_world(seed, 4);
        world.run_until(5 * SECOND);
        let copies = [0; 2].map(|_| world.copy_machine(0));
        copies.into_iter().for_each(|copy| world.start_process(copy, &[1, 2, 3]));
        wait_for_agreement(&mut world, 90 * SECOND);
    }
}

/// Returns the machine that `by` suspects.
fn find_suspect(world: &World, by: usize) -> Option<usize> {
    let process = world.machines[by].process.as_ref()?;
    let (handle, _) = process.mesh.suspicions().next()?;
    world.machines.iter().position(|machine| machine.id.handle() == handle)
}

/// Cuts a machine off until machine `by` suspects another one, and returns the suspect.
fn isolate_until_suspicion(world: &mut World, cut_off: usize, by: usize) -> usize {
    world.machines[cut_off].partition = 1;
    let suspect = loop {
        world.run_until(world.now + SECOND / 10);
        if let Some(suspect) = find_suspect(world, by) {
            break suspect;
        }
    };
    world.machines[cut_off].partition = 0;
    world.checker.down_reports.clear();
    suspect
}

/// A suspect may refute the suspicion. A node whose clock jumps, or which is paused, has not listened for that
/// time, so it must not conclude that nobody refuted it.
#[test]
fn stalled_node_declares_nobody_down() {
    for (seed, jumps) in (0..10).flat_map(|seed| [(seed, true), (seed, false)]) {
        let mut world = start_world(seed, 4);
        wait_for_agreement(&mut world, 20 * SECOND);
        isolate_until_suspicion(&mut world, 1, 0);
        let now = world.now;
        let process = world.machines[0].process.as_mut().expect("it runs");
        if jumps {
            process.clock_ahead_by += 600 * SECOND;
            world.deliver_event(0, MeshEvent::Tick);
        } else {
            process.paused_until = now + 20 * SECOND;
        }
        world.run_until(now + 40 * SECOND);
        let by: Vec<usize> =
            world.checker.down_reports.iter().map(|(_, by, _)| *by).filter(|by| *by == 0 || jumps).collect();
        assert!(by.is_empty(), "seed {seed}, jumps {jumps}: machines {by:?} declare a member down");
    }
}

/// Regression test for chaos seed 200078 with a hundred nodes: only one node has the new key, and it ignores
/// packets under the old one. So nobody hears of its suspicion.
#[test]
fn undelivered_suspicion_declares_nobody_down() {
    for seed in 0..6 {
        let mut world = start_world(seed, 12);
        wait_for_agreement(&mut world, 30 * SECOND);
        let suspect = isolate_until_suspicion(&mut world, 0, 0);
        world.machines[0].partition = 1;
        let World { signers, rng, .. } = &mut world;
        let (record, key) = signers.create_mesh_key(rng, false);
        world.deliver_event(0, MeshEvent::PublishRecord(&record.bytes()));
        world.deliver_event(0, MeshEvent::InstallKey(&key));
        world.run_until(world.now + 5 * SECOND);
        world.machines[0].partition = 0;
        world.severed_link = Some([0, suspect]);
        world.run_until(world.now + 60 * SECOND);
        let downs: Vec<usize> = world.checker.down_reports.iter().map(|(_, by, _)| *by).filter(|by| *by == 0).collect();
        assert!(downs.is_empty(), "seed {seed}: machine 0 declares {} members down", downs.len());
    }
}

#[test]
fn node_unreachable_for_one_peer_is_not_suspected() {
    let mut world = start_world(1, 8);
    wait_for_agreement(&mut world, 20 * SECOND);
    world.network = NetworkConditions { loss_per_million: 0, ..CALM_NETWORK };
    world.severed_link = Some([2, 5]);
    world.run_until(world.now + 120 * SECOND);
    for process in world.machines.iter().filter_map(|machine| machine.process.as_ref()) {
        let refuted = process.mesh.members().iter().filter(|member| member.incarnation > 0).count();
        assert_eq!(refuted, 0, "members had to refute a suspicion");
    }
}

#[test]
fn reordered_packets_are_accepted() {
    let mut world = start_world(1, 8);
    world.network =
        NetworkConditions { loss_per_million: 0, duplicates_per_million: 0, delay: (200, 150 * MILLISECOND) };
    world.run_until(60 * SECOND);
    let processes = world.machines.iter().filter_map(|machine| machine.process.as_ref());
    let rejected: Vec<u64> = processes.map(|process| process.mesh.counters().rejected).collect();
    assert_eq!(rejected, [0; 8]);
}

#[test]
fn packets_captured_before_a_restart_are_rejected() {
    let mut world = start_world(1, 4);
    world.capture_one_in = 2;
    world.run_until(60 * SECOND);
    world.stop_process(1);
    world.start_process(1, &[0]);
    wait_for_agreement(&mut world, 20 * SECOND);
    let (captured, digest) = (world.captured_packets.clone(), |world: &World| {
        world.machines[0].process.as_ref().map(|process| process.mesh.digest())
    });
    let before = digest(&world);
    assert!(captured.len() > 20, "{} captured", captured.len());
    for packet in &captured {
        for machine in 0..4 {
            let to = world.machines[machine].address;
            world.send_packet(replay_packet(packet, to));
        }
    }
    world.run_until(world.now + 5 * SECOND);
    wait_for_agreement(&mut world, SECOND);
    assert_eq!(digest(&world), before, "replayed packets change nothing");
}
