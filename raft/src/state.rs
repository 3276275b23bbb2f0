//! The replicated state: all objects of the cluster, and the `apply` function for transactions.
//!
//! This module is pure (no clock, randomness or I/O), so two replicas that apply the same entries hold the
//! same state. A [`State`] consists of persistent maps, so the clones that readers and snapshots get only
//! copy pointers.

mod apply;
mod audit;
mod events;
mod object;
mod restriction;
#[cfg(test)]
mod rules_tests;
mod slot_names;
mod snapshot;
#[cfg(test)]
mod tests;
mod undo;

use std::sync::Arc;

pub use bulkhead_proto::object::{
    IntoObject, ObjectKey, StateObject, create, current_spec, delete, replace, unchanged, unchanged_since,
};
use bulkhead_proto::wire::{Kind, Node, Object, Service};
use bulkhead_proto::{KeyId, StateDigest};
use imbl::OrdSet;
use imbl::ordmap::{DiffItem, OrdMap};
use prost::Message as _;
use sha2::{Digest as _, Sha256};

pub use apply::{ApplyResult, FatalApplyError};
pub use audit::AuditLog;
pub use bulkhead_proto::feature::FEATURE_VERSION;
use events::RecentlyChangedKeys;
pub use events::{EventRingBuffer, EventsCompactedError, ObjectChange, ObjectEvent};
pub use restriction::ObjectFilter;
use restriction::StateViewFilter;
pub use snapshot::{SnapshotDecoder, SnapshotError, chunks};

/// The replicated cluster state: all objects at one commit index. A clone is an immutable snapshot.
#[derive(Clone, Default, Debug)]
pub struct State {
    index: u64,
    objects: OrdMap<ObjectKey, ObjectWithHash>,
    /// Index from an object's kind and name to its key.
    names: OrdMap<NameHash, ObjectKey>,
    /// An index of references between objects, as (target, source) pairs. All objects that refer to one
    /// target, such as the tasks of a node, are adjacent.
    references: OrdSet<(ObjectKey, ObjectKey)>,
    /// An index from a public key to the node that owns it.
    keys: OrdSet<(KeyId, ObjectKey)>,
    /// An index of the services and leases by the names of their slots, and by their stack.
    slot_names: OrdSet<(slot_names::SlotOwner, ObjectKey)>,
    digest: StateDigest,
    /// The encoded size of `objects`. It is derived, and no transaction depends on it.
    object_bytes: usize,
    /// The audit log. It is in an `Arc` because most transactions write no audit record.
    audit: Arc<AuditLog>,
    /// The key of the cluster object, cached because every request needs it.
    cluster: Option<ObjectKey>,
    recent: RecentlyChangedKeys,
    /// The filter that hides the objects that a user may not see from this copy of the state. The replica's
    /// own state has no filter.
    restriction: Option<Arc<StateViewFilter>>,
}

/// An object in the cluster state, with the hash that it contributes to the state's digest.
#[derive(Clone, Debug)]
struct ObjectWithHash {
    object: Arc<Object>,
    hash: [u8; 32],
    /// The encoded size of `object`.
    bytes: usize,
}

/// Compares objects by pointer. This works because every change allocates a new object. It makes the cost of
/// diffing two states proportional to the number of changes.
impl PartialEq for ObjectWithHash {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.object, &other.object)
    }
}

/// The SHA-256 hash of an object's kind and name. Unlike a string, it is stored inside the nodes of a map, so a
/// lookup follows no pointers and a copy of a node updates no reference counts.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct NameHash([u64; 4]);

impl NameHash {
    fn new(kind: Kind, name: &str) -> Self {
        let hash = Sha256::new_with_prefix(i32::from(kind).to_le_bytes()).chain_update(name);
        let hash: [u8; 32] = hash.finalize().into();
        let (words, _) = hash.as_chunks();
        Self(std::array::from_fn(|at| u64::from_le_bytes(words[at])))
    }
}

/// An object that differs between two states.
#[derive(Debug, Clone, Copy)]
pub struct ChangedObject<'a> {
    /// The object in the older state.
    pub old: Option<&'a Arc<Object>>,
    /// The object in the newer state.
    pub new: Option<&'a Arc<Object>>,
}

impl<'a> ChangedObject<'a> {
    /// Returns the old and the new object, if they are of kind `T`.
    pub fn of<T: StateObject>(&self) -> Option<(Option<&'a T>, Option<&'a T>)> {
        let of = |object: Option<&'a Arc<Object>>| object.and_then(|object| T::of(object));
        match (of(self.old), of(self.new)) {
            (None, None) => None,
            both => Some(both),
        }
    }
}

impl State {
    /// Returns the Raft log index of the last entry that was applied to this state.
    pub fn index(&self) -> u64 {
        self.index
    }

    /// Returns a digest of the objects and the audit log, for comparing Raft replicas at the same index. It
    /// detects accidental divergence, and is not secure against a malicious replica.
    pub fn digest(&self) -> [u8; 32] {
        let mut digest = self.digest;
        let head = self.audit.head();
        if head.sequence > 0 {
            digest.mix(&Sha256::digest(head.to_string()).into());
        }
        digest.bytes()
    }

    /// Returns a hash that covers only the objects in the cluster state.
    pub fn objects_digest(&self) -> [u8; 32] {
        self.digest.bytes()
    }

    /// Returns the number of objects.
    pub fn count(&self) -> u64 {
        self.objects.len() as u64
    }

    /// Returns the encoded size of all objects, including hidden ones, in constant time.
    pub fn object_bytes(&self) -> usize {
        self.object_bytes
    }

    /// Returns the audit log.
    pub fn audit(&self) -> &AuditLog {
        &self.audit
    }

    /// Returns the object with this key.
    pub fn get(&self, key: ObjectKey) -> Option<&Arc<Object>> {
        let object = self.objects.get(&key).map(|held| &held.object);
        object.filter(|object| self.shows(object))
    }

    /// Returns all objects of a kind, ordered by id.
    pub fn list(&self, kind: Kind) -> impl Iterator<Item = &Arc<Object>> {
        self.list_from(ObjectKey::first(kind))
    }

    /// Returns the objects that have the same kind as the key `first`, in id order, starting at that key.
    pub fn list_from(&self, first: ObjectKey) -> impl Iterator<Item = &Arc<Object>> {
        let entries = self.objects.range(first..=ObjectKey::last(first.kind()));
        entries
            .map(|(_, held)| &held.object)
            .filter(|object| self.shows(object))
    }

    /// Returns the object with this kind and name.
    pub fn by_name(&self, kind: Kind, name: &str) -> Option<&Arc<Object>> {
        self.get(*self.names.get(&NameHash::new(kind, name))?)
    }

    /// Returns the objects of kind `source` that refer to `target`, such as the tasks of a node or the
    /// services that use a secret.
    pub fn referrers(&self, target: ObjectKey, source: Kind) -> impl Iterator<Item = &Arc<Object>> {
        self.referrers_from(target, ObjectKey::first(source))
    }

    /// Returns the objects that refer to `target` and have the same kind as the key `first`, starting at that
    /// key.
    pub fn referrers_from(&self, target: ObjectKey, first: ObjectKey) -> impl Iterator<Item = &Arc<Object>> {
        let last = ObjectKey::last(first.kind());
        let entries = self.references.range((target, first)..=(target, last));
        entries.filter_map(|(_, source)| self.get(*source))
    }

    /// Returns the differences from an older state of the same cluster, ordered by kind and id. The cost is
    /// proportional to the number of changes, not of objects.
    pub fn since<'a>(&'a self, older: &'a State) -> impl Iterator<Item = ChangedObject<'a>> {
        self.since_of_kinds(older, |_| true)
    }

    /// Like [`State::since`], but only for the kinds that `is_wanted` accepts. A recent change to another kind costs
    /// no lookup.
    pub fn since_of_kinds<'a>(
        &'a self,
        older: &'a State,
        is_wanted: fn(Kind) -> bool,
    ) -> impl Iterator<Item = ChangedObject<'a>> {
        let recent = self.recent.since(older.index, is_wanted);
        // Fall back to diffing the maps, which skips shared subtrees.
        let all = recent.is_none().then(|| older.objects.diff(&self.objects));
        let all = all.into_iter().flatten().filter_map(move |difference| {
            let (key, old, new) = match difference {
                DiffItem::Add(key, new) => (key, None, Some(new)),
                DiffItem::Remove(key, old) => (key, Some(old), None),
                DiffItem::Update { old, new } => (new.0, Some(old.1), Some(new.1)),
            };
            is_wanted(key.kind()).then_some((old, new))
        });
        let keys = recent.into_iter().flatten();
        let recent = keys.map(|key| (older.objects.get(&key), self.objects.get(&key)));
        recent
            .filter(|(old, new)| old != new)
            .chain(all)
            .map(|(old, new)| ChangedObject {
                old: old.map(|held| &held.object),
                new: new.map(|held| &held.object),
            })
            .filter(|difference| {
                difference
                    .new
                    .or(difference.old)
                    .is_some_and(|object| self.shows(object))
            })
    }

    fn is_needed(&self, target: ObjectKey) -> bool {
        self.references
            .range((target, ObjectKey::MIN)..=(target, ObjectKey::MAX))
            .filter_map(|(_, source)| self.get(*source))
            .filter(|source| object::needs(source, target))
            .any(|source| Service::of(source).is_none_or(|service| !self.is_withdrawn_from(target, service)))
    }

    /// Inserts an object, updates the indexes, and returns the replaced version. The caller has validated the
    /// object.
    fn insert(&mut self, key: ObjectKey, object: Arc<Object>) -> Option<Arc<Object>> {
        let hash = StateDigest::hash(&object);
        self.digest.mix(&hash);
        let held = ObjectWithHash {
            object: object.clone(),
            hash,
            bytes: object.encoded_len(),
        };
        self.object_bytes += held.bytes;
        let before = self.objects.insert(key, held);
        if let Some(before) = &before {
            self.digest.mix(&before.hash);
            self.object_bytes -= before.bytes;
        }
        if key.kind() == Kind::Cluster {
            self.cluster = Some(key);
        }
        self.update_indexes(key, before.as_ref().map(|held| &*held.object), Some(&object));
        before.map(|held| held.object)
    }

    fn remove(&mut self, key: ObjectKey) -> Option<Arc<Object>> {
        let held = self.objects.remove(&key)?;
        self.digest.mix(&held.hash);
        self.object_bytes -= held.bytes;
        self.cluster.take_if(|cluster| *cluster == key); // only a rollback removes it
        self.update_indexes(key, Some(&held.object), None);
        Some(held.object)
    }

    /// Updates the indexes after a change. Most changes affect none of them.
    fn update_indexes(&mut self, key: ObjectKey, old: Option<&Object>, new: Option<&Object>) {
        let [was, is] = [old, new].map(|object| object.and_then(object::name));
        if was != is {
            let name = |name| NameHash::new(key.kind(), name);
            was.map(|was| self.names.remove(&name(was)));
            is.map(|is| self.names.insert(name(is), key));
        }
        let [was, is] = [old, new].map(|object| object.map_or_else(Vec::new, object::references));
        relink(&mut self.references, key, &was, &is);
        let [was, is] = [old, new].map(|object| object.and_then(Node::of).map_or_else(Vec::new, keys));
        relink(&mut self.keys, key, &was, &is);
        self.update_slot_names(key, old, new);
    }
}

/// Replaces `owner`'s old entries in an index (`was`) with its new ones (`is`).
fn relink<T: Ord + Copy>(index: &mut OrdSet<(T, ObjectKey)>, owner: ObjectKey, was: &[T], is: &[T]) {
    for gone in was.iter().filter(|entry| !is.contains(entry)) {
        index.remove(&(*gone, owner));
    }
    for new in is.iter().filter(|entry| !was.contains(entry)) {
        index.insert((*new, owner));
    }
}

/// Returns the ids of the keys with which a node authenticates.
fn keys(node: &Node) -> Vec<KeyId> {
    let ids = node.keys.iter().map(|key| KeyId::try_from(&key.key_id[..]));
    ids.filter_map(Result::ok).collect()
}
