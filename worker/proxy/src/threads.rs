//! The threads that forward traffic. Each has its own single-threaded runtime.
//!
//! A message passes through several async tasks, such as those of a stream and of its tunnel. A work-stealing runtime
//! wakes a second thread for many of these steps, which costs more than the step. Here a connection stays on one thread,
//! together with its sockets and the async tasks that it spawns.

use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::net::TcpStream;
use tokio::runtime::{Builder, Handle};

/// The number of forwarding threads.
const THREAD_COUNT: usize = 2;

/// The runtimes of the forwarding threads. The threads run until the process exits.
#[derive(Debug)]
pub(crate) struct ForwardingThreads {
    runtimes: Vec<Handle>,
    next: AtomicUsize,
}

impl ForwardingThreads {
    /// Starts the threads. They inherit the sandbox of the calling thread.
    pub(crate) fn start() -> io::Result<Self> {
        let start_thread = |_| {
            let runtime = Builder::new_current_thread().enable_all().build()?;
            let handle = runtime.handle().clone();
            let thread = std::thread::Builder::new().name("forwarding".into());
            thread.spawn(move || runtime.block_on(std::future::pending::<()>()))?;
            Ok(handle)
        };
        let runtimes = (0..THREAD_COUNT).map(start_thread).collect::<io::Result<_>>()?;
        Ok(Self::new(runtimes))
    }

    /// Returns a set that consists only of the caller's runtime, whose clock a test can pause.
    #[cfg(any(test, feature = "testing"))]
    pub(crate) fn current() -> Self {
        Self::new(vec![Handle::current()])
    }

    fn new(runtimes: Vec<Handle>) -> Self {
        Self {
            runtimes,
            next: AtomicUsize::new(0),
        }
    }

    /// Waits until every thread has run an async task, which shows that none hangs.
    pub(crate) async fn ping(&self) {
        for runtime in &self.runtimes {
            drop(runtime.spawn(async {}).await);
        }
    }

    pub(crate) fn runtimes(&self) -> &[Handle] {
        &self.runtimes
    }

    /// Returns the runtimes in round-robin order.
    pub(crate) fn next_runtime(&self) -> &Handle {
        &self.runtimes[self.next.fetch_add(1, Ordering::Relaxed) % self.runtimes.len()]
    }
}

/// Registers a connection with the calling thread's runtime, instead of the runtime that accepted it.
pub(crate) fn adopt(stream: TcpStream) -> io::Result<TcpStream> {
    TcpStream::from_std(stream.into_std()?)
}
