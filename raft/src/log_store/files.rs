//! The files in a store's directory: their names, the format of the small files, and the creation and removal
//! of segments.
//!
//! ```text
//! store             identifies the store; written last on creation, so a directory without it holds no data
//! acknowledged      the sequence of the last frame that was acknowledged; overwritten in place, never synced by itself
//! log-<sequence>    a segment, named by its first frame; preallocated, so that its writes move no metadata
//! spare-<sequence>  a segment awaiting reuse; its old content stays but does not continue the frame chain
//! reserve-<number>  space for a full disk, which the file system layer manages; always empty
//! ```

use std::io;
use std::sync::Mutex;

use super::OpenStoreError;
use super::disk::OpenSegment;
use crate::encryption::{EncryptedFrame, EncryptedFramePosition, HEADER_BYTES, RaftStoreFileKind};
use crate::file_system::{OpenFile, OpenMode, read_file, replace_file};
use crate::store_config::RaftStoreConfig;
use bulkhead_platform::sync::lock;
use bulkhead_proto::mutants::{Bug, is_injected};

pub(super) const STORE: &str = "store";
pub(super) const MARK: &str = "acknowledged";
const SEGMENT: &str = "log-";
const SPARE: &str = "spare-";

/// The alignment of writes to the Raft log. Aligned writes never touch a disk block that holds acknowledged
/// data, and the kernel need not read a block before overwriting it.
pub(super) const BLOCK_BYTES: usize = 4096;
/// Size of each write that fills a new log segment file with zeros. It is small enough not to delay a
/// concurrent log write for long.
const ZERO_BYTES: usize = 256 << 10;

pub(super) fn segment_name(sequence: u64) -> String {
    format!("{SEGMENT}{sequence:016x}")
}

pub(super) fn segment_of(name: &str) -> Option<u64> {
    let hex = name.strip_prefix(SEGMENT)?;
    let sequence = u64::from_str_radix(hex, 16).ok()?;
    (segment_name(sequence) == name).then_some(sequence)
}

fn spare_of(name: &str) -> Option<u64> {
    u64::from_str_radix(name.strip_prefix(SPARE)?, 16).ok()
}

/// Creates a zero-filled log segment file. Its content is flushed, but the caller must still sync the
/// directory.
pub(super) fn preallocate(store: &RaftStoreConfig, name: &str) -> io::Result<Box<dyn OpenFile>> {
    let file = store.fs.open(&store.directory.join(name), OpenMode::CreateNew)?;
    let zeros = vec![0; ZERO_BYTES];
    let bytes = store.log.segment_bytes;
    for at in (0..bytes).step_by(ZERO_BYTES) {
        let left = usize::try_from(bytes - at).unwrap_or(ZERO_BYTES).min(ZERO_BYTES);
        file.write_all_at(&zeros[..left], at)?;
    }
    file.sync_data()?;
    Ok(file)
}

const MAGIC: &[u8; 8] = b"BHLOG\0\0\x02";

fn ids(store: &RaftStoreConfig) -> Vec<u8> {
    let sealing = &store.sealing;
    let (epoch, member) = (sealing.cluster_epoch.to_le_bytes(), sealing.member.to_le_bytes());
    [&MAGIC[..], &sealing.store, &epoch, &member].concat()
}

/// Writes the Raft store's header file: the store's ids in plaintext, followed by encrypted data. The
/// plaintext ids let an error message say whether the store belongs to another manager or the key is wrong.
pub(super) fn write_header(store: &RaftStoreConfig) -> io::Result<()> {
    let mut frame = vec![0; HEADER_BYTES];
    let position = EncryptedFramePosition::first(RaftStoreFileKind::Header);
    store.sealing.seal(&*store.entropy, position, &mut frame)?;
    let mut content = [ids(store), frame].concat();
    content.extend(crc32c::crc32c(&content).to_le_bytes());
    replace_file(&*store.fs, &store.directory.join(STORE), &content)
}

/// Returns whether the directory holds a Raft store. Fails if its header does not match `store`.
pub(super) fn check_header(store: &RaftStoreConfig) -> Result<bool, OpenStoreError> {
    let file = store.directory.join(STORE);
    let content = match read_file(&*store.fs, &file, 4096) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        read => read.map_err(OpenStoreError::io(&file))?,
    };
    let ids = ids(store);
    let whole = content.split_last_chunk::<4>();
    let whole = whole.filter(|(rest, sum)| crc32c::crc32c(rest).to_le_bytes() == **sum);
    let Some((found, frame)) = whole.and_then(|(rest, _)| rest.split_at_checked(ids.len())) else {
        return Err(OpenStoreError::corrupt(&file, 0, "its checksum does not match"));
    };
    if !found.starts_with(MAGIC) {
        return Err(OpenStoreError::Format { file });
    }
    if found != ids {
        return Err(OpenStoreError::Foreign { file });
    }
    let opened =
        EncryptedFrame::read(RaftStoreFileKind::Header, frame).and_then(|frame| store.sealing.open(&frame));
    opened.map(|_| true).map_err(|_| OpenStoreError::Key { file })
}

/// A file that holds the sequence number of the last acknowledged write to the Raft log. It is overwritten
/// after each log flush, but is not itself synced, which keeps it cheap. It survives a process crash, but may
/// be out of date after a power loss. Any later write in the log then serves as proof of the acknowledgment,
/// because a write starts only after the previous one was flushed.
#[derive(Debug)]
pub(super) struct LastAcknowledgedWriteFile {
    file: Box<dyn OpenFile>,
    store: [u8; 16],
}

impl LastAcknowledgedWriteFile {
    const BYTES: usize = 4 + 8 + 16;

    fn encode(store: &[u8; 16], sequence: u64) -> Vec<u8> {
        let payload = [&sequence.to_le_bytes()[..], store].concat();
        [&crc32c::crc32c(&payload).to_le_bytes()[..], &payload].concat()
    }

    /// Creates the file that records the last acknowledged write to the Raft log. Its content is flushed, but
    /// the caller must still sync the directory.
    pub(super) fn create(store: &RaftStoreConfig) -> io::Result<()> {
        let file = store.fs.open(&store.directory.join(MARK), OpenMode::CreateNew)?;
        file.write_all_at(&Self::encode(&store.sealing.store, 0), 0)?;
        file.sync_data()
    }

    /// Opens the file that records the last acknowledged log write, and returns it with that write's sequence
    /// number.
    pub(super) fn open(store: &RaftStoreConfig) -> Result<(Self, u64), OpenStoreError> {
        let path = store.directory.join(MARK);
        let mut bytes = [0; Self::BYTES];
        let file = store.fs.open(&path, OpenMode::Write);
        let file = file.and_then(|file| file.read_exact_at(&mut bytes, 0).map(|()| file));
        let corrupt = || {
            OpenStoreError::corrupt(
                &path,
                0,
                "the file that records the last acknowledged Raft log write is corrupt",
            )
        };
        let file = file.map_err(|source| match source.kind() {
            io::ErrorKind::NotFound | io::ErrorKind::UnexpectedEof => corrupt(),
            _ => OpenStoreError::io(&path)(source),
        })?;
        let sequence = u64::from_le_bytes(bytes[4..12].try_into().expect("eight bytes"));
        let store = store.sealing.store;
        if bytes[..] == Self::encode(&store, sequence) {
            Ok((Self { file, store }, sequence))
        } else {
            Err(corrupt())
        }
    }

    pub(super) fn set(&self, sequence: u64) -> io::Result<()> {
        self.file.write_all_at(&Self::encode(&self.store, sequence), 0)
    }

    pub(super) fn sync(&self) -> io::Result<()> {
        self.file.sync_data()
    }
}

/// The unused segment files of the Raft log. One is kept ready for when the current segment is full.
#[derive(Debug)]
pub(super) struct SpareLogSegments {
    pub(super) store: RaftStoreConfig,
    ready: Mutex<Option<String>>,
}

impl SpareLogSegments {
    pub(super) fn new(store: &RaftStoreConfig) -> Self {
        let store = store.clone();
        let ready = Mutex::default();
        Self { store, ready }
    }

    pub(super) fn is_empty(&self) -> bool {
        lock(&self.ready).is_none()
    }

    /// Returns an empty log segment file whose directory entry is already synced. Uses the preallocated file
    /// if there is one.
    pub(super) fn take(&self, sequence: u64) -> io::Result<Box<dyn OpenFile>> {
        let store = &self.store;
        let name = segment_name(sequence);
        let spare = lock(&self.ready).take();
        let file = match spare {
            Some(spare) if self.rename(&spare, &name)? => {
                store.fs.open(&store.directory.join(name), OpenMode::Write)?
            }
            _ => preallocate(store, &name)?,
        };
        if !is_injected(Bug::SkipsSegmentDirectoryFlush) {
            self.sync_directory()?;
        }
        Ok(file)
    }

    /// Creates a preallocated, unused log segment file if there is none.
    pub(super) fn prepare(&self, number: u64) -> io::Result<()> {
        if !self.is_empty() {
            return Ok(());
        }
        let name = format!("{SPARE}{number:016x}");
        if let Err(error) = preallocate(&self.store, &name) {
            let _ = self.store.unlink(&name); // the next start removes any leftover file
            return Err(error);
        }
        self.sync_directory()?;
        *lock(&self.ready) = Some(name);
        Ok(())
    }

    /// Removes all unused log segment files, including those of earlier runs, because their old content may be
    /// encrypted with a key that is being retired.
    pub(super) fn discard(&self) -> io::Result<()> {
        *lock(&self.ready) = None;
        let names = self.store.fs.list(&self.store.directory)?;
        let mut spares = names.iter().filter(|name| name.starts_with(SPARE));
        spares.try_for_each(|name| self.store.unlink(name))?;
        self.sync_directory()
    }

    /// Removes all used and unused log segment files that precede the sequence number `first`, and returns
    /// whether there were any. The caller must ensure that none of them is still needed.
    pub(super) fn remove_older(&self, first: u64) -> io::Result<bool> {
        let mut older = self.store.fs.list(&self.store.directory)?;
        older.retain(|name| {
            segment_of(name)
                .or(spare_of(name))
                .is_some_and(|sequence| sequence < first)
        });
        lock(&self.ready).take_if(|name| older.contains(name));
        // The next call finds a segment that concurrently became a spare.
        older.iter().try_for_each(|name| self.store.unlink(name))?;
        if !older.is_empty() {
            self.sync_directory()?;
        }
        Ok(!older.is_empty())
    }

    /// Recycles or deletes log segment files that are no longer needed. The oldest goes first, so that a
    /// crash partway through leaves no gap between the remaining segments.
    pub(super) fn retire(&self, segments: &[OpenSegment]) -> io::Result<()> {
        let mut spare = None;
        for OpenSegment { name, file, .. } in segments {
            let whole = file.len()? == self.store.log.segment_bytes;
            if whole && spare.is_none() && self.is_empty() {
                let idle = format!("{SPARE}{name:016x}");
                spare = self.rename(&segment_name(*name), &idle)?.then_some(idle);
            } else {
                self.store.unlink(&segment_name(*name))?;
            }
        }
        self.sync_directory()?;
        if spare.is_some() {
            *lock(&self.ready) = spare; // set last: the rename must be durable before the spare is renamed again
        }
        Ok(())
    }

    /// Renames a file. Returns `false` if it no longer exists because `remove_older` deleted it.
    fn rename(&self, from: &str, to: &str) -> io::Result<bool> {
        let RaftStoreConfig { fs, directory, .. } = &self.store;
        match fs.rename(&directory.join(from), &directory.join(to)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            renamed => renamed.map(|()| true),
        }
    }

    fn sync_directory(&self) -> io::Result<()> {
        self.store.fs.sync_directory(&self.store.directory)
    }
}

/// Returns whether `name` is one of the log's files. The directory is shared with the snapshot.
pub(super) fn is_log_file(name: &str) -> bool {
    name == STORE
        || name == MARK
        || name.starts_with(&format!("{STORE}."))
        || name.starts_with(SEGMENT)
        || name.starts_with(SPARE)
}
