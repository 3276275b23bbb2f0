//! A client's TCP connection, to which faults apply.

use super::{MAX_DELAYED, TrafficEffect, TrafficFaults};
use crate::inbound::connect::ProxiedStreamEndpoint;
use crate::stats::ServiceGraphEdge;
use bulkhead_platform::net::limiter::{ConnectionPermit, MemoryReservation};
use bulkhead_platform::sync::lock;
use bytes::{Bytes, BytesMut};
use std::collections::VecDeque;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep_until};

/// The size of a read whose data is delayed.
const DELAYED_CHUNK_BYTES: usize = 4 << 10;

/// A client's connection. The same async task must do both the reading and the writing.
#[derive(Debug)]
pub(crate) struct FaultableStream<S> {
    inner: S,
    /// `None` for an external client.
    link: Option<Box<ServiceLink>>,
}

/// The state of a connection between two services.
#[derive(Debug)]
struct ServiceLink {
    faults: Arc<TrafficFaults>,
    edge: ServiceGraphEdge,
    permit: Arc<ConnectionPermit>,
    /// The key of the connection's waker in `faults`, and a copy of that waker.
    key: u64,
    waker: Option<Waker>,
    /// What was read from the client, and when it is due. An empty chunk is the end of the stream.
    delayed: VecDeque<(Instant, io::Result<Bytes>, MemoryReservation)>,
    timer: Option<Pin<Box<Sleep>>>,
}

impl<S: ProxiedStreamEndpoint> FaultableStream<S> {
    pub(crate) fn new(
        inner: S,
        faults: &Arc<TrafficFaults>,
        edge: Option<ServiceGraphEdge>,
        permit: &Arc<ConnectionPermit>,
    ) -> Self {
        let link = edge.map(|edge| {
            Box::new(ServiceLink {
                faults: faults.clone(),
                edge,
                permit: permit.clone(),
                key: faults.next_waker_key.fetch_add(1, Ordering::Relaxed),
                waker: None,
                delayed: VecDeque::new(),
                timer: None,
            })
        });
        Self { inner, link }
    }

    /// Waits until the connection is not cut, and returns the delay of the client's data.
    fn poll_open(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Duration>> {
        let Some(link) = self.link.as_deref_mut() else {
            return Poll::Ready(Ok(Duration::ZERO));
        };
        // The waker is stored before the faults are read, so no change is missed.
        if !link
            .waker
            .as_ref()
            .is_some_and(|waker| waker.will_wake(cx.waker()))
        {
            link.waker = Some(cx.waker().clone());
            lock(&link.faults.wakers).insert(link.key, cx.waker().clone());
        }
        loop {
            match link.faults.effect(&link.edge) {
                None => return Poll::Ready(Ok(Duration::ZERO)),
                Some(TrafficEffect::Delay(delay)) => return Poll::Ready(Ok(delay)),
                Some(TrafficEffect::Cut(until)) => ready!(link.poll_timer(cx, until)),
                Some(TrafficEffect::Reset) => {
                    self.inner.reset();
                    return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
                }
            }
        }
    }

    /// Returns up to `limit` bytes of delayed data once they are due, or `None` if the caller must read from the client.
    /// Reading continues meanwhile, so that the delays of consecutive chunks do not add up.
    fn poll_delayed(&mut self, cx: &mut Context<'_>, limit: usize) -> Poll<io::Result<Option<Bytes>>> {
        let delay = ready!(self.poll_open(cx))?;
        let link = self.link.as_deref_mut();
        let Some(link) = link.filter(|link| !delay.is_zero() || !link.delayed.is_empty()) else {
            return Poll::Ready(Ok(None));
        };
        while !delay.is_zero()
            && link.may_read_ahead()
            && let Poll::Ready(chunk) =
                self.inner
                    .poll_read_chunk(cx, &mut BytesMut::new(), DELAYED_CHUNK_BYTES)
        {
            let memory = link.permit.reserve_buffer(chunk.as_ref().map_or(0, Bytes::len));
            link.delayed.push_back((Instant::now() + delay, chunk, memory));
        }
        let Some(due) = link.delayed.front().map(|(due, ..)| *due) else {
            return Poll::Pending;
        };
        ready!(link.poll_timer(cx, due));
        let (_, chunk, memory) = link.delayed.pop_front().expect("the queue has a chunk");
        let mut chunk = chunk?;
        if chunk.len() > limit {
            link.delayed.push_front((due, Ok(chunk.split_off(limit)), memory));
        }
        Poll::Ready(Ok(Some(chunk)))
    }
}

impl ServiceLink {
    fn may_read_ahead(&self) -> bool {
        match self.delayed.back() {
            None => true,
            Some((_, Ok(chunk), _)) => !chunk.is_empty() && self.delayed.len() < MAX_DELAYED,
            Some((_, Err(_), _)) => false,
        }
    }

    fn poll_timer(&mut self, cx: &mut Context<'_>, deadline: Instant) -> Poll<()> {
        let timer = self.timer.get_or_insert_with(|| Box::pin(sleep_until(deadline)));
        if timer.deadline() != deadline {
            timer.as_mut().reset(deadline);
        }
        timer.as_mut().poll(cx)
    }
}

impl Drop for ServiceLink {
    fn drop(&mut self) {
        lock(&self.faults.wakers).remove(&self.key);
    }
}

impl<S: ProxiedStreamEndpoint> AsyncRead for FaultableStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match ready!(self.poll_delayed(cx, buffer.remaining()))? {
            Some(chunk) => {
                buffer.put_slice(&chunk);
                Poll::Ready(Ok(()))
            }
            None => Pin::new(&mut self.inner).poll_read(cx, buffer),
        }
    }
}

impl<S: ProxiedStreamEndpoint> AsyncWrite for FaultableStream<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        ready!(self.poll_open(cx))?;
        Pin::new(&mut self.inner).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_open(cx))?;
        Pin::new(&mut self.inner).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.inner.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_open(cx))?;
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_open(cx))?;
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}

impl<S: ProxiedStreamEndpoint> ProxiedStreamEndpoint for FaultableStream<S> {
    fn reset(&mut self) {
        self.inner.reset();
    }

    fn poll_reachable(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.poll_open(cx).map(drop)
    }

    fn poll_read_chunk(
        &mut self,
        cx: &mut Context<'_>,
        buffer: &mut BytesMut,
        size: usize,
    ) -> Poll<io::Result<Bytes>> {
        match ready!(self.poll_delayed(cx, size))? {
            Some(chunk) => Poll::Ready(Ok(chunk)),
            None => self.inner.poll_read_chunk(cx, buffer, size),
        }
    }
}
