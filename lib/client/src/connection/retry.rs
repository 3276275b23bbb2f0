//! Sends a request, and retries it for as long as that is safe.

use std::error::Error;
use std::time::Duration;

use bulkhead_identity::tls::{self, ExpectedServerIdentity};
use bulkhead_platform::backoff::BackoffPolicy;
use bulkhead_platform::unix_socket::{DialError, SocketError};
use bulkhead_proto::{Code, Exit, limits};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tonic::{Response, Status};

use super::{ADDRESS_HINT, ApiConnection, Control, channel, control};
use crate::error::{ClientError, ResultExt as _, from_status};

/// Timeout of one attempt of an ordinary request.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for a request, including all retries. It is much longer than a Raft election, but short enough for
/// an interactive user.
const TOTAL_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeouts of the attempts that follow an unanswered change, if an up-to-date manager is reachable. They are not limited
/// by the total timeout. The last one is enough for the largest secret at 4 KiB/s.
const RESEND_TIMEOUTS: [Duration; 2] = [Duration::from_secs(30), Duration::from_secs(130)];
const RETRY_BACKOFF: BackoffPolicy = BackoffPolicy {
    initial: Duration::from_millis(50),
    max: Duration::from_millis(800),
};
/// Minimum time that must remain before the deadline for a retry to start. If the deadline interrupts a
/// request, the client cannot know whether the request was applied.
const MIN_ATTEMPT_TIME: Duration = Duration::from_secs(1);
/// The time for which the client retries after a manager has denied its credential. The manager may not have
/// applied a login that has just succeeded.
const DENIAL_RETRY_TIME: Duration = Duration::from_millis(500);

/// The timeouts of a request.
#[derive(Debug, Clone, Copy)]
pub struct RequestTimeouts {
    /// The timeout of one attempt.
    pub attempt: Duration,
    /// The timeout across all attempts.
    pub total: Duration,
}

impl Default for RequestTimeouts {
    fn default() -> Self {
        Self {
            attempt: ATTEMPT_TIMEOUT,
            total: TOTAL_TIMEOUT,
        }
    }
}

impl RequestTimeouts {
    /// Timeouts for requests in which a manager may contact an external certificate signer. A root CA rotation contacts
    /// the signer twice.
    pub const SIGNING: Self = Self {
        attempt: ATTEMPT_TIMEOUT.saturating_add(limits::SIGNER_REQUEST_TIMEOUT.saturating_mul(2)),
        total: TOTAL_TIMEOUT.saturating_add(limits::SIGNER_REQUEST_TIMEOUT.saturating_mul(2)),
    };

    /// Timeouts for a change of the cluster's settings, in which a manager may test the webhook and the heartbeat URL.
    pub const SETTINGS: Self = Self {
        attempt: ATTEMPT_TIMEOUT.saturating_add(limits::WEBHOOK_TIMEOUT.saturating_mul(2)),
        total: TOTAL_TIMEOUT.saturating_add(limits::WEBHOOK_TIMEOUT.saturating_mul(2)),
    };

    /// Timeouts for blob transfers, in which a single attempt may take long.
    pub const BLOBS: Self = Self {
        attempt: Duration::from_secs(600),
        total: Duration::from_secs(600),
    };
}

/// The side effects of a request, which determine whether it can be retried.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequestSideEffect {
    /// The request changes nothing.
    Read,
    /// An idempotent request that changes the cluster. It may have been applied even if no response arrived.
    Change,
    /// A request that makes a change and is not idempotent. The client does not retry it if an earlier attempt
    /// may have reached the server.
    Once,
}

impl ApiConnection {
    /// Sends a request, retrying until it succeeds, fails permanently or times out.
    pub async fn call<R>(
        &mut self,
        effect: RequestSideEffect,
        timeouts: RequestTimeouts,
        subject: &str,
        call: impl AsyncFn(Control) -> Result<Response<R>, Status>,
    ) -> Result<R, ClientError> {
        let started = Instant::now();
        let deadline = started + timeouts.total;
        let mut backoff = RETRY_BACKOFF.start();
        let mut sent = false;
        // A long total timeout is meant for a busy manager, not for a cluster that is gone or has no quorum.
        let mut outage_deadline = started + TOTAL_TIMEOUT;
        let mut resend_timeouts = RESEND_TIMEOUTS.into_iter();
        let mut resend_timeout: Option<Duration> = None;
        loop {
            let failure = match self.choose().await {
                Err(error) => error,
                Ok(at) => {
                    let (control, until) = match resend_timeout.take().filter(|_| self.is_chosen_current) {
                        Some(limit) => (
                            self.patient_client(at, limit)?,
                            Instant::now() + limit.max(timeouts.attempt),
                        ),
                        None => (self.client(at), deadline.min(Instant::now() + timeouts.attempt)),
                    };
                    let (next, is_unanswered, error) = match timeout_at(until, call(control)).await {
                        Ok(Ok(response)) => return Ok(response.into_inner()),
                        Ok(Err(status)) => (
                            retry_decision(&status),
                            status.source().is_some(),
                            from_status(&status, subject),
                        ),
                        Err(_) => (
                            RetryDecision::Retry { sent: true },
                            true,
                            self.timeout_error(at, subject),
                        ),
                    };
                    if next == RetryDecision::Fail {
                        return Err(error);
                    }
                    if self.is_chosen_current || self.credential.is_none() {
                        outage_deadline = Instant::now() + TOTAL_TIMEOUT;
                    }
                    let was_sent = next == RetryDecision::Retry { sent: true };
                    sent |= was_sent;
                    self.reset_endpoint();
                    self.next = at + 1;
                    if was_sent
                        && is_unanswered
                        && effect == RequestSideEffect::Change
                        && self.is_chosen_current
                    {
                        resend_timeout = resend_timeouts.next();
                        if resend_timeout.is_some() {
                            self.replace_channel(at)?;
                            continue;
                        }
                    }
                    error
                }
            };
            let delay = backoff.next_delay();
            if Instant::now() + delay + MIN_ATTEMPT_TIME >= deadline.min(outage_deadline)
                || (sent && effect == RequestSideEffect::Once)
                || (failure.exit() == Exit::Denied && started.elapsed() >= DENIAL_RETRY_TIME)
            {
                return Err(give_up(effect, sent, subject, failure));
            }
            sleep(delay).await;
        }
    }

    /// Abandons the connection to a manager, which may still be busy sending an earlier attempt.
    fn replace_channel(&mut self, at: usize) -> Result<(), ClientError> {
        if let Some(credential) = &self.credential {
            self.endpoints[at].channel = channel(credential, &self.endpoints[at].address)?;
        }
        Ok(())
    }

    /// Returns a client on a new connection, which stays open while a request takes up to `limit` to send.
    fn patient_client(&self, at: usize, limit: Duration) -> Result<Control, ClientError> {
        let Some(credential) = &self.credential else {
            return Ok(self.client(at));
        };
        let address = &self.endpoints[at].address;
        let channel = tls::channel_with_ping_timeout(
            credential.identity(),
            address,
            ExpectedServerIdentity::AnyManager,
            limit,
        );
        Ok(control(channel.or_error(
            Code::Unreachable,
            address,
            ADDRESS_HINT,
        )?))
    }

    fn timeout_error(&self, at: usize, subject: &str) -> ClientError {
        let reason = format!("{} did not respond in time", self.endpoints[at].address);
        let help = "run 'bulkhead status' to see which managers are reachable";
        ClientError::new(Code::Unreachable, subject, reason, help)
    }
}

/// Awaits a daemon's response to a request that must not be sent twice. `help` explains how to check the
/// outcome after a timeout.
pub async fn call_once<T>(
    subject: &str,
    within: Duration,
    help: &str,
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, ClientError> {
    match timeout(within, call).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) => Err(from_status(&status, subject)),
        Err(_) => {
            let reason = format!("no response within {} s", within.as_secs());
            Err(ClientError::new(Code::OutcomeUnknown, subject, reason, help))
        }
    }
}

/// The hint shown to the user when a manager did not respond.
pub const READ_LOG_HINT: &str = "see the manager's log; 'bulkhead health --socket' shows its state";

/// Whether to retry a request to a manager after an attempt has failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RetryDecision {
    /// The error is final.
    Fail,
    /// The request can be retried. `sent` is true if the failed attempt may have taken effect.
    Retry { sent: bool },
}

pub(super) fn retry_decision(status: &Status) -> RetryDecision {
    use tonic::Code as Grpc;
    if let Some(code) = bulkhead_proto::status_error::code(status) {
        return match code {
            // The target object is not ready, not the manager, so a retry would not help.
            Code::NotReady if status.code() == Grpc::FailedPrecondition => RetryDecision::Fail,
            Code::NoQuorum | Code::NotReady | Code::Busy => RetryDecision::Retry { sent: false },
            Code::OutcomeUnknown => RetryDecision::Retry { sent: true },
            _ => RetryDecision::Fail,
        };
    }
    match DialError::of(status).map(|error| &error.why) {
        None => {}
        Some(SocketError::Io(_)) => return RetryDecision::Retry { sent: false },
        Some(_) => return RetryDecision::Fail,
    }
    let sent = !causes(status).any(|cause| cause.is::<tonic::ConnectError>());
    match status.code() {
        Grpc::Unavailable => RetryDecision::Retry { sent },
        Grpc::DeadlineExceeded => RetryDecision::Retry { sent: true },
        // A status with a source is a transport error; one without comes from the manager.
        Grpc::Unknown | Grpc::Cancelled | Grpc::Internal if status.source().is_some() => {
            RetryDecision::Retry { sent }
        }
        _ => RetryDecision::Fail,
    }
}

fn causes(status: &Status) -> impl Iterator<Item = &(dyn Error + 'static)> {
    std::iter::successors(status.source(), |&cause| cause.source())
}

/// Returns the message of the innermost error that caused a gRPC status. The outer errors add no information.
pub(crate) fn root_cause(status: &Status) -> String {
    let innermost = causes(status).last();
    innermost.map_or_else(|| status.message().to_owned(), ToString::to_string)
}

fn give_up(effect: RequestSideEffect, sent: bool, subject: &str, last: ClientError) -> ClientError {
    if effect == RequestSideEffect::Read || !sent {
        return last;
    }
    let reason = format!("the change was sent, but no response arrived: {}", last.reason());
    let help = "the change may have been applied; check with 'ls' or 'inspect' before you try again";
    ClientError::new(Code::OutcomeUnknown, subject, reason, help)
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::CODE_KEY;

    use super::*;
    use crate::connection::renewal;

    fn coded(code: Code) -> Status {
        with_code(Status::unavailable("x"), code)
    }

    fn with_code(mut status: Status, code: Code) -> Status {
        status
            .metadata_mut()
            .insert(CODE_KEY, code.as_str().parse().expect("ASCII"));
        status
    }

    #[test]
    fn manager_request_is_retried_only_after_transient_errors() {
        let connect = tonic::ConnectError("refused".into());
        let refused = Status::from_error(Box::new(connect));
        let cases = [
            (refused, RetryDecision::Retry { sent: false }),
            (Status::unavailable("gone"), RetryDecision::Retry { sent: true }),
            (
                Status::deadline_exceeded("late"),
                RetryDecision::Retry { sent: true },
            ),
            (Status::permission_denied("no"), RetryDecision::Fail),
            (Status::internal("bug"), RetryDecision::Fail),
            (Status::not_found("no"), RetryDecision::Fail),
            (coded(Code::NoQuorum), RetryDecision::Retry { sent: false }),
            (coded(Code::NotReady), RetryDecision::Retry { sent: false }),
            (
                with_code(Status::failed_precondition("the node is down"), Code::NotReady),
                RetryDecision::Fail,
            ),
            (coded(Code::OutcomeUnknown), RetryDecision::Retry { sent: true }),
            (coded(Code::StorageFull), RetryDecision::Fail),
        ];
        for (status, want) in cases {
            assert_eq!(retry_decision(&status), want, "{status:?}");
        }
    }

    #[test]
    fn certificate_is_renewed_if_a_manager_rejects_it_as_expired_or_from_a_retired_root() {
        for (code, renews) in [
            (Code::CertificateTime, true),
            (Code::NotReady, true),
            (Code::NoQuorum, false),
        ] {
            assert_eq!(
                renewal::may_need_new_certificate(&coded(code)),
                renews,
                "{code:?}"
            );
        }
    }

    #[test]
    fn cli_reports_an_unknown_outcome_only_for_a_write_that_failed_after_being_sent() {
        let last = || ClientError::new(Code::NoQuorum, "x", "no leader", "wait");
        assert_eq!(
            give_up(RequestSideEffect::Change, true, "x", last()).code(),
            Code::OutcomeUnknown
        );
        assert_eq!(
            give_up(RequestSideEffect::Change, false, "x", last()).code(),
            Code::NoQuorum
        );
        assert_eq!(
            give_up(RequestSideEffect::Read, true, "x", last()).code(),
            Code::NoQuorum
        );
        assert_eq!(
            give_up(RequestSideEffect::Once, true, "x", last()).code(),
            Code::OutcomeUnknown
        );
    }
}
