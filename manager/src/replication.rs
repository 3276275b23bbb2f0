//! Proposes transactions, manages Raft membership, and decides whether this manager's Raft replica is up to date.

pub(crate) mod address_book;
pub mod freshness;
pub(crate) mod membership;
pub(crate) mod peers;
pub mod proposer;
pub(crate) mod quorum;
mod resubmission;
