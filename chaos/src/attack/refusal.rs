//! The ways in which the cluster refuses an attack.

use std::fmt;
use std::io;

use bulkhead_proto::{CODE_KEY, Code};
use rustls::AlertDescription;
use tonic::Status;

/// What an attack was refused by. Each row of the table names the one that is meant: one that is refused by anything else
/// may have failed by accident.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Refusal {
    /// The handshake ended with this alert: the certificate is not believed.
    Alert(AlertDescription),
    /// The call was answered with a status that has this stable code.
    Code(Code),
    /// The call was answered with a status without such a code, as consensus does.
    Status(tonic::Code),
    /// The connection was closed without a word.
    Closed,
    /// Nothing answered in time.
    Silence,
    /// It was taken, at a bounded rate.
    Slowed,
    /// Whoever did it may; the audit log says who did.
    Recorded,
    /// It was answered as if nothing were wrong, and had no effect.
    Ignored,
}

impl Refusal {
    /// What a connection ended with.
    pub(super) fn of_connection(error: &io::Error) -> Self {
        let inner = error.get_ref().and_then(|inner| inner.downcast_ref());
        match inner {
            Some(rustls::Error::AlertReceived(alert)) => Self::Alert(*alert),
            _ => Self::Closed,
        }
    }
}

impl From<Status> for Refusal {
    fn from(status: Status) -> Self {
        let code = status.metadata().get(CODE_KEY);
        match code.and_then(|code| Code::parse(code.to_str().ok()?)) {
            Some(code) => Self::Code(code),
            // Made on this side, where the connection went away under the call.
            None if std::error::Error::source(&status).is_some() => Self::Closed,
            None => Self::Status(status.code()),
        }
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Alert(alert) => write!(f, "TLS alert {alert:?}"),
            Self::Code(code) => write!(f, "{}, {}", code.as_str(), code.title()),
            Self::Status(code) => write!(f, "gRPC status {code:?}"),
            Self::Closed => f.write_str("the connection was closed"),
            Self::Silence => f.write_str("nobody answered"),
            Self::Slowed => f.write_str("it was slowed down"),
            Self::Recorded => f.write_str("the audit log tells of it"),
            Self::Ignored => f.write_str("it had no effect"),
        }
    }
}

impl std::error::Error for Refusal {}
