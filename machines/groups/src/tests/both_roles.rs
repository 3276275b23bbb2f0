//! A cluster whose only machines have both roles.

use bulkhead_proto::wire::{GroupSpec, Instance, InstancePhase, Role};

use super::simulation::{MANAGERS, Simulation};
use super::{spec, template};

/// Returns a cluster, and its leader, which holds a volume.
fn cluster(size: u32) -> (Simulation, Instance) {
    let servers = GroupSpec {
        with_worker: true,
        ..spec(Role::Manager, size)
    };
    let mut simulation = Simulation::start_groups(&[servers]);
    let leader = simulation.instances(MANAGERS).remove(0);
    simulation.add_volume(leader.worker_id());
    (simulation, leader)
}

fn converge(simulation: &mut Simulation) {
    simulation.converge();
    assert_eq!(simulation.violations, [].into());
}

#[test]
fn update_replaces_each_machine_once_and_the_leader_last() {
    for size in [1, 3] {
        let (mut simulation, leader) = cluster(size);
        simulation.edit(MANAGERS, |spec| spec.template = template(2));
        converge(&mut simulation);
        assert_eq!(simulation.created, size as usize);
        assert_eq!(simulation.drained.last(), Some(&leader.name));
    }
}

#[test]
fn machine_keeps_its_vote_while_its_volume_cannot_move() {
    let (mut simulation, leader) = cluster(3);
    simulation.is_mover_failing = true;
    simulation.edit(MANAGERS, |spec| spec.template = template(2));
    simulation.run(200);
    assert!(simulation.drained.contains(&leader.name));
    assert!(simulation.voters().contains(&leader.node_id));
    simulation.is_mover_failing = false;
    simulation.edit(MANAGERS, |_| {});
    converge(&mut simulation);
}

#[test]
fn machine_with_a_volume_that_restarts_in_time_is_not_replaced() {
    let (mut simulation, leader) = cluster(3);
    simulation.machine(&leader).is_stopped = true;
    simulation.run(8);
    simulation.machine(&leader).is_stopped = false;
    converge(&mut simulation);
    assert_eq!(simulation.created, 0);
}

#[test]
fn dead_machine_is_retained_without_its_vote_and_hands_over_its_volume_when_it_returns() {
    let (mut simulation, leader) = cluster(3);
    simulation.machine(&leader).is_stopped = true;
    simulation.run(50);
    assert_eq!(simulation.instances(MANAGERS)[0].phase(), InstancePhase::Retained);
    let voters = simulation.voters();
    assert!(voters.len() == 3 && !voters.contains(&leader.node_id));
    simulation.machine(&leader).is_stopped = false;
    converge(&mut simulation);
    assert_eq!((simulation.created, simulation.voters()), (1, voters));
}

#[test]
fn machine_whose_worker_is_in_quarantine_keeps_its_vote_until_it_is_replaced() {
    let (mut simulation, leader) = cluster(3);
    simulation
        .cluster
        .nodes
        .get_mut(leader.worker_id())
        .expect("a worker")
        .is_quarantined = true;
    for _ in 0..50 {
        simulation.run(1);
        assert!(simulation.voters().len() >= 3);
    }
    assert_eq!(simulation.instances(MANAGERS)[0].phase(), InstancePhase::Retained);
    assert_eq!(simulation.violations, [].into());
}

#[test]
fn machine_whose_manager_a_restore_has_forgotten_stays_until_it_has_reported_its_volumes() {
    let (mut simulation, _) = cluster(3);
    let other = simulation.instances(MANAGERS).remove(1);
    simulation.cluster.nodes.remove(&other.node_id);
    simulation.cluster.unreported_instances.insert(other.id.clone());
    simulation.run(100);
    assert!(simulation.machines.contains_key(&other.id));
    assert_eq!(simulation.voters().len(), 3);
    simulation.cluster.unreported_instances.clear();
    converge(&mut simulation);
}
