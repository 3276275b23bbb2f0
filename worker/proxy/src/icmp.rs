//! The ICMP messages that the proxy exchanges with a task (RFC 792 and RFC 4443).

use crate::raw_socket::{RawSockets, TransportProtocol, build_packet};
use std::net::IpAddr;

/// The size of a message without its data.
const HEADER_BYTES: usize = 8;
/// The part of a packet's payload that an error quotes. It identifies the socket and the request.
const QUOTED_BYTES: usize = 64;

/// The numbers that differ between ICMP and ICMPv6.
struct IcmpVersion {
    protocol: TransportProtocol,
    echo_request: u8,
    echo_reply: u8,
    unreachable: u8,
}

impl IcmpVersion {
    fn of(address: IpAddr) -> Self {
        match address {
            IpAddr::V4(_) => Self {
                protocol: TransportProtocol::Icmp,
                echo_request: 8,
                echo_reply: 0,
                unreachable: 3,
            },
            IpAddr::V6(_) => Self {
                protocol: TransportProtocol::IcmpV6,
                echo_request: 128,
                echo_reply: 129,
                unreachable: 1,
            },
        }
    }
}

/// The reason why a packet does not reach its destination.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Unreachable {
    Network,
    Host,
    Prohibited,
}

impl Unreachable {
    /// Reports this error for a packet that the task has sent.
    pub(crate) fn report(
        self,
        raw: &RawSockets,
        protocol: TransportProtocol,
        from: IpAddr,
        to: IpAddr,
        payload: &[u8],
    ) {
        let code = match (self, from) {
            (Self::Network, _) => 0,
            (Self::Host, IpAddr::V4(_)) | (Self::Prohibited, IpAddr::V6(_)) => 1,
            (Self::Host, IpAddr::V6(_)) => 3,
            (Self::Prohibited, IpAddr::V4(_)) => 13,
        };
        let version = IcmpVersion::of(from);
        if let Some(quoted) = build_packet(protocol, from, to, &payload[..payload.len().min(QUOTED_BYTES)]) {
            let header: [u8; HEADER_BYTES] = [version.unreachable, code, 0, 0, 0, 0, 0, 0];
            raw.send(version.protocol, from, from, &[&header[..], &quoted[..]].concat());
        }
    }
}

/// A task's echo request.
#[derive(Debug)]
pub(crate) struct EchoRequest {
    from: IpAddr,
    pub(crate) to: IpAddr,
    message: Vec<u8>,
}

impl EchoRequest {
    /// Returns `None` for any other message.
    pub(crate) fn parse(from: IpAddr, to: IpAddr, message: Vec<u8>) -> Option<Self> {
        let is_request = message.first_chunk::<HEADER_BYTES>()?[0] == IcmpVersion::of(to).echo_request;
        is_request.then_some(Self { from, to, message })
    }

    /// Returns a request without data, for a ping socket. The kernel fills in its identifier and its checksum.
    pub(crate) fn empty_message(to: IpAddr) -> [u8; HEADER_BYTES] {
        [IcmpVersion::of(to).echo_request, 0, 0, 0, 0, 0, 0, 0]
    }

    /// Sends the reply, or the error.
    pub(crate) fn respond(mut self, raw: &RawSockets, outcome: Result<(), Unreachable>) {
        let version = IcmpVersion::of(self.to);
        match outcome {
            Ok(()) => {
                self.message[0] = version.echo_reply;
                raw.send(version.protocol, self.to, self.from, &self.message);
            }
            Err(reason) => reason.report(raw, version.protocol, self.from, self.to, &self.message),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The proxy receives its own replies and errors too, so a response to them would never end.
    #[test]
    fn only_a_complete_echo_request_gets_a_response() {
        for (at, request) in [(IpAddr::from([10, 64, 0, 7]), 8), (IpAddr::from([1_u16; 8]), 128)] {
            let accepted = (0..=u8::MAX).filter(|kind| EchoRequest::parse(at, at, vec![*kind; 8]).is_some());
            assert_eq!(Vec::from_iter(accepted), [request]);
            assert!(EchoRequest::parse(at, at, vec![request; 7]).is_none());
        }
    }
}
