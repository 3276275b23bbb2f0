//! Tests of the updates that depend on a check of their responses.

use bulkhead_proto::wire::{FailureAction, IngressRoute, ServiceSpec, UpdatePolicy, UpdateState};

use super::cases::running;
use super::cluster::{TestCluster, update_state};

/// Enough rounds to replace a task and to pass its monitor period.
const ROUNDS: usize = 30;

fn site(replicas: u32, action: FailureAction, start_first: bool) -> ServiceSpec {
    ServiceSpec {
        ingress: vec![IngressRoute::default()],
        update: Some(UpdatePolicy {
            failure_action: action.into(),
            start_first,
            ..Default::default()
        }),
        ..TestCluster::spec(replicas, "new")
    }
}

fn updating(spec: ServiceSpec) -> TestCluster {
    let mut cluster = running(2, spec.replicas);
    cluster.revise(spec);
    cluster.run(ROUNDS);
    cluster
}

#[test]
fn each_batch_waits_for_a_check_after_its_monitor_period() {
    let mut cluster = updating(site(2, FailureAction::Unspecified, false));
    for expected in [[(1, 2), (2, 1)], [(1, 2), (2, 2)]] {
        assert_eq!(cluster.running(), expected);
        assert_eq!(update_state(&cluster), Some(UpdateState::Updating));
        assert!(
            cluster.queue.next_at_ms() > cluster.now_ms,
            "the leader does not spin"
        );
        cluster.check_responses(2, None);
        cluster.run(ROUNDS);
    }
    assert_eq!(update_state(&cluster), Some(UpdateState::Completed));
}

#[test]
fn failed_check_applies_the_failure_action_and_start_first_keeps_the_old_task() {
    for (action, start_first, state, version) in [
        (FailureAction::Unspecified, false, UpdateState::Paused, 2),
        (FailureAction::Unspecified, true, UpdateState::Paused, 1),
        (FailureAction::Rollback, false, UpdateState::RolledBack, 3),
        (FailureAction::Rollback, true, UpdateState::RolledBack, 1),
        (FailureAction::Continue, false, UpdateState::Completed, 2),
    ] {
        let mut cluster = updating(site(1, action, start_first));
        cluster.check_responses(2, Some("errors"));
        cluster.run(ROUNDS);
        assert_eq!(
            (update_state(&cluster), cluster.running()),
            (Some(state), vec![(1, version)]),
            "{action:?} {start_first}"
        );
    }
}

#[test]
fn retry_monitors_the_tasks_of_the_failed_attempt_again() {
    let spec = site(1, FailureAction::Unspecified, false);
    let mut cluster = updating(spec.clone());
    cluster.check_responses(2, Some("errors"));
    cluster.run(ROUNDS);
    cluster.revise(spec);
    cluster.settle();
    for expected in [UpdateState::Updating, UpdateState::Completed] {
        cluster.check_responses(3, None);
        cluster.run(ROUNDS);
        assert_eq!(update_state(&cluster), Some(expected));
    }
}
