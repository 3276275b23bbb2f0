//! TLS 1.3 connections to external services, such as registries, signers and log sinks.
//!
//! An HTTPS connection goes through the proxy in `HTTPS_PROXY`, if one applies. Only the address's own host name is
//! accepted, under the CAs that the caller chooses. The application protocol is up to the caller.

mod system_store;

use std::fmt;
use std::str::FromStr;
use std::sync::{Arc, LazyLock};

use bulkhead_proto::limits;
use rustls::RootCertStore;
use rustls::sign::CertifiedKey;
use rustls_pki_types::{CertificateDer, ServerName};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::net::Stream;
pub use crate::net::dial::connect_tcp as reach_plain;
use crate::net::dial::{self, DialError};
use crate::net::forward_proxy::{ForwardProxy, ProxyServer, Scheme};
use crate::tls;

/// The ALPN protocol id of HTTP/1.1 (RFC 7301).
const ALPN: &[u8] = b"http/1.1";

/// A URL of the form `https://host:port/path`, without user, query or fragment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Url {
    /// The server's address, as `host:port`.
    address: String,
    path: String,
}

/// An error from parsing a [`Url`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum UrlError {
    /// The URL is too long.
    #[error("the URL must have at most {} characters", limits::MAX_SIGNER_URL_CHARS)]
    TooLong,
    /// The scheme is not `https`.
    #[error("the URL must begin with https://")]
    Scheme,
    /// The URL lacks a host or port, or its authority has an extra part, such as a password.
    #[error("the URL must have host:port after https://, as in https://signer.example:8443/sign")]
    Address,
    /// The URL has a query, a fragment or a character that needs percent-encoding.
    #[error("the URL's path may have only letters, digits and - . _ ~ /")]
    Path,
}

impl FromStr for Url {
    type Err = UrlError;

    fn from_str(text: &str) -> Result<Self, UrlError> {
        if text.len() > limits::MAX_SIGNER_URL_CHARS {
            return Err(UrlError::TooLong);
        }
        let rest = text.strip_prefix("https://").ok_or(UrlError::Scheme)?;
        let (address, path) = match rest.find('/') {
            Some(at) => rest.split_at(at),
            None => (rest, "/"),
        };
        let (host, _) = dial::split(address).map_err(|_| UrlError::Address)?;
        ServerName::try_from(host).map_err(|_| UrlError::Address)?;
        let plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '.' | '_' | '~' | '/');
        match path.chars().all(plain) {
            true => Ok(Self {
                address: address.to_owned(),
                path: path.to_owned(),
            }),
            false => Err(UrlError::Path),
        }
    }
}

impl Url {
    /// Returns the server's address, as `host:port`.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Returns the URL's path, which begins with `/`.
    pub fn path(&self) -> &str {
        &self.path
    }
}

impl fmt::Display for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "https://{}{}", self.address, self.path)
    }
}

/// The CAs that verify an external service's certificate.
#[derive(Debug, Clone)]
pub struct TrustAnchor(Arc<RootCertStore>);

/// A certificate that is not usable as a trust anchor.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum TrustAnchorError {
    /// The certificate exceeds the size limit.
    #[error("the CA certificate must have at most {} bytes", limits::MAX_SIGNER_CA_BYTES)]
    TooLarge,
    /// The certificate is not X.509, or is not usable as a CA.
    #[error("the certificate is not an X.509 certificate of a certificate authority")]
    Encoding,
}

impl TrustAnchor {
    /// Parses one DER certificate. Any key type that TLS 1.3 supports is accepted.
    ///
    /// # Errors
    /// Fails with [`TrustAnchorError`].
    pub fn from_der(der: &[u8]) -> Result<Self, TrustAnchorError> {
        if der.len() > limits::MAX_SIGNER_CA_BYTES {
            return Err(TrustAnchorError::TooLarge);
        }
        let mut store = RootCertStore::empty();
        store
            .add(CertificateDer::from(der.to_vec()))
            .map_err(|_| TrustAnchorError::Encoding)?;
        Ok(Self(Arc::new(store)))
    }

    /// Returns the CAs that this host trusts. They are read once, when the process first needs them. A host without a CA
    /// store, such as the OS image, trusts [`TrustAnchor::public`].
    pub fn system() -> Self {
        static SYSTEM: LazyLock<TrustAnchor> = LazyLock::new(|| match system_store::load() {
            Some(store) => TrustAnchor(Arc::new(store)),
            None => TrustAnchor::public(),
        });
        Self::clone(&SYSTEM)
    }

    /// Returns Mozilla's public web PKI roots, which are built in.
    pub fn public() -> Self {
        let roots = webpki_roots::TLS_SERVER_ROOTS.iter().cloned().collect();
        Self(Arc::new(roots))
    }

    /// Returns the system's CAs plus one private CA.
    ///
    /// # Errors
    /// Fails in the same cases as [`TrustAnchor::from_der`].
    pub fn system_and(der: &[u8]) -> Result<Self, TrustAnchorError> {
        let mut store = RootCertStore::clone(&Self::from_der(der)?.0);
        store.extend(Self::system().0.roots.iter().cloned());
        Ok(Self(Arc::new(store)))
    }
}

/// Connects to the service at `url` with the client certificate `own`. The caller sets the timeout.
///
/// # Errors
/// Fails if there is no connection, or the server's certificate is not valid for the host under `anchor`.
pub async fn open(
    own: Arc<CertifiedKey>,
    url: &Url,
    anchor: &TrustAnchor,
) -> Result<TlsStream<Stream>, DialError> {
    connect_tls(url.address(), anchor, Some(own)).await
}

/// Connects to the HTTPS server at `host:port` without a client certificate. The caller sets the handshake timeout.
///
/// # Errors
/// Fails in the same cases as [`open`].
pub async fn connect_anonymously(
    address: &str,
    anchor: &TrustAnchor,
) -> Result<TlsStream<Stream>, DialError> {
    connect_tls(address, anchor, None).await
}

async fn connect_tls(
    address: &str,
    anchor: &TrustAnchor,
    own: Option<Arc<CertifiedKey>>,
) -> Result<TlsStream<Stream>, DialError> {
    let proxy = ForwardProxy::shared().server_for(Scheme::Https, address);
    match proxy.map_err(|error| DialError::tcp(address, error))? {
        Some(proxy) => Box::pin(connect_through(proxy, address, anchor, own)).await,
        None => handshake(reach_plain(address).await?, address, anchor, own).await,
    }
}

/// Connects to `host:port` through `proxy`, with the client certificate `own` if one is given.
///
/// # Errors
/// Fails if there is no tunnel, or as [`handshake`] does. The error names the proxy.
pub async fn connect_through(
    proxy: &ProxyServer,
    address: &str,
    anchor: &TrustAnchor,
    own: Option<Arc<CertifiedKey>>,
) -> Result<TlsStream<Stream>, DialError> {
    let tunnel = proxy.tunnel(address).await;
    let tunnel: Stream = Box::new(tunnel.map_err(|error| DialError::tcp(address, error))?);
    match handshake(tunnel, address, anchor, own).await {
        // The certificate may be that of a proxy that inspects TLS.
        Err(DialError::Tls { source, .. }) => {
            Err(DialError::tls(&format!("{address} through {proxy}"), source))
        }
        result => result,
    }
}

/// Starts TLS on a connection to `address`, with the client certificate `own` if one is given.
///
/// # Errors
/// Fails if the server's certificate is not valid for the host under `anchor`.
pub async fn handshake(
    stream: Stream,
    address: &str,
    anchor: &TrustAnchor,
    own: Option<Arc<CertifiedKey>>,
) -> Result<TlsStream<Stream>, DialError> {
    let builder = tls::client_builder().with_root_certificates(anchor.0.clone());
    let connector = TlsConnector::from(Arc::new(tls::finish_client(builder, own, ALPN)));
    let (host, _) = dial::split(address)?;
    let name = ServerName::try_from(host.to_owned()).map_err(|_| DialError::Address(address.to_owned()))?;
    let handshake = connector.connect(name, stream).await;
    handshake.map_err(|error| DialError::tls(address, error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn external_service_url_must_use_https_and_have_a_host_a_port_and_a_simple_path() {
        let long = format!(
            "https://signer.example:1/{}",
            "a".repeat(limits::MAX_SIGNER_URL_CHARS)
        );
        for (text, want) in [
            ("https://signer.example:8443", Ok(("signer.example:8443", "/"))),
            (
                "https://signer.example:8443/v1/sign",
                Ok(("signer.example:8443", "/v1/sign")),
            ),
            ("https://[::1]:1/", Ok(("[::1]:1", "/"))),
            ("https://127.0.0.1:1/", Ok(("127.0.0.1:1", "/"))),
            ("http://signer.example:8443", Err(UrlError::Scheme)),
            ("HTTPS://signer.example:8443", Err(UrlError::Scheme)),
            ("file:///etc/passwd", Err(UrlError::Scheme)),
            ("", Err(UrlError::Scheme)),
            ("https://signer.example", Err(UrlError::Address)),
            ("https://signer.example:0", Err(UrlError::Address)),
            ("https://me:secret@signer.example:1", Err(UrlError::Address)),
            ("https://:1/", Err(UrlError::Address)),
            ("https://signer.example:1?a=b", Err(UrlError::Address)),
            ("https://signer.example:1/?a=b", Err(UrlError::Path)),
            ("https://signer.example:1/#a", Err(UrlError::Path)),
            ("https://signer.example:1/a b", Err(UrlError::Path)),
            ("https://signer.example:1/a\r\nHost: b", Err(UrlError::Path)),
            (long.as_str(), Err(UrlError::TooLong)),
        ] {
            let got = text.parse::<Url>();
            let got = got.as_ref().map(|url| (url.address(), url.path()));
            assert_eq!(got, want.as_ref().map(|parts| *parts), "{text}");
        }
    }

    #[test]
    fn ca_file_for_an_external_service_must_contain_exactly_one_certificate() {
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P384_SHA384).expect("a key");
        let certificate = rcgen::CertificateParams::default()
            .self_signed(&key)
            .expect("signed");
        TrustAnchor::from_der(certificate.der()).expect("any kind of key");
        for (bytes, want) in [
            (Vec::new(), TrustAnchorError::Encoding),
            (b"no certificate".to_vec(), TrustAnchorError::Encoding),
            (
                vec![0x30; limits::MAX_SIGNER_CA_BYTES + 1],
                TrustAnchorError::TooLarge,
            ),
        ] {
            assert_eq!(TrustAnchor::from_der(&bytes).expect_err("must fail"), want);
        }
    }
}
