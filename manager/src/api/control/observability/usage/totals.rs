//! Merges the usage reports of workers into one response. It does no I/O.
//!
//! A report is hostile. Only the worker's own selected tasks and their volumes are taken from it, each at most once. Its
//! numbers are clamped, so that a client can sum all entries of a response without an overflow.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use bulkhead_proto::limits::MAX_USAGE_ENTRIES_PER_RESPONSE;
use bulkhead_proto::usage::{HISTORY_LENGTH_MS, UsageHistorySum, history_time};
use bulkhead_proto::wire::{
    GetUsageRequest, GetUsageResponse, NodeUsage, TaskUsage, Usage, UsageReport, Volume, VolumeUsage,
};
use bulkhead_raft::state::State;

use super::SelectedWorker;
use crate::auth::visibility::shows_all_stacks;
use crate::queries;
use crate::workers::ownership::truncate_message;

/// The highest value that a worker can report for any amount. As a size, this is 1 PiB.
pub(super) const MAX_AMOUNT: u64 = 1 << 50;
/// The age that a point of the history must have. A newer point would lack the workers that have not recorded it yet.
const HISTORY_DELAY_MS: i64 = 2_000;
/// Maximum number of nodes that a response lists as missing.
const MAX_MISSING_NODES: usize = 100;

/// The merged reports of the workers that have responded so far.
#[derive(Debug)]
pub(super) struct UsageTotals<'a> {
    state: &'a State,
    request: &'a GetUsageRequest,
    now_ms: i64,
    response: GetUsageResponse,
    history: UsageHistorySum,
}

impl<'a> UsageTotals<'a> {
    /// Creates empty totals. `state` is the caller's view.
    pub(super) fn new(state: &'a State, request: &'a GetUsageRequest, now_ms: i64) -> Self {
        Self {
            state,
            request,
            now_ms,
            response: GetUsageResponse::default(),
            history: UsageHistorySum::default(),
        }
    }

    /// Adds a worker's report, or the reason why it is unavailable.
    pub(super) fn add(&mut self, worker: &SelectedWorker<'_>, report: Result<UsageReport, String>) {
        let describe = |reason: &str| format!("node {}: {}", worker.node.name, truncate_message(reason));
        let report = match report {
            Ok(report) => report,
            Err(reason) => return self.response.missing.push(describe(&reason)),
        };
        if !report.task_error.is_empty() {
            self.response.missing.push(describe(&report.task_error));
        }
        if let Some(host) = report.node.filter(|_| shows_all_stacks(self.state)) {
            self.response.nodes.push(NodeUsage {
                node_id: worker.node.id.clone(),
                node_name: worker.node.name.clone(),
                usage: host.usage.map(|usage| self.clamp(usage)),
                capacity_cpu_millis: host.capacity_cpu_millis.min(MAX_AMOUNT),
                capacity_memory_bytes: host.capacity_memory_bytes.min(MAX_AMOUNT),
                disk_used_bytes: host.disk_used_bytes.min(MAX_AMOUNT),
                disk_capacity_bytes: host.disk_capacity_bytes.min(MAX_AMOUNT),
            });
        }
        self.add_tasks(worker, report.tasks);
        self.add_volumes(worker, report.volumes);
        if worker.has_history(self.request) {
            self.add_history(report.history);
        }
    }

    fn add_tasks(&mut self, worker: &SelectedWorker<'_>, samples: Vec<TaskUsage>) {
        let mut unreported = worker.tasks.clone();
        for sample in samples {
            let Some(task) = unreported
                .remove(&sample.task_id[..])
                .filter(|task| task.is_live())
            else {
                continue;
            };
            let limit = queries::spec_of(self.state, task).map(|spec| spec.effective_limit());
            let limit = limit.unwrap_or_default();
            let service = queries::newest_spec_of(self.state, task);
            self.response.tasks.push(TaskUsage {
                task_id: sample.task_id,
                usage: Some(self.clamp(sample.usage.unwrap_or_default())),
                oom_kills: sample.oom_kills.min(MAX_AMOUNT),
                service_name: service.map(|spec| spec.name.clone()).unwrap_or_default(),
                slot: task.slot,
                node_name: worker.node.name.clone(),
                limit_cpu_millis: limit.cpu_millis,
                limit_memory_bytes: limit.memory_bytes,
                limit_pids: limit.pids.into(),
            });
        }
    }

    fn add_volumes(&mut self, worker: &SelectedWorker<'_>, samples: Vec<VolumeUsage>) {
        let mut unreported: BTreeSet<&Vec<u8>> =
            worker.tasks.values().flat_map(|task| &task.volumes).collect();
        for sample in samples {
            let volume = unreported.take(&sample.volume_id);
            let volume = volume.and_then(|id| self.state.by_id::<Volume>(id));
            if let Some(volume) = volume.filter(|volume| volume.node_id == worker.node.id) {
                self.response.volumes.push(VolumeUsage {
                    volume_id: sample.volume_id,
                    used_bytes: sample.used_bytes.min(MAX_AMOUNT),
                    size_bytes: sample.size_bytes.min(volume.size_bytes),
                });
            }
        }
    }

    fn add_history(&mut self, points: Vec<Usage>) {
        let newest = self.now_ms - HISTORY_DELAY_MS;
        let is_valid =
            |at: i64| (newest - HISTORY_LENGTH_MS + 1..=newest).contains(&at) && at == history_time(at);
        let valid = points.into_iter().filter(|point| is_valid(point.at));
        let distinct: BTreeMap<i64, Usage> = valid.map(|point| (point.at, self.clamp(point))).collect();
        distinct.values().for_each(|point| self.history.add(point));
    }

    fn clamp(&self, usage: Usage) -> Usage {
        Usage {
            at: usage.at.min(self.now_ms).max(0),
            cpu_millis: usage.cpu_millis.min(MAX_AMOUNT),
            memory_bytes: usage.memory_bytes.min(MAX_AMOUNT),
            pids: usage.pids.min(MAX_AMOUNT),
            throttled_percent: usage.throttled_percent.min(100),
        }
    }

    /// Returns the response, in which the busiest tasks take precedence if not all of them fit.
    pub(super) fn into_response(self) -> GetUsageResponse {
        let mut response = self.response;
        response.index = self.state.index();
        response.history = self.history.into_points();
        let omitted = response
            .tasks
            .len()
            .saturating_sub(MAX_USAGE_ENTRIES_PER_RESPONSE);
        response.omitted = u32::try_from(omitted).unwrap_or(u32::MAX);
        if omitted > 0 {
            let load = |task: &TaskUsage| task.usage.map(|usage| (usage.cpu_millis, usage.memory_bytes));
            response.tasks.sort_by_key(|task| Reverse(load(task)));
        }
        response.tasks.truncate(MAX_USAGE_ENTRIES_PER_RESPONSE);
        response.nodes.truncate(MAX_USAGE_ENTRIES_PER_RESPONSE);
        response.volumes.truncate(MAX_USAGE_ENTRIES_PER_RESPONSE);
        response.missing.sort();
        if let more @ 1.. = response.missing.len().saturating_sub(MAX_MISSING_NODES) {
            response.missing.truncate(MAX_MISSING_NODES);
            response.missing.push(format!("{more} more nodes"));
        }
        response
    }
}
