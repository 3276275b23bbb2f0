//! Attacks by managers that were demoted, or are being demoted.

use std::fs::{Permissions, set_permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::time::Duration;

use anyhow::Context as _;
use bulkhead_harness::client::{new_id, poll_until};
use bulkhead_harness::clock;
use bulkhead_platform::unix_socket;
use bulkhead_proto::NodeId;
use bulkhead_proto::wire::control_client::ControlClient;
use bulkhead_proto::wire::{Kind, NodeDescription, RemoveRequest};
use tokio::time::{Instant, sleep};

use super::consensus::{last_key, seize_leadership};
use super::fixture::{AttackFixture, STEP_TIMEOUT, demotion, follower};
use super::rogue_worker::RogueWorker;
use super::{AttackBlockReason, AttackOutcome, AttackResult};

/// The amount by which the attack moves the leader's clock forward. It exceeds the time for which any revoked
/// key stays on the revocation list.
const CLOCK_SKEW_SECONDS: i32 = 130 * 86_400;
/// Delay between attempts to remove a node through a leader with a skewed clock, in which a transfer of leadership can end.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Timeout for a demotion, which takes several seconds.
const DEMOTION_TIMEOUT: Duration = Duration::from_secs(30);

/// Runs an attack that moves the leader's clock far ahead while a node is removed, and then sends Raft
/// messages with the key of a demoted manager.
pub(super) async fn wrong_clock(fixture: &mut AttackFixture) -> AttackResult {
    clock::check_supported()?;
    if let success @ AttackOutcome::Succeeded(_) = seize_leadership(fixture, last_key).await? {
        return Ok(success); // succeeded even without clock skew
    }
    let joined = RogueWorker::join(fixture, "removed", NodeDescription::of_this_release()).await?;
    let gone = joined.context("a worker with a valid join token was rejected")?;
    remove_while_ahead(fixture, NodeId::try_from(gone.id.as_slice())?).await?;
    seize_leadership(fixture, last_key).await
}

/// Removes a node while the leader's clock is set far ahead. The removal is retried if it fails, because the
/// leader may notice the skew and transfer its leadership before the removal commits.
async fn remove_while_ahead(fixture: &AttackFixture, node: NodeId) -> anyhow::Result<()> {
    let request = RemoveRequest {
        request_id: new_id()?,
        kind: Kind::Node.into(),
        selector: node.to_string(),
        force: true,
        ..RemoveRequest::default()
    };
    let mut last_error = String::new();
    let end = Instant::now() + STEP_TIMEOUT;
    while Instant::now() < end {
        let leader = &fixture.cluster.managers[fixture.cluster.leader().await?];
        let mut control = ControlClient::new(unix_socket::connect(&leader.socket()));
        let pid = leader.pid()?;
        clock::set(pid, CLOCK_SKEW_SECONDS)?;
        let removed = control.remove_object(request.clone()).await;
        clock::set(pid, 0)?;
        match removed {
            Ok(_) => return Ok(()),
            Err(status) => last_error = AttackBlockReason::from(status).to_string(),
        }
        sleep(RETRY_DELAY).await;
    }
    anyhow::bail!("could not remove a node while the leader's clock was ahead: {last_error}")
}

/// Runs an attack in which a manager resists its demotion: its host prevents the daemon from writing a new
/// key.
pub(super) async fn resists_demotion(fixture: &mut AttackFixture) -> AttackResult {
    let leader = fixture.cluster.leader().await?;
    let at = follower(leader);
    let directory = fixture.cluster.managers[at].directory.clone();
    let name = fixture.cluster.managers[at].name.clone();
    set_permissions(&directory, Permissions::from_mode(0o500))?;
    fixture.control(leader)?.change_node(demotion(&name)?).await?;
    let votes = poll_until("the manager is no longer a voter", DEMOTION_TIMEOUT, async || {
        let status = fixture.status().await;
        status.is_ok_and(|status| {
            !status
                .members
                .iter()
                .any(|member| member.name == name && member.voter)
        })
    });
    let votes = votes.await.is_err();
    set_permissions(&directory, Permissions::from_mode(0o700))?;
    if votes {
        return Ok(AttackOutcome::Succeeded(format!(
            "{name} is still a voter, and no reason is reported"
        )));
    }
    fixture.remove_manager(at).await?;
    Ok(AttackOutcome::Blocked(AttackBlockReason::Ignored))
}
