//! The certificate authority: makes roots and signs leaves of the profile. Only the manager has this code.

use std::time::Duration;

use bulkhead_proto::limits::ROOT_VALIDITY;
use bulkhead_proto::{ClusterId, Role};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyUsagePurpose, SanType, SerialNumber, SubjectPublicKeyInfo, date_time_ymd,
};
use rustls_pki_types::CertificateDer;

use crate::bundle::{CROSS_LEVELS, Root, RootError, root_name};
use crate::certificate::{SERIAL_BYTES, manager_name};
use crate::csr::PublicKey;
use crate::order::{Difference, Order, What};
use crate::seam::{SystemEntropy, millis, random};
use crate::{Key, Subject};

/// A root with its key.
#[derive(Debug)] // rcgen prints no key
pub struct Authority {
    root: Root,
    issuer: Issuer<'static, Key>,
}

/// A certificate that cannot be made.
#[derive(Debug, thiserror::Error)]
pub enum IssueError {
    /// No key or serial number.
    #[error("the system gave no random bytes")]
    Entropy,
    /// The times are out of range, or the end is not after the start.
    #[error("a certificate's times are out of range")]
    Validity,
    /// It is for another cluster than the root's.
    #[error("this root signs for cluster {0}, and for no other")]
    Cluster(ClusterId),
    /// The root's certificate is not one.
    #[error("the root certificate does not fit the profile")]
    Root(#[from] RootError),
    /// The root's key is not one, or not this root's.
    #[error("this is not the key of the root certificate")]
    Key,
    /// Signing failed.
    #[error("the certificate could not be signed")]
    Sign(#[from] rcgen::Error),
    /// This root cannot write what was ordered: its own name, or that of the root that follows it, in another encoding.
    #[error("the root cannot sign the certificate as it was ordered")]
    Differs(#[from] Difference),
}

impl Authority {
    /// Makes a root for a cluster, valid from `now_ms` for [`ROOT_VALIDITY`].
    ///
    /// # Errors
    /// Where the system gives no random bytes or `now_ms` is out of range.
    pub fn generate(cluster: ClusterId, now_ms: i64) -> Result<Self, IssueError> {
        let key = Key::generate().map_err(|_| IssueError::Entropy)?;
        let validity = params(serial()?, now_ms, now_ms.saturating_add(millis(ROOT_VALIDITY)))?;
        // Roots that follow each other have names of their own, so that a chain has one issuer.
        let name = format!("root {}", &key.key_id().to_string()[..16]);
        // Below it stand the cross-certificates of the rotations that a node missed.
        let params = authority_params(validity, &cluster.to_string(), &name, CROSS_LEVELS + 1);
        let root_der = params.self_signed(&key)?.der().to_vec();
        Self::from_parts(&root_der, key.pkcs8())
    }

    /// Takes up a root that was kept.
    ///
    /// # Errors
    /// Where the certificate does not fit the profile or the key is not its own.
    pub fn from_parts(root_der: &[u8], pkcs8: &[u8]) -> Result<Self, IssueError> {
        let root = Root::from_der(root_der)?;
        let key = Key::from_pkcs8(pkcs8).map_err(|_| IssueError::Key)?;
        if key.key_id() != root.key_id() {
            return Err(IssueError::Key);
        }
        let issuer = Issuer::from_ca_cert_der(&CertificateDer::from(root_der), key)?;
        Ok(Self { root, issuer })
    }

    /// The root certificate.
    pub fn root_der(&self) -> &[u8] {
        self.root.der()
    }

    /// The root's key, for a sealed record.
    pub fn key_pkcs8(&self) -> &[u8] {
        self.issuer.key().pkcs8()
    }

    /// The cluster that it signs for.
    pub fn cluster(&self) -> ClusterId {
        self.root.cluster()
    }

    /// Certifies the key of the root that follows this one, for those who know only this one yet: the cross-certificate
    /// of a rotation. It is valid while both roots are.
    ///
    /// # Errors
    /// Where the other root is of another cluster, or one of them is over.
    pub fn cross(&self, next: &Root, now_ms: i64) -> Result<Vec<u8>, IssueError> {
        self.sign(&Order::cross(&self.root, next, now_ms)?)
    }

    /// Signs a leaf of the profile.
    ///
    /// # Errors
    /// Where the subject is of another cluster or the times are out of range.
    pub fn issue(
        &self,
        subject: &Subject,
        key: &PublicKey,
        not_before_ms: i64,
        not_after_ms: i64,
    ) -> Result<Vec<u8>, IssueError> {
        self.sign(&Order::leaf(*subject, key, not_before_ms, not_after_ms)?)
    }

    /// Signs what is ordered.
    ///
    /// # Errors
    /// Where it is for another cluster, its times are out of range, or it would not say what was ordered.
    pub fn sign(&self, order: &Order) -> Result<Vec<u8>, IssueError> {
        let params = params(order.serial(), order.not_before_ms(), order.not_after_ms())?;
        let der = match order.what() {
            What::Leaf { subject, key } if subject.cluster == self.cluster() => {
                sign_leaf(node_params(params, subject)?, key, &self.issuer)?
            }
            What::Cross(next) if next.cluster() == self.cluster() => self.crossing(params, next)?,
            What::Leaf { .. } | What::Cross(_) => return Err(IssueError::Cluster(self.cluster())),
        };
        order.check(&self.root, &der)?;
        Ok(der)
    }

    fn crossing(&self, params: CertificateParams, next: &Root) -> Result<Vec<u8>, IssueError> {
        let x509 = crate::certificate::parse(next.der()).map_err(RootError::from)?;
        // A given root's name is another's to choose.
        let [cluster, name] = root_name(&x509)?;
        let mut params = authority_params(params, cluster, name, CROSS_LEVELS);
        params.use_authority_key_identifier_extension = true;
        let public = SubjectPublicKeyInfo::from_der(x509.public_key().raw)?;
        Ok(params.signed_by(&public, &self.issuer)?.der().to_vec())
    }
}

/// Adds the names of a node, and for a manager the right to serve.
fn node_params(mut params: CertificateParams, subject: &Subject) -> Result<CertificateParams, IssueError> {
    let name = &mut params.distinguished_name;
    name.push(DnType::OrganizationName, subject.cluster.to_string());
    name.push(DnType::OrganizationalUnitName, subject.role.as_str());
    name.push(DnType::CommonName, subject.node.to_string());
    params.subject_alt_names = vec![SanType::URI(subject.uri().try_into()?)];
    if subject.role == Role::Manager {
        let name = SanType::DnsName(manager_name(subject.cluster).try_into()?);
        params.subject_alt_names.push(name);
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    }
    Ok(params)
}

/// Adds what makes a certificate that of an authority, which may have `levels` further ones below it.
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

/// Signs the certificate of a node or a task: it is no authority, and every one may call.
pub(crate) fn sign_leaf(
    mut params: CertificateParams,
    key: &PublicKey,
    issuer: &Issuer<'_, impl rcgen::SigningKey>,
) -> Result<Vec<u8>, IssueError> {
    let usages = &mut params.extended_key_usages;
    usages.insert(0, ExtendedKeyUsagePurpose::ClientAuth);
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.use_authority_key_identifier_extension = true;
    let public = SubjectPublicKeyInfo::from_der(key.spki_der())?;
    Ok(params.signed_by(&public, issuer)?.der().to_vec())
}

/// A serial number of our own: positive, and never shorter.
pub(crate) fn serial() -> Result<[u8; SERIAL_BYTES], IssueError> {
    let mut serial = random(&SystemEntropy).map_err(|_| IssueError::Entropy)?;
    serial[0] = serial[0] & 0x7f | 0x40;
    Ok(serial)
}

/// Parameters with this serial number, these times, and nothing else.
pub(crate) fn params(
    serial: [u8; SERIAL_BYTES],
    not_before_ms: i64,
    not_after_ms: i64,
) -> Result<CertificateParams, IssueError> {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.serial_number = Some(SerialNumber::from_slice(&serial));
    params.not_before = date_time_ymd(1970, 1, 1) + since_1970(not_before_ms)?;
    params.not_after = date_time_ymd(1970, 1, 1) + since_1970(not_after_ms)?;
    if params.not_before >= params.not_after {
        return Err(IssueError::Validity);
    }
    Ok(params)
}

/// Whole seconds, as certificates count; up to the year 9999, the last one that they can write.
fn since_1970(millis: i64) -> Result<Duration, IssueError> {
    const YEAR_10000: u64 = 253_402_300_800;
    match u64::try_from(millis).map(|millis| millis / 1000) {
        Ok(seconds @ ..YEAR_10000) => Ok(Duration::from_secs(seconds)),
        _ => Err(IssueError::Validity),
    }
}
