//! A node's response to a root rotation, as a pure decision. Managers, workers and the CLI learn the trusted roots in
//! different ways, and then share this logic.

use crate::Credentials;

/// The root CA certificates that the managers have told this node to trust.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AnnouncedRootCertificates<'a> {
    /// The root CAs to trust, in DER, oldest first. Empty if nothing has been announced yet.
    pub roots: &'a [Vec<u8>],
    /// The previous root CA ([`crate::TrustBundle::with_previous_root`]), which is announced only to managers.
    pub previous_root: Option<&'a [u8]>,
    /// Key id of the current signing root CA.
    pub issuer: &'a [u8],
}

/// A node's next step in a root CA rotation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RootRotationAction {
    /// The node must update its trusted root CAs, and keeps its certificate.
    Trust,
    /// The node must request a new certificate from the root CA that now signs certificates.
    Renew,
}

/// Returns the next step of a root CA rotation for a node with the `current` credentials, if any.
pub fn next_action(
    current: &Credentials,
    announced: &AnnouncedRootCertificates<'_>,
) -> Option<RootRotationAction> {
    let bundle = &current.bundle;
    if announced.roots.is_empty() {
        return None;
    }
    if bundle.ders() != announced.roots || bundle.previous_root() != announced.previous_root {
        return Some(RootRotationAction::Trust);
    }
    // An issuer outside the bundle would give the node a certificate that it does not trust itself.
    let mut roots = bundle.roots().iter();
    let issuer = roots.find(|root| root.key_id().as_bytes()[..] == *announced.issuer)?;
    (!issuer.is_issuer_of(&current.certificate)).then_some(RootRotationAction::Renew)
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::Role;

    use super::*;
    use crate::testing::{authority, credentials};
    use crate::{CertificateAuthority, TrustBundle};

    #[test]
    fn root_ca_rotation_updates_trust_bundle_before_renewing_certificate() {
        let (old, new, other) = (authority(), authority(), authority());
        let der = |root: &CertificateAuthority| root.root_der().to_vec();
        let id = |root: &CertificateAuthority| {
            TrustBundle::from_ders(vec![der(root)]).expect("a root").key_ids()[0].clone()
        };
        let current = |trusted: &[&CertificateAuthority], issuer: &CertificateAuthority| {
            let roots = trusted.iter().map(|root| der(root)).collect();
            Credentials {
                bundle: TrustBundle::from_ders(roots).expect("roots"),
                ..credentials(issuer, Role::Worker, 1)
            }
        };
        let both = [der(&old), der(&new)];
        for (trusts, has, roots, issuer, want) in [
            (
                &[&old][..],
                &old,
                &both[..],
                &old,
                Some(RootRotationAction::Trust),
            ),
            (&[&old], &old, &both, &new, Some(RootRotationAction::Trust)),
            (&[&old, &new], &old, &both, &old, None),
            (&[&old, &new], &old, &both, &new, Some(RootRotationAction::Renew)),
            (&[&old, &new], &new, &both, &new, None),
            (
                &[&old, &new],
                &new,
                &both[1..],
                &new,
                Some(RootRotationAction::Trust),
            ),
            (&[&new], &new, &both[1..], &new, None),
            // A canceled rotation, no announcement, and an untrusted issuer.
            (
                &[&old, &new],
                &old,
                &both[..1],
                &old,
                Some(RootRotationAction::Trust),
            ),
            (&[&old], &old, &[], &new, None),
            (&[&old], &old, &both[..1], &other, None),
        ] {
            let issuer = id(issuer);
            let announced = AnnouncedRootCertificates {
                roots,
                previous_root: None,
                issuer: &issuer,
            };
            assert_eq!(next_action(&current(trusts, has), &announced), want, "{roots:?}");
        }
        let manager = current(&[&new], &new);
        let (issuer, previous_root) = (id(&new), der(&old));
        let announced = AnnouncedRootCertificates {
            roots: &both[1..],
            previous_root: Some(&previous_root),
            issuer: &issuer,
        };
        assert_eq!(next_action(&manager, &announced), Some(RootRotationAction::Trust));
        let bundle = manager
            .bundle
            .clone()
            .with_previous_root(Some(&previous_root))
            .expect("a root");
        assert_eq!(next_action(&Credentials { bundle, ..manager }, &announced), None);
    }
}
