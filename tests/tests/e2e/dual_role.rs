//! A machine that is both a manager and a worker is one node.

use bulkhead_tests::{SpawnedManager, TestCluster, eventually, has_root, text};
use serde_json::json;

/// Starts a manager that joins under the name of the worker `node`, so that the machine has both roles.
fn add_manager(cluster: &TestCluster, node: &str) -> SpawnedManager {
    let manager = SpawnedManager::manager(cluster, "second-role");
    let token = cluster.ok(&format!(
        "cluster join-token create --role manager --add-to-node {node} -q"
    ));
    // The command names no manager: the addresses are in the token.
    let join = format!(
        "join --socket {} --token-file - --listen {}.201:7443",
        manager.socket().display(),
        cluster.network()
    );
    cluster.run_with_input(&join, token.as_bytes()).success();
    manager
}

#[test]
fn removing_the_worker_role_of_a_dual_role_node_keeps_its_manager_name_and_labels() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::up(2, 1);
    cluster.ok("node update --label-add disk=ssd worker-1");
    let _manager = add_manager(&cluster, "worker-1");
    // The node has both roles, so no token can attach another machine to it.
    for role in ["manager", "worker"] {
        let command = format!("cluster join-token create --role {role} --add-to-node worker-1 -q");
        cluster.run(&command).assert_error(2, "BH-E0002");
    }

    cluster.ok("node quarantine -y --worker-only worker-1");
    cluster.ok("node rm -y --force --worker-only worker-1");
    let node = cluster.json("node inspect worker-1")[0].clone();
    assert_eq!(node["roles"], json!(["manager"]));
    assert_eq!(node["labels"]["disk"], "ssd");
    assert_eq!(node["voter"], true);
}

#[test]
fn machine_that_is_both_manager_and_worker_is_managed_as_one_node() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::up(2, 2);
    let _manager = add_manager(&cluster, "worker-1");
    let roles = || cluster.json("node inspect worker-1")[0]["roles"].clone();
    assert_eq!(roles(), json!(["manager", "worker"]));
    assert_eq!(cluster.list("node ls").len(), 4);

    cluster.ok("node update --label-add disk=ssd worker-1");
    cluster.pack("web:1");
    cluster.ok("service create --name web --replicas 2 --constraint node.role==manager --constraint node.labels.disk==ssd web:1");
    cluster.ok("service create --name other --replicas 2 --constraint node.role==worker web:1");
    for (service, node) in [("web", "worker-1"), ("other", "worker-2")] {
        let tasks = cluster.until_running(service, 2);
        assert!(tasks.iter().all(|task| text(task, "node") == node), "{tasks:?}");
    }

    cluster.ok("node demote --clean worker-1");
    assert_eq!(roles(), json!(["standby", "worker"]));
    cluster.until_running("web", 0);
    cluster.ok("node promote worker-1");
    cluster.until_running("web", 2);

    eventually("the manager is reachable", || {
        let node = cluster.json("node inspect worker-1")[0].clone();
        (node["manager"]["state"] == "ready")
            .then_some(())
            .ok_or(node.to_string())
    });
    cluster
        .run("node rm -y --clean worker-1")
        .assert_error(1, "BH-E0064");
    cluster.ok("node drain worker-1");
    cluster.ok("node rm -y --clean worker-1");
    assert_eq!(cluster.list("node ls").len(), 3);
    assert_eq!(
        cluster.json("cluster status")["members"].as_array().map(Vec::len),
        Some(2)
    );
}
