use super::*;
use bulkhead_proto::wire::{ProxyConfig, Published, PublishedService};
use std::net::Ipv4Addr;

const SECOND: Duration = Duration::from_secs(1);

/// What the network does with a connection.
#[derive(Debug, Clone, Copy, Default)]
enum Firewall {
    #[default]
    Open,
    Drops,
    Refuses,
}

/// A node that probes its peers through a simulated network.
#[derive(Default)]
struct ProbingNode {
    monitor: PathMonitor,
    table: watch::Sender<Arc<RoutingTable>>,
    firewall: Mutex<Firewall>,
    probes: Mutex<Vec<SocketAddr>>,
}

fn address(node: u32) -> SocketAddr {
    SocketAddr::from((Ipv4Addr::from_bits(0x0a00_0000 + node), 7_444))
}

fn endpoint(node: u32) -> TaskEndpoint {
    TaskEndpoint {
        task_id: node.to_be_bytes().repeat(4),
        address: address(node).to_string(),
        ..Default::default()
    }
}

impl ProbingNode {
    fn start(firewall: Firewall, endpoints: Vec<TaskEndpoint>) -> Arc<Self> {
        let node = Arc::new(Self::default());
        node.set_firewall(firewall);
        node.route_to(endpoints);
        let running = node.clone();
        tokio::spawn(async move {
            let connect = |address: SocketAddr| running.clone().connect(address);
            running.monitor.run(running.table.subscribe(), connect).await;
        });
        node
    }

    async fn connect(self: Arc<Self>, address: SocketAddr) -> io::Result<()> {
        lock(&self.probes).push(address);
        let firewall = *lock(&self.firewall);
        match firewall {
            Firewall::Open => Ok(()),
            Firewall::Drops => std::future::pending().await,
            Firewall::Refuses => Err(io::ErrorKind::ConnectionRefused.into()),
        }
    }

    fn set_firewall(&self, firewall: Firewall) {
        *lock(&self.firewall) = firewall;
    }

    fn route_to(&self, tasks: Vec<TaskEndpoint>) {
        let config = ProxyConfig {
            published: Some(Published {
                services: vec![PublishedService {
                    tasks,
                    ..Default::default()
                }],
                ..Default::default()
            }),
            ..Default::default()
        };
        self.table
            .send_replace(Arc::new(RoutingTable::default().updated(&config)));
    }

    /// Returns the numbers of avoided and of reported nodes.
    fn counts(&self) -> (usize, usize) {
        let avoided = self.monitor.avoided.borrow().len();
        (avoided, self.monitor.unreachable.borrow().len())
    }

    fn probe_count(&self) -> usize {
        lock(&self.probes).len()
    }
}

#[tokio::test(start_paused = true)]
async fn blocked_path_is_avoided_at_once_and_reported_later_until_it_heals() {
    for firewall in [Firewall::Drops, Firewall::Refuses] {
        let node = ProbingNode::start(firewall, vec![endpoint(1)]);
        sleep(5 * SECOND).await;
        assert_eq!(node.counts(), (1, 0), "{firewall:?}");
        sleep(8 * SECOND).await;
        assert_eq!(node.counts(), (1, 1), "{firewall:?}");
        node.set_firewall(Firewall::Open);
        sleep(5 * SECOND).await;
        assert_eq!(node.counts(), (0, 0), "{firewall:?}");
        node.set_firewall(firewall);
        sleep(23 * SECOND).await;
        assert_eq!(node.counts(), (1, 1), "{firewall:?}, without any traffic");
    }
}

#[tokio::test(start_paused = true)]
async fn restarts_of_another_proxy_are_never_reported() {
    let node = ProbingNode::start(Firewall::Open, vec![endpoint(1)]);
    let reports = node.monitor.unreachable.subscribe();
    for _ in 0..10 {
        node.set_firewall(Firewall::Refuses);
        node.monitor.doubt(address(1));
        sleep(7 * SECOND).await;
        assert_eq!(node.counts(), (1, 0));
        node.set_firewall(Firewall::Open);
        sleep(3 * SECOND).await;
    }
    assert!(!reports.has_changed().expect("the node is running"));
}

#[tokio::test(start_paused = true)]
async fn node_whose_tasks_are_starting_may_refuse_connections_but_not_drop_them() {
    for (firewall, expected) in [(Firewall::Refuses, (0, 0)), (Firewall::Drops, (1, 1))] {
        let starting = TaskEndpoint {
            starting: true,
            ..endpoint(1)
        };
        let node = ProbingNode::start(firewall, vec![starting]);
        sleep(60 * SECOND).await;
        assert_eq!(node.counts(), expected, "{firewall:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn suspect_node_is_not_probed_and_returns_without_its_failures() {
    let node = ProbingNode::start(Firewall::Refuses, vec![endpoint(1)]);
    sleep(20 * SECOND).await;
    node.route_to(vec![TaskEndpoint {
        suspect: true,
        ..endpoint(1)
    }]);
    sleep(2 * SECOND).await;
    let probes = node.probe_count();
    sleep(60 * SECOND).await;
    assert_eq!((node.counts(), node.probe_count()), ((0, 0), probes));
    node.route_to(vec![endpoint(1)]);
    sleep(5 * SECOND).await;
    assert_eq!(node.counts(), (1, 0));
}

#[test]
fn simulated_worker_is_not_probed() {
    let simulated = TaskEndpoint {
        address: "10.0.0.1:0".into(),
        ..endpoint(1)
    };
    assert_eq!(peers_of(std::iter::once(&simulated)), Peers::new());
}

#[tokio::test(start_paused = true)]
async fn new_tunnels_replace_probes() {
    let node = ProbingNode::start(Firewall::Open, vec![endpoint(1)]);
    for _ in 0..10 {
        sleep(RECHECK_INTERVAL / 2).await;
        node.monitor.doubt(address(1));
        node.monitor.confirm(address(1));
    }
    assert_eq!(node.probe_count(), 1);
}

#[tokio::test(start_paused = true)]
async fn probes_and_reports_are_bounded_in_a_large_cluster() {
    let node = ProbingNode::start(Firewall::Refuses, (0..400).map(endpoint).collect());
    sleep(13 * SECOND).await;
    let mut reports = node.monitor.unreachable.subscribe();
    assert_eq!(reports.borrow_and_update().len(), MAX_UNREACHABLE_PEERS);
    sleep(47 * SECOND).await;
    assert!(node.probe_count() <= 61 * PROBES_PER_ROUND);
    assert_eq!(node.counts(), (400, MAX_UNREACHABLE_PEERS));
    assert!(
        !reports.has_changed().expect("the node is running"),
        "each change is a Raft write"
    );
    node.set_firewall(Firewall::Open);
    sleep(2 * SECOND).await;
    assert_eq!(
        node.counts().1,
        0,
        "failures that were not checked again are not reported"
    );
    sleep(30 * SECOND).await;
    assert_eq!(node.counts(), (0, 0));
}
