//! A cluster whose machines a provider creates, with a web service and a database.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use bulkhead_tests::{CommandOutput, ResourceLeakCheck, TestCluster, bin_dir, eventually, get, text};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

const SECRET: &str = "correct horse";
const WEB_PORT: u16 = 8080;
const HEALTH_PORT: u16 = 7445;
const HEALTH_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The groups of a cluster file.
#[derive(Debug)]
struct GroupLayout {
    names: &'static str,
    machines: usize,
    section: &'static str,
}

const SEPARATE_ROLES: GroupLayout = GroupLayout {
    names: "managers workers",
    machines: 5,
    section: "
groups:
  managers:
    role: manager
    size: 3
    image: good-image
    labels: {generation: 1}
    update: {monitor: 1s}
    # every group
  workers:
    role: worker
    size: 2
    image: good-image # workers
    labels: {generation: 1}
    replace_after: 5s
    update: {monitor: 1s}
    # every group
",
};
const BOTH_ROLES: GroupLayout = GroupLayout {
    names: "servers",
    machines: 3,
    section: "
groups:
  servers:
    role: both
    size: 3
    image: good-image
    labels: {generation: 1}
    replace_after: 1h
    update: {monitor: 1s}
",
};

#[derive(Debug, Clone, Copy)]
pub(super) enum MachineProvider {
    /// The exec driver with `examples/providers/netns`.
    Namespaces,
    Docker,
}

/// A test directory with a cluster file and an image. Dropping it destroys the machines.
#[derive(Debug)]
pub(super) struct GroupCluster {
    pub(super) cluster: TestCluster,
    /// The first three octets of the machines' addresses.
    network: String,
    layout: GroupLayout,
}

impl GroupCluster {
    pub(super) fn new(provider: MachineProvider) -> Self {
        Self::with_layout(provider, SEPARATE_ROLES)
    }

    pub(super) fn with_both_roles(provider: MachineProvider) -> Self {
        Self::with_layout(provider, BOTH_ROLES)
    }

    fn with_layout(provider: MachineProvider, layout: GroupLayout) -> Self {
        let cluster = TestCluster::empty();
        let network = cluster.machine_network();
        let section = match provider {
            MachineProvider::Docker => format!("{{type: docker, subnet: {network}.0/24}}"),
            MachineProvider::Namespaces => format!(
                "{{type: exec, command: {}/../examples/providers/netns, list_lag: 0s, settings: {{subnet: {network}.0/24, directory: {}/m}}}}",
                env!("CARGO_MANIFEST_DIR"),
                cluster.directory().display()
            ),
        };
        let file = format!(
            "name: demo\nnode_timeout: 10s\nproviders:\n  local: {section}{}",
            layout.section
        );
        fs::write(cluster.directory().join("cluster.yml"), file).expect("the directory is writable");
        let this = Self {
            cluster,
            network,
            layout,
        };
        this.build_image("good", "bulkhead-worker");
        this
    }

    /// Builds `NAME-image` without a kernel. The binary `worker` takes the place of the worker.
    pub(super) fn build_image(&self, name: &str, worker: &str) {
        let binaries = self.path(&format!("{name}-bin"));
        fs::create_dir(&binaries).expect("the directory is writable");
        for binary in bulkhead_binaries() {
            let source = bin_dir().join(if binary == "bulkhead-worker" {
                worker
            } else {
                &binary
            });
            CommandOutput::run(
                Command::new("strip")
                    .arg(source)
                    .arg("-o")
                    .arg(binaries.join(binary)),
                b"",
            )
            .success();
        }
        self.cluster
            .ok(&format!("os init {name} --name {name} --binaries {name}-bin"));
        let file = self.path(&format!("{name}/os.yml"));
        let definition = fs::read_to_string(&file).expect("`os init` has written the file");
        fs::write(
            file,
            format!("{definition}daemons:\n  health_port: {HEALTH_PORT}\n"),
        )
        .expect("the file is writable");
        self.cluster
            .ok(&format!("os build {name}/os.yml -o {name}-image"));
    }

    /// Replaces text in the cluster file.
    pub(super) fn edit(&self, old: &str, new: &str) {
        let file = fs::read_to_string(self.path("cluster.yml")).expect("the file exists");
        assert!(file.contains(old), "no '{old}' in {file}");
        fs::write(self.path("cluster.yml"), file.replace(old, new)).expect("the file is writable");
    }

    pub(super) fn up(&self) {
        self.cluster.ok("cluster up --wait-timeout 5m");
        eventually("all nodes are ready", || {
            let nodes = self.cluster.list("node ls");
            let is_ready =
                nodes.len() == self.layout.machines && nodes.iter().all(|node| node["state"] == "ready");
            is_ready.then_some(()).ok_or(format!("{nodes:?}"))
        });
    }

    /// Deploys a service with a secret and a published port, and one that has written rows to a volume.
    pub(super) fn deploy(&self) {
        let cluster = &self.cluster;
        cluster.pack("web:1");
        cluster.secret("password", SECRET.as_bytes());
        cluster.ok(&format!(
            "service create --name web --replicas 2 --secret password --publish {WEB_PORT}:80 web:1"
        ));
        cluster.ok("service create --name db --volume rows:/data web:1");
        for row in ["one", "two"] {
            cluster.ok(&format!("exec db -- /bin/bulkhead-probe keep /data {row}"));
        }
        cluster
            .run("cluster down")
            .assert_contains("These volumes will be lost: rows");
    }

    pub(super) fn assert_rows_are_kept(&self) {
        let listing = eventually("the database runs", || {
            let listing = self.cluster.run("exec db -- /bin/bulkhead-probe keep /data");
            if listing.code == 0 {
                Ok(listing.out)
            } else {
                Err(listing.describe())
            }
        });
        assert!(listing.contains(" one two"), "{listing}");
    }

    /// Returns the names of the instances, according to the managers.
    pub(super) fn instances(&self) -> BTreeSet<String> {
        let groups = self.cluster.list(&format!("group inspect {}", self.layout.names));
        let instances = groups
            .iter()
            .flat_map(|group| group["instances"].as_array().expect("a list"));
        instances.map(|instance| text(instance, "name")).collect()
    }

    /// Returns the names of the machines that exist as namespaces.
    pub(super) fn existing(&self) -> BTreeSet<String> {
        let machines = subdirectories(&self.path("m"))
            .into_iter()
            .flat_map(|root| subdirectories(&root));
        machines
            .filter(|machine| machine.join("machine.json").exists())
            .map(|machine| file_name(&machine))
            .collect()
    }

    /// Returns the names of the machines that run. Each holds a lock on its directory.
    pub(super) fn running(&self) -> BTreeSet<String> {
        let root = subdirectories(&self.path("m")).remove(0);
        let mut names = self.existing();
        names.retain(|name| {
            fs::File::open(root.join(name)).is_ok_and(|directory| directory.try_lock_shared().is_err())
        });
        names
    }

    /// Cuts the power of a machine.
    pub(super) fn kill(&self, name: &str) {
        let pid = fs::read_to_string(subdirectories(&self.path("m"))[0].join(name).join("pid"));
        kill_and_wait(pid.expect("the machine has started").trim());
    }

    pub(super) fn kill_launcher(&self, name: &str) {
        let data = subdirectories(&self.path("m"))[0].join(name).join("data/worker");
        let arguments = format!("--data\0{}\0--task-cgroup", data.display());
        let is_launcher = |process: &PathBuf| {
            fs::read_to_string(process.join("cmdline")).is_ok_and(|line| line.contains(&arguments))
        };
        let launcher = subdirectories(Path::new("/proc")).into_iter().find(is_launcher);
        kill_and_wait(&file_name(&launcher.expect("the launcher runs")));
    }

    /// Disconnects a machine from its network with `down`, or connects it with `up`.
    pub(super) fn set_link(&self, name: &str, state: &str) {
        let pid = fs::read_to_string(subdirectories(&self.path("m"))[0].join(name).join("pid"));
        let namespace = format!(
            "--net=/proc/{}/ns/net",
            pid.expect("the machine has started").trim()
        );
        let mut command = Command::new("nsenter");
        command.args([namespace.as_str(), "ip", "link", "set", "dev", "eth0", state]);
        CommandOutput::run(&mut command, b"").success();
    }

    /// Kills the provider with its supervisor, as a power cut does.
    pub(super) fn kill_provider(&self) {
        self.kill_holder_of("supervisor-lock");
        self.crash_provider();
    }

    /// Kills only the provider, which its supervisor restarts.
    pub(super) fn crash_provider(&self) {
        self.kill_holder_of("lock");
    }

    fn kill_holder_of(&self, lock: &str) {
        let lock = self.state().join("clusters/demo/providers/local").join(lock);
        let holds_lock = |process: &PathBuf| {
            let mut files = fs::read_dir(process.join("fd")).into_iter().flatten().flatten();
            files.any(|file| fs::read_link(file.path()).is_ok_and(|target| target == lock))
        };
        let provider = subdirectories(Path::new("/proc")).into_iter().find(holds_lock);
        kill_and_wait(&file_name(&provider.expect("the provider runs")));
    }

    /// Deletes the credential of the stopped provider, and starts it with a new login token. `cluster down` stops it.
    pub(super) fn restart_provider_with_a_new_token(&self) -> Child {
        let directory = self.state().join("clusters/demo/providers/local");
        fs::remove_dir_all(directory.join("contexts")).expect("the provider has a credential");
        let token = self.cluster.ok("user token local");
        fs::write(self.path("provider.token"), token).expect("the directory is writable");
        let log = fs::File::options().append(true).open(directory.join("log"));
        self.cluster
            .binary("bulkhead-provider")
            .args(["run", "local", "--token-file", "provider.token"])
            .stdin(Stdio::null())
            .stderr(log.expect("the provider has a log"))
            .spawn()
            .expect("the provider starts")
    }

    /// Runs `change` while requests for the secret are sent, and asserts that none fails. Like a load balancer, the loop
    /// sends them to the workers that have passed their latest health check, and never retries.
    pub(super) fn under_requests(&self, change: impl FnOnce()) {
        let list_workers = || {
            let listing = self
                .cluster
                .run("node ls --filter state=ready --format {{.Role}}={{.Address}}");
            // A machine with both roles is listed with its manager's port.
            let ip = |line: &str| Some(line.split_once("worker=")?.1.trim_end_matches(":7443").to_owned());
            (listing.code == 0).then(|| Vec::from_iter(listing.out.lines().filter_map(ip)))
        };
        let workers = Mutex::new(list_workers().expect("the managers respond"));
        let is_done = AtomicBool::new(false);
        let (mut served, mut failures) = (0, Vec::new());
        let changed = scope(|scope| {
            scope.spawn(|| {
                while !is_done.load(Ordering::Relaxed) {
                    if let Some(listed) = list_workers() {
                        *workers.lock().expect("no panic") = listed;
                    }
                    sleep(Duration::from_millis(500));
                }
            });
            scope.spawn(|| {
                let mut checks = HealthChecks::default();
                while !is_done.load(Ordering::Relaxed) {
                    let addresses = workers.lock().expect("no panic").clone();
                    for ip in addresses.iter().filter(|ip| checks.is_healthy(ip)) {
                        match get(&format!("{ip}:{WEB_PORT}"), "/secret/password") {
                            Ok(body) if body == SECRET => served += 1,
                            other => failures.push(format!(
                                "{ip} at {:?}: {other:?}",
                                std::time::UNIX_EPOCH.elapsed()
                            )),
                        }
                    }
                    sleep(Duration::from_millis(50));
                }
            });
            let changed = catch_unwind(AssertUnwindSafe(change));
            is_done.store(true, Ordering::Relaxed);
            changed
        });
        changed.unwrap_or_else(|panic| resume_unwind(panic));
        assert!(
            served > 0 && failures.is_empty(),
            "{served} requests were served, and these failed: {failures:#?}"
        );
    }

    /// Runs `cluster down`, and asserts that nothing is left. A namespace ends with its last process.
    pub(super) fn down(&self) {
        let directory = self.cluster.directory();
        let resources = ResourceLeakCheck::record_programs_in(directory);
        let link_prefixes =
            Vec::from_iter(subdirectories(&self.path("m")).iter().map(|root| file_name(root)));
        self.cluster.ok("cluster down --yes");
        // Without a record, the command cannot know that the machines are gone.
        self.cluster.run("cluster down --yes").assert_error(3, "BH-E0060");
        let mut left = resources.leaks(directory);
        let addresses = CommandOutput::run(Command::new("ip").arg("address"), b"").success();
        let is_ours = |line: &&str| {
            line.contains(&format!(" {}.", self.network))
                || link_prefixes.iter().any(|name| line.contains(name))
        };
        left.extend(addresses.lines().filter(is_ours).map(str::to_owned));
        let parents = [
            "m",
            "config/bulkhead/contexts",
            "config/bulkhead/trust",
            ".local/state",
        ];
        let files = parents
            .iter()
            .flat_map(|parent| subdirectories(&self.path(parent)));
        left.extend(files.map(|path| path.display().to_string()));
        assert_eq!(left, [""; 0]);
    }

    fn path(&self, name: &str) -> PathBuf {
        self.cluster.directory().join(name)
    }

    fn state(&self) -> PathBuf {
        self.path(".local/state/bulkhead")
    }
}

impl Drop for GroupCluster {
    fn drop(&mut self) {
        if !self.state().exists() {
            return;
        }
        let machines = subdirectories(&self.path("m"))
            .into_iter()
            .flat_map(|root| subdirectories(&root));
        let logs = machines.map(|machine| machine.join("console.log"));
        for log in logs.chain([self.state().join("clusters/demo/providers/local/log")]) {
            let content = fs::read_to_string(&log).unwrap_or_default();
            let lines = Vec::from_iter(content.lines());
            eprintln!(
                "-- {}\n{}",
                log.display(),
                lines[lines.len().saturating_sub(25)..].join("\n")
            );
        }
        eprintln!(
            "{}",
            self.cluster
                .run(&format!("group inspect {} --pretty", self.layout.names))
                .describe()
        );
        eprintln!("{}", self.cluster.run("cluster down --yes").describe());
    }
}

/// The time and the result of the latest node health check of each address.
#[derive(Default)]
struct HealthChecks(BTreeMap<String, (Instant, bool)>);

impl HealthChecks {
    /// Returns the latest result, after repeating the check if it is due.
    fn is_healthy(&mut self, ip: &str) -> bool {
        match self.0.get(ip) {
            Some((checked_at, is_healthy)) if checked_at.elapsed() < HEALTH_CHECK_INTERVAL => *is_healthy,
            Some(_) | None => {
                let is_healthy = get(&format!("{ip}:{HEALTH_PORT}"), "/health").is_ok();
                self.0.insert(ip.to_owned(), (Instant::now(), is_healthy));
                is_healthy
            }
        }
    }
}

fn bulkhead_binaries() -> [String; 5] {
    ["init", "manager", "launcher", "worker", "proxy"].map(|name| format!("bulkhead-{name}"))
}

fn kill_and_wait(pid: &str) {
    kill(Pid::from_raw(pid.parse().expect("a pid")), Signal::SIGKILL).expect("the process runs");
    eventually("the process has exited", || {
        match fs::read_to_string(format!("/proc/{pid}/stat")) {
            Ok(stat) if !stat.contains(") Z ") => Err(stat),
            _ => Ok(()),
        }
    });
}

fn subdirectories(path: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(path).into_iter().flatten().flatten();
    entries
        .map(|entry| entry.path())
        .filter(|path| path.is_dir())
        .collect()
}

fn file_name(path: &Path) -> String {
    path.file_name()
        .expect("the path has a name")
        .display()
        .to_string()
}
