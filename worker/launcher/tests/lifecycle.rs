//! The launcher under a service manager: readiness, a separate cgroup for tasks, and the shutdown of the host.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on fails")]

mod support;

use rustix::process::{Pid, Signal, kill_process};
use std::fs;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::Duration;
use support::{Layer, Node, is_root};

const NOTIFY_TIMEOUT: Duration = Duration::from_secs(60);

/// The main process of `bulkhead-tasks.service`, in a new cgroup of the hierarchy that has the `pids` controller.
struct TasksUnit {
    directory: tempfile::TempDir,
    cgroup: PathBuf,
    process: Child,
}

impl TasksUnit {
    /// Starts the unit. Its data directory is a symlink that [`TasksUnit::start_node`] creates.
    fn start() -> TasksUnit {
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
        let unit = TasksUnit {
            directory,
            cgroup,
            process,
        };
        expect_ready(&notifications);
        unit
    }

    fn start_node(&self) -> Node {
        let cgroup_file = self.directory.path().join("cgroup");
        let node = Node::start_with(&[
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

impl Drop for TasksUnit {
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

#[test]
fn launcher_reports_readiness_after_the_first_request_of_the_worker() {
    if !is_root() {
        return;
    }
    let directory = tempfile::tempdir().unwrap();
    let notify_path = directory.path().join("notify");
    let notifications = UnixDatagram::bind(&notify_path).unwrap();
    let mut node = Node::start_with(&["env", &format!("NOTIFY_SOCKET={}", notify_path.display())]);
    node.ask(bulkhead_launcher::message::Request::Probe).unwrap();
    expect_ready(&notifications);
}

#[test]
fn task_and_supervisor_run_outside_the_cgroup_of_the_launcher() {
    if !is_root() {
        return;
    }
    let mut unit = TasksUnit::start();
    let mut node = unit.start_node();
    let spec = node.spec("separate", vec![Layer::scratch()], &["sleep"]);
    let task = node.start_task(&spec).unwrap();
    assert!(unit.contains(task.pid));
    assert!(unit.contains(parent_of(task.pid)));
    assert!(!unit.contains(node.launcher_pid()));
    drop(node);
    unit.stop();
}
