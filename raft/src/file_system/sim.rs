//! An in-memory disk that can lose power.
//!
//! It tracks synced and unsynced data separately. [`SimFileSystem::crash`] keeps the unsynced data that a
//! chooser picks: any subset of a file's writes, each torn at sector boundaries, and any subset of a
//! directory's renames, creations and removals. An exhaustive chooser enumerates all crash states, and a
//! seeded one samples them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, Weak};

use bulkhead_platform::sync::lock;
use rustix::io::Errno;

use super::{DirectoryLock, FileSystem, OpenFile, OpenMode};

/// The unit of atomic writes. A torn write ends at a multiple of it.
const SECTOR_BYTES: usize = 512;

/// A callback that decides each outcome of a simulated crash. Given `n`, it returns a number in `0..n`.
pub type CrashOutcomeChooser<'a> = &'a mut dyn FnMut(usize) -> usize;

/// A disk fault to inject.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum DiskFault {
    /// No fault.
    #[default]
    None,
    /// Writes that need space fail with ENOSPC.
    Full,
    /// Writes and syncs fail with EIO.
    WriteError,
}

/// A simulated disk in memory. Clones share the same files, so a simulated process finds its files again
/// after a restart.
#[derive(Clone, Default)]
pub struct SimFileSystem {
    disk: Arc<Mutex<SimDisk>>,
    /// The boot number of the simulated process that created this handle. After a kill or power loss, operations on the
    /// handle fail.
    boot: Option<u64>,
}

#[derive(Default, Clone)]
struct SimDisk {
    inodes: Vec<SimInode>,
    directories: BTreeMap<PathBuf, SimDirectory>,
    /// The locked directories. Each stays locked until its [`SimOpenFileGuard`] is dropped.
    locked: BTreeMap<PathBuf, Weak<SimOpenFileGuard>>,
    fault: DiskFault,
    /// A fault that starts after this many more changes to the disk.
    delayed_fault: Option<(u64, DiskFault)>,
    capacity: Option<u64>,
    boots: u64,
}

/// A reference-counted marker that exists while a simulated file is open or a directory is locked.
#[derive(Debug)]
struct SimOpenFileGuard;

impl DirectoryLock for Arc<SimOpenFileGuard> {}

#[derive(Default, Clone)]
struct SimInode {
    durable: Vec<u8>,
    current: Vec<u8>,
    /// The writes that were not synced yet.
    pending: Vec<SimFileWrite>,
    /// A marker that all handles to the file share. It exists while the file is open.
    open: Weak<SimOpenFileGuard>,
}

#[derive(Clone)]
struct SimFileWrite {
    offset: usize,
    data: Vec<u8>,
}

impl SimFileWrite {
    /// Applies this simulated write to a file's content.
    fn apply(&self, part: Range<usize>, content: &mut Vec<u8>) {
        let start = self.offset + part.start;
        let end = self.offset + part.end;
        content.resize(content.len().max(end), 0);
        content[start..end].copy_from_slice(&self.data[part]);
    }

    fn whole(&self) -> Range<usize> {
        0..self.data.len()
    }

    /// Returns whether a later simulated write overwrites exactly the same range as this one, within one disk
    /// sector.
    fn is_replaced_by(&self, next: &Self) -> bool {
        let within_sector = 1..=SECTOR_BYTES - self.offset % SECTOR_BYTES;
        (self.offset, self.whole()) == (next.offset, next.whole()) && within_sector.contains(&self.data.len())
    }

    /// Chooses how much of this write reached the disk before a simulated power loss: nothing, everything, or
    /// whole sectors at its start or end.
    fn surviving(&self, choose: CrashOutcomeChooser<'_>) -> Option<Range<usize>> {
        // The sector boundaries inside the write.
        let first = SECTOR_BYTES - self.offset % SECTOR_BYTES;
        let cuts: Vec<usize> = (first..self.data.len()).step_by(SECTOR_BYTES).collect();
        match choose(if cuts.is_empty() { 2 } else { 4 }) {
            0 => None,
            1 => Some(self.whole()),
            2 => Some(0..cuts[choose(cuts.len())]),
            _ => Some(cuts[choose(cuts.len())]..self.data.len()),
        }
    }
}

#[derive(Default, Clone)]
struct SimDirectory {
    durable: BTreeMap<String, usize>,
    current: BTreeMap<String, usize>,
    pending: Vec<DirectoryEntryChange>,
}

/// A change to a directory's entries: a creation, a removal, or a rename (both in one step).
#[derive(Clone)]
struct DirectoryEntryChange {
    inode: usize,
    from: Option<String>,
    to: Option<String>,
}

impl DirectoryEntryChange {
    fn apply(&self, names: &mut BTreeMap<String, usize>) {
        if let Some(from) = &self.from {
            names.remove(from);
        }
        names.extend(self.to.clone().map(|to| (to, self.inode)));
    }
}

impl fmt::Debug for SimFileSystem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SimFileSystem").finish_non_exhaustive()
    }
}

impl SimFileSystem {
    /// Creates an empty disk.
    pub fn new() -> Self {
        Self::default()
    }

    fn disk(&self) -> MutexGuard<'_, SimDisk> {
        lock(&self.disk)
    }

    /// Returns the simulated disk, or an error if the simulated process that owns this handle was killed.
    fn alive(&self) -> io::Result<MutexGuard<'_, SimDisk>> {
        let disk = self.disk();
        if self.boot.is_none_or(|boot| boot == disk.boots) {
            Ok(disk)
        } else {
            Err(Errno::STALE.into())
        }
    }

    /// Returns a new handle to the simulated disk, for a simulated process that is starting.
    pub fn mounted(&self) -> Self {
        Self {
            disk: self.disk.clone(),
            boot: Some(self.disk().boots),
        }
    }

    /// Simulates a power loss. A callback decides which unsynced data survives. Open files and locks become
    /// invalid.
    pub fn crash(&self, choose: CrashOutcomeChooser<'_>) {
        let mut disk = self.disk();
        disk.reclaim();
        for inode in &mut disk.inodes {
            inode.crash(choose);
        }
        for directory in disk.directories.values_mut() {
            for change in directory.pending.drain(..).filter(|_| choose(2) == 1) {
                change.apply(&mut directory.durable);
            }
            directory.current = directory.durable.clone();
        }
        disk.end_process();
    }

    /// Simulates killing the process. Its writes remain as they are, synced or not.
    pub fn kill(&self) {
        self.disk().end_process();
    }

    /// Injects a fault from now until the next crash.
    pub fn set_fault(&self, fault: DiskFault) {
        let mut disk = self.disk();
        disk.fault = fault;
        disk.delayed_fault = None;
    }

    /// Injects a disk fault after `changes` more writes and syncs, so that a test can fail the disk at any
    /// point.
    pub fn set_fault_after(&self, changes: u64, fault: DiskFault) {
        let mut disk = self.disk();
        disk.fault = DiskFault::None;
        disk.delayed_fault = Some((changes, fault));
    }

    /// Copies the simulated disk, including unsynced data, so that a test can try different outcomes of the
    /// same crash.
    pub fn fork(&self) -> Self {
        Self {
            disk: Arc::new(Mutex::new(self.disk().clone())),
            boot: None,
        }
    }

    /// Limits the disk's size. Writes beyond it fail with ENOSPC.
    pub fn set_capacity(&self, bytes: Option<u64>) {
        self.disk().capacity = bytes;
    }

    /// Durably flips one bit of a file, to simulate bit rot.
    ///
    /// # Errors
    /// Fails with [`io::ErrorKind::NotFound`], or [`io::ErrorKind::UnexpectedEof`] past the end.
    pub fn flip_bit(&self, path: &Path, bit: u64) -> io::Result<()> {
        let mut disk = self.disk();
        let inode = disk.find(path)?;
        let inode = &mut disk.inodes[inode];
        let at = usize::try_from(bit / 8).map_err(|_| io::ErrorKind::UnexpectedEof)?;
        for copy in [&mut inode.current, &mut inode.durable] {
            *copy.get_mut(at).ok_or(io::ErrorKind::UnexpectedEof)? ^= 1 << (bit % 8);
        }
        Ok(())
    }
}

impl SimInode {
    /// Simulates a power loss for this file: keeps any subset of the unsynced writes, each cut to a range of
    /// whole sectors.
    fn crash(&mut self, choose: CrashOutcomeChooser<'_>) {
        for same in std::mem::take(&mut self.pending).chunk_by(SimFileWrite::is_replaced_by) {
            let survivor = match same {
                [one] => one.surviving(choose).map(|part| (one, part)),
                // For writes to the same range within a sector, only the last one to arrive matters.
                many => choose(many.len() + 1)
                    .checked_sub(1)
                    .map(|last| (&many[last], many[last].whole())),
            };
            if let Some((write, part)) = survivor {
                write.apply(part, &mut self.durable);
            }
        }
        self.current = self.durable.clone();
    }
}

impl SimDisk {
    fn end_process(&mut self) {
        self.locked.clear();
        self.boots += 1;
        self.fault = DiskFault::None;
        self.delayed_fault = None;
    }

    fn directory(&mut self, path: &Path) -> io::Result<&mut SimDirectory> {
        Ok(self.directories.get_mut(path).ok_or(io::ErrorKind::NotFound)?)
    }

    fn find(&mut self, path: &Path) -> io::Result<usize> {
        let names = &self.directory(parent(path)?)?.current;
        Ok(*names.get(&name(path)?).ok_or(io::ErrorKind::NotFound)?)
    }

    /// Removes a file name from a simulated directory, adds one, or does both for a rename.
    fn change_name(&mut self, inode: usize, from: Option<&Path>, to: Option<&Path>) -> io::Result<()> {
        self.check_write(0)?;
        let directory = self.directory(parent(from.or(to).ok_or(io::ErrorKind::InvalidInput)?)?)?;
        let from = from.map(name).transpose()?;
        let to = to.map(name).transpose()?;
        let change = DirectoryEntryChange { inode, from, to };
        change.apply(&mut directory.current);
        directory.pending.push(change);
        Ok(())
    }

    /// Frees the space of deleted files that are not open and that a crash could not bring back.
    fn reclaim(&mut self) {
        let mut named: BTreeSet<usize> = BTreeSet::new();
        for directory in self.directories.values() {
            named.extend(directory.durable.values());
            named.extend(directory.pending.iter().map(|change| change.inode));
        }
        for (at, inode) in self.inodes.iter_mut().enumerate() {
            if !named.contains(&at) && inode.open.strong_count() == 0 {
                *inode = SimInode::default();
            }
        }
    }

    fn free_bytes(&mut self) -> u64 {
        if self.fault == DiskFault::Full {
            return 0;
        }
        let Some(capacity) = self.capacity else {
            return u64::MAX;
        };
        self.reclaim();
        capacity.saturating_sub(self.inodes.iter().map(|inode| inode.current.len() as u64).sum())
    }

    fn check_write(&mut self, growth: u64) -> io::Result<()> {
        match &mut self.delayed_fault {
            Some((0, fault)) => self.fault = *fault,
            Some((left, _)) => *left -= 1,
            None => {}
        }
        let too_much = growth > self.free_bytes();
        match self.fault {
            DiskFault::WriteError => Err(Errno::IO.into()),
            _ if too_much => Err(Errno::NOSPC.into()),
            _ => Ok(()),
        }
    }
}

fn parent(path: &Path) -> io::Result<&Path> {
    Ok(path.parent().ok_or(io::ErrorKind::InvalidInput)?)
}

fn name(path: &Path) -> io::Result<String> {
    let name = path.file_name().and_then(|name| name.to_str());
    Ok(name.ok_or(io::ErrorKind::InvalidInput)?.to_owned())
}

impl FileSystem for SimFileSystem {
    fn create_directory(&self, path: &Path) -> io::Result<()> {
        self.alive()?.directories.entry(path.to_owned()).or_default();
        Ok(())
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn OpenFile>> {
        let mut disk = self.alive()?;
        let inode = match (disk.find(path), mode) {
            (Ok(_), OpenMode::CreateNew) => return Err(io::ErrorKind::AlreadyExists.into()),
            (Ok(inode), _) => inode,
            (Err(error), OpenMode::CreateNew) if error.kind() == io::ErrorKind::NotFound => {
                let inode = disk.inodes.len();
                disk.change_name(inode, None, Some(path))?;
                disk.inodes.push(SimInode::default());
                inode
            }
            (Err(error), _) => return Err(error),
        };
        let handle = disk.inodes[inode]
            .open
            .upgrade()
            .unwrap_or_else(|| Arc::new(SimOpenFileGuard));
        disk.inodes[inode].open = Arc::downgrade(&handle);
        Ok(Box::new(SimFile {
            system: Self {
                disk: self.disk.clone(),
                boot: Some(disk.boots),
            },
            _handle: handle,
            inode,
            writable: mode != OpenMode::Read,
        }))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut disk = self.alive()?;
        let inode = disk.find(from)?;
        if from.parent() != to.parent() {
            return Err(io::ErrorKind::CrossesDevices.into()); // never needed; it would require its own crash rules
        }
        disk.change_name(inode, Some(from), Some(to))
    }

    fn unlink(&self, path: &Path) -> io::Result<()> {
        let mut disk = self.alive()?;
        let inode = disk.find(path)?;
        disk.change_name(inode, Some(path), None)
    }

    /// Removes the directory durably, because no code relies on the crash behavior of whole-directory
    /// operations.
    fn remove_directory(&self, directory: &Path) -> io::Result<()> {
        let mut disk = self.alive()?;
        disk.directories.retain(|path, _| !path.starts_with(directory));
        Ok(())
    }

    /// Renames a directory durably, because no code relies on how directory renames behave in a crash.
    fn rename_directory(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut disk = self.alive()?;
        if let Some(directory) = disk.directories.remove(from) {
            disk.directories.insert(to.to_owned(), directory);
        }
        Ok(())
    }

    fn list(&self, directory: &Path) -> io::Result<Vec<String>> {
        let mut disk = self.alive()?;
        Ok(disk.directory(directory)?.current.keys().cloned().collect())
    }

    fn sync_directory(&self, directory: &Path) -> io::Result<()> {
        let mut disk = self.alive()?;
        disk.check_write(0)?;
        let directory = disk.directory(directory)?;
        directory.pending.clear();
        directory.durable = directory.current.clone();
        disk.reclaim();
        Ok(())
    }

    fn free_bytes(&self, _path: &Path) -> io::Result<u64> {
        Ok(self.alive()?.free_bytes())
    }

    fn lock(&self, directory: &Path) -> io::Result<Box<dyn DirectoryLock>> {
        let mut disk = self.alive()?;
        let holder = disk.locked.entry(directory.to_owned()).or_default();
        if holder.strong_count() > 0 {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        let handle = Arc::new(SimOpenFileGuard);
        *holder = Arc::downgrade(&handle);
        Ok(Box::new(handle))
    }
}

#[derive(Debug)]
struct SimFile {
    system: SimFileSystem,
    _handle: Arc<SimOpenFileGuard>,
    inode: usize,
    writable: bool,
}

fn index(offset: u64) -> io::Result<usize> {
    usize::try_from(offset).map_err(|_| io::ErrorKind::InvalidInput.into())
}

impl OpenFile for SimFile {
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let disk = self.system.alive()?;
        let from = index(offset)?;
        let content = disk.inodes[self.inode].current.get(from..from + buffer.len());
        buffer.copy_from_slice(content.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn write_all_at(&self, data: &[u8], offset: u64) -> io::Result<()> {
        let mut disk = self.system.alive()?;
        if !self.writable {
            return Err(Errno::BADF.into());
        }
        let offset = index(offset)?;
        let data = data.to_vec();
        let growth = (offset + data.len()).saturating_sub(disk.inodes[self.inode].current.len());
        disk.check_write(growth as u64)?;
        let inode = &mut disk.inodes[self.inode];
        let write = SimFileWrite { offset, data };
        write.apply(write.whole(), &mut inode.current);
        inode.pending.push(write);
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        let mut disk = self.system.alive()?;
        disk.check_write(0)?;
        let inode = &mut disk.inodes[self.inode];
        for write in inode.pending.drain(..) {
            write.apply(write.whole(), &mut inode.durable);
        }
        Ok(())
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.system.alive()?.inodes[self.inode].current.len() as u64)
    }
}
