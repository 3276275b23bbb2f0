//! Decides whether a task that ended by itself is started again. Managers act on it, and the command line needs it when it waits for a service.

use crate::wire::{RestartCondition, RestartPolicy, TaskState};

/// The condition, the default filled in.
pub fn condition(policy: &RestartPolicy) -> RestartCondition {
    match policy.condition() {
        RestartCondition::Unspecified => RestartCondition::Any,
        said => said,
    }
}

/// Whether a task that ended so, after so many restarts, gets a successor by this policy.
pub fn follows(ended: TaskState, restarts: u32, policy: &RestartPolicy) -> bool {
    let wanted = match condition(policy) {
        RestartCondition::None => false,
        RestartCondition::OnFailure => ended != TaskState::Complete,
        RestartCondition::Any | RestartCondition::Unspecified => true,
    };
    wanted && (policy.max_attempts == 0 || restarts < policy.max_attempts)
}
