//! Mutual TLS 1.3 with the node certificates of one cluster, for HTTP/2 and without resumption.
//!
//! There are no session tickets and no early data, so each connection proves both keys again and a removed
//! key cannot resume an old session.

mod client;
mod connection_limit;
pub(crate) mod credentials;
pub mod exporter;
pub mod ingress_cert;
pub mod pinned_keys;
mod server;
#[cfg(test)]
mod tests;

use std::sync::Arc;

pub(crate) use bulkhead_platform::tls::{finish_client, finish_server};
use rustls::sign::CertifiedKey;
use rustls_pki_types::CertificateDer;

use crate::Credentials;

pub use client::{
    ExpectedServerIdentity, bundle_channel, channel, channel_with_ping_timeout, fetch_clock, relay_channel,
    session_channel,
};
pub(crate) use client::{
    client_config, connect_without_certificate, fetch_roots, get_root_unverified, unverified_channel,
};
pub(crate) use server::server_config;
pub use server::{Incoming, TlsConnection, incoming};

/// The application protocol of ordinary connections (RFC 7301): HTTP/2.
pub const ALPN_H2: &[u8] = b"h2";
/// The ALPN protocol name for HTTP/2 connections from joining and re-enrolling nodes, which may trust only an
/// old root CA. After a root CA rotation, a manager presents the cross-certificate from the previous root CA
/// only on these connections.
pub const ALPN_ENROLL: &[u8] = b"bulkhead-enroll";
/// The ALPN protocol name for clients that pin the managers' keys. It works like [`ALPN_ENROLL`], but a
/// manager also presents the certificates in which each of its old keys signs the next key.
pub const ALPN_PINNED: &[u8] = b"bulkhead-pinned";

/// Returns the private key and the certificate chain that this node presents for an ALPN protocol.
pub fn presented(credentials: &Credentials, protocol: &[u8]) -> Arc<CertifiedKey> {
    let chain = credentials.presented(protocol);
    let chain = chain.map(|der| CertificateDer::from(der.to_vec())).collect();
    Arc::new(CertifiedKey::new(chain, Arc::new(credentials.key.clone())))
}
