//! Restricted states: snapshots in which the objects that a filter rejects do not exist.
//!
//! The filter runs on each lookup, so restricting a state takes constant time, and a state without a filter pays for one
//! branch. Code that reads a restricted state cannot reveal a hidden object by accident. It has to ask for
//! [`State::unrestricted`].

use std::fmt::Debug;
use std::sync::Arc;

use bulkhead_proto::object::StateObject;
use bulkhead_proto::wire::Object;
use bulkhead_proto::wire::object::Object as Any;

use super::State;

/// A filter that decides which objects of the cluster state one user may see. Each method receives the
/// unfiltered state.
pub trait ObjectFilter: Debug + Send + Sync {
    /// Returns whether the user may see `object`.
    fn shows(&self, state: &State, object: &Any) -> bool;
    /// Clears the fields of a visible object that the user may not see.
    fn redact(&self, state: &State, object: &mut Any);
    /// Returns whether the user may see the audit log.
    fn shows_audit_log(&self) -> bool;
}

/// The filter that hides objects from a user, and the unfiltered cluster state that it applies to.
#[derive(Debug)]
pub(super) struct StateViewFilter {
    unrestricted: State,
    filter: Box<dyn ObjectFilter>,
}

impl State {
    /// Returns a copy of the cluster state whose lookups and listings omit the objects that `filter` hides.
    #[must_use]
    pub fn restricted(&self, filter: impl ObjectFilter + 'static) -> State {
        let mut restricted = self.clone();
        if !filter.shows_audit_log() {
            restricted.audit = Arc::default();
        }
        restricted.restriction = Some(Arc::new(StateViewFilter {
            unrestricted: self.unrestricted().clone(),
            filter: Box::new(filter),
        }));
        restricted
    }

    /// Returns the cluster state with all objects, including those that are hidden from the user. Use it for
    /// checks that must hold across the cluster. Mention one of its objects in a response only if the
    /// filtered state [contains](State::contains) that object.
    pub fn unrestricted(&self) -> &State {
        let restriction = self.restriction.as_ref();
        restriction.map_or(self, |restriction| &restriction.unrestricted)
    }

    /// Returns whether an object with the kind and id of `object` exists in this state.
    pub fn contains(&self, object: &impl StateObject) -> bool {
        object.key().is_some_and(|key| self.get(key).is_some())
    }

    /// Returns whether the user of this filtered state may see `object`, which may be an old version or a
    /// deleted object.
    pub fn shows(&self, object: &Object) -> bool {
        self.restriction.as_ref().is_none_or(|restriction| {
            let shows = |object| restriction.filter.shows(&restriction.unrestricted, object);
            object.object.as_ref().is_some_and(shows)
        })
    }

    /// Clears the fields of `object` that the user of this filtered state may not see.
    pub fn redact(&self, object: &mut Any) {
        if let Some(restriction) = &self.restriction {
            restriction.filter.redact(&restriction.unrestricted, object);
        }
    }
}
