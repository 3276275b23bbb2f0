//! Fault injection campaigns against real clusters: in local network namespaces, in containers, or named by a
//! context.
//!
//! All three share the same faults, clients, invariants and report. Faults are generated from a seed
//! (`RandomFaultPlan`) or listed in a [`ChaosScenario`]; their exact timing depends on the machine. Start reading at
//! `campaign`.

mod campaign;
mod canary;
mod cluster;
mod compose;
mod dev;
mod driver;
mod fault;
mod journal;
mod judge;
mod latency;
mod links;
mod load;
mod logs;
mod plan;
mod record;
mod relay;
mod report;
mod scenario;
mod tolerance;
mod watch;
mod workload;

pub(crate) use campaign::FaultInjectionCampaign;
pub(crate) use cluster::ClusterKind;
pub(crate) use fault::validate_targets;
pub(crate) use journal::{DIRECTORY, clean_up};
pub(crate) use plan::RandomFaultPlan;
pub use scenario::ChaosScenario;
pub(crate) use scenario::ClusterSize;

fn micros(time: std::time::Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}
