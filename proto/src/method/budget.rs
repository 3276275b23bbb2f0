//! The limits on how often one caller may call one method.

use std::time::Duration;

/// The limits for one caller, one method and one manager.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RpcRateLimit {
    /// The number of calls that may start at once.
    pub burst: u32,
    /// The sustained number of calls per second.
    pub per_second: u32,
    /// The number of calls and streams that may be open at the same time.
    pub max_open: u32,
    /// The factor by which the limits of an administrator are higher.
    pub admin_factor: u32,
}

impl RpcRateLimit {
    /// The longest time for which a manager delays a call that exceeds the rate. It rejects a call that would wait longer.
    pub const MAX_DELAY: Duration = Duration::from_secs(1);

    /// For lists and status requests, which clients poll while they wait.
    pub(super) const READ: Self = Self::new(2_000, 200, 256).for_admins(200);
    /// For changes. The limits of an administrator are above what the Raft log sustains.
    pub(super) const WRITE: Self = Self::new(500, 100, 128).for_admins(200);
    /// For requests that visit every node or every task.
    pub(super) const SCAN: Self = Self::new(200, 20, 32).for_admins(20);
    /// For the streams of users.
    pub(super) const STREAM: Self = Self::new(1_000, 50, 256).for_admins(20);
    /// For requests that change the cluster, its nodes or its users. A script may send one for each node.
    pub(super) const MANAGE: Self = Self::new(2_000, 200, 1_024);
    /// For backups, each of which encrypts the whole state.
    pub(super) const BACKUP: Self = Self::new(20, 1, 8);
    /// For callers that are identified by their address. More than 1,000 workers may join through one NAT gateway.
    pub(super) const JOIN: Self = Self::new(4_096, 200, 2_048);
    /// For the logins of users, who are also identified by their address.
    pub(super) const LOGIN: Self = Self::new(500, 50, 256);
    /// For calls that a node makes about itself, at most a few times per second.
    pub(super) const NODE: Self = Self::new(100, 10, 64);
    /// For calls that a node makes for each task or blob.
    pub(super) const BULK: Self = Self::new(4_096, 200, 4_096);
    /// For the discovery API, which all tasks of a node share.
    pub(super) const DISCOVERY: Self = Self::new(1_000, 100, 256);
    /// For the calls with which a manager replicates or relays the requests of all its clients.
    pub(super) const REPLICATION: Self = Self::new(200_000, 100_000, 65_536);
    /// For the health service, and for paths that are not a method.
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
