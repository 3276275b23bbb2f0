//! Shared helpers for the end-to-end tests in `tests/`: isolated test clusters, polling and leak detection.
//! `probe` is the workload that the tests run.

#![allow(
    clippy::disallowed_methods,
    reason = "these tests drive real processes: no simulation controls their clock or environment"
)]

mod cluster;
mod command_output;
mod isolation;
mod leaks;
mod output_follower;
mod spawned_manager;
mod wait;

pub use bulkhead_harness::scan::{LeakedSecretSearchPatterns, SecretOccurrence, search_files, search_memory};
pub use bulkhead_test_requirements::{has_root, has_tool};
pub use cluster::{TestCluster, bin_dir, get, text};
pub use command_output::CommandOutput;
pub use isolation::TestResourceReservation;
pub use leaks::ResourceLeakCheck;
pub use output_follower::CommandOutputReader;
pub use spawned_manager::SpawnedManager;
pub use wait::{DEFAULT_TIMEOUT, eventually, within};
