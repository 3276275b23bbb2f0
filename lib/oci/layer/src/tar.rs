//! A strict tar reader that rejects ambiguous archives.
//!
//! Different tools can parse the same archive differently (CVE-2025-62518 and similar), so that a scanner
//! sees other files than an extractor. This reader rejects anything with two interpretations: a PAX size that
//! disagrees with the header, a repeated property, sparse files, corrupt numbers, and entries after an
//! end-of-archive block.

use std::io::{self, Read};

use crate::{EntryKind, LayerError};

const BLOCK: usize = 512;
/// Maximum size of a PAX or long-name record. Names are at most 4 KiB; extended attributes are ignored but
/// must be skipped.
const MAX_EXTENSION_BYTES: u64 = 1 << 20;
const SPARSE: LayerError = LayerError::Malformed(
    "a sparse file; recreate the archive without sparse files, as 'tar' does without --sparse",
);

/// One entry of a tar archive. Its paths have not been normalized yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TarEntry {
    /// The entry's path, as written in the archive.
    pub path: Vec<u8>,
    /// The kind of entry, or `None` for a device or pipe.
    pub kind: Option<EntryKind>,
    /// The size of the file content that follows.
    pub size: u64,
    /// Permission bits, as written.
    pub mode: u32,
    /// Owner and group.
    pub owner: (u64, u64),
    /// The modification time in seconds since the Unix epoch, clamped at zero.
    pub modified: u64,
}

/// The values from PAX and GNU extension headers, which override fields of the next tar entry.
#[derive(Debug, Default)]
struct PendingTarExtensions {
    path: Option<Vec<u8>>,
    link: Option<Vec<u8>>,
    size: Option<u64>,
    uid: Option<u64>,
    gid: Option<u64>,
    modified: Option<u64>,
    sparse: bool,
}

/// A sequential reader for tar entries.
#[derive(Debug)]
pub struct TarReader<R> {
    source: R,
    /// The unread bytes of the current entry, and the padding after it.
    remaining: u64,
    padding: usize,
}

impl<R: Read> TarReader<R> {
    /// Creates a reader that starts at the beginning of an archive.
    pub fn new(source: R) -> Self {
        TarReader {
            source,
            remaining: 0,
            padding: 0,
        }
    }

    /// Returns the underlying reader.
    pub(crate) fn into_source(self) -> R {
        self.source
    }

    /// Returns the next entry, or `None` after the last. Data after the end marker is read and ignored.
    pub fn next_entry(&mut self) -> Result<Option<TarEntry>, LayerError> {
        let mut pending = PendingTarExtensions::default();
        loop {
            self.skip_rest()?;
            let Some(header) = self.header()? else {
                return Ok(None);
            };
            let size = parse_number(&header[124..136])?;
            match header[156] {
                b'x' => parse_pax(&self.extension(size)?, &mut pending)?,
                b'g' => parse_global(&self.extension(size)?)?,
                b'L' => set_once(&mut pending.path, long_name(self.extension(size)?))?,
                b'K' => set_once(&mut pending.link, long_name(self.extension(size)?))?,
                kind => return self.entry(&header, kind, size, pending).map(Some),
            }
        }
    }

    /// Reads content of the current entry.
    pub fn read_content(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let wanted = usize::try_from(self.remaining)
            .unwrap_or(usize::MAX)
            .min(buffer.len());
        if wanted == 0 {
            return Ok(0); // a decompressor treats an empty buffer as an error
        }
        let read = self.source.read(&mut buffer[..wanted])?;
        if read == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        self.remaining -= read as u64;
        Ok(read)
    }

    fn entry(
        &mut self,
        header: &[u8; BLOCK],
        kind: u8,
        size: u64,
        mut pending: PendingTarExtensions,
    ) -> Result<TarEntry, LayerError> {
        let path = match pending.path.take() {
            Some(path) => path,
            None => header_path(header)?,
        };
        let mut entry =
            Self::parse_fields(&path, header, kind, size, pending).map_err(|error| error.with_path(&path))?;
        self.begin_content(entry.size);
        entry.path = path;
        Ok(entry)
    }

    /// Parses all fields of a tar header except the entry's path.
    fn parse_fields(
        path: &[u8],
        header: &[u8; BLOCK],
        type_flag: u8,
        size: u64,
        pending: PendingTarExtensions,
    ) -> Result<TarEntry, LayerError> {
        if pending.size.is_some_and(|pax| pax != size) {
            return Err(LayerError::Malformed(
                "an entry's tar header and PAX header give different sizes",
            ));
        }
        if pending.sparse {
            return Err(SPARSE);
        }
        let link = pending
            .link
            .unwrap_or_else(|| until_zero(&header[157..257]).to_vec());
        let kind = match type_flag {
            // Pre-POSIX archives mark a directory with a trailing slash.
            b'0' | 0 if path.ends_with(b"/") && size == 0 => Some(EntryKind::Directory),
            b'0' | b'7' | 0 => Some(EntryKind::File),
            b'1' => Some(EntryKind::Hardlink(link)),
            b'2' => Some(EntryKind::Symlink(link)),
            b'5' => Some(EntryKind::Directory),
            b'3' | b'4' | b'6' => None,
            b'S' => return Err(SPARSE),
            _ => return Err(LayerError::Malformed("an unknown entry type")),
        };
        let number_or =
            |pax_value: Option<u64>, field| pax_value.map_or_else(|| parse_number(&header[field]), Ok);
        Ok(TarEntry {
            path: Vec::new(),
            // Only regular files have content. For other types the size field means something else or
            // nothing.
            size: if kind == Some(EntryKind::File) { size } else { 0 },
            kind,
            mode: u32::try_from(parse_number(&header[100..108])?)
                .map_err(|_| LayerError::Malformed("an invalid mode"))?,
            owner: (
                number_or(pending.uid, 108..116)?,
                number_or(pending.gid, 116..124)?,
            ),
            modified: pending.modified.map_or_else(|| time(&header[136..148]), Ok)?,
        })
    }

    fn begin_content(&mut self, size: u64) {
        self.remaining = size;
        self.padding = (BLOCK
            - usize::try_from(size % BLOCK as u64).expect("the remainder is smaller than a block"))
            % BLOCK;
    }

    fn skip_rest(&mut self) -> Result<(), LayerError> {
        let mut buffer = [0; 8192];
        while self.remaining > 0 {
            self.read_content(&mut buffer)?;
        }
        let padding = std::mem::take(&mut self.padding);
        read_up_to(&mut self.source, &mut buffer[..padding])?; // some tools omit the last padding
        Ok(())
    }

    /// Reads the content of an extension record.
    fn extension(&mut self, size: u64) -> Result<Vec<u8>, LayerError> {
        if size > MAX_EXTENSION_BYTES {
            return Err(LayerError::Malformed(
                "an extension record that exceeds the size limit",
            ));
        }
        self.begin_content(size);
        let mut content = vec![0; usize::try_from(size).expect("below the limit")];
        self.source.read_exact(&mut content)?;
        self.remaining = 0;
        Ok(content)
    }

    /// Reads the next tar header and verifies its checksum. Returns `None` at the end of the archive. The end
    /// is normally marked by two empty blocks, but some tools write only one or none.
    fn header(&mut self) -> Result<Option<[u8; BLOCK]>, LayerError> {
        let mut block = [0; BLOCK];
        match read_up_to(&mut self.source, &mut block)? {
            0 => return Ok(None),
            BLOCK => {}
            _ => return Err(LayerError::Malformed("a tar header is truncated")),
        }
        if block == [0; BLOCK] {
            read_up_to(&mut self.source, &mut block)?;
            if block != [0; BLOCK] {
                return Err(LayerError::Malformed("an empty block between entries"));
            }
            io::copy(&mut self.source, &mut io::sink())?; // trailing data is part of the digest
            return Ok(None);
        }
        let sum = |(at, byte): (usize, &u8)| u64::from(if (148..156).contains(&at) { b' ' } else { *byte });
        if parse_number(&block[148..156])? != block.iter().enumerate().map(sum).sum::<u64>() {
            return Err(LayerError::Malformed("a tar header has a wrong checksum"));
        }
        Ok(Some(block))
    }
}

/// Reads until the buffer is full or the input ends, and returns the number of bytes read.
fn read_up_to(source: &mut impl Read, buffer: &mut [u8]) -> io::Result<usize> {
    let mut filled = 0;
    while filled < buffer.len() {
        match source.read(&mut buffer[filled..]) {
            Ok(0) => break,
            Ok(read) => filled += read,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(filled)
}

fn until_zero(field: &[u8]) -> &[u8] {
    field.split(|byte| *byte == 0).next().unwrap_or_default()
}

fn long_name(mut content: Vec<u8>) -> Vec<u8> {
    if content.last() == Some(&0) {
        content.pop();
    }
    content
}

fn set_once<T>(slot: &mut Option<T>, value: T) -> Result<(), LayerError> {
    if slot.replace(value).is_some() {
        return Err(LayerError::Malformed(
            "extension headers specify the same property of an entry twice",
        ));
    }
    Ok(())
}

fn header_path(header: &[u8; BLOCK]) -> Result<Vec<u8>, LayerError> {
    let name = until_zero(&header[..100]);
    let prefix = match &header[257..263] {
        b"ustar\0" => until_zero(&header[345..500]),
        _ => &[],
    };
    match (prefix, name) {
        ([], []) => Err(LayerError::Malformed("an entry without a name")),
        ([], name) => Ok(name.to_vec()),
        _ => Ok([prefix, name].join(&b'/')),
    }
}

/// Parses a numeric field: octal with optional surrounding spaces, or binary if the highest bit is set.
fn parse_number(field: &[u8]) -> Result<u64, LayerError> {
    const CORRUPT_NUMBER: LayerError = LayerError::Malformed("a tar header has a corrupt numeric field");
    if field[0] == 0x80 {
        let (high, low) = field.split_at(field.len() - 8.min(field.len() - 1));
        return if high[1..].iter().all(|byte| *byte == 0) {
            Ok(low.iter().fold(0, |sum, byte| sum << 8 | u64::from(*byte)))
        } else {
            Err(CORRUPT_NUMBER)
        };
    }
    let text = until_zero(field).trim_ascii();
    text.iter().try_fold(0u64, |sum, byte| match byte {
        b'0'..=b'7' => Ok(sum * 8 + u64::from(byte - b'0')),
        _ => Err(CORRUPT_NUMBER),
    })
}

/// Parses a timestamp. Negative times, which only the binary form can express, are clamped to zero.
fn time(field: &[u8]) -> Result<u64, LayerError> {
    if field[0] == 0xff {
        Ok(0)
    } else {
        parse_number(field)
    }
}

/// The key and the value of a PAX record.
type PaxRecord<'a> = (&'a [u8], &'a [u8]);

/// Parses records of the form `LENGTH KEY=VALUE\n`, where the length covers the whole record.
fn pax_records(mut content: &[u8]) -> Result<Vec<PaxRecord<'_>>, LayerError> {
    let wrong = || LayerError::Malformed("a corrupt PAX record");
    let mut records = Vec::new();
    while !content.is_empty() {
        let space = content.iter().take(8).position(|byte| *byte == b' ');
        let space = space.ok_or_else(wrong)?;
        let length = decimal(&content[..space]).and_then(|value| usize::try_from(value).ok());
        let split = content.split_at_checked(length.ok_or_else(wrong)?);
        let (record, rest) = split.ok_or_else(wrong)?;
        let body = record
            .get(space + 1..)
            .and_then(|bytes| bytes.strip_suffix(b"\n"));
        let body = body.ok_or_else(wrong)?;
        let equals = body.iter().position(|byte| *byte == b'=').ok_or_else(wrong)?;
        records.push((&body[..equals], &body[equals + 1..]));
        content = rest;
    }
    Ok(records)
}

fn parse_pax(content: &[u8], pending: &mut PendingTarExtensions) -> Result<(), LayerError> {
    let wrong = || LayerError::Malformed("a corrupt PAX number");
    for (key, value) in pax_records(content)? {
        match key {
            b"path" if !value.is_empty() => set_once(&mut pending.path, value.to_vec())?,
            b"linkpath" if !value.is_empty() => set_once(&mut pending.link, value.to_vec())?,
            b"path" | b"linkpath" => return Err(LayerError::Malformed("an empty name")),
            b"size" => set_once(&mut pending.size, decimal(value).ok_or_else(wrong)?)?,
            b"uid" => set_once(&mut pending.uid, decimal(value).ok_or_else(wrong)?)?,
            b"gid" => set_once(&mut pending.gid, decimal(value).ok_or_else(wrong)?)?,
            b"mtime" => set_once(&mut pending.modified, pax_time(value).ok_or_else(wrong)?)?,
            key if key.starts_with(b"GNU.sparse.") => pending.sparse = true,
            _ => {} // owner names, other timestamps and extended attributes are ignored
        }
    }
    Ok(())
}

/// Checks a global PAX header. Comments, times and owners are ignored, as in other container engines. Keys
/// that would change how all later tar entries are extracted are rejected.
fn parse_global(content: &[u8]) -> Result<(), LayerError> {
    let changes =
        |key: &[u8]| matches!(key, b"path" | b"linkpath" | b"size") || key.starts_with(b"GNU.sparse.");
    if pax_records(content)?.iter().any(|(key, _)| changes(key)) {
        Err(LayerError::Malformed(
            "a global PAX header sets an unsupported key",
        ))
    } else {
        Ok(())
    }
}

fn decimal(text: &[u8]) -> Option<u64> {
    let digits = !text.is_empty() && text.iter().all(u8::is_ascii_digit);
    std::str::from_utf8(text).ok().filter(|_| digits)?.parse().ok()
}

/// Parses a PAX timestamp, dropping the fraction. Negative times are clamped to zero.
fn pax_time(text: &[u8]) -> Option<u64> {
    if text.first() == Some(&b'-') {
        return Some(0);
    }
    decimal(text.split(|byte| *byte == b'.').next()?)
}
