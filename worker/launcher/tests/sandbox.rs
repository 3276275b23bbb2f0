//! Tests what a task can see and what it is denied, as reported by the probe from inside the sandbox.
#![allow(clippy::unwrap_used, reason = "a test fails when a step fails")]

mod support;

use bulkhead_launcher_protocol::message::{
    ExitCause, FileOwner, LauncherErrorCode, LauncherReply, NetworkDestination, Request, SandboxMode,
    SecretFile, TaskNetworkConfig, TaskSpec, TaskVolumeMount, Tmpfs, WORKLOAD_API_PATH,
};
use bulkhead_test_requirements::has_root;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::OwnedFd;
use support::{LayerArchiveBuilder, TestLauncher, rootless};

/// The only parts of `/sys` that a task may see.
const SYS_MOUNTS: [&str; 7] = [
    "/sys/class/net",
    "/sys/devices/system/cpu",
    "/sys/devices/system/node",
    "/sys/devices/virtual/net",
    "/sys/fs/cgroup",
    "/sys/kernel/mm/hugepages",
    "/sys/kernel/mm/transparent_hugepage",
];

/// Repeats the tests in this file with a rootless launcher, whose tasks must be isolated from the host's
/// users in the same way.
#[test]
fn tests_in_this_file_also_pass_with_a_rootless_launcher() {
    rootless::repeat(&[
        "task_starts_with_exactly_the_specified_environment",
        "mounts_and_devices_leak_no_host_path",
        "only_declared_paths_are_writable",
        "root_user_in_a_baseline_sandbox_has_no_privileges_outside_its_container",
        "dangerous_system_calls_are_denied_in_every_sandbox",
        "secrets_are_read_only_files_owned_by_task_user",
        "configs_are_mounted_read_only_at_requested_paths",
        "task_fails_to_start_if_the_launcher_receives_secret_data_of_the_wrong_length",
        "mount_replaces_an_image_symlink_at_its_mount_point_instead_of_following_it",
        "user_or_working_directory_that_would_escape_the_sandbox_is_rejected",
        "memory_and_pids_limits_are_enforced_and_the_exit_message_names_the_flag_to_raise",
        "task_can_reopen_its_standard_streams_and_its_log_stays_within_the_size_limit",
        "inspect_reports_effective_sandbox_profile",
        "socket_created_by_the_launcher_for_a_task_is_in_the_tasks_network_namespace",
    ]);
}

#[test]
fn task_starts_with_exactly_the_specified_environment() {
    if !has_root() {
        return;
    }
    let mut node = TestLauncher::start();
    let mut spec = node.spec(
        "view",
        vec![LayerArchiveBuilder::scratch().directory("srv", 0o755)],
        &["inspect"],
    );
    spec.env = vec![("GREETING".into(), "hello world".into())];
    spec.workdir = "/srv".into();
    spec.user = "1000:1001".into();
    let report = node.inspect_inside(&spec);

    let numbers: Vec<&Value> = report["descriptors"]
        .as_array()
        .unwrap()
        .iter()
        .map(|d| &d["number"])
        .collect();
    assert_eq!(numbers, [&json!(0), &json!(1), &json!(2)]);
    assert_eq!(report["descriptors"][0]["target"], "/dev/null");
    assert_eq!(report["env"], json!(["PATH", "HOSTNAME", "HOME", "GREETING"]));
    assert_eq!(report["args"], json!(["/probe", "inspect"]));
    assert_eq!(
        (&report["cwd"], &report["hostname"], &report["pid"]),
        (&json!("/srv"), &json!("probe-host"), &json!(1))
    );
    assert_eq!(report["processes"], json!([1]));
    assert_eq!(report["groups"], json!([1001]));
    let status = &report["status"];
    for set in ["CapInh", "CapPrm", "CapEff", "CapBnd", "CapAmb"] {
        assert_eq!(status[set], "0000000000000000", "{set}");
    }
    assert_eq!(
        (&status["NoNewPrivs"], &status["Seccomp"]),
        (&json!("1"), &json!("2"))
    );
    assert_eq!(
        (&status["Uid"], &status["Gid"]),
        (&json!("1000 1000 1000 1000"), &json!("1001 1001 1001 1001"))
    );
    // The launcher's own hard limit, capped at the default of container engines.
    let hard_limit = rustix::process::getrlimit(rustix::process::Resource::Nofile).maximum;
    let files = hard_limit.unwrap_or(u64::MAX).min(1 << 20);
    let hard_limit = rustix::process::getrlimit(rustix::process::Resource::Memlock).maximum;
    let locked = hard_limit.unwrap_or(u64::MAX).min(8 << 20);
    let limits = json!({"core": [0, 0], "open_files": [files, files], "locked_bytes": [locked, locked]});
    assert_eq!(report["limits"], limits);
    assert_eq!(report["memory_limit"], spec.limits.memory_bytes.to_string());
    assert!(
        report["cgroup"]
            .as_array()
            .unwrap()
            .iter()
            .filter(|l| l.as_str().unwrap().contains("memory"))
            .all(|l| l.as_str().unwrap().ends_with(":/"))
    );
}

#[test]
fn mounts_and_devices_leak_no_host_path() {
    if !has_root() {
        return;
    }
    let mut node = TestLauncher::start();
    let spec = node.spec("mounts", vec![LayerArchiveBuilder::scratch()], &["inspect"]);
    let report = node.inspect_inside(&spec);
    let mounts: Vec<String> = report["mounts"]
        .as_array()
        .unwrap()
        .iter()
        .map(|line| line.as_str().unwrap().to_owned())
        .collect();
    let data = node.data().display().to_string();
    for line in &mounts {
        assert!(!line.contains(&data) && !line.contains("bulkhead"), "{line}");
    }
    let mount_points: BTreeSet<&str> = mounts.iter().filter_map(|line| line.split(' ').nth(4)).collect();
    for path in &mount_points {
        let known = ["/", "/dev", "/proc", "/tmp"].contains(path)
            || path.starts_with("/dev/")
            || SYS_MOUNTS.iter().any(|mount| path.starts_with(mount))
            || path.starts_with("/proc/");
        assert!(known, "{path}");
    }
    let devices = [
        "core",
        "fd",
        "full c1:7",
        "mqueue",
        "null c1:3",
        "ptmx",
        "pts",
        "random c1:8",
        "shm",
        "stderr",
        "stdin",
        "stdout",
        "tty c5:0",
        "urandom c1:9",
        "zero c1:5",
    ];
    assert_eq!(report["devices"], json!(devices));
}

#[test]
fn only_declared_paths_are_writable() {
    if !has_root() {
        return;
    }
    let mut node = TestLauncher::start();
    let mut spec = node.spec(
        "writes",
        vec![
            LayerArchiveBuilder::scratch()
                .directory("etc", 0o777)
                .directory("bin", 0o777),
        ],
        &["inspect"],
    );
    spec.tmpfs = vec![Tmpfs {
        path: "/run".into(),
        size_bytes: 1 << 20,
        ..Default::default()
    }];
    let report = node.inspect_inside(&spec);
    for path in ["/tmp", "/dev/shm", "/run", "/dev/null"] {
        assert_eq!(report["write"][path], "ok", "{path}");
    }
    for path in ["/", "/etc", "/bin"] {
        assert!(
            report["write"][path]
                .as_str()
                .unwrap()
                .starts_with("Read-only file system"),
            "{path}: {}",
            report["write"][path]
        );
    }
    assert_isolated(
        &report,
        &["/tmp", "/dev/shm", "/run", "/dev/null", "/run/secrets"],
    );
}

/// Asserts what holds in every sandbox: only these paths are writable, nothing of the host is readable, and
/// no network is reachable.
#[track_caller]
fn assert_isolated(report: &Value, writable: &[&str]) {
    for (path, outcome) in report["write"].as_object().unwrap() {
        assert!(writable.contains(&path.as_str()) || outcome != "ok", "{path}");
    }
    for (path, outcome) in report["read"].as_object().unwrap() {
        assert!(outcome != "ok" || path == "/proc/1/environ", "{path} can be read");
    }
    assert_eq!(report["bind_80"], "ok");
    assert!(
        report["connect_loopback"]
            .as_str()
            .unwrap()
            .starts_with("Connection refused")
    );
    assert_eq!(report["interfaces"], json!(["lo"]));
}

#[test]
fn root_user_in_a_baseline_sandbox_has_no_privileges_outside_its_container() {
    if !has_root() {
        return;
    }
    let mut node = TestLauncher::start();
    let image = LayerArchiveBuilder::scratch()
        .directory("etc", 0o755)
        .directory("bin", 0o755);
    let mut spec = node.spec("baseline", vec![image], &["inspect"]);
    (spec.sandbox, spec.writable) = (SandboxMode::Baseline, true);
    let report = node.inspect_inside(&spec);
    // CHOWN, DAC_OVERRIDE, FOWNER, FSETID, KILL, SETGID, SETUID, SETPCAP, NET_BIND_SERVICE, SYS_CHROOT, MKNOD, AUDIT_WRITE.
    let sets = ["CapPrm", "CapEff", "CapBnd", "CapInh", "CapAmb"].map(|set| report["status"][set].clone());
    let (some, none) = (json!("00000000280405fb"), json!("0000000000000000"));
    assert_eq!(sets, [some.clone(), some.clone(), some, none.clone(), none]);
    assert_eq!(report["status"]["NoNewPrivs"], "1");
    for path in ["/", "/etc"] {
        assert_eq!(report["write"][path], "ok", "{path}");
    }
    let system = ["/", "/dev", "/etc", "/etc/hosts", "/run", "/run/secrets"];
    let writable_paths = [&system[..], &["/tmp", "/dev/shm", "/dev/null"]].concat();
    assert_isolated(&report, &writable_paths);

    spec = node.spec("user", vec![LayerArchiveBuilder::scratch()], &["inspect"]);
    (spec.sandbox, spec.user) = (SandboxMode::Baseline, "7".into());
    assert_eq!(node.inspect_inside(&spec)["status"]["CapPrm"], "0000000000000000");
}

#[test]
fn dangerous_system_calls_are_denied_in_every_sandbox() {
    if !has_root() {
        return;
    }
    let mut node = TestLauncher::start();
    for sandbox in [SandboxMode::Restricted, SandboxMode::Baseline] {
        // Run as the sandbox's root: a call that is denied to root is denied to every user.
        let mut spec = node.spec(
            &format!("calls-{sandbox:?}"),
            vec![LayerArchiveBuilder::scratch()],
            &["syscalls"],
        );
        spec.sandbox = sandbox;
        assert_system_calls_denied(&mut node, &spec);
    }
}

fn assert_system_calls_denied(node: &mut TestLauncher, spec: &TaskSpec) {
    let (_, output, error) = node.run(spec);
    let results: Value = serde_json::from_str(&output).unwrap_or_else(|_| panic!("{output} {error}"));
    for (name, outcome) in results.as_object().unwrap() {
        let expected = match name.as_str() {
            "clone3" | "fchmodat2" | "io_uring_setup" | "unknown" => "ENOSYS",
            "socket_alg" | "socket_alg_high" | "socket_packet" | "socket_vsock" => "EAFNOSUPPORT",
            "socket_audit" => "EPROTONOSUPPORT",
            "abi_x32" | "abi_i386" => "signal 31",
            // setpriv and ping need this call. It grants nothing, and a restricted task has no capability to keep.
            "keep_capabilities" => "allowed",
            // `chroot` stays within the task's root.
            "chroot" if spec.sandbox == SandboxMode::Baseline => "allowed",
            _ => "EPERM",
        };
        assert_eq!(outcome, expected, "{name}");
    }
    assert!(results.as_object().unwrap().len() > 50);
}

#[test]
fn secrets_are_read_only_files_owned_by_task_user() {
    if !has_root() {
        return;
    }
    let mut node = TestLauncher::start();
    let mut spec = node.spec(
        "secret",
        vec![LayerArchiveBuilder::scratch().symlink("run", "/tmp")],
        &["inspect"],
    );
    spec.user = "33:34".into();
    let large = vec![7; 500 * 1024];
    node.start_with_secrets(&spec, &[("db-password", b"hunter2"), ("large", &large)])
        .unwrap();
    assert_eq!(node.wait_exit(&spec.task).cause, ExitCause::Code(0));
    let report: Value = serde_json::from_str(&node.log(&spec.task).0).unwrap();
    let mut secrets = report["secrets"].as_array().unwrap().clone();
    secrets.sort_by_key(|secret| secret["name"].to_string());
    assert_eq!(secrets.len(), 2);
    let digest = "f52fbd32b2b3b86ff88ef6c490628285f482af15ddcb29541f94bcf526a3f6c7";
    let expected =
        json!({"name": "db-password", "mode": "0400", "uid": 33, "gid": 34, "length": 7, "sha256": digest});
    assert_eq!(secrets[0], expected);
    assert_eq!(secrets[1]["length"], 512_000);
    assert_ne!(report["write"]["/run/secrets"], "ok");
    let line = report["mounts"]
        .as_array()
        .unwrap()
        .iter()
        .find(|line| line.as_str().unwrap().contains(" /run/secrets "));
    let line = line.unwrap().as_str().unwrap();
    let unswapped = line.contains("noswap") || line.contains(" - ramfs ");
    assert!(line.contains(" ro,nosuid,nodev,noexec") && unswapped, "{line}");

    // An application that starts as root must be able to read its secrets after switching user.
    spec = TaskSpec {
        task: support::task("root"),
        sandbox: SandboxMode::Baseline,
        user: String::new(),
        ..spec
    };
    node.start_with_secrets(&spec, &[("db-password", b"hunter2")])
        .unwrap();
    node.wait_exit(&spec.task);
    let report: Value = serde_json::from_str(&node.log(&spec.task).0).unwrap();
    assert_eq!(report["secrets"][0]["mode"], "0444");
    assert_ne!(report["write"]["/run/secrets"], "ok");
}

#[test]
fn task_does_not_see_the_secrets_of_another_running_task() {
    if !has_root() {
        return;
    }
    let mut node = TestLauncher::start();
    let neighbor = node.spec("neighbor", vec![LayerArchiveBuilder::scratch()], &["sleep"]);
    node.start_with_secrets(&neighbor, &[("theirs", b"hunter2")])
        .unwrap();
    let spec = node.spec("curious", vec![LayerArchiveBuilder::scratch()], &["inspect"]);
    node.start_with_secrets(&spec, &[("mine", b"swordfish")]).unwrap();
    assert_eq!(node.wait_exit(&spec.task).cause, ExitCause::Code(0));
    let report: Value = serde_json::from_str(&node.log(&spec.task).0).unwrap();
    let secrets = report["secrets"].as_array().unwrap();
    assert_eq!(
        Vec::from_iter(secrets.iter().map(|secret| &secret["name"])),
        ["mine"]
    );
    assert!(
        !report["mounts"].to_string().contains("neighbor"),
        "{}",
        report["mounts"]
    );
}

#[test]
fn configs_are_mounted_read_only_at_requested_paths() {
    if !has_root() {
        return;
    }
    let mut node = TestLauncher::start();
    let layer = LayerArchiveBuilder::scratch()
        .directory("run", 0o755)
        .directory("var", 0o755)
        .symlink("var/run", "/run")
        .file("etc/app.conf", b"the image's", 0o644);
    let paths = [
        "/etc/app.conf",
        "/new/directory/x",
        "/var/run/y",
        "/tmp/z",
        "/data/w",
    ];
    let mut arguments = vec!["show"];
    arguments.extend(paths);
    let mut spec = node.spec("files", vec![layer], &arguments);
    spec.user = "33:34".into();
    spec.volumes = vec![TaskVolumeMount {
        volume: None,
        bytes: 0,
        must_exist: false,
        path: "/data".into(),
        read_only: false,
        no_copy: false,
        snapshot: false,
    }];
    let given = |path: &str, owner| SecretFile {
        name: "a".into(),
        size: 1,
        path: path.into(),
        owner,
    };
    let owner = FileOwner {
        uid: 33,
        gid: 34,
        mode: 0o440,
    };
    let owners = [None, Some(owner), None, None, None];
    spec.secrets = paths
        .iter()
        .zip(owners)
        .map(|(path, owner)| given(path, owner))
        .collect();
    node.start_with_values(&spec, &[b"1", b"2", b"3", b"4", b"5"])
        .unwrap();
    assert_eq!(node.wait_exit(&spec.task).cause, ExitCause::Code(0));
    let report = node.log(&spec.task).0;
    let expected = [
        "/etc/app.conf 444 0:0 sealed 1",
        "/new/directory/x 440 33:34 sealed 2",
        "/var/run/y 444 0:0 sealed 3",
        "/tmp/z 444 0:0 sealed 4",
        "/data/w 444 0:0 sealed 5",
    ];
    assert_eq!(report.lines().collect::<Vec<_>>(), expected);
}

#[test]
fn task_fails_to_start_if_the_launcher_receives_secret_data_of_the_wrong_length() {
    if !has_root() {
        return;
    }
    let mut node = TestLauncher::start();
    let spec = node.spec("cut", vec![LayerArchiveBuilder::scratch()], &["inspect"]);
    for value in [&b"short"[..], b"much too long"] {
        use std::io::Write;
        let spec = TaskSpec {
            secrets: vec![SecretFile {
                name: "a".into(),
                size: 8,
                ..Default::default()
            }],
            ..spec.clone()
        };
        let (mut ours, theirs) = std::os::unix::net::UnixStream::pair().unwrap();
        let id = node.send(Request::Start(Box::new(spec)), &[&theirs.into()]);
        ours.write_all(value).unwrap();
        drop(ours);
        assert_eq!(node.reply(id).unwrap_err().code, LauncherErrorCode::StartFailed);
    }
    assert!(node.tasks().is_empty());
}

#[test]
fn mount_replaces_an_image_symlink_at_its_mount_point_instead_of_following_it() {
    if !has_root() {
        return;
    }
    let mut node = TestLauncher::start();
    let image = LayerArchiveBuilder::scratch()
        .symlink("dev", "/tmp")
        .symlink("proc", "/tmp")
        .symlink("run", "/proc/self/cwd")
        .symlink("sys", "/tmp")
        .symlink("etc", "/tmp")
        .symlink("tmp", "/");
    let spec = node.spec("links", vec![image], &["inspect"]);
    let report = node.inspect_inside(&spec);
    assert_eq!(report["pid"], 1);
    assert_eq!(report["hostname"], "probe-host");
    assert_eq!(report["write"]["/dev/null"], "ok");
    assert_eq!(report["memory_limit"], spec.limits.memory_bytes.to_string());
    assert_ne!(report["write"]["/"], "ok");
}

#[test]
fn user_or_working_directory_that_would_escape_the_sandbox_is_rejected() {
    if !has_root() {
        return;
    }
    let mut node = TestLauncher::start();
    let image = LayerArchiveBuilder::scratch()
        .symlink("fd", "/proc/self/fd/7")
        .file("etc/passwd", b"web:x:33:34::/:/\n", 0o644);
    let spec = node.spec("users", vec![image], &["inspect"]);
    let mut assert_rejected = |change: &dyn Fn(&mut TaskSpec)| {
        let mut spec = spec.clone();
        change(&mut spec);
        let error = node.start_task(&spec).unwrap_err();
        assert_eq!(error.code, LauncherErrorCode::Invalid, "{error}");
        assert!(!error.message.contains("/tmp/"), "{error}");
    };
    for user in ["4294967296", "-1", "65535", "0 ", "nobody-here"] {
        assert_rejected(&|spec| spec.user = user.to_owned());
    }
    for directory in ["/proc/self/fd/3", "/fd", "/probe"] {
        assert_rejected(&|spec| spec.workdir = directory.to_owned());
    }
    let named = TaskSpec {
        user: "web".into(),
        ..spec.clone()
    };
    assert_eq!(node.inspect_inside(&named)["status"]["Uid"], "33 33 33 33");
    let elsewhere = TaskSpec {
        task: "elsewhere".to_owned().try_into().unwrap(),
        workdir: "/made/for/it".into(),
        ..spec
    };
    assert_eq!(node.inspect_inside(&elsewhere)["cwd"], "/made/for/it");
}

#[test]
fn memory_and_pids_limits_are_enforced_and_the_exit_message_names_the_flag_to_raise() {
    if !has_root() {
        return;
    }
    let mut node = TestLauncher::start();
    let hog = node.spec("hog", vec![LayerArchiveBuilder::scratch()], &["hog-memory"]);
    let (exit, output, _) = node.run(&hog);
    assert!(
        exit.out_of_memory && exit.message.contains("--limit-memory"),
        "{exit:?}"
    );
    assert_eq!(output, "taking memory\n");
    let bomb = node.spec("bomb", vec![LayerArchiveBuilder::scratch()], &["fork-bomb"]);
    let (exit, output, error) = node.run(&bomb);
    assert_eq!(exit.cause, ExitCause::Code(3), "{error}");
    assert!(
        output.starts_with("63 processes, then: Resource temporarily unavailable"),
        "{output}"
    );
    assert!(exit.message.contains("--limit-pids"), "{exit:?}");
}

#[test]
fn task_can_reopen_its_standard_streams_and_its_log_stays_within_the_size_limit() {
    if !has_root() {
        return;
    }
    let mut node = TestLauncher::start();
    let mut spec = node.spec("reopen", vec![LayerArchiveBuilder::scratch()], &["reopen"]);
    spec.user = "1000".into();
    let (exit, output, error) = node.run(&spec);
    assert_eq!(
        (exit.cause, output.as_str(), error.as_str()),
        (ExitCause::Code(0), "reopened\n", "reopened too\n")
    );

    let mut spec = node.spec(
        "chatty",
        vec![LayerArchiveBuilder::scratch()],
        &["lines", "100000", "100"],
    );
    spec.limits.log_bytes = 1 << 20;
    let (exit, output, _) = node.run(&spec);
    assert_eq!(exit.cause, ExitCause::Code(0));
    assert!(
        output.len() > 256 << 10 && output.len() <= 1 << 20,
        "{}",
        output.len()
    );
}

#[test]
fn inspect_reports_effective_sandbox_profile() {
    if !has_root() {
        return;
    }
    let mut node = TestLauncher::start();
    let spec = node.spec("profile", vec![LayerArchiveBuilder::scratch()], &["sleep"]);
    let status = node.start_task(&spec).unwrap();
    let LauncherReply::Profile(profile) = node
        .request(Request::Inspect {
            task: spec.task.clone(),
        })
        .unwrap()
        .0
    else {
        panic!("not a profile")
    };
    let line = |name: &str| {
        profile
            .status
            .iter()
            .find(|(n, _)| n == name)
            .map(|(_, value)| value.as_str())
    };
    assert_eq!(line("CapEff"), Some("0000000000000000"));
    assert_eq!((line("NoNewPrivs"), line("Seccomp")), (Some("1"), Some("2")));
    let [inside, outside, count] = profile.uid_map[0];
    let is_expected_range = if rootless::is_rootless() {
        outside == 0x7000_0000 // the only range that a rootless launcher has
    } else {
        outside >= 0x7001_0000
    };
    assert!(inside == 0 && is_expected_range && count == 65_535);
    for (kind, inode) in &profile.namespaces {
        use std::os::unix::fs::MetadataExt;
        let host = std::fs::metadata(format!("/proc/self/ns/{kind}")).unwrap().ino();
        assert_ne!(host, *inode, "{kind}");
    }
    assert!(
        profile
            .limits
            .iter()
            .any(|(name, value)| name == "pids.max" && value == "64"),
        "{:?}",
        profile.limits
    );
    let score = std::fs::read_to_string(format!("/proc/{}/oom_score_adj", status.pid)).unwrap();
    assert_eq!(score.trim(), "500");
}

#[test]
fn socket_created_by_the_launcher_for_a_task_is_in_the_tasks_network_namespace() {
    if !has_root() {
        return;
    }
    let mut node = TestLauncher::start();
    let spec = node.spec("web", vec![LayerArchiveBuilder::scratch()], &["serve"]);
    node.start_task(&spec).unwrap();
    let mut response = String::new();
    // The application starts listening shortly after `execve`.
    while response.is_empty() {
        let (_, sockets) = node
            .request(Request::Sockets {
                task: spec.task.clone(),
                count: 2,
                datagrams: false,
            })
            .unwrap();
        assert_eq!(sockets.len(), 2);
        let socket = sockets.into_iter().next().unwrap();
        rustix::io::ioctl_fionbio(&socket, false).unwrap();
        // The socket is dual-stack IPv6.
        let address = std::net::SocketAddr::new(Ipv4Addr::LOCALHOST.to_ipv6_mapped().into(), 80);
        if rustix::net::connect(&socket, &address).is_ok() {
            use std::io::{Read, Write};
            let mut stream = std::net::TcpStream::from(socket);
            stream.write_all(b"GET / HTTP/1.1\r\n\r\n").unwrap();
            stream.read_to_string(&mut response).unwrap();
        }
    }
    assert!(response.contains("hello from probe-host"), "{response}");
}

#[test]
fn task_connects_only_to_allowed_destinations() {
    if !has_root() || rootless::is_rootless() {
        return;
    }
    let mut node = TestLauncher::start();
    let at = |last: u8, port: u16| NetworkDestination {
        address: Ipv4Addr::new(10, 72, 0, last),
        port,
    };
    let calls = [
        "call",
        "api:81",
        "udp:api:81",
        "udp:other:80",
        "udp:api:80",
        "udp:any:9",
        "api:80",
        WORKLOAD_API_PATH,
    ];
    let mut spec = node.spec("caller", vec![LayerArchiveBuilder::scratch()], &calls);
    let names = [("api", 1), ("any", 2), ("other", 3)];
    spec.network = Some(TaskNetworkConfig {
        address: Ipv4Addr::new(10, 64, 0, 7),
        dns_server: Ipv4Addr::new(10, 64, 0, 1),
        names: names
            .map(|(name, last)| (name.to_owned(), at(last, 0).address))
            .into(),
        open: vec![at(1, 80), at(2, 0)],
        required: true,
        workload_api: true,
    });
    node.start_task(&spec).unwrap();
    let task = spec.task.clone();
    let (_, sockets) = node.request(Request::MeshSockets { task: task.clone() }).unwrap();
    for socket in &sockets {
        rustix::io::ioctl_fionbio(socket, false).unwrap();
    }
    let [listener, datagrams, raw, .., workload_api] = <[_; 8]>::try_from(sockets).unwrap();
    // The test acts as the proxy. The handshake waits for its decision, even for an allowed destination.
    let syn = receive_syn(&raw);
    let (client, service, segment) = (&syn[12..16], &syn[16..20], &syn[20..]);
    let acknowledged = u32::from_be_bytes(segment[4..8].try_into().unwrap()).wrapping_add(1);
    let reset = [
        &segment[2..4],
        &segment[0..2],
        &[0; 4],
        &acknowledged.to_be_bytes(),
        &[0x50, 0x14, 0, 0, 0, 0, 0, 0],
    ];
    send_packet(&raw, IPPROTO_TCP, service, client, reset.concat());
    let datagrams = std::net::UdpSocket::from(datagrams);
    for destination in [at(1, 80), at(2, 9)] {
        let (_, from) = datagrams.recv_from(&mut [0; 64]).unwrap();
        let header = [destination.port, from.port(), 10, 0]
            .map(u16::to_be_bytes)
            .concat();
        send_packet(
            &raw,
            IPPROTO_UDP,
            &destination.address.octets(),
            client,
            [&header[..], b"hi"].concat(),
        );
    }
    let (reply, _) = node
        .request(Request::DeniedTraffic { task: task.clone() })
        .unwrap();
    let LauncherReply::DeniedTraffic(denied) = reply else {
        panic!("unexpected reply");
    };
    let denied: BTreeSet<_> = denied
        .iter()
        .map(|entry| (entry.destination, entry.datagrams, entry.count))
        .collect();
    assert_eq!(
        denied,
        BTreeSet::from([(at(1, 81), true, 1), (at(3, 80), true, 1)])
    );
    // A SYN that the proxy sends again reaches the listener, with the original addresses.
    let syn = std::iter::repeat_with(|| receive_syn(&raw))
        .find(|syn| syn[22..24] == 80_u16.to_be_bytes())
        .unwrap();
    send_packet(&raw, IPPROTO_TCP, &syn[12..16], &syn[16..20], syn[20..].to_vec());
    let (mut stream, from) = std::net::TcpListener::from(listener).accept().unwrap();
    let local = stream.local_addr().unwrap();
    assert_eq!(
        (local.ip().to_canonical(), local.port()),
        (at(1, 80).address.into(), 80)
    );
    assert_eq!(from.ip().to_canonical().to_string(), "10.64.0.7");
    assert!(stream.read(&mut [0; 64]).unwrap() > 0); // closing with unread data would reset the connection
    stream.write_all(b"welcome\n").unwrap();
    drop(stream);
    let workload_api = std::os::unix::net::UnixListener::from(workload_api);
    let (mut stream, _) = workload_api.accept().unwrap();
    assert!(stream.read(&mut [0; 64]).unwrap() > 0);
    stream.write_all(b"certified\n").unwrap();
    drop(stream);
    node.wait_exit(&task);
    let (output, _) = node.log(&task);
    let expected = [
        "api:81 connection refused",
        "udp:api:81 connection refused",
        "udp:other:80 connection refused",
        "udp:api:80 hi",
        "udp:any:9 hi",
        "api:80 welcome",
        "/workload-api.sock certified",
    ];
    assert_eq!(output.lines().collect::<Vec<_>>(), expected);
}

const IPPROTO_TCP: u8 = 6;
const IPPROTO_UDP: u8 = 17;

/// Returns the next IPv4 packet from a task's raw socket.
fn receive_syn(raw: &OwnedFd) -> Vec<u8> {
    let mut packet = [0; 128];
    let length = rustix::io::read(raw, &mut packet).unwrap();
    packet[..length].to_vec()
}

/// Sends an IPv4 packet into a task's network. A TCP segment gets its checksum (RFC 1071), and UDP needs none.
fn send_packet(raw: &OwnedFd, protocol: u8, from: &[u8], to: &[u8], mut segment: Vec<u8>) {
    if protocol == IPPROTO_TCP {
        segment[16..18].fill(0);
        let pseudo_header = [from, to, &[0, protocol, 0, u8::try_from(segment.len()).unwrap()]].concat();
        let words = pseudo_header.chunks(2).chain(segment.chunks(2));
        let sum: u32 = words
            .map(|word| u32::from(word[0]) << 8 | u32::from(word[1]))
            .sum();
        let checksum = !u16::try_from(sum % 0xffff).unwrap();
        segment[16..18].copy_from_slice(&checksum.to_be_bytes());
    }
    let packet = [
        &[0x45, 0, 0, 0, 0, 0, 0, 0, 64, protocol, 0, 0],
        from,
        to,
        &segment,
    ]
    .concat();
    let target = SocketAddr::from((<[u8; 4]>::try_from(to).unwrap(), 0));
    rustix::net::sendto(raw, &packet, rustix::net::SendFlags::empty(), &target).unwrap();
}
