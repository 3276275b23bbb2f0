//! Backup jobs: when their tasks run, where, and what follows from their results. See
//! `docs/decisions/0100-a-backup-job-is-a-service.md`.
//!
//! A schedule, a user or a volume's `restore` field queues a task without a node. `plan` gives it a node once its repository is
//! free, stops it if it hangs, and records its end. The orchestrator and the scheduler leave these tasks alone, so none of them
//! creates or binds a volume. All progress is in the replicated state, so a new leader interrupts nothing.

pub(crate) mod controller;
mod placement;
mod plan;
pub(crate) mod report;
pub(crate) mod restore;
pub(crate) mod status;
#[cfg(test)]
mod tests;

use bulkhead_proto::Digest;
use bulkhead_proto::backup::job_name;
use bulkhead_proto::wire::precondition::Precondition as Condition;
use bulkhead_proto::wire::{
    BackupJob, BackupKind, BackupOperation, BackupRun, BackupStatus, DesiredState, Precondition, Service,
    ServiceSpec, Task, Volume,
};
use bulkhead_raft::state::{State, StateObject as _, current_spec};

use crate::controllers::orchestrator::task;
use crate::plan::AtomicChangeSet;
use crate::queries::slot_key;
use crate::recovery::lost_nodes;

const MINUTE_MS: i64 = 60_000;
const HOUR_MS: i64 = 60 * MINUTE_MS;
/// The eviction reason of a task whose end counts as neither a success nor a failure.
const CANCELED: &str = "it was canceled";

/// A backup or pruning job in one state of the cluster.
#[derive(Clone, Copy)]
pub(crate) struct Job<'a> {
    /// The unfiltered state.
    state: &'a State,
    pub(crate) service: &'a Service,
    pub(crate) spec: &'a ServiceSpec,
    pub(crate) settings: &'a BackupJob,
}

impl<'a> Job<'a> {
    /// Returns `None` if `service` is not a backup job, or is being removed.
    pub(crate) fn of(state: &'a State, service: &'a Service) -> Option<Self> {
        let spec = current_spec(service).filter(|_| !service.removing)?;
        Some(Self {
            state: state.unrestricted(),
            service,
            spec,
            settings: spec.backup.as_ref()?,
        })
    }

    /// Returns the jobs that `state` shows.
    pub(crate) fn all(state: &'a State) -> impl Iterator<Item = Job<'a>> {
        state
            .services()
            .filter_map(move |service| Job::of(state, service))
    }

    /// Returns the job of `stack` that backs up `volume`, which is empty for the cluster.
    fn backing_up(state: &'a State, stack: &str, volume: &str) -> Option<Self> {
        let service = state.named::<Service>(&job_name(stack, volume, BackupKind::Volume))?;
        Self::of(state, service).filter(|job| {
            job.spec.stack == stack
                && job.settings.volume == volume
                && job.settings.kind() != BackupKind::Prune
        })
    }

    pub(crate) fn volume(self) -> Option<&'a Volume> {
        self.state
            .named::<Volume>(&self.settings.volume)
            .filter(|volume| !volume.removing)
    }

    /// Returns the job's tasks, oldest first.
    pub(crate) fn tasks(self) -> Vec<&'a Task> {
        let mut tasks = Vec::from_iter(self.state.users_of::<Task>(self.service));
        tasks.sort_by_key(|task| task.attempt);
        tasks
    }

    /// Returns the tasks with `operation` whose end has not been recorded.
    pub(crate) fn open_tasks(self, operation: BackupOperation) -> Vec<&'a Task> {
        let mut tasks = self.tasks();
        tasks.retain(|task| is_open(task) && task.backup_operation() == Some(operation));
        tasks
    }

    /// Returns the status of the job whose snapshots this one prunes, once it has created one.
    fn pruned_backups(self) -> Option<BackupStatus> {
        let source = status::current(Self::backing_up(
            self.state,
            &self.spec.stack,
            &self.settings.volume,
        )?);
        let is_pruned =
            self.settings.kind() == BackupKind::Prune && source.repository == self.settings.repository;
        (is_pruned && source.succeeded_at != 0).then_some(source)
    }

    /// Returns why the job has nothing to back up or to prune. Its schedule does not apply meanwhile.
    pub(crate) fn idle_reason(self) -> Option<&'static str> {
        if lost_nodes::is_drill(self.state) {
            return Some("this cluster was restored for a drill, and writes to no repository");
        }
        if self.settings.kind() == BackupKind::Prune && self.pruned_backups().is_none() {
            return Some("no backup to its repository has succeeded yet");
        }
        match self.volume() {
            _ if self.settings.volume.is_empty() => None,
            Some(volume) if restore::holds(volume) => Some("its volume has an unfinished restore"),
            Some(volume) if volume.has_data => None,
            Some(_) | None => Some("its volume has no data yet"),
        }
    }

    /// Plans a task that waits for its turn, and returns its id too. Returns `None` while the job has no address.
    pub(crate) fn queue(
        self,
        operation: BackupOperation,
        snapshot: &str,
        now_ms: i64,
    ) -> Option<(Vec<u8>, AtomicChangeSet)> {
        let latest = self.tasks().last().map_or(0, |task| task.attempt);
        let attempt = latest.max(self.service.attempt_floor).saturating_add(1);
        // A restored cluster repeats attempts, and a worker would answer a known id with the earlier result.
        let epoch = self.state.cluster()?.epoch;
        let digest = Digest::of(
            &[
                &self.service.id[..],
                &epoch.to_be_bytes()[..],
                &attempt.to_be_bytes()[..],
            ]
            .concat(),
        );
        let id = slot_key(self.state, &self.service.id, 1)?
            .task_id(*digest.as_bytes().first_chunk()?)
            .to_wire();
        let run = BackupRun {
            operation: operation.into(),
            snapshot: snapshot.to_owned(),
            recovered_at: lost_nodes::latest_recovery(self.state).map_or(0, |recovery| recovery.at),
            ..Default::default()
        };
        let queued = Task {
            id: id.clone(),
            backup: Some(Box::new(run)),
            ..task::new(
                self.state,
                &self.service.id,
                (1, attempt),
                self.service.versions.last()?.number,
                now_ms,
            )
        };
        let mut step = AtomicChangeSet::default();
        step.unless_changed(self.service);
        step.preconditions.push(Precondition {
            precondition: Some(Condition::Absent(queued.reference())),
        });
        step.create(queued);
        Some((id, step))
    }

    /// Plans to stop the tasks with `operation`, and to ignore their results.
    pub(crate) fn cancel(self, operation: BackupOperation, now_ms: i64) -> AtomicChangeSet {
        let mut step = AtomicChangeSet::default();
        for task in self
            .open_tasks(operation)
            .into_iter()
            .filter(|task| task.eviction_reason != CANCELED)
        {
            step.append(stop(task, CANCELED, now_ms));
        }
        step
    }
}

/// Returns the job from whose repository `volume` is restored. It never belongs to a stack that only borrows the volume from another.
pub(crate) fn job_of<'a>(state: &'a State, volume: &Volume) -> Option<&'a Service> {
    let state = state.unrestricted();
    let own = [volume.stack.as_str(), ""]
        .into_iter()
        .find_map(|stack| Job::backing_up(state, stack, &volume.name));
    if own.is_some() || !volume.stack.is_empty() {
        return own.map(|job| job.service);
    }
    Job::all(state)
        .filter(|job| job.settings.kind() == BackupKind::Volume && job.settings.volume == volume.name)
        .map(|job| job.service)
        .min_by_key(|service| service.meta.as_ref().map(|meta| meta.created_index))
}

/// Returns whether `task` belongs to a backup job, and its end has not been recorded.
fn is_open(task: &Task) -> bool {
    task.backup.as_ref().is_some_and(|run| !run.is_recorded)
}

fn stop(running: &Task, reason: &str, now_ms: i64) -> AtomicChangeSet {
    let mut stopped =
        task::with_desired_state(running, running.desired().max(DesiredState::Shutdown), now_ms);
    reason.clone_into(&mut stopped.eviction_reason);
    AtomicChangeSet::replacing(running, stopped)
}
