//! Daemons crash and restart without losing acknowledged writes or disturbing tasks.

use std::sync::atomic::{AtomicBool, Ordering};

use bulkhead_tests::{TestCluster, eventually, has_root};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

const MANAGERS: &str = "manager-1 manager-2 manager-3";

#[test]
fn daemon_crashes_lose_no_acknowledged_write() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::with_fast_failover(3, 2);
    cluster.pack("web:1");
    cluster.secret("password", b"correct horse");
    cluster.ok("service create -d --name web --replicas 2 --secret password --publish 8080:80 web:1");
    cluster.until_running("web", 2);
    until_served(&cluster);

    kill_all_managers(&cluster);
    // On a busy machine, a restart can take longer than the shortest node timeout.
    cluster.ok("cluster update --node-timeout 2m");
    kill_worker_daemon(&cluster);
    kill_launcher(&cluster);
}

/// Kills all managers with SIGKILL while secrets are being written.
fn kill_all_managers(cluster: &TestCluster) {
    let cluster_id = cluster.json("cluster status")["cluster_id"].clone();
    let tasks = cluster.pids("web");
    let over = AtomicBool::new(false);
    let acknowledged = std::thread::scope(|scope| {
        let writers: Vec<_> = (0..3)
            .map(|writer| {
                scope.spawn({
                    let over = &over;
                    move || write_secrets(cluster, writer, over)
                })
            })
            .collect();
        eventually("writes are in progress", || {
            let count = cluster.list("secret ls").len();
            (count > 6).then_some(()).ok_or(format!("{count} secrets"))
        });
        cluster.ok(&format!("dev kill {MANAGERS}"));
        cluster.ok(&format!("dev start {MANAGERS}"));
        over.store(true, Ordering::Relaxed);
        let lists = writers
            .into_iter()
            .flat_map(|writer| writer.join().expect("a writer"));
        lists.collect::<Vec<String>>()
    });
    cluster.until_all_ready();

    assert_eq!(cluster.json("cluster status")["cluster_id"], cluster_id);
    let kept: Vec<String> = cluster.ok("secret ls -q").lines().map(str::to_owned).collect();
    assert!(acknowledged.len() >= 6, "{acknowledged:?}");
    for id in &acknowledged {
        assert!(
            kept.contains(id),
            "the secret {id} was acknowledged and is not in {kept:?}"
        );
    }
    assert_eq!(cluster.json("service inspect web")[0]["spec"]["replicas"], 2);
    until_served(cluster);
    assert_eq!(cluster.pids("web"), tasks, "no task was replaced");
}

/// Writes secrets in a loop, and returns the IDs of the acknowledged ones.
fn write_secrets(cluster: &TestCluster, writer: usize, over: &AtomicBool) -> Vec<String> {
    let mut acknowledged = Vec::new();
    for number in 0.. {
        let output = cluster.run_with_input(&format!("secret create s-{writer}-{number} -"), b"value");
        match output.code {
            0 => acknowledged.push(output.out.trim().to_owned()),
            9 => {} // the outcome is unknown, or no manager responded
            _ => panic!("{}", output.describe()),
        }
        if over.load(Ordering::Relaxed) {
            break;
        }
    }
    acknowledged
}

/// Kills the worker daemon, and checks that it is restarted while its task keeps running.
fn kill_worker_daemon(cluster: &TestCluster) {
    let tasks = cluster.pids("web");
    let before = cluster.pid("worker-1", "bulkhead-worker");
    cluster.ok("dev kill --agent-only worker-1");
    eventually("a new worker process runs", || {
        let now = cluster.pid("worker-1", "bulkhead-worker");
        (now != before)
            .then_some(())
            .ok_or("the old process is still running".into())
    });
    assert_same_tasks(cluster, &tasks);
}

/// Kills the launcher, which also stops its worker daemon. Checks that the restarted processes take over the
/// running task.
fn kill_launcher(cluster: &TestCluster) {
    let tasks = cluster.pids("web");
    let before = cluster.pid("worker-1", "bulkhead-launcher");
    kill(Pid::from_raw(before), Signal::SIGKILL).expect("the test's launcher can be killed");
    eventually("another launcher runs", || {
        let now = cluster.pid("worker-1", "bulkhead-launcher");
        (now != before)
            .then_some(())
            .ok_or("the old process is still running".into())
    });
    assert_same_tasks(cluster, &tasks);
}

fn assert_same_tasks(cluster: &TestCluster, tasks: &std::collections::BTreeMap<String, u64>) {
    cluster.until("worker-1", "ready");
    cluster.until_running("web", 2);
    until_served(cluster);
    assert_eq!(&cluster.pids("web"), tasks, "the tasks were adopted");
}

/// Waits until both workers serve the secret.
fn until_served(cluster: &TestCluster) {
    for worker in ["worker-1", "worker-2"] {
        eventually(&format!("{worker} responds"), || {
            let value = cluster.get(worker, 8080, "/secret/password")?;
            (value == "correct horse").then_some(()).ok_or(value)
        });
    }
}
