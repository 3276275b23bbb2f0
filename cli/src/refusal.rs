//! The errors that the command prints. Each says what went wrong and what to do next.

use std::fmt::{self, Display};
use std::path::Path;

use bulkhead_identity::local::{DialError, Refused};
use bulkhead_proto::HINT_KEY;
use bulkhead_proto::text::printable;
pub use bulkhead_proto::{Code, Exit};
use tonic::Status;

/// Why a command was refused: what, where, why and the next step. Never cut when printed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Refusal {
    code: Code,
    place: String,
    reason: String,
    help: String,
}

impl Refusal {
    /// A refusal at `place` (a flag, a file, an object) for `reason`; `help` is what to do next.
    pub fn new(
        code: Code,
        place: impl Into<String>,
        reason: impl Into<String>,
        help: impl Into<String>,
    ) -> Self {
        Self {
            code,
            place: place.into(),
            reason: reason.into(),
            help: help.into(),
        }
    }

    /// The kind of refusal.
    pub fn code(&self) -> Code {
        self.code
    }

    /// Why.
    pub fn reason(&self) -> &str {
        &self.reason
    }

    /// What to do next.
    pub(crate) fn help(&self) -> &str {
        &self.help
    }

    /// How the command ends.
    pub fn exit(&self) -> Exit {
        self.code.exit()
    }

    /// The refusal on one line, for messages that stand inside another (a flag's value).
    pub fn one_line(&self) -> String {
        format!("{} ({}; {})", self.reason, self.help, self.code.as_str())
    }
}

impl Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "error[{}]: {}", self.code.as_str(), self.code.title())?;
        writeln!(f, "  where: {}", printable(&self.place))?;
        writeln!(f, "  why:   {}", printable(&self.reason))?;
        write!(f, "  help:  {}", printable(&self.help))
    }
}

impl std::error::Error for Refusal {}

/// Turns any error into a [`Refusal`] that has the error as its reason.
pub(crate) trait OrRefuse<T>: Sized {
    /// Refuses with this code at `place`; `help` says what to do next.
    fn or_refuse(self, code: Code, place: impl Display, help: &str) -> Result<T, Refusal>;

    /// Refuses because the file at `path` cannot be read.
    fn or_unreadable(self, path: &Path) -> Result<T, Refusal> {
        self.or_refuse(Code::Unreadable, path.display(), crate::input::CHECK)
    }
}

impl<T, E: Display> OrRefuse<T> for Result<T, E> {
    fn or_refuse(self, code: Code, place: impl Display, help: &str) -> Result<T, Refusal> {
        self.map_err(|error| Refusal::new(code, place.to_string(), error.to_string(), help))
    }
}

/// A manager's refusal, or a failed connection, as ours. `place` is what the request was about.
pub(crate) fn from_status(status: &Status, place: &str) -> Refusal {
    use tonic::Code as Grpc;
    if let Some(DialError { path, why }) = DialError::of(status) {
        let code = match why {
            Refused::Missing | Refused::Io(_) => Code::Unreachable,
            Refused::Unnamed => Code::BadField,
            Refused::NoSocket(_) | Refused::Stranger { .. } | Refused::Other { .. } | Refused::Unknown(_) => {
                Code::WrongPeer
            }
        };
        return Refusal::new(code, path.display().to_string(), why.to_string(), why.hint());
    }
    let (code, help) = match status.code() {
        Grpc::NotFound => (
            Code::NotFound,
            "the 'ls' command of this kind of object lists what exists",
        ),
        Grpc::AlreadyExists => (Code::NameTaken, "choose another name"),
        Grpc::PermissionDenied => (
            Code::Denied,
            "use a context that has the permission, see 'bulkhead context ls'",
        ),
        Grpc::Unauthenticated => (
            Code::UnknownCaller,
            "ask for a new certificate: 'bulkhead operator issue'",
        ),
        Grpc::FailedPrecondition => (Code::InUse, "first remove whatever still uses it"),
        Grpc::Aborted => (Code::Conflict, "look at the object and try again"),
        Grpc::InvalidArgument => (Code::Invalid, "correct it and try again"),
        Grpc::ResourceExhausted => (Code::OverLimit, "ask for less at once"),
        Grpc::Unimplemented => (
            Code::Unsupported,
            "'bulkhead health' with the same --socket says what the program there waits for; check the versions, too",
        ),
        Grpc::Unavailable | Grpc::DeadlineExceeded => (
            Code::NoQuorum,
            "'bulkhead cluster status' shows which managers are up",
        ),
        _ => (Code::Internal, "the manager's log says more"),
    };
    let hint = status.metadata().get_bin(HINT_KEY);
    let help = match hint.and_then(|hint| hint.to_bytes().ok()) {
        Some(hint) if !hint.is_empty() => String::from_utf8_lossy(&hint).into_owned(),
        _ => help.to_owned(),
    };
    // What serves none of our methods at all says nothing more.
    let why = match (status.code(), status.message()) {
        (Grpc::Unimplemented, "") => "this program does not serve that, or not yet",
        (_, message) => message,
    };
    let code = bulkhead_proto::refusal::code(status).unwrap_or(code);
    Refusal::new(code, place, why, help)
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::CODE_KEY;

    use super::*;

    #[test]
    fn a_refusal_says_what_where_why_and_the_next_step() {
        let refusal = Refusal::new(
            Code::Unreadable,
            "a.tar",
            "it is a folder\u{1b}[2J",
            "name a file",
        );
        assert_eq!(
            refusal.to_string(),
            "error[BH-E0010]: cannot read\n  where: a.tar\n  why:   it is a folder\\u{1b}[2J\n  help:  name a file"
        );
    }

    #[test]
    fn a_program_that_does_not_serve_it_is_not_quoted_with_nothing() {
        let refusal = from_status(&Status::unimplemented(""), "cluster status").to_string();
        assert!(refusal.contains("does not serve that"), "{refusal}");
        assert!(refusal.contains("bulkhead health"), "{refusal}");
    }

    #[test]
    fn a_status_keeps_its_code_and_next_step() {
        let mut status = Status::failed_precondition("service web uses it");
        status
            .metadata_mut()
            .insert(CODE_KEY, "BH-E0064".parse().expect("ASCII"));
        let hint = tonic::metadata::MetadataValue::from_bytes("remove 'web' – first".as_bytes());
        status.metadata_mut().insert_bin(HINT_KEY, hint);
        let refusal = from_status(&status, "secret db");
        assert_eq!(
            refusal.to_string(),
            "error[BH-E0064]: still in use\n  where: secret db\n  why:   service web uses it\n  help:  remove 'web' – first"
        );
        assert_eq!(
            from_status(&Status::unauthenticated("x"), "x").exit(),
            Exit::Denied
        );
        assert_eq!(from_status(&Status::unavailable("x"), "x").exit(), Exit::NoQuorum);
    }
}
