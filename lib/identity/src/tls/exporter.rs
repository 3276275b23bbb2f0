//! The TLS server of the Prometheus exporter.
//!
//! Its key is derived from the bearer token. Prometheus trusts only the resulting certificate, so it sends the token only to
//! a server that already has it.

use std::io;
use std::sync::Arc;

use bulkhead_platform::net::Stream;
use bulkhead_platform::tls::{finish_server, provider};
use rcgen::{CertificateParams, DnType, ExtendedKeyUsagePurpose};
use rustls::ServerConfig;
use rustls::server::WebPkiClientVerifier;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls_pki_types::PrivateKeyDer;
use tokio_rustls::TlsAcceptor;

use crate::keys::derived::derive_key;

/// The name in the certificate, which does not depend on the exporter's address.
pub const SERVER_NAME: &str = "bulkhead-exporter";

/// The exporter's self-signed certificate, and its key.
#[derive(Debug)]
pub struct ExporterTls {
    certificate_pem: String,
    config: Arc<ServerConfig>,
}

impl ExporterTls {
    /// Derives the key from a bearer token. A token always results in the same certificate, which does not expire.
    ///
    /// # Errors
    /// Fails if the certificate cannot be created.
    pub fn derive(token: &[u8]) -> io::Result<Self> {
        let key = derive_key(b"bulkhead metrics exporter 1", token, &[]).map_err(io::Error::other)?;
        let mut params = CertificateParams::new([SERVER_NAME.to_owned()]).map_err(io::Error::other)?;
        params.distinguished_name.push(DnType::CommonName, SERVER_NAME);
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        let certificate = params.self_signed(&key).map_err(io::Error::other)?;
        let (chain, key) = (
            vec![certificate.der().clone()],
            PrivateKeyDer::Pkcs8(key.serialize_der().into()),
        );
        let own = CertifiedKey::from_der(chain, key, &provider()).map_err(io::Error::other)?;
        let config = finish_server(
            WebPkiClientVerifier::no_client_auth(),
            Arc::new(SingleCertAndKey::from(Arc::new(own))),
            &[b"http/1.1"],
        );
        Ok(Self {
            certificate_pem: certificate.pem(),
            config: Arc::new(config),
        })
    }

    /// Returns the certificate that clients must trust, in PEM.
    pub fn certificate_pem(&self) -> &str {
        &self.certificate_pem
    }

    /// Performs the server's handshake. The caller sets the timeout.
    ///
    /// # Errors
    /// Fails if the handshake does.
    pub async fn accept(&self, stream: Stream) -> io::Result<Stream> {
        let accepted = TlsAcceptor::from(self.config.clone()).accept(stream).await?;
        Ok(Box::new(accepted))
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_platform::external_tls::{TrustAnchor, handshake};
    use rustls_pki_types::CertificateDer;
    use rustls_pki_types::pem::PemObject as _;

    use super::*;

    #[tokio::test]
    async fn client_of_the_exporter_accepts_only_a_server_that_has_the_bearer_token() {
        let derive = |token: &str| ExporterTls::derive(token.as_bytes()).expect("a certificate");
        let pem = derive("token").certificate_pem;
        let trusted = CertificateDer::from_pem_slice(pem.as_bytes()).expect("the certificate is PEM");
        let anchor = TrustAnchor::from_der(&trusted).expect("the certificate can be trusted");
        let address = format!("{SERVER_NAME}:9743");
        for (token, is_accepted) in [("token", true), ("guess", false)] {
            let server = derive(token);
            assert_eq!(server.certificate_pem() == pem, is_accepted);
            let (near, far) = tokio::io::duplex(16 << 10);
            let connecting = Box::pin(handshake(Box::new(near), &address, &anchor, None));
            let (connected, _) = tokio::join!(connecting, Box::pin(server.accept(Box::new(far))));
            assert_eq!(connected.is_ok(), is_accepted, "{token}");
        }
    }
}
