//! Checks the format version of a data directory.
//!
//! The daemons discard records that they cannot decode, because a crash can leave such records. They therefore check the
//! format version first, so that they never discard the records of a newer release.
//!
//! This is a separate crate because the launcher must not link an async runtime.

use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

/// The file that holds the format version, as a decimal number.
const VERSION_FILE: &str = "format-version";
const MAX_FILE_BYTES: u64 = 64;

/// The reason why a daemon must not use a data directory.
#[derive(Debug, thiserror::Error)]
pub enum DataFormatError {
    /// The directory was written by a release with another format.
    #[error(
        "the data directory {directory} has format version {found}, but this binary ({binary}) reads only \
         version {supported}; nothing was changed. Install the release that last used the directory",
        binary = env!("CARGO_PKG_VERSION")
    )]
    Unsupported {
        /// The data directory.
        directory: PathBuf,
        /// The directory's format version.
        found: u32,
        /// The format version that this binary reads.
        supported: u32,
    },
    /// The file with the format version is corrupt.
    #[error(
        "{0} does not contain a format version; nothing was changed. Copy the file from a node of the same release"
    )]
    Malformed(PathBuf),
    /// The file with the format version cannot be accessed.
    #[error("cannot read or write {0}")]
    Io(PathBuf, #[source] io::Error),
}

/// Verifies that `directory` has the format version `supported`. A directory without a version is given that one.
///
/// # Errors
/// Fails without changing the directory if it has another version.
pub fn ensure_format(directory: &Path, supported: u32) -> Result<(), DataFormatError> {
    let path = directory.join(VERSION_FILE);
    let mut text = String::new();
    match File::open(&path).and_then(|file| file.take(MAX_FILE_BYTES).read_to_string(&mut text)) {
        Ok(_) => {}
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return write_version(&path, supported).map_err(|error| DataFormatError::Io(path, error));
        }
        Err(error) => return Err(DataFormatError::Io(path, error)),
    }
    match text.trim().parse::<u32>() {
        Ok(found) if found == supported => Ok(()),
        Ok(found) => Err(DataFormatError::Unsupported {
            directory: directory.to_owned(),
            found,
            supported,
        }),
        Err(_) => Err(DataFormatError::Malformed(path)),
    }
}

/// Writes the version file atomically, so that a power failure cannot leave it empty.
fn write_version(path: &Path, version: u32) -> io::Result<()> {
    let draft = path.with_extension("new");
    let mut file = File::options()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(&draft)?;
    writeln!(file, "{version}")?;
    file.sync_all()?;
    fs::rename(draft, path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_data_directory_gets_the_current_format_version_and_other_versions_are_rejected() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        ensure_format(directory.path(), 2).expect("a new directory");
        for other in [1, 3] {
            let error = ensure_format(directory.path(), other).expect_err("another version");
            assert!(
                matches!(error, DataFormatError::Unsupported { found: 2, .. }),
                "{error}"
            );
        }
        ensure_format(directory.path(), 2).expect("the version is unchanged");
    }

    #[test]
    fn corrupt_format_version_file_is_reported_and_not_overwritten() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let path = directory.path().join(VERSION_FILE);
        fs::write(&path, "two").expect("writable");
        let error = ensure_format(directory.path(), 1).expect_err("not a number");
        assert!(matches!(error, DataFormatError::Malformed(_)), "{error}");
        assert_eq!(fs::read(path).expect("readable"), b"two");
    }
}
