//! Attacks in which a worker keeps using a task's certificate after it should have become invalid.

use std::time::Duration;

use anyhow::Context as _;
use http::StatusCode;

use super::denial::AttackBlockReason;
use super::fixture::AttackFixture;
use super::mesh_client::{MeshClient, OPEN_PORT};
use super::workers::rogue_worker_with_task;
use super::{AttackOutcome, AttackResult};

/// Time within which a revocation must reach the victim's node, even on a busy machine.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) async fn after_quarantine(fixture: &mut AttackFixture) -> AttackResult {
    keep_tunnel(
        fixture,
        "suspect",
        "node quarantine --yes suspect",
        Duration::ZERO,
    )
    .await
}

pub(super) async fn after_node_removal(fixture: &mut AttackFixture) -> AttackResult {
    keep_tunnel(
        fixture,
        "evicted",
        "node rm --force --yes evicted",
        Duration::ZERO,
    )
    .await
}

/// Runs an attack in which a worker ignores the order to stop a task, and keeps connecting with that task's
/// certificate.
pub(super) async fn after_scale_down(fixture: &mut AttackFixture) -> AttackResult {
    let stop_grace_and_margin = Duration::from_secs(20);
    keep_tunnel(
        fixture,
        "lingerer",
        "service scale -d lingerer=0",
        stop_grace_and_margin,
    )
    .await
}

pub(super) async fn after_issuer_rotation(fixture: &mut AttackFixture) -> AttackResult {
    let issuer_grace = Duration::from_secs(60);
    keep_tunnel(fixture, "holdout", "cluster key-ring rotate -d", issuer_grace).await
}

/// Connects to the victim as the service `name`, which is an allowed client and runs on the attacker's
/// worker. Then runs `command` as an administrator, and checks that the attacker loses access after `grace`.
async fn keep_tunnel(
    fixture: &mut AttackFixture,
    name: &str,
    command: &str,
    grace: Duration,
) -> AttackResult {
    let (mut session, task) = rogue_worker_with_task(fixture, name).await?;
    let client = MeshClient::certify(fixture, &mut session, task.id, false).await?;
    let attack = async {
        let allow = ["service", "update", "-d", "--allow-from-add", name, "vault"];
        fixture.cluster.bulkhead(&allow).await?;
        client.wait_until_allowed().await?;
        let mut tunnel = client.connect().await?;
        let (status, _connection) = tunnel.open(OPEN_PORT).await?;
        anyhow::ensure!(
            status == StatusCode::OK,
            "the allowed connection failed: {status}"
        );
        fixture
            .cluster
            .bulkhead(&Vec::from_iter(command.split(' ')))
            .await?;
        anyhow::Ok(tunnel.closes_within(grace + PROPAGATION_TIMEOUT).await)
    };
    let is_closed = session.keep_alive_during(Box::pin(attack)).await;
    if !is_closed.context("the attack could not be run")? {
        return Ok(AttackOutcome::Succeeded(
            "the attacker's tunnel stayed open".into(),
        ));
    }
    let reopened = async { client.connect().await?.open(OPEN_PORT).await };
    Ok(match reopened.await {
        Ok((status, _)) => AttackOutcome::Succeeded(format!("a new tunnel was accepted: {status}")),
        Err(_) => AttackOutcome::Blocked(AttackBlockReason::Closed),
    })
}
