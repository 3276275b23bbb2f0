//! Limits the connections of one listener, and decides which one is closed when a limit is reached. Does no I/O.
//!
//! There are three kinds of connections: handshakes in progress; unauthenticated connections, which have no
//! certificate or an unregistered key; and nodes. Each kind has its own limit, so unauthenticated clients
//! never evict nodes. When a kind is full, a new connection evicts the longest-idle connection of the client
//! that has the most. A client with a thousand connections thus yields to a client with one.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;
use std::time::Duration;

use bulkhead_proto::NodeId;
use bulkhead_proto::limits::{
    MAX_CONCURRENT_HANDSHAKES, MAX_NODE_CONNECTIONS, MAX_UNAUTHENTICATED_CONNECTIONS,
    UNAUTHENTICATED_CONNECTION_LIFETIME, UNAUTHENTICATED_IDLE_TIMEOUT,
};

use crate::Certificate;
use bulkhead_platform::net::ConnectionHandle;

/// File descriptors reserved for the log, images and outbound connections to other managers.
const RESERVED_DESCRIPTORS: usize = 256;

/// The maximum number of connections of each kind: in handshake, unauthenticated, and from registered nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ConnectionLimits {
    pub(super) handshakes: usize,
    pub(super) unauthenticated: usize,
    pub(super) nodes: usize,
}

impl ConnectionLimits {
    /// Computes the connection limits by dividing the process's file descriptors among TLS handshakes,
    /// unauthenticated clients and registered nodes. Registered nodes always get at least half.
    pub(super) fn of(descriptors: usize) -> Self {
        let callers = descriptors.saturating_sub(RESERVED_DESCRIPTORS).max(8);
        let handshakes = MAX_CONCURRENT_HANDSHAKES.min(callers / 4);
        let unauthenticated = MAX_UNAUTHENTICATED_CONNECTIONS.min(callers / 4);
        Self {
            handshakes,
            unauthenticated,
            nodes: MAX_NODE_CONNECTIONS.min(callers - handshakes - unauthenticated),
        }
    }
}

/// The client that a connection counts against when connection limits are enforced.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ConnectionOwner {
    /// A client that is identified by its IPv4 address or its IPv6 /64 prefix. The prefix is used because one
    /// client usually controls a whole /64 (RFC 6177).
    Address(IpAddr),
    Node(NodeId),
}

impl ConnectionOwner {
    pub(super) fn from_address(address: IpAddr) -> Self {
        Self::Address(match address.to_canonical() {
            IpAddr::V6(ip) => Ipv6Addr::from_bits(ip.to_bits() >> 64 << 64).into(),
            v4 => v4,
        })
    }
}

/// The limiter's record of a connection.
#[derive(Debug)]
pub(super) struct TrackedConnection {
    handle: Arc<ConnectionHandle>,
    owner: ConnectionOwner,
    /// The client certificate, once one has been presented.
    certificate: Option<Arc<Certificate>>,
    opened: Duration,
    last_active: Duration,
}

impl TrackedConnection {
    pub(super) fn new(handle: Arc<ConnectionHandle>, from: IpAddr, now: Duration) -> Self {
        Self {
            handle,
            owner: ConnectionOwner::from_address(from),
            certificate: None,
            opened: now,
            last_active: now,
        }
    }

    /// Returns whether the connection is still open, which is the case while its stream holds a reference to
    /// the shared handle.
    fn is_open(&self) -> bool {
        Arc::strong_count(&self.handle) > 1 && !self.handle.is_closed()
    }

    fn refresh_activity(&mut self, now: Duration) {
        if self.handle.take_activity() {
            self.last_active = now;
        }
    }

    /// Returns whether an unauthenticated connection has timed out. A client whose certificate is valid but
    /// not yet registered times out only when it is idle.
    fn is_overdue(&self, now: Duration) -> bool {
        now.saturating_sub(self.last_active) >= UNAUTHENTICATED_IDLE_TIMEOUT
            || (self.certificate.is_none()
                && now.saturating_sub(self.opened) >= UNAUTHENTICATED_CONNECTION_LIFETIME)
    }
}

/// A size-limited set of connections of one kind, such as those in handshake.
#[derive(Debug)]
pub(super) struct ConnectionPool {
    limit: usize,
    connections: Vec<TrackedConnection>,
}

impl ConnectionPool {
    pub(super) fn new(limit: usize) -> Self {
        Self {
            limit,
            connections: Vec::new(),
        }
    }

    /// Adds a connection to the pool. Returns `true` if the pool was full and another connection was closed
    /// to make room.
    pub(super) fn insert(&mut self, connection: TrackedConnection, now: Duration) -> bool {
        let full = self.connections.len() >= self.limit && {
            self.connections.retain(TrackedConnection::is_open);
            self.connections.len() >= self.limit
        };
        if full {
            self.evict_one(now);
        }
        self.connections.push(connection);
        full
    }

    /// Closes one connection. Returns `false` if there is none.
    fn evict_one(&mut self, now: Duration) -> bool {
        let activity = |connection: &mut TrackedConnection| {
            connection.refresh_activity(now);
            (connection.owner, connection.last_active)
        };
        let found: Vec<_> = self.connections.iter_mut().map(activity).collect();
        let chosen = select_victim(&found).map(|at| self.connections.swap_remove(at));
        chosen.inspect(|connection| connection.handle.close()).is_some()
    }

    fn take(&mut self, handle: &Arc<ConnectionHandle>) -> Option<TrackedConnection> {
        let at = self
            .connections
            .iter()
            .position(|connection| Arc::ptr_eq(&connection.handle, handle))?;
        Some(self.connections.swap_remove(at))
    }
}

/// Selects the connection to close, given each connection's client and time of last activity. It finds the
/// client with the most connections, and picks its longest-idle one.
fn select_victim(connections: &[(ConnectionOwner, Duration)]) -> Option<usize> {
    let mut held = BTreeMap::<ConnectionOwner, usize>::new();
    for (owner, _) in connections {
        *held.entry(*owner).or_default() += 1;
    }
    let eviction_rank = |(_, (owner, last_active)): &(usize, &(ConnectionOwner, Duration))| {
        (held.get(owner).copied(), Reverse(*last_active))
    };
    connections
        .iter()
        .enumerate()
        .max_by_key(eviction_rank)
        .map(|(at, _)| at)
}

/// Tracks and limits all connections of one listener.
#[derive(Debug)]
pub(super) struct ConnectionLimiter {
    handshakes: ConnectionPool,
    unauthenticated: ConnectionPool,
    nodes: ConnectionPool,
}

impl ConnectionLimiter {
    pub(super) fn new(budgets: ConnectionLimits) -> Self {
        Self {
            handshakes: ConnectionPool::new(budgets.handshakes),
            unauthenticated: ConnectionPool::new(budgets.unauthenticated),
            nodes: ConnectionPool::new(budgets.nodes),
        }
    }

    /// Registers a connection that is starting its TLS handshake. Returns `true` if another connection was
    /// closed to make room.
    pub(super) fn begin_handshake(&mut self, connection: TrackedConnection, now: Duration) -> bool {
        self.handshakes.insert(connection, now)
    }

    /// Registers a completed handshake with its client certificate. Returns `true` if another connection was
    /// evicted for it.
    pub(super) fn admit(
        &mut self,
        handle: &Arc<ConnectionHandle>,
        certificate: Option<Arc<Certificate>>,
        listed: impl Fn(&Certificate) -> bool,
        now: Duration,
    ) -> bool {
        let Some(mut connection) = self.handshakes.take(handle) else {
            return false; // it was just evicted, and its stream is already closed
        };
        connection.certificate = certificate;
        match connection
            .certificate
            .as_deref()
            .filter(|presented| listed(presented))
        {
            Some(node) => {
                connection.owner = ConnectionOwner::Node(node.subject().node);
                self.nodes.insert(connection, now)
            }
            None => self.unauthenticated.insert(connection, now),
        }
    }

    /// Closes unauthenticated connections that have timed out. A connection whose key has been registered in
    /// the meantime is moved to the pool for nodes.
    pub(super) fn sweep(&mut self, listed: impl Fn(&Certificate) -> bool, now: Duration) {
        for mut connection in std::mem::take(&mut self.unauthenticated.connections) {
            connection.refresh_activity(now);
            match connection
                .certificate
                .as_deref()
                .filter(|presented| listed(presented))
            {
                _ if !connection.is_open() => {}
                Some(node) => {
                    connection.owner = ConnectionOwner::Node(node.subject().node);
                    self.nodes.insert(connection, now);
                }
                None if connection.is_overdue(now) => connection.handle.close(),
                None => self.unauthenticated.connections.push(connection),
            }
        }
    }

    /// Frees a file descriptor by closing an unauthenticated connection. If there is none, closes a
    /// connection that is still in its TLS handshake.
    pub(super) fn evict_one(&mut self, now: Duration) {
        let _evicted = self.unauthenticated.evict_one(now) || self.handshakes.evict_one(now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{authority, credentials};
    use bulkhead_proto::Role;

    const SECOND: Duration = Duration::from_secs(1);
    const LIMITS: ConnectionLimits = ConnectionLimits {
        handshakes: 8,
        unauthenticated: 8,
        nodes: 8,
    };

    fn address(last: u8) -> IpAddr {
        IpAddr::from([10, 0, 0, last])
    }

    #[test]
    fn connection_limiter_evicts_an_idle_connection_of_the_client_with_the_most_connections() {
        let check = |guests: &[(u8, u64)], goes: Option<usize>| {
            let guests: Vec<_> = guests
                .iter()
                .map(|(last, last_active_secs)| {
                    (
                        ConnectionOwner::from_address(address(*last)),
                        SECOND * u32::try_from(*last_active_secs).expect("small"),
                    )
                })
                .collect();
            assert_eq!(select_victim(&guests), goes, "{guests:?}");
        };
        check(&[], None);
        check(&[(1, 5), (2, 3), (3, 4)], Some(1));
        check(&[(1, 0), (2, 9), (2, 7), (2, 8)], Some(2));
    }

    #[test]
    fn connection_limiter_treats_all_addresses_in_one_ipv6_subnet_as_one_client() {
        let at = |text: &str| ConnectionOwner::from_address(text.parse().expect("an address"));
        assert_eq!(at("2001:db8:1:2::1"), at("2001:db8:1:2:ffff::"));
        assert_ne!(at("2001:db8:1:2::1"), at("2001:db8:1:3::1"));
        assert_eq!(at("::ffff:10.0.0.1"), at("10.0.0.1"));
        assert_ne!(at("10.0.0.1"), at("10.0.0.2"));
    }

    #[test]
    fn connection_limit_fits_the_open_file_limit_and_reserves_half_for_cluster_nodes() {
        for descriptors in [0, 64, 256, 300, 1_024, 4_096, 1 << 20, usize::MAX] {
            let ConnectionLimits {
                handshakes,
                unauthenticated,
                nodes,
            } = ConnectionLimits::of(descriptors);
            assert!(handshakes > 0 && unauthenticated > 0, "{descriptors}");
            assert!(nodes >= handshakes + unauthenticated, "{descriptors}");
            let all = handshakes + unauthenticated + nodes;
            assert!(
                all <= descriptors.saturating_sub(RESERVED_DESCRIPTORS).max(8),
                "{descriptors}"
            );
        }
    }

    /// Admits a connection and returns the stream's handle.
    fn connect(
        limiter: &mut ConnectionLimiter,
        certificate: Option<Arc<Certificate>>,
        listed: bool,
        now: Duration,
    ) -> Arc<ConnectionHandle> {
        let handle = Arc::new(ConnectionHandle::default());
        limiter.begin_handshake(TrackedConnection::new(handle.clone(), address(1), now), now);
        limiter.admit(&handle, certificate, |_| listed, now);
        handle
    }

    #[test]
    fn connection_limiter_times_out_only_unauthenticated_connections() {
        let authority = authority();
        let shown = Some(Arc::new(credentials(&authority, Role::Worker, 1).certificate));
        let mut limiter = ConnectionLimiter::new(LIMITS);
        let silent = connect(&mut limiter, None, false, SECOND);
        let speaks = connect(&mut limiter, None, false, SECOND);
        let unlisted = connect(&mut limiter, shown.clone(), false, SECOND);
        let node = connect(&mut limiter, shown, true, SECOND);
        let mut ended = Vec::new();
        for second in 1..=60 {
            for handle in [&speaks, &unlisted] {
                handle.record_activity();
            }
            limiter.sweep(|_| false, SECOND * second);
            ended.push([&silent, &speaks, &unlisted, &node].map(|connection| connection.is_closed()));
        }
        let first = |at: usize| ended.iter().position(|all| all[at]).map(|second| second as u64);
        assert_eq!(first(0), Some(UNAUTHENTICATED_IDLE_TIMEOUT.as_secs()));
        assert_eq!(first(1), Some(UNAUTHENTICATED_CONNECTION_LIFETIME.as_secs()));
        assert_eq!((first(2), first(3)), (None, None));
    }

    #[test]
    fn connection_counts_toward_the_limit_for_cluster_nodes_once_its_client_key_is_registered() {
        let authority = authority();
        let shown = Some(Arc::new(credentials(&authority, Role::Worker, 1).certificate));
        let mut limiter = ConnectionLimiter::new(LIMITS);
        let node = connect(&mut limiter, shown, false, SECOND);
        limiter.sweep(|_| true, SECOND * 2);
        assert_eq!(
            (
                limiter.unauthenticated.connections.len(),
                limiter.nodes.connections.len()
            ),
            (0, 1)
        );
        limiter.sweep(|_| false, SECOND * 100);
        assert!(!node.is_closed());
    }

    #[test]
    fn closed_connections_free_capacity_in_connection_limiter() {
        let mut limiter = ConnectionLimiter::new(LIMITS);
        let mut seats: Vec<_> = (0..8)
            .map(|_| connect(&mut limiter, None, false, SECOND))
            .collect();
        seats.truncate(1);
        let more: Vec<_> = (0..7)
            .map(|_| connect(&mut limiter, None, false, SECOND))
            .collect();
        assert!(seats.iter().chain(&more).all(|handle| !handle.is_closed()));
    }
}
