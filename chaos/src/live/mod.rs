//! Clusters of real programs: in network namespaces of this machine, in containers, or made by somebody else.
//!
//! The same faults, clients, rules and report for all of them. What is done to a cluster is drawn from a seed
//! ([`Plan`]) or written in a scenario; when exactly it happens is the machine's.

mod campaign;
mod cluster;
mod compose;
mod dev;
mod driver;
mod fault;
mod hidden;
mod journal;
mod judge;
mod links;
mod load;
mod logs;
mod plan;
mod proxy;
mod record;
mod report;
mod scenario;
mod watch;
mod workload;

pub(crate) use campaign::Campaign;
pub(crate) use cluster::Ground;
pub(crate) use fault::must_be_there;
pub(crate) use journal::{FOLDER, clean_up};
pub(crate) use plan::Plan;
pub(crate) use scenario::Nodes;
pub use scenario::Scenario;

fn micros(time: std::time::Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}
