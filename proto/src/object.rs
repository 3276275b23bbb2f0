//! The kinds of objects in the replicated state. The table in `objects!` defines each kind: its name for
//! people, how it is listed, its unique name, the objects that it refers to, and the fields that are hidden
//! from users. The state, its watchers, the audit log, the managers' lists and the command line all use
//! that table.
//!
//! To add a kind, add an entry to that table, a message to `object.proto`, and any kind-specific rules to
//! `apply`.

use std::cmp::Ordering;

use crate::spec::task_template;
use crate::wire::{
    self, Change, Kind, Meta, Object, ObjectRef, Precondition, TaskState, VersionIs, change::Change as Step,
    object::Object as Any, precondition::Precondition as Condition,
};

/// The key of an object in the cluster state: its kind and its id. Keys sort by kind, then by id.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct ObjectKey {
    kind: Kind,
    id: [u8; 16],
}

impl Ord for ObjectKey {
    /// Compares the ids as integers, which equals byte order but is faster. Every lookup in the state uses
    /// this.
    fn cmp(&self, other: &Self) -> Ordering {
        let number = |key: &Self| (key.kind, u128::from_be_bytes(key.id));
        number(self).cmp(&number(other))
    }
}

impl PartialOrd for ObjectKey {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl ObjectKey {
    /// A sentinel key that sorts before the key of every object.
    pub const MIN: ObjectKey = ObjectKey::first(Kind::Unspecified);
    /// A sentinel key that sorts after the key of every object.
    pub const MAX: ObjectKey = ObjectKey::last(LAST);

    /// Creates the store key of the object with this kind and id.
    pub const fn new(kind: Kind, id: [u8; 16]) -> Self {
        Self { kind, id }
    }

    /// Creates a key, or returns `None` if `id` has the wrong length.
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

    /// Converts the key to its protobuf form.
    pub fn to_wire(self) -> ObjectRef {
        ObjectRef {
            kind: self.kind.into(),
            id: self.id.to_vec(),
        }
    }

    /// Parses an untrusted reference. Returns `None` unless the kind is known and the id has 16 bytes.
    pub fn from_wire(reference: &ObjectRef) -> Option<Self> {
        let kind = Kind::try_from(reference.kind).ok()?;
        if kind == Kind::Unspecified {
            return None;
        }
        Self::parse(kind, &reference.id)
    }

    /// Returns the first key that an object of this kind can have.
    pub const fn first(kind: Kind) -> Self {
        Self { kind, id: [0; 16] }
    }

    /// Returns the last key that an object of this kind can have.
    pub const fn last(kind: Kind) -> Self {
        Self { kind, id: [0xff; 16] }
    }
}

/// A reference from one object to another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ObjectReference<'a> {
    /// The kind of the referenced object.
    pub kind: Kind,
    /// The target's id; empty if there is no target.
    pub id: &'a [u8],
    /// Whether the reference prevents the target from being deleted.
    pub needed: bool,
}

fn strong_reference(kind: Kind, id: &[u8]) -> ObjectReference<'_> {
    let needed = true;
    ObjectReference { kind, id, needed }
}

/// A message type that is stored as an object in the replicated state.
pub trait StateObject: Clone + prost::Message + 'static {
    /// The type's object kind.
    const KIND: Kind;
    /// The user-facing description of this type's object kind.
    const ABOUT: ObjectKindInfo;
    /// Downcasts `object` to this type.
    fn of_any(object: &Any) -> Option<&Self>;
    /// Downcasts `object` to a mutable reference of this type.
    fn of_mut(object: &mut Object) -> Option<&mut Self>;
    /// Converts the object for use in a Raft command. Clears the metadata, because only the state machine
    /// writes it.
    fn into_any(self) -> Any;
    /// Returns the object's raw id bytes, without checking that they are a valid id.
    fn id(&self) -> &[u8];
    /// Returns the object's metadata, which the Raft state machine maintains.
    fn meta(&self) -> Option<&Meta>;
    /// Returns the name, which is unique within the kind, or `None` if the object has none.
    fn name(&self) -> Option<&str>;
    /// Returns a copy without the fields hidden from users: encrypted values and hashes of secrets.
    fn shown(&self) -> Self;

    /// Downcasts `object` to this type.
    fn of(object: &Object) -> Option<&Self> {
        Self::of_any(object.object.as_ref()?)
    }

    /// Returns the object's key (kind and id), or `None` if the id has the wrong length.
    fn key(&self) -> Option<ObjectKey> {
        ObjectKey::parse(Self::KIND, self.id())
    }

    /// Returns this object's kind and id, by which other objects and requests refer to it.
    fn reference(&self) -> ObjectRef {
        ObjectRef {
            kind: Self::KIND.into(),
            id: self.id().to_vec(),
        }
    }

    /// Returns the commit index of the object's last change.
    fn version(&self) -> u64 {
        self.meta().map_or(0, |meta| meta.version)
    }

    /// Returns whether the request with this id made the object's last change. If so, the request is a retry
    /// and must not be applied again.
    fn was_last_changed_by(&self, request: &[u8]) -> bool {
        self.meta().is_some_and(|meta| meta.last_request == request)
    }
}

/// A value that a command can write as an object.
pub trait IntoObject {
    /// Converts the value to the form used in commands.
    fn into_object(self) -> Object;
}

impl<T: StateObject> IntoObject for T {
    fn into_object(self) -> Object {
        self.into_any().into_object()
    }
}

/// Lets a command write an object of any kind, so that one list can hold several kinds.
impl IntoObject for Any {
    fn into_object(self) -> Object {
        Object { object: Some(self) }
    }
}

impl Any {
    /// Returns whether the object belongs to a stack other than `stack`, and is not shared with it. Nothing is withheld
    /// from the services of no stack.
    pub fn is_withheld_from(&self, stack: &str) -> bool {
        let (owner, shared_with) = match self {
            Self::Secret(secret) => (&secret.stack, &secret.shared_with),
            Self::Config(config) => (&config.stack, &config.shared_with),
            Self::Volume(volume) => (&volume.stack, &volume.shared_with),
            Self::Network(network) => (&network.stack, &network.shared_with),
            Self::Image(image) => (&image.stack, &image.shared_with),
            _ => return false,
        };
        let is_foreign = !stack.is_empty() && !owner.is_empty() && owner != stack;
        is_foreign && !shared_with.iter().any(|shared| shared == stack)
    }
}

/// The user-facing description of an object kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ObjectKindInfo {
    /// The object kind that this table entry describes.
    pub kind: Kind,
    /// The singular name of the object kind.
    pub noun: &'static str,
    /// The CLI subcommand that lists objects of this kind.
    pub list_command: &'static str,
}

macro_rules! objects {
    ($($kind:ident $noun:literal $($listing:literal)? { name: $name:expr, refers: $refers:expr, hides: $hides:expr })*) => {
        /// The descriptions of the object kinds that the API serves, in the order of [`Kind`]. A kind without a command
        /// that lists it is internal to the managers.
        pub const KINDS: &[ObjectKindInfo] =
            &[$($(ObjectKindInfo { kind: Kind::$kind, noun: $noun, list_command: $listing },)?)*];
        /// The descriptions of all object kinds, including the internal ones.
        const STORED_KINDS: &[ObjectKindInfo] = &[$(wire::$kind::ABOUT),*];

        $(impl StateObject for wire::$kind {
            const KIND: Kind = Kind::$kind;
            const ABOUT: ObjectKindInfo = ObjectKindInfo { kind: Kind::$kind, noun: $noun, list_command: [$($listing,)? ""][0] };
            fn of_any(object: &Any) -> Option<&Self> {
                match object { Any::$kind(inner) => Some(&**inner), _ => None }
            }
            fn of_mut(object: &mut Object) -> Option<&mut Self> {
                match &mut object.object { Some(Any::$kind(inner)) => Some(&mut **inner), _ => None }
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

            /// Returns the object's key (kind and id), or `None` if the id has the wrong length.
            pub fn key(&self) -> Option<ObjectKey> {
                ObjectKey::parse(self.kind(), self.id())
            }

            /// Returns the object's raw id bytes, without checking that they are a valid id.
            pub fn id(&self) -> &[u8] {
                match self { $(Any::$kind(inner) => &inner.id,)* }
            }

            /// Returns the object's name, if it has one.
            pub fn name(&self) -> Option<&str> {
                match self { $(Any::$kind(inner) => inner.name(),)* }
            }

            /// Returns the object's metadata, which the Raft state machine maintains.
            pub fn meta(&self) -> Option<&Meta> {
                match self { $(Any::$kind(inner) => inner.meta.as_ref(),)* }
            }

            /// Sets the object's metadata. The Raft state machine maintains it.
            pub fn set_meta(&mut self, meta: Meta) {
                match self { $(Any::$kind(inner) => inner.meta = Some(meta),)* }
            }

            /// Returns a copy of the object that may be shown to clients. See [`StateObject::shown`].
            #[must_use]
            pub fn shown(&self) -> Self {
                match self { $(Any::$kind(inner) => Any::$kind(Box::new(inner.shown())),)* }
            }

            /// Returns the names of the fields that differ in `new`, a later version of this object.
            pub fn changed_fields(&self, new: &Self) -> Vec<String> {
                match (self, new) {
                    $((Any::$kind(old), Any::$kind(new)) => old.changed_fields(new),)*
                    _ => vec!["kind".to_owned()],
                }
            }

            /// Returns this object's references to other objects.
            pub fn references(&self) -> Vec<ObjectReference<'_>> {
                let mut references = match self {
                    $(Any::$kind(inner) => {
                        let refers: fn(&wire::$kind) -> Vec<ObjectReference<'_>> = $refers;
                        refers(inner)
                    })*
                };
                references.retain(|reference| !reference.id.is_empty());
                references
            }
        }
    };
}

objects! {
    Cluster "cluster" "status" {
        name: |_| Some("cluster"), // a constant name ensures that there is only one
        refers: |_| Vec::new(),
        hides: hide_keys
    }
    Node "node" "node ls" {
        name: |node| node.holds_name().then_some(&*node.name),
        refers: |_| Vec::new(), // a node outlives its join token, whose id is only historical
        hides: |_| {}
    }
    JoinToken "token" "cluster join-token ls" {
        name: |_| None,
        refers: |_| Vec::new(),
        hides: |token| token.secret_hash.clear()
    }
    Secret "secret" "secret ls" {
        name: |secret| secret.successor.is_empty().then_some(&*secret.name),
        refers: |secret| vec![ObjectReference { needed: false, ..strong_reference(Kind::Secret, &secret.successor) }],
        hides: |secret| secret.value = None
    }
    Image "image" "image ls" {
        name: |image| (!image.superseded).then_some(&*image.name),
        refers: |_| Vec::new(),
        hides: |_| {}
    }
    Service "service" "service ls" {
        name: |service| current_spec(service).map(|spec| &*spec.name),
        refers: service_references,
        hides: |_| {}
    }
    Task "task" "task ls" {
        name: |_| None,
        refers: task_references,
        hides: |_| {}
    }
    Volume "volume" "volume ls" {
        name: |volume| Some(&volume.name),
        // A volume outlives the records of its nodes, and then reports that its data is lost.
        refers: |volume| {
            let peers = volume.replication.iter().flat_map(|record| [&record.secondary_id, &record.forced_id]);
            let former = volume.former_copies.iter().map(|copy| &copy.node_id);
            let nodes = [&volume.node_id].into_iter().chain(peers).chain(former);
            nodes
                .map(|id| ObjectReference { needed: false, ..strong_reference(Kind::Node, id) })
                .chain([strong_reference(Kind::Secret, &volume.secret_id)])
                .collect::<Vec<_>>()
        },
        hides: |_| {}
    }
    Registry "registry" "registry ls" {
        name: |registry| Some(&registry.name),
        refers: |registry| vec![strong_reference(Kind::Secret, &registry.secret_id)],
        hides: |_| {}
    }
    Network "network" "network ls" {
        name: |network| Some(&network.name),
        refers: |_| Vec::new(),
        hides: |_| {}
    }
    Config "config" "config ls" {
        name: |config| config.successor.is_empty().then_some(&*config.name),
        refers: |config| vec![ObjectReference { needed: false, ..strong_reference(Kind::Config, &config.successor) }],
        hides: |config| config.value.clear() // too long for lists
    }
    Grant "grant" "grant ls" {
        name: |_| None,
        refers: |grant| vec![ObjectReference { needed: false, ..strong_reference(Kind::Node, &grant.node_id) }],
        hides: |_| {}
    }
    User "user" "user ls" {
        name: |user| Some(&user.name),
        refers: |_| Vec::new(), // a user outlives its issuers, whose ids are only historical
        hides: hide_token_hashes
    }
    Stack "stack" "stack ls" {
        name: |stack| Some(&stack.name),
        refers: |_| Vec::new(),
        hides: |_| {}
    }
    TrustFile "trust file" "trust status" {
        name: |file| Some(&file.name),
        refers: |_| Vec::new(),
        hides: |file| file.content.clear() // too long for lists
    }
    PendingTrustChange "pending change" "trust status" {
        name: |_| None,
        refers: |_| Vec::new(),
        hides: |_| {}
    }
    Group "group" "group ls" {
        name: |group| Some(&group.name),
        refers: |_| Vec::new(),
        hides: |_| {}
    }
    Instance "instance" "group inspect" {
        name: |instance| Some(&instance.name),
        refers: |instance| vec![
            strong_reference(Kind::Group, &instance.group_id),
            ObjectReference { needed: false, ..strong_reference(Kind::Node, &instance.node_id) },
            ObjectReference { needed: false, ..strong_reference(Kind::Node, &instance.worker_node_id) },
        ],
        hides: |_| {}
    }
    AddressLease "address lease" {
        name: |lease| Some(&lease.service),
        refers: |_| Vec::new(), // a lease outlives its service
        hides: |_| {}
    }
    StackLock "stack lock" {
        name: |_| None,
        refers: |_| Vec::new(),
        hides: |_| {}
    }
    Webhook "webhook" {
        name: |webhook| Some(&webhook.name),
        refers: |webhook| vec![strong_reference(Kind::Secret, &webhook.secret_id)],
        hides: |_| {}
    }
    HostCertificate "site" {
        name: |_| None, // each stack that has had the host name has its own
        refers: |_| Vec::new(),
        hides: |certificate| certificate.sealed_keys_mut().for_each(|key| *key = None)
    }
    DistrustedNode "distrusted node" {
        name: |_| None,
        refers: |_| Vec::new(),
        hides: |_| {}
    }
}

const LAST: Kind = STORED_KINDS[STORED_KINDS.len() - 1].kind;

/// Returns the user-facing description of `kind`, or `None` if the kind is unspecified or internal.
pub fn kind_info(kind: Kind) -> Option<ObjectKindInfo> {
    KINDS.iter().find(|info| info.kind == kind).copied()
}

/// Returns the singular name of `kind`.
pub fn noun(kind: Kind) -> &'static str {
    let info = STORED_KINDS.iter().find(|info| info.kind == kind);
    info.map_or("unknown", |info| info.noun)
}

/// Returns the plural of a kind's name.
pub fn plural(noun: &str) -> String {
    match noun.strip_suffix('y') {
        Some(stem) => format!("{stem}ies"),
        None => format!("{noun}s"),
    }
}

impl wire::ListRequest {
    /// Creates a request for all objects of `kind`.
    pub fn of(kind: Kind) -> Self {
        Self {
            kind: kind.into(),
            ..Self::default()
        }
    }
}

impl wire::ListItem {
    /// Returns the object if it is a `T`.
    pub fn of<T: StateObject>(&self) -> Option<&T> {
        T::of(self.object.as_ref()?)
    }
}

impl wire::Node {
    /// Returns whether looking up the machine's name finds this node object. A machine that runs two daemons
    /// has two node objects. The worker's object then holds the name, the labels, the availability and the
    /// tasks.
    pub fn holds_name(&self) -> bool {
        self.companion_id.is_empty() || self.role().runs_tasks()
    }

    /// Returns the role of the machine that this node runs on. If the machine also runs a manager daemon,
    /// this is that daemon's role; otherwise it is this node's role.
    pub fn machine_role(&self) -> wire::Role {
        match self.companion_role() {
            role @ (wire::Role::Manager | wire::Role::Standby) => role,
            wire::Role::Worker | wire::Role::User | wire::Role::Unspecified => self.role(),
        }
    }

    /// Returns whether a second daemon with `role` can join on the machine that this node runs on.
    pub fn accepts_companion(&self, role: wire::Role) -> bool {
        let own = self.role();
        let is_pair = (own.runs_tasks() && role.runs_manager_daemon())
            || (own.runs_manager_daemon() && role.runs_tasks());
        is_pair && self.companion_id.is_empty() && self.quarantined_at == 0
    }
}

impl wire::Task {
    /// Returns the task's observed state. A task that has no status yet is pending.
    pub fn state(&self) -> TaskState {
        match self.status.as_ref().map(wire::TaskStatus::state) {
            None | Some(TaskState::Unspecified) => TaskState::Pending,
            Some(state) => state,
        }
    }

    /// Returns whether the task has not terminated, as far as the cluster knows.
    pub fn is_live(&self) -> bool {
        self.state() < TaskState::Complete
    }

    /// Returns whether the task exists for one command of `bulkhead run`. Such a task is not a replica.
    pub fn is_one_off(&self) -> bool {
        self.held_until != 0
    }

    /// Returns whether the task still runs, but its worker is stopping it because it fails its health check.
    pub fn is_unhealthy(&self) -> bool {
        self.state() == TaskState::Running && self.status.as_ref().is_some_and(|status| status.interrupted)
    }

    /// Returns whether the task is a replica that is running, which implies a passed health check, and is not being stopped.
    pub fn is_serving(&self) -> bool {
        self.state() == TaskState::Running
            && !self.is_unhealthy()
            && self.desired() == wire::DesiredState::Running
            && !self.is_one_off()
    }

    /// Returns the target ports of the task's routes that have accepted a connection.
    pub fn open_ports(&self) -> &[u32] {
        self.status
            .as_ref()
            .map_or(&[][..], |status| &status.open_ports[..])
    }

    /// Returns whether the task is a replica that has a node and should run, but has not passed its health check yet.
    pub fn is_starting(&self) -> bool {
        let should_run = self.desired() == wire::DesiredState::Running && !self.is_one_off();
        should_run && !self.node_id.is_empty() && self.state() < TaskState::Running
    }
}

impl wire::Node {
    /// Returns whether the managers have stopped receiving the node's heartbeats, so that the node is suspect
    /// or down.
    pub fn is_silent(&self) -> bool {
        matches!(self.status(), wire::NodeStatus::Suspect | wire::NodeStatus::Down)
    }
}

impl wire::LoginToken {
    /// Returns the id that responses show for a stored token. It does not reveal `secret_hash`.
    pub fn derived_id(&self) -> Vec<u8> {
        let input = [&b"bulkhead login token 1\0"[..], &self.secret_hash[..]].concat();
        crate::Digest::of(&input).as_bytes().to_vec()
    }
}

impl wire::Service {
    /// Returns the spec with this version number, if the service still keeps it.
    pub fn spec(&self, number: u64) -> Option<&wire::ServiceSpec> {
        self.versions
            .iter()
            .find(|version| version.number == number)?
            .spec
            .as_ref()
    }

    /// Returns the specs of the service's versions, and those that a rollback of its stack can restore.
    pub fn retained_specs(&self) -> impl Iterator<Item = &wire::ServiceSpec> {
        let of_versions = self.versions.iter().flat_map(|version| &version.spec);
        let revisions = self.revisions.iter();
        of_versions.chain(revisions.flat_map(|revision| revision.spec.iter().chain(&revision.previous)))
    }

    /// Returns the service's part in a deployment of its stack that has not ended.
    pub fn open_revision(&self) -> Option<&wire::StackRevision> {
        self.revisions
            .last()
            .filter(|revision| revision.state() == wire::RevisionState::Unspecified)
    }

    /// Returns the service's part of a deployment that can still fail: it is in progress, or is monitored after its success.
    pub fn fallible_revision(&self) -> Option<&wire::StackRevision> {
        let monitored = self
            .revisions
            .last()
            .filter(|revision| revision.monitored_until != 0);
        monitored.or(self.open_revision())
    }

    /// Returns whether the latest update has ended, but still fails if one of its tasks does.
    pub fn is_monitored_after_update(&self) -> bool {
        self.update
            .as_ref()
            .is_some_and(|update| update.monitored_until != 0)
    }

    /// Returns whether a deployment keeps the service's newest spec from starting.
    pub fn is_held(&self) -> bool {
        self.revisions.last().is_some_and(|revision| revision.is_held)
    }

    /// Returns the state of the latest update, or `Unspecified` if there was none.
    pub fn update_state(&self) -> wire::UpdateState {
        self.update
            .as_ref()
            .map(|update| update.state())
            .unwrap_or_default()
    }
}

impl wire::UpdatePolicy {
    /// Returns the time for which a new replica must stay up.
    pub fn monitor_period(&self) -> std::time::Duration {
        match self.monitor_ms {
            0 => crate::limits::UPDATE_MONITOR,
            configured => std::time::Duration::from_millis(configured),
        }
    }

    /// Returns `false` if the user has turned monitoring off. A period of zero is stored as 1 ms.
    pub fn has_monitor_period(&self) -> bool {
        self.monitor_ms != 1
    }
}

/// Returns the service's current spec.
pub fn current_spec(service: &wire::Service) -> Option<&wire::ServiceSpec> {
    service.versions.last()?.spec.as_ref()
}

/// Returns the rollback target: the newest version with a different task template.
pub fn rollback_target(service: &wire::Service) -> Option<&wire::ServiceVersion> {
    let now = current_spec(service).map(task_template);
    let mut older = service.versions.iter().rev().skip(1);
    older.find(|version| version.spec.as_ref().map(task_template) != now)
}

fn hide_keys(cluster: &mut wire::Cluster) {
    cluster.root_key = None;
    cluster.ingress_keys_mut().for_each(|key| *key = None);
    cluster.pending_root_key = None;
    cluster.key_ring.clear();
    cluster.trust_keys.clear();
    cluster.backup_authentication_key = None;
    cluster.root_history.clear(); // too long for lists
    cluster.manager_history = None; // likewise
    cluster
        .autolock
        .iter_mut()
        .for_each(|autolock| autolock.keys.clear());
    cluster
        .rotation
        .iter_mut()
        .for_each(|rotation| rotation.root_key = None);
}

fn hide_token_hashes(user: &mut wire::User) {
    for token in &mut user.login_tokens {
        token.id = token.derived_id();
        token.secret_hash.clear();
    }
    for credential in &mut user.credentials {
        credential.login_token_hash.clear();
    }
}

/// Returns the objects that a service refers to: the images, secrets and configs of all its retained specs,
/// and the networks of its current spec.
fn service_references(service: &wire::Service) -> Vec<ObjectReference<'_>> {
    let held = service.retained_specs().flat_map(|spec| {
        let images = [&spec.image_id, &spec.files_id].map(|id| strong_reference(Kind::Image, id));
        let secrets = spec
            .secrets
            .iter()
            .map(|secret| strong_reference(Kind::Secret, &secret.secret_id));
        let configs = spec
            .configs
            .iter()
            .map(|config| strong_reference(Kind::Config, &config.config_id));
        let certificates = spec.certificate_ids().into_iter();
        let certificates = certificates.map(|id| strong_reference(Kind::Secret, id));
        images
            .into_iter()
            .chain(secrets)
            .chain(configs)
            .chain(certificates)
    });
    let networks = current_spec(service).into_iter().flat_map(|spec| &spec.networks);
    let networks = networks.map(|network| strong_reference(Kind::Network, &network.network_id));
    held.chain(networks).collect()
}

/// Returns the objects that a task refers to. A terminated task does not prevent the removal of its node and
/// volumes, although the task object still shows where it ran.
fn task_references(task: &wire::Task) -> Vec<ObjectReference<'_>> {
    let state = task.status.as_ref().map_or(0, |status| status.state);
    let while_live = |reference| ObjectReference {
        needed: state < i32::from(TaskState::Complete),
        ..reference
    };
    let volumes = task.volumes.iter().map(|id| strong_reference(Kind::Volume, id));
    let held = std::iter::once(strong_reference(Kind::Node, &task.node_id)).chain(volumes);
    std::iter::once(strong_reference(Kind::Service, &task.service_id))
        .chain(held.map(while_live))
        .collect()
}

/// Returns a change that creates `object`.
pub fn create(object: impl IntoObject) -> Change {
    Step::Create(object.into_object()).into()
}

/// Returns a change that replaces the stored object with `object`.
pub fn replace(object: impl IntoObject) -> Change {
    Step::Replace(object.into_object()).into()
}

/// Returns a change that deletes `object`.
pub fn delete(object: &impl StateObject) -> Change {
    Step::Delete(object.reference()).into()
}

/// Returns a precondition that the object has not changed since it was read.
pub fn unchanged(read: &impl StateObject) -> Precondition {
    unchanged_since(read.reference(), read.version())
}

/// Returns a precondition that the object's last change has the commit index `version`.
pub fn unchanged_since(object: ObjectRef, version: u64) -> Precondition {
    let object = Some(object);
    let is = VersionIs { object, version };
    Precondition {
        precondition: Some(Condition::VersionIs(is)),
    }
}

#[cfg(test)]
mod tests;
