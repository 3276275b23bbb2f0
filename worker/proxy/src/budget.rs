//! The proxy's budget of file descriptors and memory, and what each kind of connection costs.
//!
//! All listeners share one [`ConnectionLimiter`]. Its top-level accounts are the stacks. Below a stack are its published
//! ports, its tasks and the nodes that forward its external clients. Below a port are the clients' addresses, and below a
//! task are its kinds of traffic.

use crate::routing_table::{RoutingTable, Services};
use bulkhead_identity::x509::workload::SpiffeIdPath;
use bulkhead_platform::fair_share::fair_limit;
use bulkhead_platform::net::limiter::{Account, Client, ConnectionLimiter, ConnectionPermit, Resources};
use bulkhead_proto::limits::MAX_NODE_POLICY_BYTES;
use bulkhead_proto::policy::InboundPolicy;
use bulkhead_proto::port::HostPort;
use bulkhead_proto::{TaskId, stack_name};
use socket2::SockRef;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;
use std::net::IpAddr;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

/// The estimated file descriptors and memory of a proxied TCP connection, which has a socket on each side.
pub(crate) const CONNECTION: Resources = cost(2, 32 << 10);
/// The estimated cost of a TCP connection or UDP flow that arrives in a tunnel from another node. It needs
/// only one socket, to the destination task.
pub(crate) const TUNNEL_STREAM: Resources = cost(1, 32 << 10);
/// The estimated cost of an mTLS tunnel between nodes, including one that is still in its TLS handshake.
pub(crate) const TUNNEL: Resources = cost(1, 128 << 10);
/// The estimated cost of an HTTP connection from a site to a local task.
pub(crate) const LOCAL_BACKEND: Resources = cost(1, 32 << 10);
/// The same for a task on another node, including the stream's flow control window.
pub(crate) const REMOTE_BACKEND: Resources = cost(0, 96 << 10);
pub(crate) const UDP_FLOW: Resources = cost(1, 32 << 10);
/// The estimated cost of an echo request that waits for its destination. It may need a DNS query.
pub(crate) const PING: Resources = cost(4, 96 << 10);
/// The estimated cost of a DNS query that the proxy forwards. It can be waiting for several DNS servers at once.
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
/// Maximum size of a tunnel's frame in bytes. With its header, a frame fits into four TLS records, and these into one of the
/// kernel's packets of 64 KiB. h2 writes each frame separately, so a frame of 64 KiB would double the number of packets.
pub(crate) const MAX_FRAME_SIZE: u32 = 63 << 10;

/// The number of resolved addresses that the stacks of a node share. Each takes up to 600 bytes, on the heap and in its task's file.
pub(crate) const RESOLVED_ADDRESSES: usize = 1 << 16;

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

/// Resources that count against a connection until this value is dropped.
pub(crate) struct AddedCost(Arc<ConnectionPermit>, Resources);

impl AddedCost {
    pub(crate) fn new(permit: &Arc<ConnectionPermit>, added: Resources) -> Self {
        permit.change_cost(|total| {
            *total = cost(total.descriptors + added.descriptors, total.bytes + added.bytes)
        });
        Self(permit.clone(), added)
    }
}

impl Drop for AddedCost {
    fn drop(&mut self) {
        let Self(permit, added) = self;
        permit.change_cost(|total| {
            *total = cost(total.descriptors - added.descriptors, total.bytes - added.bytes)
        });
    }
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

/// Returns the account of the stack of `service`.
fn stack_account(service: &str) -> Account {
    Account::Stack(stack_name::owner(service).into())
}

/// Returns the key under which the connection limiter accounts an external client of a published port.
pub(crate) fn external_client(table: &RoutingTable, port: HostPort, address: IpAddr) -> Client {
    let accounts = [stack_account(table.publisher(port)), Account::Port(port)];
    Client::new(&accounts).replaceable().at(address)
}

/// Returns the key under which the connection limiter accounts a client of port 80, or a client of port 443 until it has
/// named a site. These connections together get the share of one stack.
pub(crate) fn unrouted_client(port: HostPort, address: IpAddr) -> Client {
    let accounts = [Account::Traffic("site handshakes"), Account::Port(port)];
    Client::new(&accounts).replaceable().at(address)
}

/// Returns the key under which the connection limiter accounts an external client of a site of `owner`.
pub(crate) fn site_client(owner: &Arc<str>, address: IpAddr) -> Client {
    let accounts = [Account::Stack(owner.clone()), Account::Traffic("sites")];
    Client::new(&accounts).replaceable().at(address)
}

/// Like [`stream_client`], for a stream in a site tunnel to the stack of the service `destination`.
pub(crate) fn site_stream_client(source: &SpiffeIdPath, destination: &str, address: IpAddr) -> Client {
    let peer = peer_client(source, destination);
    peer.with(Account::Traffic("sites")).replaceable().at(address)
}

/// Returns the key under which the connection limiter accounts one kind of a local task's traffic.
pub(crate) fn task_client(table: &RoutingTable, task: TaskId, traffic: &'static str) -> Client {
    let stack = stack_account(table.service_of(task));
    Client::new(&[stack, Account::Task(task), Account::Traffic(traffic)])
}

/// Returns the key under which the connection limiter accounts a connection from another node until its TLS
/// handshake has finished.
pub(crate) fn handshake_client(address: IpAddr) -> Client {
    let handshakes = Client::new(&[Account::Traffic("tunnel handshakes")]);
    handshakes.replaceable().at(address)
}

/// Returns the key under which the connection limiter accounts the mTLS tunnels from the peer `source` to a task of the
/// service `destination`.
pub(crate) fn tunnel_client(source: &SpiffeIdPath, destination: &str) -> Client {
    peer_client(source, destination).with(Account::Traffic("tunnels"))
}

/// Returns the key under which the connection limiter accounts a stream in a tunnel from the peer `source` to a local
/// task. A forwarding node could lie about the `external` client's address, so all such addresses together get only
/// that node's part of the stack's share.
pub(crate) fn stream_client(
    table: &RoutingTable,
    source: &SpiffeIdPath,
    destination: TaskId,
    external: Option<IpAddr>,
) -> Client {
    let peer = peer_client(source, table.service_of(destination));
    match (source, external) {
        (SpiffeIdPath::Ingress(_), Some(address)) => {
            peer.with(Account::Task(destination)).replaceable().at(address)
        }
        _ => peer.with(Account::Traffic("connections")),
    }
}

/// Charges a task's traffic to its own stack, and that of external clients to the stack of the service `destination`.
fn peer_client(source: &SpiffeIdPath, destination: &str) -> Client {
    Client::new(&match source {
        SpiffeIdPath::Task { service, task } => [stack_account(service), Account::Task(*task)],
        SpiffeIdPath::Ingress(node) => [stack_account(destination), Account::Node(*node)],
        SpiffeIdPath::Application { service } => [stack_account(service), Account::Traffic("applications")],
    })
}

/// Divides the memory for the compiled expressions of the services' policies between their stacks.
pub(crate) fn share_compiled_policies(services: &mut Services) {
    let mut by_stack = BTreeMap::<&str, Vec<&mut InboundPolicy>>::new();
    for (name, service) in services {
        let policies = by_stack.entry(stack_name::owner(name)).or_default();
        policies.push(&mut service.inbound_policy);
    }
    let demands = Vec::from_iter(by_stack.values().map(|policies| {
        policies
            .iter()
            .map(|policy| policy.compiled_bytes())
            .sum::<usize>()
    }));
    let limit = fair_limit(MAX_NODE_POLICY_BYTES, demands.iter().copied());
    for ((owner, policies), demand) in by_stack.into_iter().zip(demands) {
        if demand > limit {
            tracing::warn!(
                stack = owner.trim_end_matches('_'),
                "the stack exceeds its share of compiled policies, so some paths are slow and some ports may be denied; use fewer expressions"
            );
        }
        InboundPolicy::limit_compiled_bytes(policies, limit);
    }
}

/// Limits the kernel memory that a peer occupies by not reading. Accepted sockets inherit the limit from their listener.
pub(crate) fn limit_unsent_data(socket: &impl AsFd) -> io::Result<()> {
    SockRef::from(socket).set_tcp_notsent_lowat(MAX_UNSENT_BYTES)
}

/// Limits the buffers of a socket whose peer is a local task, so that a slow receiver slows the sender down instead of
/// filling the budget. Call this on a listener or before connecting, because the handshake fixes the largest window.
pub(crate) fn limit_local_buffers(socket: &impl AsFd) -> io::Result<()> {
    // These limits are all the flow control that a loopback interface needs. If the host's default is BBR, it would also
    // pace the packets with timers. Every kernel has Reno, and a failure only affects speed.
    let _ = SockRef::from(socket).set_tcp_congestion(b"reno");
    limit_unsent_data(socket)?;
    SockRef::from(socket).set_recv_buffer_size(LOCAL_RECEIVE_BYTES)
}

#[cfg(test)]
pub(crate) mod testing {
    use super::*;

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
    use super::*;
    use bulkhead_proto::wire::{
        AccessPolicy, Permission, ProxyConfig, ProxyTask, PublishedPort, ServiceEndpoints, ServiceSpec,
        UpstreamServices,
    };
    use tokio::time::timeout;

    #[test]
    fn stack_with_many_tasks_ports_and_peers_gets_one_share() {
        let id = |number: u8| TaskId::from_bytes([number; 16]);
        let name = |number: u8| format!("{}_{number}", if number == 0 { "shop" } else { "flood" });
        let local_task = |number: u8| ProxyTask {
            task_id: vec![number; 16],
            service: name(number),
            spec: Some(ServiceSpec {
                ports: vec![PublishedPort {
                    host: 8_000 + u32::from(number),
                    target: 80,
                    ..Default::default()
                }],
                ..Default::default()
            }),
            ..Default::default()
        };
        let table = RoutingTable::default().updated(&ProxyConfig {
            tasks: (0..=20).map(local_task).collect(),
            ..Default::default()
        });
        let limiter = ConnectionLimiter::new("test", Resources::connections(20));
        let admit = |client: Client| limiter.admit(client, Resources::connections(1));
        let victim = Vec::from_iter((0..10).filter_map(|_| admit(task_client(&table, id(0), "connections"))));
        let address = IpAddr::from([192, 0, 2, 1]);
        let mut flood = Vec::new();
        for number in 1..=20_u8 {
            let remote = SpiffeIdPath::Task {
                service: name(number),
                task: id(100 + number),
            };
            let node = SpiffeIdPath::Ingress(bulkhead_proto::NodeId::from_bytes([number; 16]));
            let clients = [
                task_client(&table, id(number), "connections"),
                external_client(&table, HostPort::new(8_000 + u16::from(number), false), address),
                tunnel_client(&remote, &name(0)),
                tunnel_client(&node, &name(number)),
                stream_client(&table, &remote, id(0), None),
                stream_client(&table, &node, id(number), Some(address)),
            ];
            flood.extend(clients.into_iter().filter_map(admit));
        }
        assert_eq!(victim.iter().filter(|permit| !permit.is_closed()).count(), 10);
        assert_eq!(flood.iter().filter(|permit| !permit.is_closed()).count(), 10);
    }

    #[test]
    fn compiled_policies_stay_within_the_total_at_the_cost_of_the_largest_stack() {
        let permission = Permission {
            method: "GET".into(),
            resource: "/a{100}".into(),
            allow: vec!["web".into()],
            port: 80,
        };
        let service = |name: String| ServiceEndpoints {
            name,
            policy: Some(AccessPolicy {
                permissions: vec![permission.clone(); 64],
                audit: false,
            }),
            ..Default::default()
        };
        let names = (0..50)
            .map(|number| format!("flood_{number}"))
            .chain(["shop_api".to_owned()]);
        let upstreams = UpstreamServices {
            services: names.map(service).collect(),
            ..Default::default()
        };
        let unlimited = crate::routing_table::parse_services(&upstreams);
        let table = RoutingTable::default().updated(&ProxyConfig {
            upstreams: Some(upstreams),
            ..Default::default()
        });
        let total = |services: &Services| -> usize {
            services
                .values()
                .map(|service| service.inbound_policy.compiled_bytes())
                .sum()
        };
        assert!(total(&unlimited) > MAX_NODE_POLICY_BYTES && total(&table.services) <= MAX_NODE_POLICY_BYTES);
        let of_shop = |services: &Services| services["shop_api"].inbound_policy.compiled_bytes();
        assert_eq!(of_shop(&table.services), of_shop(&unlimited));
    }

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
