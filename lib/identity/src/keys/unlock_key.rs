//! Unlock keys. With autolock, an unlock key encrypts each manager's key file, and an administrator stores it as
//! text.
//!
//! The format is `BULKHEAD-UNLOCK-1-<generation>-<key and checksum, base32>`. The generation increases with
//! each rotation, so a key that does not belong to a file can be reported as such. The checksum distinguishes
//! a typo from a wrong key before decryption is attempted.

use std::fmt;
use std::str::FromStr;

use bulkhead_proto::limits::MAX_UNLOCK_KEY_TEXT_BYTES;
use chacha20poly1305::XChaCha20Poly1305;
use chacha20poly1305::aead::{Aead as _, KeyInit as _, Payload};
use sha2::{Digest as _, Sha256};
use zeroize::Zeroizing;

use crate::keys::key_text;
use bulkhead_platform::environment::{Entropy, EntropyError, random};
use bulkhead_platform::locked_memory::LockedMemory;

/// Size of the raw key in bytes.
pub const UNLOCK_KEY_BYTES: usize = 32;
const NONCE_BYTES: usize = 24;
const PREFIX: &str = "BULKHEAD";
const KIND: &str = "UNLOCK";
const VERSION: &str = "1";

/// The key that decrypts a manager's locked key file, with its generation number. The key is zeroized on drop and never
/// printed.
#[derive(Clone)]
pub struct UnlockKey {
    generation: u32,
    key: LockedMemory<[u8; UNLOCK_KEY_BYTES]>,
}

/// A decryption failure, caused by a wrong key or corrupt data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the data cannot be decrypted with this unlock key")]
pub struct DecryptError;

impl UnlockKey {
    /// Generates a random key.
    ///
    /// # Errors
    /// Fails if `entropy` fails.
    pub fn generate(generation: u32, entropy: &dyn Entropy) -> Result<Self, EntropyError> {
        let key = LockedMemory::try_fill(|key| entropy.fill(key))?;
        Ok(Self { generation, key })
    }

    /// Creates a key from raw bytes. Returns `None` if the length is wrong.
    pub fn from_bytes(generation: u32, bytes: &[u8]) -> Option<Self> {
        let key = LockedMemory::from_slice(bytes)?;
        Some(Self { generation, key })
    }

    /// Returns the unlock key's generation: a version number that starts at 1.
    pub fn generation(&self) -> u32 {
        self.generation
    }

    /// Returns the raw unlock key, so that the caller can store an encrypted copy.
    pub fn expose(&self) -> &[u8; UNLOCK_KEY_BYTES] {
        &self.key
    }

    /// Returns the text that is shown to the administrator. This is not `Display`, so that the key is never
    /// formatted by accident.
    pub fn to_text(&self) -> Zeroizing<String> {
        let prefix = format!("{PREFIX}-{KIND}-{VERSION}-{}-", self.generation);
        key_text::write(&prefix, &self.key, checksum_hasher(self.generation, &self.key))
    }

    /// Encrypts `msg`, bound to `context` (XChaCha20-Poly1305, draft-irtf-cfrg-xchacha-03), and returns
    /// nonce, ciphertext and tag. The cipher encrypts its copy in place, so no plaintext is left behind.
    ///
    /// # Errors
    /// Fails if `entropy` fails.
    pub fn seal(&self, context: &[u8], msg: &[u8], entropy: &dyn Entropy) -> Result<Vec<u8>, EntropyError> {
        let nonce = random::<NONCE_BYTES>(entropy)?;
        let aad = &self.associated_data(context);
        let sealed = self.cipher().encrypt(&nonce.into(), Payload { msg, aad });
        Ok([&nonce[..], &sealed.expect("far below the cipher's bound")].concat())
    }

    /// Decrypts data that was encrypted with this key and the same `context`.
    ///
    /// # Errors
    /// Fails with [`DecryptError`].
    pub fn open(&self, context: &[u8], sealed: &[u8]) -> Result<Zeroizing<Vec<u8>>, DecryptError> {
        let (nonce, msg) = sealed.split_first_chunk::<NONCE_BYTES>().ok_or(DecryptError)?;
        let aad = &self.associated_data(context);
        let opened = self.cipher().decrypt(nonce.into(), Payload { msg, aad });
        opened.map(Zeroizing::new).map_err(|_| DecryptError)
    }

    fn cipher(&self) -> XChaCha20Poly1305 {
        XChaCha20Poly1305::new(self.expose().into())
    }

    fn associated_data(&self, context: &[u8]) -> Vec<u8> {
        [b"bulkhead lock 1", &self.generation.to_be_bytes()[..], context].concat()
    }
}

impl fmt::Debug for UnlockKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "UnlockKey({})", self.generation)
    }
}

/// An error from parsing an unlock key. It omits the input, which may contain most of a real key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum UnlockKeyError {
    /// The prefix or the number of parts is wrong.
    #[error(
        "an unlock key has the form {PREFIX}-{KIND}-{VERSION}-<number>-<key>; copy the whole key from \
         `bulkhead cluster unlock-key show`"
    )]
    Format,
    /// The key's version is not supported.
    #[error("this unlock key's version is not {VERSION}; use a binary of the same version as the cluster")]
    Version,
    /// The key does not decode, or its checksum is wrong.
    #[error("the unlock key is mistyped: a character is wrong, missing or extra")]
    Mistyped,
}

impl FromStr for UnlockKey {
    type Err = UnlockKeyError;

    /// Parses an unlock key, ignoring surrounding whitespace such as a file's final newline.
    fn from_str(text: &str) -> Result<Self, UnlockKeyError> {
        if text.len() > MAX_UNLOCK_KEY_TEXT_BYTES {
            return Err(UnlockKeyError::Format);
        }
        let parts: Vec<&str> = text.trim().split('-').collect();
        let [PREFIX, KIND, version, generation, encoded] = parts[..] else {
            return Err(UnlockKeyError::Format);
        };
        if version != VERSION {
            return Err(UnlockKeyError::Version);
        }
        let generation = generation.parse().map_err(|_| UnlockKeyError::Mistyped)?;
        let key = key_text::read(encoded, |key| checksum_hasher(generation, key));
        let key = key.ok_or(UnlockKeyError::Mistyped)?;
        Ok(Self { generation, key })
    }
}

fn checksum_hasher(generation: u32, key: &[u8; UNLOCK_KEY_BYTES]) -> Sha256 {
    Sha256::new()
        .chain_update(b"bulkhead unlock key 1")
        .chain_update(generation.to_be_bytes())
        .chain_update(key)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use bulkhead_platform::environment::SystemEntropy;

    fn key(generation: u32) -> UnlockKey {
        UnlockKey::from_bytes(generation, &[7; UNLOCK_KEY_BYTES]).expect("its length")
    }

    #[test]
    fn unlock_key_round_trips_and_typos_are_detected() {
        let text = key(3).to_text();
        let read: UnlockKey = format!(" {}\n", text.as_str()).parse().expect("our own text");
        assert_eq!((read.generation(), read.expose()), (3, key(3).expose()));
        assert!(text.len() <= MAX_UNLOCK_KEY_TEXT_BYTES);
        for at in 0..text.len() {
            let mut wrong = text.as_bytes().to_vec();
            wrong[at] = if wrong[at] == b'5' { b'6' } else { b'5' };
            let wrong = String::from_utf8(wrong).expect("still ASCII");
            assert!(wrong.parse::<UnlockKey>().is_err(), "{at}");
        }
        for (text, error) in [
            ("", UnlockKeyError::Format),
            ("SWMKEY-1-abc", UnlockKeyError::Format),
            ("BULKHEAD-UNLOCK-2-1-a", UnlockKeyError::Version),
            ("BULKHEAD-UNLOCK-1-x-a", UnlockKeyError::Mistyped),
            ("BULKHEAD-UNLOCK-1-1-", UnlockKeyError::Mistyped),
            ("BULKHEAD-1-abc-def", UnlockKeyError::Format),
        ] {
            assert_eq!(text.parse::<UnlockKey>().err(), Some(error), "{text}");
        }
        assert_eq!(
            "x".repeat(1 << 20).parse::<UnlockKey>().err(),
            Some(UnlockKeyError::Format)
        );
    }

    #[test]
    fn data_encrypted_with_an_unlock_key_decrypts_only_with_the_same_key_and_associated_data() {
        let content = || Zeroizing::new(b"a data key".to_vec());
        let sealed = key(1).seal(b"here", &content(), &SystemEntropy).expect("sealed");
        assert_eq!(key(1).open(b"here", &sealed).expect("its own"), content());
        assert_eq!(key(1).open(b"there", &sealed), Err(DecryptError));
        assert_eq!(
            key(2).open(b"here", &sealed),
            Err(DecryptError),
            "another generation"
        );
        let other = UnlockKey::from_bytes(1, &[8; UNLOCK_KEY_BYTES]).expect("its length");
        assert_eq!(other.open(b"here", &sealed), Err(DecryptError));
        for bit in 0..sealed.len() * 8 {
            let mut corrupted = sealed.clone();
            corrupted[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(key(1).open(b"here", &corrupted), Err(DecryptError), "bit {bit}");
        }
        for bytes in 0..sealed.len() {
            assert_eq!(
                key(1).open(b"here", &sealed[..bytes]),
                Err(DecryptError),
                "{bytes}"
            );
        }
        assert!(!sealed.windows(4).any(|four| four == b"data"));
    }

    #[test]
    fn unlock_key_debug_output_and_errors_omit_key() {
        assert_eq!(format!("{:?}", key(7)), "UnlockKey(7)");
        let mistyped = format!("{}x", key(1).to_text().as_str());
        let error = mistyped.parse::<UnlockKey>().expect_err("one too many");
        assert!(!format!("{error} {error:?}").contains(&mistyped[24..40]));
    }

    proptest! {
        #[test]
        fn unlock_key_parser_never_panics_on_arbitrary_text(text in ".{0,300}") {
            let _ = text.parse::<UnlockKey>(); // must not panic
        }
    }
}
