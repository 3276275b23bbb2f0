//! Shared helpers for the end-to-end tests in `tests/`: isolated test clusters, polling and leak detection.
//! `probe` is the workload that the tests run.

#![allow(
    clippy::disallowed_methods,
    reason = "these tests drive real processes: no simulation controls their clock or environment"
)]

mod answer;
mod follow;
mod isolation;
mod lab;
mod leaks;
mod spawned;
mod wait;

pub use answer::CommandOutput;
pub use bulkhead_harness::scan::{Finding, Needles, search_files, search_memory};
pub use follow::OutputFollower;
pub use isolation::{TestSlot, installed, may_run};
pub use lab::{TestCluster, bin_dir, get, text};
pub use spawned::SpawnedManager;
pub use wait::{DEFAULT_TIMEOUT, eventually, within};
