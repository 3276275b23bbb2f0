//! Tests a cluster that runs as a non-root user.

use bulkhead_tests::{TestCluster, eventually, has_root, has_tool};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

#[test]
fn rootless_cluster_runs_tasks_and_reports_which_features_are_unavailable() {
    // Root is needed to create the non-root user.
    if !has_root() || !has_tool("newuidmap") {
        return;
    }
    let cluster = TestCluster::up_rootless(1, 2);
    cluster.pack("web:1");
    cluster.secret("password", b"correct horse");
    cluster.ok("service create --name web --secret password --volume data:/data --publish 8080:80 web:1");
    let node = bulkhead_tests::text(&cluster.list("service ps web")[0], "node");
    assert_eq!(
        cluster.get(&node, 8080, "/secret/password"),
        Ok("correct horse".into())
    );
    cluster.ok("exec web -- /bin/bulkhead-probe keep /data one");

    // After the launcher is killed, its successor adopts the task and can exec into it.
    let before = cluster.pids("web");
    let launcher = cluster.pid(&node, "bulkhead-launcher");
    kill(Pid::from_raw(launcher), Signal::SIGKILL).expect("root can kill the launcher");
    eventually("the task is adopted", || {
        let output = cluster.run("exec web -- /bin/bulkhead-probe keep /data two");
        let kept = output.out.contains("one two");
        kept.then_some(()).ok_or_else(|| output.describe())
    });
    assert_eq!(cluster.pids("web"), before);

    // Kill the node with all its tasks.
    cluster.ok(&format!("dev kill {node}"));
    let pid = before.values().next().expect("one task");
    assert!(!std::path::Path::new(&format!("/proc/{pid}/root/bin")).exists());
    cluster.ok(&format!("dev start {node}"));
    eventually("the volume's data survives", || {
        let output = cluster.run("exec web -- /bin/bulkhead-probe keep /data three");
        let kept = output.out.contains("one two three");
        kept.then_some(()).ok_or_else(|| output.describe())
    });

    for (flags, why) in [
        (
            "--publish 80:80",
            "a rootless node can only publish ports 1024 and above",
        ),
        ("--limit-memory 64m", "the node cannot enforce a memory limit"),
    ] {
        let rejected = cluster.run(&format!("service create --name asks {flags} web:1"));
        rejected.assert_error(7, "BH-E0102").assert_contains(why);
        cluster.ok("service rm asks");
    }
}
