//! Decides how a cluster provides the mounts of local paths, such as `./data:/data`.
//!
//! A write to such a mount is kept in a volume of the stack, or it fails. The decision is made once for each path, so
//! services that share a directory under Docker also share its volume. Names play no part in it.

mod path;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use bulkhead_proto::limits::MAX_USER_ID;
use bulkhead_proto::mount::LOCAL_FILES_PREFIX;
use bulkhead_proto::wire::UploadMount;

use crate::finding::StackFileFindingKind;
use crate::location::SourceLocation;
use crate::model::{ComposeApplication, LocalDirectory, LocalFile, ResourceDefinition, ServiceDefinition};
use crate::schema::reader::StackFileReader;
use crate::value::mount::ServiceMount;
pub(crate) use path::LocalPath;
use path::LocalPathContent;

/// A mount of a local path, as the stack file specifies it.
#[derive(Debug, Clone)]
pub(crate) struct LocalMount {
    pub(crate) source: LocalPath,
    pub(crate) target: String,
    pub(crate) read_only: bool,
    /// The value of the mount's `x-persist` key, which chooses between a volume that is copied once (`true`) and
    /// a temporary copy for each task (`false`).
    pub(crate) persist: Option<bool>,
    pub(crate) location: SourceLocation,
}

/// How the cluster provides a local path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Storage {
    /// A volume, to which each deployment applies the local edits.
    FollowingVolume,
    /// A volume that starts as a copy of the directory, if there is one.
    Volume,
    /// Uploaded files that no task can change.
    ReadOnlyUpload,
    /// Uploaded files whose changes are discarded, as the stack file requests.
    TemporaryUpload,
}

/// Converts the mounts of local paths that `reader` has collected into volumes or uploaded files of the
/// application's services.
pub(crate) fn resolve(reader: &mut StackFileReader<'_>, application: &mut ComposeApplication) {
    let mounts = std::mem::take(&mut reader.local_mounts);
    let mut by_source: BTreeMap<&str, Vec<&LocalMount>> = BTreeMap::new();
    for (_, mount) in &mounts {
        by_source.entry(&mount.source.name).or_default().push(mount);
    }
    let is_replicated = |name: &str| {
        let mut services = application.services.iter();
        services.any(|service| service.name == name && (service.spec.global || service.spec.replicas > 1))
    };
    let with_single_writer: BTreeSet<&str> = mounts
        .iter()
        .filter(|(owner, mount)| !mount.read_only && !is_replicated(owner))
        .map(|(_, mount)| mount.source.name.as_str())
        .collect();
    let mut in_volumes: Vec<&LocalPath> = Vec::new();
    let mut decided: BTreeMap<&str, Storage> = BTreeMap::new();
    for (&name, group) in &by_source {
        let Some(storage) = decide(reader, group, with_single_writer.contains(name)) else {
            continue;
        };
        decided.insert(name, storage);
        let source = &group[0].source;
        let key = source.volume_key();
        let has_content = source.content == LocalPathContent::Directory;
        let is_persistent = match storage {
            Storage::FollowingVolume | Storage::Volume => true,
            Storage::ReadOnlyUpload if has_content && group.iter().any(|mount| !mount.read_only) => false,
            Storage::ReadOnlyUpload | Storage::TemporaryUpload => continue,
        };
        if is_persistent {
            let is_taken = in_volumes.iter().any(|other| other.volume_key() == key);
            if is_taken || is_other_volume(application, &key) {
                let what = format!(
                    "the volume for {} would be called {key}, like another volume",
                    source.display()
                );
                reader.bad_value(
                    &group[0].location,
                    what,
                    "rename the directory, or use a named volume",
                );
            }
            in_volumes.push(source);
        }
        application.local_directories.push(LocalDirectory {
            path: source.display(),
            volume: key,
            is_persistent,
            has_content,
            follows_edits: storage == Storage::FollowingVolume,
        });
    }
    for service in &mut application.services {
        let name = service.name.clone();
        for (_, mount) in mounts.iter().filter(|(owner, _)| *owner == name) {
            if let Some(&storage) = decided.get(mount.source.name.as_str()) {
                add_mount(reader, service, mount, storage, &in_volumes);
            }
        }
    }
}

/// Returns whether the file declares a volume `key` for another purpose than to back up the local path with that key.
fn is_other_volume(application: &ComposeApplication, key: &str) -> bool {
    let mut mounts = application
        .services
        .iter()
        .flat_map(|service| &service.spec.volumes);
    application.volumes.get(key).is_some_and(|volume| {
        let only_backup = ResourceDefinition {
            backup: volume.backup.clone(),
            ..ResourceDefinition::default()
        };
        volume.backup.is_none() || *volume != only_backup || mounts.any(|mount| mount.source == key)
    })
}

/// Decides how a local path is provided, given all its mounts. `has_single_writer` tells whether a service with one
/// replica can write to it. Reports an error and returns `None` if the path cannot be used.
fn decide(
    reader: &mut StackFileReader<'_>,
    mounts: &[&LocalMount],
    has_single_writer: bool,
) -> Option<Storage> {
    let first = mounts.iter().find(|mount| !mount.read_only).unwrap_or(&mounts[0]);
    let (content, path) = (first.source.content, first.source.display());
    let is_requested = |persist| mounts.iter().any(|mount| mount.persist == Some(persist));
    let storage = match (is_requested(true), is_requested(false), content) {
        (true, true, _) => {
            let what = format!("the mounts of {path} have different values for x-persist");
            reader.bad_value(
                &first.location,
                what,
                "use the same value for all mounts of a path",
            );
            return None;
        }
        (true, false, LocalPathContent::File) => {
            let what = format!("{path} is a file, but only a directory can be kept in a volume");
            reader.bad_value(&first.location, what, "mount the file's directory instead");
            return None;
        }
        (true, false, _) => return Some(Storage::Volume),
        (false, true, _) => Storage::TemporaryUpload,
        _ if first.read_only => Storage::ReadOnlyUpload,
        (.., LocalPathContent::Missing) if has_file_extension(&path) && has_file_extension(&first.target) => {
            Storage::ReadOnlyUpload
        }
        (.., LocalPathContent::Missing | LocalPathContent::EmptyDirectory) => return Some(Storage::Volume),
        (.., LocalPathContent::Directory) if has_single_writer => Storage::FollowingVolume,
        (.., LocalPathContent::Directory | LocalPathContent::File) => Storage::ReadOnlyUpload,
    };
    if content == LocalPathContent::Missing {
        let help = format!(
            "create it; or, for a new volume, write {}",
            persistent_syntax(first)
        );
        let what = format!("{path} does not exist");
        reader.add(StackFileFindingKind::Unreadable, &first.location, what, help);
        return None;
    }
    Some(storage)
}

fn persistent_syntax(mount: &LocalMount) -> String {
    let (path, target) = (mount.source.display(), &mount.target);
    format!("{{type: bind, source: {path}, target: {target}, x-persist: true}}")
}

/// Returns whether a path looks like that of a file. `conf.d` and `postgres-16.2` look like directories.
fn has_file_extension(path: &str) -> bool {
    let extension = Path::new(path)
        .extension()
        .and_then(|extension| extension.to_str());
    extension.is_some_and(|text| text != "d" && text.starts_with(|letter: char| letter.is_ascii_alphabetic()))
}

/// Adds the mount of a local path to its service. `in_volumes` lists the local paths that become volumes.
fn add_mount(
    reader: &mut StackFileReader<'_>,
    service: &mut ServiceDefinition,
    mount: &LocalMount,
    storage: Storage,
    in_volumes: &[&LocalPath],
) {
    let (source, target) = (&mount.source, &mount.target);
    let path = source.display();
    for other in in_volumes {
        if source.contains(other) || other.contains(source) {
            service.notes.push(format!(
                "{path} and {} overlap, but the cluster stores them separately: files that tasks write to one do not \
                 appear in the other. To share them, mount the same directory",
                other.display()
            ));
        }
    }
    if in_volumes.iter().any(|other| other.name == source.name) {
        let key = source.volume_key();
        ServiceMount::volume(&key, target, mount.read_only).add_to(&mut service.spec);
        let shown = service
            .shown
            .get_mut("mounts")
            .and_then(|mounts| mounts.as_array_mut());
        for entry in shown
            .into_iter()
            .flatten()
            .filter(|entry| entry["target"] == **target)
        {
            entry["volume"] = key.as_str().into();
        }
    }
    let (staging_path, read_only) = match storage {
        Storage::FollowingVolume if !mount.read_only => {
            // The volume records each service's last upload. The number keeps the files of nested mounts apart.
            let (name, number) = (&service.name, service.local_files.len());
            (Some(format!("{LOCAL_FILES_PREFIX}{name}.{number}{target}")), true)
        }
        Storage::FollowingVolume | Storage::Volume => return,
        Storage::ReadOnlyUpload => (None, true),
        Storage::TemporaryUpload => (None, mount.read_only),
    };
    if storage == Storage::ReadOnlyUpload && !mount.read_only {
        let (reason, fix) = if source.content == LocalPathContent::File {
            (
                "a single file cannot be kept in a volume",
                "mount the file's directory".to_owned(),
            )
        } else {
            (
                "a volume would put all replicas on one node",
                format!("write {}", persistent_syntax(mount)),
            )
        };
        let what = format!("{path} is mounted read-only, because {reason}; a write to {target} fails");
        let help = format!("add :ro if the service only reads it. To keep what tasks write, {fix}");
        reader.add(StackFileFindingKind::ReadOnlyMount, &mount.location, what, help);
    }
    if staging_path.is_none()
        && let Ok(local) = reader.directory.join(&source.name).metadata()
        && local.mode() & 0o004 == 0
        && local.uid().max(local.gid()) <= MAX_USER_ID
    {
        service.notes.push(format!(
            "{target} keeps the owner {}:{} and the mode {:o} of {path}, so other users in a task cannot read it. If the \
             service reports 'Permission denied', run 'chmod -R a+rX {path}'",
            local.uid(),
            local.gid(),
            local.mode() & 0o777
        ));
    }
    service.spec.uploads.push(UploadMount {
        path: staging_path.as_ref().unwrap_or(target).clone(),
        read_only,
    });
    let stored_separately = in_volumes.iter().filter(|other| source.contains(other));
    service.local_files.push(LocalFile {
        source: source.name.clone(),
        target: target.clone(),
        excluded: stored_separately.map(|other| other.name.clone()).collect(),
        staging_path,
    });
}
