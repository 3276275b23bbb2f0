//! A launcher that a unit test drives request by request.

use crate::{Launcher, LauncherClient, register};
use bulkhead_launcher_protocol::connection::Connection;
use bulkhead_launcher_protocol::message::{Event, LauncherError, LauncherMessage, Reply, RequestEnvelope};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use tokio::io::unix::AsyncFd;
use tokio::sync::mpsc;

/// The launcher's end of the connection, driven by the test.
#[derive(Debug)]
pub struct FakeLauncher(pub(crate) AsyncFd<Connection>);

impl FakeLauncher {
    /// Returns the next request with its descriptors.
    pub async fn next(&self) -> (RequestEnvelope, Vec<OwnedFd>) {
        loop {
            let mut ready = self.0.readable().await.expect("readable");
            if let Ok(received) = ready.try_io(|socket| socket.get_ref().receive::<RequestEnvelope>()) {
                return received.expect("a message").expect("open");
            }
        }
    }

    /// Responds to the request `id`.
    pub fn reply(&self, id: u64, result: Result<Reply, LauncherError>, descriptors: &[OwnedFd]) {
        let fds: Vec<_> = descriptors.iter().map(AsFd::as_fd).collect();
        self.0
            .get_ref()
            .send(&LauncherMessage::Reply { id, result }, &fds)
            .expect("reply");
    }
}

/// Creates a client that is connected to a fake launcher. Returns the client, the fake launcher, the receiver
/// of launcher events, and the async task that runs the client's I/O.
pub fn connected() -> (
    LauncherClient,
    FakeLauncher,
    mpsc::Receiver<Event>,
    tokio::task::JoinHandle<io::Result<()>>,
) {
    let (near, far) = Connection::pair().expect("pair");
    let Launcher {
        runtime,
        driver,
        events,
    } = Launcher::connected(near).expect("client");
    let far = FakeLauncher(register(far).expect("far end"));
    (runtime, far, events, tokio::spawn(driver))
}
