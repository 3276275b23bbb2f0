//! Shares the last free space of the disk, its *headroom*, among the owners that can write to it.
//!
//! No file is measured, because a task can hide files. Instead the owners run one at a time while the disk is short of
//! space, and each is charged what the file system loses during its turn. An owner may take half as much as it leaves.
//! What it held before does not count. Each round has a turn in which nobody runs, and the loss of that turn is the host's.
//! The unpackers and the formatter have a turn of their own, and the worker's downloads are subtracted.
//!
//! Turns slow every owner down, so they last only while the disk keeps losing space. An owner that writes only between them
//! is not charged, and therefore they do not end in the last quarter of the headroom.

use crate::safe_fs::tree::DiskUse;
use std::collections::{BTreeMap, BTreeSet};

/// No owner is stopped for taking less than one part in this many of the headroom.
const MIN_SHARE_DIVISOR: u64 = 64;
/// The disk is stable if it has lost less than the minimum share in this many turns, and in at least one round.
const STABLE_TURNS: u32 = 64;
/// The turns do not end while less than one part in this many of the headroom is available.
const FLOOR_DIVISOR: u64 = 4;

/// What has happened on the disk since the previous observation.
#[derive(Debug)]
pub(crate) struct DiskObservation {
    /// The free space and the launcher's reserve together.
    pub available: DiskUse,
    /// The disk is short of space if less than this is available.
    pub headroom: DiskUse,
    /// The owners with a task that can write to a volume without a size.
    pub owners: BTreeSet<String>,
    /// The owners that were not paused throughout, and the bytes that each has written, including overwritten ones.
    pub ran: BTreeMap<String, u64>,
    /// The owners with a writable layer in a file, and the bytes by which these files have grown. The kernel writes them in
    /// the background, so their growth belongs to no turn.
    pub layer_growth: BTreeMap<String, u64>,
    /// The bytes that the worker has written, which are mostly downloads.
    pub downloaded: u64,
    /// Whether a job of the launcher takes space, and needs a turn.
    pub has_jobs: bool,
}

/// The owners that may run until the next observation.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) enum DiskTurn {
    #[default]
    Everybody,
    Owner(String),
    /// The launcher's jobs that unpack layers and format volumes.
    Jobs,
    Nobody,
}

impl DiskTurn {
    pub(crate) fn includes(&self, owner: &str) -> bool {
        match self {
            DiskTurn::Everybody => true,
            DiskTurn::Owner(name) => name == owner,
            DiskTurn::Jobs | DiskTurn::Nobody => false,
        }
    }

    pub(crate) fn includes_jobs(&self) -> bool {
        matches!(self, DiskTurn::Everybody | DiskTurn::Jobs)
    }
}

/// The part of the headroom that each owner has taken.
#[derive(Debug, Default)]
pub(crate) struct HeadroomLedger {
    turn: DiskTurn,
    /// The space that was available when the turn began.
    available: DiskUse,
    taken: BTreeMap<String, DiskUse>,
    stopped: BTreeSet<String>,
    /// The space that was available when the owners began to take turns.
    available_at_first_turn: DiskUse,
    /// The space that was available at the last check for a stable disk, and the number of turns since then.
    available_at_check: DiskUse,
    turns_since_check: u32,
    /// Once an owner is stopped or the disk is stable, the owners run together again until less than this is available.
    lowered_headroom: Option<DiskUse>,
}

impl HeadroomLedger {
    pub(crate) fn turn(&self) -> &DiskTurn {
        &self.turn
    }

    /// Returns whether `owner` has used up its share. That lasts until the whole headroom is available again.
    pub(crate) fn is_stopped(&self, owner: &str) -> bool {
        self.stopped.contains(owner)
    }

    /// Returns whether no owner is paused or stopped.
    pub(crate) fn is_idle(&self) -> bool {
        self.turn == DiskTurn::Everybody && self.stopped.is_empty()
    }

    /// Returns whether the owners must take turns if this much is `available`.
    pub(crate) fn needs_turns(&self, available: DiskUse, headroom: DiskUse) -> bool {
        let limit = combine(self.lowered_headroom.unwrap_or(headroom), headroom, u64::min);
        is_below(available, limit)
    }

    /// Charges the turn that has ended, and chooses the next one. Returns the owner that is stopped now, if any.
    pub(crate) fn observe(&mut self, seen: &DiskObservation) -> Option<String> {
        if !is_below(seen.available, seen.headroom) {
            *self = HeadroomLedger::default();
            return None;
        }
        if self.turn == DiskTurn::Everybody {
            self.taken.clear();
            self.available_at_first_turn = seen.available;
            self.available_at_check = seen.available;
            self.turns_since_check = 0;
        } else {
            self.charge(seen);
            self.turns_since_check = self.turns_since_check.saturating_add(1);
        }
        self.available = seen.available;
        let offender = self.find_offender(seen);
        let lowered = combine(seen.available, seen.headroom, |left, _| left - left / 4);
        if let Some(owner) = &offender {
            self.stopped.insert(owner.clone());
            // The others get new shares of what is left.
            self.taken.clear();
            self.lowered_headroom = Some(lowered);
        } else if self.check_stable(seen) {
            let with_floor = |lowered: u64, headroom: u64| lowered.max(headroom / FLOOR_DIVISOR);
            self.lowered_headroom = Some(combine(lowered, seen.headroom, with_floor));
        }
        self.turn = self.next_turn(seen);
        offender
    }

    /// Sets the space at the start of the turn, so that nobody is charged for a change that the launcher has made.
    pub(crate) fn begin_turn(&mut self, available: DiskUse) {
        self.available = available;
    }

    /// Charges nobody for the change of a log's size during this turn. A task without a volume is never paused, and could
    /// write only during the turns of another owner.
    ///
    /// A log that has shrunk counts only if its owner `has_run`, which must not get credit for it. During another turn, a
    /// reader could hold the deleted file, so that the space would seem to be taken again.
    pub(crate) fn exclude_log(&mut self, [before, after]: [u64; 2], has_run: bool) {
        let freed = if has_run { before.saturating_sub(after) } else { 0 };
        let bytes = self.available.bytes.saturating_sub(after.saturating_sub(before));
        self.available.bytes = bytes.saturating_add(freed);
    }

    /// Lets everybody run until the next observation.
    pub(crate) fn end_turns(&mut self) {
        self.turn = DiskTurn::Everybody;
    }

    /// Returns whether a check is due at the end of this round, and finds that the disk has hardly lost any space.
    fn check_stable(&mut self, seen: &DiskObservation) -> bool {
        if self.turn != DiskTurn::Nobody || self.turns_since_check < STABLE_TURNS {
            return false;
        }
        let lost = combine(self.available_at_check, seen.available, u64::saturating_sub);
        self.available_at_check = seen.available;
        self.turns_since_check = 0;
        let tolerated = combine(seen.headroom, lost, |headroom, _| headroom / MIN_SHARE_DIVISOR);
        !is_below(tolerated, lost)
    }

    fn charge(&mut self, seen: &DiskObservation) {
        let mut expected = self.available;
        for (owner, bytes) in &seen.layer_growth {
            let taken = self.taken.entry(owner.clone()).or_default();
            taken.bytes = taken.bytes.saturating_add(*bytes);
            expected.bytes = expected.bytes.saturating_sub(*bytes);
        }
        let mut lost = combine(expected, seen.available, u64::saturating_sub);
        lost.bytes = lost.bytes.saturating_sub(seen.downloaded);
        let gained = combine(seen.available, expected, u64::saturating_sub);
        for (owner, written) in &seen.ran {
            let taken = self.taken.entry(owner.clone()).or_default();
            if seen.ran.len() == 1 && self.turn != DiskTurn::Jobs {
                let with_loss = combine(*taken, lost, u64::saturating_add);
                *taken = combine(with_loss, gained, u64::saturating_sub);
            } else {
                // A system call has outlasted its turn, or a task has started. Nobody pays for more than it wrote.
                taken.bytes = taken.bytes.saturating_add(lost.bytes.min(*written));
            }
        }
        // A file system may report freed space in a later turn. The charges of an owner that replaces its files must not add up.
        let missing = combine(self.available_at_first_turn, seen.available, u64::saturating_sub);
        for taken in self.taken.values_mut() {
            if seen.ran.is_empty() && self.turn != DiskTurn::Jobs {
                // The host has presumably taken as much during each of the other turns.
                *taken = combine(*taken, lost, u64::saturating_sub);
            }
            *taken = combine(*taken, missing, u64::min);
        }
    }

    /// Returns the owner that has taken the most among those that exceed their share.
    fn find_offender(&self, seen: &DiskObservation) -> Option<String> {
        let share = combine(seen.available, seen.headroom, |left, headroom| {
            (left / 2).max(headroom / MIN_SHARE_DIVISOR)
        });
        let offenders = self
            .taken
            .iter()
            .filter(|(owner, taken)| !self.is_stopped(owner) && is_below(share, **taken));
        let largest = offenders.max_by_key(|(_, taken)| (taken.inodes > share.inodes, taken.bytes));
        largest.map(|(owner, _)| owner.clone())
    }

    fn next_turn(&self, seen: &DiskObservation) -> DiskTurn {
        let mut owners = seen.owners.iter().filter(|owner| !self.is_stopped(owner));
        let has_writers = owners.clone().next().is_some() || !seen.layer_growth.is_empty();
        if !has_writers || !self.needs_turns(seen.available, seen.headroom) {
            return DiskTurn::Everybody;
        }
        let next = match &self.turn {
            DiskTurn::Owner(last) => owners.find(|owner| owner.as_str() > last.as_str()),
            DiskTurn::Everybody | DiskTurn::Nobody => owners.next(),
            DiskTurn::Jobs => return DiskTurn::Nobody,
        };
        let after_owners = if seen.has_jobs {
            DiskTurn::Jobs
        } else {
            DiskTurn::Nobody
        };
        next.cloned().map_or(after_owners, DiskTurn::Owner)
    }
}

/// Applies `operation` to the bytes and to the inodes.
fn combine(left: DiskUse, right: DiskUse, operation: impl Fn(u64, u64) -> u64) -> DiskUse {
    DiskUse {
        bytes: operation(left.bytes, right.bytes),
        inodes: operation(left.inodes, right.inodes),
    }
}

/// Returns whether the bytes or the inodes of `amount` are below `limit`.
fn is_below(amount: DiskUse, limit: DiskUse) -> bool {
    amount.bytes < limit.bytes || amount.inodes < limit.inodes
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEADROOM: u64 = 64_000;
    /// The most that an owner can write in one turn.
    const BANDWIDTH: u64 = HEADROOM / 50;

    /// A disk that runs out of bytes or of inodes. The ledger never learns where the space is, so deleted files and trees
    /// that cannot be measured are no separate strategies.
    struct Disk {
        ledger: HeadroomLedger,
        available: u64,
        lacks_inodes: bool,
        /// The growth of writable layers in each turn.
        layer_growth: BTreeMap<String, u64>,
        /// What the worker downloads in the next turn, and what the unpackers take in each turn in which they may run.
        downloaded: u64,
        unpacked: u64,
    }

    impl Disk {
        fn new(available: u64, lacks_inodes: bool) -> Disk {
            Disk {
                ledger: HeadroomLedger::default(),
                available,
                lacks_inodes,
                layer_growth: BTreeMap::new(),
                downloaded: 0,
                unpacked: 0,
            }
        }

        fn may_run(&self, owner: &str) -> bool {
            self.ledger.turn().includes(owner) && !self.ledger.is_stopped(owner)
        }

        /// Runs one turn, in which each owner that may run takes its amount. `overrun` takes its amount although it is
        /// paused. Every owner also overwrites data at full speed.
        fn step(&mut self, wishes: &[(&str, u64)], overrun: Option<&str>) {
            let mut ran = BTreeMap::new();
            for &(owner, wish) in wishes {
                if self.may_run(owner) || (overrun == Some(owner) && !self.ledger.is_stopped(owner)) {
                    self.available = self.available.checked_sub(wish).expect("no write fails");
                    ran.insert(owner.to_owned(), BANDWIDTH);
                }
            }
            self.layer_growth
                .retain(|owner, _| !self.ledger.is_stopped(owner));
            self.available -= self.layer_growth.values().sum::<u64>();
            self.available -= self.downloaded + self.unpacked * u64::from(self.ledger.turn().includes_jobs());
            let amount = |scarce: u64, other: u64| DiskUse {
                bytes: if self.lacks_inodes { other } else { scarce },
                inodes: if self.lacks_inodes { scarce } else { other },
            };
            let seen = DiskObservation {
                available: amount(self.available, u64::MAX),
                headroom: amount(HEADROOM, HEADROOM),
                owners: wishes.iter().map(|(owner, _)| (*owner).to_owned()).collect(),
                ran,
                layer_growth: self.layer_growth.clone(),
                downloaded: self.downloaded,
                has_jobs: self.unpacked > 0,
            };
            self.ledger.observe(&seen);
        }
    }

    #[test]
    fn logs_that_grow_only_during_the_turns_of_another_stack_do_not_get_it_stopped() {
        let mut disk = Disk::new(HEADROOM - 1, false);
        while disk.available > HEADROOM / 4 {
            if disk.may_run("shop") {
                disk.available -= BANDWIDTH;
                disk.ledger.exclude_log([0, BANDWIDTH], false);
            }
            disk.step(&[("shop", 1)], None);
            assert!(!disk.ledger.is_stopped("shop"));
        }
    }

    /// Returns what an attacker takes in the next turn.
    fn attack(strategy: u64, disk: &Disk, random: u64) -> u64 {
        let is_unobserved = *disk.ledger.turn() == DiskTurn::Everybody;
        match strategy {
            0 => BANDWIDTH,
            // It creeps.
            1 => 50,
            // It nearly fills the disk, and waits.
            2 => disk.available.saturating_sub(HEADROOM).min(BANDWIDTH),
            // It writes only while everybody runs.
            3 => BANDWIDTH * u64::from(is_unobserved),
            // It has no broker, and preallocates everything but the reserve.
            4 => disk.available.saturating_sub(HEADROOM / 2),
            _ => random % BANDWIDTH,
        }
    }

    #[test]
    fn no_two_attackers_can_fill_the_disk_or_get_an_idle_or_slowly_growing_stack_stopped() {
        for case in 0..6 * 6 * 4_u64 {
            let (first, second, growth) = (case % 6, case / 6 % 6, case / 36 % 2);
            let mut disk = Disk::new(2 * HEADROOM + case, case >= 72);
            let (mut random, mut database_turns) = (case, 0);
            for _ in 0..1_000 {
                random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                let wishes = [
                    ("a", attack(first, &disk, random >> 33)),
                    ("database", growth),
                    // Only one of them can preallocate the same space.
                    ("z", attack(second, &disk, random >> 40).min(HEADROOM / 16)),
                ];
                database_turns += u64::from(disk.may_run("database"));
                disk.step(&wishes, None);
                assert!(!disk.ledger.is_stopped("database"), "case {case}");
                assert!(disk.available > HEADROOM / 16, "case {case}: {}", disk.available);
            }
            assert!(database_turns >= 200, "case {case}: {database_turns}");
        }
    }

    #[test]
    fn only_stack_can_use_a_third_of_the_headroom_and_runs_again_once_the_space_is_freed() {
        for lacks_inodes in [false, true] {
            let mut disk = Disk::new(3 * HEADROOM, lacks_inodes);
            for _ in 0..5_000 {
                disk.step(&[("shop", 100)], None);
            }
            assert!(disk.ledger.is_stopped("shop"));
            assert!(disk.available.abs_diff(HEADROOM * 2 / 3) < 300);
            disk.available = HEADROOM;
            disk.step(&[], None);
            assert!(disk.ledger.is_idle());
        }
    }

    #[test]
    fn databases_that_replace_their_files_run_together_on_a_stable_disk_and_are_never_stopped() {
        const SEGMENT: u64 = HEADROOM / 100;
        for percent in [90, 50, 30, 10] {
            let mut disk = Disk::new(HEADROOM * percent / 100, false);
            let mut freed = 0;
            for _ in 0..2_000 {
                // The file system reports the space of the deleted segment a turn late.
                disk.available += freed;
                freed = SEGMENT * u64::from(disk.may_run("shop"));
                disk.step(&[("blog", 0), ("shop", SEGMENT)], None);
                assert!(disk.ledger.stopped.is_empty(), "{percent}%");
            }
            assert_eq!(disk.ledger.is_idle(), percent > 25, "{percent}%");
        }
    }

    #[test]
    fn writable_layer_is_charged_to_its_owner_in_whichever_turn_it_grows() {
        let database = [("database", 1)];
        for wishes in [&database[..], &[]] {
            let mut disk = Disk::new(2 * HEADROOM, false);
            disk.layer_growth = BTreeMap::from([("hog".to_owned(), BANDWIDTH), ("web".to_owned(), 0)]);
            for _ in 0..500 {
                disk.step(wishes, None);
            }
            assert_eq!(disk.ledger.stopped, BTreeSet::from(["hog".to_owned()]));
            assert!(disk.available > HEADROOM / 2);
        }
    }

    #[test]
    fn writes_that_outlast_their_turn_are_charged_to_their_owner_and_the_others_then_run_together() {
        let mut disk = Disk::new(HEADROOM, false);
        for _ in 0..100 {
            disk.step(&[("a", BANDWIDTH), ("database", 1)], Some("a"));
        }
        assert!(disk.ledger.is_stopped("a") && !disk.ledger.is_stopped("database"));
        assert_eq!(*disk.ledger.turn(), DiskTurn::Everybody);
    }

    #[test]
    fn no_stack_is_stopped_when_the_host_fills_the_disk_slowly_or_at_once() {
        for step in [100, 2 * HEADROOM] {
            let mut disk = Disk::new(2 * HEADROOM, false);
            for _ in 0..2_000 {
                disk.available = disk.available.saturating_sub(step);
                disk.step(&[("blog", 0), ("shop", 0)], None);
            }
            assert!(disk.ledger.stopped.is_empty());
        }
    }

    #[test]
    fn layers_that_are_downloaded_or_unpacked_neither_stop_a_stack_nor_excuse_one() {
        for (wish, is_stopped) in [(1, false), (BANDWIDTH, true)] {
            let mut disk = Disk::new(HEADROOM - 1, false);
            disk.unpacked = BANDWIDTH / 4;
            while disk.available > HEADROOM / 8 {
                disk.downloaded = BANDWIDTH * u64::from(disk.may_run("shop"));
                disk.step(&[("shop", wish)], None);
            }
            assert_eq!(disk.ledger.is_stopped("shop"), is_stopped);
        }
    }
}
