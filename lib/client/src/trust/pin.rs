//! The trust metadata that this machine has verified for one cluster. A manager cannot replace it with another root or
//! with older versions.

use std::collections::BTreeMap;
use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use bulkhead_identity::enrollment::join_token::{JoinToken, JoinTrustPin};
use bulkhead_proto::{ClusterId, limits};
use bulkhead_trust::{
    ExpiryCheck, MetadataFiles, RollbackCheck, RootDocument, TrustError, TrustedRepository, role,
};
use bytes::Bytes;

use super::credential_pin_of;
use super::review::version_of;
use crate::context::{replace, unwritable};
use crate::credential::ClientCredential;
use crate::error::{ClientError, Code, ResultExt as _};
use crate::input;

const EXTENSION: &str = ".json";
/// The file with the pin of a login token. It is deleted once the machine has verified that root.
const EXPECTED_FILE: &str = "expected";

/// The TUF metadata that this machine has verified: the latest file of each role, and each earlier root as
/// `VERSION.root`.
#[derive(Debug)]
pub struct PinnedTrustMetadata {
    /// The directory that stores the files, or `None` if they are kept only in memory.
    directory: Option<PathBuf>,
    pub(super) cluster: ClusterId,
    pub(super) files: BTreeMap<String, Bytes>,
    /// What the issuer of this machine's login token has verified, until the machine has verified it too.
    pub(super) expected: Option<JoinTrustPin>,
}

impl PinnedTrustMetadata {
    /// Reads the TUF metadata that this machine has verified for a cluster. It is empty if the machine has
    /// never verified any. All contexts of the cluster share it.
    pub fn load(config: &Path, cluster_id: &str) -> Result<Self, ClientError> {
        let help = "check that the cluster is initialized";
        let cluster = cluster_id
            .parse::<ClusterId>()
            .or_error(Code::Invalid, "cluster ID", help)?;
        let directory = config.join("trust").join(cluster_id);
        let (mut files, mut expected) = (BTreeMap::new(), None);
        let entries = match std::fs::read_dir(&directory) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => None,
            entries => Some(entries.or_unreadable(&directory)?),
        };
        for entry in entries.into_iter().flatten() {
            let entry = entry.or_unreadable(&directory)?;
            if let Some(name) = entry.file_name().to_string_lossy().strip_suffix(EXTENSION) {
                let content = input::read_required(&entry.path(), limits::MAX_TRUST_METADATA_BYTES)?;
                files.insert(name.to_owned(), content.into());
            } else if entry.file_name() == EXPECTED_FILE {
                let content = input::read_required(&entry.path(), limits::MAX_JOIN_TOKEN_BYTES)?;
                let corrupt = || {
                    let help = "delete the file, and log in with a new token";
                    ClientError::new(
                        Code::Unreadable,
                        entry.path().display().to_string(),
                        "the file is corrupt",
                        help,
                    )
                };
                expected = Some(JoinTrustPin::decode(&content).ok_or_else(corrupt)?);
            }
        }
        Ok(Self {
            directory: Some(directory),
            cluster,
            files,
            expected,
        })
    }

    /// Requires the metadata to descend from the root that a login token pins, if it pins one.
    pub fn expect_pin_of(&mut self, token: &JoinToken) -> Result<(), ClientError> {
        token.trust_pin().map_or(Ok(()), |pin| self.set_expected(pin))
    }

    /// Takes the root of `other`, and what `other` expects, unless this pin has a root.
    pub fn inherit(&mut self, other: &Self) -> Result<(), ClientError> {
        if self.root().is_some() {
            return Ok(());
        }
        match (other.expected, other.root()) {
            (Some(pin), _) => self.set_expected(pin),
            (None, Some(root)) => self.store(role::ROOT, root),
            (None, None) => Ok(()),
        }
    }

    fn set_expected(&mut self, pin: JoinTrustPin) -> Result<(), ClientError> {
        self.write(EXPECTED_FILE, &pin.encode())?;
        self.expected = Some(pin);
        Ok(())
    }

    /// Fails unless the root in `files` descends from the expected one, and the policy is no older than expected.
    pub(super) fn check_expected(&self, files: &MetadataFiles) -> Result<(), ClientError> {
        let Some(expected) = self.expected else {
            return Ok(());
        };
        let other_root = || {
            let reason = "the managers' trust root does not descend from the one that your login token or credential pins";
            let help = "after a restore from a backup, a key holder must run 'bulkhead trust renew'; after a 'trust reset', \
                delete ~/.config/bulkhead/trust/CLUSTER_ID or replace BULKHEAD_CREDENTIAL; otherwise a manager may be compromised";
            ClientError::new(Code::UnverifiedMetadata, "trust metadata", reason, help)
        };
        let is_expected = |file: &&Bytes| RootDocument::digest_of(file) == Ok(expected.root_digest);
        let root = files.0.values().find(is_expected).ok_or_else(other_root)?;
        // A manager can put the expected root among the older roots of its own, so the later ones are verified again.
        let repository = follow_roots(root, files)?.ok_or_else(other_root)?;
        if repository.policy_version() < expected.policy_version {
            return Err(TrustError::Rollback {
                role: role::TARGETS.to_owned(),
                trusted: expected.policy_version,
                offered: repository.policy_version(),
            }
            .into());
        }
        Ok(())
    }

    /// Deletes the expectation. Call this after the files that meet it are stored.
    pub(super) fn forget_expected(&mut self) -> Result<(), ClientError> {
        let (Some(_), Some(directory)) = (self.expected.take(), &self.directory) else {
            return Ok(());
        };
        match std::fs::remove_file(directory.join(EXPECTED_FILE)) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(unwritable(directory, error)),
            Ok(()) | Err(_) => Ok(()),
        }
    }

    /// Returns what an exported credential must carry if the managers' metadata is unavailable: the expected root or else
    /// the pinned one, and the newest policy that is expected or pinned.
    pub fn for_credential(&self) -> Result<Option<JoinTrustPin>, ClientError> {
        let stored = credential_pin_of(&MetadataFiles(self.roles()))?;
        let stored_version = stored.map_or(0, |pin| pin.policy_version);
        Ok(self.expected.or(stored).map(|pin| JoinTrustPin {
            policy_version: pin.policy_version.max(stored_version),
            ..pin
        }))
    }

    /// Like [`Self::of_credential`], but a credential from `BULKHEAD_CREDENTIAL` also gets what this machine has pinned.
    /// A manager could otherwise hide a change that was signed here from the credential that is exported afterward.
    pub fn for_export(config: &Path, credential: &ClientCredential) -> Result<Self, ClientError> {
        let own = Self::of_credential(config, credential)?;
        if credential.context_name().is_some() {
            return Ok(own);
        }
        Self::load(config, &own.cluster.to_string())?.merged_with(&own)
    }

    /// Returns a read-only copy that also expects the root and the policy of `other`.
    fn merged_with(self, other: &Self) -> Result<Self, ClientError> {
        let own_version = self.expected.map_or(0, |pin| pin.policy_version);
        let required = other.for_credential()?.map(|pin| JoinTrustPin {
            policy_version: pin.policy_version.max(own_version),
            ..pin
        });
        Ok(Self {
            expected: required.or(self.expected),
            ..self.read_only()
        })
    }

    /// Returns the pinned TUF metadata for a credential's cluster. For a credential from
    /// `BULKHEAD_CREDENTIAL`, that is only the pin in the credential, or its root if release 0.1 has exported it.
    pub fn of_credential(config: &Path, credential: &ClientCredential) -> Result<Self, ClientError> {
        if credential.context_name().is_some() {
            return Self::load(config, &credential.cluster_id().to_string());
        }
        let expected = credential
            .trust_root()
            .and_then(|bytes| JoinTrustPin::decode(bytes));
        let root = credential
            .trust_root()
            .filter(|_| expected.is_none())
            .map(|root| (role::ROOT.to_owned(), root.clone()));
        Ok(Self {
            directory: None,
            cluster: credential.cluster_id(),
            files: root.into_iter().collect(),
            expected,
        })
    }

    /// Returns a copy of the pinned metadata that keeps updates in memory and never writes to disk.
    pub fn read_only(self) -> Self {
        Self {
            directory: None,
            ..self
        }
    }

    /// Deletes the pinned TUF metadata, so that the next command accepts any TUF root.
    pub fn delete(self) -> Result<(), ClientError> {
        match self.directory.filter(|directory| directory.exists()) {
            Some(directory) => {
                std::fs::remove_dir_all(&directory).map_err(|error| unwritable(&directory, error))
            }
            None => Ok(()),
        }
    }

    /// Returns whether this machine has neither a root nor the pin of a login token, and so accepts any root.
    pub fn is_empty(&self) -> bool {
        self.root().is_none() && self.expected.is_none()
    }

    /// Returns the pinned root file.
    pub fn root(&self) -> Option<&Bytes> {
        self.files.get(role::ROOT)
    }

    /// Returns the latest file of each role, by the role's name.
    pub fn roles(&self) -> BTreeMap<String, Bytes> {
        let mut files = self.files.clone();
        files.retain(|name, _| role::is_valid_name(name));
        files
    }

    /// Stores a verified file, unless it is already stored. `name` must be a valid role name or `VERSION.root`.
    pub fn store(&mut self, name: &str, content: &Bytes) -> Result<(), ClientError> {
        if self.files.get(name) == Some(content) {
            return Ok(());
        }
        self.write(&format!("{name}{EXTENSION}"), content)?;
        self.files.insert(name.to_owned(), content.clone());
        Ok(())
    }

    fn write(&self, file_name: &str, content: &[u8]) -> Result<(), ClientError> {
        let Some(directory) = &self.directory else {
            return Ok(());
        };
        let created = DirBuilder::new().mode(0o700).recursive(true).create(directory);
        created.map_err(|error| unwritable(directory, error))?;
        replace(directory, file_name, content)
    }
}

/// Fails unless the numbered roots in `files` lead to its current root, each signed with the keys of the one before. A
/// machine has not verified the roots that are older than the first one that it has pinned.
pub fn check_root_chain(files: &MetadataFiles) -> Result<(), ClientError> {
    let current = files.0.get(role::ROOT).map_or(0, |root| version_of(root));
    let numbered = |version: u64| Some((version, files.0.get(&MetadataFiles::root_name(version))?));
    let Some((version, oldest)) = (1..=current).find_map(numbered) else {
        return Ok(());
    };
    if version_of(oldest) == version && follow_roots(oldest, files)?.is_some() {
        return Ok(());
    }
    Err(ClientError::new(
        Code::UnverifiedMetadata,
        "trust metadata",
        "the earlier roots that the managers have sent do not lead to the pinned root",
        "run the command again; if this error remains, that manager may be compromised",
    ))
}

/// Verifies `files` from `root` on. Returns `None` if that ends at another root than the current one in `files`.
fn follow_roots(root: &Bytes, files: &MetadataFiles) -> Result<Option<TrustedRepository>, TrustError> {
    let mut repository = TrustedRepository::from_root(root.clone(), RollbackCheck::EveryRole)?;
    repository.refresh(files, ExpiryCheck::Skip)?;
    let digest_in = |files: &BTreeMap<String, Bytes>| RootDocument::digest_of(files.get(role::ROOT)?).ok();
    let is_current = digest_in(repository.accepted_files()) == digest_in(&files.0);
    Ok(is_current.then_some(repository))
}

#[cfg(test)]
mod tests {
    use bulkhead_trust::testing::{NOW, TestRepository, signer};
    use bulkhead_trust::{Ed25519Signer, RoleSigners, Signer as _, create_repository};

    use super::*;

    #[test]
    fn machine_accepts_only_the_root_and_the_policy_that_its_login_token_pins() {
        let config = tempfile::tempdir().expect("a directory");
        let cluster = ClusterId::from_bytes([1; 16]).to_string();
        let load = || PinnedTrustMetadata::load(config.path(), &cluster).expect("readable");
        let [real, forged] = [1, 2].map(|seed| {
            let mut files =
                create_repository(&Ed25519Signer::from_seed(&[seed; 32]), 7).expect("a repository");
            let root = files.0["1.root"].clone();
            files.0.insert(role::ROOT.to_owned(), root);
            files
        });
        let mut with_real_ancestor = real.clone();
        with_real_ancestor
            .0
            .insert(role::ROOT.to_owned(), forged.0[role::ROOT].clone());
        let root_digest = RootDocument::digest_of(&real.0[role::ROOT]).expect("a root");
        for (files, policy_version, is_accepted) in [
            (&forged, 7, false),
            (&with_real_ancestor, 7, false),
            (&real, 8, false),
            (&real, 7, true),
        ] {
            let pin = JoinTrustPin {
                root_digest,
                policy_version,
            };
            load().set_expected(pin).expect("writable");
            assert_eq!(load().check_expected(files).is_ok(), is_accepted);
            assert_eq!(load().for_credential(), Ok(Some(pin)));
        }
        let mut stored = load();
        stored.forget_expected().expect("writable");
        assert_eq!(load().expected, None);
    }

    #[test]
    fn exported_credential_rejects_a_policy_that_is_older_than_what_its_exporter_has_seen() {
        let mut repository = TestRepository::new();
        let holders = RoleSigners::any_of([signer(1).public_key().clone()]);
        let taken_over = repository.change(&[0, 1], |editor| {
            editor.set_top_level_signers(role::ROOT, &holders)
        });
        taken_over.expect("published");
        let old = repository.client().as_source();
        let renewed = repository.change(&[0], |editor| editor.renew(role::TARGETS));
        renewed.expect("published");
        let new = repository.client().as_source();
        let pin_with = |files: &MetadataFiles, expected| PinnedTrustMetadata {
            directory: None,
            cluster: ClusterId::from_bytes([1; 16]),
            files: files.0.clone(),
            expected,
        };

        let nothing = MetadataFiles::default();
        let [old_pin, new_pin] = [&old, &new].map(|files| credential_pin_of(files).expect("valid metadata"));
        for (machine, credential) in [
            (pin_with(&new, None), None),
            (pin_with(&new, None), old_pin),
            (pin_with(&old, None), new_pin),
            (pin_with(&nothing, new_pin), old_pin),
            (pin_with(&nothing, None), new_pin),
        ] {
            let merged = machine.merged_with(&pin_with(&nothing, credential));
            let exported = merged.and_then(|merged| merged.for_credential());
            let job = pin_with(&nothing, exported.expect("valid metadata"));
            assert!(job.check_expected(&old).is_err());
            assert_eq!(job.check_expected(&new), Ok(()));
        }
    }

    #[test]
    fn earlier_roots_must_lead_to_the_pinned_root() {
        let mut repository = TestRepository::new();
        for _ in 0..2 {
            let renewed = repository.change(&[0], |editor| editor.renew(role::ROOT));
            renewed.expect("published");
        }
        let mut real = repository.files;
        let current = real.0["3.root"].clone();
        real.0.insert(role::ROOT.to_owned(), current.clone());
        assert!(check_root_chain(&real).is_ok());

        let forged = create_repository(&signer(1), NOW).expect("a repository").0["1.root"].clone();
        for (name, content, is_accepted) in [
            ("1.root", None, true),
            ("2.root", None, false),
            ("1.root", Some(forged), false),
            ("1.root", Some(current), false),
        ] {
            let mut files = real.clone();
            files.0.remove(name);
            files.0.extend(content.map(|content| (name.to_owned(), content)));
            assert_eq!(check_root_chain(&files).is_ok(), is_accepted, "{name}");
        }
    }
}
