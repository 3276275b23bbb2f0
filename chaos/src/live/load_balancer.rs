//! A TCP load balancer in front of the workers of a test cluster, which makes published ports answer on localhost.
//!
//! It behaves like the load balancer of a production cluster: it polls each worker's health endpoint, and tries the
//! next worker if a connection fails. The loss of a worker therefore shows the application's downtime, and not
//! that of one address. It never retries a connection that a worker has accepted.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bulkhead_harness::client::Control;
use bulkhead_platform::net::dial::with_timeout;
use bulkhead_platform::unix_socket;
use bulkhead_proto::ingress::{HTTP_PORT, HTTPS_PORT};
use bulkhead_proto::object::current_spec;
use bulkhead_proto::wire::{Kind, ListItem, Node, PublishedPort, Role, Service, ServiceSpec};
use futures::StreamExt as _;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use tokio::net::{TcpListener, TcpStream};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::workload::list_all;
use super::{dev, load, progress};

/// The port of a worker's `--health-address` in `bulkhead dev` and in the Compose cluster.
const HEALTH_PORT: u16 = 7445;
const HEALTH_TIMEOUT: Duration = Duration::from_secs(1);
/// The interval between health checks, and between requests for the published ports.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The time after which a connection attempt to the next worker starts, as in RFC 8305, section 5.
const NEXT_ATTEMPT_DELAY: Duration = Duration::from_millis(250);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_CONNECTIONS_PER_PORT: usize = 4_096;

/// A test load balancer, which spreads connections across the cluster's healthy workers.
#[derive(Debug, Default)]
pub(super) struct LoadBalancer {
    targets: watch::Sender<Vec<Ipv4Addr>>,
    turn: AtomicUsize,
}

impl LoadBalancer {
    /// Checks the health of `workers` until the future is dropped. If no worker is healthy, all receive connections,
    /// because a cluster need not have health endpoints.
    pub(super) async fn check_health(self: Arc<Self>, workers: impl Fn() -> Vec<Ipv4Addr>) {
        loop {
            let all = workers();
            let mut checks = Vec::new();
            for worker in all.clone() {
                checks.push(async move {
                    let is_healthy = load::is_served(worker, HEALTH_PORT, "/health", HEALTH_TIMEOUT).await;
                    is_healthy.then_some(worker)
                });
            }
            let healthy: Vec<Ipv4Addr> = join_all(checks).await.into_iter().flatten().collect();
            self.targets
                .send_replace(if healthy.is_empty() { all } else { healthy });
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Connects to `port` on the first worker that accepts. The workers take turns in being tried first.
    pub(super) async fn connect(&self, port: u16) -> io::Result<TcpStream> {
        let mut targets = self.targets.borrow().clone();
        let first = self.turn.fetch_add(1, Ordering::Relaxed) % targets.len().max(1);
        targets.rotate_left(first);
        let mut untried = targets.into_iter();
        let mut attempts = FuturesUnordered::new();
        let mut last_error = io::Error::other("the cluster has no worker");
        loop {
            if let Some(worker) = untried.next() {
                attempts.push(with_timeout(CONNECT_TIMEOUT, TcpStream::connect((worker, port))));
            }
            match timeout(NEXT_ATTEMPT_DELAY, attempts.next()).await {
                Ok(Some(Ok(stream))) => return Ok(stream),
                Ok(Some(Err(error))) => last_error = error,
                Ok(None) => return Err(last_error),
                Err(_) => {} // the pending attempts continue
            }
        }
    }

    /// Forwards the connections to `port` on 127.0.0.1 until the returned handle is dropped.
    pub(super) async fn listen(self: Arc<Self>, port: u16) -> io::Result<AbortOnDropHandle<()>> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await?;
        Ok(AbortOnDropHandle::new(tokio::spawn(self.forward(listener, port))))
    }

    async fn forward(self: Arc<Self>, listener: TcpListener, port: u16) {
        let mut connections = JoinSet::new();
        loop {
            while connections.try_join_next().is_some() {}
            if connections.len() >= MAX_CONNECTIONS_PER_PORT {
                connections.join_next().await;
            }
            let Ok((mut client, _)) = listener.accept().await else {
                sleep(POLL_INTERVAL).await; // temporarily out of file descriptors
                continue;
            };
            let balancer = self.clone();
            connections.spawn(async move {
                let mut worker = balancer.connect(port).await?;
                client.set_nodelay(true)?;
                worker.set_nodelay(true)?;
                tokio::io::copy_bidirectional(&mut client, &mut worker).await
            });
        }
    }
}

/// Returns the TCP ports that the services publish on all addresses of a worker.
pub(super) fn published_ports<'a>(services: impl IntoIterator<Item = &'a ServiceSpec>) -> BTreeSet<u16> {
    let is_reachable = |port: &&PublishedPort| {
        let on_all_ipv4 = |at: std::net::IpAddr| at.is_unspecified() && at.is_ipv4();
        !port.udp && port.host != 0 && port.listen_address().is_none_or(on_all_ipv4)
    };
    let ports = services.into_iter().flat_map(|service| &service.ports);
    ports
        .filter(is_reachable)
        .filter_map(|port| u16::try_from(port.host).ok())
        .collect()
}

/// Runs a load balancer for all published ports of a cluster, until SIGTERM. `socket` is the local socket of
/// one of its managers. While that manager is unavailable, the last known ports and workers stay in use.
pub(crate) async fn serve(socket: &Path) -> anyhow::Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    let balancer = Arc::new(LoadBalancer::default());
    let workers = watch::Sender::new(Vec::new());
    let follow_cluster = async {
        let mut listeners = BTreeMap::new();
        let mut last_error = String::new();
        loop {
            // A connection that was opened before the manager joined a cluster never serves the control API.
            let mut control = Control::new(unix_socket::connect(socket));
            match read_routes(&mut control).await {
                Ok((addresses, ports)) => {
                    workers.send_replace(addresses);
                    update_listeners(&balancer, &ports, &mut listeners).await;
                    last_error.clear();
                }
                Err(error) if error.to_string() != last_error => {
                    last_error = error.to_string();
                    progress(&format!("waiting for the manager: {last_error}"));
                }
                Err(_) => {}
            }
            sleep(POLL_INTERVAL).await;
        }
    };
    tokio::select! {
        biased;
        _ = terminate.recv() => {}
        () = follow_cluster => {}
        () = balancer.clone().check_health(|| workers.borrow().clone()) => {}
    }
    Ok(())
}

/// Returns the addresses of the workers, and the ports of the services and the sites.
async fn read_routes(control: &mut Control) -> anyhow::Result<(Vec<Ipv4Addr>, BTreeSet<u16>)> {
    let nodes = list_all(control, Kind::Node).await?;
    let services = list_all(control, Kind::Service).await?;
    let workers = nodes.iter().filter_map(ListItem::of::<Node>);
    let workers = workers.filter(|node| node.role() == Role::Worker);
    // A worker has no address until its first session.
    let addresses = workers.filter_map(|node| Some(dev::node(node).ok()?.address));
    let specs = services
        .iter()
        .filter_map(|item| current_spec(item.of::<Service>()?));
    let specs = Vec::from_iter(specs);
    let has_sites = specs.iter().any(|spec| !spec.ingress.is_empty());
    let mut ports = published_ports(specs);
    if has_sites {
        ports.extend([HTTP_PORT, HTTPS_PORT]);
    }
    Ok((addresses.collect(), ports))
}

/// Opens and closes listeners so that they match `ports`. A port that cannot be opened is stored as `None`,
/// and is tried again at each call.
async fn update_listeners(
    balancer: &Arc<LoadBalancer>,
    ports: &BTreeSet<u16>,
    listeners: &mut BTreeMap<u16, Option<AbortOnDropHandle<()>>>,
) {
    listeners.retain(|port, _| ports.contains(port));
    for &port in ports {
        if listeners.get(&port).is_some_and(Option::is_some) {
            continue;
        }
        let listener = balancer.clone().listen(port).await;
        match &listener {
            Ok(_) => progress(&format!("forwarding 127.0.0.1:{port}")),
            Err(_) if listeners.contains_key(&port) => {} // already reported
            Err(error) => progress(&format!("cannot listen on 127.0.0.1:{port}: {error}")),
        }
        listeners.insert(port, listener.ok());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn load_balancer_connects_to_the_next_worker_if_one_refuses() {
        let (dead, alive) = (Ipv4Addr::new(127, 0, 0, 2), Ipv4Addr::new(127, 0, 0, 3));
        let listener = TcpListener::bind((alive, 0)).await.expect("bind a port");
        let address = listener.local_addr().expect("the listener is bound");
        let balancer = LoadBalancer::default();
        balancer
            .connect(address.port())
            .await
            .expect_err("there is no worker");

        balancer.targets.send_replace(vec![dead, alive]);
        for _ in 0..2 {
            let stream = balancer
                .connect(address.port())
                .await
                .expect("one worker accepts");
            assert_eq!(stream.peer_addr().ok(), Some(address));
        }

        balancer.targets.send_replace(vec![dead]);
        let error = balancer
            .connect(address.port())
            .await
            .expect_err("no worker accepts");
        assert_eq!(error.kind(), io::ErrorKind::ConnectionRefused);
    }

    #[test]
    fn test_load_balancer_skips_udp_ports_and_ports_bound_to_a_specific_address() {
        let port = |host, udp, address| PublishedPort {
            host,
            udp,
            address,
            ..PublishedPort::default()
        };
        let service = ServiceSpec {
            ports: vec![
                port(80, false, 0),
                port(53, true, 0),
                port(81, false, 0x7f00_0001),
            ],
            ..ServiceSpec::default()
        };
        assert_eq!(published_ports([&service]), BTreeSet::from([80]));
    }
}
