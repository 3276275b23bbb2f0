//! Tests node groups with real machines: `cluster up`, self-healing, rolling updates and `cluster down`.
//!
//! `make test-full ONLY=groups` runs the ignored tests.

mod both_roles;
mod fixture;
mod provider_faults;

use std::collections::BTreeSet;
use std::fs;
use std::process::Stdio;
use std::time::Duration;

use bulkhead_proto::Digest;
use bulkhead_tests::{SpawnedManager, eventually, has_root, has_tool, text, within};

use self::fixture::{GroupCluster, MachineProvider};

/// The time limit for replacing machines, which run debug builds.
const REPLACEMENT_TIMEOUT: Duration = Duration::from_secs(600);

#[test]
fn cluster_from_a_file_heals_and_replaces_every_machine_without_a_failed_request() {
    if !has_root() || !has_tool("jq") {
        return;
    }
    let machines = GroupCluster::new(MachineProvider::Namespaces);
    interrupt_up_once_the_first_machine_exists(&machines);
    let first = machines.existing();
    machines.up();
    assert!(
        first.is_subset(&machines.instances()),
        "the first manager is adopted"
    );
    assert_eq!(machines.existing(), machines.instances());
    machines.crash_provider();
    machines.deploy();
    replace_a_killed_worker(&machines);
    roll_every_machine(&machines);
    machines.down();
}

#[test]
#[ignore = "runs in `make test-full ONLY=groups`"]
fn same_cluster_file_works_with_the_docker_provider() {
    if !has_root() || !has_tool("docker") {
        return;
    }
    let machines = GroupCluster::new(MachineProvider::Docker);
    machines.up();
    machines.deploy();
    roll_every_machine(&machines);
    machines.down();
}

#[test]
#[ignore = "runs in `make test-full ONLY=groups`"]
fn short_maximum_age_replaces_every_machine_twice_while_services_keep_working() {
    if !has_root() || !has_tool("jq") {
        return;
    }
    let machines = GroupCluster::new(MachineProvider::Namespaces);
    machines.up();
    machines.deploy();
    machines.edit("# every group", "max_age: 45s");
    machines.under_requests(|| {
        machines.cluster.ok("group commit --detach");
        for _ in 0..2 {
            let old = machines.existing();
            within(REPLACEMENT_TIMEOUT, "every machine is replaced", || {
                let left = &old & &machines.existing();
                left.is_empty().then_some(()).ok_or(format!("{left:?}"))
            });
        }
    });
    machines.edit("max_age: 45s", "");
    machines.cluster.ok("group commit --wait-timeout 10m");
    machines.assert_rows_are_kept();
    machines.down();
}

#[test]
#[ignore = "runs in `make test-full ONLY=groups`"]
fn broken_image_stops_the_update_after_the_first_batch() {
    if !has_root() || !has_tool("jq") {
        return;
    }
    let machines = GroupCluster::new(MachineProvider::Namespaces);
    machines.up();
    machines.deploy();
    let before = machines.instances();
    machines.build_image("broken", "bulkhead-probe");
    machines.edit(
        "image: good-image # workers",
        "image: broken-image\n    join_timeout: 15s",
    );
    machines.under_requests(|| {
        machines
            .cluster
            .run("group commit --wait-timeout 5m")
            .assert_error(5, "BH-E0101");
        eventually("the error has the console output", || {
            let error = machines.cluster.list("group inspect workers")[0]["last_error"].to_string();
            error.contains("usage: bulkhead-probe").then_some(()).ok_or(error)
        });
        assert_eq!(machines.instances(), before);
        machines
            .cluster
            .run("cluster status")
            .assert_contains("group workers is paused");
        machines.cluster.ok("group rollback workers");
    });
    assert_eq!(machines.instances(), before);
    machines.down();
}

#[test]
#[ignore = "runs in `make test-full ONLY=groups`"]
fn cluster_up_after_a_power_cut_starts_the_same_machines_and_the_provider() {
    if !has_root() || !has_tool("jq") {
        return;
    }
    let machines = GroupCluster::new(MachineProvider::Namespaces);
    machines.edit("replace_after: 5s", "replace_after: 1m");
    machines.up();
    machines.deploy();
    let before = machines.instances();
    machines.kill_provider();
    before.iter().for_each(|name| machines.kill(name));
    machines.up();
    machines.assert_rows_are_kept();
    assert_eq!(machines.instances(), before);
    machines.cluster.ok("group scale workers 3 --wait-timeout 5m");
    // The host of a provider that was set up through SSH has no record.
    let record = machines
        .cluster
        .directory()
        .join(".local/state/bulkhead/clusters/demo/cluster.json");
    let moved = record.with_extension("moved");
    fs::rename(&record, &moved).expect("the record exists");
    let refused = machines.cluster.run("cluster down --yes");
    fs::rename(&moved, &record).expect("the directory still exists");
    assert_ne!(refused.assert_contains("from another host").code, 0);
    // Without a quorum, `cluster down` still finds the machines.
    before.iter().for_each(|name| machines.kill(name));
    machines.down();
}

#[test]
#[ignore = "runs in `make test-full ONLY=groups`"]
fn stopped_machine_with_a_revoked_image_does_not_start_even_without_managers() {
    if !has_root() || !has_tool("jq") {
        return;
    }
    let machines = GroupCluster::new(MachineProvider::Namespaces);
    let cluster = &machines.cluster;
    machines.edit("replace_after: 5s", "replace_after: 10m");
    machines.up();
    machines.deploy();
    let descriptor = fs::read(cluster.directory().join("good-image/image.json")).expect("the image exists");
    cluster.ok(&format!("trust revoke -y {}", Digest::of(&descriptor)));
    // The managers order the start of a stopped machine that holds a volume.
    machines.kill(&text(&cluster.list("volume ls")[0], "node"));
    eventually("the provider denies the start", || {
        let state = cluster.ok("group inspect workers");
        state.contains("is revoked").then_some(()).ok_or(state)
    });

    machines.kill_provider();
    machines.running().iter().for_each(|name| machines.kill(name));
    // The file's image does not matter, because the machines boot the one that they have.
    machines.build_image("other", "bulkhead-worker");
    machines.edit("good-image", "other-image");
    cluster
        .run("cluster up")
        .assert_contains("is revoked")
        .assert_error(8, "BH-E0412");
    assert_eq!(machines.running(), BTreeSet::new());
    cluster.ok("cluster up --skip-image-check --detach");
    assert!(machines.running().len() >= 5);
    machines.down();
}

#[test]
#[ignore = "runs in `make test-full ONLY=groups`"]
fn worker_that_missed_the_replacement_of_all_managers_rejoins_with_its_volume() {
    if !has_root() || !has_tool("jq") {
        return;
    }
    let machines = GroupCluster::new(MachineProvider::Namespaces);
    let cluster = &machines.cluster;
    machines.edit("replace_after: 5s", "replace_after: 1h");
    machines.up();
    machines.deploy();
    let holder = text(&cluster.list("volume ls")[0], "node");
    let node = || {
        let mut workers = cluster.list("node ls --filter role=worker").into_iter();
        workers
            .find(|worker| text(worker, "name") == holder)
            .expect("the node exists")
    };
    let old = node();
    cluster
        .run(&format!("group rejoin workers {holder}"))
        .assert_contains("its node is not down");

    machines.set_link(&holder, "down");
    machines.edit(
        "image: good-image\n    labels: {generation: 1}",
        "image: good-image\n    labels: {generation: 2}",
    );
    let before = machines.instances();
    cluster.ok("group commit --detach");
    within(REPLACEMENT_TIMEOUT, "all managers are replaced", || {
        let left = &before & &machines.existing();
        (left.len() == 2).then_some(()).ok_or(format!("{left:?}"))
    });
    machines.set_link(&holder, "up");
    let command = format!("group rejoin workers {holder}");
    cluster.run("status").assert_contains(&command);
    run_after_rotation(&machines, &command);
    let new = node();
    assert_eq!(new["state"], "ready");
    assert_ne!(new["id"], old["id"]);
    assert_eq!(new["labels"], old["labels"]);
    machines.assert_rows_are_kept();
    machines.down();
}

#[test]
#[ignore = "runs in `make test-full ONLY=groups`"]
fn provider_starts_the_old_managers_only_until_it_serves_the_restored_cluster() {
    if !has_root() || !has_tool("jq") {
        return;
    }
    let machines = GroupCluster::new(MachineProvider::Namespaces);
    let cluster = &machines.cluster;
    machines.edit("replace_after: 5s", "replace_after: 10m");
    machines.up();
    machines.deploy();
    cluster.ok("backup key create -o recovery.key");
    cluster.ok("backup create -o before.backup");
    let (all, old_root) = (machines.running(), text(&cluster.json("ca status"), "issuer"));
    let mut workers = all.clone();
    for node in cluster.list("node ls --filter role=manager") {
        machines.kill(&text(&node, "name"));
        workers.remove(&text(&node, "name"));
    }
    let are_running = |expected: &BTreeSet<String>| {
        let running = machines.running();
        (running == *expected).then_some(()).ok_or(format!("{running:?}"))
    };
    within(REPLACEMENT_TIMEOUT, "the old managers run", || are_running(&all));

    let manager = restore(&machines, &old_root);
    machines.kill_provider();
    let mut provider = machines.restart_provider_with_a_new_token();
    all.difference(&workers).for_each(|name| machines.kill(name));
    run_after_rotation(&machines, "group rejoin workers");
    assert_eq!(machines.running(), workers);
    machines.assert_rows_are_kept();
    drop(manager);
    cluster.ok("context rm restored --yes");
    machines.down();
    provider.wait().expect("`cluster down` has stopped the provider");
}

/// Restores `before.backup` on a new manager, waits for its new root CA, and pushes the image again.
fn restore(machines: &GroupCluster, old_root: &str) -> SpawnedManager {
    let cluster = &machines.cluster;
    let manager = SpawnedManager::manager(cluster, "restored");
    cluster.ok(&format!(
        "--context restored --socket {} backup restore before.backup --recovery-key recovery.key --listen {}.1:7443 --name restored",
        manager.socket().display(),
        cluster.machine_network()
    ));
    cluster.ok("context use restored");
    within(
        REPLACEMENT_TIMEOUT,
        "the restored cluster has rotated its root CA",
        || {
            let status = cluster.json("ca status");
            let is_rotated = status["phase"].is_null() && text(&status, "issuer") != old_root;
            is_rotated.then_some(()).ok_or(status.to_string())
        },
    );
    cluster.pack("web:1");
    manager
}

/// Follows "Bring the workers of node groups back" in `docs/how-to/back-up-and-restore.md`.
#[test]
#[ignore = "runs in `make test-full ONLY=groups`"]
fn workers_rejoin_with_their_volumes_after_the_restore_of_a_backup_from_before_a_rotation() {
    if !has_root() || !has_tool("jq") {
        return;
    }
    let machines = GroupCluster::new(MachineProvider::Namespaces);
    let cluster = &machines.cluster;
    machines.up();
    machines.deploy();
    let nodes = |role: &str, field: &str| {
        let nodes = cluster.list(&format!("node ls --filter role={role}"));
        BTreeSet::from_iter(nodes.iter().map(|node| text(node, field)))
    };
    let (managers, workers, old_ids) = (
        nodes("manager", "name"),
        nodes("worker", "name"),
        nodes("worker", "id"),
    );
    cluster.ok("backup key create -o recovery.key");
    cluster.ok("backup create -o before.backup");
    let known = machines.existing();
    cluster.ok("group scale workers 3 --wait-timeout 5m");
    let newer = (&machines.existing() - &known)
        .pop_first()
        .expect("the group has grown");
    let old_root = text(&cluster.json("ca status"), "issuer");
    cluster.ok("ca rotate --yes");
    machines.kill_provider(); // it would start the managers again
    for name in &managers {
        machines.kill(name);
    }

    let manager = restore(&machines, &old_root);
    let mut provider = machines.restart_provider_with_a_new_token();
    run_after_rotation(&machines, "group rejoin workers");

    assert_eq!(
        cluster
            .list("node ls --filter role=worker --filter state=ready")
            .len(),
        2
    );
    assert_eq!(nodes("worker", "name"), workers);
    assert!(nodes("worker", "id").is_disjoint(&old_ids));
    machines.assert_rows_are_kept();
    let is_reported = |expected: bool| {
        let status = cluster.run("status");
        (status.out.contains(&format!("for each: {newer}")) == expected)
            .then_some(())
            .ok_or(status.describe())
    };
    eventually("the newer machine is reported", || is_reported(true));
    let mut destroy = cluster.binary("bulkhead-provider");
    destroy.args(["destroy", "local", "--machine", &newer]);
    bulkhead_tests::CommandOutput::run(&mut destroy, b"").assert_contains("the machine is running");
    machines.kill(&newer);
    eventually("the stopped machine is destroyed", || {
        let output = bulkhead_tests::CommandOutput::run(&mut destroy, b"");
        (output.code == 0).then_some(()).ok_or(output.describe())
    });
    assert_eq!(machines.existing(), known);
    within(REPLACEMENT_TIMEOUT, "the condition ends", || is_reported(false));
    drop(manager);
    cluster.ok("context rm restored --yes");
    machines.down();
    provider.wait().expect("`cluster down` has stopped the provider");
}

/// Runs a `group rejoin` command, and repeats it only while the cluster rejects it because of a key rotation.
fn run_after_rotation(machines: &GroupCluster, command: &str) {
    let output = within(REPLACEMENT_TIMEOUT, "the last rotation has finished", || {
        let output = machines.cluster.run(command);
        if output.err.contains("is rotating its keys") {
            Err(output.describe())
        } else {
            Ok(output)
        }
    });
    output.success();
}

fn interrupt_up_once_the_first_machine_exists(machines: &GroupCluster) {
    let mut command = machines.cluster.command("cluster up");
    let mut up = command
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .expect("the CLI starts");
    eventually("the first machine exists", || {
        machines.existing().pop_first().ok_or("no machine".into())
    });
    up.kill().expect("the CLI is our child");
    up.wait().expect("the CLI is our child");
}

fn replace_a_killed_worker(machines: &GroupCluster) {
    let cluster = &machines.cluster;
    let holder = text(&cluster.list("volume ls")[0], "node");
    let workers = cluster.list("node ls --filter role=worker");
    let mut names = workers.iter().map(|worker| text(worker, "name"));
    let victim = names.find(|name| *name != holder).expect("there are two workers");
    machines.kill(&victim);
    within(REPLACEMENT_TIMEOUT, "the dead worker is replaced", || {
        let (group, existing) = (
            cluster.list("group inspect workers").remove(0),
            machines.existing(),
        );
        let is_healed = group["ready"] == 2 && existing.len() == 5 && !existing.contains(&victim);
        is_healed.then_some(()).ok_or(format!("{group:#}"))
    });
    cluster.until_running("web", 2);
}

fn roll_every_machine(machines: &GroupCluster) {
    let cluster = &machines.cluster;
    let before = machines.instances();
    let context = cluster.directory().join("config/bulkhead/contexts/demo");
    let saved =
        ["key", "managers"].map(|name| (name, fs::read(context.join(name)).expect("the context exists")));
    machines.edit("generation: 1", "generation: 2");
    let plan = cluster.run("group plan --exit-code");
    assert_eq!(plan.code, 11, "{}", plan.describe());
    assert!(
        before.iter().all(|name| plan.out.contains(name)),
        "{}",
        plan.describe()
    );
    machines.under_requests(|| {
        let commit = cluster.run("group commit --wait-timeout 10m");
        commit
            .assert_contains("Performing a rolling update on 5 instances")
            .success();
    });

    let denials = cluster.ok("audit --filter action=deny");
    assert!(!denials.contains("/Session"), "{denials}");

    // An administrator who has run no command in the meantime knows no current manager and no current root CA.
    for (name, content) in saved {
        fs::write(context.join(name), content).expect("the context is writable");
    }
    let after = machines.instances();
    assert_eq!((after.len(), &before & &after), (5, BTreeSet::new()));
    for node in cluster.list("node ls") {
        assert_eq!(node["labels"]["generation"], "2", "{node}");
        assert!(node["started_at"].is_string(), "{node}");
    }
    assert_eq!(cluster.ok("group commit").matches("nothing changes").count(), 2);
    cluster.ok("group plan --exit-code");
    machines.edit("subnet: 198.19.", "subnet: 198.18.");
    cluster
        .run("group plan")
        .assert_contains("provider local is new or has changed");
    machines.edit("subnet: 198.18.", "subnet: 198.19.");
    assert_eq!(machines.instances(), after);
    machines.assert_rows_are_kept();
}
