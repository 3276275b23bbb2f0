//! Checks whether a cluster has recovered: its managers are current, one root is left, every node is ready, and all tasks run.

use std::collections::BTreeSet;
use std::time::Duration;

use bulkhead_harness::client::{Control, ManagerClients};
use bulkhead_harness::{nodes, status};
use bulkhead_proto::wire::{Kind, ListItem, ListRequest, Node, NodeStatus, Role, Task, TaskState};
use tokio::time::timeout;

use crate::client::RPC_TIMEOUT;
use crate::rules::InvariantRule;

/// After all faults are reverted, a write must succeed within this time.
pub const WRITE_RECOVERY_TIMEOUT: Duration = Duration::from_secs(10);
/// The time within which the cluster must converge after all faults are reverted. It allows for a worker that
/// was marked down during a long pause to rejoin and get tasks again.
pub const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(90);

/// Checks that all managers are up to date, one root CA is left, every node is ready and `replicas` tasks are running.
/// Returns those tasks.
///
/// # Errors
/// Returns the first violated invariant and its evidence.
pub async fn check_converged(
    managers: &mut ManagerClients,
    services: &[String],
    replicas: usize,
) -> Result<Vec<ListItem>, (InvariantRule, String)> {
    let not_converged = |why: String| (InvariantRule::ReplicasConverge, why);
    let mut issuers = BTreeSet::new();
    for at in 0..managers.count() {
        let control = managers.control(at);
        let mut control = control.map_err(|error| not_converged(format!("{error:#}")))?;
        let name = managers.endpoint(at);
        let status = match timeout(RPC_TIMEOUT, status(&mut control)).await {
            Ok(Ok(status)) => status,
            Ok(Err(error)) => {
                return Err(not_converged(format!(
                    "{name} does not respond: {}",
                    error.message()
                )));
            }
            Err(_) => return Err(not_converged(format!("{name} does not respond"))),
        };
        if status.stale {
            return Err(not_converged(format!(
                "manager {name} reports that its copy of the cluster state is stale"
            )));
        }
        if status.roots.len() != 1 {
            let roots = status.roots.len();
            return Err((
                InvariantRule::RotationCompletes,
                format!("manager {name} trusts {roots} root CAs, but should trust exactly one"),
            ));
        }
        issuers.insert(status.issuer);
    }
    if issuers.len() != 1 {
        let evidence = format!("the managers report {} different issuing roots", issuers.len());
        return Err((InvariantRule::RotationCompletes, evidence));
    }
    let control = managers.control(0);
    let mut control = control.map_err(|error| not_converged(format!("{error:#}")))?;
    let Ok(Ok(listed)) = timeout(RPC_TIMEOUT, nodes(&mut control)).await else {
        return Err(not_converged("could not list the nodes".into()));
    };
    for node in listed.iter().filter(|node| is_machine(node)) {
        let name = &node.name;
        if node.status() != NodeStatus::Ready {
            let evidence = format!("{name} is not ready: {}", node.status_reason);
            return Err((InvariantRule::NodesRejoin, evidence));
        }
        if !node.issuer.is_empty() && !issuers.contains(&node.issuer) {
            let evidence = format!("{name} has a certificate from a retired root");
            return Err((InvariantRule::NodesRejoin, evidence));
        }
    }
    let mut tasks = tasks_of(&mut control, services).await.unwrap_or_default();
    tasks.retain(is_running);
    if tasks.len() != replicas {
        let evidence = format!("{} of {replicas} tasks are running", tasks.len());
        return Err((InvariantRule::DesiredTasksRunning, evidence));
    }
    let all = tasks.iter().filter_map(ListItem::of::<Task>);
    let slots: BTreeSet<_> = all.map(|task| (&task.service_id, task.slot)).collect();
    if slots.len() != tasks.len() {
        return Err((
            InvariantRule::DesiredTasksRunning,
            "two tasks are running for the same replica slot of a service".into(),
        ));
    }
    Ok(tasks)
}

/// Returns whether a node is a manager or a worker, and not a standby.
pub fn is_machine(node: &Node) -> bool {
    matches!(node.role(), Role::Manager | Role::Worker)
}

/// Lists all tasks of the services, including terminated ones. Returns `None` if a request fails.
pub async fn tasks_of(control: &mut Control, services: &[String]) -> Option<Vec<ListItem>> {
    let mut all = Vec::new();
    for service in services {
        let request = ListRequest {
            service: service.clone(),
            all: true,
            ..ListRequest::of(Kind::Task)
        };
        let response = timeout(RPC_TIMEOUT, control.list_objects(request))
            .await
            .ok()?
            .ok()?;
        all.extend(response.into_inner().objects);
    }
    Some(all)
}

/// Returns whether a task is running.
pub fn is_running(task: &ListItem) -> bool {
    let status = task.of::<Task>().and_then(|task| task.status.as_ref());
    status.is_some_and(|status| status.state() == TaskState::Running)
}
