//! A secret is exposed only to its tasks. It is on no disk, in no log, and in no process that does not need
//! it.

use std::collections::BTreeMap;
use std::io::Read;

use bulkhead_tests::{
    LeakedSecretSearchPatterns, SecretOccurrence, TestCluster, eventually, has_root, search_files,
    search_memory, text,
};

#[test]
fn secret_does_not_leak_to_disks_logs_or_other_processes() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::up(3, 2);
    keys_are_never_swapped_out(&cluster);
    cluster.pack("web:1");
    cluster.ok("node update worker-1 --label-add place=here");
    let value = random_text();
    let needles = LeakedSecretSearchPatterns::of(value.as_bytes());
    cluster.secret("canary", value.as_bytes());
    cluster.ok("service create -d --name web --secret canary --publish 8080:80 --constraint node.labels.place==here web:1");
    cluster.until_running("web", 1);
    let served = eventually("the task has the secret", || {
        cluster.get("worker-1", 8080, "/secret/canary")
    });
    assert_eq!(served, value);
    assert_no_leak(&cluster, &needles);

    // Repeat with a new leader, and with a manager that reloads its log and the key ring.
    let leader = cluster.leader();
    cluster.ok("dev kill leader");
    cluster.secret("another", b"so that the next leader wrote something");
    cluster.ok(&format!("dev start {leader}"));
    cluster.until_all_ready();
    assert_no_leak(&cluster, &needles);
}

/// Checks that each network-facing daemon has locked memory for its keys.
fn keys_are_never_swapped_out(cluster: &TestCluster) {
    for (node, binary) in [("manager-1", "bulkhead-manager"), ("worker-1", "bulkhead-worker")] {
        let status = std::fs::read_to_string(format!("/proc/{}/status", cluster.pid(node, binary)));
        let status = status.unwrap_or_else(|e| panic!("{binary}: {e}"));
        let locked = status.lines().find_map(|line| line.strip_prefix("VmLck:"));
        assert_ne!(locked.map(str::trim), Some("0 kB"), "{binary}");
        assert!(locked.is_some(), "proc_pid_status(5) has it: {status}");
    }
}

/// Returns a random base32 string.
fn random_text() -> String {
    let mut bytes = [0; 40];
    let mut source = std::fs::File::open("/dev/urandom").expect("a device");
    source.read_exact(&mut bytes).expect("random bytes");
    data_encoding::BASE32_NOPAD.encode(&bytes)
}

fn assert_no_leak(cluster: &TestCluster, needles: &LeakedSecretSearchPatterns) {
    assert_eq!(search_files(cluster.directory(), needles), [], "on a disk");
    for node in cluster.nodes() {
        let path = cluster.directory().join("printed");
        std::fs::write(&path, cluster.ok(&format!("dev logs {node}"))).expect("write a scratch file");
        assert_eq!(
            search_files(cluster.directory(), needles),
            [],
            "in the log of {node}"
        );
    }
    let tasks_log = cluster.ok("service logs web");
    std::fs::write(cluster.directory().join("printed"), tasks_log).expect("write a scratch file");
    assert_eq!(
        search_files(cluster.directory(), needles),
        [],
        "in the task's log"
    );

    // A process that handles the secret may hold it briefly, in a pending response or a connection buffer.
    eventually("no unrelated process holds the secret", || {
        let found = in_memory(cluster, needles);
        found.is_empty().then_some(()).ok_or(format!("{found:#?}"))
    });
}

/// Searches the memory of the cluster's processes for a secret value. Skips the task that uses the secret and
/// the processes that deliver the secret to that task.
fn in_memory(cluster: &TestCluster, needles: &LeakedSecretSearchPatterns) -> Vec<SecretOccurrence> {
    // Exclude the task's worker, and the manager of its session, whose buffer may still hold the last
    // message. See docs/explanation/threat-model.md.
    let detail = text(&cluster.status("worker-1"), "detail");
    let dispatches = |node: &&String| node.starts_with("manager") && detail.contains(&cluster.address(node));
    let nodes = cluster.nodes();
    let dispatcher = nodes
        .iter()
        .find(dispatches)
        .unwrap_or_else(|| panic!("a session: {detail}"));
    let needs = [
        cluster.pid("worker-1", "bulkhead-worker"),
        cluster.pid(dispatcher, "bulkhead-manager"),
    ];
    let processes: BTreeMap<i32, String> = cluster
        .processes()
        .into_iter()
        .filter(|pid| !needs.contains(pid))
        .map(|pid| (pid, name(pid)))
        .filter(|(_, name)| name != "bulkhead-probe")
        .collect();
    let mut seen: Vec<&str> = processes.values().map(String::as_str).collect();
    seen.sort_unstable();
    let count = |wanted: &str| seen.iter().filter(|name| **name == wanted).count();
    // Process names are truncated to 15 characters. Expect the other worker, both launchers, two managers and
    // five units.
    assert_eq!(
        (
            count("bulkhead-worker"),
            count("bulkhead-launch"),
            count("bulkhead-manage"),
            count("bulkhead")
        ),
        (1, 2, 2, 5),
        "{seen:?}"
    );
    let search = |(pid, name): (&i32, &String)| {
        let found = search_memory(*pid, needles).unwrap_or_else(|e| panic!("{name}: {e}"));
        let named = |finding: SecretOccurrence| SecretOccurrence {
            place: format!("{name} {}", finding.place),
            ..finding
        };
        found.into_iter().map(named).collect::<Vec<_>>()
    };
    processes.iter().flat_map(search).collect()
}

fn name(pid: i32) -> String {
    let name = std::fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default(); // the process may have exited
    name.trim().to_owned()
}
