//! Tests of a TUF repository's life cycle, from its creation to threshold signing.

mod attacks;

use crate::testing::{NOW, TestRepository, signer};
use crate::*;

pub(crate) const DAY: i64 = 86_400_000;
const PATH: &str = "images/docker.io/library+nginx/latest";

pub(crate) fn signers(numbers: &[u8], threshold: usize) -> RoleSigners {
    let keys = numbers
        .iter()
        .map(|&number| signer(number).public_key().clone())
        .collect();
    RoleSigners { keys, threshold }
}

impl TestRepository {
    /// Transfers the TUF roles `root`, `targets` and `cluster` from the managers' key to the test keys 1 to
    /// 3, with a threshold of two.
    pub(crate) fn move_to_key_holders(&mut self) {
        let people = signers(&[1, 2, 3], 2);
        let moved = self.change(&[0, 1, 2], |editor| {
            editor.set_top_level_signers(role::ROOT, &people)?;
            editor.set_top_level_signers(role::TARGETS, &people)?;
            editor.delegate(role::CLUSTER, &people, path::cluster_patterns())
        });
        moved.expect("published");
    }

    pub(crate) fn find(&self, path: &str) -> Result<Option<Target>, TrustError> {
        let found = self
            .client()
            .find(path, &self.files, ExpiryCheck::At(self.now_ms))?;
        Ok(found.and_then(|entry| entry.target()))
    }
}

fn add(content: &'static [u8]) -> impl Fn(&mut RepositoryEditor<'_>) -> Result<(), TrustError> {
    move |editor| editor.add_target(role::CLUSTER, PATH, Target::of(content))
}

#[test]
fn tuf_target_is_found_only_while_it_is_listed_in_signed_metadata() {
    let mut repository = TestRepository::new();
    assert_eq!(repository.client().policy(), Ok(TrustPolicy::default()));
    assert_eq!(repository.find(PATH), Ok(None));
    repository.change(&[0], add(b"a")).expect("published");
    assert_eq!(repository.find(PATH), Ok(Some(Target::of(b"a"))));
    repository
        .change(&[0], |editor| editor.remove_target(role::CLUSTER, PATH).map(drop))
        .expect("published");
    assert_eq!(repository.find(PATH), Ok(None));
}

#[test]
fn tuf_change_is_published_only_with_enough_signatures() {
    let mut repository = TestRepository::new();
    repository.move_to_key_holders();
    for keys in [&[0][..], &[0, 1], &[1, 1]] {
        let published = repository.change(keys, add(b"a"));
        assert!(
            matches!(published, Err(TrustError::ThresholdNotMet { .. })),
            "{keys:?}: {published:?}"
        );
    }
    repository.change(&[1, 3], add(b"a")).expect("published");
    assert_eq!(repository.find(PATH), Ok(Some(Target::of(b"a"))));
}

#[test]
fn tuf_change_that_is_based_on_an_outdated_metadata_version_is_rejected() {
    let mut repository = TestRepository::new();
    repository.now_ms += 10;
    let outdated = repository.prepare(&[0], add(b"a"));
    repository.now_ms -= 5;
    repository.change(&[0], add(b"b")).expect("published");
    assert!(matches!(
        repository.publish(&outdated),
        Err(TrustError::Conflict { .. })
    ));
}

#[test]
fn large_tuf_role_is_split_into_hash_bins_that_survive_a_key_rotation() {
    let mut repository = TestRepository::new();
    let paths: Vec<String> = (0..300).map(|number| format!("{PATH}{number}")).collect();
    let add_all = |editor: &mut RepositoryEditor<'_>| {
        paths
            .iter()
            .try_for_each(|path| editor.add_target(role::CLUSTER, path, Target::of(path.as_bytes())))
    };
    repository.change(&[0], add_all).expect("published");
    repository.move_to_key_holders();
    let mut client = repository.client();
    for path in &paths {
        let found = client
            .find(path, &repository.files, ExpiryCheck::At(NOW))
            .expect("valid")
            .expect("listed");
        assert_eq!(found.target(), Some(Target::of(path.as_bytes())));
        assert_eq!(role::delegator_of(&found.role), role::CLUSTER);
    }
    assert_eq!(repository.prepare(&[1, 2], add(b"a")).files.len(), 1);
}

#[test]
fn tuf_role_delegated_to_a_stack_can_sign_only_for_that_stack() {
    let mut repository = TestRepository::new();
    let shop = role::for_stack("shop");
    let paths = [
        format!("stacks/shop/{PATH}"),
        format!("stacks/billing/{PATH}"),
        PATH.to_owned(),
    ];
    let published = repository.change(&[0, 7], |editor| {
        editor.delegate(&shop, &signers(&[7], 1), path::stack_patterns("shop"))?;
        paths
            .iter()
            .try_for_each(|path| editor.add_target(&shop, path, Target::of(b"a")))
    });
    published.expect("published");
    assert_eq!(
        paths.map(|path| repository.find(&path).expect("valid").is_some()),
        [true, false, false]
    );
}

#[test]
fn tuf_repository_can_be_renewed_after_all_of_its_metadata_has_expired() {
    let mut repository = TestRepository::new();
    repository.change(&[0], add(b"a")).expect("published");
    repository.now_ms += 1_000 * DAY;
    assert!(matches!(repository.find(PATH), Err(TrustError::Expired { .. })));
    let roles = [role::ROOT, role::TARGETS, role::CLUSTER];
    repository
        .change(&[0], |editor| {
            roles.iter().try_for_each(|role| editor.renew(role))
        })
        .expect("published");
    assert_eq!(repository.find(PATH), Ok(Some(Target::of(b"a"))));
}

#[test]
fn renewing_the_tuf_timestamp_writes_one_small_file() {
    let repository = TestRepository::new();
    let files = publish(
        &repository.client(),
        &repository.files,
        &MetadataChange::default(),
        &signer(0),
        NOW + DAY / 2,
    );
    let files = files.expect("published").0;
    assert_eq!(files.keys().collect::<Vec<_>>(), [role::TIMESTAMP]);
    assert!(files[role::TIMESTAMP].len() < 1024);
}

#[test]
fn tuf_role_can_still_be_changed_after_a_clock_that_was_ahead_is_corrected() {
    let mut repository = TestRepository::new();
    repository.now_ms += 365 * DAY;
    repository.change(&[0], add(b"a")).expect("published");
    repository.now_ms += DAY;
    let from_the_future = repository.prepare(&[0], add(b"c"));
    repository.now_ms = NOW;
    assert!(matches!(
        repository.publish(&from_the_future),
        Err(TrustError::Malformed { .. })
    ));
    repository.change(&[0], add(b"b")).expect("published");
    assert_eq!(repository.find(PATH), Ok(Some(Target::of(b"b"))));
}

#[test]
fn version_that_is_ahead_of_the_clock_rises_only_within_its_hour() {
    let mut repository = TestRepository::new();
    repository.now_ms += 365 * DAY;
    repository.change(&[0], add(b"a")).expect("published");
    let mut client = repository.client();
    let mut find = |repository: &TestRepository, now_ms| {
        client.limit_versions(now_ms);
        client.refresh(&repository.files, ExpiryCheck::Skip)?;
        client.find(PATH, &repository.files, ExpiryCheck::Skip).map(drop)
    };
    let is_ahead = |found: Result<(), TrustError>| matches!(found, Err(TrustError::VersionAhead { .. }));
    assert!(is_ahead(find(&repository, NOW)));
    assert_eq!(find(&repository, NOW + 364 * DAY), Ok(()));

    for minutes in [0, 20, 40, 60] {
        repository.now_ms = NOW + 365 * DAY + minutes * 60_000;
        repository.change(&[0], add(b"b")).expect("published");
        assert_eq!(is_ahead(find(&repository, NOW)), minutes == 60, "{minutes}");
    }
}

#[test]
fn version_offset_admits_a_version_from_the_future_and_keeps_the_limit_and_the_rollback_check() {
    let mut repository = TestRepository::new();
    repository.move_to_key_holders();
    let mut client = repository.client();
    // Each lookup is that of a client which the managers have told about a restore.
    let mut find = |repository: &TestRepository| {
        client.forget_snapshot();
        let mut reloaded = TrustedRepository::from_accepted_files(
            client.accepted_files().clone(),
            RollbackCheck::EveryRole,
        )?;
        reloaded.limit_versions(NOW);
        reloaded.refresh(&repository.files, ExpiryCheck::Skip)?;
        let found = reloaded.find(PATH, &repository.files, ExpiryCheck::Skip)?;
        client = reloaded;
        Ok::<_, TrustError>(found.and_then(|entry| entry.target()))
    };
    let future_ms = NOW + 3_000 * DAY;
    repository.now_ms = future_ms;
    repository.change(&[1, 2], add(b"a")).expect("published");
    repository.now_ms = NOW;
    assert!(matches!(find(&repository), Err(TrustError::VersionAhead { .. })));

    let raise =
        |editor: &mut RepositoryEditor<'_>| editor.raise_version_offset(future_ms.unsigned_abs(), NOW);
    assert!(repository.change(&[0], raise).is_err(), "the managers alone");
    repository.change(&[1, 2], raise).expect("published");
    assert_eq!(find(&repository), Ok(Some(Target::of(b"a"))));

    // Versions are times again, and so rise by more than one.
    let older = repository.clone();
    repository.now_ms = NOW + DAY / 2;
    let change = repository.prepare(&[1, 2], add(b"b"));
    let checked = change.check_versions(&mut repository.client(), &repository.files, repository.now_ms);
    assert_eq!(checked, Ok(()));
    repository.publish(&change).expect("published");
    let status = repository.client().role_status(role::CLUSTER, &repository.files);
    assert_eq!(
        status.map(|status| status.version),
        Ok((future_ms + DAY / 2).unsigned_abs())
    );
    assert_eq!(find(&repository), Ok(Some(Target::of(b"b"))));
    assert!(matches!(find(&older), Err(TrustError::Rollback { .. })));

    repository.now_ms = NOW + 2 * DAY;
    repository.change(&[1, 2], add(b"c")).expect("published");
    assert!(matches!(find(&repository), Err(TrustError::VersionAhead { .. })));
}

#[test]
fn version_offset_has_a_limit_and_is_not_inherited_from_the_managers() {
    let mut repository = TestRepository::new();
    let mut client = repository.client();
    let mut editor = RepositoryEditor::new(&mut client, &repository.files);
    assert!(editor.raise_version_offset(u64::MAX, NOW).is_err());

    let future = (NOW + 3_000 * DAY).unsigned_abs();
    let planted = repository.change(&[0], |editor| editor.raise_version_offset(future, NOW));
    planted.expect("published");
    assert_eq!(repository.client().version_offset_ms(), 0);
    repository.move_to_key_holders();
    assert_eq!(repository.client().version_offset_ms(), 0);
}

#[test]
fn expired_metadata_is_published_only_if_it_expires_after_the_metadata_that_it_replaces() {
    let mut repository = TestRepository::new();
    repository.now_ms = NOW - 100 * DAY;
    let from_a_slow_clock = repository.prepare(&[0], add(b"a"));
    repository.now_ms = NOW + DAY;
    let newer_than_the_backup = repository.prepare(&[0], add(b"b"));
    repository.now_ms = NOW + 200 * DAY;
    assert!(matches!(
        repository.publish(&from_a_slow_clock),
        Err(TrustError::Expired { .. })
    ));
    assert_eq!(repository.publish(&newer_than_the_backup), Ok(()));
}

#[test]
fn edited_role_loses_only_its_expired_permits() {
    use bulkhead_proto::{NodeId, wire::VolumePermit};

    let target = Target::of(b"rows");
    let permit = |stack, archive, expires_at| {
        let terms = VolumePermit {
            expires_at,
            serial: 7,
        };
        path::volume_permit(stack, "shop_data", NodeId::from_bytes([4; 16]), archive, terms)
    };
    let entries = [
        (permit("", None, NOW - DAY), false),
        (permit("shop", Some(target.digest), NOW - DAY), false),
        (permit("shop", None, NOW), true),
        (path::volume_archive("shop", "shop_data", target.digest), true),
        (path::volume_access("blog", "shop_data"), true),
    ];
    let repository = TestRepository::new();
    let mut client = repository.client();
    let mut editor = RepositoryEditor::new(&mut client, &repository.files);
    for (listed, _) in &entries {
        editor.add_target(role::CLUSTER, listed, target).expect("added");
    }
    editor.remove_expired_permits(NOW);
    for (listed, is_kept) in &entries {
        let found = editor.target(role::CLUSTER, listed).expect("a valid role");
        assert_eq!(found.is_some(), *is_kept, "{listed}");
    }
}
