//! Managers get new addresses, machines are replaced, and managers are removed by force.

use std::fs;

use bulkhead_tests::{SpawnedManager, TestCluster, eventually, has_root, text};

use crate::disaster_recovery::{empty_dir, restore};

/// Runs a command on the local socket of a node, and asserts success.
fn on(cluster: &TestCluster, node: &str, line: &str) -> String {
    cluster.ok(&format!("--socket {} {line}", cluster.socket(node).display()))
}

/// Waits until `node ls` shows the node as ready, and at `address` if one is given.
fn until_listed_ready(cluster: &TestCluster, name: &str, address: Option<&str>) {
    eventually(&format!("{name} is ready at {address:?}"), || {
        let filter = address.map_or_else(String::new, |address| format!("--filter address={address}"));
        let listed = cluster.run(&format!(
            "node ls -q --filter name={name} --filter state=ready {filter}"
        ));
        (listed.out.lines().count() == 1)
            .then_some(())
            .ok_or_else(|| cluster.run("node ls").describe())
    });
}

/// Starts a service `db` with a volume on worker-1, and returns the ID of the node that has the volume.
fn start_database(cluster: &TestCluster) -> String {
    cluster.pack("db:1");
    cluster.ok("service create -d --name db --volume data:/data --publish 8080:80 db:1");
    cluster.until_running("db", 1);
    text(&cluster.list("node inspect worker-1")[0], "id")
}

#[test]
fn cluster_continues_after_one_manager_and_then_all_managers_change_their_addresses() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::with_fast_failover(3, 1);
    let address = |host: u8| format!("{}.{host}:7443", cluster.network());
    let refused = format!(
        "--socket {} node update manager-1 --listen 192.0.2.1:7443",
        cluster.socket("manager-1").display()
    );
    cluster.run(&refused).assert_contains("BH-E0089");

    // The manager cannot commit its new address, because the others are down.
    cluster.ok("dev kill manager-2 manager-3");
    eventually("manager-1 has no quorum", || {
        let status = cluster.status("manager-1");
        (status["state"] != "ready")
            .then_some(())
            .ok_or(status.to_string())
    });
    on(
        &cluster,
        "manager-1",
        &format!("node update manager-1 --advertise {}", address(200)),
    );
    cluster.ok("dev start manager-2 manager-3");
    until_listed_ready(&cluster, "manager-1", Some(&address(200)));

    // Each manager moves while it is the only one that runs, so no node learns a new address by itself.
    cluster.ok("dev kill worker-1 manager-1 manager-2 manager-3");
    let managers = [("manager-1", 201), ("manager-2", 202), ("manager-3", 203)];
    let update = |name: &str, flags: &str| {
        eventually(&format!("{name} accepts {flags}"), || {
            let output = cluster.run(&format!(
                "--socket {} node update {name} {flags}",
                cluster.socket(name).display()
            ));
            (output.code == 0).then_some(()).ok_or_else(|| output.describe())
        });
    };
    for (name, host) in managers {
        cluster.ok(&format!("dev start {name}"));
        update(name, &format!("--advertise {}", address(host)));
        cluster.ok(&format!("dev kill {name}"));
    }
    cluster.ok("dev start worker-1 manager-1 manager-2 manager-3");
    // One address is enough for each node.
    for name in ["manager-2", "manager-3", "worker-1"] {
        update(name, &format!("--manager {}", address(201)));
    }
    let context = cluster.ok("context ls -q");
    cluster.ok(&format!(
        "context update {} --manager {}",
        context.trim(),
        address(202)
    ));
    for (name, host) in managers {
        until_listed_ready(&cluster, name, Some(&address(host)));
    }
    cluster.until("worker-1", "ready");
    let worker_address = format!("{}.210", cluster.network());
    update("worker-1", &format!("--advertise {worker_address}"));
    until_listed_ready(&cluster, "worker-1", Some(&worker_address));
    cluster.secret("after", b"the cluster accepts writes");
}

#[test]
fn rebooted_worker_rejoins_with_its_volume_after_the_cluster_is_restored_at_a_new_address() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::with_fast_failover(1, 1);
    let worker = start_database(&cluster);
    on(&cluster, "manager-1", "backup key create -o recovery.key");
    cluster.ok("backup create -o cluster.backup");
    cluster.ok("dev kill manager-1 worker-1");

    let manager = SpawnedManager::manager(&cluster, "restored");
    let address = format!("{}.200:7443", cluster.network());
    cluster.ok(&format!(
        "--socket {} --context restored cluster restore cluster.backup --recovery-key recovery.key --listen {address}",
        manager.socket().display()
    ));
    // The worker returns only after the automatic rotation has replaced the root CA that it trusts.
    eventually("the root CA was rotated", || {
        let audit = cluster.run("audit");
        audit
            .out
            .contains("completed: old root")
            .then_some(())
            .ok_or_else(|| audit.describe())
    });
    cluster.ok("dev start worker-1");
    // The worker does not know this manager, and a token without `--for-node` would leave its volume behind.
    let token = cluster.ok("cluster join-token create --role worker -q");
    fs::write(cluster.directory().join("token"), token).expect("write the token");
    eventually("a repeated join changes nothing", || {
        let socket = cluster.socket("worker-1");
        let output = cluster.run(&format!("--socket {} join --token-file token", socket.display()));
        let is_rejected = output.code != 0 && output.err.contains("--for-node worker-1");
        is_rejected.then_some(()).ok_or_else(|| output.describe())
    });
    eventually("the worker accepts the address", || {
        let socket = cluster.socket("worker-1");
        let output = cluster.run(&format!(
            "--socket {} node update worker-1 --manager {address}",
            socket.display()
        ));
        (output.code == 0).then_some(()).ok_or_else(|| output.describe())
    });
    until_listed_ready(&cluster, "worker-1", None);
    assert_eq!(text(&cluster.list("node inspect worker-1")[0], "id"), worker);
    eventually("the task with the volume responds", || {
        cluster.get("worker-1", 8080, "/")
    });
}

#[test]
fn worker_rejoins_with_one_command_after_the_restore_of_a_backup_from_before_a_rotation() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::with_fast_failover(1, 1);
    start_database(&cluster);
    cluster.ok("node update worker-1 --label-add disk=ssd");
    let keep = |name: &str, word: &str| {
        cluster.ok(&format!(
            "service create -d --name {name} --restart-condition none --volume notes:/data --entrypoint /bin/bulkhead-probe db:1 keep /data {word}"
        ));
        eventually("the task finds the data", || {
            let log = cluster.run(&format!("service logs {name}")).out;
            log.contains("precious").then_some(()).ok_or(log)
        });
    };
    let join = |token: &str| {
        let socket = cluster.socket("worker-1");
        let line = format!("--socket {} join --token-file -", socket.display());
        cluster.run_with_input(&line, token.as_bytes())
    };
    let create_token = || cluster.ok("cluster join-token create --role worker --for-node worker-1 -q");
    keep("writer", "precious");
    on(&cluster, "manager-1", "backup key create -o recovery.key");
    cluster.ok("backup create -o cluster.backup");
    let old_token = create_token();
    cluster.ok("ca rotate --yes");
    eventually(
        "the worker has added the new root CA and dropped the old one",
        || {
            let log = cluster.log("worker-1");
            (log.matches("updated the trusted root CAs").count() >= 2)
                .then_some(())
                .ok_or(log)
        },
    );

    cluster.ok("dev kill manager-1");
    empty_dir(&cluster.data("manager-1"));
    cluster.ok("dev start manager-1");
    eventually("the backup is restored", || {
        let output = cluster.run(&restore(&cluster, "cluster.backup", "recovery.key"));
        (output.code == 0).then_some(()).ok_or_else(|| output.describe())
    });
    let rejected = join(&old_token);
    assert_ne!(rejected.code, 0, "{}", rejected.describe());
    cluster.pack("db:1");
    // Tokens are rejected until the restored cluster has rotated its root CA.
    eventually("the worker joins again", || {
        let output = join(&create_token());
        (output.code == 0).then_some(()).ok_or_else(|| output.describe())
    });
    assert_eq!(cluster.list("node inspect worker-1")[0]["labels"]["disk"], "ssd");
    assert_eq!(cluster.until_running("db", 1)[0]["node"], "worker-1");
    keep("reader", "");
}

#[test]
fn worker_that_the_managers_deny_rejoins_with_one_command_under_the_same_root() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::with_fast_failover(1, 1);
    let old = text(&cluster.list("node inspect worker-1")[0], "id");
    cluster.ok("node rm --force --yes worker-1");
    let token = cluster.ok("cluster join-token create --role worker --for-node worker-1 -q");
    fs::write(cluster.directory().join("token"), token).expect("write the token");
    // The join fails until the worker has lost its session.
    eventually("the worker joins", || {
        let socket = cluster.socket("worker-1");
        let output = cluster.run(&format!("--socket {} join --token-file token", socket.display()));
        (output.code == 0).then_some(()).ok_or_else(|| output.describe())
    });
    until_listed_ready(&cluster, "worker-1", None);
    assert_ne!(text(&cluster.list("node inspect worker-1")[0], "id"), old);
}

#[test]
fn reinstalled_worker_takes_over_its_old_node_with_a_join_token_for_that_name() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::with_fast_failover(1, 1);
    let old = start_database(&cluster);
    cluster.ok("node update worker-1 --label-add disk=ssd");
    let token = cluster.ok("cluster join-token create --role worker --for-node worker-1 -q");
    fs::write(cluster.directory().join("token"), token).expect("write the token");
    cluster.ok("dev kill worker-1");
    fs::remove_file(cluster.data("worker-1").join("worker/node.key")).expect("remove the worker's key");
    cluster.ok("dev start worker-1");
    // The join fails until the old node is down.
    eventually("the worker joins", || {
        let socket = cluster.socket("worker-1");
        let output = cluster.run(&format!("--socket {} join --token-file token", socket.display()));
        (output.code == 0).then_some(()).ok_or_else(|| output.describe())
    });

    let node = cluster.list("node inspect worker-1").remove(0);
    assert_ne!(text(&node, "id"), old);
    assert_eq!(node["labels"]["disk"], "ssd");
    assert!(!cluster.ok("node ls -q").contains(&old));
    assert_eq!(cluster.until_running("db", 1)[0]["node"], "worker-1");
    let audit = cluster.ok("audit");
    assert_eq!(
        audit.matches(&format!("replaces node worker-1 ({old})")).count(),
        2,
        "{audit}"
    );
}

#[test]
fn leader_can_be_force_removed_by_a_request_to_the_leader_or_to_a_follower() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::with_fast_failover(3, 0);
    let mut managers = cluster.nodes();
    for through_itself in [true, false] {
        let leader = cluster.leader();
        managers.retain(|name| *name != leader);
        let through = if through_itself { &leader } else { &managers[0] };
        on(&cluster, through, &format!("node rm -y --force --clean {leader}"));
        // The command has returned, so the others no longer need this manager.
        cluster.ok(&format!("dev kill {leader}"));
    }
    cluster.secret("after", b"the remaining manager has a quorum");
    cluster
        .run(&format!("node rm -y --force {}", managers[0]))
        .assert_contains("quorum");
}
