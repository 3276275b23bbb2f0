//! Certificates of web sites, with which the proxy terminates TLS for clients outside of the cluster. They come from an operator's
//! secret, not from the cluster's certificate authority.

use crate::tls::server_builder;
use rustls::ServerConfig;
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use std::fmt;
use std::sync::Arc;

/// A certificate, its issuers' but for the root's, and its key.
#[derive(Clone)]
pub struct Site {
    config: Arc<ServerConfig>,
    /// To tell one from another.
    pem: Vec<u8>,
}

/// Why a secret is no site's certificate.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub enum SiteError {
    /// It has no certificate in PEM (RFC 7468).
    #[error(
        "it has no certificate in PEM; put the certificate, those of its issuers and its key into it, one after the other"
    )]
    NoCertificate,
    /// It has no key in PEM, or an encrypted one.
    #[error("it has no private key in PEM that is not encrypted; append that to the certificate")]
    NoKey,
    /// The key is another one's, or of a kind that is not supported.
    #[error("its key does not match the first certificate, which has to be the site's own")]
    Unfit(#[source] rustls::Error),
}

impl Site {
    /// Reads certificates and a key, in any order: the site's own certificate is the first one.
    ///
    /// # Errors
    /// Where one of them is missing, or both do not fit.
    pub fn from_pem(pem: &[u8]) -> Result<Self, SiteError> {
        let certificates: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();
        let certificates = certificates.ok().filter(|all| !all.is_empty());
        let certificates = certificates.ok_or(SiteError::NoCertificate)?;
        let key = PrivateKeyDer::from_pem_slice(pem).map_err(|_| SiteError::NoKey)?;
        let config = server_builder()
            .with_no_client_auth()
            .with_single_cert(certificates, key);
        Ok(Self {
            config: Arc::new(config.map_err(SiteError::Unfit)?),
            pem: pem.to_vec(),
        })
    }

    /// Whether it was read from this.
    pub fn is_of(&self, pem: &[u8]) -> bool {
        self.pem == pem
    }

    /// TLS 1.3 as this site, for a client that offers these protocols (ALPN, RFC 7301). The program hears what the client says, so the client's
    /// word counts, but for HTTP: each server knows version 1.1. Who can do only another one, as gRPC's clients, calls a program that can.
    pub fn config<'a>(&self, offered: impl Iterator<Item = &'a [u8]>) -> Arc<ServerConfig> {
        let mut offered = offered.map(<[u8]>::to_vec).peekable();
        let Some(first) = offered.peek().cloned() else {
            return self.config.clone();
        };
        let mut config = ServerConfig::clone(&self.config);
        config.alpn_protocols = vec![offered.find(|it| it == b"http/1.1").unwrap_or(first)];
        Arc::new(config)
    }
}

impl PartialEq for Site {
    fn eq(&self, other: &Self) -> bool {
        self.is_of(&other.pem)
    }
}

impl fmt::Debug for Site {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Site(…)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rcgen::{CertificateParams, KeyPair, PKCS_ECDSA_P256_SHA256};

    #[test]
    fn a_site_needs_a_certificate_and_the_key_of_it() {
        let made = |name: &str| {
            let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).expect("a key");
            let about = CertificateParams::new([name.to_owned()]).expect("a name");
            (
                about.self_signed(&key).expect("a certificate").pem(),
                key.serialize_pem(),
            )
        };
        let (certificate, key) = made("shop.example.com");
        let (_, other) = made("other.example.com");
        let read = |text: String| Site::from_pem(text.as_bytes());
        assert!(read(format!("{certificate}{key}")).is_ok());
        assert!(read(format!("{key}{certificate}")).is_ok());
        assert_eq!(read(key.clone()).err(), Some(SiteError::NoCertificate));
        assert_eq!(read(certificate.clone()).err(), Some(SiteError::NoKey));
        assert_eq!(read("db-password".into()).err(), Some(SiteError::NoCertificate));
        let unfit = read(format!("{certificate}{}", other));
        assert!(matches!(unfit, Err(SiteError::Unfit(_))), "{unfit:?}");
        let site = read(format!("{certificate}{key}")).expect("a site");
        for (offered, taken) in [
            (&["h2", "http/1.1"][..], &["http/1.1"][..]),
            (&["grpc-exp", "h2"], &["grpc-exp"]),
            (&["postgresql"], &["postgresql"]),
            (&[], &[]),
        ] {
            let config = site.config(offered.iter().map(|it| it.as_bytes()));
            let taken: Vec<_> = taken.iter().map(|it| it.as_bytes().to_vec()).collect();
            assert_eq!(config.alpn_protocols, taken);
        }
        assert_eq!(format!("{site:?}"), "Site(…)");
    }
}
