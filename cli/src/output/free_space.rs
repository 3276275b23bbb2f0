//! Stops a download before it fills the disk. A worker decides how large an archive is, and a backup often shares a
//! file system with a manager's Raft log.

use std::fs::File;
use std::io::{self, Write};

/// The disk space that a download must leave free. On a small file system, it must leave only 5% free.
const MAX_RESERVE_BYTES: u64 = 2 << 30;

/// A writer that fails with [`io::ErrorKind::StorageFull`] instead of using the last free space of a file system. It
/// does not limit a pipe.
pub(crate) struct FreeSpaceCheckingWriter(pub(crate) File);

impl Write for FreeSpaceCheckingWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.0.metadata()?.is_file() {
            require_free_space(&self.0, bytes.len() as u64)?;
        }
        self.0.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

/// Fails with [`io::ErrorKind::StorageFull`] if writing `bytes` more to `file` would leave its file system
/// nearly full.
pub(crate) fn require_free_space(file: &File, bytes: u64) -> io::Result<()> {
    let space = rustix::fs::fstatvfs(file)?;
    let [total, free] = [space.f_blocks, space.f_bavail].map(|blocks| blocks.saturating_mul(space.f_frsize));
    check_reserve(total, free.saturating_sub(bytes))
}

fn check_reserve(total_bytes: u64, free_bytes: u64) -> io::Result<()> {
    let reserve = MAX_RESERVE_BYTES.min(total_bytes / 20);
    if free_bytes < reserve {
        let reason = format!(
            "the download would leave less than {} MiB free on its file system",
            reserve >> 20
        );
        return Err(io::Error::new(io::ErrorKind::StorageFull, reason));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn download_stops_before_it_fills_the_disk() {
        for (total, reserve) in [(2_000, 100), (1 << 40, 2 << 30)] {
            assert!(check_reserve(total, reserve).is_ok());
            assert!(check_reserve(total, reserve - 1).is_err());
        }
    }
}
