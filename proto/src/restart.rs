//! Decides whether a task that exited on its own is restarted. Managers act on this, and the CLI needs it to
//! wait for a service.

use crate::wire::{RestartCondition, RestartPolicy, ServiceSpec, TaskState, TaskStatus};

/// Returns the restart condition, with the default applied.
pub fn condition(policy: &RestartPolicy) -> RestartCondition {
    match policy.condition() {
        RestartCondition::Unspecified => RestartCondition::Any,
        condition => condition,
    }
}

/// Changes the restart condition. A service that is always restarted has no job mode, and does not get one by that.
pub fn change_condition(policy: &mut RestartPolicy, new: RestartCondition) {
    if new == RestartCondition::Any {
        policy.is_job = None;
    } else if condition(policy) == RestartCondition::Any {
        policy.is_job = Some(false);
    }
    policy.set_condition(new);
}

/// Returns whether the service has a job mode, from a stack file, the CLI or Docker's API. In a stack file, it also has one if
/// another service waits for its completion.
pub fn has_job_mode(spec: &ServiceSpec) -> bool {
    spec.job.is_some() || spec.restart.is_some_and(|policy| policy.is_job())
}

/// Returns whether the service has a job mode or a schedule.
pub fn is_declared_job(spec: &ServiceSpec) -> bool {
    has_job_mode(spec) || spec.schedule.is_some()
}

/// Returns whether the health check of the service's image is ignored. That check is for a server, and would interrupt a job
/// that shares its image.
pub fn ignores_image_check(spec: &ServiceSpec) -> bool {
    spec.health
        .as_ref()
        .map_or_else(|| is_declared_job(spec), |check| check.none)
}

/// Returns whether `policy` restarts a task that terminated with `status` after `restarts` restarts.
///
/// The restart condition `none` applies only if the application exits on its own. An interrupted task is
/// restarted, because under Docker it would still be running.
pub fn should_restart(status: &TaskStatus, restarts: u32, policy: &RestartPolicy) -> bool {
    let wanted = match condition(policy) {
        RestartCondition::None => status.interrupted && !policy.once,
        RestartCondition::OnFailure => status.state() != TaskState::Complete,
        RestartCondition::Any | RestartCondition::Unspecified => true,
    };
    wanted && (policy.max_attempts == 0 || restarts < policy.max_attempts)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restart_condition_none_still_replaces_a_task_that_the_system_interrupted() {
        for (interrupted, once, expected) in [(false, false, false), (true, false, true), (true, true, false)]
        {
            let status = TaskStatus {
                state: TaskState::Failed.into(),
                interrupted,
                ..TaskStatus::default()
            };
            let policy = RestartPolicy {
                condition: RestartCondition::None.into(),
                once,
                ..RestartPolicy::default()
            };
            assert_eq!(
                should_restart(&status, 0, &policy),
                expected,
                "{interrupted} {once}"
            );
        }
    }
}
