//! Replaces a running proxy with a new one, for example after an upgrade, without closing a port.
//!
//! 1. The launcher starts the new proxy, and connects it to its predecessor. The predecessor keeps serving.
//! 2. The new proxy obtains certificates for the node's tasks, and then requests the listening sockets.
//! 3. The predecessor sends them and stops accepting. New connections wait in the sockets' backlogs in between.
//! 4. The predecessor exits when its connections have closed. The launcher kills it after its `--proxy-drain-timeout`.
//!
//! The two proxies can be of different versions, so the messages in this module must stay compatible.

use crate::host_socket::bind_socket;
use bulkhead_launcher_client::{LauncherClient, RuntimeError, register};
use bulkhead_launcher_protocol::connection::SeqpacketConnection;
use bulkhead_launcher_protocol::message::Request;
use bulkhead_platform::sync::lock;
use rustix::net::{SocketType, getsockname, sockopt};
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd as _, OwnedFd};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::net::{TcpListener, UdpSocket};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Maximum time a new proxy waits for its tasks' certificates during an upgrade. After this time, it takes
/// over the old proxy's listening sockets even if certificates are missing.
const CERTIFICATE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum time either proxy waits for the other while the sockets are transferred.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for which a listening socket inherited from the replaced proxy stays open if the new proxy's configuration does
/// not use it.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of sockets that a proxy inherits: one for every TCP and UDP port of IPv4 and IPv6.
const MAX_INHERITED_SOCKETS: usize = 4 << 16;

/// The proxy's listening sockets on the host, and the connections that it accepted from any listener.
#[derive(Default)]
pub(crate) struct HostListeningSockets {
    /// The listening sockets inherited from the replaced proxy that are not in use yet, by address and by whether they
    /// are UDP sockets.
    inherited: Mutex<BTreeMap<(SocketAddr, bool), OwnedFd>>,
    open: Mutex<Vec<Weak<OwnedFd>>>,
    /// Cancelled when a new proxy has taken over the listening sockets, so that this proxy stops accepting connections.
    pub(crate) draining: CancellationToken,
    pub(crate) connections: TaskTracker,
}

/// A shared handle that keeps a listening socket open, so that it can be handed to a new proxy during an upgrade.
pub(crate) type ListenerHandle = Arc<OwnedFd>;

impl HostListeningSockets {
    /// Returns the inherited TCP listener for `address`, or binds a new one.
    pub(crate) fn bind_tcp(&self, address: SocketAddr) -> io::Result<(TcpListener, ListenerHandle)> {
        let (socket, registration) = self.claim_or_bind(address, SocketType::STREAM)?;
        Ok((TcpListener::from_std(socket.into())?, registration))
    }

    /// Returns the inherited UDP socket for `address`, or binds a new one.
    pub(crate) fn bind_udp(&self, address: SocketAddr) -> io::Result<(UdpSocket, ListenerHandle)> {
        let (socket, registration) = self.claim_or_bind(address, SocketType::DGRAM)?;
        Ok((UdpSocket::from_std(socket.into())?, registration))
    }

    /// Closes the listening sockets inherited from the replaced proxy that are still unused after [`CLAIM_TIMEOUT`].
    pub(crate) async fn close_unclaimed(&self) {
        sleep(CLAIM_TIMEOUT).await;
        lock(&self.inherited).clear();
    }

    fn claim_or_bind(&self, address: SocketAddr, kind: SocketType) -> io::Result<(OwnedFd, ListenerHandle)> {
        let inherited = lock(&self.inherited).remove(&(address, kind == SocketType::DGRAM));
        let socket = inherited.map_or_else(|| bind_socket(address, kind), Ok)?;
        let registration = self.register(socket.try_clone()?);
        Ok((socket, registration))
    }

    fn register(&self, socket: OwnedFd) -> ListenerHandle {
        let registration = Arc::new(socket);
        let mut open = lock(&self.open);
        open.retain(|socket| socket.strong_count() > 0);
        open.push(Arc::downgrade(&registration));
        registration
    }

    /// Requests the listening sockets of the proxy that this one replaces. That proxy sends one per message, and then
    /// closes the connection.
    async fn inherit(&self, predecessor: &AsyncFd<SeqpacketConnection>) -> io::Result<()> {
        predecessor
            .async_io(Interest::WRITABLE, |connection| connection.send(&(), &[]))
            .await?;
        for _ in 0..MAX_INHERITED_SOCKETS {
            let message = predecessor.async_io(Interest::READABLE, SeqpacketConnection::receive);
            let Some(((), sockets)) = message.await? else {
                break;
            };
            for socket in sockets {
                let address = SocketAddr::try_from(getsockname(&socket)?)?;
                let is_udp = sockopt::socket_type(&socket)? == SocketType::DGRAM;
                if is_udp || sockopt::socket_acceptconn(&socket)? {
                    rustix::io::ioctl_fionbio(&socket, true)?;
                    lock(&self.inherited).insert((address, is_udp), socket);
                }
            }
        }
        Ok(())
    }

    /// Sends the listening sockets to the new proxy that replaces this one, and stops accepting connections.
    pub(crate) async fn hand_over(&self, successor: AsyncFd<SeqpacketConnection>) {
        let sockets: Vec<_> = lock(&self.open).iter().filter_map(Weak::upgrade).collect();
        let transfer = async {
            for socket in &sockets {
                let send = |connection: &SeqpacketConnection| connection.send(&(), &[socket.as_fd()]);
                successor.async_io(Interest::WRITABLE, send).await?;
            }
            Ok(())
        };
        if let Err(error) = within_transfer_timeout(transfer).await {
            tracing::warn!(%error, "could not pass the listening sockets to the new proxy");
        }
        self.draining.cancel();
    }

    /// Waits until all connections have closed.
    pub(crate) async fn drain(&self) {
        self.connections.close();
        self.connections.wait().await;
    }
}

/// A failure to connect to the other proxy process during a proxy upgrade.
#[derive(Debug, thiserror::Error)]
pub enum ProxyHandoverError {
    #[error(transparent)]
    Launcher(#[from] RuntimeError),
    #[error(transparent)]
    Register(#[from] io::Error),
}

/// Prepares this proxy to replace an outdated proxy process, and inherits that process's listening sockets.
/// Returns immediately if there is no outdated proxy.
///
/// If the transfer fails, this proxy binds the ports itself after the launcher has killed the outdated one.
/// `certified` completes when this proxy has the certificates of the node's tasks.
pub(crate) async fn take_over(
    runtime: &LauncherClient,
    listeners: &HostListeningSockets,
    certified: impl Future<Output = ()>,
) -> Result<(), ProxyHandoverError> {
    let Some(predecessor) = runtime.handover_socket(Request::Predecessor).await? else {
        return Ok(());
    };
    let predecessor = register(predecessor)?;
    if timeout(CERTIFICATE_TIMEOUT, certified).await.is_err() {
        tracing::warn!("taking over from the previous proxy although some tasks have no certificate yet");
    }
    match within_transfer_timeout(listeners.inherit(&predecessor)).await {
        Ok(()) => tracing::info!("took over the listening sockets of the previous proxy"),
        Err(error) => {
            tracing::warn!(%error, "could not take over the listening sockets of the previous proxy")
        }
    }
    Ok(())
}

/// Waits until a new proxy requests this proxy's sockets, and returns the connection to it. Call this only after
/// [`take_over`], because the launcher then starts the predecessor's drain timeout.
pub(crate) async fn wait_for_successor(
    runtime: &LauncherClient,
) -> Result<AsyncFd<SeqpacketConnection>, ProxyHandoverError> {
    loop {
        let successor = runtime.handover_socket(Request::Successor).await?;
        let successor = register(successor.ok_or(RuntimeError::UnexpectedResponse)?)?;
        let request = successor.async_io(Interest::READABLE, SeqpacketConnection::receive::<()>);
        // A successor that exits before it is ready is restarted by the launcher.
        if let Ok(Some(_)) = request.await {
            return Ok(successor);
        }
    }
}

async fn within_transfer_timeout(transfer: impl Future<Output = io::Result<()>>) -> io::Result<()> {
    timeout(TRANSFER_TIMEOUT, transfer).await?
}
