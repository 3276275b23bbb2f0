//! The recent changes of the state: for watches that resume where they stopped, and for code that compares two states.

use std::collections::VecDeque;
use std::sync::Arc;

use bulkhead_proto::limits;
use bulkhead_proto::wire::{self, Object, event};
use imbl::Vector;

use super::Key;
use bulkhead_proto::planted::{Bug, planted};

/// One change of one object. The object is shared with the state.
#[derive(Debug, Clone)]
pub struct Event {
    /// The commit index.
    pub index: u64,
    /// The proposer's time, in milliseconds since 1970.
    pub at: i64,
    /// The principal that asked for it.
    pub actor: Arc<str>,
    /// What became of the object.
    pub change: Changed,
}

/// What became of an object.
#[derive(Debug, Clone)]
pub enum Changed {
    /// It is this now.
    Put(Key, Arc<Object>),
    /// It is gone.
    Deleted(Key),
}

impl Event {
    /// The object's key.
    pub fn key(&self) -> Key {
        match self.change {
            Changed::Put(key, _) | Changed::Deleted(key) => key,
        }
    }

    /// As watches carry it, without what no operator is shown.
    pub fn shown(&self) -> wire::Event {
        wire::Event {
            index: self.index,
            at: self.at,
            actor: self.actor.to_string(),
            change: Some(match &self.change {
                Changed::Put(_, object) => event::Change::Put(Object {
                    object: object.object.as_ref().map(|it| it.shown()),
                }),
                Changed::Deleted(key) => event::Change::Deleted(key.to_wire()),
            }),
        }
    }
}

/// Which objects changed lately. It is part of a state, so that two states say quickly in what they differ.
#[derive(Debug, Clone, Default)]
pub(super) struct Recent {
    changes: Vector<(u64, Key)>,
    /// Every change above this index is here.
    floor: u64,
}

/// Those of the largest transaction fit twice. Who follows a state does so within milliseconds; who fell behind compares all.
const RECENT: usize = 2 * limits::CHANGES;

impl Recent {
    /// That of a state whose past is not known.
    pub(super) fn after(index: u64) -> Self {
        Self {
            floor: index,
            ..Self::default()
        }
    }

    pub(super) fn push(&mut self, index: u64, keys: impl Iterator<Item = Key>) {
        self.changes.extend(keys.map(|key| (index, key)));
        while self.changes.len() > RECENT {
            if let Some((gone, _)) = self.changes.pop_front() {
                self.floor = gone;
            }
        }
    }

    /// What changed after an index, each once, by key; nothing where that is no longer all known.
    pub(super) fn since(&self, index: u64) -> Option<Vec<Key>> {
        if index < self.floor {
            return None;
        }
        let newer = self.changes.iter().rev().take_while(|(at, _)| *at > index);
        let mut keys: Vec<Key> = newer.map(|(_, key)| *key).collect();
        keys.sort_unstable();
        keys.dedup();
        Some(keys)
    }
}

/// A bounded memory of events. Whoever asks for what fell out of it must list again.
#[derive(Debug)]
pub struct EventRing {
    events: VecDeque<Arc<Event>>,
    /// Every event above this index is here.
    floor: u64,
    capacity: usize,
}

/// The changes after the asked index are no longer all known: list, then watch from `floor` or later.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("changes up to index {floor} are compacted; list again and watch from there")]
pub struct Compacted {
    pub floor: u64,
}

impl EventRing {
    /// An empty ring over a state at `index`, as after a start or a snapshot.
    pub fn new(index: u64, capacity: usize) -> Self {
        Self {
            events: VecDeque::new(),
            floor: index,
            capacity,
        }
    }

    /// Forgets all events: the state is at `index` now, by a snapshot.
    pub(crate) fn restart(&mut self, index: u64) {
        if !planted(Bug::WatchSkipsSnapshot) {
            *self = Self::new(index, self.capacity);
        }
    }

    /// Adds the events of one entry. Entries leave whole, so that nobody sees half of a transaction.
    pub fn push(&mut self, events: Vec<Event>) {
        self.events.extend(events.into_iter().map(Arc::new));
        while self.events.len() > self.capacity {
            let Some(first) = self.events.front() else { return };
            let gone = first.index;
            while self.events.front().is_some_and(|event| event.index <= gone) {
                self.events.pop_front();
            }
            if !planted(Bug::WatchLosesEvent) {
                self.floor = gone;
            }
        }
    }

    /// Every event above this index is here.
    pub fn floor(&self) -> u64 {
        self.floor
    }

    /// All events above `index`, in order.
    pub fn since(&self, index: u64) -> Result<Vec<Arc<Event>>, Compacted> {
        if index + u64::from(planted(Bug::WatchSkipsFirst)) < self.floor {
            return Err(Compacted { floor: self.floor });
        }
        let told = index.saturating_sub(planted(Bug::WatchRepeatsEvent).into());
        let start = self.events.partition_point(|event| event.index <= told);
        Ok(self.events.range(start..).cloned().collect())
    }
}
