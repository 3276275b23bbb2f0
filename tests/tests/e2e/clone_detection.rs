//! Using an outdated copy of a node's key file raises an alarm. A worker is quarantined, but a manager is
//! not. A worker with an outdated disk runs no tasks.

use std::fs;
use std::thread::sleep;
use std::time::Duration;

use bulkhead_identity::enrollment::reenroll::{CertificateRenewalError, reenroll};
use bulkhead_identity::tls::ExpectedServerIdentity;
use bulkhead_platform::environment::SystemEntropy;
use bulkhead_proto::{CODE_KEY, limits};
use bulkhead_tests::{TestCluster, eventually, has_root, text};
use serde_json::Value;

use crate::openssl::key_file_of;

#[test]
fn reuse_of_an_old_node_key_revokes_a_worker_but_only_raises_an_alarm_for_a_manager() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::up(3, 2);
    cluster.pack("web:1");
    cluster.ok("service create -d --name web --replicas 2 web:1");
    cluster.until_running("web", 2);
    let leader = cluster.leader();
    let mut managers = cluster
        .nodes()
        .into_iter()
        .filter(|node| node.starts_with("manager"));
    let victim = managers.find(|node| *node != leader).expect("three managers");
    let manager_keys = key_file_of(&cluster, &victim);
    let path = cluster.data("worker-2").join("worker/node.key");
    let worker_keys = fs::read(&path).expect("root can read the key file");

    // Every node switches to a new key and uses it.
    cluster.ok("ca rotate");
    let pids = cluster.pids("web");
    sleep(limits::SUPERSEDED_GRACE + Duration::from_secs(1));
    cluster.until_all_ready();
    assert_eq!(
        clone_alarms(&cluster),
        [],
        "a rotation must not raise a clone alarm"
    );
    assert_eq!(cluster.pids("web"), pids);

    // Restoring a worker's disk from a copy is indistinguishable from an attacker who has that copy.
    cluster.ok("dev kill worker-2");
    fs::write(&path, &worker_keys).expect("root can write the key file");
    cluster.ok("dev start worker-2");
    eventually("the clone is in the audit log", || {
        match clone_alarms(&cluster).as_slice() {
            [(name, detail)] if name == "worker-2" && detail.ends_with("node quarantined") => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
    cluster.until_logged("worker-2", "a newer key of this node is in use");
    let listed = node(&cluster, "worker-2");
    assert_eq!(listed["availability"], "quarantine", "{listed}");
    assert!(listed["clone_alarm"]["at"].is_string(), "{listed}");
    cluster
        .run("node ls")
        .assert_contains("connected with an old key of worker-2");
    cluster
        .run("node update --clear-alarm worker-2")
        .assert_error(2, "BH-E0066");
    cluster.until_running("web", 2); // both on the other worker

    // Present a manager's outdated key to the leader repeatedly.
    let address = format!("{}:7443", cluster.address(&leader));
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    for _ in 0..5 {
        let back = reenroll(
            &manager_keys.credentials,
            &address,
            ExpectedServerIdentity::AnyManager,
            &SystemEntropy,
        );
        match runtime.block_on(back) {
            Err(CertificateRenewalError::Rpc(status)) => {
                let code = status
                    .metadata()
                    .get(CODE_KEY)
                    .and_then(|value| value.to_str().ok());
                assert_eq!(code, Some("BH-E0097"), "{status:?}");
            }
            other => panic!("the outdated key was not rejected: {other:?}"),
        }
    }
    eventually("the clone is in the audit log once", || {
        match clone_alarms(&cluster).as_slice() {
            [_, (name, _)] if *name == victim => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
    let listed = node(&cluster, &victim);
    assert_eq!(
        (&listed["state"], &listed["availability"]),
        (&"ready".into(), &"active".into()),
        "{listed}"
    );
    cluster
        .run("node ls")
        .assert_contains(&format!("--clear-alarm {victim}"));
    cluster.ok(&format!("node update --clear-alarm {victim}"));
    assert_eq!(node(&cluster, &victim)["clone_alarm"], Value::Null);
    cluster.secret("still", b"served");
}

#[test]
fn worker_that_was_rolled_back_runs_nothing_until_it_joins_for_its_own_name() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::with_fast_failover(1, 1);
    cluster.pack("web:1");
    cluster.ok("service create -d --name web web:1");
    cluster.until_running("web", 1);
    let path = cluster.data("worker-1").join("worker/generation");
    eventually("the worker has reported its first generation", || {
        let stored = fs::read_to_string(&path).unwrap_or_default();
        let is_second = stored
            .trim()
            .parse::<u64>()
            .is_ok_and(|generation| generation >= 2);
        is_second.then_some(()).ok_or(stored)
    });
    cluster.ok("dev kill worker-1");
    fs::write(&path, "0\n").expect("root can write the file");
    cluster.ok("dev start worker-1");
    cluster.until_logged("worker-1", "--for-node worker-1");
    eventually("the status reports the clone", || {
        let output = cluster.run("status");
        output
            .describe()
            .contains("worker-1 has a clone")
            .then_some(())
            .ok_or_else(|| output.describe())
    });

    let token = cluster.ok("cluster join-token create --role worker --for-node worker-1 -q");
    fs::write(cluster.directory().join("token"), token).expect("write the token");
    // The join fails until the old node is down.
    eventually("the worker joins", || {
        let socket = cluster.socket("worker-1");
        let output = cluster.run(&format!("--socket {} join --token-file token", socket.display()));
        (output.code == 0).then_some(()).ok_or_else(|| output.describe())
    });
    assert_eq!(node(&cluster, "worker-1")["clone_alarm"], Value::Null);
    cluster.until_running("web", 1);
}

fn node(cluster: &TestCluster, name: &str) -> Value {
    let mut all = cluster.list("node ls").into_iter();
    all.find(|node| node["name"] == name).expect("the node is listed")
}

/// Returns the node name and detail of each audit log alarm about a copied node key.
fn clone_alarms(cluster: &TestCluster) -> Vec<(String, String)> {
    let found = cluster.list("audit --filter action=clone");
    found
        .iter()
        .map(|record| (text(&record["object"], "name"), text(record, "detail")))
        .collect()
}
