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

use crate::scan::{LeakedSecretSearchPatterns, SecretOccurrence};

/// Upper bound for a frame, including coalesced segments (Linux, `GSO_MAX_SIZE`).
const MAX_FRAME_BYTES: usize = 512 << 10;
/// Size of the capture socket's receive buffer.
const QUEUE_BYTES: usize = 64 << 20;
/// Minimum buffer space that one frame occupies.
const MIN_QUEUED_BYTES: usize = 512;
/// Maximum number of leaked secret occurrences that a packet capture keeps. One is enough to fail the test.
const MAX_FINDINGS: usize = 10;
/// Receive timeout, which bounds the time to notice a stop request.
const RECEIVE_TIMEOUT_MS: i64 = 100;

/// The result of a packet capture that searched network traffic for secret values.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct PacketCaptureSummary {
    /// Number of frames inspected. A frame that crosses a bridge is counted at both ends.
    pub frames: u64,
    /// Total size of the inspected frames.
    pub bytes: u64,
    /// Number of frames dropped because the buffer was full.
    pub missed: u64,
    /// The first few places where a secret value appeared in the captured traffic.
    #[serde(skip)]
    pub findings: Vec<SecretOccurrence>,
}

/// A running capture of every frame on every interface in this process's network namespace. A value that
/// spans two frames is not detected.
#[derive(Debug)]
pub struct PacketCapture {
    /// Dropping this receiver stops the capture thread.
    stop_guard: oneshot::Receiver<()>,
    thread: JoinHandle<io::Result<PacketCaptureSummary>>,
}

impl PacketCapture {
    /// Starts capturing network traffic and searching it for the given secret values.
    ///
    /// # Errors
    /// Fails without the privilege to open a packet socket, which root has.
    pub fn start(needles: Vec<LeakedSecretSearchPatterns>) -> io::Result<Self> {
        let frames = socket(
            AddressFamily::Packet,
            SockType::Raw,
            SockFlag::SOCK_CLOEXEC,
            SockProtocol::EthAll,
        )?;
        setsockopt(&frames, sockopt::RcvBufForce, &QUEUE_BYTES)?;
        setsockopt(
            &frames,
            sockopt::ReceiveTimeout,
            &TimeVal::milliseconds(RECEIVE_TIMEOUT_MS),
        )?;
        setsockopt(&frames, sockopt::RxqOvfl, &1)?;
        let (stop_signal, stop_guard) = oneshot::channel();
        let thread = std::thread::Builder::new().name("capture".to_owned());
        let thread = thread.spawn(move || capture_loop(&frames, &needles, &stop_signal))?;
        Ok(Self { stop_guard, thread })
    }

    /// Stops the packet capture and returns a summary of the traffic and of any leaked secrets.
    ///
    /// # Errors
    /// Fails if frames could not be read.
    pub fn finish(self) -> io::Result<PacketCaptureSummary> {
        drop(self.stop_guard);
        self.thread
            .join()
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }
}

/// Inspects frames until a stop is requested, then drains the frames that are already queued.
fn capture_loop(
    frames: &OwnedFd,
    needles: &[LeakedSecretSearchPatterns],
    stop_signal: &oneshot::Sender<()>,
) -> io::Result<PacketCaptureSummary> {
    let mut captured = PacketCaptureSummary::default();
    let mut buffer = vec![0; MAX_FRAME_BYTES];
    // Drain at most one buffer after the stop, because frames may arrive faster than they are inspected.
    let mut drain_budget = QUEUE_BYTES;
    while drain_budget > 0 {
        // After the stop, read without blocking: managers are never idle for long.
        let stopping = stop_signal.is_closed();
        let flags = if stopping {
            MsgFlags::MSG_DONTWAIT
        } else {
            MsgFlags::empty()
        };
        let mut space = cmsg_space!(u32);
        let mut parts = [IoSliceMut::new(&mut buffer)];
        let message = match recvmsg::<()>(frames.as_raw_fd(), &mut parts, Some(&mut space), flags) {
            Err(Errno::EAGAIN) if stopping => break,
            // An interface that went down is reported once.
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
        if stopping {
            drain_budget = drain_budget.saturating_sub(length.max(MIN_QUEUED_BYTES));
        }
        if captured.findings.len() < MAX_FINDINGS {
            let found = needles.iter().flat_map(|needle| needle.find_in(frame, ""));
            captured.findings.extend(found.map(|finding| SecretOccurrence {
                place: format!("a frame {}", describe_endpoints(frame)),
                ..finding
            }));
        }
    }
    Ok(captured)
}

/// Describes a frame's source and destination: IPv4 over Ethernet (RFC 791, section 3.1), with TCP or UDP
/// ports.
fn describe_endpoints(frame: &[u8]) -> String {
    const TYPE: std::ops::Range<usize> = 12..14;
    const IPV4: [u8; 2] = [0x08, 0x00];
    let ends = || {
        let packet = frame
            .get(TYPE)
            .filter(|ether_type| *ether_type == IPV4)
            .and(frame.get(14..))?;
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
    use crate::namespace::NetworkNamespace;

    const VALUE: &[u8] = b"a value that is long enough to be found";

    #[test]
    fn packet_capture_stops_under_continuous_traffic() {
        if !bulkhead_test_requirements::has_root() {
            return;
        }
        let namespace = NetworkNamespace::new().expect("a namespace");
        namespace.tool("ip link set lo up", "").expect("ip");
        let captured = namespace.run(|| {
            let (socket, ends) = (UdpSocket::bind("127.0.0.1:0")?, AtomicBool::new(false));
            let (address, started) = (socket.local_addr()?, Barrier::new(2));
            std::thread::scope(|scope| {
                let capture = PacketCapture::start(vec![LeakedSecretSearchPatterns::of(VALUE)])?;
                scope.spawn(|| {
                    let exchange = || {
                        socket
                            .send_to(b"again", address)
                            .and_then(|_| socket.recv(&mut [0; 10]))
                    };
                    let first = exchange();
                    started.wait();
                    while first.is_ok() && !ends.load(Ordering::Relaxed) && exchange().is_ok() {}
                });
                started.wait();
                let captured = capture.finish();
                ends.store(true, Ordering::Relaxed);
                captured
            })
        });
        assert!(captured.expect("capture succeeds").frames >= 2);
    }

    #[test]
    fn packet_capture_finds_only_the_exact_secret_value() {
        if !bulkhead_test_requirements::has_root() {
            return;
        }
        let namespace = NetworkNamespace::new().expect("a namespace");
        namespace.tool("ip link set lo up", "").expect("ip");
        let captured = namespace.run(|| {
            let capture = PacketCapture::start(vec![LeakedSecretSearchPatterns::of(VALUE)])?;
            let to = UdpSocket::bind("127.0.0.1:0")?;
            let from = UdpSocket::bind("127.0.0.1:0")?;
            let endpoints = format!("from {} to {}", from.local_addr()?, to.local_addr()?);
            for bytes in [&VALUE[1..], &[b"..", VALUE, b".."].concat()] {
                from.send_to(bytes, to.local_addr()?)?;
                to.recv(&mut [0; 100])?;
            }
            Ok((capture.finish()?, endpoints))
        });
        let (captured, endpoints) = captured.expect("capture succeeds");
        assert_eq!(
            (captured.frames, captured.missed),
            (4, 0),
            "each is sent and received"
        );
        assert_eq!(captured.findings.len(), 2, "{captured:?}");
        for finding in captured.findings {
            assert_eq!((finding.form.as_str(), finding.at), ("raw", 14 + 20 + 8 + 2));
            assert_eq!(finding.place, format!("a frame {endpoints}"));
        }
    }

    #[test]
    fn packet_capture_describes_truncated_or_non_ipv4_frame_by_its_length() {
        for frame in [&[0; 60][..], &[0; 3], &[]] {
            assert_eq!(describe_endpoints(frame), format!("of {} bytes", frame.len()));
        }
        let mut frame = [0; 38];
        frame[12] = 8;
        frame[14] = 0x45;
        frame[26..34].copy_from_slice(&[10, 0, 0, 1, 10, 0, 0, 2]);
        frame[34..38].copy_from_slice(&[0, 80, 1, 0]);
        assert_eq!(describe_endpoints(&frame), "from 10.0.0.1:80 to 10.0.0.2:256");
        assert_eq!(describe_endpoints(&frame[..37]), "of 37 bytes");
    }
}
