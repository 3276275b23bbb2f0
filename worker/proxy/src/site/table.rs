//! The site table: the cluster's sites, their replicas, and the keys of the sites that run on this node. Each
//! configuration replaces the whole table, and reuses its parsed keys and load balancers.

use super::key::SiteKey;
use super::ports::{Scheme, SitePorts};
use crate::balancer::{Backend, LoadBalancer};
use crate::ingress::backends_by_port;
use crate::ipc::PortErrors;
use bulkhead_platform::sync::lock;
use bulkhead_proto::ingress::{SITE_PORTS, wildcard_of};
use bulkhead_proto::port::HostPort;
use bulkhead_proto::wire::{self, BackendProtocol, ProxyConfig, ProxyTask, RouteReadiness, SiteQuery};
use bulkhead_proto::{NodeId, TaskId, stack_name};
use ipnet::IpNet;
use rustls::ServerConfig;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::time::Instant;

/// Time for which a node may still connect to a routed port after it has lost its last replica of the site, or the route
/// has changed. That node learns of the change at another time, and then drains its connections.
pub(super) const GRANT_GRACE: Duration = Duration::from_secs(60);

/// A service's name and a target port of its routes.
type RoutedPort = (String, u16);

/// A service's name, and the spec version, port and protocol of each target of a route to it.
type RouteTargets = (String, Vec<(u64, u32, i32)>);

/// A host name with its routes.
#[derive(Debug)]
pub(crate) struct Site {
    /// The name as it is configured, so possibly a wildcard.
    pub(crate) host: String,
    pub(crate) stack: String,
    /// The key under which the site's connections are charged. See [`stack_name::owner`].
    pub(crate) owner: Arc<str>,
    /// The routes, the one with the longest path first.
    pub(crate) routes: Vec<Route>,
    pub(crate) uses_acme: bool,
}

/// The destination of the requests for one path prefix.
#[derive(Debug)]
pub(crate) struct Route {
    pub(crate) path: String,
    pub(crate) service: String,
    pub(crate) replicas: Arc<Replicas>,
}

/// The backends of all routes that have the same service, port and protocol.
#[derive(Debug)]
pub(crate) struct Replicas {
    /// The ready tasks. Those that are stopping or on a suspect node are listed only if there is no other.
    pub(crate) backends: Vec<Backend>,
    pub(crate) balancer: Arc<Mutex<LoadBalancer>>,
    /// The protocol of the route, and the tasks that have another one during an update.
    protocol: BackendProtocol,
    other_protocols: BTreeMap<TaskId, BackendProtocol>,
    /// The route's ports in all spec versions.
    ports: BTreeSet<u16>,
}

impl Replicas {
    pub(crate) fn protocol_of(&self, task: TaskId) -> BackendProtocol {
        self.other_protocols.get(&task).copied().unwrap_or(self.protocol)
    }
}

/// A node with an assigned task of a routed service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SiteNode {
    pub(crate) id: NodeId,
    /// The address of its mesh listener.
    pub(crate) address: SocketAddr,
    pub(crate) is_suspect: bool,
}

/// Another node's permission to connect to a routed port of the local tasks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Grant {
    /// The node runs a service of a site that has a route to the port.
    Current,
    /// It did until recently. See [`GRANT_GRACE`].
    Until(Instant),
}

impl Grant {
    pub(crate) fn is_valid(self, now: Instant) -> bool {
        match self {
            Self::Current => true,
            Self::Until(end) => now < end,
        }
    }
}

/// What this node knows about the cluster's sites. It holds their keys, so do not keep it across an `await`.
#[derive(Debug, Default)]
pub(crate) struct SiteTable {
    /// This node.
    node: Option<NodeId>,
    pub(crate) ports: SitePorts,
    sites: HashMap<String, Arc<Site>>,
    /// The keys of the sites whose TLS ends on this node, by host.
    keys: HashMap<String, Arc<SiteKey>>,
    /// The nodes of each routed service.
    nodes: HashMap<String, Vec<SiteNode>>,
    replicas: HashMap<RouteTargets, Arc<Replicas>>,
    /// The ports that a service's tasks still publish. The sites get them afterwards.
    published_ports: BTreeSet<HostPort>,
    /// The ports of the local tasks that their signed definitions have routes to.
    signed_ports: BTreeSet<(TaskId, u32)>,
    grants: HashMap<(RoutedPort, NodeId), Grant>,
    /// The thumbprint of the ACME account's key, or an empty string.
    pub(crate) acme_thumbprint: String,
    /// The networks of the clients whose forwarding headers are kept.
    pub(crate) trusted_proxies: Vec<IpNet>,
}

impl SiteTable {
    /// Returns the empty table of a node.
    pub(crate) fn of_node(node: NodeId, ports: SitePorts) -> Self {
        Self {
            node: Some(node),
            ports,
            ..Self::default()
        }
    }

    /// Builds the next table from the worker's configuration, skipping malformed entries.
    pub(crate) fn updated(&self, config: &ProxyConfig, now: Instant) -> Self {
        let none = wire::Sites::default();
        let published = config.published.as_ref();
        let wire::Sites {
            sites,
            services,
            acme_thumbprint,
            trusted_proxies,
        } = published
            .and_then(|published| published.sites.as_ref())
            .unwrap_or(&none);
        let mut table = Self {
            node: self.node,
            ports: self.ports,
            nodes: services
                .iter()
                .map(|service| (service.name.clone(), parse_nodes(service)))
                .collect(),
            published_ports: backends_by_port(config).keys().map(|bind| bind.port).collect(),
            signed_ports: config.tasks.iter().flat_map(signed_ports).collect(),
            acme_thumbprint: acme_thumbprint.clone(),
            trusted_proxies: trusted_proxies
                .iter()
                .filter_map(|network| network.parse().ok())
                .collect(),
            ..Self::default()
        };
        let services: HashMap<_, _> = services.iter().map(|service| (&service.name, service)).collect();
        for site in sites {
            let routes = site.routes.iter().map(|route| {
                let replicas = table
                    .replicas
                    .entry(targets_of(route))
                    .or_insert_with_key(|targets| {
                        let balancer = self.replicas.get(targets).map(|known| known.balancer.clone());
                        let service = services.get(&route.service).copied();
                        Arc::new(replicas_of(
                            route,
                            service,
                            &config.tasks,
                            balancer.unwrap_or_default(),
                        ))
                    });
                Route {
                    path: route.path.clone(),
                    service: route.service.clone(),
                    replicas: replicas.clone(),
                }
            });
            let mut routes = Vec::from_iter(routes);
            routes.sort_by_key(|route| Reverse(route.path.len()));
            let Some(widest) = routes.last() else { continue };
            let site = Site {
                host: site.host.clone(),
                stack: site.stack.clone(),
                owner: stack_name::owner(&widest.service).into(),
                routes,
                uses_acme: site.uses_acme,
            };
            table.sites.insert(site.host.clone(), Arc::new(site));
        }
        table.keys = table.load_keys(self, &config.site_certificates);
        table.grants = table.derive_grants(self, now);
        table
    }

    /// Returns the keys of the listed sites. A known key stays if its entry is empty or invalid, because a worker that has
    /// restarted has no keys until it reaches a manager.
    fn load_keys(
        &self,
        before: &Self,
        certificates: &[wire::SiteCertificate],
    ) -> HashMap<String, Arc<SiteKey>> {
        let key_of = |wire::SiteCertificate { host, pem }: &wire::SiteCertificate| {
            // The worker has a key before and after this node is listed, but other nodes admit its requests only while it is.
            let runs_here = |site: &&Arc<Site>| self.nodes_of(site).any(|node| self.is_local(node));
            let stack = &self.sites.get(host).filter(runs_here)?.stack;
            let has_same_stack = before.sites.get(host).is_some_and(|old| old.stack == *stack);
            let mut key = before.keys.get(host).filter(|_| has_same_stack).cloned();
            if !pem.is_empty() && key.as_ref().is_none_or(|known| !known.matches_pem(pem)) {
                match SiteKey::from_pem(pem) {
                    Ok(parsed) => key = Some(Arc::new(parsed)),
                    Err(error) => tracing::warn!(%host, %error, "cannot use the certificate of a site"),
                }
            }
            Some((host.clone(), key?))
        };
        certificates.iter().filter_map(key_of).collect()
    }

    /// Returns the grants for all services, because a replica can move to this node from one that then drains.
    fn derive_grants(&self, before: &Self, now: Instant) -> HashMap<(RoutedPort, NodeId), Grant> {
        let former = before.grants.iter().filter(|(_, grant)| grant.is_valid(now));
        let mut grants: HashMap<_, _> = former
            .map(|(key, grant)| match grant {
                Grant::Current => (key.clone(), Grant::Until(now + GRANT_GRACE)),
                Grant::Until(_) => (key.clone(), *grant),
            })
            .collect();
        // If a route has moved to another service, the site's former nodes drain their connections through that service.
        grants.extend(
            self.reachable_from(before)
                .into_iter()
                .map(|key| (key, Grant::Until(now + GRANT_GRACE))),
        );
        grants.extend(
            self.reachable_from(self)
                .into_iter()
                .map(|key| (key, Grant::Current)),
        );
        grants
    }

    /// Pairs the routed ports of each site with the nodes that the same site has in the table `callers`.
    fn reachable_from(&self, callers: &Self) -> Vec<(RoutedPort, NodeId)> {
        // Many sites can have the same services, so their nodes are listed only after this step.
        let mut siblings = BTreeMap::<_, BTreeSet<&String>>::new();
        for site in self.sites.values() {
            let Some(same) = callers
                .sites
                .get(&site.host)
                .filter(|same| same.stack == site.stack)
            else {
                continue;
            };
            let services = BTreeSet::from_iter(same.routes.iter().map(|route| &route.service));
            for route in &site.routes {
                for port in &route.replicas.ports {
                    siblings
                        .entry((&route.service, *port))
                        .or_default()
                        .extend(services.iter().copied());
                }
            }
        }
        let mut pairs = Vec::new();
        for ((service, port), siblings) in siblings {
            let nodes = siblings
                .into_iter()
                .filter_map(|name| callers.nodes.get(name))
                .flatten();
            pairs.extend(nodes.map(|node| ((service.clone(), port), node.id)));
        }
        pairs
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.sites.is_empty()
    }

    /// Returns the ports that belong to the sites. There are none while no site exists.
    pub(crate) fn open_ports(&self) -> impl Iterator<Item = (Scheme, HostPort)> {
        let schemes = Scheme::ALL.into_iter().filter(|_| !self.is_empty());
        schemes
            .map(|scheme| (scheme, self.ports.port(scheme)))
            .filter(|(_, port)| !self.published_ports.contains(port))
    }

    /// Returns whether new HTTPS connections go to a service that publishes the port.
    pub(crate) fn has_yielded_https(&self) -> bool {
        self.published_ports.contains(&self.ports.port(Scheme::Https))
    }

    /// Returns the protocol of `port`, if it belongs to the sites.
    pub(crate) fn scheme_of(&self, port: HostPort) -> Option<Scheme> {
        self.open_ports()
            .find_map(|(scheme, open)| (open == port).then_some(scheme))
    }

    /// Returns the site that serves a normalized host name. An exact name comes before a wildcard.
    pub(crate) fn find(&self, host: &str) -> Option<&Arc<Site>> {
        self.sites
            .get(host)
            .or_else(|| self.sites.get(&wildcard_of(host)?))
    }

    /// Returns whether clients resolve the name of a site to the loopback address (RFC 6761, section 6.3).
    pub(crate) fn has_localhost_site(&self) -> bool {
        self.sites.keys().any(|host| host.ends_with(".localhost"))
    }

    /// Returns the TLS configuration of a site, if its TLS ends on this node.
    pub(crate) fn tls_config(&self, site: &Site) -> Option<Arc<ServerConfig>> {
        self.keys.get(&site.host).map(|key| key.config.clone())
    }

    /// Returns whether this node serves the routes that `query` describes. `config` is the source of this table.
    pub(crate) fn readiness(
        &self,
        query: &SiteQuery,
        config: &ProxyConfig,
        port_errors: &PortErrors,
    ) -> RouteReadiness {
        if SITE_PORTS.iter().any(|port| port_errors.contains_key(port)) {
            return RouteReadiness::PortClosed;
        }
        let listed = config
            .published
            .as_ref()
            .and_then(|published| published.sites.as_ref());
        let is_current = listed.is_some_and(|sites| sites.digest_of(&query.service) == query.routes_digest);
        if !is_current || self.open_ports().count() < Scheme::ALL.len() {
            return RouteReadiness::Unspecified;
        }
        for site in self.sites.values() {
            for route in site.routes.iter().filter(|route| route.service == query.service) {
                if route.replicas.backends.is_empty() {
                    return RouteReadiness::Unspecified;
                }
                // A deployment does not wait for an authority, which may need DNS records that do not exist yet.
                let lacks_key = !site.uses_acme && !self.keys.contains_key(&site.host);
                if lacks_key && self.runs(site) {
                    return RouteReadiness::NoCertificate;
                }
            }
        }
        RouteReadiness::Served
    }

    /// Returns whether this node has given up a site's key since the table `before`.
    pub(crate) fn has_dropped_key(&self, before: &Self) -> bool {
        let is_kept = |(host, old): (&String, &Arc<SiteKey>)| {
            self.keys.get(host).is_some_and(|key| Arc::ptr_eq(key, old))
        };
        !before.keys.iter().all(is_kept)
    }

    /// Returns whether a task of a site is assigned to this node.
    pub(crate) fn runs(&self, site: &Site) -> bool {
        self.nodes_of(site).any(|node| self.is_local(node))
    }

    /// Returns the other nodes on which the TLS of a site ends.
    pub(crate) fn remote_nodes(&self, site: &Site) -> BTreeSet<SiteNode> {
        self.nodes_of(site)
            .filter(|node| !self.is_local(node))
            .copied()
            .collect()
    }

    /// Returns the other node of `service` that has the mesh address `at`. A node that has been replaced can still have it too.
    pub(crate) fn node_at(&self, service: &str, at: SocketAddr) -> Option<SiteNode> {
        let nodes = self
            .nodes
            .get(service)?
            .iter()
            .filter(|node| node.address == at && !self.is_local(node));
        nodes.min_by_key(|node| node.is_suspect).copied()
    }

    /// Returns whether a routed service has a task that is assigned to this node.
    pub(crate) fn has_local_service(&self) -> bool {
        self.nodes.values().flatten().any(|node| self.is_local(node))
    }

    /// Returns the addresses of the other nodes of all sites, except for those that are known to be silent.
    pub(crate) fn peers(&self) -> impl Iterator<Item = SocketAddr> {
        let nodes = self.nodes.values().flatten();
        let live = nodes.filter(|node| !node.is_suspect && !self.is_local(node));
        // A simulated worker has no listener, and reports port 0.
        live.map(|node| node.address)
            .filter(|address| address.port() != 0)
    }

    /// Returns the permission of `node` to connect to a port of the local tasks of `service`.
    pub(crate) fn grant(&self, node: NodeId, service: &str, port: u16) -> Option<Grant> {
        self.grants.get(&((service.to_owned(), port), node)).copied()
    }

    /// Returns whether the worker has verified a route to this port of a local task.
    pub(crate) fn is_routed(&self, task: TaskId, port: u16) -> bool {
        self.signed_ports.contains(&(task, port.into()))
    }

    fn nodes_of<'a>(&'a self, site: &'a Site) -> impl Iterator<Item = &'a SiteNode> {
        site.routes
            .iter()
            .filter_map(|route| self.nodes.get(&route.service))
            .flatten()
    }

    fn is_local(&self, node: &SiteNode) -> bool {
        self.node == Some(node.id)
    }
}

fn parse_nodes(service: &wire::SiteService) -> Vec<SiteNode> {
    let parse = |node: &wire::SiteNode| {
        Some(SiteNode {
            id: NodeId::try_from(&node.node_id[..]).ok()?,
            address: node.address.parse().ok()?,
            is_suspect: node.suspect,
        })
    };
    service.nodes.iter().filter_map(parse).collect()
}

fn signed_ports(task: &ProxyTask) -> impl Iterator<Item = (TaskId, u32)> {
    let id = TaskId::try_from(&task.task_id[..]).ok();
    task.route_ports.iter().filter_map(move |port| Some((id?, *port)))
}

fn targets_of(route: &wire::SiteRoute) -> RouteTargets {
    let exceptions = route
        .exceptions
        .iter()
        .map(|target| (target.spec_version, target.port, target.protocol));
    (
        route.service.clone(),
        exceptions.chain([(0, route.port, route.protocol)]).collect(),
    )
}

/// Returns the replicas of a route, and gives them to `balancer`. This node knows the state of its own `tasks` better
/// than the managers do.
fn replicas_of(
    route: &wire::SiteRoute,
    service: Option<&wire::SiteService>,
    tasks: &[ProxyTask],
    balancer: Arc<Mutex<LoadBalancer>>,
) -> Replicas {
    let mut other_protocols = BTreeMap::new();
    let listed = service.into_iter().flat_map(|service| service.backends(route));
    let candidates = listed.filter_map(|listed| {
        let (endpoint, port) = (listed.endpoint, listed.port);
        let task = TaskId::try_from(&endpoint.task_id[..]).ok()?;
        let (is_avoided, node_address) = match tasks.iter().find(|local| local.task_id == endpoint.task_id) {
            Some(local) if local.ready && local.route_ports.contains(&port.into()) => (local.stopping, None),
            Some(_) => return None,
            None => (endpoint.suspect, Some(endpoint.address.parse().ok()?)),
        };
        if listed.protocol != route.protocol() {
            other_protocols.insert(task, listed.protocol);
        }
        Some((
            is_avoided,
            Backend {
                task,
                port,
                node_address,
            },
        ))
    });
    let backends = Backend::preferred(candidates.collect());
    lock(&balancer).set(&backends);
    // An update compares the errors of its versions, so each must get requests, wherever the clients connect.
    let versions = service.map_or(&[][..], |service| &service.spec_versions);
    lock(&balancer).ignores_locality = versions.windows(2).any(|pair| pair[0] != pair[1]);
    let ports = route
        .exceptions
        .iter()
        .map(|target| target.port)
        .chain([route.port]);
    Replicas {
        backends,
        balancer,
        protocol: route.protocol(),
        other_protocols,
        ports: ports.filter_map(|port| port.try_into().ok()).collect(),
    }
}

#[cfg(test)]
mod tests;
