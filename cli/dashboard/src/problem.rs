//! The errors that the dashboard shows.

use bulkhead_client::ClientError;
use bulkhead_proto::text::printable;
use bulkhead_proto::{Code, Exit, HINT_KEY, status_error};
use tonic::Status;

/// A failed request: what went wrong, and what to do next. Control characters in the texts are escaped.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problem {
    pub(crate) code: Code,
    pub(crate) message: String,
    pub(crate) hint: String,
}

impl Problem {
    /// Creates a problem from the parts of an error.
    pub fn new(code: Code, message: &str, hint: &str) -> Self {
        Self {
            code,
            message: printable(message),
            hint: printable(hint),
        }
    }

    /// Returns whether the user lacks a permission, or the managers do not accept the credential.
    pub(crate) fn is_denial(&self) -> bool {
        self.code.exit() == Exit::Denied
    }
}

impl From<ClientError> for Problem {
    fn from(error: ClientError) -> Self {
        Self::new(error.code(), error.reason(), error.help())
    }
}

impl From<Status> for Problem {
    fn from(status: Status) -> Self {
        let Some(code) = status_error::code(&status) else {
            let message = format!("the connection to the manager failed: {}", status.message());
            let hint = "`bulkhead status` shows which managers are reachable";
            return Self::new(Code::Unreachable, &message, hint);
        };
        let hint = status.metadata().get_bin(HINT_KEY);
        let hint = hint.and_then(|hint| hint.to_bytes().ok()).unwrap_or_default();
        Self::new(code, status.message(), &String::from_utf8_lossy(&hint))
    }
}
