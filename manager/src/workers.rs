//! A manager's data about its workers: their sessions, assignments, reports and liveness.
//!
//! The `dispatcher` module has the gRPC service that workers call.

pub(crate) mod advertise;
pub mod assignments;
mod declared_ports;
pub(crate) mod disk_generations;
mod dns_names;
pub mod endpoints;
pub mod execs;
mod heartbeats;
mod host_ports;
pub(crate) mod liveness;
mod log_memory;
pub(crate) mod lost_access;
pub(crate) mod manager_rollback;
pub(crate) mod node_query;
pub mod node_tasks;
pub(crate) mod ownership;
pub(crate) mod paths;
mod prefetch;
pub(crate) mod published;
pub(crate) mod rate_limit;
pub mod reports;
pub(crate) mod revocation;
pub(crate) mod routing;
pub(crate) mod secrets;
mod service_nodes;
pub(crate) mod session_fencing;
mod sessions;
pub mod site_keys;
pub(crate) mod site_reports;
pub(crate) mod sites;
mod stack_shares;
pub(crate) mod trust_metadata;
pub(crate) mod uptime;

pub use heartbeats::WorkerHeartbeats;
pub use reports::{StatusReportCommitter, StatusReportSender, reports};
pub(crate) use sessions::SessionEntry;
pub use sessions::WorkerSessionTable;
