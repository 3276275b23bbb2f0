//! Polls the file from which a daemon reads its join token.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;

use bulkhead_proto::limits::MAX_JOIN_TOKEN_BYTES;
use zeroize::Zeroizing;

/// A reader of a join token file that may not exist yet.
#[derive(Debug, Default)]
pub struct JoinTokenFile {
    /// The kind of the last logged read error, kept so that each poll does not log the same error again.
    logged: Option<io::ErrorKind>,
}

impl JoinTokenFile {
    /// Returns the token, or `None` if the file is missing, empty or unreadable. Logs an error if it is unreadable.
    pub fn poll(&mut self, path: &Path) -> Option<Zeroizing<String>> {
        match read(path) {
            Ok(token) => {
                self.logged = None;
                token
            }
            Err(error) => {
                if self.logged.replace(error.kind()) != Some(error.kind()) {
                    tracing::error!(
                        file = %path.display(),
                        uid = rustix::process::geteuid().as_raw(),
                        %error,
                        "cannot read the join token; make the file readable for this user"
                    );
                }
                None
            }
        }
    }
}

fn read(path: &Path) -> io::Result<Option<Zeroizing<String>>> {
    let file = match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        opened => opened?,
    };
    let mut text = Zeroizing::new(String::new());
    // The extra bytes let the parser report a file that is too long.
    file.take(MAX_JOIN_TOKEN_BYTES as u64 + 2)
        .read_to_string(&mut text)?;
    let token = text.trim();
    Ok((!token.is_empty()).then(|| Zeroizing::new(token.to_owned())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreadable_join_token_file_is_reported_and_missing_file_is_not() {
        let directory = tempfile::tempdir().expect("a directory");
        let mut file = JoinTokenFile::default();
        assert!(file.poll(&directory.path().join("missing")).is_none());
        assert_eq!(file.logged, None);
        assert!(file.poll(directory.path()).is_none());
        assert_eq!(file.logged, Some(io::ErrorKind::IsADirectory));
    }
}
