//! Decides whether a task that exited on its own is restarted. Managers act on this, and the CLI needs it to
//! wait for a service.

use crate::wire::{RestartCondition, RestartPolicy, TaskState};

/// Returns the restart condition, with the default applied.
pub fn condition(policy: &RestartPolicy) -> RestartCondition {
    match policy.condition() {
        RestartCondition::Unspecified => RestartCondition::Any,
        condition => condition,
    }
}

/// Returns whether `policy` restarts a task that terminated in the state `ended` after `restarts` restarts.
pub fn should_restart(ended: TaskState, restarts: u32, policy: &RestartPolicy) -> bool {
    let wanted = match condition(policy) {
        RestartCondition::None => false,
        RestartCondition::OnFailure => ended != TaskState::Complete,
        RestartCondition::Any | RestartCondition::Unspecified => true,
    };
    wanted && (policy.max_attempts == 0 || restarts < policy.max_attempts)
}
