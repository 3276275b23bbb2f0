//! A manager whose acknowledged data is lost or corrupt never acts as the same member again. It rejoins
//! automatically as a new member if the others have a quorum, and stops if they do not. A corrupt key file
//! stops it permanently.

use std::fs;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use bulkhead_tests::{CommandOutput, TestCluster, eventually, has_root};

/// The alignment of frames in the Raft log.
const BLOCK_BYTES: u64 = 4096;

#[test]
fn corrupt_or_shared_data_directory_is_never_used() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::with_fast_failover(3, 1);
    cluster.secret("kept", b"value");
    second_process_is_rejected(&cluster);
    corrupt_log_causes_rejoin(&cluster);
    missing_store_causes_rejoin(&cluster);
    missing_store_without_quorum_stops_manager(&cluster);
    restored_data_directory_is_detected(&cluster);
    corrupt_key_file_stops_manager(&cluster);
    all_logs_corrupt_stops_cluster(&cluster);
}

fn second_process_is_rejected(cluster: &TestCluster) {
    let of = |binary: &str, node: &str| {
        let mut command: Command = cluster.binary(binary);
        command.arg("--data").arg(cluster.data(node));
        if binary == "bulkhead-manager" {
            let owner = fs::metadata(cluster.data(node))
                .expect("stat the data directory")
                .uid();
            command.uid(owner).gid(owner);
        }
        CommandOutput::run(&mut command, b"")
    };
    let manager = of("bulkhead-manager", "manager-2").assert_contains("is in use by another process");
    assert_eq!(manager.code, 75, "{}", manager.describe());
    let launcher = of("bulkhead-launcher", "worker-1").assert_contains("another launcher");
    assert_ne!(launcher.code, 0, "{}", launcher.describe());
    let mut command = cluster.binary("bulkhead-launcher");
    command
        .arg("--data")
        .arg(cluster.data("worker-1"))
        .arg("--forget");
    let forget = CommandOutput::run(&mut command, b"");
    assert_ne!(forget.code, 0, "{}", forget.describe());
    cluster.until_all_ready();
}

fn corrupt_log_causes_rejoin(cluster: &TestCluster) {
    let victim = follower(cluster, &[]);
    let before = member(cluster, &victim);
    cluster.ok(&format!("dev kill {victim}"));
    // Each block starts a frame. The second frame was acknowledged long ago and is followed by others, so
    // this is not a torn tail.
    flip_a_bit(&segment(&cluster.data(&victim).join("raft")), BLOCK_BYTES + 60);
    cluster.ok(&format!("dev start {victim}"));
    let after = wait_for_rejoin(cluster, &victim, before);
    assert!(
        cluster.data(&victim).join("raft-corrupt").exists(),
        "the corrupt store is moved aside"
    );
    let audit = cluster.ok("audit --format json");
    let expected = format!("store lost: member id changed from {before} to {after}");
    assert!(audit.contains(&expected), "{audit}");
    assert_serves(cluster, "after-log");
}

fn missing_store_causes_rejoin(cluster: &TestCluster) {
    let victim = follower(cluster, &[]);
    let before = member(cluster, &victim);
    cluster.ok(&format!("dev kill {victim}"));
    fs::remove_dir_all(cluster.data(&victim).join("raft")).expect("its store");
    cluster.ok(&format!("dev start {victim}"));
    wait_for_rejoin(cluster, &victim, before);
    assert_serves(cluster, "after-wipe");
}

fn missing_store_without_quorum_stops_manager(cluster: &TestCluster) {
    let leader = cluster.leader();
    let victim = follower(cluster, &[]);
    let other = follower(cluster, &[&victim]);
    let before = member(cluster, &victim);
    for node in [&victim, &other] {
        cluster.ok(&format!("dev kill {node}"));
    }
    fs::remove_dir_all(cluster.data(&victim).join("raft")).expect("its store");
    assert_start_fails(
        cluster,
        &victim,
        &["is missing", "Start a majority of the other managers"],
    );
    assert!(
        !cluster.data(&victim).join("raft/store").exists(),
        "no new store was created"
    );
    cluster.ok(&format!("dev start {other}"));
    eventually("the other managers regain a quorum", || {
        let output = cluster.run("secret ls");
        (output.code == 0).then_some(()).ok_or(output.describe())
    });
    cluster.ok(&format!("dev start {victim}"));
    wait_for_rejoin(cluster, &victim, before);
    assert!(cluster.nodes().contains(&leader));
    assert_serves(cluster, "after-all");
}

/// Checks that a manager detects when its whole data directory is restored from an older copy. Otherwise, the
/// manager would vote and lead without the writes that it acknowledged after the copy was made.
fn restored_data_directory_is_detected(cluster: &TestCluster) {
    let leader = cluster.leader();
    let victim = follower(cluster, &[]);
    let before = member(cluster, &victim);
    let (data, copy) = (cluster.data(&victim), cluster.directory().join("copy"));
    cluster.ok(&format!("dev kill {victim}"));
    copy_dir(&data, &copy);
    cluster.ok(&format!("dev start {victim}"));
    cluster.until_all_ready();
    assert_serves(cluster, "after-the-copy");
    // Wait until both followers have the write, and the leader has passed each one's watermark to the other.
    eventually("both followers know each other's watermarks", || {
        let status = cluster.json("cluster status");
        let last = status["index"].as_u64();
        let matched =
            |member: &serde_json::Value| member["leader"] == true || member["matched"].as_u64() >= last;
        let all = status["members"]
            .as_array()
            .is_some_and(|them| them.iter().all(matched));
        all.then_some(()).ok_or(status.to_string())
    });
    // The leader persists the others' watermarks every second. After its restart, it must know that the copy
    // is older.
    let now = cluster.directory().join("now");
    fs::write(&now, "").expect("a file");
    assert_serves(cluster, "after-that");
    let time = |file: &Path| {
        fs::metadata(file)
            .and_then(|metadata| metadata.modified())
            .expect("its time")
    };
    eventually("the leader has persisted the watermarks", || {
        let written = time(&cluster.data(&leader).join("members"));
        (written > time(&now)).then_some(()).ok_or(format!("{written:?}"))
    });
    for node in [&leader, &victim] {
        cluster.ok(&format!("dev kill {node}"));
    }
    fs::remove_dir_all(&data).expect("remove the data directory");
    copy_dir(&copy, &data);
    // Together with the other follower, it would form a majority.
    assert_start_fails(
        cluster,
        &victim,
        &["restored from a copy", "Start a majority of the other managers"],
    );
    cluster.ok(&format!("dev start {leader}"));
    eventually("the other managers regain a quorum", || {
        let output = cluster.run("secret ls");
        (output.code == 0).then_some(()).ok_or(output.describe())
    });
    cluster.ok(&format!("dev start {victim}"));
    wait_for_rejoin(cluster, &victim, before);
    for name in ["after-the-copy", "after-that"] {
        assert!(cluster.ok("secret ls").contains(name), "{name}");
    }
}

#[test]
fn rolled_back_only_manager_is_reported_and_a_recovery_brings_its_worker_back() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::with_fast_failover(1, 1);
    cluster.pack("web:1");
    let start = || {
        cluster.ok("dev start manager-1");
        cluster.until("manager-1", "ready");
    };
    let deploy = || {
        cluster.ok("service create -d --name web web:1");
        cluster.until_running("web", 1);
    };
    let (data, copy) = (cluster.data("manager-1"), cluster.directory().join("copy"));
    cluster.ok("dev kill manager-1");
    copy_dir(&data, &copy);
    start();
    deploy();

    cluster.ok("dev kill manager-1");
    fs::remove_dir_all(&data).expect("remove the data directory");
    copy_dir(&copy, &data);
    start();
    eventually("the rollback is reported", || {
        let status = cluster.run("status --format json");
        let is_reported = status.out.contains("ManagerRolledBack");
        is_reported.then_some(()).ok_or(status.describe())
    });

    let socket = cluster.socket("manager-1");
    cluster.ok(&format!("--socket {} cluster recover -y", socket.display()));
    deploy();
    let status = cluster.run("status --format json");
    assert!(!status.out.contains("ManagerRolledBack"), "{}", status.describe());
}

fn copy_dir(from: &Path, to: &Path) {
    let copied = Command::new("cp").arg("-a").args([from, to]).status();
    assert!(copied.is_ok_and(|status| status.success()), "{}", from.display());
}

/// Returns a manager's Raft member ID.
fn member(cluster: &TestCluster, manager: &str) -> u64 {
    find_member(cluster, manager).unwrap_or_else(|| panic!("{manager} is not a member"))
}

fn find_member(cluster: &TestCluster, manager: &str) -> Option<u64> {
    let status = cluster.json("cluster status");
    let managers = status["members"].as_array().cloned().unwrap_or_default();
    let found = managers
        .into_iter()
        .find(|member| member["name"] == manager && member["voter"] == true);
    found.and_then(|member| member["member_id"].as_u64())
}

/// Waits until a manager is a voter with a new member ID and all nodes are ready. Returns that ID.
fn wait_for_rejoin(cluster: &TestCluster, manager: &str, before: u64) -> u64 {
    let after = eventually(&format!("{manager} votes as a new member"), || {
        let now = find_member(cluster, manager);
        now.filter(|now| *now > before)
            .ok_or(format!("{now:?}, was {before}"))
    });
    cluster.until_all_ready();
    after
}

fn corrupt_key_file_stops_manager(cluster: &TestCluster) {
    let victim = follower(cluster, &[]);
    cluster.ok(&format!("dev kill {victim}"));
    flip_a_bit(&cluster.data(&victim).join("keys"), 120);
    assert_start_fails(
        cluster,
        &victim,
        &["corrupt", "restore it from a copy, or join again"],
    );
}

/// Corrupts the Raft logs of the two remaining managers at different offsets. Neither manager can confirm
/// which entries it lost, so neither serves requests.
fn all_logs_corrupt_stops_cluster(cluster: &TestCluster) {
    for number in 1..=3 {
        assert_serves(cluster, &format!("before-the-damage-{number}"));
    }
    let managers = cluster
        .nodes()
        .into_iter()
        .filter(|node| node.starts_with("manager"));
    let left: Vec<String> = managers
        .filter(|node| cluster.status(node)["state"] == "ready")
        .collect();
    assert_eq!(left.len(), 2, "{left:?}");
    for node in &left {
        cluster.ok(&format!("dev kill {node}"));
    }
    for (node, frame) in left.iter().zip(1..) {
        flip_a_bit(
            &segment(&cluster.data(node).join("raft")),
            frame * BLOCK_BYTES + 60,
        );
        assert_start_fails(
            cluster,
            node,
            &["is corrupt", "Start a majority of the other managers"],
        );
    }
    let output = cluster.run("secret ls");
    assert_ne!(output.code, 0, "{}", output.describe());
}

/// Starts a manager whose data is corrupt. Checks that the manager exits with code 65, logs how to recover,
/// and is not restarted.
fn assert_start_fails(cluster: &TestCluster, victim: &str, words: &[&str]) {
    let seen = cluster.log(victim).len();
    // The command may or may not see the manager respond before it exits.
    let start = cluster.run(&format!("dev start {victim}")).describe();
    assert!(!start.contains("the daemon does not respond"), "{start}");
    eventually(&format!("{victim} stops permanently"), || {
        let status = cluster.status(victim);
        (status["state"] == "killed")
            .then_some(())
            .ok_or(status.to_string())
    });
    let log = cluster.log(victim)[seen..].to_owned();
    assert!(log.contains("exit status: 65"), "{log}");
    for words in words {
        assert!(
            log.contains(words),
            "the log must explain the problem and the fix: {log}"
        );
    }
}

fn assert_serves(cluster: &TestCluster, name: &str) {
    cluster.secret(name, b"value");
    assert!(cluster.ok("secret ls").contains("kept"));
}

/// Returns a follower that is not in `excluded`.
fn follower(cluster: &TestCluster, excluded: &[&str]) -> String {
    let leader = cluster.leader();
    let managers = cluster
        .nodes()
        .into_iter()
        .filter(|node| node.starts_with("manager"));
    let mut others = managers.filter(|node| *node != leader && !excluded.contains(&node.as_str()));
    others.next().expect("another manager")
}

/// Returns the oldest segment of a log.
fn segment(directory: &Path) -> PathBuf {
    let names = fs::read_dir(directory).expect("list the log directory").flatten();
    let segments = names.map(|entry| entry.path()).filter(|path| {
        path.file_name()
            .is_some_and(|name| name.to_string_lossy().starts_with("log-"))
    });
    segments
        .min()
        .unwrap_or_else(|| panic!("no segment in {}", directory.display()))
}

fn flip_a_bit(path: &Path, at: u64) {
    let file = fs::File::options().read(true).write(true).open(path);
    let file = file.unwrap_or_else(|e| panic!("{}: {e}", path.display()));
    let mut byte = [0];
    file.read_exact_at(&mut byte, at).expect("long enough");
    byte[0] ^= 0b0001_0000;
    file.write_all_at(&byte, at).expect("written");
}
