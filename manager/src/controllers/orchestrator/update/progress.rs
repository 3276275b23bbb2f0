//! The phase of each slot in a rolling update.
//!
//! The leader keeps the phases between passes, so a pass reads only the slots that have changed. They are derived
//! from the state and the workers' confirmations, and are rebuilt whenever the service changes.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use bulkhead_proto::TaskId;
use bulkhead_proto::object::rollback_target;
use bulkhead_proto::wire::{DesiredState, Service, ServiceSpec, Task, TaskState};
use bulkhead_raft::state::State;

use super::super::restart::{self, RestartDecision};
use super::super::{revision, task};
use super::{MonitorStatus, UpdatePace, describe, has_failed, monitors_responses, must_stay_up};

/// The phase of a slot (replica position) in its service's rolling update.
#[derive(Debug, PartialEq)]
pub(super) enum SlotPhase {
    /// The slot is outdated, and nothing runs in it. Such slots are replaced first.
    Stopped,
    /// The slot is outdated, and its task has not finished starting or replacing an earlier one. Such slots are replaced next.
    Moving,
    /// The slot's only task runs with an outdated spec.
    Queued,
    /// The slot waits for a task to stop or to start.
    Replacing,
    /// The new task runs, and has not proved its version yet.
    Monitored { ready_at: i64, proved_at: i64 },
    /// The new task is ready or has proved its version, once its worker confirms that it has stayed up `until` that time.
    Unconfirmed { task: TaskId, until: i64 },
    /// The new task has proved its version. The update delay ends at `next_at`.
    Proved { next_at: i64 },
    /// A task of the latest spec has failed. The update delay ends at `next_at`.
    Failed { reason: String, next_at: i64 },
    /// The new task has ended, and is not restarted. The update delay ends at `next_at`.
    Done { next_at: i64 },
}

/// Returns the versions whose tasks the service's update must prove: the latest one, and the failed attempts that it retries.
/// A rollback must prove only its own tasks.
pub(super) fn attempted_versions(service: &Service) -> RangeInclusive<u64> {
    let latest = service.versions.last().map_or(0, |version| version.number);
    let status = service.update.as_ref();
    if status.is_some_and(|status| status.is_rollback || status.is_requested_rollback) {
        return latest..=latest;
    }
    rollback_target(service).map_or(0, |replaced| replaced.number + 1)..=latest
}

/// The phases of a service's slots.
#[derive(Debug)]
pub(crate) struct UpdateProgress {
    latest_version: u64,
    started_at: i64,
    /// The spec versions that have the same task template as the latest one.
    up_to_date: BTreeSet<u64>,
    /// See [`attempted_versions`].
    attempted: RangeInclusive<u64>,
    /// If the update monitors responses: the version that it replaces, and when it began.
    origin: Option<(u64, i64)>,
    /// The time from which failures count. A new service may have restarted before it became ready, such as to wait for its database.
    failures_since: i64,
    must_stay_up: bool,
    queued: BTreeSet<u32>,
    proved: BTreeSet<u32>,
    /// The slots that are not queued, and that affect the update or may have a deadline.
    open: BTreeMap<u32, SlotPhase>,
}

impl UpdateProgress {
    /// Creates the progress of a service whose slots have not been observed yet.
    pub(crate) fn new(state: &State, service: &Service) -> Self {
        let replaced = rollback_target(service).filter(|_| monitors_responses(service));
        let latest_version = service.versions.last().map_or(0, |version| version.number);
        let first_start = service
            .update
            .as_ref()
            .filter(|update| latest_version == 1 && update.monitored_until != 0);
        Self {
            latest_version,
            started_at: service.update.as_ref().map_or(0, |update| update.since),
            up_to_date: revision::up_to_date_versions(service),
            attempted: attempted_versions(service),
            origin: replaced
                .zip(service.update.as_ref())
                .map(|(version, update)| (version.number, update.since)),
            failures_since: first_start.map_or(i64::MIN, |update| update.since),
            must_stay_up: must_stay_up(state, service),
            queued: BTreeSet::new(),
            proved: BTreeSet::new(),
            open: BTreeMap::new(),
        }
    }

    /// Records the phase of a slot with these tasks, which are ordered oldest first.
    pub(crate) fn observe(
        &mut self,
        slot: u32,
        tasks: &[&Task],
        spec: &ServiceSpec,
        pace: &UpdatePace,
        monitor: MonitorStatus<'_>,
    ) {
        self.queued.remove(&slot);
        self.open.remove(&slot);
        self.proved.remove(&slot);
        match self.phase_of(tasks, spec, pace, monitor) {
            SlotPhase::Proved { next_at } => {
                self.proved.insert(slot);
                if next_at > monitor.passed_until || has_predecessor(tasks) {
                    self.open.insert(slot, SlotPhase::Proved { next_at });
                }
            }
            SlotPhase::Queued => drop(self.queued.insert(slot)),
            SlotPhase::Done { next_at } if next_at <= monitor.passed_until => {}
            phase => drop(self.open.insert(slot, phase)),
        }
    }

    /// Returns the slots that a deadline can change.
    pub(crate) fn slots_with_deadlines(&self) -> impl Iterator<Item = u32> {
        self.open.keys().copied()
    }

    pub(super) fn open_slots(&self) -> impl Iterator<Item = (u32, &SlotPhase)> {
        self.open.iter().map(|(slot, phase)| (*slot, phase))
    }

    pub(super) fn proved_count(&self) -> usize {
        self.proved.len()
    }

    pub(super) fn queued_slots(&self) -> impl Iterator<Item = u32> {
        self.queued.iter().copied()
    }

    /// Returns for how long a task of a failed attempt had run when the update was retried. Its monitor period begins again
    /// then, because the same errors would otherwise pass the second time.
    fn uptime_before_retry_ms(&self, task: &Task) -> i64 {
        let retry = self
            .origin
            .filter(|(replaced, _)| (replaced + 1..self.latest_version).contains(&task.spec_version));
        retry.zip(task.meta.as_ref()).map_or(0, |((_, since), meta)| {
            since.saturating_sub(meta.updated_at).max(0)
        })
    }

    fn phase_of(
        &self,
        tasks: &[&Task],
        spec: &ServiceSpec,
        pace: &UpdatePace,
        monitor: MonitorStatus<'_>,
    ) -> SlotPhase {
        let Some(latest_task) = tasks.last() else {
            return SlotPhase::Replacing;
        };
        let is_failed = |task: &&&Task| {
            let counts = if task.spec_version == self.latest_version {
                written_at(task) >= self.failures_since
            } else {
                // A failure from before the retry is written again when the retry replaces its task.
                let successor = tasks.iter().find(|next| next.attempt > task.attempt);
                self.attempted.contains(&task.spec_version)
                    && written_at(task) > self.started_at
                    && successor.is_none_or(|next| next.spec_version != self.latest_version)
            };
            counts && has_failed(task, self.must_stay_up)
        };
        if let Some(failed) = tasks.iter().find(is_failed) {
            return SlotPhase::Failed {
                reason: format!("replica {} {}", failed.slot, describe(failed)),
                next_at: written_at(failed).saturating_add(pace.delay_ms),
            };
        }
        let is_latest = latest_task.spec_version == self.latest_version;
        let is_taking_over = is_latest && has_predecessor(tasks);
        let is_stopping = latest_task.desired() >= DesiredState::Shutdown;
        let is_running = !is_stopping && latest_task.state() == TaskState::Running;
        // After a rollback, tasks that were never replaced are up to date again.
        if is_running && self.up_to_date.contains(&latest_task.spec_version) {
            let since = written_at(latest_task).saturating_add(self.uptime_before_retry_ms(latest_task));
            let ready_at = since.saturating_add(pace.ready_after_ms);
            let proved_at = since.saturating_add(pace.proved_after_ms);
            let next_at = proved_at.saturating_add(pace.delay_ms);
            let due = [proved_at, ready_at]
                .into_iter()
                .find(|at| *at <= monitor.passed_until);
            // A rollback does not wait for the node of a task that it has kept.
            let due = due.filter(|at| pace.needs_confirmation && (is_latest || *at > self.started_at));
            return if let Some((task, until)) = due.and_then(|at| monitor.uptimes.missing(latest_task, at)) {
                SlotPhase::Unconfirmed { task, until }
            } else if proved_at > monitor.passed_until {
                SlotPhase::Monitored { ready_at, proved_at }
            } else if is_taking_over {
                SlotPhase::Replacing
            } else {
                SlotPhase::Proved { next_at }
            };
        }
        if is_latest {
            let is_final = !is_stopping
                && !is_taking_over
                && !latest_task.is_live()
                && restart::decide(latest_task, spec) == RestartDecision::Nothing;
            if is_final {
                SlotPhase::Done {
                    next_at: written_at(latest_task).saturating_add(pace.delay_ms),
                }
            } else {
                SlotPhase::Replacing
            }
        } else if task::is_over(latest_task) {
            SlotPhase::Stopped
        } else if is_stopping {
            SlotPhase::Replacing
        } else if is_running && !has_predecessor(tasks) {
            SlotPhase::Queued
        } else {
            SlotPhase::Moving
        }
    }
}

fn written_at(task: &Task) -> i64 {
    task.meta.as_ref().map_or(0, |meta| meta.updated_at)
}

/// Returns whether a task other than the slot's latest one may still be running.
fn has_predecessor(tasks: &[&Task]) -> bool {
    tasks.iter().rev().skip(1).any(|old| old.is_live())
}
