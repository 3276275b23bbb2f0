//! Decides the next step of one job, as a pure function of the state and the time.

use bulkhead_proto::backup::Repository;
use bulkhead_proto::text::printable;
use bulkhead_proto::wire::{
    BackupKind, BackupOperation, BackupSnapshot, DesiredState, Node, Secret, Service, Task, TaskState,
    TaskStatus,
};
use bulkhead_proto::{Digest, limits};
use bulkhead_raft::state::current_spec;
use tonic::Status;

use super::{CANCELED, HOUR_MS, Job, MINUTE_MS, is_open, placement, restore, status, stop};
use crate::controllers::orchestrator::task::lost;
use crate::plan::AtomicChangeSet;
use crate::queries::node_name;
use crate::recovery::backup::record_backup;
use crate::volumes;

/// Time limit for finding a node, and for a signature that a worker waits for.
const PLACEMENT_TIMEOUT_MS: i64 = MINUTE_MS;
/// Time after which a task that does not stop no longer blocks its repository.
const STOP_TIMEOUT_MS: i64 = 5 * MINUTE_MS;
/// Time for which a client can read the result of any task.
const RESULT_RETENTION_MS: i64 = MINUTE_MS / 2;
/// Maximum length of a stored reason, which may quote a worker.
const MAX_REASON_CHARS: usize = 512;

/// The inputs of one decision.
pub(super) struct JobPlanner<'a> {
    pub(super) job: Job<'a>,
    pub(super) now_ms: i64,
    /// The leader's name in the audit log.
    pub(super) actor: &'a str,
    /// Encrypts a new key for the volume with this name.
    pub(super) key: &'a dyn Fn(&str) -> Result<Secret, Status>,
}

impl<'a> JobPlanner<'a> {
    /// Returns the next step. Each must be applied before another is planned.
    pub(super) fn next_step(&self) -> Option<AtomicChangeSet> {
        let job = self.job;
        let status = status::refreshed(job, self.now_ms);
        if job.service.backup.as_ref() != Some(&status) {
            return Some(AtomicChangeSet::editing(job.service, |service| {
                service.backup = Some(status)
            }));
        }
        let (open, recorded): (Vec<&Task>, Vec<&Task>) =
            job.tasks().into_iter().partition(|task| is_open(task));
        let advance = |task: &Task| match task.is_live() {
            false => Some(self.record(task)),
            true if task.node_id.is_empty() => self.place(task),
            true => self.supervise(task),
        };
        open.into_iter()
            .find_map(advance)
            .or_else(|| self.advance_restore())
            .or_else(|| self.queue_due_run())
            .or_else(|| self.delete_history(&recorded))
    }

    fn queue_due_run(&self) -> Option<AtomicChangeSet> {
        let job = self.job;
        // A deployment that fails must not have removed snapshots.
        let is_provisional =
            job.settings.kind() == BackupKind::Prune && job.service.fallible_revision().is_some();
        if is_provisional
            || !job.open_tasks(BackupOperation::Run).is_empty()
            || status::due_at(job)? > self.now_ms
        {
            return None;
        }
        Some(job.queue(BackupOperation::Run, "", self.now_ms)?.1)
    }

    /// Queues the next attempt of a restore, or shows in the volume what the current one waits for.
    fn advance_restore(&self) -> Option<AtomicChangeSet> {
        let (volume, wanted) = restore::wanted(self.job)?;
        let Some(task) = self.job.open_tasks(BackupOperation::Restore).pop() else {
            let queued = self
                .job
                .queue(BackupOperation::Restore, &wanted.snapshot, self.now_ms);
            return queued
                .filter(|_| restore::is_due(wanted, self.now_ms))
                .map(|(_, step)| step);
        };
        let reason = task.pending_reasons.concat();
        (reason != wanted.waiting_for).then(|| {
            AtomicChangeSet::editing(volume, |volume| {
                volume.restore.get_or_insert_default().waiting_for = reason
            })
        })
    }

    /// Gives a queued task a node, or stores why it has none.
    fn place(&self, task: &Task) -> Option<AtomicChangeSet> {
        let (job, operation) = (self.job, task.backup_operation()?);
        if self.is_unwanted(operation) {
            return Some(stop(task, CANCELED, self.now_ms));
        }
        let rivals = self.rivals(task);
        let is_busy = rivals.iter().any(|other| !other.node_id.is_empty());
        let assigned = placement::choose(job, operation, self.now_ms)
            .and_then(|node| (!is_busy).then(|| self.assign(task, operation, node)).transpose());
        let is_patient = operation == BackupOperation::Restore
            && restore::wanted(job).is_some_and(|(_, wanted)| wanted.keeps_trying);
        let reason = match assigned {
            Ok(Some(mut step)) => {
                // The outcome of an earlier proposal may be unknown.
                rivals.into_iter().for_each(|other| step.unless_changed(other));
                return Some(step);
            }
            Ok(None) => "another operation is using the repository".to_owned(),
            Err(reason) if is_patient || self.age_ms(task) < PLACEMENT_TIMEOUT_MS => shortened(&reason),
            Err(reason) => {
                let status = self.task_status(TaskState::Rejected, shortened(&reason));
                return Some(AtomicChangeSet::editing(task, |task| {
                    task.status = Some(status);
                    task.pending_reasons.clear();
                }));
            }
        };
        (task.pending_reasons.first() != Some(&reason))
            .then(|| AtomicChangeSet::editing(task, |task| task.pending_reasons = vec![reason]))
    }

    /// Returns the open tasks that must not run together with `task`: the other lists of its job if it is a list, and otherwise
    /// all other operations on its repository. Other stacks do not count, or they could block the job by naming its repository.
    fn rivals(&self, task: &Task) -> Vec<&'a Task> {
        let Job {
            state,
            service,
            spec,
            settings,
        } = self.job;
        let is_list = |task: &Task| task.backup_operation() == Some(BackupOperation::List);
        let repository = settings.repository.parse::<Repository>();
        let shares_repository = |other: &Service| {
            let mut jobs = other
                .versions
                .iter()
                .filter_map(|version| version.spec.as_ref()?.backup.as_ref());
            current_spec(other).is_some_and(|other| other.stack == spec.stack)
                && jobs.any(|job| job.repository.parse::<Repository>() == repository)
        };
        state
            .services()
            .filter(|other| other.id == service.id || (!is_list(task) && shares_repository(other)))
            .flat_map(|other| state.users_of::<Task>(other))
            .filter(|other| other.id != task.id && is_open(other) && is_list(other) == is_list(task))
            .collect()
    }

    fn assign(
        &self,
        task: &Task,
        operation: BackupOperation,
        node: &Node,
    ) -> Result<AtomicChangeSet, String> {
        let job = self.job;
        let mut assigned = Task {
            node_id: node.id.clone(),
            spec_version: job.service.versions.last().map_or(0, |version| version.number),
            desired_since: self.now_ms,
            fence: job.state.index() + 1,
            status: Some(self.task_status(TaskState::Assigned, String::new())),
            pending_reasons: Vec::new(),
            ..task.clone()
        };
        let mut step = AtomicChangeSet::default();
        step.unless_changed(task);
        match (operation, job.volume()) {
            (BackupOperation::Restore, _) => step.append(restore::begin(job, &mut assigned, self.key)?),
            (BackupOperation::Verify, Some(volume)) => {
                // A size that the volume has failed to reach may fit on no node.
                let failed = volume
                    .growth
                    .as_ref()
                    .filter(|growth| !growth.error.is_empty() && growth.from_bytes > 0);
                assigned.backup.get_or_insert_default().scratch_bytes =
                    failed.map_or(volume.size_bytes, |growth| growth.from_bytes)
            }
            (BackupOperation::Run, Some(volume)) if job.settings.uses_volume(operation) => {
                step.unless_changed(volume);
                assigned.volumes = vec![volume.id.clone()];
            }
            (BackupOperation::Run, _) if job.settings.kind() == BackupKind::Cluster => {
                let root = &job.state.cluster().ok_or("there is no cluster")?.root_certificate;
                assigned.backup.get_or_insert_default().root_digest = Digest::of(root).as_bytes().to_vec();
            }
            (BackupOperation::Run, _) => {
                assigned.backup.get_or_insert_default().prune_before = status::prune_before(job, self.now_ms);
            }
            (BackupOperation::List | BackupOperation::Verify, _) => {}
        }
        step.unless_changed(job.service);
        step.unless_changed(node);
        step.replace(assigned);
        Ok(step)
    }

    /// Stops a task that hangs or must not continue, and gives it up if its node does not respond.
    fn supervise(&self, task: &Task) -> Option<AtomicChangeSet> {
        let give_up = |why: &str| {
            let reason = format!("node {} {why}", node_name(self.job.state, &task.node_id));
            AtomicChangeSet::replacing(task, lost(task, &reason, self.now_ms))
        };
        let Some(node) = placement::surviving_node(self.job.state, &task.node_id) else {
            return Some(give_up("is down"));
        };
        if task.desired() >= DesiredState::Shutdown {
            return (self.age_ms(task) >= STOP_TIMEOUT_MS).then(|| give_up("has not stopped the task"));
        }
        Some(stop(
            task,
            &shortened(&self.reason_to_stop(task, node)?),
            self.now_ms,
        ))
    }

    fn reason_to_stop(&self, task: &Task, node: &Node) -> Option<String> {
        let (job, operation) = (self.job, task.backup_operation()?);
        let message = task.status.as_ref().map_or("", |status| status.message.as_str());
        // The next backup does not upload again what a stopped one has stored, but a restore starts over.
        let (limit_ms, limit) = match operation {
            BackupOperation::List => (10 * MINUTE_MS, "10 minutes"),
            BackupOperation::Run | BackupOperation::Verify => (24 * HOUR_MS, "24 hours"),
            BackupOperation::Restore => (7 * 24 * HOUR_MS, "7 days"),
        };
        if self.is_unwanted(operation) || self.is_outdated(task) {
            Some(CANCELED.to_owned())
        } else if self.has_excess_scratch_space(task)
            || task.volumes.iter().any(|id| {
                !volumes::existing(job.state, id)
                    .is_ok_and(|volume| !volumes::replicated::stops_tasks(job.state, volume))
            })
        {
            Some("its volume was moved, replaced or removed".to_owned())
        } else if message.starts_with("denied:") && self.age_ms(task) >= PLACEMENT_TIMEOUT_MS {
            Some(message.to_owned())
        } else if self.age_ms(task) >= limit_ms {
            Some(format!("it did not finish within {limit}"))
        } else {
            placement::check_may_stay(job, node)
                .err()
                .map(|reason| format!("{}: {reason}", node.name))
        }
    }

    /// Returns whether `task` has more scratch space than the size of the job's volume, through which a disk limit bounds it.
    fn has_excess_scratch_space(&self, task: &Task) -> bool {
        let volume_bytes = self.job.volume().map_or(0, |volume| volume.size_bytes);
        task.backup
            .as_ref()
            .is_some_and(|run| run.scratch_bytes > volume_bytes)
    }

    fn is_unwanted(&self, operation: BackupOperation) -> bool {
        match operation {
            BackupOperation::Run => self.job.idle_reason().is_some(),
            BackupOperation::Restore => restore::wanted(self.job).is_none(),
            BackupOperation::List | BackupOperation::Verify => false,
        }
    }

    /// Returns whether the job's repository or retention has changed since the task got its node.
    fn is_outdated(&self, task: &Task) -> bool {
        let spec = self.job.service.spec(task.spec_version);
        !task.node_id.is_empty() && spec.and_then(|spec| spec.backup.as_ref()) != Some(self.job.settings)
    }

    /// Stores what follows from the end of a task, exactly once.
    fn record(&self, task: &Task) -> AtomicChangeSet {
        let (job, now_ms) = (self.job, self.now_ms);
        let run = task.backup.clone().unwrap_or_default();
        let mut step = AtomicChangeSet::editing(task, |task| {
            task.backup.get_or_insert_default().is_recorded = true;
            task.desired = task.desired.max(DesiredState::Shutdown.into());
            task.desired_since = now_ms;
        });
        let mut status = status::current(job);
        if run.operation() == BackupOperation::Run {
            status.ended_at = now_ms;
        }
        match (run.operation(), outcome(task)) {
            _ if task.eviction_reason == CANCELED || self.is_outdated(task) => {}
            (BackupOperation::Run, Ok(snapshot)) => {
                let result = task.status.as_ref().and_then(|status| status.backup.as_ref());
                // Pruning never removes the latest snapshot.
                if status.snapshot.is_some() && result.is_some_and(|result| result.omitted == 0) {
                    status.verify_error = "the repository has lost all earlier snapshots".to_owned();
                }
                (status.succeeded_at, status.snapshot, status.failures) = (now_ms, snapshot, 0);
                status.error.clear();
                // The backup is at least as new as the assignment of its task.
                if let Ok(root) = <[u8; 32]>::try_from(run.root_digest.as_slice())
                    && let Some(cluster) = job.state.cluster()
                    && task.desired() == DesiredState::Running
                {
                    let at = task.desired_since;
                    step.append(AtomicChangeSet::editing(cluster, |cluster| {
                        record_backup(cluster, at, Digest::from_bytes(root))
                    }));
                }
            }
            (BackupOperation::Run, Err(error)) => {
                (status.failed_at, status.error) = (now_ms, error);
                status.failures = status.failures.saturating_add(1);
            }
            // A mistyped id, or a success with an old snapshot, says nothing about the latest one.
            (BackupOperation::Verify, Ok(_)) if !run.snapshot.is_empty() => status.verified_at = now_ms,
            (BackupOperation::Verify, Ok(_)) => {
                (status.verified_at, status.verify_error) = (now_ms, String::new())
            }
            (BackupOperation::Verify, Err(error)) if run.snapshot.is_empty() && status.succeeded_at != 0 => {
                status.verify_error = error
            }
            (BackupOperation::Restore, outcome) => {
                // A restored cluster may be older than the volume's first backup.
                if let (0, Ok(Some(snapshot))) = (status.succeeded_at, &outcome) {
                    status.succeeded_at = snapshot.at.min(now_ms);
                }
                step.append(restore::conclude(job, task, outcome, self.actor, now_ms))
            }
            (BackupOperation::List | BackupOperation::Verify, _) => {}
        }
        if job.service.backup.as_ref() != Some(&status) {
            step.append(AtomicChangeSet::editing(job.service, |service| {
                service.backup = Some(status)
            }));
        }
        step
    }

    /// Deletes a list, whose result is large, or a task beyond the history.
    fn delete_history(&self, recorded: &[&Task]) -> Option<AtomicChangeSet> {
        let (lists, others): (Vec<&Task>, Vec<&Task>) = recorded
            .iter()
            .copied()
            .partition(|task| task.backup_operation() == Some(BackupOperation::List));
        let mut surplus = others.into_iter().rev().skip(limits::TASK_HISTORY).chain(lists);
        let task = surplus.find(|task| self.age_ms(task) >= RESULT_RETENTION_MS)?;
        let mut step = AtomicChangeSet::deleting(task);
        // Never reuse an attempt number, because workers remember task ids.
        step.append(AtomicChangeSet::editing(self.job.service, |service| {
            service.attempt_floor = service.attempt_floor.max(task.attempt)
        }));
        Some(step)
    }

    /// Returns the time since the leader has queued, assigned, stopped or recorded the task. No report of a worker changes it.
    fn age_ms(&self, task: &Task) -> i64 {
        self.now_ms.saturating_sub(task.desired_since)
    }

    fn task_status(&self, state: TaskState, message: String) -> TaskStatus {
        TaskStatus {
            state: state.into(),
            at: self.now_ms,
            message,
            ..Default::default()
        }
    }
}

/// Returns the snapshot of a task that has succeeded, or why it has failed.
fn outcome(task: &Task) -> Result<Option<BackupSnapshot>, String> {
    let status = task.status.clone().unwrap_or_default();
    if task.state() == TaskState::Complete {
        return Ok(status.backup.and_then(|mut result| result.snapshots.pop()));
    }
    let reasons = [task.eviction_reason.as_str(), status.message.as_str()];
    Err(shortened(
        reasons
            .into_iter()
            .find(|reason| !reason.is_empty())
            .unwrap_or("its task has ended early"),
    ))
}

fn shortened(reason: &str) -> String {
    printable(reason).chars().take(MAX_REASON_CHARS).collect()
}
