//! Configures the loopback interface of the current network namespace over rtnetlink(7).

use bulkhead_launcher_protocol::ipv6;
use libc::{
    IFA_ADDRESS, IFA_LOCAL, RT_SCOPE_HOST, RT_SCOPE_UNIVERSE, RT_TABLE_LOCAL, RTA_OIF, RTA_PREFSRC,
    RTM_NEWADDR, RTM_NEWLINK, RTM_NEWROUTE, RTN_LOCAL, RTPROT_STATIC,
};
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, recv, send, socket_with};
use std::io;
use std::net::Ipv4Addr;

// `libc` declares these flags with wider types than their fields have.
const NLM_F_REQUEST: u16 = 0x1;
const NLM_F_ACK: u16 = 0x4;
const NLM_F_CREATE: u16 = 0x400;
/// Skips duplicate address detection, which is useless in a namespace without neighbors.
const IFA_F_NODAD: u8 = 0x2;

/// The interface index of the loopback, which is the first interface in every namespace.
const LOOPBACK_INDEX: u32 = 1;

/// Does the equivalent of `ip link set lo up`.
pub(crate) fn bring_up_loopback() -> io::Result<()> {
    let up = libc::IFF_UP.to_ne_bytes();
    // struct ifinfomsg: family, type, index, flags, change mask.
    let link = [[0; 4], LOOPBACK_INDEX.to_ne_bytes(), up, up].concat();
    netlink_request(RTM_NEWLINK, NLM_F_REQUEST | NLM_F_ACK, &link, &[])
}

/// Does the equivalent of `ip addr add ADDRESS/32 dev lo; ip route add local default dev lo src ADDRESS`,
/// also for the corresponding IPv6 address. Returns the configured families; IPv6 is missing if the kernel
/// has it disabled.
pub(super) fn make_all_local(address: Ipv4Addr) -> io::Result<Vec<AddressFamily>> {
    make_local(AddressFamily::INET, &address.octets())?;
    let mut families = vec![AddressFamily::INET];
    match make_local(AddressFamily::INET6, &ipv6::to_ipv6(address).octets()) {
        Ok(()) => families.push(AddressFamily::INET6),
        Err(error) => tracing::debug!(%error, "could not configure IPv6 in the task's network namespace"),
    }
    Ok(families)
}

/// Adds `address` to the loopback interface, and a route that makes every address of its family local.
fn make_local(family: AddressFamily, address: &[u8]) -> io::Result<()> {
    let flags = NLM_F_REQUEST | NLM_F_ACK | NLM_F_CREATE;
    let family = u8::try_from(family.as_raw()).expect("AF_INET and AF_INET6 are small");
    let prefix_length = u8::try_from(address.len() * 8).expect("an address has at most 128 bits");
    let loopback = LOOPBACK_INDEX.to_ne_bytes();

    // struct ifaddrmsg: family, prefix length, flags, scope; interface index.
    let message = [[family, prefix_length, IFA_F_NODAD, RT_SCOPE_UNIVERSE], loopback].concat();
    let attributes = [(IFA_LOCAL, address), (IFA_ADDRESS, address)];
    netlink_request(RTM_NEWADDR, flags, &message, &attributes)?;

    // struct rtmsg: family, destination and source prefix lengths, TOS; table, protocol, scope, type; flags.
    let route_kind = [RT_TABLE_LOCAL, RTPROT_STATIC, RT_SCOPE_HOST, RTN_LOCAL];
    let message = [[family, 0, 0, 0], route_kind, [0; 4]].concat();
    let attributes = [(RTA_OIF, &loopback[..]), (RTA_PREFSRC, address)];
    netlink_request(RTM_NEWROUTE, flags, &message, &attributes)
}

/// Sends one netlink request and waits for its acknowledgment. Attribute values must be multiples of four
/// bytes long.
fn netlink_request(kind: u16, flags: u16, body: &[u8], attributes: &[(u16, &[u8])]) -> io::Result<()> {
    /// The size of `struct nlmsghdr`: length, type, flags, sequence number and port id.
    const HEADER_BYTES: usize = 16;
    let attributes = attributes.iter().flat_map(|(attribute, value)| {
        let length = u16::try_from(4 + value.len()).expect("a short value");
        [&length.to_ne_bytes(), &attribute.to_ne_bytes(), *value].concat()
    });
    let content: Vec<u8> = body.iter().copied().chain(attributes).collect();
    let length = u32::try_from(HEADER_BYTES + content.len()).expect("a short message");
    let mut message = length.to_ne_bytes().to_vec();
    message.extend(kind.to_ne_bytes());
    message.extend(flags.to_ne_bytes());
    message.extend([0; 8]);
    message.extend(content);
    let flags = SocketFlags::CLOEXEC;
    let route = socket_with(AddressFamily::NETLINK, SocketType::RAW, flags, None)?;
    send(&route, &message, SendFlags::empty())?;
    let mut response = [0_u8; 1_024];
    let (_, read) = recv(&route, &mut response, RecvFlags::empty())?;
    // struct nlmsgerr after the header: zero, or a negative error number.
    let code = response
        .get(HEADER_BYTES..HEADER_BYTES + 4)
        .filter(|_| read >= HEADER_BYTES + 4);
    match code.map(|code| i32::from_ne_bytes(code.try_into().expect("four bytes"))) {
        Some(0) => Ok(()),
        Some(code) => Err(io::Error::from_raw_os_error(-code)),
        None => Err(io::ErrorKind::UnexpectedEof.into()),
    }
}
