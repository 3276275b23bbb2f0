//! Tests of `--run-container`, with which the OS image runs a container without a worker.
#![allow(clippy::unwrap_used, reason = "a test fails when a step fails")]

mod support;

use bulkhead_os_protocol::container::{
    ArchiveCompression, CONFIG_FILE, ContainerConfig, ContainerLayer, ContainerMount,
};
use bulkhead_test_requirements::has_root;
use rustix::process::{Pid, Signal, kill_process};
use std::fs;
use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Output, Stdio};
use support::{LayerArchiveBuilder, diff_id, host_state_of};
use tempfile::TempDir;

/// The directory of a container whose image is the probe, and the data directory of its launcher.
struct TestContainer {
    directory: TempDir,
    config: ContainerConfig,
}

impl TestContainer {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let layer = LayerArchiveBuilder::scratch().bytes();
        fs::write(directory.path().join("layer"), &layer).unwrap();
        let config = ContainerConfig {
            name: "step".into(),
            layers: vec![ContainerLayer {
                file: "layer".into(),
                diff_id: diff_id(&layer).to_string(),
                compression: ArchiveCompression::None,
            }],
            command: Vec::new(),
            environment: Vec::new(),
            user: String::new(),
            working_dir: String::new(),
            stop_signal: 0,
            mounts: Vec::new(),
            host_network: false,
        };
        Self { directory, config }
    }

    fn start(&mut self, arguments: &str) -> Child {
        self.config.command = format!("/probe {arguments}")
            .split(' ')
            .map(str::to_owned)
            .collect();
        let path = self.directory.path();
        fs::write(path.join(CONFIG_FILE), serde_json::to_vec(&self.config).unwrap()).unwrap();
        let mut command = Command::new(env!("CARGO_BIN_EXE_bulkhead-launcher"));
        command
            .arg("--data")
            .arg(path.join("data"))
            .arg("--run-container")
            .arg(path);
        command
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap()
    }

    /// Starts a container that ignores SIGTERM, and waits until it runs.
    fn start_stubborn(&mut self) -> Child {
        let mut launcher = self.start("ignore-term");
        let mut line = String::new();
        BufReader::new(launcher.stdout.as_mut().unwrap())
            .read_line(&mut line)
            .unwrap();
        assert_eq!(line, "ready\n");
        launcher
    }

    fn wait(&self, launcher: Child) -> Output {
        let output = launcher.wait_with_output().unwrap();
        let left = host_state_of(&self.directory.path().join("data"));
        assert!(left.is_empty(), "{left:?}");
        output
    }

    fn run(&mut self, arguments: &str) -> Result<String, String> {
        let launcher = self.start(arguments);
        let output = self.wait(launcher);
        match output.status.success() {
            true => Ok(String::from_utf8(output.stdout).unwrap()),
            false => Err(String::from_utf8(output.stderr).unwrap()),
        }
    }
}

#[test]
fn foreground_container_runs_in_the_restricted_sandbox() {
    if !has_root() {
        return;
    }
    let report = TestContainer::new().run("inspect").unwrap();
    let report: serde_json::Value = serde_json::from_str(&report).unwrap();
    assert_eq!((&report["pid"], &report["hostname"]), (&1.into(), &"step".into()));
    for (field, expected) in [
        ("CapEff", "0000000000000000"),
        ("NoNewPrivs", "1"),
        ("Seccomp", "2"),
    ] {
        assert_eq!(report["status"][field], expected, "{field}");
    }
    let host_uid = report["uid_map"]
        .as_str()
        .unwrap()
        .split_whitespace()
        .nth(1)
        .unwrap();
    assert!(host_uid.parse::<u32>().unwrap() > 0x7000_0000, "{host_uid}");
    assert!(report["memory_limit"].as_str().unwrap().parse::<u64>().unwrap() < 1 << 50);
    let own_network = fs::read_link("/proc/self/ns/net").unwrap();
    assert!(
        !report["namespaces"]
            .to_string()
            .contains(own_network.to_str().unwrap())
    );
}

#[test]
fn foreground_launcher_fails_unless_its_container_exits_with_code_zero() {
    if !has_root() {
        return;
    }
    let mut container = TestContainer::new();
    let error = container.run("exit 3").unwrap_err();
    assert!(error.contains('3'), "{error}");
    assert_eq!(container.run("exit 0"), Ok(String::new()));
}

#[test]
fn foreground_container_writes_only_to_a_writable_bind_mount() {
    if !has_root() {
        return;
    }
    let mut container = TestContainer::new();
    let source = container.directory.path().join("shared");
    for (writable, word) in [(true, "first"), (false, "second")] {
        container.config.mounts = vec![ContainerMount {
            source: source.to_str().unwrap().to_owned(),
            target: "/shared".into(),
            writable,
        }];
        let _ = container.run(&format!("keep /shared {word}")); // the files on the host tell the result
    }
    let files = fs::read_dir(&source)
        .unwrap()
        .map(|entry| fs::read_to_string(entry.unwrap().path()));
    let content: String = files.flatten().collect();
    assert!(
        content.contains("first") && !content.contains("second"),
        "{content}"
    );
}

#[test]
fn symlink_of_another_container_does_not_redirect_the_source_of_a_mount() {
    if !has_root() {
        return;
    }
    let mut container = TestContainer::new();
    let [target, link] = ["target", "link"].map(|name| container.directory.path().join(name));
    fs::create_dir_all(target.join("private")).unwrap();
    std::os::unix::fs::symlink(&target, &link).unwrap();
    std::os::unix::fs::lchown(&link, Some(65_534), Some(65_534)).unwrap();
    for (name, writable, reason) in [("new", true, "could not create"), ("private", false, "symlink")] {
        container.config.mounts = vec![ContainerMount {
            source: link.join(name).to_str().unwrap().to_owned(),
            target: "/shared".into(),
            writable,
        }];
        let error = container.run("exit 0").unwrap_err();
        assert!(error.contains(reason), "{error}");
    }
    assert!(!target.join("new").exists());
}

#[test]
fn foreground_container_with_a_changed_layer_does_not_start() {
    if !has_root() {
        return;
    }
    let mut container = TestContainer::new();
    let changed = LayerArchiveBuilder::scratch().file("added", b"x", 0o644).bytes();
    fs::write(container.directory.path().join("layer"), changed).unwrap();
    let error = container.run("exit 0").unwrap_err();
    assert!(error.contains("sha256:"), "{error}");
}

#[test]
fn foreground_container_is_removed_after_sigterm_and_after_its_launcher_was_killed() {
    if !has_root() {
        return;
    }
    let mut container = TestContainer::new();
    container.config.stop_signal = 9;
    let mut killed = container.start_stubborn();
    killed.kill().unwrap();
    killed.wait().unwrap();

    let launcher = container.start_stubborn();
    kill_process(Pid::from_child(&launcher), Signal::TERM).unwrap();
    assert!(!container.wait(launcher).status.success());
}
