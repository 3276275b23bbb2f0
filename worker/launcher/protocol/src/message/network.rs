//! The mesh network of a task.

use serde::{Deserialize, Serialize};
use std::net::{IpAddr, Ipv4Addr};

/// The path of the SPIFFE Workload API socket in a task. Its listener is returned by [`super::Request::MeshSockets`]. The
/// socket is in the root directory because gRPC's C library sends the path as the authority of each request,
/// and a path with a directory is not a valid authority.
pub const WORKLOAD_API_PATH: &str = "/workload-api.sock";

/// The gateway of a task's default route. It is the first address in the subnet of all tasks and services.
pub const GATEWAY: Ipv4Addr = Ipv4Addr::new(10, 64, 0, 1);

/// A task's configuration for the service mesh: its address, its DNS names and the destinations that it may
/// reach.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TaskNetworkConfig {
    /// The task's own IP address. The services that the task connects to see it as the source address.
    pub address: Ipv4Addr,
    /// The address of the task's DNS server. The task can reach this address as soon as it starts.
    pub dns_server: Ipv4Addr,
    /// Entries of `/etc/hosts`, for names whose addresses never change.
    pub names: Vec<(String, Ipv4Addr)>,
    /// The destinations, in the cluster or external, to which the task may send UDP datagrams from the start.
    pub open: Vec<NetworkDestination>,
    /// Whether the task needs the service mesh to start, for example because it connects to other services.
    /// On a node without the mesh, a task that does not need it starts in an isolated
    /// network. That task sees loopback addresses instead of its clients' addresses. A launcher that has the mesh
    /// sets this field before it passes the spec to a supervisor.
    pub required: bool,
    /// Whether the task gets the Workload API socket at [`WORKLOAD_API_PATH`].
    pub workload_api: bool,
}

/// The settings of a task's `/etc/hosts` and `/etc/resolv.conf` that do not depend on the mesh.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DnsResolverSettings {
    /// The fully qualified name of the task, if it has a domain name.
    pub qualified_name: Option<String>,
    /// Additional names of the task's own address. In the mesh, the DNS server resolves them instead.
    pub own_names: Vec<String>,
    /// Additional entries of `/etc/hosts`. They take precedence over the names of services.
    pub extra_hosts: Vec<(String, IpAddr)>,
    /// The DNS servers of a task on the host network. If there are none, the task uses the host's.
    pub servers: Vec<IpAddr>,
    /// The search domains.
    pub search: Vec<String>,
    /// The resolver options, such as `ndots:2`.
    pub options: Vec<String>,
}

/// An address and a port. 0.0.0.0 matches all addresses, and 0 matches all ports.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NetworkDestination {
    /// The destination's IP address.
    pub address: Ipv4Addr,
    /// The destination's port.
    pub port: u16,
}

/// Traffic that the kernel denied, because the destination has no endpoint or the task may not connect to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DeniedTraffic {
    /// The address and port that the task was not allowed to reach.
    pub destination: NetworkDestination,
    /// Whether the traffic was UDP datagrams rather than TCP connections.
    pub datagrams: bool,
    /// The number of denied connections or datagrams.
    pub count: u64,
}
