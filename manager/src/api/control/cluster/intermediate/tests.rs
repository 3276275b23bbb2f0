use bulkhead_proto::limits;
use bulkhead_proto::wire::{Node, Role, Rotation, RotationPhase};
use bulkhead_raft::state::{create, replace};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer};

use super::*;
use crate::api::control::testing::assert_error;
use crate::ca::rotation::{self, NewRootSigningReadiness, RotationOptions};
use crate::ca::schedule::{RootSchedule, RotationObstacle};
use crate::testing::{InitialCluster, commit};
use crate::wall_clock::ObservedTime;

const NOW: i64 = 1_700_000_000_000;

/// Returns a request with a certificate for `key` from a company's CA. All such certificates have the same subject.
fn signed_by_company(key: &PrivateKey) -> RotateRootRequest {
    let params = |name: &str| {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params
    };
    let company = Issuer::new(params("Company"), PrivateKey::generate().expect("a key"));
    RotateRootRequest {
        root: params("Cluster")
            .signed_by(key, &company)
            .expect("signed")
            .der()
            .to_vec(),
        ..Default::default()
    }
}

fn stored(initial: &InitialCluster) -> Cluster {
    initial.state.cluster().expect("initialized").clone()
}

fn choose(
    initial: &InitialCluster,
    request: &RotateRootRequest,
    key: &[u8],
) -> Result<(NewRootCa, Cluster), Status> {
    choose_root(&initial.state, &stored(initial), &initial.ring, request, key, NOW)
}

/// Commits the last step of `started`, as if the manager had renewed its certificate.
fn finish(initial: &mut InitialCluster, mut cluster: Cluster, mut started: Rotation) {
    let manager = Node {
        issuer: trust::key_id(&started.root).expect("a root").to_wire(),
        ..initial.state.node(initial.node).expect("the manager").clone()
    };
    started.set_phase(RotationPhase::Issue);
    cluster.rotation = Some(started);
    commit(&mut initial.state, vec![replace(manager), replace(cluster)]);
    let (step, _) = rotation::plan(
        &initial.state,
        NewRootSigningReadiness::Ready,
        ObservedTime::steady(NOW),
    )
    .expect("the last step");
    commit(&mut initial.state, step.changes);
}

fn rotate(initial: &mut InitialCluster, request: &RotateRootRequest, key: &[u8]) {
    let (next, base) = choose(initial, request, key).expect("accepted");
    let options = RotationOptions {
        deadline: limits::ROTATION_DEADLINE,
        compromised: false,
    };
    let started = rotation::new_rotation(&base, options, &next, vec![1], &initial.ring, NOW).expect("sealed");
    finish(initial, base, started);
}

/// Stores a pending key, and returns it.
fn request_key(initial: &mut InitialCluster) -> PrivateKey {
    let new = with_pending_key(&initial.state, &stored(initial), &initial.ring).expect("allowed");
    commit(&mut initial.state, vec![replace(new)]);
    pending_key(&stored(initial), &initial.ring).expect("stored")
}

#[test]
fn signed_request_becomes_the_root_and_can_be_renewed_with_the_same_subject() {
    let mut initial = InitialCluster::new(NOW);
    for _ in 0..2 {
        let key = request_key(&mut initial);
        assert_eq!(
            request_key(&mut initial).key_id(),
            key.key_id(),
            "the key is kept"
        );
        signing_request(&stored(&initial), &initial.ring, "").expect("the default subject is valid");
        let other = signed_by_company(&PrivateKey::generate().expect("a key"));
        let status = choose(&initial, &other, &[]).expect_err("another key");
        assert_error(&status, Code::BadRoot, "does not match", "ca csr");

        rotate(&mut initial, &signed_by_company(&key), &[]);
        let cluster = stored(&initial);
        assert_eq!(trust::key_id(&cluster.root_certificate), Ok(key.key_id()));
        assert_eq!(cluster.intermediate_subject, "CN=Cluster");
        assert_eq!(cluster.pending_root_key, None);
    }
    let schedule = RootSchedule::of(&initial.state).expect("no rotation");
    assert_eq!(schedule.obstacle, Some(RotationObstacle::Intermediate));
    rotate(&mut initial, &RotateRootRequest::default(), &[]);
    assert_eq!(stored(&initial).intermediate_subject, "");
}

#[test]
fn intermediate_that_a_former_manager_knows_is_replaced_and_never_accepted_again() {
    let mut initial = InitialCluster::new(NOW);
    let key = PrivateKey::generate().expect("a key");
    rotate(&mut initial, &signed_by_company(&key), key.pkcs8());
    let cluster = stored(&initial);
    let started = rotation::after_exposure(&cluster, &initial.ring, NOW).expect("a rotation");
    finish(&mut initial, cluster, started);
    let cluster = stored(&initial);
    assert_eq!(trust::intermediate_subject(&cluster.root_certificate), None);
    assert_eq!(
        cluster.intermediate_subject, "CN=Cluster",
        "the condition needs it"
    );
    let status = choose(&initial, &signed_by_company(&key), key.pkcs8()).expect_err("exposed");
    assert_error(&status, Code::BadRoot, "a former manager", "new key");
}

#[test]
fn intermediate_is_not_accepted_again_after_a_normal_rotation_or_a_cancellation_that_follows_an_exposure() {
    let mut initial = InitialCluster::new(NOW);
    let key = PrivateKey::generate().expect("a key");
    let request = signed_by_company(&key);
    let (next, base) = choose(&initial, &request, key.pkcs8()).expect("accepted");
    for root_exposed in [false, true] {
        let rotating = Cluster {
            rotation: Some(Rotation {
                phase: RotationPhase::Bundle.into(),
                root: next.root().to_vec(),
                ..Default::default()
            }),
            root_exposed,
            ..base.clone()
        };
        let canceled = rotation::cancel_rotation(&rotating, || false).expect("the old root still signs");
        let again = ca::import::validate_root(&canceled, next.root(), NOW);
        assert_eq!(again.is_err(), root_exposed);
    }

    rotate(&mut initial, &request, key.pkcs8());
    rotate(&mut initial, &RotateRootRequest::default(), &[]);
    let status = choose(&initial, &request, key.pkcs8()).expect_err("used before");
    assert_error(&status, Code::BadRoot, "a former manager", "new key");
}

#[test]
fn pending_key_survives_a_key_ring_rotation_but_not_the_removal_of_a_manager() {
    let mut initial = InitialCluster::new(NOW);
    let key = request_key(&mut initial);
    let settle = |initial: &mut InitialCluster, now_ms: i64| {
        while let Some((step, _)) =
            key_ring_renewal::next_step(&initial.ring, &initial.state, now_ms).expect("planned")
        {
            commit(&mut initial.state, step.changes);
        }
    };
    let later = NOW + 100 * 86_400_000;
    settle(&mut initial, later);
    let mut cluster = stored(&initial);
    assert_eq!(cluster.key_ring[0].created_at, later);
    assert_eq!(
        pending_key(&cluster, &initial.ring).expect("resealed").key_id(),
        key.key_id()
    );

    // An envelope for a node that is not a manager is what a removal leaves behind.
    let former = Node {
        id: vec![77; 16],
        name: "former".into(),
        role: Role::Worker.into(),
        ..Default::default()
    };
    let mut envelope = cluster.key_ring[0].envelopes[0].clone();
    envelope.node_id.clone_from(&former.id);
    cluster.key_ring[0].envelopes.push(envelope);
    commit(&mut initial.state, vec![create(former), replace(cluster)]);
    let status = choose(&initial, &signed_by_company(&key), &[]).expect_err("not replaced yet");
    assert_error(&status, Code::Conflict, "is rotating", "");
    settle(&mut initial, later);
    assert_eq!(stored(&initial).pending_root_key, None);
}

#[test]
fn intermediate_needs_feature_version_2() {
    let initial = InitialCluster::new(NOW);
    let (state, ring) = (&initial.state, &initial.ring);
    let old = Cluster {
        feature_version: 1,
        ..stored(&initial)
    };
    let key = PrivateKey::generate().expect("a key");
    let imported = choose_root(state, &old, ring, &signed_by_company(&key), key.pkcs8(), NOW);
    for status in [
        imported.expect_err("gated"),
        with_pending_key(state, &old, ring).expect_err("gated"),
    ] {
        assert_error(
            &status,
            Code::Unsupported,
            "feature version 2",
            "--feature-version",
        );
    }
}
