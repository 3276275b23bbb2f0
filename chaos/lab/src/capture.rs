//! Captures all frames of a network, and searches them for the values of secrets.

use std::io::{self, IoSliceMut};
use std::net::Ipv4Addr;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::thread::JoinHandle;

use nix::cmsg_space;
use nix::errno::Errno;
use nix::sys::socket::{
    AddressFamily, ControlMessageOwned, MsgFlags, SockFlag, SockProtocol, SockType, recvmsg, setsockopt,
    socket, sockopt,
};
use nix::sys::time::{TimeVal, TimeValLike as _};
use serde::Serialize;
use tokio::sync::oneshot;

use crate::scan::{Finding, Needles};

/// Longer than any frame: segments of one stream are put together up to this (Linux, `GSO_MAX_SIZE`).
const FRAME_BYTES: usize = 512 << 10;
/// What waits to be looked at.
const QUEUE_BYTES: usize = 64 << 20;
/// What a frame takes of that at least.
const QUEUED_BYTES: usize = 512;
/// No more findings are kept: one is enough.
const FINDINGS: usize = 10;
/// How soon it ends when it is to.
const PAUSE_MS: i64 = 100;

/// What was seen.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct Captured {
    /// Frames that were looked at. One that goes through a bridge is seen at both ends.
    pub frames: u64,
    /// Bytes of them.
    pub bytes: u64,
    /// Frames that came while too many waited.
    pub missed: u64,
    /// The first places where the value was.
    #[serde(skip)]
    pub findings: Vec<Finding>,
}

/// Looks at every frame of every device in this program's network until it is asked what it saw. A value that lies
/// across two frames is not found.
#[derive(Debug)]
pub struct Capture {
    /// The thread ends when this is dropped.
    wanted: oneshot::Receiver<()>,
    thread: JoinHandle<io::Result<Captured>>,
}

impl Capture {
    /// Begins to look.
    ///
    /// # Errors
    /// Without the right to see all frames, which root has.
    pub fn begin(needles: Vec<Needles>) -> io::Result<Self> {
        let frames = socket(
            AddressFamily::Packet,
            SockType::Raw,
            SockFlag::SOCK_CLOEXEC,
            SockProtocol::EthAll,
        )?;
        setsockopt(&frames, sockopt::RcvBufForce, &QUEUE_BYTES)?;
        setsockopt(&frames, sockopt::ReceiveTimeout, &TimeVal::milliseconds(PAUSE_MS))?;
        setsockopt(&frames, sockopt::RxqOvfl, &1)?;
        let (owner, wanted) = oneshot::channel();
        let thread = std::thread::Builder::new().name("capture".to_owned());
        let thread = thread.spawn(move || look(&frames, &needles, &owner))?;
        Ok(Self { wanted, thread })
    }

    /// Ends it.
    ///
    /// # Errors
    /// Where frames could not be read.
    pub fn end(self) -> io::Result<Captured> {
        drop(self.wanted);
        self.thread
            .join()
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }
}

/// Looks at each frame until it is to end, and then at those that came before.
fn look(frames: &OwnedFd, needles: &[Needles], owner: &oneshot::Sender<()>) -> io::Result<Captured> {
    let mut captured = Captured::default();
    let mut buffer = vec![0; FRAME_BYTES];
    // What can have come before the end; frames may come faster than they are looked at.
    let mut waiting = QUEUE_BYTES;
    while waiting > 0 {
        // At the end what has come is looked at, and nothing is waited for: managers are never silent for long.
        let over = owner.is_closed();
        let flags = match over {
            true => MsgFlags::MSG_DONTWAIT,
            false => MsgFlags::empty(),
        };
        let mut space = cmsg_space!(u32);
        let mut parts = [IoSliceMut::new(&mut buffer)];
        let message = match recvmsg::<()>(frames.as_raw_fd(), &mut parts, Some(&mut space), flags) {
            Err(Errno::EAGAIN) if over => break,
            // A device that went down says so once.
            Err(Errno::EAGAIN | Errno::EINTR | Errno::ENETDOWN) => continue,
            received => received?,
        };
        for note in message.cmsgs()? {
            if let ControlMessageOwned::RxqOvfl(missed) = note {
                captured.missed = missed.into();
            }
        }
        let length = message.bytes;
        let frame = &buffer[..length];
        captured.frames += 1;
        captured.bytes += length as u64;
        if over {
            waiting = waiting.saturating_sub(length.max(QUEUED_BYTES));
        }
        if captured.findings.len() < FINDINGS {
            let found = needles.iter().flat_map(|it| it.within(frame, ""));
            captured.findings.extend(found.map(|finding| Finding {
                place: format!("a frame {}", ends_of(frame)),
                ..finding
            }));
        }
    }
    Ok(captured)
}

/// From whom to whom a frame goes: IPv4 over Ethernet (RFC 791, section 3.1), with the ports of TCP or UDP.
fn ends_of(frame: &[u8]) -> String {
    const TYPE: std::ops::Range<usize> = 12..14;
    const IPV4: [u8; 2] = [0x08, 0x00];
    let ends = || {
        let packet = frame.get(TYPE).filter(|it| *it == IPV4).and(frame.get(14..))?;
        let address = |at: usize| Some(Ipv4Addr::from(*packet.get(at..)?.first_chunk::<4>()?));
        let header = usize::from(packet.first()? & 0x0f) * 4;
        let port = |at: usize| Some(u16::from_be_bytes(*packet.get(header + at..)?.first_chunk()?));
        let (from, to) = (address(12)?, address(16)?);
        Some(format!("from {from}:{} to {to}:{}", port(0)?, port(2)?))
    };
    ends().unwrap_or_else(|| format!("of {} bytes", frame.len()))
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;
    use std::sync::Barrier;
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;
    use crate::namespace::Namespace;

    const VALUE: &[u8] = b"a value that is long enough to be found";

    #[test]
    fn it_ends_while_frames_come() {
        if !nix::unistd::geteuid().is_root() {
            return; // as below
        }
        let namespace = Namespace::new().expect("a namespace");
        namespace.tool("ip link set lo up", "").expect("ip");
        let captured = namespace.run(|| {
            let (socket, ends) = (UdpSocket::bind("127.0.0.1:0")?, AtomicBool::new(false));
            let (own, begun) = (socket.local_addr()?, Barrier::new(2));
            std::thread::scope(|scope| {
                let capture = Capture::begin(vec![Needles::of(VALUE)])?;
                scope.spawn(|| {
                    let exchange = || {
                        socket
                            .send_to(b"again", own)
                            .and_then(|_| socket.recv(&mut [0; 10]))
                    };
                    let first = exchange();
                    begun.wait();
                    while first.is_ok() && !ends.load(Ordering::Relaxed) && exchange().is_ok() {}
                });
                begun.wait();
                let captured = capture.end();
                ends.store(true, Ordering::Relaxed);
                captured
            })
        });
        assert!(captured.expect("it looked").frames >= 2);
    }

    #[test]
    fn a_value_on_the_wire_is_found_and_what_is_like_it_is_not() {
        if !nix::unistd::geteuid().is_root() {
            return; // frames of others are root's to see
        }
        let namespace = Namespace::new().expect("a namespace");
        namespace.tool("ip link set lo up", "").expect("ip");
        let captured = namespace.run(|| {
            let capture = Capture::begin(vec![Needles::of(VALUE)])?;
            let to = UdpSocket::bind("127.0.0.1:0")?;
            let from = UdpSocket::bind("127.0.0.1:0")?;
            let places = format!("from {} to {}", from.local_addr()?, to.local_addr()?);
            for bytes in [&VALUE[1..], &[b"..", VALUE, b".."].concat()] {
                from.send_to(bytes, to.local_addr()?)?;
                to.recv(&mut [0; 100])?;
            }
            Ok((capture.end()?, places))
        });
        let (captured, places) = captured.expect("it looked");
        assert_eq!(
            (captured.frames, captured.missed),
            (4, 0),
            "each is sent and received"
        );
        assert_eq!(captured.findings.len(), 2, "{captured:?}");
        for finding in captured.findings {
            assert_eq!((finding.form.as_str(), finding.at), ("raw", 14 + 20 + 8 + 2));
            assert_eq!(finding.place, format!("a frame {places}"));
        }
    }

    #[test]
    fn a_frame_that_is_cut_short_or_of_another_kind_is_told_by_its_length() {
        for frame in [&[0; 60][..], &[0; 3], &[]] {
            assert_eq!(ends_of(frame), format!("of {} bytes", frame.len()));
        }
        let mut frame = [0; 38];
        frame[12] = 8;
        frame[14] = 0x45;
        frame[26..34].copy_from_slice(&[10, 0, 0, 1, 10, 0, 0, 2]);
        frame[34..38].copy_from_slice(&[0, 80, 1, 0]);
        assert_eq!(ends_of(&frame), "from 10.0.0.1:80 to 10.0.0.2:256");
        assert_eq!(ends_of(&frame[..37]), "of 37 bytes");
    }
}
