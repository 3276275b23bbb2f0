use bulkhead_proto::wire::{IngressRoute, ResponseSample, Role, ServiceSpec, TaskStatus};
use bulkhead_raft::state::IntoObject as _;

use super::*;
use crate::testing::objects::{node, service, state, task};

const OLD: u8 = 11;
const NEW: u8 = 12;

/// Returns an update that began 10 s ago, and has moved the only replica from node 1 to node 2. Node 3 has no task.
fn moved_replica() -> MonitoredUpdate {
    let web = service(9, "web", 1, |spec| {
        spec.ingress = vec![IngressRoute {
            host: "web.test".into(),
            ..Default::default()
        }]
    });
    let web = Service::of(&web).expect("a service");
    let spec = ServiceSpec {
        user: "new".into(),
        ..current_spec(web).expect("a spec").clone()
    };
    let mut objects = Vec::from_iter((1..=3).map(|id| node(id, &format!("n{id}"), Role::Worker)));
    objects.push(
        revision::revise(web, spec, 0)
            .expect("a valid update")
            .into_object(),
    );
    for (id, number, desired, state) in [
        (OLD, 1_u8, DesiredState::Shutdown, TaskState::Shutdown),
        (NEW, 2, DesiredState::Running, TaskState::Running),
    ] {
        objects.push(task(id, 9, |task| {
            (task.slot, task.attempt, task.spec_version) = (1, number.into(), number.into());
            (task.node_id, task.desired) = (vec![number; 16], desired.into());
            task.status = Some(TaskStatus {
                state: state.into(),
                ..Default::default()
            });
        }));
    }
    find_updates(&state(objects), 10_000)
        .pop()
        .expect("the update is monitored")
}

/// Returns reports in which the old task has no errors, and the new one has nothing else.
fn reports(seconds_ago: u32, has_responded: bool) -> Reports {
    let tasks = [(OLD, 30, 0, true), (NEW, seconds_ago, 20, has_responded)].map(
        |(id, seconds_ago, errors, has_responded)| {
            let samples = vec![ResponseSample {
                seconds_ago,
                requests: 20,
                errors,
            }];
            (
                vec![id; 16],
                vec![TaskResponses {
                    task_id: vec![id; 16],
                    samples,
                    has_responded,
                }],
            )
        },
    );
    Reports {
        tasks: tasks.into(),
        missing: BTreeMap::new(),
    }
}

#[test]
fn only_nodes_of_the_site_report_on_new_tasks_and_a_former_one_gives_the_baseline() {
    let queries = plan_queries(&[moved_replica()]);
    let asked = queries.iter().map(|(node, query)| {
        (
            node.as_bytes()[0],
            Vec::from_iter(query.task_ids.iter().map(|id| id[0])),
        )
    });
    assert_eq!(Vec::from_iter(asked), [(1, vec![OLD]), (2, vec![NEW, OLD])]);
}

#[test]
fn errors_count_unless_they_precede_the_update_or_their_node_has_failed() {
    let (update, mut recent) = (moved_replica(), reports(1, true));
    let failure = update.check(&recent).failure.expect("a regression");
    assert!(
        failure.contains("100.0% (20 of 20)") && failure.contains(" 0.0% (0 of 20)"),
        "{failure}"
    );
    assert_eq!(update.check(&reports(11, true)).failure, None);
    recent.missing.insert(NodeId::from_bytes([2; 16]), String::new());
    assert_eq!(update.check(&recent).failure, None);
}

#[test]
fn task_that_never_responds_fails_the_update_only_at_the_end_of_its_monitor_period() {
    let mut update = moved_replica();
    for is_due in [false, true] {
        update.new_tasks[0].is_due = is_due;
        assert_eq!(update.check(&reports(1, false)).failure.is_some(), is_due);
    }
}

#[test]
fn errors_of_an_old_task_that_is_stopping_do_not_hide_a_regression() {
    let mut reports = reports(1, true);
    let old = reports.tasks.get_mut(&[OLD; 16][..]).expect("a report");
    old[0].samples.push(ResponseSample {
        seconds_ago: 8,
        requests: 500,
        errors: 500,
    });
    assert!(moved_replica().check(&reports).failure.is_some());
}

#[test]
fn closed_port_delays_the_update_and_then_fails_it_without_any_request() {
    let mut update = moved_replica();
    let deadline_ms = update
        .closed_port
        .as_ref()
        .expect("no task has an open port")
        .deadline_ms;
    for (now_ms, fails) in [(deadline_ms - 1, false), (deadline_ms, true)] {
        update.now_ms = now_ms;
        let check = update.check(&Reports::default());
        assert_eq!((check.has_closed_port, check.failure.is_some()), (true, fails));
    }
}

#[test]
fn check_says_if_either_version_lacks_requests() {
    assert!(!moved_replica().check(&reports(1, true)).lacks_requests);
    for idle in [OLD, NEW] {
        let mut reports = reports(1, true);
        reports.tasks.remove(&[idle; 16][..]);
        assert!(moved_replica().check(&reports).lacks_requests);
    }
}
