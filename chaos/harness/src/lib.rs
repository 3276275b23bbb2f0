//! The tools of tests, benchmarks and chaos runs: they observe and disturb the processes of a local cluster, which
//! [`bulkhead_local_cluster`] starts. This crate re-exports the parts of that library that tests use.

pub mod capture;
pub mod clock;
pub mod descriptors;
pub mod scan;
#[cfg(test)]
mod testing;
pub mod tun;

pub use bulkhead_local_cluster::attached::{
    BareHost, PORT, TestCluster, TestClusterConfig, TestMachine, TestNetworkKind, WAIT_TIMEOUT, claims_of,
    launcher_cgroups, nodes, pack_probe, remove_cgroups, remove_claims, status,
};
pub use bulkhead_local_cluster::system::{send_signal, supervisors};
pub use bulkhead_local_cluster::{client, netns as namespace, system, tool};
