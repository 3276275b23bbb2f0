//! The gRPC services for users and other managers, with request validation.

pub(crate) mod control;
pub(crate) mod peer;
pub mod validate;
