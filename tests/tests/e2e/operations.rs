//! Day-to-day operations on a running cluster, through the CLI.

use std::fs;

use bulkhead_tests::{CommandOutputReader, TestCluster, eventually, has_root, text};
use serde_json::Value;

#[test]
fn routine_cluster_operations_succeed() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::up(3, 3);
    cluster.pack("web:1");
    cluster.ok("service create -d --name web --replicas 2 --publish 8080:80 web:1");
    cluster.until_running("web", 2);
    rolling_update_replaces_tasks_in_sequence(&cluster);
    events_report_changes(&cluster);
    logs_are_read(&cluster);
    constraints_control_placement(&cluster);
    drain_moves_tasks(&cluster);
    worker_leaves(&cluster);
    manager_leaves_and_rejoins(&cluster);
    worker_is_quarantined(&cluster);
    images_are_shown_and_removed(&cluster);
}

fn rolling_update_replaces_tasks_in_sequence(cluster: &TestCluster) {
    let before = cluster.pids("web");
    let update = cluster
        .binary("bulkhead")
        .args(["service", "update", "web", "--env-add", "COLOUR=blue"])
        .spawn();
    let mut update = update.expect("it starts");
    let ended = eventually("the update completes", || {
        let running = cluster.list("service ps web --filter state=running").len();
        assert!(running > 0, "at least one task runs at all times");
        update
            .try_wait()
            .expect("its own child")
            .ok_or("still running".into())
    });
    assert!(ended.success());
    let mut tasks = cluster.until_running("web", 2);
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

    cluster.ok("service scale -d web=3");
    cluster.until_running("web", 3);
    cluster.ok("service update -d --env-rm COLOUR web");
    assert_eq!(cluster.json("service inspect web")[0]["spec"]["replicas"], 3);
    cluster.ok("service scale -d web=2");
    cluster.until_running("web", 2);
}

fn events_report_changes(cluster: &TestCluster) {
    let mut events = CommandOutputReader::start(&mut cluster.command("events --kind secret --kind node"));
    // The stream is connected once it shows an event.
    let mut changes = 0;
    eventually("the stream begins", || {
        changes += 1;
        cluster.ok(&format!("node update worker-1 --label-add seen={changes}"));
        events
            .saw("worker-1")
            .then_some(())
            .ok_or(format!("not after {changes} changes"))
    });
    cluster.secret("fresh", b"value");
    let line = events.wait_for_line("fresh");
    assert!(line.contains("created") && line.contains("by user/"), "{line}");
    let past = cluster.ok("events --no-follow --kind image");
    assert!(past.contains("web:1"), "{past}");

    let task = &cluster.running("web")[0];
    let id = text(task, "id");
    let whole = &cluster.json(&format!("task inspect {}", &id[..10]))[0];
    assert_eq!(
        (&whole["id"], &whole["state"]),
        (&task["id"], &Value::from("running"))
    );
    assert_eq!(whole["node"], task["node"]);
    cluster
        .run(&format!("explain {id}"))
        .assert_contains(&text(task, "node"));
    assert!(cluster.ok("task ls --service web").contains(&id[..12]));
}

fn logs_are_read(cluster: &TestCluster) {
    // A worker that is reconnecting is reported as "not shown".
    eventually("both tasks' logs are shown", || {
        let all = cluster.run("service logs web");
        let shown = all.out.contains("listening on port 80") && !all.err.contains("not shown");
        shown.then_some(()).ok_or_else(|| all.describe())
    });
    let one = cluster.ok("service logs --tail 1 web");
    assert!(
        one.lines().count() <= cluster.list("service ps web").len(),
        "{one}"
    );
    assert_eq!(cluster.ok("service logs --since 2100-01-01T00:00:00Z web"), "");
    let mut follow = CommandOutputReader::start(&mut cluster.command("service logs -f --since 1h web"));
    follow.wait_for_line("listening on port 80");
    let node = text(&cluster.running("web")[0], "node");
    cluster
        .get(&node, 8080, "/marker")
        .expect_err("the path does not exist");
    follow.wait_for_line("GET /marker");
}

fn constraints_control_placement(cluster: &TestCluster) {
    cluster.ok("node update worker-1 --label-add zone=a");
    cluster.ok("service create -d --name zoned --replicas 2 --constraint node.labels.zone==a web:1");
    let tasks = cluster.until_running("zoned", 2);
    assert!(tasks.iter().all(|task| task["node"] == "worker-1"), "{tasks:?}");

    cluster.ok("service create -d --name waits --constraint node.labels.zone==b web:1");
    eventually("the pending task shows its reason", || {
        let tasks = cluster.ok("service ps waits");
        (tasks.contains("pending") && tasks.contains("zone"))
            .then_some(())
            .ok_or(tasks)
    });
    cluster
        .run("explain waits")
        .assert_contains("no current node can")
        .assert_contains("zone")
        .assert_contains("worker-2");
    cluster.ok("node update worker-2 --label-add zone=b");
    let tasks = cluster.until_running("waits", 1);
    assert_eq!(tasks[0]["node"], "worker-2");
    cluster.ok("service rm zoned waits");
    cluster.ok("node update worker-1 --label-rm zone");
    assert!(cluster.json("node inspect worker-1")[0]["labels"]["zone"].is_null());
}

fn drain_moves_tasks(cluster: &TestCluster) {
    let node = text(&cluster.running("web")[0], "node");
    cluster.ok(&format!("node drain {node}"));
    let tasks = cluster.until_running("web", 2);
    assert!(
        tasks.iter().all(|task| task["node"] != node.as_str()),
        "{tasks:?}"
    );
    assert_eq!(cluster.list("node ls --filter availability=drain").len(), 1);
    cluster.ok(&format!("node activate {node}"));
}

fn worker_leaves(cluster: &TestCluster) {
    let node = text(&cluster.running("web")[0], "node");
    let leave = format!("cluster leave -y --socket {}", cluster.socket(&node).display());
    cluster
        .run(&leave)
        .assert_error(1, "BH-E0064")
        .assert_contains(&format!("node drain {node}"));
    cluster.ok(&format!("node drain {node}"));
    cluster
        .run(&leave)
        .assert_contains(&format!("{node} has left the cluster"));
    assert!(
        !cluster.ok("node ls").contains(&node),
        "the node is no longer listed"
    );
    assert!(
        !cluster.data(&node).join("worker/node.key").exists(),
        "the worker's key is deleted"
    );
    cluster.until_running("web", 2);
}

fn manager_leaves_and_rejoins(cluster: &TestCluster) {
    let leader = cluster.leader();
    let node = cluster
        .nodes()
        .into_iter()
        .find(|node| node.starts_with("manager") && *node != leader)
        .expect("a follower");
    let socket = cluster.socket(&node);
    let address = text(&cluster.json(&format!("node inspect {node}"))[0], "address");
    let root = |cluster: &TestCluster| {
        let status = cluster.json("ca status");
        (status["phase"].clone(), text(&status, "issuer"))
    };
    let (_, before) = root(cluster);
    cluster
        .run(&format!("cluster leave -y --socket {}", socket.display()))
        .assert_contains(&format!("{node} has left the cluster"));
    assert!(
        !cluster.ok("node ls").contains(&node),
        "the node is no longer listed"
    );
    let kept = ["keys", "raft", "images"].map(|name| cluster.data(&node).join(name).exists());
    assert_eq!(kept, [false; 3], "the manager has deleted its cluster data");
    eventually("secrets are re-encrypted and the root is rotated", || {
        let (phase, issuer) = root(cluster);
        let renewed = phase.is_null() && issuer != before;
        let status = cluster.ok("cluster status --format json");
        (renewed && status.contains("epoch 2, decrypted by 2 of 2 managers"))
            .then_some(())
            .ok_or(format!("{phase} {issuer}\n{status}"))
    });
    let join_token = cluster.directory().join("manager.token");
    fs::write(
        &join_token,
        cluster.ok("cluster join-token create --role manager"),
    )
    .expect("a file");
    let leader = text(&cluster.json(&format!("node inspect {leader}"))[0], "address");
    let join = format!(
        "join --socket {} --token-file {} --listen {address} --advertise {address} --name {node} {leader}",
        socket.display(),
        join_token.display()
    );
    eventually("the manager rejoins", || {
        let output = cluster.run(&join);
        (output.code == 0).then_some(()).ok_or_else(|| output.describe())
    });
    cluster.until(&node, "ready");
}

fn worker_is_quarantined(cluster: &TestCluster) {
    cluster.secret("db", b"value");
    cluster.ok("service create -d --name db --replicas 2 --secret db web:1");
    let tasks = cluster.until_running("db", 2);
    let node = text(&tasks[0], "node");
    let holders = cluster.list("secret trace db");
    assert_eq!(holders.len(), 2, "{holders:?}");
    assert!(
        holders
            .iter()
            .all(|holder| holder["now"] == true && holder["service"] == "db"),
        "{holders:?}"
    );
    let log = cluster.log(&node).len();
    cluster
        .run(&format!("node quarantine -y {node}"))
        .assert_contains("it held: db");
    eventually("the worker's stream is closed and its key is denied", || {
        let log = &cluster.log(&node)[log..];
        log.contains("the key of this worker is not registered")
            .then_some(())
            .ok_or(log.to_owned())
    });
    let tasks = cluster.until_running("db", 2);
    assert!(
        tasks.iter().all(|task| task["node"] != node.as_str()),
        "{tasks:?}"
    );
    assert_eq!(cluster.list("node ls --filter availability=quarantine").len(), 1);
    cluster
        .run(&format!("node activate {node}"))
        .assert_error(2, "BH-E0066");
    let exposure = &cluster.json(&format!("node inspect --exposure {node}"))[0]["exposure"];
    let exposure = exposure.as_array().expect("a list");
    assert!(
        !exposure.is_empty() && exposure.iter().all(|entry| entry["now"] == false),
        "{exposure:?}"
    );
    cluster.ok("service rm db");
}

fn images_are_shown_and_removed(cluster: &TestCluster) {
    let image = &cluster.json("image inspect web:1")[0];
    assert_eq!(image["name"], "web:1");
    assert!(image.to_string().contains("sha256:"), "{image}");
    cluster
        .run("image rm web:1")
        .assert_error(1, "BH-E0064")
        .assert_contains("web");
    cluster.ok("service rm web");
    eventually("the image is no longer in use", || {
        let output = cluster.run("image rm web:1");
        (output.code == 0).then_some(()).ok_or_else(|| output.describe())
    });
    cluster.run("image inspect web:1").assert_error(3, "BH-E0060");
}
