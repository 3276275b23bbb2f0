//! Detects that a local directory changes while it is copied. Such a copy of a database may be corrupt.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use bulkhead_compose::LocalFileAccess;

/// Runs `copy`, and fails if anything in `directory` has changed meanwhile.
pub(super) fn copy_while_idle(
    file_access: &LocalFileAccess,
    directory: &Path,
    copy: impl FnOnce() -> io::Result<()>,
) -> io::Result<()> {
    let before = fingerprint(file_access, directory)?;
    let copied = copy();
    if fingerprint(file_access, directory)? != before {
        return Err(io::Error::other(format!(
            "{} changed while it was copied; stop the programs that write to it, and deploy again",
            directory.display()
        )));
    }
    copied
}

/// Hashes the names, sizes and change times of all entries, in any order.
fn fingerprint(file_access: &LocalFileAccess, directory: &Path) -> io::Result<u64> {
    let mut sum = 0_u64;
    let walked = file_access.walk(directory, &[], |entry| {
        let (metadata, mut hasher) = (&entry.metadata, DefaultHasher::new());
        (
            &entry.name,
            metadata.len(),
            metadata.ctime(),
            metadata.ctime_nsec(),
        )
            .hash(&mut hasher);
        sum = sum.wrapping_add(hasher.finish());
        Ok(())
    });
    walked.map_err(io::Error::other)?;
    Ok(sum)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_during_the_copy_fails_it() {
        let directory = tempfile::tempdir().expect("a directory");
        let table = directory.path().join("table");
        std::fs::write(&table, "rows").expect("the file is writable");
        let (application, _) = bulkhead_compose::load(&bulkhead_compose::LoadOptions {
            files: vec![table.clone()],
            ..Default::default()
        });
        let access = &application.file_access;
        copy_while_idle(access, directory.path(), || Ok(())).expect("nothing has changed");
        let error = copy_while_idle(access, directory.path(), || std::fs::write(&table, "more rows"))
            .expect_err("the file has changed");
        assert!(
            error.to_string().contains("changed while it was copied"),
            "{error}"
        );
    }
}
