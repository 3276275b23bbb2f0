//! The checks for the task of a backup job, which has no image.
//!
//! At the level `services`, its definition fixes the volume and the repository. The managers know the repository's password, so they can
//! put any files into a snapshot. A restore therefore needs a permit, which can name the snapshot. A disaster may destroy the signing keys too, so
//! the administrator of a new host can waive that for a day.

use super::services::{UNVERIFIED_VOLUME, fingerprint, unrecorded_volume};
use super::{TrustDenial, WorkerTrustStore};
use crate::agent::{NodeAssignments, TaskAssignment};
use bulkhead_platform::environment::millis;
use bulkhead_platform::sync::lock;
use bulkhead_proto::wire::BackupOperation;
use bulkhead_proto::{Digest, TaskId, limits};
use bulkhead_trust::SignedContent;
use std::path::Path;

impl WorkerTrustStore {
    /// Lets signed backup jobs fill new volumes without a permit, for [`limits::RECOVERY_GRACE`]. No manager can cause this.
    pub(crate) fn accept_restores(directory: &Path, now_ms: i64) -> std::io::Result<()> {
        super::bindings::record_restore_consent(directory, now_ms)
    }

    /// Returns whether [`Self::accept_restores`] is in effect.
    pub(crate) fn accepts_restores(directory: &Path, now_ms: i64) -> bool {
        is_consent_valid(super::bindings::read_restore_consent(directory), now_ms)
    }

    /// Checks that the task of a backup job may start.
    pub(crate) fn check_backup(
        &self,
        task: &TaskAssignment,
        assignments: &NodeAssignments,
        now_ms: i64,
    ) -> Result<(), TrustDenial> {
        self.check_level(now_ms)?;
        self.check_definition(task, assignments, now_ms)?;
        self.check_restore(task, now_ms).map(drop)
    }

    /// Like [`Self::record_start`], and uses up the permit of a restore. No other task can mount the volume of such a restore
    /// before [`Self::finish_restore`], because a manager could stop the task after some of the files.
    pub(crate) fn record_backup_start(&self, task: &TaskAssignment, now_ms: i64) -> Result<(), TrustDenial> {
        let Some(permit) = self.check_restore(task, now_ms)? else {
            return self.record_start(task);
        };
        self.abandon_restore(task.task)?;
        self.with_bindings(|bindings| {
            bindings.use_permit(permit)?;
            bindings.set_task(task.task, fingerprint(task));
            let mut volumes = task.volume_names().into_iter().zip(&task.volumes);
            volumes.try_for_each(|(name, volume)| {
                bindings.set_volume(volume.id, &format!("{}{name}", restoring_prefix(task.task)))
            })
        })?
        .map_err(unrecorded_volume)
    }

    /// Lets tasks mount the volume that `task` has restored with a permit, if there is one. Call this once the task has succeeded.
    pub(crate) fn finish_restore(&self, task: TaskId) -> Result<(), TrustDenial> {
        self.end_restore(task, |name| name)
    }

    /// Keeps the success of a new task from counting for an unfinished restore with the same task ID.
    pub(super) fn abandon_restore(&self, task: TaskId) -> Result<(), TrustDenial> {
        self.end_restore(task, |_| UNVERIFIED_VOLUME.to_owned())
    }

    fn end_restore(&self, task: TaskId, rename: impl FnOnce(String) -> String) -> Result<(), TrustDenial> {
        self.with_bindings(|bindings| match bindings.find_volume(&restoring_prefix(task)) {
            Some((volume, name)) => bindings.set_volume(volume, &rename(name)),
            None => Ok(()),
        })?
        .map_err(unrecorded_volume)
    }

    /// Checks that the cluster's trust level is known, and that the host accepts it.
    fn check_level(&self, now_ms: i64) -> Result<(), TrustDenial> {
        let mut guard = lock(&self.state);
        let state = guard
            .as_mut()
            .map_err(|reason| TrustDenial::Unusable(reason.clone()))?;
        state.retry_rejected_update(now_ms);
        match (state.level, state.host.minimum_level) {
            (None, _) => Err(state
                .rejection
                .clone()
                .map_or(TrustDenial::NoMetadata, TrustDenial::Rejected)),
            (Some(level), Some(minimum)) if level < minimum => {
                Err(TrustDenial::LevelTooLow { level, minimum })
            }
            (Some(_), _) => Ok(()),
        }
    }

    /// Returns the digest of the permit that lets a task write to its volume, or `None` if it needs none.
    fn check_restore(&self, task: &TaskAssignment, now_ms: i64) -> Result<Option<Digest>, TrustDenial> {
        if task.backup_operation() != Some(BackupOperation::Restore) || !self.requires_definitions() {
            return Ok(None);
        }
        let names = task.volume_names();
        let ([name], [volume]) = (&names[..], &task.volumes[..]) else {
            return Err(TrustDenial::RestoreNotAllowed);
        };
        if self.with_bindings(|bindings| bindings.volume_name(volume.id).is_some())? {
            return Err(TrustDenial::VolumeNotNew);
        }
        let consent_at = self.with_bindings(|bindings| bindings.restore_consent_at())?;
        let has_permit = task.backup.as_ref().is_some_and(|run| run.permit.is_some());
        if !has_permit && is_consent_valid(consent_at, now_ms) {
            return Ok(None);
        }
        let run = task.backup.as_ref().ok_or(TrustDenial::RestoreNotAllowed)?;
        let permit = run.permit.ok_or(TrustDenial::RestoreNotAllowed)?;
        let stack = task.spec.stack.as_str();
        let content_for = |node| SignedContent::of_volume_restore(stack, name, node, &run.snapshot, permit);
        let signed = self.check_import((stack, name.as_str()), content_for, &[], now_ms)?;
        self.check_permit(permit, signed, now_ms)?;
        Ok(Some(signed))
    }
}

fn is_consent_valid(consent_at: Option<i64>, now_ms: i64) -> bool {
    consent_at.is_some_and(|at| now_ms.abs_diff(at) < millis(limits::RECOVERY_GRACE).unsigned_abs())
}

/// Returns what precedes the recorded name of a volume while `task` restores it. No valid name starts with it.
fn restoring_prefix(task: TaskId) -> String {
    format!("/restoring/{task}/")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::agent::backup::tests::backup_task;
    use crate::agent::trust::tests::{NOW, TestRepository};
    use bulkhead_proto::{NodeId, VolumeId, wire};
    use bulkhead_trust::{ContentDigests, ServiceDefinition, Target, TrustLevel, path, role};

    #[test]
    fn permit_for_a_snapshot_allows_neither_another_one_nor_a_part_of_it() {
        let (node, snapshot) = (NodeId::from_bytes([4; 16]), "a".repeat(64));
        let permit = wire::VolumePermit {
            expires_at: NOW,
            serial: 1,
        };
        let path = path::restore_permit("", "data", node, &snapshot, permit);
        let mut repository = TestRepository::new(0);
        repository.set_policy(TrustLevel::Services, &[]);
        repository.change(|editor| editor.add_target(role::CLUSTER, &path, Target::of(path.as_bytes())));
        let restore = |snapshot: &str| {
            let mut task = backup_task(BackupOperation::Restore);
            let run = task.backup.get_or_insert_default();
            (run.snapshot, run.permit) = (snapshot.to_owned(), Some(permit));
            task
        };
        for reuses_task_id in [false, true] {
            let directory = tempfile::tempdir().expect("a directory");
            let trust = WorkerTrustStore::open(directory.path(), None);
            trust.expect_node(node);
            trust.update(repository.wire(), 1);
            for other in ["", "aaaaaaaa", "b".repeat(64).as_str()] {
                let started = trust.record_backup_start(&restore(other), NOW);
                assert!(matches!(started, Err(TrustDenial::Admission(_))), "{other}");
            }
            let task = restore(&snapshot);
            assert_eq!(trust.record_backup_start(&task, NOW), Ok(()));

            let restarted = WorkerTrustStore::open(directory.path(), None);
            let can_mount = || restarted.bind_volume(task.volumes[0].id, "data").is_ok();
            assert!(!can_mount());
            if reuses_task_id {
                let mut list = backup_task(BackupOperation::List);
                list.volumes.clear();
                assert_eq!(restarted.record_backup_start(&list, NOW), Ok(()));
            }
            assert_eq!(restarted.finish_restore(task.task), Ok(()));
            assert_eq!(can_mount(), !reuses_task_id);
        }
    }

    #[test]
    fn signed_job_cannot_be_redirected_and_restores_once_for_each_permit() {
        let directory = tempfile::tempdir().expect("a directory");
        let trust = WorkerTrustStore::open(directory.path(), None);
        let check = |task: &TaskAssignment| trust.check_backup(task, &NodeAssignments::default(), NOW);
        let [mut backup, mut restore] = [BackupOperation::Run, BackupOperation::Restore].map(backup_task);
        assert_eq!(check(&backup), Err(TrustDenial::NoMetadata));

        let node = NodeId::from_bytes([4; 16]);
        let permit = Some(wire::VolumePermit {
            expires_at: NOW,
            serial: 1,
        });
        let archive = wire::SignedArchive {
            permit,
            ..Default::default()
        };
        let path = SignedContent::of_volume_import(&archive, "data", node)
            .expect("valid")
            .path;
        let definition = ServiceDefinition::new(&backup.spec, ContentDigests::default(), [1; 16]);
        let mut repository = TestRepository::new(0);
        repository.set_policy(TrustLevel::Services, &[]);
        repository.change(|editor| editor.add_target(role::CLUSTER, &definition.path(), definition.target()));
        repository.change(|editor| editor.add_target(role::CLUSTER, &path, Target::of(path.as_bytes())));
        trust.expect_node(node);
        trust.update(repository.wire(), 1);

        assert!(matches!(check(&backup), Err(TrustDenial::Definition(_))));
        backup.spec.definition = definition.as_bytes().to_vec();
        restore.spec = backup.spec.clone();
        assert_eq!(check(&backup), Ok(()));
        backup
            .spec
            .backup
            .get_or_insert_default()
            .repository
            .push_str("/other");
        assert!(matches!(check(&backup), Err(TrustDenial::Definition(_))));

        assert_eq!(check(&restore), Err(TrustDenial::RestoreNotAllowed));
        restore.backup.get_or_insert_default().permit = permit;
        assert_eq!(
            trust.record_backup_start(&restore, NOW + 1),
            Err(TrustDenial::PermitExpired)
        );
        assert_eq!(trust.record_backup_start(&restore, NOW), Ok(()));
        assert_eq!(check(&restore), Err(TrustDenial::VolumeNotNew));
        restore.volumes[0].id = VolumeId::from_bytes([8; 16]);
        assert_eq!(check(&restore), Err(TrustDenial::PermitUsed));

        restore.backup.get_or_insert_default().permit = None;
        for (age_ms, expected) in [
            (
                millis(limits::RECOVERY_GRACE),
                Err(TrustDenial::RestoreNotAllowed),
            ),
            (0, Ok(())),
        ] {
            WorkerTrustStore::accept_restores(directory.path(), NOW - age_ms).expect("recorded");
            assert_eq!(check(&restore), expected);
        }
        restore.spec = backup.spec;
        assert!(matches!(check(&restore), Err(TrustDenial::Definition(_))));
    }
}
