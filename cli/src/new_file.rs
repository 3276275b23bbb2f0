//! Creates files for keys and backups: only their owner can read them, and they never replace an existing file.

use std::fs::{File, OpenOptions};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use crate::refusal::{Code, Refusal};

/// Makes a file that is not there yet, mode 0600. Called before what it is to hold is made, so that this cannot be lost
/// for want of a place.
pub(crate) fn claim(path: &Path) -> Result<File, Refusal> {
    let mut options = OpenOptions::new();
    options.write(true).create_new(true).mode(0o600);
    options.open(path).map_err(|error| unwritable(path, &error))
}

/// The folder that a path is in.
pub(crate) fn folder_of(path: &Path) -> &Path {
    let parent = path.parent().filter(|it| !it.as_os_str().is_empty());
    parent.unwrap_or(Path::new("."))
}

/// A file that cannot be written.
pub(crate) fn unwritable(path: &Path, error: &std::io::Error) -> Refusal {
    let place = path.display().to_string();
    let help = "name a new file in a writable folder with -o";
    Refusal::new(Code::Unwritable, place, error.to_string(), help)
}

/// Removes a file that was claimed and is of no use.
pub(crate) fn give_up(path: &Path) {
    // It was made for this alone; what stays is empty or worthless, and in the way of the next try, which says so.
    let _ = std::fs::remove_file(path);
}
