//! Detects that this member's store was restored from a copy, before the member votes or acknowledges again.
//! For this, members remember each other's watermarks: the latest durable vote and log entry.
//!
//! Every message carries the sender's own watermark, the watermarks that other members reported to the
//! sender, and every watermark that the sender has seen for the receiver. A member that receives a watermark
//! of its own that is ahead of its store was rolled back, and rejects all further messages. This needs one
//! reachable member that remembers the watermark. The leader forwards the watermarks it knows, so any member
//! that was in contact with it is enough.
//!
//! A member authenticates its own watermarks with an HMAC ([`RollbackDetectionKey`]) and trusts only those with a
//! valid tag, regardless of which member relays them. Watermarks are stored per reporter, so a member that forges
//! some cannot displace those reported by others.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard};

use bulkhead_platform::sync::lock;
use bulkhead_proto::wire::{PeerWatermarks, RaftMessage, Watermark, Watermarks};
use prost::Message as _;
use ring::hmac;
use tokio::sync::watch;

use crate::file_system::{FileSystem, OpenFile, OpenMode};
use crate::log_store::DurableLogPosition;

/// Maximum number of Raft members whose log positions are tracked to detect a rolled-back store. It limits
/// both how many members' reports are stored and how many members one report describes. It exceeds the number
/// of current and replaced voters.
const MAX_TRACKED_MEMBERS: usize = 32;
/// Size of the file that stores the Raft members' log positions. It fits the maximum number of members.
const FILE_BYTES: usize = 80 << 10;

/// This Raft member's store has an older vote or log than another member remembers, so it was rolled back.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "this manager's Raft store was restored from a copy and is outdated: member {by} saw it vote in term {} \
     and store entry {} of term {}, but the store only has term {} and entry {} of term {}",
    known.vote_term, known.last_index, known.last_term, own.vote_term, own.last_index, own.last_term
)]
pub struct LogRolledBackError {
    /// The member that reported a newer log position for this manager than its store has.
    by: u64,
    /// This manager's log position, as the other member reported it.
    known: Watermark,
    /// The vote and the last log entry that the Raft store actually has.
    own: Watermark,
}

/// HMAC key with which a Raft member authenticates its own watermarks (latest durable vote and log entry). Only that
/// member can create or verify the tags.
#[derive(Debug, Clone)]
pub struct RollbackDetectionKey(hmac::Key);

impl RollbackDetectionKey {
    /// Derives the HMAC key with which a Raft member authenticates its own log positions, from a secret of
    /// that member. A store that is restored from a copy must get the same key, so the secret may change only
    /// when the store id changes.
    pub fn new(secret: &[u8; 32], store: &[u8; 16], epoch: u64, member: u64) -> Self {
        let mut name = b"bulkhead store marks".to_vec();
        name.extend(store);
        name.extend(epoch.to_be_bytes());
        name.extend(member.to_be_bytes());
        let derived = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret), &name);
        Self(hmac::Key::new(hmac::HMAC_SHA256, derived.as_ref()))
    }

    /// Returns the HMAC, truncated to 64 bits. This is enough: an attacker gets one guess per message, and a
    /// forged tag only forces this Raft member to rejoin with a new id.
    fn tag(&self, numbers: &[u64]) -> u64 {
        let bytes: Vec<u8> = numbers.iter().flat_map(|number| number.to_be_bytes()).collect();
        let tag = hmac::sign(&self.0, &bytes);
        tag.as_ref()
            .first_chunk()
            .map_or(0, |first| u64::from_be_bytes(*first))
    }

    fn sign_vote(&self, mark: &Watermark) -> u64 {
        self.tag(&[mark.vote_term])
    }

    fn sign_last_entry(&self, mark: &Watermark) -> u64 {
        self.tag(&[mark.last_term, mark.last_index])
    }
}

/// A detector for rollbacks of this Raft member's store. It tracks each member's watermark (its latest durable vote and
/// log entry). Clones share the same state.
#[derive(Debug, Clone, Default)]
pub struct LogRollbackDetector(Arc<LogRollbackDetectorState>);

#[derive(Debug, Default)]
struct LogRollbackDetectorState {
    memory: Mutex<MemberLogPositionTable>,
    rolled_back: watch::Sender<Option<LogRolledBackError>>,
    file: Option<Box<dyn OpenFile>>,
    /// The HMAC key that verifies other members' reports of this member's log position. If it is `None`,
    /// those reports are ignored.
    key: Option<RollbackDetectionKey>,
}

/// The watermarks (latest durable vote and log entry) that one Raft member reported about itself and about
/// others. The key is the member that each watermark describes.
type ReportedWatermarks = BTreeMap<u64, Watermark>;

#[derive(Debug, Default)]
struct MemberLogPositionTable {
    own: Option<LocalLogPosition>,
    reported: BTreeMap<u64, ReportedWatermarks>,
    /// Whether there are changes that have not been written to the file.
    changed: bool,
}

#[derive(Debug)]
struct LocalLogPosition {
    durable: DurableLogPosition,
    key: Option<RollbackDetectionKey>,
    /// The highest vote and log entry that this member has flushed since startup. These values are tracked
    /// separately from the current log, because a follower's log may be truncated temporarily.
    highest: Watermark,
}

impl LocalLogPosition {
    fn highest(&mut self) -> Watermark {
        let (mut now, highest) = (self.durable.get(), self.highest);
        if let Some(key) = &self.key {
            if now.vote_term > highest.vote_term {
                now.vote_tag = key.sign_vote(&now);
            }
            if last(&now) > last(&highest) {
                now.last_tag = key.sign_last_entry(&now);
            }
        }
        merge_watermark(&mut self.highest, &now);
        self.highest
    }

    /// Returns whether this member's Raft store was rolled back. That is the case if `mark`, the vote and log
    /// position that a peer remembers for this member, has a valid HMAC tag and is ahead of the store.
    fn is_behind(&mut self, mark: &Watermark) -> bool {
        let own = self.highest();
        self.key.as_ref().is_some_and(|key| {
            let voted = mark.vote_term > own.vote_term && mark.vote_tag == key.sign_vote(mark);
            let held = last(mark) > last(&own) && mark.last_tag == key.sign_last_entry(mark);
            voted || held
        })
    }
}

impl MemberLogPositionTable {
    fn remember(&mut self, by: u64, mark: &Watermark) {
        if self.reported.len() >= MAX_TRACKED_MEMBERS && !self.reported.contains_key(&by) {
            // Active members have the newest entries, so the oldest watermark belongs to the member that left
            // first.
            let oldest = self
                .reported
                .iter()
                .min_by_key(|(by, reported)| reported.get(by).map(last));
            let gone = oldest.map(|(by, _)| *by);
            gone.map(|gone| self.reported.remove(&gone));
        }
        let reported = self.reported.entry(by).or_default();
        if reported.len() >= MAX_TRACKED_MEMBERS && !reported.contains_key(&mark.member) {
            let others = reported.values().filter(|known| known.member != by);
            let gone = others.min_by_key(|known| last(known)).map(|known| known.member);
            gone.map(|gone| reported.remove(&gone));
        }
        let known = reported.entry(mark.member).or_insert(Watermark {
            member: mark.member,
            ..Watermark::default()
        });
        self.changed |= merge_watermark(known, mark);
    }

    /// Returns the latest durable vote and log entry that each Raft member reported for its own store.
    fn self_reported(&self) -> impl Iterator<Item = &Watermark> {
        self.reported.iter().filter_map(|(by, reported)| reported.get(by))
    }
}

/// Merges the Raft vote and the last log entry from `mark` into `known`. Each value replaces the known one if
/// it is newer, or if it is equal and has an HMAC tag. Returns whether `known` changed.
fn merge_watermark(known: &mut Watermark, mark: &Watermark) -> bool {
    let before = *known;
    if mark.vote_term > known.vote_term || (mark.vote_term == known.vote_term && mark.vote_tag != 0) {
        (known.vote_term, known.vote_tag) = (mark.vote_term, mark.vote_tag);
    }
    if last(mark) > last(known) || (last(mark) == last(known) && mark.last_tag != 0) {
        (known.last_term, known.last_index) = last(mark);
        known.last_tag = mark.last_tag;
    }
    *known != before
}

/// Returns the last entry as (term, index), which orders logs as Raft does.
fn last(mark: &Watermark) -> (u64, u64) {
    (mark.last_term, mark.last_index)
}

impl LogRollbackDetector {
    /// Opens or creates a detector backed by a file. `key` is the key of this Raft member's store. A corrupt file is
    /// reset, because the file is not flushed and may be lost on power failure.
    ///
    /// # Errors
    /// Returns any I/O error.
    pub fn open(fs: &dyn FileSystem, path: &Path, key: RollbackDetectionKey) -> io::Result<Self> {
        let (file, reported) = match fs.open(path, OpenMode::Write) {
            Ok(file) => {
                let reported = read(&*file)?;
                (file, reported)
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let file = fs.open(path, OpenMode::CreateNew)?;
                file.write_all_at(&[0; FILE_BYTES], 0)?;
                file.sync_data()?;
                (file, BTreeMap::new())
            }
            Err(error) => return Err(error),
        };
        Ok(Self(Arc::new(LogRollbackDetectorState {
            memory: Mutex::new(MemberLogPositionTable {
                reported,
                ..MemberLogPositionTable::default()
            }),
            rolled_back: watch::Sender::default(),
            file: Some(file),
            key: Some(key),
        })))
    }

    /// Writes the Raft members' latest known votes and log positions to disk if they have changed. The file
    /// is not flushed, so a power failure may lose the latest write. A process crash does not.
    ///
    /// # Errors
    /// Returns any I/O error. The next call retries the write.
    pub fn persist(&self) -> io::Result<()> {
        let Some(file) = &self.0.file else {
            return Ok(());
        };
        let bytes = {
            let mut memory = self.memory();
            if !std::mem::take(&mut memory.changed) {
                return Ok(());
            }
            encode(&memory.reported)
        };
        let written = file.write_all_at(&bytes, 0);
        if written.is_err() {
            self.memory().changed = true;
        }
        written
    }

    /// Returns whether a watermark has changed since the last call of [`Self::persist`].
    pub fn has_unsaved_changes(&self) -> bool {
        self.memory().changed
    }

    /// Resolves when a rollback of this Raft member's store is detected.
    pub async fn rolled_back(&self) -> LogRolledBackError {
        let mut seen = self.0.rolled_back.subscribe();
        let found = seen.wait_for(Option::is_some).await;
        match found.map(|found| found.clone()) {
            Ok(Some(found)) => found,
            Ok(None) | Err(_) => std::future::pending().await, // unreachable: `self` owns the sender
        }
    }

    /// Registers this Raft member's store after it was opened. From then on, the store's latest durable vote
    /// and log position are sent to the other members, and compared with the values that those members
    /// remember.
    pub(crate) fn register_store(&self, member: u64, durable: DurableLogPosition) {
        let mut memory = self.memory();
        memory.reported.remove(&member);
        memory.own = Some(LocalLogPosition {
            durable,
            key: self.0.key.clone(),
            highest: Watermark {
                member,
                ..Watermark::default()
            },
        });
    }

    /// Returns the last log index of each Raft member, including this one. Only values that the member itself
    /// or the leader reported are used. Values that other members relayed serve only to detect rollbacks.
    pub(crate) fn last_entries(&self, leader: Option<u64>) -> BTreeMap<u64, u64> {
        let mut memory = self.memory();
        let own = memory.own.as_mut().map(LocalLogPosition::highest);
        let by_leader = leader.and_then(|leader| memory.reported.get(&leader));
        let mut marks = BTreeMap::new();
        for mark in by_leader.into_iter().flat_map(BTreeMap::values) {
            marks.insert(mark.member, last(mark));
        }
        for mark in memory.self_reported().chain(&own) {
            let known = marks.entry(mark.member).or_default();
            *known = last(mark).max(*known);
        }
        marks
            .into_iter()
            .map(|(member, (_, index))| (member, index))
            .collect()
    }

    /// Attaches the members' watermarks (latest durable vote and log entry) to an outgoing message.
    pub(super) fn attach_watermarks(&self, message: &mut RaftMessage) {
        let mut memory = self.memory();
        message.held = memory.own.as_mut().map(LocalLogPosition::highest);
        let to = message.to;
        let of_receiver = memory.reported.values().filter_map(|reported| reported.get(&to));
        let of_others = memory.self_reported().filter(|mark| mark.member != to);
        message.known = of_receiver.chain(of_others).copied().collect();
    }

    /// Records the members' votes and log positions that an incoming Raft message carries, and checks whether
    /// they show that this member's store was rolled back. Call this before processing the message.
    pub(super) fn check_watermarks(&self, message: &RaftMessage) -> Result<(), LogRolledBackError> {
        if let Some(found) = &*self.0.rolled_back.borrow() {
            return Err(found.clone());
        }
        let mut memory = self.memory();
        for mark in message.known.iter().take(2 * MAX_TRACKED_MEMBERS) {
            match &mut memory.own {
                Some(own) if own.highest.member == mark.member => {
                    if own.is_behind(mark) {
                        let found = LogRolledBackError {
                            by: message.from,
                            known: *mark,
                            own: own.highest,
                        };
                        self.0.rolled_back.send_replace(Some(found.clone()));
                        return Err(found);
                    }
                }
                _ => memory.remember(message.from, mark),
            }
        }
        if let Some(held) = &message.held {
            let of_itself = Watermark {
                member: message.from,
                ..*held
            };
            memory.remember(message.from, &of_itself);
        }
        Ok(())
    }

    fn memory(&self) -> MutexGuard<'_, MemberLogPositionTable> {
        lock(&self.0.memory)
    }
}

fn encode(reported: &BTreeMap<u64, ReportedWatermarks>) -> Vec<u8> {
    let reported = reported.iter().map(|(by, reported)| Watermarks {
        by: *by,
        marks: reported.values().copied().collect(),
    });
    let content = PeerWatermarks {
        reports: reported.collect(),
    }
    .encode_to_vec();
    let mut bytes = crc32c::crc32c(&content).to_le_bytes().to_vec();
    bytes.extend(u32::try_from(content.len()).unwrap_or(0).to_le_bytes());
    bytes.extend(content);
    bytes
}

fn read(file: &dyn OpenFile) -> io::Result<BTreeMap<u64, ReportedWatermarks>> {
    let mut bytes = vec![0; FILE_BYTES];
    match file.read_exact_at(&mut bytes, 0) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
            file.write_all_at(&[0; FILE_BYTES], 0)?;
            return Ok(BTreeMap::new());
        }
        read => read?,
    }
    let Some(witnessed) = decode(&bytes) else {
        tracing::warn!(
            "the file that records the other managers' Raft log positions is corrupt; starting with an \
             empty file"
        );
        return Ok(BTreeMap::new());
    };
    let of_one = |marks: Vec<Watermark>| marks.into_iter().map(|mark| (mark.member, mark)).collect();
    let reported = witnessed.reports.into_iter();
    Ok(reported
        .map(|reported| (reported.by, of_one(reported.marks)))
        .collect())
}

fn decode(bytes: &[u8]) -> Option<PeerWatermarks> {
    let (sum, rest) = bytes.split_first_chunk::<4>()?;
    let (length, rest) = rest.split_first_chunk::<4>()?;
    let content = rest.get(..usize::try_from(u32::from_le_bytes(*length)).ok()?)?;
    if crc32c::crc32c(content).to_le_bytes() != *sum {
        return None;
    }
    PeerWatermarks::decode(content).ok()
}

#[cfg(test)]
mod tests;
