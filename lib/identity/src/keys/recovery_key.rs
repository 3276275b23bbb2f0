//! The recovery key, which decrypts a cluster's backups after its managers are lost.
//!
//! The cluster has only the public key, so neither a manager nor anyone who obtains a backup can decrypt it.
//! Administrators keep the private key as a line of text in a file. It ends with a 4-byte checksum, which
//! distinguishes a typo from a different key.

use std::fmt;

use bulkhead_proto::ids::base32_lower;
use hpke::kem::X25519HkdfSha256;
use hpke::{Deserializable as _, Kem, Serializable as _};
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use sha2::{Digest as _, Sha256};
use zeroize::Zeroizing;

use crate::keys::key_text;
use bulkhead_platform::environment::{Entropy, EntropyError};
use bulkhead_platform::locked_memory::LockedMemory;

pub(crate) type PrivateKey = <X25519HkdfSha256 as Kem>::PrivateKey;
pub(crate) type PublicKey = <X25519HkdfSha256 as Kem>::PublicKey;

/// Size of the public and of the private key.
pub const RECOVERY_KEY_BYTES: usize = 32;
/// Maximum size of a recovery key file. The key's line has 80 bytes.
pub const RECOVERY_FILE_BYTES: usize = 1_024;

const PREFIX: &str = "BULKHEAD-RECOVERY-1-";

/// The private recovery key, which decrypts backups. It is zeroized on drop and never printed.
pub struct RecoveryKey(LockedMemory<[u8; RECOVERY_KEY_BYTES]>);

impl fmt::Debug for RecoveryKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "RecoveryKey({}, …)", self.fingerprint())
    }
}

/// An error from parsing a recovery key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RecoveryKeyError {
    /// The text has the wrong format.
    #[error("invalid recovery key: expected {PREFIX}<58 characters>")]
    Format,
    /// The checksum is wrong.
    #[error("this recovery key is mistyped or truncated: its checksum is wrong")]
    Checksum,
    /// The key in a request has the wrong length.
    #[error("a recovery key must have {RECOVERY_KEY_BYTES} bytes")]
    Length,
}

impl RecoveryKey {
    /// Generates a new key.
    ///
    /// # Errors
    /// Fails if `entropy` fails.
    pub fn generate(entropy: &dyn Entropy) -> Result<Self, EntropyError> {
        Ok(Self(LockedMemory::try_fill(|bytes| entropy.fill(bytes))?))
    }

    /// Reads a key from a request.
    ///
    /// # Errors
    /// Fails if the length is wrong.
    pub fn from_wire(bytes: &[u8]) -> Result<Self, RecoveryKeyError> {
        LockedMemory::from_slice(bytes)
            .map(Self)
            .ok_or(RecoveryKeyError::Length)
    }

    /// Returns the raw private recovery key. Use it only to build the request that sends the key.
    pub fn expose(&self) -> &[u8; RECOVERY_KEY_BYTES] {
        &self.0
    }

    /// Returns the text form for a key file. This is not `Display`, so that the key is never formatted by
    /// accident.
    pub fn to_text(&self) -> Zeroizing<String> {
        key_text::write(PREFIX, &self.0, checksum_hasher(&self.0))
    }

    /// Parses a key file: one line with the key, and optional comment lines that start with `#`.
    ///
    /// # Errors
    /// Fails with [`RecoveryKeyError`], which omits the input because it may contain most of a real key.
    pub fn parse(text: &str) -> Result<Self, RecoveryKeyError> {
        let mut lines = text
            .lines()
            .map(str::trim)
            .filter(|line| !line.is_empty() && !line.starts_with('#'));
        let (Some(line), None) = (lines.next(), lines.next()) else {
            return Err(RecoveryKeyError::Format);
        };
        let encoded = line.strip_prefix(PREFIX).ok_or(RecoveryKeyError::Format)?;
        let key = key_text::read(encoded, checksum_hasher);
        key.map(Self).ok_or(RecoveryKeyError::Checksum)
    }

    /// Returns the public key.
    pub fn public(&self) -> [u8; RECOVERY_KEY_BYTES] {
        X25519HkdfSha256::sk_to_pk(&self.private()).to_bytes().into()
    }

    /// Returns the fingerprint of the public key.
    pub fn fingerprint(&self) -> String {
        fingerprint(&self.public())
    }

    pub(crate) fn private(&self) -> PrivateKey {
        PrivateKey::from_bytes(self.0.as_slice()).expect("any 32 bytes are an X25519 key")
    }
}

fn checksum_hasher(key: &[u8; RECOVERY_KEY_BYTES]) -> Sha256 {
    Sha256::new()
        .chain_update(b"bulkhead recovery key check")
        .chain_update(key)
}

/// Returns the fingerprint of a public key: the first 80 bits of its SHA-256.
pub fn fingerprint(public: &[u8]) -> String {
    base32_lower().encode(&Sha256::digest(public)[..10])
}

/// Returns whether `bytes` is a public key that is safe to encrypt to.
pub fn is_valid_public_key(bytes: &[u8]) -> bool {
    // Anyone could decrypt data encrypted to a small-order point. HPKE rejects those on encapsulation, so try
    // one now.
    PublicKey::from_bytes(bytes).is_ok_and(|key| {
        let mut nothing = StdRng::from_seed([0; 32]);
        X25519HkdfSha256::encap(&key, None, &mut nothing).is_ok()
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use bulkhead_platform::environment::SystemEntropy;

    fn key(n: u8) -> RecoveryKey {
        RecoveryKey(LockedMemory::new([n; RECOVERY_KEY_BYTES]))
    }

    #[test]
    fn recovery_key_round_trips_and_typos_are_detected() {
        let key = RecoveryKey::generate(&SystemEntropy).expect("random");
        let text = key.to_text();
        let file = format!("# opens backups\n\n  {}  \n", text.as_str());
        assert_eq!(RecoveryKey::parse(&file).expect("its own").expose(), key.expose());
        for at in PREFIX.len()..text.len() {
            let mut mistyped = text.as_bytes().to_vec();
            mistyped[at] = if mistyped[at] == b'a' { b'b' } else { b'a' };
            let mistyped = String::from_utf8(mistyped).expect("letters");
            assert_eq!(
                RecoveryKey::parse(&mistyped).map(drop),
                Err(RecoveryKeyError::Checksum),
                "{at}"
            );
            assert!(RecoveryKey::parse(&text[..at]).is_err(), "cut at {at}");
        }
        let twice = format!("{0}\n{0}\n", text.as_str());
        for none in ["", "# nothing", "BULKHEAD-1-abc", &twice] {
            assert_eq!(
                RecoveryKey::parse(none).map(drop),
                Err(RecoveryKeyError::Format),
                "{none}"
            );
        }
    }

    #[test]
    fn recovery_key_debug_output_shows_only_fingerprint() {
        let printed = format!("{:?}", key(7));
        assert!(printed.contains(&fingerprint(&key(7).public())), "{printed}");
        assert!(!key(7).to_text().contains(&printed) && !printed.contains("BULKHEAD"));
        assert_ne!(key(1).fingerprint(), key(2).fingerprint());
    }

    #[test]
    fn recovery_public_key_that_is_too_short_or_a_low_order_point_is_rejected() {
        assert!(is_valid_public_key(&key(1).public()));
        for bad in [vec![0; 32], vec![1; 31], Vec::new()] {
            assert!(!is_valid_public_key(&bad), "{bad:?}");
        }
    }
}
