//! The plan for a request, and the errors for a rejected commit. A plan is computed from one snapshot of the
//! state, and is only valid while the objects that it read are unchanged.

use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::wire::change::Change as Step;
use bulkhead_proto::wire::object::Object as Any;
use bulkhead_proto::wire::{
    Change, Cluster, Kind, Meta, ObjectRef, Precondition, Rejection, RejectionCode, Service,
};
use bulkhead_proto::{Code, RequestId};
use bulkhead_raft::state::{ObjectKey, State, create, delete, replace, unchanged};
use tonic::Status;

use super::object::{StateObject, id_text};
use super::remove::{describe_object, in_use, users};
use crate::plan::AtomicChangeSet;
use crate::queries::feature_version;
use crate::status_error::{audit_quota_error, error_status};

/// Returns the cluster object from `state`. The authorization layer has already checked that `state` is up to
/// date.
pub(crate) fn cluster(state: &State) -> Result<&Cluster, Status> {
    state.cluster().ok_or_else(|| {
        Code::NotMember.to_status(
            "this manager is not part of a cluster yet",
            "create one with `bulkhead init`",
        )
    })
}

/// Maximum number of attempts to commit a request that conflicts with concurrent changes. Occasional
/// conflicts are normal, because nodes report several times per second. Five in a row indicate contention
/// that a user should see.
pub(crate) const MAX_PLAN_ATTEMPTS: usize = 5;

/// Returns the metadata of the object with this kind and id.
pub(crate) fn meta<'a>(state: &'a State, kind: Kind, id: &[u8]) -> Option<&'a Meta> {
    state.get(ObjectKey::parse(kind, id)?)?.object.as_ref()?.meta()
}

/// The changes that one API request commits atomically, computed from one snapshot of the cluster state. The
/// plan is empty if the request was already applied or changes nothing.
#[derive(Debug, Default)]
pub(crate) struct PlannedTransaction {
    /// The id of the object that the request creates or changes, for the response.
    pub(crate) id: Vec<u8>,
    pub(crate) preconditions: Vec<Precondition>,
    pub(crate) changes: Vec<Change>,
}

impl PlannedTransaction {
    pub(crate) fn about(id: &[u8]) -> Self {
        Self {
            id: id.to_vec(),
            ..Self::default()
        }
    }

    /// Returns a plan with no changes, for a request whose object is already in the requested state.
    pub(crate) fn done(object: &impl StateObject) -> Self {
        Self::about(object.id())
    }

    /// Plans to replace `old` with `new`, unless `old` changes concurrently. The plan is empty if they are
    /// equal.
    pub(crate) fn change<T: StateObject + PartialEq>(old: &T, new: T) -> Self {
        if *old == new {
            Self::done(old)
        } else {
            Self::about(old.id()).unless_changed(old).replace(new)
        }
    }

    /// Like [`PlannedTransaction::change`], with the new object produced by editing a copy of `old`.
    pub(crate) fn edit<T: StateObject + PartialEq>(old: &T, edit: impl FnOnce(&mut T)) -> Self {
        let mut new = old.clone();
        edit(&mut new);
        Self::change(old, new)
    }

    /// Adds the precondition that the object has not changed since it was read.
    pub(crate) fn unless_changed<T: StateObject>(mut self, read: &T) -> Self {
        self.preconditions.push(unchanged(read));
        self
    }

    pub(crate) fn create<T: StateObject>(self, object: T) -> Self {
        self.with(create(object))
    }

    pub(crate) fn replace<T: StateObject>(self, object: T) -> Self {
        self.with(replace(object))
    }

    pub(crate) fn delete<T: StateObject>(self, object: &T) -> Self {
        self.with(delete(object))
    }

    /// Appends changes that were planned outside the API, with their preconditions.
    pub(crate) fn with_all(mut self, step: AtomicChangeSet) -> Self {
        self.preconditions.extend(step.preconditions);
        self.changes.extend(step.changes);
        self
    }

    pub(crate) fn with(mut self, change: impl Into<Change>) -> Self {
        self.changes.push(change.into());
        self
    }

    /// Returns the changes as they are proposed: without the specs that their services already have in `state`.
    pub(crate) fn proposed_changes(&self, state: &State) -> Vec<Change> {
        let state = state.unrestricted();
        let mut changes = self.changes.clone();
        if !GatedFeature::StackRevisions.is_enabled(feature_version(state)) {
            return changes;
        }
        for change in &mut changes {
            if let Some(Step::Replace(object)) = &mut change.change
                && let Some(Any::Service(new)) = &mut object.object
                && let Some(stored) = state.by_id::<Service>(&new.id)
                && self.preconditions.contains(&unchanged(stored))
            {
                new.omit_stored_specs(stored);
            }
        }
        changes
    }
}

/// Parses a request id.
pub(crate) fn request_id(bytes: &[u8]) -> Result<RequestId, Status> {
    RequestId::try_from(bytes).map_err(|error| malformed(&error.to_string()))
}

/// Parses an object id in a request.
pub(crate) fn new_id(bytes: &[u8]) -> Result<[u8; 16], Status> {
    let why = || format!("invalid object id: {} bytes (expected 16)", bytes.len());
    bytes.try_into().map_err(|_| malformed(&why()))
}

pub(crate) fn malformed(what: &str) -> Status {
    Code::Invalid.to_status(what, "use a client of the same version as the cluster")
}

/// Converts the state machine's rejection of a transaction to a gRPC status.
pub(crate) fn rejected(state: &State, rejection: &Rejection) -> Status {
    let object = rejection.object.as_ref();
    let what = object.map_or_else(|| "the object".to_owned(), |reference| describe(state, reference));
    match rejection.code() {
        RejectionCode::Stale => conflict_error(&what),
        RejectionCode::Referenced => {
            let users = object.and_then(ObjectKey::from_wire).map(|key| users(state, key));
            in_use(&what, &users.unwrap_or_default())
        }
        RejectionCode::NameTaken => Code::NameTaken.to_status(
            "another object of this kind already has this name",
            "choose another name, or remove the other object first",
        ),
        RejectionCode::Exists => error_status(
            Code::Conflict,
            tonic::Code::AlreadyExists,
            format!("{what} already exists and was created by another request"),
            "send the request with a new request id",
        ),
        RejectionCode::NotFound => {
            Code::NotFound.to_status(format!("{what} no longer exists"), "list the objects again")
        }
        RejectionCode::Dangling => Code::UnknownReference.to_status(
            format!("the request refers to {what}, which does not exist"),
            "create the referenced object first",
        ),
        RejectionCode::AuditQuota => audit_quota_error(),
        RejectionCode::Unspecified
        | RejectionCode::JoinToken
        | RejectionCode::Invalid
        | RejectionCode::Term => {
            Code::Invalid.to_status(format!("{what}: {}", rejection.detail), "correct the request")
        }
    }
}

/// Checks that `stored` still has the version `expected`, if the client has given one. The retry of a committed request passes.
///
/// A plan that replaces `stored` fails if it changes meanwhile, so at most one change is based on each version.
pub(crate) fn check_version<T: StateObject>(
    stored: Option<&T>,
    expected: Option<u64>,
    request_id: &[u8],
) -> Result<(), Status> {
    let is_current =
        |stored: &T| Some(stored.version()) == expected || stored.was_last_changed_by(request_id);
    if expected.is_none() || stored.is_some_and(is_current) {
        Ok(())
    } else {
        Err(conflict_error(&format!("the {}", T::ABOUT.noun)))
    }
}

/// Returns the error for an object that changed between reading and writing it.
pub(crate) fn conflict_error(what: &str) -> Status {
    Code::Conflict.to_status(
        format!("{what} was modified concurrently"),
        "inspect it again, and repeat the change if it still applies",
    )
}

fn describe(state: &State, object: &ObjectRef) -> String {
    let found = ObjectKey::from_wire(object).and_then(|key| state.get(key));
    let found = found.and_then(|stored| stored.object.as_ref());
    found.map_or_else(|| format!("object {}", id_text(&object.id)), describe_object)
}
