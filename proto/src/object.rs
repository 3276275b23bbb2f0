//! The kinds of objects in the replicated state. The table in [`objects!`] defines each kind: its name for
//! people, how it is listed, its unique name, the objects that it refers to, and the fields that are hidden
//! from operators. The state, its watchers, the audit log, the managers' lists and the command line all use
//! that table.
//!
//! A new kind is an entry there, its message in `object.proto`, and the rules that `apply` has for it alone.

use std::cmp::Ordering;

use crate::wire::{
    self, Change, Kind, Meta, Object, ObjectRef, Precondition, TaskState, VersionIs, change::Change as Step,
    object::Object as Any, precondition::Precondition as Condition,
};

/// Kind and id of an object; ordered by kind, then id.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Key {
    kind: Kind,
    id: [u8; 16],
}

impl Ord for Key {
    /// The order of the bytes, compared as one number: every lookup in the state comes down to this.
    fn cmp(&self, other: &Self) -> Ordering {
        let number = |key: &Self| (key.kind, u128::from_be_bytes(key.id));
        number(self).cmp(&number(other))
    }
}

impl PartialOrd for Key {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Key {
    /// Before every object.
    pub const MIN: Key = Key::first(Kind::Unspecified);
    /// After every object.
    pub const MAX: Key = Key::last(LAST);

    /// The key of this kind and id.
    pub const fn new(kind: Kind, id: [u8; 16]) -> Self {
        Self { kind, id }
    }

    /// The key of this kind and id, if the id has the length of one.
    pub fn parse(kind: Kind, id: &[u8]) -> Option<Self> {
        let id = id.try_into().ok()?;
        Some(Self { kind, id })
    }

    /// The object's kind.
    pub const fn kind(&self) -> Kind {
        self.kind
    }

    /// The object's id.
    pub const fn id(&self) -> &[u8; 16] {
        &self.id
    }

    /// The reference as messages carry it.
    pub fn to_wire(self) -> ObjectRef {
        ObjectRef {
            kind: self.kind.into(),
            id: self.id.to_vec(),
        }
    }

    /// A reference from outside: a known kind and an id of sixteen bytes, or nothing.
    pub fn from_wire(reference: &ObjectRef) -> Option<Self> {
        let kind = Kind::try_from(reference.kind).ok()?;
        if kind == Kind::Unspecified {
            return None;
        }
        Self::parse(kind, &reference.id)
    }

    /// The first key that an object of this kind can have.
    pub const fn first(kind: Kind) -> Self {
        Self { kind, id: [0; 16] }
    }

    /// The last key that an object of this kind can have.
    pub const fn last(kind: Kind) -> Self {
        Self { kind, id: [0xff; 16] }
    }
}

/// One object's mention of another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Reference<'a> {
    /// The other one's kind.
    pub kind: Kind,
    /// The other one's id; empty: there is none.
    pub id: &'a [u8],
    /// Whether the other one has to stay for as long as this one says so.
    pub needed: bool,
}

fn needs(kind: Kind, id: &[u8]) -> Reference<'_> {
    let needed = true;
    Reference { kind, id, needed }
}

/// A message that the state holds as an object.
pub trait Stored: Clone + prost::Message + 'static {
    /// Its kind.
    const KIND: Kind;
    /// What people say of its kind.
    const ABOUT: KindOfObject;
    /// This one, if the object is of this kind.
    fn of_any(object: &Any) -> Option<&Self>;
    /// As [`Stored::of`], to be changed.
    fn of_mut(object: &mut Object) -> Option<&mut Self>;
    /// For a command: without metadata, which only `apply` writes.
    fn into_any(self) -> Any;
    /// Its id, as it was given.
    fn id(&self) -> &[u8];
    /// What `apply` keeps about it.
    fn meta(&self) -> Option<&Meta>;
    /// The name that is unique in its kind; none where the kind has no names.
    fn name(&self) -> Option<&str>;
    /// Without what no operator is shown: sealed values and hashes of secrets.
    fn shown(&self) -> Self;

    /// This one, if the object is of this kind.
    fn of(object: &Object) -> Option<&Self> {
        Self::of_any(object.object.as_ref()?)
    }

    /// Its key, if its id has the length of one.
    fn key(&self) -> Option<Key> {
        Key::parse(Self::KIND, self.id())
    }

    /// The reference to it.
    fn reference(&self) -> ObjectRef {
        ObjectRef {
            kind: Self::KIND.into(),
            id: self.id().to_vec(),
        }
    }

    /// The commit index of its last change.
    fn version(&self) -> u64 {
        self.meta().map_or(0, |meta| meta.version)
    }

    /// Whether this request made the object what it is: then it is a retry, and done.
    fn was_made_by(&self, request: &[u8]) -> bool {
        self.meta().is_some_and(|meta| meta.last_request == request)
    }
}

/// What a command can write.
pub trait IntoObject {
    /// As commands carry it.
    fn into_object(self) -> Object;
}

impl<T: Stored> IntoObject for T {
    fn into_object(self) -> Object {
        self.into_any().into_object()
    }
}

/// For lists of several kinds.
impl IntoObject for Any {
    fn into_object(self) -> Object {
        Object { object: Some(self) }
    }
}

/// What people say of a kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KindOfObject {
    /// The kind.
    pub kind: Kind,
    /// What they call one object of it.
    pub noun: &'static str,
    /// The verbs of the command line that list them.
    pub listing: &'static str,
}

macro_rules! objects {
    ($($kind:ident $noun:literal $listing:literal { name: $name:expr, refers: $refers:expr, hides: $hides:expr })*) => {
        /// Every kind, in the order of [`Kind`].
        pub const KINDS: &[KindOfObject] = &[$(wire::$kind::ABOUT),*];

        $(impl Stored for wire::$kind {
            const KIND: Kind = Kind::$kind;
            const ABOUT: KindOfObject = KindOfObject { kind: Kind::$kind, noun: $noun, listing: $listing };
            fn of_any(object: &Any) -> Option<&Self> {
                match object { Any::$kind(it) => Some(&**it), _ => None }
            }
            fn of_mut(object: &mut Object) -> Option<&mut Self> {
                match &mut object.object { Some(Any::$kind(it)) => Some(&mut **it), _ => None }
            }
            fn into_any(mut self) -> Any {
                self.meta = None;
                Any::$kind(Box::new(self))
            }
            fn id(&self) -> &[u8] { &self.id }
            fn meta(&self) -> Option<&Meta> { self.meta.as_ref() }
            fn name(&self) -> Option<&str> {
                let name: fn(&wire::$kind) -> Option<&str> = $name;
                name(self)
            }
            fn shown(&self) -> Self {
                let hide: fn(&mut wire::$kind) = $hides;
                let mut shown = self.clone();
                hide(&mut shown);
                shown
            }
        })*

        impl Any {
            /// The object's kind.
            pub fn kind(&self) -> Kind {
                match self { $(Any::$kind(_) => Kind::$kind,)* }
            }

            /// Its key, if its id has the length of one.
            pub fn key(&self) -> Option<Key> {
                Key::parse(self.kind(), self.id())
            }

            /// The object's id, as it was given.
            pub fn id(&self) -> &[u8] {
                match self { $(Any::$kind(it) => &it.id,)* }
            }

            /// See [`Stored::name`].
            pub fn name(&self) -> Option<&str> {
                match self { $(Any::$kind(it) => it.name(),)* }
            }

            /// What `apply` keeps about it.
            pub fn meta(&self) -> Option<&Meta> {
                match self { $(Any::$kind(it) => it.meta.as_ref(),)* }
            }

            /// Writes what `apply` keeps about it.
            pub fn set_meta(&mut self, meta: Meta) {
                match self { $(Any::$kind(it) => it.meta = Some(meta),)* }
            }

            /// See [`Stored::shown`].
            #[must_use]
            pub fn shown(&self) -> Self {
                match self { $(Any::$kind(it) => Any::$kind(Box::new(it.shown())),)* }
            }

            /// The objects that this one refers to.
            pub fn references(&self) -> Vec<Reference<'_>> {
                let mut references = match self {
                    $(Any::$kind(it) => {
                        let refers: fn(&wire::$kind) -> Vec<Reference<'_>> = $refers;
                        refers(it)
                    })*
                };
                references.retain(|it| !it.id.is_empty());
                references
            }
        }
    };
}

objects! {
    Cluster "cluster" "cluster status" {
        name: |_| Some("cluster"), // always the same, so that there is never a second
        refers: |_| Vec::new(),
        hides: hide_keys
    }
    Node "node" "node ls" {
        name: |it| it.holds_name().then_some(&*it.name),
        refers: |_| Vec::new(), // it outlives the ticket that admitted it: that one's id is history
        hides: |_| {}
    }
    Ticket "ticket" "cluster ticket ls" {
        name: |_| None,
        refers: |_| Vec::new(),
        hides: |it| it.secret_hash.clear()
    }
    Secret "secret" "secret ls" {
        name: |it| it.successor.is_empty().then_some(&*it.name),
        refers: |it| vec![Reference { needed: false, ..needs(Kind::Secret, &it.successor) }],
        hides: |it| it.value = None
    }
    Image "image" "image ls" {
        name: |it| Some(&it.name),
        refers: |_| Vec::new(),
        hides: |_| {}
    }
    Service "service" "service ls" {
        name: |it| newest(it).map(|spec| &*spec.name),
        refers: uses,
        hides: |_| {}
    }
    Task "task" "task ls" {
        name: |_| None,
        refers: runs,
        hides: |_| {}
    }
    Volume "volume" "volume ls" {
        name: |it| Some(&it.name),
        // It outlives the record of its node: then it says that its content is lost.
        refers: |it| vec![
            Reference { needed: false, ..needs(Kind::Node, &it.node_id) },
            needs(Kind::Secret, &it.secret_id),
        ],
        hides: |_| {}
    }
    Registry "registry" "registry ls" {
        name: |it| Some(&it.name),
        refers: |it| vec![needs(Kind::Secret, &it.secret_id)],
        hides: |_| {}
    }
    Network "network" "network ls" {
        name: |it| Some(&it.name),
        refers: |_| Vec::new(),
        hides: |_| {}
    }
    Config "config" "config ls" {
        name: |it| it.successor.is_empty().then_some(&*it.name),
        refers: |it| vec![Reference { needed: false, ..needs(Kind::Config, &it.successor) }],
        hides: |it| it.value.clear() // too long for lists
    }
    Grant "grant" "grant ls" {
        name: |_| None,
        refers: |it| vec![Reference { needed: false, ..needs(Kind::Node, &it.node_id) }],
        hides: |_| {}
    }
}

const LAST: Kind = KINDS[KINDS.len() - 1].kind;

/// What people call the nodes that are operators.
pub const OPERATOR: KindOfObject = KindOfObject {
    kind: Kind::Node,
    noun: "operator",
    listing: "operator ls",
};

/// What people say of these objects; nothing of a kind that is none. Of nodes it is said whether operators are meant.
pub fn about(kind: Kind, operators: bool) -> Option<KindOfObject> {
    match (kind, operators) {
        (Kind::Node, true) => Some(OPERATOR),
        _ => KINDS.iter().find(|it| it.kind == kind).copied(),
    }
}

/// What people call this kind of object.
pub fn noun(kind: Kind) -> &'static str {
    about(kind, false).map_or("unknown", |it| it.noun)
}

/// What people call several of them.
pub fn plural(noun: &str) -> String {
    match noun.strip_suffix('y') {
        Some(stem) => format!("{stem}ies"),
        None => format!("{noun}s"),
    }
}

impl wire::ListRequest {
    /// For all objects of a kind.
    pub fn of(kind: Kind) -> Self {
        Self {
            kind: kind.into(),
            ..Self::default()
        }
    }
}

impl wire::Listed {
    /// The object, if it is of this kind.
    pub fn of<T: Stored>(&self) -> Option<&T> {
        T::of(self.object.as_ref()?)
    }
}

impl wire::Node {
    /// Returns whether the machine's name resolves to this record. If a machine has two records, the worker's holds the
    /// name, together with the labels, the availability and the tasks.
    pub fn holds_name(&self) -> bool {
        self.companion_id.is_empty() || self.role() == wire::Role::Worker
    }

    /// Returns the role of the whole machine: that of its manager daemon if it has one, otherwise this record's.
    pub fn machine_role(&self) -> wire::Role {
        match self.companion_role() {
            role @ (wire::Role::Manager | wire::Role::Standby) => role,
            wire::Role::Worker | wire::Role::Operator | wire::Role::Unspecified => self.role(),
        }
    }

    /// Returns whether a second daemon with `role` can be added to this record's machine.
    pub fn accepts_companion(&self, role: wire::Role) -> bool {
        use wire::Role::{Manager, Standby, Worker};
        let is_pair = matches!(
            (self.role(), role),
            (Worker, Manager | Standby) | (Manager | Standby, Worker)
        );
        is_pair && self.companion_id.is_empty() && self.quarantined_at == 0
    }
}

impl wire::Task {
    /// The observed state. A task that has no status yet is pending.
    pub fn state(&self) -> TaskState {
        match self.status.as_ref().map(wire::TaskStatus::state) {
            None | Some(TaskState::Unspecified) => TaskState::Pending,
            Some(state) => state,
        }
    }

    /// Whether the task has not ended, as far as the cluster knows.
    pub fn is_live(&self) -> bool {
        self.state() < TaskState::Complete
    }

    /// Whether the task runs, which it does once its health check has passed, and was not asked to stop.
    pub fn is_serving(&self) -> bool {
        self.state() == TaskState::Running && self.desired() == wire::DesiredState::Running
    }
}

impl wire::Service {
    /// The spec with this version number, if the service still keeps it.
    pub fn spec(&self, number: u64) -> Option<&wire::ServiceSpec> {
        self.versions.iter().find(|it| it.number == number)?.spec.as_ref()
    }

    /// How far the newest update is; unspecified where there was none.
    pub fn update_state(&self) -> wire::UpdateState {
        self.update.as_ref().map(|it| it.state()).unwrap_or_default()
    }
}

/// The spec that a service should have now.
pub fn newest(service: &wire::Service) -> Option<&wire::ServiceSpec> {
    service.versions.last()?.spec.as_ref()
}

/// The spec that makes the tasks of `older` and is like `newest` in all that changes without new tasks: who may call it, how many replicas it has,
/// and so on.
pub fn with_tasks_of(newest: &wire::ServiceSpec, older: &wire::ServiceSpec) -> wire::ServiceSpec {
    wire::ServiceSpec {
        labels: newest.labels.clone(),
        replicas: newest.replicas,
        restart: newest.restart,
        update: newest.update,
        rollback: newest.rollback,
        schedule: newest.schedule.clone(),
        spread: newest.spread.clone(),
        callers: newest.callers.clone(),
        policy: newest.policy.clone(),
        global: newest.global,
        most_per_node: newest.most_per_node,
        depends_on: newest.depends_on.clone(),
        networks: newest.networks.clone(),
        ..older.clone()
    }
}

/// What of a spec makes a task.
pub fn tasks_of(spec: &wire::ServiceSpec) -> wire::ServiceSpec {
    // A task has a network of its own or none; who is in it changes while the task runs.
    let network = spec.networks.first().map(|_| wire::NetworkMember::default());
    let nothing = wire::ServiceSpec {
        networks: network.into_iter().collect(),
        ..Default::default()
    };
    with_tasks_of(&nothing, spec)
}

/// The version that a service can go back to: the newest one that makes other tasks.
pub fn before(service: &wire::Service) -> Option<&wire::ServiceVersion> {
    let now = newest(service).map(tasks_of);
    let mut older = service.versions.iter().rev().skip(1);
    older.find(|it| it.spec.as_ref().map(tasks_of) != now)
}

fn hide_keys(cluster: &mut wire::Cluster) {
    cluster.root_key = None;
    cluster.key_ring.clear();
    cluster.autolock.iter_mut().for_each(|it| it.keys.clear());
    cluster.rotation.iter_mut().for_each(|it| it.root_key = None);
}

/// Images, secrets and configs of every spec that is kept, and the networks of the newest.
fn uses(service: &wire::Service) -> Vec<Reference<'_>> {
    let specs = service.versions.iter().filter_map(|it| it.spec.as_ref());
    let held = specs.flat_map(|spec| {
        let images = [&spec.image_id, &spec.files_id].map(|id| needs(Kind::Image, id));
        let secrets = spec.secrets.iter().map(|it| needs(Kind::Secret, &it.secret_id));
        let configs = spec.configs.iter().map(|it| needs(Kind::Config, &it.config_id));
        images.into_iter().chain(secrets).chain(configs)
    });
    let networks = newest(service).into_iter().flat_map(|spec| &spec.networks);
    let networks = networks.map(|it| needs(Kind::Network, &it.network_id));
    held.chain(networks).collect()
}

/// Node and volumes of an ended task are history: they may be removed, and the record still says where the task ran.
fn runs(task: &wire::Task) -> Vec<Reference<'_>> {
    let state = task.status.as_ref().map_or(0, |status| status.state);
    let while_live = |it| Reference {
        needed: state < i32::from(TaskState::Complete),
        ..it
    };
    let volumes = task.volumes.iter().map(|id| needs(Kind::Volume, id));
    let held = std::iter::once(needs(Kind::Node, &task.node_id)).chain(volumes);
    std::iter::once(needs(Kind::Service, &task.service_id))
        .chain(held.map(while_live))
        .collect()
}

/// The object is new.
pub fn create(object: impl IntoObject) -> Change {
    Step::Create(object.into_object()).into()
}

/// The object is this from now on.
pub fn replace(object: impl IntoObject) -> Change {
    Step::Replace(object.into_object()).into()
}

/// The object goes.
pub fn delete(object: &impl Stored) -> Change {
    Step::Delete(object.reference()).into()
}

/// The object is still as it was read.
pub fn unchanged(read: &impl Stored) -> Precondition {
    unchanged_since(read.reference(), read.version())
}

/// The object's last change is still that of this commit index.
pub fn unchanged_since(object: ObjectRef, version: u64) -> Precondition {
    let object = Some(object);
    let is = VersionIs { object, version };
    Precondition {
        precondition: Some(Condition::VersionIs(is)),
    }
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;
    use crate::wire::{Autolock, Cluster, KeyRingEpoch, Rotation, Sealed, SealedUnlockKey, Secret, Ticket};

    #[test]
    fn the_table_has_every_kind_in_its_order() {
        let mut known = 0;
        while let Ok(kind) = Kind::try_from(known + 1) {
            assert_eq!(
                KINDS
                    .get(usize::try_from(known).expect("small"))
                    .map(|it| it.kind),
                Some(kind)
            );
            known += 1;
        }
        assert_eq!(KINDS.len(), usize::try_from(known).expect("small"));
    }

    #[test]
    fn what_is_sealed_or_hashed_is_not_shown() {
        let canary = b"canary-51c0".to_vec();
        let sealed = || {
            Some(Sealed {
                ciphertext: canary.clone(),
                ..Default::default()
            })
        };
        let cluster = Cluster {
            root_key: sealed(),
            key_ring: vec![KeyRingEpoch::default()],
            rotation: Some(Rotation {
                root_key: sealed(),
                ..Default::default()
            }),
            autolock: Some(Autolock {
                keys: vec![SealedUnlockKey {
                    generation: 1,
                    key: sealed(),
                }],
                ..Default::default()
            }),
            ..Default::default()
        };
        let secret = Secret {
            value: sealed(),
            ..Default::default()
        };
        let ticket = Ticket {
            secret_hash: canary.clone(),
            ..Default::default()
        };
        for any in [cluster.into_any(), secret.into_any(), ticket.into_any()] {
            let holds = |any: &Any| {
                let bytes = any.clone().into_object().encode_to_vec();
                bytes.windows(canary.len()).any(|it| it == canary)
            };
            assert!(holds(&any) && !holds(&any.shown()), "{any:?}");
        }
    }
}
