//! Decides when the leader rotates the root CA by itself: at the age that the cluster's settings give, and always long before it
//! expires. `controllers/root_validity.rs` replaces one that is outside its validity. Both replace only a generated root CA.
//! `controllers/key_ring_renewal.rs` replaces any root CA whose key a former manager could decrypt.

use std::time::Duration;

use bulkhead_identity::x509::authority::is_generated;
use bulkhead_identity::x509::bundle::RootCertificate;
use bulkhead_platform::environment::millis;
use bulkhead_raft::state::State;

use super::rotation;

/// Time before its expiry at which a root CA is due, unless a third of its validity is shorter.
const RENEWAL_MARGIN: Duration = Duration::from_secs(180 * 86_400);
/// Interval at which the leader looks at the schedule.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// Number of consecutive checks at which a rotation must be due. A clock that is wrong for less time causes no rotation.
const CONFIRMING_CHECKS: u32 = 5;

/// When the current root CA is due for a rotation.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct RootSchedule<'a> {
    pub(crate) due_at: i64,
    pub(crate) expires_at: i64,
    /// Whether a former manager could decrypt the key. The rotation is then due since the key ring's last rotation.
    pub(crate) is_exposed: bool,
    /// Why the leader cannot start the rotation.
    pub(crate) obstacle: Option<RotationObstacle<'a>>,
}

/// A reason why a rotation needs an administrator.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RotationObstacle<'a> {
    /// Only the company's CA can certify the next key.
    Intermediate,
    /// The next key must also stay outside the cluster.
    ExternalSigner,
    /// An administrator has supplied the root CA, and a wrong clock must not discard it.
    Supplied,
    /// The manager with this name has missed the last rotation.
    LaggingManager(&'a str),
}

impl<'a> RootSchedule<'a> {
    /// Returns the schedule of the current root CA, or `None` during a rotation.
    pub(crate) fn of(state: &'a State) -> Option<Self> {
        let cluster = state.cluster().filter(|cluster| cluster.rotation.is_none())?;
        let root = RootCertificate::from_der(&cluster.root_certificate).ok()?;
        let is_exposed = rotation::is_exposed(cluster);
        let lagging =
            rotation::find_lagging_manager(state).map(|node| RotationObstacle::LaggingManager(&node.name));
        let obstacle = if is_exposed {
            lagging
        } else if cluster.external_signer.is_some() {
            Some(RotationObstacle::ExternalSigner)
        } else if root.intermediate_subject().is_some() {
            Some(RotationObstacle::Intermediate)
        } else if !is_generated(&root) {
            Some(RotationObstacle::Supplied)
        } else {
            lagging
        };
        let interval_ms = cluster
            .settings
            .as_ref()
            .map_or(0, |settings| settings.root_rotation_ms);
        let due_at = match cluster.key_ring.last() {
            Some(newest) if is_exposed => newest.created_at,
            _ => due_at(root.not_before_ms(), root.not_after_ms(), interval_ms),
        };
        Some(Self {
            due_at,
            expires_at: root.not_after_ms(),
            is_exposed,
            obstacle,
        })
    }

    /// Returns whether the leader should start a rotation because of the root CA's age.
    pub(crate) fn should_rotate(&self, now_ms: i64) -> bool {
        !self.is_exposed && self.obstacle.is_none() && (self.due_at..self.expires_at).contains(&now_ms)
    }

    /// Returns whether the rotation is left to the leader. An absent manager can still return until the rotation is due.
    pub(crate) fn is_automatic(&self, now_ms: i64) -> bool {
        match self.obstacle {
            None | Some(RotationObstacle::LaggingManager(_)) => self.awaited_manager(now_ms).is_none(),
            Some(
                RotationObstacle::Intermediate
                | RotationObstacle::ExternalSigner
                | RotationObstacle::Supplied,
            ) => false,
        }
    }

    /// Returns the name of the manager for which a rotation that is due waits.
    pub(crate) fn awaited_manager(&self, now_ms: i64) -> Option<&'a str> {
        match self.obstacle {
            Some(RotationObstacle::LaggingManager(name)) if self.is_exposed || self.due_at <= now_ms => {
                Some(name)
            }
            _ => None,
        }
    }
}

/// Says why a rotation waits for the manager `name`, and how to end the wait.
pub(crate) fn describe_wait(name: &str) -> String {
    format!("manager {name} has missed the last rotation; start it, or remove it")
}

/// Counts from the root CA's own dates, so a new root CA is never due, however far the clock has jumped.
fn due_at(start_ms: i64, end_ms: i64, interval_ms: u64) -> i64 {
    let margin_ms = millis(RENEWAL_MARGIN).min(end_ms.saturating_sub(start_ms) / 3);
    let latest = end_ms.saturating_sub(margin_ms);
    match interval_ms {
        0 => latest,
        _ => latest.min(start_ms.saturating_add_unsigned(interval_ms)),
    }
}

/// Measures on the monotonic clock for how long a rotation has been due.
#[derive(Debug, Default)]
pub(crate) struct ScheduleTimer {
    checked_at: Duration,
    due_checks: u32,
}

impl ScheduleTimer {
    /// Returns whether to start a rotation now. Calls `is_due` at most once per check interval.
    pub(crate) fn poll(&mut self, monotonic: Duration, is_due: impl FnOnce() -> bool) -> bool {
        let elapsed = monotonic.saturating_sub(self.checked_at);
        if elapsed < CHECK_INTERVAL {
            return false;
        }
        // After a gap, another manager has been the leader.
        let earlier = if elapsed < 2 * CHECK_INTERVAL {
            self.due_checks
        } else {
            0
        };
        let checks = if is_due() { earlier + 1 } else { 0 };
        self.checked_at = monotonic;
        self.due_checks = checks % CONFIRMING_CHECKS;
        checks == CONFIRMING_CHECKS
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_identity::PrivateKey;
    use bulkhead_proto::wire::{Cluster, ExternalSigner};
    use bulkhead_raft::state::replace;
    use rcgen::{BasicConstraints, CertificateParams, DistinguishedName, DnType, IsCa, KeyUsagePurpose};

    use super::*;
    use crate::testing::{InitialCluster, commit};

    const NOW: i64 = 1_700_000_000_000;
    const DAY_MS: i64 = 86_400_000;

    #[test]
    fn root_is_due_at_the_configured_age_but_always_months_before_it_expires() {
        for (validity, interval, want) in [
            (3_653, 0, 3_473),
            (3_653, 90, 90),
            (3_653, 3_653, 3_473),
            (366, 0, 244),
        ] {
            let interval_ms = i64::unsigned_abs(interval * DAY_MS);
            assert_eq!(
                due_at(NOW, NOW + validity * DAY_MS, interval_ms),
                NOW + want * DAY_MS
            );
        }
    }

    #[test]
    fn clock_jump_of_many_intervals_causes_one_rotation() {
        let InitialCluster { mut state, ring, .. } = InitialCluster::new(NOW);
        let is_due =
            |state: &State, now| RootSchedule::of(state).is_some_and(|schedule| schedule.should_rotate(now));
        let mut cluster = state.cluster().expect("initialized").clone();
        cluster.settings.get_or_insert_default().root_rotation_ms = (30 * DAY_MS).unsigned_abs();
        commit(&mut state, vec![replace(cluster.clone())]);
        let jumped = NOW + 400 * DAY_MS;
        assert!(!is_due(&state, NOW + 29 * DAY_MS) && is_due(&state, jumped));

        let started = rotation::automatic(&cluster, &ring, jumped).expect("a rotation");
        commit(
            &mut state,
            vec![replace(rotation::with_rotation(&cluster, started.clone()))],
        );
        assert_eq!(RootSchedule::of(&state), None);
        cluster.root_certificate = started.root;
        commit(&mut state, vec![replace(cluster.clone())]);
        assert!(!is_due(&state, jumped) && !is_due(&state, NOW));

        let external = Cluster {
            external_signer: Some(ExternalSigner::default()),
            ..cluster
        };
        assert!(is_due(&state, jumped + 30 * DAY_MS));
        commit(&mut state, vec![replace(external)]);
        assert!(!is_due(&state, jumped + 30 * DAY_MS));
    }

    #[test]
    fn supplied_root_is_left_to_the_administrator() {
        let mut state = InitialCluster::new(NOW).state;
        let mut cluster = state.cluster().expect("initialized").clone();
        let generated = RootCertificate::from_der(&cluster.root_certificate).expect("a root");
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        params
            .distinguished_name
            .push(DnType::OrganizationName, generated.cluster().to_string());
        params.distinguished_name.push(DnType::CommonName, "Example");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        let key = PrivateKey::generate().expect("a key");
        cluster.root_certificate = params.self_signed(&key).expect("signed").der().to_vec();
        commit(&mut state, vec![replace(cluster)]);
        let schedule = RootSchedule::of(&state).expect("no rotation");
        assert_eq!(schedule.obstacle, Some(RotationObstacle::Supplied));
        assert!(!schedule.should_rotate(schedule.due_at));

        let mut cluster = state.cluster().expect("initialized").clone();
        cluster.root_exposed = true;
        commit(&mut state, vec![replace(cluster)]);
        let schedule = RootSchedule::of(&state).expect("no rotation");
        assert_eq!(
            (schedule.obstacle, schedule.due_at),
            (None, NOW),
            "unless a former manager knows its key"
        );
        assert!(!schedule.should_rotate(NOW), "the key ring is rotated first");
    }

    #[test]
    fn rotation_starts_only_after_it_has_been_due_without_interruption() {
        let starts = |minutes: &[u32], is_due: fn(u32) -> bool| {
            let mut timer = ScheduleTimer::default();
            let mut found = minutes.to_vec();
            found.retain(|&minute| timer.poll(CHECK_INTERVAL * minute, || is_due(minute)));
            found
        };
        let all = Vec::from_iter(1..=12_u32);
        assert_eq!(starts(&all, |_| true), [5, 10]);
        assert!(starts(&all, |minute| ![4, 8, 12].contains(&minute)).is_empty());
        assert!(starts(&[1, 1, 1, 2, 3, 4, 60, 61], |_| true).is_empty());
    }
}
