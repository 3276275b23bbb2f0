//! Logic shared by secrets and configs: named values that services use and that can be replaced.
//!
//! A replacement is a new object. The old object is kept for the tasks that started with it, and the leader
//! deletes it when none remain ([`crate::controllers::orchestrator`]).

use bulkhead_proto::wire::{Kind, Registry, Secret, Volume, Webhook};
use bulkhead_proto::{Code, limits};
use bulkhead_raft::state::State;
use tonic::Status;

use crate::api::control::change::PlannedTransaction;
use crate::api::control::object::StateObject;
use crate::ownership::{new_owner, other_owner_error};
use crate::status_error::failed_precondition;

/// Plans to store the secret or config `new`, which replaces `old` if that is given. `successor` selects the
/// field of `old` that points to its replacement.
pub(crate) fn store<T: StateObject>(
    old: Option<&T>,
    new: T,
    successor: fn(&mut T) -> &mut Vec<u8>,
) -> PlannedTransaction {
    let plan = PlannedTransaction::about(new.id());
    let Some(old) = old else {
        return plan.create(new);
    };
    let mut replaced = old.clone();
    *successor(&mut replaced) = new.id().to_vec();
    plan.unless_changed(old).replace(replaced).create(new)
}

/// Checks that a user may give the secret `old` a new value.
pub(crate) fn check_replaceable(state: &State, old: &Secret) -> Result<(), Status> {
    if state.unrestricted().users_of::<Webhook>(old).next().is_some() {
        return Err(Code::InUse.to_status(
            "cannot replace a secret that is the URL of a webhook",
            "use 'bulkhead cluster update' with --webhook-file or --heartbeat-file",
        ));
    }
    let of_registry = state.unrestricted().users_of::<Registry>(old).next().is_some();
    if of_registry || state.unrestricted().users_of::<Volume>(old).next().is_some() {
        return Err(Code::InUse.to_status(
            "cannot replace a secret that is a registry password or a volume key",
            "use 'bulkhead registry login' to change a registry password; a volume key cannot be changed",
        ));
    }
    Ok(())
}

/// Returns the stack that will own the secret or config `name`, which a request stores for `stack`. If the
/// request replaces an existing value, `old_owner` is that value's owner, which never changes.
pub(crate) fn owner(
    state: &State,
    kind: Kind,
    name: &str,
    stack: &str,
    old_owner: Option<&str>,
) -> Result<String, Status> {
    match old_owner {
        None => Ok(new_owner(state, stack, name)),
        Some(owner) if stack.is_empty() || stack == owner => Ok(owner.to_owned()),
        Some(owner) => Err(other_owner_error(kind, name, owner, stack)),
    }
}

/// Checks that a value has between 1 and `most` bytes.
pub(crate) fn check_size(noun: &str, bytes: usize, most: usize) -> Result<(), Status> {
    if (1..=most).contains(&bytes) {
        Ok(())
    } else {
        Err(Code::OverLimit.to_status(
            format!("a {noun} must have 1 to {most} bytes, got {bytes}"),
            "check the command's input; a larger file belongs in the image, or on a volume",
        ))
    }
}

/// Checks that the old and the new value of a secret or config fit in one transaction together.
pub(crate) fn check_combined_size(old: usize, new: usize) -> Result<(), Status> {
    const MAX_COMBINED_BYTES: usize = limits::MAX_TRANSACTION_BYTES - (8 << 10);
    if old + new <= MAX_COMBINED_BYTES {
        Ok(())
    } else {
        Err(failed_precondition(
            Code::OverLimit,
            format!(
                "the old and the new value have {} bytes together, but one change can hold at most {MAX_COMBINED_BYTES}",
                old + new
            ),
            "store the new value under another name, and update the services to use that name",
        ))
    }
}
