//! Restores holes with restic 0.14, which would allocate each file's full size.
//!
//! restic first restores the tree with empty files, and thus all metadata and links. The content then comes from `restic dump`, whose
//! archive lacks hard links and special files. That downloads the data twice.

use super::error::BackupError;
use super::restic::Restic;
use bulkhead_launcher_protocol::backup::SnapshotSummary;
use bulkhead_layer::volume::{VolumeArchiveReader, VolumeEntryKind};
use std::fs::File;
use std::io::{self, BufReader, Read};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

/// The smallest hole that a file system stores.
const ZERO_BLOCK: [u8; 4_096] = [0; 4_096];
const BUFFER_BYTES: usize = 64 << 10;

/// Returns whether the holes of `snapshot`, if filled, would take more than a tenth of the space that its data leaves free.
pub(super) fn needs_holes(snapshot: &SnapshotSummary, free_bytes: u64) -> bool {
    let data_bytes = snapshot.size_bytes.saturating_sub(snapshot.hole_bytes);
    snapshot.hole_bytes > free_bytes.saturating_sub(data_bytes) / 10
}

/// Restores the snapshot `id`, whose files have `size_bytes`, under `target`. restic checks the hash of all data that it dumps.
pub(super) fn restore(restic: &Restic, id: &str, size_bytes: u64, target: &str) -> Result<(), BackupError> {
    restic.run_without_content(&["restore", "--no-lock", "--no-cache", "--target", target, id])?;
    let target = PathBuf::from(target);
    let filled_bytes = restic.run_into(&["dump", "--no-lock", id, "/"], move |archive| {
        fill_files(archive, &target)
    })?;
    // A file that the archive lacks would stay empty.
    if filled_bytes != size_bytes {
        return Err(BackupError::Incomplete(id.to_owned()));
    }
    Ok(())
}

/// Writes the content of the files in `archive`, and returns the sum of their sizes.
fn fill_files(archive: impl Read, target: &Path) -> io::Result<u64> {
    let mut filled_bytes = 0;
    let mut input = BufReader::with_capacity(BUFFER_BYTES, archive);
    let mut archive = VolumeArchiveReader::without_xattrs(&mut input);
    while let Some(entry) = archive.next_entry(|_, _| Ok(()))? {
        if let VolumeEntryKind::File { size_bytes, .. } = entry.kind {
            fill_file(&target.join(entry.path), size_bytes, &mut archive)?;
            filled_bytes += size_bytes;
        }
    }
    io::copy(&mut input, &mut io::sink())?;
    Ok(filled_bytes)
}

fn fill_file(path: &Path, size_bytes: u64, content: &mut impl Read) -> io::Result<()> {
    let file = File::options()
        .write(true)
        .custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK)
        .open(path)?;
    let restored = file.metadata()?;
    file.set_len(size_bytes)?;
    let mut buffer = ZERO_BLOCK;
    for offset in (0..size_bytes).step_by(buffer.len()) {
        let length = usize::try_from(size_bytes - offset)
            .unwrap_or(usize::MAX)
            .min(buffer.len());
        content.read_exact(&mut buffer[..length])?;
        if buffer[..length] != ZERO_BLOCK[..length] {
            file.write_all_at(&buffer[..length], offset)?;
        }
    }
    // In a user namespace, a write clears the setuid and setgid bits.
    file.set_permissions(restored.permissions())?;
    file.set_modified(restored.modified()?)
}
