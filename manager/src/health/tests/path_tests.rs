//! Tests of the conditions of the paths between workers.

use super::*;

const BLOCKED: &[(&str, Severity)] = &[("NodePortUnreachable", Warning)];

/// Returns a cluster with the further workers `n1`, `n2` and so on. Each has reported that it cannot reach the one before it.
pub(super) fn blocked_cluster(workers: u8) -> Observation {
    let mut cluster = Observation::healthy();
    for number in 1..=workers {
        let name = format!("n{number}");
        cluster.add(Node {
            id: id(&name),
            name,
            role: Role::Worker.into(),
            status: NodeStatus::Ready.into(),
            address: format!("192.0.2.{number}"),
            description: Some(NodeDescription {
                mesh_port: 7_444,
                ..NodeDescription::of_this_release()
            }),
            // No node has the address that `n1` reports.
            unreachable_peers: vec![wire::UnreachablePeer {
                address: format!("192.0.2.{}:7444", number - 1),
                since: START_MS,
            }],
            ..Default::default()
        });
    }
    cluster.expect(&[]).wait(5 * SECOND_MS);
    cluster
}

fn is_blocked(cluster: &Observation) -> bool {
    let conditions = cluster.conditions();
    conditions.iter().any(|found| found.code == "NodePortUnreachable")
}

#[test]
fn blocked_path_names_both_workers_and_the_port_until_it_heals() {
    let mut cluster = blocked_cluster(2);
    let found = cluster.expect(BLOCKED).conditions().remove(0);
    assert_eq!(found.summary, "worker n2 cannot reach port 7444 of worker n1");
    assert_eq!((&*found.name, found.since), ("n1", START_MS));
    assert!(found.cause.contains("firewall") && found.cause.contains("192.0.2.1:7444"));
    cluster.edit(&id("n2"), |node: &mut Node| node.unreachable_peers.clear());
    cluster.expect(&[]);
}

#[test]
fn path_of_a_worker_that_is_lost_restarting_or_just_back_is_not_blocked() {
    for name in ["n1", "n2"] {
        for status in [NodeStatus::Suspect, NodeStatus::Down, NodeStatus::NotReady] {
            let mut cluster = blocked_cluster(2);
            assert!(!is_blocked(cluster.set_status(name, status).wait(MINUTE_MS)));
            assert!(!is_blocked(cluster.set_status(name, NodeStatus::Ready)));
            assert!(is_blocked(cluster.wait(5 * SECOND_MS)));
        }
        let mut cluster = blocked_cluster(2);
        cluster.edit(&id(name), |node: &mut Node| {
            node.session.get_or_insert_default().restarting = true;
        });
        assert!(!is_blocked(&cluster));
    }
}

#[test]
fn many_blocked_paths_share_one_condition() {
    let found = blocked_cluster(9).expect(BLOCKED).conditions().remove(0);
    assert_eq!(
        found.summary,
        "workers n2, n3, n4 and 5 more cannot reach port 7444 of workers n1, n2, n3 and 5 more"
    );
    assert!(found.cause.ends_with("n2 to n1, n3 to n2, n4 to n3 and 5 more"));
}

#[test]
fn service_is_explained_only_with_the_blocked_paths_that_it_uses() {
    let mut cluster = blocked_cluster(2);
    cluster.service("db", 1, |_| {}).task_on("db", 1, Running, "n1");
    cluster.service("web", 1, |_| {}).task_on("web", 1, Running, "n2");
    let db = [wire::UpstreamCheck {
        service: "db".into(),
        ..Default::default()
    }];
    for (name, upstreams, expected) in [("db", &db[..0], 1), ("web", &db[..0], 0), ("web", &db[..], 1)] {
        let service = cluster.state.named::<Service>(name).expect("it exists");
        let found = crate::health::paths::of_service(&cluster.state, service, upstreams);
        assert_eq!(found.len(), expected, "{name}");
    }
}
