//! The conditions of the root CA, the encryption keys, backups, the audit log, signatures and users.

use bulkhead_identity::x509::bundle::RootCertificate;
use bulkhead_platform::environment::millis;
use bulkhead_proto::describe::{self, relative_time};
use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::permission::UserAccess;
use bulkhead_proto::wire::Severity::{Advice, Critical, Notice, Warning};
use bulkhead_proto::wire::{BackupKind, Cluster, MemberStatus, NodeStatus, PendingTrustChange, User};
use bulkhead_proto::{Digest, limits};

use super::{Condition, ConditionCode as Code, DAY_MS, HOUR_MS, MINUTE_MS, Observation, created_at};
use crate::auth::{users, visibility};
use crate::backups::Job;
use crate::ca::schedule::{RootSchedule, RotationObstacle, describe_wait};
use crate::controllers::key_ring_renewal;
use crate::keys::autolock;
use crate::{ca, trust};

/// Time before the root certificate's expiry from which it is a warning, and from which it is critical.
const ROOT_EXPIRY_WARNING_MS: i64 = 90 * DAY_MS;
const ROOT_EXPIRY_CRITICAL_MS: i64 = 7 * DAY_MS;
/// Time within which a root rotation should finish, unless its deadline is later.
const ROTATION_GRACE_MS: i64 = 2 * HOUR_MS;
/// Time within which the leader should start to replace a root CA whose key a former manager could decrypt.
const EXPOSED_ROOT_GRACE_MS: i64 = 10 * MINUTE_MS;
/// Maximum age of the latest backup. It allows a daily backup to fail once.
const MAX_BACKUP_AGE_MS: i64 = 2 * DAY_MS;
/// Time within which a connected worker should accept a new TUF root and report that.
const TRUST_ROOT_GRACE_MS: i64 = MINUTE_MS;
/// Time for which the destination of the audit log may fail, for example while it restarts.
const FORWARDING_GRACE_MS: i64 = 10_000;

pub(super) fn conditions(observed: &Observation, access: &UserAccess) -> Vec<Condition> {
    let Some(cluster) = observed.state.cluster() else {
        return Vec::new();
    };
    let found = [
        root_expiry(observed, cluster),
        exposed_root(observed, cluster).or_else(|| blocked_root_rotation(observed)),
        replaced_intermediate(cluster),
        root_rotation(observed, cluster),
        key_ring_rotation(observed, cluster),
        reencryption(observed, cluster),
        disabled_autolock(observed, cluster),
        incomplete_autolock(observed, cluster),
        backup(observed, cluster),
        outdated_backup(observed, cluster),
        unauthenticated_backups(cluster),
    ];
    let mut conditions = Vec::from_iter(found.into_iter().flatten());
    let failing = observed.signers.iter().filter(|signer| signer.failing_since != 0);
    conditions.extend(failing.map(|signer| {
        Condition::new(
            Code::SignerFailing,
            Warning,
            format!("external signer {} is failing", signer.url),
        )
        .since(signer.failing_since)
        .because(&signer.reason)
        .suggest("ca status")
    }));
    for (manager, status) in &observed.audit_forwarding {
        if status.failing_since != 0 && observed.has_lasted(status.failing_since, FORWARDING_GRACE_MS) {
            let summary = format!("manager {manager} cannot forward the audit log");
            let condition = Condition::new(Code::AuditForwardingFailing, Warning, summary);
            conditions.push(
                condition
                    .about(manager)
                    .since(status.failing_since)
                    .because(&status.reason),
            );
        }
    }
    conditions.extend(signatures(observed, access));
    conditions.extend(
        observed
            .state
            .all::<User>()
            .filter_map(|user| user_expiry(observed, user)),
    );
    for (user, issuer) in users::outliving_their_issuers(&observed.state) {
        let summary = format!(
            "user {} has a credential from user {}, who {}",
            user.name,
            issuer.name,
            expiry(observed, issuer.expires_at)
        );
        conditions.push(
            Condition::new(Code::CredentialOutlivesIssuer, Warning, summary)
                .about(&user.name)
                .because(
                    "the feature version cannot be raised, because the credential would end with its issuer",
                )
                .suggest(&format!("user inspect {}", user.name)),
        );
    }
    conditions
}

fn root_expiry(observed: &Observation, cluster: &Cluster) -> Option<Condition> {
    let expires_at = RootCertificate::from_der(&cluster.root_certificate)
        .ok()?
        .not_after_ms();
    let severity = match expires_at.saturating_sub(observed.now_ms) {
        ..ROOT_EXPIRY_CRITICAL_MS => Critical,
        ROOT_EXPIRY_CRITICAL_MS..ROOT_EXPIRY_WARNING_MS => Warning,
        _ => return None,
    };
    let summary = format!("the root CA {}", expiry(observed, expires_at));
    let condition = Condition::new(Code::RootCertificateExpiring, severity, summary)
        .because("the cluster keeps running, but other software rejects an expired root CA")
        .suggest(match ca::trust::intermediate_subject(&cluster.root_certificate) {
            Some(_) => "ca csr",
            None => "ca rotate",
        });
    Some(condition)
}

/// Returns a critical condition if something holds up the rotation that is owed for a former manager.
fn exposed_root(observed: &Observation, cluster: &Cluster) -> Option<Condition> {
    let (since, cause, command) = if let Some(rotation) = &cluster.rotation {
        // Even if a signer holds the current key, the former manager could decrypt the next one.
        let is_owed = rotation.exposed
            || ca::rotation::is_exposed(cluster)
            || (cluster.root_exposed && rotation.root_key.is_some());
        if !is_owed || !observed.has_lasted(rotation.started_at, ROTATION_GRACE_MS) {
            return None;
        }
        let cause = "the rotation in progress has not finished".to_owned();
        (rotation.started_at, cause, "ca status")
    } else {
        let schedule = RootSchedule::of(&observed.state).filter(|schedule| schedule.is_exposed)?;
        if let Some(name) = schedule.awaited_manager(observed.now_ms) {
            (schedule.due_at, describe_wait(name), "node ls")
        } else if observed.has_lasted(schedule.due_at, EXPOSED_ROOT_GRACE_MS) {
            let cause = "the leader has not started the rotation; its log gives the reason".to_owned();
            (schedule.due_at, cause, "ca rotate")
        } else {
            return None;
        }
    };
    let summary = "a former manager may know the root CA's key, and the rotation that replaces it is held up";
    let condition = Condition::new(Code::RootRotationBlocked, Critical, summary);
    Some(condition.since(since).because(&cause).suggest(command))
}

fn blocked_root_rotation(observed: &Observation) -> Option<Condition> {
    let schedule = RootSchedule::of(&observed.state).filter(|schedule| schedule.due_at <= observed.now_ms)?;
    let (cause, command) = match schedule.obstacle? {
        RotationObstacle::Intermediate => (
            "your company's CA must sign the next certificate".to_owned(),
            "ca csr",
        ),
        RotationObstacle::ExternalSigner => (
            "an external signer must hold the next key".to_owned(),
            "help ca rotate",
        ),
        RotationObstacle::Supplied => (
            "an administrator has supplied it, and must choose the next one".to_owned(),
            "help ca rotate",
        ),
        RotationObstacle::LaggingManager(name) => (describe_wait(name), "node ls"),
    };
    let summary = format!(
        "the root CA is due for a rotation that the cluster cannot start, and {}",
        expiry(observed, schedule.expires_at)
    );
    let condition = Condition::new(Code::RootRotationBlocked, Warning, summary);
    Some(condition.since(schedule.due_at).because(&cause).suggest(command))
}

fn replaced_intermediate(cluster: &Cluster) -> Option<Condition> {
    let subject = &cluster.intermediate_subject;
    if subject.is_empty() || ca::trust::intermediate_subject(ca::trust::issuer(cluster).root).is_some() {
        return None;
    }
    let summary = "the cluster has replaced its intermediate CA, so its certificates no longer chain to your company's CA";
    let cause = format!("a former manager may know the key; get a new certificate, and revoke '{subject}'");
    let condition = Condition::new(Code::IntermediateCaReplaced, Warning, summary);
    Some(condition.because(&cause).suggest("ca csr"))
}

fn root_rotation(observed: &Observation, cluster: &Cluster) -> Option<Condition> {
    let rotation = cluster.rotation.as_ref()?;
    let is_stuck =
        observed.has_lasted(rotation.started_at, ROTATION_GRACE_MS) && observed.now_ms > rotation.deadline;
    let condition = match is_stuck {
        true => Condition::new(
            Code::RootRotating,
            Warning,
            "a root CA rotation has passed its deadline",
        ),
        false => Condition::new(Code::RootRotating, Notice, "a root CA rotation is in progress"),
    };
    let nodes = ca::rotation::nodes(&observed.state, rotation);
    let lagging = nodes
        .iter()
        .find(|node| node.waited_for && !node.lag_reason.is_empty());
    let cause = lagging.map_or_else(String::new, |node| format!("{} {}", node.name, node.lag_reason));
    Some(
        condition
            .since(rotation.started_at)
            .because(&cause)
            .suggest("ca status"),
    )
}

fn key_ring_rotation(observed: &Observation, cluster: &Cluster) -> Option<Condition> {
    let [_, .., newest] = &cluster.key_ring[..] else {
        return None;
    };
    let stale = key_ring_renewal::count_stale_values(&observed.state);
    let condition = Condition::new(Code::KeyRingRotating, Notice, "the key ring is being rotated")
        .since(newest.created_at)
        .because(&format!("{stale} values are still encrypted with an older key"));
    Some(condition)
}

fn reencryption(observed: &Observation, cluster: &Cluster) -> Option<Condition> {
    let lagging = member_names(observed, |member| member.resealed < cluster.reseal)?;
    let summary = format!("older keys and entries are still on the disk of {lagging}");
    Some(Condition::new(Code::StoreReencrypting, Notice, summary))
}

fn disabled_autolock(observed: &Observation, cluster: &Cluster) -> Option<Condition> {
    let scope = if autolock::is_only_with_host_key(cluster) {
        let unlocked = member_names(observed, |member| member.unlock_key_generation == 0)?;
        format!(" on {unlocked}")
    } else if autolock::generation(cluster) == 0 {
        String::new()
    } else {
        return None;
    };
    let summary = format!(
        "autolock is off{scope}, so a copy of a manager's disk reveals every secret and the root CA key"
    );
    let cost = match observed.members.iter().all(|member| member.has_host_key) {
        true => "every manager has a TPM, and would unlock itself after a restart",
        false => "with autolock, a manager without a TPM waits for an unlock key after each restart",
    };
    let condition = Condition::new(Code::AutolockOff, Advice, summary);
    Some(condition.because(cost).suggest("cluster update --autolock on"))
}

fn incomplete_autolock(observed: &Observation, cluster: &Cluster) -> Option<Condition> {
    if let key @ 1.. = autolock::generation(cluster) {
        if !autolock::is_withheld(cluster, key) {
            return None;
        }
        let lagging = member_names(observed, |member| {
            let is_exempt = member.unlock_key_generation == 0 && autolock::is_only_with_host_key(cluster);
            member.unlock_key_generation != key && !is_exempt
        })?;
        let summary = format!("unlock key {key} is not in use on {lagging}");
        return Some(
            Condition::new(Code::AutolockIncomplete, Warning, summary)
                .because("start the managers that are down; if all are running, a restart has lost the key")
                .suggest("cluster unlock-key rotate"),
        );
    }
    if let key @ 1.. = autolock::pending(cluster) {
        let summary = format!("autolock is off, because unlock key {key} has not been shown yet");
        return Some(
            Condition::new(Code::AutolockIncomplete, Warning, summary).suggest("cluster unlock-key show"),
        );
    }
    let locked = member_names(observed, |member| member.unlock_key_generation != 0)?;
    let summary = format!("autolock is off, but a restart of {locked} still needs an unlock key");
    Some(Condition::new(Code::AutolockIncomplete, Warning, summary))
}

/// Returns the names of the managers that `is_selected` accepts, or `None` if there is none.
fn member_names(observed: &Observation, is_selected: impl Fn(&MemberStatus) -> bool) -> Option<String> {
    let selected = observed.members.iter().filter(|member| is_selected(member));
    let names = Vec::from_iter(selected.map(|member| &*member.name));
    (!names.is_empty()).then(|| names.join(", "))
}

/// Returns a warning if backups were set up and are not created, and advice if they were not set up.
fn backup(observed: &Observation, cluster: &Cluster) -> Option<Condition> {
    let Some(key) = &cluster.recovery_key else {
        let condition = Condition::new(Code::NoBackup, Advice, "backups need a recovery key");
        return Some(condition.suggest("help backup key create"));
    };
    let (latest, summary) = match cluster.last_backup_at {
        0 => (key.since, "no backup has been created yet".to_owned()),
        at => (
            at,
            format!(
                "the latest backup was created {}",
                relative_time(at, observed.now_ms)
            ),
        ),
    };
    let condition = if observed.has_lasted(latest, MAX_BACKUP_AGE_MS) {
        Condition::new(Code::BackupTooOld, Warning, summary).since(latest + MAX_BACKUP_AGE_MS)
    } else if cluster.last_backup_at == 0 {
        Condition::new(Code::NoBackup, Advice, summary)
    } else {
        return None;
    };
    Some(condition.suggest("help backup create"))
}

/// Returns a warning if the latest backup needs an earlier recovery key, or has a root CA that the workers have retired.
fn outdated_backup(observed: &Observation, cluster: &Cluster) -> Option<Condition> {
    let key = cluster
        .recovery_key
        .as_ref()
        .filter(|_| cluster.last_backup_at != 0)?;
    let has_other_root = !cluster.last_backup_root.is_empty()
        && cluster.last_backup_root != Digest::of(&cluster.root_certificate).as_bytes();
    // The end of a rotation would make a new backup outdated again.
    let cause = if has_other_root && cluster.rotation.is_none() {
        "the cluster's latest backup has an earlier root CA; if you had to restore it, each worker would have to join again"
    } else if key.since > cluster.last_backup_at {
        "the recovery key was replaced after the latest backup, and cannot decrypt it"
    } else {
        return None;
    };
    let condition = Condition::new(Code::BackupOutdated, Warning, "a new backup is needed");
    let has_job = Job::all(&observed.state).any(|job| job.settings.kind() == BackupKind::Cluster);
    let command = if has_job {
        "backup create --cluster"
    } else {
        "help backup create"
    };
    Some(condition.because(cause).suggest(command))
}

fn unauthenticated_backups(cluster: &Cluster) -> Option<Condition> {
    if cluster.recovery_key.is_none() || cluster.backup_authentication_key.is_some() {
        return None;
    }
    let remedy = match GatedFeature::AuthenticatedBackups.is_enabled(cluster.feature_version) {
        true => "replace the recovery key",
        false => "raise the feature version, and then replace the recovery key",
    };
    let summary = "backups are not authenticated, so anyone who can write to their storage can forge one";
    let condition = Condition::new(Code::BackupNotAuthenticated, Advice, summary);
    Some(condition.because(remedy).suggest("help backup key create"))
}

fn signatures(observed: &Observation, access: &UserAccess) -> Vec<Condition> {
    let state = &observed.state;
    let expiring = trust::expiring_roles(state, &visibility::metrics_access(access), observed.now_ms);
    let mut conditions = Vec::from_iter(expiring.into_iter().map(|role| {
        let summary = format!(
            "the trust metadata of role {} {}",
            role.role,
            expiry(observed, role.expires_at)
        );
        let condition = Condition::new(Code::TrustMetadataExpiring, Warning, summary).about(&role.role);
        // Nothing can be renewed without a quorum, and the next leader renews the roles whose keys it holds.
        if observed.has_quorum {
            condition.suggest("trust renew")
        } else {
            condition
        }
    }));
    if trust::needs_manual_key_rotation(state) {
        let summary = "a former manager knows the managers' signing key";
        conditions
            .push(Condition::new(Code::TrustKeyExposed, Warning, summary).suggest("trust rotate managers"));
    }
    let since = trust::root_published_at(state);
    conditions.extend(trust::workers_behind(state).map(|node| {
        let is_overdue = node.status() != NodeStatus::Down && observed.has_lasted(since, TRUST_ROOT_GRACE_MS);
        let summary = format!("worker {} has not accepted the newest trust root", node.name);
        Condition::new(
            Code::TrustRootOutdated,
            if is_overdue { Warning } else { Notice },
            summary,
        )
        .about(&node.name)
        .since(since)
        .because("its log gives the reason; after 'bulkhead trust reset', its host must pin the new root")
    }));
    conditions.extend(state.all::<PendingTrustChange>().map(|change| {
        let id = describe::id(&change.id);
        Condition::new(
            Code::TrustChangePending,
            Notice,
            format!("the trust change {id} waits for signatures"),
        )
        .about(&id)
        .since(created_at(change))
        .suggest("trust status")
    }));
    conditions
}

/// Returns advice about a user that expires soon or has expired recently. That is often intended, so it is no problem.
fn user_expiry(observed: &Observation, user: &User) -> Option<Condition> {
    let window_ms = millis(limits::USER_EXPIRY_WARNING).unsigned_abs();
    (users::expiry(user).abs_diff(observed.now_ms) <= window_ms).then(|| {
        let summary = format!("user {} {}", user.name, expiry(observed, user.expires_at));
        Condition::new(Code::UserExpiring, Advice, summary)
            .about(&user.name)
            .suggest(&format!("user update {} --expires 90d", user.name))
    })
}

/// Returns `expires in 3d` or `expired 3d ago`.
fn expiry(observed: &Observation, expires_at: i64) -> String {
    let verb = if expires_at > observed.now_ms {
        "expires"
    } else {
        "expired"
    };
    format!("{verb} {}", relative_time(expires_at, observed.now_ms))
}
