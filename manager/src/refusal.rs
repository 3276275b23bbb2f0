//! Turns errors into the gRPC statuses with which a manager refuses a call.

use bulkhead_proto::Code;
pub use bulkhead_proto::refusal::{code, refuse};
use tonic::Status;

use crate::proposer::ProposeError;

/// An error with its causes, for the local log: the wire says less.
pub fn chain(error: &dyn std::error::Error) -> String {
    let causes = std::iter::successors(error.source(), |cause| cause.source());
    causes.fold(error.to_string(), |text, cause| format!("{text}: {cause}"))
}

/// A refusal of what cannot be done as things stand: something else comes first.
pub fn unmet(code: Code, message: impl AsRef<str>, hint: impl AsRef<str>) -> Status {
    refuse(code, tonic::Code::FailedPrecondition, message, hint)
}

/// A refusal of a caller that may not do this.
pub(crate) fn denied(code: Code, message: impl AsRef<str>, hint: impl AsRef<str>) -> Status {
    refuse(code, tonic::Code::PermissionDenied, message, hint)
}

/// A refusal of a request that is wrong in itself, with a code that says how.
pub(crate) fn malformed(code: Code, message: impl AsRef<str>, hint: impl AsRef<str>) -> Status {
    refuse(code, tonic::Code::InvalidArgument, message, hint)
}

/// A refusal of a request that is wrong in itself, where no code says more.
pub(crate) fn invalid(message: impl AsRef<str>, hint: impl AsRef<str>) -> Status {
    malformed(Code::Invalid, message, hint)
}

/// A refusal because no leader can decide now; the caller may try again.
pub(crate) fn no_quorum(message: impl AsRef<str>, hint: impl AsRef<str>) -> Status {
    refuse(Code::NoQuorum, tonic::Code::Unavailable, message, hint)
}

/// A change that has no outcome.
pub fn not_proposed(error: &ProposeError) -> Status {
    let (code, hint) = match error {
        ProposeError::NoLeader | ProposeError::TermOver => (
            Code::NoQuorum,
            "try again; `bulkhead cluster status` says who is missing",
        ),
        ProposeError::Busy => (Code::Busy, "try again shortly"),
        ProposeError::Full => (
            Code::StorageFull,
            "free some space under the data folder of the leading manager",
        ),
        ProposeError::TooLarge { .. } => (Code::OverLimit, "make it smaller"),
        ProposeError::Unknown => (
            Code::OutcomeUnknown,
            "ask again with the same request id, or check whether the change was made",
        ),
    };
    code.refuse(error.to_string(), hint)
}

/// Other changes came before this one, however often it was decided again.
pub(crate) fn overtaken() -> Status {
    refuse(
        Code::Busy,
        tonic::Code::Aborted,
        "every attempt conflicted with a concurrent change",
        "try again",
    )
}

/// What went wrong is in this manager's log; a caller can do nothing with it.
pub fn internal(what: &'static str, error: &dyn std::error::Error) -> Status {
    tracing::error!(error = chain(error), "{what}");
    Code::Internal.refuse(
        format!("this manager {what}"),
        "see this manager's log, and try another manager",
    )
}
