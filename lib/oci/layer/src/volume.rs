//! The archive format of a volume: GNU tar headers, with PAX records for extended attributes and nanoseconds.
//!
//! Export, backup and import share this module, so whatever [`write_entry`] accepts, a [`VolumeArchiveReader`] accepts too.
//! The `tar` crate only encodes the fields of a header. Its PAX parser splits binary values at line breaks.
//!
//! The files of a volume's [ledger](crate::local::LedgerState) are comments in global PAX headers. Other tools ignore these, and no
//! file that a task creates can become one.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::io::{self, Read, Write};
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};

use ::tar::{EntryType, GnuExtSparseHeader, GnuSparseHeader, Header};

/// The size of a block of an archive. Extents are aligned to it.
pub const BLOCK_BYTES: u64 = 512;
/// Maximum number of extents of a file.
pub const MAX_EXTENTS: usize = 1 << 17;
/// Maximum number of components of an exported path. Reading a tree takes a buffer and a descriptor for each.
pub const MAX_DEPTH: usize = 256;
/// Maximum length of an exported path. An import adds the name of its staging directory, and must stay within `PATH_MAX`.
const MAX_PATH_BYTES: usize = 4_064;
/// Maximum size of the PAX records of an entry, or of a long name.
const MAX_EXTENSION_BYTES: u64 = 1 << 20;
/// The number of nanoseconds in a second.
pub const NANOS_PER_SECOND: i128 = 1_000_000_000;
/// The extended attribute that holds a file's POSIX ACL.
pub const ACCESS_ACL: &[u8] = b"system.posix_acl_access";
/// The extended attribute that holds the POSIX ACL which a directory passes on.
pub const DEFAULT_ACL: &[u8] = b"system.posix_acl_default";
const XATTR_PREFIX: &[u8] = b"SCHILY.xattr.";
/// Tar has no type for a socket, so a socket is a FIFO with this record.
const FILE_TYPE_KEY: &[u8] = b"SCHILY.filetype";
const COMMENT_KEY: &[u8] = b"comment";
/// The start of a comment with a part of a ledger's file. The file's name, a space and the data follow.
const LEDGER_PREFIX: &[u8] = b"bulkhead.ledger ";
/// The attributes that a node's security module or file system sets by itself.
const NODE_XATTRS: [&[u8]; 5] = [
    b"security.selinux",
    b"security.SMACK64",
    b"security.ima",
    b"security.evm",
    b"btrfs.compression",
];

/// Names with binary values: extended attributes, or PAX records.
pub type Attributes = BTreeMap<Vec<u8>, Vec<u8>>;

/// A file of a volume, without its content.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VolumeEntry {
    /// The path below the volume's root, without `..`. It is empty for the root.
    pub path: PathBuf,
    /// The file's type.
    pub kind: VolumeEntryKind,
    /// The permission, set-ID and sticky bits.
    pub mode: u32,
    /// The owner, as a task sees it.
    pub uid: u32,
    /// The group, as a task sees it.
    pub gid: u32,
    /// The modification time since the Unix epoch.
    pub mtime_nanos: i128,
    /// The extended attributes, including the ACLs.
    pub xattrs: Attributes,
}

/// The type of a [`VolumeEntry`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum VolumeEntryKind {
    Directory,
    /// A regular file. The archive holds the bytes of `extents`, and the rest are holes.
    File {
        size_bytes: u64,
        extents: Vec<Range<u64>>,
    },
    Symlink {
        target: PathBuf,
    },
    /// Another name for the earlier entry at `target`.
    HardLink {
        target: PathBuf,
    },
    Fifo,
    Socket,
    /// The character device 0:0, which marks a deleted file in an overlay. Any process can create one.
    Whiteout,
}

impl VolumeEntryKind {
    /// Returns a regular file without holes.
    pub fn dense_file(size_bytes: u64) -> Self {
        let extents = (size_bytes > 0).then_some(0..size_bytes).into_iter().collect();
        Self::File { size_bytes, extents }
    }

    /// Returns the parts of the file whose bytes follow its header.
    pub fn extents(&self) -> &[Range<u64>] {
        match self {
            Self::File { extents, .. } => extents,
            Self::Directory
            | Self::Symlink { .. }
            | Self::HardLink { .. }
            | Self::Fifo
            | Self::Socket
            | Self::Whiteout => &[],
        }
    }

    /// Returns the number of bytes that follow the header.
    pub fn stored_bytes(&self) -> u64 {
        self.extents()
            .iter()
            .map(|extent| extent.end - extent.start)
            .sum()
    }
}

/// Returns whether an extended attribute is copied, or belongs to the node. Fails for an attribute that a task cannot set,
/// such as `security.capability` or `trusted.*`.
pub fn is_copied_xattr(name: &[u8]) -> io::Result<bool> {
    let is_copied = name.starts_with(b"user.") || name == ACCESS_ACL || name == DEFAULT_ACL;
    if is_copied || NODE_XATTRS.contains(&name) {
        return Ok(is_copied);
    }
    Err(invalid(format!(
        "the extended attribute {} cannot be copied; remove it, or create the archive with --no-xattrs",
        name.escape_ascii()
    )))
}

/// Writes an entry and the bytes of its extents, which `content` provides.
pub fn write_entry(output: &mut impl Write, entry: &VolumeEntry, content: impl Read) -> io::Result<()> {
    let path = entry.path.as_os_str().as_bytes();
    if path.len() > MAX_PATH_BYTES || entry.path.components().count() > MAX_DEPTH {
        return Err(invalid(format!(
            "the path exceeds {MAX_PATH_BYTES} bytes or {MAX_DEPTH} levels; shorten it"
        )));
    }
    let stored_bytes = entry.kind.stored_bytes();
    let (entry_type, target) = match &entry.kind {
        VolumeEntryKind::Directory => (EntryType::Directory, Path::new("")),
        VolumeEntryKind::File { size_bytes, .. } if *size_bytes == stored_bytes => {
            (EntryType::Regular, Path::new(""))
        }
        VolumeEntryKind::File { .. } => (EntryType::GNUSparse, Path::new("")),
        VolumeEntryKind::Symlink { target } => (EntryType::Symlink, target.as_path()),
        VolumeEntryKind::HardLink { target } => (EntryType::Link, target.as_path()),
        VolumeEntryKind::Fifo | VolumeEntryKind::Socket => (EntryType::Fifo, Path::new("")),
        VolumeEntryKind::Whiteout => (EntryType::Char, Path::new("")),
    };
    let records = encode_records(entry);
    if !records.is_empty() {
        write_extension(output, Header::new_ustar(), EntryType::XHeader, &records)?;
    }
    let mut header = Header::new_gnu();
    let name: &[u8] = if path.is_empty() { b"./" } else { path };
    write_name(
        output,
        &mut header.as_old_mut().name,
        EntryType::GNULongName,
        name,
    )?;
    write_name(
        output,
        &mut header.as_old_mut().linkname,
        EntryType::GNULongLink,
        target.as_os_str().as_bytes(),
    )?;
    header.set_entry_type(entry_type);
    header.set_mode(entry.mode);
    header.set_uid(entry.uid.into());
    header.set_gid(entry.gid.into());
    header.set_mtime(u64::try_from(entry.mtime_nanos / NANOS_PER_SECOND).unwrap_or(0));
    header.set_size(stored_bytes);
    if entry.kind == VolumeEntryKind::Whiteout {
        header.set_device_major(0)?;
        header.set_device_minor(0)?;
    }
    let sparse_blocks = match &entry.kind {
        VolumeEntryKind::File { size_bytes, extents } if entry_type.is_gnu_sparse() => {
            encode_extents(&mut header, *size_bytes, extents)
        }
        _ => Vec::new(),
    };
    header.set_cksum();
    output.write_all(header.as_bytes())?;
    output.write_all(&sparse_blocks)?;
    write_padded(output, content, stored_bytes)
}

/// Appends `content` to the file `name` of the archive's ledger.
pub fn write_ledger_file(output: &mut impl Write, name: &str, mut content: impl Read) -> io::Result<()> {
    loop {
        let mut comment = [LEDGER_PREFIX, name.as_bytes(), b" ".as_slice()].concat();
        if content
            .by_ref()
            .take(MAX_EXTENSION_BYTES / 2)
            .read_to_end(&mut comment)?
            == 0
        {
            return Ok(());
        }
        let record = encode_record(COMMENT_KEY, &comment);
        write_extension(output, Header::new_ustar(), EntryType::XGlobalHeader, &record)?;
    }
}

/// Writes the marker without which an archive counts as truncated.
pub fn write_end(output: &mut impl Write) -> io::Result<()> {
    output.write_all(&[0; 1_024])?;
    output.flush()
}

fn write_padded(output: &mut impl Write, content: impl Read, bytes: u64) -> io::Result<()> {
    if io::copy(&mut content.take(bytes), output)? < bytes {
        return Err(truncated());
    }
    io::copy(&mut io::repeat(0).take(padding(bytes)), output).map(drop)
}

fn write_name(output: &mut impl Write, field: &mut [u8], kind: EntryType, name: &[u8]) -> io::Result<()> {
    let length = name.len().min(field.len());
    field[..length].copy_from_slice(&name[..length]);
    if length == name.len() {
        return Ok(());
    }
    let mut terminated = name.to_vec();
    terminated.push(0);
    write_extension(output, Header::new_gnu(), kind, &terminated)
}

fn write_extension(
    output: &mut impl Write,
    mut header: Header,
    kind: EntryType,
    data: &[u8],
) -> io::Result<()> {
    const NAME: &[u8] = b"././@Extension";
    check_extension_size(data.len() as u64)?;
    header.as_old_mut().name[..NAME.len()].copy_from_slice(NAME);
    header.set_entry_type(kind);
    header.set_mode(0o644);
    header.set_uid(0);
    header.set_gid(0);
    header.set_size(data.len() as u64);
    header.set_cksum();
    output.write_all(header.as_bytes())?;
    write_padded(output, data, data.len() as u64)
}

fn encode_record(key: &[u8], value: &[u8]) -> Vec<u8> {
    // The length includes its own digits.
    let rest = key.len() + value.len() + 3;
    let length = rest + (rest + rest.to_string().len()).to_string().len();
    [format!("{length} ").as_bytes(), key, b"=", value, b"\n"].concat()
}

fn encode_records(entry: &VolumeEntry) -> Vec<u8> {
    let mut records = Vec::new();
    let mut add = |key: &[u8], value: &[u8]| records.extend(encode_record(key, value));
    if entry.mtime_nanos < 0 || entry.mtime_nanos % NANOS_PER_SECOND != 0 {
        let (sign, nanos) = (
            if entry.mtime_nanos < 0 { "-" } else { "" },
            entry.mtime_nanos.abs(),
        );
        let time = format!(
            "{sign}{}.{:09}",
            nanos / NANOS_PER_SECOND,
            nanos % NANOS_PER_SECOND
        );
        add(b"mtime", time.as_bytes());
    }
    if entry.kind == VolumeEntryKind::Socket {
        add(FILE_TYPE_KEY, b"socket");
    }
    for (name, value) in &entry.xattrs {
        let name = replace(&replace(name, b"%", b"%25"), b"=", b"%3D");
        add(&[XATTR_PREFIX, name.as_slice()].concat(), value);
    }
    records
}

/// Puts the first extents into `header`, and returns the blocks that hold the others.
fn encode_extents(header: &mut Header, size_bytes: u64, extents: &[Range<u64>]) -> Vec<u8> {
    // An empty extent marks the end of a file that ends with a hole.
    let mut extents = extents
        .iter()
        .cloned()
        .chain(std::iter::once(size_bytes..size_bytes))
        .peekable();
    let mut fill = |slots: &mut [GnuSparseHeader]| {
        for (slot, extent) in slots.iter_mut().zip(extents.by_ref()) {
            slot.set_offset(extent.start);
            slot.set_length(extent.end - extent.start);
        }
        extents.peek().is_some()
    };
    let gnu = header.as_gnu_mut().expect("the caller creates a GNU header");
    gnu.set_real_size(size_bytes);
    let mut has_more = fill(&mut gnu.sparse);
    gnu.set_is_extended(has_more);
    let mut blocks = Vec::new();
    while has_more {
        let mut block = GnuExtSparseHeader::new();
        has_more = fill(&mut block.sparse);
        block.set_is_extended(has_more);
        blocks.extend_from_slice(block.as_bytes());
    }
    blocks
}

/// A reader of an untrusted archive. It implements [`Read`] for the content of the current entry.
#[derive(Debug)]
pub struct VolumeArchiveReader<R> {
    input: R,
    unread_bytes: u64,
    padding_bytes: u64,
    ignores_xattrs: bool,
}

impl<R: Read> VolumeArchiveReader<R> {
    /// Returns a reader that is before the first entry.
    pub fn new(input: R) -> Self {
        Self {
            input,
            unread_bytes: 0,
            padding_bytes: 0,
            ignores_xattrs: false,
        }
    }

    /// Returns a reader whose entries have no extended attributes or ACLs, so that it accepts them in any form.
    pub fn without_xattrs(input: R) -> Self {
        Self {
            ignores_xattrs: true,
            ..Self::new(input)
        }
    }

    /// Returns the next entry, or `None` at the end marker. Fails for anything that a volume cannot hold.
    /// `on_ledger` gets the parts of the ledger's files that precede the entry, each with the file's unchecked name.
    pub fn next_entry(
        &mut self,
        mut on_ledger: impl FnMut(&str, &[u8]) -> io::Result<()>,
    ) -> io::Result<Option<VolumeEntry>> {
        let mut records = Attributes::new();
        let (mut long_name, mut long_link) = (None, None);
        while let Some(header) = self.read_header()? {
            match header.entry_type() {
                EntryType::XHeader => {
                    records = parse_records(&self.read_extension(&header)?)
                        .ok_or_else(|| malformed("a PAX record"))?
                }
                EntryType::XGlobalHeader => {
                    let global = parse_records(&self.read_extension(&header)?)
                        .ok_or_else(|| malformed("a PAX record"))?;
                    if let Some((name, data)) = parse_ledger_part(&global) {
                        on_ledger(name, data)?;
                    }
                }
                EntryType::GNULongName => long_name = Some(until_nul(self.read_extension(&header)?)),
                EntryType::GNULongLink => long_link = Some(until_nul(self.read_extension(&header)?)),
                _ => {
                    let name = long_name.or_else(|| records.remove(b"path".as_slice()));
                    let name = name.unwrap_or_else(|| header.path_bytes().into_owned());
                    let target = long_link.or_else(|| records.remove(b"linkpath".as_slice()));
                    let target = target.or_else(|| header.link_name_bytes().map(|name| name.into_owned()));
                    let entry = self.decode(&header, &name, &target.unwrap_or_default(), &records);
                    return entry.map(Some).map_err(|error| at(as_path(&name), &error));
                }
            }
        }
        Ok(None)
    }

    fn read_header(&mut self) -> io::Result<Option<Header>> {
        io::copy(self, &mut io::sink())?;
        self.unread_bytes = std::mem::take(&mut self.padding_bytes) + BLOCK_BYTES;
        let padding_bytes = self.unread_bytes - BLOCK_BYTES;
        io::copy(&mut self.by_ref().take(padding_bytes), &mut io::sink())?;
        let mut header = Header::new_old();
        self.read_exact(header.as_mut_bytes())?;
        if header.as_bytes().iter().all(|byte| *byte == 0) {
            return Ok(None);
        }
        let mut expected = header.clone();
        expected.set_cksum();
        if header.cksum().ok() != expected.cksum().ok() {
            return Err(malformed("the checksum of a header"));
        }
        Ok(Some(header))
    }

    fn expect_content(&mut self, bytes: u64) {
        (self.unread_bytes, self.padding_bytes) = (bytes, padding(bytes));
    }

    fn read_extension(&mut self, header: &Header) -> io::Result<Vec<u8>> {
        let bytes = header.entry_size()?;
        check_extension_size(bytes)?;
        self.expect_content(bytes);
        let mut data = Vec::new();
        self.read_to_end(&mut data).map(|_| data)
    }

    fn decode(
        &mut self,
        header: &Header,
        name: &[u8],
        target: &[u8],
        records: &Attributes,
    ) -> io::Result<VolumeEntry> {
        let text = |key: &str| {
            records
                .get(key.as_bytes())
                .map(|value| String::from_utf8_lossy(value))
        };
        let number = |key: &str, field: io::Result<u64>| match text(key) {
            Some(value) => value.parse::<u64>().map_err(|_| malformed(key)),
            None => field,
        };
        let id = |key: &str, field: io::Result<u64>| {
            // `chown` takes the highest value for "unchanged".
            let id = u32::try_from(number(key, field)?)
                .ok()
                .filter(|id| *id != u32::MAX);
            id.ok_or_else(|| malformed(key))
        };
        let stored_bytes = number("size", header.entry_size())?;
        let is_socket = records.get(FILE_TYPE_KEY).is_some_and(|kind| kind == b"socket");
        let kind = match header.entry_type() {
            EntryType::Directory => VolumeEntryKind::Directory,
            EntryType::Regular if name.ends_with(b"/") => VolumeEntryKind::Directory,
            EntryType::Regular | EntryType::Continuous => VolumeEntryKind::dense_file(stored_bytes),
            EntryType::GNUSparse => self.read_extents(header)?,
            EntryType::Symlink if !target.is_empty() => VolumeEntryKind::Symlink {
                target: as_path(target).to_owned(),
            },
            EntryType::Link => VolumeEntryKind::HardLink {
                target: below_root(target)?,
            },
            EntryType::Fifo if is_socket => VolumeEntryKind::Socket,
            EntryType::Fifo => VolumeEntryKind::Fifo,
            EntryType::Char
                if matches!(
                    (header.device_major(), header.device_minor()),
                    (Ok(Some(0)), Ok(Some(0)))
                ) =>
            {
                VolumeEntryKind::Whiteout
            }
            _ => {
                return Err(invalid(
                    "a volume cannot hold a device, or a file of an unknown type",
                ));
            }
        };
        let path = below_root(name)?;
        if kind.stored_bytes() != stored_bytes
            || (path.as_os_str().is_empty() && kind != VolumeEntryKind::Directory)
        {
            return Err(malformed("the size or type"));
        }
        self.expect_content(stored_bytes);
        Ok(VolumeEntry {
            path,
            kind,
            mode: header.mode()? & 0o7777,
            uid: id("uid", header.uid())?,
            gid: id("gid", header.gid())?,
            mtime_nanos: match text("mtime") {
                Some(time) => parse_time(&time).ok_or_else(|| malformed("mtime"))?,
                None => i128::from(header.mtime().unwrap_or(0).cast_signed()) * NANOS_PER_SECOND,
            },
            xattrs: if self.ignores_xattrs {
                Attributes::new()
            } else {
                decode_xattrs(records)?
            },
        })
    }

    fn read_extents(&mut self, header: &Header) -> io::Result<VolumeEntryKind> {
        let malformed_map = || malformed("the map of a sparse file");
        let gnu = header.as_gnu().ok_or_else(malformed_map)?;
        let size_bytes = gnu.real_size()?;
        let mut extents: Vec<Range<u64>> = Vec::new();
        let mut add = |slots: &[GnuSparseHeader]| -> io::Result<()> {
            for slot in slots.iter().filter(|slot| !slot.is_empty()) {
                let start = slot.offset()?;
                let end = start.checked_add(slot.length()?).ok_or_else(malformed_map)?;
                if start == end {
                    continue;
                }
                let is_aligned = padding(start) == 0 && (padding(end) == 0 || end == size_bytes);
                let is_ordered = extents.last().is_none_or(|last| last.end <= start) && end <= size_bytes;
                if !is_aligned || !is_ordered || extents.len() == MAX_EXTENTS {
                    return Err(malformed_map());
                }
                extents.push(start..end);
            }
            Ok(())
        };
        add(&gnu.sparse)?;
        let mut has_more = gnu.is_extended();
        while has_more {
            let mut block = GnuExtSparseHeader::new();
            self.expect_content(BLOCK_BYTES);
            self.read_exact(block.as_mut_bytes())?;
            add(&block.sparse)?;
            has_more = block.is_extended();
        }
        Ok(VolumeEntryKind::File { size_bytes, extents })
    }
}

impl<R: Read> Read for VolumeArchiveReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.unread_bytes == 0 || buffer.is_empty() {
            return Ok(0);
        }
        let read = self.input.by_ref().take(self.unread_bytes).read(buffer)?;
        self.unread_bytes -= read as u64;
        if read == 0 { Err(truncated()) } else { Ok(read) }
    }
}

/// Parses records of the form `LENGTH KEY=VALUE\n`.
fn parse_records(mut data: &[u8]) -> Option<Attributes> {
    let mut records = Attributes::new();
    while !data.is_empty() {
        let space = data.iter().position(|byte| *byte == b' ')?;
        let length: usize = std::str::from_utf8(&data[..space]).ok()?.parse().ok()?;
        let (record, rest) = data.split_at_checked(length)?;
        let record = record.get(space + 1..)?.strip_suffix(b"\n")?;
        let equals = record.iter().position(|byte| *byte == b'=')?;
        records.insert(record[..equals].to_vec(), record[equals + 1..].to_vec());
        data = rest;
    }
    Some(records)
}

/// Returns the name and the data of a ledger's file, if the `records` of a global header have a part of one.
fn parse_ledger_part(records: &Attributes) -> Option<(&str, &[u8])> {
    let part = records.get(COMMENT_KEY)?.strip_prefix(LEDGER_PREFIX)?;
    let mut fields = part.splitn(2, |byte| *byte == b' ');
    Some((std::str::from_utf8(fields.next()?).ok()?, fields.next()?))
}

/// Returns the extended attributes among `records`. Fails for a record whose data would otherwise be lost.
fn decode_xattrs(records: &Attributes) -> io::Result<Attributes> {
    let lacks = |name: &[u8]| !records.contains_key(&[XATTR_PREFIX, name].concat());
    let mut xattrs = Attributes::new();
    for (key, value) in records {
        if let Some(name) = key.strip_prefix(XATTR_PREFIX) {
            let name = replace(&replace(name, b"%3D", b"="), b"%25", b"%");
            if is_copied_xattr(&name)? {
                xattrs.insert(name, value.clone());
            }
        } else if key.starts_with(b"GNU.sparse.") {
            return Err(invalid(
                "this format of sparse files is not supported; create the archive with --format=gnu, or without --sparse",
            ));
        } else if (key == b"SCHILY.acl.access"
            && value.windows(5).any(|word| word == b"mask:")
            && lacks(ACCESS_ACL))
            || (key == b"SCHILY.acl.default" && !value.is_empty() && lacks(DEFAULT_ACL))
        {
            return Err(invalid(
                "an ACL in text form is not supported; create the archive with --xattrs --xattrs-include='*' instead of --acls",
            ));
        }
    }
    Ok(xattrs)
}

/// Parses seconds with an optional fraction, and returns nanoseconds.
fn parse_time(text: &str) -> Option<i128> {
    let (seconds, fraction) = text.split_once('.').unwrap_or((text, ""));
    let nanos: u32 = format!("{fraction:0<9.9}").parse().ok()?;
    let nanos = i128::from(seconds.parse::<i64>().ok()?).abs() * NANOS_PER_SECOND + i128::from(nanos);
    Some(if text.starts_with('-') { -nanos } else { nanos })
}

fn below_root(name: &[u8]) -> io::Result<PathBuf> {
    let parts = as_path(name).components();
    if name.contains(&0) || parts.clone().any(|part| part == Component::ParentDir) {
        return Err(invalid("the archive has a path with '..' or a NUL byte"));
    }
    Ok(parts
        .filter(|part| matches!(part, Component::Normal(_)))
        .collect())
}

fn as_path(bytes: &[u8]) -> &Path {
    Path::new(OsStr::from_bytes(bytes))
}

fn until_nul(mut name: Vec<u8>) -> Vec<u8> {
    let length = name.iter().position(|byte| *byte == 0).unwrap_or(name.len());
    name.truncate(length);
    name
}

fn replace(mut bytes: &[u8], from: &[u8], to: &[u8]) -> Vec<u8> {
    let mut replaced = Vec::new();
    while let Some((first, rest)) = bytes.split_first() {
        if let Some(after) = bytes.strip_prefix(from) {
            replaced.extend_from_slice(to);
            bytes = after;
        } else {
            replaced.push(*first);
            bytes = rest;
        }
    }
    replaced
}

fn padding(bytes: u64) -> u64 {
    bytes.wrapping_neg() % BLOCK_BYTES
}

fn check_extension_size(bytes: u64) -> io::Result<()> {
    if bytes > MAX_EXTENSION_BYTES {
        return Err(invalid(format!(
            "a header with a file's name or extended attributes exceeds {MAX_EXTENSION_BYTES} bytes"
        )));
    }
    Ok(())
}

/// Adds the start of a file's path to an error.
pub fn at(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{:.120}: {error}", path.to_string_lossy()))
}

fn invalid(reason: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason.into())
}

fn malformed(part: &str) -> io::Error {
    invalid(format!("the archive is malformed: {part} is invalid"))
}

fn truncated() -> io::Error {
    io::Error::new(io::ErrorKind::UnexpectedEof, "the archive is truncated")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fifo(path: &str, xattr: &str, value: &[u8]) -> VolumeEntry {
        VolumeEntry {
            path: path.into(),
            kind: VolumeEntryKind::Fifo,
            mode: 0o2640,
            uid: 70,
            gid: 3_000_000,
            mtime_nanos: -500_000_001,
            xattrs: Attributes::from([(xattr.as_bytes().to_vec(), value.to_vec())]),
        }
    }

    fn encode(entry: &VolumeEntry) -> io::Result<Vec<u8>> {
        let mut archive = Vec::new();
        write_entry(&mut archive, entry, io::empty()).map(|()| archive)
    }

    #[test]
    fn ledger_file_that_exceeds_one_header_round_trips() -> io::Result<()> {
        let (content, mut archive, mut read) = (b"a =\n".repeat(300_000), Vec::new(), Vec::new());
        write_ledger_file(&mut archive, "state", content.as_slice())?;
        write_end(&mut archive)?;
        let entry = VolumeArchiveReader::new(archive.as_slice()).next_entry(|name, data| {
            assert_eq!(name, "state");
            read.extend_from_slice(data);
            Ok(())
        })?;
        assert!(entry.is_none() && read == content);
        Ok(())
    }

    #[test]
    fn binary_attributes_of_any_length_round_trip() {
        for length in 0..1_100 {
            let value: Vec<u8> = b"\n13 path=evil\n\0"
                .iter()
                .copied()
                .cycle()
                .take(length)
                .collect();
            let entry = fifo(&"n".repeat(length + 1), "user.a=%3D", &value);
            let archive = encode(&entry).expect("within the limits");
            let read = VolumeArchiveReader::new(archive.as_slice()).next_entry(|_, _| Ok(()));
            assert_eq!(read.expect("a valid archive"), Some(entry));
        }
    }

    #[test]
    fn archive_cannot_set_a_privileged_attribute_or_leave_the_volume() {
        for entry in [
            fifo("a", "security.capability", b"x"),
            fifo("a", "trusted.overlay.opaque", b"y"),
            fifo("a/../../b", "user.a", b""),
        ] {
            let archive = encode(&entry).expect("within the limits");
            let read = VolumeArchiveReader::new(archive.as_slice()).next_entry(|_, _| Ok(()));
            assert_eq!(
                read.map_err(|error| error.kind()),
                Err(io::ErrorKind::InvalidData)
            );
        }
    }

    #[test]
    fn whiteout_is_the_only_device_in_an_archive() -> io::Result<()> {
        let mut entry = fifo("a", "user.a", b"");
        entry.kind = VolumeEntryKind::Whiteout;
        let archive = encode(&entry)?;
        assert_eq!(
            VolumeArchiveReader::new(archive.as_slice()).next_entry(|_, _| Ok(()))?,
            Some(entry)
        );

        let mut header = Header::from_byte_slice(&archive[archive.len() - 512..]).clone();
        header.set_device_major(1)?;
        header.set_cksum();
        let read = VolumeArchiveReader::new(header.as_bytes().as_slice()).next_entry(|_, _| Ok(()));
        assert!(read.is_err_and(|error| error.to_string().contains("a device")));
        Ok(())
    }

    #[test]
    fn entry_that_cannot_be_imported_is_not_written() {
        assert!(encode(&fifo(&"n".repeat(MAX_PATH_BYTES + 1), "user.a", b"")).is_err());
        assert!(encode(&fifo(&"n/".repeat(MAX_DEPTH + 1), "user.a", b"")).is_err());
        assert!(encode(&fifo("a", "user.a", &vec![0; 1 << 20])).is_err());
    }
}
