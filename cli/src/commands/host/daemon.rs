//! The daemons of the package: their systemd units, data directories and local sockets.

use std::path::{Path, PathBuf};
use std::time::Duration;

use bulkhead_proto::limits;
use bulkhead_proto::wire::{LocalStatus, Phase, Role};
use tokio::process::Command;
use tokio::time::{Instant, sleep};

use crate::client::connection::Connection;
use crate::commands::health;
use crate::error::{CliError, CliResultExt as _, Code};

/// Maximum time a daemon may take to answer or to become ready on a slow host.
pub(super) const READY_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// One of the two roles that a host can run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Daemon {
    Manager,
    Worker,
}

impl Daemon {
    pub(super) const ALL: [Self; 2] = [Self::Manager, Self::Worker];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Manager => "manager",
            Self::Worker => "worker",
        }
    }

    pub(super) fn unit(self) -> String {
        format!("bulkhead-{}.service", self.name())
    }

    pub(super) fn data_directory(self) -> &'static Path {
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
    pub(super) fn port(self) -> u16 {
        match self {
            Self::Manager => limits::MANAGER_PORT,
            Self::Worker => limits::MESH_PORT,
        }
    }

    /// Opens a new connection. A connection from before a manager joined does not serve the cluster's API.
    pub(crate) fn connect(self) -> Connection {
        Connection::to_socket(&self.socket())
    }

    /// Returns the daemon's status, or an error if it does not respond.
    pub(super) async fn status(self) -> Result<LocalStatus, CliError> {
        health::status(&mut self.connect().local()).await
    }

    /// Returns the daemon's status if it is running and belongs to a cluster.
    pub(crate) async fn membership(self) -> Option<LocalStatus> {
        self.status()
            .await
            .ok()
            .filter(|status| !status.cluster_id.is_empty())
    }

    /// Enables and starts the unit, and returns the daemon's first status.
    pub(super) async fn start(self) -> Result<LocalStatus, CliError> {
        self.systemctl("enable").await?;
        self.wait_until(|_| true).await
    }

    /// Stops and disables the unit.
    pub(super) async fn stop(self) -> Result<(), CliError> {
        self.systemctl("disable").await
    }

    /// Waits until the daemon serves its cluster, or has no join in progress.
    pub(super) async fn settle(self) -> Result<LocalStatus, CliError> {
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
    pub(super) fn not_ready(self, reason: &str) -> CliError {
        let help = format!(
            "run 'bulkhead doctor', check that the other nodes can reach TCP port {} of this host, read 'journalctl -u {}', \
             and run the command again",
            self.port(),
            self.unit()
        );
        CliError::new(Code::NotReady, self.unit(), reason, help)
    }

    /// Returns whether the unit is enabled although the daemon does not respond.
    pub(super) async fn is_unresponsive(self) -> bool {
        let mut command = Command::new("systemctl");
        command.args(["is-enabled", "--quiet", &self.unit()]);
        self.status().await.is_err() && command.output().await.is_ok_and(|output| output.status.success())
    }

    async fn systemctl(self, verb: &str) -> Result<(), CliError> {
        let unit = self.unit();
        let help = format!("check that the Bulkhead package is installed, and read 'journalctl -u {unit}'");
        let output = Command::new("systemctl")
            .args([verb, "--now", "--quiet", &unit])
            .output()
            .await;
        let output = output.or_cli_error(Code::HostUnfit, "systemctl", &help)?;
        if output.status.success() {
            return Ok(());
        }
        let reason = String::from_utf8_lossy(&output.stderr);
        Err(CliError::new(Code::HostUnfit, unit, reason.trim(), help))
    }
}

/// Fails if only one of this host's daemons could leave the cluster, before either one has left.
pub(crate) async fn check_may_leave() -> Result<(), CliError> {
    for daemon in Daemon::ALL {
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
    if Daemon::Manager
        .membership()
        .await
        .is_none_or(|status| status.role() != Role::Manager)
    {
        return Ok(());
    }
    let status = Daemon::Manager.connect().status().await?;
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
