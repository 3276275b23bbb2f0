//! The share of a limiter's budget that one connection holds.

use std::future::poll_fn;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};

use futures::task::AtomicWaker;

use super::ledger::{ConnectionId, ConnectionUsage};
use super::{Client, ConnectionLimiter, Resources};
use crate::sync::lock;

/// The granularity with which a connection reports its reserved memory to the connection limiter. Smaller
/// changes usually take no lock. The limiter's budget must leave room for the unreported remainder.
const ACCOUNTING_UNIT_BYTES: usize = 64 << 10;

/// The signal with which a limiter closes a connection. It wakes one async task.
#[derive(Debug, Default)]
pub(super) struct ConnectionCloseSignal {
    closed: AtomicBool,
    task: AtomicWaker,
}

impl ConnectionCloseSignal {
    pub(super) fn close(&self) {
        self.closed.store(true, Ordering::Release);
        self.task.wake();
    }
}

/// A connection's right to use resources. Dropping the permit returns them to the limiter.
///
/// The limiter can close the connection at any time, so the connection's async task must use
/// [`ConnectionPermit::run_until_closed`] or a [`super::RemotelyClosableStream`].
#[derive(Debug)]
pub struct ConnectionPermit {
    registration: Mutex<(ConnectionLimiter, ConnectionId)>,
    signal: Arc<ConnectionCloseSignal>,
    active: AtomicBool,
    established: AtomicBool,
    state_bytes: AtomicUsize,
    buffered_bytes: AtomicUsize,
}

impl ConnectionPermit {
    pub(super) fn new(
        limiter: ConnectionLimiter,
        id: ConnectionId,
        signal: Arc<ConnectionCloseSignal>,
    ) -> Self {
        Self {
            registration: Mutex::new((limiter, id)),
            signal,
            active: AtomicBool::default(),
            established: AtomicBool::default(),
            state_bytes: AtomicUsize::default(),
            buffered_bytes: AtomicUsize::default(),
        }
    }

    /// Tells the connection's async task to close the connection.
    pub fn close(&self) {
        self.signal.close();
    }

    pub fn is_closed(&self) -> bool {
        self.signal.closed.load(Ordering::Acquire)
    }

    /// Runs the future `serving`, and cancels it when the limiter closes the connection. Only one async task
    /// may call this at a time.
    pub fn run_until_closed<F: Future<Output = ()>>(self: Arc<Self>, serving: F) -> impl Future<Output = ()> {
        // An async function would store `serving` twice, which doubles the memory of an idle connection.
        let mut serving = Box::pin(serving);
        poll_fn(move |cx| match self.poll_closed(cx) {
            Poll::Ready(()) => Poll::Ready(()),
            Poll::Pending => serving.as_mut().poll(cx),
        })
    }

    pub(super) fn poll_closed(&self, cx: &Context<'_>) -> Poll<()> {
        // Register the waker first, so that a concurrent close is not missed.
        self.signal.task.register(cx.waker());
        if self.is_closed() {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    }

    /// Returns whether the client sent data since the last call.
    pub fn take_activity(&self) -> bool {
        self.active.swap(false, Ordering::Relaxed)
    }

    pub fn record_activity(&self) {
        self.active.store(true, Ordering::Relaxed);
    }

    /// Marks the connection as established, because it has received a response. The limiter gives established
    /// connections the same share as new ones. A flood of idle connections therefore cannot evict all
    /// established connections, however many addresses it uses.
    pub fn establish(&self) {
        if !self.established.load(Ordering::Relaxed) {
            self.established.store(true, Ordering::Relaxed);
            let (limiter, id) = &*lock(&self.registration);
            limiter.change(|ledger| ledger.establish(*id));
        }
    }

    /// Counts the connection against another client or limiter, for example after the client has authenticated. This
    /// closes the connection if the new limiter rejects it.
    pub fn transfer(&self, to: &ConnectionLimiter, client: Client) {
        let (limiter, id) = &mut *lock(&self.registration);
        if let Some((_, usage, signal)) = limiter.change(|ledger| ledger.remove(*id)) {
            *id = to.change(|ledger| ledger.insert(client, usage, signal));
            *limiter = to.clone();
        }
    }

    /// Changes the resources that the connection uses for the rest of its life.
    pub fn change_cost(&self, change: impl FnOnce(&mut Resources)) {
        self.update(|usage| change(&mut usage.cost));
    }

    /// Reserves memory from the connection limiter for the state of a request, such as its headers.
    pub fn reserve_state(self: &Arc<Self>, bytes: usize) -> MemoryReservation {
        MemoryReservation::new(self.clone(), MemoryPurpose::State, bytes)
    }

    /// Reserves memory from the connection limiter for buffered data that the receiver has not read yet. See
    /// [`ConnectionLimiter::close_stalled`].
    pub fn reserve_buffer(self: &Arc<Self>, bytes: usize) -> MemoryReservation {
        MemoryReservation::new(self.clone(), MemoryPurpose::Buffer, bytes)
    }

    fn update(&self, update: impl FnOnce(&mut ConnectionUsage)) {
        let (limiter, id) = &*lock(&self.registration);
        limiter.change(|ledger| ledger.update(*id, update));
    }

    fn report_reservations(&self) {
        let whole_units = |bytes: &AtomicUsize| {
            bytes.load(Ordering::Relaxed) / ACCOUNTING_UNIT_BYTES * ACCOUNTING_UNIT_BYTES
        };
        // The counters are read under the limiter's lock, so the last of concurrent reports is correct.
        self.update(|usage| {
            usage.state_bytes = whole_units(&self.state_bytes);
            usage.buffered_bytes = whole_units(&self.buffered_bytes);
        });
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        let (limiter, id) = &*lock(&self.registration);
        limiter.change(|ledger| ledger.remove(*id));
    }
}

#[derive(Debug, Clone, Copy)]
enum MemoryPurpose {
    State,
    Buffer,
}

/// Memory that counts against a connection until this value is dropped. A reservation never fails: if it exceeds the
/// budget, the limiter closes a connection, possibly this one.
#[derive(Debug)]
pub struct MemoryReservation {
    permit: Arc<ConnectionPermit>,
    memory_use: MemoryPurpose,
    bytes: usize,
}

impl MemoryReservation {
    fn new(permit: Arc<ConnectionPermit>, memory_use: MemoryPurpose, bytes: usize) -> Self {
        let mut reservation = Self {
            permit,
            memory_use,
            bytes: 0,
        };
        reservation.resize(bytes);
        reservation
    }

    /// Changes the amount of reserved memory.
    pub fn resize(&mut self, bytes: usize) {
        // The difference wraps if the reservation shrinks, and adding it wraps back.
        let difference = bytes.wrapping_sub(std::mem::replace(&mut self.bytes, bytes));
        if difference == 0 {
            return;
        }
        let total = match self.memory_use {
            MemoryPurpose::State => &self.permit.state_bytes,
            MemoryPurpose::Buffer => &self.permit.buffered_bytes,
        };
        let before = total.fetch_add(difference, Ordering::Relaxed);
        if before / ACCOUNTING_UNIT_BYTES != before.wrapping_add(difference) / ACCOUNTING_UNIT_BYTES {
            self.permit.report_reservations();
        }
    }
}

impl Drop for MemoryReservation {
    fn drop(&mut self) {
        self.resize(0);
    }
}
