//! The TLS settings of every connection: TLS 1.3 with fixed cipher suites, and no resumption. Only the clients of
//! published ports may also use TLS 1.2.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use rustls::client::{Resumption, WantsClientCert};
use rustls::crypto::CryptoProvider;
use rustls::crypto::aws_lc_rs::{self, cipher_suite, kx_group};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, ResolvesServerCert};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::time_provider::TimeProvider;
use rustls::version::{TLS12, TLS13};
use rustls::{ClientConfig, ConfigBuilder, ServerConfig, WantsVerifier};
use rustls_pki_types::UnixTime;

use crate::environment::{Clock as _, SystemClock};

/// The cipher suites and key exchange groups, in order of preference. They are explicit because the library's
/// defaults change between versions, and a different first group can double the cost of a handshake.
///
/// A client also offers the X25519 half of its hybrid key share, so a peer of release 0.1.0 needs no second round trip.
static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| {
    Arc::new(CryptoProvider {
        cipher_suites: vec![
            cipher_suite::TLS13_AES_256_GCM_SHA384,
            cipher_suite::TLS13_AES_128_GCM_SHA256,
            cipher_suite::TLS13_CHACHA20_POLY1305_SHA256,
        ],
        kx_groups: vec![kx_group::X25519MLKEM768, kx_group::X25519, kx_group::SECP256R1],
        ..aws_lc_rs::default_provider()
    })
});

/// Returns the rustls crypto provider that uses AWS-LC, so that no process-wide default applies.
pub fn provider() -> Arc<CryptoProvider> {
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

/// Starts a server configuration that allows only TLS 1.3.
pub fn server_builder() -> ConfigBuilder<ServerConfig, WantsVerifier> {
    ServerConfig::builder_with_details(provider(), Arc::new(SystemTimeProvider))
        .with_protocol_versions(&[&TLS13])
        .expect("the provider has cipher suites of TLS 1.3")
}

/// Starts a server configuration for a published port. It also allows TLS 1.2, because the cluster does not control
/// these clients. The additional cipher suites are those with ECDHE and AEAD (RFC 9325, section 4.2).
pub fn ingress_server_builder() -> ConfigBuilder<ServerConfig, WantsVerifier> {
    let mut provider = CryptoProvider::clone(&PROVIDER);
    provider.cipher_suites.extend([
        cipher_suite::TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384,
        cipher_suite::TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256,
        cipher_suite::TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256,
        cipher_suite::TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384,
        cipher_suite::TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,
        cipher_suite::TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256,
    ]);
    ServerConfig::builder_with_details(Arc::new(provider), Arc::new(SystemTimeProvider))
        .with_protocol_versions(&[&TLS13, &TLS12])
        .expect("the provider has cipher suites of both versions")
}

/// Starts a client configuration that allows only TLS 1.3.
pub fn client_builder() -> ConfigBuilder<ClientConfig, WantsVerifier> {
    ClientConfig::builder_with_details(provider(), Arc::new(SystemTimeProvider))
        .with_protocol_versions(&[&TLS13])
        .expect("the provider has cipher suites of TLS 1.3")
}

/// Completes a TLS client configuration: sets one ALPN protocol and the optional client certificate `own`,
/// and disables session resumption.
pub fn finish_client(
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
pub fn finish_server(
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
