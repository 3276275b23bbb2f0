//! Certificate renewal: the request and its schedule.

use bulkhead_proto::limits;
use bulkhead_proto::mutants::{Bug, is_injected};
use bulkhead_proto::wire::dispatcher_client::DispatcherClient;
use bulkhead_proto::wire::{RenewRequest, RenewResponse, Role};
use tonic::transport::Channel;

use crate::enrollment::reenroll::CertificateRenewalError;
use crate::{Certificate, Credentials, CredentialsError, PrivateKey, TrustBundle};
use bulkhead_platform::environment::{Entropy, random};

/// A request to renew a node's certificate with a new key. Every retry uses the same new key. A retry after a
/// lost response therefore gets the same certificate, unless the node object has changed in the meantime.
#[derive(Debug)]
pub struct CertificateRenewal {
    key: PrivateKey,
    pub(crate) request: RenewRequest,
}

impl CertificateRenewal {
    /// Starts a certificate renewal by generating the node's new private key.
    ///
    /// # Errors
    /// Fails with [`CertificateRenewalError::Key`] or [`CertificateRenewalError::Entropy`].
    pub fn new(entropy: &dyn Entropy) -> Result<Self, CertificateRenewalError> {
        let key = PrivateKey::generate()?;
        let request = RenewRequest {
            csr: key.csr()?,
            request_id: random::<16>(entropy)?.to_vec(),
            ..Default::default()
        };
        Ok(Self { key, request })
    }

    /// Makes this renewal request a certificate for `role` instead of the node's current role.
    #[must_use]
    pub fn with_role(mut self, role: Role) -> Self {
        self.request.set_role(role);
        self
    }

    /// Requests the new certificate from a manager. The channel's client certificate authenticates the node.
    /// The caller must store the new credentials.
    ///
    /// # Errors
    /// Fails with [`CertificateRenewalError`].
    pub async fn send(&self, channel: Channel) -> Result<Credentials, CertificateRenewalError> {
        Ok(self.send_with_response(channel).await?.0)
    }

    /// Like [`CertificateRenewal::send`], but also returns the response, which has more fields for a node
    /// that becomes a manager.
    ///
    /// # Errors
    /// Fails with [`CertificateRenewalError`].
    pub async fn send_with_response(
        &self,
        channel: Channel,
    ) -> Result<(Credentials, RenewResponse), CertificateRenewalError> {
        let mut client = DispatcherClient::new(channel).max_decoding_message_size(limits::MAX_MESSAGE_BYTES);
        let response = client.renew(self.request.clone()).await.map_err(Box::new)?;
        let response = response.into_inner();
        let credentials = self.accept(
            &response.certificate,
            response.chain.clone(),
            response.roots.clone(),
        )?;
        Ok((credentials, response))
    }

    /// Builds the node's new credentials from a manager's renewal response.
    pub(crate) fn accept(
        &self,
        certificate: &[u8],
        chain: Vec<Vec<u8>>,
        roots: Vec<Vec<u8>>,
    ) -> Result<Credentials, CertificateRenewalError> {
        let certificate = Certificate::from_der(certificate)?;
        if certificate.key_id() != self.key.key_id() {
            return Err(CredentialsError::Key.into());
        }
        Ok(Credentials {
            key: self.key.clone(),
            certificate,
            chain,
            bundle: TrustBundle::from_ders(roots)?,
        })
    }
}

/// Returns whether a node must renew its certificate: between 50% and 80% of its validity have passed, depending on
/// `jitter`, or it is not valid yet.
///
/// `now_ms` must come from a clock that agrees with the managers' clocks. Otherwise each new certificate is due at once.
pub fn is_due(certificate: &Certificate, jitter: u64, now_ms: i64) -> bool {
    let (from, to) = (certificate.not_before_ms(), certificate.not_after_ms());
    if now_ms < from {
        return !is_injected(Bug::FutureCertificatesAreKept);
    }
    let is_expired_manager = now_ms > to && certificate.subject().role.serves_api();
    now_ms >= due_at(from, to, jitter) && !(is_expired_manager && is_injected(Bug::ExpiredManagerStaysOut))
}

/// Returns when to renew a certificate, in milliseconds since 1970: between 50% and 80% of its validity.
///
/// `jitter` is a random number, chosen once per certificate, so that nodes that joined together do not renew
/// together. Renewing before 50% would add load for no benefit; after 80%, a manager outage could outlast the
/// certificate.
fn due_at(not_before_ms: i64, not_after_ms: i64, jitter: u64) -> i64 {
    let validity = i128::from(not_after_ms) - i128::from(not_before_ms);
    let spread = (validity * 3 / 10).max(0);
    let extra = spread * i128::from(jitter) / i128::from(u64::MAX);
    let due = i128::from(not_before_ms) + validity / 2 + extra;
    i64::try_from(due).unwrap_or(not_after_ms) // unreachable: it lies between two i64 values
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn certificate_renewal_is_due_between_50_and_80_percent_of_validity() {
        assert_eq!(due_at(1_000, 2_000, 0), 1_500);
        assert_eq!(due_at(1_000, 2_000, u64::MAX / 2), 1_649);
        assert_eq!(due_at(1_000, 2_000, u64::MAX), 1_800);
    }

    proptest! {
        #[test]
        fn certificate_renewal_time_is_within_validity_period(from in any::<i64>(), length in 10..i64::MAX, jitter in any::<u64>()) {
            let to = from.saturating_add(length);
            prop_assume!(to > from);
            let due = due_at(from, to, jitter);
            prop_assert!(from <= due && due <= to);
        }
    }
}
