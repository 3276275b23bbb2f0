//! The replicated store.
//!
//! The upper layers are [`RaftReplica`], the handle through which a manager reads the state and proposes changes;
//! [`transport`], which carries Raft messages between managers; and [`state`], the pure state machine. Below
//! them are the log, the snapshot file, frame encryption, and the file system interface, which has a
//! simulated disk that can lose power.

mod encoding;
pub mod encryption;
pub mod file_system;
pub mod log_store;
mod membership;
mod metrics;
mod replica;
pub mod runtime;
mod snapshot;
pub mod state;
mod state_machine;
pub mod store;
mod store_config;
mod timing;
pub mod transport;
mod type_config;

pub use membership::RaftMembership;
pub use replica::{
    FatalReplicaError, LeadershipStatus, MembershipError, ProposeError, RaftReadError, RaftReplica,
    ReplicaConfig, SoleMemberLog, StartError, VoterReconcileProgress,
};
pub use state_machine::{Raft, Snapshot, StateMachine, StateSnapshotBuilder};
pub use timing::RaftTiming;
pub use type_config::{
    ApplyResponse, Entry, LogId, Membership, RaftCommand, RaftMemberInfo, SnapshotMeta, StoredMembership,
    TypeConfig, Vote, log_id,
};
