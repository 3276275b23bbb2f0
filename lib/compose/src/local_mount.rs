//! Decides how a cluster provides the mounts of local paths, such as `./data:/data`.
//!
//! A path becomes either a volume of the stack, or files that are uploaded with each deployment. The decision is made
//! once for each path, so services that share a directory under Docker also share its volume. If the purpose of a
//! writable path is unclear, the stack file is rejected.

mod path;
mod purpose;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::path::Path;

use bulkhead_proto::wire::UploadMount;

use crate::finding::StackFileFindingKind;
use crate::location::SourceLocation;
use crate::model::{ComposeApplication, LocalDirectory, LocalFile, ServiceDefinition};
use crate::schema::reader::StackFileReader;
use crate::value::mount::ServiceMount;
pub(crate) use path::LocalPath;
use purpose::{LocalMountPurpose, LocalPathContent};

/// A mount of a local path, as the stack file specifies it.
#[derive(Debug, Clone)]
pub(crate) struct LocalMount {
    pub(crate) source: LocalPath,
    pub(crate) target: String,
    pub(crate) read_only: bool,
    /// The value of the mount's `x-persist` key, which chooses between a volume (`true`) and uploaded files
    /// (`false`).
    pub(crate) persist: Option<bool>,
    pub(crate) location: SourceLocation,
}

/// Converts the mounts of local paths that `reader` has collected into volumes or uploaded files of the
/// application's services.
pub(crate) fn resolve(reader: &mut StackFileReader<'_>, application: &mut ComposeApplication) {
    let mounts = std::mem::take(&mut reader.local_mounts);
    let mut by_source: BTreeMap<&str, Vec<&LocalMount>> = BTreeMap::new();
    for (_, mount) in &mounts {
        by_source.entry(&mount.source.name).or_default().push(mount);
    }
    let mut in_volumes: Vec<&LocalPath> = Vec::new();
    for group in by_source.values() {
        let Some(purpose) = decide(reader, group) else {
            continue;
        };
        let source = &group[0].source;
        let key = source.volume_key();
        match purpose {
            LocalMountPurpose::Data => {
                let is_taken = in_volumes.iter().any(|other| other.volume_key() == key);
                if is_taken || application.volumes.contains_key(&key) {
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
            LocalMountPurpose::Source if !is_inferred(group) => continue,
            LocalMountPurpose::Source => {}
        }
        let has_content = !matches!(
            source.content,
            LocalPathContent::Missing | LocalPathContent::EmptyDirectory
        );
        application.local_directories.push(LocalDirectory {
            path: source.display(),
            volume: key,
            is_persistent: purpose == LocalMountPurpose::Data,
            has_content,
        });
    }
    for service in &mut application.services {
        let name = service.name.clone();
        for (_, mount) in mounts.iter().filter(|(owner, _)| *owner == name) {
            add_mount(reader, service, mount, &in_volumes);
        }
    }
}

/// Returns whether the loader must infer the purpose of a mounted local path (data or source files). That is
/// the case if a mount of it is writable and no mount sets `x-persist`.
fn is_inferred(mounts: &[&LocalMount]) -> bool {
    mounts.iter().all(|mount| mount.persist.is_none()) && mounts.iter().any(|mount| !mount.read_only)
}

/// Decides whether a mounted local path holds data or source files, given all its mounts. Reports an error
/// and returns `None` if the path cannot be used.
fn decide(reader: &mut StackFileReader<'_>, mounts: &[&LocalMount]) -> Option<LocalMountPurpose> {
    let writable: Vec<&LocalMount> = mounts.iter().copied().filter(|mount| !mount.read_only).collect();
    let first = writable.first().unwrap_or(&mounts[0]);
    let (content, path) = (&first.source.content, first.source.display());
    let is_requested = |persist| mounts.iter().any(|mount| mount.persist == Some(persist));
    let purpose = match (is_requested(true), is_requested(false)) {
        (true, true) => {
            let what = format!("the mounts of {path} have different values for x-persist");
            reader.bad_value(
                &first.location,
                what,
                "use the same value for all mounts of a path",
            );
            return None;
        }
        (true, false) => Some(LocalMountPurpose::Data),
        (false, false) if !writable.is_empty() => {
            let targets: Vec<&str> = writable.iter().map(|mount| &*mount.target).collect();
            purpose::infer(&first.source.name, content, &targets)
        }
        (false, _) => Some(LocalMountPurpose::Source),
    };
    let long_syntax = |persist| {
        format!(
            "{{type: bind, source: {path}, target: {}, x-persist: {persist}}}",
            first.target
        )
    };
    let is_missing_file =
        !is_requested(true) && has_file_extension(&path) && has_file_extension(&first.target);
    let (kind, what, help) = match (purpose, content) {
        (Some(purpose), LocalPathContent::Missing)
            if purpose == LocalMountPurpose::Source || is_missing_file =>
        {
            (
                StackFileFindingKind::Unreadable,
                format!("{path} does not exist"),
                format!("create it; or, for a new volume, write {}", long_syntax(true)),
            )
        }
        (None | Some(LocalMountPurpose::Data), LocalPathContent::File | LocalPathContent::EmptyFile) => (
            StackFileFindingKind::AmbiguousMount,
            format!("tasks may write data to the file {path}, but only a directory can be kept in a volume"),
            format!(
                "to keep the data, mount the file's directory instead. If the service only reads the file, add :ro. \
                 To discard its changes, write {}",
                long_syntax(false)
            ),
        ),
        (None, _) => (
            StackFileFindingKind::AmbiguousMount,
            format!(
                "cannot tell whether {path} holds data that must persist, or files that each deployment updates"
            ),
            format!(
                "for data, write {}: the directory is copied to a volume once. For configuration or code, add :ro, or \
                 write x-persist: false if tasks need a temporary writable copy",
                long_syntax(true)
            ),
        ),
        (Some(purpose), _) => return Some(purpose),
    };
    reader.add(kind, &first.location, what, help);
    None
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
        return;
    }
    if !mount.read_only && mount.persist.is_none() {
        let what = format!(
            "{path} is uploaded with each deployment as configuration or code; what a task writes to {target} is lost \
             when the task stops"
        );
        let help = "add :ro if the service only reads it. To keep a directory's data in a volume, set x-persist: true \
            in the mount's long syntax";
        reader.add(StackFileFindingKind::WritableCopy, &mount.location, what, help);
    }
    service.spec.uploads.push(UploadMount {
        path: target.clone(),
        read_only: mount.read_only,
    });
    let stored_separately = in_volumes.iter().filter(|other| source.contains(other));
    service.local_files.push(LocalFile {
        source: source.name.clone(),
        target: target.clone(),
        excluded: stored_separately.map(|other| other.name.clone()).collect(),
    });
}
