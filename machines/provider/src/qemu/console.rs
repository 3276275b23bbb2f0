//! The files to which QEMU appends its own errors and a guest's console output.

use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::path::Path;

use crate::MAX_CONSOLE_BYTES;
use crate::error::if_exists;

/// The size above which a log is shortened.
const MAX_LOG_BYTES: u64 = 1 << 20;

/// Returns the last [`MAX_CONSOLE_BYTES`] of a log. A missing log is empty.
pub(super) fn read_tail(path: &Path) -> io::Result<Vec<u8>> {
    let mut tail = Vec::new();
    if let Some(mut file) = if_exists(File::open(path))? {
        let start = file.metadata()?.len().saturating_sub(MAX_CONSOLE_BYTES as u64);
        file.seek(SeekFrom::Start(start))?;
        file.take(MAX_CONSOLE_BYTES as u64).read_to_end(&mut tail)?;
    }
    Ok(tail)
}

/// Shortens a log that is too long to its tail. Output that arrives meanwhile may be lost.
pub(super) fn trim(path: &Path) -> io::Result<()> {
    if if_exists(fs::metadata(path))?.is_none_or(|metadata| metadata.len() <= MAX_LOG_BYTES) {
        return Ok(());
    }
    let tail = read_tail(path)?;
    let mut file = File::options().append(true).open(path)?;
    file.set_len(0)?;
    file.write_all(&tail)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_log_is_shortened_and_its_writer_continues_at_the_end() {
        let directory = tempfile::tempdir().expect("directory");
        let path = directory.path().join("log");
        let mut writer = File::options()
            .create(true)
            .append(true)
            .open(&path)
            .expect("create");
        writer
            .write_all(("x".repeat(2 << 20) + "old").as_bytes())
            .expect("write");
        trim(&path).expect("trim");
        writer.write_all(b"new").expect("write");
        let log = fs::read(&path).expect("read");
        assert!(log.len() == MAX_CONSOLE_BYTES + 3 && log.ends_with(b"xoldnew"));
    }
}
