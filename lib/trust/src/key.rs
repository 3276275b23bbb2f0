//! Public and private keys for signing TUF metadata, and the set of keys of a TUF role.

use std::collections::BTreeSet;
use std::fmt;

use data_encoding::{BASE64, HEXLOWER};
use ring::signature::{Ed25519KeyPair, KeyPair as _};
use serde::{Deserialize, Serialize};
use serde_json::json;
use sigstore_crypto::{SigningScheme, VerificationKey};
use sigstore_types::{DerPublicKey, SignatureBytes};

use crate::{TrustError, crypto};

/// The DER bytes that precede the point in the SubjectPublicKeyInfo of a P-256 key (RFC 5480, section 2).
const P256_SPKI_PREFIX: &[u8] = b"\x30\x59\x30\x13\x06\x07\x2a\x86\x48\xce\x3d\x02\x01\x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07\x03\x42\x00";

/// A public key: Ed25519, ECDSA P-256 or RSA-PSS. It serializes as a TUF key object.
///
/// Two values are equal if they hold the same key, even in different encodings.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(try_from = "sigstore_tuf::Key", into = "sigstore_tuf::Key")]
pub struct PublicKey {
    tuf: sigstore_tuf::Key,
    id: String,
    /// The contents of the `subjectPublicKey` bit string.
    raw: Vec<u8>,
}

impl PublicKey {
    /// Creates an Ed25519 key from its 32 bytes.
    pub fn from_ed25519(key: &[u8]) -> Result<Self, TrustError> {
        Self::from_fields("ed25519", "ed25519", &HEXLOWER.encode(key))
    }

    /// Creates a P-256 key from its uncompressed point of 65 bytes (SEC 1, section 2.3.3).
    pub fn from_p256_point(point: &[u8]) -> Result<Self, TrustError> {
        let base64 = BASE64.encode(&[P256_SPKI_PREFIX, point].concat());
        let (first, second) = base64.split_at(base64.len().min(64));
        let pem = format!("-----BEGIN PUBLIC KEY-----\n{first}\n{second}\n-----END PUBLIC KEY-----\n");
        Self::from_fields("ecdsa", "ecdsa-sha2-nistp256", &pem)
    }

    /// Parses an Ed25519 or P-256 key from a PEM `PUBLIC KEY` block, such as a `cosign.pub` file.
    pub fn from_pem(pem: &str) -> Result<Self, TrustError> {
        crypto::install_provider();
        let der = DerPublicKey::from_pem(pem).map_err(invalid_key)?;
        let key = VerificationKey::from_spki(&der).map_err(invalid_key)?;
        match key.scheme() {
            SigningScheme::Ed25519 => Self::from_ed25519(key.as_bytes()),
            SigningScheme::EcdsaP256Sha256 => Self::from_p256_point(key.as_bytes()),
            other => Err(invalid_key(format!(
                "expected Ed25519 or P-256, found {}",
                other.name()
            ))),
        }
    }

    fn from_fields(keytype: &str, scheme: &str, public: &str) -> Result<Self, TrustError> {
        let key = json!({ "keytype": keytype, "scheme": scheme, "keyval": { "public": public } });
        serde_json::from_value::<sigstore_tuf::Key>(key)
            .map_err(invalid_key)?
            .try_into()
    }

    /// Returns the TUF key id: the SHA-256 of the key object, in hexadecimal.
    pub fn id(&self) -> &str {
        &self.id
    }

    /// Returns whether `signature` is this key's signature of `message`. An ECDSA signature is DER-encoded.
    pub fn verifies(&self, message: &[u8], signature: &[u8]) -> bool {
        self.tuf
            .verify(message, &SignatureBytes::new(signature.to_vec()))
            .is_ok()
    }
}

fn invalid_key(reason: impl ToString) -> TrustError {
    TrustError::InvalidKey(reason.to_string())
}

impl TryFrom<sigstore_tuf::Key> for PublicKey {
    type Error = TrustError;

    fn try_from(tuf: sigstore_tuf::Key) -> Result<Self, TrustError> {
        crypto::install_provider();
        let raw = tuf.verification_key().map_err(invalid_key)?.as_bytes().to_vec();
        let id = tuf.key_id().map_err(invalid_key)?;
        Ok(Self { tuf, id, raw })
    }
}

impl From<PublicKey> for sigstore_tuf::Key {
    fn from(key: PublicKey) -> Self {
        key.tuf
    }
}

impl PartialEq for PublicKey {
    fn eq(&self, other: &Self) -> bool {
        self.raw == other.raw
    }
}

impl Eq for PublicKey {}

/// Shows the first 12 characters of the key id.
impl fmt::Display for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.id[..12])
    }
}

/// Returns whether two of `keys` are the same public key. Keys of unsupported types are skipped, because they verify nothing.
pub(crate) fn has_duplicate<'a>(keys: impl Iterator<Item = &'a sigstore_tuf::Key>) -> bool {
    let mut seen = BTreeSet::new();
    keys.filter_map(|key| key.verification_key().ok())
        .any(|key| !seen.insert(key.as_bytes().to_vec()))
}

/// The keys of a TUF role, and the number of them that must sign its metadata.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RoleSigners {
    /// The TUF role's public keys, without duplicates.
    pub keys: Vec<PublicKey>,
    /// The required number of signatures, from 1 to the number of keys.
    pub threshold: usize,
}

impl RoleSigners {
    /// Returns a set of signing keys with a threshold of one, so that a signature by any of the keys is
    /// enough.
    pub fn any_of(keys: impl IntoIterator<Item = PublicKey>) -> Self {
        Self {
            keys: keys.into_iter().collect(),
            threshold: 1,
        }
    }
}

/// A private key that signs TUF metadata. The key may be in memory or in `ssh-agent`.
pub trait Signer {
    /// Returns the matching public key.
    fn public_key(&self) -> &PublicKey;

    /// Signs `message`. An ECDSA signature is DER-encoded.
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, TrustError>;
}

/// An Ed25519 private key in memory. Its `Debug` output shows only the public key.
#[derive(Debug)]
pub struct Ed25519Signer {
    pair: Ed25519KeyPair,
    public: PublicKey,
}

impl Ed25519Signer {
    /// Derives the key from 32 secret random bytes (RFC 8032, section 5.1.5).
    pub fn from_seed(seed: &[u8; 32]) -> Self {
        let pair = Ed25519KeyPair::from_seed_unchecked(seed).expect("any 32 bytes are a valid seed");
        let public =
            PublicKey::from_ed25519(pair.public_key().as_ref()).expect("a derived public key is valid");
        Self { pair, public }
    }

    /// Returns the 32 bytes of the public key, as [`PublicKey::from_ed25519`] takes them.
    pub fn public_key_bytes(&self) -> &[u8] {
        self.pair.public_key().as_ref()
    }
}

impl Signer for Ed25519Signer {
    fn public_key(&self) -> &PublicKey {
        &self.public
    }

    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, TrustError> {
        Ok(self.pair.sign(message).as_ref().to_vec())
    }
}
