//! The wall clocks and the warnings of the simulated machines.
//!
//! TLS and the logs reach the operating system without a parameter that names the machine. Each machine has its own
//! Tokio runtime, so the current runtime identifies it.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::io;
use std::rc::Rc;

use tokio::runtime::{Handle, Id};
use tracing_subscriber::util::SubscriberInitExt as _;

/// The number of different warnings that are kept for each machine.
const MAX_WARNINGS: usize = 6;

thread_local! {
    /// The sum of the steps that all wall clocks have made, in milliseconds.
    static SHARED_STEPS_MS: Cell<i64> = const { Cell::new(0) };
    static HOSTS: RefCell<Vec<(Id, Rc<SimHost>)>> = const { RefCell::new(Vec::new()) };
}

/// The part of the simulated operating system that each machine has for itself.
#[derive(Debug, Default)]
pub(crate) struct SimHost {
    /// How far this machine's wall clock is ahead of the others.
    pub(crate) clock_ahead_ms: Cell<i64>,
    /// The latest warnings and errors of its daemon, oldest first. See [`collect_warnings`].
    pub(crate) warnings: RefCell<VecDeque<String>>,
}

impl SimHost {
    /// Makes this the machine of all tasks in the current runtime. A restarted machine has a new runtime.
    pub(crate) fn attach(self: &Rc<Self>) {
        HOSTS.with_borrow_mut(|hosts| {
            hosts.retain(|(_, host)| !Rc::ptr_eq(host, self));
            hosts.push((Handle::current().id(), self.clone()));
        });
    }

    fn current() -> Option<Rc<Self>> {
        let runtime = Handle::try_current().ok()?.id();
        HOSTS.with_borrow(|hosts| {
            let attached = hosts.iter().find(|(id, _)| *id == runtime);
            attached.map(|(_, host)| host.clone())
        })
    }
}

/// Forgets the machines and the clock steps of this thread's previous run.
pub(super) fn reset() {
    SHARED_STEPS_MS.set(0);
    HOSTS.with_borrow_mut(Vec::clear);
}

/// Steps the wall clocks of all machines and clients. No timer fires.
pub(crate) fn step_all_clocks(step_ms: i64) {
    SHARED_STEPS_MS.set(SHARED_STEPS_MS.get() + step_ms);
}

/// Returns how far the calling machine's wall clock has been stepped.
pub(super) fn wall_offset_ms() -> i64 {
    SHARED_STEPS_MS.get() + SimHost::current().map_or(0, |host| host.clock_ahead_ms.get())
}

/// Replaces this thread's log with [`SimHost::warnings`], until the result is dropped.
pub(crate) fn collect_warnings() -> impl Sized {
    tracing_subscriber::fmt()
        .with_env_filter("warn,openraft=off")
        .with_writer(|| WarningWriter)
        .with_ansi(false)
        .without_time()
        .finish()
        .set_default()
}

/// A writer that receives one log line in each call.
struct WarningWriter;

impl io::Write for WarningWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if let Some(host) = SimHost::current() {
            let line = String::from_utf8_lossy(bytes).trim().to_owned();
            let mut warnings = host.warnings.borrow_mut();
            warnings.retain(|earlier| *earlier != line);
            if warnings.len() == MAX_WARNINGS {
                warnings.pop_front();
            }
            warnings.push_back(line);
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_error_of_one_machine_is_visible_only_in_its_runtime() {
        let runtime = || {
            tokio::runtime::Builder::new_current_thread()
                .build()
                .expect("a runtime")
        };
        let (own, other) = (runtime(), runtime());
        let host = Rc::new(SimHost::default());
        host.clock_ahead_ms.set(-7);
        reset();
        own.block_on(async { host.attach() });
        step_all_clocks(100);
        assert_eq!(own.block_on(async { wall_offset_ms() }), 93);
        assert_eq!(other.block_on(async { wall_offset_ms() }), 100);
        reset();
        assert_eq!(own.block_on(async { wall_offset_ms() }), 0);
    }
}
