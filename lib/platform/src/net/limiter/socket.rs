//! Measures the kernel's buffers of a socket. On cgroup v2, they count toward the memory limit of the process.
#![expect(unsafe_code, reason = "nix and rustix do not have the option `SO_MEMINFO`")]

use std::os::fd::{AsRawFd as _, BorrowedFd, RawFd};

use nix::libc;

/// A reference to a socket that does not keep it open. Its descriptor may be reused, so the socket is also identified
/// by its cookie, which the kernel never reuses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct WatchedSocket {
    descriptor: RawFd,
    cookie: [u32; 2],
}

impl WatchedSocket {
    /// Returns `None` if the descriptor is not a socket.
    pub(super) fn new(socket: BorrowedFd<'_>) -> Option<Self> {
        let descriptor = socket.as_raw_fd();
        let cookie = read_option(descriptor, libc::SO_COOKIE)?;
        Some(Self { descriptor, cookie })
    }

    /// Returns the memory of the socket's receive and send queues, or 0 if it is closed.
    pub(super) fn buffer_bytes(self) -> usize {
        let (receive_bytes, send_bytes) = queue_bytes(self.descriptor);
        let bytes = receive_bytes + send_bytes;
        if bytes > 0 && self.is_open() { bytes } else { 0 }
    }

    /// Returns whether the descriptor still refers to this socket.
    pub(super) fn is_open(self) -> bool {
        read_option::<2>(self.descriptor, libc::SO_COOKIE) == Some(self.cookie)
    }
}

/// Returns the memory of the data that the socket's peer has not acknowledged yet.
pub(super) fn send_queue_bytes(socket: BorrowedFd<'_>) -> usize {
    queue_bytes(socket.as_raw_fd()).1
}

/// Returns the memory of a socket's receive queue and of its send queue.
fn queue_bytes(descriptor: RawFd) -> (usize, usize) {
    // The order is that of `SK_MEMINFO_*` in sock_diag(7). TCP has a send queue, and UDP only packets in transit.
    let [received, _, in_transit, _, _, queued] =
        read_option::<6>(descriptor, libc::SO_MEMINFO).unwrap_or_default();
    (received as usize, in_transit.max(queued) as usize)
}

/// Reads the first `WORDS` words of a socket option.
fn read_option<const WORDS: usize>(descriptor: RawFd, option: libc::c_int) -> Option<[u32; WORDS]> {
    let mut value = [0_u32; WORDS];
    let mut length = libc::socklen_t::try_from(size_of_val(&value)).ok()?;
    let buffer = value.as_mut_ptr().cast::<libc::c_void>();
    // SAFETY: the kernel writes at most `length` bytes. The call does not affect the file, whichever one the descriptor
    // refers to by now.
    let result = unsafe { libc::getsockopt(descriptor, libc::SOL_SOCKET, option, buffer, &raw mut length) };
    (result == 0).then_some(value)
}
