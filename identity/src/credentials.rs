//! A program's key, certificate and roots, and how they are replaced while it runs.

use std::sync::Arc;

use bulkhead_proto::Role;
use rustls::{ClientConfig, ServerConfig};
use tokio::sync::watch;

use crate::bundle::INTERMEDIATES;
use crate::certificate::CERTIFICATE_BYTES;
use crate::succession::{NOTES, is_note, note};
use crate::{Bundle, Certificate, Key, KeyError, Subject, tls};

/// Key, certificate and trust bundle: they change together.
#[derive(Debug, Clone)]
pub struct Credentials {
    /// The private key.
    pub key: Key,
    /// Its certificate.
    pub certificate: Certificate,
    /// Certificates between it and an older root, DER: the cross-certificates of rotations. A manager's notes about its
    /// keys follow ([`Credentials::succeeding`]).
    pub chain: Vec<Vec<u8>>,
    /// The roots of the cluster.
    pub bundle: Bundle,
}

impl Credentials {
    /// The certificates, DER, that connections of this protocol present: the own one, and those that older roots
    /// signed while these are trusted. With [`tls::ALPN_ENROL`] those of all roots are shown, and with [`tls::ALPN_KNOWN`] the notes,
    /// too.
    pub fn presented(&self, protocol: &[u8]) -> impl Iterator<Item = &[u8]> {
        let shown = move |der: &&Vec<u8>| match protocol {
            tls::ALPN_KNOWN => true,
            tls::ALPN_ENROL => !is_note(der),
            _ => self.bundle.issued(der),
        };
        std::iter::once(self.certificate.der()).chain(self.chain.iter().filter(shown).map(Vec::as_slice))
    }

    /// The same, which follow those of `former`: a manager shows whoever knows its key of before that this one took its place.
    /// All other nodes are called by nobody.
    ///
    /// # Errors
    /// Where nothing can be signed.
    pub fn succeeding(mut self, former: &Credentials) -> Result<Self, KeyError> {
        if self.certificate.subject().role != Role::Manager {
            return Ok(self);
        }
        let notes = former.chain.iter().filter(|der| is_note(der));
        let mut notes: Vec<Vec<u8>> = notes.cloned().collect();
        notes.push(note(&former.key, self.key.key_id())?);
        notes.drain(..notes.len().saturating_sub(NOTES));
        self.chain.retain(|der| !is_note(der));
        self.chain.extend(notes);
        Ok(self)
    }

    /// The same key and certificate with other roots.
    pub fn with_bundle(&self, bundle: Bundle) -> Self {
        Self {
            bundle,
            ..self.clone()
        }
    }
}

/// Parts that do not belong together.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum CredentialsError {
    /// The certificate is another key's.
    #[error("the certificate is not for this key")]
    Key,
    /// The certificate is another cluster's than the roots.
    #[error("certificate and roots are of different clusters")]
    Cluster,
    /// More, or longer, than the cross-certificate of a rotation.
    #[error("the chain between leaf and root has too many certificates, or one that is too long")]
    Chain,
    /// The swap would make this another node.
    #[error("new credentials must be of the same cluster, node and role")]
    Subject,
}

/// Who this program is, now. Clones share one identity: a replaced credential holds for each new handshake, in both
/// directions, and connections that stand go on.
#[derive(Debug, Clone)]
pub struct Identity {
    live: watch::Sender<Live>,
    replacements: watch::Sender<u64>,
}

/// Credentials with the configurations made of them.
#[derive(Debug)]
struct Live {
    credentials: Arc<Credentials>,
    server: Arc<ServerConfig>,
}

impl Live {
    fn new(credentials: Arc<Credentials>) -> Result<Self, CredentialsError> {
        if credentials.certificate.key_id() != credentials.key.key_id() {
            return Err(CredentialsError::Key);
        }
        if credentials.certificate.subject().cluster != credentials.bundle.cluster() {
            return Err(CredentialsError::Cluster);
        }
        let chain = &credentials.chain;
        if chain.len() > INTERMEDIATES + NOTES || chain.iter().any(|der| der.len() > CERTIFICATE_BYTES) {
            return Err(CredentialsError::Chain);
        }
        let server = Arc::new(tls::server_config(&credentials));
        Ok(Self { credentials, server })
    }
}

impl Identity {
    /// An identity with these credentials.
    ///
    /// # Errors
    /// Where they do not belong together.
    pub fn new(credentials: impl Into<Arc<Credentials>>) -> Result<Self, CredentialsError> {
        Ok(Self {
            live: watch::Sender::new(Live::new(credentials.into())?),
            replacements: watch::Sender::new(0),
        })
    }

    /// Takes up new credentials of the same subject.
    ///
    /// # Errors
    /// Where they do not belong together or are another subject's; the old ones then stay.
    pub fn replace(&self, credentials: impl Into<Arc<Credentials>>) -> Result<(), CredentialsError> {
        let credentials = credentials.into();
        if credentials.certificate.subject() != self.subject() {
            return Err(CredentialsError::Subject);
        }
        self.live.send_replace(Live::new(credentials)?);
        self.replacements.send_modify(|count| *count += 1);
        Ok(())
    }

    /// The credentials that hold now.
    pub fn current(&self) -> Arc<Credentials> {
        self.live.borrow().credentials.clone()
    }

    /// Who this is; the same for ever.
    pub fn subject(&self) -> Subject {
        self.live.borrow().credentials.certificate.subject()
    }

    /// Counts the [replacements](Self::replace), and wakes after each; then ask for [`current`](Self::current).
    pub fn changed(&self) -> watch::Receiver<u64> {
        self.replacements.subscribe()
    }

    pub(crate) fn server_config(&self) -> Arc<ServerConfig> {
        self.live.borrow().server.clone()
    }

    pub(crate) fn client_config(&self, expect: tls::Expect) -> Arc<ClientConfig> {
        let own = self.current();
        Arc::new(tls::client_config(Some(&own), &own.bundle, expect))
    }
}
