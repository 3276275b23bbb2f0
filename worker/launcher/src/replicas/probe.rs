//! Detects a hung disk, which DRBD does not report, with a periodic flushed write (invariant 8).

use crate::clock;
use bulkhead_launcher_protocol::message::is_disk_full;
use rustix::fs::{Mode, OFlags};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::thread::{Builder, JoinHandle};
use std::time::Duration;

const PROBE_INTERVAL: Duration = Duration::from_secs(2);

/// A probe that writes only while its result is polled. Each write has a thread, which may never return.
#[derive(Debug, Default)]
pub(crate) struct DiskProbe {
    file: Option<File>,
    write: Option<JoinHandle<io::Result<File>>>,
    next_write_at: Duration,
    /// The start of the first write after the last successful one.
    waiting_since: Option<Duration>,
}

impl DiskProbe {
    /// Starts a write in `directory` if one is due. Returns for how long writes have hung or failed.
    pub(crate) fn poll(&mut self, directory: PathBuf) -> Duration {
        let now = clock::monotonic();
        if let Some(Ok(result)) = self
            .write
            .take_if(|write| write.is_finished())
            .map(JoinHandle::join)
        {
            // The copies are preallocated, so they work on a full disk.
            if result.as_ref().err().is_none_or(is_disk_full) {
                self.waiting_since = None;
            }
            self.file = result.ok();
        }
        if self.write.is_none() && now >= self.next_write_at {
            self.next_write_at = now + PROBE_INTERVAL;
            let file = self.file.take();
            // A lack of threads says nothing about the disk.
            if let Ok(write) = Builder::new().spawn(move || write_flushed(file, &directory)) {
                self.write = Some(write);
                self.waiting_since.get_or_insert(now);
            }
        }
        now - self.waiting_since.unwrap_or(now)
    }
}

fn write_flushed(file: Option<File>, directory: &Path) -> io::Result<File> {
    let flags = OFlags::TMPFILE | OFlags::WRONLY | OFlags::CLOEXEC;
    let file = match file {
        Some(file) => file,
        None => rustix::fs::open(directory, flags, Mode::empty())?.into(),
    };
    file.write_all_at(&[1], 0)?;
    file.sync_data()?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_counts_as_stalled_until_a_write_succeeds() -> io::Result<()> {
        let directory = tempfile::tempdir()?;
        let mut probe = DiskProbe::default();
        for (name, is_healthy) in [("missing", false), (".", true)] {
            probe.next_write_at = Duration::ZERO;
            probe.poll(directory.path().join(name));
            probe.next_write_at = Duration::MAX;
            clock::poll_until(Duration::from_secs(120), "the write hangs", || {
                Ok(probe.write.as_ref().is_some_and(JoinHandle::is_finished))
            })?;
            assert_eq!(probe.poll(PathBuf::new()).is_zero(), is_healthy);
        }
        Ok(())
    }
}
