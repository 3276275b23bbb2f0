//! Fault injection campaigns against real clusters: in local network namespaces, in containers, or named by a
//! context.
//!
//! All three share the same faults, clients, invariants and report. Faults are generated from a seed
//! (`RandomFaultPlan`) or listed in a [`ChaosScenario`]; their exact timing depends on the machine. Start reading at
//! `campaign`. `stack` injects the same faults to test a user's application instead of the cluster.

mod built_in;
mod campaign;
mod canary;
mod cluster;
mod compose;
mod dev;
mod driver;
mod fault;
mod hosting;
mod journal;
mod judge;
mod latency;
mod links;
mod load;
pub(crate) mod load_balancer;
mod logs;
mod plan;
mod record;
mod relay;
mod report;
mod scenario;
mod services;
pub(crate) mod stack;
mod temporary;
mod tolerance;
mod watch;
mod workload;

pub(crate) use built_in::load_cluster_scenario;
pub(crate) use campaign::{FaultInjectionCampaign, FaultInjectionDeniedError};
pub(crate) use cluster::ClusterKind;
pub(crate) use fault::validate_targets;
pub(crate) use hosting::NodeDeploymentKind;
pub(crate) use journal::{clean_up, default_journal_dir, guard_journal};
pub(crate) use plan::RandomFaultPlan;
pub use scenario::ChaosScenario;
pub(crate) use scenario::{ClusterSize, Percent, ScenarioDuration, TimeoutPreset, Workload};
pub(crate) use temporary::TemporaryCluster;

/// Prints a line of progress. Unlike `println!`, it does not panic if stdout is closed, as it is after Ctrl-C in a
/// pipeline. The run must still revert its faults then.
pub(crate) fn progress(line: &str) {
    use std::io::Write as _;
    let _written = writeln!(std::io::stdout(), "{line}");
}

fn micros(time: std::time::Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}
