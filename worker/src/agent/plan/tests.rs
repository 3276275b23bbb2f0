use super::*;
use crate::agent::assignments::tests::{complete, wire_image, wire_task};
use bulkhead_launcher_protocol::message::{ExitCause, ExitRecord};
use bulkhead_proto::wire::{AssignedVolume, DesiredState as Wanted, VolumeMount};
use proptest::prelude::*;

impl AgentState {
    fn with(tasks: &[(u8, Wanted)]) -> AgentState {
        let mut agent_state = AgentState {
            now_ms: 100,
            ..AgentState::default()
        };
        let tasks = tasks.iter().map(|(n, desired)| wire_task(*n, *desired)).collect();
        agent_state
            .assignments
            .apply(complete(1, tasks))
            .expect("assignments");
        agent_state.derived()
    }

    fn derived(mut self) -> AgentState {
        self.assignments.set_derived(Digest::of(b"web"), wire_image());
        self
    }

    fn ready(mut self) -> AgentState {
        self.blobs.insert(Digest::from_bytes([1; 32]));
        self.layers.insert(Digest::from_bytes([2; 32]));
        self.derived()
    }

    fn with_observed(mut self, n: u8, state: State) -> AgentState {
        let seen = Observed {
            state: state.into(),
            ..task_state::assigned(0)
        };
        self.observed.insert(id(n), seen);
        self
    }

    fn launched(mut self, n: u8, epoch: u64, state: TaskState) -> AgentState {
        self.launched.push(TaskStatus {
            task: launch(n),
            epoch,
            pid: 4,
            started_at_ms: 0,
            paused_ms: 0,
            state,
        });
        self
    }

    fn plan(&self) -> AgentActionPlan {
        plan(self)
    }
}

fn id(n: u8) -> TaskId {
    TaskId::from_bytes([n; 16])
}

fn launch(n: u8) -> LaunchId {
    LaunchId::try_from(id(n).to_string()).expect("a task's id suits the launcher")
}

fn exited() -> TaskState {
    TaskState::Exited(ExitRecord {
        cause: ExitCause::Code(0),
        out_of_memory: false,
        stopped_by_host: false,
        ended_at_ms: 1,
        message: String::new(),
    })
}

#[test]
fn task_waits_without_failing_until_the_copy_of_its_volume_is_promoted() {
    for (is_replicated, is_promoted, starts) in [
        (false, None, true),
        (false, Some(false), false),
        (true, None, false),
        (true, Some(false), false),
        (true, Some(true), true),
    ] {
        let volume = VolumeId::from_bytes([9; 16]);
        let mut task = wire_task(1, Wanted::Running);
        task.task.as_mut().expect("a task").volumes.push(volume.to_wire());
        task.volumes.push(AssignedVolume {
            is_replicated,
            ..Default::default()
        });
        task.spec.as_mut().expect("a spec").volumes.push(VolumeMount {
            source: "db".into(),
            path: "/db".into(),
            ..Default::default()
        });
        let mut agent_state = AgentState::default();
        agent_state
            .assignments
            .apply(complete(1, vec![task]))
            .expect("assignments");
        agent_state
            .replicated
            .extend(is_promoted.map(|is_promoted| (volume, is_promoted)));
        let plan = agent_state.ready().plan();
        assert_eq!(
            plan.actions,
            Vec::from_iter(starts.then_some(AgentAction::Start(id(1))))
        );
        assert_eq!(plan.events, []);
    }
}

#[test]
fn task_that_is_waiting_to_start_is_reported_as_ready_once_its_image_is_unpacked() {
    let without_image = AgentState::with(&[(1, Wanted::Ready)]).plan();
    assert_eq!(without_image.events, [(id(1), TaskLifecycleEvent::Preparing)]);
    let unpacked = AgentState::with(&[(1, Wanted::Ready)]).ready().plan();
    assert_eq!(unpacked.events, [(id(1), TaskLifecycleEvent::Ready)]);
    assert_eq!(unpacked.actions, []);
    let released = AgentState::with(&[(1, Wanted::Running)]).ready();
    let released = released.with_observed(1, State::Ready).plan();
    assert_eq!(released.actions, [AgentAction::Start(id(1))]);
}

#[test]
fn full_launcher_loses_the_oldest_terminated_tasks_of_the_stack_that_has_the_most() {
    let mut agent_state = AgentState::default();
    let task = |n: u8| {
        let mut task = wire_task(n, Wanted::Shutdown);
        task.spec.as_mut().expect("a spec").stack = if n == 1 { "shop" } else { "blog" }.into();
        task
    };
    let update = complete(1, (1..=4).map(task).collect());
    agent_state.assignments.apply(update).expect("assignments");
    for n in 1..=4 {
        agent_state = agent_state
            .launched(n, n.into(), exited())
            .with_observed(n, State::Failed);
        agent_state.launched.last_mut().expect("a task").started_at_ms = n.into();
    }
    for (max_tasks, removed) in [(4, vec![]), (2, vec![2, 3])] {
        let mut plan = AgentActionPlan::default();
        plan_early_removals(&agent_state, max_tasks, &mut plan);
        let expected = removed.into_iter().map(|n| AgentAction::Remove(launch(n)));
        assert_eq!(plan.actions, Vec::from_iter(expected));
    }
}

#[test]
fn task_image_is_fetched_and_unpacked_and_then_the_task_is_started() {
    let mut agent_state = AgentState::with(&[(1, Wanted::Running), (2, Wanted::Running)]);
    let first = agent_state.plan();
    let [AgentAction::Fetch(layer)] = first.actions[..] else {
        panic!("one fetch for both: {first:?}")
    };
    assert_eq!(
        first.events,
        [
            (id(1), TaskLifecycleEvent::Preparing),
            (id(2), TaskLifecycleEvent::Preparing)
        ]
    );

    agent_state.in_flight.insert(AgentAction::Fetch(layer));
    assert_eq!(agent_state.plan().actions, [], "the fetch is in flight");

    agent_state.in_flight.clear();
    agent_state.blobs.insert(layer.blob);
    assert_eq!(agent_state.plan().actions, [AgentAction::Unpack(layer)]);

    agent_state.layers.insert(layer.diff);
    assert_eq!(
        agent_state.plan().actions,
        [AgentAction::Start(id(1)), AgentAction::Start(id(2))]
    );
}

#[test]
fn no_task_starts_while_the_host_shuts_down() {
    let mut agent_state = AgentState::with(&[(1, Wanted::Running)]).ready();
    agent_state.host_shutting_down = true;
    assert_eq!(agent_state.plan(), AgentActionPlan::default());
}

#[test]
fn assigned_task_that_is_already_running_is_adopted() {
    let agent_state = AgentState::with(&[(1, Wanted::Running)])
        .ready()
        .launched(1, 1, TaskState::Running);
    let plan = agent_state.plan();
    assert_eq!(plan.actions, []);
    assert_eq!(plan.events, [(id(1), TaskLifecycleEvent::Running { pid: 4 })]);
    assert_eq!(
        agent_state.with_observed(1, State::Running).plan(),
        AgentActionPlan::default(),
        "nothing is left to report"
    );
}

#[test]
fn orphaned_tasks_are_removed_before_any_task_starts() {
    let agent_state = AgentState::with(&[(1, Wanted::Running)]).ready();
    let running = agent_state.launched(8, 1, TaskState::Running);
    assert_eq!(running.plan().actions, [AgentAction::Kill(launch(8))]);
    let mut ended = running;
    ended.launched[0].state = exited();
    assert_eq!(ended.plan().actions, [AgentAction::Remove(launch(8))]);
    ended.launched.clear();
    assert_eq!(ended.plan().actions, [AgentAction::Start(id(1))]);
}

#[test]
fn worker_kills_a_task_whose_fencing_token_is_outdated() {
    let agent_state = AgentState::with(&[(1, Wanted::Running)])
        .ready()
        .launched(1, 77, TaskState::Running);
    assert_eq!(agent_state.plan().actions, [AgentAction::Kill(launch(1))]);
}

#[test]
fn worker_kills_no_task_until_it_has_received_its_first_assignments() {
    let agent_state = AgentState::default().launched(1, 1, TaskState::Running);
    assert_eq!(agent_state.plan(), AgentActionPlan::default());
}

#[test]
fn short_grace_period_starts_when_the_worker_learns_of_it() {
    let mut task = wire_task(1, Wanted::Shutdown);
    task.has_short_grace = true;
    let mut agent_state =
        AgentState::default()
            .with_observed(1, State::Running)
            .launched(1, 1, TaskState::Running);
    agent_state
        .assignments
        .apply(complete(1, vec![task]))
        .expect("assignments");
    agent_state.in_flight.insert(AgentAction::Stop(launch(1)));
    for now_ms in [500_000, 509_999] {
        agent_state.advance_to(now_ms);
        let waiting = agent_state.plan();
        assert_eq!((waiting.actions, waiting.wake_at_ms), (vec![], Some(510_000)));
    }
    agent_state.advance_to(510_000);
    assert_eq!(agent_state.plan().actions, [AgentAction::Kill(launch(1))]);
}

#[test]
fn task_stop_is_requested_once_and_the_resulting_exit_is_not_a_failure() {
    let mut agent_state = AgentState::with(&[(1, Wanted::Shutdown)])
        .ready()
        .with_observed(1, State::Running)
        .launched(1, 1, TaskState::Running);
    assert_eq!(agent_state.plan().actions, [AgentAction::Stop(launch(1))]);
    agent_state.in_flight.insert(AgentAction::Stop(launch(1)));
    assert_eq!(agent_state.plan().actions, []);
    agent_state.launched[0].state = exited();
    let [(_, event)] = &agent_state.plan().events[..] else {
        panic!("an exit")
    };
    assert_eq!(
        task_state::next_state(State::Running, event),
        Some(State::Shutdown)
    );
}

#[test]
fn exited_task_is_not_removed_while_it_is_still_assigned_to_the_node() {
    let ended = |wanted: &[_]| AgentState::with(wanted).ready().launched(1, 1, exited());
    for given_up in [Wanted::Shutdown, Wanted::Remove] {
        let plan = ended(&[(1, given_up)]).with_observed(1, State::Shutdown).plan();
        assert_eq!((plan.actions, plan.events), (vec![], vec![]));
    }
    assert_eq!(ended(&[]).plan().actions, [AgentAction::Remove(launch(1))]);
}

#[test]
fn worker_never_starts_the_same_task_twice() {
    for state in [State::Starting, State::Running] {
        let plan = AgentState::with(&[(1, Wanted::Running)])
            .ready()
            .with_observed(1, state)
            .plan();
        assert_eq!(
            (plan.actions, plan.events),
            (vec![], vec![(id(1), TaskLifecycleEvent::Vanished)])
        );
    }
    let mut agent_state = AgentState::with(&[(1, Wanted::Running)])
        .ready()
        .with_observed(1, State::Starting);
    agent_state.in_flight.insert(AgentAction::Start(id(1)));
    assert_eq!(
        agent_state.plan(),
        AgentActionPlan::default(),
        "the start is still in flight"
    );
}

#[test]
fn task_starts_only_after_its_restart_delay_ends_and_its_secrets_arrive() {
    let ready = AgentState::with(&[(1, Wanted::Ready)]).ready();
    assert_eq!(ready.plan().actions, []);

    let mut later = wire_task(1, Wanted::Running);
    later.task.as_mut().expect("task").start_after = 101;
    let mut agent_state = AgentState::default().ready();
    agent_state
        .assignments
        .apply(complete(1, vec![later]))
        .expect("assignments");
    assert_eq!(
        agent_state.plan(),
        AgentActionPlan {
            wake_at_ms: Some(101),
            ..AgentActionPlan::default()
        }
    );

    let mut update = complete(1, vec![wire_task(1, Wanted::Running)]);
    update.secrets.clear();
    let mut agent_state = AgentState::default().ready();
    agent_state.assignments.apply(update).expect("assignments");
    assert_eq!(agent_state.plan().actions, [], "the secret is missing");
}

/// Otherwise, the replacements of a task whose image cannot be unpacked would be rejected in a tight loop.
#[test]
fn task_is_not_prepared_during_its_restart_delay() {
    let mut later = wire_task(1, Wanted::Running);
    later.task.as_mut().expect("task").start_after = 101;
    let mut agent_state = AgentState::default().ready();
    agent_state.layers.clear();
    let update = complete(1, vec![later]);
    agent_state.assignments.apply(update).expect("assignments");
    let waiting = agent_state.plan();
    assert_eq!((waiting.events, waiting.wake_at_ms), (vec![], Some(101)));
    agent_state.now_ms = 101;
    assert_eq!(
        agent_state.plan().events,
        [(id(1), TaskLifecycleEvent::Preparing)]
    );
}

#[test]
fn task_without_image_is_rejected() {
    let mut update = complete(1, vec![wire_task(1, Wanted::Running)]);
    update.images.clear();
    let mut agent_state = AgentState::default();
    agent_state.assignments.apply(update).expect("assignments");
    assert!(matches!(
        &agent_state.plan().events[..],
        [(_, TaskLifecycleEvent::Rejected { .. })]
    ));
}

fn any_desired_state() -> impl Strategy<Value = Wanted> {
    prop::sample::select(vec![
        Wanted::Ready,
        Wanted::Running,
        Wanted::Shutdown,
        Wanted::Remove,
    ])
}

fn any_launched() -> impl Strategy<Value = (u8, u64, TaskState)> {
    let state = prop::sample::select(vec![TaskState::Starting, TaskState::Running, exited()]);
    (1..6u8, 1..6u64, state)
}

proptest! {
    /// Checks that repeatedly planning and applying the agent's actions converges. Only assigned tasks
    /// remain, and no task starts while an unassigned task still exists.
    #[test]
    fn worker_reconciliation_converges_to_running_only_the_assigned_tasks(
        wanted in prop::collection::btree_map(1..6u8, any_desired_state(), 0..5),
        launched in prop::collection::btree_map(1..6u8, any_launched(), 0..5),
    ) {
        let wanted: Vec<_> = wanted.into_iter().collect();
        let mut agent_state = AgentState::with(&wanted);
        for (n, (_, epoch, state)) in launched {
            agent_state = agent_state.launched(n, epoch, state);
        }
        for _ in 0..12 {
            let plan = agent_state.plan();
            for (task, event) in plan.events {
                let seen = agent_state.observed.entry(task).or_insert_with(|| task_state::assigned(0));
                *seen = task_state::apply_event(seen, &event, 100).expect("a plan contains only events that change the state");
            }
            let has_orphans = agent_state.launched.iter().any(|status| find_assignment(&agent_state.assignments, status).is_none());
            for action in plan.actions {
                match action {
                    AgentAction::Kill(id) | AgentAction::Stop(id) => {
                        agent_state.launched.iter_mut().find(|t| t.task == id).expect("the task exists").state = exited();
                    }
                    AgentAction::Remove(id) => {
                        let at = agent_state.launched.iter().position(|t| t.task == id).expect("the task exists");
                        let removed = agent_state.launched.remove(at);
                        prop_assert!(matches!(removed.state, TaskState::Exited(_)));
                    }
                    AgentAction::Fetch(layer) => { agent_state.blobs.insert(layer.blob); }
                    AgentAction::Unpack(layer) => { agent_state.layers.insert(layer.diff); }
                    AgentAction::DropVolume(_) => unreachable!("no volume was removed"),
                    AgentAction::Derive(_) => unreachable!("no image has a digest"),
                    AgentAction::SendBackup(_) | AgentAction::ReadOutcome(_) => unreachable!("no task makes a backup"),
                    AgentAction::Check(_) => unreachable!("no task has a health check"),
                    AgentAction::RemoveLayer(_) => unreachable!("only the agent loop removes layers"),
                    AgentAction::Start(id) => {
                        prop_assert!(!has_orphans);
                        let seen = agent_state.observed.entry(id).or_insert_with(|| task_state::assigned(0));
                        *seen = task_state::apply_event(seen, &TaskLifecycleEvent::Starting, 100).expect("never started before");
                        let status = TaskStatus {
                            task: LaunchId::try_from(id.to_string()).expect("id"),
                            epoch: agent_state.assignments.task(id).expect("assigned").fence,
                            pid: 4,
                            started_at_ms: 0,
                            paused_ms: 0,
                            state: TaskState::Running,
                        };
                        agent_state.launched.push(status);
                    }
                }
            }
        }
        prop_assert_eq!(agent_state.plan(), AgentActionPlan::default());
        for status in &agent_state.launched {
            let assignment = find_assignment(&agent_state.assignments, status).expect("no orphan is left");
            let running = matches!(status.state, TaskState::Running);
            prop_assert!(!running || assignment.desired <= Wanted::Running);
        }
    }
}

#[test]
fn task_is_running_only_after_its_health_check_passes_and_is_stopped_when_unhealthy() {
    let mut assigned = wire_task(1, Wanted::Running);
    let spec = assigned.spec.as_mut().expect("a spec");
    spec.health = Some(bulkhead_proto::wire::HealthCheck {
        tcp_port: 80,
        ..Default::default()
    });
    let mut agent_state = AgentState::default().ready().with_observed(1, State::Starting);
    agent_state
        .assignments
        .apply(complete(1, vec![assigned.clone()]))
        .expect("assignments");
    let epoch = agent_state.assignments.task(id(1)).expect("assigned").fence;
    agent_state = agent_state.launched(1, epoch, TaskState::Running);
    let first = agent_state.plan();
    assert_eq!(
        (first.actions, first.events),
        (vec![AgentAction::Check(id(1))], vec![])
    );

    let mut health = TaskHealthState::default();
    health.record(Ok(()), Duration::ZERO);
    agent_state.health.insert(id(1), health.clone());
    assert_eq!(
        agent_state.plan().events,
        [(id(1), TaskLifecycleEvent::Running { pid: 4 })]
    );
    for _ in 0..3 {
        health.record(Err("refused".to_owned().into()), Duration::ZERO);
    }
    agent_state.health.insert(id(1), health);
    assert_eq!(agent_state.plan().actions, [AgentAction::Stop(launch(1))]);

    // The verdict is reported once, before the exit.
    let mut status = agent_state.observed[&id(1)].clone();
    for (_, event) in agent_state.plan().events {
        status = task_state::apply_event(&status, &event, 1).expect("it applies");
    }
    assert_eq!((status.state(), status.interrupted), (State::Running, true));
    agent_state.observed.insert(id(1), status);
    assert_eq!(agent_state.plan().events, []);

    // A rollback may ask the task to stop meanwhile, which must not hide the cause.
    agent_state.launched[0].state = exited();
    for (sequence, desired) in [(2, Wanted::Running), (3, Wanted::Shutdown)] {
        assigned.task.as_mut().expect("a task").set_desired(desired);
        let assignments = bulkhead_proto::wire::Assignments {
            sequence,
            ..complete(sequence, vec![assigned.clone()])
        };
        agent_state.assignments.apply(assignments).expect("assignments");
        let ended = agent_state.plan().events;
        assert!(
            matches!(&ended[..], [(_, TaskLifecycleEvent::Unhealthy { reason })] if reason.contains("refused")),
            "{ended:?}"
        );
    }
}

#[test]
fn reason_for_a_failing_health_check_is_reported_once_while_the_task_is_alive() {
    let mut assigned = wire_task(1, Wanted::Running);
    assigned.spec.as_mut().expect("a spec").health = Some(bulkhead_proto::wire::HealthCheck {
        tcp_port: 80,
        ..Default::default()
    });
    let mut agent_state = AgentState::default().ready().with_observed(1, State::Starting);
    let assignments = complete(1, vec![assigned]);
    agent_state.assignments.apply(assignments).expect("assignments");
    let epoch = agent_state.assignments.task(id(1)).expect("assigned").fence;
    agent_state = agent_state.launched(1, epoch, TaskState::Running);
    agent_state.launched[0].started_at_ms = 0;
    for (now_ms, outcome, expected) in [
        (100, Err("refused"), None),
        (
            1_000,
            Err("refused"),
            Some((State::Starting, "its health check has not passed yet: refused")),
        ),
        (2_000, Err("refused"), None),
        (3_000, Ok(()), Some((State::Running, ""))),
        (
            4_000,
            Err("status 500"),
            Some((State::Running, "its health check is failing: status 500")),
        ),
        (5_000, Err("status 500"), None),
        (6_000, Ok(()), Some((State::Running, ""))),
    ] {
        agent_state.now_ms = now_ms;
        let uptime = uptime_at(&agent_state.launched[0], now_ms);
        let health = agent_state.health.entry(id(1)).or_default();
        health.record(outcome.map_err(|summary| summary.to_owned().into()), uptime);
        let mut reported = None;
        for (task, event) in agent_state.plan().events {
            if let Some(status) =
                crate::agent::task_state::apply_event(&agent_state.observed[&task], &event, now_ms)
            {
                agent_state.observed.insert(task, status.clone());
                reported = Some(status);
            }
        }
        let reported = reported.as_ref().map(|status| (status.state(), &*status.message));
        assert_eq!(reported, expected, "at {now_ms} ms");
    }
}

#[test]
fn exited_task_is_restarted_after_its_delay_only_while_no_manager_is_reachable() {
    let agent_state = AgentState::with(&[(1, Wanted::Running)]).ready();
    let mut agent_state = agent_state
        .with_observed(1, State::Failed)
        .launched(1, 1, exited());
    assert_eq!(agent_state.plan(), AgentActionPlan::default());

    agent_state.managers_unreachable = true;
    let waiting = agent_state.plan();
    assert_eq!((waiting.events, waiting.wake_at_ms), (vec![], Some(5_000)));

    agent_state.now_ms = 5_000;
    let event = TaskLifecycleEvent::Restarting { restarts: 1 };
    assert_eq!(agent_state.plan().events, [(id(1), event.clone())]);
    let status = task_state::apply_event(&agent_state.observed[&id(1)], &event, 5_000);
    agent_state.observed.insert(id(1), status.expect("a new status"));
    let removal = agent_state.plan();
    assert_eq!(
        (removal.actions, removal.events),
        (vec![AgentAction::Remove(launch(1))], vec![])
    );

    agent_state.launched.clear();
    assert_eq!(agent_state.plan().actions, [AgentAction::Start(id(1))]);
}

#[test]
fn replacement_task_starts_only_after_the_previous_task_of_the_same_replica_has_stopped() {
    let agent_state = AgentState::with(&[(1, Wanted::Shutdown), (2, Wanted::Running)]).ready();
    let mut agent_state = agent_state
        .with_observed(1, State::Running)
        .launched(1, 1, TaskState::Running);
    assert_eq!(agent_state.plan().actions, [AgentAction::Stop(launch(1))]);
    agent_state.launched[0].state = exited();
    assert_eq!(agent_state.plan().actions, [AgentAction::Start(id(2))]);
}

#[test]
fn restored_task_starts_only_while_the_managers_neither_respond_nor_reject_the_node() {
    let mut agent_state = AgentState::with(&[(1, Wanted::Running)]).ready();
    agent_state.assignments.is_restored = true;
    for (unreachable, is_rejected, starts) in
        [(true, false, true), (false, false, false), (true, true, false)]
    {
        (agent_state.managers_unreachable, agent_state.is_rejected) = (unreachable, is_rejected);
        assert_eq!(
            agent_state.plan().actions.contains(&AgentAction::Start(id(1))),
            starts
        );
    }
    let mut rejected = agent_state.with_observed(1, State::Failed);
    rejected.now_ms = 5_000;
    assert_eq!(rejected.plan(), AgentActionPlan::default());
}

#[test]
fn port_problem_of_a_running_task_is_reported_once() {
    let mut agent_state = AgentState::with(&[(1, Wanted::Running)])
        .ready()
        .with_observed(1, State::Running)
        .launched(1, 1, TaskState::Running);
    let task = *agent_state.observed.keys().next().expect("one task");
    agent_state.port_problems.insert(task, vec!["closed".into()]);
    let message = "closed".to_owned();
    assert_eq!(
        plan(&agent_state).events,
        [(
            task,
            TaskLifecycleEvent::Checked {
                message,
                is_unhealthy: false
            }
        )]
    );
    agent_state.observed.get_mut(&task).expect("one task").message = "closed".into();
    assert_eq!(plan(&agent_state).events, []);
}
