//! What secrets and configs have in common: services use a value under a name, and a new value can replace it.
//!
//! The new one is an object of its own. The one before it keeps its value for the tasks that started with it, and the leader lets it go when
//! there are none left ([`crate::orchestrator`]).

use bulkhead_proto::wire::{Registry, Volume};
use bulkhead_proto::{Code, limits};
use bulkhead_raft::state::State;
use tonic::Status;

use super::change::Plan;
use super::object::Stored;
use crate::refusal::unmet;

/// Stores a new value, in the place of an older one if there is one. `successor` is the field in which that names the new one.
pub(super) fn store<T: Stored>(
    state: &State,
    old: Option<&T>,
    new: T,
    successor: fn(&mut T) -> &mut Vec<u8>,
) -> Result<Plan, Status> {
    let plan = Plan::about(new.id());
    let Some(old) = old else {
        return Ok(plan.create(new));
    };
    let of_registry = state.users_of::<Registry>(old).next().is_some();
    if of_registry || state.users_of::<Volume>(old).next().is_some() {
        return Err(Code::InUse.refuse(
            "this secret is a registry's password or a volume's key, so it cannot be replaced",
            "'bulkhead registry login' takes a new password; a volume keeps its key",
        ));
    }
    let mut replaced = old.clone();
    *successor(&mut replaced) = new.id().to_vec();
    Ok(plan.unless_changed(old).replace(replaced).create(new))
}

/// Whether a value has a size that can be kept.
pub(super) fn check_size(noun: &str, bytes: usize, most: usize) -> Result<(), Status> {
    match (1..=most).contains(&bytes) {
        true => Ok(()),
        false => Err(Code::OverLimit.refuse(
            format!("a {noun} has 1 to {most} bytes, this one {bytes}"),
            "check the command's input; a larger file belongs in the image, or on a volume",
        )),
    }
}

/// Whether the old and the new value fit one transaction.
pub(super) fn check_both(old: usize, new: usize) -> Result<(), Status> {
    const ROOM: usize = limits::TRANSACTION_BYTES - (8 << 10);
    match old + new <= ROOM {
        true => Ok(()),
        false => Err(unmet(
            Code::OverLimit,
            format!(
                "the old and the new value have {} bytes together, but one change can hold at most {ROOM}",
                old + new
            ),
            "store the new one under another name, and update the services to use that name",
        )),
    }
}
