//! The proxy's budget of file descriptors and memory, and what each kind of connection costs.
//!
//! All listeners share one [`ConnectionLimiter`]. Its top-level accounts are published ports, tasks and the nodes that
//! forward external clients. Below a port are the clients' addresses, and below a task are its kinds of traffic.

use bulkhead_identity::x509::workload::SpiffeIdPath;
use bulkhead_platform::net::limiter::{Account, Client, ConnectionLimiter, Resources};
use bulkhead_proto::TaskId;
use bulkhead_proto::port::HostPort;
use socket2::SockRef;
use std::convert::Infallible;
use std::io;
use std::net::IpAddr;
use std::os::fd::AsFd;
use std::time::Duration;
use tokio::time::sleep;

/// A TCP connection with a socket on each side.
pub(crate) const CONNECTION: Resources = cost(2, 32 << 10);
/// A TCP connection or UDP flow that arrives through a tunnel, and so needs only the socket to its task.
pub(crate) const TUNNEL_STREAM: Resources = cost(1, 32 << 10);
/// A tunnel, or a connection to the mesh port that is still in its TLS handshake.
pub(crate) const TUNNEL: Resources = cost(1, 128 << 10);
pub(crate) const UDP_FLOW: Resources = cost(1, 32 << 10);
/// A DNS query that waits for the external servers, several of which are asked at once.
pub(crate) const FORWARDED_DNS_QUERY: Resources = cost(4, 32 << 10);
/// A connection to the Workload API, with all of its streams.
pub(crate) const WORKLOAD_API_CONNECTION: Resources = cost(1, 256 << 10);

/// The additional memory of a connection whose TLS the proxy terminates.
pub(crate) const TLS_BYTES: usize = 64 << 10;
/// The additional memory of a connection whose requests the proxy inspects.
pub(crate) const HTTP1_BYTES: usize = 48 << 10;
pub(crate) const HTTP2_BYTES: usize = 128 << 10;
/// The additional memory of a connection to the discovery API, which buffers a whole response.
pub(crate) const DISCOVERY_API_BYTES: usize = 1 << 20;
/// An estimate of the data that piles up in socket buffers or in a tunnel's flow control window while a write is
/// blocked.
pub(crate) const BLOCKED_WRITE_BYTES: usize = 256 << 10;

/// Maximum amount of data that the kernel queues for a socket before it can send it. The default is up to 4 MiB. Data
/// in flight is not limited, so neither is the throughput.
const MAX_UNSENT_BYTES: u32 = 128 << 10;
/// Interval at which the proxy looks for connections whose buffered data nobody reads.
const STALL_INTERVAL: Duration = Duration::from_secs(10);
/// The lower bound of the unread data that each client may keep in the proxy for any length of time.
const MIN_STALLED_BYTES: usize = 64 << 20;

const fn cost(descriptors: usize, bytes: usize) -> Resources {
    Resources { descriptors, bytes }
}

/// The resources that all connections of the proxy share.
#[derive(Debug, Clone)]
pub(crate) struct ProxyBudget {
    pub(crate) limiter: ConnectionLimiter,
    /// The unread data that each client may keep in the proxy for any length of time.
    stalled_bytes_per_client: usize,
}

impl ProxyBudget {
    /// Derives the budget from the limits of the process. A quarter of the descriptors is left for listeners and
    /// pooled sockets. Half of the memory is left for the routing table, the allocator and errors in the estimates.
    pub(crate) fn new(descriptor_limit: usize, memory_limit_bytes: usize) -> Self {
        let capacity = cost(descriptor_limit - descriptor_limit / 4, memory_limit_bytes / 2);
        tracing::info!(
            descriptors = capacity.descriptors,
            bytes = capacity.bytes,
            "the proxy's connections share this budget"
        );
        Self {
            limiter: ConnectionLimiter::new("proxy", capacity),
            stalled_bytes_per_client: MIN_STALLED_BYTES.max(capacity.bytes / 16),
        }
    }

    /// Keeps closing the connections of clients that leave too much data unread.
    pub(crate) async fn close_stalled_connections(&self) -> Infallible {
        loop {
            sleep(STALL_INTERVAL).await;
            self.limiter.close_stalled(self.stalled_bytes_per_client);
        }
    }
}

/// Returns the client that an external address on a published port counts as.
pub(crate) fn external_client(port: HostPort, address: IpAddr) -> Client {
    Client::new(&[Account::Port(port)]).replaceable().at(address)
}

/// Returns the client that one kind of a task's traffic counts as. The task may run on another node.
pub(crate) fn task_client(task: TaskId, traffic: &'static str) -> Client {
    Client::new(&[Account::Task(task), Account::Traffic(traffic)])
}

/// Returns the client that a connection to the mesh port counts as until it has authenticated.
pub(crate) fn handshake_client(address: IpAddr) -> Client {
    let handshakes = Client::new(&[Account::Traffic("tunnel handshakes")]);
    handshakes.replaceable().at(address)
}

/// Returns the client that the tunnels of `source` count as.
pub(crate) fn tunnel_client(source: &SpiffeIdPath) -> Client {
    Client::new(&[identity_account(source), Account::Traffic("tunnels")])
}

/// Returns the client that a stream in a tunnel from `source` counts as. A forwarding node could lie about the
/// `external` client's address, so that address only divides the node's own share.
pub(crate) fn stream_client(source: &SpiffeIdPath, destination: TaskId, external: Option<IpAddr>) -> Client {
    let source_account = identity_account(source);
    match (source, external) {
        (SpiffeIdPath::Ingress(_), Some(address)) => {
            let forwarded = Client::new(&[source_account, Account::Task(destination)]);
            forwarded.replaceable().at(address)
        }
        _ => Client::new(&[source_account, Account::Traffic("connections")]),
    }
}

fn identity_account(identity: &SpiffeIdPath) -> Account {
    match identity {
        SpiffeIdPath::Task { task, .. } => Account::Task(*task),
        SpiffeIdPath::Ingress(node) => Account::Node(*node),
        SpiffeIdPath::Application { .. } => Account::Traffic("applications"),
    }
}

/// Limits the kernel memory that a peer occupies by not reading. Accepted sockets inherit the limit from their listener.
pub(crate) fn limit_unsent_data(socket: &impl AsFd) -> io::Result<()> {
    SockRef::from(socket).set_tcp_notsent_lowat(MAX_UNSENT_BYTES)
}

#[cfg(test)]
pub(crate) mod testing {
    use super::*;
    use bulkhead_platform::net::limiter::ConnectionPermit;
    use std::sync::Arc;

    /// Returns a budget that no test uses up.
    pub(crate) fn large_budget() -> ProxyBudget {
        ProxyBudget::new(1 << 20, 1 << 30)
    }

    pub(crate) fn permit(budget: &ProxyBudget) -> Arc<ConnectionPermit> {
        let permit = budget.limiter.admit(Client::default(), CONNECTION);
        permit.expect("the budget has room")
    }
}
