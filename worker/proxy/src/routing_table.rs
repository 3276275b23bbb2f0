//! The routing table: the destinations that each local task may connect to, and the sources that may connect
//! to it. Each update from the worker replaces the whole table.

mod addresses;
mod names;

use crate::address;
use crate::balancer::Backend;
use crate::budget;
use crate::paths::{self, Peers};
use addresses::TaskAddresses;
use bulkhead_identity::tls::ingress_cert::IngressCertificate;
use bulkhead_launcher_protocol::message::{MAX_DESTINATIONS, NetworkDestination};
use bulkhead_proto::egress::{EgressDestination, EgressHost};
use bulkhead_proto::mutants::{Bug, is_injected};
use bulkhead_proto::policy::{self, InboundPolicy, PortAccess};
use bulkhead_proto::port::HostPort;
use bulkhead_proto::slot::ReplicaSlotKey;
use bulkhead_proto::spec::RoutingSpec;
use bulkhead_proto::wire::{
    HostPortGrant, PortCertificate, ProxyConfig, ProxyTask, PublishMode, ServiceAliases, ServiceEndpoints,
    ServiceSpec, SlotNames, TaskEndpoint, Upstream, UpstreamServices,
};
use bulkhead_proto::{TaskId, dns};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4};
use std::time::Duration;

/// Host name and port of the discovery API. No service can have this name.
pub const DISCOVERY_API: (&str, u16) = ("cluster.internal", 2375);

/// The routing data for a service that either has tasks on this node, or that a task on this node connects
/// to.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ServiceRoutes {
    /// The service's inbound policy. Set only if it has tasks on this node.
    pub inbound_policy: InboundPolicy,
    /// For each client service, the ports that it has declared and may therefore connect to. Set only if the
    /// destination service has tasks on this node.
    pub(crate) declared_ports: BTreeMap<String, Vec<u32>>,
    /// The names of the services that have tasks on this node and may connect to this service.
    pub allowed_sources: BTreeSet<String>,
    /// The service's ready and starting tasks, with the mesh addresses of their nodes. Empty if no local task connects to it.
    pub(crate) tasks: BTreeMap<TaskId, SocketAddr>,
    /// The service's tasks whose nodes have missed heartbeats or are down.
    pub(crate) suspects: BTreeSet<TaskId>,
    /// The tasks that have not passed their health check yet.
    pub(crate) starting: BTreeSet<TaskId>,
    /// The service's stack, or an empty string.
    pub(crate) stack: String,
    /// The service's own virtual address, once the managers have leased one to it.
    pub(crate) address: Option<Ipv4Addr>,
    /// The address of slot 1, if the service has no further replica. The service's names then resolve to it.
    pub(crate) only_replica: Option<Ipv4Addr>,
    /// Whether the service's names resolve to the addresses of its tasks.
    pub(crate) dns_round_robin: bool,
    /// The DNS names of the service's slots (replica positions), by virtual IP address.
    pub(crate) slots: BTreeMap<Ipv4Addr, SlotNames>,
    /// The DNS aliases of this service, keyed by client service. A client service is listed if it has tasks
    /// on this node and shares a network with this service.
    pub(crate) aliases: BTreeMap<String, Vec<String>>,
    /// The host names in `slots` that a client must not resolve, keyed by client service.
    pub(crate) hidden_hostnames: BTreeMap<String, Vec<String>>,
    /// Whether the slots of another stack have the same names, so that only clients in this stack may resolve them.
    pub(crate) hides_slot_names: bool,
}

impl ServiceRoutes {
    /// Returns the tasks that get new connections to the service. Tasks on nodes that have missed heartbeats
    /// get them only if there are no other healthy tasks, and starting tasks only if there is no healthy task
    /// at all.
    pub(crate) fn preferred_tasks(&self) -> impl Iterator<Item = (TaskId, SocketAddr)> {
        let best = self.tasks.keys().map(|task| self.rank(*task)).min();
        let tasks = self.tasks.iter().map(|(task, at)| (*task, *at));
        tasks.filter(move |(task, _)| Some(self.rank(*task)) == best)
    }

    /// Returns the task of the slot (replica position) that has this virtual IP address. During an update, a
    /// slot can have two tasks.
    fn task_at(&self, slot_address: Ipv4Addr) -> Option<(TaskId, SocketAddr)> {
        let tasks = self.tasks.iter().map(|(task, at)| (*task, *at));
        let in_slot = tasks.filter(|(task, _)| address::of_task(*task) == slot_address);
        in_slot.min_by_key(|(task, _)| self.rank(*task))
    }

    /// Returns the sort key of a task when one is chosen for a new connection. Tasks with a lower key are
    /// preferred.
    fn rank(&self, task: TaskId) -> (bool, bool) {
        (self.starting.contains(&task), self.suspects.contains(&task))
    }
}

/// The routing data, by service name, for the services that have tasks on this node or that those tasks
/// connect to.
pub type Services = BTreeMap<String, ServiceRoutes>;

/// Converts the services from their wire form, skipping malformed entries.
pub fn parse_services(message: &UpstreamServices) -> Services {
    let by_client = |lists: &[ServiceAliases]| -> BTreeMap<String, Vec<String>> {
        let lists = lists.iter();
        lists
            .map(|ServiceAliases { service, names }| (service.clone(), names.clone()))
            .collect()
    };
    let convert = |service: &ServiceEndpoints| {
        let ServiceEndpoints {
            name,
            allow_from,
            policy,
            local_sources,
            tasks,
            aliases,
            stack,
            slots,
            declared_ports,
            key,
            hidden_hostnames,
            hides_slot_names,
            only_slot_key,
            dns_round_robin,
        } = service;
        let starting = tasks.iter().filter(|endpoint| endpoint.starting);
        let routes = ServiceRoutes {
            inbound_policy: InboundPolicy::new(allow_from, policy.as_ref()),
            declared_ports: declared_ports
                .iter()
                .map(|entry| (entry.client.clone(), entry.ports.clone()))
                .collect(),
            allowed_sources: local_sources.iter().cloned().collect(),
            tasks: parse_endpoints(tasks).map(|(task, at, _)| (task, at)).collect(),
            suspects: parse_endpoints(tasks)
                .filter_map(|(task, _, suspect)| suspect.then_some(task))
                .collect(),
            starting: starting
                .filter_map(|endpoint| endpoint.task_id[..].try_into().ok())
                .collect(),
            stack: stack.clone(),
            address: key.map(|key| address::of_slot(ReplicaSlotKey(key))),
            only_replica: only_slot_key.map(|key| address::of_slot(ReplicaSlotKey(key))),
            dns_round_robin: *dns_round_robin,
            slots: slots
                .iter()
                .map(|slot| (address::of_slot(ReplicaSlotKey(slot.key)), slot.clone()))
                .collect(),
            aliases: by_client(aliases),
            hidden_hostnames: by_client(hidden_hostnames),
            hides_slot_names: *hides_slot_names,
        };
        (name.clone(), routes)
    };
    message.services.iter().map(convert).collect()
}

/// Returns each task's ID, the address of its node, and whether that node has missed heartbeats. Skips
/// malformed entries.
pub(crate) fn parse_endpoints(
    endpoints: &[TaskEndpoint],
) -> impl Iterator<Item = (TaskId, SocketAddr, bool)> {
    endpoints.iter().filter_map(
        |TaskEndpoint {
             task_id,
             address,
             suspect,
             starting: _, // published ports never get such tasks, and `parse_services` reads this itself
         }| {
            let id = TaskId::try_from(task_id.as_slice()).ok()?;
            Some((id, address.parse().ok()?, *suspect))
        },
    )
}

/// The routing and access settings of a task that runs on this node with a mesh network.
#[derive(Debug, Clone, PartialEq)]
pub struct TaskRoutes {
    /// The name of the task's service.
    pub(crate) service: String,
    /// The services that the task may connect to (its upstreams), including those that share a network with
    /// the task.
    pub(crate) upstreams: Vec<Upstream>,
    /// The task's egress rules.
    pub(crate) egress: Vec<EgressDestination>,
    /// The task's ports that are published on every worker.
    pub(crate) published: BTreeSet<HostPort>,
    /// Whether the task is being stopped.
    is_stopping: bool,
    /// Whether the task may use the Workload API.
    pub(crate) workload_api: bool,
    /// Whether the task may use the discovery API.
    has_discovery_access: bool,
    /// Certificates for terminating the TLS of external clients, by published port. `None` means that the
    /// certificate is missing, so connections are denied instead of served in plaintext.
    pub(crate) ingress_certs: BTreeMap<u16, Option<IngressCertificate>>,
    /// The host ports on which the task is published.
    host_ports: BTreeSet<u32>,
    /// The DNS names of the services and the declared external hosts that the task may connect to, with their
    /// virtual IP addresses.
    pub names: BTreeMap<String, Ipv4Addr>,
    /// The names that are aliases in a network, which several services can share.
    network_aliases: BTreeSet<String>,
    addresses: TaskAddresses,
    /// The task's search domains, in lowercase.
    search_domains: Vec<String>,
    /// The DNS names that the task resolves to its own address, the canonical one first.
    pub(crate) own_names: Vec<String>,
    /// The DNS servers for the task's external names. If there are none, the node's servers are used.
    pub(crate) dns_servers: Vec<IpAddr>,
}

impl TaskRoutes {
    /// Builds the routes for a task of `service`. `before` are its previous routes, whose names keep their addresses.
    /// Malformed egress rules are skipped, so they allow nothing.
    pub fn of_task(
        task: TaskId,
        service: &str,
        spec: &ServiceSpec,
        services: &Services,
        before: Option<&Self>,
    ) -> Self {
        let RoutingSpec {
            ports,
            upstreams,
            egress,
            workload_api,
            cluster_api,
            dns_search,
            // `dns::external_servers` reads this.
            dns: _,
        } = RoutingSpec::of(spec);
        let everywhere = ports
            .iter()
            .filter(|port| port.mode() == PublishMode::Unspecified);
        let published =
            everywhere.filter_map(|port| Some(HostPort::new(port.target.try_into().ok()?, port.udp)));
        let domains = dns_search
            .iter()
            .map(|domain| domain.trim_end_matches('.').to_ascii_lowercase());
        let mut routes = TaskRoutes {
            service: service.to_owned(),
            names: BTreeMap::new(),
            network_aliases: BTreeSet::new(),
            addresses: before.map(|before| before.addresses.clone()).unwrap_or_default(),
            search_domains: domains.filter(|domain| !domain.is_empty()).collect(),
            own_names: Vec::new(),
            dns_servers: dns::external_servers(spec)
                .filter(|server| dns::may_query(spec, *server))
                .collect(),
            upstreams: upstreams.clone(),
            published: published.collect(),
            is_stopping: false,
            workload_api: *workload_api,
            has_discovery_access: *cluster_api,
            ingress_certs: BTreeMap::new(),
            host_ports: ports.iter().map(|port| port.host).collect(),
            egress: egress.iter().filter_map(|rule| rule.try_into().ok()).collect(),
        };
        routes.add_names(task, services);
        routes
    }

    /// Builds the first routes for a task that was created at feature version 1.
    #[cfg(test)]
    pub(crate) fn new(service: &str, spec: &ServiceSpec, services: &Services) -> Self {
        Self::of_task(TaskId::from_bytes([0; 16]), service, spec, services, None)
    }

    /// Returns the service that the task reaches under this DNS name, among the services that the task
    /// connects to (its upstreams).
    pub(crate) fn upstream_named(&self, name: &str) -> Option<&Upstream> {
        self.upstreams
            .iter()
            .find(|upstream| names_of(upstream).any(|known| known == name))
    }

    /// Returns the destinations to which the kernel should currently let the task send datagrams. If an egress rule
    /// matches many hosts, the kernel allows every address, and the proxy authorizes each flow instead.
    pub fn allowed_destinations(&self, services: &Services) -> Vec<NetworkDestination> {
        let at = |address, port| NetworkDestination { address, port };
        let egress = self.egress.iter().map(|rule| match &rule.host {
            EgressHost::Name(name) => at(self.names[name], rule.port),
            EgressHost::Network(address, 32) => at(*address, rule.port),
            EgressHost::Any | EgressHost::Subdomains(_) | EgressHost::Network(..) => {
                at(Ipv4Addr::UNSPECIFIED, rule.port)
            }
        });
        let mut by_name = Vec::new();
        let mut tasks = Vec::new();
        for upstream in &self.upstreams {
            // The pattern names every field, so a new field fails to compile until it is handled here.
            let Upstream {
                port,
                // `allowed_upstream` and `names_of` read these.
                service: _,
                alias: _,
            } = upstream;
            if let Some(peer) = self
                .allowed_upstream(upstream, services)
                .filter(|service| !service.tasks.is_empty())
            {
                let port = u16::try_from(*port).unwrap_or(0);
                let local = names_of(upstream).flat_map(|name| self.addresses.local_addresses(name));
                let leased = peer.address.iter().chain(&peer.only_replica);
                by_name.extend(leased.chain(local).map(|address| at(*address, port)));
                // The address of a slot without a task can stand for the service.
                let addresses = peer.tasks.keys().map(|task| address::of_task(*task));
                let addresses = addresses.chain(peer.slots.keys().copied());
                tasks.push(addresses.map(move |address| at(address, port)));
            }
        }
        let mut known = BTreeSet::new();
        let all = egress.chain(by_name).chain(tasks.into_iter().flatten());
        all.filter(|destination| known.insert(*destination))
            .take(MAX_DESTINATIONS)
            .collect()
    }

    /// Returns the routes of the service that `upstream` names, if that service allows connections from this task.
    fn allowed_upstream<'a>(&self, upstream: &Upstream, services: &'a Services) -> Option<&'a ServiceRoutes> {
        let peer = services.get(&upstream.service)?;
        peer.allowed_sources.contains(&self.service).then_some(peer)
    }
}

/// Returns whether `service` is neither the service `client` nor part of its stack.
fn is_foreign(services: &Services, client: &str, service: &str) -> bool {
    let stack_of = |name: &str| {
        let stack = services.get(name).map(|found| &found.stack);
        stack.filter(|stack| !stack.is_empty())
    };
    service != client && stack_of(service).is_none_or(|stack| Some(stack) != stack_of(client))
}

/// Returns the DNS names under which a client reaches a service that it connects to.
fn names_of(upstream: &Upstream) -> impl Iterator<Item = &str> {
    let Upstream {
        service,
        alias,
        port: _,
    } = upstream;
    let alias = Some(alias.as_str()).filter(|alias| !alias.is_empty());
    std::iter::once(service.as_str()).chain(alias)
}

/// The destination that a virtual address stands for.
#[derive(Debug, PartialEq)]
pub(crate) struct VirtualIpDestination<'a> {
    /// The destination service.
    pub(crate) service: &'a str,
    pub(crate) replicas: ReplicaSelection,
}

/// The replicas of a service that receive the connections to a virtual IP address.
#[derive(Debug, PartialEq)]
pub(crate) enum ReplicaSelection {
    All,
    /// A single slot (replica position), with its task if it has one.
    Slot(Option<Backend>),
}

/// The routing table of this node.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct RoutingTable {
    /// The services that have tasks on this node, and the services that those tasks connect to.
    pub(crate) services: Services,
    /// The addresses of the cluster's nodes. Tasks may connect to these hosts only on ports that are
    /// published or that an administrator has granted.
    pub(crate) nodes: BTreeSet<IpAddr>,
    /// The ports that are published on every worker.
    pub(crate) ingress_ports: BTreeSet<HostPort>,
    /// The service that publishes each port of this node.
    pub(crate) publishers: BTreeMap<HostPort, String>,
    /// The ports on cluster hosts that the services on this node may connect to.
    pub(crate) host_port_grants: Vec<HostPortGrant>,
    /// The routes of each local task.
    pub(crate) local_tasks: BTreeMap<TaskId, TaskRoutes>,
    /// The tasks on other nodes to which the published ports of this node route.
    pub(crate) ingress_tasks: BTreeSet<TaskId>,
    /// The other nodes to which this node's tasks and published ports route.
    pub(crate) peers: Peers,
    /// Whether the cluster has a site.
    pub(crate) has_sites: bool,
    /// Whether a task of a site is assigned to this node.
    pub(crate) runs_sites: bool,
    /// The cluster's node timeout, or zero if the managers have not sent it.
    pub(crate) node_timeout: Duration,
}

impl RoutingTable {
    /// Builds a new routing table from the worker's configuration, skipping malformed entries.
    ///
    /// Unchanged TLS certificates of published ports are reused from this table. A certificate is also kept
    /// if it is missing from the configuration. The worker drops the secrets of a stopping task, but that
    /// task may still be serving its last clients.
    pub(crate) fn updated(&self, config: &ProxyConfig) -> Self {
        let ProxyConfig {
            tasks,
            upstreams,
            published,
            restartable_task_ids: _, // only the identity store uses these
            // Only the health check uses these.
            availability: _,
            host_shutting_down: _,
            site_certificates: _, // only the site table uses these
        } = config;
        let mut services = upstreams.as_ref().map(parse_services).unwrap_or_default();
        if is_injected(Bug::KeepsStaleEndpoints) {
            services.extend(self.services.clone());
        }
        budget::share_compiled_policies(&mut services);
        let task_routes = |local: &ProxyTask| {
            let ProxyTask {
                task_id,
                service,
                spec,
                certificates,
                own_names,
                stopping,
                ready: _,       // only the listeners of published ports use this
                route_ports: _, // only the site table uses these
            } = local;
            let task = TaskId::try_from(&task_id[..]).ok()?;
            let before = self.local_tasks.get(&task);
            let known = before.map(|routes| &routes.ingress_certs);
            let site = |cert: &PortCertificate| {
                let port = cert.port.try_into().ok()?;
                let known = known.and_then(|certs| certs.get(&port)?.clone());
                let known = known.filter(|known| cert.pem.is_empty() || known.matches_pem(&cert.pem));
                Some((
                    port,
                    known.or_else(|| IngressCertificate::from_pem(&cert.pem).ok()),
                ))
            };
            let task_routes = TaskRoutes {
                ingress_certs: certificates.iter().filter_map(site).collect(),
                own_names: own_names.clone(),
                is_stopping: *stopping,
                ..TaskRoutes::of_task(task, service, spec.as_ref()?, &services, before)
            };
            Some((task, task_routes))
        };
        let mut routes_by_task: BTreeMap<_, _> = tasks.iter().filter_map(task_routes).collect();
        addresses::limit_former_names(&mut routes_by_task, addresses::MAX_FORMER_NAMES);
        let node_timeout_ms = published
            .as_ref()
            .map_or(0, |published| published.node_timeout_ms);
        let nodes = published.iter().flat_map(|published| &published.nodes);
        let published = published.iter().flat_map(|published| &published.services);
        let ingress_ports = published.clone().flat_map(|service| &service.ports);
        let ingress_ports =
            ingress_ports.filter_map(|port| Some(HostPort::new(port.host.try_into().ok()?, port.udp)));
        let host_port_grants = upstreams.iter().flat_map(|upstreams| &upstreams.host_ports);
        let upstream_services = upstreams.iter().flat_map(|upstreams| &upstreams.services);
        let endpoints = upstream_services.flat_map(|service| &service.tasks);
        let endpoints = endpoints.chain(published.clone().flat_map(|service| &service.tasks));
        let peers = paths::peers_of(endpoints.filter(|endpoint| {
            TaskId::try_from(&endpoint.task_id[..]).is_ok_and(|task| !routes_by_task.contains_key(&task))
        }));
        let published = published.flat_map(|service| parse_endpoints(&service.tasks));
        Self {
            services,
            nodes: nodes.filter_map(|address| address.parse().ok()).collect(),
            ingress_ports: ingress_ports.collect(),
            publishers: publishers(config),
            host_port_grants: host_port_grants.cloned().collect(),
            ingress_tasks: published
                .map(|(task, ..)| task)
                .filter(|task| !routes_by_task.contains_key(task))
                .collect(),
            peers,
            // The mesh derives these from the site table.
            has_sites: false,
            runs_sites: false,
            node_timeout: Duration::from_millis(node_timeout_ms),
            local_tasks: routes_by_task,
        }
    }

    /// Returns the service that publishes a port of this node, or an empty string if none does anymore.
    pub(crate) fn publisher(&self, port: HostPort) -> &str {
        self.publishers.get(&port).map_or("", String::as_str)
    }

    /// Returns the service of a local task, or an empty string if the task has just exited.
    pub(crate) fn service_of(&self, task: TaskId) -> &str {
        self.local_tasks
            .get(&task)
            .map_or("", |routes| routes.service.as_str())
    }

    /// Returns whether external clients can pass between this node and others, for a published port or a site.
    pub(crate) fn has_remote_ingress(&self) -> bool {
        self.has_sites || !self.ingress_tasks.is_empty()
    }

    /// Returns whether a task is an endpoint of an upstream service or of a published port.
    pub(crate) fn has_endpoint(&self, task: TaskId) -> bool {
        let mut services = self.services.values();
        self.ingress_tasks.contains(&task) || services.any(|service| service.tasks.contains_key(&task))
    }

    /// Returns whether the task `source` may connect to a port of `service`.
    pub(crate) fn may_connect(&self, source: TaskId, service: &str, port: u16) -> bool {
        self.local_tasks.get(&source).is_some_and(|routes| {
            routes.upstreams.iter().any(|upstream| {
                upstream.service == service
                    && (upstream.port == 0 || upstream.port == u32::from(port))
                    && routes.allowed_upstream(upstream, &self.services).is_some()
            })
        })
    }

    /// Returns the routes of a local task. Fails if the task has just exited.
    pub(crate) fn task_routes(&self, task: TaskId) -> io::Result<&TaskRoutes> {
        Ok(self.local_tasks.get(&task).ok_or(io::ErrorKind::NotConnected)?)
    }

    /// Returns whether a task does not run on this node, or is being stopped. A client that chooses it has outdated endpoints.
    pub(crate) fn has_departed(&self, task: TaskId) -> bool {
        self.local_tasks
            .get(&task)
            .is_none_or(|routes| routes.is_stopping)
    }

    /// Returns the service or task that the virtual IP address and port `to` refer to, if the task `source`
    /// may connect to it.
    pub(crate) fn resolve_target(
        &self,
        source: TaskId,
        to: SocketAddrV4,
    ) -> Option<VirtualIpDestination<'_>> {
        let routes = self.local_tasks.get(&source)?;
        let on_port = |upstream: &&Upstream| upstream.port == 0 || upstream.port == u32::from(to.port());
        let name = routes.addresses.local_name(*to.ip());
        let named = name.and_then(|name| routes.upstream_named(name));
        let targets = routes.upstreams.iter().filter(on_port).filter_map(|upstream| {
            let peer = routes.allowed_upstream(upstream, &self.services)?;
            let is_named = named.is_some_and(|named| named.service == upstream.service);
            let replicas = if is_named || peer.address == Some(*to.ip()) {
                ReplicaSelection::All
            } else if peer.slots.contains_key(to.ip()) {
                ReplicaSelection::Slot(peer.task_at(*to.ip()).map(|(task, at)| self.backend(task, at)))
            } else {
                return None;
            };
            let service = &upstream.service;
            Some(VirtualIpDestination { service, replicas })
        });
        // The hashed addresses of two slots can collide. The client's own stack then keeps its address, and an address
        // that is still ambiguous reaches nothing.
        let (foreign, own): (Vec<_>, Vec<_>) =
            targets.partition(|target| is_foreign(&self.services, &routes.service, target.service));
        let mut targets = if own.is_empty() { foreign } else { own };
        let target = targets.pop()?;
        let is_unambiguous = targets.iter().all(|other| other.service == target.service);
        is_unambiguous.then_some(target)
    }

    /// Returns a port on which the task `source` may connect to the service or replica at this address. 0 means all ports.
    pub(crate) fn allowed_port(&self, source: TaskId, at: Ipv4Addr) -> Option<u16> {
        let upstreams = self.local_tasks.get(&source)?.upstreams.iter();
        let ports: BTreeSet<u16> = upstreams
            .filter_map(|upstream| upstream.port.try_into().ok())
            .collect();
        ports.into_iter().find(|port| {
            self.resolve_target(source, SocketAddrV4::new(at, *port))
                .is_some()
        })
    }

    /// Returns whether `to` is the discovery API and the task may use it.
    pub(crate) fn is_discovery_api(&self, source: TaskId, to: SocketAddrV4) -> bool {
        let task_routes = self
            .local_tasks
            .get(&source)
            .filter(|routes| routes.has_discovery_access);
        task_routes
            .is_some_and(|routes| (routes.names[DISCOVERY_API.0], DISCOVERY_API.1) == (*to.ip(), to.port()))
    }

    /// Returns the backend through which this node reaches a task.
    pub(crate) fn backend(&self, task: TaskId, at: SocketAddr) -> Backend {
        let at = (!self.local_tasks.contains_key(&task)).then_some(at);
        Backend {
            task,
            port: 0,
            node_address: at,
        }
    }

    /// Returns the access that a service, or [`bulkhead_proto::policy::EXTERNAL_CLIENT`], has to a port of a local task. The port is
    /// formatted by [`bulkhead_proto::policy::port_resource`].
    pub(crate) fn access(&self, source: &str, destination: TaskId, port_resource: &str) -> PortAccess {
        let Some(routes) = self.local_tasks.get(&destination) else {
            return PortAccess::Denied;
        };
        if is_injected(Bug::SkipsInboundPolicy) {
            return PortAccess::Any;
        }
        let service = self.services.get(&routes.service);
        if let Some(declared) = service.and_then(|service| service.declared_ports.get(source))
            && policy::port_number(port_resource).is_none_or(|port| !declared.contains(&port.into()))
        {
            return PortAccess::Denied;
        }
        match (source, self.inbound_policy(destination)) {
            (policy::EXTERNAL_CLIENT, inbound) => {
                inbound.map_or(PortAccess::Any, |rules| rules.external_access(port_resource))
            }
            (source, inbound) => {
                inbound.map_or(PortAccess::Denied, |rules| rules.access(source, port_resource))
            }
        }
    }

    /// Returns the services whose inbound policy differs from that in `before`.
    pub(crate) fn changed_policies<'a>(&'a self, before: &'a Self) -> impl Iterator<Item = &'a str> {
        let changed = |(name, service): &(&String, &ServiceRoutes)| {
            let before = before.services.get(*name);
            before.is_some_and(|before| before.inbound_policy != service.inbound_policy)
        };
        self.services.iter().filter(changed).map(|(name, _)| &**name)
    }

    /// Returns the inbound policy of a local task's service.
    pub(crate) fn inbound_policy(&self, destination: TaskId) -> Option<&InboundPolicy> {
        let service = &self.local_tasks.get(&destination)?.service;
        self.services.get(service).map(|routes| &routes.inbound_policy)
    }

    /// Returns the certificate for terminating the TLS of external clients on this published port, or `None`
    /// if traffic is passed through unchanged.
    ///
    /// # Errors
    /// Fails if TLS must be terminated but no certificate is available.
    pub(crate) fn ingress_cert(
        &self,
        destination: TaskId,
        port: u16,
    ) -> io::Result<Option<IngressCertificate>> {
        let Some(routes) = self.local_tasks.get(&destination) else {
            return Ok(None);
        };
        match routes.ingress_certs.get(&port) {
            Some(Some(site)) => Ok(Some(site.clone())),
            // A node that misreports the published port must not be able to bypass TLS termination.
            None if routes.ingress_certs.is_empty() || routes.host_ports.contains(&port.into()) => Ok(None),
            Some(None) | None => Err(io::ErrorKind::PermissionDenied.into()),
        }
    }

    /// Returns whether other nodes may open connections to this local task.
    pub(crate) fn accepts_inbound(&self, routes: &TaskRoutes) -> bool {
        let service = self.services.get(&routes.service);
        !routes.published.is_empty()
            || service.is_some_and(|service| service.inbound_policy.allows_any_service())
    }
}

/// Returns the service of each published port. If two services have a port at the same time, the local tasks win.
fn publishers(config: &ProxyConfig) -> BTreeMap<HostPort, String> {
    let remote = config.published.iter().flat_map(|published| &published.services);
    let remote = remote.map(|service| (&service.name, &service.ports));
    let local = config.tasks.iter();
    let local = local.filter_map(|task| Some((&task.service, &task.spec.as_ref()?.ports)));
    let mut publishers = BTreeMap::new();
    for (service, ports) in remote.chain(local) {
        for port in ports {
            if let Ok(host) = u16::try_from(port.host) {
                publishers.insert(HostPort::new(host, port.udp), service.clone());
            }
        }
    }
    publishers
}

#[cfg(test)]
mod tests;
