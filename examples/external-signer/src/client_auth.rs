//! Client authentication: accepts only the cluster's managers, verified against the configured roots.

use std::sync::Arc;

use bulkhead_identity::{Certificate, TrustBundle};
use bulkhead_proto::NodeId;
use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::{CryptoProvider, verify_tls13_signature};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::version::TLS13;
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, PeerIncompatible, ServerConfig,
    SignatureScheme,
};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, UnixTime};

/// Time for which an expired certificate is accepted. The signer does not know which keys the cluster lists, so only the
/// dates keep a manager's replaced key out.
const EXPIRY_GRACE_MS: i64 = 30 * 86_400_000;

/// Builds the server's TLS configuration: TLS 1.3 only, with a manager's client certificate required.
pub(crate) fn config(
    bundle: TrustBundle,
    denied: Vec<NodeId>,
    ignore_dates: bool,
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
) -> anyhow::Result<ServerConfig> {
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let managers = ManagerCertificateVerifier {
        bundle,
        denied,
        ignore_dates,
        provider: provider.clone(),
    };
    let mut config = ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&TLS13])?
        .with_client_cert_verifier(Arc::new(managers))
        .with_single_cert(chain, key)?;
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(config)
}

/// A client certificate verifier that accepts the cluster's managers. It also accepts a certificate that expired
/// within the last 30 days, because a cluster that was offline for that long needs this signer to recover.
#[derive(Debug)]
struct ManagerCertificateVerifier {
    bundle: TrustBundle,
    denied: Vec<NodeId>,
    ignore_dates: bool,
    provider: Arc<CryptoProvider>,
}

impl ManagerCertificateVerifier {
    fn verify_manager(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Option<Certificate> {
        let certificate = self.bundle.verify_client(leaf, intermediates, now).ok()?;
        let subject = certificate.subject();
        let allowed = subject.role.is_raft_member() && !self.denied.contains(&subject.node);
        let now_ms = i64::try_from(now.as_secs()).ok()?.saturating_mul(1_000);
        let accepted =
            certificate.not_before_ms()..=certificate.not_after_ms().saturating_add(EXPIRY_GRACE_MS);
        (allowed && (self.ignore_dates || accepted.contains(&now_ms))).then_some(certificate)
    }
}

impl ClientCertVerifier for ManagerCertificateVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        match self.verify_manager(leaf, intermediates, now) {
            Some(_) => Ok(ClientCertVerified::assertion()),
            None => Err(CertificateError::ApplicationVerificationFailure.into()),
        }
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _leaf: &CertificateDer<'_>,
        _signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(PeerIncompatible::ServerTlsVersionIsDisabledByOurConfig.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(
            message,
            leaf,
            signature,
            &self.provider.signature_verification_algorithms,
        )
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider
            .signature_verification_algorithms
            .supported_schemes()
    }
}
