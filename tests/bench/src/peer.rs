//! The other systems that the benchmarks measure side by side with Bulkhead.

use std::fmt;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// A system that does the same work as Bulkhead in a benchmark.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Peer {
    Compose,
    #[serde(rename = "haproxy")]
    HaProxy,
    Caddy,
    Traefik,
    /// etcd with mutual TLS, for both clients and members.
    EtcdMtls,
    /// etcd without TLS.
    Etcd,
    Crun,
    Nomad,
    Docker,
}

impl Peer {
    /// Returns the name of the peer's executable.
    pub(crate) fn executable(self) -> &'static str {
        match self {
            Self::HaProxy => "haproxy",
            Self::Caddy => "caddy",
            Self::Traefik => "traefik",
            Self::EtcdMtls | Self::Etcd => "etcd",
            Self::Crun => "crun",
            Self::Nomad => "nomad",
            Self::Compose | Self::Docker => "docker",
        }
    }
}

impl fmt::Display for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Compose => "Docker Compose",
            Self::HaProxy => "HAProxy",
            Self::Caddy => "Caddy",
            Self::Traefik => "Traefik",
            Self::EtcdMtls => "etcd with mTLS",
            Self::Etcd => "etcd without TLS",
            Self::Crun => "crun",
            Self::Nomad => "Nomad",
            Self::Docker => "Docker",
        })
    }
}

/// Returns the first file named `name` in the directories of `PATH`.
pub(crate) fn find_executable(name: &str) -> Option<PathBuf> {
    #[expect(
        clippy::disallowed_methods,
        reason = "PATH is the standard way to locate a binary"
    )]
    let path = std::env::var("PATH").unwrap_or_default();
    std::env::split_paths(&path)
        .map(|directory| directory.join(name))
        .find(|binary| binary.is_file())
}
