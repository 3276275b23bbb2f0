//! `group rejoin`: has the provider restart workers with new join tokens, and waits until they are ready.

use std::time::Duration;

use bulkhead_client::connection::{ApiConnection, Control};
use bulkhead_proto::wire::update_group_request::Change;
use bulkhead_proto::wire::{Instance, Node, NodeStatus, RejoinWorkers, UpdateGroupRequest};
use clap::Args;
use tokio::time::sleep;

use crate::app::{CliInvocation, ObjectName};
use crate::client::wait::{WaitOptions, with_timeout};
use crate::error::CliError;
use crate::output::text;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Arguments of `group rejoin`.
#[derive(Debug, Args)]
#[command(mut_arg("wait_timeout", |timeout| timeout.default_value("15m")))]
pub(crate) struct RejoinArgs {
    /// Name or ID; the first 12 characters of an ID are enough
    #[arg(value_name = "GROUP")]
    group: String,
    /// Names of the workers [default: all workers of the group that are down]
    #[arg(value_name = "NODE")]
    nodes: Vec<String>,
    #[command(flatten)]
    waiting: WaitOptions,
}

pub(super) async fn run(args: RejoinArgs, app: &mut CliInvocation<'_>) -> Result<(), CliError> {
    let mut connection = app.connect()?;
    let subject = format!("group {}", args.group);
    let request = UpdateGroupRequest {
        request_id: text::new_id().to_vec(),
        selector: args.group.clone(),
        change: Some(Change::Rejoin(RejoinWorkers { names: args.nodes })),
    };
    let plans = connection
        .change(&subject, request, Control::update_group)
        .await?;
    let steps = plans.plans.iter().flat_map(|plan| &plan.steps);
    let names = Vec::from_iter(steps.map(|step| step.instance.as_str()));
    for &name in &names {
        app.show_item_name(&ObjectName::local(name))?;
    }
    if args.waiting.detach {
        return Ok(());
    }
    let mut display = app.progress();
    let poll = async {
        loop {
            match Box::pin(fetch(&mut connection, plans.index)).await {
                Ok(None) => {}
                Ok(Some((nodes, instances))) => {
                    let mut are_ready = true;
                    for &name in &names {
                        let problem = problem_of(name, &nodes, &instances);
                        display.set(name, problem.as_deref().unwrap_or("ready"));
                        are_ready &= problem.is_none();
                    }
                    if are_ready {
                        return Ok(());
                    }
                }
                // The rejoin continues, and a repeated command would restart the machines again.
                Err(error) => display.set("managers", &format!("waiting: {}", error.reason())),
            }
            sleep(POLL_INTERVAL).await;
        }
    };
    let help = format!(
        "check that the provider runs; 'bulkhead group inspect {}' shows its errors, and a machine's console why its worker \
         rejects the token. If the root CA has not changed since the worker's last session, run 'bulkhead ca rotate' and \
         repeat the command",
        args.group
    );
    with_timeout(args.waiting.patience, &subject, &help, poll).await
}

/// Returns the nodes and instances, unless the manager has not yet applied the Raft log up to `index`.
async fn fetch(
    connection: &mut ApiConnection,
    index: u64,
) -> Result<Option<(Vec<Node>, Vec<Instance>)>, CliError> {
    if connection.status().await?.index < index {
        return Ok(None);
    }
    Ok(Some((connection.all().await?, connection.all().await?)))
}

/// Returns why the worker `name` is not back yet.
fn problem_of(name: &str, nodes: &[Node], instances: &[Instance]) -> Option<String> {
    let Some(node) = nodes.iter().find(|node| node.name == name) else {
        return Some("its node was removed".to_owned());
    };
    let instance = instances.iter().find(|instance| instance.name == name);
    let machine = instance.and_then(|instance| instance.machine.as_ref());
    match (node.status(), machine.filter(|machine| !machine.error.is_empty())) {
        (NodeStatus::Ready, _) => None,
        (NodeStatus::NotReady, _) => Some(format!("not ready: {}", node.status_reason)),
        (_, Some(machine)) => Some(format!("the provider reports: {}", machine.error)),
        (_, None) => Some("has not connected".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::MachineStatus;

    use super::*;

    #[test]
    fn worker_is_back_only_when_its_node_is_ready() {
        let problem = |status: NodeStatus, error: &str| {
            let node = Node {
                name: "a".into(),
                status: status.into(),
                ..Default::default()
            };
            let machine = Some(MachineStatus {
                error: error.into(),
                ..Default::default()
            });
            let instance = Instance {
                name: "a".into(),
                machine,
                ..Default::default()
            };
            problem_of("a", &[node], &[instance])
        };
        assert_eq!(problem(NodeStatus::Ready, ""), None);
        for status in [
            NodeStatus::Down,
            NodeStatus::Suspect,
            NodeStatus::Unknown,
            NodeStatus::NotReady,
        ] {
            assert!(problem(status, "").is_some(), "{status:?}");
        }
        assert_eq!(
            problem(NodeStatus::Down, "no stop").as_deref(),
            Some("the provider reports: no stop")
        );
        assert!(problem_of("a", &[], &[]).is_some());
    }
}
