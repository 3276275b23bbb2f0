//! The limits on how often one caller may call one method.

use std::time::Duration;

/// The rate limit for the calls that one caller makes to one RPC method on one manager.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RpcRateLimit {
    /// The number of RPCs that may start in one burst.
    pub burst: u32,
    /// The sustained number of calls per second.
    pub per_second: u32,
    /// The number of calls and streams that may be open at the same time.
    pub max_open: u32,
    /// The factor by which an administrator's rate limits are higher than those of other users.
    pub admin_factor: u32,
}

impl RpcRateLimit {
    /// The longest time for which a manager delays a call that exceeds the rate. It rejects a call that would wait longer.
    pub const MAX_DELAY: Duration = Duration::from_secs(1);

    /// The rate limit for lists and status requests, which clients poll while they wait.
    pub(super) const READ: Self = Self::new(2_000, 200, 256).for_admins(200);
    /// The rate limit for requests that change objects. An administrator's limit is above the rate that Raft
    /// can sustain.
    pub(super) const WRITE: Self = Self::new(500, 100, 128).for_admins(200);
    /// The rate limit for requests that read every node or every task.
    pub(super) const SCAN: Self = Self::new(200, 20, 32).for_admins(20);
    /// The rate limit for the streaming RPCs of users.
    pub(super) const STREAM: Self = Self::new(1_000, 50, 256).for_admins(20);
    /// The rate limit for requests that change the cluster, its nodes or its users. A script may send one
    /// request for each node.
    pub(super) const MANAGE: Self = Self::new(2_000, 200, 1_024);
    /// The rate limit for backups, each of which encrypts the whole cluster state.
    pub(super) const BACKUP: Self = Self::new(20, 1, 8);
    /// The rate limit for joining nodes, which are identified by their IP address. More than 1,000 workers
    /// may join through one NAT gateway.
    pub(super) const JOIN: Self = Self::new(4_096, 200, 2_048);
    /// The rate limit for the logins of users, who are identified by their IP address.
    pub(super) const LOGIN: Self = Self::new(500, 50, 256);
    /// The rate limit for calls that a node makes about itself, at most a few times per second.
    pub(super) const NODE: Self = Self::new(100, 10, 64);
    /// The rate limit for calls that a node makes for each task or blob.
    pub(super) const BULK: Self = Self::new(4_096, 200, 4_096);
    /// The rate limit for the service discovery API, which all tasks of a node share.
    pub(super) const DISCOVERY: Self = Self::new(1_000, 100, 256);
    /// The rate limit for the calls with which a manager replicates or relays the requests of all its
    /// clients.
    pub(super) const REPLICATION: Self = Self::new(200_000, 100_000, 65_536);
    /// The rate limit for the gRPC health service, and for requests to unknown methods.
    pub const OTHER: Self = Self::new(1_000, 100, 256);

    const fn new(burst: u32, per_second: u32, max_open: u32) -> Self {
        Self {
            burst,
            per_second,
            max_open,
            admin_factor: 1,
        }
    }

    const fn for_admins(self, admin_factor: u32) -> Self {
        Self { admin_factor, ..self }
    }
}
