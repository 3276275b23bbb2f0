//! The certificates and the TLS client of an etcd cluster that uses mTLS.

use std::fs;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use hyper_util::rt::TokioIo;
use rustls::{ClientConfig, RootCertStore};
use rustls_pki_types::PrivateKeyDer;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tonic::transport::{Channel, Endpoint};

/// The flags that make a member require certificates from clients and from the other members. The paths are
/// relative to the directory of [`write_certificates`].
pub(super) const MEMBER_FLAGS: [&str; 8] = [
    "--cert-file=member.pem",
    "--key-file=member.key",
    "--trusted-ca-file=ca.pem",
    "--client-cert-auth",
    "--peer-cert-file=member.pem",
    "--peer-key-file=member.key",
    "--peer-trusted-ca-file=ca.pem",
    "--peer-client-cert-auth",
];

/// Writes a new CA's certificate, and a P-256 key and certificate that the members at `addresses` share. Returns
/// the configuration of a client that has a certificate from the same CA.
pub(super) fn write_certificates(directory: &Path, addresses: &[SocketAddr]) -> anyhow::Result<ClientConfig> {
    let new_key = || rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256);
    let mut ca = rcgen::CertificateParams::default();
    ca.distinguished_name.push(rcgen::DnType::CommonName, "ca");
    ca.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let ca = rcgen::CertifiedIssuer::self_signed(ca, new_key()?)?;
    fs::write(directory.join("ca.pem"), ca.pem())?;

    // A member also checks the source address of a peer, which is 127.0.0.1 for any loopback destination.
    let mut names: Vec<String> = addresses.iter().map(|address| address.ip().to_string()).collect();
    names.push("127.0.0.1".to_owned());
    let member_key = new_key()?;
    let member = rcgen::CertificateParams::new(names)?.signed_by(&member_key, &ca)?;
    fs::write(directory.join("member.pem"), member.pem())?;
    fs::write(directory.join("member.key"), member_key.serialize_pem())?;

    let client_key = new_key()?;
    let client = rcgen::CertificateParams::default().signed_by(&client_key, &ca)?;
    let mut roots = RootCertStore::empty();
    roots.add(ca.der().clone())?;
    let mut config =
        ClientConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()))
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_client_auth_cert(
                vec![client.der().clone()],
                PrivateKeyDer::Pkcs8(client_key.serialize_der().into()),
            )?;
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(config)
}

/// Returns a channel that connects to `address` with TLS on its first call.
pub(super) fn connect(endpoint: &Endpoint, address: SocketAddr, config: Arc<ClientConfig>) -> Channel {
    endpoint.connect_with_connector_lazy(tower::service_fn(move |_| {
        let connector = TlsConnector::from(config.clone());
        async move {
            let stream = TcpStream::connect(address).await?;
            stream.set_nodelay(true)?;
            io::Result::Ok(TokioIo::new(
                connector.connect(address.ip().into(), stream).await?,
            ))
        }
    }))
}
