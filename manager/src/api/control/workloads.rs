//! Services, stacks and tasks, and the secrets, configs and networks that they use.

pub(crate) mod configs;
pub(crate) mod default_limits;
mod dependencies;
pub(crate) mod discovery;
pub(crate) mod egress;
pub(crate) mod exec;
pub(crate) mod faults;
pub(crate) mod log_merge;
pub(crate) mod logs;
pub(crate) mod networks;
mod node_requirements;
mod one_off;
pub(crate) mod progress;
pub(crate) mod rebalance;
pub(crate) mod references;
mod route_checks;
pub(crate) mod routes;
pub(crate) mod secrets;
pub(crate) mod services;
pub(crate) mod stacks;
pub(crate) mod tasks;
pub(crate) mod values;
