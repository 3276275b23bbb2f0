//! The listening end: client certificates are optional, but one that is given must prove a node of this cluster.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use bulkhead_proto::limits::HANDSHAKE;
use futures::stream::BoxStream;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::{CertificateError, OtherError, ServerConfig};
use tokio::task::JoinSet;
use tokio::time::{Duration, Interval, MissedTickBehavior, interval, sleep, timeout};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use super::room::{Budgets, Guest, Room};
use super::verifier::Verifier;
use super::{ALPN_ENROL, ALPN_H2, ALPN_KNOWN, finish_server, presented};
use crate::bundle::VerifyError;
use crate::net::{Listener, Seat, Seated, Stream};
use crate::peer::Connection;
use crate::seam::Clock;
use crate::succession::lineage;
use crate::{Certificate, ConnectInfo, Credentials, Identity, Peer, process};

/// A connection whose handshake is done.
pub type TlsConnection = Connection<TlsStream<Stream>>;

/// Strangers are looked after this often.
const LOOK: Duration = Duration::from_secs(1);
/// Where nothing more can be opened, the next caller is tried after this time.
const PAUSE: Duration = Duration::from_millis(20);

/// The connections that arrive, for `serve_with_incoming_shutdown`.
///
/// Handshakes run side by side, [`HANDSHAKE`] long at most. `listed` says whether the cluster lists the key of a certificate
/// that chains to its roots: those callers have room that no others can take (see [`super::room`]). The stream yields no
/// errors and never ends.
pub fn incoming(
    listener: impl Into<Listener>,
    identity: Identity,
    clock: Arc<dyn Clock>,
    listed: impl Fn(&Certificate) -> bool + Send + Sync + 'static,
) -> Incoming {
    let budgets = Budgets::of(process::descriptors());
    incoming_within(budgets, listener.into(), identity, clock, Box::new(listed))
}

/// What [`incoming`] gives.
pub type Incoming = BoxStream<'static, io::Result<TlsConnection>>;

type Listed = Box<dyn Fn(&Certificate) -> bool + Send + Sync>;

pub(super) fn incoming_within(
    budgets: Budgets,
    listener: Listener,
    identity: Identity,
    clock: Arc<dyn Clock>,
    listed: Listed,
) -> Incoming {
    let mut looks = interval(LOOK);
    looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let door = Door {
        listener,
        identity,
        clock,
        listed,
        handshakes: JoinSet::new(),
        room: Room::new(budgets),
        looks,
    };
    Box::pin(futures::stream::unfold(door, |mut door| async {
        let connection = door.next().await;
        Some((Ok(connection), door))
    }))
}

struct Door {
    listener: Listener,
    identity: Identity,
    clock: Arc<dyn Clock>,
    listed: Listed,
    handshakes: JoinSet<Option<(TlsConnection, Arc<Seat>)>>,
    room: Room,
    looks: Interval,
}

impl Door {
    /// The next connection whose handshake succeeded.
    async fn next(&mut self) -> TlsConnection {
        loop {
            tokio::select! {
                biased;
                // No branch loses anything when dropped: `join_next`, `tick` and `accept` are cancel-safe.
                Some(done) = self.handshakes.join_next() => {
                    if let Ok(Some((connection, seat))) = done {
                        self.admit(&connection, &seat);
                        return connection;
                    }
                }
                _ = self.looks.tick() => self.room.look(&self.listed, self.clock.monotonic()),
                accepted = self.listener.0.accept() => match accepted {
                    Ok((stream, address)) => self.begin(stream, address),
                    Err(error) if is_of_one_connection(&error) => {}
                    Err(error) => {
                        tracing::warn!(%error, "no connection can be accepted now; that of an unknown caller is closed");
                        self.room.make_way(self.clock.monotonic());
                        sleep(PAUSE).await;
                    }
                }
            }
        }
    }

    fn begin(&mut self, stream: Stream, address: SocketAddr) {
        let (seat, now) = (Arc::new(Seat::default()), self.clock.monotonic());
        let gone = self.room.begin(Guest::new(seat.clone(), address.ip(), now), now);
        told(gone, "handshakes");
        let stream = Box::new(Seated {
            stream,
            seat: seat.clone(),
        });
        let config = self.identity.server_config();
        let opened_ms = self.clock.now_ms();
        self.handshakes.spawn(async move {
            match timeout(HANDSHAKE, accept(stream, address, opened_ms, config)).await {
                Ok(Ok(connection)) => Some((connection, seat)),
                Ok(Err(error)) if !seat.is_ended() => {
                    tracing::info!(target: "audit", %address, %error, "handshake refused");
                    None
                }
                Ok(Err(_)) | Err(_) => {
                    tracing::debug!(%address, "handshake given up");
                    None
                }
            }
        });
    }

    fn admit(&mut self, connection: &TlsConnection, seat: &Arc<Seat>) {
        let certificate = match &connection.info.peer {
            Peer::Node(certificate) => Some(certificate.clone()),
            Peer::Anonymous | Peer::Local { .. } => None,
        };
        let now = self.clock.monotonic();
        let gone = self.room.admit(seat, certificate, &self.listed, now);
        told(gone, "connections");
    }
}

/// Says that the door was full.
fn told(gone: bool, of: &'static str) {
    if gone {
        tracing::warn!(
            of,
            "the limit is reached: the connection that was silent for longest was closed"
        );
    }
}

/// Whether only one caller is lost, and the next one can be let in at once (accept(2)).
fn is_of_one_connection(error: &io::Error) -> bool {
    use io::ErrorKind::{ConnectionAborted, ConnectionRefused, ConnectionReset};
    matches!(
        error.kind(),
        ConnectionAborted | ConnectionRefused | ConnectionReset
    )
}

async fn accept(
    stream: Stream,
    address: SocketAddr,
    opened_ms: i64,
    config: Arc<ServerConfig>,
) -> io::Result<TlsConnection> {
    let stream = TlsAcceptor::from(config).accept(stream).await?;
    let session = stream.get_ref().1;
    if session.alpn_protocol().is_none() {
        return Err(io::Error::other("it did not offer HTTP/2"));
    }
    let (peer, keys) = match session.peer_certificates().unwrap_or_default() {
        [] => (Peer::Anonymous, Vec::new()),
        [leaf, rest @ ..] => {
            // The verifier checked it; this only reads it once more.
            let certificate = Certificate::from_der(leaf).map_err(io::Error::other)?;
            let keys = lineage(certificate.key_id(), rest);
            (Peer::Node(Arc::new(certificate)), keys)
        }
    };
    let info = ConnectInfo {
        peer,
        keys: keys.into(),
        address: Some(address),
        opened_ms,
    };
    Ok(Connection { stream, info })
}

/// What a manager serves with. It accepts no certificate, or one of a node of this cluster.
pub(crate) fn server_config(credentials: &Credentials) -> ServerConfig {
    let bundle = credentials.bundle.clone();
    let clients = Verifier(Box::new(move |leaf, intermediates, now| {
        let verified = bundle.verify_client(leaf, intermediates, now);
        verified.map(drop).map_err(as_tls)
    }));
    let own = Presented {
        ordinary: presented(credentials, ALPN_H2),
        enrol: presented(credentials, ALPN_ENROL),
        known: presented(credentials, ALPN_KNOWN),
    };
    let protocols = [ALPN_H2, ALPN_ENROL, ALPN_KNOWN];
    finish_server(Arc::new(clients), Arc::new(own), &protocols)
}

/// Shows the certificate as the protocol has it.
#[derive(Debug)]
struct Presented {
    ordinary: Arc<CertifiedKey>,
    enrol: Arc<CertifiedKey>,
    known: Arc<CertifiedKey>,
}

impl ResolvesServerCert for Presented {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let mut offered = hello.alpn().into_iter().flatten();
        // Of several, the ordinary one is chosen.
        let shown = match (offered.next(), offered.next()) {
            (Some(ALPN_ENROL), None) => &self.enrol,
            (Some(ALPN_KNOWN), None) => &self.known,
            _ => &self.ordinary,
        };
        Some(shown.clone())
    }
}

/// The alert that the other end gets says little; the reason stays in the local log.
pub(super) fn as_tls(error: VerifyError) -> rustls::Error {
    match error {
        VerifyError::Chain(error) => error,
        other => CertificateError::Other(OtherError(Arc::new(other))).into(),
    }
}
