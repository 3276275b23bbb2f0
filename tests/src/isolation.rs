//! Isolates test clusters: each gets its own directory, its own network, and one of a limited number of
//! slots.

use std::net::TcpListener;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{SocketAddr, UnixListener};
use std::path::Path;
use std::thread::available_parallelism;
use std::time::Duration;

use tempfile::TempDir;

use crate::wait::within;

/// The time limit for a test to get its own directory and network (a `TestResourceReservation`). The limit is long because
/// other tests may have to finish first.
const SLOT_TIMEOUT: Duration = Duration::from_secs(600);
/// The limit on concurrent clusters, regardless of the number of CPUs.
const MAX_CLUSTERS: usize = 8;
/// The second octet of the first loopback network that tests use. Concurrent tests are numbered, and test
/// number N uses the networks from 127.(140 + N).0 upward.
const FIRST_NETWORK: u8 = 140;

/// A reservation of a directory and a loopback network for one test. No other test uses them at the same
/// time.
#[derive(Debug)]
pub struct TestResourceReservation {
    directory: TempDir,
    network: String,
    /// An abstract Unix socket that acts as a lock on the test's directory and network. The kernel releases
    /// the lock when this process exits, even after a crash.
    _lock: UnixListener,
}

impl TestResourceReservation {
    /// Waits until a test slot (a directory and a loopback network for one test) is free, and reserves it.
    /// There are two slots per CPU, because a test cluster spends more than half of its time waiting for
    /// timeouts and startups. More concurrent clusters would only slow each other down.
    pub fn acquire() -> Self {
        let slots = (2 * available_parallelism().map_or(2, usize::from)).min(MAX_CLUSTERS);
        let (number, turn) = within(SLOT_TIMEOUT, "a free test slot", || {
            let free = (0..slots).find_map(|number| Some((number, try_lock_slot(number)?)));
            free.ok_or_else(|| {
                "other tests are already running the maximum number of concurrent clusters".into()
            })
        });
        let second = FIRST_NETWORK + u8::try_from(number).expect("there are at most 8 slots");
        // A cluster left by a killed test may still be listening.
        let network = (0..=u8::MAX)
            .map(|third| format!("127.{second}.{third}"))
            .find(|network| TcpListener::bind(format!("{network}.1:7443")).is_ok())
            .expect("one of 256 networks is free");
        let directory = tempfile::Builder::new()
            .prefix("bh-")
            .tempdir()
            .expect("create a temporary directory");
        // Each node's user must be able to reach its own subdirectory.
        let open = std::fs::Permissions::from_mode(0o711);
        std::fs::set_permissions(directory.path(), open).expect("the owner can change the mode");
        Self {
            directory,
            network,
            _lock: turn,
        }
    }

    /// Returns the test's directory, which other users can traverse.
    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// Returns the first three octets of the test's loopback network.
    pub fn network(&self) -> &str {
        &self.network
    }
}

fn try_lock_slot(number: usize) -> Option<UnixListener> {
    let name = format!("bulkhead-test-turn-{number}");
    let address = SocketAddr::from_abstract_name(name).expect("a short name");
    UnixListener::bind_addr(&address).ok()
}
