//! Restarting the launcher or the worker does not affect tasks.
#![allow(clippy::unwrap_used, reason = "a test fails when a step fails")]

mod support;

use bulkhead_launcher_protocol::message::{ExitCause, LauncherReply, Request, TaskSignal, TaskState};
use bulkhead_test_requirements::has_root;
use std::os::unix::fs::MetadataExt;
use support::{LayerArchiveBuilder, TestLauncher, launcher_command, rootless};

#[test]
fn tests_in_this_file_also_pass_with_a_rootless_launcher() {
    rootless::repeat(&[
        "task_survives_launcher_crash_and_is_adopted",
        "task_exit_is_recorded_while_the_launcher_is_not_running",
        "worker_is_unprivileged_and_finds_tasks_after_restart",
        "launcher_forget_flag_removes_the_tasks_left_by_a_crashed_launcher",
    ]);
}

#[test]
fn task_survives_launcher_crash_and_is_adopted() {
    if !has_root() {
        return;
    }
    let mut node = TestLauncher::start();
    let spec = node.spec("survivor", vec![LayerArchiveBuilder::scratch()], &["ignore-term"]);
    let short = node.spec("short", vec![LayerArchiveBuilder::scratch()], &["sleep", "1"]);
    let before = node.start_task(&spec).unwrap();
    node.start_task(&short).unwrap();
    node.kill_and_restart();
    let after = node.tasks();
    assert!(after.contains(&before), "{after:?}");
    // The supervisor still responds, and the task's exit is still reported.
    let sockets = node
        .request(Request::Sockets {
            task: spec.task.clone(),
            count: 1,
            datagrams: false,
        })
        .unwrap();
    assert_eq!((sockets.0, sockets.1.len()), (LauncherReply::Sockets, 1));
    node.signal(&spec.task, TaskSignal::Kill).unwrap();
    assert_eq!(node.wait_exit(&spec.task).cause, ExitCause::Signal(9));
    assert_eq!(node.log(&spec.task).0, "ready\n");
    // A task that exits on its own after the adoption.
    let has_exited = |node: &mut TestLauncher| {
        node.tasks()
            .into_iter()
            .any(|t| t.task == short.task && matches!(t.state, TaskState::Exited(_)))
    };
    if !has_exited(&mut node) {
        assert_eq!(node.wait_exit(&short.task).cause, ExitCause::Code(0));
    }
}

#[test]
fn task_exit_is_recorded_while_the_launcher_is_not_running() {
    if !has_root() {
        return;
    }
    let mut node = TestLauncher::start();
    let spec = node.spec("alone", vec![LayerArchiveBuilder::scratch()], &["ignore-term"]);
    let status = node.start_task(&spec).unwrap();
    assert!(node.terminate().success());
    let pid = rustix::process::Pid::from_raw(status.pid.cast_signed()).unwrap();
    rustix::process::kill_process(pid, rustix::process::Signal::KILL).unwrap();
    let record = node.data().join("launcher/tasks/alone/exit");
    while !record.exists() {
        std::thread::yield_now();
    }
    node.start_again();
    match &node.tasks()[0].state {
        TaskState::Exited(exit) => assert_eq!(exit.cause, ExitCause::Signal(9)),
        other => panic!("{other:?}"),
    }
}

#[test]
fn worker_is_unprivileged_and_finds_tasks_after_restart() {
    if !has_root() {
        return;
    }
    let mut node = TestLauncher::start();
    let spec = node.spec("kept", vec![LayerArchiveBuilder::scratch()], &["sleep"]);
    let before = node.start_task(&spec).unwrap();
    let worker = worker_of(node.launcher_pid());
    let status = std::fs::read_to_string(format!("/proc/{worker}/status")).unwrap();
    let line = |name: &str| {
        status
            .lines()
            .find_map(|l| l.strip_prefix(name))
            .unwrap()
            .split_whitespace()
            .next()
            .unwrap()
            .to_owned()
    };
    assert_eq!(line("Uid:"), support::worker_uid().to_string());
    assert_eq!(
        (line("CapEff:"), line("CapBnd:")),
        ("0000000000000000".into(), "0000000000000000".into())
    );
    assert_eq!(line("NoNewPrivs:"), "1");
    let data = node
        .worker_arguments
        .iter()
        .skip_while(|a| *a != "--data")
        .nth(1)
        .unwrap();
    assert_eq!(std::fs::metadata(data).unwrap().mode() & 0o777, 0o700);
    node.replace_worker(worker);
    assert_eq!(node.tasks(), [before]);
}

fn worker_of(launcher: u32) -> u32 {
    let children = std::fs::read_to_string(format!("/proc/{launcher}/task/{launcher}/children")).unwrap();
    let is_worker = |pid: &&str| {
        let line = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        line.windows(9).any(|part| part == b"hand_over")
    };
    children
        .split_whitespace()
        .find(is_worker)
        .unwrap()
        .parse()
        .unwrap()
}

#[test]
fn second_launcher_on_same_data_directory_fails() {
    if !has_root() {
        return;
    }
    let node = TestLauncher::start();
    let second = launcher_command(&node.data()).output().unwrap();
    assert!(!second.status.success());
    let error = String::from_utf8_lossy(&second.stderr).into_owned();
    assert!(error.contains("another launcher is using"), "{error}");
}

#[test]
fn launcher_forget_flag_removes_the_tasks_left_by_a_crashed_launcher() {
    if !has_root() {
        return;
    }
    let mut node = TestLauncher::start();
    let spec = node.spec("left", vec![LayerArchiveBuilder::scratch()], &["ignore-term"]);
    let task = node.start_task(&spec).unwrap();
    let forget = || launcher_command(&node.data()).arg("--forget").output().unwrap();
    let failed = forget();
    let error = String::from_utf8_lossy(&failed.stderr).into_owned();
    assert!(
        !failed.status.success() && error.contains("another launcher is using"),
        "{error}"
    );
    node.kill();
    assert!(!support::host_state_of(&node.data()).is_empty());
    for _again in 0..2 {
        let done = launcher_command(&node.data()).arg("--forget").output().unwrap();
        assert!(done.status.success(), "{}", String::from_utf8_lossy(&done.stderr));
        assert!(
            !std::path::Path::new(&format!("/proc/{}", task.pid)).exists(),
            "the task is killed"
        );
        assert_eq!(
            support::host_state_of(&node.data()),
            Vec::<std::path::PathBuf>::new()
        );
    }
    // A mistyped directory is an error, and is left unchanged.
    let other = node.dir.path().join("other");
    std::fs::create_dir(&other).unwrap();
    let before = std::fs::metadata(&other).unwrap();
    for wrong in [&other, &other.join("none")] {
        let failed = launcher_command(wrong).arg("--forget").output().unwrap();
        let error = String::from_utf8_lossy(&failed.stderr).into_owned();
        assert!(
            !failed.status.success() && error.contains("not a launcher's data directory"),
            "{error}"
        );
    }
    assert_eq!(std::fs::metadata(&other).unwrap().mode(), before.mode());
    assert_eq!(std::fs::read_dir(&other).unwrap().count(), 0);
    node.start_again();
    assert_eq!(node.tasks(), []);
}

#[test]
fn running_tasks_have_distinct_host_uid_ranges() {
    if !has_root() {
        return;
    }
    let mut node = TestLauncher::start();
    let spec = node.spec("a", vec![LayerArchiveBuilder::scratch()], &["sleep"]);
    let mut other = spec.clone();
    other.task = support::task("b");
    let mut bases = Vec::new();
    for spec in [&spec, &other] {
        node.start_task(spec).unwrap();
        let LauncherReply::Profile(profile) = node
            .request(Request::Inspect {
                task: spec.task.clone(),
            })
            .unwrap()
            .0
        else {
            panic!("not a profile")
        };
        bases.push(profile.uid_map[0][1]);
    }
    assert_ne!(bases[0], bases[1]);
}

#[test]
fn kernel_charges_the_per_user_resources_of_a_task_to_an_owner_of_its_own() {
    if !has_root() || rootless::is_rootless() {
        return;
    }
    let mut node = TestLauncher::start();
    let spec = node.spec("a", vec![LayerArchiveBuilder::scratch()], &["sleep"]);
    let pid = node.start_task(&spec).unwrap().pid;
    let map = std::fs::read_to_string(format!("/proc/{pid}/uid_map")).unwrap();
    let map: Vec<u32> = map.split_whitespace().map(|id| id.parse().unwrap()).collect();
    assert_eq!(user_namespace_owner(pid), map[1] + map[2]);
}

#[expect(unsafe_code, reason = "only an ioctl returns the owner")]
fn user_namespace_owner(pid: u32) -> u32 {
    use std::os::fd::AsRawFd as _;
    let request = 0xb704; // NS_GET_OWNER_UID
    let namespace = std::fs::File::open(format!("/proc/{pid}/ns/user")).unwrap();
    let mut owner: libc::uid_t = 0;
    // SAFETY: the descriptor is open, and this request writes one `uid_t`.
    let result = unsafe { libc::ioctl(namespace.as_raw_fd(), request, &raw mut owner) };
    assert_eq!(result, 0);
    owner
}
