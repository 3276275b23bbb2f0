//! The sessions of a simulated worker, one after the other.

use std::sync::Arc;

use anyhow::{Context as _, anyhow};
use bulkhead_identity::comeback::ComebackError;
use bulkhead_identity::follow::{self, Due, Renewal, Told};
use bulkhead_identity::seam::{Clock as _, SystemClock, SystemEntropy};
use bulkhead_identity::tls::{self, Expect};
use bulkhead_identity::{Bundle, Identity};
use bulkhead_proto::limits;
use bulkhead_proto::wire::dispatcher_client::DispatcherClient;
use bulkhead_proto::wire::exec_output::Message as Output;
use bulkhead_proto::wire::session_down::Message as Down;
use bulkhead_proto::wire::session_up::Message as Up;
use bulkhead_proto::wire::{ExecEnd, ExecOutput, LogUp, Managers, SessionHello, SessionUp, SignOfLife};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Code;
use tonic::transport::Channel;

use super::{AGAIN, GONE, PATIENCE, Sessions, description, tasks};

/// Messages of a session that may wait.
const QUEUE: usize = 64;
/// A renewal that was put off is asked for again after this.
const PAUSE: std::time::Duration = std::time::Duration::from_millis(5);

/// Holds a session at one manager after the other, for ever.
pub(crate) async fn attend(
    identity: Identity,
    name: String,
    managers: Vec<String>,
    sessions: watch::Sender<Sessions>,
) {
    let mut at = 0;
    while let Some(manager) = managers.get(at % managers.len().max(1)) {
        // Whatever ended it, the next one begins with what is true then.
        if let Err(end) = session(&identity, &name, manager, &sessions).await {
            tracing::debug!(name, manager, %end, "a session ended");
            at += 1;
        }
        sessions.send_modify(|now| now.stands = false);
        sleep(AGAIN).await;
    }
}

/// One session, until the manager ends it or the worker has new credentials.
async fn session(
    identity: &Identity,
    name: &str,
    manager: &str,
    sessions: &watch::Sender<Sessions>,
) -> anyhow::Result<()> {
    let channel = tls::channel(identity, manager, Expect::AnyManager)?;
    let mut client = DispatcherClient::new(channel.clone()).max_decoding_message_size(limits::MESSAGE_BYTES);
    let (up, messages) = mpsc::channel(QUEUE);
    let say = async |message: Up| {
        let message = Some(message);
        up.send(SessionUp { message }).await.context(GONE)
    };
    let ended = |status: tonic::Status| anyhow!("the manager ended it: {}", status.message());
    say(Up::Hello(SessionHello {
        description: Some(description(name)),
        trusts: identity.current().bundle.key_ids(),
        ..Default::default()
    }))
    .await?;
    let opened = client.session(ReceiverStream::new(messages)).await;
    let mut down = opened.map_err(ended)?.into_inner();
    let mut pulse = interval(limits::WORKER_HEARTBEAT);
    pulse.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let clock = SystemClock::start();
    let mut sequence = 0;
    loop {
        let heard = tokio::select! {
            biased;
            heard = down.message() => heard.map_err(ended)?.context(GONE)?,
            _ = pulse.tick() => {
                say(Up::Alive(SignOfLife { now: clock.now_ms() })).await?;
                continue;
            }
        };
        match heard.message {
            Some(Down::Welcome(_)) => sessions.send_modify(|now| {
                now.begun += 1;
                now.stands = true;
            }),
            Some(Down::Assignments(told)) => {
                for message in tasks::answer(told, &mut sequence, clock.now_ms()) {
                    say(message).await?;
                }
            }
            Some(Down::Managers(told)) => {
                if follow(identity, &told, &channel).await? {
                    return Ok(());
                }
            }
            Some(Down::Logs(asked)) => drop(tokio::spawn(no_log(asked.stream, client.clone()))),
            Some(Down::Exec(asked)) => drop(tokio::spawn(no_program(asked.stream, client.clone()))),
            Some(Down::StatusAck(_) | Down::Beat(_) | Down::Published(_)) | None => {}
        }
    }
}

/// Trusts and uses what the manager says; whether that changed, which asks for a new session.
async fn follow(identity: &Identity, told: &Managers, channel: &Channel) -> anyhow::Result<bool> {
    let current = identity.current();
    let said = Told {
        roots: &told.roots,
        former: None,
        issuer: &told.issuer,
    };
    match follow::due(&current, &said) {
        None => return Ok(false),
        Some(Due::Trust) => {
            let bundle = Bundle::from_ders(told.roots.clone())?;
            identity.replace(Arc::new(current.with_bundle(bundle)))?;
        }
        Some(Due::Renew) => drop(renew(identity, channel).await?),
    }
    Ok(true)
}

/// Gets a new key and certificate over a connection that stands; how often a manager put it off.
///
/// # Errors
/// Where none came for half a minute.
pub async fn renew(identity: &Identity, channel: &Channel) -> anyhow::Result<usize> {
    let (end, mut put_off) = (Instant::now() + PATIENCE, 0);
    let renewal = Renewal::new(&SystemEntropy)?;
    let credentials = loop {
        match renewal.ask(channel.clone()).await {
            Err(ComebackError::Refused(status))
                if status.code() == Code::Unavailable && Instant::now() < end =>
            {
                put_off += 1;
                sleep(PAUSE).await;
            }
            renewed => break renewed.context("a simulated worker was not certified anew")?,
        }
    };
    identity.replace(Arc::new(credentials))?;
    Ok(put_off)
}

/// Answers who asks for a log. That one may have left.
async fn no_log(stream: u64, mut client: DispatcherClient<Channel>) {
    let part = LogUp {
        stream,
        error: tasks::NOTHING.into(),
        ..Default::default()
    };
    let _ = client.push_logs(tokio_stream::once(part)).await;
}

/// Answers who asks for a program beside a task. That one may have left.
async fn no_program(stream: u64, mut client: DispatcherClient<Channel>) {
    let end = ExecEnd {
        error: tasks::NOTHING.into(),
        ..Default::default()
    };
    let said = [Output::Stream(stream), Output::End(end)];
    let said = said.map(|it| ExecOutput { message: Some(it) });
    if let Ok(answered) = client.serve_exec(tokio_stream::iter(said)).await {
        let mut input = answered.into_inner();
        while let Ok(Some(_)) = input.message().await {} // until the manager has taken it
    }
}
