//! Standbys are promoted and managers demoted under a write load.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};

use bulkhead_tests::{TestCluster, eventually, has_root, text};

#[test]
fn node_promotion_and_demotion_under_load_cause_no_failed_write() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::with_standbys(3, 0, 1);
    assert_eq!(voters(&cluster), names(["manager-1", "manager-2", "manager-3"]));
    cluster
        .run("node ls --filter role=standby")
        .assert_contains("standby-1");
    let stop = AtomicBool::new(false);
    let written = std::thread::scope(|scope| {
        let writing = scope.spawn(|| write_until(&cluster, &stop));
        promoted_and_demoted(&cluster);
        stop.store(true, Ordering::Relaxed);
        writing.join().expect("a thread")
    });
    assert!(!written.is_empty());
    let kept: BTreeSet<String> = cluster
        .list("secret ls")
        .iter()
        .map(|secret| text(secret, "name"))
        .collect();
    assert_eq!(kept, written, "every acknowledged write exists");
}

fn promoted_and_demoted(cluster: &TestCluster) {
    cluster.ok("node promote standby-1");
    cluster.until("standby-1", "ready");
    assert_eq!(voters(cluster).len(), 4);
    cluster
        .run("cluster status")
        .assert_contains("4 managers: a quorum is 3");

    // A leader transfers leadership before its demotion.
    let leader = cluster.leader();
    cluster
        .run(&format!("node demote {leader} --clean"))
        .assert_contains("no keys are rotated: the cluster assumes");
    assert!(!voters(cluster).contains(&leader));
    assert_eq!(role(cluster, &leader), "standby");
    assert_ne!(cluster.leader(), leader);
    cluster.until(&leader, "ready");
    let data = cluster.data(&leader);
    assert!(data.join("keys").exists() && !data.join("keys.standby").exists());
    assert!(
        !data.join("raft").exists() && !data.join("images").exists(),
        "its store is wiped"
    );

    // A standby does not serve the manager API.
    let socket = data.join("manager.sock");
    let rejected = cluster.run(&format!("--socket {} secret ls", socket.display()));
    assert_ne!(rejected.code, 0, "{}", rejected.describe());

    // After promotion, it rejoins with a new member ID.
    let before = members(cluster);
    cluster.ok(&format!("node promote {leader}"));
    cluster.until(&leader, "ready");
    assert!(members(cluster).iter().max() > before.iter().max());
}

#[test]
fn manager_demotion_preserves_quorum_and_promotion_waits_for_the_standby_manager() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::with_standbys(2, 1, 1);
    cluster
        .run("cluster status")
        .assert_contains("2 managers: a quorum is 2, so the failure of either one stops the cluster");
    cluster
        .run("node promote worker-1")
        .assert_error(2, "BH-E0066")
        .assert_contains("--ssh");
    cluster.run("node demote worker-1").assert_error(2, "BH-E0066");
    cluster.run("node demote standby-1").success();

    // An offline standby learns of its promotion when it restarts.
    cluster.ok("dev kill standby-1");
    cluster.ok("node promote standby-1 --detach");
    cluster.ok("dev start standby-1");
    eventually("the standby is a voter", || {
        let voters = voters(&cluster);
        voters
            .contains("standby-1")
            .then_some(())
            .ok_or(format!("{voters:?}"))
    });

    // Only two of three managers respond, so neither can be demoted.
    cluster.ok("dev kill standby-1");
    until_listed(&cluster, "standby-1", "down");
    cluster
        .run("node demote manager-2")
        .assert_error(1, "BH-E0068")
        .assert_contains("only 1 of the 2 remaining managers are reachable; a quorum needs 2");
    cluster
        .run("node demote standby-1")
        .assert_error(1, "BH-E0104")
        .assert_contains("node rm --force standby-1");
    assert_eq!(role(&cluster, "manager-2"), "manager");
    cluster.ok("dev start standby-1");
    until_listed(&cluster, "standby-1", "ready");
    let address = text(&cluster.json("node inspect manager-2")[0], "address");
    cluster.ok("node demote manager-2 --clean");
    let socket = cluster.socket("manager-2");
    let token = cluster.ok("cluster join-token create --role standby -q");
    cluster.ok(&format!("cluster leave -y --socket {}", socket.display()));
    // The demoted manager can join as a standby as soon as it has left.
    let join = format!(
        "--socket {} join --token-file - --name spare --listen {address}",
        socket.display()
    );
    cluster.run_with_input(&join, token.as_bytes()).success();
    until_listed(&cluster, "spare", "ready");
    assert_eq!(role(&cluster, "spare"), "standby");
    eventually("the node is no longer listed", || {
        let listed = cluster.list("node ls --filter name=manager-2");
        listed.is_empty().then_some(()).ok_or(format!("{listed:?}"))
    });
}

fn until_listed(cluster: &TestCluster, node: &str, state: &str) {
    eventually(&format!("{node} is listed as {state}"), || {
        let found = cluster.list(&format!("node ls --filter name={node}"));
        let is = found.first().is_some_and(|entry| entry["state"] == state);
        is.then_some(()).ok_or(format!("{found:?}"))
    });
}

/// Creates secrets until `stop` is set. Every write must succeed.
fn write_until(cluster: &TestCluster, stop: &AtomicBool) -> BTreeSet<String> {
    let mut written = BTreeSet::new();
    while !stop.load(Ordering::Relaxed) {
        let name = format!("s{}", written.len());
        cluster.secret(&name, b"value");
        written.insert(name);
    }
    written
}

fn voters(cluster: &TestCluster) -> BTreeSet<String> {
    let status = cluster.json("cluster status");
    let members = status["members"].as_array().cloned().unwrap_or_default();
    let voting = members.iter().filter(|member| member["voter"] == true);
    voting.map(|member| text(member, "name")).collect()
}

fn members(cluster: &TestCluster) -> BTreeSet<u64> {
    let status = cluster.json("cluster status");
    let members = status["members"].as_array().cloned().unwrap_or_default();
    members
        .iter()
        .filter_map(|member| member["member_id"].as_u64())
        .collect()
}

fn role(cluster: &TestCluster, node: &str) -> String {
    let found = cluster.list(&format!("node ls --filter name={node}"));
    text(found.first().expect("the node is listed"), "role")
}

fn names<const N: usize>(all: [&str; N]) -> BTreeSet<String> {
    all.map(str::to_owned).into()
}
