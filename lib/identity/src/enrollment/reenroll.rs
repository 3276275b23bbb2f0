//! Re-enrollment: how a node gets a new certificate after its root was retired while it
//! was offline. The node connects without a certificate, verifies the manager, and signs a CSR for a new key
//! with its last committed key.
//!
//! The signature covers the cluster, the node, the new key and a recent challenge from the manager. An old
//! request therefore cannot be replayed, and a copied request only yields a certificate for a key that the
//! attacker does not have.

use std::time::Duration;

use bulkhead_proto::Role;
use bulkhead_proto::limits::MAX_MESSAGE_BYTES;
use bulkhead_proto::wire::authentication_client::AuthenticationClient;
use bulkhead_proto::wire::enrollment_client::EnrollmentClient;
use bulkhead_proto::wire::{
    GetRootHistoryRequest, GetRootRequest, ReenrollRequest, RenewRequest, RootHistory,
};
use ring::hmac;
use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_ASN1, UnparsedPublicKey};
use sha2::{Digest as _, Sha256};
use tokio::time::timeout;
use tonic::transport::Channel;

use crate::enrollment::renewal::CertificateRenewal;
use crate::key_file::StandbyRecord;
use crate::x509::certificate::parse;
use crate::x509::key_rollover::COMPATIBLE_ROLLOVER_NOTES;
use crate::x509::root_history::verify_roots;
use crate::{
    Certificate, CertificateProfileError, CertificateSubject, Credentials, CredentialsError, KeyError,
    TrustBundle, TrustBundleError, tls,
};
use bulkhead_platform::environment::{Entropy, EntropyError, millis, random};
use bulkhead_platform::net::dial::{self, DialError};

/// Time for which a re-enrollment challenge is valid.
const CHALLENGE_TTL: Duration = Duration::from_secs(60);
/// Timeout of a re-enrollment at one manager.
const REENROLL_TIMEOUT: Duration = Duration::from_secs(10);
const NONCE_BYTES: usize = 16;
const TIME_BYTES: usize = 8;

/// Issues and verifies the challenges that a node signs to prove that it holds its key. Challenges are not stored.
#[derive(Debug)] // ring prints no key
pub struct ChallengeIssuer(hmac::Key);

impl ChallengeIssuer {
    /// Creates an issuer with a random key. Its challenges are valid only within this process.
    ///
    /// # Errors
    /// Fails if the random number generator fails.
    pub fn new() -> Result<Self, KeyError> {
        let key = hmac::Key::generate(hmac::HMAC_SHA256, &SystemRandom::new());
        Ok(Self(key.map_err(|_| KeyError::Generate)?))
    }

    /// Issues a challenge. `now` is a reading of a monotonic clock.
    ///
    /// # Errors
    /// Fails if `entropy` fails.
    pub fn issue(&self, entropy: &dyn Entropy, now: Duration) -> Result<Vec<u8>, EntropyError> {
        let mut challenge = random::<NONCE_BYTES>(entropy)?.to_vec();
        challenge.extend(millis(now).to_be_bytes());
        let tag = hmac::sign(&self.0, &challenge);
        challenge.extend(tag.as_ref());
        Ok(challenge)
    }

    /// Returns whether this issuer created the challenge within the last minute.
    pub fn is_valid(&self, challenge: &[u8], now: Duration) -> bool {
        let Some((drawn, tag)) = challenge.split_at_checked(NONCE_BYTES + TIME_BYTES) else {
            return false;
        };
        let at = drawn[NONCE_BYTES..].try_into().map_or(0, i64::from_be_bytes);
        let age = millis(now).saturating_sub(at);
        hmac::verify(&self.0, drawn, tag).is_ok() && (0..=millis(CHALLENGE_TTL)).contains(&age)
    }
}

/// The purpose of a signature. A signature for one purpose is invalid for any other.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SignaturePurpose<'a> {
    /// The node signs the challenge to re-enroll with this certificate signing request.
    Reenroll(&'a [u8]),
    /// The node signs the challenge to request the list of managers.
    Discovery,
    /// A user signs the challenge to request a new certificate for the same key.
    RenewCredential,
}

impl SignaturePurpose<'_> {
    /// Returns the message that the certificate's holder signs in response to a challenge.
    pub fn message(self, certificate: &Certificate, challenge: &[u8]) -> Vec<u8> {
        let (purpose, csr) = match self {
            SignaturePurpose::Reenroll(csr) => (b"bulkhead return 1\0".as_slice(), csr),
            SignaturePurpose::Discovery => (b"bulkhead introduce 1\0".as_slice(), b"".as_slice()),
            SignaturePurpose::RenewCredential => (b"bulkhead renew user 1\0".as_slice(), b"".as_slice()),
        };
        let CertificateSubject { cluster, node, .. } = certificate.subject();
        let challenge = Sha256::digest(challenge);
        let csr = Sha256::digest(csr);
        [purpose, cluster.as_bytes(), node.as_bytes(), &challenge, &csr].concat()
    }
}

/// Returns whether the certificate's key signed `challenge` for `purpose`.
pub fn verify_proof(
    certificate: &Certificate,
    challenge: &[u8],
    purpose: SignaturePurpose<'_>,
    signature: &[u8],
) -> bool {
    let message = purpose.message(certificate, challenge);
    parse(certificate.der()).is_ok_and(|x509| {
        let key = UnparsedPublicKey::new(&ECDSA_P256_SHA256_ASN1, &x509.public_key().subject_public_key);
        key.verify(&message, signature).is_ok()
    })
}

/// Connects to a manager without a client certificate and requests a challenge. Follows the root history if the manager's
/// own chain does not reach back to this node's root CAs.
///
/// The holder of a retired root CA's key can forge a history. Its root CAs are therefore used only for this connection,
/// on which the server must still be the manager that `expect` describes.
pub(crate) async fn fetch_challenge(
    current: &Credentials,
    address: &str,
    expect: tls::ExpectedServerIdentity,
) -> Result<(EnrollmentClient<Channel>, Vec<u8>), CertificateRenewalError> {
    let error = match Box::pin(request_challenge(&current.bundle, address, expect.clone())).await {
        Err(error) if error.is_undecided() => error,
        decided => return decided,
    };
    match Box::pin(fetch_current_roots(&current.bundle, address)).await {
        Ok(roots) if roots.ders() != current.bundle.ders() => {
            Box::pin(request_challenge(&roots, address, expect)).await
        }
        Err(untrusted @ CertificateRenewalError::UntrustedRoot) => Err(untrusted),
        Ok(_) | Err(_) => Err(error),
    }
}

async fn request_challenge(
    roots: &TrustBundle,
    address: &str,
    expect: tls::ExpectedServerIdentity,
) -> Result<(EnrollmentClient<Channel>, Vec<u8>), CertificateRenewalError> {
    let channel = tls::bundle_channel(roots, address, expect)?;
    let mut client = EnrollmentClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES);
    let root = client.get_root(GetRootRequest {}).await.map_err(Box::new)?;
    Ok((client, root.into_inner().challenge))
}

/// Fetches the cluster's current root CAs over an unverified connection, and returns those that a chain of
/// cross-certificates links to the root CAs in `pinned`.
pub(crate) async fn fetch_current_roots(
    pinned: &TrustBundle,
    address: &str,
) -> Result<TrustBundle, CertificateRenewalError> {
    let history = Box::pin(fetch_root_history(address)).await?;
    verify_roots(pinned, &history).ok_or(CertificateRenewalError::UntrustedRoot)
}

/// Fetches the history of the root CAs over an unverified connection.
pub(super) async fn fetch_root_history(address: &str) -> Result<RootHistory, DialError> {
    let channel = tls::unverified_channel(address, dial::connect_tcp(address).await?).await?;
    let mut client = AuthenticationClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES);
    let history = client.get_root_history(GetRootHistoryRequest {}).await;
    // The server is not authenticated, so its error must not be mistaken for a decision of the cluster.
    let history = history.map_err(|status| DialError::Protocol {
        address: address.to_owned(),
        source: Box::new(status),
    })?;
    Ok(history.into_inner())
}

/// The daemon for which [`rejoin_hint`] returns a command.
#[derive(Debug, Clone, Copy)]
pub enum RejoiningDaemon<'a> {
    /// A worker, which can join while it is a member.
    Worker,
    /// A manager, which must leave first.
    Manager,
    /// A standby, which must leave first, and keeps these addresses.
    Standby(&'a StandbyRecord),
}

/// Returns what to do on a node that cannot return by itself, because the cluster does not accept its key or it cannot
/// verify the cluster's root CA.
pub fn rejoin_hint(daemon: RejoiningDaemon<'_>, name: &str) -> String {
    // Without the socket, the machine's worker would leave too, and give up its volumes.
    const SOCKET: &str = "/var/lib/bulkhead-manager/manager.sock";
    let leave = format!("sudo bulkhead --socket {SOCKET} cluster leave --force");
    let token = |role: Role| {
        format!("ssh MANAGER sudo bulkhead cluster join-token create --role {role} --for-node {name}")
    };
    let command = match daemon {
        RejoiningDaemon::Worker => format!("sudo bulkhead join \"$({})\"", token(Role::Worker)),
        RejoiningDaemon::Manager => format!("{leave} && sudo bulkhead join \"$({})\"", token(Role::Manager)),
        RejoiningDaemon::Standby(StandbyRecord { listen, advertise }) => format!(
            "{leave} && {} -q | sudo bulkhead --socket {SOCKET} join --token-file - \
             --listen '{listen}' --advertise '{advertise}'",
            token(Role::Standby)
        ),
    };
    format!("to rejoin with the same name, labels and volumes, run on this host: {command}")
}

/// An error from re-enrolling or renewing a certificate.
#[derive(Debug, thiserror::Error)]
pub enum CertificateRenewalError {
    /// The address is invalid.
    #[error(transparent)]
    Dial(#[from] DialError),
    /// The manager rejected the request or was unreachable.
    #[error("the request to the manager failed")]
    Rpc(#[from] Box<tonic::Status>),
    /// The request timed out.
    #[error("the manager did not respond in time")]
    Timeout,
    /// No chain of cross-certificates links the server's root CAs to the root CA that the client pinned. The root CA
    /// was rotated as compromised, or the server belongs to another cluster.
    #[error("the server's root CA cannot be verified from the root CA that this credential trusts")]
    UntrustedRoot,
    /// Key generation or signing failed.
    #[error(transparent)]
    Key(#[from] KeyError),
    /// No request id could be generated.
    #[error(transparent)]
    Entropy(#[from] EntropyError),
    /// The returned certificate is invalid.
    #[error("the certificate that the manager returned is not a valid node certificate")]
    Profile(#[from] CertificateProfileError),
    /// The returned root CAs are invalid.
    #[error("the root certificates in the manager's response are not valid")]
    Roots(#[from] TrustBundleError),
    /// The returned certificate is for another node or key.
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
}

impl CertificateRenewalError {
    /// Returns whether the request failed without being rejected: the manager was unreachable or could not
    /// process it.
    pub fn is_undecided(&self) -> bool {
        match self {
            Self::Dial(_) | Self::Timeout => true,
            Self::Rpc(status) => matches!(
                status.code(),
                tonic::Code::Unavailable | tonic::Code::DeadlineExceeded | tonic::Code::Cancelled
            ),
            _ => false,
        }
    }

    /// Returns whether a node that gets this error from every manager has to join again ([`rejoin_hint`]).
    pub fn needs_rejoin(&self) -> bool {
        match self {
            Self::UntrustedRoot => true,
            Self::Rpc(status) => status.code() == tonic::Code::PermissionDenied,
            _ => false,
        }
    }
}

/// Re-enrolls this node: gets a new certificate from the manager at `host:port` by proving possession of the
/// node's current key. Stores nothing, so the caller must install the new credentials immediately. If this
/// node is a manager, `expect` names the manager to contact.
///
/// # Errors
/// Fails with [`CertificateRenewalError`].
pub async fn reenroll(
    current: &Credentials,
    address: &str,
    expect: tls::ExpectedServerIdentity,
    entropy: &dyn Entropy,
) -> Result<Credentials, CertificateRenewalError> {
    let subject = current.certificate.subject();
    let exchange = async {
        let (mut client, challenge) = fetch_challenge(current, address, expect).await?;
        let renewal = CertificateRenewal::new(entropy)?;
        let RenewRequest { csr, request_id, .. } = renewal.request.clone();
        let message = SignaturePurpose::Reenroll(&csr).message(&current.certificate, &challenge);
        let request = ReenrollRequest {
            node_id: subject.node.to_wire(),
            signature: current.key.sign(&message)?,
            key_id: current.key.key_id().to_wire(),
            certificate: current.certificate.der().to_vec(),
            chain: current.chain.clone(),
            challenge,
            csr,
            request_id,
        };
        let response = client.reenroll(request).await.map_err(Box::new)?.into_inner();
        let mut credentials = renewal.accept(&response.certificate, response.chain, response.roots)?;
        // Keep the previous root, to reach managers that have not re-enrolled yet.
        credentials.bundle = credentials
            .bundle
            .with_previous_root(current.bundle.previous_root())?;
        if credentials.certificate.subject() != subject {
            return Err(CredentialsError::Subject.into());
        }
        Ok(credentials.with_rollover_from(current, COMPATIBLE_ROLLOVER_NOTES)?)
    };
    timeout(REENROLL_TIMEOUT, exchange)
        .await
        .map_err(|_| CertificateRenewalError::Timeout)?
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{authority, credentials};
    use bulkhead_platform::environment::SystemEntropy;

    #[test]
    fn reenrollment_challenge_is_valid_only_on_the_issuing_manager_and_expires() {
        let (ours, others) = (
            ChallengeIssuer::new().expect("random"),
            ChallengeIssuer::new().expect("random"),
        );
        let at = Duration::from_secs(1_000);
        let challenge = ours.issue(&SystemEntropy, at).expect("random");
        assert!(ours.is_valid(&challenge, at) && ours.is_valid(&challenge, at + CHALLENGE_TTL));
        assert!(!ours.is_valid(&challenge, at + CHALLENGE_TTL + Duration::from_millis(1)));
        assert!(!ours.is_valid(&challenge, at - Duration::from_millis(1)));
        assert!(!others.is_valid(&challenge, at));
        for at_byte in 0..challenge.len() {
            let mut forged = challenge.clone();
            forged[at_byte] ^= 1;
            assert!(!ours.is_valid(&forged, at), "byte {at_byte}");
            assert!(!ours.is_valid(&challenge[..at_byte], at), "cut at {at_byte}");
        }
    }

    #[test]
    fn proof_of_key_possession_fails_for_a_different_key_challenge_or_purpose() {
        let authority = authority();
        let (mine, others) = (
            credentials(&authority, Role::Worker, 1),
            credentials(&authority, Role::Worker, 2),
        );
        let sign = |by: &Credentials, challenge: &[u8], csr: &[u8]| {
            let message = SignaturePurpose::Reenroll(csr).message(&mine.certificate, challenge);
            by.key.sign(&message).expect("signed")
        };
        let good = sign(&mine, b"now", b"csr");
        assert!(verify_proof(
            &mine.certificate,
            b"now",
            SignaturePurpose::Reenroll(b"csr"),
            &good
        ));
        assert!(!verify_proof(
            &mine.certificate,
            b"now",
            SignaturePurpose::Discovery,
            &good
        ));
        for (challenge, csr, signature) in [
            (b"old".as_slice(), b"csr".as_slice(), good.clone()),
            (b"now", b"another", good.clone()),
            (b"now", b"csr", sign(&others, b"now", b"csr")),
            (b"now", b"csr", Vec::new()),
            (b"now", b"csr", good[1..].to_vec()),
        ] {
            assert!(!verify_proof(
                &mine.certificate,
                challenge,
                SignaturePurpose::Reenroll(csr),
                &signature
            ));
        }
        assert!(!verify_proof(
            &others.certificate,
            b"now",
            SignaturePurpose::Reenroll(b"csr"),
            &good
        ));
    }
}
