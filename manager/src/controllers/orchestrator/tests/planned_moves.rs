//! Tests of stop-first replacements, which get their image before the old task stops, and of node drains.

use bulkhead_platform::environment::millis;
use bulkhead_proto::wire::{self, Availability, DesiredState, TaskState, UpdatePolicy, UpdateState};
use bulkhead_proto::{ServiceId, limits};

use super::super::revision;
use super::cases::running;
use super::cluster::{SERVICE, TestCluster, update_state};

/// Returns a cluster whose nodes have 1,000 millicores each and run all replicas of `spec`.
pub(super) fn started(nodes: u8, spec: &wire::ServiceSpec) -> TestCluster {
    let mut cluster = TestCluster::new(nodes);
    for node in 1..=nodes {
        cluster.change_node(node, |node| {
            node.description.get_or_insert_default().cpu_millis = 1_000;
        });
    }
    let service = revision::create(ServiceId::from_bytes(SERVICE), spec.clone(), cluster.now_ms);
    cluster.commit(|step| step.create(service));
    cluster.run(5);
    cluster
}

/// Returns a spec whose tasks each reserve a whole node.
pub(super) fn whole_node_spec(replicas: u32) -> wire::ServiceSpec {
    wire::ServiceSpec {
        reservation: Some(wire::Resources {
            cpu_millis: 1_000,
            ..Default::default()
        }),
        ..TestCluster::spec(replicas, "good")
    }
}

pub(super) fn volume_spec() -> wire::ServiceSpec {
    wire::ServiceSpec {
        volumes: vec![wire::VolumeMount {
            source: "data".into(),
            path: "/data".into(),
            read_only: false,
            no_copy: false,
        }],
        ..TestCluster::spec(1, "good")
    }
}

pub(super) fn drain(cluster: &mut TestCluster, node: u8) {
    cluster.change_node(node, |node| node.availability = Availability::Drain.into());
}

/// Returns the number of serving tasks on a node.
pub(super) fn serving_on(cluster: &TestCluster, node: u8) -> usize {
    let tasks = cluster.tasks().into_iter();
    tasks
        .filter(|task| task.is_serving() && task.node_id == [node; 16])
        .count()
}

#[test]
fn replica_that_is_scaled_away_returns_only_to_the_node_with_its_anonymous_volume() {
    let mut spec = volume_spec();
    spec.volumes[0].source.clear();
    spec.replicas = 2 * u32::try_from(limits::MAX_RETAINED_SLOTS).expect("a small number");
    let mut cluster = TestCluster::with_service(2, spec.clone());
    cluster.run(5);
    let before = [1, 2].map(|node| serving_on(&cluster, node));
    assert!(before[0] > 0 && cluster.state.volumes().next().is_none());

    cluster.revise(wire::ServiceSpec {
        replicas: 0,
        ..spec.clone()
    });
    cluster.run(5);
    assert_eq!(cluster.running(), []);
    drain(&mut cluster, 1);
    cluster.revise(spec);
    cluster.run(5);
    assert_eq!(serving_on(&cluster, 2), before[1]);
    cluster.reconnect_node(1);
    cluster.run(5);
    assert_eq!([1, 2].map(|node| serving_on(&cluster, node)), before);
}

#[test]
fn stop_first_update_stops_the_old_task_only_after_the_new_one_has_its_image() {
    let one = || TestCluster::spec(1, "good");
    let host_port = wire::ServiceSpec {
        ports: vec![wire::PublishedPort {
            host: 80,
            target: 80,
            mode: wire::PublishMode::Host.into(),
            ..Default::default()
        }],
        ..one()
    };
    let limited = wire::ServiceSpec {
        max_replicas_per_node: 1,
        ..one()
    };
    let global = wire::ServiceSpec {
        global: true,
        ..one()
    };
    for spec in [
        one(),
        volume_spec(),
        host_port,
        whole_node_spec(1),
        limited,
        global,
    ] {
        let mut cluster = started(1, &spec);
        cluster.revise(wire::ServiceSpec {
            user: "better".into(),
            ..spec.clone()
        });
        cluster.settle();
        let new = cluster.latest_task(1);
        assert_eq!(
            (new.desired(), new.state()),
            (DesiredState::Ready, TaskState::Assigned),
            "{spec:?}"
        );
        cluster.observe(&new, TaskState::Preparing);
        cluster.now_ms += 2 * millis(limits::MOVE_TIMEOUT);
        cluster.settle();
        assert_eq!(cluster.running(), [(1, 1)], "{spec:?}");
        cluster.observe(&new, TaskState::Ready);
        cluster.settle();
        assert_eq!(cluster.running(), []);
        assert_eq!(cluster.latest_task(1).desired(), DesiredState::Ready);
        cluster.run(20);
        assert_eq!(cluster.running(), [(1, 2)], "{spec:?}");
        assert_eq!(update_state(&cluster), Some(UpdateState::Completed));
    }
}

#[test]
fn stop_first_update_completes_even_if_the_cluster_has_no_spare_capacity() {
    for parallelism in [1, 3] {
        let mut spec = whole_node_spec(3);
        let mut cluster = started(3, &spec);
        spec.user = "better".into();
        spec.update = Some(UpdatePolicy {
            parallelism,
            ..Default::default()
        });
        cluster.revise(spec);
        cluster.run(60);
        assert_eq!(cluster.running(), [(1, 2), (2, 2), (3, 2)]);
        assert_eq!([1, 2, 3].map(|node| serving_on(&cluster, node)), [1, 1, 1]);
    }
}

#[test]
fn old_tasks_keep_running_if_a_new_image_cannot_be_unpacked_and_a_later_update_replaces_them() {
    let spec = |user| wire::ServiceSpec {
        update: Some(UpdatePolicy {
            parallelism: 2,
            ..Default::default()
        }),
        ..TestCluster::spec(2, user)
    };
    let mut cluster = running(2, 2);
    cluster.revise(spec("better"));
    cluster.settle();
    cluster.observe(&cluster.latest_task(1), TaskState::Rejected);
    cluster.run(30);
    assert_eq!(update_state(&cluster), Some(UpdateState::Paused));
    assert_eq!(cluster.running(), [(1, 1), (2, 1)]);
    cluster.revise(spec("best"));
    cluster.settle();
    assert_eq!(cluster.running(), [(1, 1), (2, 1)]);
    cluster.run(30);
    assert_eq!(cluster.running(), [(1, 3), (2, 3)]);
}

#[test]
fn old_task_keeps_running_if_no_node_can_run_the_updated_spec() {
    let mut spec = whole_node_spec(1);
    let mut cluster = started(2, &spec);
    spec.reservation.get_or_insert_default().cpu_millis += 1;
    cluster.revise(spec);
    cluster.run(20);
    assert_eq!(cluster.running(), [(1, 1)]);
    assert!(!cluster.latest_task(1).pending_reasons.is_empty());
}

#[test]
fn drain_moves_as_many_replicas_at_once_as_the_update_parallelism_allows() {
    for (parallelism, start_first, fewest, most) in [(1, false, 5, 6), (2, false, 4, 6), (1, true, 6, 7)] {
        let mut spec = TestCluster::spec(6, "good");
        spec.update = Some(UpdatePolicy {
            parallelism,
            start_first,
            ..Default::default()
        });
        let mut cluster = started(2, &spec);
        drain(&mut cluster, 1);
        let counts = (0..60).map(|_| {
            cluster.run(1);
            cluster.running().len()
        });
        let counts: Vec<_> = counts.collect();
        assert_eq!(
            (counts.iter().min(), counts.iter().max()),
            (Some(&fewest), Some(&most))
        );
        assert_eq!((serving_on(&cluster, 1), serving_on(&cluster, 2)), (0, 6));
    }
}

#[test]
fn node_drain_pauses_while_an_already_moved_replica_keeps_failing() {
    let mut cluster = running(2, 4);
    drain(&mut cluster, 1);
    for _ in 0..100 {
        cluster.run(1);
        let mut tasks = cluster.tasks().into_iter();
        if let Some(moved) = tasks.find(|task| task.attempt > 1 && task.is_serving()) {
            cluster.observe(&moved, TaskState::Failed);
        }
    }
    assert_eq!(serving_on(&cluster, 1), 1);
    cluster.run(40);
    assert_eq!((serving_on(&cluster, 1), serving_on(&cluster, 2)), (0, 4));
}

#[test]
fn node_drain_waits_for_a_timeout_before_stopping_a_replica_that_fits_nowhere_else() {
    let mut cluster = started(2, &whole_node_spec(2));
    drain(&mut cluster, 1);
    cluster.run(20);
    assert_eq!(serving_on(&cluster, 1), 1);
    cluster.now_ms += millis(limits::MOVE_TIMEOUT);
    cluster.run(5);
    assert_eq!(serving_on(&cluster, 1), 0);
}

#[test]
fn node_drain_stops_a_replica_immediately_if_no_other_node_could_ever_run_it() {
    let one_per_node = wire::ServiceSpec {
        max_replicas_per_node: 1,
        ..TestCluster::spec(2, "good")
    };
    for (nodes, spec) in [
        (1, TestCluster::spec(2, "good")),
        (2, volume_spec()),
        (2, one_per_node),
    ] {
        let mut cluster = started(nodes, &spec);
        let before = cluster.running();
        drain(&mut cluster, 1);
        cluster.run(3);
        assert_eq!(serving_on(&cluster, 1), 0, "{spec:?}");
        cluster.reconnect_node(1);
        cluster.run(5);
        assert_eq!(cluster.running(), before);
    }
}
