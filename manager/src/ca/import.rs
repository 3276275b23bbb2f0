//! Validates a root certificate that an administrator supplies, before the cluster stores any part of it.

use bulkhead_identity::x509::authority::{CertificateAuthority, IssueCertificateError};
use bulkhead_identity::x509::bundle::{RootCertificate, RootCertificateError};
use bulkhead_identity::x509::certificate::CertificateProfileError;
use bulkhead_proto::limits;
use bulkhead_proto::wire::{Cluster, PreviousRoot};

use super::{backdated, millis, trust};

/// The reason why an imported root CA is rejected.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ImportRootError {
    /// The certificate does not meet the requirements for a root CA certificate.
    #[error(transparent)]
    Root(#[from] RootCertificateError),
    /// The certificate is for another cluster.
    #[error("the certificate's subject (O=) names cluster {imported}, but this is cluster {own}")]
    Cluster {
        /// The cluster id in the certificate.
        imported: String,
        /// This cluster's id.
        own: String,
    },
    /// The certificate is not valid yet.
    #[error("the certificate is not valid yet")]
    NotYetValid,
    /// The certificate has expired or expires too soon.
    #[error(
        "the certificate expires in {days} days, but a root CA must stay valid for 366 days, and an intermediate \
         CA and its parents for 30 days"
    )]
    ExpiresTooSoon {
        /// The number of days until the certificate expires.
        days: i64,
    },
    /// The certificate is already the current root CA.
    #[error("the supplied certificate is already the cluster's root CA")]
    AlreadyCurrent,
    /// Another root CA has the same subject.
    #[error("the cluster already has a root certificate with this subject but a different key")]
    Name,
    /// The root CA was rotated out because its key was compromised.
    #[error(
        "the supplied root CA was replaced earlier because it was compromised, so it cannot be used again"
    )]
    Compromised,
    /// The intermediate CA was replaced, and others may know its key.
    #[error("the cluster has used this intermediate CA before, so a former manager may know its key")]
    Exposed,
    /// The root CA to import is an earlier root CA of this cluster, and the current root CA is compromised.
    /// The earlier root CA cross-signed its successor, so certificates from the compromised key would still
    /// chain to it.
    #[error(
        "the supplied root CA cannot replace the compromised root CA: it has cross-signed that CA or one of \
         its predecessors"
    )]
    Certified,
    /// The private key is invalid or does not match the certificate.
    #[error("the key is not a P-256 key in PKCS#8 format, or does not match the certificate")]
    Key,
    /// The root CA cannot issue the certificates that the cluster needs.
    #[error("the supplied root CA cannot sign the cluster's certificates")]
    Sign(#[source] IssueCertificateError),
}

impl ImportRootError {
    /// Returns a hint that tells the administrator how to fix the rejected root CA import.
    pub(crate) fn hint(&self) -> &'static str {
        match self {
            ImportRootError::Root(RootCertificateError::Profile(
                CertificateProfileError::Signature | CertificateProfileError::Key,
            )) => "create it with a P-256 key and SHA-256: no other algorithm is supported",
            ImportRootError::Root(_) => "create it as described in docs/how-to/rotate-root-ca.md",
            ImportRootError::Cluster { .. } => "create it with the subject '/O=<cluster id>/CN=<name>'",
            ImportRootError::NotYetValid => "check the certificate's start date and the managers' clocks",
            ImportRootError::ExpiresTooSoon { .. } => {
                "create one that is valid for at least 366 days; ten years is typical"
            }
            ImportRootError::AlreadyCurrent => "a rotation needs a new key: supply a different root",
            ImportRootError::Name => "create it with a different CN=",
            ImportRootError::Compromised | ImportRootError::Certified => "create a new root with a new key",
            ImportRootError::Exposed => {
                "get a certificate for a new key: `bulkhead ca csr` prints the request"
            }
            ImportRootError::Key => "supply the private key that belongs to this certificate",
            ImportRootError::Sign(_) => "create it as described in docs/how-to/rotate-root-ca.md",
        }
    }
}

/// Validates an imported root CA and its private key, and returns the authority.
///
/// # Errors
/// Returns an [`ImportRootError`] for the first failed check.
pub(crate) fn import_root(
    cluster: &Cluster,
    root: &[u8],
    pkcs8: &[u8],
    now_ms: i64,
) -> Result<CertificateAuthority, ImportRootError> {
    let imported = validate_root(cluster, root, now_ms)?;
    let authority = CertificateAuthority::from_parts(root, pkcs8).map_err(|error| match error {
        IssueCertificateError::Key => ImportRootError::Key,
        other => ImportRootError::Sign(other),
    })?;
    // The next rotation needs a cross-certificate from this root CA.
    authority
        .cross_sign(&imported, backdated(now_ms))
        .map_err(ImportRootError::Sign)?;
    Ok(authority)
}

/// Fails if `root`, which is to replace a compromised root CA, is an earlier root CA of this cluster. Through
/// its cross-certificate, certificates from the compromised key would stay valid.
///
/// # Errors
/// Returns [`ImportRootError::Certified`] for such a root CA.
pub(crate) fn check_not_predecessor(cluster: &Cluster, root: &[u8]) -> Result<(), ImportRootError> {
    let imported = RootCertificate::from_der(root)?.key_id();
    let is_predecessor =
        |previous: &PreviousRoot| trust::key_id(&previous.root) == Ok(imported) && !previous.cross.is_empty();
    if cluster.previous_roots.iter().any(is_predecessor) {
        Err(ImportRootError::Certified)
    } else {
        Ok(())
    }
}

/// Validates an imported root CA without its private key.
///
/// # Errors
/// Returns an [`ImportRootError`] for the first failed check.
pub(crate) fn validate_root(
    cluster: &Cluster,
    root: &[u8],
    now_ms: i64,
) -> Result<RootCertificate, ImportRootError> {
    let imported = RootCertificate::from_der(root)?;
    let current = RootCertificate::from_der(&cluster.root_certificate)?;
    if imported.cluster() != current.cluster() {
        return Err(ImportRootError::Cluster {
            imported: imported.cluster().to_string(),
            own: current.cluster().to_string(),
        });
    }
    if imported.not_before_ms() > now_ms {
        return Err(ImportRootError::NotYetValid);
    }
    let left = imported.not_after_ms().saturating_sub(now_ms);
    let needed = match imported.intermediate_subject() {
        Some(_) => limits::MIN_INTERMEDIATE_VALIDITY,
        None => limits::MIN_IMPORTED_ROOT_VALIDITY,
    };
    if left < millis(needed) {
        return Err(ImportRootError::ExpiresTooSoon {
            days: left.max(0) / 86_400_000,
        });
    }
    if imported.key_id() == current.key_id() {
        return Err(ImportRootError::AlreadyCurrent);
    }
    if cluster
        .exposed_intermediates
        .contains(&imported.key_id().to_wire())
    {
        return Err(ImportRootError::Exposed);
    }
    let root_of = |previous: &PreviousRoot| RootCertificate::from_der(&previous.root).ok();
    let mut compromised = cluster
        .previous_roots
        .iter()
        .filter(|previous| previous.cross.is_empty());
    if compromised.any(|previous| root_of(previous).is_some_and(|old| old.key_id() == imported.key_id())) {
        return Err(ImportRootError::Compromised);
    }
    let mut known = cluster.previous_roots.iter().filter_map(root_of).chain([current]);
    if known.any(|other| other.is_confusable_with(&imported) && other.key_id() != imported.key_id()) {
        return Err(ImportRootError::Name);
    }
    Ok(imported)
}

#[cfg(test)]
mod tests {
    use bulkhead_identity::PrivateKey;
    use bulkhead_proto::ClusterId;
    use rcgen::{
        BasicConstraints, CertificateParams, DnType, IsCa, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P384_SHA384,
        PKCS_ED25519, SerialNumber, date_time_ymd,
    };

    use super::*;

    const CLUSTER: ClusterId = ClusterId::from_bytes([9; 16]);
    /// A time in 2026, in milliseconds since 1970.
    const NOW: i64 = 1_780_000_000_000;

    fn cluster() -> Cluster {
        let current = CertificateAuthority::generate(CLUSTER, NOW - 1_000).expect("a root");
        Cluster {
            id: CLUSTER.as_bytes().to_vec(),
            root_certificate: current.root_der().to_vec(),
            ..Default::default()
        }
    }

    /// Returns valid root CA parameters, equal to those of the openssl command in
    /// docs/how-to/rotate-root-ca.md.
    fn good() -> CertificateParams {
        let mut params = CertificateParams::default();
        params.distinguished_name = rcgen::DistinguishedName::new();
        params
            .distinguished_name
            .push(DnType::OrganizationName, CLUSTER.to_string());
        params.distinguished_name.push(DnType::CommonName, "our root");
        params.serial_number = Some(SerialNumber::from_slice(&[0x40; 20]));
        params.not_before = date_time_ymd(2026, 1, 1);
        params.not_after = date_time_ymd(2036, 1, 1);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(1));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        params
    }

    fn generate_root(change: impl FnOnce(&mut CertificateParams)) -> (Vec<u8>, Vec<u8>) {
        let (key, mut params) = (PrivateKey::generate().expect("a key"), good());
        change(&mut params);
        let root = params.self_signed(&key).expect("signed").der().to_vec();
        (root, key.pkcs8().to_vec())
    }

    fn import_error(cluster: &Cluster, (root, key): &(Vec<u8>, Vec<u8>)) -> ImportRootError {
        let error = import_root(cluster, root, key, NOW).expect_err("refused");
        assert!(!error.hint().is_empty());
        error
    }

    #[test]
    fn valid_imported_root_ca_is_accepted() {
        for levels in [BasicConstraints::Constrained(1), BasicConstraints::Unconstrained] {
            let (root, key) = generate_root(|params| params.is_ca = IsCa::Ca(levels));
            let authority = import_root(&cluster(), &root, &key, NOW).expect("good");
            assert_eq!(authority.root_der(), root);
        }
    }

    #[test]
    fn invalid_imported_root_cas_are_rejected_with_specific_errors() {
        use ImportRootError as E;
        let cluster = cluster();
        let of = |change: fn(&mut CertificateParams)| import_error(&cluster, &generate_root(change));
        let root = |error| E::Root(error).to_string();
        let message = |error: E| error.to_string();

        let expired = of(|params| params.not_after = date_time_ymd(2026, 2, 1));
        assert!(matches!(expired, E::ExpiresTooSoon { days: 0 }), "{expired}");
        let soon = of(|params| params.not_after = date_time_ymd(2027, 1, 1));
        assert!(matches!(soon, E::ExpiresTooSoon { days: 1.. }), "{soon}");
        let early = of(|params| params.not_before = date_time_ymd(2030, 1, 1));
        assert!(matches!(early, E::NotYetValid), "{early}");
        let no_ca = of(|params| params.is_ca = IsCa::ExplicitNoCa);
        assert_eq!(message(no_ca), root(RootCertificateError::Authority));
        let silent = of(|params| params.is_ca = IsCa::NoCa);
        assert_eq!(message(silent), root(RootCertificateError::Authority));
        let short = of(|params| params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0)));
        assert_eq!(message(short), root(RootCertificateError::PathLength));
        let more = of(|params| params.key_usages.push(KeyUsagePurpose::DigitalSignature));
        assert_eq!(message(more), root(RootCertificateError::KeyUsage));
        let none = of(|params| params.key_usages.clear());
        assert_eq!(message(none), root(RootCertificateError::KeyUsage));
        let name = of(|params| {
            params
                .distinguished_name
                .push(DnType::OrganizationalUnitName, "more");
        });
        assert_eq!(message(name), root(RootCertificateError::Name));
        let foreign = of(|params| {
            let other = ClusterId::from_bytes([8; 16]);
            params.distinguished_name = rcgen::DistinguishedName::new();
            params
                .distinguished_name
                .push(DnType::OrganizationName, other.to_string());
            params.distinguished_name.push(DnType::CommonName, "our root");
        });
        assert!(matches!(foreign, E::Cluster { .. }), "{foreign}");

        let (mut forged, key) = generate_root(|_| {});
        *forged.last_mut().expect("bytes") ^= 1;
        assert_eq!(
            message(import_error(&cluster, &(forged, key))),
            root(RootCertificateError::Signature)
        );
        let (good_root, _) = generate_root(|_| {});
        let (_, others) = generate_root(|_| {});
        assert!(matches!(
            import_error(&cluster, &(good_root.clone(), others)),
            E::Key
        ));
        assert!(matches!(
            import_error(&cluster, &(good_root.clone(), b"no key".to_vec())),
            E::Key
        ));
        let long = vec![0x30; 1 << 20];
        assert_eq!(
            message(import_error(&cluster, &(long, Vec::new()))),
            root(CertificateProfileError::TooLarge.into())
        );
        let two = [good_root.clone(), good_root].concat();
        assert_eq!(
            message(import_error(&cluster, &(two, Vec::new()))),
            root(CertificateProfileError::Encoding.into())
        );
    }

    #[test]
    fn imported_root_ca_with_unsupported_key_type_or_weak_signature_is_rejected() {
        let cluster = cluster();
        for (algorithm, want) in [
            (&PKCS_ECDSA_P384_SHA384, CertificateProfileError::Signature),
            (&PKCS_ED25519, CertificateProfileError::Signature),
        ] {
            let key = KeyPair::generate_for(algorithm).expect("a key");
            let root = good().self_signed(&key).expect("signed").der().to_vec();
            let error = import_error(&cluster, &(root, key.serialize_der()));
            assert_eq!(error.to_string(), want.to_string());
            assert!(error.hint().contains("P-256"), "{}", error.hint());
        }
        // Replace ecdsa-with-SHA256 with ecdsa-with-SHA1, as `openssl req -x509 -sha1` would write.
        let (strong, key) = generate_root(|_| {});
        let sha256 = [0x06, 0x08, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x04, 0x03, 0x02];
        let sha1 = [0x06, 0x07, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x04, 0x01];
        let error = import_error(&cluster, &(with_algorithm(&strong, &sha256, &sha1), key));
        assert_eq!(error.to_string(), CertificateProfileError::Signature.to_string());
    }

    /// Replaces both algorithm identifiers of a certificate and adjusts the lengths.
    fn with_algorithm(der: &[u8], from: &[u8], to: &[u8]) -> Vec<u8> {
        let mut new = Vec::new();
        let mut rest = der;
        while let Some(at) = rest.windows(from.len()).position(|window| window == from) {
            new.extend_from_slice(&rest[..at - 1]);
            new.push(u8::try_from(to.len()).expect("short")); // length of the enclosing SEQUENCE
            new.extend_from_slice(to);
            rest = &rest[at + from.len()..];
        }
        new.extend_from_slice(rest);
        // The lengths of the certificate and of the TBSCertificate, two bytes each.
        let less = u16::try_from(from.len() - to.len()).expect("short");
        for (at, times) in [(2, 2), (6, 1)] {
            let length = u16::from_be_bytes([new[at], new[at + 1]]) - times * less;
            new[at..at + 2].copy_from_slice(&length.to_be_bytes());
        }
        new
    }

    #[test]
    fn previous_root_ca_can_be_imported_again_only_if_it_was_not_compromised() {
        let mut cluster = cluster();
        let current = CertificateAuthority::generate(CLUSTER, NOW - 1_000).expect("a root");
        cluster.root_certificate = current.root_der().to_vec();
        let again = (current.root_der().to_vec(), current.key_pkcs8().to_vec());
        assert!(matches!(
            import_error(&cluster, &again),
            ImportRootError::AlreadyCurrent
        ));

        let (previous, key) = generate_root(|_| {});
        let other = PreviousRoot {
            root: CertificateAuthority::generate(CLUSTER, NOW - 1_000)
                .expect("a root")
                .root_der()
                .to_vec(),
            cross: b"cross".to_vec(),
            until: NOW + 1_000,
        };
        let wanted = PreviousRoot {
            root: previous.clone(),
            ..other.clone()
        };
        cluster.previous_roots = vec![other, wanted];
        import_root(&cluster, &previous, &key, NOW).expect("a previous root can be reused");
        assert!(matches!(
            import_error(&cluster, &generate_root(|_| {})),
            ImportRootError::Name
        ));
        assert!(matches!(
            check_not_predecessor(&cluster, &previous),
            Err(ImportRootError::Certified)
        ));
        check_not_predecessor(&cluster, &generate_root(|_| {}).0).expect("another one");
        cluster.previous_roots[1].cross.clear();
        let reused = (previous, key);
        assert!(matches!(
            import_error(&cluster, &reused),
            ImportRootError::Compromised
        ));
    }
}
