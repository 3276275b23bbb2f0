//! Checks that this node can connect to the other nodes that its routes use.
//!
//! A probe is a TCP connection to a node's mesh listener that sends nothing. A round has a fixed number of probes, whatever
//! the size of the cluster, and a new tunnel replaces a probe. A stream in an open tunnel does not, because a stateful
//! firewall keeps passing the connections that are older than its rules.
//!
//! The load balancers avoid a node after one failed probe. The managers learn only of lasting failures.
//! See `docs/decisions/0083-workers-probe-their-paths.md`.

use crate::routing_table::RoutingTable;
use bulkhead_platform::sync::{lock, send_if_changed};
use bulkhead_proto::limits::MAX_UNREACHABLE_PEERS;
use bulkhead_proto::wire::TaskEndpoint;
use futures::future::join_all;
use rustix::io::Errno;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

/// Maximum number of probes in one round. The paths that have failed for the longest get up to [`MAX_UNREACHABLE_PEERS`] of them.
const PROBES_PER_ROUND: usize = 2 * MAX_UNREACHABLE_PEERS;
/// Delay between two rounds of probes.
const ROUND_DELAY: Duration = Duration::from_secs(1);
/// Timeout of a probe. It is long enough for the kernel to repeat a lost SYN.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// Time after which a working path is probed again.
const RECHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Time for which a path must fail before it is reported. A proxy restarts, and a lost node becomes suspect, in less time.
const REPORT_AFTER: Duration = Duration::from_secs(10);

/// Whether another node must accept tunnels.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum PeerListener {
    /// Its tasks are still starting, and a node opens its listener only once it runs one.
    Optional,
    Required,
}

/// The mesh addresses of the nodes that this node's routes use.
pub(crate) type Peers = BTreeMap<SocketAddr, PeerListener>;

/// Returns the nodes of these remote endpoints, except for those that the managers already know to be silent.
pub(crate) fn peers_of<'a>(endpoints: impl Iterator<Item = &'a TaskEndpoint>) -> Peers {
    let mut peers = Peers::new();
    for endpoint in endpoints.filter(|endpoint| !endpoint.suspect) {
        // A simulated worker has no listener, and reports port 0.
        if let Ok(address) = endpoint.address.parse::<SocketAddr>()
            && address.port() != 0
        {
            let listener = peers.entry(address).or_insert(PeerListener::Optional);
            if !endpoint.starting {
                *listener = PeerListener::Required;
            }
        }
    }
    peers
}

/// What this node knows about its path to one other node.
#[derive(Debug, Default)]
struct Path {
    checked_at: Option<Instant>,
    failing_since: Option<Instant>,
    /// Whether the latest attempt to connect has neither succeeded nor proved a failure, so that a probe is due.
    is_doubtful: bool,
}

/// The result of a probe.
#[derive(Debug, Clone, Copy)]
enum ProbeOutcome {
    Connected,
    Failed,
    /// The error says nothing about the path.
    Inconclusive,
}

impl ProbeOutcome {
    fn of(result: io::Result<()>, listener: PeerListener) -> Self {
        let Err(error) = result else {
            return Self::Connected;
        };
        let is_not_open =
            listener == PeerListener::Optional && error.kind() == io::ErrorKind::ConnectionRefused;
        let errno = Errno::from_io_error(&error);
        let lacks_descriptors = errno == Some(Errno::MFILE) || errno == Some(Errno::NFILE);
        if is_not_open || lacks_descriptors {
            Self::Inconclusive
        } else {
            Self::Failed
        }
    }
}

/// The state of this node's paths to other nodes.
#[derive(Debug, Default)]
pub(crate) struct PathMonitor {
    paths: Mutex<BTreeMap<SocketAddr, Path>>,
    /// The nodes whose latest probe has failed.
    pub(crate) avoided: watch::Sender<BTreeSet<SocketAddr>>,
    /// The nodes to report to the managers: those that have failed for the longest, and for at least [`REPORT_AFTER`].
    pub(crate) unreachable: watch::Sender<BTreeSet<SocketAddr>>,
}

impl PathMonitor {
    /// Records that a connection to a node has not succeeded yet. Unless it does, the node is probed in the next round.
    pub(crate) fn doubt(&self, address: SocketAddr) {
        lock(&self.paths).entry(address).or_default().is_doubtful = true;
    }

    /// Makes the load balancers avoid a node at once, until a connection to it succeeds.
    pub(crate) fn avoid(&self, address: SocketAddr) {
        self.record(address, ProbeOutcome::Failed, Instant::now());
        self.avoided.send_if_modified(|avoided| avoided.insert(address));
    }

    /// Records that a node has accepted a new TCP connection.
    pub(crate) fn confirm(&self, address: SocketAddr) {
        self.record(address, ProbeOutcome::Connected, Instant::now());
    }

    /// Returns whether the latest attempt to connect to a node has not succeeded.
    pub(crate) fn is_failing(&self, address: SocketAddr) -> bool {
        let paths = lock(&self.paths);
        let path = paths.get(&address);
        path.is_some_and(|path| path.is_doubtful || path.failing_since.is_some())
    }

    /// Probes the peers of the routing table with `connect`, until the table's sender is dropped.
    pub(crate) async fn run<F: Future<Output = io::Result<()>>>(
        &self,
        mut table: watch::Receiver<Arc<RoutingTable>>,
        connect: impl Fn(SocketAddr) -> F,
    ) {
        loop {
            let peers = table.borrow_and_update().peers.clone();
            let started = Instant::now();
            let due = self.plan_round(&peers, started);
            let probes = Vec::from_iter(due.iter().map(|at| timeout(PROBE_TIMEOUT, connect(*at))));
            let results = join_all(probes).await;
            for (address, result) in due.into_iter().zip(results) {
                let result = result.unwrap_or_else(|elapsed| Err(elapsed.into()));
                self.record(address, ProbeOutcome::of(result, peers[&address]), started);
            }
            self.publish(started, Instant::now());
            if !peers.is_empty() {
                sleep(ROUND_DELAY).await;
            } else if table.changed().await.is_err() {
                return;
            }
        }
    }

    /// Forgets the nodes that are not among `peers`, and returns those to probe now.
    fn plan_round(&self, peers: &Peers, now: Instant) -> Vec<SocketAddr> {
        let mut paths = lock(&self.paths);
        paths.retain(|address, _| peers.contains_key(address));
        for address in peers.keys() {
            paths.entry(*address).or_default();
        }
        let mut due = Vec::from_iter(oldest_failures(paths.iter()).map(|(_, address)| address));
        let mut others = Vec::new();
        for (address, path) in paths.iter() {
            let is_stale = path.checked_at.is_none_or(|at| at + RECHECK_INTERVAL <= now);
            if (is_stale || path.is_doubtful || path.failing_since.is_some()) && !due.contains(address) {
                others.push((!path.is_doubtful, path.checked_at, *address));
            }
        }
        others.sort_unstable();
        due.extend(others.into_iter().map(|(_, _, address)| address));
        due.truncate(PROBES_PER_ROUND);
        due
    }

    fn record(&self, address: SocketAddr, outcome: ProbeOutcome, at: Instant) {
        if let Some(path) = lock(&self.paths).get_mut(&address) {
            path.checked_at = Some(at);
            (path.failing_since, path.is_doubtful) = match outcome {
                ProbeOutcome::Connected => (None, false),
                ProbeOutcome::Failed => (path.failing_since.or(Some(at)), false),
                ProbeOutcome::Inconclusive => (None, true),
            };
        }
    }

    /// Publishes the results of the round that began at `started`. An older failure is not reported, because it may have ended.
    fn publish(&self, started: Instant, now: Instant) {
        let paths = lock(&self.paths);
        let failing = paths.iter().filter(|(_, path)| path.failing_since.is_some());
        let avoided = BTreeSet::from_iter(failing.map(|(address, _)| *address));
        let probed = paths.iter().filter(|(_, path)| path.checked_at == Some(started));
        let lasting = oldest_failures(probed).filter(|(since, _)| *since + REPORT_AFTER <= now);
        let reported = BTreeSet::from_iter(lasting.map(|(_, address)| address));
        drop(paths);
        let before = self.unreachable.borrow().clone();
        for address in reported.difference(&before) {
            tracing::warn!(%address, "cannot connect to another node; check that firewalls allow TCP to this address");
        }
        send_if_changed(&self.avoided, avoided);
        send_if_changed(&self.unreachable, reported);
    }
}

/// Returns the paths that have failed for the longest, as many as fit into a report.
fn oldest_failures<'a>(
    paths: impl Iterator<Item = (&'a SocketAddr, &'a Path)>,
) -> impl Iterator<Item = (Instant, SocketAddr)> {
    let failing = paths.filter_map(|(address, path)| Some((path.failing_since?, *address)));
    BTreeSet::from_iter(failing)
        .into_iter()
        .take(MAX_UNREACHABLE_PEERS)
}

/// Opens a TCP connection, and closes it.
pub(crate) async fn probe(address: SocketAddr) -> io::Result<()> {
    TcpStream::connect(address).await.map(drop)
}

#[cfg(test)]
mod tests;
