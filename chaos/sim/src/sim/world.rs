//! The simulated operating system: turmoil's network, a simulated clock, seeded random bytes and keys, and
//! in-memory Unix sockets.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use bulkhead_platform::environment::{Clock, Entropy as _};
use bulkhead_platform::simulated::{self, AsyncByteStream, ListeningSocket, SimulatedOs, SimulatedOsGuard};
use futures::future::BoxFuture;
use tokio::sync::mpsc;
use tokio::time::Instant;
use turmoil::net::{TcpListener, TcpStream};

use super::connection::SimConnection;
use super::rng::SimRng;
use super::{START_MS, host};

/// The buffer size of a Unix socket.
const LOCAL_BYTES: usize = 64 << 10;
/// The accept backlog of a Unix socket.
const BACKLOG: usize = 16;

/// The private keys that simulated nodes use, as concatenated PKCS#8 documents. They are public test data and
/// protect nothing. The keys are fixed because IDs derive from them, and a simulation is repeatable only with
/// the same IDs.
const KEYS: &[u8] = include_bytes!("keys.bin");
const KEY_BYTES: usize = 138;

/// The simulated environment of one run, on one thread.
struct SimEnvironment {
    clock: SimClock,
    entropy: SimRng,
    /// The number of private keys that the simulation has given to nodes.
    keys: Cell<usize>,
    local: RefCell<BTreeMap<PathBuf, mpsc::Sender<Box<dyn AsyncByteStream>>>>,
}

/// Installs a new simulated environment for this thread, until the guard is dropped.
pub(crate) fn install(seed: u64, clock: SimClock) -> SimulatedOsGuard {
    host::reset();
    simulated::install(Rc::new(SimEnvironment {
        clock,
        entropy: SimRng::new(seed, 2),
        keys: Cell::new(0),
        local: RefCell::default(),
    }))
}

impl SimulatedOs for SimEnvironment {
    fn bind(&self, at: &str) -> BoxFuture<'static, io::Result<Box<dyn ListeningSocket>>> {
        let at = at.parse::<SocketAddr>().map_err(io::Error::other);
        Box::pin(async move {
            Ok(Box::new(SimListener(TcpListener::bind(at?).await?)) as Box<dyn ListeningSocket>)
        })
    }

    fn connect(&self, to: SocketAddr) -> BoxFuture<'static, io::Result<Box<dyn AsyncByteStream>>> {
        Box::pin(async move { SimConnection::register(TcpStream::connect(to).await?) })
    }

    fn listen_local(&self, path: &Path) -> io::Result<mpsc::Receiver<Box<dyn AsyncByteStream>>> {
        let (connections, waiting) = mpsc::channel(BACKLOG);
        self.local.borrow_mut().insert(path.to_owned(), connections);
        Ok(waiting)
    }

    fn connect_local(&self, path: &Path) -> io::Result<Box<dyn AsyncByteStream>> {
        let local = self.local.borrow();
        let listener = local.get(path).ok_or(io::ErrorKind::NotFound)?;
        let (near, far) = tokio::io::duplex(LOCAL_BYTES);
        listener
            .try_send(Box::new(far))
            .map_err(|_| io::ErrorKind::ConnectionRefused)?;
        Ok(Box::new(near))
    }

    fn wall_millis(&self) -> u64 {
        self.clock.wall_millis()
    }

    fn fill(&self, buffer: &mut [u8]) {
        // The seeded RNG never fails.
        let _filled = self.entropy.fill(buffer);
    }

    fn key(&self) -> Option<Vec<u8>> {
        let number = self.keys.replace(self.keys.get() + 1);
        KEYS.chunks_exact(KEY_BYTES).nth(number).map(<[u8]>::to_vec)
    }
}

struct SimListener(TcpListener);

impl fmt::Debug for SimListener {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SimListener")
    }
}

impl ListeningSocket for SimListener {
    fn accept(&self) -> BoxFuture<'_, io::Result<(Box<dyn AsyncByteStream>, SocketAddr)>> {
        Box::pin(async {
            let (stream, from) = self.0.accept().await?;
            Ok((SimConnection::register(stream)?, from))
        })
    }
}

thread_local! {
    /// The simulated time at the end of the last step of the `turmoil` network simulator. The simulated clock
    /// reports this time while no simulated host is running, which is the case between steps and while a host
    /// is stopped.
    pub(crate) static STEPPED: Cell<Duration> = const { Cell::new(Duration::ZERO) };
    /// Whether `turmoil` is running the hosts. They are stopped and restarted between its steps.
    pub(crate) static IS_STEPPING: Cell<bool> = const { Cell::new(false) };
}

/// The clock of the simulated machines. They share the monotonic time, and [`host`] can step their wall clocks.
#[derive(Debug, Clone, Copy)]
pub(crate) enum SimClock {
    /// A clock that reports the time elapsed on Tokio's clock since the contained `Instant`. When Tokio's
    /// clock is paused, time advances only while every task is waiting.
    Tokio(Instant),
    /// The time of the turmoil simulation in this thread.
    Turmoil,
}

impl Clock for SimClock {
    fn wall_millis(&self) -> u64 {
        let elapsed_ms = u64::try_from(self.monotonic().as_millis()).unwrap_or(u64::MAX - START_MS);
        (START_MS + elapsed_ms).saturating_add_signed(host::wall_offset_ms())
    }

    fn monotonic(&self) -> Duration {
        match self {
            Self::Tokio(start) => start.elapsed(),
            Self::Turmoil => STEPPED.get().max(turmoil::sim_elapsed().unwrap_or_default()),
        }
    }
}
