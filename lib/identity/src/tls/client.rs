//! The TLS client. It checks that the server is a manager of the cluster: by certificate chain, name and
//! role, and by node id when a particular manager is wanted.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bulkhead_proto::limits::{
    HANDSHAKE_TIMEOUT, MAX_MESSAGE_BYTES, MAX_PREVIOUS_ROOTS, RELAY_WINDOW_BYTES,
    RELAYED_STREAM_WINDOW_BYTES, WORKER_STREAM_WINDOW_BYTES, WORKER_WINDOW_BYTES,
};
use bulkhead_proto::wire::enrollment_client::EnrollmentClient;
use bulkhead_proto::wire::{GetRootRequest, GetRootResponse};
use bulkhead_proto::{ClusterId, NodeId};
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use tokio::time::{Instant, sleep, timeout};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::transport::{Channel, Endpoint};

use super::server::as_tls;
use super::{ALPN_ENROLL, ALPN_H2, ALPN_PINNED, finish_client, presented};
use crate::x509::bundle::{MAX_ROOTS, VerifyCertificateError};
use crate::x509::certificate::{MAX_CERTIFICATE_BYTES, manager_name};
use crate::x509::key_rollover::key_lineage;
use crate::x509::verifier::verifying_servers;
use crate::{Credentials, Identity, PinnedKeys, TrustBundle};
use bulkhead_platform::grpc::without_real_time;
use bulkhead_platform::net::Stream;
use bulkhead_platform::net::dial::{self, DialError};

/// The identity that the server must prove.
#[derive(Debug, Clone)]
pub enum ExpectedServerIdentity {
    /// The server may be any manager of the cluster whose certificate is valid now. Clients that keep no list of
    /// managers use this.
    AnyManager,
    /// The server must be a manager whose public key this node has pinned. The dates of its certificate do not
    /// matter ([`TrustBundle::verify_member`]).
    Pinned(PinnedKeys),
    /// The server must be this manager, and must have one of the pinned keys. Managers use this to connect to
    /// each other.
    Manager(NodeId, PinnedKeys),
}

/// Interval and timeout of HTTP/2 pings, which are also sent while idle. A dead peer is detected within twice
/// this time.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(2);
/// Total timeout for DNS, TCP and the handshake, allowing for several addresses per name.
const DIAL_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval at which an attempt to connect checks that it is still being polled.
const DIAL_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Time between two checks after which an attempt to connect starts over. It is below [`HANDSHAKE_TIMEOUT`], after which the server
/// closes the connection. A check that is this late would also fail the pings of an established connection.
const MAX_DIAL_PAUSE: Duration = DIAL_CHECK_INTERVAL.saturating_add(KEEP_ALIVE_INTERVAL);

/// Returns a channel to the manager at `host:port`, authenticated as this node. It connects on the first RPC
/// and reconnects as needed, each time with the current credentials.
///
/// # Errors
/// Fails if the address is not `host:port`. Later failures are returned by RPCs as `Unavailable`.
pub fn channel(
    identity: &Identity,
    address: &str,
    expect: ExpectedServerIdentity,
) -> Result<Channel, DialError> {
    channel_with_ping_timeout(identity, address, expect, KEEP_ALIVE_INTERVAL)
}

/// Like [`channel`], but waits `ping_timeout` for the response to a ping. On a slow link, a ping arrives only after the
/// large request that was sent before it.
///
/// # Errors
/// Fails if the address is not `host:port`.
pub fn channel_with_ping_timeout(
    identity: &Identity,
    address: &str,
    expect: ExpectedServerIdentity,
    ping_timeout: Duration,
) -> Result<Channel, DialError> {
    let endpoint = endpoint(address)?.keep_alive_timeout(ping_timeout);
    Ok(node_channel(identity, &endpoint, address, expect))
}

/// Like [`channel`], for a manager that relays the responses to clients, some of which may have stopped reading.
///
/// # Errors
/// Fails if the address is not `host:port`.
pub fn relay_channel(
    identity: &Identity,
    address: &str,
    expect: ExpectedServerIdentity,
) -> Result<Channel, DialError> {
    let endpoint = endpoint(address)?
        .initial_stream_window_size(RELAYED_STREAM_WINDOW_BYTES)
        .initial_connection_window_size(RELAY_WINDOW_BYTES);
    Ok(node_channel(identity, &endpoint, address, expect))
}

/// Like [`channel`], for a worker that receives the input of commands, some of which may have stopped reading.
///
/// # Errors
/// Fails if the address is not `host:port`.
pub fn session_channel(
    identity: &Identity,
    address: &str,
    expect: ExpectedServerIdentity,
) -> Result<Channel, DialError> {
    let endpoint = endpoint(address)?
        .initial_stream_window_size(WORKER_STREAM_WINDOW_BYTES)
        .initial_connection_window_size(WORKER_WINDOW_BYTES);
    Ok(node_channel(identity, &endpoint, address, expect))
}

fn node_channel(
    identity: &Identity,
    endpoint: &Endpoint,
    address: &str,
    expect: ExpectedServerIdentity,
) -> Channel {
    let cluster = identity.subject().cluster;
    let identity = identity.clone();
    lazy_channel(endpoint, address, cluster, move || {
        identity.client_config(expect.clone())
    })
}

/// Returns a channel without a client certificate to a manager of the bundle's cluster, for joining or
/// re-enrolling.
///
/// # Errors
/// Fails if the address is not `host:port`.
pub fn bundle_channel(
    bundle: &TrustBundle,
    address: &str,
    expect: ExpectedServerIdentity,
) -> Result<Channel, DialError> {
    let config = Arc::new(client_config(None, bundle, expect));
    Ok(lazy_channel(
        &endpoint(address)?,
        address,
        bundle.cluster(),
        move || config.clone(),
    ))
}

fn lazy_channel(
    endpoint: &Endpoint,
    address: &str,
    cluster: ClusterId,
    config: impl Fn() -> Arc<ClientConfig> + Clone + Send + 'static,
) -> Channel {
    let address: Arc<str> = address.into();
    endpoint.connect_with_connector_lazy(tower::service_fn(move |_| {
        let (address, config) = (address.clone(), config.clone());
        // tonic stops polling this future when its request is canceled, and resumes it for the next request, however much
        // later. Its result would be from that time: an old failure, or a connection that the manager has closed since.
        async move {
            loop {
                let opened = tokio::select! {
                    biased;
                    () = resumed_after_pause() => continue,
                    opened = timeout(DIAL_TIMEOUT, open(&address, config(), cluster)) => opened,
                };
                let stream = opened.map_err(|elapsed| io::Error::new(io::ErrorKind::TimedOut, elapsed))??;
                return Ok::<_, tower::BoxError>(TokioIo::new(stream));
            }
        }
    }))
}

/// Completes when it finds that its previous check is older than [`MAX_DIAL_PAUSE`].
async fn resumed_after_pause() {
    loop {
        let checked_at = Instant::now();
        sleep(DIAL_CHECK_INTERVAL).await;
        if checked_at.elapsed() > MAX_DIAL_PAUSE {
            return;
        }
    }
}

/// Returns an endpoint with the settings common to all channels.
fn endpoint(address: &str) -> Result<Endpoint, DialError> {
    let (host, port) = dial::split(address)?;
    // The authority is only a header; the certificate determines the server's identity.
    let uri = match host.contains(':') {
        true => format!("http://[{host}]:{port}"),
        false => format!("http://{host}:{port}"),
    };
    let endpoint =
        Endpoint::from_shared(uri).map_err(|_| DialError::Address(address.chars().take(64).collect()))?;
    Ok(without_real_time(endpoint)
        .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL)
        .keep_alive_timeout(KEEP_ALIVE_INTERVAL)
        .keep_alive_while_idle(true))
}

/// Opens one connection to the manager at `host:port`.
pub(super) async fn open(
    address: &str,
    config: Arc<ClientConfig>,
    cluster: ClusterId,
) -> Result<TlsStream<Stream>, DialError> {
    let stream = dial::connect_tcp(address).await?;
    handshake(address, stream, config, manager_name(cluster)).await
}

/// Performs the TLS handshake. The server must negotiate HTTP/2.
async fn handshake(
    address: &str,
    stream: Stream,
    config: Arc<ClientConfig>,
    name: String,
) -> Result<TlsStream<Stream>, DialError> {
    let name = ServerName::try_from(name).expect("a manager's name is a DNS name");
    let stream = dial::with_timeout(
        HANDSHAKE_TIMEOUT,
        TlsConnector::from(config).connect(name, stream),
    )
    .await;
    let stream = stream.and_then(|stream| match stream.get_ref().1.alpn_protocol() {
        Some(_) => Ok(stream),
        None => Err(io::Error::other("the server did not negotiate HTTP/2")),
    });
    stream.map_err(|error| DialError::tls(address, error))
}

/// Connects to a manager of the bundle's cluster without a client certificate. Unlike [`bundle_channel`], it
/// connects at once, so that the caller learns why a connection failed.
pub(crate) async fn connect_without_certificate(
    bundle: &TrustBundle,
    address: &str,
) -> Result<Channel, DialError> {
    let config = Arc::new(client_config(None, bundle, ExpectedServerIdentity::AnyManager));
    channel_over(address, open(address, config, bundle.cluster()).await?).await
}

/// Returns a channel over an established connection.
async fn channel_over(address: &str, stream: TlsStream<Stream>) -> Result<Channel, DialError> {
    let mut once = Some(stream);
    let connector = tower::service_fn(move |_| {
        let stream = once.take().map(TokioIo::new);
        async move { stream.ok_or_else(|| io::Error::from(io::ErrorKind::NotConnected)) }
    });
    let channel = endpoint(address)?.connect_with_connector(connector).await;
    channel.map_err(|error| DialError::tls(address, io::Error::other(error)))
}

/// Fetches the root CAs of the manager at `host:port` over an unverified connection, and keeps the one that matches the
/// join token. Sends no part of the token. Also returns the manager's clock, in milliseconds since 1970.
///
/// # Errors
/// Fails if there is no connection, or no root matches the token.
pub(crate) async fn fetch_roots(
    address: &str,
    stream: Stream,
    matches_token: impl Fn(&[u8]) -> bool,
) -> Result<(TrustBundle, i64), DialError> {
    let response = get_root_unverified(address, stream).await?;
    let address = address.to_owned();
    let is_named = |root: &&Vec<u8>| matches_token(root);
    match response.roots.iter().take(MAX_ROOTS).find(is_named) {
        // The token's creator chose this root, so if it is invalid, the token is at fault rather than the
        // response.
        Some(named) => match TrustBundle::from_ders(vec![named.clone()]) {
            Ok(bundle) => Ok((bundle, response.now)),
            Err(_) => Err(DialError::WrongRoot { address }),
        },
        // The response is not authenticated, but it only selects between two errors.
        None => Err(
            match response
                .previous_roots
                .iter()
                .take(MAX_PREVIOUS_ROOTS)
                .find(is_named)
            {
                Some(_) => DialError::RetiredRoot { address },
                None => DialError::WrongRoot { address },
            },
        ),
    }
}

/// Returns the clock of the server at `host:port`, in milliseconds since 1970. It is not authenticated and
/// only helps users diagnose a rejected certificate.
///
/// # Errors
/// Fails if there is no connection, or the server is not a manager.
pub async fn fetch_clock(address: &str) -> Result<i64, DialError> {
    Ok(get_root_unverified(address, dial::connect_tcp(address).await?)
        .await?
        .now)
}

/// Returns a channel that accepts any server certificate. It must never carry secrets, and the caller must verify
/// the responses against a join token's digest or a pinned root CA.
pub(crate) async fn unverified_channel(address: &str, stream: Stream) -> Result<Channel, DialError> {
    let accept_any_server = verifying_servers(Box::new(|_, _, _| Ok(())));
    let mut config = finish_client(accept_any_server, None, ALPN_ENROLL);
    config.enable_sni = false;
    let stream = handshake(address, stream, Arc::new(config), "manager.unknown".into()).await?;
    channel_over(address, stream).await
}

/// Calls `GetRoot` over an unverified connection.
pub(crate) async fn get_root_unverified(address: &str, stream: Stream) -> Result<GetRootResponse, DialError> {
    let mut client = EnrollmentClient::new(unverified_channel(address, stream).await?)
        .max_decoding_message_size(MAX_ROOTS_RESPONSE_BYTES);
    let mut request = tonic::Request::new(GetRootRequest {});
    request.set_timeout(HANDSHAKE_TIMEOUT);
    let protocol_error = |source| DialError::Protocol {
        address: address.to_owned(),
        source: Box::new(source),
    };
    match timeout(HANDSHAKE_TIMEOUT, client.get_root(request)).await {
        Ok(response) => Ok(response.map_err(protocol_error)?.into_inner()),
        Err(_) => Err(protocol_error(tonic::Status::deadline_exceeded(
            "the request timed out",
        ))),
    }
}

/// Maximum size of a `GetRoot` response: a full bundle, the previous root CAs, and some overhead.
const MAX_ROOTS_RESPONSE_BYTES: usize = (MAX_ROOTS + MAX_PREVIOUS_ROOTS) * MAX_CERTIFICATE_BYTES + 1024;
const _: () = assert!(MAX_ROOTS_RESPONSE_BYTES < MAX_MESSAGE_BYTES);

/// Returns a client configuration. Without `own` credentials, no client certificate is presented, as for a joining
/// node.
pub(crate) fn client_config(
    own: Option<&Credentials>,
    bundle: &TrustBundle,
    expect: ExpectedServerIdentity,
) -> ClientConfig {
    let protocol = match (&expect, own) {
        (ExpectedServerIdentity::AnyManager, Some(_)) => ALPN_H2,
        (ExpectedServerIdentity::AnyManager, None) => ALPN_ENROLL,
        (ExpectedServerIdentity::Pinned(_) | ExpectedServerIdentity::Manager(..), _) => ALPN_PINNED,
    };
    let bundle = bundle.clone();
    let builder = verifying_servers(Box::new(move |leaf, intermediates, now| {
        expect.verify(&bundle, leaf, intermediates, now).map_err(as_tls)
    }));
    let mut config = finish_client(builder, own.map(|own| presented(own, protocol)), protocol);
    config.enable_sni = false; // SNI would reveal the cluster id, and each listener has only one certificate
    config
}

impl ExpectedServerIdentity {
    /// Verifies that the server's certificate chain identifies the expected manager.
    fn verify(
        &self,
        bundle: &TrustBundle,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), VerifyCertificateError> {
        let (certificate, known) = match self {
            ExpectedServerIdentity::AnyManager => {
                return bundle.verify_manager(leaf, intermediates, now).map(drop);
            }
            ExpectedServerIdentity::Pinned(known) | ExpectedServerIdentity::Manager(_, known) => {
                (bundle.verify_member(leaf, intermediates, now)?, known)
            }
        };
        let got = certificate.subject().node;
        let key = certificate.key_id();
        match *self {
            ExpectedServerIdentity::Manager(wanted, _) if wanted != got => {
                Err(VerifyCertificateError::WrongManager { wanted, got })
            }
            // The rollover notes are parsed only if the key itself is not pinned, which is rare.
            _ if known.is_pinned(got, &[key]) || known.is_pinned(got, &key_lineage(key, intermediates)) => {
                Ok(())
            }
            _ => Err(VerifyCertificateError::UnknownManager(got)),
        }
    }
}
