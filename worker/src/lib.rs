//! The worker: takes the tasks that managers assign to this node, has the launcher run them, and reports.
//!
//! It speaks to the network and has no privilege; whatever needs root is a request to `bulkhead-launcher`
//! ([`bulkhead_launcher::message`]). What decides is pure ([`agent::plan`], [`task`]); the rest carries it out.
//!
//! [`proxy`] and [`calls`] are another program, `bulkhead-proxy`, which has the tasks' keys and not the node's; `carrier` tells it what to do.

pub mod agent;
pub mod calls;
mod carrier;
pub mod config;
mod description;
mod exec;
pub mod image;
mod keep;
pub mod launched;
mod link;
mod local;
mod logs;
mod member;
pub mod onward;
pub mod program;
pub mod proxy;
pub mod records;
pub mod runtime;
mod secrets;
pub mod session;
mod task;
mod upkeep;

use std::sync::{Mutex, MutexGuard, PoisonError};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;

/// A connection of any kind: bytes both ways.
pub(crate) trait Duplex: AsyncRead + AsyncWrite + Send + Unpin + 'static {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> Duplex for T {}

/// An error with its causes, for the log.
pub(crate) fn chain(error: &dyn std::error::Error) -> String {
    let causes = std::iter::successors(error.source(), |cause| cause.source());
    causes.fold(error.to_string(), |text, cause| format!("{text}: {cause}"))
}

/// Locks a mutex. Every value under one here is whole after each change, so a panic elsewhere does not spoil it.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Wakes those who watch a value, where it is another one.
pub(crate) fn tell<T: PartialEq>(to: &watch::Sender<T>, now: T) {
    to.send_if_modified(|known| {
        let news = *known != now;
        *known = now;
        news
    });
}
