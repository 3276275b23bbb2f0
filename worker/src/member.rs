//! The worker as a member of a cluster. It runs the agent, the session, the proxy's link and the upkeep of its certificate, until one of them
//! ends or the node leaves.

use crate::agent::Agent;
use crate::agent::shell::DISK;
use crate::image::BlobStore;
use crate::keep::Keep;
use crate::local::{Command, Standing, Steps};
use crate::program::{ENDED, Node};
use crate::records::Records;
use crate::session::{Connected, ManagerFetch, Session};
use crate::{carrier, onward, upkeep};
use anyhow::{Context as _, anyhow};
use bulkhead_identity::seam::random;
use bulkhead_launcher::message::Event;
use bulkhead_proto::refusal::refuse;
use bulkhead_proto::{Code, wire};
use futures::FutureExt as _;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;
use wire::dispatcher_client::DispatcherClient;

/// Bytes of image blobs that one node keeps.
const IMAGE_BYTES: u64 = 64 << 30;
/// How long `join` waits for the first session. The node goes on trying after that.
const FIRST_SESSION: Duration = Duration::from_secs(30);
/// How long a manager is waited for that is told that this node leaves.
const WITHDRAW: Duration = Duration::from_secs(15);
/// Messages between session and agent.
const QUEUE: usize = 16;

/// What all parts of a member work with.
#[derive(Debug)]
pub(crate) struct Member {
    pub(crate) node: Node,
    /// Its key file.
    pub(crate) keep: Keep,
    /// With which manager the session is.
    pub(crate) connected: watch::Sender<Option<Connected>>,
    /// What managers told last: where they are, what the cluster trusts, and which key ring it has.
    pub(crate) told: watch::Sender<wire::Managers>,
}

/// Runs until the node has left the cluster, or cannot go on. `joined` is the checklist that waits for a first session.
pub(crate) async fn run(
    node: Node,
    keep: Keep,
    events: mpsc::Receiver<Event>,
    standing: &watch::Sender<Standing>,
    commands: &mut mpsc::Receiver<Command>,
    joined: Option<Steps>,
) -> anyhow::Result<()> {
    let member = Arc::new(Member {
        told: watch::Sender::new(wire::Managers {
            managers: keep.managers(),
            ..Default::default()
        }),
        connected: watch::Sender::default(),
        node,
        keep,
    });
    standing.send_replace(Standing::Member(member.clone()));
    let mut needed = start(&member, events)?;
    let _joining =
        joined.map(|steps| AbortOnDropHandle::new(tokio::spawn(first_session(member.clone(), steps))));
    loop {
        let command = tokio::select! {
            biased;
            Some(ended) = needed.join_next() => return ended.context(ENDED)?.and(Err(anyhow!(ENDED))),
            command = commands.recv() => command.context(ENDED)?,
        };
        let name = member.keep.name.clone();
        let Command::Leave { force, answer } = command else {
            let message = format!("this worker is the node '{name}' of a cluster");
            let hint = "to join another cluster, run `bulkhead cluster leave` on it first";
            command.refuse(Code::AlreadyMember, &message, hint).await;
            continue;
        };
        let withdrawn = async {
            if !force {
                is_idle(&member).await?;
            }
            withdraw(&member).await
        };
        let told = match withdrawn.await {
            Err(refusal) if !force => {
                drop(answer.send(Err(refusal)));
                continue;
            }
            told => told.is_ok(),
        };
        // First the key: what is left of a membership without one is cleared at the next start.
        std::fs::remove_file(member.node.config.key_file()).context("could not remove the key file")?;
        tracing::info!(target: "audit", told, "this node has left its cluster");
        drop(answer.send(Ok(wire::LeaveResponse { told, name })));
        return Ok(());
    }
}

/// Starts all parts. Each is needed: where one ends, the program does.
fn start(member: &Arc<Member>, events: mpsc::Receiver<Event>) -> anyhow::Result<JoinSet<anyhow::Result<()>>> {
    let node = &member.node;
    let clock = member.node.clock.clone();
    let records = Records::open(&node.config.records()).context(DISK)?;
    let blobs = BlobStore::open(&node.config.data.join("images"), IMAGE_BYTES).context(DISK)?;
    let fetch = ManagerFetch::new(member.connected.subscribe());
    let (unopened, ports) = watch::channel(carrier::Unopened::new());
    let now_ms = move || clock.now_ms();
    let agent = Agent::new(node.runtime.clone(), blobs, records, fetch, ports, now_ms).context(DISK)?;
    let (count, counts) = mpsc::channel(QUEUE);
    let (inputs, from_session) = mpsc::channel(QUEUE);
    let (to_session, outputs) = mpsc::channel(QUEUE);
    let session = Session {
        identity: member.keep.identity.clone(),
        description: node.description.clone(),
        told: member.told.clone(),
        connected: member.connected.clone(),
        runtime: node.runtime.clone(),
        count,
        known: agent.known.subscribe(),
        inputs,
        outputs,
        clock: node.clock.clone(),
    };
    // Without randomness workers merely begin at the same manager.
    let seed = random(&*node.entropy).map_or(0, u64::from_le_bytes);

    let mut needed = JoinSet::new();
    // Logs are sent on where this host's administrator wants that.
    if let Some(place) = node.config.send_logs.clone() {
        let anchor = onward::authorities(node.config.send_logs_ca.as_deref()).context("--send-logs-ca")?;
        let sender = onward::Sender::new(place, anchor);
        needed.spawn(onward::run(member.clone(), sender, agent.logged.subscribe()).map(Ok));
    }
    needed.spawn(carrier::run(member.clone(), agent.carried.subscribe(), unopened, counts).map(Ok));
    needed.spawn(session.run(seed).map(Ok));
    needed.spawn(upkeep::run(member.clone()).map(Ok));
    needed.spawn(agent.run(from_session, to_session, events));
    Ok(needed)
}

/// The last step of a join: the first session.
async fn first_session(member: Arc<Member>, steps: Steps) {
    let say = async |state: wire::StepState, detail: String, hint: &str| {
        let step = wire::JoinProgress {
            step: "stream".into(),
            state: state.into(),
            detail,
            hint: hint.into(),
            node_id: member.keep.identity.subject().node.to_wire(),
            ..Default::default()
        };
        drop(steps.send(Ok(step)).await); // whoever asked may have left
    };
    let waits = "waits for a session with a manager".to_owned();
    say(wire::StepState::Started, waits, "").await;
    match timeout(FIRST_SESSION, Connected::wait(member.connected.subscribe())).await {
        Ok(Connected { manager, .. }) => {
            let detail = format!("session with the manager at {manager}");
            say(wire::StepState::Done, detail, "").await;
        }
        Err(_elapsed) => {
            let detail = format!("no manager began a session within {} s", FIRST_SESSION.as_secs());
            let hint = "the node is admitted and goes on trying; its log says why it does not succeed";
            say(wire::StepState::Failed, detail, hint).await;
        }
    }
}

/// Asks a manager to remove this node.
async fn withdraw(member: &Member) -> Result<(), Status> {
    let unheard = || {
        refuse(
            Code::NoQuorum,
            tonic::Code::Unavailable,
            "no manager could be told that this node leaves",
            "try again once a manager answers, or leave with --force and remove the node with `bulkhead node rm`",
        )
    };
    let channel = member.connected.borrow().as_ref().map(|it| it.channel.clone());
    let mut client = DispatcherClient::new(channel.ok_or_else(unheard)?);
    let request_id = random::<16>(&*member.node.entropy).map_err(|_| unheard())?.into();
    let asked = client.withdraw(wire::WithdrawRequest { request_id });
    let answer = timeout(WITHDRAW, asked).await.map_err(|_| unheard())?;
    answer.map(drop).map_err(|error| {
        tracing::warn!(%error, "the cluster was not told that this node leaves");
        unheard()
    })
}

/// Refuses where tasks run on this node.
async fn is_idle(member: &Member) -> Result<(), Status> {
    let name = &member.keep.name;
    let hint = "see this worker's log";
    let tasks = member.node.runtime.tasks().await;
    let tasks =
        tasks.map_err(|error| refuse(Code::Internal, tonic::Code::Internal, error.to_string(), hint))?;
    match tasks.iter().filter(|it| it.is_alive()).count() {
        0 => Ok(()),
        count => Err(refuse(
            Code::InUse,
            tonic::Code::FailedPrecondition,
            format!("{count} tasks run on the node '{name}'"),
            format!(
                "move them with `bulkhead node drain {name}`, or end them with `bulkhead cluster leave --force`"
            ),
        )),
    }
}
