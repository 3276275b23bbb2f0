//! `volume export` pauses the tasks that write to the volume, and they always resume.

use std::fs;
use std::io::Read as _;
use std::process::{Child, Command, Stdio};

use bulkhead_tests::{CommandOutput, TestCluster, eventually, has_root};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

/// Starts the service `db`, which keeps writing a counter to four files of this size. Returns the task's PID.
fn start_counter(cluster: &TestCluster, options: &str, mebibytes: u32) -> u64 {
    cluster.pack("web:1");
    cluster.ok(&format!(
        "service create -d --name db --volume data:/data {options} --entrypoint /bin/bulkhead-probe web:1 count /data {mebibytes}"
    ));
    cluster.until_running("db", 1);
    eventually("the task has created its files", || {
        let log = cluster.run("service logs db");
        log.out
            .contains("counting")
            .then_some(())
            .ok_or_else(|| log.describe())
    });
    cluster.pids("db").pop_first().expect("a task").1
}

/// Starts an export whose output is not read yet.
fn start_export(cluster: &TestCluster, options: &str) -> Child {
    let mut export = cluster.command(&format!("volume export data {options}"));
    export
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("start the export")
}

/// Returns whether the cgroup of a process is frozen.
fn is_paused(pid: u64) -> bool {
    let cgroups = fs::read_to_string(format!("/proc/{pid}/cgroup")).expect("the task is alive");
    let has = |mount: &str, prefix: &str, file: &str, frozen: &str| {
        let path = cgroups.lines().find_map(|line| line.split_once(prefix));
        let state =
            path.and_then(|(_, path)| fs::read_to_string(format!("/sys/fs/cgroup{mount}{path}/{file}")).ok());
        state.is_some_and(|state| state.contains(frozen))
    };
    has("", "0::", "cgroup.events", "frozen 1")
        || has("/unified", "0::", "cgroup.events", "frozen 1")
        || has("/freezer", ":freezer:", "freezer.state", "FROZEN")
}

fn until_paused(pid: u64, expected: bool, what: &str) {
    eventually(what, || {
        (is_paused(pid) == expected)
            .then_some(())
            .ok_or(format!("paused: {}", !expected))
    });
}

#[test]
fn export_of_a_volume_in_use_is_consistent_and_does_not_wait_for_the_client() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::up(1, 1);
    let pid = start_counter(&cluster, "", 8);
    let mut export = start_export(&cluster, "");
    let mut archive = vec![0];
    export
        .stdout
        .as_mut()
        .expect("piped")
        .read_exact(&mut archive)
        .expect("the archive starts");
    assert!(
        !is_paused(pid),
        "the task resumes before the client reads the archive"
    );
    // The unread archive shares a connection with the worker's heartbeats, and with other commands.
    cluster.ok("exec db /bin/bulkhead-probe env");
    let log = cluster.log("worker-1");
    assert!(!log.contains("received nothing from this worker"), "{log}");
    let rest = export.wait_with_output().expect("the export ends");
    assert!(rest.status.success(), "{}", String::from_utf8_lossy(&rest.stderr));
    archive.extend(rest.stdout);

    let files = CommandOutput::run(Command::new("tar").args(["-xOf", "-"]), &archive).success();
    let mut counters: Vec<u64> = files
        .split_whitespace()
        .map(|number| number.parse().expect("a number"))
        .collect();
    counters.sort_unstable();
    assert!(
        counters.len() == 4 && counters[3] - counters[0] <= 1,
        "{counters:?}"
    );

    // The process that copies a volume runs outside the limits of any task, and holds a header in memory.
    let import = |header_bytes: usize| {
        cluster.run_with_input(
            &format!("volume import v{header_bytes} --node worker-1"),
            &archive_with_comment(header_bytes),
        )
    };
    import(1 << 10).success();
    let oversized = import(17 << 20);
    assert!(
        oversized.code != 0 && oversized.err.contains("exceeds 1048576 bytes"),
        "{}",
        oversized.err
    );
}

/// Returns an archive of one file with a PAX comment of `bytes` bytes, a multiple of 512.
fn archive_with_comment(bytes: usize) -> Vec<u8> {
    let mut header = vec![0_u8; 512];
    header[124..135].copy_from_slice(format!("{bytes:011o}").as_bytes());
    header[148..157].copy_from_slice(b"        x");
    header[257..265].copy_from_slice(b"ustar\x0000");
    let checksum: u32 = header.iter().copied().map(u32::from).sum();
    header[148..155].copy_from_slice(format!("{checksum:06o}\0").as_bytes());
    let mut record = format!("{bytes} comment=").into_bytes();
    record.resize(bytes - 1, b'a');
    record.push(b'\n');
    let file = Command::new("tar")
        .args([
            "--format=ustar",
            "--owner=0",
            "--group=0",
            "-cf",
            "-",
            "-C",
            env!("CARGO_MANIFEST_DIR"),
            "Cargo.toml",
        ])
        .output();
    [header, record, file.expect("run tar").stdout].concat()
}

#[test]
fn task_paused_for_a_volume_export_resumes_even_if_the_export_fails() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::up(1, 1);
    if cluster
        .ok("node inspect worker-1")
        .contains("volumes cannot have a size limit")
    {
        return;
    }
    // The volume is too full for a temporary file, so a client that does not read keeps the task paused.
    cluster.ok("volume create data --size 64m --node worker-1");
    let health = "--health-http 80/ --health-interval 100ms --health-timeout 1s --health-retries 3";
    let pid = start_counter(&cluster, health, 10);

    let export = start_export(&cluster, "--pause-timeout 6s");
    until_paused(pid, true, "the export pauses the task");
    cluster.ok("service create -d --name late --volume data:/data web:1");
    eventually("the time limit ends the pause", || {
        let has_started = !cluster.running("late").is_empty();
        let paused = is_paused(pid);
        assert!(!(has_started && paused), "a task started during the copy");
        (!paused).then_some(()).ok_or("still paused".to_owned())
    });
    let output = export.wait_with_output().expect("the export ends");
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(
        !output.status.success() && error.contains("--pause-timeout"),
        "{error}"
    );
    cluster.until_running("late", 1);
    assert_eq!(
        Vec::from_iter(cluster.pids("db").into_values()),
        [pid],
        "the task was not replaced"
    );

    for victim in ["the client", "bulkhead-worker", "bulkhead-launcher"] {
        let mut export = eventually("an export pauses the task", || {
            let mut export = start_export(&cluster, "--pause-timeout 1h");
            // An export fails until a restarted worker has reconnected.
            match export.stdout.as_mut().expect("piped").read_exact(&mut [0]) {
                Ok(()) => Ok(export),
                Err(_) => Err(format!("{:?}", export.wait_with_output())),
            }
        });
        assert!(is_paused(pid));
        match victim {
            "the client" => export.kill().expect("kill the client"),
            daemon => kill(Pid::from_raw(cluster.pid("worker-1", daemon)), Signal::SIGKILL)
                .expect("kill the daemon"),
        }
        until_paused(pid, false, &format!("the task resumes after {victim} is killed"));
        assert!(
            !export
                .wait_with_output()
                .expect("the export ends")
                .status
                .success()
        );
    }
}
