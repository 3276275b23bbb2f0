//! The last step of the wait for a service with routes.

use std::time::Duration;

use bulkhead_proto::object::{StateObject as _, current_spec};
use bulkhead_proto::text::printable;
use bulkhead_proto::wire::{Service, ServiceProgress, Task};
use bulkhead_proto::{Code, limits};

use crate::error::ClientError;

/// How long a port may stay closed. Without a health check, a task counts as running while its application is still starting.
const PORT_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns whether the workers have had time to serve the routes of a service whose replicas converged `waited` ago.
/// Calls `show` with the problem that prolongs the wait.
///
/// # Errors
/// Fails if the node of every replica keeps reporting a problem. A running task has a status message only for a closed port of
/// the node or the task, a denied route or a failing health check.
pub(super) fn are_served(
    summary: &ServiceProgress,
    waited: Duration,
    show: impl FnOnce(String),
) -> Result<bool, ClientError> {
    let spec = summary
        .service
        .as_ref()
        .and_then(Service::of)
        .and_then(current_spec);
    let Some(spec) = spec.filter(|spec| !spec.ingress.is_empty()) else {
        return Ok(true);
    };
    let replicas = summary.replicas.iter().chain(&summary.last_started);
    let tasks = replicas.filter_map(|replica| replica.task.as_ref()?.of::<Task>());
    let statuses = tasks
        .filter(|task| task.is_serving())
        .flat_map(|task| &task.status);
    match statuses.map(|status| status.message.as_str()).min() {
        None | Some("") => Ok(waited >= limits::ROUTE_DRAIN_DELAY),
        Some(problem) if waited < PORT_TIMEOUT => {
            if waited >= limits::ROUTE_DRAIN_DELAY {
                show(format!("waiting for its routes: {}", printable(problem)));
            }
            Ok(false)
        }
        Some(problem) => Err(ClientError::new(
            Code::NotConverged,
            format!("service {}", spec.name),
            format!(
                "its tasks run, but none of their nodes can serve it: {}",
                printable(problem)
            ),
            "the change stays in effect; see 'bulkhead status', and give an application that starts slowly a health check",
        )),
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::object::IntoObject as _;
    use bulkhead_proto::wire::{
        DesiredState, IngressRoute, ListItem, ReplicaProgress, ServiceSpec, ServiceVersion, TaskState,
        TaskStatus,
    };

    use super::*;

    #[test]
    fn wait_fails_only_if_the_nodes_of_all_replicas_keep_reporting_a_closed_port() {
        let replica = |message: &str| {
            let status = TaskStatus {
                state: TaskState::Running.into(),
                message: message.into(),
                ..Default::default()
            };
            let task = Task {
                desired: DesiredState::Running.into(),
                status: Some(status),
                ..Default::default()
            };
            let item = ListItem {
                object: Some(task.into_object()),
                ..Default::default()
            };
            ReplicaProgress {
                task: Some(item),
                ..Default::default()
            }
        };
        let spec = Some(ServiceSpec {
            ingress: vec![IngressRoute::default()],
            ..Default::default()
        });
        let service = Service {
            versions: vec![ServiceVersion {
                spec,
                ..Default::default()
            }],
            ..Default::default()
        };
        for (messages, waited, expected) in [
            (["", ""], Duration::ZERO, Some(false)),
            (["closed", ""], limits::ROUTE_DRAIN_DELAY, Some(true)),
            (["closed", "closed"], limits::ROUTE_DRAIN_DELAY, Some(false)),
            (["closed", "closed"], PORT_TIMEOUT, None),
        ] {
            let summary = ServiceProgress {
                service: Some(service.clone().into_object()),
                replicas: messages.map(replica).into(),
                ..Default::default()
            };
            assert_eq!(are_served(&summary, waited, drop).ok(), expected, "{messages:?}");
        }
    }
}
