//! Reads files with a size limit. Paths that a stack file names go through [`crate::LocalFileAccess`] instead.

use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::path::Path;

/// Maximum size of a stack file or an environment file.
pub(crate) const MAX_TEXT_BYTES: usize = 1 << 20;

/// Reads a file, or stdin if the path is `-`. A file of more than `limit` bytes is an error and is never truncated.
pub fn read_limited(path: &Path, limit: usize) -> io::Result<Vec<u8>> {
    if path.as_os_str() == "-" {
        read_into(Vec::new(), io::stdin(), limit)
    } else {
        read_file(File::open(path)?, limit)
    }
}

/// Reads an open file with a size limit, like [`read_limited`].
pub(crate) fn read_file(file: File, limit: usize) -> io::Result<Vec<u8>> {
    // Allocate once: a growing buffer would leave copies of a secret behind.
    let size = usize::try_from(file.metadata()?.len()).map_or(limit, |size| size.min(limit));
    read_into(Vec::with_capacity(size + 1), file, limit)
}

/// Converts the content of a text file to a string.
pub(crate) fn into_text(content: Vec<u8>) -> io::Result<String> {
    String::from_utf8(content).map_err(|_| io::Error::new(ErrorKind::InvalidData, "the file is not UTF-8"))
}

fn read_into(mut content: Vec<u8>, source: impl Read, limit: usize) -> io::Result<Vec<u8>> {
    source.take(limit as u64 + 1).read_to_end(&mut content)?;
    if content.len() > limit {
        let reason = format!("the file exceeds the limit of {limit} bytes");
        return Err(io::Error::new(ErrorKind::FileTooLarge, reason));
    }
    Ok(content)
}
