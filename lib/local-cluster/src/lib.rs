//! Runs whole Bulkhead clusters on this machine, for `dev up`, the tests, the benchmarks and chaos runs.
//!
//! A [`Driver`] determines how the nodes are separated. A cluster has one of two lifetimes:
//!
//! - It is described in a directory ([`layout`]), and runs until it is removed. Every driver supports that.
//!   The nodes of [`netns`] are the units of [`loopback`], each in its own namespace. Those of [`compose`] are containers.
//! - Its daemons are children of the caller ([`attached`]), which sees every exit and can replace any daemon. Such a
//!   cluster uses loopback addresses or [`netns`].

pub mod attached;
pub mod client;
pub mod compose;
pub mod layout;
pub mod loopback;
pub mod netns;
pub mod system;
pub mod tool;

/// The way in which the nodes of a local cluster are separated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Driver {
    /// Processes with their own loopback addresses; works without root, but the network cannot be partitioned
    Loopback,
    /// Processes in their own network namespaces, without access to other networks; needs root
    Netns,
    /// Containers of a Compose project; needs Docker
    Compose,
}

impl Driver {
    /// Returns the value of `--driver` that selects this driver.
    pub fn name(self) -> &'static str {
        match self {
            Self::Loopback => "loopback",
            Self::Netns => "netns",
            Self::Compose => "compose",
        }
    }
}
