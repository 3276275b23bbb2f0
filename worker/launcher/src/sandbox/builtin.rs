//! The commands that run in a finished sandbox without a program from the image.

use crate::clock;
use bulkhead_launcher_protocol::message::{BuiltinCommand, TaskSpec};
use nix::sys::signal::{SigSet, Signal};
use rustix::event::{PollFd, PollFlags};
use rustix::io::{Errno, ioctl_fionbio};
use std::io::{self, Write as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, Shutdown, SocketAddr, TcpStream};
use std::ops::Range;
use std::os::fd::{AsFd, BorrowedFd};

/// The size of the relay's buffer for each direction.
const BUFFER_BYTES: usize = 32 << 10;

/// Runs `command` in this process, which is confined like the task, and returns its exit code.
pub(super) fn run(command: BuiltinCommand, spec: &TaskSpec) -> i32 {
    match command {
        BuiltinCommand::Idle => loop {
            nix::unistd::pause();
        },
        BuiltinCommand::Relay { port } => {
            // A server that closes its connection early must not end the relay before it has passed on the response.
            let _ = SigSet::from(Signal::SIGPIPE).thread_block(); // it fails only for an invalid argument
            let own = spec.network.as_ref().map(|network| IpAddr::V4(network.address));
            let hosts = std::iter::once(IpAddr::V6(Ipv6Addr::LOCALHOST)).chain(own);
            // Of the attempts, the first has the error that users expect.
            let server = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).or_else(|error| {
                let mut others = hosts.map(|host| SocketAddr::new(host, port));
                others
                    .find_map(|address| TcpStream::connect(address).ok())
                    .ok_or(error)
            });
            match server.and_then(|server| relay(io::stdin().as_fd(), io::stdout().as_fd(), &server)) {
                Ok(()) => 0,
                Err(error) => {
                    let _ = writeln!(io::stderr(), "{error}"); // the exit code still reports the failure
                    1
                }
            }
        }
    }
}

/// Copies `input` to `server`, and `server` to `output`, until the server has closed the connection. Neither direction
/// waits for the other.
fn relay(input: BorrowedFd<'_>, output: BorrowedFd<'_>, server: &TcpStream) -> io::Result<()> {
    server.set_nodelay(true)?;
    for descriptor in [input, output, server.as_fd()] {
        ioctl_fionbio(descriptor, true)?;
    }
    let mut request = Some(RelayDirection::new(input, server.as_fd()));
    let mut response = RelayDirection::new(server.as_fd(), output);
    loop {
        let mut sources = vec![response.awaited()];
        sources.extend(request.as_ref().map(RelayDirection::awaited));
        clock::wait(&mut sources, None)?;
        if !response.advance()? {
            return Ok(());
        }
        // A server that has stopped reading may still have sent a response.
        if request
            .take_if(|request| !request.advance().unwrap_or(false))
            .is_some()
        {
            let _ = server.shutdown(Shutdown::Write); // the response reports a broken connection
        }
    }
}

/// One direction of a relay between non-blocking descriptors.
struct RelayDirection<'a> {
    from: BorrowedFd<'a>,
    to: BorrowedFd<'a>,
    buffer: Vec<u8>,
    unsent: Range<usize>,
}

impl<'a> RelayDirection<'a> {
    fn new(from: BorrowedFd<'a>, to: BorrowedFd<'a>) -> Self {
        Self {
            from,
            to,
            buffer: vec![0; BUFFER_BYTES],
            unsent: 0..0,
        }
    }

    /// Returns the event after which [`Self::advance`] makes progress.
    fn awaited(&self) -> PollFd<'a> {
        if self.unsent.is_empty() {
            PollFd::from_borrowed_fd(self.from, PollFlags::IN)
        } else {
            PollFd::from_borrowed_fd(self.to, PollFlags::OUT)
        }
    }

    /// Reads or writes once. Returns `false` at the end of the data.
    fn advance(&mut self) -> io::Result<bool> {
        let result = if self.unsent.is_empty() {
            rustix::io::read(self.from, &mut self.buffer[..]).map(|read| {
                self.unsent = 0..read;
                read > 0
            })
        } else {
            rustix::io::write(self.to, &self.buffer[self.unsent.clone()]).map(|written| {
                self.unsent.start += written;
                true
            })
        };
        match result {
            Err(Errno::AGAIN | Errno::INTR) => Ok(true),
            result => Ok(result?),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Read as _;
    use std::net::TcpListener;

    #[test]
    fn relay_copies_both_directions_at_once_and_passes_on_the_end_of_the_input() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("a free port");
        let server = TcpStream::connect(listener.local_addr().expect("an address")).expect("it listens");
        let (echo, _) = listener.accept().expect("a connection");
        let (input, mut to_relay) = io::pipe().expect("a pipe");
        let (mut from_relay, output) = io::pipe().expect("a pipe");
        // More than all buffers hold.
        let sent = Vec::from_iter((0..=250_u8).cycle().take(16 << 20));
        let mut received = Vec::new();
        std::thread::scope(|scope| {
            let sent = &sent;
            scope.spawn(move || io::copy(&mut &echo, &mut &echo).expect("echo"));
            scope.spawn(move || to_relay.write_all(sent).expect("write"));
            scope.spawn(move || relay(input.as_fd(), output.as_fd(), &server).expect("relay"));
            from_relay.read_to_end(&mut received).expect("read");
        });
        assert!(received == sent, "received {} bytes", received.len());
    }
}
