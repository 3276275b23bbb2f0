//! Verifies the cluster's current root CAs from a root CA that a user or a node pinned earlier.
//!
//! In each root rotation, the old root CA signs the key of the new one. The managers keep these
//! cross-certificates, and a client follows them one by one, as a TUF client follows root updates (The Update
//! Framework, §5.3). As in TUF, a cross-certificate does not expire for this purpose.

use bulkhead_proto::wire::RootHistory;
use bulkhead_proto::{KeyId, limits};
use x509_parser::certificate::X509Certificate;
use x509_parser::prelude::FromDer as _;

use crate::x509::bundle::{CROSS_PATH_LENGTH, MAX_ROOTS, RootCertificate, check_authority};
use crate::x509::certificate::parse;
use crate::{Certificate, TrustBundle};

/// Returns the root CAs in `history` that are in `pinned`, or that a chain of cross-certificates links to
/// `pinned`. Returns `None` if there are none. `history` may come from an unauthenticated server.
pub(crate) fn verify_roots(pinned: &TrustBundle, history: &RootHistory) -> Option<TrustBundle> {
    let cross_certificates = history.cross_certificates.iter().take(limits::MAX_ROOT_HISTORY);
    let trusted = authorities(pinned.roots().iter(), cross_certificates.map(Vec::as_slice));
    let keys: Vec<KeyId> = trusted
        .iter()
        .map(|ca| KeyId::of_spki(ca.public_key().raw))
        .collect();
    let is_trusted = |der: &&Vec<u8>| {
        RootCertificate::from_der(der)
            .is_ok_and(|root| root.cluster() == pinned.cluster() && keys.contains(&root.key_id()))
    };
    let roots = history.roots.iter().take(MAX_ROOTS).filter(is_trusted);
    TrustBundle::from_ders(roots.cloned().collect()).ok()
}

/// Returns whether one of `roots` has signed `leaf`, directly or through `cross_certificates`, which are oldest first.
pub(crate) fn chains_to<'a>(
    roots: impl Iterator<Item = &'a RootCertificate>,
    cross_certificates: impl Iterator<Item = &'a [u8]>,
    leaf: &Certificate,
) -> bool {
    let trusted = authorities(roots, cross_certificates);
    parse(leaf.der()).is_ok_and(|leaf| trusted.iter().any(|issuer| is_signed_by(&leaf, issuer)))
}

/// Returns `roots`, and each of the `cross_certificates` that they or an earlier one of those have signed.
fn authorities<'a>(
    roots: impl Iterator<Item = &'a RootCertificate>,
    cross_certificates: impl Iterator<Item = &'a [u8]>,
) -> Vec<X509Certificate<'a>> {
    let roots = roots.filter_map(|root| X509Certificate::from_der(root.der()).ok());
    let mut trusted: Vec<X509Certificate<'a>> = roots.map(|(_, root)| root).collect();
    for cross in cross_certificates.filter_map(|der| parse(der).ok()) {
        // A root CA also signs the certificates of nodes and users, whose keys must never become root keys.
        let is_cross_certificate = check_authority(&cross) == Ok(Some(CROSS_PATH_LENGTH.into()));
        if is_cross_certificate && trusted.iter().any(|issuer| is_signed_by(&cross, issuer)) {
            trusted.push(cross);
        }
    }
    trusted
}

fn is_signed_by(certificate: &X509Certificate<'_>, issuer: &X509Certificate<'_>) -> bool {
    certificate.issuer().as_raw() == issuer.subject().as_raw()
        && certificate.verify_signature(Some(issuer.public_key())).is_ok()
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::Role;

    use super::*;
    use crate::testing::{HOUR_MS, authority, bundle, issue, now_ms, subject};
    use crate::{CertificateAuthority, PrivateKey};

    fn cross(old: &CertificateAuthority, new: &CertificateAuthority) -> Vec<u8> {
        let new = RootCertificate::from_der(new.root_der()).expect("a root");
        old.cross_sign(&new, now_ms()).expect("signed")
    }

    fn verify(
        pinned: &CertificateAuthority,
        cross_certificates: Vec<Vec<u8>>,
        roots: &[&CertificateAuthority],
    ) -> Option<Vec<Vec<u8>>> {
        let history = RootHistory {
            roots: roots.iter().map(|root| root.root_der().to_vec()).collect(),
            cross_certificates,
        };
        verify_roots(&bundle(pinned), &history).map(|verified| verified.ders())
    }

    #[test]
    fn client_verifies_the_current_root_ca_starting_from_any_earlier_root_ca() {
        let roots: Vec<CertificateAuthority> = (0..10).map(|_| authority()).collect();
        let history: Vec<Vec<u8>> = roots.windows(2).map(|pair| cross(&pair[0], &pair[1])).collect();
        for pinned in &roots {
            let verified = verify(pinned, history.clone(), &[&roots[9]]);
            assert_eq!(verified, Some(vec![roots[9].root_der().to_vec()]));
        }
    }

    #[test]
    fn root_ca_without_a_chain_from_the_pinned_root_ca_is_rejected() {
        let (first, second, third) = (authority(), authority(), authority());
        assert_eq!(verify(&first, vec![cross(&second, &third)], &[&third]), None);
        assert_eq!(
            verify(&second, vec![cross(&first, &second)], &[&first]),
            None,
            "a retired root"
        );
        let mut forged = cross(&first, &second);
        *forged.last_mut().expect("a signature") ^= 1;
        assert_eq!(verify(&first, vec![forged], &[&second]), None);
        let verified = verify(&first, vec![cross(&first, &second)], &[&second, &third]);
        assert_eq!(verified, Some(vec![second.root_der().to_vec()]));
    }

    #[test]
    fn certificate_chains_to_a_root_ca_only_through_cross_certificates() {
        let (pinned, attacker) = (authority(), authority());
        let leaf = crate::testing::credentials(&attacker, Role::Manager, 1).certificate;
        let pinned_bundle = bundle(&pinned);
        let chains = |through: &[u8]| chains_to(pinned_bundle.roots().iter(), [through].into_iter(), &leaf);
        assert!(chains(&cross(&pinned, &attacker)));
        let key = PrivateKey::from_pkcs8(attacker.key_pkcs8()).expect("a key");
        let worker = issue(&pinned, &key, subject(Role::Worker, 1), -HOUR_MS, HOUR_MS);
        let mut forged = cross(&pinned, &attacker);
        *forged.last_mut().expect("a signature") ^= 1;
        for through in [
            worker,
            forged,
            cross(&attacker, &attacker),
            attacker.root_der().to_vec(),
        ] {
            assert!(!chains(&through));
        }
    }

    #[test]
    fn worker_certificate_cannot_be_used_to_sign_a_new_root_ca() {
        let (pinned, attacker) = (authority(), authority());
        let key = PrivateKey::from_pkcs8(attacker.key_pkcs8()).expect("a key");
        let worker = issue(&pinned, &key, subject(Role::Worker, 1), -HOUR_MS, HOUR_MS);
        assert_eq!(verify(&pinned, vec![worker], &[&attacker]), None);
    }
}
