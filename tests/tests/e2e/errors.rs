//! Invalid input and failing tasks produce errors that explain the problem and the fix.

use std::net::TcpListener;

use bulkhead_tests::{TestCluster, eventually, may_run, text};
use serde_json::Value;

#[test]
fn failures_are_reported_with_a_reason() {
    if !may_run() {
        return;
    }
    let lab = TestCluster::up(1, 1);
    lab.pack("web:1");
    bad_input(&lab);
    tasks_that_fail(&lab);
    port_in_use(&lab);
}

fn bad_input(lab: &TestCluster) {
    let large = vec![b'x'; (500 << 10) + 1];
    lab.run_with_input("secret create large -", &large)
        .assert_error(2, "BH-E0003")
        .assert_contains("512000");
    let most = vec![b'x'; 500 << 10];
    lab.run_with_input("secret create most -", &most).success();
    lab.run_with_input("secret create empty -", b"")
        .assert_error(2, "BH-E0002");
    lab.secret("password", b"x");
    lab.run_with_input("secret create password -", b"y")
        .assert_error(10, "BH-E0062")
        .assert_contains("password");

    let create = "service create -d --name";
    lab.run(&format!("{create} web --secret nothing web:1"))
        .assert_error(3, "BH-E0065")
        .assert_contains("nothing");
    lab.run(&format!("{create} web none:1"))
        .assert_error(3, "BH-E0065")
        .assert_contains("none:1");
    lab.ok(&format!("{create} web --secret password web:1"));
    lab.run(&format!("{create} web web:1"))
        .assert_error(10, "BH-E0062")
        .assert_contains("web");
    lab.run("secret rm password")
        .assert_error(1, "BH-E0064")
        .assert_contains("web");
    lab.run("image rm web:1")
        .assert_error(1, "BH-E0064")
        .assert_contains("web");
    lab.run("secret rm nothing").assert_error(3, "BH-E0060");
    lab.run("service ps nothing").assert_error(3, "BH-E0060");
    lab.ok("service rm web");

    for (line, expected) in [
        ("service create --name web @web", "NAME:TAG"),
        ("service create --name web --colour red web:1", "--colour"),
        ("service create --name Web_1 web:1", "BH-E0002"),
        ("service create --name web --limit-memory lots web:1", "BH-E0001"),
        ("service create --name web --publish 80:http web:1", "--publish"),
        ("secret create x", "FILE"),
        ("imgae ls", "imgae"),
    ] {
        let output = lab.run(line).assert_contains(expected);
        assert_eq!(output.code, 2, "{}", output.describe());
        assert_eq!(output.out, "", "stdout is only for results");
    }
    // Flags can appear anywhere, and nothing after -- is parsed as a flag.
    lab.ok("service create web:1 -d --name anywhere --replicas 0 -- /bin/bulkhead-probe --colour red");
    let spec = &lab.json("service inspect anywhere")[0]["spec"];
    assert!(spec["command"].to_string().contains("--colour"), "{spec}");
    lab.ok("service rm anywhere");
}

fn tasks_that_fail(lab: &TestCluster) {
    let once = "service create -d --restart-condition none";
    let probe = "/bin/bulkhead-probe";
    lab.ok(&format!(
        "{once} --name exits --entrypoint {probe} web:1 -- exit 7"
    ));
    lab.ok(&format!(
        "{once} --name crashes --entrypoint {probe} web:1 -- crash"
    ));
    lab.ok(&format!(
        "{once} --name hog --limit-memory 32m --entrypoint {probe} web:1 -- hog-memory"
    ));
    lab.ok(&format!("{once} --name absent --entrypoint /bin/nothing web:1"));

    let exits = terminated_task(lab, "exits");
    assert_eq!(
        (exits["state"].as_str(), exits["exit_code"].as_i64()),
        (Some("failed"), Some(7)),
        "{exits}"
    );
    assert_shows_reason(lab, "exits", "exited with code 7");
    let crashes = terminated_task(lab, "crashes");
    assert_eq!(crashes["signal"], 11, "{crashes}");
    assert_shows_reason(lab, "crashes", "signal 11");
    let hog = terminated_task(lab, "hog");
    assert_eq!(hog["out_of_memory"], true, "{hog}");
    assert_shows_reason(lab, "hog", "--limit-memory");
    let absent = terminated_task(lab, "absent");
    assert_ne!(absent["state"], "complete", "{absent}");
    assert_shows_reason(lab, "absent", "/bin/nothing");
    for service in ["exits", "crashes", "hog", "absent"] {
        lab.ok(&format!("service rm {service}"));
    }
}

/// Waits for a task of the service to reach a terminal state, and returns it.
fn terminated_task(lab: &TestCluster, service: &str) -> Value {
    eventually(&format!("a task of {service} terminates"), || {
        let tasks = lab.list(&format!("service ps {service}"));
        let ended =
            |task: &&Value| ["complete", "failed", "rejected"].contains(&text(task, "state").as_str());
        tasks.iter().find(ended).cloned().ok_or(format!("{tasks:?}"))
    })
}

/// Asserts that `service ps` shows the reason, and that `task explain` works for the task.
fn assert_shows_reason(lab: &TestCluster, service: &str, reason: &str) {
    lab.run(&format!("service ps {service}")).assert_contains(reason);
    let task = text(&terminated_task(lab, service), "id");
    lab.run(&format!("task explain {task}"))
        .assert_contains(&task[..12]);
}

/// Another process on the node holds the port. The task reports that, and the service responds once the port
/// is free.
fn port_in_use(lab: &TestCluster) {
    let address = format!("{}:8088", lab.address("worker-1"));
    let taken = TcpListener::bind(&address).expect("a free port");
    // Use a new name, because a removed service keeps its name until its last task has stopped.
    lab.ok("service create -d --name port --publish 8088:80 web:1");
    eventually("the task reports the port conflict", || {
        let listing = lab.run("service ps port").success();
        (listing.contains("8088") && listing.contains("another process"))
            .then_some(())
            .ok_or(listing)
    });
    drop(taken);
    eventually("the port responds", || lab.get("worker-1", 8088, "/health"));
}
