//! Mutual TLS 1.3 with raw public keys (RFC 7250). Each side accepts the one key that the volume's record names.

use bulkhead_launcher_protocol::tunnel::{TunnelKey, TunnelRoute};
use bulkhead_platform::tls;
use rustls::client::AlwaysResolvesClientRawPublicKeys;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::verify_tls13_signature_with_raw_key;
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer, ServerName, SubjectPublicKeyInfoDer, UnixTime};
use rustls::server::AlwaysResolvesServerRawPublicKeys;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::sign::CertifiedKey;
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};
use sha2::{Digest, Sha256};
use std::io;
use std::sync::Arc;
use tokio_rustls::{TlsAcceptor, TlsConnector};

/// The bytes that precede an Ed25519 key in PKCS #8 (RFC 8410, section 7).
const PKCS8_PREFIX: &[u8] = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";
/// The name and the version of the protocol between two tunnels.
const PROTOCOL: &[u8] = b"bulkhead-replication/1";

/// The name of a session on the network, which precedes the TLS handshake. It grants no access, but a client that
/// does not know it cannot make the tunnel spend time on a handshake.
pub(super) type SessionLabel = [u8; 32];

/// The key pair of this tunnel.
pub(super) struct TunnelIdentity {
    pub key: Arc<CertifiedKey>,
    pub digest: [u8; 32],
}

impl TunnelIdentity {
    pub(super) fn new(key: &TunnelKey) -> io::Result<Self> {
        let encoded = PrivatePkcs8KeyDer::from([PKCS8_PREFIX, &key.0[..]].concat());
        let private = tls::provider()
            .key_provider
            .load_private_key(encoded.into())
            .map_err(io::Error::other)?;
        let public = private.public_key().ok_or(io::ErrorKind::InvalidInput)?.to_vec();
        Ok(Self {
            digest: Sha256::digest(&public).into(),
            key: Arc::new(CertifiedKey::new(vec![public.into()], private)),
        })
    }
}

/// The TLS settings of one session.
pub(super) struct SessionTls {
    pub label: SessionLabel,
    pub connector: TlsConnector,
    pub acceptor: TlsAcceptor,
}

impl SessionTls {
    pub(super) fn new(own: &TunnelIdentity, route: &TunnelRoute) -> Self {
        let label: SessionLabel = Sha256::new_with_prefix(PROTOCOL)
            .chain_update(own.digest.min(route.peer_key))
            .chain_update(own.digest.max(route.peer_key))
            .chain_update(&route.session)
            .finalize()
            .into();
        // The label is also the ALPN protocol, so that nobody on the path can divert a stream to another session.
        let peer = Arc::new(PinnedKey(route.peer_key));
        let builder = tls::client_builder()
            .dangerous()
            .with_custom_certificate_verifier(peer.clone());
        let mut client = tls::finish_client(builder, None, &label);
        client.client_auth_cert_resolver = Arc::new(AlwaysResolvesClientRawPublicKeys::new(own.key.clone()));
        let resolver = Arc::new(AlwaysResolvesServerRawPublicKeys::new(own.key.clone()));
        Self {
            label,
            connector: Arc::new(client).into(),
            acceptor: Arc::new(tls::finish_server(peer, resolver, &[&label[..]])).into(),
        }
    }
}

/// A verifier that accepts only the public key with this digest.
#[derive(Debug)]
struct PinnedKey([u8; 32]);

impl PinnedKey {
    fn verify(&self, key: &CertificateDer<'_>) -> Result<(), Error> {
        if <[u8; 32]>::from(Sha256::digest(key)) == self.0 {
            Ok(())
        } else {
            Err(CertificateError::ApplicationVerificationFailure.into())
        }
    }
}

fn verify_signature(
    message: &[u8],
    key: &[u8],
    signature: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, Error> {
    let algorithms = tls::provider().signature_verification_algorithms;
    verify_tls13_signature_with_raw_key(
        message,
        &SubjectPublicKeyInfoDer::from(key),
        signature,
        &algorithms,
    )
}

impl ServerCertVerifier for PinnedKey {
    fn verify_server_cert(
        &self,
        key: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.verify(key).map(|()| ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(CertificateError::BadSignature.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        key: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_signature(message, key, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ED25519]
    }

    fn requires_raw_public_keys(&self) -> bool {
        true
    }
}

impl ClientCertVerifier for PinnedKey {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        key: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.verify(key).map(|()| ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(CertificateError::BadSignature.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        key: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_signature(message, key, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ED25519]
    }

    fn requires_raw_public_keys(&self) -> bool {
        true
    }
}
