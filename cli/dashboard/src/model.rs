//! The dashboard's copy of the cluster state, with the indexes that pages need.
//!
//! It contains only what the managers show to the user.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::iter::from_fn;

use bulkhead_proto::object::{ObjectKey, StateObject, current_spec};
use bulkhead_proto::permission::UserAccess;
use bulkhead_proto::wire::object::Object as Any;
use bulkhead_proto::wire::{
    ClusterStatus, Event, JoinToken, Kind, Node, NodeStatus, PendingJoin, Service, ServiceSpec, Task, event,
};

use crate::health::Conditions;
use crate::problem::Problem;

/// Maximum number of recent events that are kept.
const MAX_EVENTS: usize = 2_000;

/// The cluster as the user sees it.
#[derive(Debug, Default)]
pub(crate) struct Snapshot {
    /// The latest status that a manager has reported.
    pub(crate) status: ClusterStatus,
    /// The latest conditions that a manager has reported.
    pub(crate) conditions: Conditions,
    /// The highest commit index that a manager has reported.
    pub(crate) index: u64,
    /// The user's name and roles.
    pub(crate) access: UserAccess,
    pub(crate) connection: Connection,
    objects: BTreeMap<ObjectKey, Any>,
    counts: BTreeMap<Kind, usize>,
    by_name: BTreeMap<Kind, BTreeMap<String, ObjectKey>>,
    /// Pairs of a service or node, and one of its tasks.
    tasks_by_owner: BTreeSet<(ObjectKey, ObjectKey)>,
    events: VecDeque<RecentEvent>,
}

/// The state of the connection to the managers.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) enum Connection {
    /// The first copy of the state has not been loaded yet.
    #[default]
    Loading,
    /// The snapshot follows the cluster.
    Live,
    /// The snapshot was last known to be current at `since`, in milliseconds since the Unix epoch.
    Stale { since: i64, problem: Problem },
    /// The managers deny the user's credential, and the snapshot is empty.
    Denied(Problem),
}

/// A recent change to an object.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RecentEvent {
    /// The commit index. The events of one transaction share it.
    pub(crate) index: u64,
    pub(crate) at: i64,
    /// The principal that made the change. Empty if the user may not see it.
    pub(crate) actor: String,
    pub(crate) key: ObjectKey,
    /// The object's name; `SERVICE.SLOT` for a task. Empty if it is unknown.
    pub(crate) name: String,
    /// `created`, `changed` or `removed`.
    pub(crate) action: &'static str,
    /// The object's new state, as `bulkhead events` describes it.
    pub(crate) detail: String,
}

impl Snapshot {
    /// Returns all objects of one kind, ordered by ID. This includes terminated tasks, and both records of a machine
    /// that runs two daemons.
    pub(crate) fn all<T: StateObject>(&self) -> impl Iterator<Item = &T> {
        let range = ObjectKey::first(T::KIND)..=ObjectKey::last(T::KIND);
        self.objects
            .range(range)
            .filter_map(|(_, object)| T::of_any(object))
    }

    /// Returns the objects of one kind that have a name, ordered by it. For nodes, this is one record for each machine.
    pub(crate) fn sorted<T: StateObject>(&self) -> impl Iterator<Item = &T> {
        let keys = self.by_name.get(&T::KIND).into_iter().flat_map(BTreeMap::values);
        keys.filter_map(|key| T::of_any(self.objects.get(key)?))
    }

    /// Returns the number of objects of one kind.
    pub(crate) fn count(&self, kind: Kind) -> usize {
        self.counts.get(&kind).copied().unwrap_or_default()
    }

    pub(crate) fn by_id<T: StateObject>(&self, id: &[u8]) -> Option<&T> {
        T::of_any(self.objects.get(&ObjectKey::parse(T::KIND, id)?)?)
    }

    /// Returns the object with the text form of an ID, as it appears in a URL.
    pub(crate) fn by_id_text<T: StateObject>(&self, id: &str) -> Option<&T> {
        self.by_id(&bulkhead_proto::ids::base32_lower().decode(id.as_bytes()).ok()?)
    }

    pub(crate) fn named<T: StateObject>(&self, name: &str) -> Option<&T> {
        T::of_any(self.objects.get(self.by_name.get(&T::KIND)?.get(name)?)?)
    }

    pub(crate) fn object(&self, key: ObjectKey) -> Option<&Any> {
        self.objects.get(&key)
    }

    /// Returns the tasks of a service or a node, including terminated ones, ordered by ID.
    pub(crate) fn tasks_of<'a, T: StateObject>(
        &'a self,
        owner: &T,
    ) -> impl Iterator<Item = &'a Task> + use<'a, T> {
        let range = |owner| {
            self.tasks_by_owner
                .range((owner, ObjectKey::MIN)..=(owner, ObjectKey::MAX))
        };
        let mut pairs = owner.key().map(range);
        from_fn(move || pairs.as_mut()?.next()).filter_map(|(_, task)| Task::of_any(self.objects.get(task)?))
    }

    /// Returns the services that a request selects with the name or ID `service`, or with `stack`. Both may be empty.
    pub(crate) fn selected_services<'a>(
        &'a self,
        service: &str,
        stack: &'a str,
    ) -> impl Iterator<Item = &'a Service> + use<'a> {
        let in_stack = self.all::<Service>().take_while(move |_| !stack.is_empty());
        let in_stack =
            in_stack.filter(move |service| current_spec(service).is_some_and(|spec| spec.stack == stack));
        in_stack.chain(self.named(service).or_else(|| self.by_id_text(service)))
    }

    /// Returns the spec that a task was created from.
    pub(crate) fn spec_of(&self, task: &Task) -> Option<&ServiceSpec> {
        self.by_id::<Service>(&task.service_id)?.spec(task.spec_version)
    }

    /// Returns a task's display name, `SERVICE.SLOT`.
    pub(crate) fn task_name(&self, task: &Task) -> String {
        let service = self
            .by_id::<Service>(&task.service_id)
            .and_then(StateObject::name);
        format!("{}.{}", service.unwrap_or_default(), task.slot)
    }

    pub(crate) fn is_on_down_node(&self, task: &Task) -> bool {
        let node = self.by_id::<Node>(&task.node_id);
        node.is_some_and(|node| node.status() == NodeStatus::Down)
    }

    /// Returns the joins that wait for approval, each with its token. Only administrators can see them.
    pub(crate) fn pending_joins(&self, now: i64) -> impl Iterator<Item = (&JoinToken, &PendingJoin)> {
        let tokens = self
            .all::<JoinToken>()
            .filter(move |token| token.expires_at > now);
        tokens.flat_map(|token| token.pending_joins.iter().map(move |join| (token, join)))
    }

    /// Returns the recent events, the newest first.
    pub(crate) fn events(&self) -> impl Iterator<Item = &RecentEvent> {
        self.events.iter().rev()
    }

    pub(crate) fn set_status(&mut self, status: ClusterStatus) {
        self.index = self.index.max(status.index);
        self.status = status;
    }

    /// Removes the objects of one kind that a listing at `index` did not contain, unless they have changed since.
    pub(crate) fn retain(&mut self, kind: Kind, listed: &BTreeSet<ObjectKey>, index: u64) {
        let objects = self.objects.range(ObjectKey::first(kind)..=ObjectKey::last(kind));
        let gone = objects.filter(|(key, object)| !listed.contains(key) && version(object) <= index);
        for key in Vec::from_iter(gone.map(|(key, _)| *key)) {
            self.remove(key);
        }
    }

    /// Stores an object, unless a newer version of it is stored already.
    pub(crate) fn put(&mut self, object: Any) {
        let Some(key) = object.key() else { return };
        if self
            .objects
            .get(&key)
            .is_some_and(|known| version(known) > version(&object))
        {
            return;
        }
        self.remove(key);
        if let Some(name) = object.name() {
            let names = self.by_name.entry(key.kind()).or_default();
            names.insert(name.to_owned(), key);
        }
        self.tasks_by_owner
            .extend(owners(&object).map(|owner| (owner, key)));
        *self.counts.entry(key.kind()).or_default() += 1;
        self.objects.insert(key, object);
    }

    fn remove(&mut self, key: ObjectKey) {
        let Some(object) = self.objects.remove(&key) else {
            return;
        };
        self.counts.entry(key.kind()).and_modify(|count| *count -= 1);
        // The name may have moved to another object earlier in the same transaction.
        if let (Some(name), Some(names)) = (object.name(), self.by_name.get_mut(&key.kind()))
            && names.get(name) == Some(&key)
        {
            names.remove(name);
        }
        for owner in owners(&object) {
            self.tasks_by_owner.remove(&(owner, key));
        }
    }

    /// Applies a change from the watch. The objects may have been listed after the change, so an older change
    /// never replaces or removes a newer object.
    pub(crate) fn apply(&mut self, event: Event) {
        match event.change {
            Some(event::Change::Put(object)) => object.object.into_iter().for_each(|object| self.put(object)),
            Some(event::Change::Deleted(reference)) => {
                let is_older = |key: &ObjectKey| {
                    self.object(*key)
                        .is_some_and(|known| version(known) <= event.index)
                };
                if let Some(key) = ObjectKey::from_wire(&reference).filter(is_older) {
                    self.remove(key);
                }
            }
            None => {}
        }
    }

    /// Adds a change to the recent events. Call this before [`Snapshot::apply`], while a removed object still has its name.
    pub(crate) fn record(&mut self, event: &Event, describe: fn(&Any) -> String) {
        let (key, object, action, detail) = match &event.change {
            Some(event::Change::Put(object)) => {
                let Some(object) = &object.object else { return };
                let is_new = object
                    .meta()
                    .is_some_and(|meta| meta.version == meta.created_index);
                let action = if is_new { "created" } else { "changed" };
                (object.key(), Some(object), action, describe(object))
            }
            Some(event::Change::Deleted(reference)) => {
                let key = ObjectKey::from_wire(reference);
                (
                    key,
                    key.and_then(|key| self.object(key)),
                    "removed",
                    String::new(),
                )
            }
            None => return,
        };
        let Some(key) = key else { return };
        let name = match object {
            Some(Any::Task(task)) => self.task_name(task),
            Some(Any::Node(node)) => node.name.clone(),
            Some(other) => other.name().unwrap_or_default().to_owned(),
            None => {
                let earlier = self.events().find(|earlier| earlier.key == key);
                earlier.map(|earlier| earlier.name.clone()).unwrap_or_default()
            }
        };
        if self.events.len() == MAX_EVENTS {
            self.events.pop_front();
        }
        self.events.push_back(RecentEvent {
            index: event.index,
            at: event.at,
            actor: event.actor.clone(),
            key,
            name,
            action,
            detail,
        });
    }
}

fn version(object: &Any) -> u64 {
    object.meta().map_or(0, |meta| meta.version)
}

/// Returns the service and the node of a task, and nothing for other objects.
fn owners(object: &Any) -> impl Iterator<Item = ObjectKey> + use<> {
    let keys = Task::of_any(object).map(|task| {
        [
            ObjectKey::parse(Kind::Service, &task.service_id),
            ObjectKey::parse(Kind::Node, &task.node_id),
        ]
    });
    keys.into_iter().flatten().flatten()
}

#[cfg(test)]
pub(crate) mod fixtures;
#[cfg(test)]
mod tests;
