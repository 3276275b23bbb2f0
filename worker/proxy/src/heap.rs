//! Configures the heap.
#![expect(unsafe_code, reason = "a call that configures the allocator")]

use nix::libc;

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
