//! Keeps the workers of a node group out of a new epoch until their provider serves it.
//!
//! The old managers may still run. They take a worker that has left them for dead, and order the destruction of its machine.
//! Any report in the new epoch proves that the provider no longer obeys them:
//!
//! - A provider stores a manager's epoch before it reports to that manager, and ignores earlier epochs.
//! - A backup can be older than another recovery, so its next epoch need not be the latest. A restore therefore revokes the
//!   provider's key, and no old manager knows the one from its next login.
//!
//! An administrator ends the wait by resuming the group.

use bulkhead_proto::Code;
use bulkhead_proto::wire::{Group, Instance, Node, User};
use bulkhead_raft::state::State;
use tonic::Status;

use super::new_epoch::first_index;

/// Fails if the node must not yet get a session, a certificate or the list of managers. It then tries again.
pub(crate) fn check(state: &State, node_id: &[u8]) -> Result<(), Status> {
    let epoch = state.cluster().map_or(0, |cluster| cluster.epoch);
    match awaited_provider(state, epoch, node_id) {
        None => Ok(()),
        Some(provider) => Err(Code::NoQuorum.to_status(
            format!("provider {provider} has no recorded contact since the restore or recovery"),
            "give the provider a new login token; if it no longer runs, or at feature version 1, stop the old managers and run `bulkhead group commit`",
        )),
    }
}

pub(crate) fn awaited_provider<'a>(state: &'a State, epoch: u64, node_id: &[u8]) -> Option<&'a str> {
    let start = first_index(epoch);
    let node = state.by_id::<Node>(node_id)?;
    // A group is also suspended when its provider's user is replaced, which must not lock its workers out.
    let has_entered = node.meta.as_ref().is_some_and(|meta| meta.created_index >= start)
        || node
            .session
            .as_ref()
            .is_some_and(|session| session.member_id >= start);
    if epoch <= 1 || has_entered {
        return None;
    }
    let instance = state
        .all::<Instance>()
        .find(|instance| instance.worker_id() == node_id)?;
    let provider = instance.template.as_ref()?.provider.as_str();
    // A new epoch starts without the providers' statuses.
    let has_reported = state
        .named::<User>(provider)
        .is_some_and(|user| user.provider_status.is_some());
    (state.by_id::<Group>(&instance.group_id)?.suspended && !has_reported).then_some(provider)
}
