//! Packs a stack's configs, and the local files that it mounts, into an extra layer of the service's tasks.
//! The layer is named by its content, so it is uploaded only once.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use bulkhead_oci::write_tar;
use bulkhead_proto::wire::FileOwner;

use crate::error::ComposeError;
use crate::input::read_limited;
use crate::model::{ComposeApplication, ResourceDefinition, ServiceDefinition};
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

/// Builds the tar layer with a service's files, or returns `None` if it has none. Paths are relative to the
/// stack file's directory.
pub fn build_layer(
    directory: &Path,
    application: &ComposeApplication,
    service: &ServiceDefinition,
    variables: &InterpolationVariables,
) -> Result<Option<Vec<u8>>, ComposeError> {
    let mut entries = LayerEntries::new();
    let unreadable = |target: &str, reason: String| ComposeError::UnreadableFile {
        service: service.name.clone(),
        target: target.to_owned(),
        reason,
    };
    let spec = &service.spec;
    for local in &service.local_files {
        let source = directory.join(&local.source);
        let nested: Vec<PathBuf> = mount_points(spec)
            .filter_map(|path| Some(source.join(Path::new(path).strip_prefix(&local.target).ok()?)))
            .collect();
        // A bind mount hides the image's files. A nested volume such as `node_modules` still needs them as its content.
        let hides_image = source.is_dir() && nested.is_empty();
        let in_volumes = local.excluded.iter().map(|path| directory.join(path));
        let skipped: Vec<PathBuf> = in_volumes.chain(nested).collect();
        let added = add_local_path(&source, &local.target, &skipped, &mut entries);
        added.map_err(|reason| unreadable(&local.target, reason))?;
        if hides_image {
            let whiteout = format!("{}/{OPAQUE_WHITEOUT}", local.target);
            let added = add(&mut entries, &whiteout, Some(Vec::new()), owned_by_root(0o644));
            added.map_err(|reason| unreadable(&local.target, reason))?;
        }
    }
    for config in spec
        .configs
        .iter()
        .filter(|config| !application.is_cluster_config(&config.name))
    {
        let owner = config.owner.unwrap_or(owned_by_root(0o444));
        let content = match application.configs.get(&config.name) {
            Some(resource) => config_content(directory, resource, variables),
            None => Err("the config is not defined".to_owned()),
        };
        let added = content.and_then(|content| add(&mut entries, &config.path, Some(content), owner));
        added.map_err(|reason| unreadable(&config.path, reason))?;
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

/// Returns the content of a config that the stack file defines.
pub fn config_content(
    directory: &Path,
    config: &ResourceDefinition,
    variables: &InterpolationVariables,
) -> Result<Vec<u8>, String> {
    match (&config.file, &config.content, &config.environment) {
        (Some(path), ..) => read(&directory.join(path)),
        (_, Some(text), _) => Ok(text.clone().into()),
        (.., Some(name)) => {
            let value = variables.get(name).map(Vec::from);
            value.ok_or_else(|| format!("the variable {name} has no value"))
        }
        _ => Err("the config's content is not specified: write file: PATH".to_owned()),
    }
}

/// Adds a file, or a directory recursively except for the paths in `skipped`.
fn add_local_path(
    path: &Path,
    target: &str,
    skipped: &[PathBuf],
    entries: &mut LayerEntries,
) -> Result<(), String> {
    use std::os::unix::fs::PermissionsExt as _;
    let describe = |error: std::io::Error| format!("{}: {error}", path.display());
    // Follows a top-level symlink, which was checked when the stack file was read. Symlinks inside
    // directories are rejected.
    let metadata = fs::metadata(path).map_err(describe)?;
    if metadata.is_file() {
        let is_executable = metadata.permissions().mode() & 0o100 > 0;
        let owner = owned_by_root(if is_executable { 0o755 } else { 0o644 });
        return add(entries, target, Some(read(path)?), owner);
    }
    if !metadata.is_dir() {
        return Err(format!("{}: not a file or directory", path.display()));
    }
    add(entries, target, None, owned_by_root(0o755))?;
    for inner in fs::read_dir(path).map_err(describe)? {
        let inner = inner.map_err(describe)?;
        if skipped.contains(&inner.path()) {
            continue;
        }
        let name = inner.file_name().into_string();
        let name = name.map_err(|_| "a file's name is not UTF-8".to_owned())?;
        if inner.file_type().map_err(describe)?.is_symlink() {
            let why = "symbolic links are not uploaded; put the file itself there";
            return Err(format!("{}: {why}", inner.path().display()));
        }
        add_local_path(&inner.path(), &format!("{target}/{name}"), skipped, entries)?;
    }
    Ok(())
}

fn read(path: &Path) -> Result<Vec<u8>, String> {
    read_limited(path, MAX_TOTAL_BYTES).map_err(|error| format!("{}: {error}", path.display()))
}

fn add(
    entries: &mut LayerEntries,
    path: &str,
    content: Option<Vec<u8>>,
    owner: FileOwner,
) -> Result<(), String> {
    entries.insert(path.trim_start_matches('/').to_owned(), (content, owner));
    let contents = entries.values().flat_map(|(content, _)| content);
    if contents.map(Vec::len).sum::<usize>() > MAX_TOTAL_BYTES || entries.len() > MAX_ENTRIES {
        let limit = format!("{} MiB and {MAX_ENTRIES} entries", MAX_TOTAL_BYTES >> 20);
        return Err(format!("files uploaded with a stack are limited to {limit}"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::ConfigReference;

    use super::*;
    use crate::model::LocalFile;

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
        let mut application = ComposeApplication::default();
        let text = ResourceDefinition {
            content: Some("text".into()),
            ..Default::default()
        };
        application.configs.insert("c".into(), text);
        let none = InterpolationVariables::default();
        let archive = build_layer(directory.path(), &application, &service, &none)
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
        assert!(build_layer(directory.path(), &application, &service, &none).is_err());
    }
}
