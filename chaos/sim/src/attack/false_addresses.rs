//! An attack in which nodes claim the address of an external host, so that no task may connect to that host.

use anyhow::Context as _;
use bulkhead_identity::PrivateKey;
use bulkhead_identity::enrollment::join_token::JoinToken;
use bulkhead_proto::wire::session_down::Message as Down;
use bulkhead_proto::wire::{EnrollRequest, NodeDescription, Role};

use super::denial::AttackBlockReason;
use super::fixture::{AttackFixture, key_file};
use super::rogue_worker::{RogueWorker, RogueWorkerSession, enroll, enrollment};
use super::{AttackOutcome, AttackResult};

/// The address that the attacker claims. No node of the test cluster has it.
const EXTERNAL_HOST: &str = "127.99.0.1";

/// Runs an attack in which a standby manager and a worker both advertise the IP address of an external host.
/// Tasks may not connect to cluster nodes, so the managers must not list that address as a node's.
pub(super) async fn block_egress(fixture: &mut AttackFixture) -> AttackResult {
    let join_token: JoinToken = fixture.cluster.join_token("standby", 1).await?.parse()?;
    let standby = EnrollRequest {
        role: Role::Standby.into(),
        name: "claimant-standby".into(),
        advertise: format!("{EXTERNAL_HOST}:7443"),
        ..enrollment(join_token.secret().expose(), &PrivateKey::generate()?)?
    };
    let enrolled = enroll(fixture.address(), standby).await;
    enrolled.context("a standby with a valid join token was rejected")?;

    // Workers receive the list only if a service has an egress rule.
    let node = key_file(&fixture.cluster.workers[0])?.subject().node;
    let options = "-d --name caller --replicas 0 --egress host.invalid:443";
    fixture.create_service(node, options).await?;

    let description = NodeDescription {
        advertise: format!("::ffff:{EXTERNAL_HOST}"),
        ..NodeDescription::of_this_release()
    };
    let joined = RogueWorker::join(fixture, "claimant", description.clone()).await?;
    let worker = joined.context("a worker with a valid join token was rejected")?;
    let session = RogueWorkerSession::open(fixture.address(), &worker.identity, description).await;
    let mut session = session.context("the rogue worker's session was rejected")?;
    let (mut hosts, mut heartbeats) = (Vec::new(), 0);
    // The first list may precede the commit of the worker's address, so watch for several heartbeats.
    let watched = session.wait_for(|message| {
        match message {
            Down::Published(published) => hosts.extend(published.nodes),
            Down::Heartbeat(_) => heartbeats += 1,
            _ => {}
        }
        (heartbeats >= 4 && !hosts.is_empty()).then_some(())
    });
    watched
        .await
        .context("the worker received no list of cluster hosts")?;
    let remove = ["node", "rm", "--force", "--yes", "claimant-standby"];
    fixture.cluster.bulkhead(&remove).await?;
    Ok(if hosts.iter().any(|host| host.ends_with(EXTERNAL_HOST)) {
        AttackOutcome::Succeeded(format!("all workers deny egress to {EXTERNAL_HOST}"))
    } else {
        AttackOutcome::Blocked(AttackBlockReason::Ignored)
    })
}
