//! Plans and their steps. A step is a set of changes that are committed together, with the preconditions
//! under which they hold.

use std::collections::BTreeMap;

use bulkhead_proto::wire::change::Change as Step;
use bulkhead_proto::{TaskId, wire};
use bulkhead_raft::state::{StateObject, create, delete, replace, unchanged};

/// The changes to the cluster state that a controller, such as the scheduler, proposes in one iteration.
#[derive(Debug, Default)]
pub struct ControllerPlan {
    /// Groups of changes that can be committed independently. The next pass plans any uncommitted group
    /// again.
    pub steps: Vec<AtomicChangeSet>,
    /// Time at which to plan again even if nothing changes, in Unix milliseconds.
    pub wake_at_ms: Option<i64>,
    /// Whether some work did not fit into this plan. If so, the controller plans again once this plan is
    /// committed.
    pub is_partial: bool,
    /// The tasks whose workers must confirm that they have stayed up until these times, in Unix milliseconds.
    pub unconfirmed: BTreeMap<TaskId, i64>,
}

/// Changes that are committed atomically.
#[derive(Debug, Default, PartialEq)]
pub struct AtomicChangeSet {
    /// The objects that these changes depend on, and that must not have changed in the meantime.
    pub preconditions: Vec<wire::Precondition>,
    /// The changes, in order.
    pub changes: Vec<wire::Change>,
}

/// Returns the objects of kind `T` that `changes` create or replace.
pub(crate) fn written<T: StateObject>(changes: &[wire::Change]) -> impl Iterator<Item = &T> {
    changes.iter().filter_map(|change| match change.change.as_ref()? {
        Step::Create(object) | Step::Replace(object) => T::of(object),
        _ => None,
    })
}

impl ControllerPlan {
    /// Merges another plan into this one.
    pub fn append(&mut self, other: ControllerPlan) {
        self.steps.extend(other.steps);
        self.unconfirmed.extend(other.unconfirmed);
        self.is_partial |= other.is_partial;
        other.wake_at_ms.into_iter().for_each(|at| self.wake_at(at));
    }

    /// Orders the steps by the node of the last task that each one writes, and keeps their order within a node. A
    /// worker's tasks are then committed together, and reach it in one message.
    pub fn group_by_node(&mut self) {
        let node =
            |step: &AtomicChangeSet| Some(written::<wire::Task>(&step.changes).last()?.node_id.clone());
        self.steps.sort_by_cached_key(node);
    }

    /// Asks for the controller to run again no later than `at_ms`.
    pub fn wake_at(&mut self, at_ms: i64) {
        self.wake_at_ms = Some(self.wake_at_ms.map_or(at_ms, |known| known.min(at_ms)));
    }
}

impl FromIterator<AtomicChangeSet> for ControllerPlan {
    fn from_iter<I: IntoIterator<Item = AtomicChangeSet>>(steps: I) -> Self {
        Self {
            steps: steps.into_iter().collect(),
            ..Self::default()
        }
    }
}

impl AtomicChangeSet {
    /// Returns a step that replaces an object if it is unchanged since it was read.
    pub fn replacing<T: StateObject>(read: &T, new: T) -> Self {
        Self {
            preconditions: vec![unchanged(read)],
            changes: vec![replace(new)],
        }
    }

    /// Like [`AtomicChangeSet::replacing`], with an edited copy of `read` as the new object.
    pub fn editing<T: StateObject>(read: &T, edit: impl FnOnce(&mut T)) -> Self {
        let mut new = read.clone();
        edit(&mut new);
        Self::replacing(read, new)
    }

    /// Returns this change set, or `None` if it is empty.
    pub fn if_any(self) -> Option<Self> {
        (!self.changes.is_empty()).then_some(self)
    }

    /// Returns a step that deletes an object if it is unchanged since it was read.
    pub fn deleting(read: &impl StateObject) -> Self {
        Self {
            preconditions: vec![unchanged(read)],
            changes: vec![delete(read)],
        }
    }

    /// Appends the preconditions and the changes of another step.
    pub fn append(&mut self, other: AtomicChangeSet) {
        self.preconditions.extend(other.preconditions);
        self.changes.extend(other.changes);
    }

    /// Adds the precondition that the object is unchanged since it was read.
    pub fn unless_changed(&mut self, read: &impl StateObject) {
        self.preconditions.push(unchanged(read));
    }

    /// Adds a change that creates `object` in the cluster state.
    pub fn create(&mut self, object: impl StateObject) {
        self.add(create(object));
    }

    /// Adds a change that replaces the stored version of `object`.
    pub fn replace(&mut self, object: impl StateObject) {
        self.add(replace(object));
    }

    /// Adds a change that deletes `object` from the cluster state.
    pub fn delete(&mut self, object: &impl StateObject) {
        self.add(delete(object));
    }

    /// Appends a change to this step. The first allocation holds exactly one change, because changes are
    /// large and most steps have only one.
    fn add(&mut self, change: wire::Change) {
        if self.changes.is_empty() {
            self.changes.reserve_exact(1);
        }
        self.changes.push(change);
    }
}
