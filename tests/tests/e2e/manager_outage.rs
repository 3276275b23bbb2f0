//! Workers keep applications running while no manager is reachable.

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use bulkhead_tests::{TestCluster, eventually, has_root, text};

fn kill_task(pid: u64) {
    let pid = Pid::from_raw(i32::try_from(pid).expect("a process id"));
    kill(pid, Signal::SIGKILL).expect("the task runs");
}

fn wait_for_ok(cluster: &TestCluster, node: &str, port: u16, path: &str) {
    eventually(&format!("{node}:{port}{path} responds"), || {
        let body = cluster.get(node, port, path)?;
        (body.trim() == "ok").then_some(()).ok_or(body)
    });
}

#[test]
fn worker_restarts_crashed_tasks_during_a_manager_outage_and_they_keep_running_afterward() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::with_fast_failover(1, 2);
    cluster.ok("cluster update --node-timeout 2m --task-cert-expiry 2h");
    cluster.pack("web:1");
    cluster.secret("password", b"hunter2");
    let services = [
        (
            "api",
            "worker-1",
            "--publish 8081:80 --allow-from web --secret password --health-http 80/health",
        ),
        ("web", "worker-2", "--publish 8080:80 --upstream api"),
        ("job", "worker-1", "--restart-condition none"),
    ];
    for (name, node, flags) in services {
        let id = text(&cluster.json(&format!("node inspect {node}"))[0], "id");
        cluster.ok(&format!(
            "service create -d --name {name} --restart-delay 1s --constraint node.id=={id} {flags} web:1"
        ));
    }
    let before = services.map(|(name, ..)| {
        cluster.until_running(name, 1);
        cluster.pids(name).pop_first().expect("a task")
    });
    let wait_for_traffic = || {
        wait_for_ok(&cluster, "worker-1", 8081, "/health");
        wait_for_ok(&cluster, "worker-2", 8081, "/health");
        wait_for_ok(&cluster, "worker-1", 8080, "/call/api:80/health");
    };
    wait_for_traffic();

    cluster.ok("dev kill manager-1");
    for (_, pid) in &before {
        kill_task(*pid);
    }
    for node in ["worker-1", "worker-2"] {
        cluster.until_logged(node, "restarting a task while no manager is reachable");
    }
    wait_for_traffic();

    // A new worker process must leave the restarted task and the proxy alone.
    let worker = cluster.pid("worker-1", "bulkhead-worker");
    kill(Pid::from_raw(worker), Signal::SIGKILL).expect("the worker runs");
    eventually("a new worker process runs", || {
        let pid = cluster.pid("worker-1", "bulkhead-worker");
        (pid != worker).then_some(()).ok_or(pid.to_string())
    });
    wait_for_traffic();

    cluster.ok("dev start manager-1");
    cluster.until_all_ready();
    cluster.until_running("job", 0);
    for (name, (task, old_pid)) in ["api", "web"].into_iter().zip(&before) {
        eventually(&format!("the manager shows the new process of {name}"), || {
            let pids = cluster.pids(name);
            let is_restarted = pids.get(task).is_some_and(|pid| pid != old_pid);
            is_restarted.then_some(()).ok_or(format!("{pids:?}"))
        });
        assert_eq!(
            cluster.list(&format!("service ps {name}")).len(),
            1,
            "{name} has a second task"
        );
    }
    wait_for_traffic();
}
