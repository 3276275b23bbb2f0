//! The trust metadata that this machine has verified for one cluster. A manager cannot replace it with another root or
//! with older versions.

use std::collections::BTreeMap;
use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use bulkhead_proto::{ClusterId, limits};
use bulkhead_trust::role;
use bytes::Bytes;

use crate::context::{replace, unwritable};
use crate::credential::ClientCredential;
use crate::error::{ClientError, Code, ResultExt as _};
use crate::input;

const EXTENSION: &str = ".json";

/// The TUF metadata that this machine has verified: the latest file of each role, and each earlier root as
/// `VERSION.root`.
#[derive(Debug)]
pub struct PinnedTrustMetadata {
    /// The directory that stores the files, or `None` if they are kept only in memory.
    directory: Option<PathBuf>,
    pub(super) cluster: ClusterId,
    pub(super) files: BTreeMap<String, Bytes>,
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
        let mut files = BTreeMap::new();
        let entries = match std::fs::read_dir(&directory) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => None,
            entries => Some(entries.or_unreadable(&directory)?),
        };
        for entry in entries.into_iter().flatten() {
            let entry = entry.or_unreadable(&directory)?;
            if let Some(name) = entry.file_name().to_string_lossy().strip_suffix(EXTENSION) {
                let content = input::read_required(&entry.path(), limits::MAX_TRUST_METADATA_BYTES)?;
                files.insert(name.to_owned(), content.into());
            }
        }
        Ok(Self {
            directory: Some(directory),
            cluster,
            files,
        })
    }

    /// Returns the pinned TUF metadata for a credential's cluster. For a credential from
    /// `BULKHEAD_CREDENTIAL`, that is only the TUF root in the credential.
    pub fn of_credential(config: &Path, credential: &ClientCredential) -> Result<Self, ClientError> {
        if credential.context_name().is_some() {
            return Self::load(config, &credential.cluster_id().to_string());
        }
        let root = credential
            .trust_root()
            .map(|root| (role::ROOT.to_owned(), root.clone()));
        Ok(Self {
            directory: None,
            cluster: credential.cluster_id(),
            files: root.into_iter().collect(),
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
        if let Some(directory) = &self.directory {
            let created = DirBuilder::new().mode(0o700).recursive(true).create(directory);
            created.map_err(|error| unwritable(directory, error))?;
            replace(directory, &format!("{name}{EXTENSION}"), content)?;
        }
        self.files.insert(name.to_owned(), content.clone());
        Ok(())
    }
}
