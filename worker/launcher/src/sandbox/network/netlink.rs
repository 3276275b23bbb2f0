//! Configures the interfaces of the current network namespace over rtnetlink(7).

use libc::{
    IFA_ADDRESS, IFA_BROADCAST, IFA_LOCAL, IFLA_ADDRESS, IFLA_AF_SPEC, IFLA_IFNAME, IFLA_INFO_DATA,
    IFLA_INFO_KIND, IFLA_LINKINFO, IFLA_MTU, IFLA_NET_NS_FD, RT_SCOPE_HOST, RT_SCOPE_UNIVERSE,
    RT_TABLE_LOCAL, RT_TABLE_MAIN, RTA_DST, RTA_GATEWAY, RTA_OIF, RTA_PREFSRC, RTM_NEWADDR, RTM_NEWLINK,
    RTM_NEWROUTE, RTN_LOCAL, RTN_UNICAST, RTN_UNREACHABLE, RTPROT_BOOT,
};
use rustix::net::{
    AddressFamily, Protocol, RecvFlags, SendFlags, SocketFlags, SocketType, recv, send, socket_with,
};
use std::ffi::CStr;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::{AsRawFd as _, BorrowedFd, OwnedFd};

/// The size of `struct nlmsghdr`: length, type, flags, sequence number and port id.
const HEADER_BYTES: usize = 16;

// `libc` declares these flags with wider types than their fields have.
const NLM_F_REQUEST: u16 = 0x1;
pub(super) const NLM_F_ACK: u16 = 0x4;
pub(super) const NLM_F_CREATE: u16 = 0x400;
/// Skips duplicate address detection, which is useless in a namespace without neighbors.
const IFA_F_NODAD: u8 = 0x2;

// `libc` lacks these constants.
const VETH_INFO_PEER: u16 = 1;
const IFLA_INET6_ADDR_GEN_MODE: u16 = 8;
const IN6_ADDR_GEN_MODE_NONE: u8 = 1;

/// The index of the unused end of a veth pair. If both ends had the same one, the kernel could take a second to
/// report the link as running.
const UNUSED_END_INDEX: u32 = 100;
/// The MTU of that end. It is too small for IPv6, so the end has no address, and ignores router advertisements.
const UNUSED_END_MTU: u32 = 1_279;

/// What a route does with its packets.
#[derive(Debug, Clone, Copy)]
pub(super) enum RouteTarget {
    /// Sends them to a gateway. Only this route is in the table `main`, which programs read.
    Gateway(Ipv4Addr),
    /// Delivers them within the namespace, with this interface index and source address.
    Local(u32, IpAddr),
    Unreachable,
}

/// Sets flags of an interface, such as `IFF_UP`.
pub(super) fn set_flags(index: u32, flags: libc::c_int) -> io::Result<()> {
    request(RTM_NEWLINK, 0, &[link_header(index, flags)])
}

/// Does the equivalent of `ip link add up type veth peer name NAME address MAC netns NAMESPACE`.
pub(super) fn add_veth_pair(namespace: BorrowedFd<'_>, name: &CStr, mac: [u8; 6]) -> io::Result<()> {
    let peer = [
        link_header(0, 0),
        attribute(IFLA_IFNAME, name.to_bytes_with_nul()),
        attribute(IFLA_ADDRESS, &mac),
        attribute(IFLA_NET_NS_FD, &namespace.as_raw_fd().to_ne_bytes()),
    ];
    let info = [
        attribute(IFLA_INFO_KIND, b"veth"),
        attribute(IFLA_INFO_DATA, &attribute(VETH_INFO_PEER, &peer.concat())),
    ];
    let link = [
        link_header(UNUSED_END_INDEX, libc::IFF_UP),
        attribute(IFLA_MTU, &UNUSED_END_MTU.to_ne_bytes()),
        attribute(IFLA_LINKINFO, &info.concat()),
    ];
    request(RTM_NEWLINK, NLM_F_CREATE, &link)
}

/// Does the equivalent of `ip link set DEVICE addrgenmode none`.
pub(super) fn disable_link_local_address(index: u32) -> io::Result<()> {
    let mode = attribute(IFLA_INET6_ADDR_GEN_MODE, &[IN6_ADDR_GEN_MODE_NONE]);
    let settings = attribute(IFLA_AF_SPEC, &attribute(AddressFamily::INET6.as_raw(), &mode));
    request(RTM_NEWLINK, 0, &[link_header(index, 0), settings])
}

/// Does the equivalent of `ip addr add ADDRESS/LENGTH broadcast + dev DEVICE`.
pub(super) fn add_address(index: u32, address: IpAddr, prefix_length: u8) -> io::Result<()> {
    let (family, octets) = encode(address);
    // struct ifaddrmsg: family, prefix length, flags, scope; interface index.
    let flags = if address.is_ipv6() { IFA_F_NODAD } else { 0 };
    let header = [
        [family, prefix_length, flags, RT_SCOPE_UNIVERSE],
        index.to_ne_bytes(),
    ]
    .concat();
    let mut parts = vec![
        header,
        attribute(IFA_LOCAL, &octets),
        attribute(IFA_ADDRESS, &octets),
    ];
    if let (IpAddr::V4(address), Some(host_bits)) = (address, u32::MAX.checked_shr(prefix_length.into())) {
        parts.push(attribute(
            IFA_BROADCAST,
            &(address.to_bits() | host_bits).to_be_bytes(),
        ));
    }
    request(RTM_NEWADDR, NLM_F_CREATE, &parts)
}

/// Adds a route to a network.
pub(super) fn add_route(network: IpAddr, prefix_length: u8, target: RouteTarget) -> io::Result<()> {
    let (table, scope, kind, next_hop) = match target {
        RouteTarget::Gateway(gateway) => {
            let next_hop = attribute(RTA_GATEWAY, &gateway.octets());
            (RT_TABLE_MAIN, RT_SCOPE_UNIVERSE, RTN_UNICAST, next_hop)
        }
        RouteTarget::Local(index, source) => {
            let next_hop = [
                attribute(RTA_OIF, &index.to_ne_bytes()),
                attribute(RTA_PREFSRC, &encode(source).1),
            ];
            (RT_TABLE_LOCAL, RT_SCOPE_HOST, RTN_LOCAL, next_hop.concat())
        }
        RouteTarget::Unreachable => (RT_TABLE_LOCAL, RT_SCOPE_UNIVERSE, RTN_UNREACHABLE, Vec::new()),
    };
    let (family, octets) = encode(network);
    // struct rtmsg: family, destination and source prefix lengths, TOS; table, protocol, scope, type; flags.
    let header = [
        [family, prefix_length, 0, 0],
        [table, RTPROT_BOOT, scope, kind],
        [0; 4],
    ]
    .concat();
    request(
        RTM_NEWROUTE,
        NLM_F_CREATE,
        &[header, attribute(RTA_DST, &octets), next_hop],
    )
}

/// Returns the family and the bytes of an address.
pub(super) fn encode(address: IpAddr) -> (u8, Vec<u8>) {
    let (family, octets) = match address {
        IpAddr::V4(address) => (libc::AF_INET, address.octets().to_vec()),
        IpAddr::V6(address) => (libc::AF_INET6, address.octets().to_vec()),
    };
    (
        u8::try_from(family).expect("AF_INET and AF_INET6 are small"),
        octets,
    )
}

/// Returns a `struct ifinfomsg`: family and type, index, flags, and the mask of the flags to change.
fn link_header(index: u32, flags: libc::c_int) -> Vec<u8> {
    [
        [0; 4],
        index.to_ne_bytes(),
        flags.to_ne_bytes(),
        flags.to_ne_bytes(),
    ]
    .concat()
}

/// Returns a `struct rtattr` with its value and its padding.
pub(super) fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let length = u16::try_from(4 + value.len()).expect("a short value");
    let mut bytes = [&length.to_ne_bytes()[..], &kind.to_ne_bytes()[..], value].concat();
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    bytes
}

/// Sends one netlink request and waits for its acknowledgment.
pub(super) fn request(kind: u16, flags: u16, parts: &[Vec<u8>]) -> io::Result<()> {
    exchange(None, &message(kind, NLM_F_ACK | flags, parts)).map(drop)
}

/// Returns a request with its header.
pub(super) fn message(kind: u16, flags: u16, parts: &[Vec<u8>]) -> Vec<u8> {
    let content = parts.concat();
    let length = u32::try_from(HEADER_BYTES + content.len()).expect("a short message");
    let mut message = length.to_ne_bytes().to_vec();
    message.extend(kind.to_ne_bytes());
    message.extend((NLM_F_REQUEST | flags).to_ne_bytes());
    message.extend([0; 8]);
    message.extend(content);
    message
}

/// Sends messages, and returns the socket unless the first response is an error. The protocol `None` is rtnetlink.
pub(super) fn exchange(protocol: Option<Protocol>, messages: &[u8]) -> io::Result<OwnedFd> {
    let flags = SocketFlags::CLOEXEC;
    let socket = socket_with(AddressFamily::NETLINK, SocketType::RAW, flags, protocol)?;
    send(&socket, messages, SendFlags::empty())?;
    let mut response = [0_u8; 1_024];
    let (_, read) = recv(&socket, &mut response, RecvFlags::empty())?;
    // struct nlmsgerr after the header: zero, or a negative error number.
    let code = response
        .get(HEADER_BYTES..HEADER_BYTES + 4)
        .filter(|_| read >= HEADER_BYTES + 4);
    match code.map(|code| i32::from_ne_bytes(code.try_into().expect("four bytes"))) {
        Some(0) => Ok(socket),
        Some(code) => Err(io::Error::from_raw_os_error(-code)),
        None => Err(io::ErrorKind::UnexpectedEof.into()),
    }
}
