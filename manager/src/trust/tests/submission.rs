//! Tests of the changes to the TUF repository that users submit.

use bulkhead_identity::PrivateKey;
use bulkhead_identity::enrollment::join_token::JoinTokenSecret;
use bulkhead_proto::wire::{EnrollRequest, JoinToken, NodeDescription, PendingTrustChange, Role};

use super::*;
use crate::ca::admission::{self, AdmissionError, AdmissionRequest};

const SHOP_PATH: &str = "stacks/shop/services/web/@1";

fn pending_count(cluster: &TestCluster) -> usize {
    cluster.state.all::<PendingTrustChange>().count()
}

fn cluster_of_key_holders() -> TestCluster {
    let mut cluster = TestCluster::new();
    cluster.move_to_key_holders();
    cluster
}

fn add_shop_path(editor: &mut RepositoryEditor<'_>) -> Result<(), TrustError> {
    editor.add_target("stack-shop", SHOP_PATH, Target::of(b"content"))
}

#[test]
fn join_token_without_a_pin_stops_working_at_trust_init() {
    let mut cluster = TestCluster::new();
    let secret = JoinTokenSecret::new(zeroize::Zeroizing::new([1; 16]));
    cluster.commit_changes(vec![bulkhead_raft::state::create(JoinToken {
        id: vec![3; 16],
        role: Role::Worker.into(),
        secret_hash: secret.hash().to_vec(),
        expires_at: START + DAY,
        uses_left: 1,
        ..Default::default()
    })]);
    let join = |cluster: &TestCluster, has_trust_pin: bool| {
        let request = EnrollRequest {
            join_token_secret: secret.expose().to_vec(),
            csr: PrivateKey::generate().expect("random").csr().expect("signed"),
            role: Role::Worker.into(),
            name: "new".into(),
            description: Some(NodeDescription::of_this_release()),
            has_trust_pin,
            ..Default::default()
        };
        let request = AdmissionRequest::from_wire(request, None).expect("well formed");
        admission::plan(&cluster.state, &request, START).map(drop)
    };
    assert_eq!(join(&cluster, false), Ok(()));
    cluster.move_to_key_holders();
    assert_eq!(join(&cluster, false), Err(AdmissionError::NoTrustPin));
    assert_eq!(join(&cluster, true), Ok(()));
}

#[test]
fn deployer_gets_the_role_cluster_only_while_it_lists_nothing_that_is_hidden_from_it() {
    for (listed, is_shared) in [
        ("images/docker.io/library+web/1", true),
        (SHOP_PATH, true),
        ("stacks/blog/volumes/blog_uploads/stack-shop", true),
        ("volumes/uploads/stack-shop", true),
        ("stacks/blog/volumes/blog_uploads/stack-billing", false),
        ("stacks/blog/volumes/blog_uploads/@1", false),
        ("stacks/blog/images/docker.io/library+web/stack-shop", false),
        ("stacks/billing/services/web/@1", false),
        (PATH, false),
    ] {
        let mut cluster = TestCluster::new();
        cluster.sign_as_managers(|editor| editor.add_target(role::CLUSTER, listed, Target::of(b"content")));
        let shared = shared_cluster_role(&cluster.state, &deployer("shop"));
        assert_eq!(shared.is_some(), is_shared, "{listed}");
    }
}

#[test]
fn tuf_change_is_pending_until_a_second_key_holder_signs_it() {
    let mut cluster = cluster_of_key_holders();
    let [first, second] = [1, 3].map(|number| cluster.request(&[number], add_path));
    for _retry in 0..2 {
        assert_eq!(cluster.submit(&admin(), &first), Ok(false));
    }
    let unsigned = cluster.request(&[], add_path);
    assert_eq!(
        cluster.submit(&admin(), &unsigned),
        Ok(false),
        "it removes no signature"
    );
    assert_eq!((pending_count(&cluster), cluster.is_signed(PATH)), (1, Ok(false)));
    for _retry in 0..2 {
        assert_eq!(cluster.submit(&admin(), &second), Ok(true));
    }
    assert_eq!((pending_count(&cluster), cluster.is_signed(PATH)), (0, Ok(true)));
}

#[test]
fn pending_tuf_change_stores_only_valid_service_definitions_of_a_limited_size() {
    let spec = bulkhead_proto::wire::ServiceSpec {
        image_digest: vec![1; 32],
        arguments: vec!["a".repeat(60_000)],
        ..Default::default()
    };
    let definition = bulkhead_trust::ServiceDefinition::new(&spec, Default::default(), [0; 16]);
    let valid = definition.as_bytes().to_vec();
    let mut cluster = cluster_of_key_holders();
    let mut request = cluster.request(&[1], add_path);
    for (definitions, expected) in [
        (vec![Vec::new()], Err(Code::Invalid)),
        (vec![valid.clone(); 5], Err(Code::Invalid)),
        (vec![valid.clone()], Ok(false)),
    ] {
        request.definitions = definitions;
        assert_eq!(cluster.submit(&admin(), &request), expected);
    }
    let stored = cluster.state.all::<PendingTrustChange>().next().expect("pending");
    assert_eq!(stored.definitions, [valid]);
}

#[test]
fn pending_tuf_change_cannot_be_replaced_with_different_content() {
    let mut cluster = cluster_of_key_holders();
    let other =
        |editor: &mut RepositoryEditor<'_>| editor.add_target(role::CLUSTER, PATH, Target::of(b"other"));
    let (pending, mut complete) = (cluster.request(&[1], add_path), cluster.request(&[2, 3], other));
    assert_eq!(cluster.submit(&admin(), &pending), Ok(false));
    assert_eq!(cluster.submit(&admin(), &complete), Err(Code::Conflict));
    complete.change_id = vec![2; 16];
    assert_eq!(cluster.submit(&admin(), &complete), Ok(true));
    assert_eq!(cluster.submit(&admin(), &pending), Err(Code::Conflict));
    cluster.maintain();
    assert_eq!(pending_count(&cluster), 0, "the leader drops an outdated change");
}

#[test]
fn pending_tuf_changes_are_limited_for_each_stack_and_expire() {
    let mut cluster = cluster_of_key_holders();
    let mut request = cluster.request(&[], add_shop_path);
    let results: Vec<_> = (1..=9)
        .map(|number| {
            request.change_id = vec![number; 16];
            cluster.submit(&deployer("shop"), &request)
        })
        .collect();
    assert_eq!(results[7..], [Ok(false), Err(Code::OverLimit)]);
    let mut of_admin = cluster.request(&[1], add_path);
    of_admin.change_id = vec![99; 16];
    assert_eq!(cluster.submit(&admin(), &of_admin), Ok(false));
    cluster.now_ms += 31 * DAY;
    cluster.maintain();
    assert_eq!(pending_count(&cluster), 0);
}

#[test]
fn deployer_can_change_only_the_tuf_role_of_its_own_stack() {
    let mut cluster = cluster_of_key_holders();
    let own = cluster.request(&[4], add_shop_path);
    assert_eq!(cluster.submit(&deployer("billing"), &own), Err(Code::Denied));
    for denied in [
        cluster.request(&[1, 2], add_path),
        cluster.request(&[1, 2], |editor| editor.renew(role::TARGETS)),
        cluster.request(&[1, 2], |editor| editor.renew(role::ROOT)),
    ] {
        assert_eq!(cluster.submit(&deployer("shop"), &denied), Err(Code::Denied));
    }
    for name in ["stack-shop.extra", "stack-shop.a.b"] {
        let mut renamed = own.clone();
        renamed.files[0].role = name.into();
        assert_eq!(cluster.submit(&deployer("shop"), &renamed), Err(Code::OverLimit));
    }
    assert_eq!(cluster.submit(&deployer("shop"), &own), Ok(true));
    assert_eq!(cluster.is_signed(SHOP_PATH), Ok(true));
    assert!(
        may_read_role(&deployer("shop"), "stack-shop.a") && !may_read_role(&deployer("shop"), role::CLUSTER)
    );
}

#[test]
fn managers_sign_tuf_metadata_only_at_an_admins_request() {
    let mut cluster = TestCluster::new();
    let request = cluster.request(&[], add_path);
    assert_eq!(cluster.submit(&deployer(""), &request), Ok(false));
    assert_eq!(cluster.submit(&admin(), &request), Ok(true));
}

#[test]
fn admin_cannot_make_the_managers_sign_once_offline_keys_hold_the_tuf_root() {
    const IMAGE: &str = "images/docker.io/acme+web/@1";
    let mut cluster = cluster_of_key_holders();
    let add_image =
        |editor: &mut RepositoryEditor<'_>| editor.add_target(role::PUBLISHERS, IMAGE, Target::of(b"image"));
    let new_entry = cluster.request(&[], add_image);
    assert_eq!(
        (cluster.submit(&admin(), &new_entry), cluster.is_signed(IMAGE)),
        (Ok(false), Ok(false))
    );

    cluster.sign_as_managers(add_image);
    let mut renewal = cluster.request(&[], |editor| editor.renew(role::PUBLISHERS));
    renewal.change_id = vec![2; 16];
    assert_eq!(
        (cluster.submit(&admin(), &renewal), cluster.is_signed(IMAGE)),
        (Ok(true), Ok(true))
    );
}

#[test]
fn tuf_root_that_removes_the_managers_timestamp_key_is_rejected() {
    let mut cluster = cluster_of_key_holders();
    for name in [role::TIMESTAMP, role::SNAPSHOT] {
        let request = cluster.request(&[1, 2], |editor| {
            editor.set_top_level_signers(name, &key_holders(&[1], 1))
        });
        assert_eq!(
            cluster.submit(&admin(), &request),
            Err(Code::TrustChangeRejected),
            "{name}"
        );
    }
}

#[test]
fn pending_tuf_changes_of_a_deployer_do_not_block_those_of_an_admin() {
    let mut cluster = cluster_of_key_holders();
    let unsigned = [
        cluster.request(&[], add_shop_path),
        cluster.request(&[], add_path),
    ];
    for number in 0..16_u8 {
        let mut request = unsigned[usize::from(number % 2)].clone();
        request.change_id = vec![number + 10; 16];
        assert_eq!(cluster.submit(&deployer(""), &request), Ok(false));
    }
    let rotation = cluster.request(&[1, 5], |editor| {
        editor.delegate("stack-shop", &key_holders(&[5], 1), path::stack_patterns("shop"))
    });
    assert_eq!(cluster.submit(&admin(), &rotation), Ok(false));
    let mut of_targets = cluster.request(&[1], |editor| editor.renew(role::TARGETS));
    of_targets.change_id = vec![2; 16];
    assert_eq!(cluster.submit(&admin(), &of_targets), Ok(false));
}

#[test]
fn restored_cluster_accepts_roots_whose_timestamp_key_is_lost_if_a_later_root_lists_its_own() {
    let mut cluster = cluster_of_key_holders();
    let (backup, own_key) = (
        cluster.state.clone(),
        cluster.keys().newest().public_key().clone(),
    );
    let rotate_to = |cluster: &TestCluster, key| {
        let managers = RoleSigners::any_of([key]);
        cluster.request(&[1, 2], |editor| {
            editor.set_top_level_signers(role::SNAPSHOT, &managers)?;
            editor.set_top_level_signers(role::TIMESTAMP, &managers)
        })
    };
    cluster.edit_cluster(|cluster, ring| add_key(cluster, ring).expect("encrypted"));
    let to_lost_key = rotate_to(&cluster, cluster.keys().newest().public_key().clone());
    assert_eq!(cluster.submit(&admin(), &to_lost_key), Ok(true));
    let mut worker = cluster.new_client();
    assert_eq!(cluster.is_signed_for(&mut worker, PATH), Ok(false));
    let mut repair = rotate_to(&cluster, own_key);
    repair.earlier_roots = vec![to_lost_key.files[0].content.clone()];

    cluster.state = backup;
    assert_eq!(
        cluster.submit(&admin(), &to_lost_key),
        Err(Code::TrustChangeRejected)
    );
    assert_eq!(cluster.submit(&admin(), &repair), Ok(true));
    assert_eq!(root_version(&cluster.state), 4);
    assert_eq!(cluster.is_signed_for(&mut worker, PATH), Ok(false));
}

#[test]
fn metadata_of_another_cluster_with_the_same_keys_is_not_published() {
    let mut cluster = cluster_of_key_holders();
    let mut request = cluster.request(&[], add_path);
    let own = cluster_id(cluster.state.cluster().expect("initialized")).expect("a valid ID");
    let other = bulkhead_proto::ClusterId::from_bytes([0xEE; 16]);
    let text = String::from_utf8(request.files[0].content.clone()).expect("JSON");
    request.files[0].content = text.replace(&own.to_string(), &other.to_string()).into_bytes();
    assert_eq!(cluster.submit(&admin(), &request), Err(Code::TrustChangeRejected));
}
