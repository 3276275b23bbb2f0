//! Configures the allocator of the manager's binary.
#![expect(
    unsafe_code,
    reason = "the mimalloc crate has no wrappers for these functions"
)]

use std::ffi::{c_int, c_long};
use std::time::Duration;

/// Zeroizes memory when it is freed, because secrets pass through TLS, HTTP/2 and protobuf buffers that we do
/// not control.
#[global_allocator]
static ALLOCATOR: zeroizing_alloc::ZeroAlloc<mimalloc::MiMalloc> =
    zeroizing_alloc::ZeroAlloc(mimalloc::MiMalloc);

/// Interval at which the manager returns its free memory to the kernel.
const MEMORY_RELEASE_INTERVAL: Duration = Duration::from_secs(10);
/// The value of `mi_option_arena_max_object_size` in mimalloc.h.
const MAX_ARENA_OBJECT_OPTION: c_int = 45;
/// mimalloc's default for that option.
const DEFAULT_MAX_ARENA_OBJECT_KIB: c_long = 2 << 20;
/// The size above which an allocation gets its own memory mapping. It is larger than any gRPC message, and smaller
/// than a segment of the Raft log.
const MAX_ARENA_OBJECT_KIB: c_long = 8 << 10;

// SAFETY: these are the signatures in mimalloc.h. Any thread may call `mi_collect` at any time.
unsafe extern "C" {
    safe fn mi_collect(force: bool);
    fn mi_option_get(option: c_int) -> c_long;
    fn mi_option_set(option: c_int, value: c_long);
}

/// Makes the allocator return a very large buffer to the kernel as soon as it is freed. Call it before any thread
/// is started.
///
/// The manager reads whole log segments at startup. By default, mimalloc reuses such a buffer for its 4 MiB pages, which
/// then stay resident even if they are almost empty.
pub(crate) fn unmap_large_buffers_when_freed() {
    // SAFETY: the process has only one thread, and mimalloc checks the option's range.
    let current = unsafe { mi_option_get(MAX_ARENA_OBJECT_OPTION) };
    // Any other value means that the environment sets the option, or that mimalloc has renumbered its options.
    if current == DEFAULT_MAX_ARENA_OBJECT_KIB {
        // SAFETY: the process has only one thread, and mimalloc checks the option's range.
        unsafe { mi_option_set(MAX_ARENA_OBJECT_OPTION, MAX_ARENA_OBJECT_KIB) };
    }
}

/// Returns free pages to the kernel periodically. mimalloc does so only while other pages are being freed, so an idle
/// manager would keep the memory of its last peak.
pub(crate) async fn release_free_memory() {
    loop {
        tokio::time::sleep(MEMORY_RELEASE_INTERVAL).await;
        mi_collect(true);
    }
}
