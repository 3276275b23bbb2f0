//! Shows the proxy's routing decisions without opening a socket, for the tests of other crates.

use super::cluster_host::{ClusterHostEgressRules, EgressRoute};
use super::egress::EgressResolver;
use crate::balancer::Backend;
use crate::ingress::{BindAddress, backends_by_port};
use crate::routing_table::RoutingTable;
use bulkhead_proto::TaskId;
use bulkhead_proto::port::HostPort;
use bulkhead_proto::wire::ProxyConfig;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddrV4};

/// The receiver of a task's connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProbedDestination {
    /// A replica of the service with this name.
    Service(String),
    /// One of these tasks, through a published port.
    PublishedPort(Vec<TaskId>),
    /// A process on a host of the cluster, through a granted port.
    GrantedPort,
    /// The external host with this name or address.
    External(String),
    /// The proxy refuses the connection.
    Refused,
}

/// The routing table and the published ports of one proxy.
#[derive(Debug, Default)]
pub struct RoutingProbe {
    table: RoutingTable,
    ports: BTreeMap<BindAddress, Vec<Backend>>,
}

impl RoutingProbe {
    /// Applies the worker's next configuration.
    pub fn configure(&mut self, config: &ProxyConfig) {
        self.table = self.table.updated(config);
        self.ports = backends_by_port(config);
    }

    /// Returns the virtual addresses of a name in the cluster, or of an external host that the task's spec names.
    pub fn resolve(&self, task: TaskId, name: &str) -> Vec<Ipv4Addr> {
        let external = || EgressResolver::default().address(self.table.local_tasks.get(&task)?, name);
        let internal = self.table.resolve_name(task, name);
        internal.unwrap_or_else(|| Vec::from_iter(external()))
    }

    /// Returns the receiver of a task's TCP connection to `to`.
    pub fn connect(&self, task: TaskId, to: SocketAddrV4) -> ProbedDestination {
        let Some(routes) = self.table.local_tasks.get(&task) else {
            return ProbedDestination::Refused;
        };
        if let Some(target) = self.table.resolve_target(task, to) {
            return ProbedDestination::Service(target.service.to_owned());
        }
        let Some(host) = EgressResolver::default().allowed_host(routes, to) else {
            return ProbedDestination::Refused;
        };
        let Ok(address) = host.parse::<IpAddr>() else {
            return ProbedDestination::External(host);
        };
        let rules = ClusterHostEgressRules {
            table: &self.table,
            service: &routes.service,
            open_ports: self.ports.keys().copied().collect(),
        };
        match rules.route(address, HostPort::new(to.port(), false), false) {
            Ok(EgressRoute::External) => ProbedDestination::External(host),
            Ok(EgressRoute::Granted(_)) => ProbedDestination::GrantedPort,
            Ok(EgressRoute::Published(_)) => ProbedDestination::PublishedPort(self.publishers(to.port())),
            Err(_) => ProbedDestination::Refused,
        }
    }

    /// Returns the tasks for which the proxy is asked to open a port on its host.
    pub fn publishers(&self, port: u16) -> Vec<TaskId> {
        let ports = self.ports.iter().filter(|(bind, _)| bind.port.port() == port);
        let backends = ports.flat_map(|(_, backends)| backends);
        backends.map(|backend| backend.task).collect()
    }
}
