//! Reads a command's input from a file, or from stdin if the file is called '-'. Every read has a size limit.

use std::fs::File;
use std::io::{Error, ErrorKind, Read, Result as IoResult};
use std::path::Path;

use bulkhead_proto::limits::CHUNK_BYTES;
use zeroize::Zeroizing;

use crate::refusal::{Code, OrRefuse as _, Refusal};

/// What to do about most files that cannot be read.
pub(crate) const CHECK: &str = "check the path";

/// What was read, and from where.
pub(crate) struct Input {
    pub(crate) place: String,
    pub(crate) bytes: Zeroizing<Vec<u8>>,
}

impl Input {
    /// What was read, as text; empty where it is none.
    pub(crate) fn text(&self) -> &str {
        std::str::from_utf8(&self.bytes).unwrap_or_default()
    }
}

fn open(path: &Path) -> IoResult<Box<dyn Read>> {
    Ok(match path.as_os_str() == "-" {
        true => Box::new(std::io::stdin()),
        false => Box::new(File::open(path)?),
    })
}

fn place(path: &Path) -> String {
    match path.as_os_str() == "-" {
        true => "stdin".to_owned(),
        false => path.display().to_string(),
    }
}

/// Reads what may be secret: so many bytes at most, and one more, by which it shows that there are too many. `help` is for what cannot be
/// read.
pub(crate) fn read(path: &Path, most: usize, help: &str) -> Result<Input, Refusal> {
    // Room for all of it at once: a buffer that grows leaves copies behind that nobody wipes.
    let mut bytes = Zeroizing::new(Vec::with_capacity(most + 1));
    let read = open(path).and_then(|from| from.take(most as u64 + 1).read_to_end(&mut bytes));
    let place = place(path);
    read.or_refuse(Code::Unreadable, &place, help)?;
    Ok(Input { place, bytes })
}

/// What is in a file that is no secret. A longer one is an error, and never half read.
pub(crate) fn content(path: &Path, most: usize) -> IoResult<Vec<u8>> {
    let mut content = Vec::new();
    open(path)?.take(most as u64 + 1).read_to_end(&mut content)?;
    if content.len() > most {
        let why = format!("it has more than {most} bytes");
        return Err(Error::new(ErrorKind::FileTooLarge, why));
    }
    Ok(content)
}

/// The same of a file without which the command ends.
pub(crate) fn needed(path: &Path, most: usize) -> Result<Vec<u8>, Refusal> {
    content(path, most).map_err(|error| {
        let code = match error.kind() {
            ErrorKind::FileTooLarge => Code::OverLimit,
            _ => Code::Unreadable,
        };
        Refusal::new(code, place(path), error.to_string(), CHECK)
    })
}

/// The content of a reader in pieces that fit a message. A read error ends it early, and the receiver sees that it is too short.
pub(crate) fn chunks(mut from: impl Read) -> impl Iterator<Item = Vec<u8>> {
    std::iter::from_fn(move || {
        let mut chunk = Vec::with_capacity(CHUNK_BYTES);
        let read = from.by_ref().take(CHUNK_BYTES as u64).read_to_end(&mut chunk);
        (read.ok()? > 0).then_some(chunk)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_longer_file_is_refused_and_never_half_read() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        std::fs::write(file.path(), "1234").expect("written");
        assert_eq!(needed(file.path(), 4).as_deref(), Ok(&b"1234"[..]));
        assert_eq!(needed(file.path(), 3).map_err(|e| e.code()), Err(Code::OverLimit));
    }
}
