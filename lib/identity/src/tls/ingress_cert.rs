//! Ingress certificates, with which the proxy terminates TLS for external clients. They come from a user's
//! secret, not from the cluster's CA.

use bulkhead_platform::tls::{ingress_server_builder, provider};
use rustls::sign::{CertifiedKey, SigningKey, SingleCertAndKey};
use rustls::{ServerConfig, SignatureScheme};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use std::fmt;
use std::sync::Arc;

/// Size of the SubjectPublicKeyInfo of an RSA key with 4096 bits and the longest exponent, which has 33 bits.
const MAX_PUBLIC_KEY_BYTES: usize = 552;

/// A certificate with its intermediates and private key.
#[derive(Clone)]
pub struct IngressCertificate {
    config: Arc<ServerConfig>,
    /// The PEM text that the certificate was parsed from. It is kept to detect whether the secret has
    /// changed.
    pem: Vec<u8>,
}

/// An error from parsing a secret as an ingress certificate.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub enum IngressCertificateError {
    /// The secret has no certificate in PEM (RFC 7468).
    #[error(
        "the secret has no certificate in PEM format; concatenate the certificate, its intermediates and its \
         private key"
    )]
    NoCertificate,
    /// The secret has no unencrypted private key in PEM.
    #[error("the secret has no private key in unencrypted PEM format; append the key to the certificate")]
    NoKey,
    /// The key does not match the certificate, or its type is not supported.
    #[error("the private key does not match the first certificate, which must be the server certificate")]
    KeyMismatch(#[source] rustls::Error),
    /// Handshakes with the key would take too much CPU time.
    #[error("the private key is too large; use P-256, P-384, Ed25519, or RSA with at most 4096 bits")]
    KeyTooLarge,
}

impl IngressCertificate {
    /// Parses certificates and a key, in any order. The first certificate must be the server's.
    ///
    /// # Errors
    /// Fails if either is missing, they do not match, or the key is too large.
    pub fn from_pem(pem: &[u8]) -> Result<Self, IngressCertificateError> {
        let certificates: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();
        let certificates = certificates.ok().filter(|all| !all.is_empty());
        let certificates = certificates.ok_or(IngressCertificateError::NoCertificate)?;
        let key = PrivateKeyDer::from_pem_slice(pem).map_err(|_| IngressCertificateError::NoKey)?;
        let certified = CertifiedKey::from_der(certificates, key, &provider())
            .map_err(IngressCertificateError::KeyMismatch)?;
        if is_too_large(&*certified.key) {
            return Err(IngressCertificateError::KeyTooLarge);
        }
        let config = ingress_server_builder()
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(SingleCertAndKey::from(certified)));
        Ok(Self {
            config: Arc::new(config),
            pem: pem.to_vec(),
        })
    }

    /// Returns whether this certificate and key were parsed from `pem`.
    pub fn matches_pem(&self, pem: &[u8]) -> bool {
        self.pem == pem
    }

    /// Returns the TLS server configuration for a client that offers these ALPN protocols (RFC 7301).
    /// Selects HTTP/1.1 if it is offered, because every HTTP server supports it. Otherwise selects the
    /// client's first choice, for example HTTP/2 for gRPC. The proxy does not translate protocols, so the
    /// application must support that choice.
    pub fn config<'a>(&self, offered: impl Iterator<Item = &'a [u8]>) -> Arc<ServerConfig> {
        let mut offered = offered.map(<[u8]>::to_vec).peekable();
        let Some(first) = offered.peek().cloned() else {
            return self.config.clone();
        };
        let mut config = ServerConfig::clone(&self.config);
        config.alpn_protocols = vec![offered.find(|protocol| protocol == b"http/1.1").unwrap_or(first)];
        Arc::new(config)
    }
}

/// All stacks share the proxy that signs with this key. A proxy of release 0.1.0 cannot load a larger one either.
fn is_too_large(key: &dyn SigningKey) -> bool {
    key.choose_scheme(&[SignatureScheme::ECDSA_NISTP521_SHA512])
        .is_some()
        || key
            .public_key()
            .is_none_or(|public| public.len() > MAX_PUBLIC_KEY_BYTES)
}

impl PartialEq for IngressCertificate {
    fn eq(&self, other: &Self) -> bool {
        self.matches_pem(&other.pem)
    }
}

impl fmt::Debug for IngressCertificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("IngressCertificate(…)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rcgen::{CertificateParams, KeyPair, PKCS_ECDSA_P256_SHA256};

    #[tokio::test]
    async fn published_port_accepts_tls_1_2_and_prefers_tls_1_3() {
        use rustls::version::{TLS12, TLS13};
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).expect("a key");
        let params = CertificateParams::new(["shop.example.com".to_owned()]).expect("a name");
        let certificate = params.self_signed(&key).expect("a certificate");
        let pem = certificate.pem() + &key.serialize_pem();
        let ingress = IngressCertificate::from_pem(pem.as_bytes()).expect("a valid secret");
        let mut roots = rustls::RootCertStore::empty();
        roots.add(certificate.der().clone()).expect("a trust anchor");
        for (offered, expected) in [(&[&TLS12][..], &TLS12), (&[&TLS12, &TLS13][..], &TLS13)] {
            let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
            let config = rustls::ClientConfig::builder_with_provider(provider)
                .with_protocol_versions(offered)
                .expect("supported versions")
                .with_root_certificates(roots.clone())
                .with_no_client_auth();
            let (client, server) = tokio::io::duplex(1 << 16);
            let name = "shop.example.com".try_into().expect("a name");
            let (connected, accepted) = tokio::join!(
                tokio_rustls::TlsConnector::from(Arc::new(config)).connect(name, client),
                tokio_rustls::TlsAcceptor::from(ingress.config(std::iter::empty())).accept(server),
            );
            accepted.expect("the server completes the handshake");
            let connected = connected.expect("the client completes the handshake");
            assert_eq!(connected.get_ref().1.protocol_version(), Some(expected.version));
        }
    }

    #[test]
    fn large_keys_are_rejected() {
        let error = |pem: &[u8]| IngressCertificate::from_pem(pem).err();
        let too_large = Some(IngressCertificateError::KeyTooLarge);
        assert_eq!(error(include_bytes!("testdata/rsa-4096.pem")), None);
        assert_eq!(error(include_bytes!("testdata/rsa-4608.pem")), too_large);
        assert_eq!(error(include_bytes!("testdata/p-384.pem")), None);
        assert_eq!(error(include_bytes!("testdata/p-521.pem")), too_large);
    }

    #[test]
    fn ingress_tls_secret_requires_certificate_and_matching_key() {
        let generate = |name: &str| {
            let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).expect("a key");
            let about = CertificateParams::new([name.to_owned()]).expect("a name");
            (
                about.self_signed(&key).expect("a certificate").pem(),
                key.serialize_pem(),
            )
        };
        let (certificate, key) = generate("shop.example.com");
        let (_, other) = generate("other.example.com");
        let read = |text: String| IngressCertificate::from_pem(text.as_bytes());
        assert!(read(format!("{certificate}{key}")).is_ok());
        assert!(read(format!("{key}{certificate}")).is_ok());
        assert_eq!(
            read(key.clone()).err(),
            Some(IngressCertificateError::NoCertificate)
        );
        assert_eq!(
            read(certificate.clone()).err(),
            Some(IngressCertificateError::NoKey)
        );
        assert_eq!(
            read("db-password".into()).err(),
            Some(IngressCertificateError::NoCertificate)
        );
        let unfit = read(format!("{certificate}{}", other));
        assert!(
            matches!(unfit, Err(IngressCertificateError::KeyMismatch(_))),
            "{unfit:?}"
        );
        let site = read(format!("{certificate}{key}")).expect("a site");
        for (offered, taken) in [
            (&["h2", "http/1.1"][..], &["http/1.1"][..]),
            (&["grpc-exp", "h2"], &["grpc-exp"]),
            (&["postgresql"], &["postgresql"]),
            (&[], &[]),
        ] {
            let config = site.config(offered.iter().map(|protocol| protocol.as_bytes()));
            let taken: Vec<_> = taken
                .iter()
                .map(|protocol| protocol.as_bytes().to_vec())
                .collect();
            assert_eq!(config.alpn_protocols, taken);
        }
        assert_eq!(format!("{site:?}"), "IngressCertificate(…)");
    }
}
