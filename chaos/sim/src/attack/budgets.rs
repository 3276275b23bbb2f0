//! Attacks in which users stay within the rate limits, and try to exhaust a manager's memory or CPU time.
//!
//! An attack is blocked if the manager limits the attackers, and still serves another user.

use std::time::Duration;

use anyhow::Context as _;
use bulkhead_harness::client::{UserCredentials, new_id, new_user, retry_unavailable};
use bulkhead_harness::{TestCluster, system};
use bulkhead_proto::wire::{
    AccessPolicy, DeployStackRequest, Permission, RoleBinding, ServiceSpec, UserRole,
};
use bulkhead_proto::{Method, limits};
use futures::StreamExt as _;
use futures::stream::{self, FuturesUnordered};
use tokio::time::{Instant, timeout};
use tonic::transport::Channel;
use tonic_prost::ProstCodec;

use super::fixture::{AttackFixture, STEP_TIMEOUT};
use super::{AttackBlockReason, AttackOutcome, AttackResult};

/// Runs an attack in which several users send requests with long lists, and never end them.
pub(super) async fn hold_memory_together(fixture: &mut AttackFixture) -> AttackResult {
    const USERS: usize = 8;
    /// A manager charges 30 MB for this many list entries.
    const ENTRIES: usize = 60_000;
    /// A user alone may hold this many of these requests.
    const REQUESTS_PER_USER: usize = 3;
    /// The number of these requests that fit into the 384 MiB of all users.
    const MAX_HELD: usize = 13;
    let cluster = fixture.separate_cluster(0).await?;
    let large = DeployStackRequest {
        services: vec![ServiceSpec {
            arguments: vec![String::new(); ENTRIES],
            ..Default::default()
        }],
        ..Default::default()
    };
    let mut requests = FuturesUnordered::new();
    for number in 0..USERS {
        let user = add_deployer(&cluster, &format!("hoarder{number}")).await?;
        let channel = user.channel(&cluster.managers[0].address)?;
        for _ in 0..REQUESTS_PER_USER {
            requests.push(send_without_end(channel.clone(), large.clone()));
        }
    }
    let mut rejection = None;
    while requests.len() > MAX_HELD {
        let Ok(Some(ended)) = timeout(STEP_TIMEOUT, requests.next()).await else {
            let effect = format!("a manager holds {} large requests", requests.len());
            return Ok(AttackOutcome::Succeeded(effect));
        };
        let reason = ended?;
        let first = *rejection.get_or_insert(reason);
        anyhow::ensure!(
            reason == first,
            "the requests ended in two ways: {first}, and {reason}"
        );
    }
    check_other_user(&cluster, rejection.into()).await
}

/// Sends the message of a request, but not the end of its stream. Returns only if the manager ends the request.
async fn send_without_end(
    channel: Channel,
    message: DeployStackRequest,
) -> anyhow::Result<AttackBlockReason> {
    let mut client = tonic::client::Grpc::new(channel);
    client.ready().await?;
    let path = Method::ControlDeployStack.path().parse()?;
    let codec = ProstCodec::<DeployStackRequest, ()>::default();
    let body = stream::iter([message]).chain(stream::pending());
    let response = client
        .client_streaming(tonic::Request::new(body), path, codec)
        .await;
    Ok(response.err().context("an incomplete request was served")?.into())
}

/// Runs an attack in which a user keeps planning a stack whose policies take long to compile.
pub(super) async fn occupy_cpu(fixture: &mut AttackFixture) -> AttackResult {
    const FLOOD: Duration = Duration::from_secs(20);
    /// The CPU time that a user may spend at once.
    const BURST: Duration = Duration::from_secs(5);
    let cluster = fixture.separate_cluster(0).await?;
    let manager = &cluster.managers[0];
    let mut attacker = add_deployer(&cluster, "busy").await?.control(&manager.address)?;
    let permission = |number: usize| Permission {
        method: "GET".into(),
        resource: format!("/{number}/[a-z]{{1,200}}"),
        allow: vec!["busy_web".into()],
        port: 80,
    };
    let mut expensive = plan("busy")?;
    expensive.services[0].policy = Some(AccessPolicy {
        permissions: (0..limits::MAX_PERMISSIONS).map(permission).collect(),
        audit: false,
    });
    let pid = manager.pid()?;
    let cpu_time = || {
        system::stat(pid)
            .map(|stat| stat.own)
            .context("the manager has exited")
    };
    let (started, before) = (Instant::now(), cpu_time()?);
    while started.elapsed() < FLOOD {
        let planned = retry_unavailable(STEP_TIMEOUT, async || {
            attacker.deploy_stack(expensive.clone()).await
        })
        .await;
        planned.context("the attacker's plan was rejected")?;
    }
    let (spent, elapsed) = (cpu_time()?.saturating_sub(before), started.elapsed());
    // The user's share is a quarter of a CPU. A slow or busy host only lowers what it can spend.
    let outcome = if spent > BURST + elapsed / 2 {
        AttackOutcome::Succeeded(format!("one user took {spent:.0?} of CPU time in {elapsed:.0?}"))
    } else {
        AttackOutcome::Blocked(AttackBlockReason::RateLimited)
    };
    check_other_user(&cluster, outcome).await
}

/// Returns `outcome` if another user can still plan a deployment.
async fn check_other_user(cluster: &TestCluster, outcome: AttackOutcome) -> AttackResult {
    let user = add_deployer(cluster, "bystander").await?;
    let (mut control, request) = (user.control(&cluster.managers[0].address)?, plan("bystander")?);
    let planned = retry_unavailable(STEP_TIMEOUT, async || control.deploy_stack(request.clone()).await).await;
    Ok(match planned {
        Ok(_) => outcome,
        Err(status) => AttackOutcome::Succeeded(format!("another user's plan failed: {}", status.message())),
    })
}

/// Returns a dry run that deploys one service to `stack`.
fn plan(stack: &str) -> anyhow::Result<DeployStackRequest> {
    Ok(DeployStackRequest {
        request_id: new_id()?,
        stack: stack.into(),
        services: vec![ServiceSpec {
            name: format!("{stack}_web"),
            stack: stack.into(),
            image_name: "probe:1".into(),
            ..Default::default()
        }],
        dry_run: true,
        ..Default::default()
    })
}

/// Creates a user who may deploy only `stack`, and is named after it.
async fn add_deployer(cluster: &TestCluster, stack: &str) -> anyhow::Result<UserCredentials> {
    let request = new_user(stack, RoleBinding::new(UserRole::Deployer, stack))?;
    cluster
        .admin()?
        .add_user(&cluster.managers[0].address, request)
        .await
}
