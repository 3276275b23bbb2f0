//! Decides whether a task that has exited or could not start is restarted. Managers act on this, and the CLI needs it to
//! wait for a service.

use crate::wire::{
    RestartCondition, RestartPolicy, Service, ServiceSpec, TaskState, TaskStatus, UpdateState,
};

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

/// Returns whether a task that moves to another node may briefly run on both nodes. Returns `false` for jobs,
/// whose work would be done twice. A service that is not always restarted may be a job, unless it publishes a
/// port, or has a route or a health check.
pub fn can_overlap_when_moved(spec: &ServiceSpec) -> bool {
    let restart = spec.restart.unwrap_or_default();
    let is_server = condition(&restart) == RestartCondition::Any
        || !spec.ports.is_empty()
        || !spec.ingress.is_empty()
        || spec.health.as_ref().is_some_and(|check| !check.none);
    is_server && !restart.once && !has_job_mode(spec) && spec.schedule.is_none()
}

/// Returns whether `spec` is that of a server even if its job mode is unknown. The check of its image does not show that, because a job
/// often shares the image of a server.
pub fn is_evident_server(spec: &ServiceSpec) -> bool {
    condition(&spec.restart.unwrap_or_default()) == RestartCondition::Any || can_overlap_when_moved(spec)
}

/// Returns whether a task with this spec version is not retried if its node rejects it now, even if it resumes its service.
///
/// That applies to a possible migration, if the rejection fails its update, or a deployment that would not roll it back. Someone
/// waits for that result, and a retry could run the migration after the other services have been rolled back.
pub fn is_rejection_final(service: &Service, spec_version: u64) -> bool {
    let latest = service
        .versions
        .last()
        .filter(|latest| latest.number == spec_version);
    let may_be_job = latest
        .and_then(|latest| latest.spec.as_ref())
        .is_some_and(|spec| !is_evident_server(spec));
    let fails_update = service
        .update
        .as_ref()
        .is_some_and(|update| update.state() == UpdateState::Updating && !update.is_rollback);
    let fails_deployment = service
        .open_revision()
        .is_some_and(|part| part.is_job || part.previous.is_none());
    may_be_job && (fails_update || fails_deployment)
}

/// Returns whether a task of `spec` is restarted, if it terminated with `status` after `restarts` restarts. `resumes` is the
/// task's field of that name.
///
/// The restart condition `none` applies only if the application exits on its own. An interrupted task is
/// restarted, because under Docker it would still be running. So is its replacement if a node rejects it: an error
/// does not show whether the node will recover. A [declared job](is_declared_job) fails instead, because someone waits for its result.
pub fn should_restart(status: &TaskStatus, restarts: u32, resumes: bool, spec: &ServiceSpec) -> bool {
    let policy = spec.restart.unwrap_or_default();
    let is_start_retried = status.state() == TaskState::Rejected && resumes && !is_declared_job(spec);
    let wanted = match condition(&policy) {
        RestartCondition::None => (status.interrupted || is_start_retried) && !policy.once,
        RestartCondition::OnFailure => status.state() != TaskState::Complete,
        RestartCondition::Any | RestartCondition::Unspecified => true,
    };
    wanted && (policy.max_attempts == 0 || restarts < policy.max_attempts)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn without_restarts(once: bool, is_job: Option<bool>) -> ServiceSpec {
        ServiceSpec {
            restart: Some(RestartPolicy {
                condition: RestartCondition::None.into(),
                once,
                is_job,
                ..RestartPolicy::default()
            }),
            ..ServiceSpec::default()
        }
    }

    #[test]
    fn restart_condition_none_still_replaces_a_task_that_the_system_interrupted() {
        for (interrupted, once, expected) in [(false, false, false), (true, false, true), (true, true, false)]
        {
            let status = TaskStatus {
                state: TaskState::Failed.into(),
                interrupted,
                ..TaskStatus::default()
            };
            assert_eq!(
                should_restart(&status, 0, false, &without_restarts(once, None)),
                expected,
                "{interrupted} {once}"
            );
        }
    }

    #[test]
    fn restart_condition_none_replaces_a_rejected_task_only_if_it_resumes_a_service() {
        let rejected = TaskStatus {
            state: TaskState::Rejected.into(),
            ..TaskStatus::default()
        };
        let scheduled = ServiceSpec {
            schedule: Some(Default::default()),
            ..without_restarts(false, None)
        };
        for (spec, expected) in [
            (without_restarts(false, None), true),
            (without_restarts(false, Some(false)), true),
            (without_restarts(false, Some(true)), false),
            (without_restarts(true, None), false),
            (scheduled, false),
        ] {
            assert_eq!(should_restart(&rejected, 0, true, &spec), expected, "{spec:?}");
            assert!(!should_restart(&rejected, 0, false, &spec), "{spec:?}");
        }
    }
}
