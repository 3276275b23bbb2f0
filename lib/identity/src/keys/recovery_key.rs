//! The recovery key, which decrypts a cluster's backups after its managers are lost.
//!
//! The cluster lacks the private key, so neither a manager nor anyone who obtains a backup can decrypt it. The
//! cluster has the public key, and a secret that is derived from the private key and authenticates its backups.
//! Administrators keep the private key as a line of text in a file. It ends with a 4-byte checksum, which
//! distinguishes a typo from a different key.
//!
//! A key of version 1, as release 0.1 creates it, has no such secret. The key's version alone decides whether a backup
//! must be authenticated, so a forged file cannot avoid the check by posing as an old one.

use std::fmt;

use bulkhead_proto::ids::base32_lower;
use hpke::kem::X25519HkdfSha256;
use hpke::{Deserializable as _, Kem, Serializable as _};
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use ring::hmac;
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

const PREFIX: &str = "BULKHEAD-RECOVERY-";
/// The byte that precedes a key of version 2 in a request. Release 0.1 rejects a key of that length.
const WIRE_VERSION_2: u8 = 2;

/// The version of a recovery key, which says whether its backups are authenticated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RecoveryKeyVersion {
    Unauthenticated,
    Authenticated,
}

impl RecoveryKeyVersion {
    fn prefix(self) -> String {
        match self {
            Self::Unauthenticated => format!("{PREFIX}1-"),
            Self::Authenticated => format!("{PREFIX}2-"),
        }
    }

    fn checksum_hasher(self, key: &[u8; RECOVERY_KEY_BYTES]) -> Sha256 {
        let label = match self {
            Self::Unauthenticated => "bulkhead recovery key check",
            Self::Authenticated => "bulkhead recovery key 2 check",
        };
        Sha256::new().chain_update(label).chain_update(key)
    }
}

/// The private recovery key, which decrypts backups. It is zeroized on drop and never printed.
pub struct RecoveryKey {
    secret: LockedMemory<[u8; RECOVERY_KEY_BYTES]>,
    version: RecoveryKeyVersion,
}

impl fmt::Debug for RecoveryKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "RecoveryKey({}, …)", self.fingerprint())
    }
}

/// An error from parsing a recovery key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RecoveryKeyError {
    /// The text has the wrong format.
    #[error("invalid recovery key: expected {PREFIX}<1 or 2>-<58 characters>")]
    Format,
    /// The checksum is wrong.
    #[error("this recovery key is mistyped or truncated: its checksum is wrong")]
    Checksum,
    /// The key in a request has the wrong length.
    #[error("a recovery key must have {RECOVERY_KEY_BYTES} bytes, after an optional version")]
    Length,
}

impl RecoveryKey {
    /// Generates a new key, which accepts only authenticated backups.
    ///
    /// # Errors
    /// Fails if `entropy` fails.
    pub fn generate(entropy: &dyn Entropy) -> Result<Self, EntropyError> {
        Ok(Self {
            secret: LockedMemory::try_fill(|bytes| entropy.fill(bytes))?,
            version: RecoveryKeyVersion::Authenticated,
        })
    }

    /// Converts a new key to version 1, for a cluster that cannot authenticate its backups yet.
    pub fn without_authentication(self) -> Self {
        Self {
            version: RecoveryKeyVersion::Unauthenticated,
            ..self
        }
    }

    /// Reads a key from a request.
    ///
    /// # Errors
    /// Fails if the length is wrong.
    pub fn from_wire(bytes: &[u8]) -> Result<Self, RecoveryKeyError> {
        let (version, secret) = match bytes {
            [WIRE_VERSION_2, secret @ ..] if secret.len() == RECOVERY_KEY_BYTES => {
                (RecoveryKeyVersion::Authenticated, secret)
            }
            secret => (RecoveryKeyVersion::Unauthenticated, secret),
        };
        let secret = LockedMemory::from_slice(secret).ok_or(RecoveryKeyError::Length)?;
        Ok(Self { secret, version })
    }

    /// Returns the private key with its version. Use it only to build the request that sends the key.
    pub fn to_wire(&self) -> Vec<u8> {
        match self.version {
            RecoveryKeyVersion::Unauthenticated => self.secret.to_vec(),
            RecoveryKeyVersion::Authenticated => {
                [[WIRE_VERSION_2].as_slice(), self.secret.as_slice()].concat()
            }
        }
    }

    /// Returns the text form for a key file. This is not `Display`, so that the key is never formatted by
    /// accident.
    pub fn to_text(&self) -> Zeroizing<String> {
        let checksum = self.version.checksum_hasher(&self.secret);
        key_text::write(&self.version.prefix(), &self.secret, checksum)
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
        let (version, encoded) = [
            RecoveryKeyVersion::Unauthenticated,
            RecoveryKeyVersion::Authenticated,
        ]
        .into_iter()
        .find_map(|version| Some((version, line.strip_prefix(version.prefix().as_str())?)))
        .ok_or(RecoveryKeyError::Format)?;
        let secret = key_text::read(encoded, |key| version.checksum_hasher(key));
        let secret = secret.ok_or(RecoveryKeyError::Checksum)?;
        Ok(Self { secret, version })
    }

    /// Returns the public key.
    pub fn public(&self) -> [u8; RECOVERY_KEY_BYTES] {
        X25519HkdfSha256::sk_to_pk(&self.private()).to_bytes().into()
    }

    /// Returns the fingerprint of the public key.
    pub fn fingerprint(&self) -> String {
        fingerprint(&self.public())
    }

    /// Returns the key that authenticates this key's backups, or `None` if this key has version 1.
    pub fn authentication_key(&self) -> Option<BackupAuthenticationKey> {
        match self.version {
            RecoveryKeyVersion::Unauthenticated => None,
            RecoveryKeyVersion::Authenticated => Some(BackupAuthenticationKey::derive(
                &self.secret,
                b"bulkhead backup state 1",
            )),
        }
    }

    pub(crate) fn private(&self) -> PrivateKey {
        PrivateKey::from_bytes(self.secret.as_slice()).expect("any 32 bytes are an X25519 key")
    }
}

/// A secret that proves who wrote a part of a backup. It decrypts the images in a backup, but not the state.
#[derive(Debug, Clone)] // the memory redacts itself
pub struct BackupAuthenticationKey(LockedMemory<[u8; RECOVERY_KEY_BYTES]>);

impl BackupAuthenticationKey {
    /// Creates a key from raw bytes. Returns `None` if the length is wrong.
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        LockedMemory::from_slice(bytes).map(Self)
    }

    /// Returns the raw key.
    pub fn expose(&self) -> &[u8; RECOVERY_KEY_BYTES] {
        &self.0
    }

    /// Derives the key for the volumes of one backup, which the client writes. That key authenticates neither a
    /// cluster state nor the volumes of another backup.
    pub fn for_volumes(&self, backup_id: &[u8]) -> Self {
        let label = [b"bulkhead backup volumes 1".as_slice(), backup_id].concat();
        Self::derive(&self.0, &label)
    }

    pub(crate) fn derive(secret: &[u8; RECOVERY_KEY_BYTES], label: &[u8]) -> Self {
        let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret), label);
        Self::from_bytes(tag.as_ref()).expect("HMAC-SHA-256 returns 32 bytes")
    }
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
        RecoveryKey::from_wire(&[n; RECOVERY_KEY_BYTES]).expect("its length")
    }

    #[test]
    fn recovery_key_round_trips_and_typos_are_detected() {
        let key = RecoveryKey::generate(&SystemEntropy).expect("random");
        let text = key.to_text();
        let file = format!("# opens backups\n\n  {}  \n", text.as_str());
        assert_eq!(
            RecoveryKey::parse(&file).expect("its own").to_wire(),
            key.to_wire()
        );
        for at in key.version.prefix().len()..text.len() {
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
    fn recovery_key_keeps_its_version_in_a_file_and_in_a_request() {
        let generate = || RecoveryKey::generate(&SystemEntropy).expect("random");
        // The first byte of the last key equals the byte that marks version 2.
        for (key, authenticates) in [
            (generate(), true),
            (generate().without_authentication(), false),
            (key(WIRE_VERSION_2), false),
        ] {
            for read in [
                RecoveryKey::parse(&key.to_text()),
                RecoveryKey::from_wire(&key.to_wire()),
            ] {
                let read = read.expect("its own");
                assert_eq!(read.public(), key.public());
                assert_eq!(read.authentication_key().is_some(), authenticates);
            }
        }
        let downgraded = generate().to_text().replace("-2-", "-1-");
        assert_eq!(
            RecoveryKey::parse(&downgraded).map(drop),
            Err(RecoveryKeyError::Checksum)
        );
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
