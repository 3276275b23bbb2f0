//! Keeps a copy of the assignments on disk, from which a restarted worker runs its tasks while no manager is reachable.
//!
//! The copy has no secrets. It is encrypted with a key that is derived from the node's key, because specs have environment
//! variables. A new node key restarts the session, whose assignments replace the copy. The file is not synced: an older
//! copy has the same effect as an update that never arrived, and a corrupt one is ignored.

use super::{BlobFetcher, WorkerAgent};
use crate::agent::TaskAssignment;
use crate::agent::plan::AgentState;
use crate::agent::task_state::State;
use bulkhead_identity::{Identity, PrivateKey, UnlockKey};
use bulkhead_launcher_client::launcher_task_id;
use bulkhead_launcher_protocol::message::TaskState;
use bulkhead_platform::environment::Entropy;
use bulkhead_platform::fs::remove_if_exists;
use bulkhead_proto::wire::{Availability, DesiredState};
use bulkhead_proto::{Digest, wire};
use prost::Message as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};
use tokio::sync::watch;
use tokio::time::Instant;
use zeroize::Zeroizing;

const FILE_NAME: &str = "assignments";
const BOOT_ID_PATH: &str = "/proc/sys/kernel/random/boot_id";
const KEY_LABEL: &[u8] = b"bulkhead stored assignments 1\0";
const MAX_FILE_BYTES: usize = 16 << 20;
/// Time after the worker's start before it uses the copy. Managers that are reachable have accepted or rejected the node
/// by then, even if it had to re-enroll.
const RESTORE_DELAY: Duration = Duration::from_secs(10);
const MIN_WRITE_INTERVAL: Duration = Duration::from_millis(100);
/// A write costs 20 µs per byte, and at least [`MIN_WRITE_COST`]. Constant changes therefore write at most 50 kB/s.
const WRITE_COST_MICROS_PER_BYTE: u64 = 20;
const MIN_WRITE_COST: Duration = Duration::from_secs(2);
/// The cost that may be unpaid before writes are delayed, so that a deployment is stored at once.
const WRITE_BURST: Duration = Duration::from_secs(600);
/// Time after a failed write, as on a full disk, until the next attempt.
const RETRY_DELAY: Duration = Duration::from_secs(60);
const LACKS_SECRET: &str =
    "waiting for a manager to send its secrets, which the worker does not store on disk";

/// The file with the copy of the assignments, and the state that decides when it is written and read.
#[derive(Debug)]
pub(crate) struct AssignmentStore {
    path: PathBuf,
    identity: Identity,
    entropy: Arc<dyn Entropy>,
    boot_id: String,
    reported_availability: watch::Receiver<Availability>,
    rejected: watch::Receiver<bool>,
    /// The node's last known availability.
    pub(super) availability: Availability,
    is_outdated: bool,
    /// Whether the copy was deleted because of the current rejection.
    is_deleted: bool,
    write_at: Instant,
    /// The time at which the cost of all writes so far is paid.
    paid_at: Instant,
    /// The earliest time at which the copy is used, or `None` once that has been tried.
    restore_at: Option<Instant>,
}

impl AssignmentStore {
    /// Creates the store in `directory`. `rejected` says whether the managers reject this node.
    pub(crate) fn new(
        directory: &Path,
        identity: Identity,
        entropy: Arc<dyn Entropy>,
        reported_availability: watch::Receiver<Availability>,
        rejected: watch::Receiver<bool>,
    ) -> Self {
        let now = Instant::now();
        Self {
            path: directory.join(FILE_NAME),
            identity,
            entropy,
            boot_id: fs::read_to_string(BOOT_ID_PATH).unwrap_or_default(),
            reported_availability,
            rejected,
            availability: Availability::Unspecified,
            is_outdated: false,
            is_deleted: false,
            write_at: now,
            paid_at: now,
            restore_at: Some(now + RESTORE_DELAY),
        }
    }

    fn write(&mut self, stored: &wire::StoredAssignments) -> io::Result<()> {
        let bytes = stored.encoded_len();
        if bytes > MAX_FILE_BYTES {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        self.write_at = charge_write(&mut self.paid_at, bytes, Instant::now());
        let key = file_key(&self.identity.current().key);
        let sealed = key.seal(KEY_LABEL, &stored.encode_to_vec(), &*self.entropy);
        let temporary = self.path.with_extension("new");
        fs::write(&temporary, sealed.map_err(io::Error::other)?)?;
        fs::rename(temporary, &self.path)
    }

    fn read(&self) -> io::Result<wire::StoredAssignments> {
        let key = file_key(&self.identity.current().key);
        let content = key.open(KEY_LABEL, &fs::read(&self.path)?);
        let content =
            content.map_err(|_| io::Error::other("the file is corrupt, or predates the node's key"))?;
        wire::StoredAssignments::decode(&content[..]).map_err(io::Error::other)
    }

    fn delete(&self) {
        delete_stored_assignments(&self.path.with_file_name("."));
    }
}

/// Deletes the copy in `directory`, so that no power cut brings it back.
pub(crate) fn delete_stored_assignments(directory: &Path) {
    let path = directory.join(FILE_NAME);
    let deleted = remove_if_exists(&path)
        .and_then(|()| remove_if_exists(&path.with_extension("new")))
        .and_then(|()| fs::File::open(directory)?.sync_all());
    if let Err(error) = deleted {
        tracing::warn!(%error, "could not delete the stored assignments");
    }
}

/// Adds the cost of a write to `paid_at`, and returns the earliest time for the next write.
fn charge_write(paid_at: &mut Instant, bytes: usize, now: Instant) -> Instant {
    let cost = Duration::from_micros(bytes as u64 * WRITE_COST_MICROS_PER_BYTE).max(MIN_WRITE_COST);
    let unpaid = paid_at.saturating_duration_since(now) + cost;
    *paid_at = now + unpaid;
    now + unpaid.saturating_sub(WRITE_BURST).max(MIN_WRITE_INTERVAL)
}

/// Waits until the node's availability changes, or the managers begin or cease to reject it. Cancel-safe.
pub(super) async fn changed(store: Option<&mut AssignmentStore>) {
    if let Some(store) = store {
        tokio::select! {
            biased;
            Ok(()) = store.reported_availability.changed() => return,
            Ok(()) = store.rejected.changed() => return,
            else => {}
        }
    }
    std::future::pending().await
}

fn file_key(node_key: &PrivateKey) -> UnlockKey {
    let input = Zeroizing::new([KEY_LABEL, node_key.pkcs8()].concat());
    UnlockKey::from_bytes(0, Digest::of(&input).as_bytes()).expect("a digest has the size of a key")
}

impl<F: BlobFetcher, N: Fn() -> i64> WorkerAgent<F, N> {
    /// Notes that a manager has changed the assignments or the published ports.
    pub(super) fn mark_store_outdated(&mut self) {
        if let Some(store) = &mut self.store {
            store.is_outdated = true;
        }
    }

    /// Writes, restores or deletes the copy, if that is due. Returns the time until the next such step.
    pub(super) fn sync_store(&mut self) -> Duration {
        let Some(store) = &mut self.store else {
            return Duration::MAX;
        };
        let reported = *store.reported_availability.borrow_and_update();
        if reported != Availability::Unspecified && reported != store.availability {
            (store.availability, store.is_outdated) = (reported, true);
        }
        let is_rejected = *store.rejected.borrow_and_update();
        if is_rejected && !store.is_deleted {
            tracing::warn!("a manager rejects this node, so it starts no task until one accepts it");
            store.delete();
        }
        store.is_deleted = is_rejected;
        // A rejection can arrive late, after another manager has accepted the node.
        self.world.is_rejected = is_rejected && self.world.managers_unreachable;

        let (now, assignments) = (Instant::now(), &self.world.assignments);
        let due_at = match assignments.has_full_set {
            _ if is_rejected => None,
            true => store.is_outdated.then_some(store.write_at),
            false => store.restore_at.filter(|_| self.world.managers_unreachable),
        };
        match due_at {
            None => {}
            Some(at) if at > now => return at - now,
            Some(_) if assignments.has_full_set => {
                store.is_outdated = false;
                let stored = wire::StoredAssignments {
                    assignments: Some(assignments.to_stored()),
                    published: self.published_ports.clone(),
                    availability: store.availability.into(),
                    boot_id: store.boot_id.clone(),
                };
                if let Err(error) = store.write(&stored) {
                    tracing::warn!(%error, "could not store the assignments; if this worker restarts, it needs a manager to restart tasks");
                    store.delete();
                    (store.is_outdated, store.write_at) = (true, now + RETRY_DELAY);
                }
            }
            Some(_) => match self.restore_assignments() {
                Ok(()) => tracing::warn!("no manager is reachable; using the stored assignments"),
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => {
                    tracing::warn!(%error, "could not use the stored assignments; tasks restart only once a manager is reachable")
                }
            },
        }
        Duration::MAX
    }

    fn restore_assignments(&mut self) -> io::Result<()> {
        let store = self.store.as_mut().ok_or(io::ErrorKind::NotFound)?;
        store.restore_at = None;
        let stored = store.read()?;
        if store.availability == Availability::Unspecified {
            store.availability = stored.availability();
        }
        let is_same_boot = !store.boot_id.is_empty() && stored.boot_id == store.boot_id;
        let mut assignments = std::mem::take(&mut self.world.assignments);
        let keep = |task: &TaskAssignment| is_restorable(&self.world, task, is_same_boot);
        let restored = assignments.restore(stored.assignments.unwrap_or_default(), keep);
        self.world.assignments = assignments;
        restored.map_err(io::Error::other)?;
        self.published_ports = self.published_ports.take().or(stored.published);
        self.find_altered_tasks();
        self.update_sites();
        Ok(())
    }

    /// Reports the restored tasks that cannot start without their secrets.
    pub(super) fn report_missing_secrets(&mut self) -> io::Result<()> {
        let (world, assignments) = (&self.world, &self.world.assignments);
        if !assignments.is_restored {
            return Ok(());
        }
        let mut waiting = Vec::new();
        for task in assignments.tasks() {
            let status = world.observed.get(&task.task);
            if task.desired == DesiredState::Running
                && status
                    .is_some_and(|status| status.state() <= State::Ready && status.message != LACKS_SECRET)
                && !world.denied.contains(&task.task)
                && task
                    .required_secrets()
                    .any(|id| assignments.secrets.get(id).is_none())
            {
                tracing::warn!(task.id = %task.task, service = task.service_name, "a task cannot start: {LACKS_SECRET}");
                waiting.push(task.task);
            }
        }
        waiting
            .into_iter()
            .try_for_each(|task| self.report_waiting(task, LACKS_SECRET))
    }
}

/// Returns whether a restarted worker may act on the stored assignment of a task without a manager.
fn is_restorable(world: &AgentState, task: &TaskAssignment, is_same_boot: bool) -> bool {
    let id = launcher_task_id(task.task);
    let launched = world.launched.iter().find(|status| status.task == id);
    // The copy is older than the task's removal, or than its current run.
    if !world.observed.contains_key(&task.task) || launched.is_some_and(|status| status.epoch != task.fence) {
        return false;
    }
    let has_stayed_up = match launched.map(|status| &status.state) {
        Some(TaskState::Starting | TaskState::Running) => return true,
        Some(TaskState::Exited(exit)) => is_same_boot && !exit.stopped_by_host,
        None => false,
    };
    // A host that was down cannot tell its disk from a copy or an old snapshot. Only the managers can.
    let has_data = !task.volumes.is_empty() || task.spec.bind_mounts.iter().any(|mount| !mount.read_only);
    let must_wait = !has_stayed_up && (has_data || task.spec.restart.is_some_and(|policy| policy.once));
    if must_wait && task.desired == DesiredState::Running {
        tracing::warn!(task.id = %task.task, service = task.service_name, "a task waits for a manager, because it has volumes or runs at most once, and this disk could be a copy");
    }
    !must_wait
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::agent::assignment::AssignedTaskVolume;
    use crate::agent::assignments::tests::wire_task;
    use crate::agent::task_state::assigned;
    use bulkhead_launcher_protocol::message::{ExitCause, ExitRecord, TaskStatus};
    use bulkhead_proto::VolumeId;

    #[test]
    fn constant_changes_are_stored_at_a_limited_rate_after_a_burst() {
        const BYTES: usize = 1_000_000;
        let start = Instant::now();
        let (mut paid_at, mut now, mut writes) = (start, start, 0_u32);
        while now < start + Duration::from_secs(3_600) {
            now = charge_write(&mut paid_at, BYTES, now);
            writes += 1;
            assert!(writes > 30 || now == start + writes * MIN_WRITE_INTERVAL);
        }
        assert_eq!(writes, 30 + 180);
    }

    #[test]
    fn task_with_a_volume_is_restored_only_if_its_host_has_stayed_up() {
        let stateless = TaskAssignment::try_from(wire_task(1, DesiredState::Running)).expect("valid");
        let mut stateful = stateless.clone();
        stateful.volumes = vec![AssignedTaskVolume {
            id: VolumeId::from_bytes([8; 16]),
            sized: None,
            has_data: true,
            is_replicated: false,
        }];
        let exited = |stopped_by_host| {
            TaskState::Exited(ExitRecord {
                cause: ExitCause::Code(1),
                out_of_memory: false,
                stopped_by_host,
                ended_at_ms: 1,
                message: String::new(),
            })
        };
        let mut world = AgentState::default();
        assert!(!is_restorable(&world, &stateless, true), "the task was removed");
        world.observed.insert(stateless.task, assigned(0));
        for (state, is_same_boot, expected) in [
            (Some(TaskState::Running), true, true),
            (Some(exited(false)), true, true),
            (Some(exited(false)), false, false),
            (Some(exited(true)), true, false),
            (None, true, false),
        ] {
            world.launched = Vec::from_iter(state.map(|state| TaskStatus {
                task: launcher_task_id(stateless.task),
                epoch: stateless.fence,
                pid: 4,
                started_at_ms: 0,
                paused_ms: 0,
                state,
            }));
            assert!(is_restorable(&world, &stateless, is_same_boot));
            let is_restored = is_restorable(&world, &stateful, is_same_boot);
            assert_eq!(is_restored, expected, "{:?} {is_same_boot}", world.launched);
        }
    }
}
