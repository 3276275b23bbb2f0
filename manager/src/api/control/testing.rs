//! Test fixtures for the control API.

use bulkhead_proto::permission::UserAccess;
use bulkhead_proto::wire::{RoleBinding, UserRole};
use bulkhead_raft::state::State;

use super::change::PlannedTransaction;
use crate::plan::AtomicChangeSet;
use crate::testing::objects::apply_changes;
pub(super) use crate::testing::objects::{assert_error, image, node, secret, service, state, task, volume};

/// Returns the part of `state` that a user with the viewer role for `stack` may read. An empty `stack` gives
/// the role for the whole cluster.
pub(super) fn viewer_of(stack: &str, state: &State) -> State {
    let access = UserAccess::new("viewer", &[RoleBinding::new(UserRole::Viewer, stack)]);
    crate::auth::visibility::view(state.clone(), &access)
}

/// Commits `plan` under the given request id. Panics if it is rejected.
pub(super) fn apply_plan(state: &mut State, request: &[u8], plan: PlannedTransaction) {
    let changes = AtomicChangeSet {
        changes: plan.proposed_changes(state),
        preconditions: plan.preconditions,
    };
    apply_changes(state, request, changes);
}

/// Asserts that `plan` has changes, and returns it.
pub(super) fn plan(plan: PlannedTransaction) -> PlannedTransaction {
    assert!(!plan.changes.is_empty(), "a change was expected");
    plan
}
