//! Describes the uploaded files of a writable local directory. The launcher applies them to a volume, and a plan has them
//! compared with that volume first.

use std::collections::BTreeMap;
use std::io::{self, Read};

use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

/// The start of the path at which the files are uploaded. It equals `bulkhead_proto::mount::LOCAL_FILES_PREFIX`; the launcher
/// does not link that crate.
const UPLOAD_PREFIX: &str = "/.bulkhead-local/";
/// The start of the names that the launcher uses in a volume. Local files with such a name are not applied.
pub const RESERVED_NAME: &str = ".bulkhead-local";
/// Maximum total size of the files in the uploads of one service. The launcher's limits are derived from this and the next two.
pub const MAX_UPLOAD_BYTES: u64 = 1 << 30;
/// Maximum number of their entries.
pub const MAX_UPLOAD_ENTRIES: usize = 100_000;
/// Maximum total length of their paths and symlink targets.
pub const MAX_UPLOAD_NAME_BYTES: usize = 16 << 20;
/// Maximum size of an encoded [`Entry`], without its path and symlink target.
const MAX_ENTRY_BYTES: usize = 160;
/// Maximum size of an encoded [`Upload`], and of a [`LedgerState`], which describes two uploads during a merge.
pub const MAX_MANIFEST_BYTES: u64 = 2 * (MAX_UPLOAD_ENTRIES * MAX_ENTRY_BYTES + MAX_UPLOAD_NAME_BYTES) as u64;
/// Maximum heap size of a comparison, which holds an upload, the manifest and their difference.
pub const MAX_COMPARISON_MEMORY_BYTES: u64 = 4 * MAX_MANIFEST_BYTES;
/// Maximum number of paths in a [`Comparison`].
pub const MAX_NAMED_CONFLICTS: usize = 20;
/// The file of a volume's ledger that has its [`LedgerState`] as JSON.
pub const LEDGER_STATE_NAME: &str = "state";

/// The uploaded versions that a volume may have at each path, with `None` for an absent path. A path has several while a
/// merge is unfinished.
pub type Manifest = BTreeMap<String, Vec<Option<Entry>>>;

/// What has been applied to a volume. The launcher keeps it in the volume's ledger, which tasks cannot reach.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LedgerState {
    pub manifest: Manifest,
    /// The digest of each service's last upload.
    pub applied: BTreeMap<String, String>,
}

/// The files that one service has uploaded for a volume.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Upload {
    /// The service's name in its stack.
    pub service: String,
    /// The entries by relative path. A directory sorts before its content.
    pub files: BTreeMap<String, Entry>,
    /// The relative paths of the service's other mounts. The upload omits what they hide.
    pub hidden: Vec<String>,
}

/// The files that a volume is compared with.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Candidate {
    /// The files of a deployment.
    New(Upload),
    /// The files that a task has applied earlier, from the layer whose diff ID has these hex digits.
    Earlier(String),
}

/// One version of a path.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    pub content: Content,
    /// The permission bits.
    pub mode: u32,
}

/// The type and the content of an [`Entry`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Content {
    Directory,
    /// A regular file. The hash is `None` if the file was not read.
    File {
        size_bytes: u64,
        sha256: Option<String>,
    },
    Symlink(String),
    /// A pipe, socket or device.
    Special,
}

/// What would happen if a task started with an [`Upload`] now.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Comparison {
    /// Whether the upload differs from the version that was applied last.
    pub differs: bool,
    /// Whether the task would apply the upload. It does not if its service has done so before.
    pub is_new: bool,
    /// The number of paths at which it would displace what a task has written.
    pub conflict_count: usize,
    /// The first of these paths.
    pub conflicts: Vec<String>,
}

impl LedgerState {
    /// Records that the volume may or may not have `version` at `path`. The next merge examines the path.
    pub fn add_possible_version(&mut self, path: &str, version: Option<Entry>) {
        let versions = self.manifest.entry(path.to_owned()).or_insert_with(|| vec![None]);
        if !versions.contains(&version) {
            versions.push(version);
        }
    }

    /// Returns whether uploads can have produced this state.
    pub fn is_valid(&self) -> bool {
        let mut paths = self.manifest.iter();
        paths.all(|(path, versions)| is_valid_path(path) && !versions.is_empty())
    }
}

impl Upload {
    /// Returns an upload without files for the volume at `mount_point`. `mount_points` are all those of the service.
    pub fn new<'a>(service: &str, mount_point: &str, mount_points: impl Iterator<Item = &'a str>) -> Self {
        let below = mount_points.filter_map(|path| path.strip_prefix(mount_point)?.strip_prefix('/'));
        Self {
            service: service.to_owned(),
            files: BTreeMap::new(),
            hidden: below.map(str::to_owned).collect(),
        }
    }

    /// Adds the files that the uncompressed `layer` has below the absolute path `directory`.
    ///
    /// # Errors
    /// Fails if `layer` is not a tar archive.
    pub fn add_layer(&mut self, layer: impl Read, directory: &str) -> io::Result<()> {
        let prefix = format!("{}/", directory.trim_matches('/'));
        let mut archive = ::tar::Archive::new(layer);
        for entry in archive.entries()? {
            let mut entry = entry?;
            let name = String::from_utf8_lossy(&entry.path_bytes()).into_owned();
            let path = name.trim_end_matches('/').strip_prefix(prefix.as_str());
            let is_whiteout = |path: &str| path.split('/').any(|name| name.starts_with(".wh."));
            let Some(path) = path.filter(|path| is_valid_path(path) && !is_whiteout(path)) else {
                continue;
            };
            let (kind, mode) = (entry.header().entry_type(), entry.header().mode()?);
            let content = if kind.is_dir() {
                Content::Directory
            } else if kind.is_symlink() {
                let target = entry.link_name_bytes().unwrap_or_default();
                Content::Symlink(String::from_utf8_lossy(&target).into_owned())
            } else {
                Content::of_file(&mut entry)?
            };
            self.files.insert(path.to_owned(), Entry::new(content, mode));
        }
        Ok(())
    }
}

impl Entry {
    /// Returns an entry with those bits of `mode` that an upload preserves.
    pub fn new(content: Content, mode: u32) -> Self {
        let mode = match content {
            Content::Directory | Content::File { .. } => mode & 0o1777,
            Content::Symlink(_) | Content::Special => 0,
        };
        Self { content, mode }
    }
}

impl Content {
    /// Hashes a regular file.
    ///
    /// # Errors
    /// Fails if `file` cannot be read.
    pub fn of_file(mut file: impl Read) -> io::Result<Self> {
        let mut hasher = Sha256::new();
        let size_bytes = io::copy(&mut file, &mut hasher)?;
        let sha256 = Some(format!("{:x}", hasher.finalize()));
        Ok(Self::File { size_bytes, sha256 })
    }
}

/// Returns the service and the volume's mount point for the path of an upload, which is
/// `PREFIX/SERVICE.NUMBER/MOUNT_POINT`.
pub fn parse_upload_path(path: &str) -> Option<(&str, &str)> {
    let rest = path.strip_prefix(UPLOAD_PREFIX)?;
    let (owner, mount_point) = rest.split_at(rest.find('/')?);
    Some((owner.rsplit_once('.')?.0, mount_point))
}

/// Returns whether `path` can be that of a file which is applied to a volume.
pub fn is_valid_path(path: &str) -> bool {
    let is_valid = |name: &str| {
        !["", ".", ".."].contains(&name) && name.len() <= 255 && !name.starts_with(RESERVED_NAME)
    };
    path.len() < 4096 && !path.contains('\0') && path.split('/').all(is_valid)
}
