//! Lets a simulation replace the operating system for its own thread. Code on that thread then uses the
//! simulation's [`SimulatedOs`] for connections, listeners, time, random bytes and keys.
//!
//! This covers the dependencies that are not passed as parameters: sockets, TLS, keys and the random source.
//! The simulation injects the others, such as a daemon's clock, itself. No production binary enables this
//! module's feature. TLS still gets its own random bytes from the system.

use std::cell::RefCell;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::rc::Rc;

use futures::future::BoxFuture;
use tokio::sync::mpsc;

pub use crate::net::{AsyncByteStream, ListeningSocket};

/// A simulated operating system.
pub trait SimulatedOs {
    /// Listens at `IP:PORT` on the simulated host of the calling task.
    fn bind(&self, at: &str) -> BoxFuture<'static, io::Result<Box<dyn ListeningSocket>>>;
    /// Connects from the simulated host of the calling task.
    fn connect(&self, to: SocketAddr) -> BoxFuture<'static, io::Result<Box<dyn AsyncByteStream>>>;
    /// Listens on a local socket.
    fn listen_local(&self, path: &Path) -> io::Result<mpsc::Receiver<Box<dyn AsyncByteStream>>>;
    /// Connects to a local socket.
    fn connect_local(&self, path: &Path) -> io::Result<Box<dyn AsyncByteStream>>;
    /// Returns the simulated time, in milliseconds since 1970.
    fn wall_millis(&self) -> u64;
    /// Fills `buffer` with random bytes, which need not be cryptographically secure.
    fn fill(&self, buffer: &mut [u8]);
    /// Returns the next private key in PKCS#8, or `None` to generate a random one. This lets the simulation
    /// control values derived from keys, such as node ids.
    fn key(&self) -> Option<Vec<u8>>;
}

thread_local! {
    static WORLD: RefCell<Option<Rc<dyn SimulatedOs>>> = const { RefCell::new(None) };
}

/// A guard that uninstalls this thread's simulated operating system on drop.
#[derive(Debug)]
#[must_use = "the world is uninstalled when this is dropped"]
pub struct SimulatedOsGuard(());

/// Installs a simulated operating system for this thread.
pub fn install(world: Rc<dyn SimulatedOs>) -> SimulatedOsGuard {
    WORLD.set(Some(world));
    SimulatedOsGuard(())
}

impl Drop for SimulatedOsGuard {
    fn drop(&mut self) {
        WORLD.take();
    }
}

/// Returns this thread's simulated operating system, if one is installed.
pub fn world() -> Option<Rc<dyn SimulatedOs>> {
    WORLD.with_borrow(Clone::clone)
}
