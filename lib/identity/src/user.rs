//! The client side of a user's credential: logging in with a login token, and renewing the certificate.
//!
//! The credential is the private key, which never changes and never leaves the user's machine. A certificate
//! only carries the key through the TLS handshake, so a manager replaces it however long ago it expired.

mod bootstrap;
mod login;
mod renewal;

use std::time::Duration;

use bulkhead_proto::Role;
use bulkhead_proto::wire::{EnrollResponse, ManagerAddress};

pub use self::bootstrap::{BootstrapSecret, bootstrap_proof, fetch_bootstrap_token};
pub use self::login::login;
pub use self::renewal::{needs_renewal, renew};
use crate::enrollment::reenroll::CertificateRenewalError;
use crate::{Certificate, Credentials, CredentialsError, PrivateKey, TrustBundle};

/// Timeout of a login or a renewal at one manager. It allows time for a leader election and an external signer.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum size of a response, which has a certificate, the root CAs and the managers.
const MAX_RESPONSE_BYTES: usize = 64 << 10;

/// The result of a login or a renewal.
#[derive(Debug)]
pub struct UserLogin {
    /// The user's private key, certificate and trusted root CAs.
    pub credentials: Credentials,
    /// The user's name.
    pub name: String,
    /// The cluster's managers.
    pub managers: Vec<ManagerAddress>,
}

impl UserLogin {
    /// Validates a manager's response to a login or a certificate renewal. `trusted` holds the root CAs with
    /// which the manager was authenticated.
    fn from_response(
        key: &PrivateKey,
        trusted: &TrustBundle,
        response: EnrollResponse,
    ) -> Result<Self, CertificateRenewalError> {
        let certificate = Certificate::from_der(&response.certificate)?;
        let bundle = TrustBundle::from_ders(response.roots)?;
        let subject = certificate.subject();
        if certificate.key_id() != key.key_id() {
            return Err(CredentialsError::Key.into());
        }
        if bundle.cluster() != trusted.cluster() || subject.cluster != trusted.cluster() {
            return Err(CredentialsError::Cluster.into());
        }
        if subject.role != Role::User {
            return Err(CredentialsError::Subject.into());
        }
        Ok(Self {
            credentials: Credentials {
                key: key.clone(),
                certificate,
                chain: response.chain,
                bundle,
            },
            name: response.name,
            managers: response.managers,
        })
    }
}
