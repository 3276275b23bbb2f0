//! The checks for the task of a backup job, which has no image.
//!
//! At the level `services`, its definition fixes the volume and the repository. The managers know the repository's password, so they can
//! put any files into a snapshot. A restore therefore needs the same permit as a move. A disaster may destroy the signing keys too, so
//! the administrator of a new host can waive that for a day.

use super::services::unrecorded_volume;
use super::{TrustDenial, WorkerTrustStore};
use crate::agent::{NodeAssignments, TaskAssignment};
use bulkhead_platform::environment::millis;
use bulkhead_platform::sync::lock;
use bulkhead_proto::wire::{BackupOperation, SignedArchive};
use bulkhead_proto::{Digest, limits};
use std::path::Path;

impl WorkerTrustStore {
    /// Lets signed backup jobs fill new volumes without a permit, for [`limits::RECOVERY_GRACE`]. No manager can cause this.
    pub(crate) fn accept_restores(directory: &Path, now_ms: i64) -> std::io::Result<()> {
        super::bindings::record_restore_consent(directory, now_ms)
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

    /// Like [`Self::record_start`], and uses up the permit of a restore.
    pub(crate) fn record_backup_start(&self, task: &TaskAssignment, now_ms: i64) -> Result<(), TrustDenial> {
        if let Some(permit) = self.check_restore(task, now_ms)? {
            self.with_bindings(|bindings| bindings.use_permit(permit))?
                .map_err(unrecorded_volume)?;
        }
        self.record_start(task)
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
        if !has_permit
            && consent_at
                .is_some_and(|at| now_ms.abs_diff(at) < millis(limits::RECOVERY_GRACE).unsigned_abs())
        {
            return Ok(None);
        }
        let permit = task
            .backup
            .as_ref()
            .and_then(|run| run.permit)
            .ok_or(TrustDenial::RestoreNotAllowed)?;
        let archive = SignedArchive {
            stack: task.spec.stack.clone(),
            digest: Vec::new(),
            permit: Some(permit),
        };
        let signed = self.check_import(&archive, name, &[], now_ms)?;
        self.check_permit(permit, signed, now_ms)?;
        Ok(Some(signed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::agent::backup::tests::backup_task;
    use crate::agent::trust::tests::{NOW, TestRepository};
    use bulkhead_proto::{NodeId, VolumeId, wire};
    use bulkhead_trust::{ContentDigests, ServiceDefinition, SignedContent, Target, TrustLevel, role};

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
        let archive = SignedArchive {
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
