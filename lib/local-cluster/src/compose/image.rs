//! Writes the root file system of the nodes' image: the static binaries, the host's restic and two mount points, and nothing else.

use std::fs::File;
use std::io::{self, Write};
use std::path::PathBuf;

use tar::{Builder, EntryType, Header};

use super::DAEMON_UID;

/// The directories, with their owners and modes. A new volume inherits those of its mount point.
const DIRECTORIES: [(&str, u32, u32); 4] = [
    ("bin", 0, 0o755),
    ("data", 0, 0o755),
    ("data/manager", DAEMON_UID, 0o700),
    ("admin", DAEMON_UID, 0o700),
];

/// Writes the archive for `docker import`. `binaries` has the name and the path of each file of `/bin`, and `host_files`
/// the absolute paths of further files on the host and in the image.
pub(super) fn write(
    binaries: &[(&str, PathBuf)],
    host_files: &[(String, String)],
    output: impl Write,
) -> io::Result<()> {
    let mut archive = Builder::new(output);
    for (path, owner, mode) in DIRECTORIES {
        archive.append_data(
            &mut header(EntryType::Directory, owner, mode, 0),
            path,
            io::empty(),
        )?;
    }
    let binaries = binaries
        .iter()
        .map(|(name, path)| (path.clone(), format!("bin/{name}")));
    let others = host_files
        .iter()
        .map(|(source, target)| (PathBuf::from(source), target.trim_start_matches('/').to_owned()));
    for (source, target) in binaries.chain(others) {
        let file = File::open(source)?;
        let mut header = header(EntryType::Regular, 0, 0o755, file.metadata()?.len());
        archive.append_data(&mut header, target, file)?;
    }
    archive.finish()
}

fn header(kind: EntryType, owner: u32, mode: u32, size: u64) -> Header {
    let mut header = Header::new_gnu();
    header.set_entry_type(kind);
    header.set_uid(owner.into());
    header.set_gid(owner.into());
    header.set_mode(mode);
    header.set_size(size);
    header
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_image_has_executables_of_root_and_private_mount_points_of_the_daemons() {
        let binary = tempfile::NamedTempFile::new().expect("a file");
        std::fs::write(binary.path(), "ELF").expect("the file is writable");
        let mut bytes = Vec::new();
        let restic = (binary.path().display().to_string(), "/usr/bin/restic".to_owned());
        write(&[("bulkhead", binary.path().to_owned())], &[restic], &mut bytes)
            .expect("the archive is written");

        let mut found = Vec::new();
        let mut archive = tar::Archive::new(bytes.as_slice());
        for entry in archive.entries().expect("an archive") {
            let entry = entry.expect("an entry");
            let (path, header) = (entry.path().expect("a path"), entry.header());
            let (owner, mode) = (header.uid().expect("a UID"), header.mode().expect("a mode"));
            found.push(format!("{} {owner} {mode:o} {}", path.display(), entry.size()));
        }
        let expected = [
            "bin 0 755 0",
            "data 0 755 0",
            "data/manager 1879047936 700 0",
            "admin 1879047936 700 0",
            "bin/bulkhead 0 755 3",
            "usr/bin/restic 0 755 3",
        ];
        assert_eq!(found, expected);
    }
}
