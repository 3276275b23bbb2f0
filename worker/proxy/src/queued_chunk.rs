//! Counts data that waits in the send queue of an HTTP library against a connection's permit.

use bulkhead_platform::net::limiter::{ConnectionPermit, MemoryReservation};
use bytes::Bytes;
use std::sync::Arc;

/// The memory of a queued chunk in addition to its data.
const CHUNK_OVERHEAD_BYTES: usize = 256;

struct QueuedChunk<G> {
    data: Bytes,
    _reservation: MemoryReservation,
    _guard: G,
}

impl<G> AsRef<[u8]> for QueuedChunk<G> {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

/// Wraps `data` without copying it. Its memory counts against `permit`, and `guard` is kept alive, until the
/// HTTP library has written and dropped the returned buffer.
pub(crate) fn reserve(data: Bytes, permit: &Arc<ConnectionPermit>, guard: impl Send + 'static) -> Bytes {
    Bytes::from_owner(QueuedChunk {
        _reservation: permit.reserve_buffer(data.len() + CHUNK_OVERHEAD_BYTES),
        data,
        _guard: guard,
    })
}
