use bulkhead_proto::usage::HISTORY_INTERVAL_MS;
use bulkhead_proto::wire::{NodeUsage, Resources, TaskStatus, TaskUsage, Usage, VolumeUsage};

use super::totals::MAX_AMOUNT;
use super::*;
use crate::api::control::testing::{node, service, state, task, viewer_of, volume};

const NOW_MS: i64 = 1_000 * HISTORY_INTERVAL_MS + 5_000;

/// Workers 4 and 5 each run a task of `shop_web`. Worker 4 also runs one of `billing_db`, and has a terminated task.
fn cluster() -> State {
    let on = |id: u8, service: u8, node: u8, state: TaskState, volumes: &[u8]| {
        task(id, service, |task| {
            task.node_id = vec![node; 16];
            task.spec_version = 1;
            task.volumes = volumes.iter().map(|volume| vec![*volume; 16]).collect();
            task.status = Some(TaskStatus {
                state: state.into(),
                ..Default::default()
            });
        })
    };
    state([
        node(3, "manager", Role::Manager),
        node(4, "first", Role::Worker),
        node(5, "second", Role::Worker),
        node(6, "idle", Role::Worker),
        volume(30, "data", 4),
        volume(31, "elsewhere", 5),
        service(1, "shop_web", 2, |spec| {
            spec.stack = "shop".into();
            spec.default_limit = Some(Resources {
                memory_bytes: 64,
                ..Default::default()
            });
        }),
        service(2, "billing_db", 1, |spec| spec.stack = "billing".into()),
        on(20, 1, 4, TaskState::Running, &[30]),
        on(21, 1, 5, TaskState::Running, &[31]),
        on(22, 2, 4, TaskState::Running, &[]),
        on(23, 1, 4, TaskState::Failed, &[]),
    ])
}

fn request(edit: impl FnOnce(&mut GetUsageRequest)) -> GetUsageRequest {
    let mut request = GetUsageRequest::default();
    edit(&mut request);
    request
}

/// Formats a selection as `node:task,task node:`.
fn selected(state: &State, request: &GetUsageRequest) -> String {
    let format = |worker: &SelectedWorker<'_>| {
        let tasks: Vec<_> = worker.tasks.keys().map(|id| id[0].to_string()).collect();
        format!("{}:{}", worker.node.name, tasks.join(","))
    };
    match select(state, request) {
        Ok(workers) => Vec::from_iter(workers.iter().map(format)).join(" "),
        Err(status) => format!("{:?}", status.code()),
    }
}

fn usage(at: i64, amount: u64) -> Usage {
    Usage {
        at,
        cpu_millis: amount,
        memory_bytes: amount,
        pids: amount,
        throttled_percent: u32::try_from(amount).unwrap_or(u32::MAX),
    }
}

/// Returns a report that claims `amount` for every task and volume of the cluster, twice.
fn greedy_report(amount: u64) -> UsageReport {
    let task = |id| TaskUsage {
        task_id: vec![id; 16],
        usage: Some(usage(i64::MAX, amount)),
        service_name: "forged".into(),
        ..Default::default()
    };
    let volume = |id| VolumeUsage {
        volume_id: vec![id; 16],
        used_bytes: amount,
        size_bytes: amount,
    };
    let point = 1_000 * HISTORY_INTERVAL_MS;
    let times = [point, point, point - 1, point + HISTORY_INTERVAL_MS, 0, i64::MIN];
    UsageReport {
        node: Some(NodeUsage {
            node_name: "forged".into(),
            usage: Some(usage(NOW_MS, amount)),
            ..Default::default()
        }),
        tasks: (20..24).chain(20..24).map(task).collect(),
        volumes: [30, 31, 30, 31].map(volume).into(),
        history: times.map(|at| usage(at, amount)).into(),
        task_error: String::new(),
    }
}

/// Returns the response if every selected worker sends `report`.
fn respond(state: &State, request: &GetUsageRequest, report: &UsageReport) -> GetUsageResponse {
    let mut totals = UsageTotals::new(state, request, NOW_MS);
    for worker in select(state, request).expect("a valid request") {
        totals.add(&worker, Ok(report.clone()));
    }
    totals.into_response()
}

#[test]
fn usage_request_queries_only_the_workers_of_the_selected_tasks() {
    for (request, expected) in [
        (request(|_| {}), "first:20,22 second:21 idle:"),
        (request(|all| all.service = "billing_db".into()), "first:22"),
        (request(|all| all.stack = "shop".into()), "first:20 second:21"),
        (request(|all| all.nodes = vec!["second".into()]), "second:21"),
        (request(|all| all.hosts_only = true), "first: second: idle:"),
        (
            request(|all| all.history = true),
            "first:20,22,23 second:21 idle:",
        ),
        (
            request(|all| all.nodes = vec!["manager".into()]),
            "InvalidArgument",
        ),
        (
            request(|all| all.nodes = vec!["first".into(); 65]),
            "InvalidArgument",
        ),
    ] {
        assert_eq!(selected(&cluster(), &request), expected, "{request:?}");
    }
}

#[test]
fn viewer_of_a_stack_sees_the_usage_of_only_its_tasks_and_of_no_host() {
    let view = viewer_of("billing", &cluster());
    assert_eq!(
        selected(&view, &request(|all| all.service = "shop_web".into())),
        "NotFound"
    );
    assert_eq!(selected(&view, &request(|all| all.stack = "shop".into())), "");
    assert_eq!(selected(&view, &request(|all| all.hosts_only = true)), "");
    let response = respond(&view, &request(|_| {}), &greedy_report(1));
    let services: Vec<_> = response.tasks.iter().map(|task| &*task.service_name).collect();
    assert_eq!(services, ["billing_db"]);
    assert!(
        response.nodes.is_empty() && response.volumes.is_empty(),
        "{response:?}"
    );
}

#[test]
fn worker_cannot_report_usage_for_the_tasks_or_volumes_of_another_node() {
    let request = request(|all| (all.nodes, all.history) = (vec!["first".into()], true));
    let response = respond(&cluster(), &request, &greedy_report(u64::MAX));
    let clamped = Usage {
        throttled_percent: 100,
        ..usage(NOW_MS, MAX_AMOUNT)
    };
    let tasks = response.tasks.iter();
    let tasks: Vec<_> = tasks
        .map(|task| (&*task.service_name, task.limit_memory_bytes, task.usage))
        .collect();
    assert_eq!(
        tasks,
        [("shop_web", 64, Some(clamped)), ("billing_db", 0, Some(clamped))]
    );
    let volumes = response.volumes.iter();
    let volumes: Vec<_> = volumes
        .map(|volume| (volume.volume_id[0], volume.used_bytes))
        .collect();
    assert_eq!(volumes, [(30, MAX_AMOUNT)]);
    assert_eq!(response.nodes[0].node_name, "first");
    let at = 1_000 * HISTORY_INTERVAL_MS;
    assert_eq!(response.history, [Usage { at, ..clamped }]);
}

#[test]
fn usage_history_is_the_sum_over_the_workers_with_selected_tasks() {
    let response = respond(&cluster(), &request(|all| all.history = true), &greedy_report(7));
    let expected = Usage {
        throttled_percent: 7,
        ..usage(1_000 * HISTORY_INTERVAL_MS, 14)
    };
    assert_eq!(response.history, [expected]);
}
