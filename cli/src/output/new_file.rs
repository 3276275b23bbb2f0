//! Creates files for keys and backups: only their owner can read them, and they never replace an existing file.

use std::fs::{File, OpenOptions};
use std::os::fd::AsFd as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use bulkhead_client::error::ResultExt as _;

use crate::error::{CliError, Code};

/// Creates a new file with mode 0600. Call this before generating the file's content, such as a key. An
/// unwritable path is then detected before there is any content to lose.
pub(crate) fn create_private(path: &Path) -> Result<File, CliError> {
    let mut options = OpenOptions::new();
    options.write(true).create_new(true).mode(0o600);
    options.open(path).map_err(|error| unwritable(path, &error))
}

/// Returns the error for a file that cannot be written.
pub(crate) fn unwritable(path: &Path, error: &std::io::Error) -> CliError {
    let subject = path.display().to_string();
    let help = "use -o to specify a new file in a writable directory";
    CliError::new(Code::Unwritable, subject, error.to_string(), help)
}

/// Removes a file from [`create_private`] that is no longer needed.
pub(crate) fn discard(path: &Path) {
    // Best effort: a leftover file is empty or useless, and the next attempt reports that it exists.
    let _ = std::fs::remove_file(path);
}

/// Opens stdout for binary data, or fails if it is a terminal. `help` shows how to redirect it.
pub(crate) fn binary_stdout(is_terminal: bool, help: &str) -> Result<File, CliError> {
    if is_terminal {
        return Err(CliError::new(
            Code::BadField,
            "output",
            "an archive cannot be written to a terminal",
            help,
        ));
    }
    // Write through a duplicate descriptor, because the CLI holds the lock on stdout.
    let output = std::io::stdout().as_fd().try_clone_to_owned();
    output.map(File::from).or_error(Code::Unwritable, "output", help)
}
