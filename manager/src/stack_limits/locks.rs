//! Optimistic locks, which keep concurrent requests from together exceeding a stack's limits or claiming one port.
//!
//! A lock is an object. A transaction requires that the objects of its locks are unchanged, and rewrites those that it takes
//! exclusively. A user who keeps rewriting an object makes all requests fail that depend on it, so each purpose has its own.
//!
//! The objects outlive their stack, because a transaction that found none could otherwise miss a later one. Their number is
//! bounded: only a stack that an administrator has named in a role binding or in a limit gets any.

use std::collections::BTreeMap;

use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::wire::precondition::Precondition as Condition;
use bulkhead_proto::wire::{Kind, Precondition, Stack, StackLock};
use bulkhead_raft::state::{ObjectKey, State, StateObject};
use sha2::{Digest as _, Sha256};

use crate::plan::AtomicChangeSet;
use crate::queries::feature_version;

/// The number of locks that all assigned ports share.
const ASSIGNED_PORT_LOCKS: u32 = 64;

/// One of the locks of a stack.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Lock {
    /// The `Stack` object with the limits. Only administrators rewrite it.
    Limits,
    /// What counts toward the limits. Deployers rewrite it.
    Usage,
    /// The ports and the host names of the stack. Only a request that claims one rewrites it.
    Ports,
}

impl Lock {
    /// Returns the key of the lock's object. It depends only on the stack's name, so that a transaction can require that the
    /// object does not exist.
    pub(crate) fn key(self, stack: &str) -> ObjectKey {
        let (kind, prefix) = match self {
            Self::Limits => (Kind::Stack, "bulkhead stack 1\0limits"),
            Self::Usage => (Kind::StackLock, "bulkhead stack 1\0usage"),
            Self::Ports => (Kind::StackLock, "bulkhead stack 1\0ports"),
        };
        let digest = Sha256::new_with_prefix(prefix).chain_update(stack).finalize();
        let id = *digest.first_chunk().expect("a SHA-256 digest has 32 bytes");
        ObjectKey::new(kind, id)
    }
}

/// The way in which a transaction takes a lock, from the weakest to the strongest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum LockMode {
    Shared,
    Exclusive,
}

/// The locks of one transaction.
#[derive(Debug)]
pub(crate) struct LockSet<'a> {
    state: &'a State,
    modes: BTreeMap<(String, Lock), LockMode>,
}

impl<'a> LockSet<'a> {
    /// Creates an empty set. `state` must be the unfiltered state against which the transaction was checked.
    pub(crate) fn new(state: &'a State) -> Self {
        let modes = BTreeMap::new();
        Self { state, modes }
    }

    /// Adds a lock of `stack`. At feature version 1, the `Stack` object stands for all of them.
    pub(crate) fn take(&mut self, stack: &str, lock: Lock, mode: LockMode) {
        let lock = if self.has_separate_locks() {
            lock
        } else {
            Lock::Limits
        };
        let held = self.modes.entry((stack.to_owned(), lock)).or_insert(mode);
        *held = mode.max(*held);
    }

    /// Adds the exclusive lock for assigning a port. Its name has a space, so it belongs to no stack.
    pub(crate) fn take_assigned_port(&mut self, number: u32) {
        let name = format!("assigned {}", number % ASSIGNED_PORT_LOCKS);
        self.take(&name, Lock::Ports, LockMode::Exclusive);
    }

    /// Adds the lock of all host names and of the ports of the sites. Confined deployers take it only in shared mode.
    pub(crate) fn take_sites(&mut self, mode: LockMode) {
        if GatedFeature::IngressRoutes.is_enabled(feature_version(self.state)) {
            self.take("all sites", Lock::Ports, mode);
        }
    }

    /// Returns the preconditions and the changes that take the locks.
    pub(crate) fn into_changes(self) -> AtomicChangeSet {
        let mut step = AtomicChangeSet::default();
        // A transaction that is planned after the feature version is raised takes other locks, and would not conflict.
        if !self.has_separate_locks()
            && !self.modes.is_empty()
            && let Some(cluster) = self.state.cluster()
        {
            step.unless_changed(cluster);
        }
        for ((name, lock), mode) in self.modes {
            let key = lock.key(&name);
            let id = key.id().to_vec();
            match lock {
                Lock::Limits => {
                    let new = Stack {
                        meta: None,
                        id,
                        name,
                        limits: None,
                    };
                    add_lock(&mut step, self.state, key, mode, new);
                }
                Lock::Usage | Lock::Ports => {
                    add_lock(&mut step, self.state, key, mode, StackLock { meta: None, id });
                }
            }
        }
        step
    }

    fn has_separate_locks(&self) -> bool {
        GatedFeature::StackLocks.is_enabled(feature_version(self.state))
    }
}

/// Adds to `step` the lock whose object has `key`. An exclusive lock creates that object as `new` if necessary.
fn add_lock<T: StateObject>(
    step: &mut AtomicChangeSet,
    state: &State,
    key: ObjectKey,
    mode: LockMode,
    new: T,
) {
    let is_exclusive = mode == LockMode::Exclusive;
    if let Some(stored) = state.one::<T>(key) {
        step.unless_changed(stored);
        if is_exclusive {
            step.replace(stored.clone());
        }
        return;
    }
    step.preconditions.push(Precondition {
        precondition: Some(Condition::Absent(key.to_wire())),
    });
    let holder = new.name().and_then(|name| state.by_name(T::KIND, name));
    if is_exclusive && holder.is_none() {
        step.create(new);
    }
}
