//! Tracks recent changes to the state, for resuming watches and for diffing two states.

use std::collections::VecDeque;
use std::sync::Arc;

use bulkhead_proto::limits;
use bulkhead_proto::wire::{self, Kind, Object, event};
use imbl::Vector;
use prost::Message as _;

use super::ObjectKey;
use bulkhead_proto::mutants::{Bug, is_injected};

/// A change to one object. The object is shared with the state.
#[derive(Debug, Clone)]
pub struct ObjectEvent {
    /// The Raft log index at which the change was committed.
    pub index: u64,
    /// The proposer's time, in milliseconds since 1970.
    pub at: i64,
    /// The principal that requested the change.
    pub actor: Arc<str>,
    /// The write or deletion of the object.
    pub change: ObjectChange,
}

/// A write or deletion of an object.
#[derive(Debug, Clone)]
pub enum ObjectChange {
    /// The object was created or replaced.
    Put(ObjectKey, Arc<Object>),
    /// The object was deleted. The event keeps the object's last version, which determines which users may
    /// see the event.
    Deleted(ObjectKey, Arc<Object>),
}

impl ObjectEvent {
    /// Returns the object's key.
    pub fn key(&self) -> ObjectKey {
        match self.change {
            ObjectChange::Put(key, _) | ObjectChange::Deleted(key, _) => key,
        }
    }

    /// Returns the new object, or the last version of a deleted one.
    pub fn object(&self) -> &Object {
        match &self.change {
            ObjectChange::Put(_, object) | ObjectChange::Deleted(_, object) => object,
        }
    }

    /// Returns the encoded size of the object that the event keeps in memory.
    fn object_bytes(&self) -> usize {
        self.object().encoded_len()
    }

    /// Converts the event for a watch, redacting the fields that users must not see.
    pub fn to_redacted_wire(&self) -> wire::Event {
        wire::Event {
            index: self.index,
            at: self.at,
            actor: self.actor.to_string(),
            change: Some(match &self.change {
                ObjectChange::Put(_, object) => event::Change::Put(Object {
                    object: object.object.as_ref().map(|any| any.shown()),
                }),
                ObjectChange::Deleted(key, _) => event::Change::Deleted(key.to_wire()),
            }),
        }
    }
}

/// The keys of recently changed objects. Stored in the state, so that two states can be diffed quickly.
#[derive(Debug, Clone, Default)]
pub(super) struct RecentlyChangedKeys {
    changes: Vector<(u64, ObjectKey)>,
    /// The Raft index after which all changes are still retained.
    floor: u64,
}

/// Number of recently changed object keys to keep, which is twice the maximum of one transaction. A reader
/// normally lags by only milliseconds. A reader that lags by more keys than this must compare the two states
/// in full.
const MAX_RECENT_CHANGES: usize = 2 * limits::MAX_CHANGES;

impl RecentlyChangedKeys {
    /// Creates an empty list of recently changed objects for a state at the Raft log index `index`.
    pub(super) fn after(index: u64) -> Self {
        Self {
            floor: index,
            ..Self::default()
        }
    }

    pub(super) fn push(&mut self, index: u64, keys: impl Iterator<Item = ObjectKey>) {
        self.changes.extend(keys.map(|key| (index, key)));
        while self.changes.len() > MAX_RECENT_CHANGES {
            if let Some((gone, _)) = self.changes.pop_front() {
                self.floor = gone;
            }
        }
    }

    /// Returns the sorted, distinct keys of the wanted kinds that changed after `index`, or `None` if some are
    /// no longer retained.
    pub(super) fn since(&self, index: u64, is_wanted: fn(Kind) -> bool) -> Option<Vec<ObjectKey>> {
        if index < self.floor {
            return None;
        }
        let newer = self.changes.iter().rev().take_while(|(at, _)| *at > index);
        let keys = newer.map(|(_, key)| *key);
        let mut keys: Vec<ObjectKey> = keys.filter(|key| is_wanted(key.kind())).collect();
        keys.sort_unstable();
        keys.dedup();
        Some(keys)
    }
}

/// Maximum encoded size of the objects in an [`EventRingBuffer`]. Each event keeps an old version of its object in
/// memory, and an object can have hundreds of kilobytes, so a limit on the number of events is not enough.
const MAX_EVENT_BYTES: usize = 8 * limits::MAX_TRANSACTION_BYTES;

/// A ring buffer of events, limited in number and in size. A client that requests evicted events must list again.
#[derive(Debug)]
pub struct EventRingBuffer {
    events: VecDeque<Arc<ObjectEvent>>,
    /// The Raft index after which all events are still retained.
    floor: u64,
    capacity: usize,
    /// The encoded size of the objects in `events`.
    bytes: usize,
}

/// An error for a watch whose start index is too old. The client must list the objects again, and then watch
/// from `floor` or later.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the change history up to Raft index {floor} has been discarded; list the objects again and start a new \
     watch"
)]
pub struct EventsCompactedError {
    pub floor: u64,
}

impl EventRingBuffer {
    /// Creates an empty event buffer for a state at the Raft log index `index`. Used after startup and after
    /// installing a snapshot.
    pub fn new(index: u64, capacity: usize) -> Self {
        Self {
            events: VecDeque::new(),
            floor: index,
            capacity,
            bytes: 0,
        }
    }

    /// Discards all events after a snapshot has moved the state to `index`.
    pub(crate) fn restart(&mut self, index: u64) {
        if !is_injected(Bug::WatchSkipsSnapshot) {
            *self = Self::new(index, self.capacity);
        }
    }

    /// Adds the events of one entry. Entries are evicted whole, so that no watcher sees a partial
    /// transaction.
    pub fn push(&mut self, events: Vec<ObjectEvent>) {
        // The newest entry stays regardless of its size, because no watcher has received it yet.
        let added = events.len();
        self.bytes += events.iter().map(ObjectEvent::object_bytes).sum::<usize>();
        self.events.extend(events.into_iter().map(Arc::new));
        while self.events.len() > self.capacity || (self.bytes > MAX_EVENT_BYTES && self.events.len() > added)
        {
            let Some(first) = self.events.front() else { return };
            let gone = first.index;
            while let Some(event) = self.events.front().filter(|event| event.index <= gone) {
                self.bytes -= event.object_bytes();
                self.events.pop_front();
            }
            if !is_injected(Bug::WatchLosesEvent) {
                self.floor = gone;
            }
        }
    }

    /// Returns the index above which all events are retained.
    pub fn floor(&self) -> u64 {
        self.floor
    }

    /// Returns all object changes that were committed after Raft log index `index`, in order.
    pub fn since(&self, index: u64) -> Result<Vec<Arc<ObjectEvent>>, EventsCompactedError> {
        if index + u64::from(is_injected(Bug::WatchSkipsFirst)) < self.floor {
            return Err(EventsCompactedError { floor: self.floor });
        }
        let last_seen = index.saturating_sub(is_injected(Bug::WatchRepeatsEvent).into());
        let start = self.events.partition_point(|event| event.index <= last_seen);
        Ok(self.events.range(start..).cloned().collect())
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::object::IntoObject as _;
    use bulkhead_proto::wire::{Task, TaskStatus};

    use super::*;

    /// Returns the event of a task's start, whose status has a sandbox profile of the given size.
    fn task_start(index: u64, profile_bytes: usize) -> ObjectEvent {
        let task = Task {
            status: Some(TaskStatus {
                profile: vec![b' '; profile_bytes],
                ..TaskStatus::default()
            }),
            ..Task::default()
        };
        ObjectEvent {
            index,
            at: 0,
            actor: "".into(),
            change: ObjectChange::Put(ObjectKey::new(Kind::Task, [1; 16]), Arc::new(task.into_object())),
        }
    }

    #[test]
    fn event_buffer_stays_within_its_size_limit_during_a_crash_loop() {
        let mut ring = EventRingBuffer::new(0, usize::MAX);
        for index in 1..=2_000 {
            ring.push(vec![task_start(index, 16 << 10)]);
        }
        let retained = ring
            .since(ring.floor())
            .expect("the events above the floor are retained");
        let bytes: usize = retained.iter().map(|event| event.object_bytes()).sum();
        assert!(
            (MAX_EVENT_BYTES / 2..=MAX_EVENT_BYTES).contains(&bytes),
            "{bytes}"
        );
        assert_eq!(ring.floor() + retained.len() as u64, 2_000);
    }

    #[test]
    fn event_buffer_keeps_the_newest_entry_even_if_it_exceeds_the_size_limit() {
        let mut ring = EventRingBuffer::new(0, usize::MAX);
        ring.push(vec![task_start(1, 1)]);
        ring.push(vec![task_start(2, MAX_EVENT_BYTES), task_start(2, 1)]);
        assert_eq!(ring.floor(), 1);
        assert_eq!(ring.since(1).expect("the newest entry is retained").len(), 2);
    }
}
