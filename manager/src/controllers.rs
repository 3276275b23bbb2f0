//! The control loops of the leader, and the pure planners that they run.

pub mod leader;
pub mod orchestrator;
pub(crate) mod scheduler;
