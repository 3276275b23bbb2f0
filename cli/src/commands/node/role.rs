//! `node promote` and `node demote`: changes a standby to a manager and back, and reports the effect on
//! secrets.

use std::time::Duration;

use bulkhead_client::connection::ApiConnection;
use bulkhead_client::machine::ClusterHost;
use bulkhead_proto::Code;
use bulkhead_proto::object::StateObject as _;
use bulkhead_proto::wire::{Availability, Node, NodeChange, NodeStatus, Role, Volume};

use super::{report_manager_exposure, send_node_change};
use crate::app::{CliInvocation, ObjectName};
use crate::client::wait::{self, WaitOptions};
use crate::commands::host::ssh;
use crate::error::CliError;
use crate::output::text;
use crate::resource;

/// Maximum time `node rm` waits for a manager to leave the quorum.
const DEMOTION_TIMEOUT: Duration = Duration::from_secs(120);

/// Promotes nodes one at a time, because each promotion changes the quorum.
///
/// A machine that runs only a worker has no manager daemon, and its worker cannot start one. If
/// `ssh_destination` is given, the daemon is started over SSH.
pub(super) async fn promote(
    app: &mut CliInvocation<'_>,
    nodes: Vec<String>,
    ssh_destination: Option<String>,
    waiting: WaitOptions,
) -> Result<(), CliError> {
    if ssh_destination.is_some() && nodes.len() > 1 {
        return Err(CliError::new(
            Code::BadField,
            "--ssh",
            "--ssh can be used with only one node at a time",
            "run the command once for each node",
        ));
    }
    let mut connection = app.connect()?;
    for selector in nodes {
        if let Some(destination) = &ssh_destination {
            let machine = ClusterHost::get(&mut connection, &selector).await?;
            if machine.manager().role().runs_tasks() {
                ssh::add_manager(destination, &machine.node, &mut connection, app).await?;
            }
        }
        let id = send_node_change(&mut connection, &selector, NodeChange::Promote, (false, false)).await?;
        app.show_item_name(&resource::name_of(&mut connection, Node::ABOUT, &id, &selector).await)?;
        if !waiting.detach {
            let help =
                "the promotion continues once the standby is notified: 'bulkhead node ls' shows its role";
            let promoted = wait_for_role_change(app, &mut connection, &id, promotion_step);
            wait::with_timeout(waiting.patience, "node promote", help, promoted).await?;
        }
    }
    Ok(())
}

/// Describes the current step of a node's promotion to manager, or returns `None` if the promotion is
/// complete.
fn promotion_step(node: &Node, votes: bool) -> Option<&'static str> {
    match node.role() {
        Role::Manager if votes => None,
        Role::Manager => Some("receiving the log and the key ring"),
        Role::Standby | Role::Worker | Role::User | Role::Unspecified => {
            Some("not yet notified of its promotion")
        }
    }
}

/// Describes the current step of a manager's demotion, or returns `None` if the demotion is complete.
fn demotion_step(node: &Node, votes: bool) -> Option<&'static str> {
    match node.role() {
        // The node connects as a standby only after it has wiped its store.
        Role::Standby if node.status() == NodeStatus::Ready => None,
        Role::Standby => Some("wiping its store"),
        Role::Manager | Role::Worker | Role::User | Role::Unspecified => {
            if votes {
                Some("has not yet left the quorum")
            } else {
                Some("left the quorum")
            }
        }
    }
}

/// Demotes a manager to a standby, which does not vote in Raft.
pub(super) async fn demote(
    app: &mut CliInvocation<'_>,
    node: String,
    clean: bool,
    waiting: WaitOptions,
) -> Result<(), CliError> {
    let mut connection = app.connect()?;
    let machine = ClusterHost::get(&mut connection, &node).await?;
    let id = send_node_change(&mut connection, &node, NodeChange::Demote, (false, clean)).await?;
    app.show_name(&ObjectName::of(&machine.node))?;
    if !machine.manager().role().is_raft_member() {
        return Ok(());
    }
    if !waiting.detach {
        let help = "the demotion continues: 'bulkhead node ls' shows its role";
        let demoted = wait_for_role_change(app, &mut connection, &id, demotion_step);
        match wait::with_timeout(waiting.patience, "node demote", help, demoted).await {
            Err(error) if error.code() == Code::NotFound => app.info(
                "the host did not complete the demotion, so the cluster removed it and no longer accepts \
                 it; until the host is wiped it still has the manager's data. It can rejoin with a standby \
                 join token",
            ),
            ended => ended?,
        }
    }
    if clean {
        app.info(
            "no keys are rotated: the cluster assumes that the demoted manager kept no copy of the \
            secrets and keys",
        )
    } else {
        report_manager_exposure(connection.all().await?, app);
    }
    Ok(())
}

/// Demotes a reachable manager whose machine is about to be removed, and returns whether it did.
///
/// Unless `force` is set, the machine's worker must be drained. Otherwise the removal would fail after the demotion.
pub(super) async fn leave_quorum(
    app: &mut CliInvocation<'_>,
    connection: &mut ApiConnection,
    machine: &ClusterHost,
    force: bool,
    clean: bool,
) -> Result<bool, CliError> {
    let Some(manager) = machine
        .companion
        .as_ref()
        .filter(|node| node.role().is_raft_member())
    else {
        return Ok(false);
    };
    // With --force the machine may be hostile, so the cluster removes it without its cooperation.
    if force || manager.status() != NodeStatus::Ready {
        return Ok(false);
    }
    let name = &manager.name;
    let volumes: Vec<Volume> = connection.all().await?;
    let obstacle = if machine.node.availability() != Availability::Drain {
        Some((
            "the node is not drained",
            format!("run 'bulkhead node drain {name}' first"),
        ))
    } else if volumes.iter().any(|volume| volume.node_id == machine.node.id) {
        let help = format!(
            "remove the node's volumes, or run 'bulkhead node demote {name}' and repeat with --force \
             to lose them"
        );
        Some(("the node has the only copy of a volume", help))
    } else {
        None
    };
    if let Some((reason, help)) = obstacle {
        return Err(CliError::new(Code::InUse, format!("node {name}"), reason, help));
    }
    let id = send_node_change(
        connection,
        &text::id(&manager.id),
        NodeChange::Demote,
        (false, clean),
    )
    .await?;
    let demoted = tokio::time::timeout(
        DEMOTION_TIMEOUT,
        wait_for_role_change(app, connection, &id, demotion_step),
    )
    .await;
    match demoted {
        // The leader removes the record of a manager that does not cooperate.
        Ok(Err(error)) if error.code() != Code::NotFound => Err(error),
        Ok(_) => Ok(true),
        Err(_) => {
            let help = "the demotion continues; repeat the command when 'bulkhead node ls' shows a standby";
            Err(CliError::new(
                Code::NotConverged,
                format!("node {name}"),
                "the node is still a manager",
                help,
            ))
        }
    }
}

/// Shows the current step of a node's promotion or demotion until the role change is complete.
async fn wait_for_role_change(
    app: &mut CliInvocation<'_>,
    connection: &mut ApiConnection,
    id: &str,
    step: fn(&Node, bool) -> Option<&'static str>,
) -> Result<(), CliError> {
    let mut progress = app.progress();
    loop {
        let node: Node = connection.get(id).await?;
        let status = connection.status().await?;
        let votes = status
            .members
            .iter()
            .any(|member| member.node_id == node.id && member.voter);
        let step = step(&node, votes);
        progress.set(&node.name, step.unwrap_or(text::role(node.role())));
        if step.is_none() {
            return Ok(());
        }
        tokio::time::sleep(wait::POLL_INTERVAL).await;
    }
}
