//! The Compose driver. Each node is a container of an ordinary Compose project in the cluster's directory.
//!
//! The image is imported from the installed static binaries, so Docker needs neither a registry nor a builder. The
//! containers form the cluster by themselves, so Compose alone can stop and start it.

mod file;
mod image;

use std::fs::File;
use std::io::{Seek as _, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::PathBuf;
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use bulkhead_client::environment::child_command;
use bulkhead_client::{ClientError, Code};
use bulkhead_launcher_protocol::restic::{find_restic, restic_files};
use bulkhead_proto::timeouts::HeartbeatTimeouts;
use serde::Deserialize;
use tokio::time::{Instant, sleep};
use zeroize::Zeroizing;

use crate::layout::{ClusterDir, DevCluster, DevNode, DevNodeKind, io_error};
use crate::loopback::unit::binary_path;

/// The user of the managers and workers in their containers. No account has this ID.
const DAEMON_UID: u32 = 0x6fff_ff00;
/// The binaries in the image. `bulkhead-chaos` contains the load balancer.
const BINARIES: [&str; 6] = [
    "bulkhead",
    "bulkhead-manager",
    "bulkhead-launcher",
    "bulkhead-worker",
    "bulkhead-proxy",
    "bulkhead-chaos",
];
const COMPOSE_FILE: &str = "docker-compose.yml";
/// Maximum time until all nodes are healthy. That normally takes ten seconds, but longer on a loaded machine.
const HEALTHY_TIMEOUT: Duration = Duration::from_secs(180);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const DOCKER_HINT: &str = "install and start Docker (on Debian: apt-get install -y docker.io docker-compose), and run this \
     command as root or as a member of the group docker";
const LOGS_HINT: &str = "'bulkhead dev status' shows the nodes, and 'bulkhead dev logs NODE' their logs";

/// A local cluster whose nodes are containers.
#[derive(Debug, Clone, Copy)]
pub struct ComposeCluster<'a> {
    directory: &'a ClusterDir,
    cluster: &'a DevCluster,
    project: &'a str,
}

/// What a node's daemon reports about itself: a part of the JSON result of the command `health`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct DaemonHealth {
    pub role: String,
    pub phase: String,
    pub ready: bool,
    pub leader: bool,
    pub detail: String,
}

/// Checks that the binaries, Docker and Compose are available, before anything is created.
pub async fn check_host() -> Result<(), ClientError> {
    binaries()?;
    run_docker(docker(&["version"]), DOCKER_HINT).await?;
    let mut compose = installed_compose().await;
    compose.arg("version");
    run_docker(compose, DOCKER_HINT).await.map(drop)
}

impl<'a> ComposeCluster<'a> {
    /// Returns the containers of `cluster`, or `None` if it has another driver.
    pub fn of(directory: &'a ClusterDir, cluster: &'a DevCluster) -> Option<Self> {
        Some(Self {
            directory,
            cluster,
            project: cluster.compose_project.as_deref()?,
        })
    }

    /// Returns the path of the Compose file.
    pub fn file(&self) -> PathBuf {
        self.directory.path().join(COMPOSE_FILE)
    }

    fn image(&self) -> String {
        format!("localhost/{}", self.project)
    }

    /// Writes the Compose file, creates the image, starts the containers, and waits until every node is healthy.
    pub async fn up(&self, timeouts: HeartbeatTimeouts) -> Result<(), ClientError> {
        // Compose reads the project's name from this file when the user runs it.
        self.write(".env", &format!("COMPOSE_PROJECT_NAME={}\n", self.project))?;
        self.write(COMPOSE_FILE, &file::render(self.cluster, &self.image(), timeouts))?;
        self.import_image().await?;
        let help = "if another network has the same subnet, run 'bulkhead dev down' and choose one with --subnet, \
             like --subnet 10.90.0";
        run_docker(self.compose(&["up", "-d"]).await, help).await?;
        self.wait_until_healthy().await
    }

    /// Creates a file that other users cannot change, because Docker executes it with root's privileges.
    fn write(&self, name: &str, text: &str) -> Result<(), ClientError> {
        let path = self.directory.path().join(name);
        let created = File::options()
            .write(true)
            .create_new(true)
            .mode(0o644)
            .open(&path);
        created
            .and_then(|mut file| file.write_all(text.as_bytes()))
            .map_err(|e| io_error(&path, &e))
    }

    async fn import_image(&self) -> Result<(), ClientError> {
        let failed = |e: std::io::Error| io_error(self.directory.path(), &e);
        let mut archive = tempfile::tempfile_in(self.directory.path()).map_err(failed)?;
        let restic = find_restic()
            .map_or(Ok(Vec::new()), restic_files)
            .map_err(failed)?;
        image::write(&binaries()?, &restic, &mut archive).map_err(failed)?;
        archive.rewind().map_err(failed)?;
        let mut import = docker(&["import", "--change", "ENV PATH=/bin", "-", &self.image()]);
        import.stdin(archive);
        run_docker(import, "check the free space of Docker's data directory")
            .await
            .map(drop)
    }

    async fn wait_until_healthy(&self) -> Result<(), ClientError> {
        let deadline = Instant::now() + HEALTHY_TIMEOUT;
        loop {
            let healthy = self.containers("health=healthy").await?.len();
            let all = self.cluster.nodes.len();
            if healthy >= all {
                return Ok(());
            }
            if Instant::now() >= deadline {
                let seconds = HEALTHY_TIMEOUT.as_secs();
                let reason = format!("only {healthy} of {all} nodes are healthy after {seconds} s");
                return Err(ClientError::new(Code::DevFailed, self.project, reason, LOGS_HINT));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Creates an administrator for the CLI on the host, and returns its login token. The token passes only through a
    /// pipe.
    pub async fn create_login_token(&self) -> Result<Zeroizing<String>, ClientError> {
        let mut create = self.compose(&["exec", "-T", "manager-1", "bulkhead"]).await;
        create.args("user create host --role admin --token-ttl 5m --quiet".split(' '));
        run_docker(create, LOGS_HINT).await.map(Zeroizing::new)
    }

    /// Returns whether a node's container runs.
    pub async fn is_running(&self, node: &DevNode) -> Result<bool, ClientError> {
        Ok(self.container(node).await?.is_some())
    }

    /// Returns the health of a node's daemon, or `None` if it does not respond.
    pub async fn health(&self, node: &DevNode) -> Option<DaemonHealth> {
        let container = self.container(node).await.ok()??;
        let mut health = docker(&["exec", &container, "bulkhead", "--format", "json", "health"]);
        if node.kind == DevNodeKind::Worker {
            health.args(["--user", &DAEMON_UID.to_string()]);
        }
        // The command also prints its result if it fails because the daemon is not ready.
        serde_json::from_slice(&output(health).await.ok()?.stdout).ok()
    }

    /// Kills a node's container with all its tasks. Returns whether it was running.
    pub async fn kill(&self, node: &DevNode) -> Result<bool, ClientError> {
        let Some(container) = self.container(node).await? else {
            return Ok(false);
        };
        run_docker(docker(&["kill", &container]), LOGS_HINT).await?;
        Ok(true)
    }

    /// Starts a node's container, and the load balancer if a reboot has stopped it.
    pub async fn start(&self, node: &DevNode) -> Result<(), ClientError> {
        let start = self.compose(&["start", &node.name, "load-balancer"]).await;
        run_docker(start, LOGS_HINT).await.map(drop)
    }

    /// Returns the command that prints logs, to which the caller adds `--follow` or `--tail`, and a node's name.
    pub async fn logs_command(&self) -> Command {
        self.compose(&["logs", "--no-color", "--no-log-prefix"]).await
    }

    /// Removes the containers, their network, their volumes and the image. It can be repeated.
    pub async fn remove(&self) -> Result<(), ClientError> {
        // The file is written before Docker creates anything.
        if !self.file().exists() {
            return Ok(());
        }
        let help = "fix the cause, and run 'bulkhead dev down' again";
        let down = ["down", "--volumes", "--remove-orphans", "--timeout", "0"];
        run_docker(self.compose(&down).await, help).await?;
        let image = self.image();
        let found = run_docker(docker(&["image", "ls", "--quiet", &image]), help).await?;
        if !found.trim().is_empty() {
            run_docker(docker(&["image", "rm", &image]), help).await?;
        }
        Ok(())
    }

    /// Returns the ID of a node's container if it runs.
    async fn container(&self, node: &DevNode) -> Result<Option<String>, ClientError> {
        let service = format!("label=com.docker.compose.service={}", node.name);
        Ok(self.containers(&service).await?.pop())
    }

    /// Returns the IDs of the project's running containers that match a filter of `docker ps`.
    async fn containers(&self, filter: &str) -> Result<Vec<String>, ClientError> {
        let project = format!("label=com.docker.compose.project={}", self.project);
        let list = docker(&["ps", "--quiet", "--filter", &project, "--filter", filter]);
        let ids = run_docker(list, DOCKER_HINT).await?;
        Ok(ids.split_whitespace().map(str::to_owned).collect())
    }

    /// Returns a Compose command. The file and the project are explicit, because `COMPOSE_FILE` and
    /// `COMPOSE_PROJECT_NAME` may select the user's application.
    async fn compose(&self, arguments: &[&str]) -> Command {
        let mut command = installed_compose().await;
        command.arg("-f").arg(self.file()).args(["-p", self.project]);
        command.args(arguments);
        command
    }
}

/// Returns the name and the path of each binary of the image.
fn binaries() -> Result<Vec<(&'static str, PathBuf)>, ClientError> {
    let with_path = |name: &'static str| binary_path(name).map(|path| (name, path));
    BINARIES.into_iter().map(with_path).collect()
}

fn docker(arguments: &[&str]) -> Command {
    let mut command = child_command("docker");
    command.args(arguments).stdin(Stdio::null());
    command
}

/// Returns Docker's Compose plugin if it is installed, and otherwise the standalone program.
async fn installed_compose() -> Command {
    let plugin = output(docker(&["compose", "version"])).await;
    if plugin.is_ok_and(|plugin| plugin.status.success()) {
        return docker(&["compose"]);
    }
    let mut command = child_command("docker-compose");
    command.stdin(Stdio::null());
    command
}

async fn output(command: Command) -> std::io::Result<Output> {
    let mut command = tokio::process::Command::from(command);
    command.kill_on_drop(true).output().await
}

/// Runs a command of Docker or Compose, and returns its stdout. The error has its stderr and `help`.
async fn run_docker(command: Command, help: &str) -> Result<String, ClientError> {
    let program = command.get_program().to_string_lossy().into_owned();
    let reason = match output(command).await {
        Ok(done) if done.status.success() => return Ok(String::from_utf8_lossy(&done.stdout).into_owned()),
        // Compose prints its progress first.
        Ok(done) => match String::from_utf8_lossy(&done.stderr).trim().lines().next_back() {
            Some(line) => line.to_owned(),
            None => done.status.to_string(),
        },
        Err(error) => error.to_string(),
    };
    Err(ClientError::new(Code::DevFailed, program, reason, help))
}
