//! A TCP connection or UDP flow inside a tunnel.

use crate::inbound::connect::ProxiedStreamEndpoint;
use crate::queued_chunk;
use crate::udp::DatagramEndpoint;
use bulkhead_platform::net::limiter::ConnectionPermit;
use bytes::{Bytes, BytesMut};
use futures::{SinkExt, StreamExt};
use h2::{RecvStream, SendStream};
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::codec::{Framed, LengthDelimitedCodec};

/// A bidirectional byte stream over an HTTP/2 stream.
#[derive(Debug)]
pub(crate) struct TunnelStream {
    send: SendStream<Bytes>,
    receive: RecvStream,
    /// Received bytes that `poll_read` has not consumed yet.
    unread: Bytes,
    /// The size in bytes of the last chunk received on this HTTP/2 stream. That much flow control capacity is
    /// released once the chunk has been written to the application.
    unreleased: usize,
    /// The tunnel's permit from the connection limiter. Data in the send queue counts against the tunnel,
    /// because that data can outlive the stream.
    tunnel: Arc<ConnectionPermit>,
}

impl TunnelStream {
    pub(super) fn new(send: SendStream<Bytes>, receive: RecvStream, tunnel: Arc<ConnectionPermit>) -> Self {
        Self {
            send,
            receive,
            unread: Bytes::new(),
            unreleased: 0,
            tunnel,
        }
    }

    fn send_chunk(&mut self, chunk: Bytes) -> io::Result<()> {
        let chunk = queued_chunk::reserve(chunk, &self.tunnel, ());
        self.send.send_data(chunk, false).map_err(io::Error::other)
    }

    /// Reads the next chunk of the stream into the buffer `unread`. At the end of the stream, the buffer
    /// stays empty.
    fn poll_unread(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.unread.is_empty() {
            match ready!(self.receive.poll_data(cx)) {
                None => break,
                Some(part) => self.unread = part.map_err(io::Error::other)?,
            }
        }
        Poll::Ready(Ok(()))
    }

    fn release(&mut self, bytes: usize) -> io::Result<()> {
        let released = self.receive.flow_control().release_capacity(bytes);
        released.map_err(io::Error::other)
    }

    /// Waits for send capacity and returns how many of `bytes` may be sent (at least one).
    fn poll_send_capacity(&mut self, cx: &mut Context<'_>, bytes: usize) -> Poll<io::Result<usize>> {
        self.send.reserve_capacity(bytes);
        while self.send.capacity() == 0 {
            let capacity = ready!(self.send.poll_capacity(cx));
            capacity
                .ok_or(io::ErrorKind::BrokenPipe)?
                .map_err(io::Error::other)?;
        }
        Poll::Ready(Ok(self.send.capacity().min(bytes)))
    }
}

impl AsyncRead for TunnelStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        ready!(self.poll_unread(cx))?;
        let length = self.unread.len().min(buffer.remaining());
        buffer.put_slice(&self.unread.split_to(length));
        Poll::Ready(self.release(length))
    }
}

impl AsyncWrite for TunnelStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        if bytes.is_empty() {
            return Poll::Ready(Ok(0));
        }
        let length = ready!(self.poll_send_capacity(cx, bytes.len()))?;
        self.send_chunk(Bytes::copy_from_slice(&bytes[..length]))?;
        Poll::Ready(Ok(length))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        let _ = self.send.send_data(Bytes::new(), true); // fails only if the stream is already closed
        Poll::Ready(Ok(()))
    }
}

/// Forwards chunks without copying them.
impl ProxiedStreamEndpoint for TunnelStream {
    fn reset(&mut self) {
        self.send.send_reset(h2::Reason::CONNECT_ERROR);
    }

    fn poll_read_chunk(
        &mut self,
        cx: &mut Context<'_>,
        _: &mut BytesMut,
        _: usize,
    ) -> Poll<io::Result<Bytes>> {
        let passed_on = std::mem::take(&mut self.unreleased);
        self.release(passed_on)?;
        ready!(self.poll_unread(cx))?;
        let part = std::mem::take(&mut self.unread);
        self.unreleased = part.len();
        Poll::Ready(Ok(part))
    }

    fn poll_write_chunk(&mut self, cx: &mut Context<'_>, part: &mut Bytes) -> Poll<io::Result<()>> {
        while !part.is_empty() {
            let length = ready!(self.poll_send_capacity(cx, part.len()))?;
            self.send_chunk(part.split_to(length))?;
        }
        Poll::Ready(Ok(()))
    }
}

/// A tunnel stream to another node that carries length-prefixed datagrams.
pub(crate) type DatagramTunnel = Framed<TunnelStream, LengthDelimitedCodec>;

/// Wraps a tunnel stream in datagram framing.
pub(crate) fn frame_datagrams(stream: TunnelStream) -> DatagramTunnel {
    let mut codec = LengthDelimitedCodec::builder();
    codec.length_field_type::<u16>().new_framed(stream)
}

impl DatagramEndpoint for DatagramTunnel {
    async fn recv_datagram(&mut self) -> io::Result<Bytes> {
        let next = StreamExt::next(self).await;
        next.ok_or(io::ErrorKind::UnexpectedEof)?.map(Into::into)
    }

    async fn send_datagram(&mut self, datagram: Bytes) -> io::Result<()> {
        SinkExt::send(self, datagram).await
    }
}
