//! The network primitives of all programs: TCP connections, listeners, and streams of the local socket.
//!
//! In a program these are the system's. With the feature `simulated` a simulation may put its own network in their place,
//! for its own thread ([`crate::simulated`]); no program turns that feature on.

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

/// What carries bytes both ways: TCP, the local socket, or a simulated network.
pub trait Io: AsyncRead + AsyncWrite + fmt::Debug + Send + Unpin {}
impl<S: AsyncRead + AsyncWrite + fmt::Debug + Send + Unpin> Io for S {}

/// A connection. One task reads and writes it, as handshakes and HTTP/2 do.
pub type Stream = Box<dyn Io>;

/// Connects over TCP.
pub(crate) async fn connect(to: SocketAddr) -> io::Result<Stream> {
    #[cfg(feature = "simulated")]
    if let Some(connected) = crate::simulated::world().map(|world| world.connect(to)) {
        return connected.await;
    }
    without_delay(TcpStream::connect(to).await?)
}

/// Small messages are not held back.
fn without_delay(stream: TcpStream) -> io::Result<Stream> {
    stream.set_nodelay(true)?;
    Ok(Box::new(stream))
}

/// A listening socket, real or simulated.
pub trait Accept: fmt::Debug + Send + Sync {
    /// The next connection, and where it comes from. Cancel-safe: dropped before it is there, nothing is lost.
    fn accept(&self) -> BoxFuture<'_, io::Result<(Stream, SocketAddr)>>;
}

impl Accept for TcpListener {
    fn accept(&self) -> BoxFuture<'_, io::Result<(Stream, SocketAddr)>> {
        Box::pin(async move {
            let (stream, from) = TcpListener::accept(self).await?;
            Ok((without_delay(stream)?, from))
        })
    }
}

/// Where a manager is reached.
#[derive(Debug)]
pub struct Listener(pub(crate) Box<dyn Accept>);

impl Listener {
    /// Listens at `IP:PORT`.
    ///
    /// # Errors
    /// What the system says.
    pub async fn bind(address: &str) -> io::Result<Self> {
        #[cfg(feature = "simulated")]
        if let Some(bound) = crate::simulated::world().map(|world| world.bind(address)) {
            return bound.await.map(Self);
        }
        TcpListener::bind(address).await.map(Self::from)
    }
}

impl From<TcpListener> for Listener {
    fn from(listener: TcpListener) -> Self {
        Self(Box::new(listener))
    }
}

/// The listener's handle to an accepted connection: it notes whether the caller sends anything, and can end the connection.
#[derive(Debug, Default)]
pub(crate) struct Seat {
    heard: AtomicBool,
    ended: AtomicBool,
    task: AtomicWaker,
}

impl Seat {
    /// Ends the connection: whatever it reads or writes next fails.
    pub(crate) fn end(&self) {
        self.ended.store(true, Ordering::Release);
        self.task.wake();
    }

    /// Whether [`Seat::end`] was called.
    pub(crate) fn is_ended(&self) -> bool {
        self.ended.load(Ordering::Acquire)
    }

    /// Whether the caller sent anything since this was last asked.
    pub(crate) fn was_heard(&self) -> bool {
        self.heard.swap(false, Ordering::Relaxed)
    }

    pub(crate) fn hear(&self) {
        self.heard.store(true, Ordering::Relaxed);
    }
}

/// A connection that obeys its [`Seat`].
#[derive(Debug)]
pub(crate) struct Seated {
    pub(crate) stream: Stream,
    pub(crate) seat: Arc<Seat>,
}

impl Seated {
    /// The connection, unless the listener ended it.
    fn open(&mut self, cx: &Context<'_>) -> io::Result<Pin<&mut Stream>> {
        // The waker first: an end that comes in between finds it.
        self.seat.task.register(cx.waker());
        match self.seat.is_ended() {
            true => Err(io::ErrorKind::ConnectionAborted.into()),
            false => Ok(Pin::new(&mut self.stream)),
        }
    }
}

impl AsyncRead for Seated {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let before = buffer.filled().len();
        ready!(this.open(cx)?.poll_read(cx, buffer))?;
        if buffer.filled().len() > before {
            this.seat.hear();
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Seated {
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
