//! Changes to the cluster object: settings, autolock, and root CA rotation.

pub(crate) mod backup;
mod intermediate;
pub(crate) mod root_rotation;
mod webhooks;

use std::time::Duration;

use bulkhead_platform::error::error_chain;
use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::timeouts::HeartbeatTimeouts;
use bulkhead_proto::wire::{
    Autolock, Cluster, ExternalSigner, GetUnlockKeyResponse, KeyRingEpoch, RotateRootRequest,
    UpdateClusterRequest,
};
use bulkhead_proto::{Code, limits};
use bulkhead_raft::state::State;
use tonic::Status;

use super::change::{PlannedTransaction, cluster};
use super::check;
use super::workloads::default_limits;
use crate::ca::CaError;
use crate::ca::import::{self, ImportRootError};
use crate::ca::rotation::{self, CancelRotationError, NewRootCa, RotationOptions};
use crate::ca::{external_signer, signing_error_status};
use crate::keys::autolock::{self, AutolockError};
use crate::keys::key_ring::{KeyRing, KeyRingError};
use crate::status_error::{failed_precondition, internal};
use crate::versions;

/// Returns whether this request was recently applied to the cluster object, even if other requests have changed the
/// object since.
pub(super) fn is_retry(cluster: &Cluster, request: &[u8]) -> bool {
    cluster.requests.iter().any(|id| id == request)
}

/// Plans to replace the cluster object with the result of the callback `new`, unless the request is a retry.
pub(super) fn change(
    state: &State,
    request: &[u8],
    new: impl FnOnce(&Cluster) -> Result<Cluster, Status>,
) -> Result<PlannedTransaction, Status> {
    let old = cluster(state)?;
    if is_retry(old, request) {
        Ok(PlannedTransaction::done(old))
    } else {
        Ok(PlannedTransaction::change(old, new(old)?))
    }
}

/// Applies a request to change the cluster's settings. The callback `renewed` returns the autolock state with
/// a new unlock key.
pub(super) fn update(
    state: &State,
    cluster: &Cluster,
    request: &UpdateClusterRequest,
    renewed: impl Fn() -> Result<Autolock, AutolockError>,
) -> Result<Cluster, Status> {
    let mut new = cluster.clone();
    if let version @ 1.. = request.feature_version {
        versions::check_raise(state, cluster, version).map_err(|error| error.status())?;
        new.feature_version = version;
    }
    if let validity @ 1.. = request.node_certificate_validity_ms {
        if !limits::CERTIFICATE_VALIDITY_RANGE.contains(&Duration::from_millis(validity)) {
            let why = "the validity of node certificates must be 5 minutes to 365 days";
            return Err(check::invalid("node_certificate_validity_ms", why));
        }
        new.settings.get_or_insert_default().node_certificate_validity_ms = validity;
    }
    if let rotation @ 1.. = request.key_rotation_ms {
        if !limits::KEY_ROTATION_INTERVAL_RANGE.contains(&Duration::from_millis(rotation)) {
            let why = "the key ring rotation interval must be 1 hour to 10 years";
            return Err(check::invalid("key_rotation_ms", why));
        }
        new.settings.get_or_insert_default().key_rotation_ms = rotation;
    }
    if let Some(interval) = request.root_rotation_ms {
        GatedFeature::RootRotationSchedule.require(cluster.feature_version)?;
        if interval != 0 && !limits::ROOT_ROTATION_INTERVAL_RANGE.contains(&Duration::from_millis(interval)) {
            let why = "the root CA rotation interval must be 30 days to 10 years";
            return Err(check::invalid("root_rotation_ms", why));
        }
        new.settings.get_or_insert_default().root_rotation_ms = interval;
    }
    if let validity @ 1.. = request.task_certificate_validity_ms {
        if !limits::TASK_CERTIFICATE_VALIDITY_RANGE.contains(&Duration::from_millis(validity)) {
            let why = "the validity of task certificates must be 1 hour to 30 days";
            return Err(check::invalid("task_certificate_validity_ms", why));
        }
        new.settings.get_or_insert_default().task_certificate_validity_ms = validity;
    }
    if let retention @ 1.. = request.pulled_image_retention_ms {
        check_image_retention("pulled_image_retention_ms", retention)?;
        new.settings.get_or_insert_default().pulled_image_retention_ms = retention;
    }
    if let retention @ 1.. = request.loaded_image_retention_ms {
        check_image_retention("loaded_image_retention_ms", retention)?;
        new.settings.get_or_insert_default().loaded_image_retention_ms = retention;
    }
    let current = HeartbeatTimeouts::of(Some(cluster));
    let timeouts = current.updated(request.election_timeout_ms, request.node_timeout_ms);
    let timeouts = timeouts.map_err(|error| check::invalid("timeout", &error.to_string()))?;
    if timeouts != current {
        timeouts.store(new.settings.get_or_insert_default());
    }
    if let Some(lost_after_ms) = request.lost_after_ms {
        new.settings.get_or_insert_default().lost_after_ms = lost_after_ms;
    }
    default_limits::update(&mut new, request)?;
    let is_off = autolock::generation(cluster) == 0 && autolock::pending(cluster) == 0;
    match request.autolock {
        // The disk of a manager that was not locked has revealed the current unlock key.
        Some(true) if is_off || autolock::is_only_with_host_key(cluster) => {
            new.autolock = Some(Autolock {
                only_with_host_key: false,
                ..renewed().map_err(|error| autolock_error(&error))?
            });
        }
        Some(false) => new.autolock = autolock::disable(cluster).or(new.autolock),
        Some(true) | None => {}
    }
    Ok(new)
}

fn check_image_retention(field: &str, retention_ms: u64) -> Result<(), Status> {
    let is_in_range = limits::IMAGE_RETENTION_RANGE.contains(&Duration::from_millis(retention_ms));
    if is_in_range || retention_ms == limits::KEEP_IMAGES_FOREVER_MS {
        Ok(())
    } else {
        Err(check::invalid(
            field,
            "the retention of unused images must be 1 hour to 10 years, or never",
        ))
    }
}

/// Rotates the autolock unlock key. The callback `renewed` returns the autolock state with a new key.
pub(super) fn rotate_unlock_key(
    cluster: &Cluster,
    renewed: impl Fn() -> Result<Autolock, AutolockError>,
) -> Result<Cluster, Status> {
    if autolock::generation(cluster) == 0 && autolock::pending(cluster) == 0 {
        return Err(autolock_error(&AutolockError::Off));
    }
    Ok(Cluster {
        autolock: Some(renewed().map_err(|error| autolock_error(&error))?),
        ..cluster.clone()
    })
}

/// Activates the newest autolock unlock key, after an administrator has confirmed that they have a copy of it.
pub(super) fn confirm_unlock_key(cluster: &Cluster, generation: u32) -> Result<Cluster, Status> {
    if autolock::generation(cluster) == generation {
        return Ok(cluster.clone());
    }
    let lock = autolock::confirm(cluster, generation).ok_or_else(|| {
        failed_precondition(
            Code::Conflict,
            format!("unlock key {generation} is not the newest"),
            "show the newest unlock key with `bulkhead cluster unlock-key show`",
        )
    })?;
    Ok(Cluster {
        autolock: Some(lock),
        // Re-encrypt the stores, so that data written under the previous key, or without one, is useless to
        // an attacker.
        reseal: cluster.reseal + 1,
        ..cluster.clone()
    })
}

/// Starts a rotation of the key that encrypts secrets. `with_new_epoch` returns the cluster's key ring with a
/// new key version (epoch) added. The leader later re-encrypts all values and removes the old key versions.
pub(super) fn rotate_key_ring(
    cluster: &Cluster,
    with_new_epoch: impl Fn() -> Result<Vec<KeyRingEpoch>, KeyRingError>,
) -> Result<Cluster, Status> {
    if cluster.key_ring.len() > 1 {
        return Err(failed_precondition(
            Code::Conflict,
            "a key ring rotation is already in progress",
            "`bulkhead status` shows its progress; start the next one after it finishes",
        ));
    }
    Ok(Cluster {
        key_ring: with_new_epoch().map_err(|error| {
            internal(
                "cannot generate a new version of the cluster's encryption key",
                &error,
            )
        })?,
        ..cluster.clone()
    })
}

/// Returns an unlock key for an administrator. Generation 0 selects the newest key, whether or not it is active.
pub(super) fn unlock_key(
    state: &State,
    ring: &KeyRing,
    generation: u32,
) -> Result<GetUnlockKeyResponse, Status> {
    let cluster = cluster(state)?;
    let requested = match generation {
        0 => autolock::generation(cluster).max(autolock::pending(cluster)),
        requested => requested,
    };
    if requested == 0 {
        return Err(autolock_error(&AutolockError::Off));
    }
    let key = autolock::key(cluster, ring, requested)
        .map_err(|error| internal("cannot decrypt the unlock key", &error))?;
    if key.is_none() && autolock::is_withheld(cluster, requested) {
        return Err(Code::NotFound.to_status(
            format!("unlock key {requested} is not stored yet, and this manager has not received it or has restarted since"),
            autolock::MISSING_KEY_HINT,
        ));
    }
    let key = key.ok_or_else(|| {
        Code::NotFound.to_status(
            format!(
                "the cluster has deleted unlock key {requested}, because no current manager is locked with \
                 it"
            ),
            "a manager that is locked with this key has been removed: empty its data directory and rejoin it",
        )
    })?;
    Ok(GetUnlockKeyResponse {
        index: state.index(),
        generation: requested,
        unlock_key: key.to_text().to_string(),
    })
}

fn autolock_error(error: &AutolockError) -> Status {
    let (code, hint) = match error {
        AutolockError::Off => (
            Code::Invalid,
            "turn autolock on first: `bulkhead cluster update --autolock on`",
        ),
        AutolockError::Behind(_) => (
            Code::Unsafe,
            "start the manager that `bulkhead status` shows with that key, or remove it",
        ),
        AutolockError::KeyRing(error) => return internal("cannot use the cluster's encryption keys", error),
    };
    failed_precondition(code, error.to_string(), hint)
}

/// Checks that a root CA rotation may start, and returns its options. `behind` names a manager that missed
/// the previous rotation, if there is one. Another rotation would leave the other managers unable to
/// authenticate that manager, which could cost the Raft quorum.
pub(super) fn validate_rotation(
    cluster: &Cluster,
    request: &RotateRootRequest,
    behind: Option<&str>,
) -> Result<RotationOptions, Status> {
    let deadline = match request.deadline_ms {
        0 => limits::ROTATION_DEADLINE,
        millis => Duration::from_millis(millis),
    };
    if !limits::ROTATION_DEADLINE_RANGE.contains(&deadline) {
        return Err(check::invalid(
            "deadline_ms",
            "the rotation deadline must be 10 seconds to 30 days",
        ));
    }
    if cluster.rotation.is_some() {
        return Err(failed_precondition(
            Code::Conflict,
            "a root rotation is already in progress",
            "`bulkhead ca status` shows its progress; start the next one after it finishes, or \
             cancel this one with `bulkhead ca cancel` while the old root still signs",
        ));
    }
    if let (Some(manager), false) = (behind, request.compromised) {
        return Err(Code::Unsafe.to_status(
            format!(
                "cannot start another root CA rotation: manager {manager} has no certificate from the \
                 current root CA yet and would be locked out"
            ),
            format!("start that manager and wait until it has rejoined, or remove it: `bulkhead node rm --force {manager}`"),
        ));
    }
    Ok(RotationOptions {
        deadline,
        compromised: request.compromised,
    })
}

/// Returns the new root CA of a rotation: a generated one, an imported one with its key, or one with an external
/// signer.
pub(super) fn next_root(
    cluster: &Cluster,
    request: &RotateRootRequest,
    key: &[u8],
    now_ms: i64,
) -> Result<NewRootCa, Status> {
    let rejected = |error: ImportRootError| {
        Code::BadRoot.to_status(
            format!(
                "the supplied root CA certificate is rejected: {}",
                error_chain(&error)
            ),
            error.hint(),
        )
    };
    if request.compromised && !request.root.is_empty() {
        import::check_not_predecessor(cluster, &request.root).map_err(rejected)?;
    }
    let Some(signer) = &request.external_signer else {
        if request.root.is_empty() && key.is_empty() {
            return NewRootCa::generate(cluster, now_ms).map_err(|error| root_creation_error(&error));
        }
        let imported = import::import_root(cluster, &request.root, key, now_ms).map_err(rejected)?;
        return Ok(NewRootCa::Local(Box::new(imported)));
    };
    if !key.is_empty() {
        return Err(check::invalid(
            "root_key",
            "must not be set with an external signer: the key stays with the signer",
        ));
    }
    import::validate_root(cluster, &request.root, now_ms).map_err(rejected)?;
    check_signer(signer)?;
    Ok(NewRootCa::External {
        root: request.root.clone(),
        signer: signer.clone(),
    })
}

fn check_signer(signer: &ExternalSigner) -> Result<(), Status> {
    external_signer::check(signer)
        .map_err(|error| Code::BadField.to_status(error_chain(&error), error.hint()))
}

/// Returns the error for a failure to generate or cross-certify the new root CA.
pub(super) fn root_creation_error(error: &CaError) -> Status {
    signing_error_status("cannot create a root CA", error)
}

/// Returns the error for a failure to cross-certify the new root CA, with a specific hint if the current root CA's
/// signer failed.
pub(super) fn cross_signing_error(cluster: &Cluster, error: &CaError) -> Status {
    match (error, &cluster.external_signer) {
        (CaError::Signer { source, .. }, Some(_)) => Code::SignerFailed.to_status(
            format!(
                "the external signer of the current root CA failed to cross-sign the new root CA: {}",
                error_chain(&**source)
            ),
            "allow it to sign a cross-certificate (docs/reference/external-signer.md); if it is \
             permanently lost, rotate with --compromised: nodes that are down at that time must rejoin",
        ),
        _ => root_creation_error(error),
    }
}

/// Validates a new address for an existing external signer, and returns it.
pub(super) fn validate_signer_update(
    cluster: &Cluster,
    signer: Option<&ExternalSigner>,
) -> Result<ExternalSigner, Status> {
    let signer = signer.cloned().unwrap_or_default();
    check_signer(&signer)?;
    if external_signer::external_signers(cluster).is_empty() {
        return Err(failed_precondition(
            Code::Conflict,
            "this cluster has no external signer",
            "`bulkhead ca rotate --ca-cert FILE --external-signer URL --external-signer-ca FILE` rotates to one",
        ));
    }
    Ok(signer)
}

/// Returns a copy of the cluster object in which `signer` is the external signer of `root`. `root` is either
/// the current root CA or the new root CA of a rotation.
pub(super) fn with_signer(cluster: &Cluster, root: &[u8], signer: ExternalSigner) -> Cluster {
    let mut new = cluster.clone();
    match &mut new.rotation {
        Some(rotation) if rotation.root == root => rotation.external_signer = Some(signer),
        _ => new.external_signer = Some(signer),
    }
    new
}

/// Cancels a root CA rotation. This is possible only while the old root CA still issues certificates.
pub(super) fn cancel(cluster: &Cluster, most_renewed: impl FnOnce() -> bool) -> Result<Cluster, Status> {
    rotation::cancel_rotation(cluster, most_renewed).map_err(|error| {
        let (message, hint) = match error {
            CancelRotationError::NoRotation => (
                "no root rotation is in progress",
                "there is nothing to cancel; `bulkhead ca status` shows the root",
            ),
            CancelRotationError::Issuing => (
                "the new root is already signing certificates; cancelling would disconnect the nodes \
                 that have one",
                "let it finish (see `bulkhead ca status`), then rotate again to replace the new root",
            ),
        };
        failed_precondition(Code::Conflict, message, hint)
    })
}

#[cfg(test)]
mod tests {
    use bulkhead_identity::CertificateAuthority;
    use bulkhead_proto::ClusterId;
    use bulkhead_proto::wire::{Rotation, RotationPhase};

    use super::super::testing::{apply_plan, assert_error, plan, state};
    use super::*;

    /// A time in 2026, in milliseconds since 1970.
    const NOW: i64 = 1_780_000_000_000;

    fn cluster() -> Cluster {
        Cluster {
            id: vec![9; 16],
            ..Default::default()
        }
    }

    #[test]
    fn retrying_an_applied_cluster_update_changes_nothing_even_after_later_updates() {
        let mut state = state([]);
        let raise = |old: &Cluster| {
            Ok(Cluster {
                reseal: old.reseal + 1,
                ..old.clone()
            })
        };
        for request in [1, 2] {
            let plan = plan(change(&state, &[request; 16], raise).expect("planned"));
            apply_plan(&mut state, &[request; 16], plan);
        }
        assert!(change(&state, &[1; 16], raise).is_ok_and(|plan| plan.changes.is_empty()));
        let same = change(&state, &[3; 16], |old| Ok(old.clone()));
        assert!(same.is_ok_and(|plan| plan.changes.is_empty()));
    }

    #[test]
    fn certificate_validity_period_outside_the_allowed_range_is_rejected() {
        let update = |validity: Duration| {
            let request = UpdateClusterRequest {
                node_certificate_validity_ms: u64::try_from(validity.as_millis()).expect("small"),
                ..Default::default()
            };
            super::update(&state([]), &cluster(), &request, || Err(AutolockError::Off))
        };
        let minutes = |count: u64| Duration::from_secs(60 * count);
        for validity in [minutes(4), minutes(366 * 24 * 60)] {
            let status = update(validity).expect_err("out of bounds");
            assert_error(&status, Code::BadField, "5 minutes to 365 days", "");
        }
        let set = update(minutes(5)).expect("within the bounds").settings;
        assert_eq!(set.expect("set").node_certificate_validity_ms, 300_000);
        assert_eq!(update(Duration::ZERO).expect("no change requested"), cluster());
    }

    #[test]
    fn autolock_can_be_toggled_and_unlock_key_rotates_only_while_autolock_is_on() {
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
        let set = |cluster: &Cluster, autolock, renewed: fn() -> Result<Autolock, AutolockError>| {
            let request = UpdateClusterRequest {
                autolock,
                ..Default::default()
            };
            update(&state([]), cluster, &request, renewed).expect("allowed")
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
        let chosen_by_init = with(Autolock {
            only_with_host_key: true,
            ..locked(1)
        });
        let for_all = set(&chosen_by_init, Some(true), || {
            Ok(Autolock {
                on: true,
                generation: 2,
                confirmed: 2,
                only_with_host_key: true,
                ..Default::default()
            })
        });
        assert_eq!(for_all, with(locked(2)));
        let off = set(&on, Some(false), || panic!("no new key"));
        assert!(!off.autolock.expect("a lock").on);
        assert_eq!(set(&cluster(), Some(false), || panic!("no new key")), cluster());

        let status = rotate_unlock_key(&cluster(), || Ok(locked(1))).expect_err("autolock is off");
        assert_error(&status, Code::Invalid, "autolock is off", "--autolock on");
        let next = rotate_unlock_key(&on, || Ok(locked(2)));
        assert_eq!(next.expect("autolock is on"), with(locked(2)));
        let unconfirmed = with(Autolock {
            generation: 2,
            ..locked(1)
        });
        let confirmed = confirm_unlock_key(&unconfirmed, 2).expect("the newest");
        assert_eq!(confirmed.autolock, Some(locked(2)));
        assert_eq!(confirm_unlock_key(&on, 1).expect("already confirmed"), on);
        let status = confirm_unlock_key(&unconfirmed, 3).expect_err("there is none");
        assert_error(&status, Code::Conflict, "unlock key 3", "unlock-key show");
        let behind = rotate_unlock_key(&on, || Err(AutolockError::Behind(1))).expect_err("behind");
        assert_error(&behind, Code::Unsafe, "unlock key 1", "bulkhead status");
    }

    #[test]
    fn root_ca_rotation_requires_valid_deadline_and_no_rotation_in_progress() {
        let request = |deadline_ms| RotateRootRequest {
            deadline_ms,
            ..Default::default()
        };
        let status = validate_rotation(&cluster(), &request(9_999), None).expect_err("too short");
        assert_error(&status, Code::BadField, "10 seconds", "");
        let defaults = validate_rotation(&cluster(), &request(0), None).expect("allowed");
        assert_eq!(defaults.deadline, limits::ROTATION_DEADLINE);
        let rotating = Cluster {
            rotation: Some(Rotation::default()),
            ..cluster()
        };
        let status = validate_rotation(&rotating, &request(0), None).expect_err("the second");
        assert_error(&status, Code::Conflict, "in progress", "ca status");
        let status = validate_rotation(&cluster(), &request(0), Some("m2")).expect_err("m2 could not rejoin");
        assert_error(&status, Code::Unsafe, "manager m2", "node rm --force m2");
        let compromised = RotateRootRequest {
            compromised: true,
            ..request(0)
        };
        let options = validate_rotation(&cluster(), &compromised, Some("m2"));
        assert!(options.expect("allowed").compromised);
        assert_error(&root_creation_error(&CaError::NoRoot), Code::Internal, "", "");
    }

    fn cluster_with_root() -> (Cluster, CertificateAuthority) {
        let authority = CertificateAuthority::generate(ClusterId::from_bytes([9; 16]), NOW).expect("a root");
        let cluster = Cluster {
            root_certificate: authority.root_der().to_vec(),
            ..cluster()
        };
        (cluster, authority)
    }

    #[test]
    fn invalid_imported_root_ca_is_rejected_with_hint() {
        let (cluster, current_root) = cluster_with_root();
        let mut request = RotateRootRequest {
            root: current_root.root_der().to_vec(),
            ..Default::default()
        };
        let status = next_root(&cluster, &request, current_root.key_pkcs8(), NOW)
            .expect_err("already the current root");
        assert_error(
            &status,
            Code::BadRoot,
            "already the cluster's root",
            "supply a different root",
        );
        request.external_signer = Some(signer("https://signer.example:8443"));
        let status = next_root(&cluster, &request, &[], NOW).expect_err("already the current root");
        assert_error(&status, Code::BadRoot, "already the cluster's root", "");
    }

    fn signer(url: &str) -> ExternalSigner {
        ExternalSigner {
            url: url.to_owned(),
            ca: cluster_with_root().1.root_der().to_vec(),
        }
    }

    #[test]
    fn external_signer_setting_is_rejected_with_an_invalid_address_or_with_a_ca_private_key() {
        let (cluster, _) = cluster_with_root();
        let external = cluster_with_root().1;
        let request = |signer| RotateRootRequest {
            root: external.root_der().to_vec(),
            external_signer: Some(signer),
            ..Default::default()
        };
        let good = request(signer("https://signer.example:8443/sign"));
        let next = next_root(&cluster, &good, &[], NOW).expect("good");
        assert!(matches!(next, NewRootCa::External { .. }) && next.root() == external.root_der());
        let status = next_root(&cluster, &good, external.key_pkcs8(), NOW).expect_err("its key");
        assert_error(&status, Code::BadField, "stays with the signer", "");
        for url in ["http://signer.example:8443", "https://a:b@signer.example:1", ""] {
            let status = next_root(&cluster, &request(signer(url)), &[], NOW).expect_err("no address");
            assert_error(
                &status,
                Code::BadField,
                "the external signer's address is invalid",
                "https://signer.example",
            );
        }
        let mut no_ca = signer("https://signer.example:8443");
        no_ca.ca = b"none".to_vec();
        let status = next_root(&cluster, &request(no_ca), &[], NOW).expect_err("no certificate");
        assert_error(&status, Code::BadField, "invalid CA certificate", "PEM");
    }

    #[test]
    fn cross_signing_error_suggests_rotating_root_ca_as_compromised() {
        let (mut cluster, _) = cluster_with_root();
        let error = CaError::Signer {
            url: String::new(),
            source: Box::new(external_signer::SignerError::Timeout),
        };
        let status = cross_signing_error(&cluster, &error);
        assert_error(&status, Code::SignerFailed, "did not respond", "start the signer");
        cluster.external_signer = Some(signer("https://signer.example:8443"));
        assert_error(
            &cross_signing_error(&cluster, &error),
            Code::SignerFailed,
            "did not respond",
            "--compromised",
        );
    }

    #[test]
    fn external_signer_address_can_be_changed_only_if_the_cluster_uses_an_external_signer() {
        let here = signer("https://signer.example:8443");
        let status = validate_signer_update(&cluster(), Some(&here)).expect_err("there is none");
        assert_error(&status, Code::Conflict, "no external signer", "ca rotate");
        let external = Cluster {
            external_signer: Some(here.clone()),
            ..cluster_with_root().0
        };
        let status = validate_signer_update(&external, Some(&signer("ftp://a:1"))).expect_err("no address");
        assert_error(&status, Code::BadField, "https://", "");
        let there = signer("https://other.example:8443");
        let moved = validate_signer_update(&external, Some(&there)).expect("the address can change");
        let new = with_signer(&external, &external.root_certificate, moved);
        assert_eq!(new.external_signer, Some(there));
    }

    #[test]
    fn ca_rotation_can_be_canceled_only_until_the_new_root_ca_starts_signing() {
        let status = cancel(&cluster(), || false).expect_err("no rotation is in progress");
        assert_error(&status, Code::Conflict, "no root rotation", "nothing to cancel");
        let rotating = |phase: RotationPhase, exposed| Cluster {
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
            let canceled = cancel(&rotating(RotationPhase::Bundle, exposed), || true);
            assert_eq!(canceled.expect("the old root signs"), want);
        }
        let status = cancel(&rotating(RotationPhase::Issue, false), || false).expect_err("too late");
        assert_error(&status, Code::Conflict, "already signing", "let it finish");
    }
}
