//! Decides whether a volume may exchange data with another node.
//!
//! The managers choose the peer and can pose as one, so they decide the content of a replicated volume. At the level `services`, the
//! volume's owner must therefore have signed its name for replication.

use super::{TrustDenial, WorkerTrustStore};
use bulkhead_platform::sync::lock;
use bulkhead_proto::VolumeId;
use bulkhead_trust::{AdmissionDenial, SignedContent};

impl WorkerTrustStore {
    /// Checks that this node may adopt, offer or connect its copy of a volume. Also records the volume's name, so that a copy which no
    /// task has used yet cannot be mounted under another name.
    ///
    /// The result changes with the metadata. Repeating a successful check does no I/O.
    pub(crate) fn check_replication(
        &self,
        volume: VolumeId,
        name: &str,
        now_ms: i64,
    ) -> Result<(), TrustDenial> {
        self.level().ok_or(TrustDenial::NoMetadata)?;
        let statement = SignedContent::of_volume_replication(name).ok_or(TrustDenial::OtherVolume)?;
        if self.requires_definitions() {
            let was_allowed = || {
                lock(&self.state)
                    .as_ref()
                    .is_ok_and(|state| state.record.has_admitted(&statement.path))
            };
            match self.check(&statement, now_ms) {
                // The signature is valid, but a full disk cannot store renewed metadata. A copy needs no further space.
                Err(TrustDenial::Unusable(_)) if was_allowed() => {}
                Err(denial @ TrustDenial::Admission(AdmissionDenial::Unsigned { .. })) => {
                    self.record_withdrawal(&statement.path);
                    return Err(denial);
                }
                checked => checked?,
            }
        }
        self.bind_volume(volume, name)
    }

    /// Keeps a manager from bringing back the signature at `path`, by withholding its role or by sending an older version of it.
    fn record_withdrawal(&self, path: &str) {
        if let Ok(state) = &mut *lock(&self.state)
            && let Some(repository) = &state.repository
        {
            state.record.retain_admitted(|admitted| admitted != path);
            // If this fails, `check` tries again before it allows anything.
            let _ = state.record.store(repository, state.epoch);
        }
    }

    /// Repeats [`Self::check_replication`] with the name that it has recorded.
    pub(crate) fn recheck_replication(&self, volume: VolumeId, now_ms: i64) -> Result<(), TrustDenial> {
        let name = self.with_bindings(|bindings| bindings.volume_name(volume).map(<[u8]>::to_vec))?;
        let name = name.ok_or(TrustDenial::OtherVolume)?;
        self.check_replication(volume, &String::from_utf8_lossy(&name), now_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::agent::trust::tests::{NOW, TestRepository};
    use bulkhead_trust::{Target, TrustLevel, path, role};

    const YEAR: i64 = 365 * 86_400_000;

    fn id(number: u8) -> VolumeId {
        VolumeId::from_bytes([number; 16])
    }

    fn sign(repository: &mut TestRepository, role: &str, listed: &str) {
        repository.change(|editor| editor.add_target(role, listed, Target::of(listed.as_bytes())));
    }

    #[test]
    fn volume_is_replicated_only_under_its_own_name_and_with_the_signature_of_its_owner() {
        let directory = tempfile::tempdir().expect("a directory");
        let trust = WorkerTrustStore::open(directory.path(), None);
        let check = |number: u8, name: &str| trust.check_replication(id(number), name, NOW);
        assert_eq!(check(1, "shop_db"), Err(TrustDenial::NoMetadata));
        let mut repository = TestRepository::new(0);
        trust.update(repository.wire(), 1);
        assert_eq!(check(1, "shop_db"), Ok(()), "a lower level needs no signature");

        repository.set_policy(TrustLevel::Services, &[]);
        repository.change(|editor| {
            let signers = editor.signers(role::CLUSTER)?.expect("the role exists");
            editor.delegate("stack-blog", &signers, path::stack_patterns("blog"))
        });
        sign(
            &mut repository,
            "stack-blog",
            &path::volume_replication("blog_db"),
        );
        sign(
            &mut repository,
            "stack-blog",
            "stacks/blog/volumes/shop_db/replicated",
        );
        trust.update(repository.wire(), 1);
        for number in [1, 2] {
            assert!(matches!(
                check(number, "shop_db"),
                Err(TrustDenial::Admission(AdmissionDenial::Unsigned { .. }))
            ));
        }
        assert_eq!(check(1, "blog_db"), Err(TrustDenial::OtherVolume));
        assert_eq!(check(2, "blog_db/x"), Err(TrustDenial::OtherVolume));
        assert_eq!(check(2, "blog_db"), Ok(()));
        assert_eq!(trust.bind_volume(id(2), "shop_db"), Err(TrustDenial::OtherVolume));
    }

    #[test]
    fn replication_outlasts_a_restart_and_expired_metadata_but_not_a_revocation() {
        let directory = tempfile::tempdir().expect("a directory");
        let trust = WorkerTrustStore::open(directory.path(), None);
        let (mut repository, listed) = (TestRepository::new(0), path::volume_replication("db"));
        repository.set_policy(TrustLevel::Services, &[]);
        sign(&mut repository, role::CLUSTER, &listed);
        trust.update(repository.wire(), 1);
        assert_eq!(trust.check_replication(id(1), "db", NOW), Ok(()));

        let restarted = WorkerTrustStore::open(directory.path(), None);
        assert_eq!(restarted.recheck_replication(id(1), NOW + 10 * YEAR), Ok(()));
        repository.set_policy(TrustLevel::Services, &[listed.as_bytes()]);
        restarted.update(repository.wire(), 1);
        assert!(matches!(
            restarted.recheck_replication(id(1), NOW),
            Err(TrustDenial::Admission(AdmissionDenial::Revoked { .. }))
        ));
    }

    #[test]
    fn withdrawn_signature_does_not_return_with_a_withheld_or_older_role() {
        let directory = tempfile::tempdir().expect("a directory");
        let trust = WorkerTrustStore::open(directory.path(), None);
        let (mut repository, listed) = (TestRepository::new(0), path::volume_replication("db"));
        repository.set_policy(TrustLevel::Services, &[]);
        sign(&mut repository, role::CLUSTER, &listed);
        let older = repository.wire();
        trust.update(older.clone(), 1);
        assert_eq!(trust.check_replication(id(1), "db", NOW), Ok(()));
        repository.change(|editor| editor.remove_target(role::CLUSTER, &listed).map(drop));
        trust.update(repository.wire(), 1);
        assert!(trust.recheck_replication(id(1), NOW).is_err());

        sign(&mut repository, role::CLUSTER, &path::volume_replication("other"));
        let mut withheld = repository.wire();
        withheld.retain(|file| role::without_hash_bin(&file.name) != role::CLUSTER);
        // A higher epoch claims that the cluster was restored.
        for (files, epoch) in [(withheld, 1), (older, 2)] {
            let restarted = WorkerTrustStore::open(directory.path(), None);
            restarted.update(files, epoch);
            assert!(
                restarted.recheck_replication(id(1), NOW).is_err(),
                "epoch {epoch}"
            );
        }
    }

    #[test]
    fn metadata_that_cannot_be_stored_denies_only_new_copies() {
        let directory = tempfile::tempdir().expect("a directory");
        let trust = WorkerTrustStore::open(directory.path(), None);
        let mut repository = TestRepository::new(0);
        repository.set_policy(TrustLevel::Services, &[]);
        sign(&mut repository, role::CLUSTER, &path::volume_replication("db"));
        trust.update(repository.wire(), 1);
        assert_eq!(trust.check_replication(id(1), "db", NOW), Ok(()));

        std::fs::create_dir(directory.path().join("trust.new")).expect("it blocks the temporary file");
        sign(&mut repository, role::CLUSTER, &path::volume_replication("new"));
        trust.update(repository.wire(), 1);
        assert_eq!(trust.check_replication(id(1), "db", NOW), Ok(()));
        assert!(matches!(
            trust.check_replication(id(2), "new", NOW),
            Err(TrustDenial::Unusable(_))
        ));
    }
}
