//! Tests for starting, stopping, listing and removing tasks.
#![allow(clippy::unwrap_used, reason = "a test fails when a step fails")]
#![allow(
    clippy::disallowed_methods,
    reason = "the test's own deadline applies to real processes, not to a simulation"
)]

mod support;

use std::time::{Duration, Instant};

use bulkhead_launcher_protocol::message::{
    ExitCause, LauncherErrorCode, LauncherReply, Request, TaskSignal, TaskState,
};
use bulkhead_test_requirements::has_root;
use support::{LayerArchiveBuilder, TestLauncher, rootless, task};

#[test]
fn tests_in_this_file_also_pass_with_a_rootless_launcher() {
    rootless::repeat(&[
        "scratch_image_runs_and_output_is_logged",
        "exit_codes_and_signals_are_reported",
        "task_is_listed_stopped_and_removed",
        "task_whose_command_cannot_be_executed_gets_an_explanation_and_is_removed",
    ]);
}

#[test]
fn scratch_image_runs_and_output_is_logged() {
    if !has_root() {
        return;
    }
    let mut node = TestLauncher::start();
    let spec = node.spec("t1", vec![LayerArchiveBuilder::scratch()], &["log", "3"]);
    let (exit, output, error) = node.run(&spec);
    assert_eq!(
        (exit.cause, exit.out_of_memory),
        (ExitCause::Code(0), false),
        "{error}"
    );
    assert_eq!(output, "line 0\nline 1\nline 2\n");
}

#[test]
fn exit_codes_and_signals_are_reported() {
    if !has_root() {
        return;
    }
    let mut node = TestLauncher::start();
    let layers = node.spec("x", vec![LayerArchiveBuilder::scratch()], &[]).layers;
    let mut check = |name: &str, arguments: &[&str], expected: ExitCause| {
        let mut spec = node.spec(name, Vec::new(), arguments);
        spec.layers = layers.clone();
        assert_eq!(node.run(&spec).0.cause, expected, "{name}");
    };
    check("code", &["exit", "42"], ExitCause::Code(42));
    check("crash", &["crash"], ExitCause::Signal(11));
}

#[test]
fn task_is_listed_stopped_and_removed() {
    if !has_root() {
        return;
    }
    let mut node = TestLauncher::start();
    let spec = node.spec("s1", vec![LayerArchiveBuilder::scratch()], &["ignore-term"]);
    let status = node.start_task(&spec).unwrap();
    assert_eq!((status.epoch, &status.state), (7, &TaskState::Running));
    assert_eq!(node.tasks(), [status]);

    let again = node.start_task(&spec).unwrap_err();
    assert_eq!(again.code, LauncherErrorCode::TaskExists);
    assert_eq!(
        node.remove(&spec.task).unwrap_err().code,
        LauncherErrorCode::WrongState
    );
    let layer = Request::RemoveLayer {
        diff_id: spec.layers[0].clone(),
    };
    assert_eq!(
        node.request(layer.clone()).unwrap_err().code,
        LauncherErrorCode::Busy
    );

    // The task ignores SIGTERM, so it is killed after the grace period.
    node.signal(&spec.task, TaskSignal::Term).unwrap();
    assert_eq!(node.wait_exit(&spec.task).cause, ExitCause::Signal(9));
    assert!(matches!(node.tasks()[0].state, TaskState::Exited(_)));
    // An exited task keeps its log, but not its layers.
    assert_eq!(node.request(layer).unwrap().0, LauncherReply::Done);
    node.remove(&spec.task).unwrap();
    assert!(node.tasks().is_empty());
    assert_eq!(
        node.start_task(&spec).unwrap_err().code,
        LauncherErrorCode::UnknownLayer
    );
}

#[test]
fn task_whose_command_cannot_be_executed_gets_an_explanation_and_is_removed() {
    if !has_root() {
        return;
    }
    let mut node = TestLauncher::start();
    let image = LayerArchiveBuilder::scratch()
        .file("text", b"not a program", 0o644)
        .file("script", b"#!/bin/bash -e\necho here\n", 0o755)
        .file("windows", b"#!/probe\r\necho here\r\n", 0o755)
        .file("plain", b"echo here\n", 0o755)
        .file("arm", b"\x7fELF\x02\x01\x01\0\0\0\0\0\0\0\0\0\x02\0\xb7\0", 0o755)
        .file("bad", b"\x7fELFnonsense", 0o755)
        .directory("directory", 0o755);
    let spec = node.spec("n1", vec![image], &[]);
    for (executable, why) in [
        ("/missing", "No such file"),
        ("missing", "No such file"),
        ("/text", "the file is not executable"),
        ("/directory", "the path is a directory"),
        (
            "/script",
            "the file needs \"/bin/bash\", which is missing from the image",
        ),
        ("/windows", "Windows line endings"),
        ("/plain", "nor a script with a shebang line"),
        ("/arm", "for another architecture: arm64"),
        ("/bad", "Exec format error"),
    ] {
        let mut spec = spec.clone();
        spec.argv = vec![executable.to_owned()];
        let error = node.start_task(&spec).unwrap_err();
        assert_eq!(
            error.code,
            LauncherErrorCode::NotExecutable,
            "{executable}: {error}"
        );
        assert!(error.message.contains(why), "{executable}: {error}");
    }
    assert!(node.tasks().is_empty());
    assert_eq!(
        node.request(Request::Logs { task: task("n1") }).unwrap_err().code,
        LauncherErrorCode::UnknownTask
    );
}

/// Checks that a launcher with only three Linux capabilities can run a task that uses neither volumes nor
/// `exec`. The Compose cluster grants two more capabilities for those features.
#[test]
fn launcher_runs_tasks_with_only_three_linux_capabilities() {
    if !has_root() {
        return;
    }
    // As in a container: the launcher has its own cgroups below the root cgroup, whose directory is not
    // writable.
    let cgroup_name = format!("few-{}", std::process::id());
    let cgroup_path = |hierarchy: &str| {
        std::path::Path::new("/sys/fs/cgroup")
            .join(hierarchy)
            .join(&cgroup_name)
    };
    let cgroup_paths = ["memory", "pids", "cpu", "unified", ""].map(cgroup_path);
    let cgroup_paths: Vec<_> = cgroup_paths
        .iter()
        .filter(|cgroup_path| std::fs::create_dir(cgroup_path).is_ok())
        .collect();
    let mut script = String::new();
    for cgroup_path in cgroup_paths
        .iter()
        .filter(|cgroup_path| cgroup_path.join("cgroup.procs").exists())
    {
        script += &format!("echo $$ > {}/cgroup.procs; ", cgroup_path.display());
    }
    script +=
        "exec setpriv --no-new-privs --inh-caps=-all --bounding-set=-all,+sys_admin,+setuid,+setgid \"$@\"";
    let mut node = TestLauncher::start_with(&["sh", "-c", &script, "sh"]);
    // Files that only their owner may read, and a user who is not root of the sandbox.
    let image = LayerArchiveBuilder::scratch().directory("private", 0o700);
    let mut spec = node.spec("few", vec![image], &["inspect"]);
    spec.workdir = "/private".into();
    spec.hostname = "few".into();
    node.start_with_secrets(&spec, &[("token", b"value")]).unwrap();
    let exit = node.wait_exit(&spec.task);
    let (output, error) = node.log(&spec.task);
    assert_eq!(exit.cause, ExitCause::Code(0), "{error}");
    assert!(output.contains("\"length\":5"), "{output}");
    let diff_id = spec.layers[0].clone();
    node.remove(&spec.task).unwrap();
    assert_eq!(
        node.request(Request::RemoveLayer { diff_id }).unwrap().0,
        LauncherReply::Done
    );
    drop(node);
    // A killed process leaves its cgroup shortly after its exit is reported.
    let deadline = Instant::now() + Duration::from_secs(10);
    // On cgroup v2 the launcher moves itself into a leaf.
    let cgroups = cgroup_paths
        .into_iter()
        .flat_map(|cgroup_path| [cgroup_path.join("launcher"), cgroup_path.clone()]);
    for cgroup_path in cgroups.filter(|cgroup| cgroup.exists()) {
        while let Err(error) = std::fs::remove_dir(&cgroup_path) {
            let busy = error.kind() == std::io::ErrorKind::ResourceBusy;
            assert!(
                busy && Instant::now() < deadline,
                "{}: {error}",
                cgroup_path.display()
            );
            std::thread::yield_now();
        }
    }
}
