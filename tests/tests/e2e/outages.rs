//! A worker that stops responding is suspect and then down. Its tasks are replaced only where that helps.

use std::path::Path;
use std::thread;
use std::time::Duration;

use bulkhead_tests::{TestCluster, eventually, has_root, text, within};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

fn until_listed(cluster: &TestCluster, node: &str, state: &str) {
    eventually(&format!("{node} is {state}"), || {
        let listed = text(&cluster.json(&format!("node inspect {node}"))[0], "state");
        (listed == state).then_some(()).ok_or(listed)
    });
}

#[test]
fn unresponsive_worker_gets_no_new_tasks_and_keeps_its_running_tasks_when_it_returns() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::with_fast_failover(1, 3);
    cluster.ok("cluster update --node-timeout 10m");
    cluster.pack("web:1");
    // Clients connect to worker-3, which runs no task, because a proxy prefers its local replica.
    cluster.ok("node pause worker-3");
    cluster.ok("node pause worker-1");
    cluster.ok("service create -d --name db --volume data:/data --publish 8081:80 web:1");
    cluster.ok("service create -d --name patient --lost-after never web:1");
    cluster.ok("service create -d --name web --publish 8080:80 web:1");
    for service in ["db", "patient", "web"] {
        cluster.until_running(service, 1);
    }
    cluster.ok("node activate worker-1");
    cluster.ok("service scale -d web=2");
    cluster.until_running("web", 2);
    let before = ["db", "patient", "web"].map(|service| cluster.pids(service));
    let greetings = || [0; 4].map(|_| cluster.get("worker-3", 8080, "/"));
    eventually("both replicas get connections", || {
        let [one, two, ..] = greetings();
        (one? != two?).then_some(()).ok_or("one replica".into())
    });

    // The proxy of the stopped worker keeps serving, so only the managers' verdict can move the traffic.
    let worker = Pid::from_raw(cluster.pid("worker-2", "bulkhead-worker"));
    kill(worker, Signal::SIGSTOP).expect("it runs");
    until_listed(&cluster, "worker-2", "suspect");
    eventually("new connections avoid the suspect node", || {
        let all = greetings();
        let same = all.iter().all(|greeting| greeting.is_ok() && *greeting == all[0]);
        same.then_some(()).ok_or(format!("{all:?}"))
    });
    eventually("the only replica still gets connections", || {
        cluster.get("worker-3", 8081, "/")
    });
    kill(worker, Signal::SIGCONT).expect("it runs");
    until_listed(&cluster, "worker-2", "ready");
    assert_eq!(cluster.pids("web"), before[2]);

    cluster.ok("cluster update --node-timeout 3s");
    kill(worker, Signal::SIGSTOP).expect("it runs");
    until_listed(&cluster, "worker-2", "down");
    eventually("only the task that can move is replaced", || {
        let tasks = cluster.running("web");
        let moved = tasks.len() == 2 && tasks.iter().all(|task| task["node"] == "worker-1");
        moved.then_some(()).ok_or(format!("{tasks:?}"))
    });
    cluster.run("service ps db").assert_contains("its node is down");
    kill(worker, Signal::SIGCONT).expect("it runs");
    until_listed(&cluster, "worker-2", "ready");
    let after = cluster.pids("web");
    for (_, pid) in before[2].iter().filter(|(id, _)| !after.contains_key(*id)) {
        eventually("the replaced task is stopped", || {
            let is_gone = !Path::new(&format!("/proc/{pid}/root/bin")).exists();
            is_gone.then_some(()).ok_or(format!("process {pid} runs"))
        });
    }
    assert_eq!(cluster.pids("db"), before[0]);
    assert_eq!(cluster.pids("patient"), before[1]);
}

#[test]
fn power_cut_does_not_count_as_a_restart_attempt() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::with_fast_failover(1, 1);
    cluster.ok("cluster update --lost-after never");
    cluster.pack("web:1");
    cluster.ok("service create -d --name web --restart-max-attempts 1 --restart-delay 0s web:1");
    for _ in 0..2 {
        let id = cluster.until_running("web", 1)[0]["id"].clone();
        cluster.ok("dev kill worker-1");
        cluster.ok("dev start worker-1");
        eventually("a new task runs", || {
            let is_new = cluster.running("web").iter().any(|task| task["id"] != id);
            is_new.then_some(()).ok_or_else(|| cluster.ok("service ps web"))
        });
    }
}

#[test]
#[ignore = "runs in `make test-full ONLY=chaos`, because replicas move only after a minute"]
fn replicas_spread_out_without_a_failed_request_when_a_node_returns() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::with_fast_failover(1, 2);
    cluster.pack("web:1");
    cluster.ok("dev kill worker-2");
    until_listed(&cluster, "worker-2", "down");
    cluster.ok("service create --name web --replicas 2 --publish 8080:80 --health-http 80/ --health-interval 500ms web:1");
    eventually("the service responds", || cluster.get("worker-1", 8080, "/"));
    thread::scope(|scope| {
        let spreading = scope.spawn(|| {
            cluster.ok("dev start worker-2");
            cluster.ok("cluster update --node-timeout 10m");
            within(Duration::from_secs(240), "each node runs one replica", || {
                let tasks = cluster.running("web");
                let is_spread = tasks.len() == 2 && tasks[0]["node"] != tasks[1]["node"];
                is_spread.then_some(()).ok_or(format!("{tasks:?}"))
            });
        });
        while !spreading.is_finished() {
            cluster.get("worker-1", 8080, "/").expect("no request fails");
            thread::sleep(Duration::from_millis(5));
        }
    });
}
