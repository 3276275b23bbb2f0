//! The identity that a peer proved in the TLS handshake. It is attached to each request for authorization.

use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bulkhead_platform::environment::{Clock, millis};
use bulkhead_platform::hardening::DaemonKind;
use bulkhead_platform::{net, unix_socket};
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};

use bulkhead_proto::KeyId;

use crate::Certificate;

/// The identity that a client proved when it connected. Whether its key is still authorized is checked
/// separately, against the cluster state.
#[derive(Debug, Clone)]
pub enum PeerIdentity {
    /// The peer presented no certificate.
    Anonymous,
    /// The peer holds the key of this certificate, which chains to a trusted root CA and matches the cluster's
    /// certificate profile.
    Node(Arc<Certificate>),
    /// A process on this machine, connected through the local socket.
    Local {
        /// The process's user id, as reported by the kernel.
        uid: u32,
    },
}

/// Connection details attached to every request: `request.extensions().get::<ConnectInfo>()`.
#[derive(Debug, Clone)]
pub struct ConnectInfo {
    /// The peer's identity.
    pub peer: PeerIdentity,
    /// The peer's keys, newest first. The first is the key of its certificate. Each further key is an earlier
    /// key of the peer that signed its successor. A node that does not know the newest key yet can recognize
    /// the peer by an earlier key that the node still trusts.
    pub keys: Arc<[KeyId]>,
    /// The source address; `None` on the local socket.
    pub address: Option<SocketAddr>,
    /// The time of the connection, in milliseconds since 1970; 0 on the local socket.
    pub opened_ms: i64,
    /// The time of the connection on the monotonic clock.
    pub opened_at: Duration,
}

impl ConnectInfo {
    /// Returns the time of the connection, corrected if the wall clock has been set back since. Otherwise a node's old
    /// connection would look newer than the node's next key, and the node would be taken for a clone.
    pub fn corrected_opened_ms(&self, clock: &dyn Clock) -> i64 {
        let age = clock.monotonic().saturating_sub(self.opened_at);
        self.opened_ms.min(clock.now_ms().saturating_sub(millis(age)))
    }
}

/// A stream with its peer's identity, as served by tonic.
pub type Connection<S> = net::AcceptedConnection<S, ConnectInfo>;

/// A connection from an authorized local process.
pub type LocalConnection = Connection<net::Stream>;

/// Listens on a daemon's Unix socket, and identifies each client as a [`PeerIdentity::Local`].
///
/// # Errors
/// Fails in the same cases as [`unix_socket::listen`].
pub fn listen_local(
    path: &Path,
    own: DaemonKind,
) -> io::Result<BoxStream<'static, io::Result<LocalConnection>>> {
    let incoming = unix_socket::listen(path, own)?.map_ok(|connection| Connection {
        stream: connection.stream,
        info: ConnectInfo {
            peer: PeerIdentity::Local {
                uid: connection.info.uid,
            },
            keys: [].into(),
            address: None,
            opened_ms: 0,
            opened_at: Duration::ZERO,
        },
    });
    Ok(incoming.boxed())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A clock that shows this wall time after running for 5 s.
    #[derive(Debug)]
    struct SteppedClock(u64);

    impl Clock for SteppedClock {
        fn wall_millis(&self) -> u64 {
            self.0
        }

        fn monotonic(&self) -> Duration {
            Duration::from_secs(5)
        }
    }

    #[test]
    fn step_of_the_clock_never_makes_a_connection_look_newer() {
        let info = ConnectInfo {
            peer: PeerIdentity::Anonymous,
            keys: [].into(),
            address: None,
            opened_ms: 100_000,
            opened_at: Duration::from_secs(2),
        };
        for (now_ms, opened_ms) in [(103_000, 100_000), (900_000, 100_000), (10_000, 7_000)] {
            assert_eq!(info.corrected_opened_ms(&SteppedClock(now_ms)), opened_ms);
        }
    }
}
