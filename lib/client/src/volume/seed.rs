//! Fills a new volume with a copy of a local directory.

use std::io::{self, BufWriter, Read as _, Write};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use bulkhead_compose::{LocalDirectoryEntry, LocalDirectoryEntryKind, LocalFileAccess, LocalFileError};
use bulkhead_layer::local::{LEDGER_STATE_NAME, LedgerState};
use bulkhead_layer::volume::write_ledger_file;
use bulkhead_proto::Digest;
use bulkhead_proto::wire::Volume;
use bulkhead_trust::{Target, TargetHasher};
use tokio::task::spawn_blocking;

use super::{VolumeLifetime, find_or_create, replace};
use crate::connection::ApiConnection;
use crate::copy::{self, CopyRequest, CopyWarnings};
use crate::error::{ClientError, Code, ResultExt as _};

/// The highest uid or gid that exists in a task.
const MAX_TASK_ID: u32 = 65_534;

/// A local directory with which a new volume starts.
pub(crate) struct SeedSource {
    pub(crate) file_access: LocalFileAccess,
    pub(crate) directory: PathBuf,
    /// The record of its files, if deployments apply their edits. Without it, they would count as the writes of tasks.
    pub(crate) ledger: Option<LedgerState>,
}

/// Copies `source` to the volume `wanted` on `node`. Fails if a task has ever used the volume.
///
/// The copy gets the volume's name only when it is complete, so an interrupted copy leaves the volume unused. A new
/// volume expires unless a service mounts it. `signed` is the digest from [`hash_directory`], if the archive is signed.
pub(crate) async fn seed(
    connection: &mut ApiConnection,
    wanted: &Volume,
    node: String,
    source: SeedSource,
    signed: Option<Digest>,
) -> Result<CopyWarnings, ClientError> {
    let volume = find_or_create(connection, wanted, VolumeLifetime::Provisional).await?;
    if volume.may_have_data() {
        let (subject, reason) = (
            format!("volume {}", wanted.name),
            "another command has just created the volume",
        );
        return Err(ClientError::new(
            Code::Conflict,
            subject,
            reason,
            "repeat the command",
        ));
    }
    let fill = async |connection: &mut ApiConnection, import: CopyRequest| {
        let import = import.signed_as(&wanted.stack, signed).of_plain_files();
        copy::send(connection, import, move |archive| {
            super::idle::copy_while_idle(&source.file_access, &source.directory, || {
                write_archive(&source, archive)
            })
        })
        .await
    };
    replace(connection, &volume, node, VolumeLifetime::Provisional, fill).await
}

/// Returns the size and the digest of the archive that [`seed`] sends for `source`, as long as it does not change.
pub(crate) async fn hash_directory(source: SeedSource) -> Result<Target, ClientError> {
    let subject = source.directory.display().to_string();
    let hashed = spawn_blocking(move || {
        let mut hasher = TargetHasher::default();
        write_archive(&source, &mut hasher).map(|()| hasher.target())
    });
    let hashed = hashed.await.or_error(Code::Internal, &subject, "try again")?;
    hashed.or_error(Code::Unreadable, &subject, "check the source")
}

/// Writes a directory as a tar archive, with owners, modes and times. Symlinks are not followed. Sockets, pipes and
/// devices hold no data, and are skipped.
fn write_archive(source: &SeedSource, output: impl Write) -> io::Result<()> {
    let mut archive = tar::Builder::new(BufWriter::with_capacity(copy::CHUNK_BYTES, output));
    if let Some(state) = &source.ledger {
        write_ledger_file(
            archive.get_mut(),
            LEDGER_STATE_NAME,
            serde_json::to_vec(state)?.as_slice(),
        )?;
    }
    let walked = source
        .file_access
        .walk(&source.directory, &[], |entry| append(&mut archive, entry));
    walked.map_err(|error| match error {
        LocalFileError::Io(error) => error,
        denial => io::Error::other(denial),
    })?;
    archive.into_inner()?.flush()
}

fn append(archive: &mut tar::Builder<impl Write>, entry: LocalDirectoryEntry) -> io::Result<()> {
    let LocalDirectoryEntry { name, metadata, kind } = entry;
    if metadata.uid().max(metadata.gid()) > MAX_TASK_ID {
        let reason = format!(
            "its owner or group is above {MAX_TASK_ID}, the highest ID in a task; change it with chown"
        );
        return Err(io::Error::other(reason));
    }
    let name = if name.as_os_str().is_empty() {
        Path::new(".")
    } else {
        name.as_path()
    };
    let mut header = tar::Header::new_gnu();
    header.set_metadata(&metadata);
    match kind {
        LocalDirectoryEntryKind::Directory => archive.append_data(&mut header, name, io::empty()),
        LocalDirectoryEntryKind::File(file) => {
            let mut content = file.take(metadata.len());
            archive.append_data(&mut header, name, &mut content)?;
            match content.limit() {
                0 => Ok(()),
                _ => Err(io::Error::other("the file became shorter while it was copied")),
            }
        }
        LocalDirectoryEntryKind::Symlink(target) => archive.append_link(&mut header, name, target),
        LocalDirectoryEntryKind::Special => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::{PermissionsExt as _, symlink};
    use std::os::unix::net::UnixListener;

    use super::*;

    #[test]
    fn archive_keeps_modes_and_symlinks_and_skips_sockets() {
        let directory = tempfile::tempdir().expect("a directory");
        let owner = directory.path().metadata().expect("the directory exists");
        let is_task_id = owner.uid().max(owner.gid()) <= MAX_TASK_ID;
        if !bulkhead_test_requirements::has("a user whose IDs exist in a task", is_task_id) {
            return;
        }
        let at = |name: &str| directory.path().join(name);
        fs::write(at("table"), "rows").expect("the file is writable");
        for (name, mode) in [("", 0o750), ("table", 0o600)] {
            fs::set_permissions(at(name), fs::Permissions::from_mode(mode)).expect("set the mode");
        }
        symlink("/etc", at("link")).expect("create the symlink");
        let _socket = UnixListener::bind(at("socket")).expect("bind the socket");
        let mut bytes = Vec::new();
        let (application, _) = bulkhead_compose::load(&bulkhead_compose::LoadOptions {
            files: vec![at("table")],
            ..Default::default()
        });
        let source = SeedSource {
            file_access: application.file_access,
            directory: directory.path().to_owned(),
            ledger: None,
        };
        write_archive(&source, &mut bytes).expect("the directory is readable");

        let mut archive = tar::Archive::new(&bytes[..]);
        let entries = archive.entries().expect("a tar archive").map(|entry| {
            let entry = entry.expect("an entry");
            let mode = entry.header().mode().expect("a mode") & 0o777;
            format!(
                "{} {mode:o} {}",
                entry.path().expect("a path").display(),
                entry.size()
            )
        });
        let mut listing: Vec<String> = entries.collect();
        listing.sort();
        assert_eq!(listing, [". 750 0", "link 777 0", "table 600 4"]);
    }
}
