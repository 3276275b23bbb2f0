//! The election timeout and the node timeout are cluster settings.

use std::time::Duration;

use bulkhead_tests::{TestCluster, eventually, has_root};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

/// The time for which the test pauses a daemon. It is longer than the minimum node timeout, and much shorter
/// than the timeouts that the test configures.
const STALL: Duration = Duration::from_secs(4);

const MANAGERS: [&str; 3] = ["manager-1", "manager-2", "manager-3"];

/// Sets the longest election timeout and a long node timeout, and waits until every manager uses them.
fn use_longest_timeouts(cluster: &TestCluster) {
    cluster.ok("cluster update --election-timeout 10s --node-timeout 2m");
    for manager in MANAGERS {
        eventually("the manager restarts its replica", || {
            let log = cluster.log(manager);
            let (_, after) = log
                .split_once("to apply the election timeout")
                .ok_or(log.clone())?;
            after
                .contains("a member of the cluster")
                .then_some(())
                .ok_or(log.clone())
        });
    }
    cluster.until_all_ready();
    cluster.secret("before", b"the cluster has a leader");
}

#[test]
fn longer_timeouts_tolerate_a_stalled_leader_and_worker() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::with_fast_failover(3, 2);
    use_longest_timeouts(&cluster);
    let status = cluster.json("cluster status");
    cluster.pack("web:1");
    cluster.ok("service create -d --name web --replicas 2 web:1");
    cluster.until_running("web", 2);
    let tasks = cluster.pids("web");
    let leader = status["leader"].as_str().expect("a leader");

    let stalled = [
        cluster.pid(leader, "bulkhead-manager"),
        cluster.pid("worker-1", "bulkhead-worker"),
    ];
    for pid in stalled {
        kill(Pid::from_raw(pid), Signal::SIGSTOP).expect("it runs");
        std::thread::sleep(STALL);
        kill(Pid::from_raw(pid), Signal::SIGCONT).expect("it runs");
    }

    cluster.secret("after", b"the cluster has the same leader");
    assert_eq!(cluster.json("cluster status")["term"], status["term"]);
    // The worker may have been suspect. If it had been down, its task would have moved to the other worker.
    cluster.until_all_ready();
    assert_eq!(cluster.pids("web"), tasks);
}

#[test]
fn killed_leader_is_replaced_without_waiting_for_the_election_timeout() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::with_fast_failover(3, 0);
    use_longest_timeouts(&cluster);
    let status = cluster.json("cluster status");
    let leader = status["leader"].as_str().expect("a leader");

    kill(
        Pid::from_raw(cluster.pid(leader, "bulkhead-manager")),
        Signal::SIGKILL,
    )
    .expect("it runs");

    cluster.secret("after", b"the cluster has a new leader");
    let logs = MANAGERS.map(|manager| cluster.log(manager)).concat();
    assert!(logs.contains("the leader refuses connections"), "{logs}");
}

#[test]
fn worker_keeps_its_tasks_when_its_restart_takes_longer_than_the_node_timeout() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::with_fast_failover(1, 1);
    cluster.ok("cluster update --node-timeout 5s");
    cluster.pack("web:1");
    cluster.ok("service create --name web web:1");
    let tasks = cluster.pids("web");
    let node = || cluster.json("node inspect worker-1")[0].clone();
    let before = node();

    // A stopped launcher cannot start the next worker.
    let launcher = Pid::from_raw(cluster.pid("worker-1", "bulkhead-launcher"));
    let worker = Pid::from_raw(cluster.pid("worker-1", "bulkhead-worker"));
    kill(launcher, Signal::SIGSTOP).expect("it runs");
    kill(worker, Signal::SIGTERM).expect("it runs");
    std::thread::sleep(Duration::from_secs(7));
    kill(launcher, Signal::SIGCONT).expect("it runs");

    cluster.until_all_ready();
    assert_eq!(node()["state_since"], before["state_since"]);
    assert_eq!(cluster.pids("web"), tasks);
}

/// Returns the IP address of the manager with which a worker has opened its latest session.
fn manager_of(cluster: &TestCluster, worker: &str) -> String {
    let log = cluster.log(worker);
    let (_, after) = log
        .rsplit_once("established a session with a manager manager=\"")
        .expect("the worker has had a session");
    let (address, _) = after.split_once(':').expect("an address with a port");
    address.to_owned()
}

/// A removal replaces the CA for task certificates. A worker that waits for its manager to become stale does not learn
/// of the new CA, and rejects the other nodes for longer than their connections wait.
#[test]
fn removed_manager_sends_its_workers_away_before_its_state_is_stale() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::with_fast_failover(3, 1);
    use_longest_timeouts(&cluster);
    let mut managers = Vec::from(MANAGERS.map(|name| (name, cluster.address(name))));
    // The first manager loses its key at once. The second keeps it until the end, because its removal needs its vote.
    for _ in 0..2 {
        let address = manager_of(&cluster, "worker-1");
        let position = managers.iter().position(|(_, at)| *at == address);
        let (removed, _) = managers.remove(position.expect("the session is with a member"));
        let socket = cluster.socket(managers[0].0);
        // Without `--clean`, a root CA rotation would move the session too.
        cluster.ok(&format!(
            "node rm -y --force --clean {removed} --socket {}",
            socket.display()
        ));
        eventually("the worker has a session with another manager", || {
            let now = manager_of(&cluster, "worker-1");
            managers.iter().any(|(_, at)| *at == now).then_some(()).ok_or(now)
        });
        cluster.until_logged(
            removed,
            "session ended: the leader no longer accepts this manager",
        );
    }
}
