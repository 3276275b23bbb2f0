//! Makes the cluster's CA an intermediate of a company's CA.
//!
//! Nodes never see the company's certificates. Their trust anchor is a self-signed certificate with the intermediate's subject,
//! key and key identifier, which also names the cluster. A certificate that this key signs is therefore valid in both hierarchies,
//! and neither a parent nor a sibling can issue one that nodes accept. The checks in this module protect only the company's
//! verifiers: they reject a chain under which the cluster's certificates would be invalid.

use bulkhead_proto::{ClusterId, KeyId};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, DnValue, IsCa, KeyUsagePurpose, SanType,
};
use x509_parser::certificate::X509Certificate;
use x509_parser::error::X509Error;
use x509_parser::extensions::{GeneralName, NameConstraints, ParsedExtension};
use x509_parser::oid_registry::{OID_PKCS1_RSASSAPSS, OID_X509_ORGANIZATION_NAME};
use x509_parser::prelude::FromDer as _;
use x509_parser::x509::X509Version;

use crate::PrivateKey;
use crate::x509::authority::{self, IssueCertificateError};
use crate::x509::bundle::{ANCHOR_URI_PREFIX, CROSS_PATH_LENGTH};
use crate::x509::certificate::{attributes, manager_name, validity};
use crate::x509::names::with_names;

/// Maximum number of certificates in a chain, including the cluster's own.
const MAX_CHAIN_LENGTH: usize = 8;
/// Maximum size of a certificate in the chain.
const MAX_CHAIN_CERTIFICATE_BYTES: usize = 16 << 10;
/// Maximum sizes of the subject and the key identifier, which every certificate of the cluster repeats.
const MAX_SUBJECT_BYTES: usize = 512;
const MAX_KEY_IDENTIFIER_BYTES: usize = 64;
/// The signature algorithms that verifiers reject: RSA with MD5, RSA with SHA-1 (two OIDs), and ECDSA with SHA-1.
const WEAK_ALGORITHMS: [&str; 4] = [
    "1.2.840.113549.1.1.4",
    "1.2.840.113549.1.1.5",
    "1.3.14.3.2.29",
    "1.2.840.10045.4.1",
];

/// The reason why a chain or a requested subject is rejected.
#[derive(Debug, thiserror::Error)]
pub enum IntermediateError {
    /// The chain exceeds a limit, or cannot be parsed.
    #[error(
        "the chain must have at most {MAX_CHAIN_LENGTH} X.509 certificates of at most {MAX_CHAIN_CERTIFICATE_BYTES} bytes each"
    )]
    Encoding,
    /// No certificate of the chain is for the key.
    #[error("the key does not match the certificate")]
    Key,
    /// The subject for a signing request is malformed.
    #[error(
        "the subject must have the form /O=Example/CN=Name and at most {MAX_SUBJECT_BYTES} bytes, with each of C, ST, L, O, OU and CN at most once"
    )]
    Subject,
    /// One certificate of the chain is unsuitable.
    #[error("the certificate '{subject}' {problem}")]
    Certificate {
        /// The certificate's subject.
        subject: String,
        /// What is wrong with it.
        problem: ChainProblem,
    },
    /// The trust anchor or the signing request could not be signed.
    #[error("the key of the intermediate CA cannot sign")]
    Sign(#[from] IssueCertificateError),
}

/// What is wrong with one certificate of a chain.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ChainProblem {
    /// It is not on the path from the cluster's CA to the company's root.
    #[error("is not a parent of the cluster's CA; a file with more than one certificate must be one chain")]
    Unrelated,
    /// The cluster's own certificate has no parent.
    #[error("is self-signed, and not issued by another CA")]
    SelfSigned,
    /// The subject or the key identifier exceeds its limit.
    #[error(
        "must have a subject of at most {MAX_SUBJECT_BYTES} bytes, and a key identifier of at most {MAX_KEY_IDENTIFIER_BYTES}"
    )]
    Name,
    /// It has expired.
    #[error("has expired")]
    Expired,
    /// Its parent's key does not verify its signature.
    #[error(
        "was not signed by the parent in the chain, or that parent has an RSA key of less than 2048 bits"
    )]
    Signature,
    /// Its signature uses MD5 or SHA-1.
    #[error("is signed with MD5 or SHA-1, which verifiers reject")]
    WeakSignature,
    /// It is not a CA, or may not sign certificates.
    #[error("must have the basic constraint CA:TRUE, and a key usage that includes keyCertSign")]
    Authority,
    /// Its path length does not allow the CAs below it.
    #[error("has a path length that does not allow the CAs below it")]
    PathLength,
    /// Its extended key usage excludes TLS servers or clients.
    #[error("has an extended key usage that lacks serverAuth or clientAuth")]
    ExtendedKeyUsage,
    /// Its name constraints exclude the names in this cluster's certificates.
    #[error(
        "has name constraints that do not permit all of DNS:manager.{0}, URI:{0} and the directory name O={0}"
    )]
    NameConstraints(ClusterId),
    /// It requires a certificate policy.
    #[error("requires an explicit certificate policy, and the cluster's certificates have none")]
    Policy,
    /// It has a critical extension with this OID that verifiers do not know.
    #[error("has the unsupported critical extension {0}")]
    CriticalExtension(String),
}

/// Returns whether `der` is a certificate that another CA has issued.
pub fn has_parent(der: &[u8]) -> bool {
    parse(der).is_some_and(|x509| !is_self_issued(&x509))
}

/// Returns a DER request (PKCS#10) for a CA certificate for `key`. `subject` has OpenSSL's form, `/O=Example/CN=Name`.
///
/// # Errors
/// Fails if the subject is malformed, or signing fails.
pub fn signing_request(key: &PrivateKey, subject: &str) -> Result<Vec<u8>, IntermediateError> {
    let mut params = CertificateParams::default();
    params.distinguished_name = parse_subject(subject).ok_or(IntermediateError::Subject)?;
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    let request = params
        .serialize_request(key)
        .map_err(IssueCertificateError::from)?;
    Ok(request.der().to_vec())
}

fn parse_subject(text: &str) -> Option<DistinguishedName> {
    if text.len() > MAX_SUBJECT_BYTES {
        return None;
    }
    let mut name = DistinguishedName::new();
    for attribute in text.strip_prefix('/')?.split('/') {
        let (label, value) = attribute.split_once('=')?;
        let kind = match label {
            "C" => DnType::CountryName,
            "ST" => DnType::StateOrProvinceName,
            "L" => DnType::LocalityName,
            "O" => DnType::OrganizationName,
            "OU" => DnType::OrganizationalUnitName,
            "CN" => DnType::CommonName,
            _ => return None,
        };
        if value.is_empty() || name.get(&kind).is_some() {
            return None;
        }
        // RFC 5280, appendix A.1, allows only this string type for a country.
        let value = match label {
            "C" => DnValue::PrintableString(value.try_into().ok()?),
            _ => DnValue::Utf8String(value.to_owned()),
        };
        name.push(kind, value);
    }
    Some(name)
}

/// Checks `chain`, and returns the DER trust anchor for the intermediate CA that has `key`. The chain may have any order, and
/// may omit the parents. The anchor is valid as long as the whole chain is.
///
/// # Errors
/// Returns the first problem found.
pub fn trust_anchor(
    cluster: ClusterId,
    chain: &[Vec<u8>],
    key: &PrivateKey,
    now_ms: i64,
) -> Result<Vec<u8>, IntermediateError> {
    let path = ordered_path(chain, key.key_id())?;
    let (mut start_ms, mut end_ms) = (0, i64::MAX);
    for (below, x509) in path.iter().enumerate() {
        let (not_before, not_after) = validity(x509).map_err(|_| IntermediateError::Encoding)?;
        if not_after <= now_ms {
            return Err(reject(x509, ChainProblem::Expired));
        }
        (start_ms, end_ms) = (not_before.max(start_ms), not_after.min(end_ms));
        check_signature(x509, path.get(below + 1)).map_err(|problem| reject(x509, problem))?;
        check_extensions(x509, below, cluster).map_err(|problem| reject(x509, problem))?;
    }
    let own = &path[0];
    if is_self_issued(own) {
        return Err(reject(own, ChainProblem::SelfSigned));
    }
    if own.subject().iter_attributes().next().is_none()
        || own.subject().as_raw().len() > MAX_SUBJECT_BYTES
        || authority::key_identifier(own).is_some_and(|id| id.len() > MAX_KEY_IDENTIFIER_BYTES)
    {
        return Err(reject(own, ChainProblem::Name));
    }
    Ok(sign_anchor(cluster, own, key, start_ms, end_ms)?)
}

fn sign_anchor(
    cluster: ClusterId,
    own: &X509Certificate<'_>,
    key: &PrivateKey,
    start_ms: i64,
    end_ms: i64,
) -> Result<Vec<u8>, IssueCertificateError> {
    let params = authority::base_params(authority::generate_serial()?, start_ms, end_ms)?;
    let mut params = authority::params_like(params, own, CROSS_PATH_LENGTH + 1);
    params.subject_alt_names = vec![SanType::URI(format!("{ANCHOR_URI_PREFIX}{cluster}").try_into()?)];
    let name = own.subject().as_raw();
    with_names(params.self_signed(key)?.der().to_vec(), name, Some(name), key)
}

fn parse(der: &[u8]) -> Option<X509Certificate<'_>> {
    if der.len() > MAX_CHAIN_CERTIFICATE_BYTES {
        return None;
    }
    let (rest, x509) = X509Certificate::from_der(der).ok()?;
    rest.is_empty().then_some(x509)
}

fn is_self_issued(x509: &X509Certificate<'_>) -> bool {
    x509.subject().as_raw() == x509.issuer().as_raw()
}

fn reject(x509: &X509Certificate<'_>, problem: ChainProblem) -> IntermediateError {
    let subject = x509
        .subject()
        .to_string()
        .chars()
        .take(MAX_SUBJECT_BYTES)
        .collect();
    IntermediateError::Certificate { subject, problem }
}

/// Returns the certificate for `key`, followed by its parents in order.
fn ordered_path(chain: &[Vec<u8>], key: KeyId) -> Result<Vec<X509Certificate<'_>>, IntermediateError> {
    if chain.len() > MAX_CHAIN_LENGTH {
        return Err(IntermediateError::Encoding);
    }
    let parsed: Option<Vec<X509Certificate<'_>>> = chain.iter().map(|der| parse(der)).collect();
    let mut others = parsed.ok_or(IntermediateError::Encoding)?;
    let own = others
        .iter()
        .position(|x509| KeyId::of_spki(x509.public_key().raw) == key);
    let mut path = vec![others.remove(own.ok_or(IntermediateError::Key)?)];
    while !others.is_empty() {
        let issuer = path[path.len() - 1].issuer().as_raw();
        let parent = others.iter().position(|x509| x509.subject().as_raw() == issuer);
        let parent = parent.ok_or_else(|| reject(&others[0], ChainProblem::Unrelated))?;
        path.push(others.remove(parent));
    }
    Ok(path)
}

/// Verifies the signature if ring supports its algorithm. No decision to trust depends on the result, so other algorithms, such as
/// P-521, are accepted.
fn check_signature(
    x509: &X509Certificate<'_>,
    parent: Option<&X509Certificate<'_>>,
) -> Result<(), ChainProblem> {
    // Verifiers ignore the signature of a root.
    if is_self_issued(x509) {
        return Ok(());
    }
    let algorithm = &x509.signature_algorithm.algorithm;
    if WEAK_ALGORITHMS.contains(&algorithm.to_id_string().as_str()) {
        return Err(ChainProblem::WeakSignature);
    }
    match parent.map(|parent| x509.verify_signature(Some(parent.public_key()))) {
        // ring supports only one salt length for RSA-PSS, and OpenSSL 3.0 uses another.
        Some(Err(X509Error::SignatureVerificationError)) if *algorithm != OID_PKCS1_RSASSAPSS => {
            Err(ChainProblem::Signature)
        }
        _ => Ok(()),
    }
}

/// Checks that the cluster's certificates are valid under a CA that has `below` other CAs between itself and them.
fn check_extensions(
    x509: &X509Certificate<'_>,
    below: usize,
    cluster: ClusterId,
) -> Result<(), ChainProblem> {
    let is_version_1_root = x509.version() == X509Version::V1 && is_self_issued(x509);
    if !x509.is_ca() && !is_version_1_root {
        return Err(ChainProblem::Authority);
    }
    let below = u32::try_from(below).unwrap_or(u32::MAX);
    for extension in x509.extensions() {
        let (is_met, problem) = match extension.parsed_extension() {
            ParsedExtension::BasicConstraints(basic) => (
                basic.path_len_constraint.is_none_or(|allowed| allowed >= below),
                ChainProblem::PathLength,
            ),
            ParsedExtension::KeyUsage(usage) => (usage.key_cert_sign(), ChainProblem::Authority),
            // OpenSSL does not accept `anyExtendedKeyUsage` in their place.
            ParsedExtension::ExtendedKeyUsage(usage) => (
                usage.server_auth && usage.client_auth,
                ChainProblem::ExtendedKeyUsage,
            ),
            ParsedExtension::NameConstraints(names) => (
                permits_cluster(names, cluster),
                ChainProblem::NameConstraints(cluster),
            ),
            ParsedExtension::PolicyConstraints(policy) => (
                policy
                    .require_explicit_policy
                    .is_none_or(|skipped| skipped > below.saturating_add(1)),
                ChainProblem::Policy,
            ),
            ParsedExtension::CertificatePolicies(_)
            | ParsedExtension::PolicyMappings(_)
            | ParsedExtension::InhibitAnyPolicy(_)
            | ParsedExtension::SubjectAlternativeName(_)
            | ParsedExtension::CRLDistributionPoints(_) => continue,
            _ => (
                !extension.critical,
                ChainProblem::CriticalExtension(extension.oid.to_id_string()),
            ),
        };
        if !is_met {
            return Err(problem);
        }
    }
    Ok(())
}

/// Returns whether the constraints permit the names in the cluster's certificates (RFC 5280 §4.2.1.10).
fn permits_cluster(constraints: &NameConstraints<'_>, cluster: ClusterId) -> bool {
    let permitted = constraints.permitted_subtrees.as_deref().unwrap_or_default();
    let excluded = constraints.excluded_subtrees.as_deref().unwrap_or_default();
    // Each type of name needs only one permitted subtree that covers it.
    let is_permitted = permitted.iter().all(|subtree| {
        permitted.iter().any(|other| {
            std::mem::discriminant(&other.base) == std::mem::discriminant(&subtree.base)
                && covers_cluster(&other.base, cluster) != Some(false)
        })
    });
    is_permitted
        && excluded
            .iter()
            .all(|subtree| covers_cluster(&subtree.base, cluster) != Some(true))
}

/// Returns whether a subtree contains the cluster's names of its type, or `None` if they have no name of that type.
fn covers_cluster(subtree: &GeneralName<'_>, cluster: ClusterId) -> Option<bool> {
    let id = cluster.to_string();
    match subtree {
        GeneralName::DNSName(domain) => {
            let suffixes = [String::new(), format!(".{id}"), id, manager_name(cluster)];
            Some(suffixes.iter().any(|suffix| suffix.eq_ignore_ascii_case(domain)))
        }
        GeneralName::URI(host) => Some(host.is_empty() || host.eq_ignore_ascii_case(&id)),
        GeneralName::DirectoryName(name) => Some(
            name.iter_rdn().next().is_none()
                || attributes(name, [OID_X509_ORGANIZATION_NAME]) == Some([id.as_str()]),
        ),
        _ => None,
    }
}

#[cfg(test)]
mod tests;
