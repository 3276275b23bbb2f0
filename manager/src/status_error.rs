//! Helpers that convert errors to the gRPC statuses that a manager returns.

use bulkhead_platform::error::error_chain;
use bulkhead_proto::Code;
pub use bulkhead_proto::status_error::{code, error_status};
use tonic::Status;

/// Returns a `FailedPrecondition` status: the operation is not possible in the current state.
pub fn failed_precondition(code: Code, message: impl AsRef<str>, hint: impl AsRef<str>) -> Status {
    error_status(code, tonic::Code::FailedPrecondition, message, hint)
}

/// Returns a `PermissionDenied` status.
pub(crate) fn denied(code: Code, message: impl AsRef<str>, hint: impl AsRef<str>) -> Status {
    error_status(code, tonic::Code::PermissionDenied, message, hint)
}

/// Returns an `InvalidArgument` status with a specific error code.
pub(crate) fn malformed(code: Code, message: impl AsRef<str>, hint: impl AsRef<str>) -> Status {
    error_status(code, tonic::Code::InvalidArgument, message, hint)
}

/// Returns an `InvalidArgument` status with the generic error code.
pub(crate) fn invalid(message: impl AsRef<str>, hint: impl AsRef<str>) -> Status {
    malformed(Code::Invalid, message, hint)
}

/// Returns an `Unavailable` status because there is no leader with a quorum. The caller may retry.
pub(crate) fn no_quorum(message: impl AsRef<str>, hint: impl AsRef<str>) -> Status {
    error_status(Code::NoQuorum, tonic::Code::Unavailable, message, hint)
}

/// Returns the status for a change that conflicted with concurrent changes on every attempt.
pub(crate) fn contention_error() -> Status {
    error_status(
        Code::Busy,
        tonic::Code::Aborted,
        "every attempt to commit this request conflicted with a concurrent change",
        "try again",
    )
}

/// Logs an internal error, and returns a status without the details, which are of no use to the caller.
pub fn internal(what: &'static str, error: &dyn std::error::Error) -> Status {
    tracing::error!(error = error_chain(error), "{what}");
    Code::Internal.to_status(
        format!("this manager {what}"),
        "see this manager's log, and try another manager",
    )
}

/// Returns a copy of the gRPC `status` whose message is prefixed with `subject`.
pub(crate) fn about(subject: &str, status: &Status) -> Status {
    let message = format!("{subject}: {}", status.message());
    Status::with_metadata(status.code(), message, status.metadata().clone())
}

/// Returns the error for a request of a user who has used up its quota of audit records.
pub(crate) fn audit_quota_error() -> Status {
    error_status(
        Code::AuditQuota,
        tonic::Code::FailedPrecondition,
        "this request would exceed the user's quota of audit records for 24 hours",
        "`bulkhead audit --actor NAME` shows an auditor what used up the quota; wait, or ask an admin to run `bulkhead user update NAME --audit-quota unlimited`",
    )
}
