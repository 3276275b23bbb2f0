//! The identity that a peer proved in the TLS handshake. It is attached to each request for authorization.

use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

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
        },
    });
    Ok(incoming.boxed())
}
