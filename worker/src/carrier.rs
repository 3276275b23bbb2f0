//! The worker's side of its link to the proxy. It sends the proxy what to carry, and passes the proxy's questions on to a manager.
//!
//! The proxy is started with the first task that has a network, or the first published port. While no worker runs, the proxy goes on with what
//! it was told last.

use crate::link::Link;
use crate::member::Member;
use crate::session::Connected;
use bulkhead_launcher::message::Request;
use bulkhead_proto::limits;
use bulkhead_proto::port::HostPort;
use bulkhead_proto::wire::dispatcher_client::DispatcherClient;
use bulkhead_proto::wire::from_proxy::Message as From;
use bulkhead_proto::wire::look_client::LookClient;
use bulkhead_proto::wire::seen_cluster::Answer;
use bulkhead_proto::wire::to_proxy::Message as To;
use bulkhead_proto::wire::{
    Carried, CountCalls, FromProxy, Kind, Membership, SeenCall, SeenCluster, ToProxy,
};
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tonic::Status;

/// After a proxy that could not be reached.
const AGAIN: Duration = Duration::from_secs(1);
/// A manager that does not answer for so long is given up.
const ANSWER: Duration = Duration::from_secs(5);
/// Questions of the proxy at once. It gives up after a while.
const QUESTIONS: usize = 64;

/// Ports of this host that could not be opened, and why.
pub(crate) type Unopened = BTreeMap<HostPort, String>;

/// Waits for what was called on this node.
pub(crate) type Counts = oneshot::Sender<Vec<SeenCall>>;

/// Runs for as long as the agent tells what is `carried`. The ports that are `unopened` are for the statuses of tasks; `counts` is who wants
/// to know what was called.
pub(crate) async fn run(
    member: Arc<Member>,
    mut carried: watch::Receiver<Option<Arc<Carried>>>,
    unopened: watch::Sender<Unopened>,
    mut counts: mpsc::Receiver<Counts>,
) {
    // A proxy may still run with the configuration of an earlier worker. If nothing needs it now, its ports must close.
    let is_unneeded = carried
        .wait_for(Option::is_some)
        .await
        .is_ok_and(|config| !config.as_deref().is_some_and(is_any));
    if is_unneeded && let Err(error) = member.node.runtime.done(Request::EndProxy).await {
        tracing::debug!(%error, "could not stop the proxy");
    }
    while carried
        .wait_for(|it| it.as_deref().is_some_and(is_any))
        .await
        .is_ok()
    {
        let (ended, pause) = match member.node.runtime.meet().await {
            Ok(socket) => (
                attend(&member, socket, &mut carried, &unopened, &mut counts).await,
                AGAIN / 10,
            ),
            Err(error) => (Err(io::Error::other(error)), AGAIN),
        };
        if let Err(error) = ended {
            tracing::warn!(%error, "the proxy is gone, or cannot be told what to carry; trying again");
        }
        sleep(pause).await;
    }
}

/// Whether there is anything to carry. Calls are of tasks that run here.
fn is_any(carried: &Carried) -> bool {
    let published = carried.published.as_ref();
    !carried.tasks.is_empty() || published.is_some_and(|it| !it.services.is_empty())
}

/// Speaks with one proxy until it is gone.
async fn attend(
    member: &Member,
    socket: std::os::fd::OwnedFd,
    carried: &mut watch::Receiver<Option<Arc<Carried>>>,
    unopened: &watch::Sender<Unopened>,
    counts: &mut mpsc::Receiver<Counts>,
) -> io::Result<()> {
    let mut link: Link<ToProxy, FromProxy> = Link::new(socket)?;
    // With another key ring, tasks need new certificates.
    let mut managers = member.told.subscribe();
    managers.mark_changed();
    carried.mark_changed();
    unopened.send_replace(Unopened::new()); // another proxy may have opened them
    let (mut asked, mut counting) = (JoinSet::new(), VecDeque::new());
    loop {
        let (number, message) = tokio::select! {
            biased;
            Ok(()) = managers.changed() => (0, To::Member(membership(member))),
            changed = carried.changed() => {
                changed.map_err(io::Error::other)?;
                let carried = carried.borrow_and_update().clone();
                (0, To::Carried(carried.as_deref().cloned().unwrap_or_default()))
            }
            Some(answer) = asked.join_next() => answer.map_err(io::Error::other)?,
            Some(counts) = counts.recv() => {
                counting.push_back(counts);
                (0, To::Count(CountCalls {}))
            }
            said = link.next() => {
                let FromProxy { number, message } = said?;
                match message.ok_or(io::ErrorKind::InvalidData)? {
                    From::Unopened(said) => {
                        let ports = said.ports.into_iter();
                        let ports = ports.map(|it| (HostPort::from_number(it.port), it.reason));
                        unopened.send_replace(ports.collect());
                    }
                    // One answer to each question, in their order.
                    From::Counted(counted) => {
                        let counts: Counts = counting.pop_front().ok_or(io::ErrorKind::InvalidData)?;
                        let _ = counts.send(counted.calls); // who asked may have left
                    }
                    question @ (From::Certify(_) | From::Look(_)) => {
                        let connected = member.connected.borrow().clone();
                        let is_full = asked.len() >= QUESTIONS;
                        asked.spawn(async move {
                            let answer = match is_full {
                                true => To::Failure("too many requests to the managers at once; ask again".into()),
                                false => answer(connected, question).await,
                            };
                            (number, answer)
                        });
                    }
                }
                continue;
            }
        };
        let message = Some(message);
        link.send(&ToProxy { number, message }).await?;
    }
}

fn membership(member: &Member) -> Membership {
    let subject = member.keep.identity.subject();
    let config = &member.node.config;
    Membership {
        cluster_id: subject.cluster.to_wire(),
        node_id: subject.node.to_wire(),
        publish_address: config.publish_address.to_string(),
        calls_port: config.calls_port.into(),
        key_ring: member.told.borrow().key_ring,
    }
}

/// Asks the manager of this node's session: to vouch for keys of its tasks, or what a task may see of the cluster.
async fn answer(connected: Option<Connected>, question: From) -> To {
    let answer = async {
        let none = || Status::unavailable("this node has no session with a manager");
        let channel = connected.ok_or_else(none)?.channel;
        let request = match question {
            From::Certify(request) => {
                let answer = DispatcherClient::new(channel).certify_tasks(request).await?;
                return Ok(To::Certified(answer.into_inner()));
            }
            From::Look(request) => request,
            From::Unopened(_) | From::Counted(_) => {
                return Err(Status::internal("not a question"));
            }
        };
        let mut client = LookClient::new(channel).max_decoding_message_size(limits::MESSAGE_BYTES);
        let answer = Some(match request.kind() {
            Kind::Cluster => Answer::Status(client.status(request).await?.into_inner()),
            _ => Answer::List(client.list(request).await?.into_inner()),
        });
        Ok(To::Seen(SeenCluster { answer }))
    };
    match timeout(ANSWER, answer).await {
        Ok(Ok(answer)) => answer,
        Ok(Err(status)) => To::Failure(status.message().to_owned()),
        Err(_elapsed) => To::Failure("the manager did not answer in time".into()),
    }
}
