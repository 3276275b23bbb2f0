//! Every manager's audit log records each operation on identities and secrets exactly once, and is
//! tamper-evident.

use std::os::unix::fs::PermissionsExt as _;

use bulkhead_tests::{CommandOutputReader, SpawnedManager, TestCluster, eventually, has_root, text};
use serde_json::Value;

/// Returns a join token with this cluster's root digest and an unknown secret.
fn with_unknown_secret(join_token: &str) -> String {
    let (start, secret) = join_token.rsplit_once('-').expect("a last part");
    let first = if secret.starts_with('a') { "b" } else { "a" };
    format!("{start}-{first}{}", &secret[1..])
}

/// Returns the object name, actor and detail of each audit log record with the given action.
fn records(cluster: &TestCluster, line: &str, action: &str) -> Vec<(String, String, String)> {
    let all = cluster.list(&format!("{line} --filter action={action}"));
    let word = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    all.iter()
        .map(|record| {
            (
                word(&record["object"]["name"]),
                word(&record["actor_name"]),
                word(&record["detail"]),
            )
        })
        .collect()
}

/// Checks that repeated attempts with invalid join tokens produce a single audit log record with a count.
/// Returns the valid join token.
fn wrong_join_tokens_are_counted(cluster: &TestCluster) -> String {
    let join_token = text(&cluster.json("cluster join-token create --role manager"), "token");
    std::fs::write(
        cluster.directory().join("token"),
        with_unknown_secret(&join_token),
    )
    .expect("write the token file");
    let joiner = SpawnedManager::manager(cluster, "guesser");
    let line = format!(
        "join --socket {} --token-file token --listen {}.202:7443",
        joiner.socket().display(),
        cluster.network()
    );
    for _ in 0..3 {
        cluster.run(&line).assert_error(8, "BH-E0081");
    }
    eventually("the denials are in the audit log", || {
        let found = cluster.list("audit --actor anonymous --filter action=deny");
        let joins: Vec<&Value> = found
            .iter()
            .filter(|record| text(record, "detail").starts_with("join:"))
            .collect();
        let recorded = joins.len() == 1 && joins[0]["count"].as_u64() >= Some(1);
        recorded.then_some(()).ok_or(format!("{found:?}"))
    });
    join_token
}

#[test]
fn every_manager_records_each_operation_once_in_its_audit_log() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::up(3, 2);
    let admin = text(&cluster.list("user ls")[0], "name");
    let joined: Vec<String> = records(&cluster, "audit", "join")
        .into_iter()
        .map(|record| record.0)
        .collect();
    for node in cluster.nodes() {
        assert_eq!(
            joined.iter().filter(|name| **name == node).count(),
            1,
            "{node}: {joined:?}"
        );
    }
    let head = cluster.ok("audit --verify -q");
    std::fs::write(cluster.directory().join("head"), &head).expect("write the head file");

    // A secret is created, granted to a service, and delivered to the nodes that run it.
    cluster.secret("db", b"canary-of-the-audit-log");
    cluster.pack("web:1");
    cluster.ok("service create -d --name web --replicas 2 --secret db web:1");
    cluster.until_running("web", 2);
    let one = |action: &str| {
        records(
            &cluster,
            &format!("audit --object secret/db --actor {admin}"),
            action,
        )
    };
    assert_eq!(one("create"), [("db".to_owned(), admin.clone(), String::new())]);
    assert_eq!(one("grant").len(), 1);
    let used = cluster.list("audit --object secret/db --filter action=access");
    let mut on: Vec<String> = used
        .iter()
        .map(|record| text(&record["related"], "name"))
        .collect();
    let mut runs: Vec<String> = cluster
        .running("web")
        .iter()
        .map(|task| text(task, "node"))
        .collect();
    on.sort();
    runs.sort();
    runs.dedup();
    assert_eq!(on, runs, "{used:?}");

    // Data that leaves the cluster changes no object, but is recorded too.
    let socket = cluster.socket("manager-1");
    cluster.ok(&format!(
        "--socket {} backup key create -o recovery.key",
        socket.display()
    ));
    for _ in 0..2 {
        // The command fails while a worker reconnects.
        eventually("the logs are complete", || {
            let output = cluster.run("service logs web");
            (output.code == 0).then_some(()).ok_or_else(|| output.describe())
        });
    }
    cluster.ok("backup create -o cluster.backup");
    for (action, object, detail) in [("read", "web", "logs"), ("export", "", "backup")] {
        let found = records(&cluster, "audit", action)
            .into_iter()
            .map(|record| (record.0, record.2));
        assert_eq!(Vec::from_iter(found), [(object.to_owned(), detail.to_owned())]);
    }

    // A root rotation and a quarantine.
    cluster.ok("ca rotate");
    let steps: Vec<String> = records(&cluster, "audit", "rotate")
        .into_iter()
        .map(|record| record.2)
        .collect();
    assert_eq!(
        steps,
        [
            "started",
            "signing switched to the new root",
            "completed: old root and its key removed"
        ]
    );
    cluster.ok("node quarantine -y worker-1");
    assert_eq!(
        records(&cluster, "audit", "quarantine"),
        [("worker-1".to_owned(), admin.clone(), String::new())]
    );

    let join_token = wrong_join_tokens_are_counted(&cluster);

    // All managers have the same log, and nothing has been rewritten since the saved head.
    let all: Vec<Value> = cluster.list("audit");
    let numbers: Vec<u64> = all
        .iter()
        .filter_map(|record| record["sequence"].as_u64())
        .collect();
    assert!(numbers.windows(2).all(|two| two[0] + 1 == two[1]), "{numbers:?}");
    let whole = format!("{all:?}");
    for secret in [
        "canary-of-the-audit-log",
        join_token.rsplit('-').next().expect("a last part"),
    ] {
        assert!(!whole.contains(secret), "the audit log contains a secret");
    }
    let verified = cluster.json(&format!(
        "audit --verify --head {}",
        cluster.directory().join("head").display()
    ));
    let managers = verified["managers"].as_array().expect("a list");
    assert_eq!(managers.len(), 3, "{verified}");
    assert!(
        managers.iter().all(|manager| manager["matches"] == true),
        "{verified}"
    );
    // A saved head with a different hash means a different history.
    let other = format!("{}:{}", head.split(':').next().expect("a number"), "0".repeat(64));
    cluster
        .run(&format!("audit --verify --head {other}"))
        .assert_error(1, "BH-E0140");

    // The chain continues after every manager restarts from its snapshot and log.
    for node in ["manager-1", "manager-2", "manager-3"] {
        cluster.ok(&format!("dev kill {node}"));
        cluster.ok(&format!("dev start {node}"));
        cluster.until(node, "ready");
    }
    let again = cluster.json(&format!("audit --verify --head {}", text(&verified, "head")));
    assert!(again["last"].as_u64() >= verified["last"].as_u64(), "{again}");
    cluster
        .run("audit --object colour/red")
        .assert_usage_error("--object");
}

#[test]
fn audit_log_can_be_followed_and_its_forwarding_resumes_without_gaps_after_a_restart() {
    if !has_root() {
        return;
    }
    // The manager runs as its own user. It cannot write to the sink until the directory is opened up.
    let sink = tempfile::tempdir_in("/tmp").expect("a directory");
    let set_mode =
        |mode| std::fs::set_permissions(sink.path(), std::fs::Permissions::from_mode(mode)).expect("ours");
    let file = sink.path().join("audit.jsonl");
    let cluster = TestCluster::empty();
    set_mode(0o500);
    cluster.ok(&format!(
        "dev up --managers 1 --workers 1 --send-audit file:{}",
        file.display()
    ));
    cluster.add_user("eye", "--role auditor");
    let mut follower = CommandOutputReader::start(&mut cluster.command("--context eye audit --follow"));
    follower.wait_for_line("user/eye");
    cluster.secret("before", b"x");
    follower.wait_for_line("secret/before");

    let until_forwarded = || {
        let last = cluster.json("--context eye audit --verify")["last"]
            .as_u64()
            .expect("a number");
        eventually("the sink has every record", || {
            let lines = std::fs::read_to_string(&file).map_err(|error| error.to_string())?;
            let records = lines
                .lines()
                .filter_map(|line| serde_json::from_str::<Value>(line).ok());
            let numbers: Vec<u64> = records.filter_map(|record| record["sequence"].as_u64()).collect();
            let is_complete = (1..=last).all(|number| numbers.contains(&number));
            is_complete.then(|| numbers.clone()).ok_or(format!("{numbers:?}"))
        })
    };
    set_mode(0o777);
    until_forwarded();
    // The manager saves its checkpoint before it sends another record.
    cluster.secret("checkpoint", b"x");
    until_forwarded();
    cluster.ok("dev kill manager-1");
    cluster.ok("dev start manager-1");
    cluster.until("manager-1", "ready");
    cluster.secret("after", b"x");
    let first_records = until_forwarded().into_iter().filter(|number| *number == 1);
    assert_eq!(first_records.count(), 1, "forwarding starts over after a restart");
}
