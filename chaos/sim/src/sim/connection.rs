//! Simulated TCP connections that close in a repeatable order when their machine stops.
//!
//! A Tokio runtime drops its tasks in an order that depends on their IDs, which all threads of the process take from one
//! counter. Each segment that closes a connection draws a latency from the network's generator, so that order would change the run.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::task::{Context, Poll};

use bulkhead_platform::net::Stream;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use turmoil::net::TcpStream;

thread_local! {
    /// The open connections, by their machine's address and the order in which they were opened.
    static OPEN: RefCell<BTreeMap<(IpAddr, u64), TcpStream>> = const { RefCell::new(BTreeMap::new()) };
    static OPENED: Cell<u64> = const { Cell::new(0) };
}

/// One end of a connection, as its key in [`OPEN`].
#[derive(Debug)]
pub(super) struct SimConnection((IpAddr, u64));

impl SimConnection {
    pub(super) fn register(stream: TcpStream) -> io::Result<Stream> {
        let key = (stream.local_addr()?.ip(), OPENED.replace(OPENED.get() + 1));
        OPEN.with_borrow_mut(|open| open.insert(key, stream));
        Ok(Box::new(Self(key)))
    }

    fn poll<T>(&self, poll: impl FnOnce(Pin<&mut TcpStream>) -> Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        OPEN.with_borrow_mut(|open| match open.get_mut(&self.0) {
            Some(stream) => poll(Pin::new(stream)),
            None => Poll::Ready(Err(io::ErrorKind::NotConnected.into())),
        })
    }
}

impl Drop for SimConnection {
    fn drop(&mut self) {
        let (machine, _) = self.0;
        // Between two steps, only the end of its process drops a connection.
        let keys = if super::world::IS_STEPPING.get() {
            self.0..=self.0
        } else {
            (machine, 0)..=(machine, u64::MAX)
        };
        drop(OPEN.with_borrow_mut(|open| Vec::from_iter(open.extract_if(keys, |_, _| true))));
    }
}

impl AsyncRead for SimConnection {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.poll(|stream| stream.poll_read(cx, buffer))
    }
}

impl AsyncWrite for SimConnection {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll(|stream| stream.poll_write(cx, bytes))
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll(|stream| stream.poll_flush(cx))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll(|stream| stream.poll_shutdown(cx))
    }
}
