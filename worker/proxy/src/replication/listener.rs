//! Accepts the streams of other nodes, and passes those that authenticate to their sessions.
//!
//! Only unauthenticated connections count against the limits, so a flood cannot close a stream of a session. A
//! connection that names a session moves to a second limit, where those that name none cannot displace it.

use super::session::{ACCEPTED, Session};
use super::tls::SessionLabel;
use super::{RETRY_DELAY, SETUP_TIMEOUT, within};
use crate::host_socket::{bind_addresses, bind_socket};
use bulkhead_launcher_protocol::tunnel::{MAX_ROUTES, TunnelSide};
use bulkhead_platform::net::limiter::{
    ACCEPT_RETRY_DELAY, Client, ConnectionLimiter, Resources, is_per_connection_error,
};
use rustix::net::SocketType;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::{JoinSet, yield_now};
use tokio::time::sleep;

/// Maximum number of connections that have not named a session, and of those in a TLS handshake.
pub(super) const MAX_PENDING: usize = 2 * MAX_ROUTES;

type Sessions = watch::Receiver<Vec<Arc<Session>>>;

/// Listens on `address` until canceled. While that fails, each session that needs the address reports the error.
pub(super) async fn run(address: SocketAddr, sessions: Sessions) {
    let side = TunnelSide::Listen(address);
    loop {
        let bound: io::Result<Vec<_>> = bind_addresses(address).into_iter().map(bind).collect();
        let error = bound
            .as_ref()
            .err()
            .map(|error| format!("could not listen on {address}: {error}"));
        for session in sessions.borrow().iter().filter(|session| session.side() == side) {
            session.report_error(error.clone());
        }
        if let Ok(listeners) = bound {
            futures::future::join_all(listeners.iter().map(|listener| accept(listener, side, &sessions)))
                .await;
        }
        sleep(RETRY_DELAY).await;
    }
}

pub(super) fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    TcpListener::from_std(bind_socket(address, SocketType::STREAM)?.into())
}

async fn accept(listener: &TcpListener, side: TunnelSide, sessions: &Sessions) {
    let [unnamed, handshakes] = ["replication port", "replication handshakes"]
        .map(|name| ConnectionLimiter::new(name, Resources::connections(MAX_PENDING)));
    let mut pending = JoinSet::new();
    loop {
        // The streams of the sessions share this thread, and get a turn after each connection.
        yield_now().await;
        while pending.try_join_next().is_some() {}
        let (mut stream, from) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) if is_per_connection_error(&error) => continue,
            Err(_) => {
                sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            }
        };
        let client = Client::default().replaceable().at(from.ip());
        let Some(permit) = unnamed.admit(client.clone(), Resources::connections(1)) else {
            continue;
        };
        let (sessions, handshakes) = (sessions.clone(), handshakes.clone());
        pending.spawn(permit.clone().run_until_closed(async move {
            let admission = Box::pin(async {
                let session = read_session(&mut stream, side, &sessions).await?;
                permit.transfer(&handshakes, client);
                authenticate(stream, &session).await
            });
            // Anybody can cause a failure here, so only the side that dials reports it.
            let _ = within(SETUP_TIMEOUT, admission).await;
        }));
    }
}

async fn read_session(
    stream: &mut TcpStream,
    side: TunnelSide,
    sessions: &Sessions,
) -> io::Result<Arc<Session>> {
    let mut label = SessionLabel::default();
    stream.read_exact(&mut label).await?;
    let sessions = sessions.borrow();
    let found = sessions
        .iter()
        .find(|session| session.tls.label == label && session.side() == side);
    found.cloned().ok_or_else(|| io::ErrorKind::NotFound.into())
}

async fn authenticate(stream: TcpStream, session: &Session) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let mut stream = Box::new(tokio_rustls::TlsStream::from(
        session.tls.acceptor.accept(stream).await?,
    ));
    let position = stream.read_u8().await?;
    // This fails if the session was removed during the handshake.
    let slot = session.arrivals.reserve().await.map_err(io::Error::other)?;
    stream.write_u8(ACCEPTED).await?;
    stream.flush().await?;
    slot.send((position, stream));
    Ok(())
}
