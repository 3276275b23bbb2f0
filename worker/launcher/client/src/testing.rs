//! A launcher that a unit test drives request by request.

use crate::{LauncherClient, LauncherConnection, register};
use bulkhead_launcher_protocol::connection::SeqpacketConnection;
use bulkhead_launcher_protocol::message::{
    LauncherError, LauncherEvent, LauncherMessage, LauncherReply, RequestEnvelope,
};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use tokio::io::unix::AsyncFd;
use tokio::sync::mpsc;

/// The launcher's end of the connection, driven by the test.
#[derive(Debug)]
pub struct FakeLauncher(pub(crate) AsyncFd<SeqpacketConnection>);

impl FakeLauncher {
    /// Returns the next request that the fake launcher has received, with its attached file descriptors.
    pub async fn next(&self) -> (RequestEnvelope, Vec<OwnedFd>) {
        loop {
            let mut ready = self.0.readable().await.expect("readable");
            if let Ok(received) = ready.try_io(|socket| socket.get_ref().receive::<RequestEnvelope>()) {
                return received.expect("a message").expect("open");
            }
        }
    }

    /// Responds to the request `id`.
    pub fn reply(&self, id: u64, result: Result<LauncherReply, LauncherError>, descriptors: &[OwnedFd]) {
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
    mpsc::Receiver<LauncherEvent>,
    tokio::task::JoinHandle<io::Result<()>>,
) {
    let (near, far) = SeqpacketConnection::pair().expect("pair");
    let LauncherConnection {
        runtime,
        driver,
        events,
    } = LauncherConnection::connected(near).expect("client");
    let far = FakeLauncher(register(far).expect("far end"));
    (runtime, far, events, tokio::spawn(driver))
}
