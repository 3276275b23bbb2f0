//! The proxy: the process that carries the traffic of a node's tasks and published ports.
//!
//! It runs as its own user and holds the tasks' keys. It does not depend on the worker's crate, so it cannot use the
//! code that handles the node's key or the tasks' secrets. The worker configures it over an [`IpcChannel`].
//!
//! A connection enters through `outbound` (from a local task) or `ingress` (from a published port). If its
//! destination is on another node, it crosses a `tunnel`. It then reaches the destination task through `inbound`.
//! `site` serves the HTTPS ingress.
//! `mesh` holds the state that these modules share, and `daemon` applies the worker's configuration to it.
//! Every connection counts against the `budget`, and is served by one of the forwarding `threads`.
//!
//! `replication` is a separate process of the same binary, which carries the writes to replicated volumes.

mod address;
mod balancer;
mod budget;
mod daemon;
mod dns;
mod faults;
mod handover;
mod handshake;
mod health;
mod heap;
mod host_socket;
mod http_proxy;
mod icmp;
mod identity;
mod inbound;
mod ingress;
mod ipc;
mod mesh;
mod metrics;
mod outbound;
mod paths;
mod peer_trust;
mod queued_chunk;
mod raw_socket;
mod replication;
mod routing_table;
mod site;
mod stats;
mod threads;
mod tunnel;
mod udp;

use bulkhead_platform::net::forward_proxy;

pub use address::{DNS_SERVER, of_task as task_address};
pub use daemon::{ProxyError, run};
pub use forward_proxy::ForwardProxy;
pub use heap::retain_freed_buffers;
pub use inbound::connect::{ClientKind, connect};
pub use ipc::{IpcChannel, PortErrors};
#[cfg(feature = "testing")]
pub use outbound::testing::{ProbedDestination, RoutingProbe};
pub use replication::run_replication_tunnel;
pub use routing_table::{DISCOVERY_API, ServiceRoutes, Services, TaskRoutes, parse_services};
pub use site::hello::client_hello_server_name;
#[cfg(any(test, feature = "testing"))]
pub use site::probe::serve_probed_site;
