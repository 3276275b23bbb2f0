//! The life cycle of services at the trust level `services`.

use std::fs;

use bulkhead_tests::{CommandOutput, TestCluster, eventually, has_root, text};

use crate::disaster_recovery::{empty_dir, restore};

/// Runs `bulkhead` with the passphrase of the signing keys. Any other command cannot sign.
pub(crate) fn sign(cluster: &TestCluster, line: &str) {
    let mut command = cluster.command(line);
    CommandOutput::run(command.env("BULKHEAD_PASSPHRASE", "correct horse"), b"").success();
}

pub(crate) fn until_running_on(cluster: &TestCluster, service: &str, node: &str) {
    eventually(&format!("{service} runs only on {node}"), || {
        let tasks = cluster.running(service);
        let has_moved = !tasks.is_empty() && tasks.iter().all(|task| text(task, "node") == node);
        has_moved
            .then_some(())
            .ok_or_else(|| cluster.ok(&format!("service ps {service}")))
    });
}

#[test]
fn scaling_draining_restarting_rotating_a_secret_and_rolling_back_need_no_signature() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::up(1, 2);
    cluster.pack("web:1");
    cluster.secret("password", b"first");
    sign(&cluster, "trust init -y");
    sign(
        &cluster,
        "service create -y --name web --secret password --publish 8080:80 web:1",
    );
    sign(&cluster, "service update -y --env-add RELEASE=2 web");
    fs::remove_dir_all(cluster.directory().join("config/bulkhead/signing-keys")).expect("the keys exist");
    cluster
        .run("service update -y --env-add RELEASE=3 web")
        .assert_error(8, "BH-E0311");

    cluster.ok("service rollback web");
    cluster.ok("service scale web=2");
    cluster.ok("service restart web");
    cluster.ok("node drain worker-1");
    until_running_on(&cluster, "web", "worker-2");
    cluster
        .run_with_input("secret rotate password -", b"second")
        .success();
    eventually("the service has the new secret", || {
        let value = cluster.get("worker-2", 8080, "/secret/password")?;
        (value == "second").then_some(()).ok_or(value)
    });
    cluster.until_running("web", 2);
}

#[test]
fn revoked_image_is_neither_signed_nor_started_until_the_revocation_is_undone() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::up(1, 1);
    cluster.pack("web:1");
    sign(&cluster, "trust init -y");
    sign(&cluster, "service create -y --name web web:1");
    cluster
        .run("exec web /bin/bulkhead-probe env")
        .assert_error(8, "BH-E0331")
        .assert_contains("--allow-exec");

    sign(&cluster, "trust revoke -y --stop web:1");
    cluster.until_running("web", 0);
    // These commands have no passphrase, so they would fail with another code if they tried to sign.
    for line in ["trust sign -y web:1", "service create -y --name other web:1"] {
        cluster.run(line).assert_error(8, "BH-E0331");
    }

    sign(&cluster, "trust revoke -y --undo web:1");
    cluster.ok("service scale web=1");
}

#[test]
fn restored_cluster_fails_over_and_deploys_although_services_were_signed_after_the_backup() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::with_fast_failover(1, 2);
    cluster.pack("web:1");
    sign(&cluster, "trust init -y");
    cluster.ok("node drain worker-2");
    sign(&cluster, "service create -y --name web web:1");
    cluster.ok("node activate worker-2");
    let socket = cluster.socket("manager-1");
    cluster.ok(&format!(
        "--socket {} backup key create -o recovery.key",
        socket.display()
    ));
    cluster.ok("backup create -o before.backup");
    // worker-2 accepts a newer role than the backup has, and has never run web.
    let create_later = "service create -y --name later --constraint node.hostname==worker-2 web:1";
    sign(&cluster, create_later);
    let pids = cluster.pids("web");

    cluster.ok("dev kill manager-1");
    empty_dir(&cluster.data("manager-1"));
    cluster.ok("dev start manager-1");
    cluster.ok(&restore(&cluster, "before.backup", "recovery.key"));
    eventually("the workers are ready", || {
        let ready = cluster.ok("node ls -q --filter role=worker --filter state=ready");
        (ready.lines().count() == 2).then_some(()).ok_or(ready)
    });
    assert_eq!(cluster.pids("web"), pids, "no task was restarted");

    cluster.ok("dev kill worker-1");
    until_running_on(&cluster, "web", "worker-2");

    sign(&cluster, "trust renew -y");
    sign(&cluster, create_later);
}
