//! Tests that the leader spreads crowded replicas again after a node has returned.

use std::collections::BTreeSet;

use bulkhead_proto::ServiceId;
use bulkhead_proto::wire::{self, RestartCondition, RestartPolicy, TaskState, UpdatePolicy};
use proptest::prelude::*;

use super::super::revision;
use super::cluster::{SERVICE, TestCluster};
use super::planned_moves::{serving_on, volume_spec};

fn spec(replicas: u32, start_first: bool) -> wire::ServiceSpec {
    wire::ServiceSpec {
        restart: Some(RestartPolicy {
            condition: RestartCondition::Any.into(),
            delay_ms: 500,
            ..Default::default()
        }),
        update: Some(UpdatePolicy {
            start_first,
            ..Default::default()
        }),
        ..TestCluster::spec(replicas, "good")
    }
}

/// Returns a cluster whose service has long run on the first `survivors` nodes. The others have just returned.
fn after_outage(nodes: u8, survivors: u8, spec: wire::ServiceSpec) -> TestCluster {
    let mut cluster = TestCluster::new(nodes);
    (survivors + 1..=nodes).for_each(|node| cluster.disconnect_node(node));
    let service = revision::create(ServiceId::from_bytes(SERVICE), spec, cluster.now_ms);
    cluster.commit(|step| step.create(service));
    cluster.run(90);
    (survivors + 1..=nodes).for_each(|node| bring_back(&mut cluster, node));
    cluster
}

fn bring_back(cluster: &mut TestCluster, node: u8) {
    let now_ms = cluster.now_ms;
    cluster.reconnect_node(node);
    cluster.change_node(node, |node| node.status_since = now_ms);
}

fn evicted(cluster: &TestCluster) -> Vec<Vec<u8>> {
    let tasks = cluster.tasks().into_iter();
    tasks
        .filter(|task| !task.eviction_reason.is_empty())
        .map(|task| task.id)
        .collect()
}

#[test]
fn crowded_replica_moves_only_after_the_node_has_stayed_ready_for_a_minute() {
    let mut cluster = after_outage(2, 1, spec(2, true));
    cluster.run(50);
    cluster.disconnect_node(2);
    bring_back(&mut cluster, 2);
    cluster.run(55);
    assert_eq!(evicted(&cluster).len(), 0);
    cluster.run(45);
    assert_eq!([1, 2].map(|node| serving_on(&cluster, node)), [1, 1]);
}

#[test]
fn crowded_replicas_stay_if_they_have_volumes_or_an_identity_are_packed_or_run_once() {
    let with_volume = wire::ServiceSpec {
        replicas: 2,
        ..volume_spec()
    };
    let packed = wire::ServiceSpec {
        pack: true,
        ..spec(2, false)
    };
    let once = wire::ServiceSpec {
        restart: Some(RestartPolicy {
            once: true,
            ..Default::default()
        }),
        ..spec(2, false)
    };
    let with_identity = wire::ServiceSpec {
        environment: vec!["MEMBER={{.Task.Slot}}".into()],
        ..spec(2, false)
    };
    let with_name = wire::ServiceSpec {
        environment: vec!["MEMBER={{ .Task.Name }}".into()],
        ..spec(2, false)
    };
    for fixed in [with_volume, packed, once, with_identity, with_name] {
        let mut cluster = after_outage(2, 1, fixed.clone());
        cluster.run(150);
        assert_eq!(
            (serving_on(&cluster, 1), evicted(&cluster).len()),
            (2, 0),
            "{fixed:?}"
        );
    }
}

#[test]
fn crowded_replica_is_not_sent_again_to_a_node_on_which_it_has_failed() {
    let mut cluster = after_outage(2, 1, spec(2, false));
    let mut moved = BTreeSet::new();
    for _ in 0..900 {
        cluster.run(1);
        moved.extend(evicted(&cluster));
        for task in cluster.tasks() {
            if task.node_id == [2; 16] && task.state() == TaskState::Starting {
                cluster.observe(&task, TaskState::Failed);
            }
        }
    }
    assert_eq!((moved.len(), serving_on(&cluster, 1)), (1, 2));
}

#[test]
fn crowded_replica_keeps_serving_if_the_other_one_fails_during_the_move() {
    let mut cluster = after_outage(2, 1, spec(2, false));
    cluster.reachable.remove(&2); // the download takes a while
    let moved = (0..300).find_map(|_| {
        cluster.run(1);
        evicted(&cluster).pop()
    });
    let moved = moved.expect("a replica moves");
    let mut tasks = cluster.tasks().into_iter();
    let other = tasks.find(|task| task.is_serving() && task.id != moved);
    cluster.observe(&other.expect("the other replica"), TaskState::Failed);
    cluster.reachable.insert(2);
    let slot = cluster
        .tasks()
        .into_iter()
        .find(|task| task.id == moved)
        .expect("the moved task")
        .slot;
    for _ in 0..30 {
        cluster.run(1);
        let tasks = cluster.tasks();
        assert!(
            tasks.iter().any(|task| task.slot == slot && task.is_serving()),
            "{tasks:?}"
        );
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn spreading_converges_and_each_move_relieves_the_fullest_node(survivors in 1u8..=2, returned in 1u8..=2, replicas in 1u8..=6, start_first in any::<bool>()) {
        let nodes = survivors + returned;
        let mut cluster = after_outage(nodes, survivors, spec(replicas.into(), start_first));
        cluster.requires_successors = true;
        let replicas = usize::from(replicas);
        let counts = |cluster: &TestCluster| Vec::from_iter((1..=nodes).map(|node| serving_on(cluster, node)));
        let fullest = |cluster: &TestCluster| counts(cluster).into_iter().max().unwrap_or(0);
        let before = fullest(&cluster);
        let mut moved = BTreeSet::new();
        for _ in 0..450 {
            cluster.run(1);
            moved.extend(evicted(&cluster));
            prop_assert!(cluster.running().len() >= replicas);
        }
        let after = fullest(&cluster);
        prop_assert_eq!(cluster.running().len(), replicas);
        prop_assert_eq!(after + moved.len(), before);
        prop_assert!(2 * after <= replicas || counts(&cluster).iter().all(|count| count + 2 > after));
        prop_assert!(2 * before > replicas || moved.is_empty());
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 32, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn start_first_update_keeps_the_replicas_evenly_spread(
        nodes in 2..=3_u8,
        replicas in 2..=6_u32,
        parallelism in 1..=4_u32,
    ) {
        let mut spec = spec(replicas, true);
        spec.update.get_or_insert_default().parallelism = parallelism;
        let mut cluster = TestCluster::with_service(nodes, spec.clone());
        cluster.run(5);
        spec.user = "new".into();
        cluster.revise(spec);
        for _ in 0..20 * replicas {
            cluster.run(1);
            let placed = Vec::from_iter((1..=replicas).map(|slot| cluster.latest_task(slot).node_id));
            let count = |node: u8| placed.iter().filter(|id| **id == [node; 16]).count();
            let mut counts = Vec::from_iter((1..=nodes).map(count));
            counts.sort_unstable();
            prop_assert!(counts.iter().all(|count| *count <= counts[0] + 1), "{:?}", counts);
        }
        prop_assert_eq!(cluster.running(), Vec::from_iter((1..=replicas).map(|slot| (slot, 2_u64))));
    }
}
