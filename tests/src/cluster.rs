//! A real test cluster, created and removed with `bulkhead dev`.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use bulkhead_harness::namespace::isolate_thread;
use nix::mount::{MsFlags, mount};
use serde_json::Value;

use crate::command_output::CommandOutput;
use crate::isolation::TestResourceReservation;
use crate::leaks::{self, ResourceLeakCheck};
use crate::wait::eventually;

/// The read timeout for a task's web server.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// The user ID that `as-non-root.sh` creates.
const NON_ROOT_UID: u32 = 77_300;
/// The number of lines of each log that a failed test prints.
const LOG_LINES: usize = 25;

/// Returns the directory of the binaries, which `make test` builds first. `BULKHEAD_BIN` overrides it.
pub fn bin_dir() -> PathBuf {
    let directory = std::env::var_os("BULKHEAD_BIN")
        .map(PathBuf::from)
        .unwrap_or_else(|| {
            // target/TRIPLE/debug/deps/test-binary
            let test = std::env::current_exe().expect("a test has a path");
            test.ancestors()
                .nth(2)
                .expect("the test binary is two directories down")
                .to_owned()
        });
    for name in [
        "bulkhead",
        "bulkhead-manager",
        "bulkhead-worker",
        "bulkhead-proxy",
        "bulkhead-launcher",
        "bulkhead-probe",
        "bulkhead-simulated-worker",
    ] {
        let hint = "run: cargo build --workspace --bins";
        assert!(directory.join(name).exists(), "{name} is not built; {hint}");
    }
    directory
}

/// A running test cluster. Dropping it stops the cluster and fails the test if anything leaked.
#[derive(Debug)]
pub struct TestCluster {
    slot: TestResourceReservation,
    /// Whether all commands run as a non-root user.
    rootless: bool,
    /// Whether `dev up` selects the shortest timeouts.
    has_fast_failover: bool,
}

impl TestCluster {
    /// Creates a cluster with the timeouts that users get, and waits until its nodes are ready.
    pub fn up(managers: u8, workers: u8) -> Self {
        Self::empty().with(managers, workers)
    }

    /// Like [`TestCluster::up`], with the shortest election and node timeouts, for a test that waits for them to expire.
    pub fn with_fast_failover(managers: u8, workers: u8) -> Self {
        let mut cluster = Self::empty();
        cluster.has_fast_failover = true;
        cluster.with(managers, workers)
    }

    /// Starts a test cluster like [`TestCluster::up`], but runs it as a non-root user that has the usual
    /// range of subordinate user IDs.
    pub fn up_rootless(managers: u8, workers: u8) -> Self {
        let mut cluster = Self::empty();
        cluster.rootless = true;
        std::os::unix::fs::chown(cluster.directory(), Some(NON_ROOT_UID), Some(NON_ROOT_UID))
            .expect("root can change the owner");
        // Like a home directory: no other user can enter it, including the worker's.
        let closed = std::os::unix::fs::PermissionsExt::from_mode(0o700);
        std::fs::set_permissions(cluster.directory(), closed).expect("root can change the mode");
        cluster.with(managers, workers)
    }

    fn with(self, managers: u8, workers: u8) -> Self {
        let cluster = self;
        cluster.ok(&format!("dev up --managers {managers} --workers {workers}"));
        eventually("workers are ready", || {
            let ready = cluster.ok("node ls -q --filter role=worker --filter state=ready");
            let count = ready.lines().count();
            (count == usize::from(workers))
                .then_some(())
                .ok_or(format!("{count} are ready"))
        });
        cluster
    }

    /// Like [`TestCluster::up`], with additional standby managers.
    pub fn with_standbys(managers: u8, workers: u8, standbys: u8) -> Self {
        let cluster = Self::empty();
        cluster.ok(&format!(
            "dev up --managers {managers} --workers {workers} --standbys {standbys}"
        ));
        cluster.until_all_ready();
        cluster
    }

    /// Reserves a directory and a loopback network for a test, but starts no nodes.
    pub fn empty() -> Self {
        let place = TestResourceReservation::acquire();
        Self {
            slot: place,
            rootless: false,
            has_fast_failover: false,
        }
    }

    /// Runs `test` on a thread with its own network, mount and UTS namespaces, and removes the cluster there.
    pub fn run_isolated(self, test: impl FnOnce(&Self) + Send) {
        std::thread::scope(|scope| {
            scope.spawn(move || {
                isolate_thread().expect("root can create namespaces");
                // Otherwise other tests would see the names of this test's namespaces, and a killed test would leave them.
                let (names, tmpfs) = ("/run/netns", Some("tmpfs"));
                std::fs::create_dir_all(names).expect("root can create the directory");
                mount(tmpfs, names, tmpfs, MsFlags::empty(), None::<&str>).expect("root can mount");
                test(&self);
            });
        });
    }

    /// Returns the test's scratch directory, which other users can traverse.
    pub fn directory(&self) -> &Path {
        self.slot.directory()
    }

    /// Returns the directory in which `bulkhead dev` keeps this cluster's state.
    pub fn dev(&self) -> PathBuf {
        self.directory().join("dev")
    }

    /// Returns the first three octets of the cluster's loopback network.
    pub fn network(&self) -> &str {
        self.slot.network()
    }

    /// Returns a command for a binary of this build, in the environment of the cluster's administrator.
    pub fn binary(&self, name: &str) -> Command {
        self.binary_in(&bin_dir(), name)
    }

    /// Like [`TestCluster::binary`], for the build in `binary_dir`.
    pub fn binary_in(&self, binary_dir: &Path, name: &str) -> Command {
        let path = std::env::var("PATH").unwrap_or_default();
        let binary = binary_dir.join(name);
        let mut command = if self.rootless {
            let mut command = Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("as-non-root.sh"));
            command.arg(binary);
            command
        } else {
            Command::new(binary)
        };
        command
            .current_dir(self.directory())
            .env_clear()
            .env("PATH", format!("{}:{path}", binary_dir.display()))
            .env("HOME", self.directory())
            .env("XDG_CONFIG_HOME", self.directory().join("config"))
            .env("BULKHEAD_DEV_DIR", self.dev())
            .env("BULKHEAD_DEV_FAST_FAILOVER", self.has_fast_failover.to_string())
            .env("BULKHEAD_DEV_SUBNET", self.network());
        command
    }

    /// Returns the first three octets of a network for the machines of a provider. RFC 2544 reserves 198.18.0.0/15 for tests.
    pub fn machine_network(&self) -> String {
        // The second octet of the loopback network identifies the test's slot.
        format!(
            "198.19.{}",
            self.network().split('.').nth(1).expect("three octets")
        )
    }

    /// Returns a `bulkhead` command with these arguments.
    pub fn command(&self, line: &str) -> Command {
        let mut command = self.binary("bulkhead");
        command.args(line.split_whitespace());
        command
    }

    /// Returns a port of 127.0.0.1 that only this test uses. Any socket could take an ephemeral port before the test binds it.
    pub fn localhost_port(&self) -> u16 {
        let slot = self
            .network()
            .split('.')
            .nth(1)
            .and_then(|octet| octet.parse::<u16>().ok());
        24_000 + slot.expect("the network has three octets")
    }

    /// Runs `bulkhead` with these arguments.
    pub fn run(&self, line: &str) -> CommandOutput {
        self.run_with_input(line, b"")
    }

    /// Runs `bulkhead` with these arguments and this standard input.
    pub fn run_with_input(&self, line: &str, input: &[u8]) -> CommandOutput {
        CommandOutput::run(&mut self.command(line), input)
    }

    /// Runs `bulkhead`, asserts success and returns its output.
    pub fn ok(&self, line: &str) -> String {
        self.run(line).success()
    }

    /// Runs `bulkhead`, asserts success and returns its JSON output.
    pub fn json(&self, line: &str) -> Value {
        self.run_with_input(&format!("--format json {line}"), b"").json()
    }

    /// Runs `bulkhead`, asserts success and returns its output as a JSON array.
    pub fn list(&self, line: &str) -> Vec<Value> {
        match self.json(line) {
            Value::Array(all) => all,
            other => panic!("{line}: not an array: {other}"),
        }
    }

    /// Packs the `bulkhead-probe` binary into an image and stores it in the cluster as `tag`.
    pub fn pack(&self, tag: &str) {
        let probe = bin_dir().join("bulkhead-probe");
        let probe = probe.display();
        self.ok(&format!(
            "image pack {probe} -t {tag} --entrypoint /bin/bulkhead-probe --entrypoint serve"
        ));
    }

    /// Creates a user with the `flags` of `user create`, and logs in to a context with the user's name. The current
    /// context stays selected.
    pub fn add_user(&self, name: &str, flags: &str) {
        let current = self.ok("context ls -q --filter current=true");
        let token = self.ok(&format!("user create {name} {flags}"));
        self.ok(&format!("login --context {name} {token}"));
        self.ok(&format!("context use {current}"));
    }

    /// Creates a secret.
    pub fn secret(&self, name: &str, value: &[u8]) {
        self.run_with_input(&format!("secret create {name} -"), value)
            .success();
    }

    /// Returns the running tasks of a service.
    pub fn running(&self, service: &str) -> Vec<Value> {
        self.list(&format!("service ps {service} --filter state=running"))
    }

    /// Waits until a service has `count` running tasks, and returns them.
    pub fn until_running(&self, service: &str, count: usize) -> Vec<Value> {
        eventually(&format!("{count} tasks of {service} run"), || {
            let tasks = self.running(service);
            if tasks.len() == count {
                Ok(tasks)
            } else {
                Err(self.run(&format!("service ps {service}")).describe())
            }
        })
    }

    /// Returns the host PID of each running task of a service, by task ID.
    pub fn pids(&self, service: &str) -> BTreeMap<String, u64> {
        let tasks = self.running(service);
        let pid = |task: &Value| task["pid"].as_u64().expect("a running task has a process");
        tasks.iter().map(|task| (text(task, "id"), pid(task))).collect()
    }

    /// Returns a node's loopback address.
    pub fn address(&self, node: &str) -> String {
        text(&self.status(node), "address")
    }

    /// Returns a node's entry in `dev status`.
    pub fn status(&self, node: &str) -> Value {
        let nodes = self.list(&format!("dev status --filter name={node}"));
        nodes.into_iter().next().expect("a node with this name exists")
    }

    /// Waits until a node is in this state.
    pub fn until(&self, node: &str, state: &str) {
        eventually(&format!("{node} is {state}"), || {
            let status = self.status(node);
            if status["state"] == state {
                Ok(())
            } else {
                Err(status.to_string())
            }
        });
    }

    /// Waits until all nodes are ready.
    pub fn until_all_ready(&self) {
        for node in self.nodes() {
            self.until(&node, "ready");
        }
    }

    /// Returns the names of all nodes.
    pub fn nodes(&self) -> Vec<String> {
        self.list("dev status")
            .iter()
            .map(|node| text(node, "name"))
            .collect()
    }

    /// Waits until a node runs a process named `binary`, and returns its PID.
    pub fn pid(&self, node: &str, binary: &str) -> i32 {
        eventually(&format!("{binary} of {node} runs"), || {
            let status = self.status(node);
            let processes = status["processes"].as_array().cloned().unwrap_or_default();
            let found = processes.iter().find(|one| one["name"] == binary);
            let pid = found
                .and_then(|one| one["pid"].as_i64())
                .ok_or(status.to_string())?;
            Ok(i32::try_from(pid).expect("a process id"))
        })
    }

    /// Waits for a leader and returns its name.
    pub fn leader(&self) -> String {
        eventually("a manager leads", || {
            let nodes = self.list("dev status --filter leader=true");
            nodes
                .first()
                .map(|node| text(node, "name"))
                .ok_or("no leader".into())
        })
    }

    /// Returns a node's log.
    pub fn log(&self, node: &str) -> String {
        let path = self.dev().join(node).join("log");
        std::fs::read_to_string(&path).unwrap_or_else(|e| panic!("{}: {e}", path.display()))
    }

    /// Waits until a node's log contains `words`.
    pub fn until_logged(&self, node: &str, words: &str) {
        eventually(&format!("{node} logs '{words}'"), || {
            let log = self.log(node);
            log.contains(words).then_some(()).ok_or_else(|| tail(&log))
        });
    }

    /// Returns a node's data directory.
    pub fn data(&self, node: &str) -> PathBuf {
        self.dev().join(node).join("data")
    }

    /// Returns the path of a node's local socket.
    pub fn socket(&self, node: &str) -> PathBuf {
        if node.starts_with("manager") || node.starts_with("standby") {
            self.data(node).join("manager.sock")
        } else {
            self.data(node).join("worker/worker.sock")
        }
    }

    /// Returns all processes in the cluster's cgroup and its descendants.
    pub fn processes(&self) -> BTreeSet<i32> {
        leaks::members(&self.dev())
    }

    /// Sends a GET request to a node's published port. Returns the body, or a description of the failure.
    pub fn get(&self, node: &str, port: u16, path: &str) -> Result<String, String> {
        self.request("GET", node, port, path)
    }

    /// Like [`TestCluster::get`], with any method.
    pub fn request(&self, method: &str, node: &str, port: u16, path: &str) -> Result<String, String> {
        request(method, &format!("{}:{port}", self.address(node)), path)
    }

    fn logs(&self) -> String {
        let nodes = std::fs::read_dir(self.dev()).into_iter().flatten().flatten();
        nodes
            .filter_map(|node| {
                Some((
                    node.file_name(),
                    std::fs::read_to_string(node.path().join("log")).ok()?,
                ))
            })
            .map(|(name, log)| format!("-- {}\n{}\n", name.to_string_lossy(), tail(&log)))
            .collect()
    }
}

impl Drop for TestCluster {
    fn drop(&mut self) {
        let failed = std::thread::panicking();
        if failed {
            eprintln!("{}", self.logs());
        }
        let leftovers = ResourceLeakCheck::record(&self.dev());
        if self.dev().exists() {
            let down = self.run("dev down");
            if down.code != 0 {
                eprintln!("{}", down.describe());
            }
        }
        let left = leftovers.leaks(self.directory());
        // A second panic would hide the first.
        match failed {
            true if !left.is_empty() => eprintln!("leaked resources: {left:#?}"),
            true => {}
            false => assert!(left.is_empty(), "leaked resources: {left:#?}"),
        }
    }
}

/// Returns a string field of a JSON object.
pub fn text(value: &Value, key: &str) -> String {
    let found = value[key].as_str();
    found
        .unwrap_or_else(|| panic!("no string '{key}' in {value}"))
        .to_owned()
}

/// Sends a GET request and returns the response body.
pub fn get(address: &str, path: &str) -> Result<String, String> {
    request("GET", address, path)
}

fn request(method: &str, address: &str, path: &str) -> Result<String, String> {
    let exchange = || -> std::io::Result<String> {
        let mut stream = TcpStream::connect(address)?;
        stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
        write!(stream, "{method} {path} HTTP/1.1\r\nHost: x\r\n\r\n")?;
        let mut response = String::new();
        stream.read_to_string(&mut response)?;
        Ok(response)
    };
    let response = exchange().map_err(|e| format!("{address}: {e}"))?;
    let (head, body) = response.split_once("\r\n\r\n").ok_or("truncated response")?;
    if head.starts_with("HTTP/1.1 200 ") {
        Ok(body.to_owned())
    } else {
        Err(head.to_owned())
    }
}

fn tail(log: &str) -> String {
    // On a busy machine, warnings about late heartbeats drown out everything else.
    let lines: Vec<&str> = log.lines().filter(|line| !line.contains("heartbeat")).collect();
    lines[lines.len().saturating_sub(LOG_LINES)..].join("\n")
}
