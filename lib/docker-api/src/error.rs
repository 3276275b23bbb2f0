//! The errors that the API returns to clients.

use std::fmt::Display;

use http::StatusCode;

/// An error response. The variant selects the HTTP status, and Docker's clients display the message.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ApiError {
    /// The request is invalid (400).
    #[error("{0}")]
    BadRequest(String),
    /// The client is not allowed to make this request (403).
    #[error("{0}")]
    Forbidden(String),
    /// The object does not exist (404).
    #[error("{0}")]
    NotFound(String),
    /// The name is taken, or the object is in use (409).
    #[error("{0}")]
    Conflict(String),
    /// The object changed after the client read it (500). Docker's clients recognize this case by the end
    /// of the message.
    #[error("{0}: update out of sequence")]
    OutOfSequence(String),
    /// Bulkhead does not support this part of the API (501).
    #[error("{0}")]
    NotImplemented(String),
    /// The cluster could not handle the request (503).
    #[error("{0}")]
    Unavailable(String),
}

impl ApiError {
    /// Returns the error for a field of the body, such as `TaskTemplate.Placement`.
    pub fn field(path: &str, problem: impl Display) -> Self {
        Self::BadRequest(format!("{path}: {problem}"))
    }

    /// Returns the error for a query parameter.
    pub fn parameter(name: &str, problem: impl Display) -> Self {
        Self::BadRequest(format!("invalid parameter '{name:.80}': {problem}"))
    }

    pub(crate) fn filter(name: &str, problem: impl Display) -> Self {
        Self::BadRequest(format!("invalid filter '{name:.80}': {problem}"))
    }

    /// Returns the HTTP status of the response.
    pub fn status(&self) -> StatusCode {
        match self {
            Self::BadRequest(_) => StatusCode::BAD_REQUEST,
            Self::Forbidden(_) => StatusCode::FORBIDDEN,
            Self::NotFound(_) => StatusCode::NOT_FOUND,
            Self::Conflict(_) => StatusCode::CONFLICT,
            Self::OutOfSequence(_) => StatusCode::INTERNAL_SERVER_ERROR,
            Self::NotImplemented(_) => StatusCode::NOT_IMPLEMENTED,
            Self::Unavailable(_) => StatusCode::SERVICE_UNAVAILABLE,
        }
    }
}
