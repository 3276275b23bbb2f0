//! A TCP connection or UDP flow inside a tunnel.

use super::receiver::{StreamReceiver, buffer_during, receive_separately};
use crate::budget::BLOCKED_WRITE_BYTES;
use crate::inbound::connect::ProxiedStreamEndpoint;
use crate::queued_chunk;
use crate::udp::DatagramEndpoint;
use bulkhead_platform::net::limiter::ConnectionPermit;
use bulkhead_platform::sync::lock;
use bytes::{Bytes, BytesMut};
use futures::{SinkExt, StreamExt};
use h2::SendStream;
use std::collections::VecDeque;
use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::codec::{Framed, LengthDelimitedCodec};

/// Maximum time for which a finished stream waits for its peer to close it too.
const LINGER_TIMEOUT: Duration = Duration::from_secs(120);

/// A bidirectional byte stream over an HTTP/2 stream.
#[derive(Debug)]
pub(crate) struct TunnelStream {
    send: SendStream<Bytes>,
    receiver: Arc<Mutex<StreamReceiver>>,
    /// Received bytes that `poll_read` has not consumed yet.
    unread: Bytes,
    /// The size in bytes of the last chunks received on this HTTP/2 stream. That much flow control capacity is
    /// released once the chunks have been written to the application.
    unreleased: usize,
    /// The tunnel's permit from the connection limiter. Data in the send queue counts against the tunnel,
    /// because that data can outlive the stream.
    tunnel: Arc<ConnectionPermit>,
}

impl TunnelStream {
    pub(super) fn new(
        send: SendStream<Bytes>,
        receiver: Arc<Mutex<StreamReceiver>>,
        tunnel: Arc<ConnectionPermit>,
    ) -> Self {
        Self {
            send,
            receiver,
            unread: Bytes::new(),
            unreleased: 0,
            tunnel,
        }
    }

    /// Runs the future that `serve` creates for this stream, and merges the frames that arrive while that future does not
    /// read. The future must read from the stream in the caller's async task. The received data counts against `permit`.
    pub(crate) async fn serve<F: Future>(
        self,
        permit: &Arc<ConnectionPermit>,
        serve: impl FnOnce(Self) -> F,
    ) -> F::Output {
        let receiver = self.receiver.clone();
        // A TCP relay reserves the first part itself, for its blocked write.
        buffer_during(&receiver, permit, BLOCKED_WRITE_BYTES, pin!(serve(self))).await
    }

    /// Like [`Self::serve`], for a server that closes the stream without reading to its end. That would reset the stream,
    /// and the peer would discard the part of the last response that it has not delivered (RFC 9112, section 9.6).
    pub(crate) async fn serve_and_linger<F: Future<Output = ()>>(
        self,
        permit: &Arc<ConnectionPermit>,
        serve: impl FnOnce(Self) -> F,
    ) {
        let receiver = self.receiver.clone();
        self.serve(permit, serve).await;
        let discarding = poll_fn(|cx| {
            let mut receiver = lock(&receiver);
            while receiver.is_send_closed
                && let Ok(Some(chunk)) = ready!(receiver.poll_chunk(cx))
            {
                let _ = receiver.release(chunk.len()); // the next read reports a failed stream
            }
            Poll::Ready(())
        });
        let _ = tokio::time::timeout(LINGER_TIMEOUT, discarding).await;
    }

    /// Like [`Self::serve`], for a stream of length-prefixed datagrams.
    pub(crate) async fn serve_datagrams<F: Future>(
        self,
        permit: &Arc<ConnectionPermit>,
        serve: impl FnOnce(DatagramTunnel) -> F,
    ) -> F::Output {
        let receiver = self.receiver.clone();
        let datagrams = LengthDelimitedCodec::builder()
            .length_field_type::<u16>()
            .new_framed(self);
        buffer_during(&receiver, permit, 0, pin!(serve(datagrams))).await
    }

    /// Replaces [`Self::serve`] if the stream moves between async tasks. Data arrives only while the returned future runs.
    /// The caller accounts for the stream's flow control window.
    pub(crate) fn receive_separately(&self) -> impl Future<Output = ()> + use<> {
        receive_separately(self.receiver.clone())
    }

    /// Runs `work` before the stream is served. The data that arrives meanwhile counts against `permit`.
    pub(crate) async fn buffer_during<F: Future>(
        &self,
        permit: &Arc<ConnectionPermit>,
        work: Pin<&mut F>,
    ) -> F::Output {
        buffer_during(&self.receiver, permit, 0, work).await
    }

    fn send_chunk(&mut self, chunk: Bytes) -> io::Result<()> {
        let chunk = queued_chunk::reserve(chunk, &self.tunnel, ());
        self.send.send_data(chunk, false).map_err(io::Error::other)
    }

    /// Reads the next chunk of the stream into the buffer `unread`. At the end of the stream, the buffer
    /// stays empty.
    fn poll_unread(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.unread.is_empty() {
            match ready!(lock(&self.receiver).poll_chunk(cx))? {
                None => break,
                Some(part) => self.unread = part,
            }
        }
        Poll::Ready(Ok(()))
    }

    fn release(&mut self, bytes: usize) -> io::Result<()> {
        lock(&self.receiver).release(bytes)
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
        lock(&self.receiver).is_send_closed = true;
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

    fn take_buffered_chunk(&mut self, cx: &mut Context<'_>) -> Option<Bytes> {
        let chunk = lock(&self.receiver).take_buffered_chunk(cx)?;
        self.unreleased += chunk.len();
        Some(chunk)
    }

    fn poll_write_chunks(
        &mut self,
        cx: &mut Context<'_>,
        chunks: &mut VecDeque<Bytes>,
    ) -> Poll<io::Result<()>> {
        while let Some(part) = chunks.front_mut() {
            let length = ready!(self.poll_send_capacity(cx, part.len()))?;
            self.send_chunk(part.split_to(length))?;
            if part.is_empty() {
                chunks.pop_front();
            }
        }
        Poll::Ready(Ok(()))
    }
}

/// A tunnel stream to another node that carries length-prefixed datagrams.
pub(crate) type DatagramTunnel = Framed<TunnelStream, LengthDelimitedCodec>;

impl DatagramEndpoint for DatagramTunnel {
    async fn recv_datagram(&mut self) -> io::Result<Bytes> {
        let next = StreamExt::next(self).await;
        next.ok_or(io::ErrorKind::UnexpectedEof)?.map(Into::into)
    }

    async fn send_datagram(&mut self, datagram: Bytes) -> io::Result<()> {
        SinkExt::send(self, datagram).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::budget::testing::{large_budget, permit};
    use crate::inbound::connect::relay;
    use tokio::io::AsyncReadExt as _;
    use tokio::time::{sleep, timeout};

    /// Returns a stream with the flow control window `window`, whose peer sends `frames` and then closes it.
    async fn stream_that_receives(frames: Vec<Bytes>, window: u32) -> TunnelStream {
        let (near, far) = tokio::io::duplex(1 << 20);
        tokio::spawn(async move {
            let (mut requests, connection) = h2::client::handshake(far).await.expect("a connection");
            tokio::spawn(connection);
            let request = http::Request::connect("task:80").body(()).expect("a request");
            let (response, mut send) = requests.send_request(request, false).expect("a stream");
            let _response = response.await;
            for frame in frames {
                send.send_data(frame, false).expect("an open stream");
                sleep(Duration::from_millis(1)).await;
            }
            send.send_data(Bytes::new(), true).expect("an open stream");
            std::future::pending::<()>().await;
        });
        let mut connection = h2::server::Builder::new()
            .initial_window_size(window)
            .initial_connection_window_size(window)
            .handshake(near)
            .await
            .expect("a connection");
        let (request, mut respond) = connection.accept().await.expect("a stream").expect("no error");
        tokio::spawn(async move { connection.accept().await.map(drop) });
        let send = respond
            .send_response(http::Response::new(()), false)
            .expect("an open stream");
        TunnelStream::new(
            send,
            StreamReceiver::shared(request.into_body()),
            permit(&large_budget()),
        )
    }

    #[tokio::test(start_paused = true)]
    async fn many_small_frames_that_are_not_being_read_do_not_close_the_tunnel() {
        let small = |number: u8| Bytes::from(vec![number]);
        let frames: Vec<_> = (0..=255)
            .map(small)
            .chain([vec![7; 16 << 10].into(), small(1)])
            .collect();
        let expected = frames.concat();
        let stream = stream_that_receives(frames, 65_535).await;
        let permit = permit(&large_budget());
        let received = stream.serve(&permit, |mut stream| async move {
            sleep(Duration::from_secs(10)).await;
            let mut received = Vec::new();
            stream.read_to_end(&mut received).await.map(|_| received)
        });
        assert_eq!(received.await.expect("the tunnel stays open"), expected);
    }

    #[tokio::test(start_paused = true)]
    async fn relay_delivers_frames_in_order_and_counts_a_full_window_while_its_write_is_blocked() {
        const WINDOW: u32 = 1 << 20;
        let lengths = [100_000, 1, 16 << 10, 5_000, 300_000].repeat(8);
        let frame = |length| Bytes::from_iter((0..=250).cycle().take(length));
        let frames = Vec::from_iter(lengths.into_iter().map(frame));
        let expected = frames.concat();
        // Writes end within a chunk, between two chunks, and after several.
        for write_bytes in [1_000, 16 << 10, 40_000] {
            let stream = stream_that_receives(frames.clone(), WINDOW).await;
            let (mut socket, mut application) = tokio::io::duplex(write_bytes);
            let budget = large_budget();
            let permit = permit(&budget);
            let relaying = stream.serve(&permit, async |mut stream| {
                relay(&mut stream, &mut socket, &permit, std::future::pending()).await;
            });
            let reading = async move {
                sleep(Duration::from_secs(10)).await;
                let used_bytes = budget.limiter.used().bytes;
                assert!(used_bytes.abs_diff(WINDOW as usize) <= 128 << 10, "{used_bytes}");
                let mut received = Vec::new();
                application.read_to_end(&mut received).await.expect("no error");
                received
            };
            let both = timeout(Duration::from_secs(60), futures::future::join(relaying, reading));
            assert!(both.await.expect("the window reopens").1 == expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn received_data_that_is_not_being_read_counts_against_the_budget() {
        const WINDOW: u32 = 1 << 20;
        let stream = stream_that_receives(vec![vec![7; 4 << 20].into()], WINDOW).await;
        let budget = large_budget();
        let permit = permit(&budget);
        let before = budget.limiter.used().bytes;
        let used = stream.serve(&permit, async |_stream| {
            sleep(Duration::from_secs(10)).await;
            budget.limiter.used().bytes
        });
        assert_eq!(used.await - before, WINDOW as usize - BLOCKED_WRITE_BYTES);
    }
}
