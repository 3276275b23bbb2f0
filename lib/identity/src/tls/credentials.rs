//! A process's key, certificate and roots, and their replacement at runtime.

use std::sync::Arc;

use rustls::{ClientConfig, ServerConfig};
use tokio::sync::watch;

use crate::x509::bundle::MAX_INTERMEDIATES;
use crate::x509::certificate::MAX_CERTIFICATE_BYTES;
use crate::x509::key_rollover::{MAX_ROLLOVER_NOTES, is_note, sign_note};
use crate::{Certificate, CertificateSubject, KeyError, PrivateKey, TrustBundle, tls};

/// A node's private key, certificate and trust bundle, which are always replaced together.
#[derive(Debug, Clone)]
pub struct Credentials {
    /// The private key.
    pub key: PrivateKey,
    /// The certificate for the private key.
    pub certificate: Certificate,
    /// The cross-certificates (DER) that link this node's certificate to older root CAs. For a manager, the
    /// list ends with the certificates in which each of its old keys signs the next key
    /// ([`Credentials::with_rollover_from`]).
    pub chain: Vec<Vec<u8>>,
    /// The root CAs of the cluster.
    pub bundle: TrustBundle,
}

impl Credentials {
    /// Returns the DER certificates to present for an ALPN protocol: the leaf, and the cross-certificates
    /// whose issuers are still trusted. With [`crate::tls::ALPN_ENROLL`] all cross-certificates are included, and
    /// with [`crate::tls::ALPN_PINNED`] also the key rollover notes.
    pub fn presented(&self, protocol: &[u8]) -> impl Iterator<Item = &[u8]> {
        let is_presented = move |der: &&Vec<u8>| match protocol {
            tls::ALPN_PINNED => true,
            tls::ALPN_ENROLL => !is_note(der),
            _ => self.bundle.issued(der),
        };
        std::iter::once(self.certificate.der())
            .chain(self.chain.iter().filter(is_presented).map(Vec::as_slice))
    }

    /// Adds a key rollover note to these credentials: a certificate in which the key of `previous` signs the
    /// new key. Peers that pinned the old key can then accept the new one. Only managers need this, because
    /// no other node accepts connections.
    ///
    /// The oldest notes are dropped so that `limit` remain, or as many as `previous` has if that is more.
    ///
    /// # Errors
    /// Fails if signing fails.
    pub fn with_rollover_from(mut self, previous: &Credentials, limit: usize) -> Result<Self, KeyError> {
        if !self.certificate.subject().role.serves_api() {
            return Ok(self);
        }
        let notes = previous.chain.iter().filter(|der| is_note(der));
        let mut notes: Vec<Vec<u8>> = notes.cloned().collect();
        let limit = limit.max(notes.len());
        notes.push(sign_note(&previous.key, self.key.key_id())?);
        notes.drain(..notes.len().saturating_sub(limit));
        self.chain.retain(|der| !is_note(der));
        self.chain.extend(notes);
        Ok(self)
    }

    /// Returns the same key and certificate with another trust bundle.
    pub fn with_bundle(&self, bundle: TrustBundle) -> Self {
        Self {
            bundle,
            ..self.clone()
        }
    }
}

/// The reason why a private key, a certificate and a trust bundle cannot be used together.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum CredentialsError {
    /// The certificate is for another key.
    #[error("the certificate does not match the private key")]
    Key,
    /// The certificate and the root CAs belong to different clusters.
    #[error("the node certificate and the trusted root CAs belong to different clusters")]
    Cluster,
    /// The chain has too many certificates, or one that is too large.
    #[error("the certificate chain has too many intermediate certificates, or one of them is too large")]
    Chain,
    /// The new credentials have a different subject.
    #[error(
        "the new certificate must have the same cluster, node id and role as the certificate that it \
         replaces"
    )]
    Subject,
}

/// The current identity of this process, shared by all clones. Replaced credentials apply to each new
/// handshake, inbound and outbound; established connections continue.
#[derive(Debug, Clone)]
pub struct Identity {
    live: watch::Sender<ActiveCredentials>,
    replacements: watch::Sender<u64>,
}

/// Credentials and the TLS configuration derived from them.
#[derive(Debug)]
struct ActiveCredentials {
    credentials: Arc<Credentials>,
    server: Arc<ServerConfig>,
}

impl ActiveCredentials {
    fn new(credentials: Arc<Credentials>) -> Result<Self, CredentialsError> {
        if credentials.certificate.key_id() != credentials.key.key_id() {
            return Err(CredentialsError::Key);
        }
        if credentials.certificate.subject().cluster != credentials.bundle.cluster() {
            return Err(CredentialsError::Cluster);
        }
        let chain = &credentials.chain;
        if chain.len() > MAX_INTERMEDIATES + MAX_ROLLOVER_NOTES
            || chain.iter().any(|der| der.len() > MAX_CERTIFICATE_BYTES)
        {
            return Err(CredentialsError::Chain);
        }
        let server = Arc::new(tls::server_config(&credentials));
        Ok(Self { credentials, server })
    }
}

impl Identity {
    /// Creates an identity from `credentials`.
    ///
    /// # Errors
    /// Fails if the credentials are inconsistent.
    pub fn new(credentials: impl Into<Arc<Credentials>>) -> Result<Self, CredentialsError> {
        Ok(Self {
            live: watch::Sender::new(ActiveCredentials::new(credentials.into())?),
            replacements: watch::Sender::new(0),
        })
    }

    /// Replaces this node's credentials with new ones that have the same certificate subject.
    ///
    /// # Errors
    /// Fails if they are inconsistent or have another subject. The old credentials then stay in effect.
    pub fn replace(&self, credentials: impl Into<Arc<Credentials>>) -> Result<(), CredentialsError> {
        let credentials = credentials.into();
        if credentials.certificate.subject() != self.subject() {
            return Err(CredentialsError::Subject);
        }
        self.live.send_replace(ActiveCredentials::new(credentials)?);
        self.replacements.send_modify(|count| *count += 1);
        Ok(())
    }

    /// Returns the current credentials.
    pub fn current(&self) -> Arc<Credentials> {
        self.live.borrow().credentials.clone()
    }

    /// Returns the cluster id, node id and role in the certificate. They stay the same when it is renewed.
    pub fn subject(&self) -> CertificateSubject {
        self.live.borrow().credentials.certificate.subject()
    }

    /// Returns a receiver that is notified whenever the credentials are [replaced](Self::replace). Call
    /// [`current`](Self::current) to get the new ones.
    pub fn changed(&self) -> watch::Receiver<u64> {
        self.replacements.subscribe()
    }

    pub(crate) fn server_config(&self) -> Arc<ServerConfig> {
        self.live.borrow().server.clone()
    }

    pub(crate) fn client_config(&self, expect: tls::ExpectedServerIdentity) -> Arc<ClientConfig> {
        let own = self.current();
        Arc::new(tls::client_config(Some(&own), &own.bundle, expect))
    }
}
