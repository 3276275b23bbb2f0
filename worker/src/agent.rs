//! The agent receives assignments, reconciles the node's tasks with them, and reports task status.

pub mod assignment;
pub mod assignments;
pub(crate) mod exec;
pub mod health;
mod names;
pub mod plan;
pub mod records;
pub mod reporter;
mod restart;
pub mod run;
pub(crate) mod secrets;
pub mod start;
pub(crate) mod task_state;

pub use assignment::{Assignment, Image, Layer};
pub use assignments::{AssignmentError, Assignments, ClusterPosition};
pub use plan::{AgentAction, AgentPlan, AgentState, plan};
pub use reporter::TaskStatusReporter;
pub use run::{Agent, AgentError, AgentInput, AgentOutput, AgentSummary, BlobFetcher};
