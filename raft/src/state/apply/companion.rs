//! Links the two node records of a machine that runs both a worker and a manager.
//!
//! Only `apply` writes the link, so both records always agree. A link requires a join token that was created for it:
//! `node.role == manager` can guard a secret, so a node must not be able to claim a companion.

use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::wire::{Availability, Cluster, JoinToken, Node, Rejection, RejectionCode, Role};

use super::{TransactionApplier, reject};
use crate::state::{IntoObject as _, ObjectKey, StateObject as _};

impl TransactionApplier<'_> {
    /// Creates `node` for a machine that already has a node object. A machine that runs two daemons has one
    /// node object for each, linked by `companion_id`.
    pub(super) fn create_companion(&mut self, key: ObjectKey, mut node: Node) -> Result<(), Rejection> {
        let token = self.state.by_id::<JoinToken>(&node.join_token_id);
        // A recovery creates the record of the surviving manager again, in the transaction that raises the epoch.
        let epoch = |cluster: Option<&Cluster>| cluster.map(|cluster| cluster.epoch);
        let is_recovery = epoch(self.state.cluster()) > epoch(self.before().cluster());
        let is_granted = token.is_some_and(|token| {
            // A node that replaces another one inherits its link.
            let replaced = self.before().by_id::<Node>(&token.replaces_id);
            node.companion_id == *replaced.map_or(&token.companion_id, |old| &old.companion_id)
        });
        let first = self.state.by_id::<Node>(&node.companion_id);
        let first = first.filter(|first| {
            is_recovery || (is_granted && first.name == node.name && first.accepts_companion(node.role()))
        });
        let Some(first) = first else {
            return reject(
                RejectionCode::JoinToken,
                key,
                "the join token does not allow a second daemon with this role on this machine",
            );
        };
        node.companion_role = first.role;
        // A manager's record releases the name here, before the worker's record takes it.
        self.update_companion(&node)?;
        self.put(key, node.into_object())
    }

    /// Updates the other node object of the same machine, if there is one, with the id and current role of
    /// `node`.
    pub(super) fn update_companion(&mut self, node: &Node) -> Result<(), Rejection> {
        self.edit_companion(node, |record| {
            record.companion_id.clone_from(&node.id);
            record.companion_role = node.role;
            record.set_former_worker_availability(Availability::Unspecified);
        })
    }

    /// Unlinks the machine's other node object after `removed` was deleted. That object keeps the machine's name,
    /// its labels and its worker's availability.
    pub(super) fn unlink_companion(&mut self, removed: &Node) -> Result<(), Rejection> {
        let feature_version = self.state.cluster().map_or(0, |cluster| cluster.feature_version);
        self.edit_companion(removed, |record| {
            record.companion_id.clear();
            record.companion_role = Role::Unspecified.into();
            // Otherwise a worker could leave and rejoin to regain a label that an administrator removed, or to end a drain.
            if removed.holds_name() {
                record.labels.clone_from(&removed.labels);
                if GatedFeature::FormerWorkerAvailability.is_enabled(feature_version) {
                    record.former_worker_availability = removed.availability;
                }
            }
        })
    }

    fn edit_companion(&mut self, node: &Node, edit: impl FnOnce(&mut Node)) -> Result<(), Rejection> {
        let record = self.state.by_id::<Node>(&node.companion_id);
        let Some((key, mut record)) = record.and_then(|record| Some((record.key()?, record.clone()))) else {
            return Ok(());
        };
        edit(&mut record);
        self.put(key, record.into_object())
    }
}
