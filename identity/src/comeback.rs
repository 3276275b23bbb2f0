//! How a node gets a new certificate when its own expired, or its root was rotated away while it was off. It connects without a
//! certificate, verifies the manager, and signs a request for a new key with its last committed key.
//!
//! The signature covers the cluster, the node, the new key and a challenge that the manager drew a moment ago. So an old request
//! cannot be replayed, and a copied request only yields a certificate for a key that the copier does not have.

use std::time::Duration;

use bulkhead_proto::limits::MESSAGE_BYTES;
use bulkhead_proto::wire::enrolment_client::EnrolmentClient;
use bulkhead_proto::wire::{GetRootRequest, RenewRequest, ReturnRequest};
use ring::hmac;
use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_ASN1, UnparsedPublicKey};
use sha2::{Digest as _, Sha256};
use tokio::time::timeout;
use tonic::transport::Channel;

use crate::certificate::parse;
use crate::follow::Renewal;
use crate::seam::{Entropy, EntropyError, millis, random};
use crate::{
    BundleError, Certificate, Credentials, CredentialsError, DialError, KeyError, ProfileError, Subject, tls,
};

/// A challenge is answered within this time.
const ANSWER: Duration = Duration::from_secs(60);
/// One question to a manager.
const CALL: Duration = Duration::from_secs(10);
const NONCE_BYTES: usize = 16;
const TIME_BYTES: usize = 8;

/// Draws challenges and knows its own again, without keeping them.
#[derive(Debug)] // ring prints no key
pub struct Challenges(hmac::Key);

impl Challenges {
    /// Challenges of this program's life.
    ///
    /// # Errors
    /// Where the system gives no random bytes.
    pub fn new() -> Result<Self, KeyError> {
        let key = hmac::Key::generate(hmac::HMAC_SHA256, &SystemRandom::new());
        Ok(Self(key.map_err(|_| KeyError::Generate)?))
    }

    /// A new one. `now` is a reading of a monotonic clock.
    ///
    /// # Errors
    /// Where there are no random bytes.
    pub fn draw(&self, entropy: &dyn Entropy, now: Duration) -> Result<Vec<u8>, EntropyError> {
        let mut challenge = random::<NONCE_BYTES>(entropy)?.to_vec();
        challenge.extend(millis(now).to_be_bytes());
        let tag = hmac::sign(&self.0, &challenge);
        challenge.extend(tag.as_ref());
        Ok(challenge)
    }

    /// Whether it was drawn here, within a minute.
    pub fn holds(&self, challenge: &[u8], now: Duration) -> bool {
        let Some((drawn, tag)) = challenge.split_at_checked(NONCE_BYTES + TIME_BYTES) else {
            return false;
        };
        let at = drawn[NONCE_BYTES..].try_into().map_or(0, i64::from_be_bytes);
        let age = millis(now).saturating_sub(at);
        hmac::verify(&self.0, drawn, tag).is_ok() && (0..=millis(ANSWER)).contains(&age)
    }
}

/// What a signature is for: one that was given for one thing is worth nothing for another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose<'a> {
    /// A certificate for the key of this request.
    Return(&'a [u8]),
    /// To be told who the managers are.
    Introduction,
}

impl Purpose<'_> {
    /// What the holder of a certificate signs to answer a challenge for this purpose.
    pub(crate) fn message(self, certificate: &Certificate, challenge: &[u8]) -> Vec<u8> {
        let (purpose, csr) = match self {
            Purpose::Return(csr) => (b"bulkhead return 1\0".as_slice(), csr),
            Purpose::Introduction => (b"bulkhead introduce 1\0".as_slice(), b"".as_slice()),
        };
        let Subject { cluster, node, .. } = certificate.subject();
        let challenge = Sha256::digest(challenge);
        let csr = Sha256::digest(csr);
        [purpose, cluster.as_bytes(), node.as_bytes(), &challenge, &csr].concat()
    }
}

/// Whether the key of this certificate signed this challenge for this purpose.
pub fn proves(certificate: &Certificate, challenge: &[u8], purpose: Purpose<'_>, signature: &[u8]) -> bool {
    let message = purpose.message(certificate, challenge);
    parse(certificate.der()).is_ok_and(|x509| {
        let key = UnparsedPublicKey::new(&ECDSA_P256_SHA256_ASN1, &x509.public_key().subject_public_key);
        key.verify(&message, signature).is_ok()
    })
}

/// Connects to a manager without showing a certificate, and asks it for a challenge.
pub(crate) async fn challenged(
    current: &Credentials,
    address: &str,
    expect: tls::Expect,
) -> Result<(EnrolmentClient<Channel>, Vec<u8>), ComebackError> {
    let channel = tls::bundle_channel(&current.bundle, address, expect)?;
    let mut client = EnrolmentClient::new(channel).max_decoding_message_size(MESSAGE_BYTES);
    let root = client.get_root(GetRootRequest {}).await.map_err(Box::new)?;
    Ok((client, root.into_inner().challenge))
}

/// Why a node did not come back.
#[derive(Debug, thiserror::Error)]
pub enum ComebackError {
    /// The address is none.
    #[error(transparent)]
    Dial(#[from] DialError),
    /// The manager refused, or was not reached.
    #[error("the manager refused")]
    Refused(#[from] Box<tonic::Status>),
    /// No answer.
    #[error("the manager did not answer in time")]
    Late,
    /// No new key, or no signature.
    #[error(transparent)]
    Key(#[from] KeyError),
    /// No request id.
    #[error(transparent)]
    Entropy(#[from] EntropyError),
    /// What came does not fit.
    #[error("the certificate in the manager's answer does not fit the profile")]
    Profile(#[from] ProfileError),
    /// What came does not fit.
    #[error("the root certificates in the manager's answer are not valid")]
    Roots(#[from] BundleError),
    /// What came is for another node or key.
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
}

impl ComebackError {
    /// Whether nobody decided: there was no way to a manager, or none there that could answer.
    pub fn is_undecided(&self) -> bool {
        match self {
            Self::Dial(_) | Self::Late => true,
            Self::Refused(status) => matches!(
                status.code(),
                tonic::Code::Unavailable | tonic::Code::DeadlineExceeded | tonic::Code::Cancelled
            ),
            _ => false,
        }
    }
}

/// Asks the manager at `host:port` to take this node back; what it gives is to be taken up at once. Nothing is kept here. A
/// manager names the other one; then the other's certificate may have ended, too.
///
/// # Errors
/// [`ComebackError`].
pub async fn come_back(
    current: &Credentials,
    address: &str,
    expect: tls::Expect,
    entropy: &dyn Entropy,
) -> Result<Credentials, ComebackError> {
    let subject = current.certificate.subject();
    let asked = async {
        let (mut client, challenge) = challenged(current, address, expect).await?;
        let renewal = Renewal::new(entropy)?;
        let RenewRequest { csr, request_id, .. } = renewal.request.clone();
        let message = Purpose::Return(&csr).message(&current.certificate, &challenge);
        let request = ReturnRequest {
            node_id: subject.node.to_wire(),
            signature: current.key.sign(&message)?,
            key_id: current.key.key_id().to_wire(),
            certificate: current.certificate.der().to_vec(),
            chain: current.chain.clone(),
            challenge,
            csr,
            request_id,
        };
        let answer = client.r#return(request).await.map_err(Box::new)?.into_inner();
        let mut credentials = renewal.accept(&answer.certificate, answer.chain, answer.roots)?;
        // By the former root it goes on meeting managers that are not back yet.
        credentials.bundle = credentials.bundle.with_former(current.bundle.former())?;
        if credentials.certificate.subject() != subject {
            return Err(CredentialsError::Subject.into());
        }
        Ok(credentials.succeeding(current)?)
    };
    timeout(CALL, asked).await.map_err(|_| ComebackError::Late)?
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::seam::SystemEntropy;
    use crate::testing::{authority, credentials};
    use bulkhead_proto::Role;

    #[test]
    fn a_challenge_is_known_again_for_a_minute_and_no_other() {
        let (ours, others) = (
            Challenges::new().expect("random"),
            Challenges::new().expect("random"),
        );
        let at = Duration::from_secs(1_000);
        let challenge = ours.draw(&SystemEntropy, at).expect("random");
        assert!(ours.holds(&challenge, at) && ours.holds(&challenge, at + ANSWER));
        assert!(!ours.holds(&challenge, at + ANSWER + Duration::from_millis(1)));
        assert!(!ours.holds(&challenge, at - Duration::from_millis(1)));
        assert!(!others.holds(&challenge, at));
        for at_byte in 0..challenge.len() {
            let mut forged = challenge.clone();
            forged[at_byte] ^= 1;
            assert!(!ours.holds(&forged, at), "byte {at_byte}");
            assert!(!ours.holds(&challenge[..at_byte], at), "cut at {at_byte}");
        }
    }

    #[test]
    fn only_the_key_of_the_certificate_proves_and_only_for_this_request() {
        let authority = authority();
        let (mine, others) = (
            credentials(&authority, Role::Worker, 1),
            credentials(&authority, Role::Worker, 2),
        );
        let sign = |by: &Credentials, challenge: &[u8], csr: &[u8]| {
            let message = Purpose::Return(csr).message(&mine.certificate, challenge);
            by.key.sign(&message).expect("signed")
        };
        let good = sign(&mine, b"now", b"csr");
        assert!(proves(&mine.certificate, b"now", Purpose::Return(b"csr"), &good));
        assert!(!proves(&mine.certificate, b"now", Purpose::Introduction, &good));
        for (challenge, csr, signature) in [
            (b"old".as_slice(), b"csr".as_slice(), good.clone()),
            (b"now", b"another", good.clone()),
            (b"now", b"csr", sign(&others, b"now", b"csr")),
            (b"now", b"csr", Vec::new()),
            (b"now", b"csr", good[1..].to_vec()),
        ] {
            assert!(!proves(
                &mine.certificate,
                challenge,
                Purpose::Return(csr),
                &signature
            ));
        }
        assert!(!proves(
            &others.certificate,
            b"now",
            Purpose::Return(b"csr"),
            &good
        ));
    }
}
