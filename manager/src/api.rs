//! The gRPC services for operators and other managers, with request validation and error statuses.

pub(crate) mod control;
pub(crate) mod peer;
pub mod status_error;
pub mod validate;
