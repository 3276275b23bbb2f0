//! Configures the heap, and measures the proxy's buffers, because the budget only estimates them.
//!
//! A client can make an estimate wrong. For example, a small HTTP/2 frame that waits for a reader keeps the whole read
//! buffer allocated in which it arrived.
#![expect(
    unsafe_code,
    reason = "a wrapper around the global allocator, and a call that configures it"
)]

use nix::libc;
use std::alloc::{GlobalAlloc, Layout};
use std::sync::atomic::{AtomicUsize, Ordering};

/// The size of the smallest allocation that is counted. Smaller ones are so frequent that counting would slow the proxy.
const MIN_BUFFER_BYTES: usize = 4 << 10;
/// The free memory that each thread's heap may keep. It covers the buffers of a few streams' flow control windows.
const RETAINED_BYTES: libc::c_int = 4 << 20;
/// The size of the smallest allocation that gets its own memory mapping. It is larger than any buffer for traffic.
const MIN_MAPPED_BYTES: libc::c_int = 1 << 20;

/// Makes the C library's allocator reuse the buffers of a bulk transfer.
///
/// By default, it returns them to the kernel whenever a stream has caught up, and the page faults for the next buffers
/// cost more than the encryption.
pub fn retain_freed_buffers() {
    for (parameter, bytes) in [
        (libc::M_TRIM_THRESHOLD, RETAINED_BYTES),
        (libc::M_MMAP_THRESHOLD, MIN_MAPPED_BYTES),
    ] {
        // SAFETY: the function takes only integers, and ignores a value that is out of range.
        unsafe { libc::mallopt(parameter, bytes) };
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

    fn count(&self, allocation: *mut u8, layout: Layout) -> *mut u8 {
        if layout.size() >= MIN_BUFFER_BYTES && !allocation.is_null() {
            self.buffer_bytes.fetch_add(layout.size(), Ordering::Relaxed);
        }
        allocation
    }
}

// SAFETY: every method passes its arguments to `A` unchanged, and returns the result of `A`. The default `realloc`
// calls `alloc` and `dealloc`.
unsafe impl<A: GlobalAlloc> GlobalAlloc for CountingAllocator<A> {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller guarantees the same preconditions.
        self.count(unsafe { self.allocator.alloc(layout) }, layout)
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller guarantees the same preconditions.
        self.count(unsafe { self.allocator.alloc_zeroed(layout) }, layout)
    }

    unsafe fn dealloc(&self, allocation: *mut u8, layout: Layout) {
        if layout.size() >= MIN_BUFFER_BYTES {
            self.buffer_bytes.fetch_sub(layout.size(), Ordering::Relaxed);
        }
        // SAFETY: the caller guarantees that this allocator, and therefore `A`, returned the allocation for `layout`.
        unsafe { self.allocator.dealloc(allocation, layout) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_allocation_is_counted_until_it_is_freed() {
        let allocator = CountingAllocator::new(std::alloc::System);
        for (size, counted) in [(MIN_BUFFER_BYTES - 1, 0), (MIN_BUFFER_BYTES, MIN_BUFFER_BYTES)] {
            let layout = Layout::array::<u8>(size).expect("a small size");
            // SAFETY: the size is not zero.
            let allocation = unsafe { allocator.alloc(layout) };
            assert_eq!((allocation.is_null(), allocator.buffer_bytes()), (false, counted));
            // SAFETY: this allocator has just returned the allocation for the same layout.
            unsafe { allocator.dealloc(allocation, layout) };
            assert_eq!(allocator.buffer_bytes(), 0);
        }
    }
}
