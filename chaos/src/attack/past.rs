//! Attacks by managers that were demoted, or are being demoted.

use std::fs::{Permissions, set_permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::time::Duration;

use anyhow::Context as _;
use bulkhead_identity::local;
use bulkhead_lab::client::{new_id, until};
use bulkhead_lab::clock;
use bulkhead_proto::NodeId;
use bulkhead_proto::wire::control_client::ControlClient;
use bulkhead_proto::wire::{Kind, NodeDescription, RemoveRequest};

use super::consensus::{last_key, leads};
use super::ground::{Ground, demotion, follower};
use super::pose::Recruit;
use super::{Outcome, Played, Refusal};

/// Longer than any list of removed keys lasts.
const AHEAD_SECONDS: i32 = 130 * 86_400;
/// Times that a leader with a wrong clock is asked to remove a node.
const TRIES: u32 = 5;
/// A demotion takes some seconds.
const DEMOTION: Duration = Duration::from_secs(30);

/// The leader's clock is wrong for a moment while a node is removed; then a manager that is one no more speaks again.
pub(super) async fn wrong_clock(ground: &mut Ground) -> Played {
    clock::possible()?;
    if let through @ Outcome::GotThrough(_) = leads(ground, last_key).await? {
        return Ok(through); // whatever the clock says
    }
    let joined = Recruit::join(ground, "removed", NodeDescription::default()).await?;
    let gone = joined.context("a worker with a good ticket was refused")?;
    remove_while_ahead(ground, NodeId::try_from(gone.id.as_slice())?).await?;
    leads(ground, last_key).await
}

/// Removes a node while the leader's clock is wrong. To such a leader every certificate has expired, and it may lose its followers
/// before they have agreed: then it is tried again.
async fn remove_while_ahead(ground: &Ground, node: NodeId) -> anyhow::Result<()> {
    let request = RemoveRequest {
        request_id: new_id()?,
        kind: Kind::Node.into(),
        selector: node.to_string(),
        force: true,
        ..RemoveRequest::default()
    };
    let mut said = String::new();
    for _ in 0..TRIES {
        let leader = &ground.lab.managers[ground.lab.leader().await?];
        let mut control = ControlClient::new(local::connect(&leader.socket()));
        let pid = leader.pid()?;
        clock::set(pid, AHEAD_SECONDS)?;
        let removed = control.remove_object(request.clone()).await;
        clock::set(pid, 0)?;
        match removed {
            Ok(_) => return Ok(()),
            Err(status) => said = Refusal::from(status).to_string(),
        }
    }
    anyhow::bail!("no leader whose clock is ahead removed a node: {said}")
}

/// A manager that is to become a standby does nothing for it: its host lets it write no new key.
pub(super) async fn stays_manager(ground: &mut Ground) -> Played {
    let leader = ground.lab.leader().await?;
    let at = follower(leader);
    let folder = ground.lab.managers[at].folder.clone();
    let name = ground.lab.managers[at].name.clone();
    set_permissions(&folder, Permissions::from_mode(0o500))?;
    ground.control(leader)?.change_node(demotion(&name)?).await?;
    let votes = until("it votes no more", DEMOTION, async || {
        let status = ground.status().await;
        status.is_ok_and(|it| !it.members.iter().any(|it| it.name == name && it.voter))
    });
    let votes = votes.await.is_err();
    set_permissions(&folder, Permissions::from_mode(0o700))?;
    if votes {
        return Ok(Outcome::GotThrough(format!(
            "{name} votes as before, and nobody is told why"
        )));
    }
    ground.dismiss(at).await?;
    Ok(Outcome::Refused(Refusal::Ignored))
}
