//! A node is ready only after it has started a sandbox.

use std::path::PathBuf;

use bulkhead_tests::{TestCluster, eventually, has_root, text};
use nix::mount::{MntFlags, MsFlags, mount, umount2};

/// A read-only tmpfs that is unmounted on drop.
struct ReadOnlyMount(PathBuf);

impl ReadOnlyMount {
    fn new(path: PathBuf) -> Self {
        std::fs::create_dir(&path).expect("the parent exists");
        mount(
            Some("tmpfs"),
            &path,
            Some("tmpfs"),
            MsFlags::MS_RDONLY,
            None::<&str>,
        )
        .expect("running as root");
        Self(path)
    }
}

impl Drop for ReadOnlyMount {
    fn drop(&mut self) {
        let _ = umount2(&self.0, MntFlags::MNT_DETACH);
    }
}

#[test]
fn node_whose_sandbox_fails_is_not_ready_and_receives_no_task() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::up(1, 2);
    cluster.pack("web:1");
    cluster.ok("dev kill worker-1");
    let obstacle = ReadOnlyMount::new(cluster.data("worker-1").join("launcher/sandbox.check"));
    cluster.ok("dev start worker-1");
    let expect_state = |state: &str| {
        eventually("the node has the expected state", || {
            let node = cluster.json("node inspect worker-1")[0].clone();
            if node["state"] == state {
                Ok(node)
            } else {
                Err(node.to_string())
            }
        })
    };

    let node = expect_state("not-ready");
    assert!(node.to_string().contains("data directory"), "{node}");
    cluster.ok("service create --name web --replicas 2 web:1");
    let tasks = cluster.until_running("web", 2);
    assert!(
        tasks.iter().all(|task| text(task, "node") == "worker-2"),
        "{tasks:?}"
    );
    assert_eq!(cluster.list("service ps web").len(), 2);

    cluster.ok("dev kill worker-1");
    drop(obstacle);
    cluster.ok("dev start worker-1");
    expect_state("ready");
}
