//! Gives a task the host's time zone.
//!
//! The task gets read-only copies of the files instead of bind mounts. A copy needs no allowlist entry and no id
//! mapping. It also hides the image's `/etc/localtime`, which is usually a symlink: a mount would follow that symlink,
//! and replace the definition of UTC.

use super::*;

/// Maximum size of a time zone file. The largest in the IANA database has a few KiB.
const MAX_FILE_BYTES: u64 = 1 << 20;

/// The contents of the time zone files that a task mounts, by path.
#[derive(Debug)]
pub(super) struct TimeZoneFiles(Vec<(String, Vec<u8>)>);

impl TimeZoneFiles {
    /// Reads the time zone files that the task mounts from the host. If the host lacks one (many have no
    /// `/etc/timezone`), the task sees the image's file.
    pub(super) fn read(spec: &TaskSpec) -> io::Result<Self> {
        let mut files = Vec::new();
        for mount in spec.bind_mounts.iter().filter(|mount| mount.is_time_zone()) {
            // Docker leaves an empty directory if it is asked to mount a missing file.
            if Path::new(&mount.source).is_file() {
                let mut content = Vec::new();
                File::open(&mount.source)?
                    .take(MAX_FILE_BYTES)
                    .read_to_end(&mut content)?;
                files.push((mount.path.clone(), content));
            }
        }
        Ok(Self(files))
    }

    /// Writes the time zone files to the top overlayfs layer, and returns a read-only mount for each.
    pub(super) fn stage(&self) -> io::Result<Vec<PendingMount>> {
        let mut mounts = Vec::new();
        for (path, content) in &self.0 {
            let staged = format!("s{path}");
            create_file(CWD, &staged, 0o644)?.write_all(content)?;
            mounts.push(PendingMount::new(
                path,
                clone_read_only(&staged)?,
                MountKind::Internal,
            ));
        }
        Ok(mounts)
    }
}
