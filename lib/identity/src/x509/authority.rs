//! The certificate authority: generates roots and issues leaf certificates. Only the manager links this code.

use std::time::Duration;

use bulkhead_proto::limits::ROOT_VALIDITY;
use bulkhead_proto::{ClusterId, KeyId};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyIdMethod, KeyUsagePurpose, SanType, SerialNumber, SubjectPublicKeyInfo, date_time_ymd,
};
use rustls_pki_types::CertificateDer;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::ParsedExtension;

use crate::x509::bundle::{CROSS_PATH_LENGTH, RootCertificate, RootCertificateError};
use crate::x509::certificate::{self, SERIAL_BYTES, manager_name};
use crate::x509::csr::PublicKey;
use crate::x509::names::with_names;
use crate::x509::template::{CertificateKind, CertificateTemplate, CertificateTemplateMismatchError};
use crate::{CertificateSubject, PrivateKey};
use bulkhead_platform::environment::{SystemEntropy, millis, random};

/// A certificate authority: a root certificate and its private key.
#[derive(Debug)] // rcgen prints no key
pub struct CertificateAuthority {
    root: RootCertificate,
    issuer: Issuer<'static, PrivateKey>,
}

/// An error from issuing a certificate.
#[derive(Debug, thiserror::Error)]
pub enum IssueCertificateError {
    /// No key or serial number could be generated.
    #[error("the system's random number generator failed")]
    Entropy,
    /// The times are out of range, or the end is not after the start.
    #[error("certificate validity period is empty or out of range")]
    Validity,
    /// The certificate is for a different cluster than the root CA.
    #[error("this root CA can sign certificates only for cluster {0}")]
    Cluster(ClusterId),
    /// The root certificate is invalid.
    #[error("the root CA certificate does not meet the cluster's requirements for a root CA")]
    Root(#[from] RootCertificateError),
    /// The private key is invalid or does not belong to the root CA.
    #[error("the private key does not match the root certificate")]
    Key,
    /// The certificate could not be signed.
    #[error("the certificate could not be signed")]
    Sign(#[from] rcgen::Error),
    /// The signed certificate differs from its template.
    #[error("the signed certificate differs from the certificate that was requested")]
    TemplateMismatch(#[from] CertificateTemplateMismatchError),
}

impl CertificateAuthority {
    /// Generates a root CA for a cluster, valid from `now_ms` for [`ROOT_VALIDITY`].
    ///
    /// # Errors
    /// Fails if the random number generator fails or `now_ms` is out of range.
    pub fn generate(cluster: ClusterId, now_ms: i64) -> Result<Self, IssueCertificateError> {
        let key = PrivateKey::generate().map_err(|_| IssueCertificateError::Entropy)?;
        let validity = base_params(
            generate_serial()?,
            now_ms,
            now_ms.saturating_add(millis(ROOT_VALIDITY)),
        )?;
        let name = generated_name(key.key_id());
        // The path length allows for the cross-certificates of rotations that a node missed.
        let params = authority_params(validity, &cluster.to_string(), &name, CROSS_PATH_LENGTH + 1);
        let root_der = params.self_signed(&key)?.der().to_vec();
        Self::from_parts(&root_der, key.pkcs8())
    }

    /// Loads a stored root CA and its private key.
    ///
    /// # Errors
    /// Fails if the certificate does not match the profile or the key does not belong to it.
    pub fn from_parts(root_der: &[u8], pkcs8: &[u8]) -> Result<Self, IssueCertificateError> {
        let root = RootCertificate::from_der(root_der)?;
        let key = PrivateKey::from_pkcs8(pkcs8).map_err(|_| IssueCertificateError::Key)?;
        if key.key_id() != root.key_id() {
            return Err(IssueCertificateError::Key);
        }
        let issuer = if root.intermediate_subject().is_some() {
            let x509 = certificate::parse(root_der).map_err(RootCertificateError::from)?;
            Issuer::new(params_like(CertificateParams::default(), &x509, 0), key)
        } else {
            Issuer::from_ca_cert_der(&CertificateDer::from(root_der), key)?
        };
        Ok(Self { root, issuer })
    }

    /// Returns the root certificate.
    pub fn root_der(&self) -> &[u8] {
        self.root.der()
    }

    /// Returns the root CA's private key, for encrypted storage.
    pub fn key_pkcs8(&self) -> &[u8] {
        self.issuer.key().pkcs8()
    }

    /// Returns the cluster that this authority signs for.
    pub fn cluster(&self) -> ClusterId {
        self.root.cluster()
    }

    /// Signs the root CA `next` with this root CA's key, so that nodes that trust only this root CA can
    /// verify certificates from `next`. See [`CertificateTemplate::cross`] for its validity.
    ///
    /// # Errors
    /// Fails if `next` belongs to another cluster or has expired.
    pub fn cross_sign(&self, next: &RootCertificate, now_ms: i64) -> Result<Vec<u8>, IssueCertificateError> {
        self.sign(&CertificateTemplate::cross(&self.root, next, now_ms)?)
    }

    /// Issues a leaf certificate.
    ///
    /// # Errors
    /// Fails if the subject belongs to another cluster or the times are out of range.
    pub fn issue(
        &self,
        subject: &CertificateSubject,
        key: &PublicKey,
        not_before_ms: i64,
        not_after_ms: i64,
    ) -> Result<Vec<u8>, IssueCertificateError> {
        self.sign(&CertificateTemplate::leaf(
            *subject,
            key,
            not_before_ms,
            not_after_ms,
        )?)
    }

    /// Signs a certificate template.
    ///
    /// # Errors
    /// Fails if the template is for another cluster, its times are out of range, or the result does not match
    /// it.
    pub fn sign(&self, template: &CertificateTemplate) -> Result<Vec<u8>, IssueCertificateError> {
        let params = base_params(
            template.serial(),
            template.not_before_ms(),
            template.not_after_ms(),
        )?;
        let der = match template.kind() {
            CertificateKind::Leaf { subject, key } if subject.cluster == self.cluster() => {
                let leaf = sign_leaf(node_params(params, subject)?, key, &self.issuer)?;
                with_names(leaf, &self.root.name, None, self.issuer.key())?
            }
            CertificateKind::Cross(next) if next.cluster() == self.cluster() => {
                self.sign_cross_certificate(params, next)?
            }
            CertificateKind::Leaf { .. } | CertificateKind::Cross(_) => {
                return Err(IssueCertificateError::Cluster(self.cluster()));
            }
        };
        template.check(&self.root, &der)?;
        Ok(der)
    }

    fn sign_cross_certificate(
        &self,
        params: CertificateParams,
        next: &RootCertificate,
    ) -> Result<Vec<u8>, IssueCertificateError> {
        let x509 = certificate::parse(next.der()).map_err(RootCertificateError::from)?;
        let mut params = params_like(params, &x509, CROSS_PATH_LENGTH);
        params.use_authority_key_identifier_extension = true;
        let public = SubjectPublicKeyInfo::from_der(x509.public_key().raw)?;
        let cross = params.signed_by(&public, &self.issuer)?.der().to_vec();
        with_names(
            cross,
            &self.root.name,
            Some(next.name.as_slice()),
            self.issuer.key(),
        )
    }
}

/// Returns the `CN` of a generated root CA. Successive roots have distinct names, so that a certificate's issuer is
/// unambiguous.
fn generated_name(key: KeyId) -> String {
    format!("root {}", &key.to_string()[..16])
}

/// Returns whether [`CertificateAuthority::generate`] has created `root`, so that no administrator has chosen it.
pub fn is_generated(root: &RootCertificate) -> bool {
    let generated = generated_name(root.key_id());
    crate::x509::certificate::parse(root.der()).is_ok_and(|x509| {
        let name = x509.subject().iter_common_name().next();
        name.is_some_and(|name| name.as_str().is_ok_and(|name| name == generated))
            && matches!(x509.subject_alternative_name(), Ok(None))
    })
}

/// Adds a node's subject and SANs, and for a manager the `serverAuth` usage.
fn node_params(
    mut params: CertificateParams,
    subject: &CertificateSubject,
) -> Result<CertificateParams, IssueCertificateError> {
    let name = &mut params.distinguished_name;
    name.push(DnType::OrganizationName, subject.cluster.to_string());
    name.push(DnType::OrganizationalUnitName, subject.role.as_str());
    name.push(DnType::CommonName, subject.node.to_string());
    params.subject_alt_names = vec![SanType::URI(subject.uri().try_into()?)];
    if subject.role.serves_api() {
        let name = SanType::DnsName(manager_name(subject.cluster).try_into()?);
        params.subject_alt_names.push(name);
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    }
    Ok(params)
}

/// Adds the subject and extensions of a CA certificate, with the path length constraint `levels`.
pub(crate) fn authority_params(
    mut params: CertificateParams,
    cluster: &str,
    name: &str,
    levels: u8,
) -> CertificateParams {
    params.distinguished_name.push(DnType::OrganizationName, cluster);
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(levels));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    params
}

/// Adds the extensions of a CA certificate that has the key identifier of `model`, by which verifiers find an issuer. The subject
/// is a placeholder for `with_names`.
pub(crate) fn params_like(
    params: CertificateParams,
    model: &X509Certificate<'_>,
    levels: u8,
) -> CertificateParams {
    let mut params = authority_params(params, "placeholder", "placeholder", levels);
    if let Some(id) = key_identifier(model) {
        params.key_identifier_method = KeyIdMethod::PreSpecified(id);
    }
    params
}

/// Returns the certificate's subject key identifier.
pub(crate) fn key_identifier(x509: &X509Certificate<'_>) -> Option<Vec<u8>> {
    x509.extensions()
        .iter()
        .find_map(|extension| match extension.parsed_extension() {
            ParsedExtension::SubjectKeyIdentifier(id) => Some(id.0.to_vec()),
            _ => None,
        })
}

/// Signs a node's or task's certificate, which is never a CA and always has the `clientAuth` usage.
pub(crate) fn sign_leaf(
    mut params: CertificateParams,
    key: &PublicKey,
    issuer: &Issuer<'_, impl rcgen::SigningKey>,
) -> Result<Vec<u8>, IssueCertificateError> {
    let usages = &mut params.extended_key_usages;
    usages.insert(0, ExtendedKeyUsagePurpose::ClientAuth);
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.use_authority_key_identifier_extension = true;
    let public = SubjectPublicKeyInfo::from_der(key.spki_der())?;
    Ok(params.signed_by(&public, issuer)?.der().to_vec())
}

/// Generates a random serial number that is positive and always has the full length.
pub(crate) fn generate_serial() -> Result<[u8; SERIAL_BYTES], IssueCertificateError> {
    let mut serial = random(&SystemEntropy).map_err(|_| IssueCertificateError::Entropy)?;
    serial[0] = serial[0] & 0x7f | 0x40;
    Ok(serial)
}

/// Returns parameters with only the serial number and validity set.
pub(crate) fn base_params(
    serial: [u8; SERIAL_BYTES],
    not_before_ms: i64,
    not_after_ms: i64,
) -> Result<CertificateParams, IssueCertificateError> {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.serial_number = Some(SerialNumber::from_slice(&serial));
    params.not_before = date_time_ymd(1970, 1, 1) + since_1970(not_before_ms)?;
    params.not_after = date_time_ymd(1970, 1, 1) + since_1970(not_after_ms)?;
    if params.not_before >= params.not_after {
        return Err(IssueCertificateError::Validity);
    }
    Ok(params)
}

/// Converts a timestamp to whole seconds, the resolution of X.509. X.509 cannot represent times after the year 9999.
fn since_1970(millis: i64) -> Result<Duration, IssueCertificateError> {
    const YEAR_10000: u64 = 253_402_300_800;
    match u64::try_from(millis).map(|millis| millis / 1000) {
        Ok(seconds @ ..YEAR_10000) => Ok(Duration::from_secs(seconds)),
        _ => Err(IssueCertificateError::Validity),
    }
}
