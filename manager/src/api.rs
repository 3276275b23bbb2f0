//! The gRPC services for users and other managers.

pub(crate) mod control;
pub(crate) mod peer;
