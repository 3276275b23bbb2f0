//! Starts, configures and restarts the replication tunnel, which is a mode of `bulkhead-proxy`.
//!
//! The tunnel runs while the node has a copy of a replicated volume. Like the tasks whose writes wait for it, it outlives
//! the launcher. The next launcher adopts it, or replaces it if the binary has changed. Its state is in `/run`.

mod sessions;

use crate::child_daemon::detached_proxy::{self, DetachedProxy};
use crate::child_daemon::{ChildDaemonKind, drop_privileges_and_exec};
use crate::error::{HostOperationError, HostOperationErrorContext, error_chain};
use crate::launcher::{TUNNEL_UID, group_name};
use crate::role::HelperProcessSpawner;
use crate::sandbox::landlock::{self, LandlockIpcScope};
use crate::sandbox::network::{loopback_guard, routing_guard};
use crate::sandbox::process::PidfdProcess;
use crate::sandbox::sys;
use crate::{clock, safe_fs};
use bulkhead_launcher_protocol::connection::SeqpacketConnection;
use bulkhead_launcher_protocol::tunnel::{TUNNEL_FLAG, TunnelConfig, TunnelKey, TunnelRoute, TunnelStatus};
use rustix::process::{Resource, Rlimit, Signal, setrlimit};
use rustix::thread::CapabilitySet;
use serde::{Deserialize, Serialize};
use sessions::DialedSessions;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

/// The name under which the launcher binary runs [`prepare_and_exec`].
pub(crate) const ROLE: &str = "bulkhead-run-tunnel";
const STATE_FILE: &str = "state";
/// Minimum time between two starts. There is no backoff, because writes wait for the tunnel.
const START_INTERVAL: Duration = Duration::from_secs(1);
/// The time after which a tunnel that has not responded to a configuration is replaced.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// The interval at which an unchanged configuration is repeated, so that a tunnel that hangs is noticed.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);

/// The launcher's side of the replication tunnel.
#[derive(Debug)]
pub(crate) struct TunnelSupervisor {
    detached: DetachedProxy,
    stored: StoredTunnelState,
    /// The routes to carry, or `None` if no tunnel should run.
    routes: Option<Vec<TunnelRoute>>,
    running: Option<RunningTunnel>,
    /// The socket that owns the nftables rules. The launcher keeps it open too, because DRBD listens when the tunnel has exited.
    guard: Option<OwnedFd>,
    /// Whether the process of an earlier launcher may still run.
    may_adopt: bool,
    start_at: Duration,
    /// The reason why the last process failed, until the next one responds.
    failure: Option<String>,
}

/// The state that lasts until the host reboots.
#[derive(Debug, Serialize, Deserialize)]
struct StoredTunnelState {
    key: TunnelKey,
    key_digest: Option<[u8; 32]>,
    sessions: DialedSessions,
}

#[derive(Debug)]
struct RunningTunnel {
    connection: SeqpacketConnection,
    process: PidfdProcess,
    /// Whether the process holds a socket that owns the nftables rules.
    has_guard: bool,
    sent_routes: Option<Vec<TunnelRoute>>,
    respond_by: Option<Duration>,
    probe_at: Duration,
    status: TunnelStatus,
}

impl TunnelSupervisor {
    /// Reads the state of the tunnel of the data directory `data`. The tunnel runs `binary` in `cgroups`.
    pub(crate) fn open(data: &Path, binary: PathBuf, cgroups: Vec<PathBuf>) -> io::Result<Self> {
        let state = state_directory(data);
        let file = state.join(STATE_FILE);
        let may_adopt = file.exists();
        let stored = if may_adopt {
            serde_json::from_slice(&fs::read(file)?)?
        } else {
            let mut key = TunnelKey([0; 32]);
            File::open("/dev/urandom")?.read_exact(&mut key.0)?;
            StoredTunnelState {
                key,
                key_digest: None,
                sessions: DialedSessions::default(),
            }
        };
        Ok(Self {
            detached: DetachedProxy {
                state,
                cgroups,
                binary,
                uid: TUNNEL_UID,
                memory_bytes: u64::MAX,
                environment: Vec::new(),
            },
            stored,
            routes: None,
            running: None,
            guard: None,
            may_adopt,
            start_at: Duration::ZERO,
            failure: None,
        })
    }

    /// Returns the digest of this boot's public key, once a tunnel has run.
    pub(crate) fn key_digest(&self) -> Option<[u8; 32]> {
        self.stored.key_digest
    }

    /// Returns whether the session of a device has had the one connection that its route permits.
    pub(crate) fn is_spent(&self, minor: u32) -> bool {
        self.route(minor)
            .is_some_and(|route| self.stored.sessions.is_spent(route))
    }

    /// Returns the reason why the tunnel cannot carry the traffic of a device, if it knows one.
    pub(crate) fn error(&self, minor: u32) -> Option<String> {
        self.failure.clone().or_else(|| {
            let sessions = &self.running.as_ref()?.status.sessions;
            sessions.get(&self.route(minor)?.session)?.error.clone()
        })
    }

    fn route(&self, minor: u32) -> Option<&TunnelRoute> {
        self.routes.iter().flatten().find(|route| route.minor == minor)
    }

    /// Returns the socket that becomes readable when the tunnel reports or exits.
    pub(crate) fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        self.running.as_ref().map(|running| running.connection.as_fd())
    }

    /// Returns the monotonic time at which [`Self::supervise`] must run again.
    pub(crate) fn deadline(&self) -> Option<Duration> {
        match &self.running {
            Some(running) => Some(running.respond_by.unwrap_or(running.probe_at)),
            None => self.routes.is_some().then_some(self.start_at),
        }
    }

    /// Makes the tunnel carry `routes`, or stops it for `None`. After any failure, it replaces the process.
    pub(crate) fn supervise(&mut self, routes: Option<Vec<TunnelRoute>>, roles: &HelperProcessSpawner) {
        self.routes = routes;
        if let Err(error) = self.advance(roles) {
            let error = error_chain(&error);
            if self.failure.as_ref() != Some(&error) {
                tracing::warn!(%error, "restarting the replication tunnel");
            }
            self.failure = Some(error);
            self.stop();
        }
    }

    fn advance(&mut self, roles: &HelperProcessSpawner) -> Result<(), HostOperationError> {
        if self.routes.is_some() && self.guard.is_none() {
            self.guard =
                Some(loopback_guard::install_owned(TUNNEL_UID).context("could not add nftables rules")?);
        }
        if std::mem::take(&mut self.may_adopt) {
            let found = self
                .detached
                .adopt()
                .context("could not adopt the replication tunnel")?;
            for tunnel in found {
                if tunnel.kind == ChildDaemonKind::Proxy {
                    self.running = Some(RunningTunnel::new(tunnel.connection, tunnel.process, true));
                } else {
                    tunnel.process.signal(Signal::KILL); // its binary is outdated
                }
            }
        }
        if self.routes.is_none() {
            self.guard = None;
            self.stop();
            return Ok(());
        }
        if self.running.is_none() && clock::monotonic() >= self.start_at {
            self.start_at = clock::monotonic() + START_INTERVAL;
            self.start(roles)
                .context("could not start the replication tunnel")?;
        }
        self.receive_status()
            .and_then(|()| self.send_routes())
            .context("the replication tunnel has failed")
    }

    fn stop(&mut self) {
        if let Some(running) = self.running.take() {
            running.process.signal(Signal::KILL);
        }
    }

    fn start(&mut self, roles: &HelperProcessSpawner) -> io::Result<()> {
        self.stored.sessions.end_all();
        safe_fs::create_private_dirs(&self.detached.state)?;
        self.stored.save(&self.detached.state)?;
        guard_loopback()?;
        let mut command = roles.command(ROLE);
        command
            .arg(TUNNEL_UID.to_string())
            .arg(&self.detached.binary)
            .arg(TUNNEL_FLAG)
            .stdout(Stdio::null());
        let (connection, process) = self.detached.start(command)?;
        tracing::info!(pid = process.pid, "started the replication tunnel");
        self.running = Some(RunningTunnel::new(connection, process, false));
        Ok(())
    }

    fn receive_status(&mut self) -> io::Result<()> {
        let Some(running) = &mut self.running else {
            return Ok(());
        };
        running.status = match running.connection.receive::<TunnelStatus>() {
            Ok(Some((status, _))) => status,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                let is_late = running.respond_by.is_some_and(|at| clock::monotonic() >= at);
                return if is_late {
                    Err(io::Error::other("it does not respond"))
                } else {
                    Ok(())
                };
            }
            Err(error) if error.kind() != io::ErrorKind::ConnectionReset => return Err(error),
            Ok(None) | Err(_) => return Err(io::Error::other("it has exited; see the worker's log")),
        };
        running.respond_by = None;
        self.failure = None;
        // This need not be saved: the process repeats it to the next launcher, or its exit ends every session.
        self.stored.sessions.observe(&running.status);
        if self
            .stored
            .key_digest
            .replace(running.status.key_digest)
            .is_none()
        {
            self.stored.save(&self.detached.state)?;
        }
        Ok(())
    }

    fn send_routes(&mut self) -> io::Result<()> {
        let (Some(running), Some(wanted)) = (&mut self.running, &self.routes) else {
            return Ok(());
        };
        let is_due = running.sent_routes.as_ref() != Some(wanted) || clock::monotonic() >= running.probe_at;
        // One configuration at a time cannot fill the socket.
        if running.respond_by.is_some() || !is_due {
            return Ok(());
        }
        let config = TunnelConfig {
            key: self.stored.key.clone(),
            routes: self.stored.sessions.admit(wanted),
        };
        // A session is saved before any process can connect it.
        self.stored.save(&self.detached.state)?;
        let guard = self.guard.as_ref().filter(|_| !running.has_guard);
        running.has_guard = true;
        running
            .connection
            .send(&config, guard.map(AsFd::as_fd).as_slice())?;
        running.sent_routes = Some(wanted.clone());
        running.respond_by = Some(clock::monotonic() + RESPONSE_TIMEOUT);
        running.probe_at = clock::monotonic() + PROBE_INTERVAL;
        Ok(())
    }
}

impl StoredTunnelState {
    fn save(&self, directory: &Path) -> io::Result<()> {
        safe_fs::write_atomic(&directory.join(STATE_FILE), &serde_json::to_vec(self)?)
    }
}

impl RunningTunnel {
    fn new(connection: SeqpacketConnection, process: PidfdProcess, has_guard: bool) -> Self {
        Self {
            connection,
            process,
            has_guard,
            sent_routes: None,
            respond_by: None,
            probe_at: Duration::ZERO,
            status: TunnelStatus::default(),
        }
    }
}

fn state_directory(data: &Path) -> PathBuf {
    Path::new("/run/bulkhead").join(group_name("tunnel", data))
}

/// Closes the loopback addresses of DRBD and the tunnel to local users. Call it before DRBD listens.
pub(crate) fn guard_loopback() -> io::Result<()> {
    routing_guard::install(TUNNEL_UID)
        .map_err(|error| io::Error::other(format!("could not add routing rules: {error}")))
}

/// Fails unless the host supports both guards of the loopback addresses.
pub(crate) fn check_guards() -> io::Result<()> {
    guard_loopback()?;
    loopback_guard::install_owned(TUNNEL_UID)
        .map(drop)
        .map_err(|error| {
            io::Error::other(format!(
                "could not add nftables rules (requires the kernel module nf_tables): {error}"
            ))
        })
}

/// Kills the tunnel of a data directory, and removes its key and its routing rules. DRBD must be down.
pub(crate) fn remove(data: &Path) -> io::Result<()> {
    let state = state_directory(data);
    if !state.exists() {
        return Ok(());
    }
    detached_proxy::kill(&state)?;
    let _ = routing_guard::remove(TUNNEL_UID); // the rules may never have been added
    safe_fs::remove_all(&state)
}

/// Runs in a new child of the launcher: exempts it from memory pressure, forbids it to write files, drops its
/// privileges and executes the tunnel. Returns only on failure.
pub(crate) fn prepare_and_exec() -> io::Result<()> {
    let exempt = || {
        sys::set_io_flusher()?;
        setrlimit(
            Resource::Memlock,
            Rlimit {
                current: None,
                maximum: None,
            },
        )?;
        fs::write("/proc/self/oom_score_adj", "-1000")
    };
    exempt().map_err(|error| {
        io::Error::other(format!(
            "could not protect the tunnel from memory pressure (requires CAP_SYS_RESOURCE): {error}"
        ))
    })?;
    landlock::restrict(&[], LandlockIpcScope::Descendants)?;
    // The tunnel listens for DRBD on a privileged port.
    drop_privileges_and_exec(CapabilitySet::NET_BIND_SERVICE)
}
