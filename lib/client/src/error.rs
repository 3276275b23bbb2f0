//! The error type of this crate. Each error states what went wrong and what to do next.

use std::fmt::{self, Display};
use std::path::Path;

use bulkhead_compose::ComposeError;
use bulkhead_platform::unix_socket::{DialError, SocketError};
use bulkhead_proto::HINT_KEY;
use bulkhead_proto::text::printable;
pub use bulkhead_proto::{Code, Exit};
use tonic::Status;

use crate::connection::root_cause;

/// Default hint for an unreadable file.
pub const CHECK_PATH_HINT: &str = "check the path";

/// An error with a code, a location, a reason and a hint. Match on [`ClientError::code`], which is stable; the texts may
/// change. It is never truncated when printed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClientError {
    code: Code,
    subject: String,
    reason: String,
    help: String,
}

impl ClientError {
    /// Creates an error. `subject` is the flag, file or object concerned, and `help` is the suggested next
    /// step.
    pub fn new(
        code: Code,
        subject: impl Into<String>,
        reason: impl Into<String>,
        help: impl Into<String>,
    ) -> Self {
        Self {
            code,
            subject: subject.into(),
            reason: reason.into(),
            help: help.into(),
        }
    }

    /// Returns the error code.
    pub fn code(&self) -> Code {
        self.code
    }

    /// Returns the flag, file or object that the error concerns.
    pub fn subject(&self) -> &str {
        &self.subject
    }

    /// Returns the explanation of why the command failed.
    pub fn reason(&self) -> &str {
        &self.reason
    }

    /// Returns the suggested next step.
    pub fn help(&self) -> &str {
        &self.help
    }

    /// Returns the exit status for this error.
    pub fn exit(&self) -> Exit {
        self.code.exit()
    }

    /// Formats the error on one line, for embedding in another message such as clap's.
    pub fn one_line(&self) -> String {
        format!("{} ({}; {})", self.reason, self.help, self.code.as_str())
    }
}

impl Display for ClientError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "error[{}]: {}", self.code.as_str(), self.code.title())?;
        writeln!(f, "  where: {}", printable(&self.subject))?;
        writeln!(f, "  why:   {}", printable(&self.reason))?;
        write!(f, "  help:  {}", printable(&self.help))
    }
}

impl std::error::Error for ClientError {}

impl From<ComposeError> for ClientError {
    fn from(error: ComposeError) -> Self {
        Self::new(error.code(), error.subject(), error.to_string(), error.hint())
    }
}

/// An extension trait for `Result` that converts any error into a [`ClientError`]. The original error's message
/// becomes the reason.
pub trait ResultExt<T>: Sized {
    /// Maps the error to a [`ClientError`] with this code, location and hint.
    fn or_error(self, code: Code, subject: impl Display, help: &str) -> Result<T, ClientError>;

    /// Maps the error to a [`ClientError`] for the unreadable file at `path`.
    fn or_unreadable(self, path: &Path) -> Result<T, ClientError> {
        self.or_error(Code::Unreadable, path.display(), CHECK_PATH_HINT)
    }
}

impl<T, E: Display> ResultExt<T> for Result<T, E> {
    fn or_error(self, code: Code, subject: impl Display, help: &str) -> Result<T, ClientError> {
        self.map_err(|error| ClientError::new(code, subject.to_string(), error.to_string(), help))
    }
}

/// Converts a gRPC status or a connection failure to a [`ClientError`]. `subject` names the requested object.
pub fn from_status(status: &Status, subject: &str) -> ClientError {
    use tonic::Code as Grpc;
    if let Some(DialError { path, why }) = DialError::of(status) {
        let code = match why {
            SocketError::Missing | SocketError::Io(_) => Code::Unreachable,
            SocketError::Unnamed => Code::BadField,
            SocketError::NotSocket(_)
            | SocketError::UntrustedUser { .. }
            | SocketError::WrongDaemon { .. }
            | SocketError::Unknown(_) => Code::WrongPeer,
        };
        return ClientError::new(code, path.display().to_string(), why.to_string(), why.hint());
    }
    let (code, help) = match status.code() {
        Grpc::NotFound => (
            Code::NotFound,
            "run the corresponding 'ls' command to list the existing objects",
        ),
        Grpc::AlreadyExists => (Code::NameTaken, "choose another name"),
        Grpc::PermissionDenied => (
            Code::Denied,
            "use a context that has the permission, see 'bulkhead context ls'",
        ),
        Grpc::Unauthenticated => (
            Code::UnknownCaller,
            "log in again with a token from 'bulkhead user token NAME'",
        ),
        Grpc::FailedPrecondition => (Code::InUse, "first remove the objects that use it"),
        Grpc::Aborted => (Code::Conflict, "inspect the object and try again"),
        Grpc::InvalidArgument => (Code::Invalid, "correct the value and try again"),
        Grpc::ResourceExhausted => (Code::OverLimit, "reduce the size of the request"),
        Grpc::Unimplemented => (
            Code::Unsupported,
            "'bulkhead health' with the same --socket shows what the daemon is waiting for; also check \
             the versions",
        ),
        Grpc::Unavailable | Grpc::DeadlineExceeded => {
            (Code::NoQuorum, "'bulkhead status' shows which managers are up")
        }
        // A status with a source is a transport error; one without comes from the manager.
        _ if std::error::Error::source(status).is_some() => {
            let reason = format!("the connection to the manager was lost: {}", root_cause(status));
            let help = "try again; 'bulkhead status' shows which managers are up";
            return ClientError::new(Code::Unreachable, subject, reason, help);
        }
        _ => (Code::Internal, "see the manager's log"),
    };
    let hint = status.metadata().get_bin(HINT_KEY);
    let help = match hint.and_then(|hint| hint.to_bytes().ok()) {
        Some(hint) if !hint.is_empty() => String::from_utf8_lossy(&hint).into_owned(),
        _ => help.to_owned(),
    };
    // A server that does not know the gRPC service sends no message.
    let why = match (status.code(), status.message()) {
        (Grpc::Unimplemented, "") => "the daemon does not support this request, or is not ready yet",
        (_, message) => message,
    };
    let code = bulkhead_proto::status_error::code(status).unwrap_or(code);
    ClientError::new(code, subject, why, help)
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::CODE_KEY;

    use super::*;

    #[test]
    fn error_shows_code_location_reason_and_hint() {
        let error = ClientError::new(
            Code::Unreadable,
            "a.tar",
            "it is a directory\u{1b}[2J",
            "name a file",
        );
        assert_eq!(
            error.to_string(),
            "error[BH-E0010]: cannot read\n  where: a.tar\n  why:   it is a directory\\u{1b}[2J\n  help:  name a file"
        );
    }

    #[test]
    fn grpc_unimplemented_error_without_a_message_is_shown_with_a_default_message() {
        let error = from_status(&Status::unimplemented(""), "cluster status").to_string();
        assert!(error.contains("does not support this request"), "{error}");
        assert!(error.contains("bulkhead health"), "{error}");
    }

    #[test]
    fn lost_connection_is_not_reported_as_an_internal_error() {
        let lost = Status::from_error(Box::new(std::io::Error::other("keep-alive timed out")));
        let error = from_status(&lost, "volume data");
        assert_eq!(error.code(), Code::Unreachable);
        assert!(error.reason().ends_with("keep-alive timed out"), "{error}");
        assert_eq!(from_status(&Status::internal("bug"), "x").code(), Code::Internal);
    }

    #[test]
    fn grpc_status_converted_to_client_error_keeps_its_code_and_hint() {
        let mut status = Status::failed_precondition("service web uses it");
        status
            .metadata_mut()
            .insert(CODE_KEY, "BH-E0064".parse().expect("ASCII"));
        let hint = tonic::metadata::MetadataValue::from_bytes("remove 'web' – first".as_bytes());
        status.metadata_mut().insert_bin(HINT_KEY, hint);
        let error = from_status(&status, "secret db");
        assert_eq!(
            error.to_string(),
            "error[BH-E0064]: still in use\n  where: secret db\n  why:   service web uses it\n  help:  remove 'web' – first"
        );
        assert_eq!(
            from_status(&Status::unauthenticated("x"), "x").exit(),
            Exit::Denied
        );
        assert_eq!(from_status(&Status::unavailable("x"), "x").exit(), Exit::NoQuorum);
    }
}
