//! The TLS client. It checks that the server is a manager of the cluster: by certificate chain, name and
//! role, and by node id when a particular manager is wanted.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bulkhead_proto::limits::{FORMER_ROOTS, HANDSHAKE, MESSAGE_BYTES};
use bulkhead_proto::wire::enrolment_client::EnrolmentClient;
use bulkhead_proto::wire::{GetRootRequest, GetRootResponse};
use bulkhead_proto::{ClusterId, NodeId};
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::transport::{Channel, Endpoint};

use super::server::as_tls;
use super::{ALPN_ENROL, ALPN_H2, ALPN_KNOWN, finish_client, presented, verifying_servers};
use crate::bundle::{ROOTS, VerifyError};
use crate::certificate::{CERTIFICATE_BYTES, manager_name};
use crate::dial::{self, DialError};
use crate::net::Stream;
use crate::succession::lineage;
use crate::ticket::Ticket;
use crate::{Bundle, Credentials, Identity, Known};

/// Whom a call is for.
#[derive(Debug, Clone)]
pub enum Expect {
    /// Whoever has a manager's certificate of the cluster: for those who keep no list of managers.
    AnyManager,
    /// One of the managers that the caller knows.
    Known(Known),
    /// This one of them and no other: between managers. Its certificate may have ended lately ([`Bundle::verify_member`]).
    Manager(NodeId, Known),
}

/// A ping goes out after this much silence, also between calls, and its answer is due in as long again: a peer that
/// is gone without a word is noticed within twice this.
const KEEP_ALIVE: Duration = Duration::from_secs(2);
/// Name, TCP and handshake together, with several addresses behind a name.
const DIAL: Duration = Duration::from_secs(10);

/// A channel to the manager at `host:port`, as this node. It connects at the first call and again whenever the
/// connection is lost, each time with the credentials that then hold.
///
/// # Errors
/// Where the address is not `host:port`. What fails later comes as the status of a call, `Unavailable`.
pub fn channel(identity: &Identity, address: &str, expect: Expect) -> Result<Channel, DialError> {
    let cluster = identity.subject().cluster;
    let identity = identity.clone();
    lazy(address, cluster, move || identity.client_config(expect.clone()))
}

/// A channel to a manager of the bundle's cluster, without a certificate of our own: for those who join or come back.
///
/// # Errors
/// Where the address is not `host:port`.
pub fn bundle_channel(bundle: &Bundle, address: &str, expect: Expect) -> Result<Channel, DialError> {
    let config = Arc::new(client_config(None, bundle, expect));
    lazy(address, bundle.cluster(), move || config.clone())
}

fn lazy(
    address: &str,
    cluster: ClusterId,
    config: impl Fn() -> Arc<ClientConfig> + Send + 'static,
) -> Result<Channel, DialError> {
    let endpoint = endpoint(address)?;
    let address: Arc<str> = address.into();
    Ok(endpoint.connect_with_connector_lazy(tower::service_fn(move |_| {
        let (address, config) = (address.clone(), config());
        async move {
            let stream = open(&address, config, cluster).await?;
            Ok::<_, DialError>(TokioIo::new(stream))
        }
    })))
}

/// What all channels have in common.
fn endpoint(address: &str) -> Result<Endpoint, DialError> {
    let (host, port) = dial::split(address)?;
    // The authority is only a header; whom we talk to is decided by certificate.
    let uri = match host.contains(':') {
        true => format!("http://[{host}]:{port}"),
        false => format!("http://{host}:{port}"),
    };
    let endpoint =
        Endpoint::from_shared(uri).map_err(|_| DialError::Address(address.chars().take(64).collect()))?;
    Ok(endpoint
        .connect_timeout(DIAL)
        .http2_keep_alive_interval(KEEP_ALIVE)
        .keep_alive_timeout(KEEP_ALIVE)
        .keep_alive_while_idle(true))
}

/// One connection to the manager at `host:port`.
pub(crate) async fn open(
    address: &str,
    config: Arc<ClientConfig>,
    cluster: ClusterId,
) -> Result<TlsStream<Stream>, DialError> {
    let stream = dial::reach(address).await?;
    secure(address, stream, config, manager_name(cluster)).await
}

/// Shakes hands; whoever answers must speak HTTP/2.
async fn secure(
    address: &str,
    stream: Stream,
    config: Arc<ClientConfig>,
    name: String,
) -> Result<TlsStream<Stream>, DialError> {
    let name = ServerName::try_from(name).expect("a manager's name is a DNS name");
    let stream = dial::within(HANDSHAKE, TlsConnector::from(config).connect(name, stream)).await;
    let stream = stream.and_then(|stream| match stream.get_ref().1.alpn_protocol() {
        Some(_) => Ok(stream),
        None => Err(io::Error::other("it did not choose HTTP/2")),
    });
    stream.map_err(|error| DialError::tls(address, error))
}

/// A channel over one connection that stands already.
pub(crate) async fn over(address: &str, stream: TlsStream<Stream>) -> Result<Channel, DialError> {
    let mut once = Some(stream);
    let connector = tower::service_fn(move |_| {
        let stream = once.take().map(TokioIo::new);
        async move { stream.ok_or_else(|| io::Error::from(io::ErrorKind::NotConnected)) }
    });
    let channel = endpoint(address)?.connect_with_connector(connector).await;
    channel.map_err(|error| DialError::tls(address, io::Error::other(error)))
}

/// Asks the manager at `host:port` for its roots, over a connection that proves nothing yet, and keeps the one that
/// the ticket names. Of the ticket nothing is said. With the bundle comes the manager's clock, in
/// milliseconds since 1970.
///
/// # Errors
/// Where there is no connection, or none of the roots is the ticket's.
pub(crate) async fn fetch_roots(
    address: &str,
    stream: Stream,
    ticket: &Ticket,
) -> Result<(Bundle, i64), DialError> {
    let answer = ask_root(address, stream).await?;
    let address = address.to_owned();
    let is_named = |root: &&Vec<u8>| ticket.names_root(root);
    match answer.roots.iter().take(ROOTS).find(is_named) {
        // Who made the ticket made this root: that it is no root at all means a broken ticket, not a broken answer.
        Some(named) => match Bundle::from_ders(vec![named.clone()]) {
            Ok(bundle) => Ok((bundle, answer.now)),
            Err(_) => Err(DialError::WrongRoot { address }),
        },
        // Nothing proves the answer; it only chooses between two ways to say no.
        None => Err(match answer.former.iter().take(FORMER_ROOTS).find(is_named) {
            Some(_) => DialError::FormerRoot { address },
            None => DialError::WrongRoot { address },
        }),
    }
}

/// The clock of whoever answers at `host:port`, in milliseconds since 1970. Nothing proves it: it is for a person who looks
/// for the reason why a certificate is not believed.
///
/// # Errors
/// Where there is no connection, or no manager answers.
pub async fn ask_clock(address: &str) -> Result<i64, DialError> {
    Ok(ask_root(address, dial::reach(address).await?).await?.now)
}

/// The first question, over a connection that proves nothing. Nothing that must stay secret may go over it.
async fn ask_root(address: &str, stream: Stream) -> Result<GetRootResponse, DialError> {
    // Any certificate is accepted: the answer is checked against the ticket's digest.
    let unverified_before_root_digest = verifying_servers(Box::new(|_, _, _| Ok(())));
    let mut config = finish_client(unverified_before_root_digest, None, ALPN_ENROL);
    config.enable_sni = false;
    let stream = secure(address, stream, Arc::new(config), "manager.unknown".into()).await?;
    let mut client =
        EnrolmentClient::new(over(address, stream).await?).max_decoding_message_size(ROOTS_BYTES);
    let mut request = tonic::Request::new(GetRootRequest {});
    request.set_timeout(HANDSHAKE);
    let refuse = |source| DialError::Protocol {
        address: address.to_owned(),
        source: Box::new(source),
    };
    match tokio::time::timeout(HANDSHAKE, client.get_root(request)).await {
        Ok(answer) => Ok(answer.map_err(refuse)?.into_inner()),
        Err(_) => Err(refuse(tonic::Status::deadline_exceeded("no answer in time"))),
    }
}

/// An answer with as many roots as a bundle has, with those that were rotated away, and a little.
const ROOTS_BYTES: usize = (ROOTS + FORMER_ROOTS) * CERTIFICATE_BYTES + 1024;
const _: () = assert!(ROOTS_BYTES < MESSAGE_BYTES);

/// What a node calls with; without credentials, what a joiner calls with that has the bundle alone.
pub(crate) fn client_config(own: Option<&Credentials>, bundle: &Bundle, expect: Expect) -> ClientConfig {
    let protocol = match (&expect, own) {
        (Expect::AnyManager, Some(_)) => ALPN_H2,
        (Expect::AnyManager, None) => ALPN_ENROL,
        (Expect::Known(_) | Expect::Manager(..), _) => ALPN_KNOWN,
    };
    let bundle = bundle.clone();
    let builder = verifying_servers(Box::new(move |leaf, intermediates, now| {
        expect.verify(&bundle, leaf, intermediates, now).map_err(as_tls)
    }));
    let mut config = finish_client(builder, own.map(|own| presented(own, protocol)), protocol);
    config.enable_sni = false; // it would say the cluster's id in clear, and every listener has one certificate
    config
}

impl Expect {
    /// Whether a server's certificates prove a manager that is expected.
    fn verify(
        &self,
        bundle: &Bundle,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), VerifyError> {
        let (certificate, known) = match self {
            Expect::AnyManager => return bundle.verify_manager(leaf, intermediates, now).map(drop),
            Expect::Known(known) => (bundle.verify_manager(leaf, intermediates, now)?, known),
            Expect::Manager(_, known) => (bundle.verify_member(leaf, intermediates, now)?, known),
        };
        let got = certificate.subject().node;
        let key = certificate.key_id();
        match *self {
            Expect::Manager(wanted, _) if wanted != got => Err(VerifyError::WrongManager { wanted, got }),
            // The notes are read only where the key alone is not known: nearly never.
            _ if known.knows(got, &[key]) || known.knows(got, &lineage(key, intermediates)) => Ok(()),
            _ => Err(VerifyError::UnknownManager(got)),
        }
    }
}
