//! The identity that a peer proved in the TLS handshake. It is attached to each request for authorization.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tonic::transport::server::Connected;

use bulkhead_proto::KeyId;

use crate::Certificate;

/// The authenticated identity of a peer. The committed state decides whether its key is still authorized.
#[derive(Debug, Clone)]
pub enum Peer {
    /// The peer presented no certificate.
    Anonymous,
    /// The peer holds the key of this certificate, which chains to the bundle and matches the profile.
    Node(Arc<Certificate>),
    /// A process of this machine, over the local socket.
    Local {
        /// Its user, as reported by the kernel.
        uid: u32,
    },
}

/// The extension of every request: `request.extensions().get::<ConnectInfo>()`.
#[derive(Debug, Clone)]
pub struct ConnectInfo {
    /// The peer's identity.
    pub peer: Peer,
    /// The keys that the peer proved, newest first: its certificate's key, then the predecessors from its
    /// rollover notes. An older key helps a node that does not know the newest yet, but only while that key
    /// is itself trusted.
    pub keys: Arc<[KeyId]>,
    /// The source address; `None` on the local socket.
    pub address: Option<SocketAddr>,
    /// When it connected, milliseconds since 1970; 0 on the local socket.
    pub opened_ms: i64,
}

/// A stream with its peer's identity, as served by tonic.
#[derive(Debug)]
pub struct Connection<S> {
    pub(crate) stream: S,
    pub(crate) info: ConnectInfo,
}

impl<S> Connected for Connection<S> {
    type ConnectInfo = ConnectInfo;

    fn connect_info(&self) -> ConnectInfo {
        self.info.clone()
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Connection<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Connection<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}
