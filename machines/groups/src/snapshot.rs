//! The planner's input.

use std::collections::{BTreeMap, BTreeSet};

use bulkhead_proto::wire::{Availability, Group, Instance, NodeStatus, OsReport, VolumeMove};

/// Everything that the planner knows about a cluster.
#[derive(Debug, Clone, Default)]
pub struct ClusterSnapshot {
    /// All groups.
    pub groups: Vec<Group>,
    /// The instances of all groups.
    pub instances: Vec<Instance>,
    /// All workers and managers by node id, including those outside any group.
    pub nodes: BTreeMap<Vec<u8>, NodeSnapshot>,
    /// The volumes on the instances' nodes, including nodes that have been removed.
    pub volumes: Vec<VolumeSnapshot>,
    /// The disk space that new volumes may take, by node id. A worker without an entry has none.
    pub free_bytes: BTreeMap<Vec<u8>, u64>,
    /// The ids of the worker instances that have not reported their volumes since the cluster state may have gone back in
    /// time. `volumes` may lack some of theirs.
    pub unreported_instances: BTreeSet<Vec<u8>>,
    /// Whether a rotation of the key ring or the root CA is due or in progress.
    pub is_rotating_keys: bool,
    /// Whether the Raft voters differ from the desired voters.
    pub is_changing_voters: bool,
    /// Why the managers that stay may lack some images. `None` if they hold all images.
    pub missing_images: Option<String>,
    /// The time since which the clock is known to have run without a step. No timeout counts from an earlier time.
    pub steady_since_ms: i64,
    /// The times at which instances have really reached their maximum age, by instance id. Without an entry, the clock decides.
    pub max_age_reached_at: BTreeMap<Vec<u8>, i64>,
}

/// A worker or a manager.
#[derive(Debug, Clone, Default)]
pub struct NodeSnapshot {
    /// The node's name.
    pub name: String,
    /// The status that the leader has recorded.
    pub status: NodeStatus,
    /// When the status last changed.
    pub status_since: i64,
    /// Whether a worker accepts tasks.
    pub availability: Availability,
    /// Whether an administrator has quarantined the node.
    pub is_quarantined: bool,
    /// The image that the node has booted, and its boot checks.
    pub os: Option<OsReport>,
    /// Whether a live task is assigned to the node.
    pub has_tasks: bool,
    /// `None` for a worker.
    pub manager: Option<ManagerSnapshot>,
}

/// A manager's place in Raft.
#[derive(Debug, Clone, Copy, Default)]
pub struct ManagerSnapshot {
    /// Whether it is a Raft voter.
    pub is_voter: bool,
    /// Whether it has responded to the leader within the election timeout.
    pub is_reachable: bool,
    /// Whether it is the leader.
    pub is_leader: bool,
    /// Whether it can decrypt the key ring.
    pub can_decrypt: bool,
    /// Whether its removal from Raft has begun.
    pub is_leaving: bool,
}

/// A named volume.
#[derive(Debug, Clone, Default)]
pub struct VolumeSnapshot {
    /// The volume's id.
    pub id: Vec<u8>,
    /// The volume's name.
    pub name: String,
    /// The node that holds it.
    pub node_id: Vec<u8>,
    /// Whether it is being removed, or is the unfinished copy of another volume. Such a volume is never moved.
    pub is_temporary: bool,
    /// Its move, if one is in progress.
    pub pending_move: Option<VolumeMove>,
    /// The disk space that a copy of it needs, or the maximum value until its node has reported.
    pub copy_bytes: u64,
    /// The workers that cannot hold it, cannot run a service that mounts it, or have no room for the tasks that would move.
    pub unsuitable_nodes: BTreeSet<Vec<u8>>,
    /// Whether the trust level forbids every worker to write a copy of it.
    pub is_import_denied: bool,
    /// Whether only its node knows it, after a restore. It cannot be moved until an administrator recovers it.
    pub is_unknown: bool,
    /// Whether a service from release 0.1 uses it without its name. Such a service would not follow a move.
    pub is_anonymous: bool,
    /// Whether this is a needed copy of a replicated volume. It leaves a drained node without a move, and independently of
    /// the other volumes. The node of its peer is unsuitable.
    pub is_replicated: bool,
}

impl ClusterSnapshot {
    pub(crate) fn instances_of<'a>(&'a self, group: &'a Group) -> impl Iterator<Item = &'a Instance> {
        self.instances
            .iter()
            .filter(|instance| instance.group_id == group.id)
    }

    /// Returns the nodes that the instance's machine has now, its manager first.
    pub(crate) fn nodes_of<'a>(
        &'a self,
        instance: &Instance,
    ) -> impl Iterator<Item = &'a NodeSnapshot> + use<'a> {
        [
            self.nodes.get(&instance.node_id),
            self.nodes.get(&instance.worker_node_id),
        ]
        .into_iter()
        .flatten()
    }

    pub(crate) fn worker_of(&self, instance: &Instance) -> Option<&NodeSnapshot> {
        self.nodes.get(instance.worker_id())
    }

    pub(crate) fn manager_of(&self, instance: &Instance) -> Option<ManagerSnapshot> {
        self.nodes.get(&instance.node_id)?.manager
    }

    /// Returns the volumes that need their copy on the instance.
    pub(crate) fn volumes_of(&self, instance: &Instance) -> Vec<&VolumeSnapshot> {
        let volumes = self.volumes.iter();
        volumes
            .filter(|volume| volume.node_id == instance.worker_id() && !volume.is_temporary)
            .collect()
    }

    pub(crate) fn is_leader(&self, instance: &Instance) -> bool {
        self.manager_of(instance).is_some_and(|manager| manager.is_leader)
    }

    /// Returns the Raft voters, except for the instance's node.
    pub(crate) fn other_voters(&self, instance: &Instance) -> Vec<(&[u8], &NodeSnapshot)> {
        let nodes = self.nodes.iter().map(|(id, node)| (id.as_slice(), node));
        nodes
            .filter(|(id, node)| {
                *id != instance.node_id && node.manager.is_some_and(|manager| manager.is_voter)
            })
            .collect()
    }
}

impl NodeSnapshot {
    pub(crate) fn is_ready(&self) -> bool {
        self.status == NodeStatus::Ready && !self.is_quarantined
    }

    pub(crate) fn is_reachable_manager(&self) -> bool {
        self.manager.is_some_and(|manager| manager.is_reachable)
    }

    pub(crate) fn accepts_tasks(&self) -> bool {
        self.manager.is_none() && self.is_ready() && self.availability == Availability::Active
    }
}
