//! The worker's session with a manager: one stream, on which it sends heartbeats and reports, and receives
//! assignments and requests.
//!
//! It decides only whom to speak with and when to give a manager up; what assignments mean is the agent's. A session
//! ends with the first thing that does not fit, and the next one begins with the complete state, so a lost message
//! costs a new session and nothing else.

mod budget;
mod exec_streams;
mod fetch;
mod log_streams;
mod retry;

pub use fetch::ManagerFetch;

use crate::agent::{AssignmentError, Input, Known, Output, Seen};
use crate::carrier::Counts;
use crate::runtime::Runtime;
use crate::{chain, tell};
use budget::Budget;
use bulkhead_identity::acquaintance::{Acquaintance, Believed};
use bulkhead_identity::bundle::ROOTS;
use bulkhead_identity::certificate::CERTIFICATE_BYTES;
use bulkhead_identity::seam::Clock;
use bulkhead_identity::{DialError, Identity, tls};
use bulkhead_proto::limits;
use bulkhead_proto::timeouts::{self, NODE_TIMEOUTS, Timeouts};
use bulkhead_proto::wire;
use futures::TryFutureExt as _;
use log_streams::LogStreams;
use retry::Retry;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, sleep, sleep_until, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use wire::dispatcher_client::DispatcherClient;
use wire::session_down::Message as Down;
use wire::session_up::Message as Up;

/// The pace of signs of life that a manager may ask for.
const HEARTBEATS: std::ops::RangeInclusive<Duration> = Duration::from_millis(50)..=limits::WORKER_HEARTBEAT;
/// Messages on their way up. A full queue holds reports back, never signs of life of a stream that still moves.
const QUEUE: usize = 16;
/// Managers of one cluster, and characters of an address.
const MANAGERS: (usize, usize) = (64, 300);

/// The manager that this node has a session with.
#[derive(Debug, Clone)]
pub struct Connected {
    /// Its address, as it was dialled.
    pub manager: String,
    /// The connection, for what is asked beside the stream.
    pub channel: Channel,
}

impl Connected {
    /// Waits until there is a session.
    pub(crate) async fn wait(mut watched: watch::Receiver<Option<Connected>>) -> Connected {
        let session = watched.wait_for(Option::is_some).await.ok();
        match session.and_then(|it| it.clone()) {
            Some(session) => session,
            None => std::future::pending().await, // the program ends
        }
    }
}

/// Why a session ended.
#[derive(Debug, thiserror::Error)]
enum End {
    #[error("the address cannot be used")]
    Dial(#[from] DialError),
    #[error("the manager refused")]
    Refused(#[from] Box<tonic::Status>),
    #[error("the manager did not answer in time")]
    Late,
    #[error("the manager closed the stream")]
    Closed,
    #[error("the manager was silent for {} ms", .0.as_millis())]
    Silent(Duration),
    #[error("the manager sent {0}, which is not expected")]
    Unfitting(&'static str),
    #[error(transparent)]
    Assignments(#[from] AssignmentError),
    #[error("this node has a new certificate")]
    Rekeyed,
    #[error("the host is shutting down")]
    HostShutdown,
    #[error("the agent has ended")]
    AgentEnded,
}

/// What a session is made of.
#[derive(Debug)]
pub struct Session {
    /// Who this node is.
    pub identity: Identity,
    /// What it says of itself.
    pub description: wire::NodeDescription,
    /// Where managers are, what the cluster trusts, and which root signs; a session keeps it up to date.
    pub told: watch::Sender<wire::Managers>,
    /// With whom the session is, for others.
    pub connected: watch::Sender<Option<Connected>>,
    /// For logs, and programs beside tasks.
    pub runtime: Runtime,
    /// For what was called on this node.
    pub count: mpsc::Sender<Counts>,
    /// What the agent knows.
    pub known: watch::Receiver<Known>,
    /// To the agent.
    pub inputs: mpsc::Sender<Input>,
    /// From the agent.
    pub outputs: mpsc::Receiver<Output>,
    /// For signs of life.
    pub clock: Arc<dyn Clock>,
}

impl Session {
    /// Keeps a session with some manager until the agent ends. `seed` spreads the workers over managers and times.
    pub async fn run(mut self, seed: u64) {
        let mut retry = Retry::new(seed);
        let acquaintance = Acquaintance::default();
        // Programs beside tasks go on while another session begins.
        let mut execs = Streams::new();
        let mut node_timeout = Timeouts::DEFAULT.node;
        loop {
            let Some(Believed { managers, expect }) = self.believed(&acquaintance).await else {
                return;
            };
            let managers: Vec<String> = managers.into_iter().map(|one| one.address).collect();
            let mut worked = false;
            if let Some(manager) = retry.next(&managers) {
                let open_timeout = retry.open_timeout(managers.len(), node_timeout);
                let end = match self.begin(manager, expect, open_timeout).await {
                    Err(end) => end,
                    Ok(stream) => {
                        let Err(end) = self.carry(manager, stream, &mut execs, &mut node_timeout).await;
                        worked = true;
                        acquaintance.in_touch();
                        end
                    }
                };
                self.connected.send_replace(None);
                match end {
                    End::AgentEnded => return,
                    End::Rekeyed | End::HostShutdown => {
                        tracing::info!(reason = %end, "starting a new session");
                        retry.stay();
                        continue;
                    }
                    end => tracing::warn!(manager, error = %chain(&end), "the session ended"),
                }
            }
            let wait = sleep(retry.wait(worked, managers.len()));
            if self.beside_agent(wait).await.is_none() {
                return;
            }
        }
    }

    /// Does something while the agent may not be held up: what it says meanwhile is for no session, and a new one is told everything again.
    /// `None` once it has ended.
    async fn beside_agent<T>(&mut self, doing: impl Future<Output = T>) -> Option<T> {
        tokio::pin!(doing);
        loop {
            tokio::select! {
                biased;
                done = &mut doing => return Some(done),
                output = self.outputs.recv() => drop(output?),
            }
        }
    }

    /// Whom to call now: nobody where none can be believed. `None` once the agent has ended.
    async fn believed(&mut self, acquaintance: &Acquaintance) -> Option<Believed> {
        let managers = self.told.borrow().managers.clone();
        if managers.is_empty() {
            tracing::error!("no manager's address is known: join the cluster again");
        }
        let current = self.identity.current();
        let believed = acquaintance.believed(&current, &managers);
        let believed = self.beside_agent(believed).await?;
        Some(believed.unwrap_or_else(|doubt| {
            tracing::warn!(
                %doubt,
                "this node was offline, and needs more than one manager to confirm who the managers are: start the others, or join again if they are gone for ever"
            );
            Believed::nobody()
        }))
    }

    /// Opens the stream and hears the manager's first word.
    async fn begin(&mut self, manager: &str, expect: tls::Expect, open: Duration) -> Result<Stream, End> {
        // From before the stream is opened: a certificate that comes meanwhile is not the one that it is opened with.
        let rekeyed = self.identity.changed();
        let channel = tls::channel(&self.identity, manager, expect)?;
        let (up, messages) = mpsc::channel(QUEUE);
        let known = self.known.borrow().clone();
        let mut description = self.description.clone();
        if known.host_shutting_down {
            // The node becomes not-ready, so the scheduler places the replacements of its tasks elsewhere.
            description.sandbox_error = End::HostShutdown.to_string();
        }
        let hello = Up::Hello(wire::SessionHello {
            description: Some(description),
            seen_epoch: known.seen.epoch,
            seen_index: known.seen.index,
            trusts: self.identity.current().bundle.key_ids(),
            task_ids: known.tasks.iter().map(|task| task.to_wire()).collect(),
        });
        up.try_send(message(hello)).map_err(|_| End::Closed)?;
        let mut client = DispatcherClient::new(channel.clone())
            .max_decoding_message_size(limits::MESSAGE_BYTES)
            .max_encoding_message_size(limits::MESSAGE_BYTES);
        let opened = async move {
            let opened = client.session(ReceiverStream::new(messages)).await;
            let mut down = opened.map_err(Box::new)?.into_inner();
            let first = down.message().await.map_err(Box::new)?.ok_or(End::Closed)?;
            Ok::<_, End>((down, first))
        };
        let opened = self.beside_agent(timeout(open, opened)).await;
        let (down, first) = opened.ok_or(End::AgentEnded)?.map_err(|_| End::Late)??;
        let Some(Down::Welcome(welcome)) = first.message else {
            return Err(End::Unfitting("a first message that is not a welcome"));
        };
        if welcome.node_id != self.identity.subject().node.as_bytes() {
            return Err(End::Unfitting("another node's welcome"));
        }
        let (seen, got) = (self.known.borrow().seen, seen(&welcome));
        if got < seen {
            return Err(AssignmentError::Stale { seen, got }.into());
        }
        Ok(Stream {
            up,
            down,
            channel,
            welcome,
            rekeyed,
            announced_shutdown: known.host_shutting_down,
        })
    }

    /// Moves messages until something ends the session. Keeps `node_timeout` at the value that the manager sent last.
    async fn carry(
        &mut self,
        manager: &str,
        mut stream: Stream,
        execs: &mut Streams,
        node_timeout: &mut Duration,
    ) -> Result<Infallible, End> {
        let up = stream.up;
        let channel = stream.channel;
        let welcome = stream.welcome;
        while self.outputs.try_recv().is_ok() {} // of an earlier session
        tracing::info!(manager, node.name = welcome.name, "session with a manager");
        let mut log_streams = Streams::new();
        let logs = Arc::new(LogStreams {
            runtime: self.runtime.clone(),
            count: self.count.clone(),
            budget: Budget::new(),
        });
        let pace = match welcome.heartbeat_ms {
            0 => limits::WORKER_HEARTBEAT,
            asked => Duration::from_millis(asked),
        };
        let mut heartbeat = tokio::time::interval(pace.clamp(*HEARTBEATS.start(), *HEARTBEATS.end()));
        heartbeat.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut heard = Instant::now();
        *node_timeout = timeouts::clamp(welcome.node_timeout_ms, &NODE_TIMEOUTS);
        let mut clock_is_off = false; // it is said once a session
        // What the agent has no room for yet; the stream waits meanwhile.
        let mut pending = Some(Input::Welcome(seen(&welcome)));
        self.connected.send_replace(Some(Connected {
            manager: manager.to_owned(),
            channel: channel.clone(),
        }));
        loop {
            let silence = Timeouts::session(*node_timeout);
            // Each branch is cancel-safe: a message is taken whole or stays where it is.
            tokio::select! {
                biased;
                _ = heartbeat.tick() => {
                    let now = self.clock.now_ms();
                    // No room: nothing has moved since the last one, and silence will end the session.
                    let _ = up.try_send(message(Up::Alive(wire::SignOfLife { now })));
                }
                _ = stream.rekeyed.changed() => return Err(End::Rekeyed),
                true = host_shutdown(&mut self.known), if !stream.announced_shutdown => return Err(End::HostShutdown),
                room = self.inputs.reserve(), if pending.is_some() => {
                    let room = room.map_err(|_| End::AgentEnded)?;
                    if let Some(input) = pending.take() {
                        room.send(input);
                    }
                    heard = Instant::now(); // it was this side that did not listen
                }
                output = next_output(&up, &mut self.outputs) => {
                    let (room, output) = output?;
                    room.send(message(output?));
                }
                down = stream.down.message(), if pending.is_none() => {
                    heard = Instant::now();
                    let down = down.map_err(Box::new)?.ok_or(End::Closed)?;
                    match down.message {
                        Some(Down::Beat(beat)) => {
                            *node_timeout = timeouts::clamp(beat.node_timeout_ms, &NODE_TIMEOUTS);
                            clock_is_off = clock_is_off || self.is_clock_off(manager, beat.now);
                        }
                        Some(Down::Assignments(update)) => pending = Some(Input::Assignments(Box::new(update))),
                        Some(Down::StatusAck(ack)) => pending = Some(Input::Acknowledged(ack.sequence)),
                        Some(Down::Managers(list)) => self.learn(list)?,
                        Some(Down::Published(list)) => pending = Some(Input::Published(list)),
                        Some(Down::Logs(request)) => open(&mut log_streams, request.stream, |others| {
                            logs.clone().serve(request, others, channel.clone())
                        }),
                        Some(Down::Exec(request)) => open(execs, request.stream, |others| {
                            exec_streams::serve(request, others, self.runtime.clone(), channel.clone())
                        }),
                        Some(Down::Welcome(_)) => return Err(End::Unfitting("a second welcome")),
                        None => return Err(End::Unfitting("a message of a kind unknown here")),
                    }
                }
                () = sleep_until(heard + silence), if pending.is_none() => return Err(End::Silent(silence)),
            }
        }
    }

    fn learn(&self, message: wire::Managers) -> Result<(), End> {
        let list = &message.managers;
        let fits = |address: &str| !address.is_empty() && address.len() <= MANAGERS.1;
        if list.is_empty() || list.len() > MANAGERS.0 || !list.iter().all(|one| fits(&one.address)) {
            return Err(End::Unfitting("an empty or oversized list of managers"));
        }
        let fits = |root: &Vec<u8>| root.len() <= CERTIFICATE_BYTES;
        if message.roots.len() > ROOTS || !message.roots.iter().all(fits) {
            return Err(End::Unfitting("an oversized list of roots"));
        }
        tell(&self.told, message);
        Ok(())
    }

    /// Whether this machine's clock is far off its manager's, which is said: certificates are judged by it here.
    fn is_clock_off(&self, manager: &str, theirs: i64) -> bool {
        let ahead_ms = self.clock.now_ms().saturating_sub(theirs);
        let is_off = u128::from(ahead_ms.unsigned_abs()) > limits::CLOCK_SKEW.as_millis();
        if is_off {
            tracing::warn!(
                manager,
                ahead_ms,
                "this machine's clock is far off the manager's: set it"
            );
        }
        is_off
    }
}

/// An open stream.
struct Stream {
    up: mpsc::Sender<wire::SessionUp>,
    down: tonic::Streaming<wire::SessionDown>,
    channel: Channel,
    /// The manager's first word.
    welcome: wire::Welcome,
    /// Changes when this node has another certificate than the stream was opened with.
    rekeyed: watch::Receiver<u64>,
    /// Whether the first message said that the host is shutting down.
    announced_shutdown: bool,
}

/// Streams that this worker opened beside the session, for logs or programs. Dropping it ends them.
type Streams = JoinSet<()>;

/// Serves one more of them, which the manager knows by this number. `serve` is told how many others there are.
fn open<F>(streams: &mut Streams, stream: u64, serve: impl FnOnce(usize) -> F)
where
    F: Future<Output = Result<(), tonic::Status>> + Send + 'static,
{
    while streams.try_join_next().is_some() {}
    let ended = move |error| tracing::debug!(stream, %error, "a stream beside the session ended early");
    streams.spawn(serve(streams.len()).unwrap_or_else(ended));
}

/// Waits until the host starts to shut down. Returns `false` if the agent exits first.
async fn host_shutdown(known: &mut watch::Receiver<Known>) -> bool {
    known.wait_for(|known| known.host_shutting_down).await.is_ok()
}

/// The agent's next message, taken only when there is room to send it.
async fn next_output<'a>(
    up: &'a mpsc::Sender<wire::SessionUp>,
    outputs: &mut mpsc::Receiver<Output>,
) -> Result<(mpsc::Permit<'a, wire::SessionUp>, Output), End> {
    let room = up.reserve().await.map_err(|_| End::Closed)?;
    let output = outputs.recv().await.ok_or(End::AgentEnded)?;
    Ok((room, output))
}

fn message(message: Up) -> wire::SessionUp {
    wire::SessionUp {
        message: Some(message),
    }
}

fn seen(welcome: &wire::Welcome) -> Seen {
    Seen {
        epoch: welcome.epoch,
        index: welcome.index,
    }
}
