//! Searches files, the memory of processes and plain bytes for the value of a secret.

use std::fs;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;

use data_encoding::{BASE64, HEXLOWER, HEXUPPER};
use memchr::memmem;

use crate::system::{MemoryMapping, mappings};

/// The number of bytes that the secret scan reads at a time. Consecutive reads overlap, so the scan also
/// finds a value that spans two reads.
const CHUNK_BYTES: usize = 1 << 20;
/// The number of bytes by which consecutive reads of the secret scan overlap. An encoded secret value must
/// not be longer than this.
const OVERLAP_BYTES: usize = 1 << 10;

/// Search patterns for a secret value, one for each encoding in which the value might appear.
#[derive(Debug, Clone)]
pub struct LeakedSecretSearchPatterns {
    forms: Vec<(String, Vec<u8>)>,
}

/// An occurrence of a secret value in a file, in memory or in a frame.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SecretOccurrence {
    /// The location of the match: a file, a frame, or a process and its memory mapping.
    pub place: String,
    /// The encoding in which the value was found, such as `hex`.
    pub form: String,
    /// The byte offset or memory address of the match.
    pub at: u64,
}

impl LeakedSecretSearchPatterns {
    /// Builds the search patterns for `value`: its raw bytes, its hexadecimal form, and its base64 form at
    /// each of the three possible alignments.
    pub fn of(value: &[u8]) -> Self {
        let mut forms = vec![
            ("raw".to_owned(), value.to_vec()),
            ("hex".to_owned(), HEXLOWER.encode(value).into_bytes()),
            ("HEX".to_owned(), HEXUPPER.encode(value).into_bytes()),
        ];
        for skipped in 0..3 {
            let rest = &value[skipped..];
            let whole = &rest[..rest.len() / 3 * 3];
            forms.push((format!("base64+{skipped}"), BASE64.encode(whole).into_bytes()));
        }
        for (name, form) in &forms {
            assert!(form.len() > 16 && form.len() < OVERLAP_BYTES, "{name}");
        }
        Self { forms }
    }

    /// Searches a byte slice for every encoding of the secret value.
    pub(crate) fn find_in(&self, bytes: &[u8], place: &str) -> Vec<SecretOccurrence> {
        let mut found = Vec::new();
        self.search(bytes, 0, place, &mut found);
        found
    }

    fn search(&self, bytes: &[u8], base: u64, place: &str, found: &mut Vec<SecretOccurrence>) {
        for (name, form) in &self.forms {
            for at in memmem::find_iter(bytes, form) {
                let finding = SecretOccurrence {
                    place: place.to_owned(),
                    form: name.clone(),
                    at: base + at as u64,
                };
                if !found.contains(&finding) {
                    found.push(finding);
                }
            }
        }
    }

    fn search_range(
        &self,
        file: &fs::File,
        range: Range<u64>,
        place: &str,
        found: &mut Vec<SecretOccurrence>,
    ) {
        let mut buffer = vec![0; CHUNK_BYTES + OVERLAP_BYTES];
        let mut at = range.start;
        while at < range.end {
            let left = usize::try_from(range.end - at).unwrap_or(usize::MAX);
            let wanted = left.min(buffer.len());
            // An unreadable page, such as one that was unmapped, ends the range.
            let read = file.read_at(&mut buffer[..wanted], at).unwrap_or(0);
            self.search(&buffer[..read], at, place, found);
            if read <= OVERLAP_BYTES {
                return;
            }
            at += (read - OVERLAP_BYTES) as u64;
        }
    }
}

/// Searches all files below `directory` for every encoding of a secret value.
pub fn search_files(directory: &Path, needles: &LeakedSecretSearchPatterns) -> Vec<SecretOccurrence> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        let Ok(kind) = entry.file_type() else { continue };
        let path = entry.path();
        if kind.is_dir() {
            found.extend(search_files(&path, needles));
        } else if kind.is_file()
            && let Ok(file) = fs::File::open(&path)
        {
            needles.search_range(&file, 0..u64::MAX, &path.display().to_string(), &mut found);
        }
    }
    found
}

/// Searches a process's writable and anonymous memory for every encoding of a secret value.
///
/// # Errors
/// Fails if the process has exited or cannot be read.
pub fn search_memory(
    pid: i32,
    needles: &LeakedSecretSearchPatterns,
) -> std::io::Result<Vec<SecretOccurrence>> {
    let mappings = mappings(pid)?;
    let memory = fs::File::open(format!("/proc/{pid}/mem"))?;
    let mut found = Vec::new();
    for MemoryMapping { range, modes, name } in mappings {
        let special = ["[vvar]", "[vvar_vclock]", "[vsyscall]"].contains(&name.as_str());
        let is_read_only_file = name.starts_with('/') && !modes.contains('w');
        if modes.starts_with('r') && !special && !is_read_only_file {
            needles.search_range(&memory, range, &format!("process {pid} {name}"), &mut found);
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    const VALUE: &[u8] = b"a value that is long enough to be found";

    fn forms_in(bytes: &[u8]) -> Vec<String> {
        let found = LeakedSecretSearchPatterns::of(VALUE).find_in(bytes, "x");
        found.into_iter().map(|finding| finding.form).collect()
    }

    #[test]
    fn leak_scan_finds_every_encoding_of_a_secret_at_any_alignment() {
        assert_eq!(forms_in(&[b"..", VALUE].concat()), ["raw"]);
        assert_eq!(forms_in(HEXLOWER.encode(VALUE).as_bytes()), ["hex"]);
        for skipped in 0..3 {
            let text = BASE64.encode(&[&b"zz"[..skipped], VALUE, b"!"].concat());
            assert_eq!(forms_in(text.as_bytes()).len(), 1, "{skipped}");
        }
        assert!(forms_in(&VALUE[1..]).is_empty());
    }

    #[test]
    fn leak_scan_searches_process_memory_and_files() {
        let directory = tempfile::tempdir().expect("a directory");
        // Place the value across the boundary between two reads.
        let mut content = vec![b'.'; CHUNK_BYTES + OVERLAP_BYTES - 10];
        content.extend_from_slice(VALUE);
        fs::write(directory.path().join("f"), &content).expect("written");
        let found = search_files(directory.path(), &LeakedSecretSearchPatterns::of(VALUE));
        assert_eq!(found.len(), 1, "{found:?}");

        let own_pid = i32::try_from(std::process::id()).expect("a pid");
        let found = search_memory(own_pid, &LeakedSecretSearchPatterns::of(VALUE)).expect("its own memory");
        assert!(found.iter().any(|finding| finding.form == "raw"), "{found:?}");
        drop(content);
    }
}
