//! The timeouts of failure detection, which are cluster settings, and the intervals that follow from them.

use std::ops::RangeInclusive;
use std::time::Duration;

use crate::wire::{Cluster, ClusterSettings};

/// The allowed values of [`HeartbeatTimeouts::election`].
pub const ELECTION_TIMEOUTS: RangeInclusive<Duration> =
    HeartbeatTimeouts::SHORTEST.election..=Duration::from_secs(10);
/// The allowed values of [`HeartbeatTimeouts::node`].
pub const NODE_TIMEOUTS: RangeInclusive<Duration> =
    HeartbeatTimeouts::SHORTEST.node..=Duration::from_secs(600);

/// The value of a service's `lost_after_ms` setting which means that its tasks on a down node are never
/// replaced.
pub const NEVER_MS: u64 = u64::MAX;

/// The cluster's two heartbeat timeouts: one for Raft leader election, and one for marking a worker down.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HeartbeatTimeouts {
    /// The time within which the managers replace an unresponsive Raft leader. They start an election after
    /// 3/4 of this time.
    pub election: Duration,
    /// The time without a heartbeat after which a worker is marked down.
    pub node: Duration,
}

impl HeartbeatTimeouts {
    /// The timeouts of a new cluster. They tolerate links between continents, and hosts that stall.
    pub const DEFAULT: Self = Self {
        election: Duration::from_secs(2),
        node: Duration::from_secs(15),
    };

    /// The shortest allowed timeouts. Fault injection tests use them, so that failures are detected quickly.
    pub const SHORTEST: Self = Self {
        election: Duration::from_millis(450),
        node: Duration::from_millis(2_500),
    };

    /// Returns the timeouts of a cluster. A value outside its allowed range is moved to the nearest limit.
    pub fn of(cluster: Option<&Cluster>) -> Self {
        let settings = cluster.and_then(|cluster| cluster.settings).unwrap_or_default();
        Self {
            election: clamp(settings.election_timeout_ms, &ELECTION_TIMEOUTS),
            node: clamp(settings.node_timeout_ms, &NODE_TIMEOUTS),
        }
    }

    /// Returns these timeouts with the values of a request, in milliseconds. Zero leaves a value unchanged.
    ///
    /// # Errors
    /// Fails with [`TimeoutError`] if a value is outside its allowed range.
    pub fn updated(self, election_ms: u64, node_ms: u64) -> Result<Self, TimeoutError> {
        let choose = |name, millis, current, allowed: RangeInclusive<Duration>| match millis {
            0 => Ok(current),
            _ if allowed.contains(&Duration::from_millis(millis)) => Ok(Duration::from_millis(millis)),
            _ => Err(TimeoutError { name, allowed }),
        };
        Ok(Self {
            election: choose("election timeout", election_ms, self.election, ELECTION_TIMEOUTS)?,
            node: choose("node timeout", node_ms, self.node, NODE_TIMEOUTS)?,
        })
    }

    /// Writes these timeouts into the settings of a cluster.
    pub fn store(self, settings: &mut ClusterSettings) {
        settings.election_timeout_ms = as_millis(self.election);
        settings.node_timeout_ms = as_millis(self.node);
    }

    /// Returns how long a Raft replica counts as up to date after it obtains a read index. A partitioned
    /// manager may still accept a revoked key for this long.
    pub const fn freshness(election: Duration) -> Duration {
        election.saturating_mul(3).checked_div(2).expect("2 is not zero")
    }

    /// Returns the time without a heartbeat after which a worker is marked as suspect, the stage before down:
    /// 3 s, or less if the node timeout is very short.
    pub fn suspect(node: Duration) -> Duration {
        Duration::from_secs(3).min(node * 4 / 5)
    }

    /// Returns the idle time after which either side closes a worker's session with a manager. It is shorter
    /// than the node timeout, so that the worker can reconnect to another manager before it is marked down.
    pub fn session(node: Duration) -> Duration {
        node * 3 / 5
    }

    /// Returns the time without progress after which a manager closes any connection, and with it the streams that it
    /// relays. It is longer than the node timeout, because a command cannot continue on another connection.
    pub fn connection(node: Duration) -> Duration {
        node + Duration::from_secs(5)
    }
}

/// A timeout that is outside its allowed range.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the {name} must be between {:?} and {:?}", allowed.start(), allowed.end())]
pub struct TimeoutError {
    name: &'static str,
    allowed: RangeInclusive<Duration>,
}

/// Converts a timeout to the milliseconds that messages carry.
pub fn as_millis(timeout: Duration) -> u64 {
    u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX)
}

/// Converts milliseconds from a message or a file to the nearest allowed timeout.
pub fn clamp(millis: u64, allowed: &RangeInclusive<Duration>) -> Duration {
    Duration::from_millis(millis).clamp(*allowed.start(), *allowed.end())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn updating_one_cluster_timeout_leaves_the_other_unchanged() {
        let updated = HeartbeatTimeouts::DEFAULT.updated(0, 60_000).expect("allowed");
        assert_eq!(updated.election, HeartbeatTimeouts::DEFAULT.election);
        assert_eq!(updated.node, Duration::from_secs(60));
    }

    #[test]
    fn timeout_outside_its_range_is_rejected() {
        for (election_ms, node_ms) in [(449, 0), (10_001, 0), (0, 2_499), (0, u64::MAX)] {
            assert!(
                HeartbeatTimeouts::DEFAULT.updated(election_ms, node_ms).is_err(),
                "{election_ms} {node_ms}"
            );
        }
    }
}
