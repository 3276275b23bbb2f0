//! Day-to-day operations on a running cluster, through the CLI.

use std::fs;

use bulkhead_tests::{OutputFollower, TestCluster, eventually, may_run, text};
use serde_json::Value;

#[test]
fn routine_operations_succeed() {
    if !may_run() {
        return;
    }
    let lab = TestCluster::up(3, 3);
    lab.pack("web:1");
    lab.ok("service create -d --name web --replicas 2 --publish 8080:80 web:1");
    lab.until_running("web", 2);
    rolling_update_replaces_tasks_in_sequence(&lab);
    events_report_changes(&lab);
    logs_are_read(&lab);
    constraints_control_placement(&lab);
    drain_moves_tasks(&lab);
    worker_leaves(&lab);
    manager_leaves_and_rejoins(&lab);
    operators_are_issued_and_revoked(&lab);
    worker_is_quarantined(&lab);
    images_are_shown_and_removed(&lab);
}

fn rolling_update_replaces_tasks_in_sequence(lab: &TestCluster) {
    let before = lab.pids("web");
    let update = lab
        .binary("bulkhead")
        .args(["service", "update", "web", "--env-add", "COLOUR=blue"])
        .spawn();
    let mut update = update.expect("it starts");
    let ended = eventually("the update completes", || {
        let running = lab.list("service ps web --filter state=running").len();
        assert!(running > 0, "at least one task runs at all times");
        update
            .try_wait()
            .expect("its own child")
            .ok_or("still running".into())
    });
    assert!(ended.success());
    let mut tasks = lab.until_running("web", 2);
    assert!(
        tasks.iter().all(|task| !before.contains_key(&text(task, "id"))),
        "{tasks:?}"
    );
    assert!(
        tasks
            .iter()
            .all(|task| task["spec"]["environment"].to_string().contains("COLOUR")),
        "{tasks:?}"
    );
    tasks.sort_by_key(|task| text(task, "created_at"));
    assert!(
        text(&tasks[0], "since") < text(&tasks[1], "created_at"),
        "the second task must be created after the first is running: {tasks:?}"
    );

    lab.ok("service scale -d web=3");
    lab.until_running("web", 3);
    lab.ok("service update -d --env-rm COLOUR web");
    assert_eq!(lab.json("service inspect web")[0]["spec"]["replicas"], 3);
    lab.ok("service scale -d web=2");
    lab.until_running("web", 2);
}

fn events_report_changes(lab: &TestCluster) {
    let mut events = OutputFollower::start(&mut lab.command("events --kind secret --kind node"));
    // The stream is connected once it shows an event.
    let mut changes = 0;
    eventually("the stream begins", || {
        changes += 1;
        lab.ok(&format!("node update worker-1 --label-add seen={changes}"));
        events
            .saw("worker-1")
            .then_some(())
            .ok_or(format!("not after {changes} changes"))
    });
    lab.secret("fresh", b"value");
    let line = events.wait_for_line("fresh");
    assert!(line.contains("created") && line.contains("operator"), "{line}");
    let past = lab.ok("events --no-follow --kind image");
    assert!(past.contains("web:1"), "{past}");

    let task = &lab.running("web")[0];
    let id = text(task, "id");
    let whole = &lab.json(&format!("task inspect {}", &id[..10]))[0];
    assert_eq!(
        (&whole["id"], &whole["state"]),
        (&task["id"], &Value::from("running"))
    );
    assert_eq!(whole["node"], task["node"]);
    lab.run(&format!("task explain {id}"))
        .assert_contains(&text(task, "node"));
    assert!(lab.ok("task ls --service web").contains(&id[..12]));
}

fn logs_are_read(lab: &TestCluster) {
    // A worker that is reconnecting is reported as "not shown".
    eventually("both tasks' logs are shown", || {
        let all = lab.run("service logs web");
        let shown = all.out.contains("listening on port 80") && !all.err.contains("not shown");
        shown.then_some(()).ok_or_else(|| all.describe())
    });
    let one = lab.ok("service logs --tail 1 web");
    assert!(one.lines().count() <= lab.list("service ps web").len(), "{one}");
    assert_eq!(lab.ok("service logs --since 2100-01-01T00:00:00Z web"), "");
    let mut follow = OutputFollower::start(&mut lab.command("service logs -f --since 1h web"));
    follow.wait_for_line("listening on port 80");
    let node = text(&lab.running("web")[0], "node");
    lab.get(&node, 8080, "/marker")
        .expect_err("the path does not exist");
    follow.wait_for_line("GET /marker");
}

fn constraints_control_placement(lab: &TestCluster) {
    lab.ok("node update worker-1 --label-add zone=a");
    lab.ok("service create -d --name zoned --replicas 2 --constraint node.labels.zone==a web:1");
    let tasks = lab.until_running("zoned", 2);
    assert!(tasks.iter().all(|task| task["node"] == "worker-1"), "{tasks:?}");

    lab.ok("service create -d --name waits --constraint node.labels.zone==b web:1");
    eventually("the pending task shows its reason", || {
        let tasks = lab.ok("service ps waits");
        (tasks.contains("pending") && tasks.contains("zone"))
            .then_some(())
            .ok_or(tasks)
    });
    lab.run("service explain waits")
        .assert_contains("no current node can")
        .assert_contains("zone")
        .assert_contains("worker-2");
    lab.ok("node update worker-2 --label-add zone=b");
    let tasks = lab.until_running("waits", 1);
    assert_eq!(tasks[0]["node"], "worker-2");
    lab.ok("service rm zoned waits");
    lab.ok("node update worker-1 --label-rm zone");
    assert!(lab.json("node inspect worker-1")[0]["labels"]["zone"].is_null());
}

fn drain_moves_tasks(lab: &TestCluster) {
    let node = text(&lab.running("web")[0], "node");
    lab.ok(&format!("node drain {node}"));
    let tasks = lab.until_running("web", 2);
    assert!(
        tasks.iter().all(|task| task["node"] != node.as_str()),
        "{tasks:?}"
    );
    assert_eq!(lab.list("node ls --filter availability=drain").len(), 1);
    lab.ok(&format!("node activate {node}"));
}

fn worker_leaves(lab: &TestCluster) {
    let node = text(&lab.running("web")[0], "node");
    let leave = format!("cluster leave -y --socket {}", lab.socket(&node).display());
    lab.run(&leave)
        .assert_error(1, "BH-E0064")
        .assert_contains(&format!("node drain {node}"));
    lab.ok(&format!("node drain {node}"));
    lab.run(&leave)
        .assert_contains(&format!("{node} has left the cluster"));
    assert!(!lab.ok("node ls").contains(&node), "the node is no longer listed");
    assert!(
        !lab.data(&node).join("worker/node.key").exists(),
        "the worker's key is deleted"
    );
    lab.until_running("web", 2);
}

fn manager_leaves_and_rejoins(lab: &TestCluster) {
    let leader = lab.leader();
    let node = lab
        .nodes()
        .into_iter()
        .find(|node| node.starts_with("manager") && *node != leader)
        .expect("a follower");
    let socket = lab.socket(&node);
    let address = text(&lab.json(&format!("node inspect {node}"))[0], "address");
    let root = |lab: &TestCluster| {
        let status = lab.json("cluster ca status");
        (status["phase"].clone(), text(&status, "issuer"))
    };
    let (_, before) = root(lab);
    lab.run(&format!("cluster leave -y --socket {}", socket.display()))
        .assert_contains(&format!("{node} has left the cluster"));
    assert!(!lab.ok("node ls").contains(&node), "the node is no longer listed");
    eventually("the manager has deleted its cluster data", || {
        let kept = ["keys", "raft", "images"].map(|name| lab.data(&node).join(name).exists());
        (kept == [false; 3]).then_some(()).ok_or(format!("{kept:?}"))
    });
    eventually("secrets are re-encrypted and the root is rotated", || {
        let (phase, issuer) = root(lab);
        let renewed = phase.is_null() && issuer != before;
        let status = lab.ok("cluster status --format json");
        (renewed && status.contains("epoch 2, opened by 2 of 2 managers"))
            .then_some(())
            .ok_or(format!("{phase} {issuer}\n{status}"))
    });
    let join_token = lab.directory().join("manager.token");
    fs::write(&join_token, lab.ok("cluster join-token create --role manager")).expect("a file");
    let leader = text(&lab.json(&format!("node inspect {leader}"))[0], "address");
    let join = format!(
        "cluster join --socket {} --token-file {} --listen {address} --advertise {address} --name {node} {leader}",
        socket.display(),
        join_token.display()
    );
    eventually("the manager rejoins", || {
        let output = lab.run(&join);
        (output.code == 0).then_some(()).ok_or_else(|| output.describe())
    });
    lab.until(&node, "ready");
}

fn operators_are_issued_and_revoked(lab: &TestCluster) {
    let file = lab.directory().join("bob.key");
    let file = file.display();
    let refused = lab.run("operator issue bob -o /nonexistent/bob.key");
    refused.assert_error(1, "BH-E0011");
    assert!(
        !lab.ok("operator ls").contains("bob"),
        "no operator is created without a key file"
    );
    lab.ok(&format!("operator issue bob -o {file}"));
    lab.run(&format!("operator issue bill -o {file}"))
        .assert_error(1, "BH-E0011");
    lab.ok(&format!("context import bob {file}"));
    assert!(lab.ok("context ls").contains("bob"));
    assert!(lab.ok("--context bob node ls").contains("manager-1"));
    assert!(lab.ok("operator ls").contains("bob"));
    lab.ok("operator revoke -y bob");
    let refused = lab.run("--context bob node ls");
    assert_eq!(refused.code, 8, "{}", refused.describe());
    assert!(!refused.out.contains("worker"), "{}", refused.describe());
    lab.ok("context rm -y bob");
    assert!(
        lab.ok("node ls").contains("manager-1"),
        "other operators still have access"
    );
}

fn worker_is_quarantined(lab: &TestCluster) {
    lab.secret("db", b"value");
    lab.ok("service create -d --name db --replicas 2 --secret db web:1");
    let tasks = lab.until_running("db", 2);
    let node = text(&tasks[0], "node");
    let holders = lab.list("secret trace db");
    assert_eq!(holders.len(), 2, "{holders:?}");
    assert!(
        holders
            .iter()
            .all(|holder| holder["now"] == true && holder["service"] == "db"),
        "{holders:?}"
    );
    let log = lab.log(&node).len();
    lab.run(&format!("node quarantine -y {node}"))
        .assert_contains("it held: db");
    eventually("the worker's stream is closed and its key is denied", || {
        let log = &lab.log(&node)[log..];
        log.contains("does not list this worker's key")
            .then_some(())
            .ok_or(log.to_owned())
    });
    let tasks = lab.until_running("db", 2);
    assert!(
        tasks.iter().all(|task| task["node"] != node.as_str()),
        "{tasks:?}"
    );
    assert_eq!(lab.list("node ls --filter availability=quarantine").len(), 1);
    lab.run(&format!("node activate {node}"))
        .assert_error(2, "BH-E0066")
        .assert_contains("in quarantine");
    let exposure = &lab.json(&format!("node inspect --exposure {node}"))[0]["exposure"];
    let exposure = exposure.as_array().expect("a list");
    assert!(
        !exposure.is_empty() && exposure.iter().all(|entry| entry["now"] == false),
        "{exposure:?}"
    );
    lab.ok("service rm db");
}

fn images_are_shown_and_removed(lab: &TestCluster) {
    let image = &lab.json("image inspect web:1")[0];
    assert_eq!(image["name"], "web:1");
    assert!(image.to_string().contains("sha256:"), "{image}");
    lab.run("image rm web:1")
        .assert_error(1, "BH-E0064")
        .assert_contains("web");
    lab.ok("service rm web");
    eventually("the image is no longer in use", || {
        let output = lab.run("image rm web:1");
        (output.code == 0).then_some(()).ok_or_else(|| output.describe())
    });
    lab.run("image inspect web:1").assert_error(3, "BH-E0060");
}
