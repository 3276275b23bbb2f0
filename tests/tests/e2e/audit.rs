//! Every manager's audit log records each operation on identities and secrets exactly once, and is
//! tamper-evident.

use bulkhead_tests::{TestCluster, eventually, may_run, text};
use serde_json::Value;

/// Returns a join token with this cluster's root digest and an unknown secret.
fn with_unknown_secret(join_token: &str) -> String {
    let (start, secret) = join_token.rsplit_once('-').expect("a last part");
    let first = if secret.starts_with('a') { "b" } else { "a" };
    format!("{start}-{first}{}", &secret[1..])
}

/// Returns the object name, actor and detail of each record with the given action.
fn records(lab: &TestCluster, line: &str, action: &str) -> Vec<(String, String, String)> {
    let all = lab.list(&format!("{line} --filter action={action}"));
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

/// Checks that repeated invalid join tokens produce one record with a count. Returns the valid token.
fn wrong_join_tokens_are_counted(lab: &TestCluster) -> String {
    let join_token = text(&lab.json("cluster join-token create --role operator"), "token");
    std::fs::write(lab.directory().join("token"), with_unknown_secret(&join_token))
        .expect("write the token file");
    let line = format!(
        "operator join --context eve --name eve --token-file {} {}:7443",
        lab.directory().join("token").display(),
        lab.address("manager-1")
    );
    for _ in 0..3 {
        lab.run(&line).assert_error(8, "BH-E0081");
    }
    lab.ok("context use dev");
    eventually("the denials are in the audit log", || {
        let found = lab.list("audit --actor anonymous --filter action=refuse");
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
fn every_manager_records_each_operation_once() {
    if !may_run() {
        return;
    }
    let lab = TestCluster::up(3, 2);
    let operator = text(&lab.list("operator ls")[0], "name");
    let joined: Vec<String> = records(&lab, "audit", "join")
        .into_iter()
        .map(|record| record.0)
        .collect();
    for node in lab.nodes() {
        assert_eq!(
            joined.iter().filter(|name| **name == node).count(),
            1,
            "{node}: {joined:?}"
        );
    }
    let head = lab.ok("audit --verify -q");
    std::fs::write(lab.directory().join("head"), &head).expect("write the head file");

    // A secret is created, granted to a service, and delivered to the nodes that run it.
    lab.secret("db", b"canary-of-the-audit-log");
    lab.pack("web:1");
    lab.ok("service create -d --name web --replicas 2 --secret db web:1");
    lab.until_running("web", 2);
    let one = |action: &str| {
        records(
            &lab,
            &format!("audit --object secret/db --actor {operator}"),
            action,
        )
    };
    assert_eq!(
        one("create"),
        [("db".to_owned(), operator.clone(), String::new())]
    );
    assert_eq!(one("grant").len(), 1);
    let used = lab.list("audit --object secret/db --filter action=access");
    let mut on: Vec<String> = used
        .iter()
        .map(|record| text(&record["related"], "name"))
        .collect();
    let mut runs: Vec<String> = lab.running("web").iter().map(|task| text(task, "node")).collect();
    on.sort();
    runs.sort();
    runs.dedup();
    assert_eq!(on, runs, "{used:?}");

    // A root rotation and a quarantine.
    lab.ok("cluster ca rotate");
    let steps: Vec<String> = records(&lab, "audit", "rotate")
        .into_iter()
        .map(|record| record.2)
        .collect();
    assert_eq!(
        steps,
        [
            "begun",
            "the new root signs",
            "ended: the old root is dropped, and its key"
        ]
    );
    lab.ok("node quarantine -y worker-1");
    assert_eq!(
        records(&lab, "audit", "quarantine"),
        [("worker-1".to_owned(), operator.clone(), String::new())]
    );

    let join_token = wrong_join_tokens_are_counted(&lab);

    // All managers have the same log, and nothing has been rewritten since the saved head.
    let all: Vec<Value> = lab.list("audit");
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
    let verified = lab.json(&format!(
        "audit --verify --head {}",
        lab.directory().join("head").display()
    ));
    let managers = verified["managers"].as_array().expect("a list");
    assert_eq!(managers.len(), 3, "{verified}");
    assert!(
        managers.iter().all(|manager| manager["agrees"] == true),
        "{verified}"
    );
    // A saved head with a different hash means a different history.
    let other = format!("{}:{}", head.split(':').next().expect("a number"), "0".repeat(64));
    lab.run(&format!("audit --verify --head {other}"))
        .assert_error(1, "BH-E0140");

    // The chain continues after every manager restarts from its snapshot and log.
    for node in ["manager-1", "manager-2", "manager-3"] {
        lab.ok(&format!("dev kill {node}"));
        lab.ok(&format!("dev start {node}"));
        lab.until(node, "ready");
    }
    let again = lab.json(&format!("audit --verify --head {}", text(&verified, "head")));
    assert!(again["last"].as_u64() >= verified["last"].as_u64(), "{again}");
    lab.run("audit --object colour/red")
        .assert_contains("one of cluster");
}
