//! Reads Debian packages and tar archives into memory. Nothing is unpacked to the disk, and no script runs.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::ops::Range;

use super::read_limited;

const MAX_UNPACKED_BYTES: u64 = 1 << 30;
const MAX_ENTRIES: usize = 100_000;
const MAX_LINK_DEPTH: usize = 8;
const MAX_XZ_MEMORY_KIB: u32 = 256 << 10;
/// The certificates in Debian's package `ca-certificates`, and the file into which its installation script would join them.
const CA_DIRECTORY: &str = "/usr/share/ca-certificates/";
const CA_BUNDLE: &str = "/etc/ssl/certs/ca-certificates.crt";
const AR_HEADER_BYTES: usize = 60;
const AR_SIZE_FIELD: Range<usize> = 48..58;

/// The regular files and links of an archive, by absolute path.
#[derive(Debug)]
pub(crate) struct Package(BTreeMap<String, PackageEntry>);

#[derive(Debug)]
enum PackageEntry {
    File(PackageFile),
    /// A symbolic or hard link to this absolute path.
    Link(String),
}

/// A regular file of a [`Package`].
#[derive(Debug)]
pub(crate) struct PackageFile {
    pub(crate) mode: u32,
    pub(crate) contents: Vec<u8>,
}

impl Package {
    /// Reads a Debian package, or a tar archive that may be compressed with gzip, xz or zstd.
    pub(crate) fn read(bytes: &[u8]) -> io::Result<Self> {
        Self::read_at_most(bytes, MAX_UNPACKED_BYTES)
    }

    fn read_at_most(bytes: &[u8], max_bytes: u64) -> io::Result<Self> {
        let compressed = bytes
            .strip_prefix(b"!<arch>\n")
            .map_or(Some(bytes), find_data_member);
        let compressed = compressed.ok_or_else(|| io::Error::other("it has no complete data.tar member"))?;
        let tar = decompress(compressed, max_bytes)?;
        let mut entries = BTreeMap::new();
        for (index, entry) in tar::Archive::new(tar.as_slice()).entries()?.enumerate() {
            if index == MAX_ENTRIES {
                return Err(io::Error::other(format!(
                    "it has more than {MAX_ENTRIES} entries"
                )));
            }
            let mut entry = entry?;
            let path = resolve("/", &String::from_utf8_lossy(&entry.path_bytes()));
            let target = String::from_utf8_lossy(&entry.link_name_bytes().unwrap_or_default()).into_owned();
            let value = match entry.header().entry_type() {
                tar::EntryType::Regular => {
                    let mode = entry.header().mode()? & 0o7777;
                    let mut contents = Vec::new();
                    entry.read_to_end(&mut contents)?;
                    PackageEntry::File(PackageFile { mode, contents })
                }
                tar::EntryType::Symlink => PackageEntry::Link(resolve(&format!("{path}/.."), &target)),
                tar::EntryType::Link => PackageEntry::Link(resolve("/", &target)),
                _ => continue,
            };
            entries.insert(path, value);
        }
        Ok(Self(entries).with_ca_bundle())
    }

    fn with_ca_bundle(mut self) -> Self {
        let certificates = self.files().filter(|(path, _)| path.starts_with(CA_DIRECTORY));
        let contents = Vec::from_iter(certificates.map(|(_, file)| file.contents.as_slice())).join(&b'\n');
        if !contents.is_empty() {
            let bundle = PackageEntry::File(PackageFile {
                mode: 0o644,
                contents,
            });
            self.0.entry(CA_BUNDLE.to_owned()).or_insert(bundle);
        }
        self
    }

    /// Returns the file at `path`, and follows links within the package.
    ///
    /// Debian merges `/lib`, `/lib64`, `/bin` and `/sbin` into `/usr`, and its packages use either path. So does this lookup.
    pub(crate) fn file(&self, path: &str) -> Option<&PackageFile> {
        let mut path = path;
        for _ in 0..MAX_LINK_DEPTH {
            let alias = path
                .strip_prefix("/usr")
                .map_or_else(|| format!("/usr{path}"), str::to_owned);
            match self.0.get(path).or_else(|| self.0.get(&alias))? {
                PackageEntry::File(file) => return Some(file),
                PackageEntry::Link(target) => path = target,
            }
        }
        None
    }

    /// Returns the regular files with their paths, sorted by path.
    pub(crate) fn files(&self) -> impl Iterator<Item = (&str, &PackageFile)> {
        self.0.iter().filter_map(|(path, entry)| match entry {
            PackageEntry::File(file) => Some((path.as_str(), file)),
            PackageEntry::Link(_) => None,
        })
    }
}

/// Decompresses gzip, xz or zstd, and returns other data unchanged.
pub(super) fn decompress(bytes: &[u8], max_bytes: u64) -> io::Result<Vec<u8>> {
    let reader: Box<dyn Read + '_> = match bytes {
        [0x1f, 0x8b, ..] => Box::new(flate2::bufread::MultiGzDecoder::new(bytes)),
        [0xfd, b'7', b'z', b'X', b'Z', 0, ..] => Box::new(lzma_rust2::XzReader::new_mem_limit(
            bytes,
            true,
            MAX_XZ_MEMORY_KIB,
        )),
        [0x28, 0xb5, 0x2f, 0xfd, ..] => Box::new(zstd::Decoder::with_buffer(bytes)?),
        _ => Box::new(bytes),
    };
    read_limited(reader, max_bytes)
}

/// Returns the member of a Debian package that holds its files. deb(5) allows only the plainest form of ar(5).
fn find_data_member(mut members: &[u8]) -> Option<&[u8]> {
    loop {
        let (header, rest) = members.split_at_checked(AR_HEADER_BYTES)?;
        let size: usize = str::from_utf8(&header[AR_SIZE_FIELD])
            .ok()?
            .trim_end()
            .parse()
            .ok()?;
        if header.starts_with(b"data.tar") {
            return rest.get(..size);
        }
        members = rest.get(size.next_multiple_of(2)..)?;
    }
}

/// Returns `path` as an absolute path without `.` and `..`. A relative path starts in `directory`.
fn resolve(directory: &str, path: &str) -> String {
    let directory = if path.starts_with('/') { "" } else { directory };
    let mut names = Vec::new();
    for name in directory.split('/').chain(path.split('/')) {
        match name {
            "" | "." => {}
            ".." => names.truncate(names.len().saturating_sub(1)),
            name => names.push(name),
        }
    }
    format!("/{}", names.join("/"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::parts::{TestEntry, deb};

    #[test]
    fn links_are_followed_only_within_the_package() {
        let bytes = deb(&[
            TestEntry::File("lib/liba.so.1.2", 0o644, b"a"),
            TestEntry::Symlink("lib/liba.so.1", "liba.so.1.2"),
            TestEntry::Symlink("lib64/ld.so", "/lib/liba.so.1"),
            TestEntry::Symlink("etc/outside", "../../../etc/passwd"),
            TestEntry::Symlink("etc/loop", "loop"),
        ]);
        let package = Package::read(&bytes).expect("the package is valid");
        let contents = |path| package.file(path).map(|file| file.contents.as_slice());
        for path in ["/lib/liba.so.1", "/lib64/ld.so", "/usr/lib/liba.so.1"] {
            assert_eq!(contents(path), Some(&b"a"[..]), "{path}");
        }
        assert_eq!(contents("/etc/outside"), None);
        assert_eq!(contents("/etc/loop"), None);
    }

    #[test]
    fn package_that_unpacks_beyond_the_limit_is_rejected() {
        let bytes = deb(&[TestEntry::File("zeros", 0o644, &[0; 10_000])]);
        assert!(Package::read_at_most(&bytes, 20_000).is_ok());
        let error = Package::read_at_most(&bytes, 10_000).expect_err("the package is too large");
        assert_eq!(error.to_string(), "it is larger than 10000 bytes");
    }

    #[test]
    fn package_with_ca_certificates_provides_their_bundle() {
        let bytes = deb(&[
            TestEntry::File("usr/share/ca-certificates/mozilla/b.crt", 0o644, b"b"),
            TestEntry::File("usr/share/ca-certificates/mozilla/a.crt", 0o644, b"a"),
            TestEntry::File("usr/share/doc/example.crt", 0o644, b"c"),
        ]);
        let package = Package::read(&bytes).expect("the package is valid");
        assert_eq!(package.file(CA_BUNDLE).expect("a bundle").contents, b"a\nb");
    }

    #[test]
    fn truncated_package_is_rejected() {
        let bytes = deb(&[TestEntry::File("a", 0o644, b"a")]);
        for length in 1..bytes.len() {
            assert!(Package::read(&bytes[..length]).is_err(), "{length}");
        }
    }
}
