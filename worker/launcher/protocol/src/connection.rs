//! Sends messages with attached file descriptors over a `SOCK_SEQPACKET` socket.
//!
//! The socket is non-blocking. Callers wait for readiness themselves (with `poll` in the launcher, with the
//! async runtime in the worker) and retry after `WouldBlock`.

use crate::message::{MAX_DESCRIPTORS, MAX_MESSAGE_BYTES};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::net::{
    AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, ReturnFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, SocketAddrUnix, SocketFlags, SocketType, bind, recvmsg, sendmsg,
    socket_with, socketpair,
};
use serde::{Serialize, de::DeserializeOwned};
use std::fs::File;
use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::path::Path;

/// The listen backlog. It is large because all processes of a task may request certificates concurrently.
const LISTEN_BACKLOG: i32 = 1_024;

/// Listens on a Unix socket at `path`, with the file permissions `mode`. A socket path is limited to 107
/// bytes. To use a longer path, refer to its directory through a file descriptor.
pub fn listen(path: &Path, kind: SocketType, mode: u32) -> io::Result<OwnedFd> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = socket_with(AddressFamily::UNIX, kind, flags, None)?;
    // The kernel creates the socket file with the mode of the socket.
    rustix::fs::fchmod(&socket, rustix::fs::Mode::from_raw_mode(mode))?;
    bind(&socket, &SocketAddrUnix::new(path)?)?;
    rustix::net::listen(&socket, LISTEN_BACKLOG)?;
    Ok(socket)
}

/// Takes the launcher socket from stdin and replaces stdin with `/dev/null`. Call this before opening any
/// other file. Returns `None` if no launcher started this process.
pub fn take_channel() -> Option<SeqpacketConnection> {
    let input = io::stdin().as_fd().try_clone_to_owned().ok()?;
    let channel = SeqpacketConnection::from_descriptor(input).ok()?;
    nix::unistd::dup2_stdin(File::open("/dev/null").ok()?).ok()?;
    Some(channel)
}

/// One end of a Unix `SOCK_SEQPACKET` socket, which carries messages and file descriptors.
#[derive(Debug)]
pub struct SeqpacketConnection(OwnedFd);

impl SeqpacketConnection {
    /// Creates a pair of connected sockets.
    pub fn pair() -> io::Result<(SeqpacketConnection, SeqpacketConnection)> {
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let (a, b) = socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, flags, None)?;
        Ok((SeqpacketConnection(a), SeqpacketConnection(b)))
    }

    /// Wraps a `SOCK_SEQPACKET` socket and makes it non-blocking.
    pub fn from_descriptor(socket: OwnedFd) -> io::Result<SeqpacketConnection> {
        if rustix::net::sockopt::socket_type(&socket)? != SocketType::SEQPACKET {
            let kind = io::ErrorKind::InvalidInput;
            return Err(io::Error::new(
                kind,
                "the descriptor is not a SOCK_SEQPACKET socket",
            ));
        }
        rustix::io::ioctl_fionbio(&socket, true)?;
        rustix::io::fcntl_setfd(&socket, rustix::io::FdFlags::CLOEXEC)?;
        Ok(SeqpacketConnection(socket))
    }

    /// Connects to a listening socket.
    pub fn connect(path: &Path) -> io::Result<SeqpacketConnection> {
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let socket = socket_with(AddressFamily::UNIX, SocketType::SEQPACKET, flags, None)?;
        rustix::net::connect(&socket, &SocketAddrUnix::new(path)?)?;
        Ok(SeqpacketConnection(socket))
    }

    /// Returns whether this is a listening socket. A proxy that outlives its launcher gets a listening socket instead
    /// of a connected one, so that the next launcher can connect.
    pub fn is_listener(&self) -> bool {
        rustix::net::sockopt::socket_acceptconn(&self.0).unwrap_or(false)
    }

    /// Accepts a connection on a listening socket. Fails with `PermissionDenied` if the peer is not root.
    pub fn accept_root(&self) -> io::Result<SeqpacketConnection> {
        let socket = rustix::net::accept_with(&self.0, SocketFlags::CLOEXEC | SocketFlags::NONBLOCK)?;
        if !rustix::net::sockopt::socket_peercred(&socket)?.uid.is_root() {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        Ok(SeqpacketConnection(socket))
    }

    /// Sends one message. On error, nothing was sent.
    pub fn send<T: Serialize>(&self, message: &T, descriptors: &[BorrowedFd<'_>]) -> io::Result<()> {
        let bytes = serde_json::to_vec(message)?;
        if bytes.len() > MAX_MESSAGE_BYTES || descriptors.len() > MAX_DESCRIPTORS {
            let kind = io::ErrorKind::InvalidInput;
            return Err(io::Error::new(
                kind,
                "message exceeds the size or descriptor limit",
            ));
        }
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(MAX_DESCRIPTORS))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        if !descriptors.is_empty() {
            control.push(SendAncillaryMessage::ScmRights(descriptors));
        }
        let message = [IoSlice::new(&bytes)];
        sendmsg(&self.0, &message, &mut control, SendFlags::NOSIGNAL)?;
        Ok(())
    }

    /// Waits for a message.
    pub fn wait<T: DeserializeOwned>(&self) -> io::Result<Option<(T, Vec<OwnedFd>)>> {
        rustix::io::retry_on_intr(|| poll(&mut [PollFd::new(self, PollFlags::IN)], None))?;
        self.receive()
    }

    /// Receives one message; `None` when the other end is closed. A message that is too
    /// long, has too many descriptors or does not parse is an error of kind `InvalidData`.
    pub fn receive<T: DeserializeOwned>(&self) -> io::Result<Option<(T, Vec<OwnedFd>)>> {
        let mut bytes = vec![0; self.peek_len()?.min(MAX_MESSAGE_BYTES)];
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(MAX_DESCRIPTORS))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let mut space = [IoSliceMut::new(&mut bytes)];
        let received = recvmsg(&self.0, &mut space, &mut control, RecvFlags::CMSG_CLOEXEC)?;
        let mut descriptors = Vec::new();
        for message in control.drain() {
            if let RecvAncillaryMessage::ScmRights(rights) = message {
                descriptors.extend(rights);
            }
        }
        let truncated = ReturnFlags::TRUNC | ReturnFlags::CTRUNC;
        if received.flags.intersects(truncated) {
            let kind = io::ErrorKind::InvalidData;
            return Err(io::Error::new(
                kind,
                "message exceeds the size or descriptor limit",
            ));
        }
        if received.bytes == 0 {
            return Ok(None);
        }
        let message = serde_json::from_slice(&bytes[..received.bytes])?;
        Ok(Some((message, descriptors)))
    }

    /// Returns the length of the next message without consuming it, or 0 if the peer has closed the socket.
    /// The launcher polls hundreds of supervisors, and allocating a maximum-size buffer each time would cost
    /// more than the messages themselves.
    fn peek_len(&self) -> io::Result<usize> {
        let flags = RecvFlags::PEEK | RecvFlags::TRUNC;
        // Attached descriptors are received later, with the message itself.
        let peeked = recvmsg(&self.0, &mut [], &mut RecvAncillaryBuffer::default(), flags)?;
        Ok(peeked.bytes)
    }
}

impl AsFd for SeqpacketConnection {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

impl AsRawFd for SeqpacketConnection {
    fn as_raw_fd(&self) -> RawFd {
        self.0.as_raw_fd()
    }
}

impl From<SeqpacketConnection> for OwnedFd {
    fn from(connection: SeqpacketConnection) -> OwnedFd {
        connection.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_descriptors_arrive_with_the_message_they_were_attached_to() {
        let (a, b) = SeqpacketConnection::pair().expect("pair");
        let (reader, writer) = std::io::pipe().expect("pipe");
        a.send(&"take this", &[writer.as_fd()]).expect("send");
        drop(writer);
        let (text, descriptors): (String, _) = b.receive().expect("receive").expect("open");
        assert_eq!((text.as_str(), descriptors.len()), ("take this", 1));
        drop(descriptors);
        assert_eq!(std::io::read_to_string(reader).expect("read"), "");
    }

    #[test]
    fn oversized_message_is_not_sent() {
        let (a, _b) = SeqpacketConnection::pair().expect("pair");
        let error = a
            .send(&"x".repeat(MAX_MESSAGE_BYTES), &[])
            .expect_err("over the limit");
        assert_eq!(error.kind(), io::ErrorKind::InvalidInput);
    }

    #[test]
    fn largest_message_fits_socket_buffer() {
        let (a, b) = SeqpacketConnection::pair().expect("pair");
        a.send(&"x".repeat(MAX_MESSAGE_BYTES - 2), &[]).expect("send");
        assert!(b.receive::<String>().expect("receive").is_some());
    }

    #[test]
    fn oversized_message_is_rejected_and_discarded() {
        let (a, b) = SeqpacketConnection::pair().expect("pair");
        let long = vec![b' '; MAX_MESSAGE_BYTES + 1];
        let mut space = SendAncillaryBuffer::default();
        sendmsg(&a, &[IoSlice::new(&long)], &mut space, SendFlags::empty())
            .expect("the socket accepts the message");
        a.send(&"next", &[]).expect("send");
        let error = b.receive::<String>().expect_err("too long");
        assert_eq!(error.kind(), io::ErrorKind::InvalidData);
        let (next, _) = b.receive::<String>().expect("receive").expect("open");
        assert_eq!(next, "next");
    }

    #[test]
    fn receiving_from_a_socket_returns_none_after_the_peer_closes_it() {
        let (a, b) = SeqpacketConnection::pair().expect("pair");
        assert_eq!(
            b.receive::<String>().expect_err("nothing yet").kind(),
            io::ErrorKind::WouldBlock
        );
        drop(a);
        assert!(b.receive::<String>().expect("end").is_none());
    }
}
