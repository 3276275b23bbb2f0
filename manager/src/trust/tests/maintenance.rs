//! Tests of the leader's maintenance of the TUF repository.

use bulkhead_proto::limits;
use bulkhead_proto::wire::{Service, ServiceSpec, ServiceVersion};
use bulkhead_raft::state::{create, delete};

use super::*;

fn image() -> Image {
    Image {
        id: vec![1; 16],
        name: "web:1".into(),
        manifest_digest: vec![7; 32],
        ..Default::default()
    }
}

fn service() -> Service {
    let spec = ServiceSpec {
        name: "web".into(),
        image_id: image().id,
        ..Default::default()
    };
    Service {
        id: vec![2; 16],
        versions: vec![ServiceVersion {
            number: 1,
            spec: Some(spec),
            ..Default::default()
        }],
        ..Default::default()
    }
}

fn add_new_key(cluster: &mut TestCluster) {
    cluster.edit_cluster(|cluster, ring| add_key(cluster, ring).expect("encrypted"));
}

fn expiring_roles(cluster: &TestCluster, access: &UserAccess) -> Vec<String> {
    let expiring = warnings(&cluster.state, access, cluster.now_ms).expiring;
    expiring.into_iter().map(|expiring| expiring.role).collect()
}

#[test]
fn new_tuf_repository_needs_no_maintenance_until_its_timestamp_must_be_renewed() {
    let mut cluster = TestCluster::new();
    assert_eq!((cluster.is_signed(PATH), cluster.maintain()), (Ok(false), 0));
    let snapshot = file(&cluster.state, role::SNAPSHOT).cloned();
    cluster.now_ms += DAY / 3;
    assert_eq!(cluster.maintain(), 1);
    assert_eq!(file(&cluster.state, role::SNAPSHOT).cloned(), snapshot);
}

#[test]
fn existing_cluster_gets_a_tuf_repository_that_lists_its_images() {
    let mut cluster = TestCluster::new();
    let files = cluster.state.all::<TrustFile>().map(delete).collect();
    cluster.commit_changes(files);
    cluster.edit_cluster(|cluster, _| cluster.trust_keys.clear());
    cluster.commit_changes(vec![create(image()), create(service())]);
    cluster.maintain();
    let paths = image_paths(&image()).expect("a valid name");
    assert_eq!(cluster.is_signed(&paths.digest), Ok(true));
    assert_eq!(cluster.is_signed(&paths.tag.expect("a tag")), Ok(true));
}

#[test]
fn deleting_an_image_removes_only_its_own_tuf_entries() {
    let mut cluster = TestCluster::new();
    let paths = image_paths(&image()).expect("a valid name");
    cluster.sign_as_managers(add_path);
    cluster.commit_changes(vec![create(image()), create(service())]);
    cluster.maintain();
    cluster.commit_changes(vec![delete(&service())]);
    assert_eq!(cluster.maintain(), 0, "an unused image stays pinned");
    cluster.commit_changes(vec![delete(&image())]);
    cluster.maintain();
    assert_eq!(
        (cluster.is_signed(&paths.digest), cluster.is_signed(PATH)),
        (Ok(false), Ok(true))
    );
}

#[test]
fn trust_metadata_is_renewed_automatically_after_a_long_cluster_outage() {
    for days in [40, 1_000] {
        let mut cluster = TestCluster::new();
        cluster.sign_as_managers(add_path);
        cluster.now_ms += days * DAY;
        assert!(matches!(cluster.is_signed(PATH), Err(TrustError::Expired { .. })));
        cluster.maintain();
        assert_eq!(cluster.is_signed(PATH), Ok(true), "{days}");
        assert!(expiring_roles(&cluster, &admin()).is_empty());
    }
}

#[test]
fn clock_step_in_either_direction_leaves_no_trace_in_the_trust_metadata() {
    for days in [3, 400, 3_000, -3, -3_000] {
        let mut cluster = TestCluster::new();
        cluster.sign_as_managers(add_path);
        let mut worker = cluster.new_client();
        worker.limit_versions(START);
        for now_ms in [START + days * DAY, START] {
            cluster.now_ms = now_ms;
            cluster.maintain();
            assert_eq!(cluster.is_signed(PATH), Ok(true), "{days}");
        }
        assert_eq!(cluster.is_signed_for(&mut worker, PATH), Ok(true), "{days}");
        for name in [role::TIMESTAMP, role::SNAPSHOT, role::TARGETS, role::CLUSTER] {
            let expires_at = file(&cluster.state, name).expect("stored").expires_at;
            assert!(
                expires_at <= START + millis(role::lifetime(name)) + DAY,
                "{days} {name}"
            );
        }
    }
}

#[test]
fn key_holders_can_take_over_a_cluster_that_was_created_used_and_restored_years_ahead() {
    let now_ms = START + 3_000 * DAY;
    let InitialCluster { state, ring, .. } = InitialCluster::new(now_ms);
    let mut cluster = TestCluster { state, ring, now_ms };
    cluster.sign_as_managers(add_path);
    cluster.now_ms += 1_000;
    let reenroll_until = cluster.now_ms + millis(limits::RECOVERY_GRACE);
    cluster.edit_cluster(|cluster, _| cluster.reenroll_until = reenroll_until);
    cluster.maintain();
    let mut worker = cluster.new_client();
    assert_eq!(cluster.is_signed_for(&mut worker, PATH), Ok(true));

    cluster.now_ms = START;
    cluster.maintain();
    cluster.move_to_key_holders();
    // A key holder signs no later version than this one.
    for name in [role::TARGETS, role::CLUSTER] {
        let status = cluster
            .repository()
            .role_status(name, &StoredTufMetadata(&cluster.state));
        assert_eq!(
            status.map(|status| status.version),
            Ok(START.unsigned_abs()),
            "{name}"
        );
    }
    for mut client in [worker, cluster.new_client()] {
        client.limit_versions(START);
        assert_eq!(cluster.is_signed_for(&mut client, PATH), Ok(true));
    }
}

#[test]
fn cluster_status_warns_30_days_before_offline_signed_metadata_expires() {
    let mut cluster = TestCluster::new();
    cluster.sign_as_managers(add_path);
    cluster.move_to_key_holders();
    cluster.now_ms += 59 * DAY;
    cluster.maintain();
    assert!(expiring_roles(&cluster, &admin()).is_empty());
    cluster.now_ms += 2 * DAY;
    cluster.maintain();
    assert_eq!(expiring_roles(&cluster, &admin()), ["cluster", "stack-shop"]);
    assert_eq!(expiring_roles(&cluster, &deployer("shop")), ["stack-shop"]);

    cluster.now_ms += 1_000 * DAY;
    cluster.maintain();
    let expired = expiring_roles(&cluster, &admin());
    assert_eq!(expired, ["cluster", "root", "stack-shop", "targets"]);
    let renewal = cluster.request(&[1, 2, 4], |editor| {
        expired.iter().try_for_each(|name| editor.renew(name))
    });
    assert_eq!(cluster.submit(&admin(), &renewal), Ok(true));
    assert_eq!(cluster.is_signed(PATH), Ok(true));
}

#[test]
fn leader_replaces_the_tuf_key_of_a_removed_manager_automatically() {
    let mut cluster = TestCluster::new();
    cluster.sign_as_managers(|editor| {
        let mut paths = (0..300).map(|number| format!("services/web/@{number}"));
        paths.try_for_each(|path| editor.add_target(role::CLUSTER, &path, Target::of(b"content")))
    });
    let mut worker = cluster.new_client();
    assert_eq!(cluster.is_signed_for(&mut worker, PATH), Ok(true));
    let exposed = cluster.keys().newest().public_key().clone();
    add_new_key(&mut cluster);
    while let Some((step, description)) =
        crate::trust::maintenance::next_step(&cluster.state, &cluster.ring, cluster.now_ms)
            .expect("valid metadata")
    {
        cluster.commit(step);
        assert_eq!(
            cluster.is_signed_for(&mut worker, PATH),
            Ok(true),
            "{description}"
        );
    }
    assert!(!cluster.keys().contains(&exposed));
    let mut repository = cluster.repository();
    for stored in cluster.state.all::<TrustFile>() {
        let status = repository.role_status(role_of_file(&stored.name), &StoredTufMetadata(&cluster.state));
        assert!(
            !status.expect("a valid role").signers.keys.contains(&exposed),
            "{}",
            stored.name
        );
    }
}

#[test]
fn compromised_manager_tuf_key_is_reported_until_it_is_rotated() {
    let mut cluster = TestCluster::new();
    cluster.move_to_key_holders();
    add_new_key(&mut cluster);
    cluster.now_ms += 2 * DAY;
    cluster.maintain();
    let is_reported =
        |cluster: &TestCluster| warnings(&cluster.state, &admin(), cluster.now_ms).manager_key_exposed;
    assert!(is_reported(&cluster));
    assert_eq!(
        cluster.is_signed(PATH),
        Ok(false),
        "the old key keeps renewing the timestamp"
    );

    let newest = RoleSigners::any_of([cluster.keys().newest().public_key().clone()]);
    let rotation = cluster.request(&[1, 2], |editor| {
        editor.set_top_level_signers(role::SNAPSHOT, &newest)?;
        editor.set_top_level_signers(role::TIMESTAMP, &newest)?;
        editor.delegate(
            role::PUBLISHERS,
            &newest,
            path::repository_patterns("acme/*").expect("a pattern"),
        )
    });
    assert_eq!(cluster.submit(&admin(), &rotation), Ok(true));
    cluster.maintain();
    assert!(!is_reported(&cluster));
    assert_eq!(cluster.is_signed(PATH), Ok(false));
}

#[test]
fn worker_with_newer_tuf_metadata_than_the_backup_accepts_the_restored_tuf_repository() {
    let mut cluster = TestCluster::new();
    cluster.sign_as_managers(add_path);
    let backup = cluster.state.clone();
    cluster.now_ms += 1_000;
    cluster.sign_as_managers(|editor| {
        editor.add_target(role::CLUSTER, "services/later/@1", Target::of(b"later"))
    });
    let mut worker = cluster.new_client();
    assert_eq!(cluster.is_signed_for(&mut worker, PATH), Ok(true));

    cluster.state = backup;
    cluster.now_ms += 1_000;
    assert!(matches!(
        cluster.is_signed_for(&mut worker.clone(), PATH),
        Err(TrustError::Rollback { .. })
    ));
    let reenroll_until = cluster.now_ms + millis(limits::RECOVERY_GRACE);
    cluster.edit_cluster(|cluster, _| cluster.reenroll_until = reenroll_until);
    add_new_key(&mut cluster);
    cluster.maintain();
    assert_eq!(cluster.is_signed_for(&mut worker, PATH), Ok(true));
    assert_eq!(
        root_version(&cluster.state),
        1,
        "key holders may still submit a later root"
    );
    cluster.now_ms = reenroll_until;
    cluster.maintain();
    assert_eq!(
        (
            root_version(&cluster.state),
            cluster.is_signed_for(&mut worker, PATH)
        ),
        (2, Ok(true))
    );
}

#[test]
fn removing_a_tuf_delegation_deletes_its_metadata_file() {
    let mut cluster = TestCluster::new();
    cluster.move_to_key_holders();
    let removal = cluster.request(&[1, 2], |editor| editor.remove_delegation("stack-shop"));
    assert_eq!(cluster.submit(&admin(), &removal), Ok(true));
    cluster.maintain();
    assert!(file(&cluster.state, "stack-shop").is_none() && file(&cluster.state, role::CLUSTER).is_some());
}

#[test]
fn tuf_root_changes_are_audited_but_routine_renewals_are_not() {
    let mut cluster = TestCluster::new();
    let before = cluster.state.audit().head().sequence;
    cluster.now_ms += 100 * DAY;
    assert!(cluster.maintain() > 0);
    assert_eq!(cluster.state.audit().head().sequence, before);
    cluster.now_ms += 100 * DAY;
    cluster.maintain();
    let recorded: Vec<&str> = cluster
        .state
        .audit()
        .since(before)
        .map(|record| record.name.as_str())
        .collect();
    assert_eq!(recorded, ["2.root"]);
}

#[test]
fn image_of_a_running_service_is_signed_again_when_its_publisher_is_trusted_again() {
    let mut cluster = TestCluster::new();
    cluster.move_to_key_holders();
    let image = Image {
        name: "acme/web:1".into(),
        ..image()
    };
    let path = image_paths(&image).expect("a valid name").digest;
    let image = crate::testing::cosigned(image, &key_holder(7));
    cluster.commit_changes(vec![create(image), create(service())]);
    for (publisher, is_listed) in [(8, false), (7, true)] {
        let request = cluster.request(&[1, 2], |editor| {
            let mut policy = editor.document(role::TARGETS)?.policy()?;
            policy.publishers.push(bulkhead_trust::PublisherRule {
                repositories: "acme/*".into(),
                key: key_holder(publisher).public_key().clone(),
            });
            editor.set_policy(&policy)
        });
        assert_eq!(cluster.submit(&admin(), &request), Ok(true));
        cluster.maintain();
        assert_eq!(cluster.is_signed(&path), Ok(is_listed));
    }
}

#[test]
fn worker_that_keeps_a_root_from_before_a_reset_is_behind_although_the_versions_are_equal() {
    use bulkhead_proto::wire::{Cluster, Node, Role};

    use crate::testing::{cluster_of, ring, state};
    use crate::trust::with_reported_root;

    let mut worker = Node {
        id: vec![7; 16],
        name: "w1".into(),
        role: Role::Worker.into(),
        ..Default::default()
    };
    worker.description.get_or_insert_default().trust_root_version = 1;
    let after_reset = |feature_version, worker: &Node| {
        let cluster = Cluster {
            feature_version,
            ..cluster_of(&ring(1), [1; 16], 0)
        };
        let root = TrustFile {
            id: vec![8; 16],
            name: "1.root".into(),
            content: b"new".to_vec(),
            ..Default::default()
        };
        state([create(cluster), create(root), create(worker.clone())])
    };
    let report = |feature_version, worker: &Node, root: &[u8]| {
        let digest = bulkhead_proto::Digest::of(root);
        with_reported_root(
            &after_reset(feature_version, worker),
            worker,
            digest.as_bytes(),
            5,
        )
    };
    let behind = |worker: &Node| warnings(&after_reset(2, worker), &admin(), 0).workers_behind;
    assert_eq!(report(1, &worker, b"old"), None, "release 0.1.0 cannot store it");
    assert_eq!(report(2, &worker, b"new"), None);
    let outdated = report(2, &worker, b"old").expect("a change");
    assert_eq!(
        (behind(&worker), behind(&outdated)),
        (vec![], vec!["w1".to_owned()])
    );
    assert_eq!(report(2, &outdated, b"old"), None);
    assert_eq!(report(2, &outdated, b"new"), Some(worker));
}
