//! No machine is destroyed while it may hold volumes that the cluster does not know.

use bulkhead_proto::wire::{InstancePhase, MachineState, NodeStatus, Role};
use proptest::prelude::*;

use super::simulation::{Simulation, WORKERS};
use super::{BROKEN_IMAGE, spec, template};

/// Makes the cluster forget what its workers have reported, as a restore does.
fn restore(simulation: &mut Simulation) {
    let workers = simulation.instances(WORKERS).into_iter();
    simulation.cluster.unreported_instances = workers.map(|instance| instance.id).collect();
}

fn phases(simulation: &Simulation) -> Vec<InstancePhase> {
    let workers = simulation.instances(WORKERS);
    workers.iter().map(|instance| instance.phase()).collect()
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn no_machine_is_destroyed_before_it_has_reported_its_volumes(
        faults in prop::collection::vec(any::<(bool, bool)>(), 1..5),
        size in 0..5_u32,
        image in 1..3_u8,
        stop_first in any::<bool>(),
    ) {
        let count = u32::try_from(faults.len()).expect("a small number");
        let mut simulation = Simulation::start(1, &spec(Role::Worker, count));
        let workers = simulation.instances(WORKERS);
        restore(&mut simulation);
        for (worker, fault) in workers.iter().zip(faults) {
            let machine = simulation.machine(worker);
            (machine.is_stopped, machine.is_cut_off) = fault;
        }
        simulation.edit(WORKERS, |spec| {
            (spec.size, spec.template) = (size, template(image));
            spec.update.get_or_insert_default().stop_first = stop_first;
        });
        simulation.run(100);
        for worker in &workers {
            prop_assert!(simulation.machines.contains_key(&worker.id), "{} was destroyed", worker.name);
            let machine = simulation.machine(worker);
            (machine.is_stopped, machine.is_cut_off) = (false, false);
        }
        simulation.cluster.unreported_instances.clear();
        simulation.converge();
        prop_assert_eq!(simulation.violations, [].into());
    }
}

#[test]
fn unreported_dead_machine_is_replaced_and_kept_until_its_node_is_removed_or_it_is_gone() {
    for is_gone in [false, true] {
        let mut simulation = Simulation::start(1, &spec(Role::Worker, 1));
        let worker = simulation.instances(WORKERS).remove(0);
        restore(&mut simulation);
        simulation.machine(&worker).is_stopped = true;
        simulation.run(50);
        assert_eq!(
            phases(&simulation),
            [InstancePhase::Retained, InstancePhase::Ready]
        );
        assert!(
            simulation.instances(WORKERS)[0]
                .reason
                .contains("node rm --force")
        );
        if is_gone {
            simulation.machines.remove(&worker.id);
        } else {
            simulation.cluster.nodes.remove(&worker.id);
        }
        simulation.converge();
        assert_eq!(simulation.violations, [].into());
    }
}

#[test]
fn running_machine_that_reports_its_volumes_before_it_is_ready_stays_until_it_is_replaced() {
    for (state, expected) in [
        (MachineState::Running, InstancePhase::Retained),
        (MachineState::Stopped, InstancePhase::Draining),
    ] {
        let simulation = Simulation::start(1, &spec(Role::Worker, 1));
        let id = simulation.instances(WORKERS).remove(0).id;
        let mut cluster = simulation.cluster.clone();
        cluster.nodes.get_mut(&id).expect("a node").status = NodeStatus::Down;
        for instance in cluster.instances.iter_mut().filter(|instance| instance.id == id) {
            instance.set_phase(InstancePhase::Retained);
            instance.machine.get_or_insert_default().set_state(state);
        }
        let steps = crate::plan(&cluster, 0, [0; 16]).steps;
        assert!(steps.iter().flat_map(|step| &step.actions).any(|action| matches!(
            action,
            crate::GroupAction::UpdateInstance(new) if new.id == id && new.phase() == expected
        )));
    }
}

#[test]
fn machine_that_may_have_joined_after_the_backup_is_kept() {
    let mut simulation = Simulation::start(1, &spec(Role::Worker, 0));
    simulation.edit(WORKERS, |spec| {
        (spec.size, spec.template) = (1, template(BROKEN_IMAGE));
    });
    simulation.run(2);
    assert_eq!(phases(&simulation), [InstancePhase::Starting]);
    restore(&mut simulation);
    simulation.run(50);
    let worker = simulation.instances(WORKERS).remove(0);
    assert_eq!(worker.phase(), InstancePhase::Retained);
    assert!(simulation.machines.contains_key(&worker.id));
}

#[test]
fn destruction_of_a_machine_that_may_have_joined_is_taken_back() {
    let mut simulation = Simulation::start(1, &spec(Role::Worker, 0));
    simulation.edit(WORKERS, |spec| {
        (spec.size, spec.template) = (1, template(BROKEN_IMAGE));
    });
    simulation.run(2);
    restore(&mut simulation);
    let id = simulation.instances(WORKERS).remove(0).id;
    let mut cluster = simulation.cluster.clone();
    for instance in cluster.instances.iter_mut().filter(|instance| instance.id == id) {
        instance.set_phase(InstancePhase::Destroying);
        instance.must_report_volumes = true;
    }
    let steps = crate::plan(&cluster, 0, [0; 16]).steps;
    assert!(steps.iter().flat_map(|step| &step.actions).any(|action| matches!(
        action,
        crate::GroupAction::UpdateInstance(new) if new.id == id && new.phase() == InstancePhase::Retained
    )));
}
