//! Writes the files of a support bundle to a compressed tar archive of bounded size, and records the missing ones.

use std::io::{self, Write};

use bulkhead_proto::text::{is_printable, printable, printable_lines};
use flate2::Compression;
use flate2::write::GzEncoder;

use crate::error::CliError;
use crate::output::text;

/// Maximum total size of the files, before compression.
const MAX_BYTES: usize = 1 << 30;

/// A file of the bundle.
#[derive(Debug)]
pub(super) struct BundleFile {
    pub(super) path: String,
    /// The content, or the reason why it is missing.
    pub(super) content: Result<String, String>,
}

impl BundleFile {
    pub(super) fn new(path: impl Into<String>, content: Result<String, CliError>) -> Self {
        Self {
            path: path.into(),
            content: content.map_err(|error| error.one_line()),
        }
    }
}

/// An archive whose files are all in one directory.
pub(super) struct BundleArchive<W: Write> {
    builder: tar::Builder<GzEncoder<W>>,
    directory: String,
    remaining_bytes: usize,
    /// One line for each missing file.
    failures: Vec<String>,
}

impl<W: Write> BundleArchive<W> {
    pub(super) fn new(writer: W, directory: String) -> Self {
        Self {
            builder: tar::Builder::new(GzEncoder::new(writer, Compression::default())),
            directory,
            remaining_bytes: MAX_BYTES,
            failures: Vec::new(),
        }
    }

    /// Adds a file, or records why it is missing. Control characters are escaped, because a node chooses its text and
    /// the reader views it in a terminal.
    pub(super) fn add(&mut self, file: BundleFile) -> io::Result<()> {
        let reason = match file.content.map(|content| printable_lines(&content)) {
            Ok(_) if !is_safe_path(&file.path) => "a manager has sent an invalid name".to_owned(),
            Ok(content) if content.len() <= self.remaining_bytes => {
                self.remaining_bytes -= content.len();
                return self.append(&file.path, &content);
            }
            Ok(_) => format!("the bundle would exceed {}", text::bytes(MAX_BYTES as u64)),
            Err(reason) => reason,
        };
        self.failures.push(printable(&format!("{}: {reason}", file.path)));
        Ok(())
    }

    /// Completes the archive with `missing.txt`, and returns the lines of that file.
    pub(super) fn finish(mut self) -> io::Result<Vec<String>> {
        self.failures.sort();
        let list: String = self.failures.iter().map(|line| format!("{line}\n")).collect();
        self.append("missing.txt", &list)?;
        self.builder.into_inner()?.finish()?.flush()?;
        Ok(self.failures)
    }

    fn append(&mut self, path: &str, content: &str) -> io::Result<()> {
        let mut header = tar::Header::new_gnu();
        header.set_size(content.len() as u64);
        header.set_mode(0o600);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(text::now_ms().unsigned_abs() / 1_000);
        let path = format!("{}/{path}", self.directory);
        self.builder.append_data(&mut header, path, content.as_bytes())
    }
}

/// Returns whether `path`, which may have the name of a node, stays in the bundle's directory and has no control characters.
/// The tar library checks only the first 100 bytes of a longer path.
fn is_safe_path(path: &str) -> bool {
    is_printable(path) && path.split(['/', '\\']).all(|part| part != "..")
}

#[cfg(test)]
mod tests {
    use flate2::read::GzDecoder;

    use super::*;

    #[test]
    fn bundle_escapes_control_characters_and_lists_failed_and_oversized_files() {
        let mut bytes = Vec::new();
        let mut archive = BundleArchive::new(&mut bytes, "b".to_owned());
        archive.remaining_bytes = 20;
        for (path, content) in [
            ("log", Ok("\x1b[2J\n")),
            ("large", Ok("01234567890123456789")),
            ("failed", Err("down\nforged: line")),
        ] {
            let content = content.map(str::to_owned).map_err(str::to_owned);
            archive
                .add(BundleFile {
                    path: path.to_owned(),
                    content,
                })
                .expect("memory is writable");
        }
        let failures = archive.finish().expect("memory is writable");

        let mut unpacked = tar::Archive::new(GzDecoder::new(&*bytes));
        let read = |entry: io::Result<tar::Entry<'_, _>>| {
            let entry = entry.expect("an entry");
            let path = entry.path().expect("a path").display().to_string();
            (path, io::read_to_string(entry).expect("text"))
        };
        let files = Vec::from_iter(unpacked.entries().expect("an archive").map(read));
        let [(log_path, log), (list_path, list)] = &files[..] else {
            panic!("{files:?}")
        };
        assert_eq!((&**log_path, &**list_path), ("b/log", "b/missing.txt"));
        assert!(log.ends_with("[2J\n") && !log.contains('\x1b'), "{log:?}");
        assert_eq!(Vec::from_iter(list.lines()), failures);
        assert!(
            failures[0].starts_with("failed: down") && failures[1].starts_with("large: "),
            "{failures:?}"
        );
    }

    #[test]
    fn name_from_a_manager_cannot_put_a_file_outside_the_bundle() {
        let mut archive = BundleArchive::new(Vec::new(), "b".to_owned());
        let long = "a".repeat(100);
        for name in [format!("{long}/../../../.profile"), "\x1b[2J".to_owned()] {
            let file = BundleFile::new(format!("workers/{name}"), Ok(String::new()));
            archive.add(file).expect("memory is writable");
        }
        assert_eq!(archive.finish().expect("memory is writable").len(), 2);
    }
}
