//! An exec command runs in its task's sandbox with no further privileges, and stops when its client
//! disconnects.
#![allow(clippy::unwrap_used, reason = "a test fails when a step fails")]

mod support;

use bulkhead_launcher_protocol::connection::SeqpacketConnection;
use bulkhead_launcher_protocol::message::{
    BindMount, ExecEvent, ExecSpec, ExitCause, LauncherError, LauncherErrorCode, Request, SandboxMode,
    TaskSpec, WindowSize,
};
use bulkhead_test_requirements::has_root;
use libseccomp::{ScmpAction, ScmpFilterContext, ScmpSyscall};
use rustix::event::{PollFd, PollFlags, poll};
use serde_json::Value;
use std::fs::{self, File, Permissions};
use std::io::{Read, Write};
use std::os::fd::OwnedFd;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use support::{LayerArchiveBuilder, TestLauncher, rootless};

#[test]
fn tests_in_this_file_also_pass_with_a_rootless_launcher() {
    rootless::repeat(&[
        "exec_has_same_sandbox_as_main_process",
        "exec_stops_on_disconnect_and_task_keeps_running",
        "exec_terminal_has_size_and_forwards_input",
        "invalid_exec_fails_with_error_code",
    ]);
}

/// A running exec command, as the worker sees it.
struct ExecSession {
    events: SeqpacketConnection,
    streams: Vec<File>,
}

fn start_exec(
    node: &mut TestLauncher,
    spec: &TaskSpec,
    arguments: &[&str],
    terminal: Option<WindowSize>,
) -> Result<ExecSession, LauncherError> {
    let argv = ["/probe"].iter().chain(arguments);
    let process = TaskSpec {
        argv: argv.map(|argument| (*argument).to_owned()).collect(),
        ..spec.clone()
    };
    let (event_socket, far) = SeqpacketConnection::pair().unwrap();
    let far: OwnedFd = far.into();
    let id = node.send(
        Request::Exec(Box::new(ExecSpec {
            process,
            terminal,
            copy: None,
        })),
        &[&far],
    );
    drop(far);
    node.reply(id)?;
    match next_event(&event_socket) {
        (ExecEvent::Started, ends) => Ok(ExecSession {
            events: event_socket,
            streams: ends.into_iter().map(File::from).collect(),
        }),
        (ExecEvent::Failed(error), _) => Err(error),
        (other, _) => panic!("{other:?}"),
    }
}

fn next_event(event_socket: &SeqpacketConnection) -> (ExecEvent, Vec<OwnedFd>) {
    poll(&mut [PollFd::new(event_socket, PollFlags::IN)], None).unwrap();
    event_socket
        .receive()
        .unwrap()
        .expect("the monitor reports an event")
}

impl ExecSession {
    /// Reads the command's output and waits for its exit status.
    fn finish(mut self) -> (String, ExitCause) {
        let mut output = String::new();
        self.streams[1].read_to_string(&mut output).unwrap();
        match next_event(&self.events) {
            (ExecEvent::Ended(cause), _) => (output, cause),
            (other, _) => panic!("{other:?}"),
        }
    }
}

fn start_idle_task(node: &mut TestLauncher, name: &str, sandbox: SandboxMode) -> TaskSpec {
    let mut spec = node.spec(name, vec![LayerArchiveBuilder::scratch()], &["sleep"]);
    spec.sandbox = sandbox;
    spec.writable = sandbox == SandboxMode::Baseline;
    node.start_task(&spec).unwrap();
    spec
}

#[test]
fn exec_has_same_sandbox_as_main_process() {
    if !has_root() {
        return;
    }
    let mut node = TestLauncher::start();
    for sandbox in [SandboxMode::Restricted, SandboxMode::Baseline] {
        let task = start_idle_task(&mut node, &format!("idle-{sandbox:?}"), sandbox);
        for subcommand in ["inspect", "syscalls"] {
            let mut reference_task = node.spec(
                &format!("{subcommand}-{sandbox:?}"),
                vec![LayerArchiveBuilder::scratch()],
                &[subcommand],
            );
            reference_task.sandbox = sandbox;
            reference_task.writable = task.writable;
            let (_, expected, _) = node.run(&reference_task);
            let (found, cause) = start_exec(&mut node, &task, &[subcommand], None)
                .unwrap()
                .finish();
            assert_eq!(cause, ExitCause::Code(0), "{found}");
            let (mut expected, mut found): (Value, Value) = (
                serde_json::from_str(&expected).unwrap(),
                serde_json::from_str(&found).unwrap(),
            );
            match subcommand {
                "inspect" => {
                    // An exec command cannot even inspect the binary of the task's main process.
                    for seen in [&mut expected, &mut found] {
                        seen["write"].as_object_mut().unwrap().remove("/proc/1/exe");
                    }
                    for key in [
                        "status",
                        "limits",
                        "write",
                        "memory_limit",
                        "interfaces",
                        "hostname",
                        "devices",
                    ] {
                        assert_eq!(found[key], expected[key], "{key} {sandbox:?}");
                    }
                    assert_eq!(found["descriptors"].as_array().unwrap().len(), 3);
                }
                _ => assert_eq!(found, expected, "{sandbox:?}"),
            }
        }
    }
}

#[test]
fn exec_joins_the_task_network_even_if_the_request_specifies_another() {
    if !has_root() {
        return;
    }
    let mut node = TestLauncher::start();
    let mut task = start_idle_task(&mut node, "apart", SandboxMode::Restricted);
    task.host_network = true;
    let (seen, _) = start_exec(&mut node, &task, &["inspect"], None).unwrap().finish();
    let seen: Value = serde_json::from_str(&seen).unwrap();
    assert_eq!(seen["interfaces"], serde_json::json!(["lo"]));

    // A task on the host network still cannot reach the host's abstract sockets.
    std::fs::write(node.dir.path().join("allowlist"), "network\n").unwrap();
    node.kill_and_restart();
    let name = format!("bulkhead-test-{}", std::process::id());
    let address = SocketAddr::from_abstract_name(&name).unwrap();
    let _listener = UnixListener::bind_addr(&address).unwrap();
    UnixStream::connect_addr(&address).unwrap();
    let mut task = node.spec("with", vec![LayerArchiveBuilder::scratch()], &["sleep"]);
    task.host_network = true;
    if node.host_info().landlock_abi < support::LANDLOCK_ABI_WITH_SCOPES {
        let error = node.start_task(&task).unwrap_err();
        assert!(error.message.contains("not in the host's allowlist"), "{error}");
        return;
    }
    node.start_task(&task).unwrap();
    for requested in [true, false] {
        task.host_network = requested;
        let (output, _) = start_exec(&mut node, &task, &["dial", &name], None)
            .unwrap()
            .finish();
        assert_eq!(output.trim(), "Operation not permitted (os error 1)");
    }
}

#[test]
fn exec_stops_on_disconnect_and_task_keeps_running() {
    if !has_root() {
        return;
    }
    let mut node = TestLauncher::start();
    let task = start_idle_task(&mut node, "kept", SandboxMode::Restricted);
    let other = start_exec(&mut node, &task, &["sleep"], None).unwrap();
    let processes = |node: &mut TestLauncher| {
        let (seen, _) = start_exec(node, &task, &["inspect"], None).unwrap().finish();
        let seen: Value = serde_json::from_str(&seen).unwrap();
        seen["processes"].as_array().unwrap().len()
    };
    assert_eq!(processes(&mut node), 3);
    drop(other);
    while processes(&mut node) != 2 {}
    assert_eq!(node.tasks().len(), 1);
}

#[test]
fn exec_terminal_has_size_and_forwards_input() {
    if !has_root() {
        return;
    }
    // Start the launcher like a shell's background job, which ignores SIGINT.
    let mut node = TestLauncher::start_with(&["sh", "-c", "trap '' INT; exec \"$@\"", "sh"]);
    let task = start_idle_task(&mut node, "typed", SandboxMode::Restricted);
    let window = WindowSize {
        rows: 24,
        columns: 80,
    };
    let mut session = start_exec(&mut node, &task, &["sleep"], Some(window)).unwrap();
    assert_eq!(session.streams.len(), 1);
    let size = rustix::termios::tcgetwinsize(&session.streams[0]).unwrap();
    assert_eq!((size.ws_row, size.ws_col), (24, 80));
    session.streams[0].write_all(&[3]).unwrap(); // Ctrl-C, which only a controlling terminal turns into a signal
    assert!(matches!(
        next_event(&session.events),
        (ExecEvent::Ended(ExitCause::Signal(2)), _)
    ));
}

#[test]
fn invalid_exec_fails_with_error_code() {
    if !has_root() {
        return;
    }
    let mut node = TestLauncher::start();
    let task = start_idle_task(&mut node, "refuses", SandboxMode::Restricted);
    let mut assert_rejected = |change: &dyn Fn(&mut TaskSpec), code: LauncherErrorCode| {
        let mut spec = task.clone();
        change(&mut spec);
        let Err(error) = start_exec(&mut node, &spec, &["inspect"], None) else {
            panic!("the command ran; expected {code:?}")
        };
        assert_eq!(error.code, code, "{error}");
    };
    assert_rejected(
        &|spec| spec.user = "nobody-here".into(),
        LauncherErrorCode::Invalid,
    );
    assert_rejected(
        &|spec| spec.workdir = "/proc/self/fd/3".into(),
        LauncherErrorCode::Invalid,
    );
    assert_rejected(
        &|spec| spec.task = "unknown".to_owned().try_into().unwrap(),
        LauncherErrorCode::UnknownTask,
    );
    node.signal(&task.task, bulkhead_launcher_protocol::message::TaskSignal::Kill)
        .unwrap();
    node.wait_exit(&task.task);
    let Err(error) = start_exec(&mut node, &task, &["inspect"], None) else {
        panic!("the command ran in a task that has exited")
    };
    assert_eq!(error.code, LauncherErrorCode::WrongState);
}

#[test]
fn task_and_exec_leave_no_setuid_file_in_a_bind_mount_but_can_make_a_setgid_directory() {
    if has_root() {
        check_setuid_attempts(0, [0o755, 0o3775]);
    }
}

#[test]
fn task_under_the_seccomp_listener_of_a_container_manager_starts_and_leaves_no_setuid_file() {
    if !has_root() {
        return;
    }
    // The filter applies to this thread and its children. libseccomp keeps the listener open.
    let contained = std::thread::spawn(|| {
        let mut filter = ScmpFilterContext::new(ScmpAction::Allow).unwrap();
        filter.set_ctl_nnp(false).unwrap();
        let unused_call = ScmpSyscall::from_name("acct").unwrap();
        filter.add_rule(ScmpAction::Notify, unused_call).unwrap();
        filter.load().unwrap();
        check_setuid_attempts(libc::EPERM, [0o644, 0o755]);
    });
    contained.join().unwrap();
}

/// Makes a task and an exec command set setuid and setgid bits in a bind mount. Checks the result of each `chmod`, and the
/// modes that it leaves on a file and on a directory.
fn check_setuid_attempts(chmod_errno: i32, [file_mode, directory_mode]: [u32; 2]) {
    let mut node = TestLauncher::start();
    let shared = node.dir.path().canonicalize().unwrap().join("shared");
    // The directories `foreign` belong to the task's root.
    for (name, owner) in [
        ("", 1000),
        ("task", 1000),
        ("exec", 1000),
        ("task/foreign", 65_534),
        ("exec/foreign", 65_534),
    ] {
        fs::create_dir(shared.join(name)).unwrap();
        chown(shared.join(name), Some(owner), Some(owner)).unwrap();
    }
    let existing = shared.join("task/existing");
    fs::write(&existing, "").unwrap();
    chown(&existing, Some(1000), Some(1000)).unwrap();
    fs::set_permissions(&existing, Permissions::from_mode(0o6755)).unwrap();
    fs::write(
        node.dir.path().join("allowlist"),
        format!("{}\n", shared.display()),
    )
    .unwrap();
    node.kill_and_restart();

    let mut spec = node.spec(
        "main",
        vec![LayerArchiveBuilder::scratch()],
        &["setuid", "/data/task"],
    );
    spec.user = "1000:1000".into();
    spec.bind_mounts = vec![BindMount {
        source: shared.display().to_string(),
        path: "/data".into(),
        read_only: false,
    }];
    let of_task = node.run(&spec).1;
    (spec.task, spec.argv) = (support::task("idle"), vec!["/probe".into(), "sleep".into()]);
    node.start_task(&spec).unwrap();
    // The launcher does not rely on the request to name the task's bind mounts.
    (spec.bind_mounts, spec.writable) = (Vec::new(), true);
    let exec = start_exec(&mut node, &spec, &["setuid", "/data/exec"], None);
    let of_exec = exec.unwrap().finish().0;

    let mode = |name: &str| fs::metadata(shared.join(name)).unwrap().mode() & 0o7777;
    for (directory, output) in [("task", of_task), ("exec", of_exec)] {
        let mut expected = String::new();
        for (kind, expected_mode) in [("file", file_mode), ("directory", directory_mode)] {
            for way in ["absolute", "relative", "descriptor", "procfs"] {
                let name = format!("{directory}/{kind}-{way}");
                assert_eq!(mode(&name), expected_mode, "{name}: {output}");
                expected += &format!("{kind}-{way} {chmod_errno}\n");
            }
        }
        let denied = libc::EPERM;
        expected += &format!("open {denied}\nmknod {denied}\nforeign {denied}\n");
        assert_eq!(output, expected, "{directory}");
    }
    let host_flags = rustix::fs::statvfs(&shared).unwrap().f_flag;
    let is_harmless = host_flags.contains(rustix::fs::StatVfsMountFlags::NOSUID);
    assert_eq!(mode("task/existing"), if is_harmless { 0o6755 } else { 0o755 });
    // The task's process has recorded that the scan was complete, although it has no privileges on the host.
    let records = fs::read_dir(node.data().join("launcher/scanned-paths"));
    let records = records.into_iter().flatten();
    let lengths = Vec::from_iter(records.map(|record| record.unwrap().metadata().unwrap().len()));
    assert_eq!(lengths, Vec::from_iter((!is_harmless).then_some(1_u64)));
}
