//! Typed access to the state: one object by its id, all objects of a kind, and the objects that refer to another.

use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::object::{ObjectKey, ObjectReference, StateObject, current_spec};
use bulkhead_proto::wire::object::Object as Any;
use bulkhead_proto::wire::{
    Cluster, Image, JoinToken, Kind, Meta, Node, Object, Secret, Service, Task, Volume,
};
use bulkhead_proto::{ImageId, JoinTokenId, KeyId, NodeId, SecretId, ServiceId, TaskId, VolumeId};

use super::State;

/// Returns the object's key, if its id has a valid length.
pub(super) fn key(object: &Object) -> Option<ObjectKey> {
    object.object.as_ref()?.key()
}

pub(super) fn name(object: &Object) -> Option<&str> {
    object.object.as_ref()?.name()
}

pub(super) fn meta(object: &Object) -> Option<&Meta> {
    object.object.as_ref()?.meta()
}

pub(super) fn all_references(object: &Object) -> Vec<ObjectReference<'_>> {
    object.object.as_ref().map_or_else(Vec::new, Any::references)
}

/// Returns the keys of the objects that `object` refers to.
pub(super) fn references(object: &Object) -> Vec<ObjectKey> {
    let all_references = all_references(object).into_iter();
    all_references
        .filter_map(|reference| ObjectKey::parse(reference.kind, reference.id))
        .collect()
}

/// Returns whether `object` has a reference to `target` that prevents `target` from being deleted.
pub(super) fn needs(object: &Object, target: ObjectKey) -> bool {
    let of_target =
        |reference: &ObjectReference<'_>| reference.kind == target.kind() && reference.id == target.id();
    all_references(object)
        .iter()
        .any(|reference| reference.needed && of_target(reference))
}

macro_rules! typed_getters {
    ($($kind:ident: $one:ident($id:ident), $all:ident;)*) => {
        impl State {$(
            /// Returns the object with this id.
            pub fn $one(&self, id: $id) -> Option<&$kind> {
                self.one(ObjectKey::new(Kind::$kind, *id.as_bytes()))
            }

            /// Returns all objects of this kind, ordered by id.
            pub fn $all(&self) -> impl Iterator<Item = &$kind> {
                self.all()
            }
        )*}
    };
}

typed_getters! {
    Node: node(NodeId), nodes;
    JoinToken: join_token(JoinTokenId), join_tokens;
    Secret: secret(SecretId), secrets;
    Image: image(ImageId), images;
    Service: service(ServiceId), services;
    Task: task(TaskId), tasks;
    Volume: volume(VolumeId), volumes;
}

impl State {
    /// Returns the cluster object, or `None` before the first transaction.
    pub fn cluster(&self) -> Option<&Cluster> {
        self.one(self.cluster?)
    }

    /// Returns whether the owner of `target` has withdrawn it from the stack of `service`. A reference from that
    /// service then does not keep the object from being deleted.
    pub fn is_withdrawn_from(&self, target: ObjectKey, service: &Service) -> bool {
        let state = self.unrestricted();
        let version = state.cluster().map_or(0, |cluster| cluster.feature_version);
        let stack = current_spec(service).map_or("", |spec| &spec.stack);
        let object = state.get(target).and_then(|stored| stored.object.as_ref());
        GatedFeature::WithdrawnReferences.is_enabled(version)
            && object.is_some_and(|object| object.is_withheld_from(stack))
    }

    /// Returns the node that owns this public key.
    pub fn node_of_key(&self, key: KeyId) -> Option<&Node> {
        let of_key = (key, ObjectKey::MIN)..=(key, ObjectKey::MAX);
        let (_, node) = self.keys.range(of_key).next()?;
        self.one(*node)
    }

    /// Returns the object with this key, if it is of kind `T`.
    pub fn one<T: StateObject>(&self, key: ObjectKey) -> Option<&T> {
        T::of(self.get(key)?)
    }

    /// Returns the object of kind `T` with this raw id, as found in another object or in a request.
    pub fn by_id<T: StateObject>(&self, id: &[u8]) -> Option<&T> {
        self.one(ObjectKey::parse(T::KIND, id)?)
    }

    /// Returns the object of kind `T` with this name.
    pub fn named<T: StateObject>(&self, name: &str) -> Option<&T> {
        T::of(self.by_name(T::KIND, name)?)
    }

    /// Returns the objects of kind `T` that refer to `target`, such as the tasks of a service.
    pub fn users_of<'a, T: StateObject>(
        &'a self,
        target: &'a impl StateObject,
    ) -> impl Iterator<Item = &'a T> {
        target.key().into_iter().flat_map(|key| self.users(key))
    }

    /// Returns all objects of kind `T`, ordered by id.
    pub fn all<T: StateObject>(&self) -> impl Iterator<Item = &T> {
        self.list(T::KIND).filter_map(|object| T::of(object))
    }

    /// Returns the objects of kind `T` that refer to the key `target`.
    pub fn users<T: StateObject>(&self, target: ObjectKey) -> impl Iterator<Item = &T> {
        self.users_from(target, &[])
    }

    /// Like [`State::users`], but starts at the object with this `id`, or at the first object if `id` is not
    /// valid.
    pub fn users_from<T: StateObject>(&self, target: ObjectKey, id: &[u8]) -> impl Iterator<Item = &T> {
        let first = ObjectKey::parse(T::KIND, id).unwrap_or(ObjectKey::first(T::KIND));
        self.referrers_from(target, first)
            .filter_map(|object| T::of(object))
    }
}
