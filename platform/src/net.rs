//! Network primitives: TCP connections, listeners and local socket streams.
//!
//! They normally use the operating system. With the `simulated` feature, a simulation can replace them for
//! its own thread (see the `simulated` module). No production binary enables that feature.

mod connection;
pub mod dial;
pub mod resolver;

pub use connection::AcceptedConnection;

use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};

use futures::future::BoxFuture;
use futures::task::AtomicWaker;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};

/// A bidirectional byte stream: TCP, a local socket or a simulated connection.
pub trait AsyncByteStream: AsyncRead + AsyncWrite + fmt::Debug + Send + Unpin {}
impl<S: AsyncRead + AsyncWrite + fmt::Debug + Send + Unpin> AsyncByteStream for S {}

/// A bidirectional byte stream that can be moved to another async task. Unlike [`AsyncByteStream`], it need not implement
/// `Debug`.
pub trait DuplexIo: AsyncRead + AsyncWrite + Send + Unpin + 'static {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> DuplexIo for T {}
/// A network connection as a boxed byte stream. The same async task must do both the reading and the writing.
pub type Stream = Box<dyn AsyncByteStream>;

/// Connects over TCP.
pub async fn connect(to: SocketAddr) -> io::Result<Stream> {
    #[cfg(feature = "simulated")]
    if let Some(connected) = crate::simulated::world().map(|world| world.connect(to)) {
        return connected.await;
    }
    without_delay(TcpStream::connect(to).await?)
}

/// Sets `TCP_NODELAY` and boxes the stream.
fn without_delay(stream: TcpStream) -> io::Result<Stream> {
    stream.set_nodelay(true)?;
    Ok(Box::new(stream))
}

/// A listening socket, real or simulated.
pub trait ListeningSocket: fmt::Debug + Send + Sync {
    /// Returns the next connection and its source address. Cancel-safe.
    fn accept(&self) -> BoxFuture<'_, io::Result<(Stream, SocketAddr)>>;
}

impl ListeningSocket for TcpListener {
    fn accept(&self) -> BoxFuture<'_, io::Result<(Stream, SocketAddr)>> {
        Box::pin(async move {
            let (stream, from) = TcpListener::accept(self).await?;
            Ok((without_delay(stream)?, from))
        })
    }
}

/// A manager's listening socket, real or simulated.
#[derive(Debug)]
pub struct NetworkListener(pub Box<dyn ListeningSocket>);

impl NetworkListener {
    /// Listens at `IP:PORT`.
    ///
    /// # Errors
    /// Returns the operating system's error.
    pub async fn bind(address: &str) -> io::Result<Self> {
        #[cfg(feature = "simulated")]
        if let Some(bound) = crate::simulated::world().map(|world| world.bind(address)) {
            return bound.await.map(Self);
        }
        TcpListener::bind(address).await.map(Self::from)
    }
}

impl From<TcpListener> for NetworkListener {
    fn from(listener: TcpListener) -> Self {
        Self(Box::new(listener))
    }
}

/// The listener's handle to an accepted connection. It tracks activity and can close the connection.
#[derive(Debug, Default)]
pub struct ConnectionHandle {
    active: AtomicBool,
    closed: AtomicBool,
    task: AtomicWaker,
}

impl ConnectionHandle {
    /// Closes the connection, so that its next read or write fails.
    pub fn close(&self) {
        self.closed.store(true, Ordering::Release);
        self.task.wake();
    }

    /// Returns whether [`ConnectionHandle::close`] was called.
    pub fn is_closed(&self) -> bool {
        self.closed.load(Ordering::Acquire)
    }

    /// Returns whether the client sent data since the last call.
    pub fn take_activity(&self) -> bool {
        self.active.swap(false, Ordering::Relaxed)
    }

    pub fn record_activity(&self) {
        self.active.store(true, Ordering::Relaxed);
    }
}

/// A stream that is controlled by a [`ConnectionHandle`].
#[derive(Debug)]
pub struct TrackedStream {
    pub stream: Stream,
    pub handle: Arc<ConnectionHandle>,
}

impl TrackedStream {
    /// Returns the stream, or an error if the listener closed it.
    fn open(&mut self, cx: &Context<'_>) -> io::Result<Pin<&mut Stream>> {
        // Register the waker first, so that a concurrent close is not missed.
        self.handle.task.register(cx.waker());
        if self.handle.is_closed() {
            Err(io::ErrorKind::ConnectionAborted.into())
        } else {
            Ok(Pin::new(&mut self.stream))
        }
    }
}

impl AsyncRead for TrackedStream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let before = buffer.filled().len();
        ready!(this.open(cx)?.poll_read(cx, buffer))?;
        if buffer.filled().len() > before {
            this.handle.record_activity();
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for TrackedStream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.get_mut().open(cx)?.poll_write(cx, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().open(cx)?.poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().open(cx)?.poll_shutdown(cx)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.get_mut().open(cx)?.poll_write_vectored(cx, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}
