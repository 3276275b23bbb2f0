//! A TUF repository for unit tests.

use crate::{
    Ed25519Signer, ExpiryCheck, MetadataChange, MetadataFiles, RepositoryEditor, RollbackCheck, TrustError,
    TrustedRepository, create_repository, publish,
};

/// The time at which [`TestRepository::new`] creates a repository.
pub const NOW: i64 = 1_800_000_000_000;

/// Returns the test key with this number.
pub fn signer(number: u8) -> Ed25519Signer {
    Ed25519Signer::from_seed(&[number; 32])
}

/// The metadata files of a TUF repository for tests. The managers sign with test key 0, which starts as the key of every role.
#[derive(Debug, Clone)]
pub struct TestRepository {
    pub files: MetadataFiles,
    /// The time of the next change.
    pub now_ms: i64,
}

impl TestRepository {
    /// Creates a repository at the time [`NOW`].
    pub fn new() -> Self {
        Self::created_at(NOW)
    }

    /// Creates a repository at the time `now_ms`.
    pub fn created_at(now_ms: i64) -> Self {
        let files = create_repository(&signer(0), now_ms).expect("created");
        Self { files, now_ms }
    }

    /// Returns a TUF client that has pinned the first root metadata and is up to date.
    pub fn client(&self) -> TrustedRepository {
        let root = self.files.0["1.root"].clone();
        let mut client = TrustedRepository::from_root(root, RollbackCheck::EveryRole).expect("a valid root");
        client
            .refresh(&self.files, ExpiryCheck::Skip)
            .expect("valid metadata");
        client
    }

    /// Returns the change that `edit` makes, signed with the test keys `keys`.
    pub fn prepare(
        &self,
        keys: &[u8],
        edit: impl FnOnce(&mut RepositoryEditor<'_>) -> Result<(), TrustError>,
    ) -> MetadataChange {
        let mut client = self.client();
        let mut editor = RepositoryEditor::new(&mut client, &self.files);
        edit(&mut editor).expect("a valid edit");
        let mut change = editor.finish(self.now_ms);
        self.sign(keys, &mut change);
        change
    }

    /// Signs `change` with the test keys `keys`.
    pub fn sign(&self, keys: &[u8], change: &mut MetadataChange) {
        let requirements = change
            .requirements(&mut self.client(), &self.files)
            .expect("known roles");
        for &key in keys {
            change.sign(&requirements, &signer(key)).expect("signed");
        }
    }

    /// Publishes `change` as the managers do.
    pub fn publish(&mut self, change: &MetadataChange) -> Result<(), TrustError> {
        self.publish_with(0, change)
    }

    /// Like [`Self::publish`], for managers that have the test key `key`.
    pub fn publish_with(&mut self, key: u8, change: &MetadataChange) -> Result<(), TrustError> {
        let files = publish(&self.client(), &self.files, change, &signer(key), self.now_ms)?;
        self.files.0.extend(files.0);
        Ok(())
    }

    /// Prepares a change, and publishes it.
    pub fn change(
        &mut self,
        keys: &[u8],
        edit: impl FnOnce(&mut RepositoryEditor<'_>) -> Result<(), TrustError>,
    ) -> Result<(), TrustError> {
        self.publish(&self.prepare(keys, edit))
    }
}

impl Default for TestRepository {
    fn default() -> Self {
        Self::new()
    }
}
