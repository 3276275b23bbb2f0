//! Renewal of a user's certificate.

use bulkhead_proto::wire::authentication_client::AuthenticationClient;
use bulkhead_proto::wire::enrollment_client::EnrollmentClient;
use bulkhead_proto::wire::{ClusterStatus, GetRootRequest, RenewCredentialRequest};
use tokio::time::timeout;

use super::{MAX_RESPONSE_BYTES, REQUEST_TIMEOUT, UserLogin};
use crate::enrollment::reenroll::{CertificateRenewalError, SignaturePurpose, fetch_current_roots};
use crate::root_rotation::{AnnouncedRootCertificates, next_action};
use crate::{Credentials, CredentialsError, tls};

/// Returns whether a user should [`renew`] its certificate. That is the case if half of its validity has
/// passed, if it is not valid yet, or if `status` shows that the cluster's root CAs have changed.
pub fn needs_renewal(current: &Credentials, status: &ClusterStatus, now_ms: i64) -> bool {
    let announced = AnnouncedRootCertificates {
        roots: &status.roots,
        previous_root: None,
        issuer: &status.issuer,
    };
    let certificate = &current.certificate;
    let half_life = certificate.not_before_ms().midpoint(certificate.not_after_ms());
    !(certificate.not_before_ms()..half_life).contains(&now_ms) || next_action(current, &announced).is_some()
}

/// Gets a current certificate and the current root CAs from the manager at `host:port`. The certificate in
/// `current` may have expired, and its root CA may have been retired. Other copies of `current` stay valid.
///
/// # Errors
/// Fails with [`CertificateRenewalError`].
pub async fn renew(current: &Credentials, address: &str) -> Result<UserLogin, CertificateRenewalError> {
    let exchange = async {
        let roots = fetch_current_roots(&current.bundle, address).await?;
        let channel = tls::bundle_channel(&roots, address, tls::ExpectedServerIdentity::AnyManager)?;
        let mut enrollment =
            EnrollmentClient::new(channel.clone()).max_decoding_message_size(MAX_RESPONSE_BYTES);
        let root = enrollment.get_root(GetRootRequest {}).await.map_err(Box::new)?;
        let challenge = root.into_inner().challenge;
        let message = SignaturePurpose::RenewCredential.message(&current.certificate, &challenge);
        let request = RenewCredentialRequest {
            certificate: current.certificate.der().to_vec(),
            signature: current.key.sign(&message)?,
            challenge,
        };
        let mut client = AuthenticationClient::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES);
        let response = client.renew_credential(request).await.map_err(Box::new)?;
        let renewed = UserLogin::from_response(&current.key, &roots, response.into_inner())?;
        if renewed.credentials.certificate.subject() != current.certificate.subject() {
            return Err(CredentialsError::Subject.into());
        }
        Ok(renewed)
    };
    timeout(REQUEST_TIMEOUT, Box::pin(exchange))
        .await
        .map_err(|_| CertificateRenewalError::Timeout)?
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::Role;

    use super::*;
    use crate::testing::{HOUR_MS, authority, credentials, now_ms};

    #[test]
    fn user_certificate_is_renewed_after_half_of_its_validity_or_when_the_root_cas_change() {
        let current = credentials(&authority(), Role::User, 1);
        let mut status = ClusterStatus {
            roots: current.bundle.ders(),
            issuer: current.bundle.key_ids().remove(0),
            ..Default::default()
        };
        assert!(!needs_renewal(&current, &status, now_ms()));
        assert!(needs_renewal(&current, &status, now_ms() + HOUR_MS / 2));
        assert!(
            needs_renewal(&current, &status, now_ms() - HOUR_MS),
            "not valid yet"
        );
        status.roots.push(authority().root_der().to_vec());
        assert!(needs_renewal(&current, &status, now_ms()));
    }
}
