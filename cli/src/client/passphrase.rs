//! Passphrases for the key file of a context and for signing keys.
//!
//! Argon2id derives a key from the passphrase, and that key encrypts the private key in the same way as a manager's
//! unlock key does.

use std::path::{Path, PathBuf};

use argon2::{Algorithm, Argon2, Block, Params, Version};
use bulkhead_identity::{CertificateSubject, UnlockKey};
use zeroize::Zeroizing;

use crate::args::environment::{PASSPHRASE_FILE_VARIABLE, PASSPHRASE_VARIABLE};
use crate::args::input;
use crate::error::{CHECK_PATH_HINT, CliError, Code};

const MAX_PASSPHRASE_BYTES: usize = 1_024;
/// The version of the Argon2 parameters below, which each key file records. Increment it whenever the
/// parameters change.
const PARAMETERS_VERSION: u32 = 1;
// The parameters are the second recommendation of RFC 9106, section 4.
const MEMORY_KIB: u32 = 64 << 10;
const PASSES: u32 = 3;
const LANES: u32 = 4;
const KEY_BYTES: usize = 32;

/// A non-empty passphrase.
pub(crate) struct Passphrase(Zeroizing<Vec<u8>>);

impl Passphrase {
    /// Returns the passphrase of an existing key file, from the environment or else from a prompt. The prompt
    /// shows the name `key`.
    pub(crate) fn existing(key: &str, may_prompt: bool) -> Result<Self, CliError> {
        match Self::from_environment()? {
            Some(passphrase) => Ok(passphrase),
            None if may_prompt => Self::prompt(&format!("Passphrase of {key}: ")),
            None => Err(missing()),
        }
    }

    /// Prompts twice for a new passphrase.
    pub(crate) fn prompt_for_new() -> Result<Self, CliError> {
        let first = Self::prompt("New passphrase: ")?;
        if first.0 != Self::prompt("Repeat the new passphrase: ")?.0 {
            return Err(invalid("the two passphrases differ", "try again"));
        }
        Ok(first)
    }

    /// Returns the passphrase that the environment variables specify, if any.
    pub(crate) fn from_environment() -> Result<Option<Self>, CliError> {
        if let Some(path) = std::env::var_os(PASSPHRASE_FILE_VARIABLE) {
            return Self::from_file(&PathBuf::from(path)).map(Some);
        }
        let value = std::env::var_os(PASSPHRASE_VARIABLE);
        value.map(|value| Self::new(value.as_encoded_bytes())).transpose()
    }

    /// Reads a passphrase from a file, or from stdin if `path` is `-`.
    pub(crate) fn from_file(path: &Path) -> Result<Self, CliError> {
        Self::new(&input::read(path, MAX_PASSPHRASE_BYTES, CHECK_PATH_HINT)?.bytes)
    }

    /// Creates a passphrase from a line of input, without its line break.
    pub(crate) fn new(line: &[u8]) -> Result<Self, CliError> {
        let bytes = line.strip_suffix(b"\n").unwrap_or(line);
        if bytes.is_empty() || line.len() > MAX_PASSPHRASE_BYTES {
            let help = format!("use a passphrase of 1 to {MAX_PASSPHRASE_BYTES} bytes");
            return Err(invalid("the passphrase is empty or too long", &help));
        }
        Ok(Self(Zeroizing::new(bytes.to_vec())))
    }

    fn prompt(question: &str) -> Result<Self, CliError> {
        Self::new(&input::prompt_without_echo(question, MAX_PASSPHRASE_BYTES).map_err(|_| missing())?)
    }

    /// Derives the key that encrypts a key file of `user`. The salt is the IDs of the cluster and the user, which are
    /// random and do not change when a certificate is renewed.
    pub(super) fn derive_key(&self, user: CertificateSubject) -> UnlockKey {
        self.derive_key_with_salt(&[&user.cluster.as_bytes()[..], &user.node.as_bytes()[..]].concat())
    }

    /// Derives an encryption key. `salt` must be unique and have at least 16 bytes.
    pub(crate) fn derive_key_with_salt(&self, salt: &[u8]) -> UnlockKey {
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
pub(crate) fn invalid(reason: &str, help: &str) -> CliError {
    CliError::new(Code::Passphrase, "passphrase", reason, help)
}

fn missing() -> CliError {
    let help = format!(
        "set {PASSPHRASE_FILE_VARIABLE} or {PASSPHRASE_VARIABLE}; 'context passphrase' reads the new passphrase from \
         --new-passphrase-file"
    );
    invalid(
        "a passphrase is required, and there is no terminal to prompt for it",
        &help,
    )
}
