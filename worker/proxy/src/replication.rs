//! The replication tunnel, which carries the connections of the kernel's DRBD between two nodes over mTLS.
//!
//! It is a process of its own and shares no state with the proxy. Writes to replicated volumes wait for it, so it must
//! never wait for a disk: its memory is locked, and it reports errors to the launcher instead of logging them. It needs
//! no manager, certificate or wall clock, and keeps its routes while the launcher restarts.
//!
//! `listener` and `tls` admit only the peer of a session. `session` joins the peer's streams to DRBD.

mod listener;
mod session;
#[cfg(test)]
mod tests;
mod tls;

use bulkhead_launcher_client::register;
use bulkhead_launcher_protocol::connection::SeqpacketConnection;
use bulkhead_launcher_protocol::tunnel::{
    MAX_ROUTES, TunnelConfig, TunnelSide, TunnelStatus, drbd_address, tunnel_address,
};
use bulkhead_platform::hardening::{self, DaemonKind};
use rustix::mm::{MlockAllFlags, mlockall};
use rustix::process::{Resource, getrlimit};
use session::{LoopbackAddresses, Session};
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;
use tls::TunnelIdentity;
use tokio::io::Interest;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

/// The delay before another attempt to listen or to connect.
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// Maximum time for each step of opening a connection.
const SETUP_TIMEOUT: Duration = Duration::from_secs(10);

/// Confines this process, and runs the tunnel for the launchers that connect to the listening socket `launchers`.
///
/// # Errors
/// Fails if the process cannot be confined, or cannot accept a launcher.
pub fn run_replication_tunnel(launchers: SeqpacketConnection) -> io::Result<Infallible> {
    hardening::harden().map_err(io::Error::other)?;
    // The launcher lifts the limit, or starts no tunnel. Under a limit, locking would make allocations fail.
    if getrlimit(Resource::Memlock).current.is_none() {
        // Most of the binary is the proxy's code, which `ONFAULT` leaves on the disk.
        mlockall(MlockAllFlags::CURRENT | MlockAllFlags::FUTURE | MlockAllFlags::ONFAULT)?;
    }
    hardening::confine(DaemonKind::Proxy).map_err(io::Error::other)?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(serve_launchers(launchers))
}

async fn serve_launchers(launchers: SeqpacketConnection) -> io::Result<Infallible> {
    let launchers = register(launchers)?;
    let mut tunnel = ReplicationTunnel::new(|minor| LoopbackAddresses {
        drbd: drbd_address(minor).into(),
        tunnel: tunnel_address(minor).into(),
    });
    loop {
        let launcher = launchers
            .async_io(Interest::READABLE, SeqpacketConnection::accept_root)
            .await?;
        // Either the launcher has exited, or it replaces this process when the connection closes.
        let _ = tunnel.serve(launcher).await;
    }
}

/// The sessions and listeners of the current configuration. Dropping one closes its sockets.
struct ReplicationTunnel {
    loopback_of: fn(u32) -> LoopbackAddresses,
    sessions: BTreeMap<String, (Arc<Session>, AbortOnDropHandle<()>)>,
    listeners: BTreeMap<SocketAddr, AbortOnDropHandle<()>>,
    /// The values of `sessions`, for the listeners.
    published: watch::Sender<Vec<Arc<Session>>>,
    status: watch::Sender<TunnelStatus>,
    /// The socket that owns the nftables rules for the loopback addresses.
    held_descriptors: Vec<OwnedFd>,
}

impl ReplicationTunnel {
    fn new(loopback_of: fn(u32) -> LoopbackAddresses) -> Self {
        Self {
            loopback_of,
            sessions: BTreeMap::new(),
            listeners: BTreeMap::new(),
            published: watch::Sender::default(),
            status: watch::Sender::default(),
            held_descriptors: Vec::new(),
        }
    }

    /// Applies the configurations of one launcher, and sends it the status, until it disconnects.
    async fn serve(&mut self, launcher: SeqpacketConnection) -> io::Result<()> {
        let launcher = register(launcher)?;
        let mut status = self.status.subscribe();
        loop {
            tokio::select! {
                received = launcher.async_io(Interest::READABLE, SeqpacketConnection::receive::<TunnelConfig>) => {
                    let Some((config, descriptors)) = received? else { return Ok(()) };
                    self.held_descriptors.extend(descriptors);
                    self.configure(&config)?;
                }
                _ = status.changed() => {}
            }
            let current = status.borrow_and_update().clone();
            launcher
                .async_io(Interest::WRITABLE, |socket| socket.send(&current, &[]))
                .await?;
        }
    }

    fn configure(&mut self, config: &TunnelConfig) -> io::Result<()> {
        if config.routes.len() > MAX_ROUTES {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        let identity = TunnelIdentity::new(&config.key)?;
        let mut previous = std::mem::take(&mut self.sessions);
        let mut addresses = BTreeSet::new();
        for route in &config.routes {
            let (session, task) = previous.remove(&route.session).unwrap_or_else(|| {
                Session::start(
                    route,
                    &identity,
                    (self.loopback_of)(route.minor),
                    self.status.clone(),
                )
            });
            session.route.send_replace(route.clone());
            self.sessions.insert(route.session.clone(), (session, task));
            if let TunnelSide::Listen(address) = route.side {
                addresses.insert(address);
            }
        }
        self.published.send_replace(
            self.sessions
                .values()
                .map(|(session, _)| session.clone())
                .collect(),
        );
        self.listeners.retain(|address, _| addresses.contains(address));
        for address in addresses {
            self.listeners.entry(address).or_insert_with(|| {
                AbortOnDropHandle::new(tokio::spawn(listener::run(address, self.published.subscribe())))
            });
        }
        self.status.send_modify(|status| {
            status.key_digest = identity.digest;
            status.sessions.retain(|id, _| self.sessions.contains_key(id));
            for id in self.sessions.keys() {
                status.sessions.entry(id.clone()).or_default();
            }
        });
        Ok(())
    }
}

/// Fails with `TimedOut` if `step` takes longer than `limit`.
async fn within<T>(limit: Duration, step: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    tokio::time::timeout(limit, step).await?
}
