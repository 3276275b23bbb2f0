//! The trust bundle: the root certificates of one cluster, and the verification of certificates against them.
//!
//! A certificate's dates decide nothing where the peer's key is also looked up in a list, so that no clock can lock a
//! member out. Only a client that has no list of the managers' keys checks them ([`TrustBundle::verify_manager`]). The
//! dates of root CAs and cross-certificates are never checked.

use std::sync::Arc;
use std::time::Duration;

use bulkhead_proto::mutants::{Bug, is_injected};
use bulkhead_proto::{ClusterId, KeyId, Role, limits};
use rustls::CertificateError;
use rustls_pki_types::{CertificateDer, UnixTime};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::{GeneralName, ParsedExtension, X509Extension};
use x509_parser::oid_registry::{OID_X509_COMMON_NAME, OID_X509_ORGANIZATION_NAME};

use crate::x509::certificate::{self, Certificate, CertificateProfileError};
use crate::x509::key_rollover::{MAX_ROLLOVER_NOTES, is_note};
use crate::x509::root_history::chains_to;

/// Maximum number of root CAs in a trust bundle. A rotation needs two, and an interrupted rotation can leave
/// more.
pub const MAX_ROOTS: usize = 4;
/// Maximum number of intermediate certificates in a chain. Each is the cross-certificate of one root CA
/// rotation, for peers that missed that rotation.
pub(crate) const MAX_INTERMEDIATES: usize = limits::MAX_PREVIOUS_ROOTS;
/// The path length constraint of a cross-certificate (RFC 5280 §4.2.1.9). It leaves room in the chain for the
/// cross-certificates of later root CA rotations.
pub(crate) const CROSS_PATH_LENGTH: u8 = 3;
const _: () = assert!(CROSS_PATH_LENGTH as usize + 1 == MAX_INTERMEDIATES);
/// The text before the cluster id in the URI SAN of a root certificate that stands for an intermediate CA.
pub(crate) const ANCHOR_URI_PREFIX: &str = "spiffe://";

/// A root certificate that matches the cluster's certificate profile: self-signed, for one cluster, and only for
/// signing certificates.
#[derive(Debug, Clone)]
pub struct RootCertificate {
    der: CertificateDer<'static>,
    cluster: ClusterId,
    key_id: KeyId,
    /// The subject as text, if a company's CA has certified the same subject and key.
    intermediate_subject: Option<String>,
    /// The root CA's subject name in DER.
    pub(crate) name: Vec<u8>,
    not_before_ms: i64,
    not_after_ms: i64,
}

/// An invalid root certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RootCertificateError {
    /// The certificate violates the rules that apply to all certificates.
    #[error(transparent)]
    Profile(#[from] CertificateProfileError),
    /// The subject or issuer has the wrong form.
    #[error("a root CA certificate's subject and issuer must both be O=<cluster id>, CN=<name>")]
    Name,
    /// The certificate is not a CA.
    #[error("a root certificate must be a CA certificate with critical basic constraints")]
    Authority,
    /// The path length allows no intermediates.
    #[error("a root CA certificate's path length must be at least 1, but it is 0")]
    PathLength,
    /// A cross-certificate has the wrong path length.
    #[error("a cross-certificate's path length must be {CROSS_PATH_LENGTH}")]
    CrossPathLength,
    /// The key usage is not exactly `keyCertSign`.
    #[error("a root CA certificate's key usage must be critical and allow only certificate signing")]
    KeyUsage,
    /// The certificate is not self-signed.
    #[error("a root CA certificate must be self-signed")]
    Signature,
}

impl RootCertificate {
    /// Parses and validates a root certificate.
    ///
    /// # Errors
    /// Returns the first violation found.
    pub fn from_der(der: &[u8]) -> Result<Self, RootCertificateError> {
        let x509 = certificate::parse(der)?;
        let in_uri = cluster_in_uri(&x509);
        let cluster = match in_uri {
            Some(cluster) => cluster,
            None => cluster_in_subject(&x509).ok_or(RootCertificateError::Name)?,
        };
        if x509.subject().as_raw() != x509.issuer().as_raw() {
            return Err(RootCertificateError::Name);
        }
        let (not_before_ms, not_after_ms) = certificate::validity(&x509)?;
        let others = x509.extensions().iter().filter(|extension| {
            in_uri.is_none()
                || !matches!(
                    extension.parsed_extension(),
                    ParsedExtension::SubjectAlternativeName(_)
                )
        });
        if check_authority_extensions(others)? == Some(0) {
            return Err(RootCertificateError::PathLength);
        }
        x509.verify_signature(None)
            .map_err(|_| RootCertificateError::Signature)?;
        Ok(Self {
            der: CertificateDer::from(der.to_vec()),
            cluster,
            key_id: KeyId::of_spki(x509.public_key().raw),
            intermediate_subject: in_uri.map(|_| x509.subject().to_string()),
            name: x509.subject().as_raw().to_vec(),
            not_before_ms,
            not_after_ms,
        })
    }

    /// Returns whether `certificate` names this root CA as its issuer. The handshake verifies the signature.
    pub fn is_issuer_of(&self, certificate: &Certificate) -> bool {
        self.is_named_issuer(&certificate.issuer, certificate.der())
    }

    /// Returns whether the certificate `der`, whose issuer's name is `issuer`, is from this root CA. A company may give
    /// successive intermediates the same subject, so only the signature tells them apart.
    fn is_named_issuer(&self, issuer: &[u8], der: &[u8]) -> bool {
        let has_signed = || match (certificate::parse(self.der()), certificate::parse(der)) {
            (Ok(root), Ok(x509)) => x509.verify_signature(Some(root.public_key())).is_ok(),
            _ => false,
        };
        self.name == issuer && (self.intermediate_subject.is_none() || has_signed())
    }

    /// Returns the subject if this root CA is also an intermediate of a company's CA. Nodes know nothing of its parents.
    pub fn intermediate_subject(&self) -> Option<&str> {
        self.intermediate_subject.as_deref()
    }

    /// Returns the certificate in DER.
    pub fn der(&self) -> &[u8] {
        &self.der
    }

    /// Returns the cluster that the root CA belongs to.
    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Returns the id of the certificate's public key.
    pub fn key_id(&self) -> KeyId {
        self.key_id
    }

    /// Returns whether [`RootCertificate::is_issuer_of`] could mistake `other` for this root CA, or the reverse.
    pub fn is_confusable_with(&self, other: &RootCertificate) -> bool {
        self.name == other.name
            && (self.intermediate_subject.is_none() || other.intermediate_subject.is_none())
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

/// The `keyCertSign` key usage (RFC 5280 §4.2.1.3), in x509-parser's bit order.
const KEY_CERT_SIGN: u16 = 1 << 5;

/// Returns the cluster in a subject of the form `O=<cluster id>, CN=<name>`.
fn cluster_in_subject(x509: &X509Certificate<'_>) -> Option<ClusterId> {
    let oids = [OID_X509_ORGANIZATION_NAME, OID_X509_COMMON_NAME];
    let [cluster, _] = certificate::attributes(x509.subject(), oids)?;
    cluster.parse().ok()
}

/// Returns the cluster in the only SAN, `spiffe://<cluster id>`. A root CA has it if a company has chosen its subject.
fn cluster_in_uri(x509: &X509Certificate<'_>) -> Option<ClusterId> {
    match x509
        .subject_alternative_name()
        .ok()??
        .value
        .general_names
        .as_slice()
    {
        [GeneralName::URI(uri)] => uri.strip_prefix(ANCHOR_URI_PREFIX)?.parse().ok(),
        _ => None,
    }
}

/// Checks that the certificate is a CA that may only sign certificates, and returns its path length.
pub(crate) fn check_authority(x509: &X509Certificate<'_>) -> Result<Option<u32>, RootCertificateError> {
    check_authority_extensions(x509.extensions().iter())
}

fn check_authority_extensions<'a, 'der: 'a>(
    extensions: impl Iterator<Item = &'a X509Extension<'der>>,
) -> Result<Option<u32>, RootCertificateError> {
    let (mut basic, mut usage) = (0, 0);
    let mut levels = None;
    for extension in extensions {
        let (count, fits, otherwise) = match extension.parsed_extension() {
            ParsedExtension::BasicConstraints(constraints) => {
                levels = constraints.path_len_constraint;
                (&mut basic, constraints.ca, RootCertificateError::Authority)
            }
            ParsedExtension::KeyUsage(bits) => (
                &mut usage,
                bits.flags == KEY_CERT_SIGN,
                RootCertificateError::KeyUsage,
            ),
            ParsedExtension::SubjectKeyIdentifier(_) | ParsedExtension::AuthorityKeyIdentifier(_)
                if !extension.critical =>
            {
                continue;
            }
            _ => return Err(CertificateProfileError::Extension.into()),
        };
        *count += 1;
        if !fits || !extension.critical {
            return Err(otherwise);
        }
    }
    match (basic, usage) {
        (1, 1) => Ok(levels),
        (1, _) => Err(RootCertificateError::KeyUsage),
        _ => Err(RootCertificateError::Authority),
    }
}

/// A trust bundle: the root CAs of one cluster, oldest first. It is cheap to clone.
#[derive(Debug, Clone)]
pub struct TrustBundle {
    roots: Arc<[RootCertificate]>,
    /// The root CA that was retired last, accepted only for connections between managers.
    previous: Option<Arc<RootCertificate>>,
}

/// An invalid trust bundle.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum TrustBundleError {
    /// The bundle has no root CAs, or too many.
    #[error("a trust bundle must have 1 to {MAX_ROOTS} root CA certificates")]
    Count,
    /// One of the root CAs is invalid.
    #[error(transparent)]
    Root(#[from] RootCertificateError),
    /// The root CAs belong to different clusters.
    #[error("all root CA certificates in a trust bundle must belong to the same cluster")]
    Clusters,
}

impl TrustBundle {
    /// Parses the root CAs of one cluster.
    ///
    /// # Errors
    /// Fails if there are no roots or too many, if one is invalid, or if they belong to different clusters.
    pub fn from_ders(ders: Vec<Vec<u8>>) -> Result<Self, TrustBundleError> {
        if ders.is_empty() || ders.len() > MAX_ROOTS {
            return Err(TrustBundleError::Count);
        }
        let roots = ders.iter().map(|der| RootCertificate::from_der(der));
        let roots: Arc<[RootCertificate]> = roots.collect::<Result<_, _>>()?;
        if roots.iter().any(|root| root.cluster != roots[0].cluster) {
            return Err(TrustBundleError::Clusters);
        }
        Ok(Self {
            roots,
            previous: None,
        })
    }

    /// Sets the root CA that was in use before the last rotation. Managers still accept each other's
    /// certificates from that root CA. This lets a manager that missed the rotation help form the Raft quorum
    /// that is needed to issue its new certificate.
    ///
    /// # Errors
    /// Fails if `der` is not a root of this cluster.
    pub fn with_previous_root(self, der: Option<&[u8]>) -> Result<Self, TrustBundleError> {
        let Some(der) = der else {
            return Ok(Self {
                previous: None,
                ..self
            });
        };
        let root = RootCertificate::from_der(der)?;
        if root.cluster != self.cluster() {
            return Err(TrustBundleError::Clusters);
        }
        let previous = Some(Arc::new(root));
        Ok(Self { previous, ..self })
    }

    /// Returns the previous root CA, if one is set.
    pub fn previous_root(&self) -> Option<&[u8]> {
        self.previous.as_ref().map(|previous| previous.der())
    }

    /// Returns the root CAs in DER, as sent on the wire and stored in the key file.
    pub fn ders(&self) -> Vec<Vec<u8>> {
        self.roots.iter().map(|root| root.der.to_vec()).collect()
    }

    /// Returns the root CAs.
    pub fn roots(&self) -> &[RootCertificate] {
        &self.roots
    }

    /// Returns the cluster that the root CAs belong to.
    pub fn cluster(&self) -> ClusterId {
        self.roots[0].cluster
    }

    /// Returns the ids of the root CAs' keys.
    pub fn key_ids(&self) -> Vec<Vec<u8>> {
        self.roots.iter().map(|root| root.key_id.to_wire()).collect()
    }

    /// Returns the root CA that the certificate names as its issuer, if it is in this bundle.
    pub fn issuer_of(&self, certificate: &Certificate) -> Option<&RootCertificate> {
        self.roots.iter().find(|root| root.is_issuer_of(certificate))
    }

    /// Returns whether the DER certificate names one of these root CAs as its issuer.
    pub(crate) fn issued(&self, der: &[u8]) -> bool {
        let x509 = certificate::parse(der);
        x509.is_ok_and(|x509| {
            self.roots
                .iter()
                .any(|root| root.is_named_issuer(x509.issuer().as_raw(), der))
        })
    }

    /// Verifies a manager's server certificate for a client that does not know the managers' keys. It must chain to a
    /// trusted root CA, match the certificate profile, and name a manager of this cluster. It must also be valid now,
    /// because nothing else limits how long a manager's replaced key can be used against such a client.
    ///
    /// # Errors
    /// Fails if any check fails. The error is meant for the handshake and the local log.
    pub fn verify_manager(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<Certificate, VerifyCertificateError> {
        let (certificate, intermediates) = self.check_profile(leaf, intermediates)?;
        check_chain(self.roots.iter(), &certificate, &intermediates)?;
        check_dates(&certificate, now)?;
        require_manager(certificate)
    }

    /// Verifies a manager's server certificate like [`TrustBundle::verify_client`]. The caller must check that the
    /// manager's key is pinned.
    ///
    /// # Errors
    /// See [`TrustBundle::verify_manager`].
    pub fn verify_member(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<Certificate, VerifyCertificateError> {
        require_manager(self.verify_client(leaf, intermediates, now)?)
    }

    /// Verifies a client certificate. It must chain to a trusted root CA, match the certificate profile, and belong to
    /// this cluster. It need not be valid `now`, so the server must check that the cluster lists its key.
    ///
    /// A manager's certificate may come from the [previous root](TrustBundle::with_previous_root), because a manager
    /// that was offline must count toward the quorum before it can re-enroll. The server must reject that root itself
    /// for all methods except Raft and enrollment.
    ///
    /// # Errors
    /// Fails if any check fails.
    pub fn verify_client(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<Certificate, VerifyCertificateError> {
        let (certificate, intermediates) = self.check_profile(leaf, intermediates)?;
        let is_manager = certificate.subject.role.serves_api();
        let previous = self.previous.as_deref().filter(|_| is_manager);
        check_chain(self.roots.iter().chain(previous), &certificate, &intermediates)?;
        if let Err(error) = check_dates(&certificate, now) {
            let is_rejected = if now < unix_time(certificate.not_before_ms()) {
                is_injected(Bug::FutureCertificatesAreKept)
            } else {
                is_manager && is_injected(Bug::ExpiredManagerStaysOut)
            };
            if is_rejected {
                return Err(error.into());
            }
            tracing::debug!(node = %certificate.subject.node, %error, "a peer's certificate is outside its validity period");
        }
        Ok(certificate)
    }

    /// Verifies a node's certificate outside a TLS handshake. At the time `at_ms`, it must be valid, chain to
    /// a root CA of this cluster, and match the cluster's certificate profile.
    ///
    /// # Errors
    /// Fails if any check fails.
    pub fn verify_at(
        &self,
        certificate: &[u8],
        chain: &[Vec<u8>],
        at_ms: i64,
    ) -> Result<Certificate, VerifyCertificateError> {
        let chain: Vec<CertificateDer<'_>> = chain.iter().map(|der| der.as_slice().into()).collect();
        let certificate = self.verify_client(&certificate.into(), &chain, unix_time(at_ms))?;
        check_dates(&certificate, unix_time(at_ms))?;
        Ok(certificate)
    }

    /// Checks the leaf's profile and cluster, and returns it with the intermediates.
    fn check_profile<'a>(
        &self,
        leaf: &CertificateDer<'_>,
        presented: &[CertificateDer<'a>],
    ) -> Result<(Certificate, Vec<CertificateDer<'a>>), VerifyCertificateError> {
        if presented.len() > MAX_INTERMEDIATES + MAX_ROLLOVER_NOTES {
            return Err(VerifyCertificateError::Intermediates);
        }
        let intermediates = presented.iter().filter(|der| !is_note(der));
        let intermediates: Vec<CertificateDer<'a>> = intermediates.cloned().collect();
        if intermediates.len() > MAX_INTERMEDIATES {
            return Err(VerifyCertificateError::Intermediates);
        }
        let certificate = Certificate::from_der(leaf)?;
        if certificate.subject.cluster != self.cluster() {
            return Err(VerifyCertificateError::ForeignCluster(
                certificate.subject.cluster,
            ));
        }
        Ok((certificate, intermediates))
    }
}

/// Checks that one of `roots` has signed `certificate`, directly or through `intermediates`, which are newest first.
fn check_chain<'a>(
    roots: impl Iterator<Item = &'a RootCertificate>,
    certificate: &Certificate,
    intermediates: &'a [CertificateDer<'_>],
) -> Result<(), rustls::Error> {
    let oldest_first = intermediates.iter().rev().map(|der| &der[..]);
    if chains_to(roots, oldest_first, certificate) {
        Ok(())
    } else {
        Err(CertificateError::UnknownIssuer.into())
    }
}

fn check_dates(certificate: &Certificate, time: UnixTime) -> Result<(), rustls::Error> {
    let not_before = unix_time(certificate.not_before_ms());
    let not_after = unix_time(certificate.not_after_ms());
    if time < not_before {
        Err(CertificateError::NotValidYetContext { time, not_before }.into())
    } else if time > not_after {
        Err(CertificateError::ExpiredContext { time, not_after }.into())
    } else {
        Ok(())
    }
}

fn unix_time(at_ms: i64) -> UnixTime {
    UnixTime::since_unix_epoch(Duration::from_millis(u64::try_from(at_ms).unwrap_or(0)))
}

/// Checks the role. The certificate profile guarantees that a manager's certificate has the name and usage of a server.
fn require_manager(certificate: Certificate) -> Result<Certificate, VerifyCertificateError> {
    if certificate.subject.role.serves_api() {
        Ok(certificate)
    } else {
        Err(VerifyCertificateError::NotManager(certificate.subject.role))
    }
}

/// An error from verifying a peer's certificate.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub enum VerifyCertificateError {
    /// The certificate does not have the names, key type and extensions that the cluster requires.
    #[error(transparent)]
    Profile(#[from] CertificateProfileError),
    /// The certificate belongs to another cluster.
    #[error("the certificate belongs to cluster {0}, not to this one")]
    ForeignCluster(ClusterId),
    /// The server is not a manager.
    #[error("the certificate has the role {0}, but only managers can be servers")]
    NotManager(Role),
    /// The server is not the manager that was dialed.
    #[error("the certificate belongs to manager {got}, but manager {wanted} was expected")]
    WrongManager {
        /// The manager that was dialed.
        wanted: bulkhead_proto::NodeId,
        /// The manager that responded.
        got: bulkhead_proto::NodeId,
    },
    /// The manager's key is not pinned on this node.
    #[error(
        "the server claims to be manager {0}, but this node does not know its key: the key is outdated, or \
         the manager was removed"
    )]
    UnknownManager(bulkhead_proto::NodeId),
    /// The certificate chain is too long.
    #[error("the certificate chain has more than {MAX_INTERMEDIATES} intermediates")]
    Intermediates,
    /// Chain or validity verification failed.
    #[error("certificate chain verification failed")]
    Chain(#[from] rustls::Error),
}
