//! The election timeout and the node timeout are cluster settings.

use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use bulkhead_harness::namespace::NetworkNamespace;
use bulkhead_tests::{CommandOutput, TestCluster, eventually, has_root, has_tool, within};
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
        thread::sleep(STALL);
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
    thread::sleep(Duration::from_secs(7));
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

/// Requests `url` from worker-2 until a new replica responds after the worker has left the manager at `cut_off`. Returns the
/// longest time that a request has taken.
fn request_until_updated(cluster: &TestCluster, cut_off: &str, url: &str) -> Duration {
    let mut longest = Duration::ZERO;
    within(Duration::from_secs(120), "a new replica responds", || {
        let has_left = manager_of(cluster, "worker-2") != cut_off;
        let mut curl = Command::new("curl");
        curl.args("-sS --fail --insecure --max-time 55 --noproxy * --connect-to".split(' '))
            .args([&format!("::{}:", cluster.address("worker-2")), url]);
        let sent = Instant::now();
        let response = CommandOutput::run(&mut curl, b"").success();
        longest = longest.max(sent.elapsed());
        (has_left && response.contains("hello from new"))
            .then_some(longest)
            .ok_or(response)
    })
}

#[test]
#[ignore = "runs in `make test-full ONLY=chaos`, because the manager sends its worker away only after 16 s"]
fn no_request_fails_if_an_update_replaces_all_replicas_while_the_clients_manager_is_cut_off() {
    if !has_root() || !has_tool("curl") {
        return;
    }
    TestCluster::empty().run_isolated(|cluster| {
        cluster.ok("dev up --driver netns --subnet 10.87.0 --managers 3 --workers 3");
        cluster.until_all_ready();
        use_longest_timeouts(cluster);
        eventually("worker-2 is the only worker of a follower", || {
            let manager = manager_of(cluster, "worker-2");
            let mut others = ["worker-1", "worker-3"].into_iter();
            let misplaced = match manager == cluster.address(&cluster.leader()) {
                true => Some("worker-2"),
                false => others.find(|worker| manager_of(cluster, worker) == manager),
            };
            let Some(worker) = misplaced else { return Ok(()) };
            cluster.ok(&format!("dev kill {worker}"));
            cluster.ok(&format!("dev start {worker}"));
            cluster.until(worker, "ready");
            Err(format!("{worker} had a session with {manager}"))
        });
        cluster.pack("web:1");
        cluster.ok("node update --label-add runs=old worker-1");
        cluster.ok("node update --label-add runs=new worker-3");
        // With `continue`, the update of a route does not wait for worker-2 to report its responses.
        let flags = "--health-http 80/health --health-interval 500ms --update-order start-first \
                     --update-failure-action continue --constraint node.labels.runs==old";
        cluster.ok(&format!(
            "service create --name port --publish 8080:80 {flags} web:1"
        ));
        cluster.ok(&format!(
            "service create --name site --ingress shop.localhost:80 {flags} web:1"
        ));

        // The manager still responds to its worker's pings, but has no news.
        let (cut_off, others): (Vec<_>, Vec<_>) = MANAGERS
            .into_iter()
            .partition(|name| cluster.address(name) == manager_of(cluster, "worker-2"));
        let manager = cluster.pid(cut_off[0], "bulkhead-manager").cast_unsigned();
        let rules = format!(
            "add table inet firewall\n\
             add chain inet firewall input {{ type filter hook input priority 0; }}\n\
             add rule inet firewall input ip saddr {{ {}, {} }} drop\n",
            cluster.address(others[0]),
            cluster.address(others[1])
        );
        let manager = NetworkNamespace::of(manager).expect("the manager runs");
        manager.tool("nft -f -", &rules).expect("nft adds the rules");

        let address = cluster.address(cut_off[0]);
        thread::scope(|scope| {
            let clients = ["http://localhost:8080/", "https://shop.localhost/"]
                .map(|url| scope.spawn(|| request_until_updated(cluster, &address, url)));
            let socket = cluster.socket(others[0]);
            for service in ["port", "site"] {
                let line = format!(
                    "service update -d --hostname new --constraint-rm node.labels.runs==old --constraint-add node.labels.runs==new \
                     {service} --socket {}",
                    socket.display()
                );
                eventually(&line, || {
                    let output = cluster.run(&line);
                    (output.code == 0).then_some(()).ok_or_else(|| output.describe())
                });
            }
            for client in clients {
                let wait = client.join().expect("no request fails");
                assert!(
                    wait > Duration::from_secs(5),
                    "the worker was outdated for only {wait:?}"
                );
            }
        });
    });
}
