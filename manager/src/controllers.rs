//! The control loops of a manager, and the pure planners that they run.

pub(crate) mod clock_offsets;
pub(crate) mod clone_alarms;
pub(crate) mod future_times;
pub(crate) mod groups;
pub(crate) mod key_ring_renewal;
pub mod leader;
pub mod orchestrator;
pub(crate) mod raft_membership;
pub(crate) mod response_monitor;
pub(crate) mod root_validity;
pub(crate) mod scheduler;
pub(crate) mod volume_mover;
pub(crate) mod volume_replication;
