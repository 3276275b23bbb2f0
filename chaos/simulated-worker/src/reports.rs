//! A simulated worker's responses to queries. They have the shape and size of real reports, but measure nothing: each
//! number is derived from the task's id and the time.

use bulkhead_platform::metrics::Scrape;
use bulkhead_proto::limits::MAX_USAGE_HISTORY_POINTS;
use bulkhead_proto::usage::{HISTORY_INTERVAL_MS, history_time};
use bulkhead_proto::wire::node_query::Query;
use bulkhead_proto::wire::node_report::Report;
use bulkhead_proto::wire::{
    DaemonLog, FaultReport, GetDaemonLogsResponse, NodeUsage, RouteReadiness, SiteReport, TaskUsage,
    UptimeReport, Usage, UsageQuery, UsageReport,
};

use super::RESOURCES;
use super::tasks::SIMULATED_MESSAGE;

/// The number of tasks whose load a simulated host reports as its own.
const TASKS_PER_HOST: u64 = 30;
/// The size of a simulated host's disk, a tenth of which is used.
const DISK_BYTES: u64 = 100 << 30;

/// Returns the report of the simulated worker `name`. `now_ms` is the Unix time in milliseconds.
pub(crate) fn respond(query: &Query, name: &str, now_ms: i64) -> Report {
    match query {
        Query::Usage(query) => Report::Usage(usage_report(query, name, now_ms)),
        Query::Sites(query) => Report::Sites(SiteReport {
            open_ports: query.ports.clone(),
            readiness: RouteReadiness::Served.into(),
            ..Default::default()
        }),
        Query::Uptime(query) => Report::Uptime(UptimeReport {
            task_ids: query.runs.iter().map(|run| run.task_id.clone()).collect(),
        }),
        Query::Fault(_) => Report::Fault(FaultReport::default()),
        Query::Metrics(_) => {
            let mut scrape = Scrape::default();
            scrape.gauge(
                "bulkhead_worker_simulated",
                "The worker is simulated and runs no tasks",
                true,
            );
            Report::Metrics(scrape.encode())
        }
        Query::DaemonLogs(_) => Report::DaemonLogs(GetDaemonLogsResponse {
            logs: vec![DaemonLog {
                daemon: "worker".into(),
                text: format!("{SIMULATED_MESSAGE}\n"),
            }],
            ..Default::default()
        }),
    }
}

fn usage_report(query: &UsageQuery, name: &str, now_ms: i64) -> UsageReport {
    let task = |id: &Vec<u8>| TaskUsage {
        task_id: id.clone(),
        usage: Some(usage(id, 1, now_ms)),
        ..TaskUsage::default()
    };
    let tasks = match query.task_ids.len() {
        0 => TASKS_PER_HOST,
        count => count as u64,
    };
    let times = std::iter::successors(Some(history_time(now_ms)), |at| Some(at - HISTORY_INTERVAL_MS));
    let points = if query.history {
        MAX_USAGE_HISTORY_POINTS
    } else {
        0
    };
    let mut history: Vec<_> = times
        .take(points)
        .map(|at| usage(name.as_bytes(), tasks, at))
        .collect();
    history.reverse();
    UsageReport {
        node: Some(NodeUsage {
            usage: Some(usage(name.as_bytes(), TASKS_PER_HOST, now_ms)),
            capacity_cpu_millis: RESOURCES.0,
            capacity_memory_bytes: RESOURCES.1,
            disk_used_bytes: DISK_BYTES / 10,
            disk_capacity_bytes: DISK_BYTES,
            ..NodeUsage::default()
        }),
        tasks: query.task_ids.iter().map(task).collect(),
        history,
        ..UsageReport::default()
    }
}

/// Returns the usage of `tasks` tasks. It follows a triangle wave whose phase depends on `seed`.
fn usage(seed: &[u8], tasks: u64, at: i64) -> Usage {
    let phase: u64 = seed.iter().map(|byte| u64::from(*byte)).sum();
    let level = ((phase + (at / HISTORY_INTERVAL_MS).unsigned_abs()) % 40).abs_diff(20);
    Usage {
        at,
        cpu_millis: tasks * (5 + level),
        memory_bytes: tasks * ((12 << 20) + (level << 18)),
        pids: tasks,
        throttled_percent: 0,
    }
}
