//! Behavior that depends on the kernel version. `tests/guest/kernel.sh` also runs these tests on Linux 6.1.
#![allow(clippy::unwrap_used, reason = "a test fails when a step fails")]

#[path = "kernel/container.rs"]
mod container;
mod support;

use bulkhead_launcher_protocol::message::{ExitCause, SandboxMode, TaskNetworkConfig, TaskSpec};
use bulkhead_test_requirements::{has, has_root};
use std::fs;
use support::{LayerArchiveBuilder, TestLauncher, rootless};

#[test]
fn task_with_an_address_has_eth0() {
    if !has_root() {
        return;
    }
    let mut node = TestLauncher::start();
    let mut spec = node.spec("ethernet", vec![LayerArchiveBuilder::scratch()], &["inspect"]);
    spec.network = Some(TaskNetworkConfig {
        address: [10, 64, 0, 7].into(),
        dns_server: [127, 0, 0, 11].into(),
        names: Vec::new(),
        open: Vec::new(),
        required: false,
        workload_api: false,
    });
    node.start_task(&spec).unwrap();
    node.wait_exit(&spec.task);
    let (output, _) = node.log(&spec.task);
    assert!(output.contains(r#""interfaces":["lo","eth0"]"#), "{output}");
}

#[test]
fn tests_in_this_file_also_pass_with_a_rootless_launcher() {
    rootless::repeat(&[
        "task_with_an_address_has_eth0",
        "main_process_of_a_task_can_create_threads",
        "container::sys_describes_the_cpus_and_the_tasks_interfaces_but_no_devices",
        "container::streams_work_as_under_docker",
        "container::tmpfs_has_the_requested_mode_owner_and_exec",
        "startup_sandbox_check_passes_and_cleans_up_after_itself",
        "writable_root_file_system_allows_replacing_a_directory_of_the_image",
        "root_user_cannot_modify_system_directories_even_if_the_root_file_system_is_writable",
    ]);
}

#[test]
fn main_process_of_a_task_can_create_threads() {
    if !has_root() {
        return;
    }
    let mut node = TestLauncher::start();
    let spec = node.spec("threads", vec![LayerArchiveBuilder::scratch()], &["threads", "4"]);
    let (exit, output, error) = node.run(&spec);
    assert_eq!(exit.cause, ExitCause::Code(0), "{error}");
    assert_eq!(output, "process 1 ran 4 threads\n");
}

fn writable_spec(node: &mut TestLauncher, arguments: &[&str]) -> TaskSpec {
    let image = LayerArchiveBuilder::scratch().file("cache/nested/file", b"content", 0o644);
    TaskSpec {
        sandbox: SandboxMode::Baseline,
        writable: true,
        ..node.spec("writable", vec![image], arguments)
    }
}

#[test]
fn writable_root_file_system_allows_replacing_a_directory_of_the_image() {
    if !has_root() {
        return;
    }
    assert_replaces_directory(TestLauncher::start());
}

#[test]
fn root_user_cannot_modify_system_directories_even_if_the_root_file_system_is_writable() {
    if !has_root() {
        return;
    }
    let mut node = TestLauncher::start();
    let image = LayerArchiveBuilder::scratch()
        .file("usr/bin/sh", b"shell", 0o755)
        .file("usr/lib/libc.so", b"library", 0o644)
        .file("usr/share/page", b"page", 0o644)
        .symlink("bin", "usr/bin")
        .symlink("lib", "/usr/lib")
        .symlink("lib64", "/");
    let protected = ["/bin/sh", "/usr/bin/sh", "/lib/libc.so", "/usr/local/sbin/sh"];
    let writable = ["/usr/share/page", "/etc/new", "/new"];
    let arguments = [&["tamper"][..], &protected, &writable].concat();
    let mut spec = node.spec("protected", vec![image], &arguments);
    (spec.sandbox, spec.writable) = (SandboxMode::Baseline, true);
    let denied =
        protected.map(|path| format!("{path}: read-only filesystem or storage medium, 0 parents moved\n"));
    let allowed = writable.map(|path| format!("{path}: written, 0 parents moved\n"));
    assert_eq!(node.run(&spec).1, denied.concat() + &allowed.concat());

    spec.task = support::task("unprotected");
    spec.options.writable_system_directories = true;
    let output = node.run(&spec).1;
    assert!(
        output.starts_with("/bin/sh: written, 1 parents moved"),
        "{output}"
    );
}

#[test]
fn writable_root_file_system_works_without_loop_devices() {
    if !has_root() {
        return;
    }
    // The launcher uses no loop device if it cannot see the features of ext4.
    let script = r#"[ ! -d /sys/fs/ext4 ] || mount -t tmpfs tmpfs /sys/fs/ext4; exec "$@""#;
    let mut node = TestLauncher::start_with(&["unshare", "--mount", "sh", "-c", script, "sh"]);
    assert!(!node.host_info().volume_sizes);
    assert_replaces_directory(node);
}

fn assert_replaces_directory(mut node: TestLauncher) {
    let mut spec = writable_spec(&mut node, &["replace-directory", "/cache"]);
    for (name, memory_bytes) in [("large", 1 << 40), ("small", 8 << 20)] {
        spec.task = support::task(name);
        spec.limits.memory_bytes = memory_bytes;
        let (exit, output, error) = node.run(&spec);
        assert_eq!(exit.cause, ExitCause::Code(0), "{error}");
        assert_eq!(output, "0 entries\n");
        node.remove(&spec.task).unwrap();
    }
    // The launcher removes a layer that is stored in a volume in the background.
    let volumes = node.data().join("launcher/volumes");
    while fs::read_dir(&volumes).unwrap().next().is_some() {
        node.tasks();
    }
}

#[test]
fn writable_root_file_system_is_limited_to_half_of_the_memory_limit() {
    if !has_root() {
        return;
    }
    let mut node = TestLauncher::start();
    let host_info = node.host_info();
    let has_size_limits = host_info.tmpfs_xattrs || host_info.volume_sizes;
    if !has("Linux 6.6 or loop devices", has_size_limits) {
        return;
    }
    let mut spec = writable_spec(&mut node, &["fill", "/large"]);
    spec.limits.memory_bytes = 32 << 20;
    let (exit, output, error) = node.run(&spec);
    assert!(error.contains("No space left"), "{exit:?} {error}");
    let written_bytes: u64 = output.trim().parse().unwrap();
    assert!((12 << 20..=16 << 20).contains(&written_bytes), "{written_bytes}");
}

#[test]
fn task_that_fills_the_disk_with_its_writable_layer_is_stopped() {
    if !has_root() {
        return;
    }
    // Since Linux 6.6, the layer is in memory.
    let host_info = TestLauncher::start().host_info();
    if host_info.tmpfs_xattrs || !has("loop devices", host_info.volume_sizes) {
        return;
    }
    // $3 is the value of --data.
    let script = r#"mkdir -m 700 "$3/launcher" && mke2fs -q -t ext4 -b 4096 -m 0 "$3/disk" 400M >/dev/null &&
        mount -o loop "$3/disk" "$3/launcher" && exec "$@""#;
    let mut node = TestLauncher::start_with(&["unshare", "--mount", "sh", "-c", script, "sh"]);
    let mut spec = writable_spec(&mut node, &["grow", "/large", "256"]);
    spec.limits.memory_bytes = 2 << 30;
    node.start_task(&spec).unwrap();
    let exit = node.wait_exit(&spec.task);
    assert!(exit.message.contains("have filled the disk"), "{exit:?}");
    node.remove(&spec.task).unwrap();
    // Dropping the node lists this directory, which is otherwise visible only to the launcher.
    fs::create_dir_all(node.data().join("launcher/tasks")).unwrap();
}

#[test]
fn task_supervisor_sets_its_own_process_name() {
    if !has_root() {
        return;
    }
    let mut node = TestLauncher::start();
    let spec = node.spec("named", vec![LayerArchiveBuilder::scratch()], &["sleep"]);
    let pid = node.start_task(&spec).unwrap().pid;
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let parent = status.lines().find_map(|line| line.strip_prefix("PPid:\t"));
    let name = fs::read_to_string(format!("/proc/{}/comm", parent.unwrap())).unwrap();
    // The kernel keeps the first 15 bytes of a name.
    assert_eq!(name, "bulkhead-superv\n");
}

#[test]
fn startup_sandbox_check_passes_and_cleans_up_after_itself() {
    if !has_root() {
        return;
    }
    // Dropping the node checks that no cgroup remains.
    let mut node = TestLauncher::start();
    assert_eq!(node.host_info().sandbox_error, None);
    assert_eq!(node.tasks(), []);
    assert!(!node.data().join("launcher/sandbox.check").exists());
}

#[test]
fn startup_check_reports_a_data_directory_that_does_not_support_idmapped_mounts() {
    if !has_root() {
        return;
    }
    // No kernel supports id-mapped mounts of ramfs. $3 is the value of --data.
    let script = r#"mkdir "$3/launcher" && mount -t ramfs -o mode=700 ramfs "$3/launcher" && exec "$@""#;
    let mut node = TestLauncher::start_with(&["unshare", "--mount", "sh", "-c", script, "sh"]);
    // The launcher's directories are visible only in its mount namespace, and dropping the node lists this one.
    fs::create_dir(node.data().join("launcher/tasks")).unwrap();
    let error = node.host_info().sandbox_error.expect("the check fails");
    assert!(error.contains("the data directory is on ramfs"), "{error}");
    assert!(error.contains("move it to ext4"), "{error}");
}

#[test]
#[ignore = "the root must be an initramfs; tests/guest/kernel-init runs this test"]
fn startup_sandbox_check_fails_if_the_host_root_is_an_initramfs() {
    let error = TestLauncher::start()
        .host_info()
        .sandbox_error
        .expect("the check fails");
    assert!(error.contains("the root file system is an initramfs"), "{error}");
}
