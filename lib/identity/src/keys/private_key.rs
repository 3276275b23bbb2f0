//! A node's private key: ECDSA on P-256 with SHA-256, and nothing else.

use std::fmt;
use std::sync::Arc;

use bulkhead_proto::KeyId;
use ring::rand::{SecureRandom, SystemRandom};
use ring::signature::{ECDSA_P256_SHA256_ASN1_SIGNING, EcdsaKeyPair, KeyPair as _};
use rustls::sign::{Signer, SigningKey};
use rustls::{SignatureAlgorithm, SignatureScheme};

use bulkhead_platform::locked_memory::LockedMemory;

/// Upper bound on the size of a P-256 key in PKCS#8.
const MAX_PKCS8_BYTES: usize = 512;

/// A private key that is never printed. Clones share the same key.
#[derive(Clone)]
pub struct PrivateKey {
    private: Arc<LockedMemory<PrivateKeyMaterial>>,
    key_id: KeyId,
}

struct PrivateKeyMaterial {
    pair: EcdsaKeyPair,
    pkcs8: [u8; MAX_PKCS8_BYTES],
    pkcs8_len: usize,
}

/// An error from generating, parsing or using a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum KeyError {
    /// The random number generator failed.
    #[error("cannot generate a key: the system's random number generator failed")]
    Generate,
    /// The bytes are not a P-256 key.
    #[error("this is not a P-256 private key in PKCS#8; restore the key file, or join again")]
    Pkcs8,
    /// The message or CSR could not be signed.
    #[error("cannot sign the request with this node's private key")]
    Sign,
}

impl PrivateKey {
    /// Generates a new key.
    ///
    /// # Errors
    /// Fails if the random number generator fails.
    pub fn generate() -> Result<Self, KeyError> {
        #[cfg(feature = "simulated")]
        if let Some(pkcs8) = bulkhead_platform::simulated::world().and_then(|world| world.key()) {
            return Self::from_pkcs8(&pkcs8);
        }
        let document = EcdsaKeyPair::generate_pkcs8(&ECDSA_P256_SHA256_ASN1_SIGNING, &SystemRandom::new())
            .map_err(|_| KeyError::Generate)?;
        Self::from_pkcs8(document.as_ref())
    }

    /// Parses a stored key.
    ///
    /// # Errors
    /// Fails if it is not a P-256 key, or its public and private parts do not match.
    pub fn from_pkcs8(pkcs8: &[u8]) -> Result<Self, KeyError> {
        if pkcs8.len() > MAX_PKCS8_BYTES {
            return Err(KeyError::Pkcs8);
        }
        let pair = EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_ASN1_SIGNING, pkcs8, &*nonce_source())
            .map_err(|_| KeyError::Pkcs8)?;
        let key_id = KeyId::of_spki(&spki(pair.public_key().as_ref()));
        let mut private = LockedMemory::new(PrivateKeyMaterial {
            pair,
            pkcs8: [0; MAX_PKCS8_BYTES],
            pkcs8_len: pkcs8.len(),
        });
        private.pkcs8[..pkcs8.len()].copy_from_slice(pkcs8);
        Ok(Self {
            private: Arc::new(private),
            key_id,
        })
    }

    /// Returns the key as PKCS#8 (RFC 5208), for the key file or an encrypted record.
    pub fn pkcs8(&self) -> &[u8] {
        &self.private.pkcs8[..self.private.pkcs8_len]
    }

    /// The public key, as SubjectPublicKeyInfo in DER.
    pub fn public(&self) -> Vec<u8> {
        spki(self.private.pair.public_key().as_ref())
    }

    /// Returns the SHA-256 of the public key, by which the cluster identifies the key's owner.
    pub fn key_id(&self) -> KeyId {
        self.key_id
    }

    /// Signs `message` with ECDSA and SHA-256, in ASN.1 encoding.
    ///
    /// # Errors
    /// Fails with [`KeyError::Sign`].
    pub(crate) fn sign(&self, message: &[u8]) -> Result<Vec<u8>, KeyError> {
        let signature = self
            .private
            .pair
            .sign(&*nonce_source(), message)
            .map_err(|_| KeyError::Sign)?;
        Ok(signature.as_ref().to_vec())
    }

    /// Creates a CSR (PKCS#10) with the public key and proof of possession. It has no subject, because the
    /// cluster assigns names.
    ///
    /// # Errors
    /// Fails with [`KeyError::Sign`].
    pub fn csr(&self) -> Result<Vec<u8>, KeyError> {
        let mut params = rcgen::CertificateParams::default();
        params.distinguished_name = rcgen::DistinguishedName::new();
        let request = params.serialize_request(self).map_err(|_| KeyError::Sign)?;
        Ok(request.der().to_vec())
    }
}

/// Returns the randomness that ring hashes with the key and the message into a signature's nonce.
fn nonce_source() -> Box<dyn SecureRandom> {
    // The IDs of objects derive from the root certificate, so a simulation repeats only if its signatures do.
    #[cfg(feature = "simulated")]
    #[expect(deprecated, reason = "ring has no other way to sign deterministically")]
    if bulkhead_platform::simulated::world().is_some() {
        return Box::new(ring::test::rand::FixedByteRandom { byte: 0 });
    }
    Box::new(SystemRandom::new())
}

impl fmt::Debug for PrivateKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "PrivateKey({:?}, …)", self.key_id)
    }
}

impl rcgen::PublicKeyData for PrivateKey {
    fn der_bytes(&self) -> &[u8] {
        self.private.pair.public_key().as_ref()
    }

    fn algorithm(&self) -> &'static rcgen::SignatureAlgorithm {
        &rcgen::PKCS_ECDSA_P256_SHA256
    }
}

impl rcgen::SigningKey for PrivateKey {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rcgen::Error> {
        PrivateKey::sign(self, message).map_err(|_| rcgen::Error::RingUnspecified)
    }
}

impl SigningKey for PrivateKey {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        offered
            .contains(&self.scheme())
            .then(|| Box::new(self.clone()) as Box<dyn Signer>)
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        SignatureAlgorithm::ECDSA
    }
}

impl Signer for PrivateKey {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rustls::Error> {
        PrivateKey::sign(self, message).map_err(|error| rustls::Error::General(error.to_string()))
    }

    fn scheme(&self) -> SignatureScheme {
        SignatureScheme::ECDSA_NISTP256_SHA256
    }
}

/// Size of an uncompressed P-256 point (SEC 1 §2.3.3).
const POINT_BYTES: usize = 65;

/// The fixed DER bytes that precede the curve point in the `SubjectPublicKeyInfo` of a P-256 key (RFC 5480
/// §2): id-ecPublicKey, prime256v1.
const SPKI_PREFIX: [u8; 26] = [
    0x30, 0x59, 0x30, 0x13, 0x06, 0x07, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x02, 0x01, 0x06, 0x08, 0x2a, 0x86,
    0x48, 0xce, 0x3d, 0x03, 0x01, 0x07, 0x03, 0x42, 0x00,
];

fn spki(point: &[u8]) -> Vec<u8> {
    [SPKI_PREFIX.as_slice(), point].concat()
}

/// Returns whether this is the canonical encoding of an uncompressed P-256 key, so that each key has exactly
/// one id.
pub(crate) fn is_p256_spki(spki_der: &[u8]) -> bool {
    spki_der.len() == SPKI_PREFIX.len() + POINT_BYTES
        && spki_der.starts_with(&SPKI_PREFIX)
        && spki_der[SPKI_PREFIX.len()] == 4
}

#[cfg(test)]
mod tests {
    use rcgen::PublicKeyData as _;

    use super::*;

    #[test]
    fn private_key_round_trips_with_same_key_id() {
        let key = PrivateKey::generate().expect("a key");
        let again = PrivateKey::from_pkcs8(key.pkcs8()).expect("our own key");
        assert_eq!(key.key_id(), again.key_id());
        assert_eq!(key.key_id(), KeyId::of_spki(&key.subject_public_key_info()));
        assert!(is_p256_spki(&key.subject_public_key_info()));
        assert_ne!(key.key_id(), PrivateKey::generate().expect("a key").key_id());
    }

    #[test]
    fn invalid_or_non_p256_key_is_rejected() {
        let key = PrivateKey::generate().expect("a key");
        let p384 = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P384_SHA384).expect("a key");
        let ed25519 = rcgen::KeyPair::generate_for(&rcgen::PKCS_ED25519).expect("a key");
        let mut torn = key.pkcs8().to_vec();
        torn.pop();
        let mut swapped = key.pkcs8().to_vec();
        *swapped.last_mut().expect("bytes") ^= 1; // the public key no longer matches
        for bytes in [
            &[],
            torn.as_slice(),
            &swapped,
            p384.serialized_der(),
            ed25519.serialized_der(),
            &[0; 4096],
        ] {
            assert_eq!(
                PrivateKey::from_pkcs8(bytes).expect_err("must fail"),
                KeyError::Pkcs8
            );
        }
    }

    #[test]
    fn private_key_debug_output_shows_only_key_id() {
        let key = PrivateKey::generate().expect("a key");
        assert_eq!(format!("{key:?}"), format!("PrivateKey({:?}, …)", key.key_id()));
    }
}
