//! The gRPC services for operators and other managers, with request validation.

pub(crate) mod control;
pub(crate) mod peer;
pub mod validate;
