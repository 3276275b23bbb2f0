//! Certificate templates, and verification of a signed certificate against its template.
//!
//! A template fixes the entire content of a certificate. The holder of the root key, a local
//! [`CertificateAuthority`](crate::CertificateAuthority) or an external signer, only decides whether to sign.

use bulkhead_proto::{ClusterId, KeyId, Role};
use x509_parser::certificate::X509Certificate;

use crate::CertificateSubject;
use crate::x509::authority::{self, IssueCertificateError};
use crate::x509::bundle::{self, RootCertificate, RootCertificateError};
use crate::x509::certificate::{self, Certificate, CertificateProfileError, SERIAL_BYTES};
use crate::x509::csr::PublicKey;

/// The kind of certificate, with its subject and key.
#[derive(Debug, Clone)]
pub enum CertificateKind {
    /// A node's certificate.
    Leaf {
        /// The node's identity.
        subject: CertificateSubject,
        /// The node's public key.
        key: PublicKey,
    },
    /// A cross-certificate with the name and key of the next root CA.
    Cross(RootCertificate),
}

/// The content of a certificate that is to be signed.
#[derive(Debug, Clone)]
pub struct CertificateTemplate {
    serial: [u8; SERIAL_BYTES],
    not_before_ms: i64,
    not_after_ms: i64,
    kind: CertificateKind,
}

/// A mismatch between a certificate and its template.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum CertificateTemplateMismatchError {
    /// The leaf certificate does not meet the cluster's requirements, for example because it is a CA.
    #[error("the certificate does not have the names, key type and extensions that the cluster requires")]
    Profile(#[from] CertificateProfileError),
    /// The cross-certificate does not meet the cluster's requirements.
    #[error(
        "the certificate does not meet the cluster's requirements for a cross-signed root CA certificate"
    )]
    Cross(#[source] RootCertificateError),
    /// The certificate is for a different key.
    #[error("the certificate's public key differs from the key in the signing request")]
    Key,
    /// The certificate is for a different cluster.
    #[error("the certificate is for cluster {0}, but the signing request is for another cluster")]
    Cluster(ClusterId),
    /// The certificate has a different role.
    #[error("the certificate's role is {got}, but {wanted} was requested")]
    Role {
        /// The requested role.
        wanted: Role,
        /// The certificate's role.
        got: Role,
    },
    /// The subject is not the requested node, or not the name of the next root CA.
    #[error("the certificate's subject differs from the subject in the signing request")]
    Subject,
    /// The serial number differs, for example because the certificate is an older one.
    #[error("the certificate's serial number differs from the one in the signing request")]
    Serial,
    /// The validity period differs.
    #[error(
        "the certificate is valid from {not_before} to {not_after} (seconds since 1970), which is not the requested \
         period"
    )]
    Validity {
        /// The start of the certificate's validity.
        not_before: i64,
        /// The end of the certificate's validity.
        not_after: i64,
    },
    /// The certificate's issuer is not the root CA.
    #[error("the certificate's issuer is not the root CA")]
    Issuer,
    /// The root CA's key did not sign the certificate.
    #[error("the certificate was not signed with the root CA's key")]
    Signature,
}

/// X.509 times have a resolution of one second.
const SECOND_MS: i64 = 1_000;

impl CertificateTemplate {
    /// Creates a template for a node's certificate with a new serial number. Times are milliseconds since
    /// 1970, truncated to whole seconds.
    ///
    /// # Errors
    /// Fails if the random number generator fails.
    pub fn leaf(
        subject: CertificateSubject,
        key: &PublicKey,
        not_before_ms: i64,
        not_after_ms: i64,
    ) -> Result<Self, IssueCertificateError> {
        let serial = authority::generate_serial()?;
        let key = key.clone();
        let kind = CertificateKind::Leaf { subject, key };
        Ok(Self::with_serial(serial, kind, not_before_ms, not_after_ms))
    }

    /// Creates a template for the cross-certificate in which `root` signs `next`. Nodes that do not trust
    /// `next` yet need it. It is valid from `now_ms` until either root CA expires. If `root` has expired
    /// already, it is valid until `next` expires.
    ///
    /// # Errors
    /// Fails if the roots belong to different clusters, or the random number generator fails.
    pub fn cross(
        root: &RootCertificate,
        next: &RootCertificate,
        now_ms: i64,
    ) -> Result<Self, IssueCertificateError> {
        if next.cluster() != root.cluster() {
            return Err(IssueCertificateError::Cluster(root.cluster()));
        }
        let end = if root.not_after_ms() > now_ms {
            next.not_after_ms().min(root.not_after_ms())
        } else {
            next.not_after_ms()
        };
        let kind = CertificateKind::Cross(next.clone());
        Ok(Self::with_serial(
            authority::generate_serial()?,
            kind,
            now_ms,
            end,
        ))
    }

    /// Creates a certificate template with a given serial number. An external signer uses this to rebuild the
    /// template from a signing request.
    pub fn with_serial(
        serial: [u8; SERIAL_BYTES],
        kind: CertificateKind,
        not_before_ms: i64,
        not_after_ms: i64,
    ) -> Self {
        Self {
            serial,
            not_before_ms: not_before_ms.div_euclid(SECOND_MS) * SECOND_MS,
            not_after_ms: not_after_ms.div_euclid(SECOND_MS) * SECOND_MS,
            kind,
        }
    }

    /// Returns the kind of certificate.
    pub fn kind(&self) -> &CertificateKind {
        &self.kind
    }

    /// Returns the serial number.
    pub fn serial(&self) -> [u8; SERIAL_BYTES] {
        self.serial
    }

    /// Returns the start of validity, in milliseconds since 1970, whole seconds.
    pub fn not_before_ms(&self) -> i64 {
        self.not_before_ms
    }

    /// Returns the end of validity, in milliseconds since 1970, whole seconds.
    pub fn not_after_ms(&self) -> i64 {
        self.not_after_ms
    }

    /// Checks that the DER certificate matches this template and is signed by `root`.
    ///
    /// # Errors
    /// Returns the first mismatch found.
    pub fn check(&self, root: &RootCertificate, der: &[u8]) -> Result<(), CertificateTemplateMismatchError> {
        let x509 = match &self.kind {
            CertificateKind::Leaf { subject, key } => {
                let leaf = Certificate::from_der(der)?;
                check_subject(*subject, leaf.subject())?;
                if leaf.key_id() != key.key_id() {
                    return Err(CertificateTemplateMismatchError::Key);
                }
                certificate::parse(der)?
            }
            CertificateKind::Cross(next) => {
                let x509 = certificate::parse(der)
                    .map_err(|error| CertificateTemplateMismatchError::Cross(error.into()))?;
                let levels =
                    bundle::check_authority(&x509).map_err(CertificateTemplateMismatchError::Cross)?;
                if levels != Some(bundle::CROSS_PATH_LENGTH.into()) {
                    return Err(CertificateTemplateMismatchError::Cross(
                        RootCertificateError::CrossPathLength,
                    ));
                }
                if x509.subject().as_raw() != next.name {
                    return Err(CertificateTemplateMismatchError::Subject);
                }
                if KeyId::of_spki(x509.public_key().raw) != next.key_id() {
                    return Err(CertificateTemplateMismatchError::Key);
                }
                x509
            }
        };
        self.check_common_fields(root, &x509)
    }

    /// Checks the fields common to leaves and cross-certificates.
    fn check_common_fields(
        &self,
        root: &RootCertificate,
        x509: &X509Certificate<'_>,
    ) -> Result<(), CertificateTemplateMismatchError> {
        let (not_before_ms, not_after_ms) = certificate::validity(x509)?;
        if (not_before_ms, not_after_ms) != (self.not_before_ms, self.not_after_ms) {
            return Err(CertificateTemplateMismatchError::Validity {
                not_before: not_before_ms / SECOND_MS,
                not_after: not_after_ms / SECOND_MS,
            });
        }
        if x509.raw_serial() != self.serial {
            return Err(CertificateTemplateMismatchError::Serial);
        }
        // Chain verifiers compare names byte by byte.
        if x509.issuer().as_raw() != root.name {
            return Err(CertificateTemplateMismatchError::Issuer);
        }
        let issuer = certificate::parse(root.der())?;
        x509.verify_signature(Some(issuer.public_key()))
            .map_err(|_| CertificateTemplateMismatchError::Signature)
    }
}

fn check_subject(
    wanted: CertificateSubject,
    got: CertificateSubject,
) -> Result<(), CertificateTemplateMismatchError> {
    if got.cluster != wanted.cluster {
        return Err(CertificateTemplateMismatchError::Cluster(got.cluster));
    }
    if got.role != wanted.role {
        let (wanted, got) = (wanted.role, got.role);
        return Err(CertificateTemplateMismatchError::Role { wanted, got });
    }
    if got.node == wanted.node {
        Ok(())
    } else {
        Err(CertificateTemplateMismatchError::Subject)
    }
}

#[cfg(test)]
mod tests;
