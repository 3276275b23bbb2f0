//! `node promote` and `node demote`: from standby to manager and back, and what that means for secrets.

use std::time::Duration;

use bulkhead_proto::Code;
use bulkhead_proto::wire::{Availability, Node, NodeChange, NodeStatus, Role, Volume};

use super::{Machine, exposed_by_manager, tell};
use crate::app::App;
use crate::connection::Connection;
use crate::host::ssh;
use crate::output::text;
use crate::refusal::Refusal;
use crate::wait::{self, Waiting};

/// How long `node rm` waits for a manager to leave the quorum.
const DEMOTION_TIMEOUT: Duration = Duration::from_secs(120);

/// Promotes nodes one at a time, because each promotion changes the quorum.
///
/// A machine that runs only a worker has no manager daemon, and its worker cannot start one. `ssh_destination` starts it.
pub(super) async fn promote(
    app: &mut App<'_>,
    nodes: Vec<String>,
    ssh_destination: Option<String>,
    waiting: Waiting,
) -> Result<(), Refusal> {
    if ssh_destination.is_some() && nodes.len() > 1 {
        return Err(Refusal::new(
            Code::BadField,
            "--ssh",
            "it applies to one node",
            "run the command once for each node",
        ));
    }
    let mut connection = app.connect()?;
    for selector in nodes {
        if let Some(destination) = &ssh_destination {
            let machine = Machine::get(&mut connection, &selector).await?;
            if machine.manager().role() == Role::Worker {
                ssh::add_manager(destination, &machine.node, &mut connection, app).await?;
            }
        }
        let id = tell(&mut connection, &selector, NodeChange::Promote, (false, false)).await?;
        app.print(&format!("{id}\n"))?;
        if !waiting.detach {
            let help = "it goes on by itself once the standby hears of it: 'bulkhead node ls' shows its role";
            let promoted = until(app, &mut connection, &id, promotion_step);
            wait::bounded(waiting.patience, "node promote", help, promoted).await?;
        }
    }
    Ok(())
}

/// What a promotion still waits for.
fn promotion_step(node: &Node, votes: bool) -> Option<&'static str> {
    match node.role() {
        Role::Manager if votes => None,
        Role::Manager => Some("receives the log and the key ring"),
        _ => Some("has not yet heard of its promotion"),
    }
}

/// What a demotion still waits for.
fn demotion_step(node: &Node, votes: bool) -> Option<&'static str> {
    match node.role() {
        // It speaks as one only once its store is gone.
        Role::Standby if node.status() == NodeStatus::Ready => None,
        Role::Standby => Some("wipes its store"),
        _ if votes => Some("has not yet left the quorum"),
        _ => Some("left the quorum"),
    }
}

/// Makes a standby of a manager.
pub(super) async fn demote(
    app: &mut App<'_>,
    node: String,
    clean: bool,
    waiting: Waiting,
) -> Result<(), Refusal> {
    let mut connection = app.connect()?;
    let was = Machine::get(&mut connection, &node).await?.manager().clone();
    let id = tell(&mut connection, &node, NodeChange::Demote, (false, clean)).await?;
    app.print(&format!("{id}\n"))?;
    if was.role() != Role::Manager {
        return Ok(());
    }
    if !waiting.detach {
        let help = "it goes on by itself: 'bulkhead node ls' shows its role";
        let demoted = until(app, &mut connection, &id, demotion_step);
        match wait::bounded(waiting.patience, "node demote", help, demoted).await {
            Err(refusal) if refusal.code() == Code::NotFound => app.say(
                "its host did nothing about it, so the cluster removed it and no longer accepts it; until that host is wiped it \
                 still has what the manager knew. A ticket of role standby lets it in again",
            ),
            ended => ended?,
        }
    }
    match clean {
        true => app.say(
            "nothing is renewed for it: the machine stays trusted to have kept no copy of what it could open",
        ),
        false => exposed_by_manager(&mut connection, app).await?,
    }
    Ok(())
}

/// Demotes a reachable manager whose machine is about to be removed, and returns whether it did.
///
/// Unless `force` is set, the machine's worker must be drained. Otherwise the removal would fail after the demotion.
pub(super) async fn leave_quorum(
    app: &mut App<'_>,
    connection: &mut Connection,
    machine: &Machine,
    force: bool,
    clean: bool,
) -> Result<bool, Refusal> {
    let Some(manager) = machine
        .companion
        .as_ref()
        .filter(|node| node.role() == Role::Manager)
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
            "it is not drained",
            format!("run 'bulkhead node drain {name}' first"),
        ))
    } else if volumes.iter().any(|volume| volume.node_id == machine.node.id) {
        let help = format!(
            "remove its volumes, or run 'bulkhead node demote {name}' and repeat with --force to lose them"
        );
        Some(("it has the only copy of a volume", help))
    } else {
        None
    };
    if let Some((reason, help)) = obstacle {
        return Err(Refusal::new(Code::InUse, format!("node {name}"), reason, help));
    }
    let id = tell(
        connection,
        &text::id(&manager.id),
        NodeChange::Demote,
        (false, clean),
    )
    .await?;
    let demoted = tokio::time::timeout(DEMOTION_TIMEOUT, until(app, connection, &id, demotion_step)).await;
    match demoted {
        // The leader removes the record of a manager that does not cooperate.
        Ok(Err(error)) if error.code() != Code::NotFound => Err(error),
        Ok(_) => Ok(true),
        Err(_) => {
            let help = "the demotion continues; repeat the command when 'bulkhead node ls' shows a standby";
            Err(Refusal::new(
                Code::NotConverged,
                format!("node {name}"),
                "it is still a manager",
                help,
            ))
        }
    }
}

/// Shows the step that a node is at, until none is left.
async fn until(
    app: &mut App<'_>,
    connection: &mut Connection,
    id: &str,
    step: fn(&Node, bool) -> Option<&'static str>,
) -> Result<(), Refusal> {
    let mut progress = app.progress();
    loop {
        let node: Node = connection.get(id).await?;
        let status = connection.status().await?;
        let votes = status.members.iter().any(|it| it.node_id == node.id && it.voter);
        let step = step(&node, votes);
        progress.set(&node.name, step.unwrap_or(text::role(node.role())));
        if step.is_none() {
            return Ok(());
        }
        tokio::time::sleep(wait::POLL).await;
    }
}
