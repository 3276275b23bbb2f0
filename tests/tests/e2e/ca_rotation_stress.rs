//! Ten consecutive root rotations under load, with the leader killed during each: `make test-full ONLY=rotation`.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::thread;

use bulkhead_tests::{TestCluster, eventually, has_root, text};

const ROTATIONS: usize = 10;
const PORT: u16 = 8080;

#[test]
#[ignore = "runs in `make test-full ONLY=rotation`"]
fn ten_root_ca_rotations_under_load_cause_no_failed_request_or_task_restart() {
    assert!(has_root(), "this test requires root");
    let cluster = TestCluster::up(3, 2);
    cluster.pack("web:1");
    cluster.ok(&format!(
        "service create -d --name web --replicas 4 --publish {PORT}:80 web:1"
    ));
    cluster.until_running("web", 4);
    let pids = cluster.pids("web");
    let load = BackgroundRequests::default();
    thread::scope(|scope| {
        let over = StopOnDrop(&load.over);
        for node in ["worker-1", "worker-2"] {
            let (cluster, load) = (&cluster, &load);
            scope.spawn(move || {
                load.repeat_until_stopped(&load.requests, || cluster.get(node, PORT, "/").map(drop))
            });
        }
        scope.spawn(|| {
            load.repeat_until_stopped(&load.commands, || {
                let stored = cluster.run_with_input(
                    &format!("secret create s{} -", load.commands.load(Relaxed)),
                    b"value",
                );
                (stored.code == 0).then_some(()).ok_or_else(|| stored.describe())
            });
        });
        for turn in 0..ROTATIONS {
            rotate(&cluster, turn);
            assert_eq!(cluster.pids("web"), pids, "a task was restarted");
            println!(
                "rotation {}: {} requests and {} commands, {} failed; no task restarted",
                turn + 1,
                load.requests.load(Relaxed),
                load.commands.load(Relaxed),
                load.failed.load(Relaxed)
            );
        }
        drop(over);
    });
    assert_eq!(load.failed.load(Relaxed), 0, "requests or commands failed");
    let (requests, commands) = (load.requests.load(Relaxed), load.commands.load(Relaxed));
    assert!(
        requests > 100 && commands > 10,
        "{requests} requests, {commands} commands"
    );
}

/// Runs one root CA rotation and kills the leader during it. `turn` selects the rotation phase in which the
/// leader is killed.
fn rotate(cluster: &TestCluster, turn: usize) {
    let before = issuer(cluster);
    // The command fails until the previously killed manager is back with a certificate from the current root.
    eventually("a rotation begins", || {
        let started = cluster.run("ca rotate -d");
        (started.code == 0)
            .then_some(())
            .ok_or_else(|| started.describe())
    });
    let wanted = ["bundle", "issue"][turn % 2];
    // A phase may finish between polls, in which case the leader is killed in a later phase.
    eventually("the rotation is in progress", || {
        let phase = &cluster.json("ca status")["phase"];
        (phase == wanted || phase != "bundle")
            .then_some(())
            .ok_or(phase.to_string())
    });
    let leader = cluster.leader();
    cluster.ok(&format!("dev kill {leader}"));
    eventually("the rotation completes under a new leader", || {
        let status = cluster.json("ca status");
        status["phase"].is_null().then_some(()).ok_or(status.to_string())
    });
    assert_ne!(issuer(cluster), before);
    cluster.ok(&format!("dev start {leader}"));
    cluster.until_all_ready();
}

fn issuer(cluster: &TestCluster) -> String {
    text(&cluster.json("ca status"), "issuer")
}

#[derive(Default)]
struct BackgroundRequests {
    over: AtomicBool,
    requests: AtomicU64,
    commands: AtomicU64,
    failed: AtomicU64,
}

impl BackgroundRequests {
    /// Runs `call` repeatedly, without retries, until the load is stopped.
    fn repeat_until_stopped(&self, count: &AtomicU64, call: impl Fn() -> Result<(), String>) {
        while !self.over.load(Relaxed) {
            if let Err(why) = call() {
                eprintln!("failed: {why}");
                self.failed.fetch_add(1, Relaxed);
            }
            count.fetch_add(1, Relaxed);
        }
    }
}

/// A guard that stops the load when dropped, so that a failed test does not wait for its threads forever.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Relaxed);
    }
}
