//! The files in a store's folder: their names, the format of the small files, and the creation and removal of
//! segments.
//!
//! ```text
//! store             whose store this is; written last when a store is made, so that a folder without it holds nothing
//! acknowledged      the sequence of the last frame that was acknowledged; overwritten in place, never synced by itself
//! log-<sequence>    a segment, named by its first frame; preallocated, so that its writes move no metadata
//! spare-<sequence>  a segment that waits for its next use; its old content stays and does not read as frames
//! ```

use std::io;
use std::sync::Mutex;

use super::OpenError;
use super::disk::Held;
use crate::encryption::{Frame, HEADER_BYTES, Part, Place};
use crate::file_system::{File, OpenMode, read_file, replace_file};
use crate::lock;
use crate::store::Store;
use bulkhead_proto::planted::{Bug, planted};

pub(super) const STORE: &str = "store";
pub(super) const MARK: &str = "acknowledged";
const SEGMENT: &str = "log-";
const SPARE: &str = "spare-";

/// Frames start at multiples of this: no write touches a block that holds something acknowledged, and none of a
/// recycled segment's blocks has to be read before it is written.
pub(super) const BLOCK_BYTES: usize = 4096;
/// How much is zeroed at once; small enough that a log write beside it does not wait long.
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

/// A new segment of zeros, durable but for its name.
pub(super) fn preallocate(store: &Store, name: &str) -> io::Result<Box<dyn File>> {
    let file = store.fs.open(&store.folder.join(name), OpenMode::CreateNew)?;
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

fn ids(store: &Store) -> Vec<u8> {
    let sealing = &store.sealing;
    let (epoch, member) = (sealing.cluster_epoch.to_le_bytes(), sealing.member.to_le_bytes());
    [&MAGIC[..], &sealing.store, &epoch, &member].concat()
}

/// Writes whose store a folder holds: the ids in the clear, so that a refusal can tell them apart, then a frame that only the right
/// key opens.
pub(super) fn write_header(store: &Store) -> io::Result<()> {
    let mut frame = vec![0; HEADER_BYTES];
    let place = Place::first(Part::Header);
    store.sealing.seal(&*store.entropy, place, &mut frame)?;
    let mut content = [ids(store), frame].concat();
    content.extend(crc32c::crc32c(&content).to_le_bytes());
    replace_file(&*store.fs, &store.folder.join(STORE), &content)
}

/// Whether the folder holds a store, and then that it is this one.
pub(super) fn check_header(store: &Store) -> Result<bool, OpenError> {
    let file = store.folder.join(STORE);
    let content = match read_file(&*store.fs, &file, 4096) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        read => read.map_err(OpenError::io(&file))?,
    };
    let ids = ids(store);
    let whole = content.split_last_chunk::<4>();
    let whole = whole.filter(|(rest, sum)| crc32c::crc32c(rest).to_le_bytes() == **sum);
    let Some((found, frame)) = whole.and_then(|(rest, _)| rest.split_at_checked(ids.len())) else {
        return Err(OpenError::damaged(&file, 0, "its checksum does not match"));
    };
    if !found.starts_with(MAGIC) {
        return Err(OpenError::Format { file });
    }
    if found != ids {
        return Err(OpenError::Foreign { file });
    }
    let opened = Frame::read(Part::Header, frame).and_then(|frame| store.sealing.open(&frame));
    opened.map(|_| true).map_err(|_| OpenError::Key { file })
}

/// The sequence of the last acknowledged frame, in a fixed place that is overwritten after each flush and never synced
/// by itself: it costs one small write to memory, outlives the process, and reaches the disk within the kernel's
/// writeback time. What it cannot know after a loss of power, the next frame knows: one is written only after the one
/// before it was flushed.
#[derive(Debug)]
pub(super) struct Mark {
    file: Box<dyn File>,
    store: [u8; 16],
}

impl Mark {
    const BYTES: usize = 4 + 8 + 16;

    fn encode(store: &[u8; 16], sequence: u64) -> Vec<u8> {
        let said = [&sequence.to_le_bytes()[..], store].concat();
        [&crc32c::crc32c(&said).to_le_bytes()[..], &said].concat()
    }

    /// A durable mark that says that nothing was acknowledged; durable but for its name.
    pub(super) fn create(store: &Store) -> io::Result<()> {
        let file = store.fs.open(&store.folder.join(MARK), OpenMode::CreateNew)?;
        file.write_all_at(&Self::encode(&store.sealing.store, 0), 0)?;
        file.sync_data()
    }

    /// The mark and what it says.
    pub(super) fn open(store: &Store) -> Result<(Self, u64), OpenError> {
        let path = store.folder.join(MARK);
        let mut bytes = [0; Self::BYTES];
        let file = store.fs.open(&path, OpenMode::Write);
        let file = file.and_then(|file| file.read_exact_at(&mut bytes, 0).map(|()| file));
        let damaged = || OpenError::damaged(&path, 0, "the mark of what was acknowledged is damaged");
        let file = file.map_err(|source| match source.kind() {
            io::ErrorKind::NotFound | io::ErrorKind::UnexpectedEof => damaged(),
            _ => OpenError::io(&path)(source),
        })?;
        let sequence = u64::from_le_bytes(bytes[4..12].try_into().expect("eight bytes"));
        let store = store.sealing.store;
        match bytes[..] == Self::encode(&store, sequence) {
            true => Ok((Self { file, store }, sequence)),
            false => Err(damaged()),
        }
    }

    pub(super) fn set(&self, sequence: u64) -> io::Result<()> {
        self.file.write_all_at(&Self::encode(&self.store, sequence), 0)
    }

    pub(super) fn sync(&self) -> io::Result<()> {
        self.file.sync_data()
    }
}

/// The folder's segments that are in no use: one is kept ready for the next rotation.
#[derive(Debug)]
pub(super) struct Spares {
    pub(super) store: Store,
    ready: Mutex<Option<String>>,
}

impl Spares {
    pub(super) fn new(store: &Store) -> Self {
        let store = store.clone();
        let ready = Mutex::default();
        Self { store, ready }
    }

    pub(super) fn is_empty(&self) -> bool {
        lock(&self.ready).is_none()
    }

    /// A segment under its name, durably named: a spare where there is one, else a new one.
    pub(super) fn take(&self, sequence: u64) -> io::Result<Box<dyn File>> {
        let store = &self.store;
        let name = segment_name(sequence);
        let spare = lock(&self.ready).take();
        let file = match spare {
            Some(spare) if self.rename(&spare, &name)? => {
                store.fs.open(&store.folder.join(name), OpenMode::Write)?
            }
            _ => preallocate(store, &name)?,
        };
        if !planted(Bug::SkipsSegmentFolderFlush) {
            self.sync_folder()?;
        }
        Ok(file)
    }

    /// Makes a spare if there is none.
    pub(super) fn prepare(&self, number: u64) -> io::Result<()> {
        if !self.is_empty() {
            return Ok(());
        }
        let name = format!("{SPARE}{number:016x}");
        if let Err(error) = preallocate(&self.store, &name) {
            let _ = self.store.unlink(&name); // what is left of it goes at the next start
            return Err(error);
        }
        self.sync_folder()?;
        *lock(&self.ready) = Some(name);
        Ok(())
    }

    /// Removes what waits for its next use, whoever left it: its old content may be sealed under a key that is to be forgotten.
    pub(super) fn discard(&self) -> io::Result<()> {
        *lock(&self.ready) = None;
        let names = self.store.fs.list(&self.store.folder)?;
        let mut spares = names.iter().filter(|name| name.starts_with(SPARE));
        spares.try_for_each(|name| self.store.unlink(name))?;
        self.sync_folder()
    }

    /// Removes every segment and spare that is older than a frame, in use or not; whether there was one. Nothing that is in
    /// use may be that old.
    pub(super) fn remove_older(&self, first: u64) -> io::Result<bool> {
        let mut older = self.store.fs.list(&self.store.folder)?;
        older.retain(|name| segment_of(name).or(spare_of(name)).is_some_and(|it| it < first));
        lock(&self.ready).take_if(|name| older.contains(name));
        // One that became a spare beside this is found by the next look.
        older.iter().try_for_each(|name| self.store.unlink(name))?;
        if !older.is_empty() {
            self.sync_folder()?;
        }
        Ok(!older.is_empty())
    }

    /// Takes segments out of use, oldest first: a crash in between leaves the newer ones.
    pub(super) fn retire(&self, segments: &[Held]) -> io::Result<()> {
        let mut spare = None;
        for Held { name, file, .. } in segments {
            let whole = file.len()? == self.store.log.segment_bytes;
            if whole && spare.is_none() && self.is_empty() {
                let idle = format!("{SPARE}{name:016x}");
                spare = self.rename(&segment_name(*name), &idle)?.then_some(idle);
            } else {
                self.store.unlink(&segment_name(*name))?;
            }
        }
        self.sync_folder()?;
        if spare.is_some() {
            *lock(&self.ready) = spare; // only now: a rename that is not durable yet must not be followed by another
        }
        Ok(())
    }

    /// False where the file is not there: it was removed for its age meanwhile.
    fn rename(&self, from: &str, to: &str) -> io::Result<bool> {
        let Store { fs, folder, .. } = &self.store;
        match fs.rename(&folder.join(from), &folder.join(to)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            renamed => renamed.map(|()| true),
        }
    }

    fn sync_folder(&self) -> io::Result<()> {
        self.store.fs.sync_directory(&self.store.folder)
    }
}

/// Whether a name is one of the store's own, in a folder that it shares with the snapshot.
pub(super) fn is_ours(name: &str) -> bool {
    name == STORE
        || name == MARK
        || name.starts_with(&format!("{STORE}."))
        || name.starts_with(SEGMENT)
        || name.starts_with(SPARE)
}
