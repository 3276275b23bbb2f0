//! The samples of this node's tasks, volumes and host, and the reports that are built from them. It does no I/O.

use super::host::HostMeasurement;
use super::series::{SampleTime, UsageSeries};
use bulkhead_launcher_protocol::message::{ResourceCounters, TaskMeasurement, VolumeSpace};
use bulkhead_proto::usage::UsageHistorySum;
use bulkhead_proto::wire::{NodeUsage, TaskUsage, UsageQuery, UsageReport, VolumeUsage};
use bulkhead_proto::{TaskId, VolumeId};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of terminated tasks whose history is kept. A full history takes 10 KiB.
const MAX_TERMINATED_TASKS: usize = 500;

/// The latest samples and the histories.
#[derive(Debug, Default)]
pub(crate) struct UsageStore {
    /// The latest measurement of the host.
    pub(crate) host: Option<HostMeasurement>,
    /// The latest measurements of the volumes that running tasks use.
    pub(crate) volumes: BTreeMap<VolumeId, VolumeSpace>,
    host_series: UsageSeries,
    tasks: BTreeMap<TaskId, TaskSeries>,
    /// The running tasks that could not be measured, with the reasons.
    errors: BTreeMap<TaskId, String>,
}

#[derive(Debug, Default)]
struct TaskSeries {
    /// The start time of the task's current run, or `None` if the task is not running.
    started_at_ms: Option<u64>,
    series: UsageSeries,
}

impl UsageStore {
    pub(super) fn record_host(&mut self, host: HostMeasurement, time: SampleTime) {
        self.host_series.record(host.counters, time);
        self.host = Some(host);
    }

    /// Records the measurements of all running tasks. Any other task has terminated.
    pub(super) fn record_tasks(&mut self, measurements: Vec<TaskMeasurement>, time: SampleTime) {
        self.errors.clear();
        let mut running = BTreeSet::new();
        for measurement in measurements {
            let Ok(id) = measurement.task.as_str().parse::<TaskId>() else {
                continue;
            };
            let counters = match measurement.counters {
                Ok(counters) => counters,
                Err(reason) => {
                    self.errors.insert(id, reason);
                    continue;
                }
            };
            let task = self.tasks.entry(id).or_default();
            if task.started_at_ms.replace(measurement.started_at_ms) != Some(measurement.started_at_ms) {
                let age_ms = time
                    .now_ms
                    .unsigned_abs()
                    .saturating_sub(measurement.started_at_ms);
                task.series.restart(
                    counters
                        .monotonic_micros
                        .saturating_sub(age_ms.saturating_mul(1_000)),
                );
            }
            task.series.record(counters, time);
            running.insert(id);
        }
        self.prune(&running, time);
    }

    /// Marks all tasks that are not `running` as terminated, and removes the oldest of them.
    fn prune(&mut self, running: &BTreeSet<TaskId>, time: SampleTime) {
        let mut terminated = Vec::new();
        for (id, task) in self.tasks.iter_mut().filter(|(id, _)| !running.contains(id)) {
            task.started_at_ms = None;
            if let Some(at) = time.history_point {
                task.series.expire(at);
            }
            terminated.push((task.series.history.back().map(|point| point.at), *id));
        }
        terminated.sort_unstable();
        for (rank, (last_point, id)) in terminated.into_iter().rev().enumerate() {
            if last_point.is_none() || rank >= MAX_TERMINATED_TASKS {
                self.tasks.remove(&id);
            }
        }
    }

    /// Returns the latest counters of a running task.
    pub(crate) fn counters(&self, task: TaskId) -> Option<ResourceCounters> {
        self.running(task).map(|series| series.counters)
    }

    fn running(&self, task: TaskId) -> Option<&UsageSeries> {
        let task = self.tasks.get(&task)?;
        task.started_at_ms.map(|_| &task.series)
    }

    /// Returns the report for a query. It has all volumes, because the manager knows which belong to the tasks.
    pub(crate) fn report(&self, query: &UsageQuery) -> UsageReport {
        let ids = query
            .task_ids
            .iter()
            .filter_map(|id| TaskId::try_from(&id[..]).ok());
        let ids: BTreeSet<TaskId> = ids.collect();
        let task = |id: &TaskId| {
            self.running(*id).map(|series| TaskUsage {
                task_id: id.to_wire(),
                usage: Some(series.latest),
                oom_kills: series.counters.oom_kills,
                ..TaskUsage::default()
            })
        };
        let volume = |(id, space): (&VolumeId, &VolumeSpace)| VolumeUsage {
            volume_id: id.to_wire(),
            used_bytes: space.used_bytes,
            size_bytes: space.size_bytes,
        };
        let mut history = UsageHistorySum::default();
        if query.history {
            let tasks = ids.iter().filter_map(|id| Some(&self.tasks.get(id)?.series));
            let selected = tasks.chain(query.task_ids.is_empty().then_some(&self.host_series));
            selected
                .flat_map(|series| &series.history)
                .for_each(|point| history.add(point));
        }
        let error = ids.iter().find_map(|id| self.errors.get(id));
        UsageReport {
            node: self.host.map(|host| NodeUsage {
                usage: Some(self.host_series.latest),
                capacity_cpu_millis: host.cpus * 1_000,
                capacity_memory_bytes: host.memory_capacity_bytes,
                disk_used_bytes: host.disk_used_bytes,
                disk_capacity_bytes: host.disk_capacity_bytes,
                ..NodeUsage::default()
            }),
            tasks: ids.iter().filter_map(task).collect(),
            volumes: self.volumes.iter().map(volume).collect(),
            history: history.into_points(),
            task_error: error.map_or_else(String::new, |reason| format!("cannot measure tasks: {reason}")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bulkhead_launcher_client::launcher_task_id;
    use bulkhead_proto::usage::{HISTORY_INTERVAL_MS, HISTORY_LENGTH_MS};

    fn id(number: usize) -> TaskId {
        TaskId::from_bytes((number as u128).to_be_bytes())
    }

    /// Records a point of the history. Each task is `(number, started_at_ms, cpu_ms)`.
    fn record(store: &mut UsageStore, now_ms: i64, tasks: &[(usize, u64, u64)]) {
        let measurement = |&(number, started_at_ms, cpu_ms): &(usize, u64, u64)| TaskMeasurement {
            task: launcher_task_id(id(number)),
            started_at_ms,
            counters: Ok(ResourceCounters {
                monotonic_micros: now_ms.unsigned_abs() * 1_000,
                cpu_micros: cpu_ms * 1_000,
                ..ResourceCounters::default()
            }),
        };
        let history_point = Some(now_ms);
        store.record_tasks(
            tasks.iter().map(measurement).collect(),
            SampleTime {
                now_ms,
                history_point,
            },
        );
    }

    fn report(store: &UsageStore, tasks: &[usize]) -> UsageReport {
        store.report(&UsageQuery {
            task_ids: tasks.iter().map(|number| id(*number).to_wire()).collect(),
            history: true,
        })
    }

    #[test]
    fn usage_report_sums_the_history_of_running_restarted_and_terminated_tasks() {
        let mut store = UsageStore::default();
        record(
            &mut store,
            15_000,
            &[(1, 5_000, 5_000), (2, 0, 1_500), (3, 0, 15_000)],
        );
        record(&mut store, 30_000, &[(1, 26_000, 1_000), (3, 0, 30_000)]);
        let report = report(&store, &[1, 2, 2]);
        let history: Vec<_> = report
            .history
            .iter()
            .map(|point| (point.at, point.cpu_millis))
            .collect();
        assert_eq!(history, [(15_000, 600), (30_000, 250)]);
        let running: Vec<_> = report.tasks.iter().map(|task| task.task_id.clone()).collect();
        assert_eq!(running, [id(1).to_wire()]);
    }

    #[test]
    fn histories_of_terminated_tasks_are_limited_in_number_and_expire() {
        let mut store = UsageStore::default();
        let first: Vec<_> = (0..MAX_TERMINATED_TASKS).map(|number| (number, 0, 0)).collect();
        record(&mut store, HISTORY_INTERVAL_MS, &first);
        record(&mut store, 2 * HISTORY_INTERVAL_MS, &[(9_000, 0, 0)]);
        record(&mut store, 3 * HISTORY_INTERVAL_MS, &[]);
        assert_eq!(store.tasks.len(), MAX_TERMINATED_TASKS);
        assert_eq!(report(&store, &[9_000]).history.len(), 1);
        record(&mut store, 2 * HISTORY_INTERVAL_MS + HISTORY_LENGTH_MS, &[]);
        assert!(store.tasks.is_empty());
    }

    #[test]
    fn task_without_cgroups_is_reported_with_the_reason_instead_of_as_idle() {
        let mut store = UsageStore::default();
        let measurement = TaskMeasurement {
            task: launcher_task_id(id(1)),
            started_at_ms: 0,
            counters: Err("no memory controller".into()),
        };
        let (now_ms, history_point) = (1, None);
        store.record_tasks(
            vec![measurement],
            SampleTime {
                now_ms,
                history_point,
            },
        );
        let unmeasured = report(&store, &[1]);
        assert!(unmeasured.tasks.is_empty() && unmeasured.task_error.contains("no memory controller"));
        assert_eq!(report(&store, &[2]).task_error, "");
    }
}
