//! The commands that run under each fault, and what their success must mean.

use std::fs;
use std::process::Command;

use bulkhead_proto::{CallerClass, Method};
use bulkhead_tests::{CommandOutput, TestCluster, eventually};

use super::until_ok;

/// Text that appears in the events and the logs only after the fault.
pub(super) const NEW_TEXT: &str = "afterward";
/// The payload has 12 MiB, which is more than the buffers between a worker and a client hold.
const PAYLOAD_LINES: usize = 12 << 10;

/// Asserts that a command which has succeeded, with this output, has done its work.
type SuccessCheck = fn(&TestCluster, &str);

/// A command of the table.
pub(super) struct Row {
    pub(super) name: &'static str,
    /// The method that the fault interrupts.
    method: Method,
    /// The arguments. `REGISTRY` stands for the registry's address, and `MANAGERS` for the context's addresses.
    pub(super) line: &'static str,
    /// The file that is its stdin.
    pub(super) input: &'static str,
    pub(super) underway: Underway,
    pub(super) ending: Ending,
}

/// The moment at which the fault interrupts a command.
#[derive(Clone, Copy)]
pub(super) enum Underway {
    /// The command has moved a part of its data.
    Transferring,
    /// The command has printed these words.
    Printed(&'static str),
    /// A manager waits for the registry.
    HeldByRegistry,
    /// The command has only been started, because it is too short to interrupt.
    NotYet,
}

/// How a command ends.
#[derive(Clone, Copy)]
pub(super) enum Ending {
    /// It ends while the fault lasts.
    Bounded(SuccessCheck),
    /// It keeps running, and must print [`NEW_TEXT`].
    Follows,
}

/// The streaming methods that have no row, with the reason.
const WITHOUT_ROW: &[(Method, &str)] = &[(
    Method::LocalRestore,
    "its client and its manager are on one machine, and it contacts no other",
)];

pub(super) const ROWS: &[Row] = &[
    Row {
        name: "exec",
        method: Method::ControlExec,
        line: "exec app /bin/bulkhead-probe copy",
        input: "payload",
        underway: Underway::Transferring,
        ending: Ending::Bounded(|_, output| assert_payload(output)),
    },
    Row {
        name: "cp-in",
        method: Method::ControlExec,
        line: "cp payload app:/data/uploaded",
        input: "empty",
        underway: Underway::Transferring,
        ending: Ending::Bounded(|cluster, _| {
            until_ok(cluster, "cp app:/data/uploaded uploaded", b"");
            assert_file(cluster, "uploaded");
        }),
    },
    Row {
        name: "cp-out",
        method: Method::ControlExec,
        line: "cp app:/data/payload downloaded",
        input: "empty",
        underway: Underway::Transferring,
        ending: Ending::Bounded(|cluster, _| assert_file(cluster, "downloaded")),
    },
    Row {
        name: "export",
        method: Method::ControlExec,
        line: "volume export big",
        input: "empty",
        underway: Underway::Transferring,
        ending: Ending::Bounded(|_, archive| assert_archive(archive)),
    },
    Row {
        name: "import",
        method: Method::ControlExec,
        line: "volume import imported --node worker-1",
        input: "payload.tar",
        underway: Underway::Transferring,
        ending: Ending::Bounded(|cluster, _| assert_volume(cluster, "imported")),
    },
    Row {
        name: "replace",
        method: Method::ControlReplaceVolume,
        line: "volume import replaced --node worker-1 --replace",
        input: "payload.tar",
        underway: Underway::Transferring,
        ending: Ending::Bounded(|cluster, _| assert_volume(cluster, "replaced")),
    },
    Row {
        name: "backup",
        method: Method::ControlCreateBackup,
        line: "backup create -o cluster.backup",
        input: "empty",
        underway: Underway::NotYet,
        ending: Ending::Bounded(|cluster, _| {
            let report = cluster.ok("backup verify cluster.backup --recovery-key recovery.key");
            assert!(report.contains("volume records"), "{report}");
        }),
    },
    Row {
        name: "restore",
        method: Method::ControlReplaceVolume,
        line: "backup restore volume.backup --volume restored --recovery-key recovery.key --yes",
        input: "empty",
        underway: Underway::Transferring,
        ending: Ending::Bounded(|cluster, _| assert_volume(cluster, "restored")),
    },
    Row {
        name: "logs",
        method: Method::ControlLogs,
        line: "service logs web",
        input: "empty",
        underway: Underway::NotYet,
        ending: Ending::Bounded(|_, log| {
            assert!(log.contains("@worker-1") && log.contains("@worker-2"), "{log}");
        }),
    },
    Row {
        name: "follow",
        method: Method::ControlLogs,
        line: "service logs --follow web",
        input: "empty",
        underway: Underway::Printed("listening"),
        ending: Ending::Follows,
    },
    Row {
        name: "events",
        method: Method::ControlWatch,
        line: "events --after 1",
        input: "empty",
        underway: Underway::Printed("created"),
        ending: Ending::Follows,
    },
    Row {
        name: "pack",
        method: Method::ControlPushBlob,
        line: "image pack binary -t packed:1",
        input: "empty",
        underway: Underway::Printed("sending"),
        ending: Ending::Bounded(|cluster, _| drop(cluster.ok("image inspect packed:1"))),
    },
    Row {
        name: "pull",
        method: Method::ControlPullImage,
        line: "image pull REGISTRY/web:1 -t pulled:1",
        input: "empty",
        underway: Underway::HeldByRegistry,
        ending: Ending::Bounded(|cluster, _| drop(cluster.ok("image inspect pulled:1"))),
    },
    Row {
        name: "push",
        method: Method::ControlPushImage,
        line: "image push web:1 REGISTRY/pushed:1",
        input: "empty",
        underway: Underway::HeldByRegistry,
        ending: Ending::Bounded(|cluster, _| {
            let tag = "registry/docker/registry/v2/repositories/pushed/_manifests/tags/1";
            assert!(cluster.directory().join(tag).exists());
        }),
    },
    Row {
        name: "move",
        method: Method::ControlMoveVolume,
        line: "volume move moved worker-2",
        input: "empty",
        underway: Underway::Printed("moving"),
        ending: Ending::Bounded(|cluster, _| {
            assert_eq!(cluster.list("volume inspect moved")[0]["node"], "worker-2");
            assert_volume(cluster, "moved");
        }),
    },
    Row {
        name: "update",
        method: Method::ControlUpdateService,
        line: "service update --env-add COLOR=blue site",
        input: "empty",
        underway: Underway::Printed("site."),
        ending: Ending::Bounded(|cluster, _| {
            let variables = until_ok(cluster, "exec site /bin/bulkhead-probe env", b"");
            assert!(variables.contains("COLOR=blue"), "{variables}");
        }),
    },
    Row {
        name: "deploy",
        method: Method::ControlDeployStack,
        line: "stack deploy -c compose.yml shop",
        input: "empty",
        underway: Underway::Printed("shop_front."),
        ending: Ending::Bounded(|cluster, _| drop(cluster.until_running("shop_front", 2))),
    },
];

/// This row runs after the others, because it stops their tasks.
pub(super) static DRAIN: Row = Row {
    name: "drain",
    method: Method::ControlUpdateNode,
    line: "node drain worker-1",
    input: "empty",
    underway: Underway::Printed("app."),
    ending: Ending::Bounded(|cluster, _| {
        eventually("only the other worker runs tasks", || {
            let tasks = ["app", "web", "site"]
                .map(|service| cluster.running(service))
                .concat();
            let has_moved = tasks.len() == 3 && tasks.iter().all(|task| task["node"] == "worker-2");
            has_moved.then_some(()).ok_or_else(|| format!("{tasks:?}"))
        });
    }),
};

/// The commands for nodes, which run on a cluster of their own. `image-worker-202` runs under `bulkhead-init`, and `worker-1`
/// is in no cluster.
pub(super) const NODE_ROWS: &[Row] = &[
    // Without `--detach`, the command waits for a node that is expected to be silent. The test checks the new boot.
    Row {
        name: "reboot",
        method: Method::ControlRebootNode,
        line: "node reboot --yes --detach image-worker-202",
        input: "empty",
        underway: Underway::NotYet,
        ending: Ending::Bounded(|_, _| {}),
    },
    Row {
        name: "node-logs",
        method: Method::ControlOperateNode,
        line: "node logs image-worker-202",
        input: "empty",
        underway: Underway::NotYet,
        ending: Ending::Bounded(|_, log| assert!(log.contains("running the image demo"), "{log}")),
    },
    Row {
        name: "doctor",
        method: Method::ControlOperateNode,
        line: "doctor image-worker-202",
        input: "empty",
        underway: Underway::NotYet,
        ending: Ending::Bounded(|_, report| assert!(report.contains("memory"), "{report}")),
    },
    Row {
        name: "join",
        method: Method::LocalJoin,
        line: "--socket dev/worker-1/data/worker/worker.sock join --token-file - --name worker-1 MANAGERS",
        input: "token",
        underway: Underway::Printed("tcp"),
        ending: Ending::Bounded(|cluster, _| cluster.until("worker-1", "ready")),
    },
];

/// Returns the data that the commands transfer, in numbered lines of 1 KiB.
pub(super) fn payload() -> String {
    let mut payload = String::new();
    for line in 0..PAYLOAD_LINES {
        payload += &format!("{line:01023}\n");
    }
    payload
}

fn assert_payload(content: &str) {
    let is_intact = content.trim_end() == payload().trim_end();
    assert!(is_intact, "these {} bytes are not the payload", content.len());
}

fn assert_file(cluster: &TestCluster, name: &str) {
    assert_payload(&fs::read_to_string(cluster.directory().join(name)).expect("the copy exists"));
}

fn assert_archive(archive: &str) {
    assert_payload(
        &CommandOutput::run(Command::new("tar").args(["-xOf", "-"]), archive.as_bytes()).success(),
    );
}

fn assert_volume(cluster: &TestCluster, name: &str) {
    assert_archive(&until_ok(cluster, &format!("volume export {name}"), b""));
}

#[test]
fn every_streaming_method_of_operators_has_a_row() {
    for &method in Method::ALL {
        let is_for_operators = [CallerClass::User, CallerClass::Local]
            .into_iter()
            .any(|caller| method.callers().contains(caller));
        let has_row = ROWS.iter().chain(NODE_ROWS).any(|row| row.method == method);
        let is_exempt = WITHOUT_ROW.iter().any(|(exempt, _)| *exempt == method);
        assert_eq!(
            is_for_operators && (method.takes_stream() || method.returns_stream()) && !has_row,
            is_exempt,
            "{} needs either a row or a reason to have none",
            method.path()
        );
    }
}
