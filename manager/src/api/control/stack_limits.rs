//! The limits that an administrator sets for a stack.

use bulkhead_proto::selector;
use bulkhead_proto::wire::{SetStackLimitsRequest, Stack, StackLimits};
use bulkhead_raft::state::State;
use tonic::Status;

use super::change::{PlannedTransaction, conflict_error};
use super::check;
use super::object::StateObject as _;
use super::stacks::derived_id;

/// Plans to replace the limits of a stack. The stack need not have services yet.
pub(super) fn set(state: &State, request: &SetStackLimitsRequest) -> Result<PlannedTransaction, Status> {
    selector::validate_name(&request.stack).map_err(|error| check::bad_name(&error))?;
    let old = state.named::<Stack>(&request.stack);
    let limits = request.limits.clone();
    let limits = limits.filter(|limits| *limits != StackLimits::default());
    if old.and_then(|old| old.limits.as_ref()) == limits.as_ref() {
        return Ok(old.map(PlannedTransaction::done).unwrap_or_default());
    }
    if old.map_or(0, Stack::version) != request.version {
        return Err(conflict_error(&format!("stack {}", request.stack)));
    }
    Ok(match old {
        Some(old) if limits.is_none() => PlannedTransaction::done(old).unless_changed(old).delete(old),
        Some(old) => PlannedTransaction::edit(old, |stack| stack.limits = limits),
        None => {
            let id = derived_id(&request.request_id, "limits");
            PlannedTransaction::about(&id).create(Stack {
                id: id.to_vec(),
                name: request.stack.clone(),
                limits,
                ..Stack::default()
            })
        }
    })
}
