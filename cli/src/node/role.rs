//! `node promote` and `node demote`: from standby to manager and back, and what that means for secrets.

use bulkhead_proto::Code;
use bulkhead_proto::wire::{Node, NodeChange, NodeStatus, Role};

use super::{exposed_by_manager, tell};
use crate::app::App;
use crate::connection::Connection;
use crate::output::text;
use crate::refusal::Refusal;
use crate::wait::{self, Waiting};

/// Makes managers of standbys, one after the other: each changes the quorum.
pub(super) async fn promote(app: &mut App<'_>, nodes: Vec<String>, waiting: Waiting) -> Result<(), Refusal> {
    let mut connection = app.connect()?;
    for selector in nodes {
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
    let was: Node = connection.get(&node).await?;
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
