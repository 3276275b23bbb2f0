//! The program: in no cluster until it joins one, then a member, until its launcher or a signal ends it.

use crate::config::Config;
use crate::description::description;
use crate::keep::Keep;
use crate::local::{self, Command, Standing, Steps};
use crate::member;
use crate::runtime::{Launcher, Runtime};
use anyhow::{Context as _, anyhow};
use bulkhead_identity::join::{self, Attempts, Enrolment};
use bulkhead_identity::seam::{Clock, Entropy};
use bulkhead_identity::ticket::{Ticket, TokenFile};
use bulkhead_launcher::message::{Event, Request, TaskSignal};
use bulkhead_proto::refusal::refuse;
use bulkhead_proto::{Code, Role, wire};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::timeout;

/// How often to look for the ticket file, and first wait after a failed join by itself.
const LOOK: Duration = Duration::from_millis(500);
/// Longest wait after a failed join by itself.
const LONGEST: Duration = Duration::from_secs(15);
/// How long the last answers on the local socket may take.
const DRAIN: Duration = Duration::from_secs(1);
/// How long tasks of an earlier membership may take to go.
const CLEAR: Duration = Duration::from_secs(30);
/// Steps of a join on their way to whoever asked.
const STEPS: usize = 16;

/// Why the program ends when a part of it did that should not.
pub(crate) const ENDED: &str = "a part of this program ended unexpectedly; please report it with this log";

/// What all parts of the program work with, in a cluster or not.
#[derive(Debug)]
pub(crate) struct Node {
    /// The command line.
    pub(crate) config: Config,
    /// What it says of itself.
    pub(crate) description: wire::NodeDescription,
    /// The launcher.
    pub(crate) runtime: Runtime,
    /// The machine's clocks.
    pub(crate) clock: Arc<dyn Clock>,
    /// The machine's random source.
    pub(crate) entropy: Arc<dyn Entropy>,
}

/// What a worker needs of the machine that it runs on.
#[derive(Debug)]
pub struct Machine {
    /// Its clocks.
    pub clock: Arc<dyn Clock>,
    /// Its random source.
    pub entropy: Arc<dyn Entropy>,
    /// Its launcher.
    pub launcher: Launcher,
}

/// Runs until `stop`, until the launcher closes its socket, or until the node has left its cluster; the launcher starts
/// it again then. Tasks run on under their supervisors.
pub async fn run(machine: Machine, config: Config, stop: impl Future<Output = ()>) -> anyhow::Result<()> {
    let driver = tokio::spawn(machine.launcher.driver);
    let (standing, watched) = watch::channel(Standing::Uninitialised);
    let (drain, drained) = oneshot::channel::<()>();
    let drained = async { drop(drained.await) };
    let opened = local::serve(&config.socket(), watched, drained);
    let (server, commands) = opened.context("the local socket cannot be opened")?;
    let mut server = std::pin::pin!(server);
    let node = Node {
        config,
        description: wire::NodeDescription::default(),
        runtime: machine.launcher.runtime,
        clock: machine.clock,
        entropy: machine.entropy,
    };
    let ended = tokio::select! {
        biased;
        () = stop => {
            tracing::info!("ending as asked; tasks run on");
            Ok(())
        }
        driven = driver => match driven {
            Ok(Err(error)) => Err(error).context("the launcher's socket cannot be used"),
            Ok(Ok(())) | Err(_) => {
                tracing::info!("the launcher has closed its socket; ending, tasks run on");
                Ok(())
            }
        },
        // It has nothing left to drain, and a future that has ended must not be polled again.
        served = &mut server => return served.context("the local socket failed").and(Err(anyhow!(ENDED))),
        lived = live(node, machine.launcher.events, &standing, commands) => lived,
    };
    drop(drain);
    // A client that reads no answer is not waited for.
    let _ = timeout(DRAIN, server).await;
    ended
}

async fn live(
    mut node: Node,
    events: mpsc::Receiver<Event>,
    standing: &watch::Sender<Standing>,
    mut commands: mpsc::Receiver<Command>,
) -> anyhow::Result<()> {
    let config = &node.config;
    node.description = description(&node.runtime.probe().await?);
    node.description.calls_port = config.calls_port.into();
    if !config.publish_address.is_unspecified() {
        node.description.publish_address = config.publish_address.to_string();
    }
    let (keep, joined) = match Keep::open(&config.key_file())? {
        Some(keep) => {
            // It may have ended between the key file and the end of its wait for approval.
            Attempts::kept(&config.joining_file(), Role::Worker).forget();
            (keep, None)
        }
        None => {
            let cleared = clear(config, &node.runtime).await;
            cleared.context("could not remove the records of an earlier membership")?;
            Box::pin(uninitialised(&node, standing, &mut commands)).await?
        }
    };
    member::run(node, keep, events, standing, &mut commands, joined).await
}

/// In no cluster nothing may run, and what was known of one is void.
async fn clear(config: &Config, runtime: &Runtime) -> anyhow::Result<()> {
    if let Err(error) = runtime.done(Request::EndProxy).await {
        tracing::debug!(%error, "there is no proxy to end"); // as in simulations
    }
    match std::fs::remove_dir_all(config.records()) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error.into()),
        Ok(()) | Err(_) => {}
    }
    let cleared = timeout(CLEAR, async {
        loop {
            let tasks = runtime.tasks().await?;
            if tasks.is_empty() {
                return Ok(());
            }
            for status in tasks {
                let task = status.task.clone();
                tracing::warn!(task.id = %task, "removing a task that belongs to no cluster");
                if !status.is_alive() {
                    runtime.done(Request::Remove { task }).await?;
                } else {
                    let signal = TaskSignal::Kill;
                    // It may be starting, or have ended meanwhile: the next round tells.
                    drop(runtime.done(Request::Signal { task, signal }).await);
                }
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    });
    cleared.await?
}

/// Waits until the node is admitted. The checklist goes on with the first session.
async fn uninitialised(
    node: &Node,
    standing: &watch::Sender<Standing>,
    commands: &mut mpsc::Receiver<Command>,
) -> anyhow::Result<(Keep, Option<Steps>)> {
    let config = &node.config;
    tracing::info!(socket = %config.socket().display(), "in no cluster; waiting for `bulkhead cluster join` on the local socket");
    let joiner = Joiner {
        node,
        attempts: Attempts::kept(&config.joining_file(), Role::Worker),
        standing,
    };
    let mut by_itself = std::pin::pin!(joiner.join_by_itself());
    loop {
        standing.send_replace(Standing::Uninitialised);
        let command = tokio::select! {
            biased;
            command = commands.recv() => command.context(ENDED)?,
            keep = &mut by_itself => return Ok((keep?, None)),
        };
        let Command::Join { request, steps } = command else {
            let message = "this worker is in no cluster";
            let hint = "there is nothing to leave";
            command.refuse(Code::NotMember, message, hint).await;
            continue;
        };
        // It may wait for an operator, for days; whoever asks for something else hears so.
        let joined = tokio::select! {
            biased;
            joined = Box::pin(joiner.enrol(request, Some(steps.clone()))) => joined?,
            () = turn_away(commands) => return Err(anyhow!(ENDED)),
        };
        if let Some(keep) = joined {
            return Ok((keep, Some(steps)));
        }
    }
}

/// Says no to all commands while a join is under way.
async fn turn_away(commands: &mut mpsc::Receiver<Command>) {
    let message = "this worker is entering a cluster now";
    let hint =
        "wait for it; a wait for approval ends with `bulkhead node approve` or `node reject` at the cluster";
    while let Some(command) = commands.recv().await {
        command.refuse(Code::NotReady, message, hint).await;
    }
}

/// What joins are made from.
struct Joiner<'a> {
    node: &'a Node,
    attempts: Attempts,
    standing: &'a watch::Sender<Standing>,
}

impl Joiner<'_> {
    /// One join. `None` when it failed, which the steps have told.
    async fn enrol(&self, request: wire::JoinRequest, steps: Option<Steps>) -> anyhow::Result<Option<Keep>> {
        let config = &self.node.config;
        let refused = |code, message: String, hint: &str| {
            tracing::warn!(message, hint, "could not join");
            refuse(code, tonic::Code::FailedPrecondition, message, hint)
        };
        let failed = match request.ticket.parse::<Ticket>() {
            Err(error) => refused(
                Code::BadTicket,
                error.to_string(),
                "copy it whole, from `bulkhead cluster ticket create --role worker`",
            ),
            Ok(ticket) => {
                let standing = Standing::Joining("is being admitted".into());
                self.standing.send_replace(standing);
                let (to, from) = mpsc::channel(STEPS);
                // Without a wish it is called after its host, which its description says.
                let wished = Some(request.name).filter(|name| !name.is_empty());
                let enrolment = Enrolment {
                    role: Role::Worker,
                    ticket,
                    addresses: request.addresses,
                    name: wished.or_else(|| config.name.clone()).unwrap_or_default(),
                    require_name: request.require_name,
                    description: self.node.description.clone(),
                    listen: String::new(),
                    advertise: String::new(),
                };
                let (enrolled, ()) = tokio::join!(
                    join::enrol(enrolment, &self.attempts, self.node.clock.as_ref(), to),
                    local::forward(from, steps.clone(), self.standing)
                );
                match enrolled {
                    Ok(enrolled) => {
                        let keep = Keep::create(&config.key_file(), enrolled)?;
                        self.attempts.forget();
                        return Ok(Some(keep));
                    }
                    Err(error) => refused(error.code(), error.to_string(), &error.hint()),
                }
            }
        };
        self.standing.send_replace(Standing::Uninitialised);
        if let Some(steps) = steps {
            drop(steps.send(Err(failed)).await); // whoever asked may have left
        }
        Ok(None)
    }

    /// Goes on with a join that waited for approval when the program ended; then joins with the ticket file of the command
    /// line, over and over; for ever without one.
    async fn join_by_itself(&self) -> anyhow::Result<Keep> {
        let config = &self.node.config;
        let mut wait = LOOK;
        let mut token_file = TokenFile::default();
        loop {
            let request = match (self.attempts.pending(), &config.ticket_file) {
                (Some(pending), _) => Some(pending),
                (None, None) => return std::future::pending().await,
                (None, Some(file)) => token_file.poll(file).map(|ticket| wire::JoinRequest {
                    ticket: ticket.to_string(),
                    addresses: config.join.clone(),
                    ..Default::default()
                }),
            };
            if let Some(request) = request {
                if let Some(keep) = Box::pin(self.enrol(request, None)).await? {
                    return Ok(keep);
                }
                wait = (wait * 2).min(LONGEST);
            }
            tokio::time::sleep(wait).await;
        }
    }
}
