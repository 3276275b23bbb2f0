//! The trust metadata that this machine has verified for one cluster. A manager cannot replace it with another root or
//! with older versions.
//!
//! What a machine knows only grows: a new pin is added to the earlier ones, and the managers' metadata must meet them all.
//! [`PinnedTrustMetadata::strongest`] reduces them to the one pin that a credential or a token can carry.

use std::collections::BTreeMap;
use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use bulkhead_identity::enrollment::join_token::{JoinToken, JoinTrustPin};
use bulkhead_proto::{ClusterId, Digest, limits};
use bulkhead_trust::{MetadataFiles, RollbackCheck, RootDocument, TrustError, TrustedRepository, role};
use bytes::Bytes;

use super::review::version_of;
use super::{credential_pin_of, is_key_holders_root, trust_pin_of};
use crate::context::{replace, unwritable};
use crate::credential::ClientCredential;
use crate::error::{ClientError, Code, ResultExt as _};
use crate::input;

const EXTENSION: &str = ".json";
/// The file with the expected pins. It is deleted once the machine has stored metadata that meets them.
const EXPECTED_FILE: &str = "expected";
/// The file with the pin that `trust init` has signed. It is deleted once the machine has stored that root or a successor.
const INIT_FILE: &str = "init";
/// The length of an encoded [`JoinTrustPin`].
const PIN_BYTES: usize = 40;

/// The TUF metadata that this machine has verified: the latest file of each role, and each earlier root as
/// `VERSION.root`.
#[derive(Debug, Clone)]
pub struct PinnedTrustMetadata {
    /// The directory that stores the files, or `None` if they are kept only in memory.
    directory: Option<PathBuf>,
    pub(super) cluster: ClusterId,
    pub(super) files: BTreeMap<String, Bytes>,
    /// The pins that this machine has received, one for each root, until it has verified metadata that meets them.
    expected: Vec<JoinTrustPin>,
    /// What this machine has signed in `trust init`, until it has seen that published. The command may have failed, so the
    /// managers' own root stays valid and this pin is not handed on. Any other root of key holders is rejected.
    signed_at_init: Option<JoinTrustPin>,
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
        let (mut files, mut expected, mut signed_at_init) = (BTreeMap::new(), Vec::new(), None);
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
                expected = read_pins(&entry.path())?;
            } else if entry.file_name() == INIT_FILE {
                signed_at_init = read_pins(&entry.path())?.pop();
            }
        }
        Ok(Self {
            directory: Some(directory),
            cluster,
            files,
            expected,
            signed_at_init,
        })
    }

    /// Requires the metadata to descend from the root that a login token pins, if it pins one.
    pub fn expect_pin_of(&mut self, token: &JoinToken) -> Result<(), ClientError> {
        token.trust_pin().map_or(Ok(()), |pin| self.add_expected(pin))
    }

    /// Also requires everything that `other` has pinned or expects. Takes its root file, unless this pin has one.
    pub fn inherit(&mut self, other: &Self) -> Result<(), ClientError> {
        if let (None, Some(root)) = (self.root(), other.root()) {
            self.store(role::ROOT, root)?;
        }
        other
            .known_pins()?
            .into_iter()
            .try_for_each(|pin| self.add_expected(pin))
    }

    /// Returns every pin that the cluster's metadata must meet. That of the stored files comes first.
    fn known_pins(&self) -> Result<Vec<JoinTrustPin>, ClientError> {
        let stored = credential_pin_of(&MetadataFiles(self.roles()))?;
        Ok(stored.into_iter().chain(self.expected.iter().copied()).collect())
    }

    /// Returns the strongest pin that this machine has: the newest root and the newest policy that it has stored, expects,
    /// or has just verified as `offered`. No value of `offered` lowers the result.
    ///
    /// # Errors
    /// Fails if this machine knows two roots, and cannot show that the result descends from both.
    pub fn strongest(&self, offered: Option<&MetadataFiles>) -> Result<Option<JoinTrustPin>, ClientError> {
        let stored = MetadataFiles(self.files.clone());
        let (files, known) = (offered.unwrap_or(&stored), self.known_pins()?);
        let Some(mut strongest) = credential_pin_of(files)?.or(known.first().copied()) else {
            return Ok(None);
        };
        for pin in known {
            if pin.root_digest != strongest.root_digest && !self.descends_from(files, pin.root_digest) {
                return Err(ClientError::new(
                    Code::UnverifiedMetadata,
                    "trust metadata",
                    "this machine knows two trust roots, and the managers have not shown which one is newer",
                    "run 'bulkhead trust status' in a context that may read the trust metadata, and try again; if this \
                     error remains, a manager may be compromised",
                ));
            }
            strongest.policy_version = strongest.policy_version.max(pin.policy_version);
        }
        Ok(Some(strongest))
    }

    /// Like [`Self::strongest`], but returns `None` while the token's holder may run release 0.1. See [`trust_pin_of`].
    pub(super) fn for_token(
        &self,
        offered: Option<&MetadataFiles>,
    ) -> Result<Option<JoinTrustPin>, ClientError> {
        let stored = MetadataFiles(self.roles());
        let is_readable = !self.expected.is_empty()
            || trust_pin_of(&stored)?.is_some()
            || trust_pin_of(offered.unwrap_or(&stored))?.is_some();
        if is_readable {
            self.strongest(offered)
        } else {
            Ok(None)
        }
    }

    fn add_expected(&mut self, pin: JoinTrustPin) -> Result<(), ClientError> {
        let implies_pin = |known: &JoinTrustPin| {
            known.root_digest == pin.root_digest && known.policy_version >= pin.policy_version
        };
        if self.known_pins()?.iter().any(implies_pin) {
            return Ok(());
        }
        self.expected
            .retain(|earlier| earlier.root_digest != pin.root_digest);
        self.expected.push(pin);
        let encoded = Vec::from_iter(self.expected.iter().flat_map(|pin| pin.encode()));
        self.write(EXPECTED_FILE, &encoded)
    }

    /// Records the `signed` files of `trust init`, in place of those of an earlier attempt. Call this before they are sent.
    pub(super) fn expect_init(&mut self, signed: &MetadataFiles) -> Result<(), ClientError> {
        let Some(pin) = credential_pin_of(signed)? else {
            return Ok(());
        };
        self.signed_at_init = Some(pin);
        self.write(INIT_FILE, &pin.encode())
    }

    /// Returns whether [`Self::check_expected`] has anything to check.
    pub(super) fn has_expectations(&self) -> bool {
        !self.expected.is_empty() || self.signed_at_init.is_some()
    }

    /// Fails unless the root in the verified `files` descends from each expected one, and the policy is no older than expected.
    pub(super) fn check_expected(&self, files: &MetadataFiles) -> Result<(), ClientError> {
        if let Some(signed) = self.signed_at_init
            && files
                .0
                .get(role::ROOT)
                .is_some_and(|root| is_key_holders_root(root))
            && !self.descends_from(files, signed.root_digest)
        {
            let reason =
                "the managers' trust root is not the one that 'trust init' has signed on this machine";
            let help = "if another administrator confirms having run 'trust init', delete \
                ~/.config/bulkhead/trust/CLUSTER_ID/init and log in with a token from them; otherwise a manager is compromised";
            return Err(ClientError::new(
                Code::UnverifiedMetadata,
                "trust metadata",
                reason,
                help,
            ));
        }
        for expected in &self.expected {
            if !self.descends_from(files, expected.root_digest) {
                let reason = "the managers' trust root does not descend from the one that your login token or credential pins";
                let help = "after a restore from a backup, a key holder must run 'bulkhead trust renew'; after a 'trust reset', \
                    delete ~/.config/bulkhead/trust/CLUSTER_ID or replace BULKHEAD_CREDENTIAL; otherwise a manager may be compromised";
                return Err(ClientError::new(
                    Code::UnverifiedMetadata,
                    "trust metadata",
                    reason,
                    help,
                ));
            }
            let offered = files.0.get(role::TARGETS).map_or(0, |file| version_of(file));
            if offered < expected.policy_version {
                return Err(TrustError::Rollback {
                    role: role::TARGETS.to_owned(),
                    trusted: expected.policy_version,
                    offered,
                }
                .into());
            }
        }
        Ok(())
    }

    /// Returns whether the current root in `files` is the root with the digest `ancestor`, or a successor of it.
    fn descends_from(&self, files: &MetadataFiles, ancestor: Digest) -> bool {
        // A manager can put the ancestor among the older roots of its own, so the later ones are verified again.
        let mut candidates = self.files.values().chain(files.0.values());
        candidates
            .any(|file| RootDocument::digest_of(file) == Ok(ancestor) && leads_to_current_root(file, files))
    }

    /// Deletes the expectations. Call this after the files that meet them are stored.
    pub(super) fn forget_expected(&mut self) -> Result<(), ClientError> {
        if !std::mem::take(&mut self.expected).is_empty() {
            self.remove(EXPECTED_FILE)?;
        }
        if self.signed_at_init.is_some() && self.root().is_some_and(|root| is_key_holders_root(root)) {
            self.signed_at_init = None;
            self.remove(INIT_FILE)?;
        }
        Ok(())
    }

    /// Like [`Self::of_credential`], for a new credential or token. A credential from `BULKHEAD_CREDENTIAL` also gets what this
    /// machine has pinned, or a manager could hide a change that was signed here.
    pub fn for_export(config: &Path, credential: &ClientCredential) -> Result<Self, ClientError> {
        let own = Self::of_credential(config, credential)?;
        if credential.context_name().is_some() {
            return Ok(own);
        }
        let mut merged = Self::load(config, &own.cluster.to_string())?.read_only();
        merged.inherit(&own)?;
        Ok(merged)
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
            expected: expected.into_iter().collect(),
            signed_at_init: None,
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
        self.root().is_none() && self.expected.is_empty()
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

    /// Like [`Self::store`], but keeps a newer root or policy that another process has stored since this one has started. A
    /// manager can delay its response until then.
    pub(super) fn advance(&mut self, name: &str, content: &Bytes) -> Result<(), ClientError> {
        let is_newer_on_disk = |directory: &PathBuf| {
            let path = directory.join(format!("{name}{EXTENSION}"));
            let stored = input::read_required(&path, limits::MAX_TRUST_METADATA_BYTES);
            stored.is_ok_and(|stored| version_of(&stored) > version_of(content))
        };
        if matches!(name, role::ROOT | role::TARGETS)
            && self.files.get(name) != Some(content)
            && self.directory.as_ref().is_some_and(is_newer_on_disk)
        {
            self.files.insert(name.to_owned(), content.clone());
        }
        self.store(name, content)
    }

    fn remove(&self, file_name: &str) -> Result<(), ClientError> {
        let Some(directory) = &self.directory else {
            return Ok(());
        };
        match std::fs::remove_file(directory.join(file_name)) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(unwritable(directory, error)),
            Ok(()) | Err(_) => Ok(()),
        }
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

/// Reads a file that holds one or more encoded pins.
fn read_pins(path: &Path) -> Result<Vec<JoinTrustPin>, ClientError> {
    let content = input::read_required(path, limits::MAX_TRUST_METADATA_BYTES)?;
    let pins: Option<Vec<JoinTrustPin>> = content.chunks(PIN_BYTES).map(JoinTrustPin::decode).collect();
    pins.filter(|pins| !pins.is_empty()).ok_or_else(|| {
        let help = "delete the file, and log in with a new token";
        ClientError::new(
            Code::Unreadable,
            path.display().to_string(),
            "the file is corrupt",
            help,
        )
    })
}

/// Fails unless the numbered roots in `files` lead to its current root, each signed with the keys of the one before. A
/// machine has not verified the roots that are older than the first one that it has pinned.
pub fn check_root_chain(files: &MetadataFiles) -> Result<(), ClientError> {
    let current = files.0.get(role::ROOT).map_or(0, |root| version_of(root));
    let numbered = |version: u64| Some((version, files.0.get(&MetadataFiles::root_name(version))?));
    let Some((version, oldest)) = (1..=current).find_map(numbered) else {
        return Ok(());
    };
    if version_of(oldest) == version && leads_to_current_root(oldest, files) {
        return Ok(());
    }
    Err(ClientError::new(
        Code::UnverifiedMetadata,
        "trust metadata",
        "the earlier roots that the managers have sent do not lead to the pinned root",
        "run the command again; if this error remains, that manager may be compromised",
    ))
}

/// Returns whether the chain of roots that starts at `root` is valid, and ends at the current root in `files`.
fn leads_to_current_root(root: &Bytes, files: &MetadataFiles) -> bool {
    let Ok(mut repository) = TrustedRepository::from_root(root.clone(), RollbackCheck::EveryRole) else {
        return false;
    };
    let digest_in = |files: &BTreeMap<String, Bytes>| RootDocument::digest_of(files.get(role::ROOT)?).ok();
    repository.follow_root_rotations(files).is_ok()
        && digest_in(repository.accepted_files()) == digest_in(&files.0)
}

#[cfg(test)]
mod tests {
    use bulkhead_trust::testing::{NOW, TestRepository, signer};
    use bulkhead_trust::{Ed25519Signer, RoleSigners, Signer as _, create_repository};

    use super::*;

    fn keys(numbers: &[u8]) -> RoleSigners {
        RoleSigners::any_of(numbers.iter().map(|&number| signer(number).public_key().clone()))
    }

    /// Returns the files that a client has after it has verified `repository`.
    fn verified(repository: &TestRepository) -> MetadataFiles {
        let mut files = repository.files.clone();
        files.0.extend(repository.client().as_source().0);
        files
    }

    /// Returns the metadata after `trust init`, after a change of the policy, and after a rotation of the key of `targets`.
    fn history() -> [MetadataFiles; 3] {
        let mut repository = TestRepository::new();
        let taken_over = repository.change(&[0, 1], |editor| {
            editor.set_top_level_signers(role::ROOT, &keys(&[1]))
        });
        taken_over.expect("published");
        let first = verified(&repository);
        let renewed = repository.change(&[0], |editor| editor.renew(role::TARGETS));
        renewed.expect("published");
        let second = verified(&repository);
        let rotated = repository.change(&[1, 2], |editor| {
            editor.set_top_level_signers(role::TARGETS, &keys(&[2]))
        });
        rotated.expect("published");
        [first, second, verified(&repository)]
    }

    fn pin_of(files: &MetadataFiles) -> JoinTrustPin {
        credential_pin_of(files)
            .expect("valid metadata")
            .expect("a root of key holders")
    }

    fn in_memory(stored: Option<&MetadataFiles>, expected: Option<JoinTrustPin>) -> PinnedTrustMetadata {
        PinnedTrustMetadata {
            directory: None,
            cluster: ClusterId::from_bytes([1; 16]),
            files: stored.cloned().unwrap_or_default().0,
            expected: expected.into_iter().collect(),
            signed_at_init: None,
        }
    }

    fn load_from(config: &Path) -> PinnedTrustMetadata {
        PinnedTrustMetadata::load(config, &ClusterId::from_bytes([1; 16]).to_string()).expect("readable")
    }

    #[test]
    fn machine_accepts_only_the_root_and_the_policy_that_its_login_token_pins() {
        let config = tempfile::tempdir().expect("a directory");
        let load = || load_from(config.path());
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
            (&real, 7, true),
            (&real, 8, false),
        ] {
            let pin = JoinTrustPin {
                root_digest,
                policy_version,
            };
            load().add_expected(pin).expect("writable");
            assert_eq!(load().check_expected(files).is_ok(), is_accepted);
            assert_eq!(load().strongest(None), Ok(Some(pin)));
        }
        let mut stored = load();
        stored.forget_expected().expect("writable");
        assert!(load().is_empty());
    }

    #[test]
    fn pin_that_is_handed_on_is_never_weaker_than_anything_that_the_machine_knows() {
        let history = history();
        let pins = history.each_ref().map(pin_of);
        let files = |age: Option<usize>| age.map(|index| &history[index]);
        let pin = |age: Option<usize>| age.map(|index| pins[index]);
        let root = |age: Option<usize>| pin(age).map(|pin| pin.root_digest);
        let ages = [None, Some(0), Some(1), Some(2)];
        let pairs = ages
            .into_iter()
            .flat_map(|first| ages.map(|second| (first, second)));
        for (stored, (token, credential)) in ages
            .into_iter()
            .flat_map(|age| pairs.clone().map(move |pair| (age, pair)))
        {
            let case = format!("stored {stored:?}, token {token:?}, credential {credential:?}");
            let known = stored.max(token).max(credential);
            let mut machine = in_memory(files(stored), pin(token));
            machine
                .inherit(&in_memory(None, pin(credential)))
                .expect("valid metadata");

            // `None` stands for any error of the managers.
            for offered in ages {
                let newest = known.max(offered);
                // Only the files of a root show that it is newer than another.
                let is_provable = match offered.or(stored) {
                    None => token.is_none() || credential.is_none() || root(token) == root(credential),
                    with_files => root(with_files) == root(newest),
                };
                let strongest = machine.strongest(files(offered));
                assert_eq!(
                    strongest.clone().ok(),
                    is_provable.then_some(pin(newest)),
                    "{case}, offered {offered:?}"
                );
                // These policies name no cluster, which must not remove the pin that a token has brought.
                if token.is_some() {
                    assert_eq!(
                        machine.for_token(files(offered)),
                        strongest,
                        "{case}, offered {offered:?}"
                    );
                }
            }

            let mut provider = in_memory(None, None);
            provider.inherit(&machine).expect("valid metadata");
            for (index, served) in history.iter().enumerate() {
                assert_eq!(
                    provider.check_expected(served).is_ok(),
                    Some(index) >= known,
                    "{case}, served {index}"
                );
            }
        }
    }

    #[test]
    fn older_token_or_delayed_response_does_not_lower_the_pin_on_disk() {
        let config = tempfile::tempdir().expect("a directory");
        let load = || load_from(config.path());
        let [old, _, new] = history();
        for files in [&new, &old] {
            load().add_expected(pin_of(files)).expect("writable");
        }
        assert!(load().check_expected(&old).is_err());
        assert_eq!(load().check_expected(&new), Ok(()));

        for (mut process, files) in [(load(), &new), (load(), &old)] {
            for name in [role::ROOT, role::TARGETS] {
                process.advance(name, &files.0[name]).expect("writable");
            }
            process.forget_expected().expect("writable");
        }
        assert_eq!(load().strongest(None), Ok(Some(pin_of(&new))));
    }

    #[test]
    fn machine_that_has_sent_trust_init_accepts_no_other_root_of_key_holders() {
        let config = tempfile::tempdir().expect("a directory");
        let load = || load_from(config.path());
        let [signed, _, rotated] = history();
        let mut repository = TestRepository::new();
        let unchanged = verified(&repository);
        let widened = repository.change(&[0, 3], |editor| {
            editor.set_top_level_signers(role::ROOT, &keys(&[1, 3]))
        });
        widened.expect("published");
        let other = verified(&repository);

        load().expect_init(&signed).expect("writable");
        // A login token does not replace the record.
        let mut logged_in = load().read_only();
        logged_in.add_expected(pin_of(&other)).expect("valid metadata");
        assert!(logged_in.check_expected(&other).is_err());
        for (files, is_accepted) in [
            (&unchanged, true),
            (&signed, true),
            (&rotated, true),
            (&other, false),
        ] {
            assert_eq!(load().check_expected(files).is_ok(), is_accepted);
        }
        assert_eq!(load().strongest(Some(&unchanged)), Ok(None));

        load().expect_init(&other).expect("writable");
        assert_eq!(load().check_expected(&other), Ok(()));
        load().forget_expected().expect("writable");
        assert!(load().has_expectations());
        load().store(role::ROOT, &other.0[role::ROOT]).expect("writable");
        load().forget_expected().expect("writable");
        assert!(!load().has_expectations());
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
