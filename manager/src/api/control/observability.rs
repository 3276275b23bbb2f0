//! What the cluster reports about itself: status, metrics, usage, traffic and the audit log.

pub(crate) mod audit;
pub(crate) mod health;
pub(crate) mod monitoring;
mod route_stats;
pub(crate) mod status;
pub(crate) mod traffic;
pub(crate) mod usage;
