//! What a group does in specific situations.

use bulkhead_proto::wire::{
    Availability, FailureAction, GroupPlanAction, InstancePhase, OsCheck, Role, UpdateState,
};

use super::simulation::{MANAGERS, Machine, Simulation, WORKERS};
use super::{BROKEN_IMAGE, spec, template};
use crate::{GroupAction, new_group, plan, preview};

fn cluster(workers: u32) -> Simulation {
    Simulation::start(3, &spec(Role::Worker, workers))
}

fn phases(simulation: &Simulation) -> Vec<InstancePhase> {
    simulation
        .instances(WORKERS)
        .iter()
        .map(|instance| instance.phase())
        .collect()
}

fn update_state(simulation: &Simulation) -> UpdateState {
    simulation
        .group(WORKERS)
        .update
        .as_ref()
        .expect("an update")
        .state()
}

fn converge(simulation: &mut Simulation) {
    simulation.converge();
    assert_eq!(simulation.violations, [].into());
}

#[test]
fn converged_groups_need_no_step_until_the_maximum_age() {
    let mut simulation = cluster(2);
    let output = plan(&simulation.cluster, simulation.now_ms, [0; 16]);
    assert_eq!((output.steps, output.wake_at_ms), (Vec::new(), None));
    simulation.edit(WORKERS, |spec| spec.max_age_ms = 3_600_000);
    let due_at = simulation.instances(WORKERS)[0].started_at + 3_600_000;
    assert_eq!(
        plan(&simulation.cluster, simulation.now_ms, [0; 16]).wake_at_ms,
        Some(due_at)
    );
}

#[test]
fn load_balancers_get_their_time_even_if_the_drain_starts_late() {
    let mut simulation = cluster(2);
    simulation.edit(WORKERS, |spec| spec.size = 1);
    let is_drained = |simulation: &Simulation| {
        let mut nodes = simulation.cluster.nodes.values();
        nodes.any(|node| node.availability == Availability::Drain)
    };
    for _ in 0..10 {
        if !is_drained(&simulation) {
            simulation.run(1);
        }
    }
    for node in simulation.cluster.nodes.values_mut() {
        node.has_tasks = false;
    }
    for (delay_ms, expected) in [(9_999, false), (10_000, true)] {
        let steps = plan(&simulation.cluster, simulation.now_ms + delay_ms, [0; 16]).steps;
        let mut actions = steps.iter().flat_map(|step| &step.actions);
        assert_eq!(
            actions.any(|action| matches!(action, GroupAction::RemoveWorker { .. })),
            expected
        );
    }
}

#[test]
fn clock_step_does_not_age_an_instance() {
    let mut simulation = cluster(2);
    simulation.edit(WORKERS, |spec| spec.max_age_ms = 3_600_000);
    let now_ms = simulation.now_ms + 86_400_000;
    let reached_at = now_ms + 3_600_000;
    for instance in simulation.instances(WORKERS) {
        simulation
            .cluster
            .max_age_reached_at
            .insert(instance.id, reached_at);
    }
    let output = plan(&simulation.cluster, now_ms, [0; 16]);
    assert_eq!((output.steps, output.wake_at_ms), (Vec::new(), Some(reached_at)));
    assert!(!plan(&simulation.cluster, reached_at, [0; 16]).steps.is_empty());
}

#[test]
fn update_follows_its_preview_and_replaces_the_leader_last() {
    for (group, size) in [(MANAGERS, 3), (WORKERS, 3)] {
        let mut simulation = cluster(4);
        let first_manager = simulation.instances(MANAGERS).remove(0);
        simulation.edit(group, |spec| (spec.template, spec.size) = (template(2), size));
        let steps = preview(&simulation.cluster, simulation.group(group), simulation.now_ms);
        converge(&mut simulation);
        let names: Vec<_> = steps.iter().map(|step| step.instance.clone()).collect();
        assert_eq!(names, simulation.drained);
        assert_eq!(simulation.created, 3);
        match group {
            MANAGERS => assert_eq!(names.last(), Some(&first_manager.name)),
            _ => assert_eq!(steps[0].action(), GroupPlanAction::Destroy),
        }
    }
}

#[test]
fn broken_image_pauses_the_update_after_one_batch_with_its_console_output() {
    let mut simulation = cluster(3);
    simulation.edit(WORKERS, |spec| spec.template = template(BROKEN_IMAGE));
    simulation.run(200);
    assert_eq!(update_state(&simulation), UpdateState::Paused);
    assert_eq!((simulation.created, simulation.drained.len()), (1, 0));
    let error = &simulation.group(WORKERS).last_error;
    assert!(
        error.contains("kernel panic") && !error.contains('\x1b'),
        "{error}"
    );

    let dead = simulation.instances(WORKERS).remove(0);
    simulation.machine(&dead).is_stopped = true;
    simulation.run(20);
    assert_eq!(
        phases(&simulation),
        [InstancePhase::Ready; 3],
        "the group heals with the previous template"
    );
    assert_eq!(simulation.created, 2);
}

#[test]
fn broken_image_is_rolled_back_if_the_policy_says_so() {
    let mut simulation = cluster(2);
    simulation.edit(WORKERS, |spec| {
        spec.template = template(BROKEN_IMAGE);
        spec.update
            .get_or_insert_default()
            .set_failure_action(FailureAction::Rollback);
    });
    simulation.run(50);
    assert_eq!(update_state(&simulation), UpdateState::RolledBack);
    assert_eq!((simulation.created, simulation.drained.len()), (1, 0));
}

#[test]
fn instances_that_never_join_are_retried_with_growing_delays() {
    let mut simulation = cluster(0);
    let group = &mut simulation.cluster.groups[WORKERS];
    group.spec = Some(bulkhead_proto::wire::GroupSpec {
        template: template(BROKEN_IMAGE),
        ..spec(Role::Worker, 1)
    });
    simulation.run(300);
    assert_eq!(simulation.created, 7, "a constant delay would allow 15 attempts");
}

#[test]
fn provider_outage_only_waits() {
    let mut simulation = cluster(3);
    simulation.is_provider_down = true;
    simulation.edit(WORKERS, |spec| spec.template = template(2));
    simulation.run(200);
    assert_eq!(
        (simulation.created, update_state(&simulation)),
        (1, UpdateState::Updating)
    );
    assert!(
        simulation
            .group(WORKERS)
            .waiting_for
            .starts_with("provider local to create")
    );
    simulation.is_provider_down = false;
    converge(&mut simulation);
}

#[test]
fn partition_replaces_nothing_but_a_single_unresponsive_node_is_replaced() {
    let mut simulation = cluster(4);
    let workers = simulation.instances(WORKERS);
    workers[..2]
        .iter()
        .for_each(|worker| simulation.machine(worker).is_cut_off = true);
    simulation.run(100);
    assert_eq!(simulation.created, 0);
    assert!(simulation.group(WORKERS).waiting_for.contains("partition"));
    simulation.machine(&workers[0]).is_cut_off = false;
    converge(&mut simulation);
    assert_eq!(simulation.drained, [workers[1].name.clone()]);
}

#[test]
fn short_maximum_age_starves_no_instance() {
    let mut simulation = cluster(3);
    [MANAGERS, WORKERS]
        .into_iter()
        .for_each(|group| simulation.edit(group, |spec| spec.max_age_ms = 1_000));
    for _ in 0..2 {
        let started_at = simulation.now_ms;
        simulation.run(60);
        assert!(
            simulation
                .cluster
                .instances
                .iter()
                .all(|instance| !(1..started_at).contains(&instance.started_at))
        );
    }
    assert_eq!(simulation.violations, [].into());
}

#[test]
fn volume_moves_once_during_an_update() {
    let mut simulation = cluster(3);
    let holder = simulation.instances(WORKERS).remove(0);
    simulation.add_volume(&holder.id);
    simulation.edit(WORKERS, |spec| spec.template = template(2));
    let mut nodes = Vec::new();
    for _ in 0..60 {
        nodes.push(simulation.cluster.volumes[0].node_id.clone());
        simulation.run(1);
    }
    nodes.dedup();
    assert_eq!(
        (nodes.len(), update_state(&simulation)),
        (2, UpdateState::Completed)
    );
}

#[test]
fn machine_with_a_replicated_copy_needs_a_spare_and_stays_until_the_copy_is_replaced() {
    let mut simulation = cluster(1);
    let holder = simulation.instances(WORKERS).remove(0);
    simulation.add_volume(&holder.id);
    simulation.cluster.volumes[0].is_replicated = true;
    simulation.cluster.volumes[0].copy_bytes = u64::MAX;
    simulation.edit(WORKERS, |spec| spec.size = 0);
    simulation.run(50);
    assert!(simulation.cluster.nodes[&holder.id].accepts_tasks());
    simulation.edit(WORKERS, |spec| (spec.size, spec.template) = (1, template(2)));
    simulation.run(100);
    assert!(!simulation.cluster.nodes[&holder.id].accepts_tasks());
    assert_eq!(simulation.cluster.volumes[0].node_id, holder.id);
    assert!(
        simulation
            .group(WORKERS)
            .waiting_for
            .contains("a new copy of volume data-0")
    );
    simulation.cluster.volumes.clear();
    converge(&mut simulation);
}

#[test]
fn failing_move_stops_services_only_until_it_fails_and_twice_for_each_commit() {
    let mut simulation = cluster(1);
    let holder = simulation.instances(WORKERS).remove(0);
    simulation.add_volume(&holder.id);
    simulation.is_mover_failing = true;
    for commits in 1..=2 {
        simulation.edit(WORKERS, |spec| spec.template = template(2));
        let mut stopped_ticks = 0;
        for _ in 0..1_000 {
            simulation.run(1);
            stopped_ticks += usize::from(!simulation.cluster.nodes[&holder.id].accepts_tasks());
        }
        // A copy takes one tick.
        assert_eq!((stopped_ticks, simulation.drained.len()), (2, 2 * commits));
        let reason = &simulation.group(WORKERS).waiting_for;
        assert!(
            reason.contains("group commit") && reason.contains("the disk is full"),
            "{reason}"
        );
    }
    simulation.is_mover_failing = false;
    simulation.edit(WORKERS, |_| {});
    converge(&mut simulation);
}

#[test]
fn move_that_loses_its_destination_restarts_the_services_and_is_retried_without_a_commit() {
    let mut simulation = cluster(3);
    let holder = simulation.instances(WORKERS).remove(0);
    simulation.add_volume(&holder.id);
    simulation.edit(WORKERS, |spec| spec.template = template(2));
    let pending = (0..100).find_map(|_| {
        simulation.run(1);
        simulation.cluster.volumes[0].pending_move.clone()
    });
    let destination = pending.expect("a move").node_id;
    simulation
        .machines
        .get_mut(&destination)
        .expect("a machine")
        .is_cut_off = true;
    simulation.run(1);
    assert!(simulation.cluster.nodes[&holder.id].accepts_tasks());
    converge(&mut simulation);
}

#[test]
fn removal_of_a_group_waits_for_its_volumes_without_stopping_their_services() {
    let mut simulation = cluster(2);
    let holder = simulation.instances(WORKERS).remove(0);
    simulation.add_volume(&holder.id);
    simulation.cluster.groups[WORKERS].removing = true;
    simulation.run(100);
    assert!(simulation.group(WORKERS).waiting_for.contains("volume data-0"));
    assert!(simulation.cluster.nodes[&holder.id].accepts_tasks());
    simulation.cluster.volumes.clear();
    converge(&mut simulation);
    assert_eq!(simulation.cluster.groups.len(), 1);
}

#[test]
fn volume_does_not_move_to_a_worker_of_another_provider_or_of_no_group() {
    for is_in_group in [true, false] {
        let mut simulation = cluster(1);
        let holder = simulation.instances(WORKERS).remove(0);
        simulation.add_volume(&holder.id);
        let mut others = spec(Role::Worker, 1);
        others.template.get_or_insert_default().provider = "other".into();
        if is_in_group {
            simulation
                .cluster
                .groups
                .push(new_group([3; 16], "others", &others));
            converge(&mut simulation);
        } else {
            let node = simulation.cluster.nodes[&holder.id].clone();
            simulation.cluster.nodes.insert(vec![9; 16], node);
            simulation.machines.insert(vec![9; 16], Machine::default());
        }
        simulation.edit(WORKERS, |spec| spec.size = 0);
        simulation.run(50);
        assert_eq!(
            simulation.group(WORKERS).waiting_for,
            format!(
                "a worker of provider local that can take volume data-0 from {}",
                holder.name
            )
        );
        assert!(simulation.drained.is_empty());

        let siblings = new_group([4; 16], "siblings", &spec(Role::Worker, 1));
        simulation.cluster.groups.push(siblings);
        converge(&mut simulation);
        let sibling = simulation
            .instances(simulation.cluster.groups.len() - 1)
            .remove(0);
        assert_eq!(simulation.cluster.volumes[0].node_id, sibling.id);
    }
}

#[test]
fn volume_follows_its_group_to_another_provider() {
    let mut simulation = cluster(1);
    let holder = simulation.instances(WORKERS).remove(0);
    simulation.add_volume(&holder.id);
    simulation.edit(WORKERS, |spec| {
        spec.template.get_or_insert_default().provider = "other".into()
    });
    converge(&mut simulation);
    assert_eq!(
        simulation.cluster.volumes[0].node_id,
        simulation.instances(WORKERS)[0].id
    );
}

#[test]
fn worker_is_not_drained_while_the_trust_level_denies_the_import_of_its_volume() {
    let mut simulation = cluster(1);
    let holder = simulation.instances(WORKERS).remove(0);
    simulation.add_volume(&holder.id);
    simulation.cluster.volumes[0].is_import_denied = true;
    simulation.edit(WORKERS, |spec| spec.template = template(2));
    simulation.run(50);
    let reason = &simulation.group(WORKERS).waiting_for;
    assert!(
        reason.contains("volume data-0") && reason.contains("--allow-exec"),
        "{reason}"
    );
    assert!(simulation.drained.is_empty());
    simulation.cluster.volumes[0].is_import_denied = false;
    converge(&mut simulation);
}

#[test]
fn worker_is_not_drained_until_its_volumes_fit_on_another_disk() {
    let needed = 200;
    let mut simulation = cluster(1);
    let holder = simulation.instances(WORKERS).remove(0);
    simulation.add_volume(&holder.id);
    simulation.add_volume(&holder.id);
    for volume in &mut simulation.cluster.volumes {
        volume.copy_bytes = 100;
    }
    simulation.edit(WORKERS, |spec| spec.template = template(2));
    simulation.run(50);
    assert!(plan(&simulation.cluster, simulation.now_ms, [0; 16]).lacks_disk_space);
    let mut workers = simulation.instances(WORKERS).into_iter();
    let new = workers.find(|new| new.id != holder.id).expect("a replacement");
    simulation.cluster.free_bytes.insert(new.id.clone(), needed - 1);
    simulation.run(50);
    let reason = &simulation.group(WORKERS).waiting_for;
    assert!(reason.contains("200B of spare"), "{reason}");
    assert!(simulation.drained.is_empty());
    simulation.cluster.free_bytes.insert(new.id, needed);
    converge(&mut simulation);
}

#[test]
fn two_moves_do_not_count_on_the_same_disk_space() {
    let mut simulation = cluster(3);
    let workers = simulation.instances(WORKERS);
    for (index, source) in workers[..2].iter().enumerate() {
        simulation.add_volume(&source.id);
        simulation.cluster.volumes[index].copy_bytes = 100;
        let mut instances = simulation.cluster.instances.iter_mut();
        let stored = instances
            .find(|stored| stored.id == source.id)
            .expect("an instance");
        stored.set_phase(InstancePhase::Draining);
        stored.phase_since = simulation.now_ms;
    }
    for (free_bytes, expected) in [(99, 0), (199, 1), (200, 2)] {
        simulation
            .cluster
            .free_bytes
            .insert(workers[2].id.clone(), free_bytes);
        let steps = plan(&simulation.cluster, simulation.now_ms, [0; 16]).steps;
        let actions = steps.iter().flat_map(|step| &step.actions);
        let drains = actions.filter(|action| matches!(action, GroupAction::SetAvailability { .. }));
        assert_eq!(drains.count(), expected, "{free_bytes}");
    }
}

#[test]
fn worker_is_not_drained_until_its_anonymous_volume_is_named() {
    let mut simulation = cluster(1);
    let holder = simulation.instances(WORKERS).remove(0);
    simulation.add_volume(&holder.id);
    simulation.cluster.volumes[0].is_anonymous = true;
    simulation.edit(WORKERS, |spec| spec.template = template(2));
    simulation.run(50);
    let reason = &simulation.group(WORKERS).waiting_for;
    assert!(reason.contains("anonymous volume data-0"), "{reason}");
    assert!(simulation.drained.is_empty());
    simulation.cluster.volumes[0].is_anonymous = false;
    converge(&mut simulation);
}

#[test]
fn worker_is_not_replaced_until_its_unknown_volume_is_recovered() {
    let mut simulation = cluster(1);
    let holder = simulation.instances(WORKERS).remove(0);
    simulation.add_volume(&holder.id);
    simulation.cluster.volumes[0].is_unknown = true;
    simulation.edit(WORKERS, |spec| spec.template = template(2));
    simulation.run(50);
    let reason = &simulation.group(WORKERS).waiting_for;
    assert!(reason.contains("recover or remove volume data-0"), "{reason}");
    assert!(simulation.drained.is_empty());
    simulation.cluster.volumes[0].is_unknown = false;
    converge(&mut simulation);
}

#[test]
fn large_batch_drains_only_four_workers_with_volumes_at_a_time() {
    let mut simulation = cluster(6);
    for holder in simulation.instances(WORKERS) {
        simulation.add_volume(&holder.id);
    }
    simulation.is_mover_failing = true;
    simulation.edit(WORKERS, |spec| {
        spec.template = template(2);
        spec.update.get_or_insert_default().batch_size = 6;
    });
    let draining = (0..30).map(|_| {
        simulation.run(1);
        phases(&simulation)
            .into_iter()
            .filter(|phase| *phase == InstancePhase::Draining)
            .count()
    });
    assert_eq!(draining.max(), Some(4));
    simulation.is_mover_failing = false;
    converge(&mut simulation);
}

#[test]
fn dead_machine_with_a_volume_is_retained_until_it_returns() {
    let mut simulation = cluster(1);
    let holder = simulation.instances(WORKERS).remove(0);
    simulation.add_volume(&holder.id);
    simulation.machine(&holder).is_stopped = true;
    simulation.run(50);
    assert_eq!(
        phases(&simulation),
        [InstancePhase::Retained, InstancePhase::Ready]
    );
    simulation.machine(&holder).is_stopped = false;
    converge(&mut simulation);
    assert_eq!(simulation.instances(WORKERS)[0].id, holder.id);
}

#[test]
fn quarantined_worker_is_replaced_and_kept_until_its_node_is_removed() {
    let mut simulation = cluster(1);
    let worker = simulation.instances(WORKERS).remove(0);
    simulation
        .cluster
        .nodes
        .get_mut(&worker.id)
        .expect("a node")
        .is_quarantined = true;
    simulation.run(50);
    assert_eq!(
        phases(&simulation),
        [InstancePhase::Retained, InstancePhase::Ready]
    );
    simulation.cluster.nodes.remove(&worker.id);
    converge(&mut simulation);
}

#[test]
fn node_with_another_image_or_a_failed_check_is_replaced() {
    let mut simulation = cluster(2);
    let workers = simulation.instances(WORKERS);
    for (index, worker) in workers.iter().enumerate() {
        let report = simulation
            .cluster
            .nodes
            .get_mut(&worker.id)
            .and_then(|node| node.os.as_mut())
            .expect("a report");
        match index {
            0 => report.image = None,
            _ => report.checks.push(OsCheck::default()),
        }
    }
    simulation.run(50);
    assert_eq!((simulation.created, simulation.drained.len()), (2, 2));
}

#[test]
fn manager_is_not_removed_while_it_is_the_last_or_has_the_only_images() {
    let mut simulation = Simulation::start(1, &spec(Role::Worker, 0));
    simulation.cluster.missing_images = Some("the images".into());
    simulation.edit(MANAGERS, |spec| spec.template = template(2));
    simulation.run(50);
    assert_eq!(simulation.voters().len(), 2);
    simulation.cluster.missing_images = None;
    converge(&mut simulation);
    simulation.cluster.groups[MANAGERS].removing = true;
    simulation.run(50);
    assert!(simulation.group(MANAGERS).waiting_for.contains("the last one"));
    assert_eq!(simulation.voters().len(), 1);
}

#[test]
fn suspended_group_creates_nothing() {
    let mut simulation = cluster(1);
    simulation.edit(WORKERS, |spec| spec.size = 2);
    simulation.cluster.groups[WORKERS].suspended = true;
    simulation.run(10);
    assert_eq!(simulation.created, 0);
    assert!(simulation.group(WORKERS).waiting_for.contains("group commit"));
}
