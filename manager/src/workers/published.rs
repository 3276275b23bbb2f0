//! Builds the list that every worker receives: the published ports with their endpoints, the sites, the ports that
//! workers must leave to managers, and the node addresses, to which egress is restricted.
//!
//! The list is computed once for all workers, and not on every commit, because each task of a starting
//! service changes it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use bulkhead_proto::limits;
use bulkhead_proto::spec::PublishedSpec;
use bulkhead_proto::timeouts::{HeartbeatTimeouts, as_millis};
use bulkhead_proto::wire::{
    ManagerPort, Node, PublishMode, Published, PublishedPort, PublishedService, Service, ServiceSpec, Task,
    TaskEndpoint,
};
use bulkhead_raft::state::{ChangedObject, State, current_spec};
use prost::Message as _;
use tokio::time::Instant;

use super::endpoints::{mesh_address, node_ip, serving_tasks, task_changed, task_endpoint};
use crate::ownership::ports::manager_ports;

/// Minimum time between two rebuilds of the list of published ports.
const MIN_REBUILD_INTERVAL: Duration = Duration::from_millis(10);
/// Time that each worker session, service and endpoint adds between two rebuilds.
const REBUILD_INTERVAL_PER_OBJECT: Duration = Duration::from_micros(200);
/// Maximum time between two rebuilds, unless [`MAX_BYTES_PER_SECOND`] requires more.
const MAX_REBUILD_INTERVAL: Duration = Duration::from_millis(200);
const _: () = assert!(
    MAX_REBUILD_INTERVAL.as_millis() < limits::TRAFFIC_DRAIN_DELAY.as_millis(),
    "workers must learn that a task is stopping before it gets its signal"
);
/// Maximum total rate at which the list of published ports is sent to workers. A long list for many workers is rebuilt
/// less often.
const MAX_BYTES_PER_SECOND: usize = 64 << 20;
/// The approximate size of an endpoint in the list, whether of a port or of a site.
const ENDPOINT_BYTES: usize = 40;
/// Maximum number of endpoints in the list of published ports.
const MAX_ENDPOINTS: usize = 8_192;

/// The cached list of published ports and node addresses that every worker receives, and whether the list is outdated.
#[derive(Debug, Default)]
pub(crate) struct PublishedPortsCache {
    list: Arc<Published>,
    next_build_at: Option<Instant>,
    outdated: bool,
}

impl PublishedPortsCache {
    /// Marks the cached list of published ports as outdated if the state change affects the list.
    pub(crate) fn observe(&mut self, state: &State, difference: &ChangedObject<'_>) {
        self.outdated |= affects_list(state, difference) || super::sites::affects_sites(state, difference);
    }

    /// Returns the list of published ports. An outdated list is rebuilt first, if the rate limit for this many workers
    /// allows a rebuild.
    pub(crate) fn list(&mut self, state: &State, workers: usize) -> Arc<Published> {
        if self.rebuild_at().is_some_and(|at| at <= Instant::now()) {
            let list = build_list(state);
            if *self.list != list {
                self.list = Arc::new(list);
            }
            let interval = rebuild_interval(&self.list, state.services().count(), workers);
            (self.outdated, self.next_build_at) = (false, Some(Instant::now() + interval));
        }
        self.list.clone()
    }

    /// Returns the time from which the list may be rebuilt, or `None` if it is up to date.
    pub(super) fn rebuild_at(&self) -> Option<Instant> {
        self.outdated
            .then(|| self.next_build_at.unwrap_or_else(Instant::now))
    }
}

/// Returns the time that must pass after building `list`. It follows the cost of building and sending it.
fn rebuild_interval(list: &Published, services: usize, workers: usize) -> Duration {
    let count = |number: usize| u32::try_from(number).unwrap_or(u32::MAX);
    let bytes = list.encoded_len();
    let building = REBUILD_INTERVAL_PER_OBJECT * count(workers + services + bytes / ENDPOINT_BYTES);
    let sending =
        Duration::from_millis(1) * count(bytes.saturating_mul(workers) / (MAX_BYTES_PER_SECOND / 1_000));
    building
        .clamp(MIN_REBUILD_INTERVAL, MAX_REBUILD_INTERVAL)
        .max(sending)
}

/// Returns the ports that a service publishes on every worker.
pub(super) fn ingress_ports(spec: &ServiceSpec) -> impl Iterator<Item = &PublishedPort> {
    let ports = PublishedSpec::of(spec).ports.iter();
    ports.filter(|port| port.mode() == PublishMode::Unspecified)
}

/// Returns whether a task of the service may have an egress rule. Tasks of older specs run until they are replaced.
fn has_egress(service: &Service) -> bool {
    let mut specs = service.versions.iter().flat_map(|version| &version.spec);
    specs.any(|spec| !PublishedSpec::of(spec).egress.is_empty())
}

fn build_list(state: &State) -> Published {
    // If routes replace the ports 80 and 443, the old tasks keep these ports until they stop.
    let publishes = |service: &&Service| {
        let mut specs = service.versions.iter().flat_map(|version| &version.spec);
        current_spec(service)
            .is_some_and(|spec| is_published(spec) || (!spec.ingress.is_empty() && specs.any(is_published)))
    };
    let services = state.services().filter(publishes);
    let services =
        Vec::from_iter(services.filter_map(|service| Some((current_spec(service)?.name.as_str(), service))));
    let demands = services
        .iter()
        .map(|(name, service)| (*name, serving_tasks(state, service).count()));
    let shares = super::sites::endpoint_shares(MAX_ENDPOINTS, demands);
    let nodes: BTreeSet<IpAddr> = if state.services().any(has_egress) {
        state.nodes().filter_map(host_address).collect()
    } else {
        BTreeSet::new()
    };
    Published {
        services: services
            .iter()
            .flat_map(|(name, service)| entries(state, service, shares[name]))
            .collect(),
        nodes: nodes.iter().map(ToString::to_string).collect(),
        manager_ports: ports_on_shared_hosts(state),
        sites: super::sites::table(state),
        node_timeout_ms: as_millis(HeartbeatTimeouts::of(state.cluster()).node),
    }
}

/// Returns the ports of each manager or standby, for each worker on the same host. A standby is not trusted, so its ports
/// count only for the worker that an administrator has made its companion.
fn ports_on_shared_hosts(state: &State) -> Vec<ManagerPort> {
    let mut entries = Vec::new();
    for manager in state.nodes().filter(|node| node.role().runs_manager_daemon()) {
        let address = host_address(manager).filter(|_| manager.role().is_raft_member());
        for worker in state.nodes().filter(|node| node.role().runs_tasks()) {
            if worker.id == manager.companion_id || (address.is_some() && host_address(worker) == address) {
                entries.extend(manager_ports(manager).into_iter().map(|port| ManagerPort {
                    worker_id: worker.id.clone(),
                    port: port.into(),
                }));
            }
        }
    }
    entries
}

/// Returns a service's published ports and task endpoints, with one entry per spec version. During an update,
/// old and new tasks can have different ports. At most `share` endpoints are returned.
fn entries(state: &State, service: &Service, share: usize) -> impl Iterator<Item = PublishedService> {
    let mut tasks: BTreeMap<u64, Vec<TaskEndpoint>> = BTreeMap::new();
    let ready = serving_tasks(state, service).filter_map(|task| Some((task, task_endpoint(state, task)?)));
    for (task, endpoint) in ready.take(share) {
        tasks.entry(task.spec_version).or_default().push(endpoint);
    }
    tasks.into_iter().filter_map(|(number, tasks)| {
        let ports: Vec<PublishedPort> = ingress_ports(service.spec(number)?).cloned().collect();
        (!ports.is_empty()).then(|| PublishedService {
            name: current_spec(service).map_or_else(String::new, |spec| spec.name.clone()),
            ports,
            tasks,
        })
    })
}

/// Returns the verified IP address of a node's host. Tasks may connect to such an address only on published
/// ports and on ports that an administrator has granted.
///
/// Only a manager's self-reported address is trusted. A worker or standby must have connected from the
/// address. Otherwise it could block every task's connections to a host of its choice.
pub(crate) fn host_address(node: &Node) -> Option<IpAddr> {
    let verified = match &node.session {
        Some(session) => &session.address,
        None if node.role().is_raft_member() => return node_ip(node),
        None => &node.verified_address,
    };
    Some(verified.parse::<IpAddr>().ok()?.to_canonical())
}

/// Returns whether a service publishes a port on every worker.
pub(crate) fn is_published(spec: &ServiceSpec) -> bool {
    ingress_ports(spec).next().is_some()
}

fn affects_list(state: &State, difference: &ChangedObject<'_>) -> bool {
    if let Some((old, new)) = difference.of::<Node>() {
        let at = |node: &Node| (mesh_address(node), node.is_silent(), host_address(node));
        let daemon = |node: &Node| (node.role, node.companion_id.clone(), manager_ports(node));
        old.map(at) != new.map(at) || old.map(daemon) != new.map(daemon)
    } else if let Some((old, new)) = difference.of::<Service>() {
        let has_egress_changed = old.is_some_and(has_egress) != new.is_some_and(has_egress);
        let [old, new] = [old, new].map(|service| service.and_then(current_spec));
        has_egress_changed || old.map(PublishedSpec::of) != new.map(PublishedSpec::of)
    } else {
        task_changed(state, difference, Task::is_serving).is_some_and(is_published)
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::{Cluster, ClusterSettings, DesiredState, Role, TaskState, WorkerSession};
    use bulkhead_raft::state::{create, replace};

    use super::super::endpoints::testing::{commit, node, service, task};
    use super::*;

    fn publishing(n: u8, name: &str, mode: PublishMode) -> Service {
        let mut service = service(n, name, &[], &[]);
        let spec = service.versions[0].spec.as_mut().expect("one");
        spec.ports = vec![PublishedPort {
            host: 8_000 + u32::from(n),
            target: 80,
            mode: mode.into(),
            ..Default::default()
        }];
        service
    }

    fn task_with_desired(n: u8, desired: DesiredState) -> Task {
        Task {
            desired: desired.into(),
            ..task(n, 11, 1, TaskState::Running)
        }
    }

    #[tokio::test(start_paused = true)]
    async fn published_port_list_names_the_serving_tasks_and_is_rebuilt_at_a_limited_rate() {
        let mut state = State::default();
        commit(
            &mut state,
            vec![
                create(node(1)),
                create(publishing(11, "web", PublishMode::Unspecified)),
                create(publishing(12, "own", PublishMode::Host)),
                create(task(21, 11, 1, TaskState::Running)),
                create(task(22, 12, 1, TaskState::Running)),
                create(task_with_desired(23, DesiredState::Ready)),
            ],
        );
        let mut publishing = PublishedPortsCache::default();
        let mut follow = |state: &mut State, changes| {
            let before = state.clone();
            commit(state, changes);
            state
                .since(&before)
                .for_each(|difference| publishing.observe(state, &difference));
            let list = publishing.list(state, 1);
            let shown = list
                .services
                .iter()
                .map(|service| (service.name.clone(), service.tasks.len()));
            shown.collect::<Vec<_>>()
        };
        let one = [("web".to_owned(), 1)];
        assert_eq!(follow(&mut state, vec![]), [], "no change was observed");
        let ends = vec![replace(task_with_desired(21, DesiredState::Shutdown))];
        assert_eq!(follow(&mut state, ends), []);
        let begins = vec![replace(task_with_desired(23, DesiredState::Running))];
        assert_eq!(
            follow(&mut state, begins),
            [],
            "the list was rebuilt too recently"
        );
        tokio::time::advance(MIN_REBUILD_INTERVAL).await;
        assert_eq!(follow(&mut state, vec![]), one);
    }

    #[tokio::test(start_paused = true)]
    async fn list_follows_the_node_timeout() {
        let cluster = |node_timeout_ms| Cluster {
            id: vec![0xC1; 16],
            root_certificate: b"a root".to_vec(),
            settings: Some(ClusterSettings {
                node_timeout_ms,
                ..Default::default()
            }),
            ..Default::default()
        };
        let (mut state, mut cache) = (State::default(), PublishedPortsCache::default());
        for (change, expected) in [
            (create(cluster(15_000)), 15_000),
            (replace(cluster(60_000)), 60_000),
        ] {
            let before = state.clone();
            commit(&mut state, vec![change]);
            for difference in state.since(&before) {
                cache.observe(&state, &difference);
            }
            tokio::time::advance(MIN_REBUILD_INTERVAL).await;
            assert_eq!(cache.list(&state, 1).node_timeout_ms, expected);
        }
    }

    #[test]
    fn rebuild_interval_grows_with_the_cluster_and_limits_the_bandwidth() {
        for (bytes, workers, expected_ms) in [
            (200, 3, 10),
            (0, 499, 100),
            (4_000, 1_000, 200),
            (1 << 20, 128, 2_000),
        ] {
            let list = Published {
                nodes: vec!["x".repeat(bytes)],
                ..Published::default()
            };
            assert_eq!(rebuild_interval(&list, 1, workers).as_millis(), expected_ms);
        }
    }

    #[test]
    fn only_the_worker_on_a_managers_host_is_told_to_keep_the_managers_ports_closed() {
        let worker = |n: u8| Node {
            role: Role::Worker.into(),
            session: Some(WorkerSession {
                address: format!("192.0.2.{n}"),
                ..Default::default()
            }),
            ..node(n)
        };
        let manager = Node {
            role: Role::Manager.into(),
            address: "192.0.2.1:8443".into(),
            listen_ports: vec![8443, 9741],
            ..node(3)
        };
        let standby = Node {
            role: Role::Standby.into(),
            address: "192.0.2.2:443".into(),
            verified_address: "192.0.2.2".into(),
            ..node(4)
        };
        let mut state = State::default();
        commit(
            &mut state,
            [worker(1), worker(2), manager, standby].map(create).into(),
        );
        let list = build_list(&state);
        let ports = list
            .manager_ports
            .iter()
            .map(|entry| (entry.worker_id[0], entry.port));
        assert_eq!(ports.collect::<Vec<_>>(), [(1, 8443), (1, 9741)]);
    }

    #[test]
    fn node_address_list_is_normalized_and_excludes_unverified_addresses() {
        let standby = |verified: &str| Node {
            role: Role::Standby.into(),
            address: "192.0.2.7:7443".into(),
            verified_address: verified.into(),
            ..node(1)
        };
        let worker = Node {
            session: Some(WorkerSession {
                address: "::ffff:192.0.2.7".into(),
                ..Default::default()
            }),
            ..node(1)
        };
        let manager = Node {
            role: Role::Manager.into(),
            address: "[::ffff:192.0.2.7]:7443".into(),
            ..node(1)
        };
        assert_eq!(host_address(&standby("")), None);
        for node in [standby("192.0.2.7"), worker, manager] {
            assert_eq!(host_address(&node), Some([192, 0, 2, 7].into()), "{node:?}");
        }
    }

    #[test]
    fn node_addresses_are_listed_while_an_older_spec_has_an_egress_rule() {
        let mut web = service(11, "web", &[], &[]);
        let mut newer = web.versions[0].clone();
        newer.number = 2;
        web.versions[0].spec.as_mut().expect("one").egress = vec![Default::default()];
        web.versions.push(newer);
        let manager = Node {
            role: Role::Manager.into(),
            address: "192.0.2.3:7443".into(),
            ..node(3)
        };
        let mut state = State::default();
        commit(&mut state, vec![create(manager), create(web)]);
        assert_eq!(build_list(&state).nodes, ["192.0.2.3"]);
    }

    #[test]
    fn published_port_list_covers_old_and_new_service_versions_and_only_verified_addresses() {
        let mut web = publishing(11, "web", PublishMode::Unspecified);
        let mut newer = web.versions[0].clone();
        let spec = newer.spec.as_mut().expect("one");
        newer.number = 2;
        spec.ports[0].target = 90;
        spec.egress = vec![Default::default()];
        web.versions.push(newer);
        let second = Task {
            spec_version: 2,
            ..task(22, 11, 2, TaskState::Running)
        };
        let mut state = State::default();
        let tasks = [create(task(21, 11, 1, TaskState::Running)), create(second)];
        let behind_nat = Node {
            session: Some(WorkerSession {
                address: "10.9.9.9".into(),
                ..Default::default()
            }),
            ..node(1)
        };
        let manager = Node {
            role: Role::Manager.into(),
            address: "10.0.0.3:7443".into(),
            ..node(3)
        };
        let world = [create(behind_nat), create(node(2)), create(manager), create(web)].into_iter();
        commit(&mut state, world.chain(tasks).collect());
        let list = build_list(&state);
        let ports = list
            .services
            .iter()
            .map(|service| (service.ports[0].target, service.tasks[0].task_id[0]));
        assert_eq!(ports.collect::<Vec<_>>(), [(80, 21), (90, 22)]);
        assert_eq!(list.nodes, ["10.0.0.3", "10.9.9.9"]);
    }
}
