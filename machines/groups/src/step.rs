//! The planner's output.

use bulkhead_proto::wire::{Availability, Group, Instance};

/// The result of one planning pass.
#[derive(Debug, Default, PartialEq)]
pub struct PlannerOutput {
    /// A step for each group that has work to do. Each step assumes that no other step is committed, so the caller
    /// commits one of them and plans again.
    pub steps: Vec<GroupStep>,
    /// When to plan again even if the snapshot does not change, in Unix milliseconds.
    pub wake_at_ms: Option<i64>,
    /// Whether a move waits for disk space. If the snapshot has no recent numbers, the caller gets them and plans again.
    pub lacks_disk_space: bool,
}

/// The changes for one group. The caller commits them atomically, and only if no group and no object that they
/// change has changed since the snapshot.
#[derive(Debug, Clone, PartialEq)]
pub struct GroupStep {
    /// The group's new record. The caller writes it even if it is unchanged, so that a delayed commit of an earlier
    /// step is rejected.
    pub group: Group,
    /// The other changes.
    pub actions: Vec<GroupAction>,
}

/// One change of a [`GroupStep`].
#[derive(Debug, Clone, PartialEq)]
pub enum GroupAction {
    /// Store a new instance.
    CreateInstance(Box<Instance>),
    /// Replace an instance's record.
    UpdateInstance(Box<Instance>),
    /// Delete the record of an instance that has no machine.
    DeleteInstance { instance_id: Vec<u8> },
    /// Delete the group, which has no instances.
    DeleteGroup,
    /// Drain a worker, or end its drain.
    SetAvailability {
        node_id: Vec<u8>,
        availability: Availability,
    },
    /// Remove a worker from the cluster, and mark its remaining tasks as lost.
    RemoveWorker { node_id: Vec<u8> },
    /// Remove a manager from the Raft voters, and then from the cluster.
    RemoveManager { node_id: Vec<u8> },
    /// Make another manager the leader.
    TransferLeadership { node_id: Vec<u8> },
    /// Move a volume to the node `destination`, or cancel its move.
    MoveVolume {
        volume_id: Vec<u8>,
        destination: Option<Vec<u8>>,
    },
}
