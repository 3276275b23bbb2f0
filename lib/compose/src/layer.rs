//! Packs a stack's configs, and the local files that it mounts, into an extra layer of the service's tasks.
//! The layer is named by its content, so it is uploaded only once.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use bulkhead_oci::write_tar;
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

/// The entries of the layer, by path without the leading '/'. An entry without content is a directory.
type LayerEntries = BTreeMap<String, (Option<Vec<u8>>, FileOwner)>;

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
        added.map_err(|error| unreadable(&local.target, error))?;
    }
    let configs = service.spec.configs.iter();
    for config in configs.filter(|config| !application.is_cluster_config(&config.name)) {
        let owner = config.owner.unwrap_or(owned_by_root(0o444));
        let content = match application.configs.get(&config.name) {
            Some(resource) => resource_content(application, resource, variables, MAX_TOTAL_BYTES),
            None => Err(io::Error::other("the config is not defined").into()),
        };
        let added = content.and_then(|content| Ok(add(&mut entries, &config.path, Some(content), owner)?));
        added.map_err(|error| unreadable(&config.path, error))?;
    }
    if entries.is_empty() {
        return Ok(None);
    }
    // Add the parent directories of each file.
    for path in entries.keys().cloned().collect::<Vec<_>>() {
        for (end, _) in path.match_indices('/') {
            let directory = entries.entry(path[..end].to_owned());
            directory.or_insert((None, owned_by_root(0o755)));
        }
    }
    let entries = entries
        .iter()
        .map(|(path, (content, owner))| (path.as_str(), content.as_deref(), *owner));
    Ok(Some(write_tar(entries).expect("writing to memory cannot fail")))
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
    // A bind mount hides the image's files. A nested volume such as `node_modules` still needs them as its content.
    let hides_image = skipped.is_empty();
    let in_volumes = local.excluded.iter();
    skipped.extend(in_volumes.map(|path| below(path, &local.source).unwrap_or_else(|| path.into())));
    let add_entry = |LocalDirectoryEntry { name, metadata, kind }| {
        let target = match name.to_str() {
            None => return Err(io::Error::other("the name is not UTF-8")),
            Some("") => local.target.clone(),
            Some(name) => format!("{}/{name}", local.target),
        };
        match kind {
            LocalDirectoryEntryKind::File(file) => {
                let is_executable = metadata.permissions().mode() & 0o100 > 0;
                let owner = owned_by_root(if is_executable { 0o755 } else { 0o644 });
                add(entries, &target, Some(read_file(file, MAX_TOTAL_BYTES)?), owner)
            }
            LocalDirectoryEntryKind::Directory => {
                if hides_image && target == local.target {
                    let whiteout = format!("{target}/{OPAQUE_WHITEOUT}");
                    add(entries, &whiteout, Some(Vec::new()), owned_by_root(0o644))?;
                }
                add(entries, &target, None, owned_by_root(0o755))
            }
            LocalDirectoryEntryKind::Symlink(_) => Err(io::Error::other(
                "symbolic links are not uploaded; put the file itself there",
            )),
            LocalDirectoryEntryKind::Special => Err(io::Error::other("not a file or directory")),
        }
    };
    let source = application.directory.join(&local.source);
    application.file_access.walk(&source, &skipped, add_entry)
}

fn add(entries: &mut LayerEntries, path: &str, content: Option<Vec<u8>>, owner: FileOwner) -> io::Result<()> {
    entries.insert(path.trim_start_matches('/').to_owned(), (content, owner));
    let contents = entries.values().flat_map(|(content, _)| content);
    if contents.map(Vec::len).sum::<usize>() > MAX_TOTAL_BYTES || entries.len() > MAX_ENTRIES {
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
        assert!(build_layer(&application, &service, &none).is_err());
    }
}
