//! Records the objects that a transaction replaces, so that it can change the state in place.
//!
//! Applying each transaction to a clone of the state would be simpler. But the first write to a clone copies a path in
//! every map that it touches, and consecutive transactions could not share these copies.

use std::collections::BTreeMap;
use std::sync::Arc;

use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::wire::{Cluster, Object, Service};

use super::{ObjectKey, State, StateObject, current_spec, object};

/// The version that each changed object had before the current transaction. `None` stands for an object that did
/// not exist.
#[derive(Debug, Default)]
pub(super) struct UndoLog(BTreeMap<ObjectKey, Option<Arc<Object>>>);

impl UndoLog {
    /// Records that a write or a deletion has replaced the version `old`. Only an object's first change counts.
    pub(super) fn record(&mut self, key: ObjectKey, old: Option<Arc<Object>>) {
        self.0.entry(key).or_insert(old);
    }

    /// Returns the objects as they were before the recorded changes were made to `state`.
    pub(super) fn before<'a>(&'a self, state: &'a State) -> PreviousObjects<'a> {
        PreviousObjects { undo: self, state }
    }

    /// Reverts the recorded changes.
    pub(super) fn roll_back(self, state: &mut State) {
        // Remove all new versions first, because one of them may have taken the name of another old version.
        for key in self.0.keys() {
            state.remove(*key);
        }
        for (key, old) in self.0 {
            if let Some(old) = old {
                state.insert(key, old);
            }
        }
    }
}

/// A view of the objects as they were before the current transaction.
#[derive(Debug, Clone, Copy)]
pub(super) struct PreviousObjects<'a> {
    undo: &'a UndoLog,
    state: &'a State,
}

impl<'a> PreviousObjects<'a> {
    pub(super) fn get(self, key: ObjectKey) -> Option<&'a Arc<Object>> {
        let recorded = self.undo.0.get(&key);
        recorded.map_or_else(|| self.state.get(key), Option::as_ref)
    }

    pub(super) fn one<T: StateObject>(self, key: ObjectKey) -> Option<&'a T> {
        T::of(self.get(key)?)
    }

    pub(super) fn by_id<T: StateObject>(self, id: &[u8]) -> Option<&'a T> {
        self.one(ObjectKey::parse(T::KIND, id)?)
    }

    pub(super) fn cluster(self) -> Option<&'a Cluster> {
        self.one(self.state.cluster?)
    }

    /// Returns whether `service` referred to `target` although that was withdrawn from its stack, or already deleted.
    ///
    /// The leader can write a service twice in one transaction, each time based on this version. The first write may drop
    /// such a reference, and a rejection of the second would repeat in every plan. Release 0.1 rejects it, so this
    /// depends on the feature version.
    pub(super) fn was_withdrawn_from(self, target: ObjectKey, service: ObjectKey) -> bool {
        let version = self.cluster().map_or(0, |cluster| cluster.feature_version);
        let is_enabled = GatedFeature::WithdrawnReferences.is_enabled(version);
        let Some(stored) = self.get(service).filter(|_| is_enabled) else {
            return false;
        };
        let stack = Service::of(stored)
            .and_then(current_spec)
            .map_or("", |spec| &spec.stack);
        let referenced = self.get(target).and_then(|found| found.object.as_ref());
        object::references(stored).contains(&target)
            && referenced.is_none_or(|found| found.is_withheld_from(stack))
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::{Kind, Network};

    use super::*;
    use crate::state::IntoObject as _;

    fn key(id: u8) -> ObjectKey {
        ObjectKey::new(Kind::Network, [id; 16])
    }

    fn network(id: u8, name: &str) -> Arc<Object> {
        let network = Network {
            id: vec![id; 16],
            name: name.into(),
            ..Network::default()
        };
        Arc::new(network.into_object())
    }

    #[test]
    fn undo_log_shows_and_restores_objects_that_were_renamed_deleted_and_created() {
        let mut state = State::default();
        for (id, name) in [(1, "a"), (2, "b"), (3, "c"), (4, "d")] {
            state.insert(key(id), network(id, name));
        }
        let original = state.clone();
        let mut undo = UndoLog::default();
        undo.record(key(3), state.remove(key(3)));
        // 1 and 2 swap their names, and the new object 5 takes the name of the deleted one.
        for (id, name) in [(1, "x"), (2, "a"), (1, "b"), (5, "c")] {
            undo.record(key(id), state.insert(key(id), network(id, name)));
        }
        for id in 1..=5 {
            assert_eq!(undo.before(&state).get(key(id)), original.get(key(id)), "{id}");
        }

        undo.roll_back(&mut state);
        assert_eq!(state.objects, original.objects);
        assert_eq!(state.names, original.names);
        assert_eq!(state.digest(), original.digest());
        let sizes = state
            .list(Kind::Network)
            .map(|object| prost::Message::encoded_len(&**object));
        assert_eq!(state.object_bytes(), sizes.sum::<usize>());
    }
}
