//! Campaigns that break clusters of real programs: in network namespaces of this machine, in containers, or behind a context.
//!
//! All three have the same faults, clients, rules and report. The faults are drawn from a seed ([`Plan`]) or written in a
//! [`Scenario`]; their exact timing depends on the machine. `campaign` is the place to begin reading.

mod campaign;
mod canary;
mod cluster;
mod compose;
mod dev;
mod driver;
mod fault;
mod journal;
mod judge;
mod links;
mod load;
mod logs;
mod plan;
mod record;
mod relay;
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
