//! The TLS server. Client certificates are optional, but one that is presented must belong to a node of this
//! cluster.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use bulkhead_proto::limits::HANDSHAKE_TIMEOUT;
use futures::stream::BoxStream;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::{CertificateError, OtherError, ServerConfig};
use tokio::task::JoinSet;
use tokio::time::{Duration, Interval, MissedTickBehavior, interval, sleep, timeout};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use super::connection_limit::{ConnectionLimits, TlsConnectionLimiter};
use super::{ALPN_ENROLL, ALPN_H2, ALPN_PINNED, finish_server, presented};
use crate::peer::Connection;
use crate::x509::bundle::VerifyCertificateError;
use crate::x509::key_rollover::key_lineage;
use crate::x509::verifier::PeerCertVerifier;
use crate::{Certificate, ConnectInfo, Credentials, Identity, PeerIdentity};
use bulkhead_platform::environment::Clock;
use bulkhead_platform::hardening;
use bulkhead_platform::net::limiter::{
    ACCEPT_RETRY_DELAY, ConnectionPermit, RemotelyClosableStream, is_per_connection_error,
};
use bulkhead_platform::net::{NetworkListener, Stream};

/// An accepted connection whose TLS handshake has completed.
pub type TlsConnection = Connection<TlsStream<Stream>>;

/// Interval at which unauthenticated connections are checked for timeouts.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the stream of incoming connections, for `serve_with_incoming_shutdown`.
///
/// Handshakes run concurrently, each for at most [`HANDSHAKE_TIMEOUT`]. `listed` returns whether a verified
/// certificate's key is registered in the cluster. Such clients have reserved capacity (see the
/// `connection_limit` module).
/// The stream yields no errors and never ends.
pub fn incoming(
    listener: impl Into<NetworkListener>,
    identity: Identity,
    clock: Arc<dyn Clock>,
    listed: impl Fn(&Certificate) -> bool + Send + Sync + 'static,
) -> Incoming {
    let budgets = ConnectionLimits::of(hardening::descriptor_limit());
    incoming_with_limits(budgets, listener.into(), identity, clock, Box::new(listed))
}

/// The stream of accepted TLS connections that [`incoming`] returns.
pub type Incoming = BoxStream<'static, io::Result<TlsConnection>>;

type KeyLookup = Box<dyn Fn(&Certificate) -> bool + Send + Sync>;

pub(super) fn incoming_with_limits(
    budgets: ConnectionLimits,
    listener: NetworkListener,
    identity: Identity,
    clock: Arc<dyn Clock>,
    listed: KeyLookup,
) -> Incoming {
    let mut sweep_timer = interval(SWEEP_INTERVAL);
    sweep_timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let acceptor = TlsConnectionAcceptor {
        listener,
        identity,
        clock,
        listed,
        handshakes: JoinSet::new(),
        limiter: TlsConnectionLimiter::new(budgets),
        sweep_timer,
    };
    Box::pin(futures::stream::unfold(acceptor, |mut acceptor| async {
        let connection = acceptor.next().await;
        Some((Ok(connection), acceptor))
    }))
}

struct TlsConnectionAcceptor {
    listener: NetworkListener,
    identity: Identity,
    clock: Arc<dyn Clock>,
    listed: KeyLookup,
    handshakes: JoinSet<Option<(TlsConnection, SocketAddr, Arc<ConnectionPermit>)>>,
    limiter: TlsConnectionLimiter,
    sweep_timer: Interval,
}

impl TlsConnectionAcceptor {
    /// Returns the next connection whose handshake succeeded.
    async fn next(&mut self) -> TlsConnection {
        loop {
            tokio::select! {
                biased;
                // No branch loses anything when dropped: `join_next`, `tick` and `accept` are cancel-safe.
                Some(done) = self.handshakes.join_next() => {
                    if let Ok(Some((connection, address, permit))) = done {
                        self.admit(&connection, address, &permit);
                        return connection;
                    }
                }
                _ = self.sweep_timer.tick() => self.limiter.sweep(&self.listed, self.clock.monotonic()),
                accepted = self.listener.0.accept() => match accepted {
                    Ok((stream, address)) => self.begin(stream, address),
                    Err(error) if is_per_connection_error(&error) => {}
                    Err(error) => {
                        tracing::warn!(%error, "cannot accept connections; closing an unauthenticated connection");
                        self.limiter.evict_one();
                        sleep(ACCEPT_RETRY_DELAY).await;
                    }
                }
            }
        }
    }

    fn begin(&mut self, stream: Stream, address: SocketAddr) {
        let Some(permit) = self.limiter.begin_handshake(address.ip()) else {
            return;
        };
        let stream = Box::new(RemotelyClosableStream {
            stream,
            permit: permit.clone(),
        });
        let config = self.identity.server_config();
        let opened = (self.clock.now_ms(), self.clock.monotonic());
        self.handshakes.spawn(async move {
            match timeout(HANDSHAKE_TIMEOUT, accept(stream, address, opened, config)).await {
                Ok(Ok(connection)) => Some((connection, address, permit)),
                Ok(Err(error)) if !permit.is_closed() => {
                    tracing::info!(target: "audit", %address, %error, "handshake rejected");
                    None
                }
                Ok(Err(_)) | Err(_) => {
                    tracing::debug!(%address, "TLS handshake aborted");
                    None
                }
            }
        });
    }

    fn admit(&mut self, connection: &TlsConnection, from: SocketAddr, permit: &Arc<ConnectionPermit>) {
        let certificate = match &connection.info.peer {
            PeerIdentity::Node(certificate) => Some(certificate.clone()),
            PeerIdentity::Anonymous | PeerIdentity::Local { .. } => None,
        };
        let now = self.clock.monotonic();
        self.limiter
            .admit(permit, from.ip(), certificate, &self.listed, now);
    }
}

async fn accept(
    stream: Stream,
    address: SocketAddr,
    (opened_ms, opened_at): (i64, Duration),
    config: Arc<ServerConfig>,
) -> io::Result<TlsConnection> {
    let stream = TlsAcceptor::from(config).accept(stream).await?;
    let session = stream.get_ref().1;
    if session.alpn_protocol().is_none() {
        return Err(io::Error::other("the client did not offer HTTP/2"));
    }
    let (peer, keys) = match session.peer_certificates().unwrap_or_default() {
        [] => (PeerIdentity::Anonymous, Vec::new()),
        [leaf, rest @ ..] => {
            // The verifier has already checked it; this only parses it again.
            let certificate = Certificate::from_der(leaf).map_err(io::Error::other)?;
            // Only managers have key rollover notes, and each costs a signature verification.
            let is_manager = certificate.subject().role.serves_api();
            let keys = key_lineage(certificate.key_id(), if is_manager { rest } else { &[] });
            (PeerIdentity::Node(Arc::new(certificate)), keys)
        }
    };
    let info = ConnectInfo {
        peer,
        keys: keys.into(),
        address: Some(address),
        opened_ms,
        opened_at,
    };
    Ok(Connection { stream, info })
}

/// Returns a manager's server configuration. It accepts clients without a certificate or with one from this
/// cluster.
pub(crate) fn server_config(credentials: &Credentials) -> ServerConfig {
    let bundle = credentials.bundle.clone();
    let clients = PeerCertVerifier(Box::new(move |leaf, intermediates, now| {
        let verified = bundle.verify_client(leaf, intermediates, now);
        verified.map(drop).map_err(as_tls)
    }));
    let own = AlpnCertResolver {
        ordinary: presented(credentials, ALPN_H2),
        enroll: presented(credentials, ALPN_ENROLL),
        known: presented(credentials, ALPN_PINNED),
    };
    let protocols = [ALPN_H2, ALPN_ENROLL, ALPN_PINNED];
    finish_server(Arc::new(clients), Arc::new(own), &protocols)
}

/// Selects the certificate chain by ALPN protocol.
#[derive(Debug)]
struct AlpnCertResolver {
    ordinary: Arc<CertifiedKey>,
    enroll: Arc<CertifiedKey>,
    known: Arc<CertifiedKey>,
}

impl ResolvesServerCert for AlpnCertResolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let mut offered = hello.alpn().into_iter().flatten();
        // If the client offers several protocols, use the ordinary chain.
        let selected = match (offered.next(), offered.next()) {
            (Some(ALPN_ENROLL), None) => &self.enroll,
            (Some(ALPN_PINNED), None) => &self.known,
            _ => &self.ordinary,
        };
        Some(selected.clone())
    }
}

/// Converts a verification error for rustls. The peer gets a generic alert; the reason stays in the local
/// log.
pub(super) fn as_tls(error: VerifyCertificateError) -> rustls::Error {
    match error {
        VerifyCertificateError::Chain(error) => error,
        other => CertificateError::Other(OtherError(Arc::new(other))).into(),
    }
}
