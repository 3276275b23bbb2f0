//! Runs the commands for nodes under each fault in turn.

use std::fs;

use bulkhead_proto::Code;
use bulkhead_tests::{TestCluster, eventually, has_root};

use super::table::{Ending, NODE_ROWS, Row};
use super::{
    Fault, Run, choose_victim_for_session, command_line, daemons, resume_without, start_and_stop,
    start_cluster, until_ok,
};
use crate::disaster_recovery::empty_dir;
use crate::node_operations::{InitMachine, install_image};

#[test]
#[ignore = "runs in `make test-full ONLY=commands`"]
fn commands_for_nodes_survive_each_fault() {
    if !has_root() {
        return;
    }
    let cluster = start_cluster(1);
    install_image(&cluster);
    let machine = InitMachine::join(&cluster, "worker", 202);
    fs::write(cluster.directory().join("empty"), "").expect("write the empty input");
    for fault in [
        Fault::Worker,
        Fault::WorkersManager,
        Fault::ClientsManager,
        Fault::Leader,
        Fault::Client,
    ] {
        eprintln!("the next fault is {fault:?}");
        prepare_to_join(&cluster);
        let booted_at = machine.boot_report(&cluster)["booted_at"].clone();
        let victims =
            choose_victim_for_session(&cluster, fault, &latest_session(&cluster)).map(|node| match fault {
                Fault::Worker => machine.processes(),
                Fault::WorkersManager | Fault::ClientsManager | Fault::Leader | Fault::Client => {
                    daemons(&cluster, &node)
                }
            });
        let mut runs = start_and_stop(&cluster, NODE_ROWS.iter());
        match victims {
            Some(pids) => resume_without(pids, None, &mut runs),
            None => runs.clear(), // kills the clients
        }
        for manager in ["manager-1", "manager-2", "manager-3"] {
            cluster.until(manager, "ready");
        }
        runs.retain_mut(Run::finish);
        for row in NODE_ROWS {
            if runs.iter().all(|run| run.row.name != row.name) {
                repeat(&cluster, row);
            }
        }
        eventually("the node has rebooted", || {
            let report = machine.boot_report(&cluster);
            (report["booted_at"] != booted_at)
                .then_some(())
                .ok_or(report.to_string())
        });
    }
}

/// Replaces `worker-1` with an empty daemon, and writes a join token for it.
fn prepare_to_join(cluster: &TestCluster) {
    let socket = format!("--socket {}", cluster.socket("worker-1").display());
    cluster.ok(&format!("cluster leave -y {socket}"));
    cluster.ok("dev kill worker-1");
    empty_dir(&cluster.data("worker-1"));
    cluster.ok("dev start worker-1");
    eventually("the daemon waits for a join", || {
        let health = cluster.run(&format!("health {socket} --format json"));
        health
            .out
            .contains("uninitialized")
            .then_some(())
            .ok_or_else(|| health.describe())
    });
    let token = until_ok(cluster, "cluster join-token create --role worker --quiet", b"");
    fs::write(cluster.directory().join("token"), token).expect("write the join token");
}

/// Returns the log line with the manager of the node that runs under `bulkhead-init`.
fn latest_session(cluster: &TestCluster) -> String {
    let log = until_ok(cluster, "node logs image-worker-202", b"");
    let line = log.lines().rfind(|line| line.contains("established a session"));
    line.unwrap_or_else(|| panic!("no session in {log}")).to_owned()
}

/// Repeats a command until it has done its work, which it need not do while the node reconnects or reboots.
fn repeat(cluster: &TestCluster, row: &Row) {
    // The next fault must not begin during a reboot.
    let line = command_line(cluster, row).replace("--detach", "");
    let input = fs::read(cluster.directory().join(row.input)).expect("read the input");
    // A daemon finishes its join without the client, and the host's disk may fail a check of `doctor`.
    let also_done = [Code::AlreadyMember, Code::HostCheckFailed];
    let output = eventually(&line, || {
        let output = cluster.run_with_input(&line, &input);
        let is_done = output.code == 0 || also_done.iter().any(|code| output.err.contains(code.as_str()));
        if is_done {
            Ok(output.out)
        } else {
            Err(output.describe())
        }
    });
    if let Ending::Bounded(check) = row.ending {
        check(cluster, &output);
    }
}
