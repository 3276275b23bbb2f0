//! Moves of volumes under faults. `make test-full` runs them as the suite `volumes`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use bulkhead_tests::{CommandOutput, TestCluster, eventually, has_root, has_tool, text, within};
use nix::mount::{MntFlags, MsFlags, mount, umount2};

/// A debug build copies and verifies slowly, and the leader waits between its attempts.
const MOVE_TIMEOUT: Duration = Duration::from_secs(300);

/// Runs a script in the cluster's directory, with the CLI as `$0`.
fn bash(cluster: &TestCluster, script: &str) -> CommandOutput {
    let cli = cluster.binary("bulkhead");
    let mut bash = Command::new("bash");
    bash.args(["-euo", "pipefail", "-c", script])
        .arg(cli.get_program());
    for (name, value) in cli.get_envs() {
        match value {
            Some(value) => bash.env(name, value),
            None => bash.env_remove(name),
        };
    }
    CommandOutput::run(bash.current_dir(cluster.directory()), b"")
}

/// Creates the directory `tree` with this many files of 1 MiB, and imports it into the volume `data` on `worker-1`.
fn fill(cluster: &TestCluster, files: u32) {
    let script = format!(
        "mkdir -p tree/inner
        for number in $(seq {files}); do head -c 1M /dev/urandom >tree/inner/$number; done
        ln tree/inner/1 tree/link; ln -s inner/1 tree/symlink; chown 70:71 tree/link; chmod 640 tree/link
        tar --format=posix --numeric-owner -cf - -C tree . | $0 volume import data --node worker-1"
    );
    bash(cluster, &script).success();
}

/// Asserts that the volume `data` is on `node`, and has the files of `tree`.
fn assert_intact(cluster: &TestCluster, node: &str) {
    assert_eq!(text(&cluster.list("volume inspect data")[0], "node"), node);
    let script =
        "rm -rf copy; mkdir copy; $0 volume export data >copy.tar; tar --numeric-owner -xpf copy.tar -C copy
        rsync -naHci --delete --numeric-ids tree/ copy";
    assert_eq!(bash(cluster, script).success(), "");
}

fn volumes_directory(cluster: &TestCluster, node: &str) -> PathBuf {
    cluster.data(node).join("launcher/volumes")
}

fn entries(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.map(|entry| entry.path()).collect()
}

/// Waits until the cluster lists one volume, and `other` has none on its disk.
fn until_only_copy(cluster: &TestCluster, node: &str, other: &str) {
    within(MOVE_TIMEOUT, &format!("{node} has the only copy"), || {
        let volumes = cluster.list("volume ls");
        let is_done = volumes.len() == 1
            && text(&volumes[0], "node") == node
            && entries(&volumes_directory(cluster, other)).is_empty();
        is_done.then_some(()).ok_or(format!("{volumes:?}"))
    });
}

#[test]
#[ignore = "slow; the suite `volumes` runs it"]
fn moved_volume_keeps_its_size() {
    if !has_root() || !has_tool("rsync") || !has_tool("mke2fs") {
        return;
    }
    let cluster = TestCluster::up(1, 2);
    if cluster
        .ok("node inspect worker-1")
        .contains("volumes cannot have a size limit")
    {
        return;
    }
    cluster.ok("volume create data --size 32m --node worker-1");
    fill(&cluster, 8);
    cluster.ok("volume move data worker-2");
    assert_intact(&cluster, "worker-2");
    until_only_copy(&cluster, "worker-2", "worker-1");

    let script = "head -c 32M /dev/urandom >large; tar -cf - large | $0 volume import data";
    let overflow = bash(&cluster, script).assert_contains("No space left");
    assert_ne!(overflow.code, 0);
}

/// A tmpfs that is mounted for as long as this value exists.
struct SmallDisk(PathBuf);

impl SmallDisk {
    fn mount(path: PathBuf) -> Self {
        let options = Some("size=48m,mode=700");
        mount(Some("tmpfs"), &path, Some("tmpfs"), MsFlags::empty(), options).expect("mount a tmpfs");
        Self(path)
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = umount2(&self.0, MntFlags::MNT_DETACH); // the test's namespace ends anyway
    }
}

#[test]
#[ignore = "slow; the suite `volumes` runs it"]
fn move_to_a_disk_without_room_fails_and_the_source_serves_again() {
    if !has_root() || !has_tool("rsync") {
        return;
    }
    TestCluster::empty().run_isolated(|cluster| {
        cluster.ok("dev up --managers 1 --workers 2");
        cluster.until_all_ready();
        cluster.pack("web:1");
        fill(cluster, 64);
        cluster.ok("dev kill worker-2");
        let _disk = SmallDisk::mount(volumes_directory(cluster, "worker-2"));
        cluster.ok("dev start worker-2");
        cluster.until_all_ready();

        let failed = cluster.run("volume move data worker-2");
        failed.assert_error(1, "BH-E0450").assert_contains("does not fit");
        until_only_copy(cluster, "worker-1", "worker-2");
        cluster.ok("service create -d --name db --volume data:/data web:1");
        assert_eq!(text(&cluster.until_running("db", 1)[0], "node"), "worker-1");
        assert_intact(cluster, "worker-1");
    });
}

#[test]
#[ignore = "slow; the suite `volumes` runs it"]
fn move_loses_nothing_if_the_leader_or_a_worker_is_killed_twice_during_the_transfer() {
    if !has_root() || !has_tool("rsync") {
        return;
    }
    let cluster = TestCluster::up(3, 2);
    fill(&cluster, 256);
    let (mut source, mut target) = ("worker-1", "worker-2");
    for victim in ["leader", "source", "target"] {
        let request = format!("volume move --detach data {target}");
        let mut interrupted = Vec::new();
        for _ in 0..2 {
            let leader = cluster.leader();
            let node = match victim {
                "leader" => leader.as_str(),
                "source" => source,
                _ => target,
            };
            // The leader gives up a move while a node is down.
            eventually("the move is requested", || {
                let output = cluster.run(&request);
                (output.code == 0).then_some(()).ok_or_else(|| output.describe())
            });
            let copy = within(MOVE_TIMEOUT, "a new copy has received files", || {
                let mut copies = entries(&volumes_directory(&cluster, target)).into_iter();
                let has_files = |copy: &Path| {
                    entries(&copy.join("root"))
                        .iter()
                        .any(|top| !entries(top).is_empty())
                };
                let found = copies.find(|copy| !interrupted.contains(copy) && has_files(copy));
                found.ok_or_else(String::new)
            });
            cluster.ok(&format!("dev kill {node}"));
            interrupted.push(copy);
            cluster.ok(&format!("dev start {node}"));
            cluster.until_all_ready();
        }
        within(MOVE_TIMEOUT, "the move finishes", || {
            let output = cluster.run(&format!("volume move data {target}"));
            (output.code == 0).then_some(()).ok_or_else(|| output.describe())
        });
        until_only_copy(&cluster, target, source);
        assert!(
            interrupted.iter().all(|copy| !copy.exists()),
            "a transfer has survived the death of the {victim}"
        );
        assert_intact(&cluster, target);
        (source, target) = (target, source);
    }
}

#[test]
#[ignore = "slow; the suite `volumes` runs it"]
fn move_of_a_volume_in_use_reports_a_lack_of_space_while_its_service_runs() {
    if !has_root() {
        return;
    }
    TestCluster::empty().run_isolated(|cluster| {
        cluster.ok("dev up --managers 1 --workers 2");
        cluster.until_all_ready();
        cluster.ok("dev kill worker-2");
        // A worker reports the disk of its data directory.
        let data = cluster.data("worker-2").join("worker");
        bash(cluster, &format!("cp -a {} saved", data.display())).success();
        let _disk = SmallDisk::mount(data.clone());
        bash(cluster, &format!("cp -a saved/. {}", data.display())).success();
        cluster.ok("dev start worker-2");
        cluster.until_all_ready();
        cluster.pack("web:1");
        fill(cluster, 64);
        cluster.ok("service create -d --name db --volume data:/data web:1");
        let task = text(&cluster.until_running("db", 1)[0], "id");

        let rejected = within(MOVE_TIMEOUT, "the volume is measured", || {
            let output = cluster.run("volume move data worker-2");
            if output.err.contains("too little free disk space") {
                Ok(output)
            } else {
                Err(output.err)
            }
        });
        rejected.assert_error(1, "BH-E0450");
        assert_eq!(text(&cluster.until_running("db", 1)[0], "id"), task);
    });
}
