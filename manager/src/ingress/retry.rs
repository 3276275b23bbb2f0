//! Decides when a failed request is repeated, within the limits of Let's Encrypt (<https://letsencrypt.org/docs/rate-limits/>).

use std::time::Duration;

use bulkhead_platform::backoff::BackoffPolicy;
use bulkhead_platform::environment::millis;
use bulkhead_proto::text::printable;
use bulkhead_proto::wire::{CertificateFailure, CertificateFailureKind as Kind, Issuance};

use super::acme::AcmeError;
use super::{DAY_MS, HOUR_MS, SECOND_MS};
use crate::wall_clock::is_ahead;

pub(super) const MAX_FAILED_VALIDATIONS_PER_HOUR: usize = 5;
/// Minimum time between a failure and the attempt that a user requests.
const MIN_RETRY_DELAY_MS: i64 = 2 * SECOND_MS;
/// Age at which an order that makes no progress is given up.
const MAX_ORDER_AGE_MS: i64 = DAY_MS;
const MAX_MESSAGE_BYTES: usize = 400;

/// For failures that cost none of the authority's quota.
const SHORT_BACKOFF: BackoffPolicy = BackoffPolicy {
    initial: Duration::from_secs(5),
    max: Duration::from_secs(600),
};
/// Makes four attempts in the first hour, which leaves one for `ingress retry`.
const LONG_BACKOFF: BackoffPolicy = BackoffPolicy {
    initial: Duration::from_secs(300),
    max: Duration::from_secs(12 * 3_600),
};

/// Returns whether the next attempt may start. A failure from the future was stored by a wrong clock.
pub(super) fn is_due(failure: Option<&CertificateFailure>, now_ms: i64) -> bool {
    failure.is_none_or(|failure| failure.retry_at <= now_ms || is_ahead(failure.at, now_ms))
}

/// Returns the failure that follows `previous`.
pub(super) fn next_failure(
    previous: Option<&CertificateFailure>,
    error: &AcmeError,
    now_ms: i64,
) -> CertificateFailure {
    let retries = previous
        .filter(|previous| previous.kind() == error.kind)
        .map_or(0, |previous| previous.count);
    let backoff = match error.kind {
        Kind::Unresolved | Kind::Unavailable | Kind::Account => SHORT_BACKOFF,
        Kind::Validation | Kind::RateLimited | Kind::Rejected | Kind::Secret | Kind::Unspecified => {
            LONG_BACKOFF
        }
    };
    let mut message = printable(&error.message);
    message.truncate(message.floor_char_boundary(MAX_MESSAGE_BYTES));
    CertificateFailure {
        kind: error.kind.into(),
        message,
        addresses: Vec::new(),
        at: now_ms,
        count: retries.saturating_add(1),
        retry_at: now_ms + millis(backoff.delay(retries).max(error.retry_after)),
        earliest_retry_at: now_ms + millis(error.retry_after),
        since: previous.map_or(now_ms, |previous| previous.since),
    }
}

/// Stores the failure of an order. The order is kept if it may still yield a certificate.
pub(super) fn fail_order(issuance: &mut Issuance, error: &AcmeError, addresses: Vec<String>, now_ms: i64) {
    let mut failure = CertificateFailure {
        addresses,
        ..next_failure(issuance.failure.as_ref(), error, now_ms)
    };
    let may_continue = match error.kind {
        Kind::Unresolved | Kind::Unavailable | Kind::RateLimited => true,
        Kind::Validation | Kind::Rejected | Kind::Account | Kind::Secret | Kind::Unspecified => false,
    };
    issuance
        .order
        .take_if(|order| !may_continue || now_ms - order.created_at > MAX_ORDER_AGE_MS);
    let failed = &mut issuance.failed_validations;
    failed.retain(|at| now_ms - at < HOUR_MS && !is_ahead(*at, now_ms));
    failed.extend((error.kind == Kind::Validation).then_some(now_ms));
    if let Some(oldest) = failed.iter().nth_back(MAX_FAILED_VALIDATIONS_PER_HOUR - 1) {
        failure.earliest_retry_at = failure.earliest_retry_at.max(oldest + HOUR_MS);
        failure.retry_at = failure.retry_at.max(failure.earliest_retry_at);
    }
    issuance.failure = Some(failure);
}

/// Skips the rest of the backoff. Returns the time of the earliest attempt if the authority's limits allow none now.
pub(crate) fn expedite(failure: &mut CertificateFailure, now_ms: i64) -> Result<(), i64> {
    let retry_at = now_ms.max(failure.at + MIN_RETRY_DELAY_MS);
    if failure.earliest_retry_at > retry_at {
        return Err(failure.earliest_retry_at);
    }
    failure.retry_at = failure.retry_at.min(retry_at);
    Ok(())
}
