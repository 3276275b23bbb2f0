//! The keys of sites, and the checks of their certificates.

use bulkhead_identity::x509::pem::{self, PemError};
use bulkhead_identity::{KeyError, PrivateKey};
use bulkhead_proto::ingress::{MAX_CERTIFICATE_BYTES, host_matches};
use bulkhead_proto::wire::{Cluster, IngressKey, IssuedCertificate};
use bulkhead_raft::state::ObjectKey;
use rcgen::{CertificateParams, DistinguishedName, KeyPair};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use sha2::{Digest as _, Sha256};
use x509_parser::extensions::GeneralName;
use zeroize::Zeroizing;

use super::SECOND_MS;
use crate::keys::key_ring::{KeyRing, KeyRingError};
use crate::wall_clock::is_ahead;

/// Maximum length of a serial number (RFC 5280, section 4.1.2.2).
const MAX_SERIAL_BYTES: usize = 20;

/// The reason why a key or a certificate cannot be created or used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CertificateError {
    #[error(transparent)]
    KeyRing(#[from] KeyRingError),
    #[error(transparent)]
    Key(#[from] KeyError),
    #[error(transparent)]
    Pem(#[from] PemError),
    #[error("cannot sign")]
    Sign(#[from] rcgen::Error),
    #[error("the chain has more than {MAX_CERTIFICATE_BYTES} bytes")]
    TooLarge,
    #[error("the first certificate is not valid X.509")]
    Malformed,
    #[error("the first certificate is not valid for {0}: the name must be in its subjectAltName")]
    OtherName(String),
    #[error("there is no supported private key that matches the first certificate")]
    OtherKey,
    #[error("the certificate has already expired by the leader's clock")]
    Expired,
    #[error("the certificate is not valid yet by the leader's clock")]
    NotYetValid,
}

/// Checks that a certificate is valid at `now_ms`. Its start may be ahead by as much as two clocks may differ.
pub(crate) fn check_validity(issued: &IssuedCertificate, now_ms: i64) -> Result<(), CertificateError> {
    if issued.not_after <= now_ms {
        Err(CertificateError::Expired)
    } else if is_ahead(issued.not_before, now_ms) {
        Err(CertificateError::NotYetValid)
    } else {
        Ok(())
    }
}

/// Generates a P-256 key, as PKCS#8.
pub(super) fn generate_key() -> Result<Zeroizing<Vec<u8>>, CertificateError> {
    Ok(Zeroizing::new(PrivateKey::generate()?.pkcs8().to_vec()))
}

/// Encrypts a new key for storage in `object`.
pub(super) fn seal_key(
    ring: &KeyRing,
    cluster: &Cluster,
    object: ObjectKey,
    pkcs8: &[u8],
) -> Result<IngressKey, KeyRingError> {
    let sealed = ring.seal(cluster, object, pkcs8)?;
    Ok(IngressKey {
        created_epoch: sealed.epoch,
        pkcs8: Some(sealed),
    })
}

/// Decrypts a key of `object`, as PKCS#8.
pub(super) fn open_key(
    ring: &KeyRing,
    cluster: &Cluster,
    object: ObjectKey,
    key: Option<&IngressKey>,
) -> Result<Zeroizing<Vec<u8>>, CertificateError> {
    let sealed = key
        .and_then(|key| key.pkcs8.as_ref())
        .ok_or(CertificateError::OtherKey)?;
    Ok(ring.open(cluster, object, sealed)?)
}

pub(super) fn key_pair(pkcs8: &[u8]) -> Result<KeyPair, CertificateError> {
    Ok(KeyPair::try_from(pkcs8)?)
}

/// Returns a certificate signing request for `host`, as DER.
pub(super) fn signing_request(host: &str, pkcs8: &[u8]) -> Result<Vec<u8>, CertificateError> {
    let mut params = CertificateParams::new([host.to_owned()])?;
    params.distinguished_name = DistinguishedName::new();
    Ok(params.serialize_request(&key_pair(pkcs8)?)?.der().to_vec())
}

/// Checks that the first certificate of a PEM chain is for `host` and `key`. Returns it with its chain.
pub(super) fn check_chain(
    text: &[u8],
    host: &str,
    key: PrivateKeyDer<'static>,
) -> Result<IssuedCertificate, CertificateError> {
    if text.len() > MAX_CERTIFICATE_BYTES {
        return Err(CertificateError::TooLarge);
    }
    let issued = describe(pem::certificates(text)?, host)?;
    let chain = issued.chain.iter().cloned().map(CertificateDer::from).collect();
    CertifiedKey::from_der(chain, key, &bulkhead_platform::tls::provider())
        .map_err(|_| CertificateError::OtherKey)?;
    Ok(issued)
}

/// Checks a user's own chain and key, and describes the certificate without copying either.
pub(crate) fn check_supplied(text: &[u8], host: &str) -> Result<IssuedCertificate, CertificateError> {
    let key = PrivateKeyDer::from_pem_slice(text).map_err(|_| CertificateError::OtherKey)?;
    Ok(IssuedCertificate {
        chain: Vec::new(),
        ..check_chain(text, host, key)?
    })
}

/// Reads the first certificate of `chain`, which must be for `host`.
pub(super) fn describe(chain: Vec<Vec<u8>>, host: &str) -> Result<IssuedCertificate, CertificateError> {
    let der = chain.first().ok_or(CertificateError::Malformed)?.clone();
    let (_, leaf) = x509_parser::parse_x509_certificate(&der).map_err(|_| CertificateError::Malformed)?;
    let names = leaf
        .subject_alternative_name()
        .map_err(|_| CertificateError::Malformed)?;
    let covers_host = |name: &GeneralName<'_>| match name {
        GeneralName::DNSName(name) => host_matches(&name.to_ascii_lowercase(), host),
        _ => false,
    };
    if !names.is_some_and(|names| names.value.general_names.iter().any(covers_host)) {
        return Err(CertificateError::OtherName(host.to_owned()));
    }
    let serial = leaf.raw_serial().iter().copied().skip_while(|byte| *byte == 0);
    Ok(IssuedCertificate {
        chain,
        key_id: Sha256::digest(leaf.public_key().raw).to_vec(),
        serial: serial.take(MAX_SERIAL_BYTES).collect(),
        not_before: leaf.validity().not_before.timestamp() * SECOND_MS,
        not_after: leaf.validity().not_after.timestamp() * SECOND_MS,
        ..Default::default()
    })
}
