//! Reads the files that a stack consists of. Every read has a size limit.

use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::path::Path;

/// Maximum size of a stack file or an environment file.
const MAX_FILE_BYTES: usize = 1 << 20;

/// Reads a text file. The error is the reason for the failure.
pub(crate) fn read_text(path: &Path) -> Result<String, String> {
    let content = read_limited(path, MAX_FILE_BYTES).map_err(|error| error.to_string())?;
    String::from_utf8(content).map_err(|_| "the file is not UTF-8".to_owned())
}

/// Reads a file, or stdin if the path is `-`. A file of more than `limit` bytes is an error and is never truncated.
pub fn read_limited(path: &Path, limit: usize) -> io::Result<Vec<u8>> {
    let source: Box<dyn Read> = if path.as_os_str() == "-" {
        Box::new(io::stdin())
    } else {
        Box::new(File::open(path)?)
    };
    let mut content = Vec::new();
    source.take(limit as u64 + 1).read_to_end(&mut content)?;
    if content.len() > limit {
        let reason = format!("the file exceeds the limit of {limit} bytes");
        return Err(io::Error::new(ErrorKind::FileTooLarge, reason));
    }
    Ok(content)
}
