//! Compares the scheduler with a simple reference implementation on random clusters.

use proptest::prelude::*;

use super::*;

/// A randomly generated service: memory reservation, zone constraint, host port, and the node and state of
/// each task.
type ServiceParams = (u64, Option<bool>, Option<u32>, Vec<(Option<u8>, wire::TaskState)>);

fn arbitrary_service() -> impl Strategy<Value = ServiceParams> {
    use bulkhead_proto::wire::TaskState::{Failed, Pending, Rejected, Running, Shutdown};
    let state = proptest::sample::select(vec![Running, Running, Failed, Rejected, Shutdown]);
    let task = prop_oneof![
        3 => Just((None, Pending)),
        2 => (1u8..=5, state).prop_map(|(node, state)| (Some(node), state)),
    ];
    let zone = proptest::option::of(any::<bool>());
    let port = proptest::option::weighted(0.3, 80u32..=81);
    (0u64..4, zone, port, proptest::collection::vec(task, 0..9))
}

fn build_cluster(nodes: &[(u64, bool, u8)], services: &[ServiceParams]) -> ClusterFixture {
    let zone = |east: bool| if east { "east" } else { "west" }.to_owned();
    let nodes = nodes.iter().zip(1..).map(|(&(memory, east, condition), id)| {
        let mut node = node(id, memory);
        node.labels = vec![wire::Label {
            key: "zone".into(),
            value: zone(east),
        }];
        match condition {
            0 => node.set_status(wire::NodeStatus::Unknown),
            1 => node.set_availability(wire::Availability::Pause),
            _ => {}
        }
        node
    });
    let mut cluster = ClusterFixture {
        nodes: nodes.collect(),
        services: vec![],
        tasks: vec![],
    };
    for ((memory, east, port, tasks), id) in services.iter().zip(10..) {
        let mut service = service(id, *memory, port.as_slice());
        let constraint = east.map(|east| wire::Constraint {
            key: "node.labels.zone".into(),
            equal: true,
            value: zone(east),
            ..Default::default()
        });
        let spec = service.versions[0].spec.as_mut().expect("a spec");
        spec.constraints = constraint.into_iter().collect();
        spec.max_replicas_per_node = u32::try_from(tasks.len() % 3).expect("small");
        cluster.services.push(service);
        let tasks = tasks.iter().zip(1..).map(|(&(node, state), slot)| {
            let mut task = pending(id, slot);
            task.node_id = node.map_or_else(Vec::new, |node| vec![node; 16]);
            task.status = Some(wire::TaskStatus {
                state: state.into(),
                ..Default::default()
            });
            task
        });
        cluster.tasks.extend(tasks);
    }
    cluster
}

/// Reference scheduler: checks every node for every task and recomputes all counts.
fn place_naively(cluster: &mut ClusterFixture) {
    let spec = |task: &wire::Task| {
        let service = cluster
            .services
            .iter()
            .find(|service| service.id == task.service_id);
        service.expect("known").versions[0].spec.clone().expect("a spec")
    };
    for n in 0..cluster.tasks.len() {
        let task = &cluster.tasks[n];
        if !task.node_id.is_empty() {
            continue;
        }
        let wanted = spec(task);
        let best = cluster.nodes.iter().filter_map(|node| {
            let on_node = || cluster.tasks.iter().filter(|other| other.node_id == node.id);
            let live = || on_node().filter(|other| other.is_live());
            let of_service = |other: &&wire::Task| other.service_id == task.service_id;
            let memory = |spec: &wire::ServiceSpec| spec.reservation.expect("a reservation").memory_bytes;
            let reserved: u64 = live().map(|other| memory(&spec(other))).sum();
            let free = node
                .description
                .as_ref()
                .expect("a description")
                .memory_bytes
                .saturating_sub(reserved);
            let ports_free = wanted.ports.iter().all(|port| {
                let others = live().filter(|other| !of_service(other));
                others
                    .flat_map(|other| spec(other).ports)
                    .all(|used| used.host != port.host)
            });
            let max_replicas = usize::try_from(wanted.max_replicas_per_node).expect("small");
            let fits = node.status() == wire::NodeStatus::Ready
                && (max_replicas == 0 || live().filter(of_service).count() < max_replicas)
                && node.availability() == wire::Availability::Active
                && memory(&wanted) <= free
                && wanted
                    .constraints
                    .iter()
                    .all(|constraint| constraint.value == node.labels[0].value)
                && ports_free;
            let ended = on_node()
                .filter(of_service)
                .filter(|other| matches!(other.state(), wire::TaskState::Failed | wire::TaskState::Rejected));
            let rank = (
                ended.count() >= 3,
                live().filter(of_service).count(),
                live().count(),
            );
            fits.then(|| (rank, node.id.clone()))
        });
        cluster.tasks[n].node_id = best.min().map_or_else(Vec::new, |(_, node)| node);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 256, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn scheduler_places_tasks_like_a_simple_reference_implementation(
        nodes in proptest::collection::vec((0u64..12, any::<bool>(), 0u8..8), 5),
        services in proptest::collection::vec(arbitrary_service(), 1..5),
    ) {
        let (mut actual, mut reference) = (build_cluster(&nodes, &services), build_cluster(&nodes, &services));
        actual.run_pass();
        place_naively(&mut reference);
        prop_assert_eq!(actual.nodes_of_tasks(), reference.nodes_of_tasks());
        actual.run_pass(); // may update the pending reasons
        prop_assert_eq!(actual.nodes_of_tasks(), reference.nodes_of_tasks(), "nothing that fits is left");
    }
}
