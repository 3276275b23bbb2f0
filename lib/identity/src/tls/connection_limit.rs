//! Limits the connections of a manager's TLS port. Does no I/O.
//!
//! There are three kinds of connections: handshakes in progress; unauthenticated connections, which have no
//! certificate or an unregistered key; and nodes. Each kind has its own [`ConnectionLimiter`], so unauthenticated
//! clients never evict nodes. When a kind is full, a new connection evicts the oldest connection of the client that
//! has the most.

use std::net::IpAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bulkhead_platform::net::limiter::{Account, Client, ConnectionLimiter, ConnectionPermit, Resources};
use bulkhead_proto::limits::{
    MAX_CONCURRENT_HANDSHAKES, MAX_NODE_CONNECTIONS, MAX_UNAUTHENTICATED_CONNECTIONS,
    UNAUTHENTICATED_CONNECTION_LIFETIME, UNAUTHENTICATED_IDLE_TIMEOUT,
};

use crate::Certificate;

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

/// A connection that has completed its handshake without a registered key.
#[derive(Debug)]
struct UnauthenticatedConnection {
    permit: Weak<ConnectionPermit>,
    /// The client certificate, if one was presented.
    certificate: Option<Arc<Certificate>>,
    opened: Duration,
    last_active: Duration,
}

impl UnauthenticatedConnection {
    /// Returns whether the connection has timed out. A client whose certificate is valid but not yet registered
    /// times out only when it is idle.
    fn is_overdue(&self, now: Duration) -> bool {
        now.saturating_sub(self.last_active) >= UNAUTHENTICATED_IDLE_TIMEOUT
            || (self.certificate.is_none()
                && now.saturating_sub(self.opened) >= UNAUTHENTICATED_CONNECTION_LIFETIME)
    }
}

/// Tracks and limits all connections of one TLS listener.
#[derive(Debug)]
pub(super) struct TlsConnectionLimiter {
    handshakes: ConnectionLimiter,
    unauthenticated: ConnectionLimiter,
    nodes: ConnectionLimiter,
    /// The unauthenticated connections, which can time out. The list also holds those that were closed since
    /// the last timeout check.
    timed: Vec<UnauthenticatedConnection>,
}

impl TlsConnectionLimiter {
    pub(super) fn new(limits: ConnectionLimits) -> Self {
        let limiter = |name, count| ConnectionLimiter::new(name, Resources::connections(count));
        Self {
            handshakes: limiter("handshakes", limits.handshakes),
            unauthenticated: limiter("unauthenticated connections", limits.unauthenticated),
            nodes: limiter("authenticated connections", limits.nodes),
            timed: Vec::new(),
        }
    }

    /// Admits a connection that is starting its TLS handshake.
    pub(super) fn begin_handshake(&self, from: IpAddr) -> Option<Arc<ConnectionPermit>> {
        self.handshakes
            .admit(address_client(from), Resources::connections(1))
    }

    /// Registers a completed handshake with its client certificate.
    pub(super) fn admit(
        &mut self,
        permit: &Arc<ConnectionPermit>,
        from: IpAddr,
        certificate: Option<Arc<Certificate>>,
        listed: impl Fn(&Certificate) -> bool,
        now: Duration,
    ) {
        if let Some(node) = node_client(certificate.as_deref(), listed) {
            return permit.transfer(&self.nodes, node);
        }
        permit.transfer(&self.unauthenticated, address_client(from));
        self.timed.push(UnauthenticatedConnection {
            permit: Arc::downgrade(permit),
            certificate,
            opened: now,
            last_active: now,
        });
    }

    /// Closes unauthenticated connections that have timed out. A connection whose key has been registered in
    /// the meantime is moved to the limiter for nodes.
    pub(super) fn sweep(&mut self, listed: impl Fn(&Certificate) -> bool, now: Duration) {
        for mut connection in std::mem::take(&mut self.timed) {
            let Some(permit) = connection.permit.upgrade() else {
                continue;
            };
            if permit.take_activity() {
                connection.last_active = now;
            }
            match node_client(connection.certificate.as_deref(), &listed) {
                Some(node) => permit.transfer(&self.nodes, node),
                None if connection.is_overdue(now) => permit.close(),
                None => self.timed.push(connection),
            }
        }
    }

    /// Frees a file descriptor by closing an unauthenticated connection. If there is none, closes a
    /// connection that is still in its TLS handshake.
    pub(super) fn evict_one(&self) {
        let _evicted = self.unauthenticated.evict_one() || self.handshakes.evict_one();
    }
}

fn address_client(address: IpAddr) -> Client {
    Client::default().replaceable().at(address)
}

/// Returns the identity under which the connection limiter counts a node's connection, or `None` if the
/// certificate's key is not registered.
fn node_client(certificate: Option<&Certificate>, listed: impl Fn(&Certificate) -> bool) -> Option<Client> {
    let node = certificate.filter(|presented| listed(presented))?.subject().node;
    Some(Client::new(&[Account::Node(node)]).replaceable())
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

    /// Admits a connection to the limiter and returns its permit.
    fn connect(
        limiter: &mut TlsConnectionLimiter,
        certificate: Option<Arc<Certificate>>,
        listed: bool,
        now: Duration,
    ) -> Arc<ConnectionPermit> {
        let from = IpAddr::from([10, 0, 0, 1]);
        let permit = limiter
            .begin_handshake(from)
            .expect("a handshake is never rejected");
        limiter.admit(&permit, from, certificate, |_| listed, now);
        permit
    }

    #[test]
    fn connection_limiter_times_out_only_unauthenticated_connections() {
        let authority = authority();
        let shown = Some(Arc::new(credentials(&authority, Role::Worker, 1).certificate));
        let mut limiter = TlsConnectionLimiter::new(LIMITS);
        let silent = connect(&mut limiter, None, false, SECOND);
        let speaks = connect(&mut limiter, None, false, SECOND);
        let unlisted = connect(&mut limiter, shown.clone(), false, SECOND);
        let node = connect(&mut limiter, shown, true, SECOND);
        let mut ended = Vec::new();
        for second in 1..=60 {
            for permit in [&speaks, &unlisted] {
                permit.record_activity();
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
    fn authenticated_node_connection_moves_from_the_anonymous_limit_to_the_node_limit() {
        let authority = authority();
        let shown = Some(Arc::new(credentials(&authority, Role::Worker, 1).certificate));
        let mut limiter = TlsConnectionLimiter::new(LIMITS);
        let node = connect(&mut limiter, shown, false, SECOND);
        limiter.sweep(|_| true, SECOND * 2);
        assert_eq!(
            (
                limiter.unauthenticated.used().descriptors,
                limiter.nodes.used().descriptors
            ),
            (0, 1)
        );
        limiter.sweep(|_| false, SECOND * 100);
        assert!(!node.is_closed());
    }

    #[test]
    fn closed_connections_free_capacity_in_connection_limiter() {
        let mut limiter = TlsConnectionLimiter::new(LIMITS);
        let mut seats: Vec<_> = (0..8)
            .map(|_| connect(&mut limiter, None, false, SECOND))
            .collect();
        seats.truncate(1);
        let more: Vec<_> = (0..7)
            .map(|_| connect(&mut limiter, None, false, SECOND))
            .collect();
        assert!(seats.iter().chain(&more).all(|permit| !permit.is_closed()));
    }
}
