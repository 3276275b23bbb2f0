//! The worker receives the tasks that managers assign to this node, has the launcher run them, and reports
//! their status.
//!
//! It is network-facing and unprivileged: anything that needs root is a request to `bulkhead-launcher`
//! ([`bulkhead_launcher_protocol::message`]). Decisions are pure functions ([`agent::plan`], [`agent::task_state`]), and the other
//! modules carry them out.
//!
//! [`proxy`] and [`proxy::mesh`] run in a separate process, `bulkhead-proxy`, which holds the tasks' keys but not
//! the node's. `proxy_client` configures it.

pub mod agent;
pub mod daemon;
pub mod image;
pub mod launcher_client;
pub mod logs;
pub mod proxy;
mod proxy_client;
pub mod session;

use std::sync::{Mutex, MutexGuard, PoisonError};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;

/// A bidirectional byte stream.
pub(crate) trait Duplex: AsyncRead + AsyncWrite + Send + Unpin + 'static {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> Duplex for T {}

/// Formats an error and its causes for logging.
pub(crate) fn error_chain(error: &dyn std::error::Error) -> String {
    let causes = std::iter::successors(error.source(), |cause| cause.source());
    causes.fold(error.to_string(), |text, cause| format!("{text}: {cause}"))
}

/// Locks a mutex, ignoring poisoning. Every update in this crate leaves the value consistent, so a panic
/// cannot corrupt it.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Stores a value and notifies the receivers only if it differs from the current one.
pub(crate) fn send_if_changed<T: PartialEq>(sender: &watch::Sender<T>, value: T) {
    sender.send_if_modified(|current| {
        let changed = *current != value;
        *current = value;
        changed
    });
}
