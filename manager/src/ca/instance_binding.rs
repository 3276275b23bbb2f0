//! Binds a joining node to the instance of a node group that its join token was issued for.
//!
//! The token carries the instance's name, role and labels. It replaces a node only after `group rejoin`, and then only the
//! instance's own. One transaction creates the node and stores its id in the instance, so an instance never has two nodes.

use bulkhead_proto::NodeId;
use bulkhead_proto::wire::{Instance, InstancePhase, JoinToken};
use bulkhead_raft::state::State;

use super::admission::AdmissionError;
use super::takeover;
use crate::plan::AtomicChangeSet;

/// Returns the changes that make `node` the node of the token's instance. They are empty if the token has no instance.
pub(super) fn plan(
    state: &State,
    join_token: &JoinToken,
    node: NodeId,
) -> Result<AtomicChangeSet, AdmissionError> {
    if join_token.instance_id.is_empty() {
        return Ok(AtomicChangeSet::default());
    }
    let is_waiting = |instance: &&Instance| match takeover::replaced_node(state, join_token) {
        Some(old) => instance.node_id == old.id,
        None => instance.phase() == InstancePhase::Starting && instance.node_id.is_empty(),
    };
    let instance = state
        .by_id::<Instance>(&join_token.instance_id)
        .filter(is_waiting)
        .ok_or_else(|| AdmissionError::InstanceNotStarting(join_token.for_node.clone()))?;
    let mut step = AtomicChangeSet::editing(instance, |instance| {
        // The old node's report of unknown volumes is deleted with it, so the group must wait for a new one.
        instance.must_report_volumes |= !instance.node_id.is_empty();
        instance.node_id = node.to_wire();
    });
    // Another claim replaces the token's secret, and the state machine does not check secrets.
    step.unless_changed(join_token);
    Ok(step)
}
