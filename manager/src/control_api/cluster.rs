//! The cluster object: its settings, its lock, and the rotation of its root.

use std::time::Duration;

use bulkhead_proto::timeouts::Timeouts;
use bulkhead_proto::wire::{
    Autolock, Cluster, ExternalSigner, GetUnlockKeyResponse, KeyRingEpoch, RotateRootRequest,
    UpdateClusterRequest,
};
use bulkhead_proto::{Code, limits};
use bulkhead_raft::state::State;
use tonic::Status;

use super::change::{Plan, cluster};
use super::check;
use crate::ca::CaError;
use crate::ca::given::{self, GivenError};
use crate::ca::rotation::{self, Next, NoWayBack, Order};
use crate::ca::{signer, signing_refused};
use crate::key_ring::{KeyRing, KeyRingError};
use crate::lock::{self, LockError};
use crate::refusal::{chain, internal, unmet};

/// Whether this request changed the cluster object lately: whatever leaders and managers did to it since, it is done.
pub(super) fn is_retry(cluster: &Cluster, request: &[u8]) -> bool {
    cluster.requests.iter().any(|it| it == request)
}

/// What a request comes to that makes this of the cluster object.
pub(super) fn change(
    state: &State,
    request: &[u8],
    new: impl FnOnce(&Cluster) -> Result<Cluster, Status>,
) -> Result<Plan, Status> {
    let old = cluster(state)?;
    match is_retry(old, request) {
        true => Ok(Plan::done(old)),
        false => Ok(Plan::change(old, new(old)?)),
    }
}

/// Changes settings; `renewed` makes a lock with a new key.
pub(super) fn update(
    cluster: &Cluster,
    request: &UpdateClusterRequest,
    renewed: impl Fn() -> Result<Autolock, LockError>,
) -> Result<Cluster, Status> {
    let mut new = cluster.clone();
    if let validity @ 1.. = request.node_certificate_validity_ms {
        if !limits::CERTIFICATE_VALIDITIES.contains(&Duration::from_millis(validity)) {
            let why = "a node's certificate is valid for 5 minutes to 365 days";
            return Err(check::invalid("node_certificate_validity_ms", why));
        }
        new.settings.get_or_insert_default().node_certificate_validity_ms = validity;
    }
    if let rotation @ 1.. = request.key_rotation_ms {
        if !limits::KEY_ROTATIONS.contains(&Duration::from_millis(rotation)) {
            let why = "an epoch of the key ring lives for 1 hour to 10 years";
            return Err(check::invalid("key_rotation_ms", why));
        }
        new.settings.get_or_insert_default().key_rotation_ms = rotation;
    }
    let current = Timeouts::of(Some(cluster));
    let timeouts = current.updated(request.election_timeout_ms, request.node_timeout_ms);
    let timeouts = timeouts.map_err(|error| check::invalid("timeout", &error.to_string()))?;
    if timeouts != current {
        timeouts.store(new.settings.get_or_insert_default());
    }
    match request.autolock {
        Some(true) if lock::generation(cluster) == 0 && lock::pending(cluster) == 0 => {
            new.autolock = Some(renewed().map_err(|error| not_locked(&error))?);
        }
        Some(false) => new.autolock = lock::off(cluster).or(new.autolock),
        Some(true) | None => {}
    }
    Ok(new)
}

/// Makes the next unlock key; `renewed` makes a lock with it.
pub(super) fn rotate_unlock_key(
    cluster: &Cluster,
    renewed: impl Fn() -> Result<Autolock, LockError>,
) -> Result<Cluster, Status> {
    if lock::generation(cluster) == 0 && lock::pending(cluster) == 0 {
        return Err(not_locked(&LockError::Off));
    }
    Ok(Cluster {
        autolock: Some(renewed().map_err(|error| not_locked(&error))?),
        ..cluster.clone()
    })
}

/// Has managers use the newest unlock key, which an operator has now.
pub(super) fn confirm_unlock_key(cluster: &Cluster, generation: u32) -> Result<Cluster, Status> {
    if lock::generation(cluster) == generation {
        return Ok(cluster.clone());
    }
    let lock = lock::confirmed(cluster, generation).ok_or_else(|| {
        unmet(
            Code::Conflict,
            format!("unlock key {generation} is not the newest"),
            "look at the newest: `bulkhead cluster unlock-key show`",
        )
    })?;
    Ok(Cluster {
        autolock: Some(lock),
        // What stood on disk under the key of before, or in the clear, is to be of no use to who finds it.
        reseal: cluster.reseal + 1,
        ..cluster.clone()
    })
}

/// Begins an epoch of the key ring; `begun` is the ring with it. The leader moves everything to it and forgets the others.
pub(super) fn rotate_key_ring(
    cluster: &Cluster,
    begun: impl Fn() -> Result<Vec<KeyRingEpoch>, KeyRingError>,
) -> Result<Cluster, Status> {
    if cluster.key_ring.len() > 1 {
        return Err(unmet(
            Code::Conflict,
            "the key ring is being renewed already",
            "`bulkhead cluster status` shows how far it is; begin the next one when it ended",
        ));
    }
    Ok(Cluster {
        key_ring: begun().map_err(|error| internal("cannot begin an epoch of the key ring", &error))?,
        ..cluster.clone()
    })
}

/// An unlock key, for a person; the newest, in use or not, where no generation is named.
pub(super) fn unlock_key(
    state: &State,
    ring: &KeyRing,
    generation: u32,
) -> Result<GetUnlockKeyResponse, Status> {
    let cluster = cluster(state)?;
    let asked = match generation {
        0 => lock::generation(cluster).max(lock::pending(cluster)),
        asked => asked,
    };
    if asked == 0 {
        return Err(not_locked(&LockError::Off));
    }
    let key =
        lock::key(cluster, ring, asked).map_err(|error| internal("cannot open the unlock key", &error))?;
    let key = key.ok_or_else(|| {
        Code::NotFound.refuse(
            format!("unlock key {asked} is not kept: no manager of the cluster needs it"),
            "a manager that is locked with it was removed: empty its data folder and join it again",
        )
    })?;
    Ok(GetUnlockKeyResponse {
        index: state.index(),
        generation: asked,
        unlock_key: key.to_text().to_string(),
    })
}

fn not_locked(error: &LockError) -> Status {
    let (code, hint) = match error {
        LockError::Off => (
            Code::Invalid,
            "turn it on first: `bulkhead cluster update --autolock on`",
        ),
        LockError::Behind(_) => (
            Code::Unsafe,
            "start the manager that `bulkhead cluster status` shows with that key, or remove it",
        ),
        LockError::KeyRing(error) => return internal("cannot use the key ring", error),
    };
    unmet(code, error.to_string(), hint)
}

/// Whether a rotation of the root may begin. A manager that missed the last one is in `behind`: after another one
/// the others would not meet it over Raft, and it could be needed for the quorum.
pub(super) fn may_rotate(
    cluster: &Cluster,
    request: &RotateRootRequest,
    behind: Option<&str>,
) -> Result<Order, Status> {
    let deadline = match request.deadline_ms {
        0 => limits::ROTATION_DEADLINE,
        asked => Duration::from_millis(asked),
    };
    if !limits::ROTATION_DEADLINES.contains(&deadline) {
        return Err(check::invalid(
            "deadline_ms",
            "a rotation waits for 10 seconds to 30 days",
        ));
    }
    if cluster.rotation.is_some() {
        return Err(unmet(
            Code::Conflict,
            "a rotation of the root is under way",
            "`bulkhead cluster ca status` shows how far it is; begin the next one when it ended, or take this one back with \
             `bulkhead cluster ca cancel` while the old root still signs",
        ));
    }
    if let (Some(manager), false) = (behind, request.compromised) {
        return Err(Code::Unsafe.refuse(
            format!(
                "manager {manager} has no certificate of the present root yet, and could not rejoin after another rotation"
            ),
            "start it and wait until it is back, or remove it: `bulkhead node rm --force`",
        ));
    }
    Ok(Order {
        deadline,
        compromised: request.compromised,
    })
}

/// The root that a rotation is to lead to: a new one, one that was brought with its key, or one whose key is outside.
pub(super) fn next_root(
    cluster: &Cluster,
    request: &RotateRootRequest,
    key: &[u8],
    now_ms: i64,
) -> Result<Next, Status> {
    let refused = |error: GivenError| {
        Code::BadRoot.refuse(
            format!("the given root is refused: {}", chain(&error)),
            error.hint(),
        )
    };
    if request.compromised && !request.root.is_empty() {
        given::leaves_compromised(cluster, &request.root).map_err(refused)?;
    }
    let Some(signer) = &request.external_signer else {
        if request.root.is_empty() && key.is_empty() {
            return Next::generate(cluster, now_ms).map_err(|error| no_root(&error));
        }
        let given = given::given(cluster, &request.root, key, now_ms).map_err(refused)?;
        return Ok(Next::Here(Box::new(given)));
    };
    if !key.is_empty() {
        return Err(check::invalid(
            "root_key",
            "the key of a root that an external signer signs for stays with the signer",
        ));
    }
    given::fits(cluster, &request.root, now_ms).map_err(refused)?;
    check_signer(signer)?;
    Ok(Next::Outside {
        root: request.root.clone(),
        signer: signer.clone(),
    })
}

fn check_signer(signer: &ExternalSigner) -> Result<(), Status> {
    signer::check(signer).map_err(|error| Code::BadField.refuse(chain(&error), error.hint()))
}

/// Why there is no root to rotate to, or no way to it from the present one.
pub(super) fn no_root(error: &CaError) -> Status {
    signing_refused("cannot make a root", error)
}

/// What it means that the signer of the present root does not certify the next one.
pub(super) fn no_way(cluster: &Cluster, error: &CaError) -> Status {
    match (error, &cluster.external_signer) {
        (CaError::Signer { source, .. }, Some(_)) => Code::SignerFails.refuse(
            format!(
                "the present root's signer does not certify the next root: {}",
                chain(&**source)
            ),
            "let it sign a cross-certificate (docs/reference/external-signer.md); if it is gone for good, rotate with \
             --compromised: nodes that are down then must join again",
        ),
        _ => no_root(error),
    }
}

/// Where a root's signer is to be looked for from now on, if it may be elsewhere.
pub(super) fn may_move_signer(
    cluster: &Cluster,
    signer: Option<&ExternalSigner>,
) -> Result<ExternalSigner, Status> {
    let signer = signer.cloned().unwrap_or_default();
    check_signer(&signer)?;
    if signer::outside(cluster).is_empty() {
        return Err(unmet(
            Code::Conflict,
            "no external signer signs for a root of this cluster",
            "`bulkhead cluster ca rotate --ca-cert FILE --external-signer URL --external-signer-ca FILE` rotates to one",
        ));
    }
    Ok(signer)
}

/// The signer of this root, the present one or the one that a rotation leads to, is there from now on.
pub(super) fn moved_signer(cluster: &Cluster, root: &[u8], signer: ExternalSigner) -> Cluster {
    let mut new = cluster.clone();
    match &mut new.rotation {
        Some(rotation) if rotation.root == root => rotation.external_signer = Some(signer),
        _ => new.external_signer = Some(signer),
    }
    new
}

/// Takes a rotation back, while the old root signs.
pub(super) fn cancel(cluster: &Cluster, most_renewed: impl FnOnce() -> bool) -> Result<Cluster, Status> {
    rotation::cancelled(cluster, most_renewed).map_err(|error| {
        let (message, hint) = match error {
            NoWayBack::NoRotation => (
                "no rotation of the root is under way",
                "there is nothing to cancel; `bulkhead cluster ca status` shows the root",
            ),
            NoWayBack::Issuing => (
                "the new root signs already: nodes that have a certificate of it would be cut off",
                "let it end, as `bulkhead cluster ca status` shows; then rotate again if the new root is not to stay",
            ),
        };
        unmet(Code::Conflict, message, hint)
    })
}

#[cfg(test)]
mod tests {
    use bulkhead_identity::Authority;
    use bulkhead_proto::ClusterId;
    use bulkhead_proto::wire::{Rotation, RotationPhase};

    use super::super::testing::{applied, plan, refused, state};
    use super::*;

    /// In 2026.
    const NOW: i64 = 1_780_000_000_000;

    fn cluster() -> Cluster {
        Cluster {
            id: vec![9; 16],
            ..Default::default()
        }
    }

    #[test]
    fn a_retry_is_done_whatever_became_of_the_cluster_since() {
        let mut state = state([]);
        let raise = |old: &Cluster| {
            Ok(Cluster {
                reseal: old.reseal + 1,
                ..old.clone()
            })
        };
        for request in [1, 2] {
            let plan = plan(change(&state, &[request; 16], raise).expect("planned"));
            applied(&mut state, &[request; 16], plan);
        }
        assert!(change(&state, &[1; 16], raise).is_ok_and(|it| it.changes.is_empty()));
        let same = change(&state, &[3; 16], |old| Ok(old.clone()));
        assert!(same.is_ok_and(|it| it.changes.is_empty()));
    }

    #[test]
    fn the_validity_of_certificates_has_bounds() {
        let update = |validity: Duration| {
            let request = UpdateClusterRequest {
                node_certificate_validity_ms: u64::try_from(validity.as_millis()).expect("small"),
                ..Default::default()
            };
            super::update(&cluster(), &request, || Err(LockError::Off))
        };
        let minutes = |count: u64| Duration::from_secs(60 * count);
        for validity in [minutes(4), minutes(366 * 24 * 60)] {
            let status = update(validity).expect_err("out of bounds");
            refused(&status, Code::BadField, "5 minutes to 365 days", "");
        }
        let set = update(minutes(5)).expect("within them").settings;
        assert_eq!(set.expect("set").node_certificate_validity_ms, 300_000);
        assert_eq!(update(Duration::ZERO).expect("nothing asked for"), cluster());
    }

    #[test]
    fn autolock_goes_on_and_off_and_its_key_rotates_only_while_it_is_on() {
        let locked = |generation| Autolock {
            on: true,
            generation,
            confirmed: generation,
            ..Default::default()
        };
        let with = |autolock| Cluster {
            autolock: Some(autolock),
            ..cluster()
        };
        let set = |cluster: &Cluster, autolock, renewed: fn() -> Result<Autolock, LockError>| {
            let request = UpdateClusterRequest {
                autolock,
                ..Default::default()
            };
            update(cluster, &request, renewed).expect("allowed")
        };
        let on = set(&cluster(), Some(true), || {
            Ok(Autolock {
                on: true,
                generation: 1,
                confirmed: 1,
                ..Default::default()
            })
        });
        assert_eq!(on, with(locked(1)));
        for nothing in [Some(true), None] {
            assert_eq!(set(&on, nothing, || panic!("no new key")), on);
        }
        let off = set(&on, Some(false), || panic!("no new key"));
        assert!(!off.autolock.expect("a lock").on);
        assert_eq!(set(&cluster(), Some(false), || panic!("no new key")), cluster());

        let status = rotate_unlock_key(&cluster(), || Ok(locked(1))).expect_err("it is off");
        refused(&status, Code::Invalid, "autolock is off", "--autolock on");
        let next = rotate_unlock_key(&on, || Ok(locked(2)));
        assert_eq!(next.expect("it is on"), with(locked(2)));
        let seen_by_none = with(Autolock {
            generation: 2,
            ..locked(1)
        });
        let confirmed = confirm_unlock_key(&seen_by_none, 2).expect("the newest");
        assert_eq!(confirmed.autolock, Some(locked(2)));
        assert_eq!(confirm_unlock_key(&on, 1).expect("it is so"), on);
        let status = confirm_unlock_key(&seen_by_none, 3).expect_err("there is none");
        refused(&status, Code::Conflict, "unlock key 3", "unlock-key show");
        let behind = rotate_unlock_key(&on, || Err(LockError::Behind(1))).expect_err("behind");
        refused(&behind, Code::Unsafe, "unlock key 1", "cluster status");
    }

    #[test]
    fn one_rotation_at_a_time_within_its_bounds() {
        let request = |deadline_ms| RotateRootRequest {
            deadline_ms,
            ..Default::default()
        };
        let status = may_rotate(&cluster(), &request(9_999), None).expect_err("too short");
        refused(&status, Code::BadField, "10 seconds", "");
        let usual = may_rotate(&cluster(), &request(0), None).expect("allowed");
        assert_eq!(usual.deadline, limits::ROTATION_DEADLINE);
        let under_way = Cluster {
            rotation: Some(Rotation::default()),
            ..cluster()
        };
        let status = may_rotate(&under_way, &request(0), None).expect_err("the second");
        refused(&status, Code::Conflict, "under way", "cluster ca status");
        let status = may_rotate(&cluster(), &request(0), Some("m2")).expect_err("it would be lost");
        refused(&status, Code::Unsafe, "manager m2", "node rm --force");
        let compromised = RotateRootRequest {
            compromised: true,
            ..request(0)
        };
        let order = may_rotate(&cluster(), &compromised, Some("m2"));
        assert!(order.expect("allowed").compromised);
        refused(&no_root(&CaError::NoRoot), Code::Internal, "", "");
    }

    fn rooted() -> (Cluster, Authority) {
        let authority = Authority::generate(ClusterId::from_bytes([9; 16]), NOW).expect("a root");
        let cluster = Cluster {
            root_certificate: authority.root_der().to_vec(),
            ..cluster()
        };
        (cluster, authority)
    }

    #[test]
    fn a_given_root_that_does_not_fit_is_refused_with_what_to_do() {
        let (cluster, present) = rooted();
        let mut request = RotateRootRequest {
            root: present.root_der().to_vec(),
            ..Default::default()
        };
        let status = next_root(&cluster, &request, present.key_pkcs8(), NOW).expect_err("the same again");
        refused(
            &status,
            Code::BadRoot,
            "the cluster's root already",
            "give another one",
        );
        request.external_signer = Some(signer("https://signer.example:8443"));
        let status = next_root(&cluster, &request, &[], NOW).expect_err("the same again");
        refused(&status, Code::BadRoot, "the cluster's root already", "");
    }

    fn signer(url: &str) -> ExternalSigner {
        ExternalSigner {
            url: url.to_owned(),
            ca: rooted().1.root_der().to_vec(),
        }
    }

    #[test]
    fn an_external_signer_is_given_without_the_key_and_with_an_address_of_its_own() {
        let (cluster, _) = rooted();
        let outside = rooted().1;
        let request = |signer| RotateRootRequest {
            root: outside.root_der().to_vec(),
            external_signer: Some(signer),
            ..Default::default()
        };
        let good = request(signer("https://signer.example:8443/sign"));
        let next = next_root(&cluster, &good, &[], NOW).expect("good");
        assert!(matches!(next, Next::Outside { .. }) && next.root() == outside.root_der());
        let status = next_root(&cluster, &good, outside.key_pkcs8(), NOW).expect_err("its key");
        refused(&status, Code::BadField, "stays with the signer", "");
        for url in ["http://signer.example:8443", "https://a:b@signer.example:1", ""] {
            let status = next_root(&cluster, &request(signer(url)), &[], NOW).expect_err("no address");
            refused(
                &status,
                Code::BadField,
                "address is refused",
                "https://signer.example",
            );
        }
        let mut no_ca = signer("https://signer.example:8443");
        no_ca.ca = b"none".to_vec();
        let status = next_root(&cluster, &request(no_ca), &[], NOW).expect_err("no certificate");
        refused(&status, Code::BadField, "authority is refused", "PEM");
    }

    #[test]
    fn a_signer_that_does_not_certify_the_next_root_can_be_gone_without() {
        let (mut cluster, _) = rooted();
        let error = CaError::Signer {
            url: String::new(),
            source: Box::new(signer::SignerError::Late),
        };
        let status = no_way(&cluster, &error);
        refused(&status, Code::SignerFails, "did not answer", "start the signer");
        cluster.external_signer = Some(signer("https://signer.example:8443"));
        refused(
            &no_way(&cluster, &error),
            Code::SignerFails,
            "did not answer",
            "--compromised",
        );
    }

    #[test]
    fn a_signer_moves_where_there_is_one() {
        let here = signer("https://signer.example:8443");
        let status = may_move_signer(&cluster(), Some(&here)).expect_err("there is none");
        refused(&status, Code::Conflict, "no external signer", "ca rotate");
        let outside = Cluster {
            external_signer: Some(here.clone()),
            ..rooted().0
        };
        let status = may_move_signer(&outside, Some(&signer("ftp://a:1"))).expect_err("no address");
        refused(&status, Code::BadField, "https://", "");
        let there = signer("https://other.example:8443");
        let moved = may_move_signer(&outside, Some(&there)).expect("it moves");
        let new = moved_signer(&outside, &outside.root_certificate, moved);
        assert_eq!(new.external_signer, Some(there));
    }

    #[test]
    fn a_rotation_is_taken_back_while_the_old_root_signs_and_no_later() {
        let status = cancel(&cluster(), || false).expect_err("none is under way");
        refused(&status, Code::Conflict, "no rotation", "nothing to cancel");
        let under_way = |phase: RotationPhase, exposed| Cluster {
            rotation: Some(Rotation {
                phase: phase.into(),
                exposed,
                ..Default::default()
            }),
            ..cluster()
        };
        for exposed in [false, true] {
            let want = Cluster {
                reseal: 1,
                root_exposed: exposed,
                ..cluster()
            };
            let back = cancel(&under_way(RotationPhase::Bundle, exposed), || true);
            assert_eq!(back.expect("the old root signs"), want);
        }
        let status = cancel(&under_way(RotationPhase::Issue, false), || false).expect_err("too late");
        refused(&status, Code::Conflict, "signs already", "let it end");
    }
}
