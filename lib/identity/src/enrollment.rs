//! Joining a cluster with a join token, re-enrolling, and renewing a certificate.

pub mod join;
pub mod join_token;
pub mod reenroll;
pub mod rejoin;
pub mod renewal;
