//! The first login to a cluster that a machine has created without an administrator on its host.
//!
//! The administrator generates a secret, and gives the first manager only its hash. That manager generates the root CA,
//! so the administrator cannot know it in advance. The manager therefore returns its root CAs with an HMAC that is
//! keyed by the hash, like the token discovery of kubeadm. The secret is sent only after that proof has been verified.
//!
//! The hash is not enough to log in. It is enough to forge the proof, so it must be kept from attackers on the network.

use std::str::FromStr;

use bulkhead_platform::environment::{EntropyError, SystemEntropy, random};
use bulkhead_platform::net::dial;
use bulkhead_proto::wire::GetRootResponse;
use bulkhead_proto::{ClusterId, Code, Role};
use data_encoding::HEXLOWER;
use ring::hmac;
use subtle::ConstantTimeEq as _;
use zeroize::Zeroizing;

use crate::enrollment::join::{JoinError, failure};
use crate::enrollment::join_token::{JoinToken, JoinTokenError, JoinTokenMetadata, JoinTokenSecret};
use crate::tls;

/// Separates the proof from any other use of the hash.
const PURPOSE: &[u8] = b"bulkhead bootstrap proof 1";

/// The secret of the first administrator's login token. It is zeroized on drop and never printed.
#[derive(Debug)]
pub struct BootstrapSecret(JoinTokenSecret);

impl BootstrapSecret {
    /// Generates a secret.
    ///
    /// # Errors
    /// Fails if the system's random number generator fails.
    pub fn generate() -> Result<Self, EntropyError> {
        Ok(Self(JoinTokenSecret::new(Zeroizing::new(random(
            &SystemEntropy,
        )?))))
    }

    /// Returns the secret in hexadecimal, to be stored until the login has succeeded. [`FromStr`] reads it back.
    pub fn to_text(&self) -> Zeroizing<String> {
        Zeroizing::new(HEXLOWER.encode(self.0.expose()))
    }

    /// Returns the hash in hexadecimal, for `login_token_hash` in the first manager's `--bootstrap-file`.
    pub fn hash_text(&self) -> Zeroizing<String> {
        Zeroizing::new(HEXLOWER.encode(&self.0.hash()))
    }
}

impl FromStr for BootstrapSecret {
    type Err = JoinTokenError;

    fn from_str(text: &str) -> Result<Self, JoinTokenError> {
        let bytes = HEXLOWER.decode(text.trim().as_bytes());
        let bytes = Zeroizing::new(bytes.map_err(|_| JoinTokenError::Secret)?);
        JoinTokenSecret::from_wire(&bytes).map(Self)
    }
}

/// Verifies that the manager at `host:port` has created the cluster `cluster` with the hash of `secret`, and returns a
/// login token for [`login`](super::login) as text. Sends nothing that depends on the secret.
///
/// The token is valid for an hour after the cluster was created, or until its user commits a node group. Until then it
/// can be used again, which replaces the credential of the previous login.
///
/// # Errors
/// Returns [`JoinError::Dial`] if no manager responds yet; the caller may try again. Returns [`JoinError::Final`] if the
/// token is no longer valid, or if the server is not the expected one.
pub async fn fetch_bootstrap_token(
    address: &str,
    secret: &BootstrapSecret,
    cluster: ClusterId,
) -> Result<Zeroizing<String>, JoinError> {
    let stream = dial::connect_tcp(address).await?;
    let response = Box::pin(tls::get_root_unverified(address, stream)).await?;
    Ok(verify_response(address, secret, cluster, &response)?.to_text())
}

/// Returns the proof that a manager which knows `token_hash` has these root CAs.
pub fn bootstrap_proof(token_hash: &[u8], cluster_id: &[u8], roots: &[Vec<u8>]) -> Vec<u8> {
    let mut context = hmac::Context::with_key(&hmac::Key::new(hmac::HMAC_SHA256, token_hash));
    for part in [PURPOSE, cluster_id]
        .into_iter()
        .chain(roots.iter().map(Vec::as_slice))
    {
        context.update(&(part.len() as u64).to_be_bytes());
        context.update(part);
    }
    context.sign().as_ref().to_vec()
}

fn verify_response(
    address: &str,
    secret: &BootstrapSecret,
    cluster: ClusterId,
    response: &GetRootResponse,
) -> Result<JoinToken, JoinError> {
    if response.bootstrap_proof.is_empty() {
        let message = format!("the server at {address} does not accept a first login");
        let hint = "the first login token has expired or is used up; if you have no other credential, run \
                    `bulkhead cluster down` and create the cluster again";
        return Err(JoinError::Final(failure(Code::LoginTokenRejected, message, hint)));
    }
    let expected = bootstrap_proof(&secret.0.hash(), cluster.as_bytes(), &response.roots);
    let is_proved = bool::from(expected.ct_eq(&response.bootstrap_proof));
    let Some(root) = response.roots.first().filter(|_| is_proved) else {
        let message =
            format!("the server at {address} cannot prove that it is the first manager of cluster {cluster}");
        let hint = "the server belongs to another cluster or is an impostor: check the address";
        return Err(JoinError::Final(failure(Code::RootMismatch, message, hint)));
    };
    let secret = JoinTokenSecret::new(Zeroizing::new(*secret.0.expose()));
    let hints = JoinTokenMetadata::new(cluster, Role::User, [address.to_owned()]);
    Ok(JoinToken::new(root, secret).with_hints(hints))
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLUSTER: [u8; 16] = [7; 16];

    fn response(secret: &BootstrapSecret, cluster: [u8; 16]) -> GetRootResponse {
        let roots = vec![b"a root".to_vec()];
        GetRootResponse {
            bootstrap_proof: bootstrap_proof(&secret.0.hash(), &cluster, &roots),
            roots,
            ..Default::default()
        }
    }

    fn verify(secret: &BootstrapSecret, response: &GetRootResponse) -> Result<JoinToken, Code> {
        verify_response("127.0.0.1:1", secret, ClusterId::from_bytes(CLUSTER), response)
            .map_err(|error| error.code())
    }

    #[test]
    fn valid_bootstrap_proof_yields_a_login_token_for_the_proved_root() {
        let secret = BootstrapSecret::generate().expect("random");
        let stored: BootstrapSecret = secret.to_text().parse().expect("our own text");
        let token = verify(&stored, &response(&secret, CLUSTER)).expect("proved");
        assert!(token.matches_root(b"a root") && token.secret().matches(&secret.0.hash()));
        assert_eq!(token.hints().map(|hints| hints.role), Some(Role::User));
    }

    #[test]
    fn bootstrap_proof_for_another_root_cluster_or_secret_is_rejected() {
        let [secret, other] = [(); 2].map(|()| BootstrapSecret::generate().expect("random"));
        let with_roots = |roots: &[&[u8]]| GetRootResponse {
            roots: roots.iter().map(|root| root.to_vec()).collect(),
            ..response(&secret, CLUSTER)
        };
        for forged in [
            with_roots(&[b"another root"]),
            with_roots(&[b"another root", b"a root"]),
            with_roots(&[b"a ", b"root"]),
            response(&secret, [8; 16]),
            response(&other, CLUSTER),
        ] {
            assert_eq!(verify(&secret, &forged).err(), Some(Code::RootMismatch));
        }
        let without_proof = verify(&secret, &GetRootResponse::default());
        assert_eq!(without_proof.err(), Some(Code::LoginTokenRejected));
    }
}
