//! Exports a volume while the launcher pauses the tasks that write to it. This runs in the sandbox of the copy
//! process, whose root directory is the volume and whose stdin is a socket to the launcher.
//!
//! The archive is first written to a temporary file, so the length of the pause depends on the disk and not on the
//! client. The file is in the volume, and so is encrypted like the volume. It has no name, so no task sees it and
//! nothing remains after a crash. If the archive is too large for the file, it is sent while the tasks stay paused.

use super::archive::{exit_code, export_volume, stream};
use super::ledger::Ledger;
use crate::clock;
use crate::storage::reserve::FreeSpace;
use bulkhead_launcher_protocol::connection::SeqpacketConnection;
use bulkhead_launcher_protocol::message::LauncherError;
use rustix::fs::{Mode, OFlags};
use rustix::net::Shutdown;
use std::fs::File;
use std::io::{self, BufWriter, Seek, Write};
use std::os::fd::AsFd;
use std::path::Path;

/// The size of each write to the temporary file.
const BUFFER_BYTES: usize = 256 << 10;

/// A message from the launcher to the process that exports a volume: the number of paused tasks, or the
/// reason why the export has failed. The first message allows the process to read the volume. The second
/// confirms that no task ran meanwhile.
pub(crate) type PauseMessage = Result<usize, LauncherError>;

/// Writes a crash-consistent archive of `path` to stdout, and reports errors on stderr. Returns the exit code.
pub(crate) fn export(path: &str, ledger: Option<&Ledger>) -> i32 {
    exit_code(write_snapshot(Path::new(path), ledger).map(|()| true))
}

fn write_snapshot(path: &Path, ledger: Option<&Ledger>) -> io::Result<()> {
    let launcher = SeqpacketConnection::from_descriptor(io::stdin().as_fd().try_clone_to_owned()?)?;
    let paused_tasks = receive(&launcher)?;
    // Without the temporary file, the archive is the same, and the time limit still ends the pause.
    let file = (paused_tasks > 0).then(|| create_spool_file().ok()).flatten();
    let mut spool = TempFileBufferedWriter {
        file,
        has_space: leaves_headroom,
        output: stream(io::stdout().as_fd())?,
    };
    let output = PausedVolumeExportWriter {
        launcher: &launcher,
        output: &mut spool,
    };
    export_volume(path, ledger, BufWriter::with_capacity(BUFFER_BYTES, output))?;
    rustix::net::shutdown(&launcher, Shutdown::Write)?;
    receive(&launcher)?;
    spool.drain()
}

/// Has the launcher pause the tasks for a snapshot, and runs `work`. Fails unless they stayed paused until it had returned.
pub(crate) fn while_paused<T>(
    launcher: &SeqpacketConnection,
    work: impl FnOnce() -> io::Result<T>,
) -> io::Result<T> {
    launcher.send(&(), &[])?;
    receive(launcher)?;
    let result = work();
    rustix::net::shutdown(launcher, Shutdown::Write)?;
    result.and_then(|value| receive(launcher).map(|_| value))
}

/// Fails if the launcher has resumed the tasks.
pub(crate) fn check_paused(launcher: &SeqpacketConnection) -> io::Result<()> {
    if clock::wait_readable(launcher, Some(clock::monotonic()))? {
        receive(launcher)?;
    }
    Ok(())
}

/// Waits for the launcher's next [`PauseMessage`].
fn receive(launcher: &SeqpacketConnection) -> io::Result<usize> {
    match launcher.wait::<PauseMessage>()? {
        Some((message, _)) => message.map_err(io::Error::other),
        None => Err(io::Error::other(
            "the launcher exited during the copy, so the tasks have resumed",
        )),
    }
}

/// Creates the temporary file, and returns it with its size limit. The limit is half of the free space, so that the
/// tasks can write while the file is sent.
fn create_spool_file() -> io::Result<(File, u64)> {
    let file = rustix::fs::open(
        "/",
        OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC,
        Mode::empty(),
    )?;
    let space = rustix::fs::fstatvfs(&file)?;
    Ok((file.into(), space.f_bavail.saturating_mul(space.f_frsize) / 2))
}

/// Returns whether the headroom of the disk stays free after `bytes` are added to `file`. Concurrent exports would
/// otherwise each take half of the same free space.
fn leaves_headroom(file: &File, bytes: u64) -> bool {
    rustix::fs::fstatvfs(file).is_ok_and(|disk| {
        let free = FreeSpace::of(&disk);
        free.bytes.saturating_sub(bytes) >= free.headroom.bytes
    })
}

/// A writer for a volume export that fails as soon as the launcher has resumed the tasks that use the volume.
struct PausedVolumeExportWriter<'a, W> {
    launcher: &'a SeqpacketConnection,
    output: W,
}

impl<W: Write> Write for PausedVolumeExportWriter<'_, W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        check_paused(self.launcher)?;
        self.output.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.output.flush()
    }
}

/// A writer that buffers its data in a temporary file until the file reaches its size limit or
/// [`TempFileBufferedWriter::drain`] is called.
struct TempFileBufferedWriter<W> {
    /// The temporary file, and the number of bytes that may still be written to it.
    file: Option<(File, u64)>,
    /// Returns whether the disk has room for this many more bytes in the file.
    has_space: fn(&File, u64) -> bool,
    output: W,
}

impl<W: Write> TempFileBufferedWriter<W> {
    /// Writes the file's content to the output. Later data goes directly to the output.
    fn drain(&mut self) -> io::Result<()> {
        if let Some((mut file, _)) = self.file.take() {
            file.rewind()?;
            io::copy(&mut file, &mut self.output)?;
        }
        Ok(())
    }
}

impl<W: Write> Write for TempFileBufferedWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if let Some((file, room)) = &mut self.file
            && let Some(left) = room.checked_sub(bytes.len() as u64)
            && (self.has_space)(file, bytes.len() as u64)
        {
            *room = left;
            return file.write_all(bytes).map(|()| bytes.len());
        }
        self.drain()?;
        self.output.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.output.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffered_writer_spools_to_a_temporary_file_and_preserves_order() {
        let file = tempfile::tempfile().expect("a temporary file");
        let mut spool = TempFileBufferedWriter {
            file: Some((file, 5)),
            has_space: |_, _| true,
            output: Vec::new(),
        };
        spool.write_all(b"one ").expect("the file has room");
        assert!(spool.output.is_empty());
        spool.write_all(b"two ").expect("write to memory");
        spool.write_all(b"3").expect("write to memory");
        spool.drain().expect("the file is already drained");
        assert_eq!(spool.output, b"one two 3");
    }

    #[test]
    fn export_releases_its_temporary_file_once_others_have_taken_the_free_space() {
        let mut spool = TempFileBufferedWriter {
            file: Some((tempfile::tempfile().expect("a temporary file"), u64::MAX)),
            has_space: |_, _| true,
            output: Vec::new(),
        };
        spool.write_all(b"one ").expect("the disk has room");
        spool.has_space = |_, _| false;
        spool.write_all(b"two").expect("write to memory");
        assert!(spool.file.is_none());
        assert_eq!(spool.output, b"one two");
    }

    #[test]
    fn volume_copy_fails_if_the_paused_tasks_are_resumed_early() {
        let (launcher, other_end) = SeqpacketConnection::pair().expect("a socket pair");
        let mut writer = PausedVolumeExportWriter {
            launcher: &launcher,
            output: Vec::new(),
        };
        writer.write_all(b"one").expect("the tasks are paused");
        let message: PauseMessage = Err(LauncherError::busy("too slow"));
        other_end.send(&message, &[]).expect("the socket has room");
        assert_eq!(
            writer.write(b"two").expect_err("the pause has ended").to_string(),
            "too slow"
        );
        drop(other_end);
        assert!(writer.write(b"two").is_err());
        assert_eq!(writer.output, b"one");
    }
}
