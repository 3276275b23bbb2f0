//! Invalid input and failing tasks produce errors that explain the problem and the fix.

use std::net::TcpListener;

use bulkhead_tests::{TestCluster, eventually, has_root, text};
use serde_json::Value;

#[test]
fn cli_failures_are_reported_with_a_reason() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::up(1, 1);
    cluster.pack("web:1");
    bad_input(&cluster);
    tasks_that_fail(&cluster);
    port_in_use(&cluster);
}

fn bad_input(cluster: &TestCluster) {
    let large = vec![b'x'; (500 << 10) + 1];
    cluster
        .run_with_input("secret create large -", &large)
        .assert_error(2, "BH-E0003")
        .assert_contains("512000");
    let most = vec![b'x'; 500 << 10];
    cluster.run_with_input("secret create most -", &most).success();
    cluster
        .run_with_input("secret create empty -", b"")
        .assert_error(2, "BH-E0002");
    cluster.secret("password", b"x");
    cluster
        .run_with_input("secret create password -", b"y")
        .assert_error(10, "BH-E0062")
        .assert_contains("password");

    let create = "service create -d --name";
    cluster
        .run(&format!("{create} web --secret nothing web:1"))
        .assert_error(3, "BH-E0065")
        .assert_contains("nothing");
    cluster
        .run(&format!("{create} web none:1"))
        .assert_error(3, "BH-E0065")
        .assert_contains("none:1");
    cluster.ok(&format!("{create} web --secret password web:1"));
    cluster
        .run(&format!("{create} web web:1"))
        .assert_error(10, "BH-E0062")
        .assert_contains("web");
    cluster
        .run("secret rm password")
        .assert_error(1, "BH-E0064")
        .assert_contains("web");
    cluster
        .run("image rm web:1")
        .assert_error(1, "BH-E0064")
        .assert_contains("web");
    cluster.run("secret rm nothing").assert_error(3, "BH-E0060");
    cluster.run("service ps nothing").assert_error(3, "BH-E0060");
    cluster.ok("service rm web");

    for (line, expected) in [
        ("service create --name web @web", "NAME:TAG"),
        ("service create --name web --colour red web:1", "--colour"),
        ("service create --name Web_1 web:1", "BH-E0002"),
        ("service create --name web --limit-memory lots web:1", "BH-E0001"),
        ("service create --name web --publish 80:http web:1", "--publish"),
        ("secret create x", "FILE"),
        ("imgae ls", "imgae"),
    ] {
        let output = cluster.run(line).assert_usage_error(expected);
        assert_eq!(output.out, "", "stdout is only for results");
    }
    // Nothing after the image is parsed as a flag.
    cluster.ok("service create -d --name flags --replicas 0 web:1 --format red");
    let spec = &cluster.json("service inspect flags")[0]["spec"];
    assert_eq!(spec["arguments"].to_string(), r#"["--format","red"]"#);
    cluster.ok("service rm flags");
}

fn tasks_that_fail(cluster: &TestCluster) {
    let once = "service create -d --restart-condition none";
    let probe = "/bin/bulkhead-probe";
    cluster.ok(&format!("{once} --name exits --entrypoint {probe} web:1 exit 7"));
    cluster.ok(&format!("{once} --name crashes --entrypoint {probe} web:1 crash"));
    cluster.ok(&format!(
        "{once} --name hog --limit-memory 32m --entrypoint {probe} web:1 hog-memory"
    ));
    cluster.ok(&format!("{once} --name absent --entrypoint /bin/nothing web:1"));

    let exits = terminated_task(cluster, "exits");
    assert_eq!(
        (exits["state"].as_str(), exits["exit_code"].as_i64()),
        (Some("failed"), Some(7)),
        "{exits}"
    );
    assert_shows_reason(cluster, "exits", "exited with code 7");
    let crashes = terminated_task(cluster, "crashes");
    assert_eq!(crashes["signal"], 11, "{crashes}");
    assert_shows_reason(cluster, "crashes", "signal 11");
    let hog = terminated_task(cluster, "hog");
    assert_eq!(hog["out_of_memory"], true, "{hog}");
    assert_shows_reason(cluster, "hog", "--limit-memory");
    let absent = terminated_task(cluster, "absent");
    assert_ne!(absent["state"], "complete", "{absent}");
    assert_shows_reason(cluster, "absent", "/bin/nothing");
    for service in ["exits", "crashes", "hog", "absent"] {
        cluster.ok(&format!("service rm {service}"));
    }
}

/// Waits for a task of the service to reach a terminal state, and returns it.
fn terminated_task(cluster: &TestCluster, service: &str) -> Value {
    eventually(&format!("a task of {service} terminates"), || {
        let tasks = cluster.list(&format!("service ps {service}"));
        let ended =
            |task: &&Value| ["complete", "failed", "rejected"].contains(&text(task, "state").as_str());
        tasks.iter().find(ended).cloned().ok_or(format!("{tasks:?}"))
    })
}

/// Asserts that `service ps` shows the reason, and that `explain` works for the task.
fn assert_shows_reason(cluster: &TestCluster, service: &str, reason: &str) {
    cluster
        .run(&format!("service ps {service}"))
        .assert_contains(reason);
    let task = text(&terminated_task(cluster, service), "id");
    cluster
        .run(&format!("explain {task}"))
        .assert_contains(&task[..12]);
}

/// Checks that a task reports an error while another process on the node holds its port, that a waiting command fails,
/// and that the same task responds once the port is free.
fn port_in_use(cluster: &TestCluster) {
    let address = format!("{}:8088", cluster.address("worker-1"));
    let taken = TcpListener::bind(&address).expect("a free port");
    // Use a new name, because a removed service keeps its name until its last task has stopped.
    cluster.ok("service create -d --name port --publish 8088:80 web:1");
    eventually("the task reports the port conflict", || {
        let listing = cluster.run("service ps port").success();
        (listing.contains("8088") && listing.contains("another process"))
            .then_some(())
            .ok_or(listing)
    });
    let before = cluster.pids("port");
    cluster
        .run("service scale --wait-timeout 10s port=1")
        .assert_error(4, "BH-E0100")
        .assert_contains("node worker-1: host port 8088 cannot be opened");
    drop(taken);
    cluster.ok("service scale port=1");
    assert_eq!(cluster.pids("port"), before);
    eventually("the port responds", || cluster.get("worker-1", 8088, "/health"));
}

#[test]
fn port_that_is_taken_on_a_worker_without_a_replica_fails_the_command_and_raises_a_condition() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::up(1, 2);
    cluster.pack("web:1");
    let taken = TcpListener::bind(format!("{}:8088", cluster.address("worker-2"))).expect("a free port");
    cluster.ok("service create -d --name web --constraint node.name==worker-1 --publish 8088:80 web:1");
    let wait_for_condition = |is_expected: bool| {
        eventually("the status follows the port", || {
            let status = cluster.run("status").out;
            (status.contains("worker worker-2 cannot open host port 8088") == is_expected)
                .then_some(())
                .ok_or(status)
        });
    };
    wait_for_condition(true);
    cluster
        .run("service scale --wait-timeout 10s web=1")
        .assert_error(4, "BH-E0100")
        .assert_contains("node worker-2: host port 8088 cannot be opened");
    drop(taken);
    cluster.ok("service scale web=1");
    cluster
        .get("worker-2", 8088, "/health")
        .expect("the port is open");
    wait_for_condition(false);
}
