use super::*;
use bulkhead_proto::Digest;
use bulkhead_trust::{
    Ed25519Signer, RepositoryEditor, Signer as _, Target, TrustPolicy, create_repository, publish,
};
use serde_json::json;
use tempfile::tempdir;

pub(crate) const NOW: i64 = 1_800_000_000_000;
const DAY: i64 = 86_400_000;

impl WorkerTrustStore {
    /// Applies metadata at the time [`NOW`].
    pub(crate) fn update(&self, files: Vec<wire::TrustMetadataFile>, epoch: u64) {
        self.update_at(files, epoch, NOW);
    }
}

/// A TUF repository in which one key signs every role.
#[derive(Clone)]
pub(crate) struct TestRepository {
    key: u8,
    files: MetadataFiles,
    now_ms: i64,
}

fn image(manifest: &[u8]) -> SignedContent {
    let image = wire::Image {
        name: "web:1".into(),
        manifest_digest: Digest::of(manifest).as_bytes().to_vec(),
        ..Default::default()
    };
    SignedContent::of_image(&image).expect("a valid image")
}

impl TestRepository {
    pub(crate) fn new(key: u8) -> Self {
        let files = create_repository(&Ed25519Signer::from_seed(&[key; 32]), NOW).expect("a repository");
        Self {
            key,
            files,
            now_ms: NOW,
        }
    }

    pub(crate) fn change(&mut self, edit: impl FnOnce(&mut RepositoryEditor<'_>) -> Result<(), TrustError>) {
        self.change_with(self.key, edit);
    }

    /// Like [`Self::change`], for a change that the key `other` must sign too.
    fn change_with(
        &mut self,
        other: u8,
        edit: impl FnOnce(&mut RepositoryEditor<'_>) -> Result<(), TrustError>,
    ) {
        self.now_ms += 1_000;
        let signer = Ed25519Signer::from_seed(&[self.key; 32]);
        let root = self.files.0["1.root"].clone();
        let mut client = TrustedRepository::from_root(root, RollbackCheck::EveryRole).expect("a valid root");
        client
            .refresh(&self.files, ExpiryCheck::Skip)
            .expect("valid metadata");
        let mut editor = RepositoryEditor::new(&mut client, &self.files);
        edit(&mut editor).expect("a valid edit");
        let mut change = editor.finish(self.now_ms);
        let requirements = change
            .requirements(&mut client, &self.files)
            .expect("known roles");
        for key in BTreeSet::from([self.key, other]) {
            let signer = Ed25519Signer::from_seed(&[key; 32]);
            change.sign(&requirements, &signer).expect("signed");
        }
        let published = publish(&client, &self.files, &change, &signer, self.now_ms).expect("published");
        self.files.0.extend(published.0);
    }

    /// Signs the image `web:1` with this manifest.
    pub(crate) fn sign(&mut self, manifest: &[u8]) {
        self.change(|editor| editor.add_target(role::CLUSTER, &image(manifest).path, Target::of(manifest)));
    }

    pub(crate) fn set_policy(&mut self, level: TrustLevel, revoked: &[&[u8]]) {
        let policy = TrustPolicy {
            level,
            revoked: revoked
                .iter()
                .map(|manifest| Digest::of(manifest).to_string())
                .collect(),
            ..TrustPolicy::default()
        };
        self.change(|editor| editor.set_policy(&policy));
    }

    pub(crate) fn wire(&self) -> Vec<wire::TrustMetadataFile> {
        let file = |(name, content): (&String, &Bytes)| wire::TrustMetadataFile {
            name: name.clone(),
            content: content.to_vec(),
        };
        self.files.0.iter().map(file).collect()
    }

    pub(super) fn host_file(&self, minimum_level: &str) -> String {
        let root = std::str::from_utf8(&self.files.0["1.root"]).expect("JSON");
        json!({ "root": root, "minimum_level": minimum_level }).to_string()
    }
}

fn signed(key: u8, manifest: &[u8]) -> TestRepository {
    let mut repository = TestRepository::new(key);
    repository.sign(manifest);
    repository
}

fn allows(trust: &WorkerTrustStore, manifest: &[u8]) -> bool {
    trust.check(&image(manifest), NOW).is_ok()
}

#[test]
fn worker_pins_the_first_tuf_root_and_rejects_a_different_one_after_a_restart() {
    let directory = tempdir().expect("a directory");
    let trust = WorkerTrustStore::open(directory.path(), None);
    assert_eq!(trust.level(), None);
    trust.update(signed(0, b"web").wire(), 1);
    assert!(allows(&trust, b"web"));

    let restarted = WorkerTrustStore::open(directory.path(), None);
    assert_eq!(
        (restarted.level(), restarted.root_version()),
        (Some(TrustLevel::Pinned), 1)
    );
    restarted.update(signed(9, b"bad").wire(), 1);
    assert!(matches!(
        restarted.check(&image(b"bad"), NOW),
        Err(TrustDenial::Rejected(_))
    ));
    assert!(allows(&restarted, b"web"), "bad metadata causes no outage");
}

#[test]
fn new_worker_accepts_only_the_root_and_the_policy_that_its_join_token_pins() {
    let directory = tempdir().expect("a directory");
    let mut repository = signed(0, b"web");
    let older = repository.clone();
    repository.set_policy(TrustLevel::Images, &[]);
    let pin = JoinTrustPin {
        root_digest: RootDocument::digest_of(&repository.files.0["1.root"]).expect("a root"),
        policy_version: repository.now_ms.unsigned_abs(),
    };
    repository.change(|editor| editor.renew(role::ROOT));
    WorkerTrustStore::pin_at_join(directory.path(), pin).expect("stored");

    let mut forged = signed(9, b"web");
    for _ in 0..3 {
        forged.set_policy(TrustLevel::Pinned, &[]);
    }
    for (offered, is_accepted) in [(forged, false), (older, false), (repository, true)] {
        let trust = WorkerTrustStore::open(directory.path(), None);
        trust.update(offered.wire(), 1);
        assert_eq!(allows(&trust, b"web"), is_accepted);
    }
}

#[test]
fn worker_that_joins_again_keeps_the_revocations_of_key_holders() {
    for has_key_holders in [true, false] {
        let directory = tempdir().expect("a directory");
        let mut restored = signed(0, b"web");
        restored.sign(b"bad");
        restored.set_policy(TrustLevel::Images, &[]);
        let pin = JoinTrustPin {
            root_digest: RootDocument::digest_of(&restored.files.0["1.root"]).expect("a root"),
            policy_version: restored.now_ms.unsigned_abs(),
        };
        let mut lost = restored.clone();
        lost.set_policy(TrustLevel::Images, &[b"bad"]);
        if has_key_holders {
            let holders = RoleSigners::any_of([Ed25519Signer::from_seed(&[1; 32]).public_key().clone()]);
            lost.change_with(1, |editor| editor.set_top_level_signers(role::ROOT, &holders));
        }
        WorkerTrustStore::open(directory.path(), None).update(lost.wire(), 2);

        WorkerTrustStore::prepare_rejoin(directory.path(), Some(pin)).expect("stored");
        let trust = WorkerTrustStore::open(directory.path(), None);
        trust.update(restored.wire(), 2);
        assert!(allows(&trust, b"web"));
        assert_eq!(allows(&trust, b"bad"), !has_key_holders);
    }
}

#[test]
fn version_far_ahead_of_the_clock_does_not_block_later_versions() {
    let attacks: [fn(&mut TestRepository); 2] = [
        |stolen| stolen.sign(b"bad"),
        |stolen| stolen.set_policy(TrustLevel::Images, &[]),
    ];
    for attack in attacks {
        let directory = tempdir().expect("a directory");
        let mut repository = signed(0, b"web");
        repository.set_policy(TrustLevel::Images, &[]);
        let trust = WorkerTrustStore::open(directory.path(), None);
        trust.update(repository.wire(), 1);

        let mut stolen = repository.clone();
        stolen.now_ms += 10_000 * DAY;
        attack(&mut stolen);
        trust.update(stolen.wire(), 1);
        assert!(!allows(&trust, b"bad"));

        // The new epoch discards the attacker's snapshot, as a new key of the managers does.
        repository.sign(b"later");
        trust.start_session();
        trust.update(repository.wire(), 2);
        assert!(allows(&trust, b"later"));
    }
}

#[test]
fn worker_whose_clock_was_behind_applies_the_rejected_metadata_once_its_clock_is_right() {
    let directory = tempdir().expect("a directory");
    let mut repository = signed(0, b"web");
    repository.set_policy(TrustLevel::Images, &[]);
    let trust = WorkerTrustStore::open(directory.path(), None);
    trust.update(repository.wire(), 1);
    assert!(allows(&trust, b"web"));

    repository.now_ms += 5 * DAY;
    repository.sign(b"new");
    repository.set_policy(TrustLevel::Images, &[b"web"]);
    trust.update(repository.wire(), 1);
    assert!(matches!(
        trust.check(&image(b"new"), NOW),
        Err(TrustDenial::Rejected(TrustError::VersionAhead { .. }))
    ));
    assert!(matches!(
        trust.check(&image(b"web"), repository.now_ms),
        Err(TrustDenial::Admission(AdmissionDenial::Revoked { .. }))
    ));
    assert_eq!(trust.check(&image(b"new"), repository.now_ms), Ok(()));
}

#[test]
fn worker_accepts_a_version_from_the_future_after_the_command_that_it_prints() {
    let directory = tempdir().expect("a directory");
    let mut repository = signed(0, b"web");
    let holder = RoleSigners::any_of([Ed25519Signer::from_seed(&[1; 32]).public_key().clone()]);
    repository.change_with(1, |editor| editor.set_top_level_signers(role::ROOT, &holder));
    repository.set_policy(TrustLevel::Images, &[]);
    let trust = WorkerTrustStore::open(directory.path(), None);
    trust.update(repository.wire(), 1);

    repository.now_ms += 3_000 * DAY;
    repository.sign(b"new");
    let version = repository.now_ms.unsigned_abs();
    trust.update(repository.wire(), 1);
    let denial = trust
        .check(&image(b"new"), NOW)
        .expect_err("the version is ahead");
    assert!(denial.message().contains(&format!("--accept-version {version}")));

    repository.now_ms = NOW;
    repository.change_with(1, |editor| editor.raise_version_offset(version, NOW));
    trust.update(repository.wire(), 1);
    assert!(allows(&trust, b"new"));
}

#[test]
fn revoked_image_stays_denied_after_a_worker_restart_or_a_faked_cluster_restore() {
    let directory = tempdir().expect("a directory");
    let mut repository = signed(0, b"web");
    repository.set_policy(TrustLevel::Images, &[]);
    let older = repository.clone();
    repository.set_policy(TrustLevel::Images, &[b"web"]);
    WorkerTrustStore::open(directory.path(), None).update(repository.wire(), 1);
    for epoch in [1, 2] {
        let trust = WorkerTrustStore::open(directory.path(), None);
        trust.update(older.wire(), epoch);
        let result = trust.check(&image(b"web"), NOW);
        assert!(
            matches!(
                result,
                Err(TrustDenial::Admission(AdmissionDenial::Revoked { .. }))
            ),
            "{result:?}"
        );
    }
}

#[test]
fn worker_accepts_a_new_tuf_root_after_a_restore_only_at_the_default_trust_level() {
    for (level, is_pinned_again) in [(TrustLevel::Pinned, true), (TrustLevel::Images, false)] {
        let directory = tempdir().expect("a directory");
        let trust = WorkerTrustStore::open(directory.path(), None);
        let mut repository = TestRepository::new(0);
        repository.set_policy(level, &[]);
        trust.update(repository.wire(), 1);
        trust.start_session();
        trust.update(signed(9, b"web").wire(), 2);
        assert_eq!(allows(&trust, b"web"), is_pinned_again, "{level}");
    }
}

#[test]
fn worker_accepts_older_tuf_snapshot_metadata_after_the_cluster_is_restored() {
    let directory = tempdir().expect("a directory");
    let trust = WorkerTrustStore::open(directory.path(), None);
    let mut backup = signed(0, b"web");
    backup.set_policy(TrustLevel::Images, &[]);
    let mut newer = backup.clone();
    newer.sign(b"later");
    trust.update(newer.wire(), 1);
    trust.start_session();
    trust.update(backup.wire(), 2);
    assert!(allows(&trust, b"web"));
}

#[test]
fn worker_uses_its_own_newer_role_after_a_restore_and_never_the_older_one() {
    let directory = tempdir().expect("a directory");
    let mut backup = signed(0, b"web");
    backup.sign(b"removed");
    backup.set_policy(TrustLevel::Images, &[]);
    let mut newer = backup.clone();
    newer.change(|editor| {
        editor
            .remove_target(role::CLUSTER, &image(b"removed").path)
            .map(drop)
    });
    newer.sign(b"later");
    let trust = WorkerTrustStore::open(directory.path(), None);
    trust.update(newer.wire(), 1);
    assert!(allows(&trust, b"later"));

    let restarted = WorkerTrustStore::open(directory.path(), None);
    restarted.update(backup.wire(), 2);
    let result = restarted.check(&image(b"web"), NOW + 400 * DAY);
    assert!(
        matches!(result, Err(TrustDenial::Admission(AdmissionDenial::Stale { .. }))),
        "{result:?}"
    );
    assert!(allows(&restarted, b"web"), "a failover to this node works");
    assert!(!allows(&restarted, b"removed"));
}

#[test]
fn worker_keeps_its_newer_policy_after_a_restore_and_runs_what_is_signed_since() {
    let directory = tempdir().expect("a directory");
    let mut restored = signed(0, b"web");
    restored.sign(b"bad");
    restored.set_policy(TrustLevel::Images, &[]);
    let mut lost = restored.clone();
    lost.set_policy(TrustLevel::Images, &[b"bad"]);
    lost.change(|editor| editor.renew(role::ROOT));
    WorkerTrustStore::open(directory.path(), None).update(lost.wire(), 1);

    restored.now_ms = lost.now_ms;
    restored.sign(b"new");
    let trust = WorkerTrustStore::open(directory.path(), None);
    trust.update(restored.wire(), 2);
    assert!(allows(&trust, b"new"));
    // After a restart, the worker has only its own record.
    for trust in [trust, WorkerTrustStore::open(directory.path(), None)] {
        assert_eq!(trust.level(), Some(TrustLevel::Images));
        assert!(allows(&trust, b"web") && !allows(&trust, b"bad") && !allows(&trust, b"unsigned"));
    }
}

#[test]
fn key_that_was_replaced_after_the_backup_signs_nothing_after_the_restore() {
    let directory = tempdir().expect("a directory");
    let mut restored = signed(0, b"web");
    restored.set_policy(TrustLevel::Images, &[]);
    let mut lost = restored.clone();
    let new_key = RoleSigners::any_of([Ed25519Signer::from_seed(&[1; 32]).public_key().clone()]);
    lost.change_with(1, |editor| {
        editor.set_delegation_signers(role::CLUSTER, &new_key)?;
        editor.renew(role::CLUSTER)
    });
    let trust = WorkerTrustStore::open(directory.path(), None);
    trust.update(lost.wire(), 1);
    assert!(allows(&trust, b"web"));

    restored.now_ms = lost.now_ms;
    restored.sign(b"bad");
    trust.start_session();
    trust.update(restored.wire(), 2);
    assert!(allows(&trust, b"web") && !allows(&trust, b"bad"));
}

#[test]
fn worker_discards_endless_trust_metadata_and_keeps_what_it_has_accepted() {
    let directory = tempdir().expect("a directory");
    let trust = WorkerTrustStore::open(directory.path(), None);
    trust.update(signed(0, b"web").wire(), 1);
    assert!(allows(&trust, b"web"));
    for name in ["first", "second"] {
        let content = vec![0; MAX_OFFERED_BYTES / 2];
        trust.update(
            vec![wire::TrustMetadataFile {
                name: name.into(),
                content,
            }],
            1,
        );
    }
    let result = trust.check(&image(b"other"), NOW);
    assert!(
        matches!(
            result,
            Err(TrustDenial::Rejected(TrustError::LimitExceeded { .. }))
        ),
        "{result:?}"
    );
    assert!(allows(&trust, b"web"));
}

#[test]
fn worker_restarts_an_already_verified_task_despite_expired_trust_metadata() {
    let directory = tempdir().expect("a directory");
    let mut repository = signed(0, b"web");
    repository.sign(b"new");
    let trust = WorkerTrustStore::open(directory.path(), None);
    trust.update(repository.wire(), 1);
    assert!(allows(&trust, b"web"));

    let (restarted, much_later) = (WorkerTrustStore::open(directory.path(), None), NOW + 400 * DAY);
    assert_eq!(restarted.check(&image(b"web"), much_later), Ok(()));
    let result = restarted.check(&image(b"new"), much_later);
    assert!(
        matches!(result, Err(TrustDenial::Admission(AdmissionDenial::Stale { .. }))),
        "{result:?}"
    );
}

#[test]
fn what_ran_under_the_managers_root_stays_admitted_only_if_the_key_holders_sign_it() {
    let directory = tempdir().expect("a directory");
    let mut repository = signed(0, b"web");
    repository.sign(b"bad");
    let trust = WorkerTrustStore::open(directory.path(), None);
    trust.update(repository.wire(), 1);
    assert!(allows(&trust, b"web") && allows(&trust, b"bad"));

    let holders = RoleSigners::any_of([Ed25519Signer::from_seed(&[1; 32]).public_key().clone()]);
    repository.change_with(1, |editor| {
        editor.remove_target(role::CLUSTER, &image(b"bad").path)?;
        editor.set_top_level_signers(role::ROOT, &holders)
    });
    trust.update(repository.wire(), 1);

    let restarted = WorkerTrustStore::open(directory.path(), None);
    for trust in [&trust, &restarted] {
        let state = lock(&trust.state);
        let record = &state.as_ref().expect("a valid state").record;
        assert!(!record.has_admitted(&image(b"bad").path));
    }
    assert_eq!(restarted.check(&image(b"web"), NOW + 400 * DAY), Ok(()));
}

#[test]
fn worker_enforces_the_tuf_root_and_minimum_level_pinned_by_its_host() {
    let directory = tempdir().expect("a directory");
    let mut repository = signed(0, b"web");
    let trust = WorkerTrustStore::open(directory.path(), Some(&repository.host_file("images")));
    let check = || trust.check(&image(b"web"), NOW);
    assert_eq!(check(), Err(TrustDenial::NoMetadata));
    trust.update(signed(9, b"web").wire(), 1);
    assert!(matches!(check(), Err(TrustDenial::Rejected(_))));
    trust.update(repository.wire(), 1);
    assert!(matches!(check(), Err(TrustDenial::LevelTooLow { .. })));
    let with_request = trust.check_import(("", "data"), |_| None, &repository.wire(), NOW);
    assert!(matches!(with_request, Err(TrustDenial::LevelTooLow { .. })));
    repository.set_policy(TrustLevel::Images, &[]);
    trust.update(repository.wire(), 1);
    assert_eq!(check(), Ok(()));
}

#[test]
fn worker_starts_no_task_if_its_stored_trust_state_is_corrupt() {
    let (directory, repository) = (tempdir().expect("a directory"), signed(0, b"web"));
    let invalid_host_file = WorkerTrustStore::open(directory.path(), Some("level = none"));
    std::fs::write(directory.path().join("trust"), b"").expect("written");
    for trust in [invalid_host_file, WorkerTrustStore::open(directory.path(), None)] {
        trust.update(repository.wire(), 1);
        assert!(trust.level().is_some());
        assert!(matches!(
            trust.check(&image(b"web"), NOW),
            Err(TrustDenial::Unusable(_))
        ));
    }
}
