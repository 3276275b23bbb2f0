//! Tests that a task looks like a container. The suite `differential` compares it with Docker in full.

use crate::support::{LayerArchiveBuilder, TestLauncher};
use bulkhead_launcher_protocol::message::{ExitCause, SandboxMode, TaskSpec, Tmpfs, Ulimit};
use bulkhead_test_requirements::has_root;

/// Runs the probe with a changed spec, and returns its stdout and stderr.
fn run(node: &mut TestLauncher, command: &str, change: impl FnOnce(&mut TaskSpec)) -> (String, String) {
    let arguments: Vec<&str> = command.split_whitespace().collect();
    let name = format!("probe-{}", node.tasks().len());
    let mut spec = node.spec(&name, vec![LayerArchiveBuilder::scratch()], &arguments);
    change(&mut spec);
    node.start_task(&spec).unwrap();
    let exit = node.wait_exit(&spec.task);
    let log = node.log(&spec.task);
    assert_eq!(exit.cause, ExitCause::Code(0), "{command}: {log:?}");
    log
}

#[test]
fn sys_describes_the_cpus_and_the_tasks_interfaces_but_no_devices() {
    if !has_root() {
        return;
    }
    let command = "cat /sys/devices/system/cpu/possible /sys/class/net/lo/statistics/tx_packets
        /sys/devices/system/cpu/vulnerabilities/meltdown /sys/kernel/notes /sys/block";
    let (output, _) = run(&mut TestLauncher::start(), command, |_| ());
    let cpus = std::fs::read_to_string("/sys/devices/system/cpu/possible").unwrap();
    assert_eq!(output, cpus + "0\nNotFound\nNotFound\nNotFound\n");
}

#[test]
fn tmp_is_executable_unless_it_is_a_declared_tmpfs() {
    if !has_root() {
        return;
    }
    let node = &mut TestLauncher::start();
    assert_eq!(run(node, "run-copy /tmp/a", |_| ()).0, "runs=true\n");
    let declare = |spec: &mut TaskSpec| {
        spec.tmpfs.push(Tmpfs {
            path: "/tmp".into(),
            size_bytes: 0,
            ..Default::default()
        })
    };
    assert_eq!(run(node, "run-copy /tmp/a", declare).0, "runs=false\n");
}

#[test]
fn tmpfs_has_the_requested_mode_owner_and_exec() {
    if !has_root() {
        return;
    }
    let node = &mut TestLauncher::start();
    for (path, exec) in [("/cache", false), ("/tmp", true), ("/dev/shm", true)] {
        let declare = |spec: &mut TaskSpec| {
            spec.user = "1000:1001".into();
            spec.tmpfs = vec![Tmpfs {
                path: path.into(),
                size_bytes: 0,
                mode: Some(0o750),
                owner: Some((1000, 1002)),
                exec,
            }];
        };
        let (listing, _) = run(node, &format!("keep {path} word"), declare);
        assert!(listing.starts_with("1000:1002 750\n"), "{path}: {listing}");
        let (output, _) = run(node, &format!("run-copy {path}/a"), declare);
        assert_eq!(output, format!("runs={exec}\n"), "{path}");
    }
}

#[test]
fn streams_work_as_under_docker() {
    if !has_root() {
        return;
    }
    let node = &mut TestLauncher::start();
    for (command, tty, open_stdin, expected) in [
        ("stdin", false, false, "terminal=false waits=false\n"),
        ("stdin", false, true, "terminal=false waits=true\n"),
        ("stdin", true, false, "terminal=true waits=true\r\n"),
        (
            "reopen-terminal",
            true,
            true,
            "/dev/tty\r\n/dev/console\r\n/dev/pts/0\r\n",
        ),
    ] {
        let (output, _) = run(node, command, |spec| {
            spec.user = "1000".into();
            (spec.options.tty, spec.options.open_stdin) = (tty, open_stdin);
        });
        assert_eq!(output, expected);
    }
    let (output, _) = run(node, "reopen-as-user", |spec| {
        spec.sandbox = SandboxMode::Baseline
    });
    assert_eq!(output, "reopened\n");
}

#[test]
fn init_has_the_environment_of_the_task_and_lets_it_read_that() {
    if !has_root() {
        return;
    }
    let node = &mut TestLauncher::start();
    for (sandbox, user) in [(SandboxMode::Baseline, "0"), (SandboxMode::Restricted, "1000")] {
        let (output, _) = run(node, "cat /proc/1/cmdline /proc/1/environ", |spec| {
            (spec.sandbox, spec.user) = (sandbox, user.into());
            spec.options.init = true;
        });
        assert!(output.starts_with("task-init\0"), "{output}");
        assert!(output.contains("\0HOSTNAME="), "{output}");
    }
}

#[test]
fn sysctl_or_ulimit_is_applied_or_reported() {
    if !has_root() {
        return;
    }
    let node = &mut TestLauncher::start();
    let command =
        "cat /proc/sys/kernel/shmmax /proc/sys/fs/mqueue/msg_max /proc/sys/net/ipv4/tcp_keepalive_time";
    let (output, error) = run(node, command, |spec| {
        let names = [
            "kernel.shmmax",
            "fs.mqueue.msg_max",
            "net.ipv4.tcp_keepalive_time",
        ];
        spec.options.sysctls = names.map(|name| (name.to_owned(), "77".to_owned())).to_vec();
        // No kernel allows an unlimited number of open files.
        spec.options.ulimits.push(Ulimit {
            name: "nofile".into(),
            soft: 64,
            hard: u64::MAX,
        });
    });
    assert_eq!(output, "77\n77\n77\n");
    assert!(error.contains("the ulimit nofile is "), "{error}");

    let maxima = node.host_info().max_ulimits;
    let (_, max) = maxima.into_iter().find(|(name, _)| name == "nofile").unwrap();
    let require = |spec: &mut TaskSpec, hard: u64| {
        spec.options.exact_ulimits = true;
        spec.options.ulimits.push(Ulimit {
            name: "nofile".into(),
            soft: 64,
            hard,
        });
    };
    let mut spec = node.spec("highest", vec![LayerArchiveBuilder::scratch()], &["exit"]);
    require(&mut spec, max);
    node.start_task(&spec).unwrap();
    let mut spec = node.spec("higher", vec![LayerArchiveBuilder::scratch()], &["exit"]);
    require(&mut spec, max + 1);
    let error = node.start_task(&spec).unwrap_err();
    assert!(error.message.contains(&format!("at most {max} ")), "{error}");

    // This one belongs to the host.
    let mut spec = node.spec("global", vec![LayerArchiveBuilder::scratch()], &["exit"]);
    spec.options
        .sysctls
        .push(("net.core.netdev_max_backlog".into(), "77".into()));
    let error = node.start_task(&spec).unwrap_err();
    assert!(error.message.contains("net.core.netdev_max_backlog"), "{error}");
}
