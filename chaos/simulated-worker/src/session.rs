//! The dispatcher sessions of a simulated worker.

use std::sync::Arc;

use anyhow::{Context as _, anyhow};
use bulkhead_identity::enrollment::reenroll::CertificateRenewalError;
use bulkhead_identity::enrollment::renewal::CertificateRenewal;
use bulkhead_identity::root_rotation::{self, AnnouncedRootCertificates, RootRotationAction};
use bulkhead_identity::tls::{self, ExpectedServerIdentity};
use bulkhead_identity::{Identity, TrustBundle};
use bulkhead_platform::environment::{Clock as _, SystemClock, SystemEntropy};
use bulkhead_proto::limits;
use bulkhead_proto::wire::dispatcher_client::DispatcherClient;
use bulkhead_proto::wire::exec_output::Message as Output;
use bulkhead_proto::wire::node_report::Report;
use bulkhead_proto::wire::session_down::Message as Down;
use bulkhead_proto::wire::session_up::Message as Up;
use bulkhead_proto::wire::{
    ExecEnd, ExecOutput, Heartbeat, LogUp, Managers, NodeReport, SessionHello, SessionUp,
};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Code;
use tonic::transport::Channel;

use super::{RETRY_DELAY, RETRY_TIMEOUT, STOPPED_MESSAGE, WorkerSessionState, description, reports, tasks};

/// The capacity of a session's outgoing message queue.
const QUEUE_CAPACITY: usize = 64;
/// The time between two disk generations, as in a real worker.
const GENERATION_INTERVAL_MS: u64 = 5_000;
/// The delay before retrying a renewal that the manager deferred.
const RENEWAL_RETRY_DELAY: std::time::Duration = std::time::Duration::from_millis(5);

/// Keeps a simulated worker connected to a manager indefinitely, and switches to the next manager after each
/// failure.
pub(crate) async fn maintain_session(
    identity: Identity,
    name: String,
    managers: Vec<String>,
    sessions: watch::Sender<WorkerSessionState>,
) {
    let mut at = 0;
    while let Some(manager) = managers.get(at % managers.len().max(1)) {
        // The next session starts from the then-current state, whatever closed this one.
        if let Err(error) = run_session(&identity, &name, manager, &sessions).await {
            tracing::debug!(name, manager, %error, "session closed");
            at += 1;
        }
        sessions.send_modify(|now| now.is_connected = false);
        sleep(RETRY_DELAY).await;
    }
}

/// Runs one session (a worker's stream to a manager) until the manager closes it or the worker's credentials
/// change.
async fn run_session(
    identity: &Identity,
    name: &str,
    manager: &str,
    sessions: &watch::Sender<WorkerSessionState>,
) -> anyhow::Result<()> {
    let channel = tls::channel(identity, manager, ExpectedServerIdentity::AnyManager)?;
    let mut client =
        DispatcherClient::new(channel.clone()).max_decoding_message_size(limits::MAX_MESSAGE_BYTES);
    let (up, messages) = mpsc::channel(QUEUE_CAPACITY);
    let send = async |message: Up| {
        let message = Some(message);
        up.send(SessionUp { message }).await.context(STOPPED_MESSAGE)
    };
    let closed = |status: tonic::Status| anyhow!("the manager closed the session: {}", status.message());
    let clock = SystemClock::start();
    // The generation follows the clock, so it rises like that of a real worker, and needs no file.
    let generation = || clock.now_ms().unsigned_abs() / GENERATION_INTERVAL_MS;
    send(Up::Hello(SessionHello {
        disk_generation: generation(),
        description: Some(description(name)),
        trusts: identity.current().bundle.key_ids(),
        ..Default::default()
    }))
    .await?;
    let opened = client.session(ReceiverStream::new(messages)).await;
    let mut down = opened.map_err(closed)?.into_inner();
    let mut heartbeat = interval(limits::WORKER_HEARTBEAT_INTERVAL);
    heartbeat.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut sequence = 0;
    loop {
        let received = tokio::select! {
            biased;
            received = down.message() => received.map_err(closed)?.context(STOPPED_MESSAGE)?,
            _ = heartbeat.tick() => {
                send(Up::Heartbeat(Heartbeat { now: clock.now_ms(), disk_generation: generation(), ..Default::default() })).await?;
                continue;
            }
        };
        match received.message {
            Some(Down::Welcome(_)) => sessions.send_modify(|now| {
                now.count += 1;
                now.is_connected = true;
            }),
            Some(Down::Assignments(assignments)) => {
                for message in tasks::respond(assignments, &mut sequence, clock.now_ms()) {
                    send(message).await?;
                }
            }
            Some(Down::Managers(managers)) => {
                if update_credentials(identity, &managers, &channel).await? {
                    return Ok(());
                }
            }
            Some(Down::Logs(request)) => {
                let query = request.query.and_then(|query| query.query);
                let report = query.map(|query| reports::respond(&query, name, clock.now_ms()));
                drop(tokio::spawn(respond_to_logs(
                    request.stream,
                    report,
                    client.clone(),
                )));
            }
            Some(Down::Exec(request)) => drop(tokio::spawn(reject_exec(request.stream, client.clone()))),
            Some(
                Down::StatusAck(_)
                | Down::Heartbeat(_)
                | Down::Published(_)
                | Down::Identities(_)
                | Down::CopyOrders(_),
            )
            | None => {}
        }
    }
}

/// Updates the worker's credentials to match the trust bundle and the issuing root CA that the manager sent.
/// Returns whether the credentials changed, in which case the worker needs a new session.
async fn update_credentials(
    identity: &Identity,
    managers: &Managers,
    channel: &Channel,
) -> anyhow::Result<bool> {
    let current = identity.current();
    let announced = AnnouncedRootCertificates {
        roots: &managers.roots,
        previous_root: None,
        issuer: &managers.issuer,
    };
    match root_rotation::next_action(&current, &announced) {
        None => return Ok(false),
        Some(RootRotationAction::Trust) => {
            let bundle = TrustBundle::from_ders(managers.roots.clone())?;
            identity.replace(Arc::new(current.with_bundle(bundle)))?;
        }
        Some(RootRotationAction::Renew) => drop(renew(identity, channel).await?),
    }
    Ok(true)
}

/// Renews the key and certificate over an open channel. Returns the number of times that a manager deferred
/// the renewal.
///
/// # Errors
/// Fails if the renewal is denied, or is still deferred after 30 seconds.
pub async fn renew(identity: &Identity, channel: &Channel) -> anyhow::Result<usize> {
    let (deadline, mut deferrals) = (Instant::now() + RETRY_TIMEOUT, 0);
    let renewal = CertificateRenewal::new(&SystemEntropy)?;
    let credentials = loop {
        match renewal.send(channel.clone()).await {
            Err(CertificateRenewalError::Rpc(status))
                if status.code() == Code::Unavailable && Instant::now() < deadline =>
            {
                deferrals += 1;
                sleep(RENEWAL_RETRY_DELAY).await;
            }
            renewed => break renewed.context("a simulated worker failed to renew its certificate")?,
        }
    };
    identity.replace(Arc::new(credentials))?;
    Ok(deferrals)
}

/// Responds to a query with its report, and to any other log request with an error. The client may have disconnected.
async fn respond_to_logs(stream: u64, report: Option<Report>, mut client: DispatcherClient<Channel>) {
    let error = if report.is_some() {
        ""
    } else {
        tasks::SIMULATED_MESSAGE
    };
    let part = LogUp {
        stream,
        error: error.into(),
        report: Some(NodeReport { report }),
        complete: true,
        ..Default::default()
    };
    let _ = client.push_logs(tokio_stream::once(part)).await;
}

/// Responds to an exec request with an error. The client may have disconnected.
async fn reject_exec(stream: u64, mut client: DispatcherClient<Channel>) {
    let end = ExecEnd {
        error: tasks::SIMULATED_MESSAGE.into(),
        ..Default::default()
    };
    let messages = [Output::Stream(stream), Output::End(end)];
    let messages = messages.map(|output| ExecOutput {
        message: Some(output),
    });
    if let Ok(response) = client.serve_exec(tokio_stream::iter(messages)).await {
        let mut input = response.into_inner();
        while let Ok(Some(_)) = input.message().await {} // until the manager has received the error
    }
}
