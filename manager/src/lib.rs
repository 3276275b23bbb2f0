//! The manager: it makes the decisions about nodes, services and secrets, based on the replicated state.

// The layout of the future that creates a cluster is nested deeper than the default limit of 128.
#![recursion_limit = "256"]

pub mod api;
pub mod auth;
mod backups;
pub mod ca;
pub mod context;
pub mod controllers;
mod cpu_budget;
pub mod daemon;
pub mod dispatcher;
mod enrollment;
mod health;
pub mod images;
mod ingress;
pub mod keys;
mod metrics;
pub mod ownership;
pub mod plan;
pub mod queries;
mod recovery;
pub mod replication;
mod sites;
#[cfg(test)]
mod stack_isolation_tests;
mod stack_limits;
pub mod status_error;
#[cfg(test)]
mod testing;
mod ticker;
mod trust;
pub mod versions;
mod volumes;
mod wall_clock;
mod webhook;
pub mod workers;

pub use context::ManagerContext;
pub use replication::freshness::{FreshnessMonitor, ReplicaFreshnessTracker};
pub use replication::proposer::RaftProposer;
