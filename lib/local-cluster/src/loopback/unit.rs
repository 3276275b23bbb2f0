//! A node's unit stands in for the service manager of a real machine: it runs the node's daemon and restarts
//! it when it exits.

use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::Duration;

use bulkhead_client::{ClientError, Code, Exit};
use bulkhead_platform::backoff::{Backoff, BackoffPolicy};
use bulkhead_proto::mutants;
use nix::sys::wait::{Id, WaitPidFlag, waitid};
use tokio::process::{Child, Command};
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::layout::{
    ClusterDir, DevCluster, DevNode, DevNodeKind, HEALTH_PORT, READY_FILE, TOKENS_FILE, io_error, path_error,
};

/// Backoff before a daemon is restarted.
const RESTART_BACKOFF: BackoffPolicy = BackoffPolicy {
    initial: Duration::from_millis(100),
    max: Duration::from_secs(5),
};
/// Uptime after which the restart delay is reset.
const STABLE_UPTIME: Duration = Duration::from_secs(10);
/// Exit codes of a manager that a restart cannot fix: a corrupt store and an invalid configuration.
const FATAL_EXIT_CODES: [i32; 2] = [65, 78];
/// Number of exits during startup after which a daemon counts as having failed to start.
const MAX_STARTUP_EXITS: usize = 3;

/// The number that is added to a development worker's user ID to get the user ID of its proxy. It is larger
/// than the maximum number of nodes, so that the IDs never collide.
const PROXY_UID_OFFSET: u32 = 0x100;
/// Prefix of the log lines that a node's supervisor process writes, as opposed to the daemon's lines.
const EXIT_LOG_PREFIX: &str = "unit: ";

/// A unit that this process has started. It keeps running when this value is dropped.
#[derive(Debug)]
pub struct StartedUnit {
    process: std::process::Child,
    log: PathBuf,
    /// The number of exits that earlier units of the node have logged.
    earlier_exits: usize,
}

impl StartedUnit {
    /// Returns the daemon's last log line if the unit no longer restarts it, or if it keeps exiting.
    pub fn startup_failure(&mut self) -> Option<String> {
        // The log is read second, so that it is complete if the unit has exited.
        let is_running = matches!(self.process.try_wait(), Ok(None));
        let (exits, last_line) = exit_history(&self.log);
        (!is_running || exits >= self.earlier_exits + MAX_STARTUP_EXITS).then_some(last_line)
    }
}

/// Returns how often a node's daemon has exited, and its last log line.
fn exit_history(log: &Path) -> (usize, String) {
    let log = std::fs::read(log).unwrap_or_default(); // the log may not exist yet
    let log = String::from_utf8_lossy(&log);
    let exit_count = log
        .lines()
        .filter(|line| line.starts_with(EXIT_LOG_PREFIX))
        .count();
    let last = log.lines().rfind(|line| !line.starts_with(EXIT_LOG_PREFIX));
    (
        exit_count,
        last.unwrap_or("the node's daemon exits immediately after it starts")
            .to_owned(),
    )
}

/// Returns the path of the binary `name` in the directory that contains the current executable.
pub fn binary_path(name: &str) -> Result<PathBuf, ClientError> {
    let executable = std::env::current_exe()
        .map_err(|e| ClientError::new(Code::DevFailed, "dev", e.to_string(), "is /proc mounted?"))?;
    let path = executable.with_file_name(name);
    if path.is_file() {
        return Ok(path);
    }
    let help = if name == DevNodeKind::Simulated.binary() {
        "--simulated-workers needs this test tool, which the Debian package does not include; build it with \
         'make' and put it in the same directory as bulkhead"
    } else {
        "keep bulkhead, bulkhead-manager, bulkhead-launcher, bulkhead-worker, bulkhead-proxy and \
         bulkhead-chaos in one directory; 'make' builds them all"
    };
    Err(path_error(&path, Code::DevFailed, "binary not found", help))
}

/// Starts a node's unit: the supervisor process that runs and restarts its daemon. The unit outlives this command.
/// The current executable must be the CLI, whose command `dev unit` calls [`run`].
pub fn spawn(
    directory: &ClusterDir,
    cluster: &DevCluster,
    node: &DevNode,
) -> Result<StartedUnit, ClientError> {
    let log = directory.log(node);
    let (earlier_exits, _) = exit_history(&log);
    let output = || {
        let file = std::fs::File::options().create(true).append(true).open(&log);
        file.map_err(|e| io_error(&log, &e))
    };
    let executable = std::env::current_exe().map_err(|e| io_error(directory.path(), &e))?;
    let mut unit = std::process::Command::new(executable);
    let is_inherited = |name: &std::ffi::OsStr| {
        let proxies = ["HTTPS_PROXY", "HTTP_PROXY", "NO_PROXY"];
        let others = ["RUST_LOG", "SSL_CERT_DIR", "SSL_CERT_FILE", mutants::VARIABLE];
        let is_proxy = proxies.into_iter().any(|known| name.eq_ignore_ascii_case(known));
        // A node in its own network namespace has no route to a proxy.
        (is_proxy && cluster.network.is_none()) || others.into_iter().any(|known| name == known)
    };
    unit.args(["dev", "--dir"])
        .arg(directory.path())
        .args(["unit", &node.name])
        .env_clear()
        .envs(std::env::vars_os().filter(|(name, _)| is_inherited(name)))
        .current_dir("/")
        .stdin(std::process::Stdio::null())
        .stdout(output()?)
        .stderr(output()?);
    let spawned = match &cluster.network {
        Some(network) => network.connect(node)?.run(|| unit.spawn()),
        None => unit.spawn(),
    };
    Ok(StartedUnit {
        process: spawned.map_err(|e| io_error(directory.path(), &e))?,
        log,
        earlier_exits,
    })
}

/// Supervises a node's daemon until SIGTERM, or until the daemon exits and should not be restarted.
pub async fn run(directory: &ClusterDir, name: &str) -> Result<Exit, ClientError> {
    let cluster = directory.cluster()?;
    let node = cluster.node(name)?;
    let failed =
        |e: std::io::Error| ClientError::new(Code::DevFailed, name, e.to_string(), "read the node's log");
    // Detach from the controlling terminal.
    nix::unistd::setsid().map_err(|e| failed(e.into()))?;
    directory.group_of(&cluster, node).enter().map_err(failed)?;
    let mut terminate = signal(SignalKind::terminate()).map_err(failed)?;
    let mut children = signal(SignalKind::child()).map_err(failed)?;
    let mut backoff = RESTART_BACKOFF.start();
    loop {
        let started = tokio::time::Instant::now();
        let mut child = command(directory, &cluster, node)?.spawn().map_err(failed)?;
        let exit_status = tokio::select! {
            biased;
            _ = terminate.recv() => {
                send_sigterm(&mut child);
                let _ = child.wait().await; // it exits, or the cgroup is killed
                break;
            }
            exit_status = wait_for_exit(&mut child, &mut children) => exit_status.map_err(failed)?,
        };
        eprintln!("{EXIT_LOG_PREFIX}{} exited: {exit_status}", node.kind.binary());
        let Some(after) = restart_delay(exit_status, started.elapsed(), &mut backoff) else {
            break;
        };
        tokio::select! {
            biased;
            _ = terminate.recv() => break,
            () = tokio::time::sleep(after) => {}
        }
    }
    // Rootless tasks are found through their unit, so it stays until they exit.
    while reap(None) {
        children.recv().await;
    }
    Ok(Exit::Done)
}

/// Waits for the daemon to exit, and reaps adopted processes in the meantime.
async fn wait_for_exit(child: &mut Child, children: &mut Signal) -> std::io::Result<ExitStatus> {
    loop {
        tokio::select! {
            biased;
            exit_status = child.wait() => return exit_status,
            _ = children.recv() => drop(reap(child.id())),
        }
    }
}

/// Reaps orphaned processes that this supervisor has adopted and that have exited. Skips `daemon_pid`, which
/// the caller waits for. Returns whether any child process remains.
fn reap(daemon_pid: Option<u32>) -> bool {
    let flags = WaitPidFlag::WEXITED | WaitPidFlag::WNOHANG;
    loop {
        let pid = match waitid(Id::All, flags | WaitPidFlag::WNOWAIT) {
            Ok(status) => status.pid(),
            Err(_) => return false, // there is no child
        };
        match pid {
            Some(pid) if u32::try_from(pid.as_raw()).ok() != daemon_pid => drop(waitid(Id::Pid(pid), flags)),
            _ => return true,
        }
    }
}

/// Returns the delay before the next start, or `None` if a restart would not help.
fn restart_delay(exit_status: ExitStatus, ran: Duration, backoff: &mut Backoff) -> Option<Duration> {
    match exit_status.code() {
        Some(0) => None,
        Some(code) if FATAL_EXIT_CODES.contains(&code) => None,
        _ if ran >= STABLE_UPTIME => {
            backoff.reset();
            Some(backoff.next_delay())
        }
        _ => Some(backoff.next_delay()),
    }
}

fn send_sigterm(child: &mut Child) {
    let pid = child.id().and_then(|pid| i32::try_from(pid).ok());
    if let Some(pid) = pid {
        // The child has not been reaped yet, so its pid cannot have been reused.
        let _ = nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), nix::sys::signal::Signal::SIGTERM);
    }
}

fn command(directory: &ClusterDir, cluster: &DevCluster, node: &DevNode) -> Result<Command, ClientError> {
    let mut command = Command::new(binary_path(node.kind.binary())?);
    if node.kind == DevNodeKind::Simulated {
        let data = directory.data(node);
        command.arg("--token-file").arg(data.join(TOKENS_FILE));
        command.arg("--ready-file").arg(data.join(READY_FILE));
        command.arg(cluster.simulated.to_string());
        command.args(cluster.of(DevNodeKind::Manager).map(DevNode::listen));
    }
    command.arg("--data").arg(directory.data(node));
    if let (DevNodeKind::Manager | DevNodeKind::Standby, Some(destination)) = (node.kind, &cluster.send_audit)
    {
        command.args(["--send-audit", destination]);
    }
    if node.kind == DevNodeKind::Standby {
        command.arg("--standby");
    }
    if node.kind == DevNodeKind::Worker {
        command.args(["--worker-uid", &node.uid.to_string()]);
        command.args(["--proxy-uid", &(node.uid + PROXY_UID_OFFSET).to_string()]);
        let workers = cluster.of(DevNodeKind::Worker).count();
        command.args(["--workers-on-host", &workers.to_string()]);
        if directory.allowlist().exists() {
            command.arg("--allowlist").arg(directory.allowlist());
        }
        command.args(["--", "--publish-address", &node.address.to_string()]);
        command.args(["--name", &node.name]);
        command.args(["--health-address", &format!("{}:{HEALTH_PORT}", node.address)]);
        command.args(
            cluster
                .send_logs
                .iter()
                .flat_map(|destination| ["--send-logs", destination]),
        );
    } else if nix::unistd::geteuid().is_root() {
        // Setting the user drops the supplementary groups, too.
        command.uid(node.uid).gid(node.uid);
    }
    Ok(command)
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;

    use super::*;

    #[test]
    fn startup_fails_after_one_exit_only_if_the_unit_has_exited_too() -> std::io::Result<()> {
        let log = tempfile::NamedTempFile::new()?;
        std::fs::write(&log, format!("corrupt store\n{EXIT_LOG_PREFIX}exited\n"))?;
        let mut cat = std::process::Command::new("cat");
        let mut unit = StartedUnit {
            process: cat.stdin(std::process::Stdio::piped()).spawn()?,
            log: log.path().to_owned(),
            earlier_exits: 0,
        };
        assert_eq!(unit.startup_failure(), None);
        unit.process.wait()?; // closes its input
        assert_eq!(unit.startup_failure().as_deref(), Some("corrupt store"));
        Ok(())
    }

    #[test]
    fn dev_cluster_restarts_a_daemon_unless_it_exited_cleanly_or_with_a_fatal_error() {
        let exited = |code: i32| ExitStatus::from_raw(code << 8);
        let (short, long, wait) = (
            Duration::from_millis(5),
            Duration::from_secs(60),
            RESTART_BACKOFF.delay(1),
        );
        for (exit_status, ran, want) in [
            (exited(0), long, None),
            (exited(65), long, None),
            (exited(78), short, None),
            (exited(70), short, Some(wait)),
            (exited(74), long, Some(RESTART_BACKOFF.initial)),
            (ExitStatus::from_raw(9), short, Some(wait)),
        ] {
            let mut backoff = RESTART_BACKOFF.start();
            backoff.next_delay();
            assert_eq!(
                restart_delay(exit_status, ran, &mut backoff),
                want,
                "{exit_status}"
            );
        }
    }
}
