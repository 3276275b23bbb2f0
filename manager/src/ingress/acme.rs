//! The requests to an ACME authority (RFC 8555).

pub(crate) mod account;
mod client;
mod network;
mod order;

use std::time::Duration;

use bulkhead_platform::environment::millis;
use bulkhead_platform::error::error_chain;
use bulkhead_proto::wire::{CertificateFailureKind as Kind, HostCertificate, IssuedCertificate};
use instant_acme::{CertificateIdentifier, RevocationReason, RevocationRequest};
use rustls::pki_types::CertificateDer;

use self::client::{AcmeClient, is_problem};
pub(crate) use self::network::{AcmeNetwork, NetworkError, SystemNetwork};
use super::controller::CertificateLeader;
use super::schedule::{self, Job, JobKind};
use super::x509::CertificateError;
use super::{DAY_MS, HOUR_MS, SECOND_MS, retry};
use crate::keys::key_ring::KeyRingError;

/// Minimum time between two requests for renewal information (RFC 9773, section 4.3.2).
const MIN_RENEWAL_CHECK_INTERVAL_MS: i64 = 60 * SECOND_MS;

/// A failed attempt.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}", bulkhead_proto::text::printable(.message))]
pub(crate) struct AcmeError {
    pub(super) kind: Kind,
    /// May contain text from the authority.
    pub(super) message: String,
    /// The authority's `Retry-After`, or zero.
    pub(super) retry_after: Duration,
}

impl AcmeError {
    pub(super) fn new(kind: Kind, message: impl Into<String>) -> Self {
        Self {
            kind,
            message: message.into(),
            retry_after: Duration::ZERO,
        }
    }

    pub(super) fn unavailable(message: impl Into<String>) -> Self {
        Self::new(Kind::Unavailable, message)
    }

    pub(super) fn obsolete() -> Self {
        Self::unavailable("the site or the account has changed during the attempt")
    }
}

impl From<CertificateError> for AcmeError {
    fn from(error: CertificateError) -> Self {
        Self::unavailable(error_chain(&error))
    }
}

impl From<KeyRingError> for AcmeError {
    fn from(error: KeyRingError) -> Self {
        Self::unavailable(error_chain(&error))
    }
}

/// Runs a job, and stores its result or its failure. Fails if neither can be stored.
pub(super) async fn run_job(leader: CertificateLeader, job: Job) -> Result<(), AcmeError> {
    let record = super::record(&leader.context.replica.state(), &job.stack, &job.host).cloned();
    let record = record.ok_or_else(AcmeError::obsolete)?;
    match job.kind {
        JobKind::Renew | JobKind::ResumeOrder | JobKind::RetryRenewal | JobKind::FirstOrder => {
            Box::pin(order::run(&leader, &job, &record)).await
        }
        JobKind::Revoke => Box::pin(revoke_all(&leader, &job, &record)).await,
        JobKind::CheckRenewalInfo => Box::pin(check_renewal_info(&leader, &job, &record)).await,
    }
}

async fn revoke_all(
    leader: &CertificateLeader,
    job: &Job,
    record: &HostCertificate,
) -> Result<(), AcmeError> {
    let due = Vec::from_iter(schedule::revocable(record, leader.context.now_ms()));
    let (mut revoked, mut failure) = (Vec::new(), None);
    for retired in due {
        match revoke(leader, retired).await {
            Ok(()) => {
                tracing::info!(target: "audit", host = job.host, "revoked a certificate of a site");
                revoked.push(retired.key_id.clone());
            }
            Err(error) => {
                tracing::warn!(host = job.host, %error, "could not revoke a certificate; will retry");
                failure = Some(error);
            }
        }
    }
    let now_ms = leader.context.now_ms();
    let stored = leader.edit(job, |record, _| {
        record
            .retired
            .retain(|retired| !revoked.contains(&retired.key_id));
        let stored = &mut record.issuance.get_or_insert_default().revocation_failure;
        *stored = failure
            .as_ref()
            .map(|error| retry::next_failure(stored.as_ref(), error, now_ms));
        Ok(())
    });
    stored.await
}

async fn revoke(leader: &CertificateLeader, retired: &IssuedCertificate) -> Result<(), AcmeError> {
    let (client, account) = AcmeClient::open(leader, &retired.issuer).await?;
    let reason = if retired.exposed_at == 0 {
        RevocationReason::Superseded
    } else {
        RevocationReason::KeyCompromise
    };
    let request = RevocationRequest {
        certificate: &leaf(retired),
        reason: Some(reason),
    };
    match account.revoke(&request).await {
        Err(error) if !is_problem(&error, &["alreadyRevoked"]) => Err(client.explain(&error)),
        _ => Ok(()),
    }
}

/// Asks the authority when to renew (RFC 9773). Without a usable response, the stored time stays.
async fn check_renewal_info(
    leader: &CertificateLeader,
    job: &Job,
    record: &HostCertificate,
) -> Result<(), AcmeError> {
    let current = record.current.as_ref().ok_or_else(AcmeError::obsolete)?;
    let suggestion = fetch_renewal_time(leader, current).await;
    let now_ms = leader.context.now_ms();
    let stored = leader.edit(job, |record, _| {
        let issuance = record.issuance.get_or_insert_default();
        issuance.renewal_check_at = match &suggestion {
            Ok(None) => 0,
            Ok(Some((renew_at, retry_after))) => {
                issuance.renew_at = now_ms.max(*renew_at);
                now_ms + millis(*retry_after).clamp(MIN_RENEWAL_CHECK_INTERVAL_MS, DAY_MS)
            }
            Err(error) => now_ms + millis(error.retry_after).clamp(HOUR_MS, DAY_MS),
        };
        Ok(())
    });
    stored.await
}

/// Returns the time of the renewal and the delay until the next check, or `None` if the authority suggests no times.
async fn fetch_renewal_time(
    leader: &CertificateLeader,
    current: &IssuedCertificate,
) -> Result<Option<(i64, Duration)>, AcmeError> {
    let Some(identifier) = identifier(current) else {
        return Ok(None);
    };
    let (client, account) = AcmeClient::open(leader, &current.issuer).await?;
    let window = match account.renewal_info(&identifier).await {
        Ok((info, _)) => info.suggested_window,
        Err(instant_acme::Error::Unsupported(_)) => return Ok(None),
        Err(error) => return Err(client.explain(&error)),
    };
    let [start_ms, end_ms] = [window.start, window.end].map(|time| time.unix_timestamp() * SECOND_MS);
    if end_ms <= start_ms {
        return Err(AcmeError::unavailable("the suggested window is empty"));
    }
    Ok(Some((
        schedule::suggested_renewal_time(current, start_ms, end_ms),
        client.retry_after(),
    )))
}

fn leaf(issued: &IssuedCertificate) -> CertificateDer<'static> {
    issued.chain.first().cloned().unwrap_or_default().into()
}

/// Returns the name of a certificate in requests (RFC 9773, section 4.1).
fn identifier(issued: &IssuedCertificate) -> Option<CertificateIdentifier<'static>> {
    CertificateIdentifier::try_from(&leaf(issued)).ok()
}

async fn within<T>(
    limit: Duration,
    work: impl Future<Output = Result<T, AcmeError>>,
) -> Result<T, AcmeError> {
    let timed_out = |_| {
        AcmeError::unavailable(format!(
            "the authority has not finished within {} s",
            limit.as_secs()
        ))
    };
    tokio::time::timeout(limit, work).await.map_err(timed_out)?
}
