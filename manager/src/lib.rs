//! The manager: it makes the decisions about nodes, services and secrets, based on the replicated state.

pub mod api;
pub mod auth;
pub mod ca;
pub mod context;
pub mod controllers;
pub mod daemon;
pub mod dispatcher;
mod enrollment;
pub mod images;
mod keyed_semaphore;
pub mod keys;
pub mod plan;
pub mod queries;
mod recovery;
pub mod replication;
mod stack_limits;
pub mod status_error;
#[cfg(test)]
mod testing;
mod ticker;
mod trust;
pub mod workers;

pub use context::ManagerContext;
pub use replication::freshness::{FreshnessMonitor, ReplicaFreshnessTracker};
pub use replication::proposer::RaftProposer;
