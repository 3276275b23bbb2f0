use bulkhead_proto::Code;
use bulkhead_proto::wire::TaskState::{
    Assigned, Complete, Failed, Lost, Pending, Rejected, Running, Shutdown, Starting, Unspecified,
};
use bulkhead_proto::wire::{
    DesiredState, Node, Object, RestartCondition, RestartPolicy, Role, ServiceVersion, TaskStatus,
};

use super::*;
use crate::api::control::testing::{assert_error, node, service, state, task, viewer_of};
use crate::api::control::workloads::services;

/// A task's slot, state and spec version. Version 2 is the current one.
type Attempt = (u32, TaskState, u64);

/// Returns the service `web`, with two spec versions.
fn updated_service(replicas: u32, edit: impl FnOnce(&mut ServiceSpec)) -> Object {
    let mut web = service(1, "web", replicas, edit);
    let versions = &mut Service::of_mut(&mut web).expect("a service").versions;
    let mut spec = versions[0].spec.clone().expect("a spec");
    spec.environment.push("NEW=1".into());
    versions.push(ServiceVersion {
        number: 2,
        spec: Some(spec),
        created_at: 0,
    });
    web
}

/// Returns a state with the service `web` and its tasks, which are committed one by one in the given order.
fn cluster(replicas: u32, edit: impl FnOnce(&mut ServiceSpec), attempts: &[Attempt]) -> State {
    let web = updated_service(replicas, edit);
    let tasks = attempts
        .iter()
        .zip(1..)
        .map(|(&(slot, state, spec_version), number)| {
            task(number, 1, |task| {
                (task.slot, task.spec_version) = (slot, spec_version);
                (task.attempt, task.restarts) = (number.into(), u32::from(number) - 1);
                task.set_desired(DesiredState::Running);
                task.status = Some(TaskStatus {
                    state: state.into(),
                    ..Default::default()
                });
            })
        });
    state([web].into_iter().chain(tasks))
}

fn request(exits_after: Option<u64>) -> GetServiceProgressRequest {
    GetServiceProgressRequest {
        service: "web".into(),
        exits_after,
        ..Default::default()
    }
}

fn summary(state: &State, exits_after: Option<u64>) -> ServiceProgress {
    summarize(state, &request(exits_after)).expect("the service exists")
}

#[test]
fn replica_is_settled_if_its_newest_task_serves_with_the_current_spec() {
    let up = (1, Running, 2);
    for (what, attempts, settled, is_pending, has_surplus) in [
        ("both run", &[up, (2, Running, 2)][..], 2, false, false),
        ("one is missing", &[(2, Running, 2)], 1, false, false),
        ("one starts", &[up, (2, Starting, 2)], 1, false, false),
        ("one has no node", &[up, (2, Pending, 2)], 1, true, false),
        (
            "the newest attempt counts",
            &[up, (2, Failed, 2), (2, Running, 2)],
            2,
            false,
            false,
        ),
        ("an old one still runs", &[up, (2, Running, 1)], 1, false, false),
        (
            "one too many",
            &[up, (2, Running, 2), (3, Running, 2)],
            2,
            false,
            true,
        ),
        (
            "the surplus has stopped",
            &[up, (3, Shutdown, 2)],
            1,
            false,
            false,
        ),
    ] {
        let progress = summary(&cluster(2, |_| {}, attempts), None);
        let found = (
            progress.settled,
            progress.oldest_pending_index.is_some(),
            progress.has_surplus,
        );
        assert_eq!(found, (settled, is_pending, has_surplus), "{what}");
        assert_eq!(progress.replicas.len(), 2, "{what}");
    }
}

#[test]
fn replicas_of_a_large_service_are_counted_and_not_listed() {
    let attempts = [(9, Running, 2), (3, Running, 2), (4, Running, 1), (7, Pending, 2)];
    let progress = summary(&cluster(1_000, |_| {}, &attempts), None);
    let counts: Vec<_> = progress
        .counts
        .iter()
        .map(|entry| (entry.state(), entry.count))
        .collect();
    assert_eq!(counts, [(Unspecified, 996), (Pending, 1), (Running, 3)]);
    assert_eq!(progress.replicas, []);
    assert_eq!(progress.last_started.map(|replica| replica.slot), Some(3));
}

#[test]
fn replicas_of_a_global_service_are_the_slots_that_have_a_task() {
    let progress = summary(&cluster(1, |spec| spec.global = true, &[(4, Running, 2)]), None);
    assert_eq!(
        (progress.replicas[0].slot, progress.settled, progress.has_surplus),
        (4, 1, false)
    );
}

#[test]
fn replica_of_a_global_service_is_not_settled_while_its_node_has_not_been_updated() {
    use Availability::{Active, Drain, Pause};
    use DesiredState::{Remove, Running as Wanted};
    use NodeStatus::{Down, Ready, Suspect};
    // The last column has the settled and the postponed replicas, the outdated tasks, and whether a task must still stop.
    for (status, availability, spec_version, desired, observed, expected) in [
        (Down, Active, 1, Wanted, Running, (0, 1, 1, false)),
        (Ready, Pause, 1, Wanted, Running, (0, 1, 1, false)),
        (Down, Active, 2, Wanted, Starting, (0, 1, 0, false)),
        (Ready, Pause, 2, Wanted, Starting, (0, 0, 0, false)),
        (Suspect, Active, 1, Wanted, Running, (0, 0, 1, false)),
        (Ready, Drain, 1, Wanted, Running, (0, 0, 1, false)),
        (Ready, Drain, 1, Remove, Running, (0, 0, 0, true)),
        (Down, Active, 2, Wanted, Running, (1, 0, 0, false)),
    ] {
        let mut worker = node(4, "edge", Role::Worker);
        let record = Node::of_mut(&mut worker).expect("a node");
        record.set_status(status);
        record.set_availability(availability);
        let replica = task(7, 1, |task| {
            (task.slot, task.spec_version, task.node_id) = (1, spec_version, vec![4; 16]);
            task.set_desired(desired);
            task.status.get_or_insert_default().set_state(observed);
        });
        let state = state([worker, updated_service(1, |spec| spec.global = true), replica]);
        let progress = summary(&state, None);
        let listed = services::summarize(&state, state.named("web").expect("the service"), 0);
        assert_eq!(
            (
                progress.settled,
                progress.postponed,
                listed.outdated,
                progress.has_surplus
            ),
            expected,
            "{status:?} {availability:?} {spec_version} {desired:?}"
        );
        assert_eq!(progress.first_postponed.is_some(), progress.postponed > 0);
    }
}

#[test]
fn repeated_task_exits_are_detected_as_a_crash_loop() {
    use RestartCondition::{Any, None as Never, OnFailure};
    for (condition, max_attempts, states, settled, exit_count) in [
        (Any, 0, &[Failed, Failed, Starting][..], 0, None),
        (Any, 0, &[Failed, Rejected, Failed, Assigned], 0, Some(3)),
        (Any, 0, &[Complete, Complete, Complete], 0, Some(3)),
        (Any, 0, &[Lost, Shutdown, Lost, Shutdown, Starting], 0, None),
        (Any, 1, &[Failed, Failed], 0, Some(2)),
        (Never, 0, &[Failed], 0, Some(1)),
        (Never, 0, &[Complete], 1, None),
        (OnFailure, 0, &[Failed, Complete], 1, None),
        (Never, 0, &[Lost, Starting], 0, None),
    ] {
        let policy = RestartPolicy {
            condition: condition.into(),
            max_attempts,
            ..Default::default()
        };
        let attempts: Vec<Attempt> = states.iter().map(|state| (1, *state, 2)).collect();
        let progress = summary(
            &cluster(1, |spec| spec.restart = Some(policy), &attempts),
            Some(0),
        );
        let found = (
            progress.settled,
            progress.failing.map(|failing| failing.exit_count),
        );
        assert_eq!(
            found,
            (settled, exit_count),
            "{condition:?} {max_attempts} {states:?}"
        );
    }
}

#[test]
fn crash_loop_detection_ignores_earlier_exits_and_older_specs() {
    let state = cluster(1, |_| {}, &[(1, Failed, 2); 3]);
    let first_exit = state.index() - 2;
    for (exits_after, is_failing) in [
        (Some(first_exit - 1), true),
        (Some(first_exit), false),
        (None, false),
    ] {
        assert_eq!(
            summary(&state, exits_after).failing.is_some(),
            is_failing,
            "{exits_after:?}"
        );
    }
    assert_eq!(
        summary(&cluster(1, |_| {}, &[(1, Failed, 1); 3]), Some(0)).failing,
        None
    );
}

#[test]
fn service_of_another_stack_appears_missing() {
    let state = cluster(1, |spec| spec.stack = "billing".into(), &[]);
    assert!(summarize(&viewer_of("billing", &state), &request(None)).is_ok());
    let error = summarize(&viewer_of("shop", &state), &request(None)).expect_err("hidden");
    assert_error(&error, Code::NotFound, "", "");
}
