//! Packs a stack's configs, and the local files that it mounts, into an extra layer of the service's tasks.
//! The layer is named by its content, so it is uploaded only once.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use bulkhead_oci::{TarContent, write_tar_entries};
use bulkhead_proto::limits::MAX_USER_ID;
use bulkhead_proto::wire::FileOwner;

use crate::error::ComposeError;
use crate::file_access::{LocalDirectoryEntry, LocalDirectoryEntryKind, LocalFileError};
use crate::input::read_file;
use crate::model::{ComposeApplication, LocalFile, ResourceDefinition, ServiceDefinition};
use crate::syntax::variables::InterpolationVariables;
use crate::value::file::owned_by_root;
use crate::value::mount::mount_points;

/// Maximum total size of the local files that are uploaded with one service.
const MAX_TOTAL_BYTES: usize = 64 << 20;
const MAX_ENTRIES: usize = 10_000;
/// The name of the file with which a layer hides the content that lower layers have in a directory.
const OPAQUE_WHITEOUT: &str = ".wh..wh..opq";

/// The entries of the layer, by path without the leading '/'.
type LayerEntries = BTreeMap<String, (TarContent<Vec<u8>>, FileOwner)>;

/// Builds the tar layer with a service's files, or returns `None` if it has none.
pub fn build_layer(
    application: &ComposeApplication,
    service: &ServiceDefinition,
    variables: &InterpolationVariables,
) -> Result<Option<Vec<u8>>, ComposeError> {
    let mut entries = LayerEntries::new();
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
        let added = content
            .and_then(|content| Ok(add(&mut entries, &config.path, TarContent::File(content), owner)?));
        added.map_err(|error| unreadable(&config.path, error))?;
    }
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
    let entries = entries
        .into_iter()
        .map(|(path, (content, owner))| (path, content, owner));
    Ok(Some(
        write_tar_entries(entries).expect("writing to memory cannot fail"),
    ))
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
            LocalDirectoryEntryKind::File(file) => TarContent::File(read_file(file, MAX_TOTAL_BYTES)?),
            LocalDirectoryEntryKind::Directory => {
                if hides_image && target == *top {
                    let whiteout = format!("{target}/{OPAQUE_WHITEOUT}");
                    add(
                        entries,
                        &whiteout,
                        TarContent::File(Vec::new()),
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
    let source = application.directory.join(&local.source);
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
    content: TarContent<Vec<u8>>,
    owner: FileOwner,
) -> io::Result<()> {
    entries.insert(path.trim_start_matches('/').to_owned(), (content, owner));
    let sizes = entries.values().map(|(content, _)| match content {
        TarContent::File(bytes) => bytes.len(),
        TarContent::Directory | TarContent::Symlink(_) => 0,
    });
    if sizes.sum::<usize>() > MAX_TOTAL_BYTES || entries.len() > MAX_ENTRIES {
        let limit = format!("{} MiB and {MAX_ENTRIES} entries", MAX_TOTAL_BYTES >> 20);
        return Err(io::Error::other(format!(
            "files uploaded with a stack are limited to {limit}"
        )));
    }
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
        let mut tar = tar::Archive::new(&archive[..]);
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
        let mut tar = tar::Archive::new(&archive[..]);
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
