//! A stand-in for the worker. It passes its end of the launcher socket to the test that listens in the
//! worker's data directory, so that the test can talk to the launcher exactly as the worker does.

use bulkhead_launcher_protocol::connection::SeqpacketConnection;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::net::{AddressFamily, SocketAddrUnix, SocketType, connect, socket};
use std::os::fd::AsFd;

fn main() -> std::io::Result<()> {
    let channel = bulkhead_launcher_protocol::take_channel().expect("started by a launcher");
    let arguments: Vec<String> = std::env::args().collect();
    let data = arguments
        .iter()
        .skip_while(|argument| *argument != "--data")
        .nth(1)
        .expect("--data");
    let test = socket(AddressFamily::UNIX, SocketType::SEQPACKET, None)?;
    connect(&test, &SocketAddrUnix::new(format!("{data}/test.sock"))?)?;
    SeqpacketConnection::from_descriptor(test)?.send(&arguments, &[channel.as_fd()])?;
    // Like a worker, exit when the launcher closes its end of the socket.
    poll(&mut [PollFd::new(&channel, PollFlags::empty())], None)?;
    Ok(())
}
