//! Tests a cluster of three machines that each run a manager and a worker.

use super::*;

#[test]
#[ignore = "runs in `make test-full ONLY=groups`"]
fn three_machines_keep_their_volume_through_updates_and_the_loss_of_a_machine() {
    if !has_root() || !has_tool("jq") {
        return;
    }
    let machines = GroupCluster::with_both_roles(MachineProvider::Namespaces);
    let cluster = &machines.cluster;
    machines.up();
    machines.deploy();
    roll(&machines, 1);
    roll(&machines, 2);
    let denials = cluster.list("audit --filter action=deny");
    assert!(denials.is_empty(), "{denials:?}");

    // The provider restarts a machine that holds a volume.
    let (before, holder) = (machines.instances(), text(&cluster.list("volume ls")[0], "node"));
    machines.kill(&holder);
    machines.assert_rows_are_kept();
    wait_for_three_machines(&machines, 3);
    assert_eq!(machines.instances(), before);

    // A machine that stays away loses its vote, and hands over its volume when it returns.
    machines.edit("replace_after: 1h", "replace_after: 30s");
    cluster.ok("group commit");
    machines.set_link(&holder, "down");
    within(REPLACEMENT_TIMEOUT, "the machine is retained", || {
        let group = cluster.run("group inspect servers").out;
        group.contains("retained").then_some(()).ok_or(group)
    });
    wait_for_three_machines(&machines, 4);
    machines.set_link(&holder, "up");
    wait_for_three_machines(&machines, 3);
    assert!(!machines.existing().contains(&holder));
    machines.assert_rows_are_kept();
    machines.down();
}

#[test]
#[ignore = "runs in `make test-full ONLY=groups`"]
fn published_port_stays_open_while_the_launcher_restarts() {
    if !has_root() || !has_tool("jq") {
        return;
    }
    let machines = GroupCluster::with_both_roles(MachineProvider::Namespaces);
    machines.up();
    machines.deploy();
    machines.under_requests(|| {
        for name in machines.instances() {
            machines.kill_launcher(&name);
            eventually("init has restarted the launcher", || {
                let log = machines
                    .cluster
                    .run(&format!("node logs {name} --source init"))
                    .out;
                (log.matches("started worker").count() == 2)
                    .then_some(())
                    .ok_or(log)
            });
        }
        machines.assert_rows_are_kept();
    });
    machines.down();
}

#[test]
#[ignore = "runs in `make test-full ONLY=groups`"]
fn containers_of_the_docker_provider_can_have_both_roles() {
    if !has_root() || !has_tool("docker") {
        return;
    }
    let machines = GroupCluster::with_both_roles(MachineProvider::Docker);
    machines.up();
    machines.deploy();
    roll(&machines, 1);
    machines.down();
}

/// Replaces the machines of this generation without a failed request.
fn roll(machines: &GroupCluster, generation: u32) {
    let before = machines.instances();
    machines.edit(
        &format!("generation: {generation}"),
        &format!("generation: {}", generation + 1),
    );
    machines.under_requests(|| {
        machines.cluster.ok("group commit --wait-timeout 10m");
    });
    let after = machines.instances();
    assert_eq!((after.len(), &before & &after), (3, BTreeSet::new()));
    machines.assert_rows_are_kept();
}

/// Waits until three of `existing` machines are ready, and no other is a manager.
fn wait_for_three_machines(machines: &GroupCluster, existing: usize) {
    within(REPLACEMENT_TIMEOUT, "three machines are ready", || {
        let group = machines.cluster.list("group inspect servers").remove(0);
        let managers = machines.cluster.list("node ls --filter role=manager");
        let is_settled = group["ready"] == 3 && managers.len() == 3 && machines.existing().len() == existing;
        is_settled.then_some(()).ok_or(format!("{group:#}"))
    });
}
