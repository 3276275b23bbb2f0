//! A client whose link to the managers is slow.

use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::thread;
use std::time::Duration;

use bulkhead_proto::limits;
use bulkhead_tests::{TestCluster, has_root};

/// The link sends one chunk per interval, which is 32 KiB/s.
const CHUNK_BYTES: usize = 4 << 10;
const CHUNK_INTERVAL: Duration = Duration::from_millis(125);

/// Forwards the connections of `listener` to `manager`, slowly in that direction.
fn forward(listener: &TcpListener, manager: &str) -> io::Result<()> {
    loop {
        let (mut client, _) = listener.accept()?;
        let mut server = TcpStream::connect(manager)?;
        let (mut to_client, mut from_server) = (client.try_clone()?, server.try_clone()?);
        thread::spawn(move || {
            let _closed = io::copy(&mut from_server, &mut to_client);
            from_server.shutdown(Shutdown::Both)
        });
        thread::spawn(move || {
            let mut chunk = [0; CHUNK_BYTES];
            while let length @ 1.. = client.read(&mut chunk)? {
                server.write_all(&chunk[..length])?;
                thread::sleep(CHUNK_INTERVAL);
            }
            server.shutdown(Shutdown::Both)
        });
    }
}

#[test]
fn write_that_outlasts_the_request_timeout_has_a_known_outcome() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::up(1, 1);
    let manager = format!("{}:{}", cluster.address("manager-1"), limits::MANAGER_PORT);
    let listener = TcpListener::bind(format!("{}.200:0", cluster.network())).expect("a free port");
    let link = listener.local_addr().expect("it is bound");
    thread::spawn(move || forward(&listener, &manager));
    let context = cluster.ok("context ls -q --filter current=true");
    cluster.ok(&format!("context update {} --manager {link}", context.trim()));

    // The upload takes 15 s.
    let value = vec![b'x'; limits::MAX_SECRET_BYTES];
    cluster.run_with_input("secret create large -", &value).success();
    assert_eq!(cluster.list("secret ls").len(), 1);
}
