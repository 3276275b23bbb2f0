//! Measures the buffers on the heap, in total and for each connection.
//!
//! A client can make an estimate wrong. For example, HTTP/2 flow control does not cover trailers, and a small frame that
//! waits for a reader keeps the whole read buffer allocated in which it arrived. Each large allocation therefore records
//! the connection whose async task made it, and counts against that connection until any thread frees it.
#![expect(unsafe_code, reason = "a wrapper around the global allocator")]

use std::alloc::{GlobalAlloc, Layout};
use std::cell::Cell;
use std::future::poll_fn;
use std::ptr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The size of the smallest allocation that is counted. Smaller ones are so frequent that counting them would be slow.
const MIN_BUFFER_BYTES: usize = 4 << 10;

thread_local! {
    /// The account of the connection that this thread is serving, or null.
    static CURRENT_ACCOUNT: Cell<*const HeapAccount> = const { Cell::new(ptr::null()) };
}

/// The size of the buffers that one connection has allocated. It stays zero unless the global allocator is a
/// [`CountingAllocator`]. Clones share the count.
#[derive(Debug, Clone, Default)]
pub struct HeapAccount(Arc<AtomicUsize>);

impl HeapAccount {
    /// Runs `future`, and counts the buffers that it allocates.
    pub fn track<F: Future>(self, future: F) -> impl Future<Output = F::Output> {
        let mut future = Box::pin(future);
        poll_fn(move |cx| self.enter(|| future.as_mut().poll(cx)))
    }

    /// Calls `work`, and counts the buffers that it allocates on this thread.
    pub(super) fn enter<R>(&self, work: impl FnOnce() -> R) -> R {
        let _previous = PreviousAccount(CURRENT_ACCOUNT.replace(ptr::from_ref(self)));
        work()
    }

    pub(super) fn bytes(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }
}

/// A guard that makes an account the current one again, also after a panic.
struct PreviousAccount(*const HeapAccount);

impl Drop for PreviousAccount {
    fn drop(&mut self) {
        CURRENT_ACCOUNT.set(self.0);
    }
}

/// An allocator that counts the bytes in the large allocations of the allocator `A`.
#[derive(Debug)]
pub struct CountingAllocator<A> {
    allocator: A,
    buffer_bytes: AtomicUsize,
}

impl<A> CountingAllocator<A> {
    /// Wraps `allocator`.
    pub const fn new(allocator: A) -> Self {
        Self {
            allocator,
            buffer_bytes: AtomicUsize::new(0),
        }
    }

    /// Returns the total size of the large allocations that exist now.
    pub fn buffer_bytes(&self) -> usize {
        self.buffer_bytes.load(Ordering::Relaxed)
    }

    /// Counts an allocation of `layout`, and stores its account behind it.
    ///
    /// # Safety
    /// `allocation` must be null, or a new allocation of `with_account(layout)`.
    unsafe fn count(&self, allocation: *mut u8, layout: Layout) -> *mut u8 {
        if allocation.is_null() {
            return allocation;
        }
        // SAFETY: the pointer is not null only during a call of `HeapAccount::enter`, which borrows the account.
        let account: Option<HeapAccount> = unsafe { CURRENT_ACCOUNT.get().as_ref() }.cloned();
        self.buffer_bytes.fetch_add(layout.size(), Ordering::Relaxed);
        if let Some(account) = &account {
            account.0.fetch_add(layout.size(), Ordering::Relaxed);
        }
        // SAFETY: the caller guarantees that the allocation has room for the account.
        unsafe { account_slot(allocation, layout).write_unaligned(account) };
        allocation
    }
}

/// Returns `layout` with room for an account at its end, or `None` if such an allocation is not counted.
fn with_account(layout: Layout) -> Option<Layout> {
    if layout.size() < MIN_BUFFER_BYTES {
        return None;
    }
    let size = layout.size() + size_of::<Option<HeapAccount>>();
    Layout::from_size_align(size, layout.align()).ok()
}

fn account_slot(allocation: *mut u8, layout: Layout) -> *mut Option<HeapAccount> {
    allocation.wrapping_add(layout.size()).cast()
}

// SAFETY: every allocation comes from `A` with the requested alignment and at least the requested size, and returns to `A`
// with the same layout. The default `realloc` calls `alloc` and `dealloc`.
unsafe impl<A: GlobalAlloc> GlobalAlloc for CountingAllocator<A> {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        let extended = with_account(layout);
        // SAFETY: the caller guarantees that the size is not zero.
        let allocation = unsafe { self.allocator.alloc(extended.unwrap_or(layout)) };
        if extended.is_none() {
            return allocation;
        }
        // SAFETY: the allocation is new, and has the extended layout.
        unsafe { self.count(allocation, layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        let extended = with_account(layout);
        // SAFETY: the caller guarantees that the size is not zero.
        let allocation = unsafe { self.allocator.alloc_zeroed(extended.unwrap_or(layout)) };
        if extended.is_none() {
            return allocation;
        }
        // SAFETY: the allocation is new, and has the extended layout.
        unsafe { self.count(allocation, layout) }
    }

    unsafe fn dealloc(&self, allocation: *mut u8, layout: Layout) {
        let extended = with_account(layout);
        if extended.is_some() {
            // SAFETY: `count` has written the account, and each allocation is freed only once.
            let account = unsafe { account_slot(allocation, layout).read_unaligned() };
            self.buffer_bytes.fetch_sub(layout.size(), Ordering::Relaxed);
            if let Some(account) = account {
                account.0.fetch_sub(layout.size(), Ordering::Relaxed);
            }
        }
        // SAFETY: the caller guarantees that this allocator returned the allocation, so `A` did for this layout.
        unsafe { self.allocator.dealloc(allocation, extended.unwrap_or(layout)) }
    }
}

#[cfg(test)]
mod tests {
    use std::alloc::System;

    use super::*;
    use crate::net::limiter::{Account, Client, ConnectionLimiter, Resources};

    #[test]
    fn large_allocation_is_counted_until_it_is_freed() {
        let (allocator, account) = (CountingAllocator::new(System), HeapAccount::default());
        for (size, counted) in [
            (MIN_BUFFER_BYTES - 1, 0),
            (MIN_BUFFER_BYTES + 1, MIN_BUFFER_BYTES + 1),
        ] {
            let layout = Layout::array::<u8>(size).expect("a small size");
            // SAFETY: the size is not zero.
            let allocate = || unsafe { allocator.alloc(layout) };
            let allocations = [account.enter(allocate), allocate()];
            assert_eq!(
                (allocator.buffer_bytes(), account.bytes()),
                (2 * counted, counted)
            );
            for allocation in allocations {
                assert!(!allocation.is_null());
                // SAFETY: this allocator has just returned the allocation for the same layout.
                unsafe { allocator.dealloc(allocation, layout) };
            }
            assert_eq!((allocator.buffer_bytes(), account.bytes()), (0, 0));
        }
    }

    #[tokio::test]
    async fn connection_that_exceeds_its_estimate_is_closed_and_not_one_that_has_reserved_more() {
        const BUDGET_BYTES: usize = 1 << 20;
        let capacity = Resources {
            descriptors: 10,
            bytes: BUDGET_BYTES,
        };
        let limiter = ConnectionLimiter::new("test", capacity);
        let permits = [1, 1, 2].map(|process| {
            let client = Client::new(&[Account::Process(process)]);
            limiter.admit(client, Resources::connections(1)).expect("room")
        });
        let _download = permits[2].reserve_buffer(BUDGET_BYTES / 4);

        let allocator = CountingAllocator::new(System);
        let layout = Layout::array::<u8>(BUDGET_BYTES).expect("a small size");
        let allocation = Cell::new(ptr::null_mut::<u8>());
        let attack = async {
            // SAFETY: the size is not zero.
            let buffer = unsafe { allocator.alloc(layout) };
            allocation.set(buffer);
        };
        permits[0].clone().run_until_closed(attack).await;
        assert!(limiter.measure().await.has_closed_connections);
        assert_eq!(
            permits.each_ref().map(|permit| permit.is_closed()),
            [true, false, false]
        );
        // SAFETY: this allocator has returned the allocation for the same layout.
        unsafe { allocator.dealloc(allocation.get(), layout) };
    }
}
