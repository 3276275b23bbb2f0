//! The attacker's own client: TLS 1.3 and HTTP/2 without the checks of the cluster's clients. It accepts any
//! server, presents any certificate, and reports how it was rejected.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bulkhead_identity::{Credentials, PrivateKey};
use hyper_util::rt::TokioIo;
use rustls::client::Resumption;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, DigitallySignedStruct, SignatureScheme};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::transport::{Channel, Endpoint};

use super::denial::AttackBlockReason;

/// Time after which a silent manager counts as not responding. The last call of a flood waits for hundreds of others.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

type Connection = BufReader<TlsStream<TcpStream>>;

/// A private key and a certificate chain that an attacker presents in a TLS handshake.
#[derive(Clone, Debug)]
pub(super) struct StolenIdentity(CertifiedKey);

impl StolenIdentity {
    pub(super) fn new(key: PrivateKey, certificate: Vec<u8>) -> Self {
        Self(CertifiedKey::new(vec![certificate.into()], Arc::new(key)))
    }

    pub(super) fn of(credentials: &Credentials) -> Self {
        let mut stolen = Self::new(credentials.key.clone(), credentials.certificate.der().to_vec());
        let chain = credentials.chain.iter().cloned();
        stolen.0.cert.extend(chain.map(CertificateDer::from));
        stolen
    }
}

/// Opens a TLS connection without sending any application data.
pub(super) async fn handshake(
    address: &str,
    presented: Option<&StolenIdentity>,
) -> Result<Connection, AttackBlockReason> {
    let name = ServerName::try_from("manager").expect("a DNS name");
    let connected = async {
        let connector = TlsConnector::from(Arc::new(config(presented)));
        let mut tls = BufReader::new(
            connector
                .connect(name, TcpStream::connect(address).await?)
                .await?,
        );
        // In TLS 1.3 the client finishes first, so a certificate rejection arrives instead of the first
        // HTTP/2 frame.
        if tls.fill_buf().await?.is_empty() {
            Err(io::ErrorKind::UnexpectedEof.into())
        } else {
            Ok(tls)
        }
    };
    match timeout(RESPONSE_TIMEOUT, connected).await {
        Ok(connected) => connected.map_err(|error: io::Error| AttackBlockReason::from_io_error(&error)),
        Err(_) => Err(AttackBlockReason::TimedOut),
    }
}

/// Opens a gRPC channel that does not reconnect.
pub(super) async fn connect(
    address: &str,
    presented: Option<&StolenIdentity>,
) -> Result<Channel, AttackBlockReason> {
    let mut once = Some(handshake(address, presented).await?);
    let connector = tower::service_fn(move |_| {
        let stream = once.take().ok_or(io::ErrorKind::NotConnected);
        async move { stream.map(TokioIo::new).map_err(io::Error::from) }
    });
    let endpoint = Endpoint::from_static("http://manager").timeout(RESPONSE_TIMEOUT);
    let channel = endpoint.connect_with_connector(connector).await;
    channel.map_err(|_| AttackBlockReason::Closed)
}

/// Returns the settings of a TLS client that accepts any server, and offers HTTP/2.
pub(super) fn config(presented: Option<&StolenIdentity>) -> ClientConfig {
    let config = ClientConfig::builder_with_provider(Arc::new(default_provider()))
        .with_safe_default_protocol_versions()
        .expect("ring has cipher suites of TLS 1.3")
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AcceptAnyServer));
    let mut config = match presented {
        None => config.with_no_client_auth(),
        Some(StolenIdentity(key)) => {
            config.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(key.clone())))
        }
    };
    config.alpn_protocols = vec![b"h2".to_vec()];
    config.resumption = Resumption::disabled();
    config
}

/// A verifier that accepts any server.
#[derive(Debug)]
pub(super) struct AcceptAnyServer;

impl ServerCertVerifier for AcceptAnyServer {
    fn verify_server_cert(
        &self,
        _leaf: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _leaf: &CertificateDer<'_>,
        _signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _message: &[u8],
        _leaf: &CertificateDer<'_>,
        _signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ECDSA_NISTP256_SHA256]
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_identity::x509::csr::public_key;
    use bulkhead_identity::{
        Certificate, CertificateAuthority, CertificateSubject, Identity, TrustBundle, tls,
    };
    use bulkhead_platform::environment::SystemClock;
    use bulkhead_proto::{ClusterId, NodeId, Role};
    use futures::StreamExt as _;
    use rustls::AlertDescription;
    use tokio::net::TcpListener;

    use super::super::fixture::now_ms;
    use super::*;

    const CLUSTER: ClusterId = ClusterId::from_bytes([7; 16]);
    const HOUR_MS: i64 = 3_600_000;

    fn manager(root: &CertificateAuthority) -> Credentials {
        let key = PrivateKey::generate().expect("a key");
        let public = public_key(&key.csr().expect("a request")).expect("the CSR is valid");
        let subject = CertificateSubject {
            cluster: CLUSTER,
            node: NodeId::from_bytes([1; 16]),
            role: Role::Manager,
        };
        let signed = root.issue(&subject, &public, now_ms() - HOUR_MS, now_ms() + HOUR_MS);
        Credentials {
            certificate: Certificate::from_der(&signed.expect("signed")).expect("the certificate is valid"),
            chain: Vec::new(),
            bundle: TrustBundle::from_ders(vec![root.root_der().to_vec()]).expect("a root"),
            key,
        }
    }

    #[tokio::test]
    async fn tls_client_used_by_attack_tests_reports_whether_the_server_accepted_its_certificate() {
        let (root, other) = (
            CertificateAuthority::generate(CLUSTER, now_ms()).expect("a root"),
            CertificateAuthority::generate(CLUSTER, now_ms()).expect("a root"),
        );
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("the listener is bound").to_string();
        let identity = Identity::new(manager(&root)).expect("the key matches the certificate");
        let connections = tls::incoming(listener, identity, Arc::new(SystemClock::start()), |_| true);
        let server = tonic::transport::Server::builder()
            .add_routes(tonic::service::Routes::default())
            .serve_with_incoming(connections.boxed());
        let server = tokio::spawn(server);
        let mut results = Vec::new();
        for stolen in [None, Some(&root), Some(&other)] {
            let stolen = stolen.map(|root| StolenIdentity::of(&manager(root)));
            results.push(handshake(&address, stolen.as_ref()).await.map(drop));
        }
        let unknown = AttackBlockReason::Alert(AlertDescription::UnknownCA);
        assert_eq!(results, [Ok(()), Ok(()), Err(unknown)]);
        server.abort();
    }
}
