//! Mutual TLS 1.3 with the node certificates of one cluster, for HTTP/2 and without resumption.
//!
//! There are no session tickets and no early data, so each connection proves both keys again and a removed
//! key cannot resume an old session.

mod client;
mod connection_limit;
pub(crate) mod credentials;
pub mod ingress_cert;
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
use crate::platform::environment::{Clock as _, SystemClock};

pub use client::{ExpectedServer, bundle_channel, channel, fetch_clock};
pub(crate) use client::{channel_over, client_config, fetch_roots, open};
pub(crate) use server::server_config;
pub use server::{Incoming, TlsConnection, incoming};
pub(crate) use verifier::verifying_servers;

/// The application protocol of ordinary connections (RFC 7301): HTTP/2.
pub const ALPN_H2: &[u8] = b"h2";
/// HTTP/2 for clients that may know only an old root: joining and re-enrolling nodes. After a rotation, the
/// cross-certificate from the previous root is presented only here, not on ordinary connections.
pub const ALPN_ENROL: &[u8] = b"bulkhead-enroll";
/// Like [`ALPN_ENROL`], for clients that pin manager keys. Managers also present their key rollover notes.
pub const ALPN_KNOWN: &[u8] = b"bulkhead-known";

/// The cipher suites and key exchange groups, in order of preference. They are explicit because the library's
/// defaults change between versions, and a different first group can double the cost of a handshake.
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

/// Returns the ring provider explicitly, so that no process-wide default applies.
pub(crate) fn provider() -> Arc<CryptoProvider> {
    PROVIDER.clone()
}

/// The time source for certificate validation: the system clock.
#[derive(Debug)]
struct SystemTimeProvider;

impl TimeProvider for SystemTimeProvider {
    fn current_time(&self) -> Option<UnixTime> {
        let now = Duration::from_millis(SystemClock::start().wall_millis());
        Some(UnixTime::since_unix_epoch(now))
    }
}

pub(crate) fn server_builder() -> ConfigBuilder<ServerConfig, WantsVerifier> {
    ServerConfig::builder_with_details(provider(), Arc::new(SystemTimeProvider))
        .with_protocol_versions(&[&TLS13])
        .expect("ring has cipher suites of TLS 1.3")
}

pub(crate) fn client_builder() -> ConfigBuilder<ClientConfig, WantsVerifier> {
    ClientConfig::builder_with_details(provider(), Arc::new(SystemTimeProvider))
        .with_protocol_versions(&[&TLS13])
        .expect("ring has cipher suites of TLS 1.3")
}

/// Completes a client configuration with one ALPN protocol, the optional certificate `own`, and no
/// resumption.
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

/// Returns a server configuration for these ALPN protocols, without resumption or early data.
pub(crate) fn finish_server(
    clients: Arc<dyn ClientCertVerifier>,
    own: Arc<dyn ResolvesServerCert>,
    protocols: &[&[u8]],
) -> ServerConfig {
    let builder = server_builder().with_client_cert_verifier(clients);
    let mut config = builder.with_cert_resolver(own);
    config.alpn_protocols = protocols.iter().map(|protocol| protocol.to_vec()).collect();
    config.send_tls13_tickets = 0;
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.max_early_data_size = 0;
    config
}

/// Returns the key and the certificates to present for `protocol`.
pub(crate) fn presented(credentials: &Credentials, protocol: &[u8]) -> Arc<CertifiedKey> {
    let chain = credentials.presented(protocol);
    let chain = chain.map(|der| CertificateDer::from(der.to_vec())).collect();
    Arc::new(CertifiedKey::new(chain, Arc::new(credentials.key.clone())))
}
