//! Passphrases for the key file of a context and for signing keys.
//!
//! Argon2id derives a key from the passphrase, and that key encrypts the private key in the same way as a manager's
//! unlock key does.

use std::path::{Path, PathBuf};

use argon2::{Algorithm, Argon2, Block, Params, Version};
use bulkhead_identity::{CertificateSubject, UnlockKey};
use zeroize::Zeroizing;

use crate::environment::{PASSPHRASE_FILE_VARIABLE, PASSPHRASE_VARIABLE};
use crate::error::{CHECK_PATH_HINT, ClientError, Code};
use crate::frontend::Frontend;
use crate::input;

/// Maximum length of a passphrase, with its line break.
pub const MAX_PASSPHRASE_BYTES: usize = 1_024;
/// The version of the Argon2 parameters below, which each key file records. Increment it whenever the
/// parameters change.
const PARAMETERS_VERSION: u32 = 1;
// The parameters are the second recommendation of RFC 9106, section 4.
const MEMORY_KIB: u32 = 64 << 10;
const PASSES: u32 = 3;
const LANES: u32 = 4;
const KEY_BYTES: usize = 32;

/// A non-empty passphrase.
pub struct Passphrase(Zeroizing<Vec<u8>>);

impl std::fmt::Debug for Passphrase {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Passphrase(..)")
    }
}

impl Passphrase {
    /// Returns the passphrase of the existing key file `key`, from the environment or else from `frontend`.
    pub fn existing(key: &str, frontend: &dyn Frontend) -> Result<Self, ClientError> {
        Self::from_environment()?.map_or_else(|| frontend.passphrase(key), Ok)
    }

    /// Returns the passphrase for a new key file, from the environment or else from `frontend`.
    pub fn for_new_key(frontend: &dyn Frontend) -> Result<Self, ClientError> {
        Self::from_environment()?.map_or_else(|| frontend.new_passphrase(), Ok)
    }

    /// Returns the passphrase if `repeated` is the same.
    pub fn confirm(self, repeated: &Self) -> Result<Self, ClientError> {
        if self.0 != repeated.0 {
            return Err(invalid("the two passphrases differ", "try again"));
        }
        Ok(self)
    }

    /// Returns the passphrase that the environment variables specify, if any.
    fn from_environment() -> Result<Option<Self>, ClientError> {
        if let Some(path) = std::env::var_os(PASSPHRASE_FILE_VARIABLE) {
            return Self::from_file(&PathBuf::from(path)).map(Some);
        }
        let value = std::env::var_os(PASSPHRASE_VARIABLE);
        value.map(|value| Self::new(value.as_encoded_bytes())).transpose()
    }

    /// Reads a passphrase from a file, or from stdin if `path` is `-`.
    pub fn from_file(path: &Path) -> Result<Self, ClientError> {
        Self::new(&input::read(path, MAX_PASSPHRASE_BYTES, CHECK_PATH_HINT)?.bytes)
    }

    /// Creates a passphrase from a line of input, without its line break.
    pub fn new(line: &[u8]) -> Result<Self, ClientError> {
        let bytes = line.strip_suffix(b"\n").unwrap_or(line);
        if bytes.is_empty() || line.len() > MAX_PASSPHRASE_BYTES {
            let help = format!("use a passphrase of 1 to {MAX_PASSPHRASE_BYTES} bytes");
            return Err(invalid("the passphrase is empty or too long", &help));
        }
        Ok(Self(Zeroizing::new(bytes.to_vec())))
    }

    /// Derives the key that encrypts a key file of `user`. The salt is the IDs of the cluster and the user, which are
    /// random and do not change when a certificate is renewed.
    pub(crate) fn derive_key(&self, user: CertificateSubject) -> UnlockKey {
        self.derive_key_with_salt(&[&user.cluster.as_bytes()[..], &user.node.as_bytes()[..]].concat())
    }

    /// Derives an encryption key. `salt` must be unique and have at least 16 bytes.
    pub fn derive_key_with_salt(&self, salt: &[u8]) -> UnlockKey {
        let params =
            Params::new(MEMORY_KIB, PASSES, LANES, Some(KEY_BYTES)).expect("the parameters are valid");
        let memory = vec![Block::default(); params.block_count()];
        let mut key = Zeroizing::new([0; KEY_BYTES]);
        Argon2::new(Algorithm::Argon2id, Version::V0x13, params)
            .hash_password_into_with_memory(&self.0, salt, &mut key[..], memory)
            .expect("the passphrase and the salt have valid lengths");
        UnlockKey::from_bytes(PARAMETERS_VERSION, &key[..]).expect("the key has the right length")
    }
}

/// Returns the error for a passphrase that cannot be used.
pub fn invalid(reason: &str, help: &str) -> ClientError {
    ClientError::new(Code::Passphrase, "passphrase", reason, help)
}

/// Returns the error for a passphrase that nobody can be asked for.
pub fn missing() -> ClientError {
    let help = format!(
        "set {PASSPHRASE_FILE_VARIABLE} or {PASSPHRASE_VARIABLE}; 'context passphrase' reads the new passphrase from \
         --new-passphrase-file"
    );
    invalid(
        "a passphrase is required, and there is no terminal to prompt for it",
        &help,
    )
}
