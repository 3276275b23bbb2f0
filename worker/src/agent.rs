//! The agent receives assignments, reconciles the node's tasks with them, and reports task status.

mod admission;
pub mod assignment;
pub mod assignments;
mod backup;
pub(crate) mod exec;
pub mod health;
mod inventory;
mod names;
pub mod plan;
pub mod records;
pub mod reporter;
mod restart;
pub mod run;
pub(crate) mod secrets;
mod sites;
mod start;
pub(crate) mod task_state;
pub mod trust;
mod used_volumes;

pub use assignment::{AssignedImage, AssignedImageLayer, TaskAssignment};
pub use assignments::{AssignmentError, EpochAndCommitIndex, NodeAssignments};
pub(crate) use health::probe::connect_to_task;
pub(crate) use inventory::{InventoryTask, TaskInventory};
pub use plan::{AgentAction, AgentActionPlan, AgentState, plan};
pub use reporter::TaskStatusReporter;
pub use run::{AgentError, AgentMessage, AgentOutput, AgentStateSummary, BlobFetcher, WorkerAgent};
pub(crate) use start::MeshSupport;
pub use used_volumes::UsedVolumes;
