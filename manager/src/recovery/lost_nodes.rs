//! Disaster recovery: a restore after which no node of the backup returns.
//!
//! The lost nodes are removed, so their names are free. They are not distrusted, which would revoke the certificates of
//! sites. The cluster remembers each lost worker, so that a new machine with its name satisfies the same constraints.

use bulkhead_proto::NodeId;
use bulkhead_proto::wire::{Change, DisasterRecovery, Grant, Label, LostNode, Node, Volume, VolumeRestore};
use bulkhead_raft::state::{State, replace};
use prost::Message as _;

use crate::controllers::orchestrator::removal;
use crate::plan::AtomicChangeSet;

/// Maximum size of the lost workers in the cluster object, which must fit in a transaction.
const MAX_REMEMBERED_BYTES: usize = 128 << 10;

/// The worker that takes the place of a lost one.
#[derive(Debug, PartialEq)]
pub(crate) enum Successor<'a> {
    Node(&'a Node),
    /// More machines are expected to join.
    Awaited,
    None,
}

/// What a joining worker gets from the lost worker with its name.
#[derive(Debug, Default)]
pub(crate) struct Inheritance {
    pub(crate) labels: Vec<Label>,
    /// The changes that follow the creation of the new node.
    pub(crate) step: AtomicChangeSet,
}

/// Returns the cluster's latest disaster recovery.
pub(crate) fn latest_recovery(state: &State) -> Option<&DisasterRecovery> {
    state.unrestricted().cluster()?.disaster_recovery.as_ref()
}

/// Returns whether this cluster is a copy of one that still runs. It must change nothing that the two share.
pub(crate) fn is_drill(state: &State) -> bool {
    latest_recovery(state).is_some_and(|recovery| recovery.is_drill)
}

/// Returns the workers of a backup's `state` to remember, those with volumes first.
pub(crate) fn lost_workers(state: &State) -> Vec<LostNode> {
    let mut workers = Vec::from_iter(state.nodes().filter(|node| node.role().runs_tasks()));
    workers.sort_by_key(|node| state.users_of::<Volume>(*node).next().is_none());
    let workers = workers.into_iter().map(|node| LostNode {
        id: node.id.clone(),
        name: node.name.clone(),
        labels: node.labels.clone(),
        successor_id: Vec::new(),
    });
    // The backup may have been created during an earlier recovery.
    let is_still_awaited = |lost: &&LostNode| {
        state.named::<Node>(&lost.name).is_none()
            && state
                .volumes()
                .any(|volume| volume.node_id == lost.id && volume.restore.is_some())
    };
    let earlier = latest_recovery(state)
        .into_iter()
        .flat_map(|recovery| &recovery.lost_nodes);
    let mut bytes = 0;
    let fits = |lost: &LostNode| {
        bytes += lost.encoded_len();
        bytes <= MAX_REMEMBERED_BYTES
    };
    earlier
        .filter(is_still_awaited)
        .cloned()
        .chain(workers)
        .take_while(fits)
        .collect()
}

/// Returns the changes that remove the remaining nodes, and make the leader restore each volume that has a backup job.
///
/// Every volume keeps the ID of its lost node, so no task starts on an empty one.
pub(crate) fn remove_all(state: &State, now_ms: i64) -> Vec<Change> {
    let nodes = state
        .nodes()
        .filter_map(|node| NodeId::try_from(node.id.as_slice()).ok());
    let mut changes = Vec::from_iter(nodes.flat_map(|id| removal::remove_node(state, id, now_ms)));
    changes.extend(removal::abandon_backup_tasks(state, now_ms));
    for volume in state
        .volumes()
        .filter(|volume| !volume.removing && volume.replaces.is_empty())
    {
        // A volume that was unused at the time of the cluster's backup may have snapshots by now.
        let restore = crate::backups::job_of(state, volume).map(|_| VolumeRestore {
            keeps_trying: true,
            ..VolumeRestore::default()
        });
        changes.push(replace(Volume {
            restore,
            r#move: None,
            replication: None,
            replication_error: String::new(),
            former_copies: Vec::new(),
            replacement: Vec::new(),
            ..volume.clone()
        }));
    }
    changes
}

/// Returns what the new worker `node` inherits. An administrator must have chosen its `name`, because a label can guard a secret.
pub(crate) fn inherit(state: &State, name: &str, node: NodeId) -> Option<Inheritance> {
    let old = state.cluster()?;
    let mut recovery = old.disaster_recovery.clone()?;
    let lost = recovery
        .lost_nodes
        .iter_mut()
        .find(|lost| lost.name == name && lost.successor_id.is_empty())?;
    lost.successor_id = node.to_wire();
    let labels = std::mem::take(&mut lost.labels);
    let mut step = AtomicChangeSet::default();
    for grant in state.all::<Grant>().filter(|grant| grant.node_id == lost.id) {
        step.append(AtomicChangeSet::editing(grant, |grant| {
            grant.node_id = node.to_wire()
        }));
    }
    step.append(AtomicChangeSet::editing(old, |cluster| {
        cluster.disaster_recovery = Some(recovery)
    }));
    Some(Inheritance { labels, step })
}

/// Returns the worker that should get the volumes of the removed node `lost_id`.
pub(crate) fn successor<'a>(state: &'a State, lost_id: &[u8], now_ms: i64) -> Successor<'a> {
    let Some(recovery) = latest_recovery(state) else {
        return Successor::None;
    };
    let Some(lost) = recovery.lost_nodes.iter().find(|lost| lost.id == lost_id) else {
        return Successor::None;
    };
    if let Some(node) = state.by_id::<Node>(&lost.successor_id) {
        return Successor::Node(node);
    }
    let workers = state.nodes().filter(|node| node.role().runs_tasks()).count();
    if recovery.awaits_workers(workers, now_ms) {
        Successor::Awaited
    } else {
        Successor::None
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::{Cluster, Role};
    use bulkhead_raft::state::create;

    use super::*;
    use crate::recovery::new_epoch::{ClusterRecoveryOptions, start_new_epoch};
    use crate::testing::{InitialCluster, commit};

    const NOW: i64 = 1_700_000_000_000;

    fn disk_label() -> Vec<Label> {
        vec![Label {
            key: "disk".into(),
            value: "ssd".into(),
        }]
    }

    fn worker(n: u8, name: &str) -> Change {
        create(Node {
            id: vec![n; 16],
            name: name.into(),
            role: Role::Worker.into(),
            labels: disk_label(),
            ..Node::default()
        })
    }

    /// Returns a cluster that has lost the workers 5 and 6. The first had a volume and a grant.
    fn recovered() -> State {
        let mut initial = InitialCluster::new(NOW);
        let volume = Volume {
            id: vec![7; 16],
            name: "data".into(),
            node_id: vec![5; 16],
            ..Volume::default()
        };
        let grant = Grant {
            id: vec![8; 16],
            node_id: vec![5; 16],
            ..Grant::default()
        };
        commit(
            &mut initial.state,
            vec![worker(5, "db"), worker(6, "web"), create(volume), create(grant)],
        );
        let cluster = Cluster {
            disaster_recovery: Some(DisasterRecovery {
                epoch: 2,
                at: NOW,
                lost_nodes: lost_workers(&initial.state),
                ..DisasterRecovery::default()
            }),
            ..initial.state.cluster().expect("a cluster").clone()
        };
        let options = ClusterRecoveryOptions {
            keep: None,
            forget: &[],
            cluster: &cluster,
            now_ms: NOW,
            actor: "local/0",
        };
        let manager = initial.state.node(initial.node).expect("listed").clone();
        let outcome = start_new_epoch(&initial.state, options, |_| Ok(vec![manager])).expect("restored");
        assert!(outcome.report.workers.is_empty());
        outcome.state
    }

    #[test]
    fn volume_without_a_backup_stays_bound_to_its_removed_node() {
        let state = recovered();
        assert_eq!(state.nodes().count(), 1);
        let volume = state.named::<Volume>("data").expect("kept");
        assert!(volume.node_id == [5; 16] && volume.restore.is_none());
    }

    #[test]
    fn first_worker_with_a_lost_name_gets_its_labels_grants_and_volumes() {
        let mut state = recovered();
        let node = NodeId::from_bytes([9; 16]);
        assert!(inherit(&state, "other", node).is_none());
        let inheritance = inherit(&state, "db", node).expect("a lost name");
        assert_eq!(inheritance.labels, disk_label());
        commit(
            &mut state,
            [vec![worker(9, "db")], inheritance.step.changes].concat(),
        );
        assert_eq!(state.all::<Grant>().next().expect("kept").node_id, [9; 16]);
        assert_eq!(
            successor(&state, &[5; 16], NOW),
            Successor::Node(state.node(node).expect("listed"))
        );
        assert!(inherit(&state, "db", NodeId::from_bytes([10; 16])).is_none());
    }

    #[test]
    fn volume_waits_until_enough_workers_have_joined_or_the_grace_has_ended() {
        let mut state = recovered();
        commit(&mut state, vec![worker(9, "one")]);
        assert_eq!(successor(&state, &[5; 16], NOW), Successor::Awaited);
        assert_eq!(
            successor(&state, &[5; 16], NOW + DisasterRecovery::JOIN_GRACE_MS),
            Successor::None
        );
        commit(&mut state, vec![worker(10, "two")]);
        assert_eq!(successor(&state, &[5; 16], NOW), Successor::None);
    }
}
