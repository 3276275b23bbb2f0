//! Lets a reinstalled machine take over the name, labels, volumes and grants of its old node.
//!
//! The administrator approves this by creating a join token for the existing name. The token is bound to the old node's id,
//! and replaces only the daemon of its own role, so a worker token cannot remove a manager. One transaction removes the
//! old node, which revokes its keys, and creates the new one.

use bulkhead_proto::NodeId;
use bulkhead_proto::wire::{Availability, Grant, JoinToken, Label, Node, NodeStatus, Role, Volume};
use bulkhead_raft::state::State;

use crate::controllers::orchestrator::removal;
use crate::plan::AtomicChangeSet;
use crate::queries;
use crate::recovery::new_epoch;
use crate::volumes::replicated;

/// Returns the node that a join token with this role and node name replaces, or `None` if the machine with that
/// name has no daemon of that role.
pub(crate) fn node_to_replace<'a>(state: &'a State, name: &str, role: Role) -> Option<&'a Node> {
    let named = state.named::<Node>(name)?;
    let mut records = [named]
        .into_iter()
        .chain(state.by_id::<Node>(&named.companion_id));
    records.find(|node| {
        let own = node.role();
        let is_same_daemon = (own.runs_tasks() && role.runs_tasks())
            || (own.runs_manager_daemon() && role.runs_manager_daemon());
        // A standby must not replace a voter.
        is_same_daemon && (role.is_raft_member() || !own.is_raft_member())
    })
}

/// Returns whether a node is down, or is suspect and has had no session since a restore or a recovery. If many workers
/// cannot return to a restored cluster, the leader never marks them as down.
pub(crate) fn is_away(state: &State, node: &Node) -> bool {
    match node.status() {
        NodeStatus::Down => true,
        NodeStatus::Suspect => {
            let epoch = state.cluster().map_or(0, |cluster| cluster.epoch);
            let session = node.session.as_ref();
            session.is_some_and(|session| session.member_id < new_epoch::first_index(epoch))
        }
        NodeStatus::Unspecified | NodeStatus::Unknown | NodeStatus::Ready | NodeStatus::NotReady => false,
    }
}

/// Returns whether a reinstalled machine may replace this node now. Returns `false` for a node that is
/// connected or has only missed some heartbeats, because it was not reinstalled, and for a machine in quarantine, which must not
/// pass on its volumes.
///
/// A clone gets its original quarantined too. A token that was created after such a quarantine is the administrator's
/// choice of the real machine.
pub(super) fn is_replaceable(state: &State, node: &Node, join_token: &JoinToken) -> bool {
    let is_connected = queries::is_live(node) && !is_away(state, node);
    let is_free = match node.quarantined_at {
        0 => !is_connected,
        at => {
            let created_at = join_token.meta.as_ref().map_or(0, |meta| meta.created_at);
            node.clone_alarm.as_ref().is_some_and(|alarm| alarm.at == at) && created_at > at
        }
    };
    let companion = state.by_id::<Node>(&node.companion_id);
    is_free && companion.is_none_or(|record| record.quarantined_at == 0)
}

/// Returns the node that this join token replaces, if it still exists.
pub(super) fn replaced_node<'a>(state: &'a State, join_token: &JoinToken) -> Option<&'a Node> {
    state.by_id(&join_token.replaces_id)
}

/// The state changes with which a joining node replaces an old node.
#[derive(Debug, PartialEq)]
pub(super) struct NodeReplacement {
    /// The changes that remove the old node. They precede the creation of the new one, which needs the name.
    pub(super) removal: AtomicChangeSet,
    /// The changes that pass the old node's volumes and host access grants to the new node.
    pub(super) transfer: AtomicChangeSet,
    pub(super) labels: Vec<Label>,
    pub(super) availability: Availability,
}

/// Computes the state changes with which the joining node `new` replaces the node `old`.
pub(super) fn plan(state: &State, old: &Node, new: NodeId, now_ms: i64) -> Option<NodeReplacement> {
    let mut removal = AtomicChangeSet {
        changes: removal::remove_node(state, NodeId::try_from(old.id.as_slice()).ok()?, now_ms),
        ..AtomicChangeSet::default()
    };
    removal.unless_changed(old);
    let mut transfer = AtomicChangeSet::default();
    for volume in state.users_of::<Volume>(old) {
        transfer.append(AtomicChangeSet::editing(volume, |volume| {
            replicated::rename_node(volume, &old.id, new.as_bytes())
        }));
    }
    for grant in state.users_of::<Grant>(old) {
        transfer.unless_changed(grant);
        transfer.replace(Grant {
            node_id: new.to_wire(),
            ..grant.clone()
        });
    }
    Some(NodeReplacement {
        removal,
        transfer,
        // On a machine with both roles, the worker's node object has the current labels.
        labels: state.named::<Node>(&old.name)?.labels.clone(),
        // For a manager, `drain` means that it is leaving the quorum. A quarantine drains a worker too.
        availability: if old.role().runs_tasks() && old.quarantined_at == 0 {
            old.availability()
        } else {
            Availability::Active
        },
    })
}
