//! Carries the DRBD connection of one session.
//!
//! A DRBD connection has two sockets, for data and for acknowledgments. Each gets its own TLS stream, so that a ping
//! never queues behind data, and both end together. DRBD dials and listens on both nodes, but succeeds in one direction:
//!
//! 1. The primary's tunnel opens two streams. On each it sends the session's label, completes the TLS handshake, sends
//!    the stream's position, and waits for [`ACCEPTED`].
//! 2. It listens on loopback until DRBD has opened both sockets. DRBD thus sees a closed port while the peer is
//!    unreachable, and not a connection that breaks.
//! 3. It sends [`START`], and the secondary's tunnel connects to its DRBD twice.

use super::listener::bind;
use super::tls::{SessionTls, TunnelIdentity};
use super::{RETRY_DELAY, SETUP_TIMEOUT, within};
use bulkhead_launcher_protocol::tunnel::{SessionStatus, TunnelRoute, TunnelSide, TunnelStatus};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::time::sleep;
use tokio_rustls::TlsStream;
use tokio_util::task::AbortOnDropHandle;

/// The position of the stream that begins a connection, and replaces the previous one.
pub(super) const FIRST: u8 = 1;
const SECOND: u8 = 2;
pub(super) const ACCEPTED: u8 = 3;
const START: u8 = 4;

/// Maximum time for a TCP handshake. It is short, so that TCP's backoff does not outlast a partition.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// The size of the buffer for each direction of a stream: two TLS records.
pub(super) const BUFFER_BYTES: usize = 32 << 10;
/// Maximum length of a reported error. The errors of all routes must fit in one message.
const MAX_ERROR_CHARS: usize = 256;

type PeerStream = Box<TlsStream<TcpStream>>;

/// The addresses between the tunnel and one DRBD device.
#[derive(Clone, Copy)]
pub(super) struct LoopbackAddresses {
    pub drbd: SocketAddr,
    pub tunnel: SocketAddr,
}

/// One session of a volume. Its device, its peer's key and the node that dials never change.
pub(super) struct Session {
    pub route: watch::Sender<TunnelRoute>,
    pub tls: SessionTls,
    /// The authenticated streams of the peer, with their positions.
    pub arrivals: mpsc::Sender<(u8, PeerStream)>,
    loopback: LoopbackAddresses,
    status: watch::Sender<TunnelStatus>,
}

impl Session {
    /// Starts the async task that owns the session's sockets.
    pub(super) fn start(
        route: &TunnelRoute,
        identity: &TunnelIdentity,
        loopback: LoopbackAddresses,
        status: watch::Sender<TunnelStatus>,
    ) -> (Arc<Self>, AbortOnDropHandle<()>) {
        let (arrivals, arrived) = mpsc::channel(2);
        let session = Arc::new(Self {
            route: watch::Sender::new(route.clone()),
            tls: SessionTls::new(identity, route),
            arrivals,
            loopback,
            status,
        });
        let task = match route.side {
            TunnelSide::Dial(_) => tokio::spawn(session.clone().dial()),
            TunnelSide::Listen(_) => tokio::spawn(session.clone().answer(arrived)),
        };
        (session, AbortOnDropHandle::new(task))
    }

    pub(super) fn side(&self) -> TunnelSide {
        self.route.borrow().side
    }

    pub(super) fn report_error(&self, error: Option<String>) {
        self.report(|status| status.error = error.map(|text| text.chars().take(MAX_ERROR_CHARS).collect()));
    }

    fn report(&self, change: impl FnOnce(&mut SessionStatus)) {
        self.status.send_if_modified(|all| {
            all.sessions
                .get_mut(&self.route.borrow().session)
                .is_some_and(|status| {
                    let before = status.clone();
                    change(status);
                    *status != before
                })
        });
    }

    async fn dial(self: Arc<Self>) {
        let mut route = self.route.subscribe();
        while let TunnelSide::Dial(peer) = self.side() {
            match Box::pin(self.open_connection(peer)).await {
                Ok((sockets, streams)) => {
                    self.report_error(None);
                    relay(sockets, streams).await;
                    self.report(|status| status.has_ended = true);
                    // Invariant 4 of decision 104. Waiting cannot fail, because `self` has the sender.
                    let _ = route.wait_for(|route| route.may_reconnect).await;
                }
                Err(error) => self.report_error(Some(error)),
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Opens both streams and accepts both sockets. None of DRBD's bytes has been forwarded when it returns.
    async fn open_connection(&self, peer: SocketAddr) -> Result<([TcpStream; 2], [PeerStream; 2]), String> {
        let peer_error = |error: io::Error| match error.kind() {
            io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe => {
                format!("the other copy at {peer} has not accepted the session")
            }
            _ => format!("could not connect to the other copy at {peer}: {error}"),
        };
        let open = |position| within(SETUP_TIMEOUT, Box::pin(open_stream(&self.tls, peer, position)));
        let mut first = open(FIRST).await.map_err(peer_error)?;
        let second = open(SECOND).await.map_err(peer_error)?;
        let address = self.loopback.tunnel;
        let accepting = async {
            let listener = bind(address)?;
            Ok([accept_drbd(&listener).await?, accept_drbd(&listener).await?])
        };
        let sockets = within(SETUP_TIMEOUT, accepting)
            .await
            .map_err(|error| format!("could not accept DRBD's connection on {address}: {error}"))?;
        send(&mut first, &[START]).await.map_err(peer_error)?;
        Ok((sockets, [first, second]))
    }

    /// Serves the newest connection of the peer, which dials again only after it has given up the previous one.
    async fn answer(self: Arc<Self>, mut arrived: mpsc::Receiver<(u8, PeerStream)>) {
        let mut waiting = None;
        let mut next = arrived.recv().await;
        while let Some((position, stream)) = next {
            match (position, waiting.take()) {
                (FIRST, _) => waiting = Some(stream),
                (SECOND, Some(first)) => tokio::select! {
                    () = self.serve_connection(first, stream) => {}
                    newer = arrived.recv() => {
                        next = newer;
                        continue;
                    }
                },
                _ => {}
            }
            next = arrived.recv().await;
        }
    }

    async fn serve_connection(&self, mut first: PeerStream, second: PeerStream) {
        if within(2 * SETUP_TIMEOUT, first.read_u8()).await.ok() != Some(START) {
            return;
        }
        let address = self.loopback.drbd;
        let connecting = async { Ok([connect_drbd(address).await?, connect_drbd(address).await?]) };
        match within(SETUP_TIMEOUT, connecting).await {
            Ok(sockets) => {
                self.report_error(None);
                relay(sockets, [first, second]).await;
            }
            Err(error) => self.report_error(Some(format!("could not connect to DRBD at {address}: {error}"))),
        }
    }
}

/// Opens a stream, and waits until the peer has accepted this tunnel's key.
pub(super) async fn open_stream(tls: &SessionTls, peer: SocketAddr, position: u8) -> io::Result<PeerStream> {
    let mut stream = within(CONNECT_TIMEOUT, TcpStream::connect(peer)).await?;
    stream.set_nodelay(true)?;
    stream.write_all(&tls.label).await?;
    let mut stream = Box::new(TlsStream::from(
        tls.connector.connect(peer.ip().into(), stream).await?,
    ));
    send(&mut stream, &[position]).await?;
    match stream.read_u8().await? {
        ACCEPTED => Ok(stream),
        _ => Err(io::ErrorKind::InvalidData.into()),
    }
}

/// Returns the next socket that sends something, as DRBD does at once.
async fn accept_drbd(listener: &TcpListener) -> io::Result<TcpStream> {
    loop {
        let (socket, _) = listener.accept().await?;
        if within(CONNECT_TIMEOUT, socket.peek(&mut [0])).await.ok() == Some(1) {
            socket.set_nodelay(true)?;
            return Ok(socket);
        }
    }
}

/// Connects to DRBD, which listens again only after it has cleaned up its previous connection.
async fn connect_drbd(address: SocketAddr) -> io::Result<TcpStream> {
    loop {
        let socket = TcpSocket::new_v4()?;
        socket.set_nodelay(true)?;
        // With this source address, the launcher's nftables rules also cover the responses.
        socket.bind(SocketAddr::new(address.ip(), 0))?;
        match socket.connect(address).await {
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => sleep(RETRY_DELAY).await,
            result => return result,
        }
    }
}

/// Forwards bytes until any socket or stream ends. It has no timeout, because DRBD's pings detect a silent peer.
async fn relay([first_socket, second_socket]: [TcpStream; 2], [first, second]: [PeerStream; 2]) {
    tokio::select! {
        () = relay_stream(first_socket, first) => {}
        () = relay_stream(second_socket, second) => {}
    }
}

async fn relay_stream(mut socket: TcpStream, stream: PeerStream) {
    let (from_drbd, to_drbd) = socket.split();
    let (from_peer, to_peer) = tokio::io::split(stream);
    tokio::select! {
        () = forward(from_drbd, to_peer) => {}
        () = forward(from_peer, to_drbd) => {}
    }
}

pub(super) async fn forward(mut from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin) {
    let mut buffer = vec![0; BUFFER_BYTES];
    let mut turn_bytes = 0;
    while let Ok(length @ 1..) = from.read(&mut buffer).await {
        if send(&mut to, &buffer[..length]).await.is_err() {
            return;
        }
        // The runtime alone would let one stream encrypt megabytes in a row. On a slow CPU, DRBD's pings then time out.
        turn_bytes += length;
        if turn_bytes >= BUFFER_BYTES {
            turn_bytes = 0;
            tokio::task::yield_now().await;
        }
    }
}

async fn send(to: &mut (impl AsyncWrite + Unpin), bytes: &[u8]) -> io::Result<()> {
    to.write_all(bytes).await?;
    to.flush().await
}
