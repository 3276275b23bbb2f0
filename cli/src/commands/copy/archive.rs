//! Checks a tar archive from a worker against the request for it. A worker is untrusted.
//!
//! A valid archive is one tree in depth-first order, and its root has the requested name. That of a task contains
//! only directories, regular files and symbolic links. Each entry's parent is a directory that an earlier entry
//! declared, so no entry can be written through a link.

use std::cell::Cell;
use std::collections::HashSet;
use std::ffi::OsStr;
use std::hash::{BuildHasher as _, RandomState};
use std::io::{self, BufWriter, Read, Write};
use std::path::{Component, Path, PathBuf};

use bulkhead_client::copy::CHUNK_BYTES;
use bulkhead_layer::volume::{
    VolumeArchiveReader, VolumeEntryKind, at, write_end, write_entry, write_ledger_file,
};
use tar::{EntryType, Header};

/// Maximum size of the headers of one entry, which hold its path and the target of a link.
const MAX_HEADER_BYTES: u64 = 16 << 10;
/// Maximum number of symbolic links in an archive. The check needs memory for each of them.
const MAX_LINKS: usize = 10_000_000;

/// An entry of a tar archive whose type and path have been validated.
pub(super) struct CheckedArchiveEntry {
    /// The path below the archive's root. It is empty for the root itself, and never contains `..`.
    pub(super) path: PathBuf,
    pub(super) kind: ArchiveEntryKind,
    pub(super) header: Header,
}

/// The type of an archive entry.
pub(super) enum ArchiveEntryKind {
    Directory,
    File { size_bytes: u64 },
    Link { target: PathBuf },
}

/// Calls `visit` with each entry of a tar archive and its content. `root` is the name that the archive's
/// top-level entry must have, or `None` for `.`.
///
/// Fails with [`io::ErrorKind::InvalidData`] at the first invalid entry, or the first entry outside `root`.
pub(super) fn for_each_entry(
    input: impl Read,
    root: Option<&OsStr>,
    mut visit: impl FnMut(CheckedArchiveEntry, &mut dyn Read) -> io::Result<()>,
) -> io::Result<()> {
    let allowance = Cell::new(MAX_HEADER_BYTES);
    let mut archive = tar::Archive::new(SizeLimitedReader {
        input,
        allowance: &allowance,
    });
    let mut tree = ArchiveTreeChecker::default();
    for entry in archive.entries()? {
        let mut entry = entry.map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => error,
            _ => invalid(format!("the archive is malformed: {error}")),
        })?;
        let name = entry.path()?.into_owned();
        let rejected = |problem: &str| invalid(format!("the archive's entry '{}' {problem}", name.display()));
        let kind = match (entry.header().entry_type(), entry.link_name()?, entry.size()) {
            (EntryType::Directory, _, 0) => ArchiveEntryKind::Directory,
            (EntryType::Regular, _, size_bytes) => ArchiveEntryKind::File { size_bytes },
            (EntryType::Symlink, Some(target), 0) => ArchiveEntryKind::Link {
                target: target.into_owned(),
            },
            _ => return Err(rejected("is not a directory, a regular file or a symbolic link")),
        };
        let path = below_root(&name, root).ok_or_else(|| rejected("was not requested"))?;
        tree.add(&path, &kind).map_err(rejected)?;
        let header = entry.header().clone();
        allowance.set(entry.size());
        visit(CheckedArchiveEntry { path, kind, header }, &mut entry)?;
        allowance.set(MAX_HEADER_BYTES);
    }
    if !tree.has_root {
        return Err(invalid("the archive is empty".to_owned()));
    }
    Ok(())
}

/// Copies the archive of a volume from `input` to `output`, and checks each entry before it is written.
///
/// The headers are encoded again, so that any other tar implementation reads exactly the entries that were
/// checked. If the copy fails, the output has no end marker.
pub(crate) fn copy_volume_archive(input: impl Read, output: impl Write) -> io::Result<()> {
    let mut output = BufWriter::with_capacity(CHUNK_BYTES, output);
    let mut archive = VolumeArchiveReader::new(input);
    let mut tree = ArchiveTreeChecker::default();
    while let Some(entry) = archive.next_entry(|name, data| write_ledger_file(&mut output, name, data))? {
        let added = tree.add_volume_entry(&entry.path, &entry.kind);
        added.map_err(|problem| {
            invalid(format!(
                "the archive's entry '{}' {problem}",
                entry.path.display()
            ))
        })?;
        write_entry(&mut output, &entry, &mut archive).map_err(|error| at(&entry.path, &error))?;
    }
    if !tree.has_root {
        return Err(invalid("the archive is empty".to_owned()));
    }
    write_end(&mut output)
}

/// Returns the error for a tar archive from a worker that is malformed, or contains files that were not
/// requested.
pub(super) fn invalid(reason: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason)
}

/// Returns the path of an entry below the archive's root, or `None` if the entry is not in that tree.
fn below_root(name: &Path, root: Option<&OsStr>) -> Option<PathBuf> {
    let mut parts = name.components().filter(|part| *part != Component::CurDir);
    if let Some(root) = root {
        parts.next().filter(|first| *first == Component::Normal(root))?;
    }
    let normal = |part| match part {
        Component::Normal(name) => Some(name),
        _ => None,
    };
    parts.map(normal).collect()
}

/// Checks that the entries of a tar archive form one directory tree in depth-first order.
#[derive(Default)]
struct ArchiveTreeChecker {
    has_root: bool,
    /// The deepest directory that may contain the next entry. The next entry may also be in one of its
    /// ancestors.
    open_directory: Option<PathBuf>,
    /// The hashes of the paths of all links.
    links: HashSet<u64>,
    hasher: RandomState,
}

impl ArchiveTreeChecker {
    fn add_volume_entry(&mut self, path: &Path, kind: &VolumeEntryKind) -> Result<(), &'static str> {
        let is_link = |path: &Path| self.links.contains(&self.hasher.hash_one(path));
        let kind = match kind {
            VolumeEntryKind::Directory => ArchiveEntryKind::Directory,
            VolumeEntryKind::HardLink { target } if target.ancestors().skip(1).any(is_link) => {
                return Err("is a hard link through a symbolic link");
            }
            VolumeEntryKind::HardLink { target } if !is_link(target) => {
                ArchiveEntryKind::File { size_bytes: 0 }
            }
            VolumeEntryKind::HardLink { target } | VolumeEntryKind::Symlink { target } => {
                ArchiveEntryKind::Link {
                    target: target.clone(),
                }
            }
            VolumeEntryKind::File { .. }
            | VolumeEntryKind::Fifo
            | VolumeEntryKind::Socket
            | VolumeEntryKind::Whiteout => ArchiveEntryKind::File {
                size_bytes: kind.stored_bytes(),
            },
        };
        self.add(path, &kind)
    }

    fn add(&mut self, path: &Path, kind: &ArchiveEntryKind) -> Result<(), &'static str> {
        let is_open = |parent| {
            self.open_directory
                .as_ref()
                .is_some_and(|open| open.starts_with(parent))
        };
        match path.parent() {
            None if self.has_root => return Err("appears twice"),
            None => self.has_root = true,
            Some(parent) if is_open(parent) => self.open_directory = Some(parent.to_owned()),
            Some(_) => return Err("is not in a directory of the archive"),
        }
        let hash = self.hasher.hash_one(path);
        if self.links.contains(&hash) {
            return Err("replaces a symbolic link");
        }
        match kind {
            ArchiveEntryKind::Directory => self.open_directory = Some(path.to_owned()),
            ArchiveEntryKind::File { .. } => {}
            // A worker follows the requested path if it is a link.
            ArchiveEntryKind::Link { .. } if path.parent().is_none() => return Err("is a symbolic link"),
            ArchiveEntryKind::Link { .. } if self.links.len() == MAX_LINKS => {
                return Err("exceeds the limit on symbolic links");
            }
            ArchiveEntryKind::Link { .. } => {
                self.links.insert(hash);
            }
        }
        Ok(())
    }
}

/// A reader that fails after `allowance` bytes. It limits the size of tar headers, which the tar library
/// reads into memory whatever their size. The end of the input is an error too, because a complete archive
/// has an end marker.
struct SizeLimitedReader<'a, R> {
    input: R,
    allowance: &'a Cell<u64>,
}

impl<R: Read> Read for SizeLimitedReader<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let allowance = self.allowance.get();
        match self.input.by_ref().take(allowance).read(buffer)? {
            0 if buffer.is_empty() => Ok(0),
            0 if allowance == 0 => Err(invalid(format!("a header exceeds {MAX_HEADER_BYTES} bytes"))),
            0 => Err(io::Error::new(
                io::ErrorKind::UnexpectedEof,
                "the archive is truncated",
            )),
            read => {
                self.allowance.set(allowance - read as u64);
                Ok(read)
            }
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Builds an archive with mode 6777 from entries such as `dir/`, `file`, `link -> target`, `hard => target` and
    /// `device!`. Each file contains `data`.
    pub(in crate::commands::copy) fn archive(entries: &[&str]) -> Vec<u8> {
        let mut archive = tar::Builder::new(Vec::new());
        for entry in entries {
            let (name, kind, target) = match Vec::from_iter(entry.split(' '))[..] {
                [name, "->", target] => (name, EntryType::Symlink, target),
                [name, "=>", target] => (name, EntryType::Link, target),
                _ if entry.ends_with('/') => (*entry, EntryType::Directory, ""),
                _ if entry.ends_with('!') => (*entry, EntryType::Char, ""),
                _ => (*entry, EntryType::Regular, ""),
            };
            let content: &[u8] = if kind == EntryType::Regular { b"data" } else { b"" };
            let mut header = Header::new_gnu();
            header.set_entry_type(kind);
            header.set_size(content.len() as u64);
            header.set_mode(0o6777);
            header.set_uid(70);
            header.set_gid(70);
            header.set_mtime(1_000);
            header.set_link_name_literal(target).expect("the target is short");
            let written = match header.as_old_mut().name.get_mut(..name.len()) {
                // The library refuses to write a path that is absolute or contains `..`.
                Some(field) => {
                    field.copy_from_slice(name.as_bytes());
                    header.set_cksum();
                    archive.append(&header, content)
                }
                None => archive.append_data(&mut header, name, content),
            };
            written.expect("writing to memory succeeds");
        }
        archive.into_inner().expect("writing to memory succeeds")
    }

    /// Returns the path, mode, owner and content of each entry.
    fn read(archive: &[u8], root: Option<&str>) -> Result<Vec<String>, io::ErrorKind> {
        let mut entries = Vec::new();
        let result = for_each_entry(archive, root.map(OsStr::new), |entry, content| {
            let (mode, uid) = (entry.header.mode()?, entry.header.uid()?);
            let content = io::read_to_string(content)?;
            entries.push(format!("{} {mode:o} {uid} {content}", entry.path.display()));
            Ok(())
        });
        result.map(|()| entries).map_err(|error| error.kind())
    }

    #[test]
    fn archive_from_a_worker_is_rejected_if_it_does_not_match_the_cp_request() {
        let valid = ["log/", "log/a/", "log/a/b", "log/c -> a/b", "log/d"];
        assert_eq!(read(&archive(&valid), Some("log")).map(|all| all.len()), Ok(5));
        let huge_name = format!("log/{}", "x".repeat(20_000));
        for entries in [
            &[][..],
            &[".bashrc"],
            &["log", ".bashrc"],
            &["log", "log"],
            &["log", "log/below-a-file"],
            &["log -> /etc/passwd"],
            &["log/", "log/../.bashrc"],
            &["log/", "/log/absolute"],
            &["log/", "log/undeclared/file"],
            &["log/", "log/link -> /etc", "log/link/file"],
            &["log/", "log/link -> /etc", "log/link/", "log/link/file"],
            &["log/", "log/a/", "log/a -> /etc", "log/a/file"],
            &["log/", "log/hard => /etc/passwd"],
            &["log/", "log/device!"],
            &["log/", &huge_name],
        ] {
            let result = read(&archive(entries), Some("log"));
            assert_eq!(result, Err(io::ErrorKind::InvalidData), "{entries:?}");
        }
    }

    #[test]
    fn exported_volume_keeps_its_entries_modes_and_owners() {
        let long_name = "x".repeat(200);
        let input = archive(&["./", "a/", "a/b", "link -> /etc", &long_name]);
        let mut output = Vec::new();
        copy_volume_archive(&input[..], &mut output).expect("the archive is valid");
        let entries = read(&output, None).expect("the copy is valid");
        assert_eq!(entries[2], "a/b 6777 70 data");
        assert_eq!(Ok(entries), read(&input, None));
    }

    #[test]
    fn exported_volume_may_have_hard_links_that_stay_inside_it() {
        let copy = |entries: &[&str]| copy_volume_archive(&archive(entries)[..], io::sink());
        copy(&["./", "a", "b => a"]).expect("the archive is valid");
        for entries in [
            &["./", "b => ../a"][..],
            &["./", "a -> /etc", "b => a/passwd"],
            &["./", "a -> /etc", "b => a", "b/", "b/passwd"],
        ] {
            assert!(copy(entries).is_err(), "{entries:?}");
        }
    }

    #[test]
    fn export_of_a_malicious_or_truncated_volume_produces_an_incomplete_archive() {
        let complete = archive(&["./", "a"]);
        for input in [
            &archive(&["./", "a", "../b"])[..],
            &complete[..complete.len() - 1_024],
        ] {
            let mut output = Vec::new();
            assert!(copy_volume_archive(input, &mut output).is_err());
            assert_eq!(output.len(), complete.len() - 1_024);
        }
    }
}
