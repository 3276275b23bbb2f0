//! The tc filter on a guest's gate, which `nft flush ruleset` does not remove.
//!
//! It always ties the guest to its addresses. While the nftables rules are missing, it also keeps the guest from the host's ports.
//! It cannot replace those rules, because it recognizes no UDP replies, and knows only the addresses that the host had at the last listing.

use std::net::{Ipv4Addr, SocketAddrV4};

use ipnet::Ipv4Net;

use super::bpf::{Condition, Field, FrameFilter};

/// The packet mark by which the nftables rules show that they exist. Its value is arbitrary.
pub(super) const FILTERED_MARK: u32 = 0x6268;

const SOURCE_MAC_OFFSET: u32 = 6;
const ETHER_TYPE: Field = Field::HalfWord(12);
const ARP_ADDRESS_LENGTHS: Field = Field::HalfWord(18);
const ARP_SENDER_MAC_OFFSET: u32 = 22;
const ARP_SENDER_ADDRESS: Field = Field::Word(28);
const IP_VERSION_AND_HEADER_LENGTH: Field = Field::HalfWord(14);
const IP_FRAGMENT: Field = Field::HalfWord(20);
const IP_PROTOCOL: Field = Field::HalfWord(22);
const IP_SOURCE: Field = Field::Word(26);
const IP_DESTINATION: Field = Field::Word(30);
const DESTINATION_PORT: Field = Field::HalfWord(36);
const TCP_FLAGS: Field = Field::HalfWord(46);

const ETHER_TYPE_IP: u32 = 0x0800;
const ETHER_TYPE_ARP: u32 = 0x0806;
const TCP_ACK: u32 = 0x10;
const DHCP_SERVER_PORT: u32 = 67;
const DHCP_CLIENT_PORT: u32 = 68;
const LINK_LOCAL: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(169, 254, 0, 0), 16);
pub(super) const MULTICAST_AND_BROADCAST: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(224, 0, 0, 0), 3);

/// The destinations that belong to the host, and those among them that guests may use.
pub(super) struct HostAccess {
    pub(super) addresses: Vec<Ipv4Net>,
    pub(super) servers: Vec<SocketAddrV4>,
    pub(super) ports: Vec<u16>,
}

/// Returns the bytecode of the filter for the guest with these addresses.
pub(super) fn compile_filter(mac: [u8; 6], address: Ipv4Addr, host: &HostAccess) -> String {
    let [igmp, tcp, udp] = [2, 6, 17].map(|protocol| IP_PROTOCOL.has_bits(0xff, protocol));
    let has_no_options = IP_VERSION_AND_HEADER_LENGTH.has_bits(0xff00, 0x4500);
    let is_first_fragment = IP_FRAGMENT.has_bits(0x1fff, 0);
    let has_mark = Field::Mark.equals(FILTERED_MARK);
    let mut filter = FrameFilter::new();

    filter.drop_unless(&[Field::HasVlanTag.equals(0)]);
    filter.drop_unless(&has_mac(SOURCE_MAC_OFFSET, mac));
    let [sender_start, sender_end] = has_mac(ARP_SENDER_MAC_OFFSET, mac);
    filter.accept_if(&[
        ETHER_TYPE.equals(ETHER_TYPE_ARP),
        ARP_ADDRESS_LENGTHS.equals(0x0604),
        sender_start,
        sender_end,
        ARP_SENDER_ADDRESS.equals(address.to_bits()),
    ]);
    filter.drop_unless(&[
        ETHER_TYPE.equals(ETHER_TYPE_IP),
        IP_SOURCE.equals(address.to_bits()),
    ]);
    // IP options would move the ports. Only IGMP needs one.
    filter.accept_if(&[igmp, has_mark]);
    filter.drop_unless(&[has_no_options]);
    // DHCP clients ignore the source port, and a relay forwards the replies that reach its server port.
    for port in [DHCP_SERVER_PORT, DHCP_CLIENT_PORT] {
        filter.drop_if(&[udp, is_first_fragment, DESTINATION_PORT.equals(port)]);
    }
    filter.accept_if(&[has_mark]);

    // A later fragment may match by chance, but it has no effect without the first one.
    for server in &host.servers {
        let port = DESTINATION_PORT.equals(server.port().into());
        for protocol in [tcp, udp] {
            filter.accept_if(&[protocol, is_sent_to((*server.ip()).into()), port]);
        }
    }
    filter.drop_if(&[is_sent_to(LINK_LOCAL)]);
    filter.drop_if(&[is_sent_to(MULTICAST_AND_BROADCAST)]);
    filter.drop_if(&[is_sent_to(Ipv4Addr::UNSPECIFIED.into())]);
    for &port in &host.ports {
        for protocol in [tcp, udp] {
            filter.accept_if(&[protocol, DESTINATION_PORT.equals(port.into())]);
        }
    }
    // Such a segment cannot open a connection. In a short fragment, the frame's padding could imitate the flag.
    let is_unfragmented = IP_FRAGMENT.has_bits(0x3fff, 0);
    filter.accept_if(&[tcp, is_unfragmented, TCP_FLAGS.has_bits(TCP_ACK, TCP_ACK)]);
    for &network in &host.addresses {
        filter.drop_if(&[is_sent_to(network)]);
    }
    filter.into_bytecode()
}

fn has_mac(offset: u32, mac: [u8; 6]) -> [Condition; 2] {
    let [first, second, rest @ ..] = mac;
    [
        Field::HalfWord(offset).equals(u16::from_be_bytes([first, second]).into()),
        Field::Word(offset + 2).equals(u32::from_be_bytes(rest)),
    ]
}

fn is_sent_to(network: Ipv4Net) -> Condition {
    IP_DESTINATION.has_bits(network.netmask().to_bits(), network.network().to_bits())
}
