//! The ways in which the cluster can block an attack.

use std::fmt;
use std::io;

use bulkhead_proto::{CODE_KEY, Code};
use rustls::AlertDescription;
use tonic::Status;

/// The way in which the cluster blocked an attack. Each attack must be blocked in one specific way, because
/// any other failure may be accidental.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AttackBlockReason {
    /// The TLS handshake failed with this alert: the certificate is not trusted.
    Alert(AlertDescription),
    /// The RPC failed with this stable error code.
    Code(Code),
    /// The RPC failed with a gRPC status that has no stable error code, as Raft RPCs do.
    Status(tonic::Code),
    /// The proxy responded with this HTTP status.
    Http(http::StatusCode),
    /// The connection was closed without a response.
    Closed,
    /// No response arrived in time.
    TimedOut,
    /// The requests were accepted but rate-limited.
    RateLimited,
    /// The cluster permits the action, but records in the audit log who performed it.
    Audited,
    /// A worker refused to start a task or a command, because no valid signature covers it.
    NotSigned,
    /// The request appeared to succeed but had no effect.
    Ignored,
}

impl AttackBlockReason {
    /// Classifies a connection error.
    pub(super) fn from_io_error(error: &io::Error) -> Self {
        let inner = error.get_ref().and_then(|inner| inner.downcast_ref());
        match inner {
            Some(rustls::Error::AlertReceived(alert)) => Self::Alert(*alert),
            _ => Self::Closed,
        }
    }
}

impl From<Status> for AttackBlockReason {
    fn from(status: Status) -> Self {
        let code = status.metadata().get(CODE_KEY);
        match code.and_then(|code| Code::parse(code.to_str().ok()?)) {
            Some(code) => Self::Code(code),
            // The client created this status because the connection broke during the RPC.
            None if std::error::Error::source(&status).is_some() => Self::Closed,
            None => Self::Status(status.code()),
        }
    }
}

impl fmt::Display for AttackBlockReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Alert(alert) => write!(f, "TLS alert {alert:?}"),
            Self::Code(code) => write!(f, "{}, {}", code.as_str(), code.title()),
            Self::Status(code) => write!(f, "gRPC status {code:?}"),
            Self::Http(status) => write!(f, "HTTP status {status}"),
            Self::Closed => f.write_str("the connection was closed"),
            Self::TimedOut => f.write_str("no response"),
            Self::RateLimited => f.write_str("rate-limited"),
            Self::Audited => f.write_str("recorded in the audit log"),
            Self::NotSigned => f.write_str("the worker found no valid signature"),
            Self::Ignored => f.write_str("no effect"),
        }
    }
}

impl std::error::Error for AttackBlockReason {}
