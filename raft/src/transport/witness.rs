//! Detects that this member's store was put back from a copy, before the member votes or acknowledges again. For that, members
//! remember how far each other's stores have come.
//!
//! Every message carries marks: how far the sender's store is durable, what other members told the sender of their stores, and
//! what the sender has ever heard of the receiver's store. A member that is shown a later vote or entry of its own than its store
//! holds was rolled back, and takes no further message. This needs one reachable member that remembers. The leader spreads its
//! marks, so any member that was in contact with it is enough.
//!
//! A member signs the marks of its own store ([`MarkKey`]), and believes only marks with its own signature, whoever repeats them.
//! Marks are kept apart by who reported them, so that a member that invents marks cannot displace those of the others.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bulkhead_proto::wire::{RaftMessage, StoreMark, StoreMarks, Witnessed};
use prost::Message as _;
use ring::hmac;
use tokio::sync::watch;

use crate::file_system::{File, FileSystem, OpenMode};
use crate::log_store::Durable;

/// Members whose word is remembered at most, and of how many each: more than ever vote, with those that were replaced.
const MEMBERS: usize = 32;
/// Bytes of the file: all that is remembered at most fits.
const FILE_BYTES: usize = 80 << 10;

/// This member's store is older than what another member remembers of it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "the store was put back from a copy: member {by} remembers a vote in term {} and entry {} of term {}, but the store only has \
     term {} and entry {} of term {}",
    known.vote_term, known.last_index, known.last_term, own.vote_term, own.last_index, own.last_term
)]
pub struct RolledBack {
    /// Who remembers more.
    by: u64,
    /// What it remembers.
    known: StoreMark,
    /// What there is.
    own: StoreMark,
}

/// Signs what a member says of its own store. Nobody else can, or can tell whether it was signed.
#[derive(Debug, Clone)]
pub struct MarkKey(hmac::Key);

impl MarkKey {
    /// The key of a member's store, from a secret of that member. One that is put back with the store must be the same again: it
    /// may be replaced with the store's id alone.
    pub fn new(secret: &[u8; 32], store: &[u8; 16], epoch: u64, member: u64) -> Self {
        let mut name = b"bulkhead store marks".to_vec();
        name.extend(store);
        name.extend(epoch.to_be_bytes());
        name.extend(member.to_be_bytes());
        let derived = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret), &name);
        Self(hmac::Key::new(hmac::HMAC_SHA256, derived.as_ref()))
    }

    /// The first 64 bits: who guesses has one try a message, and gains no more than a new id for this member.
    fn tag(&self, numbers: &[u64]) -> u64 {
        let bytes: Vec<u8> = numbers.iter().flat_map(|it| it.to_be_bytes()).collect();
        let tag = hmac::sign(&self.0, &bytes);
        tag.as_ref()
            .first_chunk()
            .map_or(0, |first| u64::from_be_bytes(*first))
    }

    fn vote(&self, mark: &StoreMark) -> u64 {
        self.tag(&[mark.vote_term])
    }

    fn last(&self, mark: &StoreMark) -> u64 {
        self.tag(&[mark.last_term, mark.last_index])
    }
}

/// What one member remembers of all. Clones are handles to the same memory.
#[derive(Debug, Clone, Default)]
pub struct Witness(Arc<Inner>);

#[derive(Debug, Default)]
struct Inner {
    memory: Mutex<Memory>,
    rolled_back: watch::Sender<Option<RolledBack>>,
    file: Option<Box<dyn File>>,
    /// Without it nothing that is said of this member's store counts.
    key: Option<MarkKey>,
}

/// What one member said, by whose store it is about: its own, and those of others that it had heard of.
type Said = BTreeMap<u64, StoreMark>;

#[derive(Debug, Default)]
struct Memory {
    own: Option<Own>,
    said: BTreeMap<u64, Said>,
    /// Not in the file yet.
    changed: bool,
}

#[derive(Debug)]
struct Own {
    durable: Durable,
    key: Option<MarkKey>,
    /// The most that was durable since the start: a follower's log may get shorter for a moment.
    highest: StoreMark,
}

impl Own {
    fn highest(&mut self) -> StoreMark {
        let (mut now, highest) = (self.durable.now(), self.highest);
        if let Some(key) = &self.key {
            if now.vote_term > highest.vote_term {
                now.vote_tag = key.vote(&now);
            }
            if last(&now) > last(&highest) {
                now.last_tag = key.last(&now);
            }
        }
        raise(&mut self.highest, &now);
        self.highest
    }

    /// Whether this store once held more than it has: its own signature says so.
    fn had(&mut self, mark: &StoreMark) -> bool {
        let own = self.highest();
        self.key.as_ref().is_some_and(|key| {
            let voted = mark.vote_term > own.vote_term && mark.vote_tag == key.vote(mark);
            let held = last(mark) > last(&own) && mark.last_tag == key.last(mark);
            voted || held
        })
    }
}

impl Memory {
    fn remember(&mut self, by: u64, mark: &StoreMark) {
        if self.said.len() >= MEMBERS && !self.said.contains_key(&by) {
            // Who takes part holds the newest entries: the oldest mark is of the longest gone.
            let oldest = self.said.iter().min_by_key(|(by, said)| said.get(by).map(last));
            let gone = oldest.map(|(by, _)| *by);
            gone.map(|gone| self.said.remove(&gone));
        }
        let said = self.said.entry(by).or_default();
        if said.len() >= MEMBERS && !said.contains_key(&mark.member) {
            let others = said.values().filter(|it| it.member != by);
            let gone = others.min_by_key(|it| last(it)).map(|it| it.member);
            gone.map(|gone| said.remove(&gone));
        }
        let known = said.entry(mark.member).or_insert(StoreMark {
            member: mark.member,
            ..StoreMark::default()
        });
        self.changed |= raise(known, mark);
    }

    /// What each member said of its own store.
    fn of_themselves(&self) -> impl Iterator<Item = &StoreMark> {
        self.said.iter().filter_map(|(by, said)| said.get(by))
    }
}

/// Takes over what is later, or said anew; whether something changed.
fn raise(known: &mut StoreMark, mark: &StoreMark) -> bool {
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

/// The last entry, in the order of logs: a later term counts more than a longer log.
fn last(mark: &StoreMark) -> (u64, u64) {
    (mark.last_term, mark.last_index)
}

impl Witness {
    /// A memory that is kept in a file; the file is made where there is none. One that is damaged is begun anew: it
    /// is written without being flushed, and may be lost with the power. The key is that of this member's store.
    ///
    /// # Errors
    /// The disk's own.
    pub fn open(fs: &dyn FileSystem, path: &Path, key: MarkKey) -> io::Result<Self> {
        let (file, said) = match fs.open(path, OpenMode::Write) {
            Ok(file) => {
                let said = read(&*file)?;
                (file, said)
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let file = fs.open(path, OpenMode::CreateNew)?;
                file.write_all_at(&[0; FILE_BYTES], 0)?;
                file.sync_data()?;
                (file, BTreeMap::new())
            }
            Err(error) => return Err(error),
        };
        Ok(Self(Arc::new(Inner {
            memory: Mutex::new(Memory {
                said,
                ..Memory::default()
            }),
            rolled_back: watch::Sender::default(),
            file: Some(file),
            key: Some(key),
        })))
    }

    /// Writes down what was learnt since the last time. Without a flush: it outlives the process at once, and the machine
    /// after the kernel's writeback.
    ///
    /// # Errors
    /// The disk's own; it is tried again the next time.
    pub fn keep(&self) -> io::Result<()> {
        let Some(file) = &self.0.file else {
            return Ok(());
        };
        let bytes = {
            let mut memory = self.memory();
            if !std::mem::take(&mut memory.changed) {
                return Ok(());
            }
            encode(&memory.said)
        };
        let written = file.write_all_at(&bytes, 0);
        if written.is_err() {
            self.memory().changed = true;
        }
        written
    }

    /// Resolves once this member's store turns out to be older than what others remember of it.
    pub async fn rolled_back(&self) -> RolledBack {
        let mut seen = self.0.rolled_back.subscribe();
        let found = seen.wait_for(Option::is_some).await;
        match found.map(|found| found.clone()) {
            Ok(Some(found)) => found,
            Ok(None) | Err(_) => std::future::pending().await, // the sender is this memory's own
        }
    }

    /// This member's store, opened: from now on it is told of, and held against what others remember.
    pub(crate) fn opened(&self, member: u64, durable: Durable) {
        let mut memory = self.memory();
        memory.said.remove(&member);
        memory.own = Some(Own {
            durable,
            key: self.0.key.clone(),
            highest: StoreMark {
                member,
                ..StoreMark::default()
            },
        });
    }

    /// The last entry of each member's store, by its own word or the leader's; this member's own included. What others say of each
    /// other is for those alone.
    pub(crate) fn last_entries(&self, leader: Option<u64>) -> BTreeMap<u64, u64> {
        let mut memory = self.memory();
        let own = memory.own.as_mut().map(Own::highest);
        let by_leader = leader.and_then(|leader| memory.said.get(&leader));
        let mut marks = BTreeMap::new();
        for mark in by_leader.into_iter().flat_map(BTreeMap::values) {
            marks.insert(mark.member, last(mark));
        }
        for mark in memory.of_themselves().chain(&own) {
            let known = marks.entry(mark.member).or_default();
            *known = last(mark).max(*known);
        }
        marks
            .into_iter()
            .map(|(member, (_, index))| (member, index))
            .collect()
    }

    /// What a message tells its receiver.
    pub(super) fn tell(&self, message: &mut RaftMessage) {
        let mut memory = self.memory();
        message.held = memory.own.as_mut().map(Own::highest);
        let to = message.to;
        let of_receiver = memory.said.values().filter_map(|said| said.get(&to));
        let of_others = memory.of_themselves().filter(|mark| mark.member != to);
        message.known = of_receiver.chain(of_others).copied().collect();
    }

    /// Takes in what a message tells. To be asked before anything else is made of it.
    pub(super) fn heard(&self, message: &RaftMessage) -> Result<(), RolledBack> {
        if let Some(found) = &*self.0.rolled_back.borrow() {
            return Err(found.clone());
        }
        let mut memory = self.memory();
        for mark in message.known.iter().take(2 * MEMBERS) {
            match &mut memory.own {
                Some(own) if own.highest.member == mark.member => {
                    if own.had(mark) {
                        let found = RolledBack {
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
            let of_itself = StoreMark {
                member: message.from,
                ..*held
            };
            memory.remember(message.from, &of_itself);
        }
        Ok(())
    }

    fn memory(&self) -> MutexGuard<'_, Memory> {
        self.0.memory.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn encode(said: &BTreeMap<u64, Said>) -> Vec<u8> {
    let said = said.iter().map(|(by, said)| StoreMarks {
        by: *by,
        marks: said.values().copied().collect(),
    });
    let content = Witnessed { said: said.collect() }.encode_to_vec();
    let mut bytes = crc32c::crc32c(&content).to_le_bytes().to_vec();
    bytes.extend(u32::try_from(content.len()).unwrap_or(0).to_le_bytes());
    bytes.extend(content);
    bytes
}

fn read(file: &dyn File) -> io::Result<BTreeMap<u64, Said>> {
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
            "the file that records how far the other managers' stores have come is damaged; starting with an empty one"
        );
        return Ok(BTreeMap::new());
    };
    let of_one = |marks: Vec<StoreMark>| marks.into_iter().map(|mark| (mark.member, mark)).collect();
    let said = witnessed.said.into_iter();
    Ok(said.map(|said| (said.by, of_one(said.marks))).collect())
}

fn decode(bytes: &[u8]) -> Option<Witnessed> {
    let (sum, rest) = bytes.split_first_chunk::<4>()?;
    let (length, rest) = rest.split_first_chunk::<4>()?;
    let content = rest.get(..usize::try_from(u32::from_le_bytes(*length)).ok()?)?;
    if crc32c::crc32c(content).to_le_bytes() != *sum {
        return None;
    }
    Witnessed::decode(content).ok()
}

#[cfg(test)]
mod tests;
