//! Attacks in which a worker's key makes a manager do more work than any worker needs.

use anyhow::Context as _;
use bulkhead_identity::PrivateKey;
use bulkhead_proto::wire::discovery_client::DiscoveryClient;
use bulkhead_proto::wire::dispatcher_client::DispatcherClient;
use bulkhead_proto::wire::{CertifyTasksRequest, DiscoveryRequest, NodeDescription, TaskKey};
use bulkhead_proto::{Code, limits};
use futures::{StreamExt as _, stream};
use tonic::transport::Channel;

use super::client::connect;
use super::denial::AttackBlockReason;
use super::fixture::AttackFixture;
use super::rogue_worker::RogueWorker;
use super::{AttackOutcome, AttackResult};

/// Joins as a worker without tasks, and connects to a manager with its key.
async fn connect_as_worker(fixture: &AttackFixture, name: &str) -> anyhow::Result<Channel> {
    let joined = RogueWorker::join(fixture, name, NodeDescription::of_this_release()).await?;
    let worker = joined.context("a worker with a valid join token was rejected")?;
    Ok(connect(fixture.address(), Some(&worker.identity)).await?)
}

/// Runs an attack in which a worker requests thousands of task certificates in a few RPCs.
pub(super) async fn flood_of_certificates(fixture: &mut AttackFixture) -> AttackResult {
    const CALLS: usize = 16;
    let mut client = DispatcherClient::new(connect_as_worker(fixture, "certifier").await?);
    let key = TaskKey {
        public_key: PrivateKey::generate()?.public(),
        ..TaskKey::default()
    };
    let request = CertifyTasksRequest {
        tasks: vec![key; limits::MAX_TASK_KEYS],
    };
    let first = client.certify_tasks(request.clone()).await;
    first.context("the worker's first request was rejected")?;
    for _ in 1..CALLS {
        if let Err(status) = client.certify_tasks(request.clone()).await {
            return Ok(AttackOutcome::Blocked(status.into()));
        }
    }
    let keys = CALLS * limits::MAX_TASK_KEYS;
    Ok(AttackOutcome::Succeeded(format!(
        "a manager accepted {keys} keys from a worker without tasks"
    )))
}

/// Runs an attack in which a worker floods a manager with calls of an RPC whose handler has no rate limit of
/// its own.
pub(super) async fn flood_of_calls(fixture: &mut AttackFixture) -> AttackResult {
    const CALLS: usize = 5_000;
    const CONCURRENT_CALLS: usize = 500;
    let client = DiscoveryClient::new(connect_as_worker(fixture, "caller").await?);
    let call = |_| {
        let mut client = client.clone();
        async move { client.status(DiscoveryRequest::default()).await }
    };
    let mut responses = stream::iter(0..CALLS)
        .map(call)
        .buffer_unordered(CONCURRENT_CALLS);
    while let Some(response) = responses.next().await {
        // The handler denies each call that reaches it, because the worker has no task. On a slow machine, the
        // allowed burst can also delay the manager's contact with the leader.
        match response.map_err(AttackBlockReason::from) {
            Ok(_) | Err(AttackBlockReason::Code(Code::Denied | Code::NoQuorum)) => {}
            Err(rejection) => return Ok(AttackOutcome::Blocked(rejection)),
        }
    }
    Ok(AttackOutcome::Succeeded(format!(
        "a manager handled {CALLS} calls"
    )))
}
