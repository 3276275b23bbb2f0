use bulkhead_proto::object::IntoObject as _;
use bulkhead_proto::wire::{self, DesiredState, ListItem, ServiceVersion, UpdatePolicy, UpdateStatus};

use super::*;

const MONITOR: Duration = Duration::from_secs(5);
const WAITING: ConvergenceState<'_> = ConvergenceState::Waiting { pending: None };

/// Returns a replica whose task was last changed 10 s after the Unix epoch.
fn replica(slot: u8, state: TaskState) -> ReplicaProgress {
    let task = Task {
        meta: Some(wire::Meta {
            updated_at: 10_000,
            ..Default::default()
        }),
        id: vec![slot],
        desired: DesiredState::Running.into(),
        status: Some(TaskStatus {
            state: state.into(),
            exit_code: Some(1),
            ..Default::default()
        }),
        ..Default::default()
    };
    let item = ListItem {
        // `Task::into_object` would drop the metadata.
        object: Some(wire::object::Object::Task(Box::new(task)).into_object()),
        node_name: "w1".into(),
        ..Default::default()
    };
    ReplicaProgress {
        slot: slot.into(),
        task: Some(item),
        is_current: true,
    }
}

/// Returns the summary of a service whose replicas all run, without a list of them.
fn running(replicas: u32, update: UpdateState) -> ServiceProgress {
    let spec = ServiceSpec {
        replicas,
        update: Some(UpdatePolicy::default()),
        ..Default::default()
    };
    let service = Service {
        versions: vec![ServiceVersion {
            number: 1,
            spec: Some(spec),
            created_at: 0,
        }],
        update: Some(UpdateStatus {
            state: update.into(),
            message: "web.1 failed".into(),
            ..Default::default()
        }),
        ..Default::default()
    };
    ServiceProgress {
        service: Some(service.into_object()),
        settled: replicas,
        last_started: (replicas > 0).then(|| replica(1, TaskState::Running)),
        ..Default::default()
    }
}

fn after(summary: &ServiceProgress, waited: Duration) -> ConvergenceState<'_> {
    let (mut seen, start) = (ServiceWatcher::default(), Instant::now());
    evaluate(summary, &mut seen, start);
    evaluate(summary, &mut seen, start + waited).verdict
}

#[test]
fn passed_health_checks_end_the_wait_once_every_replica_has_one() {
    let mut summary = running(2, UpdateState::Completed);
    summary.is_health_conclusive = true;
    assert_eq!(after(&summary, Duration::ZERO), ConvergenceState::Converged);
    summary.settled = 1;
    assert_eq!(after(&summary, MONITOR), WAITING);
}

#[test]
fn cli_does_not_wait_again_for_a_replica_that_is_already_stable() {
    let summary = running(1, UpdateState::Unspecified);
    for (started_at_ms, expected) in [(15_000, ConvergenceState::Converged), (14_999, WAITING)] {
        let mut seen = ServiceWatcher::starting_at(started_at_ms);
        assert_eq!(evaluate(&summary, &mut seen, Instant::now()).verdict, expected);
    }
}

#[test]
fn request_does_not_wait_if_a_monitor_period_has_ended_since_the_last_evaluation() {
    let summary = running(1, UpdateState::Unspecified);
    let (mut seen, start) = (ServiceWatcher::default(), Instant::now());
    evaluate(&summary, &mut seen, start);
    let (stable_at, margin) = (start + MONITOR, Duration::from_millis(10));
    assert_eq!(seen.max_wait(stable_at - margin), margin);
    assert_eq!(seen.max_wait(stable_at + margin), Duration::ZERO);
    evaluate(&summary, &mut seen, stable_at + margin);
    assert_eq!(seen.max_wait(stable_at + margin), MAX_WAIT);
}

#[test]
fn service_converges_when_all_replicas_stay_up() {
    let mut summary = running(2, UpdateState::Unspecified);
    assert_eq!(after(&summary, MONITOR), ConvergenceState::Converged);
    assert_eq!(after(&summary, MONITOR - Duration::from_millis(1)), WAITING);
    summary.has_surplus = true;
    assert_eq!(after(&summary, MONITOR), WAITING);
    (summary.has_surplus, summary.settled, summary.oldest_pending_index) = (false, 1, Some(7));
    assert_eq!(
        after(&summary, MONITOR),
        ConvergenceState::Waiting { pending: Some(7) }
    );
    summary.failing = Some(FailingReplica::default());
    assert_eq!(
        after(&summary, MONITOR),
        ConvergenceState::Failing(&FailingReplica::default())
    );
    assert_eq!(
        after(&running(0, UpdateState::Unspecified), Duration::ZERO),
        ConvergenceState::Converged
    );
}

#[test]
fn service_does_not_count_as_converged_while_its_update_is_running_or_paused() {
    let paused = ConvergenceState::Paused("web.1 failed".into());
    assert_eq!(after(&running(1, UpdateState::Paused), MONITOR), paused);
    assert_eq!(after(&running(1, UpdateState::Updating), MONITOR), WAITING);
}

#[test]
fn scaling_a_new_service_that_has_crashed_once_waits_for_its_replicas() {
    for (settled, expected) in [(1, WAITING), (2, ConvergenceState::Converged)] {
        let summary = ServiceProgress {
            settled,
            is_health_conclusive: true,
            ..running(2, UpdateState::Paused)
        };
        let mut seen = ServiceWatcher {
            change: KnownChange::AfterSpec(1),
            ..Default::default()
        };
        assert_eq!(evaluate(&summary, &mut seen, Instant::now()).verdict, expected);
    }
}

#[test]
fn rollback_is_an_error_only_if_it_follows_the_callers_change() {
    use KnownChange::{AfterSpec, NoUpdate, StartedUpdate};
    // The rollback has added the newest spec, whose number is 1.
    let (updating, finished) = (
        running(0, UpdateState::Updating),
        running(0, UpdateState::RolledBack),
    );
    for (change, is_seen_in_progress, is_error) in [
        (AfterSpec(0), false, true),
        (AfterSpec(0), true, true),
        (AfterSpec(1), false, false),
        (AfterSpec(1), true, false),
        (StartedUpdate, false, true),
        (NoUpdate, false, false),
        (NoUpdate, true, true),
    ] {
        let mut seen = ServiceWatcher {
            change,
            ..ServiceWatcher::default()
        };
        if is_seen_in_progress {
            assert_eq!(evaluate(&updating, &mut seen, Instant::now()).verdict, WAITING);
        }
        let expected = if is_error {
            ConvergenceState::RolledBack("web.1 failed".into())
        } else {
            ConvergenceState::Converged
        };
        let verdict = evaluate(&finished, &mut seen, Instant::now()).verdict;
        assert_eq!(
            verdict, expected,
            "{change:?}, seen in progress: {is_seen_in_progress}"
        );
    }
}

#[test]
fn progress_line_shows_state_node_and_reason() {
    let mut summary = running(4, UpdateState::Unspecified);
    summary.replicas = vec![
        replica(1, TaskState::Running),
        replica(2, TaskState::Failed),
        ReplicaProgress {
            is_current: false,
            ..replica(3, TaskState::Running)
        },
        ReplicaProgress::default(),
    ];
    let lines = evaluate(&summary, &mut ServiceWatcher::default(), Instant::now()).lines;
    assert_eq!(
        Vec::from_iter(lines.iter().map(|(_, line)| line)),
        [
            "running on w1, monitoring",
            "failed on w1: exit code 1",
            "running on w1, to be replaced",
            "waiting"
        ]
    );
}

#[test]
fn progress_of_a_large_service_shows_replica_counts_per_state() {
    use TaskState::{Assigned, Pending, Running, Unspecified};
    let counts = [(Unspecified, 4), (Pending, 1), (Assigned, 1), (Running, 2)];
    let counts = counts.map(|(state, count)| ReplicaCount {
        state: state.into(),
        count,
    });
    assert_eq!(
        describe_counts(&counts, 1),
        "1 of 8 up to date (1 assigned, 1 pending, 2 running, 4 waiting)"
    );
}

#[test]
fn explanation_is_requested_only_while_the_same_replica_stays_unscheduled() {
    let (mut seen, start) = (ServiceWatcher::default(), Instant::now());
    for (at_ms, pending, stalled_ms) in [
        (0, Some(1), None),
        (1_000, Some(2), None),
        (2_000, Some(2), Some(1_000)),
        (2_500, Some(2), None),
        (3_000, Some(2), Some(2_000)),
        (4_000, None, None),
        (5_000, Some(2), None),
    ] {
        let stalled = seen.explain_after(pending, start + Duration::from_millis(at_ms));
        assert_eq!(stalled, stalled_ms.map(Duration::from_millis), "{at_ms}");
    }
}

#[test]
fn only_a_new_maximum_of_settled_replicas_is_progress() {
    let (mut summary, mut seen) = (running(3, UpdateState::Updating), ServiceWatcher::default());
    // The second replica exits twice before it stays up.
    let steps = [
        (1, true),
        (2, true),
        (1, false),
        (2, false),
        (1, false),
        (2, false),
        (3, true),
    ];
    for (step, (settled, is_progress)) in steps.into_iter().enumerate() {
        let before = seen.most_settled;
        summary.settled = settled;
        evaluate(&summary, &mut seen, Instant::now());
        assert_eq!(seen.most_settled > before, is_progress, "step {step}");
    }
}

#[test]
fn postponed_replica_fails_the_wait_once_the_others_have_converged() {
    let mut summary = running(3, UpdateState::Completed);
    (summary.settled, summary.postponed) = (1, 1);
    assert_eq!(after(&summary, MONITOR), WAITING);
    summary.settled = 2;
    assert_eq!(after(&summary, Duration::ZERO), WAITING);
    assert_eq!(after(&summary, MONITOR), ConvergenceState::Postponed);

    summary.first_postponed = replica(3, TaskState::Running).task;
    let error = incomplete_update("web", &summary);
    assert_eq!(error.code(), Code::UpdateIncomplete);
    assert!(error.reason().contains("1 of 3 nodes: w1 is paused"), "{error}");
}

#[test]
fn timeout_names_the_replica_that_is_not_ready_or_the_job_that_still_runs() {
    let summary = ServiceProgress {
        replicas: vec![replica(1, TaskState::Running), replica(2, TaskState::Pending)],
        ..running(2, UpdateState::Updating)
    };
    let lines = [(1, "running".to_owned()), (2, "pending: no memory".to_owned())];
    for (must_complete, expected) in [(false, "web.2: pending: no memory"), (true, "web.1: running")] {
        let delay = describe_delay("web", &summary, &lines, must_complete).expect("a delay");
        let delays = BTreeMap::from([("web".to_owned(), delay)]);
        let error = timed_out(&[], "web", &delays, MONITOR);
        assert!(error.reason().ends_with(expected), "{}", error.reason());
    }
}
