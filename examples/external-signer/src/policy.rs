//! The signing policy. It must assume that a requesting manager may be compromised.

use std::time::{Duration, SystemTime};

use bulkhead_identity::CertificateAuthority;
use bulkhead_identity::x509::bundle::RootCertificate;
use bulkhead_identity::x509::template::{CertificateKind, CertificateTemplate};
use bulkhead_proto::Role;

/// The maximum validity of a node certificate. Clusters request 90 days by default and 365 at most.
const MAX_VALIDITY: Duration = Duration::from_secs(366 * 86_400);
/// The maximum difference between a certificate's start time and this machine's clock.
const MAX_CLOCK_SKEW: Duration = Duration::from_secs(600);

/// The restrictions that the signer's operator configures.
#[derive(Debug, Clone)]
pub(crate) struct SigningPolicy {
    /// Whether the signer may cross-sign another root CA.
    pub(crate) allow_cross: bool,
    /// The node roles for which the signer signs certificates. If empty, all roles are allowed.
    pub(crate) only: Vec<Role>,
}

impl SigningPolicy {
    /// Checks whether `template` may be signed with the key whose ID is `root`.
    pub(crate) fn authorize(
        &self,
        authority: &CertificateAuthority,
        root: &str,
        template: &CertificateTemplate,
        now_ms: i64,
    ) -> Result<(), &'static str> {
        let signer_root = RootCertificate::from_der(authority.root_der())
            .map_err(|_| "the signer's own root certificate is invalid")?;
        if root != signer_root.key_id().to_string() {
            return Err("the signer holds the key of another root CA than the request names");
        }
        let cluster = match template.kind() {
            CertificateKind::Leaf { subject, .. } => subject.cluster,
            CertificateKind::Cross(next) => next.cluster(),
        };
        if cluster != signer_root.cluster() {
            return Err("the signer's root belongs to another cluster");
        }
        if (template.not_before_ms() - now_ms).abs() > millis(MAX_CLOCK_SKEW) {
            return Err(
                "the certificate's start time is too far from now: check the signer's and the manager's clocks",
            );
        }
        match template.kind() {
            // A cross-certificate would let its holder issue certificates with its own key.
            CertificateKind::Cross(_) if !self.allow_cross => {
                Err("cross-signing is disabled: start the signer with --allow-cross")
            }
            CertificateKind::Leaf { subject, .. }
                if !self.only.is_empty() && !self.only.contains(&subject.role) =>
            {
                Err("the signer does not sign for this role")
            }
            CertificateKind::Leaf { .. } if template.not_after_ms() - now_ms > millis(MAX_VALIDITY) => {
                Err("the certificate would be valid for more than 366 days")
            }
            CertificateKind::Leaf { .. } | CertificateKind::Cross(_) => Ok(()),
        }
    }
}

fn millis(time: Duration) -> i64 {
    i64::try_from(time.as_millis()).unwrap_or(i64::MAX)
}

/// Returns the current time in milliseconds since the Unix epoch.
#[expect(
    clippy::disallowed_methods,
    reason = "a standalone binary: no simulation drives its clock"
)]
pub(crate) fn now_ms() -> anyhow::Result<i64> {
    Ok(millis(SystemTime::now().duration_since(SystemTime::UNIX_EPOCH)?))
}

#[cfg(test)]
mod tests {
    use bulkhead_identity::x509::csr::{self, PublicKey};
    use bulkhead_identity::{CertificateSubject, PrivateKey};
    use bulkhead_proto::{ClusterId, NodeId};

    use super::*;

    const NOW: i64 = 1_780_000_000_000;
    const DAY: i64 = 86_400_000;

    fn root(cluster: u8) -> CertificateAuthority {
        CertificateAuthority::generate(ClusterId::from_bytes([cluster; 16]), NOW - DAY).expect("a root")
    }

    fn root_of(authority: &CertificateAuthority) -> RootCertificate {
        RootCertificate::from_der(authority.root_der()).expect("a root")
    }

    fn leaf(cluster: u8, role: Role, from: i64, to: i64) -> CertificateTemplate {
        let csr = PrivateKey::generate().expect("a key").csr().expect("a request");
        let key: PublicKey = csr::public_key(&csr).expect("our own");
        let subject = CertificateSubject {
            cluster: ClusterId::from_bytes([cluster; 16]),
            node: NodeId::from_bytes([1; 16]),
            role,
        };
        CertificateTemplate::with_serial([0x41; 16], CertificateKind::Leaf { subject, key }, from, to)
    }

    #[test]
    fn example_external_signer_signs_only_requests_that_its_policy_allows() {
        let (authority, next) = (root(7), root(7));
        let id = root_of(&authority).key_id().to_string();
        let usual = SigningPolicy {
            allow_cross: false,
            only: Vec::new(),
        };
        let judged = |policy: &SigningPolicy, order: &CertificateTemplate| {
            policy.authorize(&authority, &id, order, NOW)
        };
        let good = leaf(7, Role::Manager, NOW, NOW + 90 * DAY);
        assert_eq!(judged(&usual, &good), Ok(()));
        let cross = CertificateTemplate::cross(&root_of(&authority), &root_of(&next), NOW).expect("ordered");
        for (order, expected) in [
            (leaf(8, Role::Worker, NOW, NOW + DAY), "another cluster"),
            (leaf(7, Role::Worker, NOW - DAY, NOW + DAY), "too far from now"),
            (
                leaf(7, Role::Worker, NOW + DAY, NOW + 2 * DAY),
                "too far from now",
            ),
            (leaf(7, Role::Worker, NOW, NOW + 367 * DAY), "366 days"),
            (cross.clone(), "--allow-cross"),
        ] {
            let why = judged(&usual, &order).expect_err(expected);
            assert!(why.contains(expected), "{why}");
        }
        let other = root_of(&next).key_id().to_string();
        let why = usual
            .authorize(&authority, &other, &good, NOW)
            .expect_err("another root");
        assert!(why.contains("another root"), "{why}");
        let away = SigningPolicy {
            allow_cross: true,
            only: vec![Role::Worker],
        };
        assert_eq!(judged(&away, &cross), Ok(()));
        let why = judged(&away, &good).expect_err("a manager");
        assert!(why.contains("role"), "{why}");
    }
}
