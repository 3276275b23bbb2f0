//! Tests of tasks that a node rejects, in services with the restart condition `none`.

use bulkhead_proto::wire::{
    self, Availability, DesiredState, HealthCheck, RestartCondition, RestartPolicy, ServiceSpec,
    StackRevision, TaskState, TaskStatus, UpdateState,
};
use proptest::prelude::*;
use proptest::sample::select;

use super::cluster::{TestCluster, update_state};
use super::pace::running;
use super::planned_moves::{drain, started};

fn without_restarts(user: &str) -> ServiceSpec {
    ServiceSpec {
        restart: Some(RestartPolicy {
            condition: RestartCondition::None.into(),
            ..Default::default()
        }),
        ..TestCluster::spec(1, user)
    }
}

#[derive(Debug, Clone, Copy)]
enum Interruption {
    Reboot,
    Unhealthy,
    DeadNode,
    Drain,
}

#[derive(Debug, Clone, Copy)]
enum Absence {
    Drained,
    Paused,
    Down,
}

/// Reports that a worker without a manager has restarted the task itself, and has then rejected it.
fn reject_after_restart_by_worker(cluster: &mut TestCluster) {
    let status = TaskStatus {
        state: TaskState::Rejected.into(),
        restarts: 1,
        ..Default::default()
    };
    cluster.report(&cluster.latest_task(1), status);
}

/// Makes `part` the service's part in the latest deployment of its stack. No controller advances it in these tests.
fn set_revision(cluster: &mut TestCluster, part: StackRevision) {
    let mut service = cluster.service().expect("the service exists");
    service.revisions = vec![part];
    cluster.commit(|step| step.replace(service));
}

/// Runs the cluster, while the workers reject the first `rejections` starts. Returns how many they have rejected.
fn run_rejecting(cluster: &mut TestCluster, rejections: usize) -> usize {
    let mut rejected = 0;
    for _ in 0..40 {
        cluster.settle();
        for (task, next) in cluster.next_reports() {
            let rejects = next == TaskState::Starting && rejected < rejections;
            rejected += usize::from(rejects);
            cluster.observe(&task, if rejects { TaskState::Rejected } else { next });
        }
        cluster.now_ms += 1_000;
    }
    rejected
}

proptest! {
    #[test]
    fn interrupted_replica_returns_however_often_its_replacement_is_rejected(
        faults in prop::collection::vec(
            (select(&[Interruption::Reboot, Interruption::Unhealthy, Interruption::DeadNode, Interruption::Drain]), 0..4usize),
            1..4,
        ),
    ) {
        let mut cluster = started(2, &without_restarts("good"));
        for (interruption, rejections) in faults {
            let task = cluster.latest_task(1);
            let node = task.node_id[0];
            match interruption {
                Interruption::Reboot => cluster.observe(&task, TaskState::Shutdown),
                Interruption::Unhealthy => {
                    let status = TaskStatus { state: TaskState::Failed.into(), interrupted: true, ..Default::default() };
                    cluster.report(&task, status);
                }
                Interruption::DeadNode => cluster.disconnect_node(node),
                Interruption::Drain => drain(&mut cluster, node),
            }
            prop_assert_eq!(run_rejecting(&mut cluster, rejections), rejections);
            prop_assert_eq!(cluster.running(), [(1, 1)]);
            prop_assert_ne!(cluster.latest_task(1).id, task.id);
            cluster.reconnect_node(node);
            cluster.change_node(node, |node| node.availability = Availability::Active.into());
            cluster.run(5);
        }
    }
}

proptest! {
    #[test]
    fn global_task_starts_on_a_returning_node_however_often_it_is_rejected(
        nodes in 1..3u8,
        absences in prop::collection::vec(
            (select(&[Absence::Drained, Absence::Paused, Absence::Down]), any::<bool>(), 0..4usize),
            1..4,
        ),
    ) {
        let global = |version: u64| ServiceSpec { global: true, ..without_restarts(&format!("user{version}")) };
        let mut version = 1;
        let mut cluster = started(nodes, &global(version));
        for (absence, misses_update, rejections) in absences {
            match absence {
                Absence::Drained => drain(&mut cluster, 1),
                Absence::Paused => cluster.change_node(1, |node| node.set_availability(Availability::Pause)),
                Absence::Down => cluster.disconnect_node(1),
            }
            cluster.run(60);
            if misses_update {
                version += 1;
                cluster.revise(global(version));
                cluster.run(60);
                prop_assert_eq!(update_state(&cluster), Some(UpdateState::Completed));
            }
            cluster.reconnect_node(1);
            let starts = misses_update || matches!(absence, Absence::Drained);
            let rejected = run_rejecting(&mut cluster, rejections);
            prop_assert_eq!(rejected, if starts { rejections } else { 0 });
            let versions = Vec::from_iter(cluster.running().into_iter().map(|(_, version)| version));
            prop_assert_eq!(versions, vec![version; nodes.into()]);
        }
    }
}

#[test]
fn first_task_of_a_service_stays_rejected() {
    for global in [false, true] {
        let spec = ServiceSpec {
            global,
            ..without_restarts("good")
        };
        let mut cluster = TestCluster::with_service(2, spec);
        assert_eq!(run_rejecting(&mut cluster, 1), 1);
        let rejected = |slot| cluster.latest_task(slot).state() == TaskState::Rejected;
        assert!(rejected(1) || rejected(2));
    }
}

#[test]
fn first_task_after_a_scale_up_stays_rejected() {
    let spec = without_restarts("good");
    let mut cluster = started(1, &spec);
    cluster.observe(&cluster.latest_task(1), TaskState::Shutdown);
    cluster.run(10);
    cluster.revise(ServiceSpec {
        replicas: 0,
        ..spec.clone()
    });
    cluster.run(10);
    cluster.revise(spec);
    assert_eq!(run_rejecting(&mut cluster, 1), 1);
    assert_eq!(cluster.latest_task(1).state(), TaskState::Rejected);
}

/// The service may be a migration without a job mode, which must not run after its deployment has failed.
#[test]
fn task_that_has_failed_its_update_stays_rejected() {
    for is_interrupted in [false, true] {
        let mut cluster = started(2, &without_restarts("good"));
        cluster.observe(&cluster.latest_task(1), TaskState::Complete);
        cluster.revise(without_restarts("better"));
        cluster.settle();
        if is_interrupted {
            let task = cluster.latest_task(1);
            assert_eq!((task.spec_version, task.desired()), (2, DesiredState::Running));
            cluster.observe(&task, TaskState::Running);
            cluster.observe(&task, TaskState::Shutdown);
        }
        assert_eq!(run_rejecting(&mut cluster, 1), 1);
        assert_eq!(update_state(&cluster), Some(UpdateState::Paused));
        assert_eq!(cluster.latest_task(1).state(), TaskState::Rejected);
    }
}

/// The workers retry such a task too, and a rejection can arrive after another one has failed the update.
#[test]
fn next_run_of_a_service_that_has_exited_by_itself_resumes_nothing() {
    for (global, exit) in [false, true]
        .into_iter()
        .flat_map(|global| [(global, TaskState::Complete), (global, TaskState::Failed)])
    {
        let spec = |user| ServiceSpec {
            global,
            ..without_restarts(user)
        };
        let mut cluster = started(1, &spec("good"));
        cluster.observe(&cluster.latest_task(1), exit);
        cluster.revise(spec("better"));
        cluster.settle();
        let next = cluster.latest_task(1);
        assert_eq!((next.spec_version, next.resumes), (2, false), "{global} {exit:?}");
    }
}

#[test]
fn stale_write_does_not_revive_a_task_whose_rejection_is_final() {
    let mut cluster = started(1, &without_restarts("good"));
    set_revision(&mut cluster, StackRevision::default());
    cluster.observe(&cluster.latest_task(1), TaskState::Shutdown);
    cluster.settle();
    let stale = cluster.latest_task(1);
    assert!(stale.resumes);
    cluster.observe(&stale, TaskState::Rejected);
    cluster.commit(|step| step.replace(stale));
    assert!(!cluster.latest_task(1).resumes);
}

#[test]
fn global_service_resumes_after_all_of_its_tasks_were_deleted() {
    let mut cluster = started(
        1,
        &ServiceSpec {
            global: true,
            ..without_restarts("good")
        },
    );
    cluster.observe(&cluster.latest_task(1), TaskState::Shutdown);
    for step in cluster.plan() {
        assert_eq!(cluster.apply(step), None);
    }
    drain(&mut cluster, 1);
    cluster.run(60);
    assert_eq!(cluster.tasks(), []);
    cluster.reconnect_node(1);
    assert_eq!(run_rejecting(&mut cluster, 1), 1);
    assert_eq!(cluster.running(), [(1, 1)]);
}

#[test]
fn possible_migration_stays_rejected_only_if_that_fails_a_deployment_that_would_not_roll_it_back() {
    let added = StackRevision::default();
    let known = StackRevision {
        previous: Some(without_restarts("good")),
        ..added.clone()
    };
    let job = StackRevision {
        is_job: true,
        ..known.clone()
    };
    let monitored = StackRevision {
        state: wire::RevisionState::Succeeded.into(),
        monitored_until: i64::MAX,
        ..added.clone()
    };
    let checked = Some(HealthCheck::default());
    for (health, at_interruption, at_rejection, returns) in [
        (None, &added, &added, false),
        (None, &job, &job, false),
        (None, &known, &known, true),
        (None, &added, &monitored, true),
        (checked, &added, &added, true),
    ] {
        for by_worker in [false, true] {
            let spec = ServiceSpec {
                health: health.clone(),
                ..without_restarts("good")
            };
            let mut cluster = started(1, &spec);
            set_revision(&mut cluster, at_interruption.clone());
            if !by_worker {
                cluster.observe(&cluster.latest_task(1), TaskState::Shutdown);
                for step in cluster.plan() {
                    assert_eq!(cluster.apply(step), None);
                }
                cluster.place();
            }
            set_revision(&mut cluster, at_rejection.clone());
            match by_worker {
                true => reject_after_restart_by_worker(&mut cluster),
                false => cluster.observe(&cluster.latest_task(1), TaskState::Rejected),
            }
            // The decision outlasts the deployment.
            let mut failed = at_rejection.clone();
            failed.set_state(wire::RevisionState::Failed);
            failed.monitored_until = 0;
            set_revision(&mut cluster, failed);
            cluster.run(20);
            let case = format!("{at_interruption:?} {at_rejection:?} {by_worker}");
            assert_eq!(!cluster.running().is_empty(), returns, "{case}");
        }
    }
}

#[test]
fn service_returns_if_it_is_interrupted_during_its_update_and_rejected_after_it() {
    let mut cluster = started(1, &without_restarts("good"));
    cluster.revise(without_restarts("better"));
    while cluster.running() != [(1, 2)] {
        cluster.run(1);
    }
    cluster.observe(&cluster.latest_task(1), TaskState::Shutdown);
    cluster.settle();
    let mut service = cluster.service().expect("the service exists");
    let update = service.update.as_mut().expect("it is updated");
    assert_eq!(update.state(), UpdateState::Updating);
    update.set_state(UpdateState::Completed);
    cluster.commit(|step| step.replace(service));
    assert_eq!(run_rejecting(&mut cluster, 1), 1);
    assert_eq!(cluster.running(), [(1, 2)]);
}

#[test]
fn previous_version_returns_if_both_the_update_and_its_rollback_are_rejected() {
    let spec = |user| ServiceSpec {
        update: Some(wire::UpdatePolicy {
            failure_action: wire::FailureAction::Rollback.into(),
            ..Default::default()
        }),
        ..without_restarts(user)
    };
    let mut cluster = started(1, &spec("good"));
    cluster.revise(spec("better"));
    assert_eq!(run_rejecting(&mut cluster, 2), 2);
    assert_eq!(cluster.running(), [(1, 3)]);
}

#[test]
fn rejection_is_retried_only_from_feature_version_2() {
    for (feature_version, by_worker) in [(1, false), (1, true), (2, false), (2, true)] {
        let mut cluster = running(feature_version, without_restarts("good"));
        match by_worker {
            true => reject_after_restart_by_worker(&mut cluster),
            false => {
                cluster.observe(&cluster.latest_task(1), TaskState::Shutdown);
                assert_eq!(run_rejecting(&mut cluster, 1), 1);
            }
        }
        cluster.run(20);
        let returns = !cluster.running().is_empty();
        assert_eq!(returns, feature_version == 2, "{feature_version} {by_worker}");
    }
}

#[test]
fn server_returns_if_its_node_dies_during_its_update_and_the_replacement_is_rejected() {
    let server = |user| ServiceSpec {
        health: Some(HealthCheck::default()),
        ..without_restarts(user)
    };
    let mut cluster = started(2, &server("good"));
    cluster.revise(server("better"));
    while cluster.running() != [(1, 2)] {
        cluster.run(1);
    }
    cluster.disconnect_node(cluster.latest_task(1).node_id[0]);
    assert_eq!(run_rejecting(&mut cluster, 1), 1);
    assert_eq!(cluster.running(), [(1, 2)]);
}
