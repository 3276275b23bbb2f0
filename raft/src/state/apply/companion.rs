//! Links the two node records of a machine that runs both a worker and a manager.
//!
//! Only `apply` writes the link, so both records always agree. A link requires a join token that was created for it:
//! `node.role == manager` can guard a secret, so a node must not be able to claim a companion.

use bulkhead_proto::wire::{Node, Rejection, RejectionCode, Ticket};

use super::{Run, reject};
use crate::state::{IntoObject as _, Key, State, Stored as _};

impl Run<'_> {
    /// Creates `node` as the second record of the machine that its `companion_id` names.
    pub(super) fn create_companion(&mut self, key: Key, mut node: Node) -> Result<(), Rejection> {
        let token = self.state.by_id::<Ticket>(&node.ticket_id);
        // A recovery creates the record of the surviving manager again, in the transaction that raises the epoch.
        let epoch = |state: &State| state.cluster().map(|cluster| cluster.epoch);
        let is_recovery = epoch(&self.state) > epoch(self.before);
        let is_granted = is_recovery || token.is_some_and(|token| token.companion_id == node.companion_id);
        let first = self.state.by_id::<Node>(&node.companion_id);
        let first = first
            .filter(|first| is_granted && first.name == node.name && first.accepts_companion(node.role()));
        let Some(first) = first else {
            return reject(
                RejectionCode::Ticket,
                key,
                "the join token does not add this role to this machine",
            );
        };
        node.companion_role = first.role;
        // A manager's record releases the name here, before the worker's record takes it.
        self.update_companion(&node.companion_id, Some(&node))?;
        self.put(key, node.into_object())
    }

    /// Makes the record `id`, if it exists, refer to `companion`. `None` removes the link.
    pub(super) fn update_companion(&mut self, id: &[u8], companion: Option<&Node>) -> Result<(), Rejection> {
        let Some((key, record)) = self
            .state
            .by_id::<Node>(id)
            .and_then(|record| Some((record.key()?, record)))
        else {
            return Ok(());
        };
        let updated = Node {
            companion_id: companion.map(|node| node.id.clone()).unwrap_or_default(),
            companion_role: companion.map(|node| node.role).unwrap_or_default(),
            ..record.clone()
        };
        self.put(key, updated.into_object())
    }
}
