//! Tasks without limits share the node's allocatable memory and pids, and one task cannot take them from the others.
//!
//! Each node gets small allocatable amounts, so that no test puts the host under pressure.
#![allow(clippy::unwrap_used, reason = "a test fails when a step fails")]

mod support;

use bulkhead_launcher_protocol::message::{ExitCause, TaskId, TaskResourceLimits, TaskSpec, Tmpfs};
use bulkhead_test_requirements::has_root;
use std::fs;
use support::{LayerArchiveBuilder, TestLauncher, launcher_groups, rootless};

const ALLOCATABLE_BYTES: u64 = 96 << 20;

fn small_node() -> TestLauncher {
    let script = r#"exec "$@" --allocatable-memory 96m --allocatable-pids 80"#;
    TestLauncher::start_with(&["sh", "-c", script, "sh"])
}

fn unlimited(node: &mut TestLauncher, name: &str, arguments: &[&str]) -> TaskSpec {
    TaskSpec {
        limits: TaskResourceLimits::default(),
        ..node.spec(name, vec![LayerArchiveBuilder::scratch()], arguments)
    }
}

/// Starts a task, and waits until it has written output or has exited.
#[expect(clippy::disallowed_methods, reason = "polls the log of a real process")]
fn start_and_settle(node: &mut TestLauncher, spec: &TaskSpec) {
    node.start_task(spec).unwrap();
    while node.log(&spec.task).0.is_empty() && is_alive(node, &spec.task) {
        std::thread::sleep(std::time::Duration::from_millis(20));
    }
}

fn is_alive(node: &mut TestLauncher, id: &TaskId) -> bool {
    node.tasks()
        .iter()
        .any(|status| status.task == *id && status.is_alive())
}

#[test]
fn tests_in_this_file_also_pass_with_a_rootless_launcher() {
    rootless::repeat(&["fork_bomb_gets_only_a_share_of_the_pids"]);
}

#[test]
fn shared_cgroup_limits_the_total_resources_of_all_tasks() {
    if !has_root() {
        return;
    }
    let mut node = small_node();
    assert_eq!(node.host_info().memory_bytes, ALLOCATABLE_BYTES);
    let groups = launcher_groups(&node.data());
    let limit = |files: &[&str]| {
        let mut paths = groups
            .iter()
            .flat_map(|group| files.iter().map(|file| group.join(file)));
        let text = paths.find_map(|path| fs::read_to_string(path).ok());
        text.unwrap().trim().parse::<u64>().unwrap()
    };
    assert_eq!(
        limit(&["memory.max", "memory.limit_in_bytes"]),
        ALLOCATABLE_BYTES + (128 << 20)
    );
    assert_eq!(limit(&["pids.max"]), 86);

    let spec = unlimited(&mut node, "inspect", &["inspect"]);
    assert_eq!(
        node.inspect_inside(&spec)["memory_limit"],
        ALLOCATABLE_BYTES.to_string()
    );
}

#[test]
fn memory_hog_is_killed_and_its_neighbor_survives() {
    if !has_root() {
        return;
    }
    let mut node = small_node();
    let neighbor = unlimited(&mut node, "neighbor", &["hold-memory", "24"]);
    start_and_settle(&mut node, &neighbor);
    let hog = unlimited(&mut node, "hog", &["hog-memory"]);
    let (exit, ..) = node.run(&hog);
    assert!(
        exit.out_of_memory && exit.message.contains("'mem_limit'"),
        "{exit:?}"
    );
    assert!(is_alive(&mut node, &neighbor.task));
}

/// The task with a memory reservation has the largest process, so the kernel's OOM killer would choose it.
/// The launcher must kill the task that fills the tmpfs instead.
#[test]
fn task_that_fills_a_tmpfs_is_killed_instead_of_a_larger_task_with_a_reservation() {
    if !has_root() {
        return;
    }
    let mut node = small_node();
    let mut neighbor = unlimited(&mut node, "neighbor", &["hold-memory", "64"]);
    neighbor.limits.reserved_memory_bytes = 72 << 20;
    start_and_settle(&mut node, &neighbor);
    let mut hog = unlimited(&mut node, "hog", &["leak", "/cache/file"]);
    hog.tmpfs.push(Tmpfs {
        path: "/cache".into(),
        size_bytes: 1 << 30,
        ..Default::default()
    });
    let (exit, ..) = node.run(&hog);
    assert!(
        exit.out_of_memory && exit.message.contains("furthest above its reservation"),
        "{exit:?}"
    );
    assert!(is_alive(&mut node, &neighbor.task));
}

#[test]
fn fork_bomb_gets_only_a_share_of_the_pids() {
    if !has_root() {
        return;
    }
    let mut node = small_node();
    let bomb = unlimited(&mut node, "bomb", &["fork-bomb", "3600"]);
    start_and_settle(&mut node, &bomb);
    let (output, _) = node.log(&bomb.task);
    assert!(output.starts_with("19 processes, then"), "{output}");
    let neighbor = unlimited(&mut node, "neighbor", &["threads", "8"]);
    assert_eq!(node.run(&neighbor).0.cause, ExitCause::Code(0));
}

#[test]
fn fork_bomb_is_killed_even_if_its_pids_limit_exceeds_the_node_capacity() {
    if !has_root() {
        return;
    }
    let mut node = small_node();
    let neighbor = unlimited(&mut node, "neighbor", &["hold-memory", "1"]);
    start_and_settle(&mut node, &neighbor);
    let mut bomb = unlimited(&mut node, "bomb", &["fork-bomb", "3600"]);
    bomb.limits.pids = 200;
    let (exit, ..) = node.run(&bomb);
    assert!(
        exit.message.contains("more than 80 processes") && !exit.out_of_memory,
        "{exit:?}"
    );
    assert!(is_alive(&mut node, &neighbor.task));
}

#[test]
fn write_to_a_read_only_root_file_system_produces_a_hint_with_the_setting_to_change() {
    if !has_root() {
        return;
    }
    let mut node = small_node();
    let spec = unlimited(&mut node, "writer", &["leak", "/file"]);
    let (exit, ..) = node.run(&spec);
    assert!(exit.message.contains("'read_only: false'"), "{exit:?}");
}

#[test]
fn tasks_and_helpers_run_on_a_host_that_denies_changes_of_their_priority() {
    use bulkhead_launcher_protocol::connection::SeqpacketConnection;
    use bulkhead_launcher_protocol::message::{CopyOperation, ExecEvent, Request, VolumeId};
    use libseccomp::{ScmpAction, ScmpFilterContext, ScmpSyscall};
    if !has_root() || !bulkhead_test_requirements::has_tool("setpriv") {
        return;
    }
    // The filter applies only to this thread and its children.
    let filtered = std::thread::spawn(|| {
        let mut filter = ScmpFilterContext::new(ScmpAction::Allow).unwrap();
        let call = ScmpSyscall::from_name("setpriority").unwrap();
        filter.add_rule(ScmpAction::Errno(libc::EPERM), call).unwrap();
        filter.load().unwrap();
        // A score that was set with CAP_SYS_RESOURCE cannot be lowered without it.
        let script = r#"echo 1000 >/proc/self/oom_score_adj &&
            exec setpriv --bounding-set=-sys_resource --inh-caps=-sys_resource "$@""#;
        let mut node = TestLauncher::start_with(&["sh", "-c", script, "sh"]);
        let spec = node.spec("task", vec![LayerArchiveBuilder::scratch()], &["sleep"]);
        node.start_task(&spec).unwrap();

        let export = Request::CopyVolume {
            volume: VolumeId::try_from("data".to_owned()).unwrap(),
            bytes: 0,
            must_exist: false,
            copy: CopyOperation::Out { path: "/".into() },
            pause_timeout_ms: None,
        };
        let (events, far) = SeqpacketConnection::pair().unwrap();
        let request_id = node.send(export, &[&far.into()]);
        node.reply(request_id).unwrap();
        let (started, _streams) = events.wait::<ExecEvent>().unwrap().unwrap();
        assert!(matches!(started, ExecEvent::Started), "{started:?}");
        let (ended, _) = events.wait::<ExecEvent>().unwrap().unwrap();
        assert!(matches!(ended, ExecEvent::Ended(ExitCause::Code(0))), "{ended:?}");
    });
    filtered.join().unwrap();
}
