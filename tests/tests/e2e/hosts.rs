//! Tests that run `init` and `join` on bare hosts. Each host has its own network namespace, and its daemons start as
//! the packaged systemd units do. The test's thread is the administrator's machine, at 192.0.2.1.

mod addresses;
mod golden;
mod upgrade;

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Command;

use bulkhead_harness::namespace::NetworkBridge;
use bulkhead_harness::{BareHost, TestMachine};
use bulkhead_tests::{CommandOutput, TestCluster, bin_dir, eventually};

/// Runs `test` in its own namespaces, with the CLI of this build and the bridge `lan`. Checks for leaks afterward.
fn on_lan(test: impl FnOnce(&Cli<'_>, &NetworkBridge) + Send) {
    TestCluster::empty().run_isolated(|cluster| {
        let _logs = PrintLogsOnPanic(cluster.directory());
        let lan = NetworkBridge::add("lan", Ipv4Addr::new(192, 0, 2, 1)).expect("add the bridge");
        let cli = Cli {
            cluster,
            bin_dir: bin_dir(),
        };
        test(&cli, &lan);
    });
}

/// A guard that prints the end of the logs of the hosts in a directory, if the test fails.
struct PrintLogsOnPanic<'a>(&'a Path);

impl Drop for PrintLogsOnPanic<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", bash(self.0, "tail -n 15 */*.log").out);
        }
    }
}

/// The administrator's CLI, from one release. Its helpers use spellings that release 0.1.0 also knows.
struct Cli<'a> {
    cluster: &'a TestCluster,
    bin_dir: PathBuf,
}

impl Cli<'_> {
    /// Returns the test's scratch directory, in which the CLI runs.
    fn directory(&self) -> &Path {
        self.cluster.directory()
    }

    fn run_with_input(&self, line: &str, input: &[u8]) -> CommandOutput {
        let mut command = self.cluster.binary_in(&self.bin_dir, "bulkhead");
        CommandOutput::run(command.args(line.split_whitespace()), input)
    }

    fn run(&self, line: &str) -> CommandOutput {
        self.run_with_input(line, b"")
    }

    fn ok(&self, line: &str) -> String {
        self.run(line).success()
    }

    fn output(&self, line: &str) -> Result<String, String> {
        printed(&self.run(line))
    }

    /// Creates a host that has the binaries of this release. `octet` is the last octet of its address.
    fn add_host(&self, name: &str, bridge: &NetworkBridge, octet: u8) -> BareHost {
        BareHost::new(self.directory(), name, bridge, octet, &self.bin_dir).expect("create the host")
    }

    /// Starts the host's manager, and creates a cluster on it.
    fn init(&self, host: &mut BareHost, advertise: &str) {
        host.start_manager().expect("start the manager");
        let (socket, name) = (socket_flag(&host.manager), &host.manager.name);
        self.ok(&format!(
            "cluster init {socket} --advertise {advertise} --name {name}"
        ));
    }

    fn join_manager(&self, host: &mut BareHost) {
        host.start_manager().expect("start the manager");
        self.join(
            &host.manager,
            "manager",
            &format!("--advertise {}", host.manager.ip),
        );
    }

    fn join_worker(&self, host: &mut BareHost, flags: &str) {
        host.start_worker(&[]).expect("start the worker");
        self.join(&host.worker, "worker", flags);
    }

    fn join(&self, daemon: &TestMachine, role: &str, flags: &str) {
        let token = self.ok(&format!("cluster join-token create --role {role} -q"));
        let (socket, name) = (socket_flag(daemon), &daemon.name);
        let line = format!("cluster join {socket} --token-file - --name {name} {flags}");
        self.run_with_input(&line, token.as_bytes()).success();
    }

    fn pack_probe(&self) {
        let probe = self.bin_dir.join("bulkhead-probe");
        self.ok(&format!("image pack {} -t probe:1", probe.display()));
    }

    /// Returns a field of a node, such as `Address`.
    fn node_field(&self, node: &str, field: &str) -> Result<String, String> {
        self.output(&format!("node ls --filter name={node} --format {{{{.{field}}}}}"))
    }
}

fn socket_flag(daemon: &TestMachine) -> String {
    format!("--socket {}", daemon.socket().display())
}

fn log_of(daemon: &TestMachine) -> String {
    let log = std::fs::read(daemon.log()).expect("read the log");
    String::from_utf8_lossy(&log).into_owned()
}

/// Runs a script in `directory`. The script ends at the first command that fails.
fn bash(directory: &Path, script: &str) -> CommandOutput {
    let mut command = Command::new("bash");
    command.args(["-e", "-o", "pipefail", "-c", script]);
    CommandOutput::run(command.current_dir(directory), b"")
}

/// Sends a GET request, and returns the response body.
fn curl(url: &str, max_seconds: u32) -> Result<String, String> {
    let mut command = Command::new("curl");
    command.args(["-sS", "--noproxy", "*", "--max-time"]);
    command.arg(max_seconds.to_string()).arg(format!("http://{url}"));
    printed(&CommandOutput::run(&mut command, b""))
}

/// Returns all that a command printed if it succeeded, and a description of its failure otherwise.
fn printed(output: &CommandOutput) -> Result<String, String> {
    if output.code != 0 {
        return Err(output.describe());
    }
    Ok(format!("{}{}", output.out, output.err).trim().to_owned())
}

fn until_equal(what: &str, expected: &str, read: impl Fn() -> Result<String, String>) {
    eventually(what, || {
        let text = read()?;
        (text == expected)
            .then_some(())
            .ok_or(format!("expected '{expected}', got '{text}'"))
    });
}

fn until_contains(what: &str, expected: &str, read: impl Fn() -> Result<String, String>) {
    eventually(what, || {
        let text = read()?;
        text.contains(expected).then_some(()).ok_or(text)
    });
}
