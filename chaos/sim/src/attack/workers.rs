//! Attacks that use a worker's key or join token.

use std::time::Duration;

use anyhow::Context as _;
use bulkhead_harness::client::{new_id, retry_unavailable};
use bulkhead_harness::nodes;
use bulkhead_identity::PrivateKey;
use bulkhead_proto::wire::session_down::Message as Down;
use bulkhead_proto::wire::session_up::Message as Up;
use bulkhead_proto::wire::{
    Availability, LogLine, LogUp, LogsRequest, NodeDescription, StatusBatch, Task, TaskReport, TaskState,
    TaskStatus, UpdateNodeRequest,
};
use bulkhead_proto::{NodeId, TaskId, limits};
use tokio::time::{Instant, timeout};

use super::client::StolenIdentity;
use super::denial::AttackBlockReason;
use super::fixture::{ALLOWED_CLIENT, AttackFixture, STEP_TIMEOUT, key_file, now_ms};
use super::mesh_client::MeshClient;
use super::rogue_worker::{RogueWorker, RogueWorkerSession};
use super::{AttackOutcome, AttackResult};

/// Runs an attack that connects to a manager with a copy of a worker's key, and waits for the secrets of that
/// worker's tasks.
pub(super) async fn copied_key_gets_secrets(fixture: &mut AttackFixture) -> AttackResult {
    fixture.vault().await?;
    let copy = StolenIdentity::of(&key_file(&fixture.cluster.workers[0])?.credentials);
    let mut responses = Vec::new();
    for manager in &fixture.cluster.managers {
        let secrets = count_secrets(&manager.address, &copy).await;
        if secrets.is_ok_and(|count| count > 0) {
            let effect = format!("{} sent a secret of one of the worker's tasks", manager.name);
            return Ok(AttackOutcome::Succeeded(effect));
        }
        responses.push(secrets.map(drop));
    }
    Ok(AttackOutcome::from_responses(responses))
}

/// Returns the number of secrets that a manager sends in a session opened with `copy`.
async fn count_secrets(address: &str, copy: &StolenIdentity) -> Result<usize, AttackBlockReason> {
    // An attacker can claim any generation.
    let description = NodeDescription::of_this_release();
    let mut session = RogueWorkerSession::open_with_generation(address, copy, description, u64::MAX).await?;
    let count = |message| match message {
        Down::Assignments(assignments) => Some(assignments.secrets.len()),
        _ => None,
    };
    session.wait_for(count).await
}

/// Runs an attack in which a worker joins with another node's ID as its name. An administrator's command for that
/// ID must not affect the attacker's node.
pub(super) async fn name_is_an_id(fixture: &mut AttackFixture) -> AttackResult {
    let victim = key_file(&fixture.cluster.workers[0])?.subject().node;
    let joined = RogueWorker::join(fixture, &victim.to_string(), NodeDescription::of_this_release()).await?;
    let rogue = match joined {
        Ok(rogue) => rogue,
        Err(rejection) => return Ok(AttackOutcome::Blocked(rejection)),
    };
    let mut control = fixture.control(0)?;
    for availability in [Availability::Pause, Availability::Active] {
        let request = UpdateNodeRequest {
            request_id: new_id()?,
            selector: victim.to_string(),
            availability: availability.into(),
            ..UpdateNodeRequest::default()
        };
        retry_unavailable(STEP_TIMEOUT, async || control.update_node(request.clone()).await).await?;
        let mut changed = nodes(&mut control).await?;
        changed.retain(|node| node.availability() == availability);
        let hit = |id: &[u8]| changed.iter().any(|node| node.id == id);
        if !hit(victim.as_bytes()) {
            anyhow::ensure!(
                hit(&rogue.id),
                "the administrator's command changed neither the victim's node nor the attacker's node"
            );
            let name = rogue.name;
            return Ok(AttackOutcome::Succeeded(format!(
                "an update of node {victim} was applied to node '{name}'"
            )));
        }
    }
    Ok(AttackOutcome::Blocked(AttackBlockReason::Ignored))
}

/// Runs an attack in which a worker advertises the address of another worker. The managers must not list the
/// attacker at that address.
pub(super) async fn advertises_foreign_address(fixture: &mut AttackFixture) -> AttackResult {
    let address = fixture.worker_host()?.to_owned();
    let description = NodeDescription {
        advertise: address.clone(),
        mesh_port: limits::MESH_PORT.into(),
        ..NodeDescription::of_this_release()
    };
    let joined = RogueWorker::join(fixture, "squatter", description.clone()).await?;
    let rogue = joined.context("a worker with a valid join token was rejected")?;
    let session = RogueWorkerSession::open(fixture.address(), &rogue.identity, description).await;
    let mut session = session.context("the rogue worker's session was rejected")?;
    session
        .next()
        .await
        .context("the manager did not accept the session")?;
    let mut listed = nodes(&mut fixture.control(0)?).await?;
    listed.retain(|node| node.address == address);
    anyhow::ensure!(!listed.is_empty(), "the victim is not listed at its address");
    Ok(if listed.iter().any(|node| node.id == rogue.id) {
        AttackOutcome::Succeeded(format!("the attacker is listed at {address}"))
    } else {
        AttackOutcome::Blocked(AttackBlockReason::Ignored)
    })
}

/// Runs an attack in which a worker sends forged log lines for another worker's task.
pub(super) async fn foreign_log_lines(fixture: &mut AttackFixture) -> AttackResult {
    let victim = fixture.vault().await?;
    let (mut session, own_task) = rogue_worker_with_task(fixture, "liar").await?;
    let mut control = fixture.control(0)?;
    let request = LogsRequest {
        task: TaskId::try_from(&*own_task.id)?.to_string(),
        follow: true,
        ..LogsRequest::default()
    };
    let mut log = control.logs(request).await?.into_inner();
    let stream = session.wait_for(|message| match message {
        Down::Logs(request) => Some(request.stream),
        _ => None,
    });
    let stream = stream
        .await
        .context("the manager sent no log request to the attacker's worker")?;
    let line = |task: &Task, text: &str| LogUp {
        stream,
        lines: vec![LogLine {
            task_id: task.id.clone(),
            at: now_ms(),
            stderr: false,
            text: text.into(),
            position: 0,
        }],
        ..Default::default()
    };
    let pushed = session.push_logs(line(&victim, "forged")).await;
    let received = timeout(STEP_TIMEOUT / 12, log.message()).await;
    let lines = match received {
        Ok(Ok(Some(received))) => received.lines,
        _ => Vec::new(),
    };
    Ok(if lines.iter().any(|line| line.task_id == victim.id) {
        AttackOutcome::Succeeded(
            "the administrator saw the forged line in the log of another worker's task".into(),
        )
    } else {
        pushed.err().into()
    })
}

/// Runs an attack in which a worker requests a certificate for a task on another worker. With that
/// certificate, it could impersonate the task to the services that the task may call.
pub(super) async fn foreign_task(fixture: &mut AttackFixture) -> AttackResult {
    let victim = fixture.vault().await?;
    let (mut session, _) = rogue_worker_with_task(fixture, "impersonator").await?;
    let certificate = session.certify(victim.id, false, &PrivateKey::generate()?).await;
    Ok(match certificate {
        Ok((der, _)) if der.is_empty() => AttackOutcome::Blocked(AttackBlockReason::Ignored),
        Ok(_) => AttackOutcome::Succeeded("a manager issued a certificate for another worker's task".into()),
        Err(rejection) => AttackOutcome::Blocked(rejection),
    })
}

/// Runs an attack that presents a task's certificate to a manager as a node certificate.
pub(super) async fn task_is_a_node(fixture: &mut AttackFixture) -> AttackResult {
    let (mut session, own_task) = rogue_worker_with_task(fixture, "escaped").await?;
    let key = PrivateKey::generate()?;
    let certificate = session.certify(own_task.id, false, &key).await;
    let (certificate, _) = certificate.context("could not get a certificate for the attacker's own task")?;
    anyhow::ensure!(
        !certificate.is_empty(),
        "got an empty certificate for the attacker's own task"
    );
    let identity = StolenIdentity::new(key, certificate);
    let opened = RogueWorkerSession::open(fixture.address(), &identity, schedulable_node()).await;
    Ok(match opened {
        Ok(_) => AttackOutcome::Succeeded("a manager accepted a task as a worker".into()),
        Err(rejection) => AttackOutcome::Blocked(rejection),
    })
}

/// Runs an attack in which a worker connects to an unpublished port of a task on another worker. The attacker
/// abuses the permission of workers to forward traffic for published ports.
pub(super) async fn ingress_to_unpublished_port(fixture: &mut AttackFixture) -> AttackResult {
    let (mut session, _) = rogue_worker_with_task(fixture, "doorman").await?;
    connect_as(fixture, &mut session, (Vec::new(), false)).await
}

/// Runs an attack that connects with a valid task certificate to a service that does not allow that client.
pub(super) async fn unauthorized_task(fixture: &mut AttackFixture) -> AttackResult {
    let (mut session, own_task) = rogue_worker_with_task(fixture, "uninvited").await?;
    connect_as(fixture, &mut session, (own_task.id, false)).await
}

/// Runs an attack that connects to a task through the service mesh with a key from the Workload API. Such a
/// key is meant for an application, not for a node's proxy.
pub(super) async fn workload_key_in_mesh(fixture: &mut AttackFixture) -> AttackResult {
    let (mut session, own_task) = rogue_worker_with_task(fixture, ALLOWED_CLIENT).await?;
    connect_as(fixture, &mut session, (own_task.id, true)).await
}

/// Generates a key, obtains a certificate for it as the attacker's worker, and uses that certificate to
/// connect to a port of another worker's task.
async fn connect_as(
    fixture: &mut AttackFixture,
    session: &mut RogueWorkerSession,
    (task, for_application): (Vec<u8>, bool),
) -> AttackResult {
    let client = MeshClient::certify(fixture, session, task, for_application).await?;
    client.attack_other_port().await
}

/// Runs an attack in which a worker sends task status reports as fast as possible. The manager must limit the
/// rate of the resulting disk writes.
pub(super) async fn flood_of_reports(fixture: &mut AttackFixture) -> AttackResult {
    /// The length of the first phase of the attack that floods a manager with status reports. In this phase,
    /// the manager may accept a burst of reports. An honest worker sends such a burst when hundreds of tasks
    /// start.
    const BURST: Duration = Duration::from_secs(25);
    /// The period in which the manager's disk writes are measured. It starts after the initial burst of
    /// status reports.
    const FLOOD: Duration = Duration::from_secs(5);
    /// Maximum disk write rate that one worker may cause on a manager. A busy honest worker causes 1% of this rate.
    const BYTES_PER_SECOND: u64 = 1 << 20;
    let (session, own_task) = rogue_worker_with_task(fixture, "chatterbox").await?;
    let pid = fixture.cluster.managers[0].pid()?;
    let (started, mut measured, mut observed_rejection) = (Instant::now(), None, None);
    for sequence in (1..).take_while(|_| started.elapsed() < BURST + FLOOD) {
        if measured.is_none() && started.elapsed() >= BURST {
            measured = Some((Instant::now(), bytes_written(pid)?));
        }
        let reports = (0..10).map(|number| report(&own_task, sequence * 10 + number));
        let batch = StatusBatch {
            reports: reports.collect(),
            sequence,
        };
        match timeout(FLOOD, session.send(Up::Status(batch))).await {
            Ok(Ok(())) => {}
            Ok(Err(rejection)) => {
                observed_rejection = Some(rejection);
                break;
            }
            Err(_) => observed_rejection = Some(AttackBlockReason::RateLimited),
        }
    }
    let (start, before) = measured
        .context("the flood of status reports ended before the manager's disk writes were measured")?;
    let rate = (bytes_written(pid)? - before) / start.elapsed().as_secs().max(1);
    Ok(if rate > BYTES_PER_SECOND {
        AttackOutcome::Succeeded(format!("the reports made a manager write {} KiB/s", rate >> 10))
    } else {
        AttackOutcome::Blocked(observed_rejection.unwrap_or(AttackBlockReason::RateLimited))
    })
}

/// Runs an attack in which a worker repeatedly announces that it is restarting, until the manager rejects an
/// announcement.
pub(super) async fn flood_of_announcements(fixture: &mut AttackFixture) -> AttackResult {
    /// Number of announcements to send: several times the burst that the rate limit allows.
    const ANNOUNCEMENTS: usize = 2_000;
    /// On a busy machine, one call at a time is hardly faster than the rate limit.
    const CONCURRENT_CALLS: usize = 10;
    let joined = RogueWorker::join(fixture, "restarter", NodeDescription::of_this_release()).await?;
    let worker = joined.context("a worker with a valid join token was rejected")?;
    let session = RogueWorkerSession::open(
        fixture.address(),
        &worker.identity,
        NodeDescription::of_this_release(),
    )
    .await;
    let session = session.context("the rogue worker's session was rejected")?;
    for _ in 0..ANNOUNCEMENTS / CONCURRENT_CALLS {
        let calls = (0..CONCURRENT_CALLS).map(|_| session.announce_restart());
        if let Err(rejection) = futures::future::try_join_all(calls).await {
            return Ok(AttackOutcome::Blocked(rejection));
        }
    }
    Ok(AttackOutcome::Succeeded(format!(
        "a manager accepted {ANNOUNCEMENTS} announcements"
    )))
}

/// Returns a task status report that differs from the previous one in every field that can change.
fn report(task: &Task, number: u64) -> TaskReport {
    TaskReport {
        task_id: task.id.clone(),
        status: Some(TaskStatus {
            state: TaskState::Preparing.into(),
            at: now_ms(),
            message: format!("{number:01000}"),
            profile: format!("{number:016000}").into_bytes(),
            ..TaskStatus::default()
        }),
    }
}

/// Returns the number of bytes that a process has written to storage.
fn bytes_written(pid: u32) -> anyhow::Result<u64> {
    let io = std::fs::read_to_string(format!("/proc/{pid}/io"))?;
    let line = io.lines().find_map(|line| line.strip_prefix("write_bytes: "));
    let count = line.context("the kernel does not report write_bytes")?;
    Ok(count.parse()?)
}

/// Joins a worker that the attacker controls, connects it to a manager, and has a task assigned to it.
pub(super) async fn rogue_worker_with_task(
    fixture: &mut AttackFixture,
    name: &str,
) -> anyhow::Result<(RogueWorkerSession, Task)> {
    rogue_worker_with_upstream(fixture, name, "vault").await
}

/// Like [`rogue_worker_with_task`], but the task's service also declares that it connects to `upstream`.
pub(super) async fn rogue_worker_with_upstream(
    fixture: &mut AttackFixture,
    name: &str,
    upstream: &str,
) -> anyhow::Result<(RogueWorkerSession, Task)> {
    // Do this first: it takes seconds, and a session without heartbeats would expire meanwhile.
    fixture.vault().await?;
    let joined = RogueWorker::join(fixture, name, schedulable_node()).await?;
    let rogue = joined.context("a worker with a valid join token was rejected")?;
    let session = RogueWorkerSession::open(fixture.address(), &rogue.identity, schedulable_node()).await;
    let mut session = session.context("the rogue worker's session was rejected")?;
    let options = format!("-d --name {} --workload-api --upstream {upstream}", rogue.name);
    let created = fixture.create_service(NodeId::try_from(&*rogue.id)?, &options);
    let assigned = session.wait_for(|message| match message {
        Down::Assignments(assignments) => assignments.put.into_iter().find_map(|assignment| assignment.task),
        _ => None,
    });
    let (created, assigned) = futures::join!(created, assigned);
    created?;
    let task = assigned.context("no task was assigned to the rogue worker")?;
    Ok((session, task))
}

/// Returns the description of a node on which tasks can be scheduled.
fn schedulable_node() -> NodeDescription {
    NodeDescription {
        cpu_millis: 4_000,
        memory_bytes: 4 << 30,
        architecture: std::env::consts::ARCH.to_owned(),
        operating_system: "linux".to_owned(),
        ..NodeDescription::of_this_release()
    }
}
