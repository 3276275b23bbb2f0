//! The signing keys that this machine can use: passphrase-encrypted files, the keys of `ssh-agent`, and a pipeline's key
//! in `BULKHEAD_SIGNING_KEY`. A key is matched to a role by its public key, so no key needs to be configured.

use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use bulkhead_platform::environment::{SystemEntropy, random};
use bulkhead_proto::ids::base32_lower;
use bulkhead_trust::{Ed25519Signer, MetadataChange, MetadataFiles, PublicKey, SignatureRequirement, Signer};
use data_encoding::BASE64;
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use super::agent::{self, SshAgentKey};
use super::pin::PinnedTrustMetadata;
use crate::context::{replace, unwritable};
use crate::environment::{SIGNING_KEY_PREFIX, SIGNING_KEY_VARIABLE};
use crate::error::{ClientError, Code, ResultExt as _};
use crate::input;
use crate::passphrase::{self, Passphrase};
use crate::{ClientConfig, Frontend};

const MAX_KEY_FILE_BYTES: usize = 16 << 10;
const EXTENSION: &str = "key";
/// The associated data of an encrypted signing key.
const PURPOSE: &[u8] = b"bulkhead signing key 1";

type Seed = Zeroizing<[u8; 32]>;

/// The content of a key file.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct EncryptedSigningKey {
    public_key: PublicKey,
    /// The Ed25519 seed, encrypted under the passphrase, in base32.
    encrypted_seed: String,
}

impl EncryptedSigningKey {
    fn encrypt(seed: &Seed, passphrase: &Passphrase) -> Result<Self, ClientError> {
        let public_key = Ed25519Signer::from_seed(seed).public_key().clone();
        let sealed = passphrase.derive_key_with_salt(public_key.id().as_bytes()).seal(
            PURPOSE,
            &seed[..],
            &SystemEntropy,
        );
        Ok(Self {
            encrypted_seed: base32_lower().encode(&sealed.or_error(Code::Internal, "key", "try again")?),
            public_key,
        })
    }

    fn decrypt(&self, passphrase: &Passphrase) -> Option<Ed25519Signer> {
        let sealed = base32_lower().decode(self.encrypted_seed.as_bytes()).ok()?;
        let key = passphrase.derive_key_with_salt(self.public_key.id().as_bytes());
        let seed = key.open(PURPOSE, &sealed).ok()?;
        Some(Ed25519Signer::from_seed(seed[..].try_into().ok()?))
    }
}

enum SigningKey {
    Variable(Ed25519Signer),
    Generated(Ed25519Signer),
    Agent(SshAgentKey),
    File(PathBuf, EncryptedSigningKey),
}

impl SigningKey {
    fn public(&self) -> &PublicKey {
        match self {
            Self::Variable(signer) | Self::Generated(signer) => signer.public_key(),
            Self::Agent(key) => key.public_key(),
            Self::File(_, key) => &key.public_key,
        }
    }
}

/// The reason why a signature covers no entry that a manager has forged.
#[derive(Debug, Clone, Copy)]
pub enum SigningBasis<'a> {
    /// The change is based on this verified metadata, which must descend from a confirmed root of the pin.
    Pinned(&'a PinnedTrustMetadata, &'a MetadataFiles),
    /// The user has confirmed a review of every entry, not only of the differences. This is for `trust init`, which has no
    /// root to pin yet, and for an offline machine, whose request file a machine with a confirmed root has written.
    FullReview,
}

/// The keys that this machine can sign with.
pub struct SigningKeys {
    keys: Vec<SigningKey>,
    directory: PathBuf,
    /// The generated keys that are not stored yet, with their file names.
    unsaved: Vec<(String, Seed)>,
    /// The passphrase that the user entered last. It is tried first, because it usually decrypts the other
    /// keys too.
    passphrase: Option<Passphrase>,
}

impl std::fmt::Debug for SigningKeys {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list()
            .entries(self.keys.iter().map(SigningKey::public))
            .finish()
    }
}

impl SigningKeys {
    /// Finds the signing keys in files, in `ssh-agent` and in the environment, without decrypting any of
    /// them.
    pub fn load(config: &ClientConfig) -> Result<Self, ClientError> {
        let mut keys = Vec::new();
        if let Some(text) = std::env::var_os(SIGNING_KEY_VARIABLE) {
            keys.push(SigningKey::Variable(parse_variable(text.as_encoded_bytes())?));
        }
        // SSH_AUTH_SOCK often names an agent that has exited. The error for a missing key mentions the agent.
        let in_agent =
            std::env::var_os("SSH_AUTH_SOCK").and_then(|socket| agent::list_keys(Path::new(&socket)).ok());
        keys.extend(in_agent.into_iter().flatten().map(SigningKey::Agent));
        let directory = config.directory.join("signing-keys");
        let entries = std::fs::read_dir(&directory).into_iter().flatten().flatten();
        let mut stored = Vec::from_iter(entries.map(|entry| entry.path()));
        stored.retain(|path| path.extension().is_some_and(|extension| extension == EXTENSION));
        stored.sort();
        for path in config.signing_key_files.iter().chain(&stored) {
            let key = serde_json::from_slice(&input::read_required(path, MAX_KEY_FILE_BYTES)?);
            let help = "use a key file that 'bulkhead trust' has created";
            keys.push(SigningKey::File(
                path.clone(),
                key.or_error(Code::Unreadable, path.display(), help)?,
            ));
        }
        Ok(Self {
            keys,
            directory,
            unsaved: Vec::new(),
            passphrase: None,
        })
    }

    /// Returns where the private key of `public` is, or `None` if this machine does not have it.
    pub fn location(&self, public: &PublicKey) -> Option<String> {
        Some(match self.keys.iter().find(|key| key.public() == public)? {
            SigningKey::Variable(_) => SIGNING_KEY_VARIABLE.to_owned(),
            SigningKey::Generated(_) => "this command".to_owned(),
            SigningKey::Agent(_) => "ssh-agent".to_owned(),
            SigningKey::File(path, _) => path.display().to_string(),
        })
    }

    /// Returns how many of `keys` this machine has.
    pub fn count_of(&self, keys: &[PublicKey]) -> usize {
        keys.iter().filter(|key| self.location(key).is_some()).count()
    }

    /// Returns whether `keys` includes the key in `BULKHEAD_SIGNING_KEY`.
    pub(super) fn includes_pipeline_key(&self, keys: &[PublicKey]) -> bool {
        let is_listed =
            |key: &SigningKey| matches!(key, SigningKey::Variable(_)) && keys.contains(key.public());
        self.keys.iter().any(is_listed)
    }

    /// Generates a key, which [`Self::save_generated`] stores. Returns it with the path that it will have.
    pub fn generate(&mut self, purpose: &str) -> Result<(PublicKey, PathBuf), ClientError> {
        let (public, seed) = self.generate_in_memory()?;
        let name = format!("{purpose}-{public}.{EXTENSION}");
        let path = self.directory.join(&name);
        self.unsaved.push((name, seed));
        Ok((public, path))
    }

    /// Generates a key that is never stored. Returns it with the value for `BULKHEAD_SIGNING_KEY`.
    pub fn generate_for_pipeline(&mut self) -> Result<(PublicKey, Zeroizing<String>), ClientError> {
        let (public, seed) = self.generate_in_memory()?;
        Ok((
            public,
            Zeroizing::new(SIGNING_KEY_PREFIX.to_owned() + &base32_lower().encode(&seed[..])),
        ))
    }

    fn generate_in_memory(&mut self) -> Result<(PublicKey, Seed), ClientError> {
        let seed =
            Zeroizing::new(random::<32>(&SystemEntropy).or_error(Code::Internal, "key", "try again")?);
        let signer = Ed25519Signer::from_seed(&seed);
        let public = signer.public_key().clone();
        self.keys.push(SigningKey::Generated(signer));
        Ok((public, seed))
    }

    /// Encrypts the generated keys and writes them to disk. Call this before publishing metadata that lists
    /// the keys, so that they cannot be lost.
    pub fn save_generated(&mut self, frontend: &dyn Frontend) -> Result<(), ClientError> {
        for (name, seed) in std::mem::take(&mut self.unsaved) {
            let passphrase = match self.passphrase.take() {
                Some(passphrase) => passphrase,
                None => Passphrase::for_new_key(frontend)?,
            };
            let file = serde_json::to_vec(&EncryptedSigningKey::encrypt(&seed, &passphrase)?);
            self.passphrase = Some(passphrase);
            let created = DirBuilder::new()
                .mode(0o700)
                .recursive(true)
                .create(&self.directory);
            created.map_err(|error| unwritable(&self.directory, error))?;
            replace(&self.directory, &name, &file.expect("a key can be serialized"))?;
            let synced = std::fs::File::open(&self.directory).and_then(|directory| directory.sync_all());
            synced.map_err(|error| unwritable(&self.directory, error))?;
        }
        Ok(())
    }

    /// Returns the keys that [`Self::sign`] would use. For each TUF role, that is only as many keys as it
    /// needs to reach its signature threshold.
    pub fn select(&self, requirements: &[SignatureRequirement]) -> Vec<PublicKey> {
        let mut selected: Vec<PublicKey> = Vec::new();
        for requirement in requirements {
            let keys = &requirement.signers.keys;
            for key in self
                .keys
                .iter()
                .map(SigningKey::public)
                .filter(|key| keys.contains(key))
            {
                let has_signed =
                    |key: &PublicKey| requirement.signed_by.contains(key) || selected.contains(key);
                let signatures = keys.iter().filter(|key| has_signed(key)).count();
                if signatures < requirement.signers.threshold && !has_signed(key) {
                    selected.push(key.clone());
                }
            }
        }
        selected
    }

    /// Adds the signatures that `change` needs and that this machine can make. No other function uses a private key.
    pub fn sign(
        &mut self,
        basis: SigningBasis<'_>,
        change: &mut MetadataChange,
        requirements: &[SignatureRequirement],
        frontend: &dyn Frontend,
    ) -> Result<(), ClientError> {
        match basis {
            SigningBasis::Pinned(pin, verified) => pin.check_signable(verified, change)?,
            SigningBasis::FullReview => {}
        }
        for public in self.select(requirements) {
            match self.keys.iter().find(|key| *key.public() == public) {
                Some(SigningKey::Variable(signer) | SigningKey::Generated(signer)) => {
                    change.sign(requirements, signer)?
                }
                Some(SigningKey::Agent(key)) => change.sign(requirements, key)?,
                Some(SigningKey::File(path, key)) => {
                    change.sign(requirements, &unlock(path, key, &mut self.passphrase, frontend)?)?
                }
                None => 0,
            };
        }
        Ok(())
    }
}

/// Decrypts a key file with the passphrase in `last`. If that fails, asks for a passphrase and stores it
/// in `last`.
fn unlock(
    path: &Path,
    key: &EncryptedSigningKey,
    last: &mut Option<Passphrase>,
    frontend: &dyn Frontend,
) -> Result<Ed25519Signer, ClientError> {
    if let Some(signer) = last.as_ref().and_then(|passphrase| key.decrypt(passphrase)) {
        return Ok(signer);
    }
    let name = path.display().to_string();
    let passphrase = last.insert(Passphrase::existing(&name, frontend)?);
    let wrong = || passphrase::invalid(&format!("the passphrase does not decrypt {name}"), "try again");
    key.decrypt(passphrase).ok_or_else(wrong)
}

fn parse_variable(text: &[u8]) -> Result<Ed25519Signer, ClientError> {
    let encoded = text.trim_ascii().strip_prefix(SIGNING_KEY_PREFIX.as_bytes());
    let seed = encoded.and_then(|encoded| <[u8; 32]>::try_from(base32_lower().decode(encoded).ok()?).ok());
    seed.map(|seed| Ed25519Signer::from_seed(&seed)).ok_or_else(|| {
        let help = "set it to the output of 'bulkhead trust signer add --stack STACK --generate'";
        ClientError::new(
            Code::NoSigningKey,
            SIGNING_KEY_VARIABLE,
            "the value is not a signing key",
            help,
        )
    })
}

/// Reads a public key: an OpenSSH `.pub` file, a PEM block, or a TUF key object as `trust keygen` prints it.
pub fn read_public_key(path: &Path) -> Result<PublicKey, ClientError> {
    let file = input::read_required(path, MAX_KEY_FILE_BYTES)?;
    let text = String::from_utf8_lossy(&file);
    let from_ssh =
        || agent::parse_public_key(&BASE64.decode(text.split_whitespace().nth(1)?.as_bytes()).ok()?);
    let key = serde_json::from_str(&text)
        .ok()
        .or_else(|| PublicKey::from_pem(&text).ok())
        .or_else(from_ssh);
    key.ok_or_else(|| {
        let help = "use an OpenSSH or PEM public key, or the output of 'bulkhead trust keygen'";
        ClientError::new(
            Code::BadField,
            path.display().to_string(),
            "it is not an Ed25519 or P-256 public key",
            help,
        )
    })
}

#[cfg(test)]
mod tests {
    use bulkhead_trust::RoleSigners;

    use super::*;

    fn signer(number: u8) -> Ed25519Signer {
        Ed25519Signer::from_seed(&[number; 32])
    }

    #[test]
    fn signing_key_file_is_decrypted_only_with_its_passphrase() {
        let passphrase = |text: &str| Passphrase::new(text.as_bytes()).expect("a passphrase");
        let key =
            EncryptedSigningKey::encrypt(&Zeroizing::new([1; 32]), &passphrase("right")).expect("a key file");
        assert!(key.decrypt(&passphrase("wrong")).is_none());
        let decrypted = key
            .decrypt(&passphrase("right"))
            .expect("the passphrase is right");
        assert_eq!(decrypted.public_key(), signer(1).public_key());
    }

    #[test]
    fn cli_signs_with_no_more_keys_than_the_threshold_requires() {
        let public = |numbers: &[u8]| {
            Vec::from_iter(numbers.iter().map(|&number| signer(number).public_key().clone()))
        };
        let keys = SigningKeys {
            keys: [1, 1, 2, 9]
                .map(|number| SigningKey::Generated(signer(number)))
                .into(),
            directory: PathBuf::new(),
            unsaved: Vec::new(),
            passphrase: None,
        };
        for (threshold, signed_by, expected) in [
            (1, &[][..], &[1][..]),
            (3, &[], &[1, 2]),
            (2, &[1], &[2]),
            (1, &[3], &[]),
        ] {
            let requirement = SignatureRequirement {
                role: "cluster".into(),
                signers: RoleSigners {
                    keys: public(&[1, 2, 3]),
                    threshold,
                },
                signed_by: public(signed_by),
            };
            assert_eq!(
                keys.select(&[requirement]),
                public(expected),
                "{threshold} {signed_by:?}"
            );
        }
    }
}
