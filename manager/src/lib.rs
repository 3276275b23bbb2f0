//! The manager: it makes the decisions about nodes, services and secrets, based on the replicated state.

pub mod audit;
pub mod authz;
mod backup;
pub mod ca;
pub mod context;
mod control_api;
pub mod dispatcher;
mod exchange;
pub mod freshness;
pub mod key_ring;
pub mod leader;
mod lock;
mod looks;
mod loss;
mod membership;
pub mod orchestrator;
mod peer;
mod peers;
pub mod program;
pub mod proposer;
pub mod refusal;
pub mod registry;
mod scheduler;
#[cfg(test)]
mod testing;
pub mod validate;
pub mod view;

pub use context::Context;
pub use freshness::{Freshness, FreshnessMonitor};
pub use proposer::Proposer;
