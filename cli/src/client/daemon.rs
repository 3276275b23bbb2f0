//! The daemons on this host: their status, systemd units, data directories and local sockets.

use std::path::{Path, PathBuf};
use std::time::Duration;

use bulkhead_client::connection::ApiConnection;
use bulkhead_client::environment::child_command;
use bulkhead_client::error::{ResultExt as _, from_status};
use bulkhead_proto::limits;
use bulkhead_proto::wire::{GetLocalStatusRequest, LocalStatus, Phase};
use tokio::process::Command;
use tokio::time::{Instant, sleep};

use crate::error::{CliError, Code};

/// Maximum time a daemon may take to respond or to become ready on a slow host.
pub(crate) const READY_TIMEOUT: Duration = Duration::from_secs(120);
/// Maximum time to wait for a daemon's status.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
/// The same for the setup of a host, which takes a daemon without a status for one that does not run.
const SETUP_STATUS_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// One of the two daemons that a host can run: the manager or the worker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DaemonKind {
    Manager,
    Worker,
}

impl DaemonKind {
    pub(crate) const ALL: [Self; 2] = [Self::Manager, Self::Worker];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Manager => "manager",
            Self::Worker => "worker",
        }
    }

    pub(crate) fn unit(self) -> String {
        format!("bulkhead-{}.service", self.name())
    }

    pub(crate) fn data_directory(self) -> &'static Path {
        Path::new(match self {
            Self::Manager => "/var/lib/bulkhead-manager",
            Self::Worker => "/var/lib/bulkhead-worker",
        })
    }

    pub(crate) fn socket(self) -> PathBuf {
        self.data_directory().join(match self {
            Self::Manager => "manager.sock",
            Self::Worker => "worker/worker.sock",
        })
    }

    /// Returns the TCP port on which other nodes reach this daemon by default.
    pub(crate) fn port(self) -> u16 {
        match self {
            Self::Manager => limits::MANAGER_PORT,
            Self::Worker => limits::MESH_PORT,
        }
    }

    /// Opens a new connection to the daemon's local socket. Callers must reconnect after a manager joins a
    /// cluster, because older connections do not serve the cluster API.
    pub(crate) fn connect(self) -> ApiConnection {
        ApiConnection::to_socket(&self.socket())
    }

    /// Returns the daemon's status, or an error if it does not respond.
    pub(crate) async fn status(self) -> Result<LocalStatus, CliError> {
        status_within(&self.connect(), SETUP_STATUS_TIMEOUT).await
    }

    /// Returns the daemon's status if it is running and belongs to a cluster.
    pub(crate) async fn membership(self) -> Option<LocalStatus> {
        self.status()
            .await
            .ok()
            .filter(|status| !status.cluster_id.is_empty())
    }

    /// Returns the daemon's status if it is running and has the key of a node, even one that it cannot use.
    pub(crate) async fn status_with_key(self) -> Option<LocalStatus> {
        // A worker that cannot open its sealed key, or is a rejected clone, knows only its name.
        self.status().await.ok().filter(|status| {
            !status.cluster_id.is_empty()
                || (status.phase() == Phase::Uninitialized && !status.name.is_empty())
        })
    }

    /// Enables and starts the daemon's systemd unit, and returns the first status that the daemon reports.
    pub(crate) async fn start(self) -> Result<LocalStatus, CliError> {
        self.systemctl("enable").await?;
        self.wait_until(|_| true).await
    }

    /// Stops and disables the daemon's systemd unit.
    pub(crate) async fn stop(self) -> Result<(), CliError> {
        self.systemctl("disable").await
    }

    /// Waits until the local daemon has joined a cluster and is ready, or until it has stopped trying to
    /// join.
    pub(crate) async fn settle(self) -> Result<LocalStatus, CliError> {
        self.wait_until(|status| {
            status.ready || matches!(status.phase(), Phase::Uninitialized | Phase::Locked)
        })
        .await
    }

    async fn wait_until(self, is_done: impl Fn(&LocalStatus) -> bool) -> Result<LocalStatus, CliError> {
        let deadline = Instant::now() + READY_TIMEOUT;
        loop {
            let reason = match self.status().await {
                Ok(status) if is_done(&status) => return Ok(status),
                Ok(status) => status.detail,
                Err(error) => error.reason().to_owned(),
            };
            if Instant::now() >= deadline {
                return Err(self.not_ready(&reason));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the error for a daemon that did not become ready.
    pub(crate) fn not_ready(self, reason: &str) -> CliError {
        let help = format!(
            "run 'bulkhead doctor', check that the other nodes can reach TCP port {} of this host, read 'journalctl -u {}', \
             and run the command again",
            self.port(),
            self.unit()
        );
        CliError::new(Code::NotReady, self.unit(), reason, help)
    }

    /// Returns whether the daemon's systemd unit is enabled although the daemon does not respond.
    pub(crate) async fn is_unresponsive(self) -> bool {
        let mut command = Command::from(child_command("systemctl"));
        command.args(["is-enabled", "--quiet", &self.unit()]);
        self.status().await.is_err() && command.output().await.is_ok_and(|output| output.status.success())
    }

    async fn systemctl(self, verb: &str) -> Result<(), CliError> {
        let unit = self.unit();
        let help = format!("check that the Bulkhead package is installed, and read 'journalctl -u {unit}'");
        let output = Command::from(child_command("systemctl"))
            .args([verb, "--now", "--quiet", &unit])
            .output()
            .await;
        let output = output.or_error(Code::HostCheckFailed, "systemctl", &help)?;
        if output.status.success() {
            return Ok(());
        }
        let reason = String::from_utf8_lossy(&output.stderr);
        Err(CliError::new(Code::HostCheckFailed, unit, reason.trim(), help))
    }
}

/// Returns whether a daemon only waits for its first `init` or `join`. A worker that cannot use its key waits too, but has a name.
pub(crate) fn is_unused(status: &LocalStatus) -> bool {
    status.phase() == Phase::Uninitialized && status.name.is_empty()
}

/// Requests a daemon's status over its local socket.
pub(crate) async fn local_status(daemon: &ApiConnection) -> Result<LocalStatus, CliError> {
    status_within(daemon, STATUS_TIMEOUT).await
}

async fn status_within(daemon: &ApiConnection, timeout: Duration) -> Result<LocalStatus, CliError> {
    let mut local = daemon.local();
    match tokio::time::timeout(timeout, local.get_status(GetLocalStatusRequest {})).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) => Err(from_status(&status, "local socket")),
        Err(_) => {
            let reason = format!("no response within {} s", timeout.as_secs());
            Err(CliError::new(
                Code::NotReady,
                "local socket",
                reason,
                "check the daemon's log",
            ))
        }
    }
}

/// Returns the name of a daemon's lifecycle phase, for display.
pub(crate) fn phase_name(status: &LocalStatus) -> &'static str {
    match status.phase() {
        Phase::Unspecified => "unknown",
        Phase::Uninitialized => "uninitialized",
        Phase::Joining => "joining",
        Phase::Member => "member",
        Phase::Stopped => "stopped",
        Phase::Locked => "locked",
    }
}

/// Checks that both the manager and the worker of this host can leave the cluster. This check runs before
/// either one leaves, so that the host does not leave only partly.
pub(crate) async fn check_may_leave() -> Result<(), CliError> {
    for daemon in DaemonKind::ALL {
        if daemon.is_unresponsive().await {
            let help = format!("run 'systemctl start {}' first", daemon.unit());
            return Err(CliError::new(
                Code::NotReady,
                daemon.unit(),
                "the daemon does not respond",
                help,
            ));
        }
    }
    if DaemonKind::Manager
        .membership()
        .await
        .is_none_or(|status| !status.role().is_raft_member())
    {
        return Ok(());
    }
    let status = DaemonKind::Manager.connect().status().await?;
    let others = || {
        status
            .members
            .iter()
            .filter(|member| member.voter && member.node_id != status.node_id)
    };
    if others().filter(|member| member.reachable).count() > others().count() / 2 {
        return Ok(());
    }
    let help = "add or start other managers first, or repeat with --force to give up the cluster's quorum";
    Err(CliError::new(
        Code::Unsafe,
        "cluster leave",
        "the remaining managers would have no quorum",
        help,
    ))
}
