//! TLS 1.3 both ways: node certificates of one cluster, HTTP/2, no resumption.
//!
//! There are no session tickets and no early data, so each connection proves both keys anew and a removed key cannot
//! come back through an old session.

mod client;
mod room;
mod server;
#[cfg(test)]
mod tests;
mod verifier;

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use rustls::client::{Resumption, WantsClientCert};
use rustls::crypto::CryptoProvider;
use rustls::crypto::ring::{self, cipher_suite, kx_group};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, ResolvesServerCert};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::time_provider::TimeProvider;
use rustls::version::TLS13;
use rustls::{ClientConfig, ConfigBuilder, ServerConfig, WantsVerifier};
use rustls_pki_types::{CertificateDer, UnixTime};

use crate::Credentials;
use crate::seam::{Clock as _, SystemClock};

pub use client::{Expect, ask_clock, bundle_channel, channel};
pub(crate) use client::{client_config, fetch_roots, open, over};
pub(crate) use server::server_config;
pub use server::{Incoming, TlsConnection, incoming};
pub(crate) use verifier::verifying_servers;

/// The application protocol of ordinary connections (RFC 7301): HTTP/2.
pub const ALPN_H2: &[u8] = b"h2";
/// HTTP/2 too, for those who may know the past only: who joins or comes back. When a rotation has ended, the certificate that
/// leads from the former root to the present one is shown here, and not in ordinary connections.
pub const ALPN_ENROL: &[u8] = b"bulkhead-enrol";
/// The same, for those who know managers by their keys: here these also show how each key followed the one before.
pub const ALPN_KNOWN: &[u8] = b"bulkhead-known";

/// What both ends may use, best first. It is said here because the library's own lists change with its versions: a group
/// that others put first makes each handshake twice as dear.
static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| {
    Arc::new(CryptoProvider {
        cipher_suites: vec![
            cipher_suite::TLS13_AES_256_GCM_SHA384,
            cipher_suite::TLS13_AES_128_GCM_SHA256,
            cipher_suite::TLS13_CHACHA20_POLY1305_SHA256,
        ],
        kx_groups: vec![kx_group::X25519, kx_group::SECP256R1],
        ..ring::default_provider()
    })
});

/// ring, by name: whatever else is linked in, no process-wide default decides.
pub(crate) fn provider() -> Arc<CryptoProvider> {
    PROVIDER.clone()
}

/// The time by which certificates are judged: the system clock's.
#[derive(Debug)]
struct Now;

impl TimeProvider for Now {
    fn current_time(&self) -> Option<UnixTime> {
        let now = Duration::from_millis(SystemClock::start().wall_millis());
        Some(UnixTime::since_unix_epoch(now))
    }
}

pub(crate) fn server_builder() -> ConfigBuilder<ServerConfig, WantsVerifier> {
    ServerConfig::builder_with_details(provider(), Arc::new(Now))
        .with_protocol_versions(&[&TLS13])
        .expect("ring has cipher suites of TLS 1.3")
}

pub(crate) fn client_builder() -> ConfigBuilder<ClientConfig, WantsVerifier> {
    ClientConfig::builder_with_details(provider(), Arc::new(Now))
        .with_protocol_versions(&[&TLS13])
        .expect("ring has cipher suites of TLS 1.3")
}

/// A client that offers one protocol, shows the certificate `own` if it has one, and resumes no session.
pub(crate) fn finish_client(
    builder: ConfigBuilder<ClientConfig, WantsClientCert>,
    own: Option<Arc<CertifiedKey>>,
    protocol: &[u8],
) -> ClientConfig {
    let mut config = match own {
        Some(own) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(own))),
        None => builder.with_no_client_auth(),
    };
    config.alpn_protocols = vec![protocol.to_vec()];
    config.resumption = Resumption::disabled();
    config
}

/// A server of these protocols that resumes no session and takes no early data.
pub(crate) fn finish_server(
    clients: Arc<dyn ClientCertVerifier>,
    own: Arc<dyn ResolvesServerCert>,
    protocols: &[&[u8]],
) -> ServerConfig {
    let builder = server_builder().with_client_cert_verifier(clients);
    let mut config = builder.with_cert_resolver(own);
    config.alpn_protocols = protocols.iter().map(|it| it.to_vec()).collect();
    config.send_tls13_tickets = 0;
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.max_early_data_size = 0;
    config
}

/// The key with the certificates that `protocol` shows.
pub(crate) fn presented(credentials: &Credentials, protocol: &[u8]) -> Arc<CertifiedKey> {
    let chain = credentials.presented(protocol);
    let chain = chain.map(|der| CertificateDer::from(der.to_vec())).collect();
    Arc::new(CertifiedKey::new(chain, Arc::new(credentials.key.clone())))
}
