//! The CA for names under `.localhost` and `.internal`. It is unrelated to the nodes' root CA, and its name constraints
//! (RFC 5280, section 4.2.1.10) keep it from certifying any other name or any IP address.

use std::time::Duration;

use bulkhead_proto::wire::{Cluster, IssuedCertificate, LocalCa};
use data_encoding::HEXLOWER;
use rcgen::{
    BasicConstraints, CertificateParams, CidrSubnet, DnType, ExtendedKeyUsagePurpose, GeneralSubtree, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, NameConstraints, date_time_ymd,
};
use sha2::{Digest as _, Sha256};

use super::x509::{self, CertificateError};
use super::{DAY_MS, HOUR_MS, exposure, record_key};
use crate::keys::key_ring::{KeyRing, cluster_object_key};
use crate::wall_clock::is_ahead;

const CA_VALIDITY_MS: i64 = 3_653 * DAY_MS;
/// Age at which the CA is replaced. Clients have the remaining year to install its successor.
const CA_RENEWAL_AGE_MS: i64 = CA_VALIDITY_MS - 365 * DAY_MS;
/// No client checks the revocation of a local certificate, so only its expiry ends an exposed key.
const SITE_VALIDITY_MS: i64 = 7 * DAY_MS;
/// Allowance for a client whose clock is behind.
const BACKDATING_MS: i64 = HOUR_MS;
/// Maximum number of former CAs whose clients still accept the sites. rustls follows at most six intermediates.
const MAX_CROSS_CERTIFICATES: usize = 6;

pub(super) fn of(cluster: &Cluster) -> Option<&LocalCa> {
    cluster.ingress.as_ref()?.local_ca.as_ref()
}

/// Returns the value of `IssuedCertificate.issuer` in the certificates of `ca`.
pub(super) fn issuer_id(ca: &LocalCa) -> String {
    HEXLOWER.encode(&Sha256::digest(&ca.certificate))
}

/// Returns whether the CA is old, is not valid yet, or has a key that a former manager knows.
pub(super) fn needs_replacement(cluster: &Cluster, ca: &LocalCa, now_ms: i64) -> bool {
    exposure::is_known_to_former_manager(cluster, ca.key.as_ref())
        || now_ms - ca.created_at >= CA_RENEWAL_AGE_MS
        || is_ahead(ca.created_at - BACKDATING_MS, now_ms)
}

/// Creates a CA. The cluster's current one cross-signs it, so that the clients which trust that one keep working.
pub(super) fn create(ring: &KeyRing, cluster: &Cluster, now_ms: i64) -> Result<LocalCa, CertificateError> {
    let pkcs8 = x509::generate_key()?;
    let key = x509::key_pair(&pkcs8)?;
    // Browsers confuse CAs that have the same subject.
    let subject = format!(
        "Bulkhead local CA {:.12}",
        HEXLOWER.encode(&Sha256::digest(key.public_key_raw()))
    );
    let mut params = template(&subject, now_ms, CA_VALIDITY_MS);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    params.name_constraints = Some(NameConstraints {
        permitted_subtrees: ["localhost", "internal"]
            .map(|domain| GeneralSubtree::DnsName(domain.to_owned()))
            .into(),
        excluded_subtrees: [CidrSubnet::V4([0; 4], [0; 4]), CidrSubnet::V6([0; 16], [0; 16])]
            .map(GeneralSubtree::IpAddress)
            .into(),
    });
    let mut cross_certificates = Vec::new();
    if let Some(old) = of(cluster) {
        cross_certificates.push(
            params
                .signed_by(&key, &signer(ring, cluster, old)?)?
                .der()
                .to_vec(),
        );
        cross_certificates.extend_from_slice(&old.cross_certificates);
        cross_certificates.truncate(MAX_CROSS_CERTIFICATES);
    }
    Ok(LocalCa {
        certificate: params.self_signed(&key)?.der().to_vec(),
        key: Some(x509::seal_key(
            ring,
            cluster,
            cluster_object_key(cluster)?,
            &pkcs8,
        )?),
        created_at: now_ms,
        cross_certificates,
    })
}

/// Issues a certificate with a new key for a host name of a stack.
pub(super) fn issue(
    ring: &KeyRing,
    cluster: &Cluster,
    ca: &LocalCa,
    (stack, host): (&str, &str),
    now_ms: i64,
) -> Result<IssuedCertificate, CertificateError> {
    let pkcs8 = x509::generate_key()?;
    let mut params = template("Bulkhead site", now_ms, SITE_VALIDITY_MS);
    params.subject_alt_names = vec![rcgen::SanType::DnsName(host.try_into()?)];
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    let leaf = params.signed_by(&x509::key_pair(&pkcs8)?, &signer(ring, cluster, ca)?)?;
    let mut chain = vec![leaf.der().to_vec()];
    chain.extend_from_slice(&ca.cross_certificates);
    Ok(IssuedCertificate {
        key: Some(x509::seal_key(ring, cluster, record_key(stack, host), &pkcs8)?),
        issuer: issuer_id(ca),
        ..x509::describe(chain, host)?
    })
}

fn signer(
    ring: &KeyRing,
    cluster: &Cluster,
    ca: &LocalCa,
) -> Result<Issuer<'static, KeyPair>, CertificateError> {
    let pkcs8 = x509::open_key(ring, cluster, cluster_object_key(cluster)?, ca.key.as_ref())?;
    Ok(Issuer::from_ca_cert_der(
        &ca.certificate.as_slice().into(),
        x509::key_pair(&pkcs8)?,
    )?)
}

fn template(subject: &str, now_ms: i64, validity_ms: i64) -> CertificateParams {
    let time = |ms: i64| date_time_ymd(1970, 1, 1) + Duration::from_millis(u64::try_from(ms).unwrap_or(0));
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, subject);
    params.not_before = time(now_ms - BACKDATING_MS);
    params.not_after = time(now_ms + validity_ms);
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    params.use_authority_key_identifier_extension = true;
    params
}
