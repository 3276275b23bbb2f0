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

/// The estimated file descriptors and memory of a proxied TCP connection, which has a socket on each side.
pub(crate) const CONNECTION: Resources = cost(2, 32 << 10);
/// The estimated cost of a TCP connection or UDP flow that arrives in a tunnel from another node. It needs
/// only one socket, to the destination task.
pub(crate) const TUNNEL_STREAM: Resources = cost(1, 32 << 10);
/// The estimated cost of an mTLS tunnel between nodes, including one that is still in its TLS handshake.
pub(crate) const TUNNEL: Resources = cost(1, 128 << 10);
pub(crate) const UDP_FLOW: Resources = cost(1, 32 << 10);
/// The estimated cost of a DNS query that the proxy forwards. It is sent to several DNS servers concurrently.
pub(crate) const FORWARDED_DNS_QUERY: Resources = cost(4, 32 << 10);
/// The estimated cost of a connection to the SPIFFE Workload API, with all of its streams.
pub(crate) const WORKLOAD_API_CONNECTION: Resources = cost(1, 256 << 10);

/// The additional memory of a connection whose TLS the proxy terminates.
pub(crate) const TLS_BYTES: usize = 64 << 10;
/// The additional memory of a connection whose requests the proxy inspects.
pub(crate) const HTTP1_BYTES: usize = 48 << 10;
pub(crate) const HTTP2_BYTES: usize = 128 << 10;
/// The additional memory of a connection to the discovery API, which buffers a whole response.
pub(crate) const DISCOVERY_API_BYTES: usize = 1 << 20;
/// An estimate of the data that accumulates in socket buffers or in a tunnel's flow control window while a
/// write is blocked.
pub(crate) const BLOCKED_WRITE_BYTES: usize = 256 << 10;

/// Maximum amount of data that the kernel queues for a socket before it can send it. The default is up to 4 MiB. Data
/// in flight is not limited, so neither is the throughput.
const MAX_UNSENT_BYTES: u32 = 128 << 10;
/// The receive buffer of a socket whose peer is a local task. The kernel doubles it. By default it grows to several MiB,
/// although a round trip on the same host takes only microseconds.
const LOCAL_RECEIVE_BYTES: usize = 192 << 10;
/// Interval at which the proxy looks for connections whose receiver has stopped reading.
const STALL_INTERVAL: Duration = Duration::from_secs(10);
/// The minimum value of `stalled_bytes_per_client`, the unread data that the proxy buffers for a client
/// without a time limit.
const MIN_STALLED_BYTES: usize = 64 << 20;
/// The fastest growth of the proxy's buffers that the proxy expects. It measures them often enough for this rate.
const MAX_GROWTH_BYTES_PER_MS: usize = 1 << 20;
/// Minimum time between two measurements of the buffers. A closed connection frees its buffers in this time.
const MIN_MEASUREMENT_INTERVAL: Duration = Duration::from_millis(5);

const fn cost(descriptors: usize, bytes: usize) -> Resources {
    Resources { descriptors, bytes }
}

/// The file descriptors and memory that are available to all connections of the proxy.
#[derive(Debug, Clone)]
pub(crate) struct ProxyBudget {
    pub(crate) limiter: ConnectionLimiter,
    /// The amount of unread data that the proxy buffers for each client without a time limit.
    stalled_bytes_per_client: usize,
    /// The limit on the measured size of all buffers, on the heap and in the kernel.
    max_buffer_bytes: usize,
}

impl ProxyBudget {
    /// Derives the budget from the limits of the process. A quarter of the descriptors is left for listeners and
    /// pooled sockets. Half of the memory is left for the routing table, the allocator and errors in the estimates.
    pub(crate) fn new(descriptor_limit: usize, memory_limit_bytes: usize) -> Self {
        let capacity = cost(descriptor_limit - descriptor_limit / 4, memory_limit_bytes / 2);
        tracing::info!(
            descriptors = capacity.descriptors,
            bytes = capacity.bytes,
            "limiting the file descriptors and memory of the proxy's connections"
        );
        Self {
            limiter: ConnectionLimiter::new("proxy", capacity),
            stalled_bytes_per_client: MIN_STALLED_BYTES.max(capacity.bytes / 16),
            max_buffer_bytes: memory_limit_bytes / 3 * 2,
        }
    }

    /// Keeps measuring the connections, so that a client that makes the estimates wrong pays for what it really uses.
    /// `buffer_bytes` returns the size of all buffers on the heap.
    pub(crate) async fn limit_measured_buffers(&self, buffer_bytes: impl Fn() -> usize) -> Infallible {
        loop {
            let measurement = self.limiter.measure().await;
            let used_bytes = buffer_bytes().saturating_add(measurement.socket_bytes);
            let free_bytes = self.max_buffer_bytes.saturating_sub(used_bytes);
            // All connections are within the budget, so the excess is in buffers that they share, such as a tunnel's.
            if free_bytes == 0 && !measurement.has_closed_connections {
                self.limiter.close_largest_reservation();
            }
            let time_to_fill = Duration::from_millis((free_bytes / MAX_GROWTH_BYTES_PER_MS) as u64);
            sleep(time_to_fill.max(MIN_MEASUREMENT_INTERVAL)).await;
        }
    }

    /// Periodically closes the connections of clients that leave too much data unread. Never returns.
    pub(crate) async fn close_stalled_connections(&self) -> Infallible {
        loop {
            sleep(STALL_INTERVAL).await;
            self.limiter.close_stalled(self.stalled_bytes_per_client);
        }
    }
}

/// Returns the key under which the connection limiter accounts an external client of a published port.
pub(crate) fn external_client(port: HostPort, address: IpAddr) -> Client {
    Client::new(&[Account::Port(port)]).replaceable().at(address)
}

/// Returns the key under which the connection limiter accounts one kind of a task's traffic. The task may run
/// on another node.
pub(crate) fn task_client(task: TaskId, traffic: &'static str) -> Client {
    Client::new(&[Account::Task(task), Account::Traffic(traffic)])
}

/// Returns the key under which the connection limiter accounts a connection from another node until its TLS
/// handshake has finished.
pub(crate) fn handshake_client(address: IpAddr) -> Client {
    let handshakes = Client::new(&[Account::Traffic("tunnel handshakes")]);
    handshakes.replaceable().at(address)
}

/// Returns the key under which the connection limiter accounts the mTLS tunnels from the peer `source`.
pub(crate) fn tunnel_client(source: &SpiffeIdPath) -> Client {
    Client::new(&[identity_account(source), Account::Traffic("tunnels")])
}

/// Returns the key under which the connection limiter accounts a stream in a tunnel from the peer `source`. A
/// forwarding node could lie about the `external` client's address, so all such addresses together get only
/// that node's share.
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

/// Limits the buffers of a socket whose peer is a local task, so that a slow receiver slows the sender down instead of
/// filling the budget. Call this on a listener or before connecting, because the handshake fixes the largest window.
pub(crate) fn limit_local_buffers(socket: &impl AsFd) -> io::Result<()> {
    limit_unsent_data(socket)?;
    SockRef::from(socket).set_recv_buffer_size(LOCAL_RECEIVE_BYTES)
}

#[cfg(test)]
pub(crate) mod testing {
    use super::*;
    use bulkhead_platform::net::limiter::ConnectionPermit;
    use std::sync::Arc;

    /// Returns resource limits that are too large for any test to reach.
    pub(crate) fn large_budget() -> ProxyBudget {
        ProxyBudget::new(1 << 20, 1 << 30)
    }

    pub(crate) fn permit(budget: &ProxyBudget) -> Arc<ConnectionPermit> {
        let permit = budget.limiter.admit(Client::default(), CONNECTION);
        permit.expect("the budget has room")
    }
}

#[cfg(test)]
mod tests {
    use super::testing::{large_budget, permit};
    use std::time::Duration;
    use tokio::time::timeout;

    #[tokio::test(start_paused = true)]
    async fn connections_with_the_most_buffered_data_are_closed_while_the_measured_memory_is_too_high() {
        let budget = large_budget();
        let permits = [(); 3].map(|()| permit(&budget));
        let _buffers = [
            permits[1].reserve_buffer(64 << 10),
            permits[2].reserve_buffer(1 << 20),
        ];
        let closed_after = async |buffer_bytes: &dyn Fn() -> usize| {
            let _ = timeout(
                Duration::from_secs(10),
                budget.limit_measured_buffers(buffer_bytes),
            )
            .await;
            permits.each_ref().map(|permit| permit.is_closed())
        };
        assert_eq!(closed_after(&|| 0).await, [false; 3]);
        let until_closed = || if permits[2].is_closed() { 0 } else { usize::MAX };
        assert_eq!(closed_after(&until_closed).await, [false, false, true]);
        assert_eq!(closed_after(&|| usize::MAX).await, [false, true, true]);
    }
}
