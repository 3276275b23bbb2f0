//! The main loop of the proxy. It follows what the worker tells it, and keeps carrying calls while no worker runs.
//!
//! The proxy holds the keys of this node's tasks, which it makes itself, and those of web sites whose TLS ends here. It has neither the node's
//! key, nor any other secret, nor a session with a manager.

use super::{Place, Proxy, published};
use crate::calls::way_out::WayOut;
use crate::calls::{self, Calls, handover};
use crate::carrier::Unopened;
use crate::link::{Link, Question, Worker};
use crate::runtime::{Launcher, Runtime};
use anyhow::{Context as _, bail};
use bulkhead_launcher::connection::Connection;
use bulkhead_proto::port::HostPort;
use bulkhead_proto::wire::from_proxy::Message as From;
use bulkhead_proto::wire::to_proxy::Message as To;
use bulkhead_proto::wire::{
    Carried, CountedCalls, FromProxy, Membership, ToProxy, UnopenedPort, UnopenedPorts,
};
use bulkhead_proto::{ClusterId, NodeId};
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

/// Ports that could not be opened are tried again after this time.
const RETRY: Duration = Duration::from_secs(2);
/// Why the proxy ends when it does not understand the worker.
const UNFITTING: &str = "the worker sent an unexpected message; worker and proxy must be of the same version";

type ToWorker = Link<FromProxy, ToProxy>;

/// Runs until the launcher closes its socket, a new proxy has taken over, or the node is in another cluster. With a listening socket, the proxy waits for the next launcher
/// instead of exiting.
///
/// # Errors
/// Where the launcher or the worker says what does not fit.
pub async fn run(launcher: Connection, way_out: WayOut) -> anyhow::Result<()> {
    // Events are for the worker, so the proxy ignores them.
    let launcher = if launcher.is_listener() {
        Launcher::reconnecting(launcher)?
    } else {
        Launcher::connected(launcher)?
    };
    tokio::select! {
        ended = launcher.driver => Ok(ended?),
        ended = carry(launcher.runtime, way_out) => ended,
    }
}

async fn carry(runtime: Runtime, way_out: WayOut) -> anyhow::Result<()> {
    let mut link = Link::<FromProxy, ToProxy>::new(runtime.meet().await?)?;
    let Some(To::Member(member)) = link.next().await?.message else {
        bail!(UNFITTING);
    };
    let cluster = ClusterId::try_from(&member.cluster_id[..])?;
    let node = NodeId::try_from(&member.node_id[..])?;
    let door = SocketAddr::new(member.publish_address.parse()?, member.calls_port.try_into()?);
    let (worker, questions) = Worker::new();
    let calls = Calls::new(runtime.clone(), cluster, worker, way_out);
    calls.key_ring.send_replace(member.key_ring);
    let (configured, started) = (CancellationToken::new(), CancellationToken::new());
    let mut desk = Desk {
        configured: configured.clone(),
        started: started.clone(),
        is_publishing: false,
        member,
        ports: Proxy::new(door.ip(), calls.clone()),
        questions,
        asked: 0,
        waiting: BTreeMap::new(),
        carried: Carried::default(),
        unopened: Unopened::new(),
    };
    let mut serving = Box::pin(async {
        configured.cancelled().await;
        handover::take_over(&calls, node).await?;
        started.cancel();
        let running = calls::run(calls.clone(), node, door);
        let (never, ()) = tokio::join!(running, calls.listeners.close_unclaimed());
        match never {}
    });
    let attending = async {
        loop {
            desk.attend(&mut link).await?;
            let socket = tokio::select! {
                socket = runtime.meet() => socket?,
                never = desk.keep_ports_open() => match never {},
            };
            link = Link::new(socket)?;
        }
    };
    let successor = tokio::select! {
        failed = &mut serving => return failed,
        ended = attending => return ended,
        successor = handover::wait_for_successor(&runtime) => successor?,
    };
    tracing::info!("a new proxy takes over; draining connections");
    calls.listeners.hand_over(successor).await;
    drop(desk);
    // `serving` owns the tasks' connections, so it is dropped only after the drain.
    calls.listeners.drain().await;
    Ok(())
}

/// What stands between the worker and what carries.
struct Desk {
    /// Cancelled when the worker has sent the first configuration.
    configured: CancellationToken,
    /// Cancelled when the proxy has its predecessor's sockets, and may open ports.
    started: CancellationToken,
    is_publishing: bool,
    member: Membership,
    ports: Proxy,
    questions: mpsc::Receiver<Question>,
    /// How many questions there were, and who waits for the answers to which.
    asked: u64,
    waiting: BTreeMap<u64, oneshot::Sender<To>>,
    carried: Carried,
    unopened: Unopened,
}

impl Desk {
    /// Listens to a worker until it is gone.
    async fn attend(&mut self, worker: &mut ToWorker) -> anyhow::Result<()> {
        self.waiting.clear();
        self.unopened.clear(); // another worker has not heard of them
        loop {
            let retries = !self.unopened.is_empty();
            let sent = tokio::select! {
                biased;
                said = worker.next() => match said {
                    Ok(message) => self.take(message, worker).await?,
                    Err(error) => Err(error),
                },
                Some((question, answer)) = self.questions.recv() => {
                    self.asked += 1;
                    self.waiting.retain(|_, it| !it.is_closed()); // some gave up
                    self.waiting.insert(self.asked, answer);
                    let (number, message) = (self.asked, Some(question));
                    worker.send(&FromProxy { number, message }).await
                }
                () = self.started.cancelled(), if !self.is_publishing => {
                    self.is_publishing = true;
                    self.publish(worker).await
                }
                () = sleep(RETRY), if retries => self.publish(worker).await,
            };
            if let Err(error) = sent {
                tracing::info!(%error, "the worker is gone; calls go on as they were last allowed");
                return Ok(());
            }
        }
    }

    /// Takes a message over. The inner error is the worker's end.
    async fn take(&mut self, message: ToProxy, worker: &mut ToWorker) -> anyhow::Result<io::Result<()>> {
        let calls = &self.ports.calls;
        match message.message.context(UNFITTING)? {
            To::Member(member) => {
                // A worker that has just started has heard of none.
                if member.key_ring > 0 {
                    crate::tell(&calls.key_ring, member.key_ring);
                }
                let key_ring = self.member.key_ring;
                if (Membership { key_ring, ..member }) != self.member {
                    bail!("the node's identity or address has changed; the proxy starts anew");
                }
            }
            To::Carried(carried) => {
                calls.update(&carried);
                self.carried = carried;
                self.configured.cancel();
                return Ok(self.publish(worker).await);
            }
            To::Count(_) => {
                let calls = calls.seen().await;
                return Ok(say(worker, From::Counted(CountedCalls { calls })).await);
            }
            answer @ (To::Certified(_) | To::Seen(_) | To::Failure(_)) => {
                if let Some(waits) = self.waiting.remove(&message.number) {
                    let _ = waits.send(answer); // who asked may have given up
                }
            }
        }
        Ok(Ok(()))
    }

    /// Opens the ports of the last configuration while no worker runs. A takeover can complete during that time.
    async fn keep_ports_open(&mut self) -> Infallible {
        self.started.cancelled().await;
        self.is_publishing = true;
        while !self.update_ports().await.is_empty() {
            sleep(RETRY).await;
        }
        std::future::pending().await
    }

    /// Opens and closes ports as configured, and returns those that could not be opened.
    async fn update_ports(&mut self) -> Unopened {
        let mut wanted = published(&self.carried);
        let reserved = take_reserved(&mut wanted, self.member.calls_port);
        let mut unopened = self.ports.publish(&wanted).await;
        unopened.extend(reserved);
        unopened
    }

    /// Opens and closes ports, and tells the worker which could not be opened.
    async fn publish(&mut self, worker: &mut ToWorker) -> io::Result<()> {
        if !self.is_publishing {
            return Ok(());
        }
        let unopened = self.update_ports().await;
        if unopened == self.unopened {
            return Ok(());
        }
        self.unopened = unopened;
        let ports = self.unopened.iter().map(|(port, reason)| UnopenedPort {
            port: port.number(),
            reason: reason.clone(),
        });
        let ports = ports.collect();
        say(worker, From::Unopened(UnopenedPorts { ports })).await
    }
}

/// Says what is no question.
async fn say(worker: &mut ToWorker, message: From) -> io::Result<()> {
    let (number, message) = (0, Some(message));
    worker.send(&FromProxy { number, message }).await
}

/// Takes out the port on which this node has calls of others, and says why it is not opened: whichever came first would keep the other away.
fn take_reserved<T>(wanted: &mut BTreeMap<Place, T>, calls_port: u32) -> Option<(HostPort, String)> {
    let port = HostPort::new(u16::try_from(calls_port).ok()?, false);
    let why = "this node uses that port for calls from other nodes; publish another port, or start its worker with another --calls-port";
    let before = wanted.len();
    wanted.retain(|place, _| place.port != port);
    (wanted.len() < before).then(|| (port, format!("host port {port} cannot be opened: {why}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_port_for_calls_of_other_nodes_is_not_published() {
        let place = |port, udp| Place {
            port: HostPort::new(port, udp),
            at: None,
        };
        let mut wanted = BTreeMap::from([
            (place(80, false), ()),
            (place(7_444, false), ()),
            (place(7_444, true), ()),
        ]);
        let (port, why) = take_reserved(&mut wanted, 7_444).expect("it is wanted");
        assert!(port.port() == 7_444 && why.contains("--calls-port"), "{why}");
        assert_eq!(
            wanted.into_keys().collect::<Vec<_>>(),
            [place(80, false), place(7_444, true)]
        );
        assert_eq!(
            take_reserved(&mut BTreeMap::from([(place(80, false), ())]), 7_444),
            None
        );
    }
}
