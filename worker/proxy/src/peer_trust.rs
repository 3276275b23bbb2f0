//! Decides whether the certificate at the other end of a tunnel is valid, and until when.
//!
//! A certificate is valid until it expires, its issuer is retired, or its task or worker is revoked. Nothing here
//! waits: `tunnel::peer` has the timers.

use bulkhead_identity::x509::workload::{
    self, MAX_ISSUERS, SpiffeIdPath, TrustedWorkloadIssuers, WorkloadIdentity, WorkloadIdentityError,
};
use bulkhead_proto::revocation::ValidIdentities;
use bulkhead_proto::wire::IdentityUpdate;
use std::time::Duration;
use tokio::time::Instant;

/// Time for which a replaced CA for task certificates stays trusted once the managers no longer keep it. Other nodes use
/// its certificates until they have renewed them.
pub(crate) const REPLACED_ISSUER_GRACE: Duration = Duration::from_secs(60);

/// A CA that issues task certificates.
#[derive(Debug)]
struct TaskCertificateIssuer {
    der: Vec<u8>,
    verifier: TrustedWorkloadIssuers,
    /// The time at which this CA stops being trusted, or `None` if it has not been replaced.
    retires_at: Option<Instant>,
}

impl TaskCertificateIssuer {
    fn is_trusted(&self, now: Instant) -> bool {
        self.retires_at.is_none_or(|at| now < at)
    }
}

/// The contents of a certificate whose signature has been verified.
#[derive(Debug, Clone)]
pub(crate) struct MeshCertificate {
    pub(crate) identity: WorkloadIdentity,
    created_index: u64,
    expires_at: Instant,
    /// The issuer's certificate in DER.
    issuer: Vec<u8>,
}

impl MeshCertificate {
    pub(crate) fn has_same_issuer(&self, other: &Self) -> bool {
        self.issuer == other.issuer
    }
}

/// The CAs that this node trusts for traffic between nodes, and the list of tasks and workers that are not
/// revoked.
#[derive(Debug, Default)]
pub(crate) struct TrustedMeshPeers {
    /// The CAs that issue task certificates, newest last.
    issuers: Vec<TaskCertificateIssuer>,
    /// The tasks and workers that are not revoked. This is `None` until the worker has sent the list, and no
    /// peer is trusted before then.
    identities: Option<ValidIdentities>,
}

impl TrustedMeshPeers {
    /// Updates the trusted CAs from a manager's list. The last CA in the list is the current one. Every other
    /// CA that is not in `kept` starts its grace period, unless that has already started.
    pub(crate) fn set_issuers(
        &mut self,
        listed: &[Vec<u8>],
        kept: &[Vec<u8>],
        now: Instant,
    ) -> Result<(), WorkloadIdentityError> {
        let newest = listed.last().ok_or(WorkloadIdentityError::Issuers)?;
        for der in kept.iter().chain(listed) {
            if self.issuers.iter().all(|known| known.der != *der) {
                self.issuers.push(TaskCertificateIssuer {
                    verifier: TrustedWorkloadIssuers::from_ders([&der[..]])?,
                    der: der.clone(),
                    retires_at: None,
                });
            }
        }
        self.retire_issuers(now);
        for issuer in &mut self.issuers {
            if issuer.der == *newest || kept.contains(&issuer.der) {
                issuer.retires_at = None;
            }
        }
        // A retired issuer is remembered while it is listed, so that it gets no second grace period.
        self.issuers
            .retain(|issuer| issuer.is_trusted(now) || listed.contains(&issuer.der));
        Ok(())
    }

    /// Starts the grace period of every known CA for task certificates, because the managers have replaced
    /// the CA.
    pub(crate) fn retire_issuers(&mut self, now: Instant) {
        for issuer in &mut self.issuers {
            issuer.retires_at.get_or_insert(now + REPLACED_ISSUER_GRACE);
        }
    }

    /// Returns the certificates (DER) of the CAs that are trusted at the time `now`, newest first.
    pub(crate) fn issuer_ders(&self, now: Instant) -> impl Iterator<Item = &[u8]> {
        let trusted = self
            .issuers
            .iter()
            .rev()
            .filter(move |issuer| issuer.is_trusted(now));
        trusted.take(MAX_ISSUERS).map(|issuer| &issuer.der[..])
    }

    /// Returns the next time at which the grace period of a replaced CA ends.
    pub(crate) fn next_retirement(&self, now: Instant) -> Option<Instant> {
        let deadlines = self.issuers.iter().filter_map(|issuer| issuer.retires_at);
        deadlines.filter(|at| now < *at).min()
    }

    /// Replaces the list of tasks and workers that are not revoked. An older list is ignored, so that a
    /// manager that lags behind cannot undo a revocation.
    pub(crate) fn set_identities(&mut self, list: &IdentityUpdate) {
        let known = self.identities.get_or_insert_default();
        if list.index >= known.index() {
            known.apply(list);
        }
    }

    /// Verifies a certificate. Returns `None` unless it is valid at the time `now`.
    pub(crate) fn verify(&self, der: &[u8], now: Instant) -> Option<MeshCertificate> {
        let mut issuers = self.issuers.iter();
        let issuer = issuers.find(|issuer| issuer.verifier.has_issued(der))?;
        let certificate = MeshCertificate {
            identity: WorkloadIdentity::from_certificate(der).ok()?,
            created_index: workload::created_index(der)?,
            expires_at: now + workload::remaining_validity(der)?,
            issuer: issuer.der.clone(),
        };
        (now < self.valid_until(&certificate)?).then_some(certificate)
    }

    /// Returns the time at which a certificate stops being valid, or `None` if it is revoked.
    pub(crate) fn valid_until(&self, certificate: &MeshCertificate) -> Option<Instant> {
        let identities = self.identities.as_ref()?;
        let id = match &certificate.identity.path {
            SpiffeIdPath::Task { task, .. } => Some(task.as_bytes()),
            SpiffeIdPath::Ingress(node) => Some(node.as_bytes()),
            SpiffeIdPath::Application { .. } => None, // tunnels reject this identity in any case
        };
        if id.is_some_and(|id| identities.is_revoked(id, certificate.created_index)) {
            return None;
        }
        let mut issuers = self.issuers.iter();
        let issuer = issuers.find(|issuer| issuer.der == certificate.issuer)?;
        let expires_at = certificate.expires_at;
        Some(issuer.retires_at.map_or(expires_at, |at| at.min(expires_at)))
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use bulkhead_identity::PrivateKey;
    use bulkhead_identity::x509::csr::PublicKey;
    use bulkhead_identity::x509::workload::WorkloadCertIssuer;
    use bulkhead_platform::environment::{Clock as _, SystemClock};
    use bulkhead_proto::{ClusterId, TaskId};

    pub(crate) const CLUSTER: ClusterId = ClusterId::from_bytes([5; 16]);
    pub(crate) const VALIDITY: Duration = Duration::from_secs(3_600);

    pub(crate) fn issuer(epoch: u32) -> WorkloadCertIssuer {
        WorkloadCertIssuer::derive(CLUSTER, epoch, &[7; 32]).expect("an issuer")
    }

    pub(crate) fn task_path(n: u8) -> SpiffeIdPath {
        SpiffeIdPath::Task {
            service: "web".into(),
            task: TaskId::from_bytes([n; 16]),
        }
    }

    /// Returns a certificate of the task `n`, which was created at the commit index `n`.
    pub(crate) fn certificate(epoch: u32, n: u8, public_key: &[u8]) -> Vec<u8> {
        let identity = WorkloadIdentity {
            cluster: CLUSTER,
            path: task_path(n),
        };
        let key = PublicKey::from_spki(public_key).expect("a key");
        let now_ms = SystemClock::start().now_ms();
        let issued = issuer(epoch).issue(&identity, n.into(), &key, now_ms, VALIDITY);
        issued.expect("a certificate")
    }

    pub(crate) fn list(index: u64, tasks: &[u8]) -> IdentityUpdate {
        IdentityUpdate {
            complete: true,
            index,
            added: tasks.iter().flat_map(|n| [*n; 16]).collect(),
            removed: Vec::new(),
        }
    }

    fn accepts(trust: &TrustedMeshPeers, epoch: u32, task: u8, now: Instant) -> bool {
        let key = PrivateKey::generate().expect("a key");
        trust
            .verify(&certificate(epoch, task, &key.public()), now)
            .is_some()
    }

    #[test]
    fn task_certificate_is_accepted_only_if_the_task_is_not_revoked() {
        let (mut trust, now) = (TrustedMeshPeers::default(), Instant::now());
        trust
            .set_issuers(&[issuer(1).der().to_vec()], &[], now)
            .expect("valid");
        assert!(!accepts(&trust, 1, 1, now), "no list has arrived");
        trust.set_identities(&list(2, &[1]));
        assert_eq!(
            [1, 2, 3].map(|task| accepts(&trust, 1, task, now)),
            [true, false, true]
        );
        trust.set_identities(&list(1, &[1]));
        assert!(!accepts(&trust, 1, 2, now), "an older list is ignored");
    }

    #[test]
    fn kept_task_ca_is_trusted_until_it_is_retired_and_its_tasks_can_still_be_revoked() {
        let (mut trust, start) = (TrustedMeshPeers::default(), Instant::now());
        let [old, new] = [1, 2].map(|epoch| [issuer(epoch).der().to_vec()]);
        trust.set_identities(&list(2, &[1]));
        trust.set_issuers(&new, &old, start).expect("valid");
        let later = start + 100 * REPLACED_ISSUER_GRACE;
        assert!(accepts(&trust, 1, 1, later) && accepts(&trust, 2, 1, later));
        assert!(!accepts(&trust, 1, 2, later), "the task is revoked");
        trust.set_issuers(&new, &[], later).expect("valid");
        assert!(!accepts(&trust, 1, 1, later + REPLACED_ISSUER_GRACE));
    }

    #[test]
    fn replaced_task_ca_is_rejected_after_its_grace_period_even_if_managers_still_list_it() {
        let (mut trust, start) = (TrustedMeshPeers::default(), Instant::now());
        let both = [1, 2].map(|epoch| issuer(epoch).der().to_vec());
        trust.set_identities(&list(1, &[1]));
        trust.set_issuers(&both, &[], start).expect("valid");
        assert!(accepts(&trust, 1, 1, start));
        let deadline = start + REPLACED_ISSUER_GRACE;
        assert_eq!(trust.next_retirement(start), Some(deadline));
        assert!(!accepts(&trust, 1, 1, deadline) && accepts(&trust, 2, 1, deadline));
        trust.set_issuers(&both, &[], deadline).expect("valid");
        assert!(trust.issuer_ders(deadline).eq([&both[1][..]]));
    }
}
