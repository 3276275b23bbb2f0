//! Checks whether a cluster has recovered: its managers are current, one root is left, every node is ready, and all tasks run.

use std::collections::BTreeSet;
use std::time::Duration;

use bulkhead_lab::client::{Control, Managers};
use bulkhead_lab::{nodes, status};
use bulkhead_proto::wire::{Kind, ListRequest, Listed, Node, NodeStatus, Role, Task, TaskState};
use tokio::time::timeout;

use crate::client::CALL;
use crate::rules::Rule;

/// Once all is well a write is served within this.
pub(crate) const SERVES: Duration = Duration::from_secs(10);
/// And everything is as it should be within this: a worker that stood still for long is called down, comes back, and gets
/// tasks again.
pub(crate) const SETTLES: Duration = Duration::from_secs(90);

/// The tasks of these services, where so many run, every node is there, and one root is left.
///
/// # Errors
/// What is not as it should be.
pub(crate) async fn look(
    managers: &mut Managers,
    services: &[String],
    replicas: usize,
) -> Result<Vec<Listed>, (Rule, String)> {
    let silent = |why: String| (Rule::Converges, why);
    let mut issuers = BTreeSet::new();
    for at in 0..managers.count() {
        let control = managers.control(at);
        let mut control = control.map_err(|error| silent(format!("{error:#}")))?;
        let name = managers.endpoint(at);
        let status = match timeout(CALL, status(&mut control)).await {
            Ok(Ok(status)) => status,
            Ok(Err(error)) => return Err(silent(format!("{name} does not answer: {}", error.message()))),
            Err(_) => return Err(silent(format!("{name} does not answer"))),
        };
        if status.stale {
            return Err(silent(format!("{name} is not current")));
        }
        if status.roots.len() != 1 {
            let roots = status.roots.len();
            return Err((Rule::RotationEnds, format!("{name} trusts {roots} roots")));
        }
        issuers.insert(status.issuer);
    }
    if issuers.len() != 1 {
        let evidence = format!("managers name {} roots that sign", issuers.len());
        return Err((Rule::RotationEnds, evidence));
    }
    let control = managers.control(0);
    let mut control = control.map_err(|error| silent(format!("{error:#}")))?;
    let Ok(Ok(listed)) = timeout(CALL, nodes(&mut control)).await else {
        return Err(silent("the nodes cannot be listed".into()));
    };
    for node in listed.iter().filter(|it| is_machine(it)) {
        let name = &node.name;
        if node.status() != NodeStatus::Ready {
            let evidence = format!("{name} is not ready: {}", node.status_reason);
            return Err((Rule::EveryoneComesBack, evidence));
        }
        if !node.issuer.is_empty() && !issuers.contains(&node.issuer) {
            let evidence = format!("{name} has a certificate of a root that was dropped");
            return Err((Rule::EveryoneComesBack, evidence));
        }
    }
    let mut tasks = tasks_of(&mut control, services).await.unwrap_or_default();
    tasks.retain(runs);
    if tasks.len() != replicas {
        let evidence = format!("{} of {replicas} tasks run", tasks.len());
        return Err((Rule::WhatIsAskedForRuns, evidence));
    }
    let all = tasks.iter().filter_map(Listed::of::<Task>);
    let slots: BTreeSet<_> = all.map(|it| (&it.service_id, it.slot)).collect();
    if slots.len() != tasks.len() {
        return Err((Rule::WhatIsAskedForRuns, "a slot runs twice".into()));
    }
    Ok(tasks)
}

/// Whether a node is a manager or a worker, and not an operator or a standby.
pub(crate) fn is_machine(node: &Node) -> bool {
    matches!(node.role(), Role::Manager | Role::Worker)
}

/// All tasks of these services; nothing: no answer.
pub(crate) async fn tasks_of(control: &mut Control, services: &[String]) -> Option<Vec<Listed>> {
    let mut all = Vec::new();
    for service in services {
        let request = ListRequest {
            service: service.clone(),
            ..ListRequest::of(Kind::Task)
        };
        let answer = timeout(CALL, control.list_objects(request)).await.ok()?.ok()?;
        all.extend(answer.into_inner().objects);
    }
    Some(all)
}

/// Whether a task runs.
pub(crate) fn runs(task: &Listed) -> bool {
    let status = task.of::<Task>().and_then(|task| task.status.as_ref());
    status.is_some_and(|it| it.state() == TaskState::Running)
}
