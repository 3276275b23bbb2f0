//! Allocates the host user and group ids of tasks.
//!
//! Every task gets a range of 65,536 ids that no account, no other task and no other launcher on the host
//! uses. Ranges are claimed in blocks through files under `/run`, which all launchers on the host share and
//! which a reboot clears along with all tasks. Within its blocks a launcher allocates the least recently
//! freed range, so that a leftover file or process of an old task shares ids with a new task as late as
//! possible.

use crate::error::LauncherErrorContext;
use crate::safe_fs;
use bulkhead_launcher_protocol::message::{LauncherError, LauncherErrorCode};
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

/// The directory in which the launchers of one host reserve ranges of uids and gids for their tasks.
pub(crate) const CLAIMS_DIR: &str = "/run/bulkhead/id-ranges";
/// The number of host uids (and gids) in the range that each task gets.
const RANGE_SIZE: u32 = 65_536;
/// The number of uids (and gids) in a task's user namespace: 0 to 65,534. The last id of a range is unused, because
/// 65,535 means "no id" in 16-bit interfaces.
pub(crate) const IDS_PER_TASK: u32 = RANGE_SIZE - 1;
/// The highest uid or gid in a task's user namespace.
pub(crate) const MAX_ID: u32 = IDS_PER_TASK - 1;
/// The first host uid and gid that is mapped into tasks. It is above the ids that distributions and directory services
/// assign.
const FIRST_HOST_ID: u32 = 0x7000_0000;
/// The number of per-task uid ranges in one block. A launcher reserves a whole block by creating one file.
/// Smaller blocks would need more files, and larger blocks would allow fewer launchers per host.
const RANGES_PER_BLOCK: u32 = 32;
/// The number of blocks of uid ranges that the launchers on one host can reserve. They hold 2,048 ranges in total, and
/// end at uid 0x7800_0000.
const BLOCK_COUNT: u32 = 64;

/// The range of host uids and gids that owns the files of unpacked layers. Normally only the process that
/// unpacks layers runs with these ids. A rootless launcher has no other range, so it also uses this one for
/// all tasks.
pub(crate) const IMAGE_RANGE: IdRange = IdRange(0);

/// The host uid range of the test sandbox that the launcher starts at startup. It lies above all ranges for tasks, so
/// it need not be reserved.
pub(crate) const CHECK_RANGE: IdRange = IdRange(BLOCK_COUNT * RANGES_PER_BLOCK);

/// The range of host ids that owns the files of a task's users in bind mounts. It is the same for all tasks and on all
/// hosts, so that the files keep their owners. Only the tasks that use a file server run with these ids.
pub(crate) const BIND_MOUNT_RANGE: IdRange = IdRange(CHECK_RANGE.0 + 1);

/// A range of 65,536 consecutive host uids and gids, identified by its index.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(crate) struct IdRange(u32);

impl IdRange {
    /// Returns the host id that the task's id 0 maps to.
    pub(crate) fn base(self) -> u32 {
        FIRST_HOST_ID + self.0 * RANGE_SIZE
    }

    /// Returns the host uid that owns the task's user namespace. It is the last id of the range, which the task cannot use.
    pub(crate) fn namespace_owner(self) -> u32 {
        self.base() + IDS_PER_TASK
    }

    fn block(self) -> u32 {
        self.0 / RANGES_PER_BLOCK
    }
}

/// The allocator that gives each task of one launcher its own range of host uids and gids.
#[derive(Debug)]
pub(crate) struct IdRangeAllocator {
    claims: PathBuf,
    owner: String,
    taken: Vec<(u32, u32)>,
    blocks: Vec<u32>,
    free: VecDeque<IdRange>,
}

impl IdRangeAllocator {
    /// Opens the allocator of host uid ranges for one data directory. `in_use` holds the ranges of existing
    /// tasks. `taken` holds the ranges that belong to user accounts on this host, as (first id, count) pairs.
    pub(crate) fn open(
        claims: &Path,
        data: &Path,
        in_use: &[IdRange],
        taken: Vec<(u32, u32)>,
    ) -> io::Result<IdRangeAllocator> {
        safe_fs::create_private_dirs(claims)?;
        let mut ranges = IdRangeAllocator {
            claims: claims.to_owned(),
            owner: data.to_string_lossy().into_owned(),
            taken,
            blocks: Vec::new(),
            free: VecDeque::new(),
        };
        for block in 0..BLOCK_COUNT {
            let used = in_use.iter().any(|range| range.block() == block);
            let is_ours = ranges.owner_of(block).as_ref() == Some(&ranges.owner);
            if is_ours || (used && ranges.claim(block)?) {
                ranges.add(block, in_use);
            }
        }
        Ok(ranges)
    }

    /// Allocates an unused range of host uids and gids for a task. The caller must persist it before using it.
    pub(crate) fn allocate(&mut self) -> Result<IdRange, LauncherError> {
        if self.free.is_empty() {
            self.grow().step_as(
                LauncherErrorCode::Internal,
                "reserve a host uid range for the task",
            )?;
        }
        let none =
            || LauncherError::busy("all uid ranges for tasks on this host are in use; remove exited tasks");
        self.free.pop_front().ok_or_else(none)
    }

    /// Frees a task's range of host uids and gids. No process or mount may still use its ids.
    pub(crate) fn release(&mut self, range: IdRange) {
        self.free.push_back(range);
    }

    fn grow(&mut self) -> io::Result<()> {
        let start = self.owner.bytes().fold(0u32, |sum, byte| {
            sum.wrapping_mul(31).wrapping_add(u32::from(byte))
        });
        for block in (0..BLOCK_COUNT).map(|i| start.wrapping_add(i) % BLOCK_COUNT) {
            if !self.blocks.contains(&block) && self.claim(block)? {
                self.add(block, &[]);
                // If accounts own the whole block, try the next one.
                if !self.free.is_empty() {
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    fn add(&mut self, block: u32, in_use: &[IdRange]) {
        let ranges = (block * RANGES_PER_BLOCK..(block + 1) * RANGES_PER_BLOCK).map(IdRange);
        for range in ranges {
            if range != IMAGE_RANGE && !in_use.contains(&range) && !self.is_taken(range) {
                self.free.push_back(range);
            }
        }
        self.blocks.push(block);
    }

    fn is_taken(&self, range: IdRange) -> bool {
        let (first, end) = (range.base(), range.base() + RANGE_SIZE);
        self.taken
            .iter()
            .any(|&(start, count)| start < end && start.saturating_add(count) > first)
    }

    fn path(&self, block: u32) -> PathBuf {
        self.claims.join(block.to_string())
    }

    fn owner_of(&self, block: u32) -> Option<String> {
        fs::read_to_string(self.path(block)).ok()
    }

    /// Tries to reserve a block of uid ranges for this launcher, and returns whether it succeeded. It
    /// succeeds if the block is free, or if the data directory of the launcher that reserved it no longer
    /// exists.
    fn claim(&self, block: u32) -> io::Result<bool> {
        match self.owner_of(block) {
            Some(owner) if owner == self.owner => return Ok(true),
            Some(owner) if Path::new(&owner).exists() => return Ok(false),
            Some(_) => fs::remove_file(self.path(block))?,
            None => {}
        }
        // Write a temporary file and link it, so that a claim is never seen half written.
        let draft = self.claims.join(format!("draft-{}", std::process::id()));
        safe_fs::write_atomic(&draft, self.owner.as_bytes())?;
        let linked = fs::hard_link(&draft, self.path(block));
        fs::remove_file(&draft)?;
        match linked {
            Ok(()) => Ok(true),
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(false),
            Err(error) => Err(error),
        }
    }
}

/// Releases all uid ranges that the launcher of one data directory has reserved. The caller must first remove
/// all tasks of that data directory.
pub(crate) fn release_claims(claims: &Path, data: &Path) -> io::Result<()> {
    let owner = data.to_string_lossy();
    for block in 0..BLOCK_COUNT {
        let path = claims.join(block.to_string());
        if fs::read_to_string(&path).is_ok_and(|found| found == owner) {
            fs::remove_file(path)?;
        }
    }
    Ok(())
}

/// Returns the uid and gid ranges that belong to user accounts on this host, given the contents of `passwd`,
/// `subuid` and `subgid`.
pub(crate) fn taken_by_accounts(passwd: &str, sub_ids: &str) -> Vec<(u32, u32)> {
    let accounts = passwd
        .lines()
        .filter_map(|line| Some((line.split(':').nth(2)?.parse().ok()?, 1)));
    let subordinate = subordinate_ranges(sub_ids).map(|(_, first, count)| (first, count));
    accounts.chain(subordinate).collect()
}

/// Parses each line of subuid(5) into owner, first id and count.
pub(crate) fn subordinate_ranges(text: &str) -> impl Iterator<Item = (&str, u32, u32)> {
    text.lines().filter_map(|line| {
        let mut fields = line.trim().split(':');
        let owner = fields.next()?;
        let first = fields.next()?;
        let count = fields.next()?;
        Some((owner, first.parse().ok()?, count.parse().ok()?))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(claims: &Path, data: &Path, in_use: &[IdRange]) -> IdRangeAllocator {
        IdRangeAllocator::open(claims, data, in_use, Vec::new()).expect("claims directory")
    }

    #[test]
    fn two_launchers_never_share_a_uid_range() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let (a, b) = (dir.path().join("a"), dir.path().join("b"));
        fs::create_dir(&a).expect("a");
        fs::create_dir(&b).expect("b");
        let claims = dir.path().join("claims");
        let (mut one, mut two) = (open(&claims, &a, &[]), open(&claims, &b, &[]));
        let mut all: Vec<IdRange> = (0..100)
            .flat_map(|_| [one.allocate().expect("range"), two.allocate().expect("range")])
            .collect();
        all.sort();
        all.dedup();
        assert_eq!(all.len(), 200);
        assert!(!all.contains(&IMAGE_RANGE));
    }

    #[test]
    fn launcher_allocates_unused_uid_ranges_before_reusing_a_freed_one() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let mut ranges = open(&dir.path().join("claims"), dir.path(), &[]);
        let first = ranges.allocate().expect("range");
        ranges.release(first);
        let rest = ranges.free.len();
        let order: Vec<IdRange> = (0..rest).map(|_| ranges.allocate().expect("range")).collect();
        assert_eq!(order.last(), Some(&first));
    }

    #[test]
    fn uid_ranges_in_use_stay_allocated_after_launcher_restart() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let claims = dir.path().join("claims");
        let used = open(&claims, dir.path(), &[]).allocate().expect("range");
        let mut again = open(&claims, dir.path(), &[used]);
        assert!((0..64).all(|_| again.allocate().expect("range") != used));
    }

    #[test]
    fn uid_ranges_claimed_by_a_deleted_data_directory_are_reclaimed() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let (claims, gone) = (dir.path().join("claims"), dir.path().join("gone"));
        let mut old = IdRangeAllocator::open(&claims, &gone, &[], Vec::new()).expect("open");
        for block in 0..BLOCK_COUNT {
            assert!(old.claim(block).expect("claim"));
            old.add(block, &[]);
        }
        assert!(open(&claims, dir.path(), &[]).allocate().is_ok());
    }

    #[test]
    fn launcher_does_not_release_uid_ranges_reserved_by_another_launcher() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let (a, b) = (dir.path().join("a"), dir.path().join("b"));
        fs::create_dir(&a).expect("a");
        fs::create_dir(&b).expect("b");
        let claims = dir.path().join("claims");
        let kept = open(&claims, &b, &[]).allocate().expect("range");
        open(&claims, &a, &[]).allocate().expect("range");
        release_claims(&claims, &a).expect("release");
        let left: Vec<_> = fs::read_dir(&claims).expect("claims").flatten().collect();
        assert_eq!(left.len(), 1);
        assert_eq!(left[0].file_name().to_string_lossy(), kept.block().to_string());
    }

    #[test]
    fn uids_of_host_accounts_are_never_allocated_to_tasks() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let taken = taken_by_accounts("x:x:1879113000:0::/:/bin/sh\n", "y:1879200000:4000000\nbad\n");
        assert_eq!(taken, [(1_879_113_000, 1), (1_879_200_000, 4_000_000)]);
        let mut ranges =
            IdRangeAllocator::open(&dir.path().join("claims"), dir.path(), &[], taken.clone()).expect("open");
        for _ in 0..1_000 {
            let range = ranges.allocate().expect("range");
            let (first, end) = (range.base(), range.base() + RANGE_SIZE);
            assert!(
                taken
                    .iter()
                    .all(|&(start, count)| start >= end || start + count <= first)
            );
        }
    }
}
