//! The HTTPS ingress.

pub(crate) mod metrics;
