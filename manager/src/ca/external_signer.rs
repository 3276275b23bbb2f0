//! The client for external signers, which hold a root CA key outside the cluster, and their health.
//!
//! A signer is not trusted. Each certificate that it returns is checked against the template before use, so
//! the worst that it can do to the cluster is not to sign. The protocol is in
//! `docs/reference/external-signer.md`.

mod exchange;
mod survey;
#[cfg(test)]
mod tests;
mod watch;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bulkhead_identity::Identity;
use bulkhead_identity::x509::bundle::{RootCertificate, RootCertificateError};
use bulkhead_identity::x509::template::{CertificateTemplate, CertificateTemplateMismatchError};
use bulkhead_platform::environment::{Clock, millis};
use bulkhead_platform::error::error_chain;
use bulkhead_platform::external_tls::{TrustAnchor, TrustAnchorError, Url, UrlError};
use bulkhead_platform::net::dial::DialError;
use bulkhead_platform::sync::lock;
use bulkhead_proto::wire::{ExternalSigner, SignerStatus};
use bulkhead_proto::{KeyId, limits};
use tokio::sync::Semaphore;
use tokio::time::timeout;

pub(crate) use survey::survey;
pub(crate) use watch::{external_signers, watch};

/// An error from requesting a certificate from an external signer.
#[derive(Debug, thiserror::Error)]
pub enum SignerError {
    /// The URL is invalid.
    #[error("the external signer's address is invalid")]
    Url(#[from] UrlError),
    /// The CA certificate for the signer's TLS server is invalid.
    #[error("invalid CA certificate for verifying the TLS certificate of the external signer")]
    Anchor(#[from] TrustAnchorError),
    /// The root certificate is invalid.
    #[error("invalid root certificate")]
    Root(#[from] RootCertificateError),
    /// The connection failed, or the server could not be authenticated.
    #[error("cannot connect to the signer")]
    Dial(#[from] DialError),
    /// The signer did not respond in time.
    #[error("the external signer did not respond within {} s", limits::SIGNER_REQUEST_TIMEOUT.as_secs())]
    Timeout,
    /// The response is not valid HTTP/1.1.
    #[error("the external signer's response is not valid HTTP/1.1")]
    Http(#[from] hyper::Error),
    /// The signer rejected the request.
    #[error("the signer rejected the request with status {status}: {message}")]
    Rejected {
        /// The HTTP status. Redirects count as rejections and are not followed.
        status: u16,
        /// The signer's error message, escaped and truncated.
        message: String,
    },
    /// The response is too large.
    #[error(
        "the signer's response is larger than {} bytes",
        limits::MAX_SIGNER_RESPONSE_BYTES
    )]
    TooLarge,
    /// The response has an unexpected format.
    #[error("the signer's response does not follow docs/reference/external-signer.md: {0}")]
    Format(&'static str),
    /// The certificate that the external signer returned differs from the requested one.
    #[error("the external signer returned a certificate that does not match the request")]
    Mismatch(#[from] CertificateTemplateMismatchError),
}

impl SignerError {
    /// Returns a hint that tells the administrator how to fix this external signer error.
    pub(crate) fn hint(&self) -> &'static str {
        match self {
            SignerError::Url(_) => "use the format https://signer.example:8443/sign",
            SignerError::Anchor(_) => "pass the PEM file of the CA that signed the signer's TLS certificate",
            SignerError::Root(_) => {
                "pass the signer's root certificate, created as described in docs/how-to/rotate-root-ca.md"
            }
            SignerError::Dial(DialError::Tls { .. }) => {
                "check the signer's TLS certificate, --external-signer-ca, that it trusts the cluster's roots, and its log"
            }
            SignerError::Dial(_) | SignerError::Timeout => {
                "start the signer; check its address, and firewalls between it and every manager"
            }
            SignerError::Rejected { .. } => "see the signer's log",
            SignerError::Http(_) | SignerError::TooLarge | SignerError::Format(_) => {
                "check that the address belongs to a signer; see docs/reference/external-signer.md"
            }
            SignerError::Mismatch(_) => {
                "do not trust this signer until you know the cause; docs/reference/external-signer.md \
                 specifies what it has to sign"
            }
        }
    }
}

/// The urgency with which the cluster needs its external signer to sign certificates.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ExternalSignerUrgency {
    /// The external signer is not needed until the next regular certificate renewal.
    Later,
    /// The external signer is needed for the next step of a root CA rotation, in which every node renews its
    /// certificate.
    Soon,
}

/// The health of one signer, as this manager sees it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ExternalSignerHealth {
    /// Time of the last request, in milliseconds since 1970.
    last_request_at: i64,
    /// Time of the last success; 0 if there was none.
    last_success_at: i64,
    /// The time at which the external signer started failing, and its latest error. `None` while it works.
    failing: Option<(i64, String)>,
}

impl ExternalSignerHealth {
    /// Returns whether the last request to the external signer succeeded.
    fn is_healthy(&self) -> bool {
        self.failing.is_none() && self.last_success_at != 0
    }

    /// Returns whether the next health probe of the external signer is due.
    fn is_due(&self, urgency: ExternalSignerUrgency, now_ms: i64) -> bool {
        let pause = match (self.is_healthy(), urgency) {
            (true, ExternalSignerUrgency::Later) => limits::SIGNER_CHECK_INTERVAL,
            (false, _) | (true, ExternalSignerUrgency::Soon) => limits::SIGNER_RETRY_INTERVAL,
        };
        // A clock that was set back must not suspend probing.
        !(0..millis(pause)).contains(&now_ms.saturating_sub(self.last_request_at))
    }

    fn record_result(&mut self, now_ms: i64, result: Result<(), String>) {
        self.last_request_at = now_ms;
        match result {
            Ok(()) => {
                self.last_success_at = now_ms;
                self.failing = None;
            }
            Err(reason) => {
                let since = self.failing.take().map_or(now_ms, |(since, _)| since);
                self.failing = Some((since, reason));
            }
        }
    }
}

/// The client for external signers, which also tracks their health. Clones share the state.
#[derive(Debug, Clone)]
pub(crate) struct SignerClient {
    identity: Identity,
    clock: Arc<dyn Clock>,
    /// The health of each external signer, keyed by the id of the root CA key that it holds.
    health: Arc<Mutex<BTreeMap<KeyId, ExternalSignerHealth>>>,
    exchanges: Arc<Semaphore>,
    request_timeout: Duration,
}

impl SignerClient {
    /// Creates a client that authenticates with `identity`.
    pub(crate) fn new(identity: Identity, clock: Arc<dyn Clock>) -> Self {
        Self {
            identity,
            clock,
            health: Arc::default(),
            exchanges: Arc::new(Semaphore::new(limits::MAX_CONCURRENT_SIGNER_REQUESTS)),
            request_timeout: limits::SIGNER_REQUEST_TIMEOUT,
        }
    }

    /// Requests a certificate signed with the key of `root`, verifies it against the template, and returns it
    /// as DER.
    ///
    /// # Errors
    /// Returns a [`SignerError`] within [`bulkhead_proto::limits::SIGNER_REQUEST_TIMEOUT`].
    pub(crate) async fn sign(
        &self,
        signer: &ExternalSigner,
        root: &[u8],
        template: &CertificateTemplate,
    ) -> Result<Vec<u8>, SignerError> {
        let root = RootCertificate::from_der(root)?;
        let exchange = async {
            // Limits one manager's concurrent requests to a signer. The semaphore is never closed.
            let _permit = self.exchanges.acquire().await.ok();
            exchange::exchange(&self.identity, signer, &root, template).await
        };
        let response = timeout(self.request_timeout, exchange).await;
        let checked = response.unwrap_or(Err(SignerError::Timeout)).and_then(|der| {
            template.check(&root, &der)?;
            Ok(der)
        });
        self.record_result(root.key_id(), &checked);
        checked
    }

    fn record_result(&self, root: KeyId, result: &Result<Vec<u8>, SignerError>) {
        match result {
            Err(SignerError::Mismatch(difference)) => {
                let reason = error_chain(difference);
                tracing::error!(target: "audit", %root, reason, "the external signer returned a certificate that does not match the request");
            }
            Err(error) => {
                tracing::warn!(%root, error = error_chain(error), "the external signer failed to sign")
            }
            Ok(_) => {}
        }
        let outcome = result.as_ref().map(drop).map_err(|error| error_chain(error));
        self.health()
            .entry(root)
            .or_default()
            .record_result(self.now_ms(), outcome);
    }

    pub(super) fn now_ms(&self) -> i64 {
        self.clock.now_ms()
    }

    /// Locks and returns the health table of the external signers that this manager has called.
    fn health(&self) -> MutexGuard<'_, BTreeMap<KeyId, ExternalSignerHealth>> {
        lock(&self.health)
    }

    /// Returns whether the last request to this root CA's signer succeeded.
    pub(crate) fn is_healthy(&self, root: KeyId) -> bool {
        self.health()
            .get(&root)
            .is_some_and(ExternalSignerHealth::is_healthy)
    }

    /// Returns the external signer's health, in the form that is reported to administrators.
    pub(crate) fn status(&self, root: KeyId, signer: &ExternalSigner) -> SignerStatus {
        let health = self.health().get(&root).cloned().unwrap_or_default();
        let (failing_since, reason) = health.failing.unwrap_or_default();
        SignerStatus {
            root: root.to_wire(),
            url: signer.url.clone(),
            failing_since,
            reason,
            last_success_at: health.last_success_at,
        }
    }

    /// Discards the health entries of external signers, except for those of `roots`, so that entries do not accumulate
    /// over years of rotations.
    fn retain_roots(&self, roots: &[KeyId]) {
        self.health().retain(|root, _| roots.contains(root));
    }
}

/// Validates an administrator's signer configuration without contacting the signer.
///
/// # Errors
/// See [`SignerError`].
pub(crate) fn check(signer: &ExternalSigner) -> Result<(), SignerError> {
    signer.url.parse::<Url>()?;
    TrustAnchor::from_der(&signer.ca)?;
    Ok(())
}
