//! Typed access to the state: one object by its id, all objects of a kind, and the objects that refer to another.

use bulkhead_proto::object::{Key, Reference, Stored};
use bulkhead_proto::wire::object::Object as Any;
use bulkhead_proto::wire::{Cluster, Image, Kind, Meta, Node, Object, Secret, Service, Task, Ticket, Volume};
use bulkhead_proto::{ImageId, KeyId, NodeId, SecretId, ServiceId, TaskId, TicketId, VolumeId};

use super::State;

/// The object's key, if its id has the length of one.
pub(super) fn key(object: &Object) -> Option<Key> {
    object.object.as_ref()?.key()
}

pub(super) fn name(object: &Object) -> Option<&str> {
    object.object.as_ref()?.name()
}

pub(super) fn meta(object: &Object) -> Option<&Meta> {
    object.object.as_ref()?.meta()
}

pub(super) fn mentions(object: &Object) -> Vec<Reference<'_>> {
    object.object.as_ref().map_or_else(Vec::new, Any::references)
}

/// The objects that this one refers to.
pub(super) fn references(object: &Object) -> Vec<Key> {
    let mentions = mentions(object).into_iter();
    mentions.filter_map(|it| Key::parse(it.kind, it.id)).collect()
}

/// Whether the object cannot do without `target`, which it refers to.
pub(super) fn needs(object: &Object, target: Key) -> bool {
    let of_target = |it: &Reference<'_>| it.kind == target.kind() && it.id == target.id();
    mentions(object).iter().any(|it| it.needed && of_target(it))
}

macro_rules! looks {
    ($($kind:ident: $one:ident($id:ident), $all:ident;)*) => {
        impl State {$(
            /// The one of this id.
            pub fn $one(&self, id: $id) -> Option<&$kind> {
                self.one(Key::new(Kind::$kind, *id.as_bytes()))
            }

            /// All of them, by id.
            pub fn $all(&self) -> impl Iterator<Item = &$kind> {
                self.all()
            }
        )*}
    };
}

looks! {
    Node: node(NodeId), nodes;
    Ticket: ticket(TicketId), tickets;
    Secret: secret(SecretId), secrets;
    Image: image(ImageId), images;
    Service: service(ServiceId), services;
    Task: task(TaskId), tasks;
    Volume: volume(VolumeId), volumes;
}

impl State {
    /// The cluster object; none before the first transaction.
    pub fn cluster(&self) -> Option<&Cluster> {
        self.one(self.cluster?)
    }

    /// The node whose list holds this key.
    pub fn node_of_key(&self, key: KeyId) -> Option<&Node> {
        let of_key = (key, Key::MIN)..=(key, Key::MAX);
        let (_, node) = self.keys.range(of_key).next()?;
        self.one(*node)
    }

    /// The object under this key, if it is of this kind.
    pub fn one<T: Stored>(&self, key: Key) -> Option<&T> {
        T::of(self.get(key)?)
    }

    /// The object of this kind with this id, as another object or a request names it.
    pub fn by_id<T: Stored>(&self, id: &[u8]) -> Option<&T> {
        self.one(Key::parse(T::KIND, id)?)
    }

    /// The object of this kind that has the name.
    pub fn named<T: Stored>(&self, name: &str) -> Option<&T> {
        T::of(self.by_name(T::KIND, name)?)
    }

    /// The objects of this kind that refer to `target`, like the tasks of a service.
    pub fn users_of<'a, T: Stored>(&'a self, target: &'a impl Stored) -> impl Iterator<Item = &'a T> {
        target.key().into_iter().flat_map(|key| self.users(key))
    }

    /// All objects of this kind, by id.
    pub fn all<T: Stored>(&self) -> impl Iterator<Item = &T> {
        self.list(T::KIND).filter_map(|object| T::of(object))
    }

    /// Those that refer to `target`: tasks of a node, services that use a secret.
    pub fn users<T: Stored>(&self, target: Key) -> impl Iterator<Item = &T> {
        self.users_from(target, &[])
    }

    /// The same from this id on; from the first where it is none.
    pub fn users_from<T: Stored>(&self, target: Key, id: &[u8]) -> impl Iterator<Item = &T> {
        let first = Key::parse(T::KIND, id).unwrap_or(Key::first(T::KIND));
        self.referrers_from(target, first).filter_map(|it| T::of(it))
    }
}
