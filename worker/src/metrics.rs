//! The worker's metrics. They are computed from its state and its latest samples when they are scraped.

use crate::agent::{InventoryTask, TaskInventory};
use crate::usage::UsageStore;
use bulkhead_launcher_protocol::message::ResourceCounters;
use bulkhead_platform::metrics::Scrape;
use bulkhead_proto::describe;
use bulkhead_proto::wire::{TaskState, TaskStatus};
use std::collections::BTreeMap;
use std::time::Duration;

/// The states that a task can have on its worker.
const TASK_STATES: [TaskState; 9] = [
    TaskState::Assigned,
    TaskState::Preparing,
    TaskState::Ready,
    TaskState::Starting,
    TaskState::Running,
    TaskState::Complete,
    TaskState::Shutdown,
    TaskState::Failed,
    TaskState::Rejected,
];

/// The state of the worker daemon at the time of a scrape.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct DaemonHealth {
    pub(crate) has_session: bool,
    /// The end of the validity of the node's certificate, in milliseconds since the Unix epoch.
    pub(crate) certificate_expiry_ms: i64,
    /// Whether the proxy has responded, or `None` if it does not run and the node needs none.
    pub(crate) is_proxy_up: Option<bool>,
    pub(crate) hung_proxies: u64,
}

/// Adds the worker's metrics to a scrape.
pub(crate) fn collect(
    scrape: &mut Scrape,
    health: DaemonHealth,
    inventory: &TaskInventory,
    usage: &UsageStore,
) {
    scrape.gauge(
        "bulkhead_worker_session_connected",
        "Whether the worker has a session with a manager",
        health.has_session,
    );
    scrape.gauge(
        "bulkhead_worker_certificate_expiry_timestamp_seconds",
        "The time at which the node's certificate expires",
        health.certificate_expiry_ms / 1_000,
    );
    scrape.gauge(
        "bulkhead_worker_proxy_up",
        "Whether the proxy responds. It is absent if the node needs no proxy",
        health.is_proxy_up,
    );
    scrape.counter(
        "bulkhead_worker_hung_proxies_total",
        "Proxies that the worker has replaced because they did not respond",
        health.hung_proxies,
    );
    collect_host(scrape, usage);
    collect_inventory(scrape, inventory);
    collect_running_tasks(scrape, inventory, usage);
    collect_volumes(scrape, inventory, usage);
}

fn collect_host(scrape: &mut Scrape, usage: &UsageStore) {
    let host = usage.host;
    scrape.counter(
        "bulkhead_node_cpu_seconds_total",
        "CPU time that all processes of the host have used",
        host.map(|host| Duration::from_micros(host.counters.cpu_micros)),
    );
    scrape.gauge(
        "bulkhead_node_cpus",
        "Number of CPUs of the host",
        host.map(|host| host.cpus),
    );
    scrape.gauge(
        "bulkhead_node_memory_used_bytes",
        "Memory of the host that the kernel cannot reclaim",
        host.map(|host| host.counters.memory_bytes),
    );
    scrape.gauge(
        "bulkhead_node_memory_capacity_bytes",
        "Total memory of the host",
        host.map(|host| host.memory_capacity_bytes),
    );
    scrape.gauge(
        "bulkhead_node_disk_used_bytes",
        "Used space of the file system that holds the worker's data directory",
        host.map(|host| host.disk_used_bytes),
    );
    scrape.gauge(
        "bulkhead_node_disk_capacity_bytes",
        "Used and available space of the file system that holds the worker's data directory",
        host.map(|host| host.disk_capacity_bytes),
    );
}

fn collect_inventory(scrape: &mut Scrape, inventory: &TaskInventory) {
    let count = |state: TaskState| {
        let status = TaskStatus {
            state: state.into(),
            ..TaskStatus::default()
        };
        let tasks = inventory.tasks.values().filter(|task| task.state == state);
        ([describe::task_state(Some(&status))], tasks.count())
    };
    scrape.gauges(
        "bulkhead_worker_tasks",
        "Tasks that are assigned to the node, including terminated ones that are still in the task history",
        ["state"],
        TASK_STATES.map(count),
    );
    let mut tasks: Vec<&InventoryTask> = inventory.tasks.values().collect();
    tasks.sort_by_key(|task| task.fence);
    let restarts = tasks
        .iter()
        .map(|task| ([task.service.clone(), task.slot.to_string()], task.restarts));
    scrape.counters(
        "bulkhead_task_restarts_total",
        "Restarts of a replica since its service was last updated, as of the replica's newest task on the node",
        ["service", "slot"],
        restarts.collect::<BTreeMap<_, _>>(),
    );
    scrape.counters(
        "bulkhead_service_oom_kills_total",
        "Tasks of a service that ran out of memory on the node",
        ["service"],
        inventory
            .oom_kills
            .iter()
            .map(|(service, count)| ([service], *count)),
    );
}

fn collect_running_tasks(scrape: &mut Scrape, inventory: &TaskInventory, usage: &UsageStore) {
    const LABELS: [&str; 3] = ["service", "slot", "task"];
    let running = inventory.tasks.iter().filter_map(|(id, task)| {
        let labels = [task.service.clone(), task.slot.to_string(), id.to_string()];
        Some((labels, task, usage.counters(*id)?))
    });
    let running: Vec<_> = running.collect();
    let samples = |value: fn(&InventoryTask, &ResourceCounters) -> Option<f64>| {
        let all = running.iter();
        all.map(move |(labels, task, counters)| (labels.each_ref(), value(task, counters)))
    };
    scrape.counters(
        "bulkhead_task_cpu_seconds_total",
        "CPU time that a task has used",
        LABELS,
        samples(|_, counters| Some(counters.cpu_micros as f64 / 1e6)),
    );
    scrape.gauges(
        "bulkhead_task_cpu_limit_cores",
        "CPU limit of a task, if it has one",
        LABELS,
        samples(|task, _| unless_zero(task.limit.cpu_millis).map(|millis| millis / 1e3)),
    );
    scrape.counters(
        "bulkhead_task_cpu_periods_total",
        "Scheduler periods in which a task with a CPU limit was runnable",
        LABELS,
        samples(|task, counters| (task.limit.cpu_millis > 0).then_some(counters.cpu_periods as f64)),
    );
    scrape.counters(
        "bulkhead_task_cpu_throttled_periods_total",
        "Scheduler periods in which a task reached its CPU limit",
        LABELS,
        samples(|task, counters| (task.limit.cpu_millis > 0).then_some(counters.throttled_periods as f64)),
    );
    scrape.gauges(
        "bulkhead_task_memory_bytes",
        "Memory that a task uses, without inactive page cache",
        LABELS,
        samples(|_, counters| Some(counters.memory_bytes as f64)),
    );
    scrape.gauges(
        "bulkhead_task_memory_limit_bytes",
        "Memory limit of a task, if it has one",
        LABELS,
        samples(|task, _| unless_zero(task.limit.memory_bytes)),
    );
    scrape.counters(
        "bulkhead_task_oom_kills_total",
        "Processes that the kernel has killed in a task that still runs",
        LABELS,
        samples(|_, counters| Some(counters.oom_kills as f64)),
    );
    scrape.gauges(
        "bulkhead_task_pids",
        "Processes and threads of a task",
        LABELS,
        samples(|_, counters| unless_zero(counters.pids)),
    );
    scrape.gauges(
        "bulkhead_task_pids_limit",
        "Maximum number of processes and threads of a task, if it has such a limit",
        LABELS,
        samples(|task, _| unless_zero(task.limit.pids.into())),
    );
}

fn collect_volumes(scrape: &mut Scrape, inventory: &TaskInventory, usage: &UsageStore) {
    let names: BTreeMap<_, _> = inventory.volumes().collect();
    let volumes = || {
        names
            .iter()
            .filter_map(|(id, name)| Some(([*name], usage.volumes.get(id)?)))
    };
    scrape.gauges(
        "bulkhead_volume_used_bytes",
        "Disk space of a named volume that a running task uses",
        ["volume"],
        volumes().map(|(labels, space)| (labels, space.used_bytes)),
    );
    scrape.gauges(
        "bulkhead_volume_size_bytes",
        "Used and available space of a volume with a size limit",
        ["volume"],
        volumes().map(|(labels, space)| (labels, unless_zero(space.size_bytes))),
    );
}

fn unless_zero(value: u64) -> Option<f64> {
    (value > 0).then_some(value as f64)
}

#[cfg(test)]
mod tests {
    use super::*;
    use bulkhead_proto::TaskId;

    fn scrape(inventory: &TaskInventory) -> Scrape {
        let mut scrape = Scrape::default();
        collect(
            &mut scrape,
            DaemonHealth::default(),
            inventory,
            &UsageStore::default(),
        );
        scrape
    }

    #[test]
    fn restarts_of_a_replica_are_those_of_its_newest_task() {
        let task = |id: u8, fence, restarts| {
            let task = InventoryTask {
                service: "web".into(),
                slot: 1,
                fence,
                restarts,
                ..InventoryTask::default()
            };
            (TaskId::from_bytes([id; 16]), task)
        };
        let inventory = TaskInventory {
            tasks: [task(1, 8, 5), task(2, 9, 2), task(3, 7, 4)].into(),
            ..TaskInventory::default()
        };
        let text = scrape(&inventory).encode();
        assert!(
            text.contains("bulkhead_task_restarts_total{service=\"web\",slot=\"1\"} 2"),
            "{text}"
        );
    }

    #[test]
    fn reference_page_lists_the_worker_metrics() {
        let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/metrics.md");
        let checked = scrape(&TaskInventory::default()).check_reference(page, "worker");
        checked.expect("the page is up to date");
    }
}
