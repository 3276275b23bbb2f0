//! Proposing transactions, managing Raft membership, and deciding whether this replica is fresh.

pub mod freshness;
pub(crate) mod membership;
pub(crate) mod peers;
pub mod proposer;
