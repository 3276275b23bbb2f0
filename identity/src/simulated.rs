//! Lets a simulation replace the system for its own thread: code on that thread then connects, listens, reads the time, draws
//! random bytes and makes keys in the simulation's [`World`].
//!
//! It covers what is not passed as a parameter: sockets, TLS, keys and the random source. What is passed as one, like a program's
//! clock, the simulation passes itself. No program turns on the feature that compiles this module. The random bytes that TLS
//! itself draws still come from the system.

use std::cell::RefCell;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::rc::Rc;

use futures::future::BoxFuture;
use tokio::sync::mpsc;

pub use crate::net::{Accept, Io};

/// What a simulation puts in the system's place.
pub trait World {
    /// Listens at `IP:PORT`, as whichever machine runs now.
    fn bind(&self, at: &str) -> BoxFuture<'static, io::Result<Box<dyn Accept>>>;
    /// Connects, as whichever machine runs now.
    fn connect(&self, to: SocketAddr) -> BoxFuture<'static, io::Result<Box<dyn Io>>>;
    /// Listens on a local socket.
    fn listen_local(&self, path: &Path) -> io::Result<mpsc::Receiver<Box<dyn Io>>>;
    /// Connects to a local socket.
    fn connect_local(&self, path: &Path) -> io::Result<Box<dyn Io>>;
    /// Milliseconds since 1970.
    fn wall_millis(&self) -> u64;
    /// Random bytes, which need not be fit for keys.
    fn fill(&self, buffer: &mut [u8]);
    /// The next private key, PKCS#8; one that nobody knows where there is none. What follows from keys, like the ids of nodes,
    /// is then the simulation's to say.
    fn key(&self) -> Option<Vec<u8>>;
}

thread_local! {
    static WORLD: RefCell<Option<Rc<dyn World>>> = const { RefCell::new(None) };
}

/// Takes the world down again when it is dropped.
#[derive(Debug)]
#[must_use = "the world is taken down when this is dropped"]
pub struct Up(());

/// Puts a world up for this thread.
pub fn put_up(world: Rc<dyn World>) -> Up {
    WORLD.set(Some(world));
    Up(())
}

impl Drop for Up {
    fn drop(&mut self) {
        WORLD.take();
    }
}

/// The world of this thread, if one is up.
pub(crate) fn world() -> Option<Rc<dyn World>> {
    WORLD.with_borrow(Clone::clone)
}
