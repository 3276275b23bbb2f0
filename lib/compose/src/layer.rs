//! Packs a stack's configs, and the local files that it mounts, into an extra layer of the service's tasks.
//! The layer is named by its content, so it is uploaded only once.

use std::collections::BTreeMap;
use std::io::{self, BufWriter, Cursor, Read, Seek as _, Take};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use bulkhead_layer::local::{MAX_UPLOAD_BYTES, MAX_UPLOAD_ENTRIES, MAX_UPLOAD_NAME_BYTES};
use bulkhead_oci::{TarContent, write_tar_entries};
use bulkhead_proto::limits::MAX_USER_ID;
use bulkhead_proto::mount::LOCAL_FILES_PREFIX;
use bulkhead_proto::wire::FileOwner;
use tempfile::SpooledTempFile;

use crate::error::ComposeError;
use crate::file_access::{LocalDirectoryEntry, LocalDirectoryEntryKind, LocalFileAccess, LocalFileError};
use crate::input::read_file;
use crate::model::{ComposeApplication, LocalFile, ResourceDefinition, ServiceDefinition};
use crate::syntax::variables::InterpolationVariables;
use crate::value::file::owned_by_root;
use crate::value::mount::mount_points;

/// Maximum total size of the local files that are mounted into the tasks of one service. They are read into memory.
const MAX_TOTAL_BYTES: usize = 64 << 20;
const MAX_ENTRIES: usize = 10_000;
/// The size above which a layer moves from memory to a temporary file.
const MAX_LAYER_BYTES_IN_MEMORY: usize = 1 << 20;
/// The name of the file with which a layer hides the content that lower layers have in a directory.
const OPAQUE_WHITEOUT: &str = ".wh..wh..opq";

/// The entries of the layer.
#[derive(Default)]
struct LayerEntries {
    /// The keys have no leading '/'.
    by_path: BTreeMap<String, (TarContent<FileContent>, FileOwner)>,
    mounted: Usage,
    staged: Usage,
}

#[derive(Default)]
struct Usage {
    bytes: u64,
    entries: usize,
    /// The total length of the paths and symlink targets.
    name_bytes: usize,
}

enum FileContent {
    InMemory(Vec<u8>),
    /// A local file, which is read when the layer is written.
    OnDisk {
        path: PathBuf,
        size: u64,
    },
}

impl FileContent {
    fn size(&self) -> u64 {
        match self {
            Self::InMemory(bytes) => bytes.len() as u64,
            Self::OnDisk { size, .. } => *size,
        }
    }

    fn open(self, access: &LocalFileAccess) -> io::Result<Take<Box<dyn Read>>> {
        let size = self.size();
        let reader: Box<dyn Read> = match self {
            Self::InMemory(bytes) => Box::new(Cursor::new(bytes)),
            Self::OnDisk { path, .. } => {
                let failed = |reason: String| io::Error::other(format!("{}: {reason}", path.display()));
                let file = access.open(&path).map_err(|error| failed(error.to_string()))?;
                if file.metadata()?.len() != size {
                    return Err(failed("the file has changed while it was read".to_owned()));
                }
                Box::new(file)
            }
        };
        Ok(reader.take(size))
    }
}

/// Builds the tar layer with a service's files, or returns `None` if it has none.
pub fn build_layer(
    application: &ComposeApplication,
    service: &ServiceDefinition,
    variables: &InterpolationVariables,
) -> Result<Option<SpooledTempFile>, ComposeError> {
    let mut entries = LayerEntries::default();
    let unreadable = |target: &str, error: LocalFileError| {
        let (service, target, reason) = (service.name.clone(), target.to_owned(), error.to_string());
        match error.is_denial() {
            true => ComposeError::DeniedFile {
                service,
                target,
                reason,
                hint: error.hint(),
            },
            false => ComposeError::UnreadableFile {
                service,
                target,
                reason,
            },
        }
    };
    for local in &service.local_files {
        let added = add_local_path(application, service, local, &mut entries);
        added.map_err(|error| match error {
            LocalFileError::Io(error) if local.staging_path.is_some() => ComposeError::UnfollowedDirectory {
                service: service.name.clone(),
                target: local.target.clone(),
                reason: error.to_string(),
            },
            error => unreadable(&local.target, error),
        })?;
    }
    let configs = service.spec.configs.iter();
    for config in configs.filter(|config| !application.is_cluster_config(&config.name)) {
        let owner = config.owner.unwrap_or(owned_by_root(0o444));
        let content = match application.configs.get(&config.name) {
            Some(resource) => resource_content(application, resource, variables, MAX_TOTAL_BYTES),
            None => Err(io::Error::other("the config is not defined").into()),
        };
        let content = content.map(|bytes| TarContent::File(FileContent::InMemory(bytes)));
        let added = content.and_then(|content| Ok(add(&mut entries, &config.path, content, owner)?));
        added.map_err(|error| unreadable(&config.path, error))?;
    }
    let mut entries = entries.by_path;
    if entries.is_empty() {
        return Ok(None);
    }
    // Add the parent directories of each file.
    for path in entries.keys().cloned().collect::<Vec<_>>() {
        for (end, _) in path.match_indices('/') {
            let directory = entries.entry(path[..end].to_owned());
            directory.or_insert((TarContent::Directory, owned_by_root(0o755)));
        }
    }
    let layer = write_layer(&application.file_access, entries);
    layer.map(Some).map_err(|error| ComposeError::UnwrittenLayer {
        service: service.name.clone(),
        reason: error.to_string(),
    })
}

/// Returns the tar archive of `entries`, positioned at its start.
fn write_layer(
    access: &LocalFileAccess,
    entries: BTreeMap<String, (TarContent<FileContent>, FileOwner)>,
) -> io::Result<SpooledTempFile> {
    let entries = entries
        .into_iter()
        .map(|(path, (content, owner))| -> io::Result<_> {
            let content = match content {
                TarContent::Directory => TarContent::Directory,
                TarContent::File(content) => TarContent::File(content.open(access)?),
                TarContent::Symlink(target) => TarContent::Symlink(target),
            };
            Ok((path, content, owner))
        });
    let output = BufWriter::new(SpooledTempFile::new(MAX_LAYER_BYTES_IN_MEMORY));
    let mut layer = write_tar_entries(output, entries)?.into_inner()?;
    layer.rewind()?;
    Ok(layer)
}

/// Returns the content of a config or secret that the stack file defines. A file may have at most `limit` bytes.
pub fn resource_content(
    application: &ComposeApplication,
    resource: &ResourceDefinition,
    variables: &InterpolationVariables,
    limit: usize,
) -> Result<Vec<u8>, LocalFileError> {
    let missing = |reason: String| LocalFileError::Io(io::Error::other(reason));
    match (&resource.file, &resource.content, &resource.environment) {
        (Some(path), ..) => application
            .file_access
            .read(&application.directory.join(path), limit),
        (_, Some(text), _) => Ok(text.clone().into()),
        (.., Some(name)) => {
            let value = variables.get(name).map(Vec::from);
            value.ok_or_else(|| missing(format!("the variable {name} is not set")))
        }
        _ => Err(missing(
            "its content is not specified: write file: PATH".to_owned(),
        )),
    }
}

/// Adds a mounted file, or a mounted directory without the parts that other mounts provide.
fn add_local_path(
    application: &ComposeApplication,
    service: &ServiceDefinition,
    local: &LocalFile,
    entries: &mut LayerEntries,
) -> Result<(), LocalFileError> {
    let below = |path: &str, directory: &str| Some(Path::new(path).strip_prefix(directory).ok()?.to_owned());
    let mut skipped: Vec<PathBuf> = mount_points(&service.spec)
        .filter_map(|path| below(path, &local.target))
        .collect();
    // A node of release 0.1 puts the layer on top of the image. A nested volume such as `node_modules` needs the image's files.
    let hides_image = skipped.is_empty() || local.staging_path.is_some();
    let in_volumes = local.excluded.iter();
    skipped.extend(in_volumes.map(|path| below(path, &local.source).unwrap_or_else(|| path.into())));
    let is_staged = local.staging_path.is_some();
    let top = local.staging_path.as_ref().unwrap_or(&local.target);
    let mut uploads = service.spec.uploads.iter();
    let is_writable = uploads.any(|upload| upload.path == *top && !upload.read_only);
    let source = application.directory.join(&local.source);
    let add_entry = |LocalDirectoryEntry { name, metadata, kind }| {
        let target = match name.to_str() {
            None => return Err(io::Error::other("the name is not UTF-8")),
            Some("") => top.clone(),
            Some(name) => format!("{top}/{name}"),
        };
        let local_owner = FileOwner {
            uid: metadata.uid(),
            gid: metadata.gid(),
            mode: metadata.permissions().mode() & 0o777,
        };
        let owner = match is_staged {
            true if target == *top => owned_by_root(0o700), // only the launcher reads these files
            true => owned_by_root(local_owner.mode),
            false => uploaded_owner(local_owner, metadata.is_dir(), is_writable),
        };
        let content = match kind {
            LocalDirectoryEntryKind::File(_) if is_staged => TarContent::File(FileContent::OnDisk {
                path: source.join(&name),
                size: metadata.len(),
            }),
            LocalDirectoryEntryKind::File(file) => {
                TarContent::File(FileContent::InMemory(read_file(file, MAX_TOTAL_BYTES)?))
            }
            LocalDirectoryEntryKind::Directory => {
                if hides_image && target == *top {
                    let whiteout = format!("{target}/{OPAQUE_WHITEOUT}");
                    add(
                        entries,
                        &whiteout,
                        TarContent::File(FileContent::InMemory(Vec::new())),
                        owned_by_root(0o644),
                    )?;
                }
                TarContent::Directory
            }
            LocalDirectoryEntryKind::Symlink(target) => TarContent::Symlink(target),
            // A socket or pipe holds no data, and the first copy skips it too.
            LocalDirectoryEntryKind::Special if is_staged => return Ok(()),
            LocalDirectoryEntryKind::Special => return Err(io::Error::other("not a file or directory")),
        };
        add(entries, &target, content, owner)
    };
    application.file_access.walk(&source, &skipped, add_entry)
}

/// Returns the owner and mode of an uploaded entry. As in a bind mount, they are the local ones wherever they decide who has
/// access. Root owns the other entries, so that the layer does not depend on who deploys it.
fn uploaded_owner(local: FileOwner, is_directory: bool, is_writable: bool) -> FileOwner {
    let is_private = local.mode & 0o004 == 0;
    if (is_private || is_writable) && local.uid.max(local.gid) <= MAX_USER_ID {
        local
    } else {
        owned_by_root(uploaded_mode(local.mode, is_directory))
    }
}

/// Returns the mode of an uploaded entry that root owns, and that must therefore be readable for all.
fn uploaded_mode(local_mode: u32, is_directory: bool) -> u32 {
    let is_executable = is_directory || local_mode & 0o100 != 0;
    let mode = if is_executable { 0o755 } else { 0o644 };
    if local_mode & 0o002 == 0 {
        mode
    } else {
        mode | 0o022
    }
}

fn add(
    entries: &mut LayerEntries,
    path: &str,
    content: TarContent<FileContent>,
    owner: FileOwner,
) -> io::Result<()> {
    let (usage, max_bytes, max_entries, what) = if path.starts_with(LOCAL_FILES_PREFIX) {
        (
            &mut entries.staged,
            MAX_UPLOAD_BYTES,
            MAX_UPLOAD_ENTRIES,
            "directories whose local edits are applied",
        )
    } else {
        (
            &mut entries.mounted,
            MAX_TOTAL_BYTES as u64,
            MAX_ENTRIES,
            "files uploaded with a stack",
        )
    };
    usage.entries += 1;
    usage.name_bytes += path.len();
    match &content {
        TarContent::File(file) => usage.bytes = usage.bytes.saturating_add(file.size()),
        TarContent::Symlink(target) => usage.name_bytes += target.as_os_str().len(),
        TarContent::Directory => {}
    }
    if usage.name_bytes > MAX_UPLOAD_NAME_BYTES {
        let limit = MAX_UPLOAD_NAME_BYTES >> 20;
        return Err(io::Error::other(format!(
            "the paths of {what} are limited to {limit} MiB in total"
        )));
    }
    if usage.bytes > max_bytes || usage.entries > max_entries {
        let limit = format!("{} MiB and {max_entries} entries", max_bytes >> 20);
        return Err(io::Error::other(format!("{what} are limited to {limit}")));
    }
    entries
        .by_path
        .insert(path.trim_start_matches('/').to_owned(), (content, owner));
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use bulkhead_proto::wire::ConfigReference;

    use super::*;
    use crate::{LoadOptions, LocalFileAccess};

    #[test]
    fn image_layer_built_from_local_files_has_deterministic_paths_owners_and_modes() {
        let directory = tempfile::tempdir().expect("a directory");
        fs::create_dir_all(directory.path().join("conf/d")).expect("create directories");
        fs::write(directory.path().join("conf/d/a.ini"), "a").expect("the file is writable");
        for (path, mode) in [("conf", 0o775), ("conf/d", 0o755), ("conf/d/a.ini", 0o664)] {
            let permissions = fs::Permissions::from_mode(mode);
            fs::set_permissions(directory.path().join(path), permissions).expect("the mode is set");
        }
        let config = ConfigReference {
            name: "c".into(),
            path: "/etc/c.conf".into(),
            owner: Some(FileOwner {
                uid: 33,
                gid: 34,
                mode: 0o440,
            }),
            ..Default::default()
        };
        let beside = LocalFile {
            source: "conf".into(),
            target: "/conf".into(),
            excluded: Vec::new(),
            staging_path: None,
        };
        let mut service = ServiceDefinition {
            name: "web".into(),
            local_files: vec![beside],
            ..Default::default()
        };
        service.spec.configs.push(config);
        let mut application = ComposeApplication {
            directory: directory.path().to_owned(),
            file_access: LocalFileAccess::default().for_directory(directory.path(), &LoadOptions::default()),
            ..ComposeApplication::default()
        };
        let text = ResourceDefinition {
            content: Some("text".into()),
            ..Default::default()
        };
        application.configs.insert("c".into(), text);
        let none = InterpolationVariables::default();
        let archive = build_layer(&application, &service, &none)
            .expect("the layer is built")
            .expect("the layer is not empty");
        let mut tar = tar::Archive::new(archive);
        let listing: Vec<String> = tar
            .entries()
            .expect("a tar")
            .map(|entry| {
                let entry = entry.expect("the value is present");
                let header = entry.header();
                let path = entry.path().expect("a path").display().to_string();
                let number = |field: std::io::Result<u64>| field.expect("a number");
                let (uid, gid) = (number(header.uid()), number(header.gid()));
                format!(
                    "{path} {:o} {uid}:{gid} {}",
                    header.mode().expect("a mode"),
                    entry.size()
                )
            })
            .collect();
        let expected = [
            "conf 755 0:0 0",
            "conf/.wh..wh..opq 644 0:0 0",
            "conf/d 755 0:0 0",
            "conf/d/a.ini 644 0:0 1",
            "etc 755 0:0 0",
            "etc/c.conf 440 33:34 4",
        ];
        assert_eq!(listing, expected);

        std::os::unix::fs::symlink("/etc/passwd", directory.path().join("conf/link")).expect("linked");
        let archive = build_layer(&application, &service, &none).expect("the layer is built");
        let archive = archive.expect("the layer is not empty");
        let mut tar = tar::Archive::new(archive);
        let entries = tar.entries().expect("a tar").flatten();
        let links = Vec::from_iter(entries.filter_map(|entry| entry.link_name_bytes().map(|to| to.to_vec())));
        assert_eq!(links, [b"/etc/passwd".to_vec()], "the link is not followed");
        assert_eq!(
            [0o777, 0o775, 0o700].map(|mode| uploaded_mode(mode, true)),
            [0o777, 0o755, 0o755]
        );
    }

    #[test]
    fn upload_keeps_its_local_owner_where_that_decides_who_has_access() {
        let owner = |uid, mode| FileOwner { uid, gid: uid, mode };
        for (local, is_writable, expected) in [
            (owner(1_000, 0o664), false, owner(0, 0o644)),
            (owner(1_000, 0o644), true, owner(1_000, 0o644)),
            (owner(999, 0o600), false, owner(999, 0o600)),
            (owner(999, 0o440), false, owner(999, 0o440)),
            (owner(MAX_USER_ID + 1, 0o600), false, owner(0, 0o644)),
        ] {
            assert_eq!(uploaded_owner(local, false, is_writable), expected);
        }
    }
}
