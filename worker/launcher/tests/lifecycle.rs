//! The launcher under a service manager: readiness, a separate cgroup for tasks, and the shutdown of the host.
#![allow(clippy::unwrap_used, reason = "a test fails when a step fails")]

mod support;

use bulkhead_launcher_protocol::message::{ExitCause, LauncherEvent, Request, TaskSignal, TaskStatus};
use bulkhead_test_requirements::has_root;
use rustix::process::{Pid, Signal, kill_process};
use std::fs;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::Duration;
use support::{LayerArchiveBuilder, TestLauncher};

const NOTIFY_TIMEOUT: Duration = Duration::from_secs(60);

/// The main process of `bulkhead-tasks.service`, in a new cgroup of the hierarchy that has the `pids` controller.
struct SimulatedSystemdUnit {
    directory: tempfile::TempDir,
    cgroup: PathBuf,
    process: Child,
}

impl SimulatedSystemdUnit {
    /// Starts the unit. Its data directory is a symlink that [`SimulatedSystemdUnit::start_node`] creates.
    fn start() -> SimulatedSystemdUnit {
        let directory = tempfile::tempdir().unwrap();
        let v1 = Path::new("/sys/fs/cgroup/pids");
        let root = if v1.exists() {
            v1
        } else {
            Path::new("/sys/fs/cgroup")
        };
        let cgroup = root.join(format!(
            "tasks-unit{}",
            directory.path().file_name().unwrap().display()
        ));
        fs::create_dir(&cgroup).unwrap();
        let notify_path = directory.path().join("notify");
        let notifications = UnixDatagram::bind(&notify_path).unwrap();
        let process = Command::new("sh")
            .args(["-c", r#"echo $$ >"$0/cgroup.procs" && exec "$@""#])
            .arg(&cgroup)
            .arg(env!("CARGO_BIN_EXE_bulkhead-launcher"))
            .args(["--data", "data", "--hold-cgroup"])
            .arg(directory.path().join("cgroup"))
            .current_dir(directory.path())
            .env("NOTIFY_SOCKET", notify_path)
            .spawn()
            .unwrap();
        let unit = SimulatedSystemdUnit {
            directory,
            cgroup,
            process,
        };
        expect_ready(&notifications);
        unit
    }

    fn start_node(&self) -> TestLauncher {
        let cgroup_file = self.directory.path().join("cgroup");
        let node = TestLauncher::start_with(&[
            "sh",
            "-c",
            r#"exec "$@" --task-cgroup "$0""#,
            cgroup_file.to_str().unwrap(),
        ]);
        std::os::unix::fs::symlink(node.data(), self.directory.path().join("data")).unwrap();
        node
    }

    fn contains(&self, pid: u32) -> bool {
        let membership = fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap();
        membership.contains(self.cgroup.file_name().unwrap().to_str().unwrap())
    }

    fn stop(&mut self) {
        send_signal(self.process.id(), Signal::TERM);
        assert!(self.process.wait().unwrap().success());
    }
}

impl Drop for SimulatedSystemdUnit {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
        let _ = fs::remove_dir(self.cgroup.join("launcher"));
        let _ = fs::remove_dir(&self.cgroup);
    }
}

fn expect_ready(notifications: &UnixDatagram) {
    notifications.set_read_timeout(Some(NOTIFY_TIMEOUT)).unwrap();
    let mut message = [0; 64];
    let length = notifications.recv(&mut message).unwrap();
    assert_eq!(message[..length].trim_ascii(), b"READY=1");
}

fn send_signal(pid: u32, signal: Signal) {
    kill_process(Pid::from_raw(pid.cast_signed()).unwrap(), signal).unwrap();
}

fn parent_of(pid: u32) -> u32 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let parent = status.lines().find_map(|line| line.strip_prefix("PPid:"));
    parent.unwrap().trim().parse().unwrap()
}

/// Starts a task that exits with code 0 on SIGTERM, and waits until it has installed its signal handler.
fn start_server(node: &mut TestLauncher, name: &str) -> TaskStatus {
    let mut spec = node.spec(
        name,
        vec![LayerArchiveBuilder::scratch()],
        &["serve", "--port", "8080"],
    );
    spec.stop_grace_ms = 60_000;
    let status = node.start_task(&spec).unwrap();
    while !node.log(&spec.task).0.contains("listening") {
        std::thread::yield_now();
    }
    status
}

#[test]
fn launcher_reports_readiness_after_the_first_request_of_the_worker() {
    if !has_root() {
        return;
    }
    let directory = tempfile::tempdir().unwrap();
    let notify_path = directory.path().join("notify");
    let notifications = UnixDatagram::bind(&notify_path).unwrap();
    let mut node = TestLauncher::start_with(&["env", &format!("NOTIFY_SOCKET={}", notify_path.display())]);
    node.request(Request::Probe).unwrap();
    expect_ready(&notifications);
}

#[test]
fn task_and_supervisor_run_outside_the_cgroup_of_the_launcher() {
    if !has_root() {
        return;
    }
    let mut unit = SimulatedSystemdUnit::start();
    let mut node = unit.start_node();
    let spec = node.spec("separate", vec![LayerArchiveBuilder::scratch()], &["sleep"]);
    let task = node.start_task(&spec).unwrap();
    assert!(unit.contains(task.pid));
    assert!(unit.contains(parent_of(task.pid)));
    assert!(!unit.contains(node.launcher_pid()));
    drop(node);
    unit.stop();
}

#[test]
fn sigterm_to_a_supervisor_stops_its_task_with_the_stop_signal() {
    if !has_root() {
        return;
    }
    let mut node = TestLauncher::start();
    let task = start_server(&mut node, "graceful");
    send_signal(parent_of(task.pid), Signal::TERM);
    let exit = node.wait_exit(&task.task);
    assert_eq!((exit.cause, exit.stopped_by_host), (ExitCause::Code(0), true));
}

#[test]
fn task_that_exits_during_host_shutdown_is_not_reported_as_failed() {
    if !has_root() {
        return;
    }
    let mut node = TestLauncher::start();
    let task = start_server(&mut node, "first");
    let supervisor = parent_of(task.pid);
    send_signal(supervisor, Signal::STOP);
    send_signal(task.pid, Signal::TERM);
    let status_file = format!("/proc/{}/status", task.pid);
    while !fs::read_to_string(&status_file).is_ok_and(|status| status.contains("zombie"))
        && Path::new(&status_file).exists()
    {
        std::thread::yield_now();
    }
    send_signal(supervisor, Signal::TERM);
    send_signal(supervisor, Signal::CONT);
    let exit = node.wait_exit(&task.task);
    assert_eq!((exit.cause, exit.stopped_by_host), (ExitCause::Code(0), true));
}

#[test]
fn task_stopped_on_request_is_not_reported_as_a_host_shutdown() {
    if !has_root() {
        return;
    }
    let mut node = TestLauncher::start();
    let task = start_server(&mut node, "requested");
    node.signal(&task.task, TaskSignal::Term).unwrap();
    assert!(!node.wait_exit(&task.task).stopped_by_host);
}

#[test]
fn stopping_the_systemd_unit_for_tasks_waits_for_each_task_up_to_its_grace_period() {
    if !has_root() {
        return;
    }
    let mut unit = SimulatedSystemdUnit::start();
    let mut node = unit.start_node();
    let server = start_server(&mut node, "server");
    let spec = node.spec("stubborn", vec![LayerArchiveBuilder::scratch()], &["ignore-term"]);
    let stubborn = node.start_task(&spec).unwrap();
    unit.stop();
    for (task, cause) in [(server, ExitCause::Code(0)), (stubborn, ExitCause::Signal(9))] {
        assert!(!Path::new(&format!("/proc/{}", task.pid)).exists());
        let exit = node.wait_exit(&task.task);
        assert_eq!((exit.cause, exit.stopped_by_host), (cause, true));
    }
}

#[test]
fn host_shutdown_stops_tasks_while_the_worker_still_runs() {
    if !has_root() {
        return;
    }
    let mut node = TestLauncher::start();
    let task = start_server(&mut node, "reported");
    // bulkhead-worker.service sends both signals, without a pause.
    send_signal(node.launcher_pid(), Signal::USR1);
    send_signal(node.launcher_pid(), Signal::TERM);
    node.wait_event(&LauncherEvent::HostShutdown);
    let exit = node.wait_exit(&task.task);
    assert_eq!((exit.cause, exit.stopped_by_host), (ExitCause::Code(0), true));
    assert!(node.terminate().success());
    node.start_again();
}
