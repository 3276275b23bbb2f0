//! Reads input from a file, or from stdin if the file is called '-'. Every read has a size limit.

use std::fs::File;
use std::io::{ErrorKind, Read, Result as IoResult};
use std::path::Path;

use bulkhead_compose::read_limited;
use bulkhead_proto::limits::CHUNK_BYTES;
use zeroize::Zeroizing;

use crate::error::{CHECK_PATH_HINT, ClientError, Code, ResultExt as _};

/// The content that was read from a file or stdin, and the name of that source.
pub struct FileOrStdinContent {
    /// The file's path, or `stdin`.
    pub source: String,
    /// The content, which may be secret.
    pub bytes: Zeroizing<Vec<u8>>,
}

impl std::fmt::Debug for FileOrStdinContent {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "FileOrStdinContent({})", self.source)
    }
}

impl FileOrStdinContent {
    /// Returns the content as text, or an empty string if it is not UTF-8.
    pub fn text(&self) -> &str {
        std::str::from_utf8(&self.bytes).unwrap_or_default()
    }
}

fn open(path: &Path) -> IoResult<Box<dyn Read>> {
    Ok(if path.as_os_str() == "-" {
        Box::new(std::io::stdin())
    } else {
        Box::new(File::open(path)?)
    })
}

fn source_name(path: &Path) -> String {
    if path.as_os_str() == "-" {
        "stdin".to_owned()
    } else {
        path.display().to_string()
    }
}

/// Reads input that may be secret. Reads at most `limit` + 1 bytes, so that the caller can detect oversized input.
/// `help` is the hint for a read error.
pub fn read(path: &Path, limit: usize, help: &str) -> Result<FileOrStdinContent, ClientError> {
    // Allocate once: a growing buffer would leave unwiped copies behind.
    let mut bytes = Zeroizing::new(Vec::with_capacity(limit + 1));
    let read = open(path).and_then(|from| from.take(limit as u64 + 1).read_to_end(&mut bytes));
    let subject = source_name(path);
    read.or_error(Code::Unreadable, &subject, help)?;
    Ok(FileOrStdinContent {
        source: subject,
        bytes,
    })
}

/// Reads a non-secret file. An oversized file is an error and is never truncated.
pub fn read_required(path: &Path, limit: usize) -> Result<Vec<u8>, ClientError> {
    read_limited(path, limit).map_err(|error| {
        let code = match error.kind() {
            ErrorKind::FileTooLarge => Code::OverLimit,
            _ => Code::Unreadable,
        };
        ClientError::new(code, source_name(path), error.to_string(), CHECK_PATH_HINT)
    })
}

/// Splits a reader's content into chunks that each fit in one gRPC message. A read error ends the iterator
/// early. The receiver detects that error because it gets fewer bytes than it expects.
pub fn chunks(mut from: impl Read) -> impl Iterator<Item = Vec<u8>> {
    std::iter::from_fn(move || {
        let mut chunk = Vec::with_capacity(CHUNK_BYTES);
        let read = from.by_ref().take(CHUNK_BYTES as u64).read_to_end(&mut chunk);
        (read.ok()? > 0).then_some(chunk)
    })
}

/// Returns the directory that contains `path`.
pub fn parent_directory(path: &Path) -> &Path {
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    parent.unwrap_or(Path::new("."))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cli_rejects_an_oversized_input_file_instead_of_truncating_it() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        std::fs::write(file.path(), "1234").expect("the file is writable");
        assert_eq!(read_required(file.path(), 4).as_deref(), Ok(&b"1234"[..]));
        assert_eq!(
            read_required(file.path(), 3).map_err(|e| e.code()),
            Err(Code::OverLimit)
        );
    }
}
