//! Certificate signing requests (PKCS#10, RFC 2986), limited to a public key and proof of possession of the
//! private key.

use bulkhead_proto::KeyId;
use bulkhead_proto::limits::MAX_CSR_BYTES;
use x509_parser::certification_request::X509CertificationRequest;
use x509_parser::oid_registry::OID_SIG_ECDSA_WITH_SHA256;
use x509_parser::prelude::FromDer as _;

use crate::keys::private_key::is_p256_spki;

/// A validated P-256 public key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PublicKey {
    spki_der: Vec<u8>,
}

impl PublicKey {
    /// Parses a SubjectPublicKeyInfo.
    ///
    /// # Errors
    /// Fails with [`CsrError::Key`] if it is not an uncompressed P-256 key.
    pub fn from_spki(spki_der: &[u8]) -> Result<Self, CsrError> {
        match is_p256_spki(spki_der) {
            true => Ok(Self {
                spki_der: spki_der.to_vec(),
            }),
            false => Err(CsrError::Key),
        }
    }

    /// Returns the SubjectPublicKeyInfo in DER.
    pub fn spki_der(&self) -> &[u8] {
        &self.spki_der
    }

    /// Returns the SHA-256 of the public key, by which the cluster identifies the key's owner.
    pub fn key_id(&self) -> KeyId {
        KeyId::of_spki(&self.spki_der)
    }
}

/// An invalid CSR.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum CsrError {
    /// The CSR exceeds the size limit.
    #[error("certificate request too large (the limit is {MAX_CSR_BYTES} bytes)")]
    TooLarge,
    /// Not PKCS#10, or followed by trailing data.
    #[error("this is not a PKCS#10 certificate request in DER")]
    Encoding,
    /// The CSR has a subject.
    #[error("a certificate request must have an empty subject, because the cluster assigns it")]
    HasSubject,
    /// The CSR requests extensions or has attributes.
    #[error("a certificate request must not have extensions or attributes")]
    HasExtensions,
    /// The key is not an uncompressed P-256 key.
    #[error("the key in the certificate request must be an uncompressed ECDSA P-256 key")]
    Key,
    /// The signature is invalid or uses an unsupported algorithm.
    #[error("the certificate request is not signed with ECDSA and SHA-256 by the key that it contains")]
    Signature,
}

/// Verifies a CSR's proof of possession and returns its public key.
///
/// # Errors
/// Returns the first problem found.
pub fn public_key(csr_der: &[u8]) -> Result<PublicKey, CsrError> {
    if csr_der.len() > MAX_CSR_BYTES {
        return Err(CsrError::TooLarge);
    }
    let (rest, request) = X509CertificationRequest::from_der(csr_der).map_err(|_| CsrError::Encoding)?;
    if !rest.is_empty() {
        return Err(CsrError::Encoding);
    }
    let info = &request.certification_request_info;
    if info.subject.iter_attributes().next().is_some() {
        return Err(CsrError::HasSubject);
    }
    if !info.attributes().is_empty() {
        return Err(CsrError::HasExtensions);
    }
    let key = PublicKey::from_spki(info.subject_pki.raw)?;
    if request.signature_algorithm.algorithm != OID_SIG_ECDSA_WITH_SHA256 {
        return Err(CsrError::Signature);
    }
    request.verify_signature().map_err(|_| CsrError::Signature)?;
    Ok(key)
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, DistinguishedName, DnType, KeyPair, SanType};

    use super::*;
    use crate::PrivateKey;
    use crate::testing::rsa_request;

    fn empty() -> CertificateParams {
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        params
    }

    #[test]
    fn public_key_is_extracted_from_valid_csr() {
        let key = PrivateKey::generate().expect("a key");
        let csr = key.csr().expect("a request");
        assert!(csr.len() < MAX_CSR_BYTES / 8);
        assert_eq!(public_key(&csr).expect("our own request").key_id(), key.key_id());
    }

    #[test]
    fn csr_with_subject_or_extensions_is_rejected() {
        let key = PrivateKey::generate().expect("a key");
        let mut named = empty();
        named.distinguished_name.push(DnType::CommonName, "root");
        let mut alternative = empty();
        alternative
            .subject_alt_names
            .push(SanType::DnsName("a.b".try_into().expect("a name")));
        let mut authority = empty();
        authority.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        for (params, error) in [
            (named, CsrError::HasSubject),
            (alternative, CsrError::HasExtensions),
            (authority, CsrError::HasExtensions),
        ] {
            let csr = params.serialize_request(&key).expect("a request");
            assert_eq!(public_key(csr.der()).expect_err("must fail"), error);
        }
    }

    #[test]
    fn csr_with_unsupported_key_type_is_rejected() {
        for algorithm in [&rcgen::PKCS_ECDSA_P384_SHA384, &rcgen::PKCS_ED25519] {
            let pair = KeyPair::generate_for(algorithm).expect("a key");
            let csr = empty().serialize_request(&pair).expect("a request");
            assert_eq!(public_key(csr.der()).expect_err("must fail"), CsrError::Key);
        }
        let rsa = rsa_request();
        let (_, read) = X509CertificationRequest::from_der(&rsa).expect("PKCS#10");
        read.verify_signature().expect("only the key type is wrong");
        assert_eq!(public_key(&rsa).expect_err("must fail"), CsrError::Key);
    }

    #[test]
    fn malformed_or_forged_csr_is_rejected() {
        let csr = PrivateKey::generate().expect("a key").csr().expect("a request");
        let other = PrivateKey::generate().expect("a key").csr().expect("a request");
        let mut flipped = csr.clone();
        let middle = csr.len() - 20;
        flipped[middle] ^= 1;
        assert_eq!(public_key(&flipped).expect_err("must fail"), CsrError::Signature);
        // Another key with our signature.
        let (own, others) = (public_key(&csr), public_key(&other));
        let (own, others) = (own.expect("our own request"), others.expect("another's request"));
        let at = csr
            .windows(own.spki_der.len())
            .position(|bytes| bytes == own.spki_der);
        let at = at.expect("the request holds its key");
        let mut stolen = csr.clone();
        stolen[at..at + own.spki_der.len()].copy_from_slice(&others.spki_der);
        assert_eq!(public_key(&stolen).expect_err("must fail"), CsrError::Signature);
        let mut longer = csr.clone();
        longer.push(0);
        assert_eq!(public_key(&longer).expect_err("must fail"), CsrError::Encoding);
        assert_eq!(public_key(&[]).expect_err("must fail"), CsrError::Encoding);
        assert_eq!(
            public_key(&vec![0x30; MAX_CSR_BYTES + 1]).expect_err("must fail"),
            CsrError::TooLarge
        );
    }
}
