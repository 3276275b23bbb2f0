//! The attacks of the TUF specification (section 1.5.2). The attacker serves the files and holds key 0, the managers'
//! key for the snapshot and the timestamp. Two of the keys 1 to 3 sign everything else.

use std::cell::Cell;

use bulkhead_proto::{ClusterId, limits};
use bytes::Bytes;
use serde_json::{Value, json};

use super::{DAY, NOW, PATH, TestRepository, add, signer, signers};
use crate::document::SignedEnvelope;
use crate::*;

const MANAGERS: &[u8] = &[0];
const KEY_HOLDERS: &[u8] = &[1, 2];

/// Returns a TUF repository with a validly signed target at [`PATH`], whose content is `good`.
fn signed_repository() -> TestRepository {
    let mut repository = TestRepository::new();
    repository.move_to_key_holders();
    repository.change(KEY_HOLDERS, add(b"good")).expect("published");
    repository
}

fn document(files: &MetadataFiles, name: &str) -> Value {
    serde_json::from_slice::<Value>(&files.0[name]).expect("JSON")["signed"].take()
}

fn version(document: &Value) -> u64 {
    document["version"].as_u64().expect("a version")
}

fn store(files: &mut MetadataFiles, name: &str, document: &Value, keys: &[u8]) {
    let mut envelope = SignedEnvelope::unsigned(document);
    for &key in keys {
        envelope.sign(name, &signer(key)).expect("signed");
    }
    files.0.insert(name.to_owned(), envelope.to_bytes());
}

/// Replaces a TUF metadata file with a modified next version that is signed by `keys`.
fn forge(files: &mut MetadataFiles, name: &str, keys: &[u8], edit: impl FnOnce(&mut Value)) {
    let mut next = document(files, name);
    next["version"] = json!(version(&next) + 1);
    edit(&mut next);
    store(files, name, &next, keys);
}

/// Signs a new TUF snapshot and timestamp that list the current metadata of `role`. Unlike `publish`, this
/// validates nothing.
fn list_in_snapshot(files: &mut MetadataFiles, role: &str) {
    for (listing, listed) in [(role::SNAPSHOT, role), (role::TIMESTAMP, role::SNAPSHOT)] {
        let entry = json!({ "version": version(&document(files, listed)) });
        forge(files, listing, MANAGERS, |next| {
            next["meta"][format!("{listed}.json")] = entry
        });
    }
}

/// Forges metadata for the TUF role `cluster` that lists the content `evil` at [`PATH`], and signs it with
/// `keys`.
fn forge_evil_target(files: &mut MetadataFiles, keys: &[u8]) {
    let digest = Target::of(b"evil").digest.hex();
    forge(files, role::CLUSTER, keys, |next| {
        next["targets"][PATH]["hashes"]["sha256"] = json!(digest)
    });
    list_in_snapshot(files, role::CLUSTER);
}

/// Duplicates the first signature of a TUF metadata file. The copy gets the key id `id`, if one is given.
fn repeat_signature(files: &mut MetadataFiles, name: &str, id: Option<&str>) {
    let mut file: Value = serde_json::from_slice(&files.0[name]).expect("JSON");
    let mut copy = file["signatures"][0].clone();
    if let Some(id) = id {
        copy["keyid"] = json!(id);
    }
    file["signatures"].as_array_mut().expect("a list").push(copy);
    files.0.insert(name.to_owned(), file.to_string().into());
}

/// Returns a TUF `delegations` field that delegates every path to `role`, with `key` as its only key.
fn delegation_to(role: &str, key: u8) -> Value {
    let key = signer(key).public_key().clone();
    let paths = path::cluster_patterns();
    let entry =
        json!({ "name": role, "keyids": [key.id()], "threshold": 1, "terminating": false, "paths": paths });
    json!({ "keys": { (key.id()): key }, "roles": [entry] })
}

fn look_up_path(
    client: &mut TrustedRepository,
    source: &dyn MetadataSource,
    path: &str,
) -> Result<Option<Target>, TrustError> {
    client.refresh(source, ExpiryCheck::At(NOW))?;
    Ok(client
        .find(path, source, ExpiryCheck::At(NOW))?
        .and_then(|entry| entry.target()))
}

fn look_up(
    client: &mut TrustedRepository,
    source: &dyn MetadataSource,
) -> Result<Option<Target>, TrustError> {
    look_up_path(client, source, PATH)
}

/// Returns a TUF client that has verified the current target at [`PATH`].
fn up_to_date_client(repository: &TestRepository) -> TrustedRepository {
    let mut client = repository.client();
    look_up(&mut client, &repository.files).expect("valid metadata");
    client
}

fn restarted(client: &TrustedRepository) -> TrustedRepository {
    TrustedRepository::from_accepted_files(client.accepted_files().clone(), RollbackCheck::EveryRole)
        .expect("a root")
}

#[test]
fn tuf_metadata_is_accepted_only_if_signed_by_enough_keys_of_its_role() {
    let repository = signed_repository();
    for keys in [&[][..], &[8, 9], MANAGERS, &[0, 1], KEY_HOLDERS] {
        let mut files = repository.files.clone();
        forge_evil_target(&mut files, keys);
        match look_up(&mut repository.client(), &files) {
            Ok(found) => assert_eq!((keys, found), (KEY_HOLDERS, Some(Target::of(b"evil")))),
            Err(TrustError::ThresholdNotMet { .. }) => assert_ne!(keys, KEY_HOLDERS),
            Err(other) => panic!("{keys:?}: {other}"),
        }
    }
}

#[test]
fn tuf_role_with_a_signature_threshold_of_zero_is_rejected() {
    let repository = signed_repository();
    let mut files = repository.files.clone();
    forge(&mut files, role::TARGETS, KEY_HOLDERS, |next| {
        next["delegations"]["roles"][0]["threshold"] = json!(0)
    });
    list_in_snapshot(&mut files, role::TARGETS);
    forge_evil_target(&mut files, &[]);
    assert!(look_up(&mut repository.client(), &files).is_err());
}

#[test]
fn two_signatures_by_the_same_key_do_not_meet_a_signature_threshold_of_two() {
    let repository = signed_repository();
    let mut files = repository.files.clone();
    forge_evil_target(&mut files, &[1]);
    repeat_signature(&mut files, role::CLUSTER, None);
    assert!(look_up(&mut repository.client(), &files).is_err());
}

#[test]
fn tuf_key_listed_under_two_ids_counts_once_toward_the_signature_threshold() {
    let repository = signed_repository();
    let mut files = repository.files.clone();
    let (alias, alias_id) = (json!(signer(1).public_key()), "ab".repeat(32));
    forge(&mut files, role::TARGETS, KEY_HOLDERS, |next| {
        next["delegations"]["keys"][&alias_id] = alias;
        next["delegations"]["roles"][0]["keyids"] = json!([signer(1).public_key().id(), alias_id]);
    });
    list_in_snapshot(&mut files, role::TARGETS);
    forge_evil_target(&mut files, &[1]);
    repeat_signature(&mut files, role::CLUSTER, Some(&alias_id));
    let found = look_up(&mut repository.client(), &files);
    assert!(matches!(found, Err(TrustError::Malformed { .. })), "{found:?}");
}

#[test]
fn new_tuf_root_is_rejected_unless_the_current_root_keys_signed_it() {
    let repository = signed_repository();
    let mut files = repository.files.clone();
    let mut root = document(&files, "1.root"); // the managers hold all of its roles
    root["version"] = json!(3);
    store(&mut files, "3.root", &root, &[0, 1]);
    let found = look_up(&mut repository.client(), &files);
    assert!(
        matches!(found, Err(TrustError::ThresholdNotMet { .. })),
        "{found:?}"
    );
}

#[test]
fn oversized_tuf_metadata_file_is_rejected_for_every_role() {
    let repository = signed_repository();
    let oversized = Bytes::from(vec![b' '; limits::MAX_TRUST_METADATA_BYTES + 1]);
    for name in [
        "2.root",
        role::TIMESTAMP,
        role::SNAPSHOT,
        role::TARGETS,
        role::CLUSTER,
    ] {
        let mut files = repository.files.clone();
        files.0.insert(name.to_owned(), oversized.clone());
        let mut client = TrustedRepository::from_root(files.0["1.root"].clone(), RollbackCheck::EveryRole)
            .expect("a root");
        let found = look_up(&mut client, &files);
        assert!(
            matches!(found, Err(TrustError::LimitExceeded { .. })),
            "{name}: {found:?}"
        );
    }
}

#[test]
fn deeply_nested_json_is_rejected_without_exhausting_the_stack() {
    let repository = signed_repository();
    let mut files = repository.files.clone();
    let nested = format!(r#"{{"signatures":[],"signed":{}"#, "[".repeat(400_000));
    files.0.insert(role::TIMESTAMP.to_owned(), nested.into());
    let found = look_up(&mut repository.client(), &files);
    assert!(matches!(found, Err(TrustError::Malformed { .. })), "{found:?}");
}

/// A malicious source of TUF metadata that serves an endless chain of valid root versions.
struct EndlessRootRotationSource(Value, Cell<usize>);

impl MetadataSource for EndlessRootRotationSource {
    fn read(&self, request: MetadataRequest<'_>) -> Result<Option<Bytes>, TrustError> {
        self.1.set(self.1.get() + 1);
        let (mut files, mut root) = (MetadataFiles::default(), self.0.clone());
        root["version"] = json!(request.version);
        store(&mut files, role::ROOT, &root, MANAGERS);
        Ok(files.0.remove(role::ROOT))
    }
}

#[test]
fn endless_chain_of_tuf_root_versions_is_cut_off() {
    let repository = TestRepository::new();
    let source = EndlessRootRotationSource(document(&repository.files, "1.root"), Cell::new(0));
    let found = look_up(&mut repository.client(), &source);
    assert!(
        matches!(found, Err(TrustError::LimitExceeded { .. })),
        "{found:?}"
    );
    assert_eq!(source.1.get(), limits::MAX_TRUST_ROOT_VERSIONS);
}

#[test]
fn tuf_target_search_terminates_if_delegations_are_cyclic_or_too_deep() {
    let repository = TestRepository::new();
    let search = |delegate_of: fn(&str) -> String, rollback_check| {
        let (mut files, mut name) = (repository.files.clone(), role::CLUSTER.to_owned());
        let mut next = document(&files, role::CLUSTER);
        for _ in 0..=limits::MAX_TRUST_ROLES_PER_SEARCH {
            next["delegations"] = delegation_to(&delegate_of(&name), 0);
            next["x-bulkhead-role"] = json!(name);
            store(&mut files, &name, &next, MANAGERS);
            list_in_snapshot(&mut files, &name);
            name = delegate_of(&name);
        }
        let mut client =
            TrustedRepository::from_root(files.0["1.root"].clone(), rollback_check).expect("a root");
        look_up(&mut client, &files)
    };
    assert_eq!(search(str::to_owned, RollbackCheck::Snapshot), Ok(None));
    let overlong = search(|name| format!("{name}.0"), RollbackCheck::EveryRole);
    assert!(
        matches!(overlong, Err(TrustError::LimitExceeded { .. })),
        "{overlong:?}"
    );
}

#[test]
fn tuf_client_recovers_from_a_fast_forward_attack_after_key_rotation() {
    let mut repository = signed_repository();
    let mut client = up_to_date_client(&repository);
    let mut stolen = repository.files.clone();
    forge(&mut stolen, role::SNAPSHOT, MANAGERS, |next| {
        next["version"] = json!(1_u64 << 63);
        next["meta"]["cluster.json"]["version"] = json!(1_u64 << 63);
    });
    forge(&mut stolen, role::TIMESTAMP, MANAGERS, |next| {
        next["version"] = json!(1_u64 << 63);
        next["meta"]["snapshot.json"]["version"] = json!(1_u64 << 63);
    });
    client
        .refresh(&stolen, ExpiryCheck::At(NOW))
        .expect("validly signed");
    assert!(matches!(
        look_up(&mut client, &repository.files),
        Err(TrustError::Rollback { .. })
    ));

    let rotation = repository.prepare(KEY_HOLDERS, |editor| {
        editor.set_top_level_signers(role::SNAPSHOT, &signers(&[5], 1))?;
        editor.set_top_level_signers(role::TIMESTAMP, &signers(&[5], 1))
    });
    let files = publish(
        &repository.client(),
        &repository.files,
        &rotation,
        &signer(5),
        NOW,
    );
    repository.files.0.extend(files.expect("published").0);
    for mut client in [restarted(&client), client] {
        assert_eq!(
            look_up(&mut client, &repository.files),
            Ok(Some(Target::of(b"good")))
        );
    }
}

#[test]
fn expired_tuf_metadata_is_detected_even_if_an_attacker_renews_the_timestamp() {
    let mut repository = signed_repository();
    let expired_role = |repository: &TestRepository| match repository.find(PATH) {
        Err(TrustError::Expired { role, .. }) => role,
        other => panic!("{other:?}"),
    };
    repository.now_ms += 2 * DAY;
    assert_eq!(expired_role(&repository), role::TIMESTAMP);
    repository.now_ms += 90 * DAY;
    repository.publish(&MetadataChange::default()).expect("renewed");
    assert_eq!(expired_role(&repository), role::CLUSTER);
}

#[test]
fn old_tuf_targets_metadata_combined_with_a_new_tuf_snapshot_is_rejected() {
    let mut repository = signed_repository();
    let old = repository.files.0[role::CLUSTER].clone();
    let mut client = repository.client();
    repository.change(KEY_HOLDERS, add(b"newer")).expect("published");
    repository.files.0.insert(role::CLUSTER.to_owned(), old);
    let found = look_up(&mut client, &repository.files);
    assert!(matches!(found, Err(TrustError::Mismatch { .. })), "{found:?}");
}

#[test]
fn client_accepts_valid_metadata_after_rejecting_a_malicious_mirror() {
    let mut repository = signed_repository();
    let client = up_to_date_client(&repository);
    repository.change(KEY_HOLDERS, add(b"newer")).expect("published");
    for name in [role::TIMESTAMP, role::SNAPSHOT, role::CLUSTER] {
        let (mut client, mut bad) = (client.clone(), repository.files.clone());
        forge(&mut bad, name, &[9], |_| {});
        assert!(look_up(&mut client, &bad).is_err(), "{name}");
        assert_eq!(
            look_up(&mut client, &repository.files),
            Ok(Some(Target::of(b"newer"))),
            "{name}"
        );
    }
}

#[test]
fn rollback_to_older_tuf_metadata_is_rejected_even_after_a_restart() {
    let mut repository = signed_repository();
    let old = repository.files.clone();
    let changed = repository.change(KEY_HOLDERS, |editor| {
        editor.renew(role::TARGETS)?;
        add(b"newer")(editor)
    });
    changed.expect("published");
    let client = up_to_date_client(&repository);
    for name in [role::TIMESTAMP, role::SNAPSHOT, role::TARGETS, role::CLUSTER] {
        let mut files = repository.files.clone();
        files.0.insert(name.to_owned(), old.0[name].clone());
        let mut clients = vec![client.clone(), restarted(&client)];
        match name {
            role::TIMESTAMP => {}
            role::SNAPSHOT => forge(&mut files, role::TIMESTAMP, MANAGERS, |next| {
                next["meta"] = document(&old, role::TIMESTAMP)["meta"].take();
            }),
            _ => {
                list_in_snapshot(&mut files, name);
                // A manager can make a client forget the snapshot, by claiming that the cluster was restored.
                let mut forgetful = client.clone();
                forgetful.forget_snapshot();
                clients.push(restarted(&forgetful));
            }
        }
        for mut client in clients {
            let found = look_up(&mut client, &files);
            assert!(
                matches!(
                    found,
                    Err(TrustError::Rollback { .. } | TrustError::Mismatch { .. })
                ),
                "{name}: {found:?}"
            );
        }
    }
}

/// Changes the keys of `targets` or of `cluster`, with a threshold of one. Key 5 signs the role again.
fn set_keys(repository: &mut TestRepository, name: &str, keys: &[u8]) {
    repository.now_ms += 1_000;
    let changed = repository.change(&[1, 2, 5], |editor| match name {
        role::TARGETS => editor.set_top_level_signers(name, &signers(keys, 1)),
        _ => editor.delegate(name, &signers(keys, 1), path::cluster_patterns()),
    });
    changed.expect("published");
}

/// Returns a client that has accepted a faked restore, so that only the versions of the targets roles protect it.
fn forgetful(client: &TrustedRepository) -> TrustedRepository {
    let mut client = client.clone();
    client.forget_snapshot();
    restarted(&client)
}

#[test]
fn removing_the_key_that_signed_the_newest_metadata_does_not_allow_a_rollback() {
    for name in [role::TARGETS, role::CLUSTER] {
        let mut repository = signed_repository();
        set_keys(&mut repository, name, &[5, 6]);
        let old = repository.files.0[name].clone();
        repository.now_ms += 1_000;
        let renewed = repository.change(&[6], |editor| editor.renew(name));
        renewed.expect("published");
        let client = up_to_date_client(&repository);
        set_keys(&mut repository, name, &[5]);

        let mut files = repository.files.clone();
        files.0.insert(name.to_owned(), old);
        list_in_snapshot(&mut files, name);
        let found = look_up(&mut forgetful(&client), &files);
        assert!(
            matches!(found, Err(TrustError::Rollback { .. })),
            "{name}: {found:?}"
        );
        assert!(look_up(&mut forgetful(&client), &repository.files).is_ok());
    }
}

#[test]
fn change_of_keys_that_a_manager_has_held_back_does_not_allow_a_rollback() {
    for name in [role::TARGETS, role::CLUSTER] {
        let mut repository = signed_repository();
        set_keys(&mut repository, name, &[5, 6]);
        let mut held_back = repository.clone();
        set_keys(&mut held_back, name, &[5]);
        repository.now_ms += 2 * DAY;
        let renewed = repository.change(&[6], |editor| editor.renew(name));
        renewed.expect("published");

        let found = look_up(&mut forgetful(&up_to_date_client(&repository)), &held_back.files);
        assert!(
            matches!(found, Err(TrustError::Rollback { .. })),
            "{name}: {found:?}"
        );
    }
}

#[test]
fn stolen_key_cannot_block_its_role_by_publishing_a_huge_version() {
    for name in [role::TARGETS, role::CLUSTER] {
        let mut repository = signed_repository();
        set_keys(&mut repository, name, &[5, 6]);
        let mut stolen = repository.files.clone();
        forge(&mut stolen, name, &[6], |next| {
            next["version"] = json!(1_u64 << 62)
        });
        let file = ChangedMetadataFile {
            content: stolen.0[name].clone(),
            base_version: version(&document(&repository.files, name)),
        };
        let change = MetadataChange::of([(name.to_owned(), file)].into());
        let error = repository.publish(&change).expect_err("too far ahead");
        assert!(error.to_string().contains("ahead of the time"), "{name}: {error}");
    }
}

#[test]
fn signing_key_of_a_stack_cannot_replace_the_tuf_metadata_of_another_role() {
    let mut repository = signed_repository();
    let shop = role::for_stack("shop");
    let delegated = repository.change(&[1, 2, 7], |editor| {
        editor.delegate(&shop, &signers(&[7], 1), path::stack_patterns("shop"))
    });
    delegated.expect("published");
    let mut client = up_to_date_client(&repository);
    let mut files = repository.files.clone();
    forge(&mut files, &shop, &[7], |next| {
        next["delegations"] = delegation_to(role::CLUSTER, 7)
    });
    list_in_snapshot(&mut files, &shop);
    forge_evil_target(&mut files, &[7]);
    assert!(look_up_path(&mut client, &files, &format!("stacks/shop/{PATH}")).is_err());
    assert_eq!(
        client.accepted_files()[role::CLUSTER],
        repository.files.0[role::CLUSTER]
    );
}

#[test]
fn tuf_metadata_of_one_role_is_not_accepted_for_another_role_with_the_same_keys() {
    let mut repository = signed_repository();
    let shop = role::for_stack("shop");
    repository.now_ms += 1_000;
    // The entry has no effect in the stack's role, so the key holders have no reason to remove it.
    let delegated = repository.change(KEY_HOLDERS, |editor| {
        editor.delegate(&shop, &signers(&[1, 2, 3], 2), path::stack_patterns("shop"))?;
        editor.add_target(&shop, PATH, Target::of(b"evil"))
    });
    delegated.expect("published");
    let mut files = repository.files.clone();
    files
        .0
        .insert(role::CLUSTER.to_owned(), repository.files.0[&shop].clone());
    list_in_snapshot(&mut files, role::CLUSTER);
    let found = look_up(&mut repository.client(), &files);
    assert!(matches!(found, Err(TrustError::Malformed { .. })), "{found:?}");
}

const OWN_CLUSTER: ClusterId = ClusterId::from_bytes([1; 16]);
const OTHER_CLUSTER: ClusterId = ClusterId::from_bytes([2; 16]);

/// Signs the roles `names` again, for `cluster`.
fn renew_for(repository: &mut TestRepository, cluster: ClusterId, names: &[&str]) {
    repository.now_ms += 1_000;
    let renewed = repository.change(KEY_HOLDERS, |editor| {
        names.iter().try_for_each(|name| editor.renew(name))?;
        editor.name_cluster(cluster)
    });
    renewed.expect("published");
}

#[test]
fn metadata_that_was_signed_for_another_cluster_with_the_same_keys_is_rejected() {
    let unnamed = signed_repository();
    let mut client = up_to_date_client(&unnamed);
    client.expect_cluster(OWN_CLUSTER);
    let all = [role::ROOT, role::TARGETS, role::CLUSTER];
    for names in [&all[..], &[role::TARGETS], &[role::CLUSTER]] {
        let (mut own, mut other) = (unnamed.clone(), unnamed.clone());
        renew_for(&mut own, OWN_CLUSTER, names);
        renew_for(&mut other, OTHER_CLUSTER, names);
        let found = look_up(&mut client.clone(), &own.files);
        assert_eq!(found, Ok(Some(Target::of(b"good"))), "{names:?}");
        let role = names[0].to_owned();
        let found = look_up(&mut client.clone(), &other.files);
        assert_eq!(found, Err(TrustError::OtherCluster { role }));
    }
}

#[test]
fn metadata_without_a_cluster_is_valid_only_until_its_role_or_the_root_names_one() {
    let without_cluster = |repository: &TestRepository| {
        let mut files = repository.files.clone();
        forge(&mut files, role::CLUSTER, KEY_HOLDERS, |next| {
            next.as_object_mut()
                .expect("a document")
                .remove("x-bulkhead-cluster");
        });
        list_in_snapshot(&mut files, role::CLUSTER);
        files
    };
    let rejected = Err(TrustError::NoCluster {
        role: role::CLUSTER.to_owned(),
    });
    let mut repository = signed_repository();
    // The root cannot name the cluster before all roles do.
    renew_for(&mut repository, OWN_CLUSTER, &[role::ROOT, role::TARGETS]);
    assert!(look_up(&mut up_to_date_client(&repository), &without_cluster(&repository)).is_ok());

    renew_for(&mut repository, OWN_CLUSTER, &[role::CLUSTER]);
    let client = up_to_date_client(&repository);
    assert_eq!(
        look_up(&mut restarted(&client), &without_cluster(&repository)),
        rejected
    );

    // This client has never seen the role.
    renew_for(&mut repository, OWN_CLUSTER, &[role::ROOT]);
    assert_eq!(
        look_up(&mut repository.client(), &without_cluster(&repository)),
        rejected
    );
}

#[test]
fn key_holder_does_not_sign_a_pending_change_for_another_cluster() {
    let repository = signed_repository();
    let change = repository.prepare(&[], |editor| {
        editor.renew(role::CLUSTER)?;
        editor.name_cluster(OTHER_CLUSTER)
    });
    let mut client = repository.client();
    client.expect_cluster(OWN_CLUSTER);
    let requirements = change.requirements(&mut client, &repository.files);
    assert!(matches!(requirements, Err(TrustError::OtherCluster { .. })));
}

#[test]
fn key_holder_does_not_sign_a_pending_change_that_hides_fields_from_the_review() {
    let repository = signed_repository();
    let sign_renewal = |edit: &dyn Fn(&mut Value)| {
        let mut change = repository.prepare(&[], |editor| editor.renew(role::CLUSTER));
        let file = change.files.get_mut(role::CLUSTER).expect("the renewed role");
        let mut envelope: Value = serde_json::from_slice(&file.content).expect("JSON");
        edit(&mut envelope["signed"]);
        file.content = envelope.to_string().into();
        let requirements = change.requirements(&mut repository.client(), &repository.files)?;
        change.sign(&requirements, &signer(1))
    };
    assert_eq!(sign_renewal(&|_| {}), Ok(1));
    // The first root gives every role to the managers.
    let root = document(&repository.files, "1.root");
    let as_next_root = |next: &mut Value| {
        for field in ["_type", "keys", "roles"] {
            next[field] = root[field].clone();
        }
        next["version"] = json!(3);
    };
    let edits: [&dyn Fn(&mut Value); 5] = [
        &as_next_root,
        &|next| next["x-bulkhead-role"] = json!(role::TARGETS),
        &|next| {
            drop(
                next.as_object_mut()
                    .expect("a document")
                    .remove("x-bulkhead-role"),
            )
        },
        &|next| next["targets"][PATH]["unknown"] = json!(true),
        &|next| next["expires"] = json!("+009000-01-01T00:00:00Z"),
    ];
    for (number, edit) in edits.into_iter().enumerate() {
        let signed = sign_renewal(edit);
        assert!(
            matches!(signed, Err(TrustError::Malformed { .. })),
            "{number}: {signed:?}"
        );
    }
}

#[test]
fn key_holder_does_not_sign_a_pending_change_that_would_replace_later_changes() {
    let repository = signed_repository();
    let check = |name: &str, version: i64| {
        let mut change = repository.prepare(&[], |editor| match name {
            "stack-shop" => editor.delegate(name, &signers(&[1], 1), path::stack_patterns("shop")),
            _ => editor.renew(name),
        });
        let file = change.files.get_mut(name).expect("the edited role");
        let mut envelope: Value = serde_json::from_slice(&file.content).expect("JSON");
        envelope["signed"]["version"] = json!(version);
        file.content = envelope.to_string().into();
        change.check_versions(&mut repository.client(), &repository.files, NOW)
    };
    for (name, allowed, too_high) in [
        (role::ROOT, 3, 4),
        (role::TARGETS, NOW + 60_000, NOW + DAY),
        (role::CLUSTER, NOW + 60_000, i64::MAX),
        ("stack-shop", NOW + 60_000, NOW + DAY),
    ] {
        assert_eq!(check(name, allowed), Ok(()), "{name}");
        let checked = check(name, too_high);
        assert!(
            matches!(checked, Err(TrustError::Malformed { .. })),
            "{name}: {checked:?}"
        );
    }
    // The next version is allowed even if the current one is ahead of this signer's clock.
    let next = repository.prepare(&[], |editor| editor.renew(role::TARGETS));
    assert_eq!(
        next.check_versions(&mut repository.client(), &repository.files, NOW - DAY),
        Ok(())
    );
}

#[test]
fn signer_detects_that_a_manager_withholds_or_replaces_its_change() {
    let is_published = |change: &MetadataChange, repository: &TestRepository| {
        change
            .check_published(&mut repository.client(), &repository.files)
            .is_ok()
    };
    let mut repository = signed_repository();
    let change = repository.prepare(KEY_HOLDERS, add(b"newer"));
    assert!(!is_published(&change, &repository));
    repository.publish(&change).expect("published");
    assert!(is_published(&change, &repository));
    repository.change(KEY_HOLDERS, add(b"newest")).expect("published");
    assert!(is_published(&change, &repository));

    let mut honest = TestRepository::new();
    let mut hostile = honest.clone();
    let init = honest.prepare(&[0, 1], |editor| {
        editor.set_top_level_signers(role::ROOT, &signers(&[1], 1))
    });
    honest.publish(&init).expect("published");
    assert!(is_published(&init, &honest));
    let replaced = hostile.change(MANAGERS, |editor| {
        editor.set_top_level_signers(role::ROOT, &signers(&[0, 1], 1))
    });
    replaced.expect("published");
    assert!(!is_published(&init, &hostile));
}

#[test]
fn delegated_tuf_role_may_delegate_only_to_its_hash_bins() {
    let publish_with = |field: &str, value: Value| {
        let mut repository = TestRepository::new();
        let mut change = repository.prepare(&[], |editor| editor.renew(role::CLUSTER));
        let renewed = change.files[role::CLUSTER].clone();
        let mut files = MetadataFiles([(role::CLUSTER.to_owned(), renewed.content)].into());
        let (mut parent, mut bin) = (document(&files, role::CLUSTER), document(&files, role::CLUSTER));
        bin["x-bulkhead-role"] = json!("cluster.0");
        parent["delegations"] = delegation_to("cluster.0", 0);
        parent["delegations"]["roles"][0]["paths"] = Value::Null;
        parent["delegations"]["roles"][0][field] = value;
        for (name, next) in [(role::CLUSTER, parent), ("cluster.0", bin)] {
            store(&mut files, name, &next, MANAGERS);
            let file = ChangedMetadataFile {
                content: files.0[name].clone(),
                base_version: renewed.base_version,
            };
            change.files.insert(name.to_owned(), file);
        }
        repository.publish(&change)
    };
    assert_eq!(publish_with("path_hash_prefixes", json!(["0"])), Ok(()));
    for field in ["paths", "path_hash_prefixes"] {
        let published = publish_with(field, json!(vec!["0"; 10_000]));
        assert!(
            matches!(published, Err(TrustError::Malformed { .. })),
            "{published:?}"
        );
    }
}

#[test]
fn delegation_with_an_invalid_path_pattern_is_not_published() {
    let publish_with = |pattern: &str| {
        let mut repository = TestRepository::new();
        let mut change = repository.prepare(&[], |editor| editor.renew(role::TARGETS));
        let file = change.files.get_mut(role::TARGETS).expect("renewed");
        let mut files = MetadataFiles([(role::TARGETS.to_owned(), file.content.clone())].into());
        let mut targets = document(&files, role::TARGETS);
        targets["delegations"]["roles"][0]["paths"] = json!(["*", pattern]);
        store(&mut files, role::TARGETS, &targets, MANAGERS);
        file.content = files.0[role::TARGETS].clone();
        repository.publish(&change)
    };
    assert_eq!(publish_with("*/*"), Ok(()));
    let published = publish_with("*/***");
    assert!(
        matches!(published, Err(TrustError::Malformed { .. })),
        "{published:?}"
    );
}
