//! The planner of node groups: it decides which machines are created, replaced and destroyed.
//!
//! [`plan`] is a pure function of a [`ClusterSnapshot`], the time and a random seed. All progress is stored in the
//! groups and their instances, so any leader can continue the work of another. The caller commits the result, and
//! providers act on the instances.

mod bugs;
mod change;
mod failed_move;
mod goal;
mod planner;
mod preview;
mod snapshot;
mod spec;
mod step;

pub use change::{commit, new_group, rollback, scale};
pub use failed_move::{is_move_abandoned, without_failed_moves};
pub use goal::{due_at, has_given_up, is_outdated, may_receive_volumes, may_start};
pub use planner::{first_instance, plan};
pub use preview::preview;
pub use snapshot::{ClusterSnapshot, ManagerSnapshot, NodeSnapshot, VolumeSnapshot};
pub use spec::{GroupFieldError, validate, with_defaults};
pub use step::{GroupAction, GroupStep, PlannerOutput};

#[cfg(test)]
mod tests;
