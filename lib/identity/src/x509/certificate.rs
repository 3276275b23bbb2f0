//! The certificate profile: the one place where a certificate becomes (cluster, node, role).
//!
//! A leaf that deviates from the profile in any way is rejected, even if X.509 would allow it. The profile
//! has one issuer and two consumers, so anything else is an attack or a bug.

use bulkhead_proto::{ClusterId, KeyId, NodeId, Role};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::{ExtendedKeyUsage, GeneralName, ParsedExtension, SubjectAlternativeName};
use x509_parser::oid_registry::{
    OID_SIG_ECDSA_WITH_SHA256, OID_X509_COMMON_NAME, OID_X509_ORGANIZATION_NAME,
    OID_X509_ORGANIZATIONAL_UNIT, Oid,
};
use x509_parser::prelude::FromDer as _;
use x509_parser::x509::{X509Name, X509Version};

use crate::keys::private_key::is_p256_spki;
use crate::x509::csr::PublicKey;

/// Maximum size of a certificate. Ours have about 600 bytes.
pub const MAX_CERTIFICATE_BYTES: usize = 4 << 10;
/// Size of the random, positive serial numbers that the cluster generates.
pub const SERIAL_BYTES: usize = 16;
/// Maximum size of any serial number (RFC 5280 §4.1.2.2). An imported root CA may use any size up to this.
const SERIAL_BYTES_MAX: usize = 20;

/// The cluster id, node id and role in the subject of a node's certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct CertificateSubject {
    /// The cluster id, used as `O=` and as the SPIFFE trust domain.
    pub cluster: ClusterId,
    /// The id of the node or user, used as `CN=` and in the SPIFFE path.
    pub node: NodeId,
    /// The node's role, used as `OU=`.
    pub role: Role,
}

impl CertificateSubject {
    /// Returns the SPIFFE id, `spiffe://<cluster id>/node/<node id>`.
    pub fn uri(&self) -> String {
        format!("spiffe://{}/node/{}", self.cluster, self.node)
    }
}

/// Returns the DNS name in the certificate of every manager of `cluster`.
pub fn manager_name(cluster: ClusterId) -> String {
    format!("manager.{cluster}")
}

/// A leaf certificate that matches the cluster's certificate profile (required names, key type and extensions).
/// [`crate::TrustBundle`] verifies its signature.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Certificate {
    der: Vec<u8>,
    pub(crate) subject: CertificateSubject,
    key_id: KeyId,
    /// DER of the issuer's name.
    pub(crate) issuer: Vec<u8>,
    serial: [u8; SERIAL_BYTES],
    not_before_ms: i64,
    not_after_ms: i64,
}

/// The reason why a certificate does not have the names, key type and extensions that the cluster requires.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum CertificateProfileError {
    /// The certificate exceeds the size limit.
    #[error("certificate too large (the limit is {MAX_CERTIFICATE_BYTES} bytes)")]
    TooLarge,
    /// Not X.509 version 3 in DER, or followed by trailing data.
    #[error("this is not an X.509 version 3 certificate in DER")]
    Encoding,
    /// The signature algorithm is not ECDSA with SHA-256.
    #[error("the certificate must be signed with ECDSA and SHA-256")]
    Signature,
    /// The key is not an ECDSA P-256 key.
    #[error("the certificate's key must be ECDSA on P-256")]
    Key,
    /// The serial number is invalid.
    #[error(
        "the serial number must be positive and have at most {SERIAL_BYTES_MAX} bytes (exactly {SERIAL_BYTES} \
     for a node)"
    )]
    Serial,
    /// The validity is empty or out of range.
    #[error("the certificate's validity period is empty or out of range")]
    Validity,
    /// The certificate's subject is not exactly `O=<cluster id>, OU=<role>, CN=<node id>`.
    #[error("the certificate's subject must be O=<cluster id>, OU=<role>, CN=<node id>")]
    Subject,
    /// The subject alternative names do not match the cluster, node and role in the certificate's subject.
    #[error("the subject alternative names do not match the subject's cluster, node and role")]
    AlternativeNames,
    /// The leaf certificate is a CA, or lacks basic constraints.
    #[error("a node's certificate must have critical basic constraints with CA:FALSE")]
    Authority,
    /// The certificate's key usages differ from those that its node role requires.
    #[error("the certificate's key usages do not match its node role")]
    KeyUsage,
    /// An extension is duplicated or is not allowed in this cluster's certificates.
    #[error("the certificate has an extension that is not allowed in this cluster, or a duplicate extension")]
    Extension,
}

impl Certificate {
    /// Parses a certificate and checks it against the profile.
    ///
    /// # Errors
    /// Returns the first violation found.
    pub fn from_der(der: &[u8]) -> Result<Self, CertificateProfileError> {
        let x509 = parse(der)?;
        let subject = subject(x509.subject())?;
        check_extensions(&x509, &subject)?;
        let (not_before_ms, not_after_ms) = validity(&x509)?;
        Ok(Self {
            der: der.to_vec(),
            subject,
            key_id: KeyId::of_spki(x509.public_key().raw),
            issuer: x509.issuer().as_raw().to_vec(),
            serial: x509
                .raw_serial()
                .try_into()
                .map_err(|_| CertificateProfileError::Serial)?,
            not_before_ms,
            not_after_ms,
        })
    }

    /// Returns the certificate in DER.
    pub fn der(&self) -> &[u8] {
        &self.der
    }

    /// Returns the identity in the certificate.
    pub fn subject(&self) -> CertificateSubject {
        self.subject
    }

    /// Returns the id of the certificate's public key.
    pub fn key_id(&self) -> KeyId {
        self.key_id
    }

    /// Returns the certificate's public key.
    ///
    /// # Errors
    /// Fails if the key is not a valid P-256 key.
    pub fn public_key(&self) -> Result<PublicKey, CertificateProfileError> {
        PublicKey::from_spki(parse(&self.der)?.public_key().raw).map_err(|_| CertificateProfileError::Key)
    }

    /// Returns the certificate's serial number.
    pub fn serial(&self) -> [u8; SERIAL_BYTES] {
        self.serial
    }

    /// Returns the start of validity, in milliseconds since 1970.
    pub fn not_before_ms(&self) -> i64 {
        self.not_before_ms
    }

    /// Returns the end of validity, in milliseconds since 1970.
    pub fn not_after_ms(&self) -> i64 {
        self.not_after_ms
    }
}

/// Parses a certificate and applies the checks common to leaves and root CAs: size, encoding, algorithm, key and serial
/// number.
pub(crate) fn parse(der: &[u8]) -> Result<X509Certificate<'_>, CertificateProfileError> {
    if der.len() > MAX_CERTIFICATE_BYTES {
        return Err(CertificateProfileError::TooLarge);
    }
    let (rest, x509) = X509Certificate::from_der(der).map_err(|_| CertificateProfileError::Encoding)?;
    if !rest.is_empty() || x509.version() != X509Version::V3 {
        return Err(CertificateProfileError::Encoding);
    }
    if x509.signature_algorithm.algorithm != OID_SIG_ECDSA_WITH_SHA256
        || x509.tbs_certificate.signature.algorithm != OID_SIG_ECDSA_WITH_SHA256
    {
        return Err(CertificateProfileError::Signature);
    }
    if !is_p256_spki(x509.public_key().raw) {
        return Err(CertificateProfileError::Key);
    }
    let serial = x509.raw_serial();
    if serial.is_empty() || serial.len() > SERIAL_BYTES_MAX || serial[0] & 0x80 != 0 {
        return Err(CertificateProfileError::Serial);
    }
    Ok(x509)
}

/// Returns the start and end of validity, in milliseconds since 1970.
pub(crate) fn validity(x509: &X509Certificate<'_>) -> Result<(i64, i64), CertificateProfileError> {
    let validity = x509.validity();
    match [validity.not_before, validity.not_after].map(|time| time.timestamp().checked_mul(1000)) {
        [Some(start), Some(end)] if start < end => Ok((start, end)),
        _ => Err(CertificateProfileError::Validity),
    }
}

/// Returns the name's attribute values, if it has exactly these attributes in this order, one per RDN.
pub(crate) fn attributes<'a, const N: usize>(
    name: &'a X509Name<'_>,
    oids: [Oid<'static>; N],
) -> Option<[&'a str; N]> {
    let mut values = [""; N];
    let mut levels = name.iter_rdn();
    for (oid, value) in oids.iter().zip(&mut values) {
        let mut level = levels.next()?.iter();
        let attribute = level.next()?;
        if attribute.attr_type() != oid || level.next().is_some() {
            return None;
        }
        *value = attribute.as_str().ok()?;
    }
    levels.next().is_none().then_some(values)
}

fn subject(name: &X509Name<'_>) -> Result<CertificateSubject, CertificateProfileError> {
    let oids = [
        OID_X509_ORGANIZATION_NAME,
        OID_X509_ORGANIZATIONAL_UNIT,
        OID_X509_COMMON_NAME,
    ];
    let [cluster, role, node] = attributes(name, oids).ok_or(CertificateProfileError::Subject)?;
    Ok(CertificateSubject {
        cluster: cluster.parse().map_err(|_| CertificateProfileError::Subject)?,
        node: node.parse().map_err(|_| CertificateProfileError::Subject)?,
        role: role.parse().map_err(|_| CertificateProfileError::Subject)?,
    })
}

/// The `digitalSignature` key usage (RFC 5280 §4.2.1.3), in x509-parser's bit order.
const DIGITAL_SIGNATURE: u16 = 1;

fn check_extensions(
    x509: &X509Certificate<'_>,
    subject: &CertificateSubject,
) -> Result<(), CertificateProfileError> {
    // The error for each of the four required extensions, if it is missing or invalid.
    let wrong = [
        CertificateProfileError::Authority,
        CertificateProfileError::KeyUsage,
        CertificateProfileError::KeyUsage,
        CertificateProfileError::AlternativeNames,
    ];
    let mut seen = [false; 4];
    for extension in x509.extensions() {
        let (at, fits) = match extension.parsed_extension() {
            ParsedExtension::BasicConstraints(basic) => {
                let none = !basic.ca && basic.path_len_constraint.is_none();
                (0, none && extension.critical)
            }
            ParsedExtension::KeyUsage(usage) => (1, usage.flags == DIGITAL_SIGNATURE && extension.critical),
            ParsedExtension::ExtendedKeyUsage(usage) => (2, usage_matches_role(usage, subject.role)),
            ParsedExtension::SubjectAlternativeName(names) => (3, sans_match_subject(names, subject)),
            ParsedExtension::AuthorityKeyIdentifier(_) | ParsedExtension::SubjectKeyIdentifier(_)
                if !extension.critical =>
            {
                continue;
            }
            _ => return Err(CertificateProfileError::Extension),
        };
        if !fits {
            return Err(wrong[at]);
        }
        if std::mem::replace(&mut seen[at], true) {
            return Err(CertificateProfileError::Extension);
        }
    }
    match seen.iter().position(|seen| !seen) {
        Some(missing) => Err(wrong[missing]),
        None => Ok(()),
    }
}

/// Returns whether a certificate's extended key usage suits its role: managers are servers and clients, and
/// all other roles are only clients.
fn usage_matches_role(usage: &ExtendedKeyUsage<'_>, role: Role) -> bool {
    let others = usage.any
        || usage.code_signing
        || usage.email_protection
        || usage.time_stamping
        || usage.ocsp_signing
        || !usage.other.is_empty();
    !others && usage.client_auth && usage.server_auth == role.serves_api()
}

fn sans_match_subject(names: &SubjectAlternativeName<'_>, subject: &CertificateSubject) -> bool {
    let uri = subject.uri();
    let dns = manager_name(subject.cluster);
    match (subject.role, names.general_names.as_slice()) {
        (Role::Manager, [GeneralName::URI(first), GeneralName::DNSName(second)]) => {
            *first == uri && *second == dns
        }
        (Role::Worker | Role::User | Role::Standby, [GeneralName::URI(only)]) => *only == uri,
        (Role::Manager | Role::Worker | Role::User | Role::Standby, _) => false,
    }
}

#[cfg(test)]
mod tests;
