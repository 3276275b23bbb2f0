//! The type parameters for openraft. A log entry is opaque bytes here: relays and the log store never decode
//! it, so every replica stores the proposer's encoding.

use std::fmt;

use bulkhead_proto::wire::Outcome;
use bytes::Bytes;
use openraft::impls::leader_id_std;

use crate::runtime::DeterministicRuntime;

openraft::declare_raft_types!(
    /// openraft's configuration for this cluster: one leader per term, entries as bytes, and a custom
    /// runtime.
    pub TypeConfig:
        D = RaftCommand,
        R = ApplyResponse,
        NodeId = u64,
        Node = RaftMemberInfo,
        Term = u64,
        LeaderId = leader_id_std::LeaderId<u64, u64>,
        AsyncRuntime = DeterministicRuntime,
);

/// A vote: term, member, and whether a quorum granted it.
pub type Vote = openraft::Vote<leader_id_std::LeaderId<u64, u64>>;
/// Term and index of an entry.
pub type LogId = openraft::alias::LogIdOf<TypeConfig>;
/// One entry of the log.
pub type Entry = openraft::alias::EntryOf<TypeConfig>;
/// Voters and learners.
pub type Membership = openraft::Membership<u64, RaftMemberInfo>;
/// A membership and the entry that set it.
pub type StoredMembership = openraft::alias::StoredMembershipOf<TypeConfig>;

/// Returns the log id with this term and index.
pub fn log_id(term: u64, index: u64) -> LogId {
    LogId::new(term.into(), index)
}

/// An encoded `wire::Transaction`. It may contain encrypted secrets, so only its length is printed.
#[derive(Clone, PartialEq, Eq)]
pub struct RaftCommand(pub Bytes);

impl fmt::Debug for RaftCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "RaftCommand({} bytes)", self.0.len())
    }
}

impl fmt::Display for RaftCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// The outcome of applying a Raft log entry. An entry that holds no transaction always succeeds, and its
/// outcome contains only its log index.
#[derive(Clone, Debug, PartialEq)]
pub struct ApplyResponse(pub Outcome);

/// The node id and address of a Raft member. The member must present that node's certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RaftMemberInfo {
    /// The node id of the manager.
    pub node: bulkhead_proto::NodeId,
    /// The `host:port` on which the member listens.
    pub address: String,
}

/// A snapshot's last log id and membership.
pub type SnapshotMeta = openraft::alias::SnapshotMetaOf<TypeConfig>;
