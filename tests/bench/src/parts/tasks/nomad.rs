//! A Nomad agent that is both server and client, and runs tasks with the `exec` driver.
//!
//! The agent has its own network, mount and PID namespaces. It can therefore reach only its own loopback
//! interface, and its mounts and processes end with it.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use bulkhead_harness::namespace::NetworkNamespace;
use bulkhead_harness::{send_signal, system, tool};
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};

const API_ADDRESS: &str = "127.0.0.1:4646";
const CGROUP_ROOT: &str = "/sys/fs/cgroup";
/// The time limit for the agent or its tasks to start or stop, which is far longer than they need.
const NOMAD_TIMEOUT: Duration = Duration::from_secs(240);
/// The interval between checks that are not part of a measurement.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// A running agent. Dropping it kills the agent and its tasks, and removes their cgroups and files.
#[derive(Debug)]
pub(super) struct NomadAgent {
    /// The `unshare` process, whose only child is the agent.
    parent: Child,
    namespace: NetworkNamespace,
    directory: tempfile::TempDir,
    /// The cgroups that another agent had created before this one started.
    foreign_cgroups: Vec<PathBuf>,
    jobs_submitted: usize,
}

impl NomadAgent {
    /// Starts the agent and waits until it can run tasks. Each task's chroot contains only `probe`.
    pub(super) async fn start(binary: &Path, parent_dir: &Path, probe: &Path) -> anyhow::Result<Self> {
        let directory = tempfile::Builder::new()
            .prefix("bulkhead-bench-nomad.")
            .permissions(fs::Permissions::from_mode(0o711)) // tasks run as `nobody`
            .tempdir_in(parent_dir.canonicalize()?)?;
        let config_path = directory.path().join("agent.json");
        let config = agent_config(directory.path(), &probe.canonicalize()?);
        fs::write(&config_path, config.to_string())?;
        let namespace = NetworkNamespace::new().context("could not create a network namespace")?;
        namespace.tool("ip link set lo up", "")?;
        let mut command = tool::command(&["unshare", "--pid", "--kill-child", "--mount-proc"]);
        command.arg(binary).args(["agent", "-config"]).arg(config_path);
        let log_path = directory.path().join("agent.log");
        let log = fs::File::create(&log_path)?;
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        let foreign_cgroups = nomad_cgroups();
        let agent = Self {
            parent: namespace
                .run(|| command.spawn())
                .context("could not start Nomad")?,
            namespace,
            directory,
            foreign_cgroups,
            jobs_submitted: 0,
        };
        let ready = async {
            while !agent.is_ready().await {
                ensure!(
                    system::tree(agent.parent.id()).len() > 1,
                    "Nomad has exited: {}",
                    fs::read_to_string(&log_path)?
                );
            }
            Ok(())
        };
        timeout(NOMAD_TIMEOUT, ready)
            .await
            .context("Nomad did not become ready")??;
        Ok(agent)
    }

    /// Returns the time from submitting a job until all of its tasks are reported running. Then removes the job.
    pub(super) async fn time_job(&mut self, tasks: u32) -> anyhow::Result<Duration> {
        self.jobs_submitted += 1;
        let name = format!("job-{}", self.jobs_submitted);
        let measure = async {
            let start = Instant::now();
            self.request("POST", "jobs", &job(&name, tasks).to_string())
                .await?;
            self.wait_for_running(&name, tasks).await?;
            let took = start.elapsed();
            self.remove_job(&name).await?;
            Ok(took)
        };
        let took = timeout(NOMAD_TIMEOUT, measure).await;
        took.with_context(|| format!("Nomad did not start and remove {tasks} tasks in time"))?
    }

    async fn is_ready(&self) -> bool {
        sleep(POLL_INTERVAL).await;
        let nodes = self.request("GET", "nodes", "").await;
        nodes.is_ok_and(|nodes| {
            nodes[0]["Status"] == "ready" && nodes[0]["Drivers"]["exec"]["Healthy"] == true
        })
    }

    /// Waits with blocking queries, which are Nomad's equivalent of a watch.
    async fn wait_for_running(&self, job: &str, tasks: u32) -> anyhow::Result<()> {
        let mut index = json!(0);
        loop {
            let summary = self
                .request("GET", &format!("job/{job}/summary?index={index}"), "")
                .await?;
            let group = &summary["Summary"]["group"];
            ensure!(group["Failed"] == 0, "a task of Nomad has failed: {summary}");
            if group["Running"] == tasks {
                return Ok(());
            }
            index = summary["ModifyIndex"].clone();
        }
    }

    /// Stops a job, and waits until its files are deleted, so that this work does not slow down the next round.
    async fn remove_job(&self, job: &str) -> anyhow::Result<()> {
        self.request("DELETE", &format!("job/{job}"), "").await?;
        self.wait_for_running(job, 0).await?;
        while fs::read_dir(self.directory.path().join("alloc"))?
            .next()
            .is_some()
        {
            self.request("PUT", "system/gc", "").await?;
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Calls the HTTP API. Returns null if the response is not JSON.
    async fn request(&self, method: &str, path: &str, body: &str) -> anyhow::Result<Value> {
        let stream = self.namespace.run(|| std::net::TcpStream::connect(API_ADDRESS))?;
        stream.set_nonblocking(true)?;
        let mut stream = TcpStream::from_std(stream)?;
        let length = body.len();
        let request = format!("{method} /v1/{path} HTTP/1.0\r\nContent-Length: {length}\r\n\r\n{body}");
        stream.write_all(request.as_bytes()).await?;
        let mut response = String::new();
        stream.read_to_string(&mut response).await?;
        ensure!(
            response.starts_with("HTTP/1.0 200"),
            "Nomad rejected {method} {path}: {response}"
        );
        let (_, body) = response.split_once("\r\n\r\n").unwrap_or_default();
        Ok(serde_json::from_str(body).unwrap_or_default())
    }
}

impl Drop for NomadAgent {
    fn drop(&mut self) {
        // The agent is PID 1, so `unshare` exits only after every process of the namespace has.
        let agent = system::tree(self.parent.id()).get(1).copied();
        send_signal(agent.unwrap_or(self.parent.id()), Signal::SIGKILL);
        let _ = self.parent.wait(); // fails only if the process was already reaped
        for cgroup in nomad_cgroups() {
            if !self.foreign_cgroups.contains(&cgroup) {
                remove_cgroup_tree(&cgroup);
            }
        }
    }
}

fn agent_config(directory: &Path, probe: &Path) -> Value {
    json!({
        "data_dir": directory,
        "bind_addr": "127.0.0.1",
        "advertise": { "http": "127.0.0.1", "rpc": "127.0.0.1", "serf": "127.0.0.1" },
        "log_level": "error",
        "disable_update_check": true,
        "consul": { "auto_advertise": false, "server_auto_join": false, "client_auto_join": false },
        "server": { "enabled": true, "bootstrap_expect": 1 },
        "client": {
            "enabled": true,
            "network_interface": "lo",
            // With the defaults, garbage collection would run while the tasks start.
            "gc_max_allocs": 1000,
            "gc_disk_usage_threshold": 99,
            "options": {
                "fingerprint.denylist": "env_aws,env_gce,env_azure,env_digitalocean,consul,vault",
                "driver.allowlist": "exec",
            },
            "chroot_env": { probe.to_string_lossy(): "/bin/bulkhead-probe" },
        },
    })
}

fn job(name: &str, tasks: u32) -> Value {
    let task = json!({
        "Name": "task",
        "Driver": "exec",
        "Config": { "command": "/bin/bulkhead-probe", "args": ["sleep"] },
        "KillSignal": "SIGKILL",
        "Resources": { "CPU": 10, "MemoryMB": 32 },
        "LogConfig": { "MaxFiles": 1, "MaxFileSizeMB": 1 },
    });
    let group =
        json!({ "Name": "group", "Count": tasks, "EphemeralDisk": { "SizeMB": 10 }, "Tasks": [task] });
    json!({ "Job": { "ID": name, "Type": "service", "Datacenters": ["*"], "TaskGroups": [group] } })
}

/// Returns Nomad's top-level cgroups: one in each hierarchy of cgroup v1, or the slice of cgroup v2.
fn nomad_cgroups() -> Vec<PathBuf> {
    let v1 = subdirectories(Path::new(CGROUP_ROOT)).map(|hierarchy| hierarchy.join("nomad"));
    let v2 = Path::new(CGROUP_ROOT).join("nomad.slice");
    v1.chain([v2]).filter(|cgroup| cgroup.is_dir()).collect()
}

fn remove_cgroup_tree(cgroup: &Path) {
    subdirectories(cgroup).for_each(|child| remove_cgroup_tree(&child));
    if let Err(error) = fs::remove_dir(cgroup) {
        eprintln!("bulkhead-bench: could not remove {}: {error}", cgroup.display());
    }
}

fn subdirectories(directory: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let directories = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
    directories.map(|entry| entry.path())
}
