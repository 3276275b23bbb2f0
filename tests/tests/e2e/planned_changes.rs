//! Updates and drains keep a service up.

use std::fs;

use bulkhead_tests::{TestCluster, bin_dir, eventually, has_root, text};

/// The port on which the workers of a `dev` cluster serve their health check.
const HEALTH_PORT: u16 = 7445;

#[test]
fn old_task_keeps_running_until_its_node_has_fetched_the_new_image() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::up(1, 1);
    cluster.pack("db:1");
    cluster.ok("service create --name db --volume data:/data --publish 8080:80 db:1");
    let before = cluster.pids("db");
    // Another file name gives the second image another layer.
    let binary = cluster.directory().join("second");
    fs::copy(bin_dir().join("bulkhead-probe"), &binary).expect("copy the binary");
    cluster.ok(&format!(
        "image pack {} -t db:2 --entrypoint /bin/second --entrypoint serve",
        binary.display()
    ));

    // Downloads fail while the worker's directory for them is missing.
    let downloads = cluster.data("worker-1").join("worker/images/ingest");
    let hidden = downloads.with_extension("hidden");
    fs::rename(&downloads, &hidden).expect("hide the directory");
    cluster.ok("service update -d --image db:2 --update-monitor 1s db");
    eventually("the new task reports the failed download", || {
        let tasks = cluster.ok("service ps db");
        tasks.contains("blob store").then_some(()).ok_or(tasks)
    });
    assert_eq!(cluster.pids("db"), before);
    eventually("the old task serves", || cluster.get("worker-1", 8080, "/"));

    fs::rename(&hidden, &downloads).expect("restore the directory");
    eventually("the new task has replaced the old one", || {
        let now = cluster.pids("db");
        (now.len() == 1 && now != before)
            .then_some(())
            .ok_or(format!("{now:?}"))
    });
}

#[test]
fn node_drain_moves_replicas_one_at_a_time_and_fails_the_node_health_check() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::up(1, 2);
    let until_health = |node: &str, is_healthy: bool| {
        eventually("the health check has the expected result", || {
            match cluster.get(node, HEALTH_PORT, "/health") {
                Ok(_) if is_healthy => Ok(()),
                Err(response) if !is_healthy && response.contains("503") => Ok(()),
                other => Err(format!("{other:?}")),
            }
        });
    };
    cluster.pack("web:1");
    cluster.ok("node pause worker-2");
    cluster.ok("service create --name web --replicas 2 --update-monitor 1s web:1");
    cluster.ok("service create --name db --volume data:/data web:1");
    until_health("worker-1", true);

    // While the other node accepts no tasks, the replicas of `web` stay and the command times out.
    let before = cluster.pids("web");
    cluster
        .run("node drain worker-1 --wait-timeout 3s")
        .assert_error(4, "BH-E0100")
        .assert_contains("web.2: waiting until");
    assert_eq!(cluster.pids("web"), before);
    until_health("worker-1", false);
    until_health("worker-2", true);

    cluster.ok("node activate worker-2");
    cluster.ok("node drain worker-1");
    let mut tasks = cluster.running("web");
    tasks.retain(|task| task["node"] == "worker-2");
    tasks.sort_by_key(|task| text(task, "created_at"));
    assert_eq!(tasks.len(), 2, "the command waits until the replicas run");
    assert!(
        text(&tasks[0], "since") < text(&tasks[1], "created_at"),
        "the second replica must move after the first is running: {tasks:?}"
    );

    cluster.ok("node activate worker-1");
    until_health("worker-1", true);
    cluster.until_running("db", 1);
    let drained = cluster.run("node drain worker-1");
    drained.assert_contains("warning: db.1: stopped").success();
}
