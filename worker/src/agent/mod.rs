//! The agent receives assignments, reconciles the node's tasks with them, and reports task status.

pub mod assignment;
pub mod assignments;
pub mod health;
pub mod plan;
pub mod reporter;
pub mod shell;
pub mod start;

pub use assignment::{Assignment, Image, Layer};
pub use assignments::{AssignmentError, Assignments, ClusterPosition};
pub use plan::{Action, AgentState, Plan, plan};
pub use reporter::Reporter;
pub use shell::{Agent, AgentInput, AgentOutput, AgentSummary, BlobFetcher};
