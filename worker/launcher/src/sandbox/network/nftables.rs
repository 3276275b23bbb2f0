//! The nftables rules that steer a task's traffic to the proxy on a rootless node, which cannot load a BPF program.
//!
//! They choose the same sockets as [`super::bpf`], except that the proxy also receives the denied datagrams. The rules
//! grant nothing, because the proxy authorizes all traffic. The constants are from `linux/netfilter/nf_tables.h`.

pub(crate) mod loopback_guard;

use super::LISTENER_ADDRESS;
use super::netlink::{self, NLM_F_ACK, NLM_F_CREATE, attribute};
use bulkhead_launcher_protocol::ipv6::to_ipv6;
use std::ffi::CStr;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::os::fd::OwnedFd;

/// The name of the table, and of its only chain.
const NAME: &[u8] = c"mesh".to_bytes_with_nul();

const NLM_F_APPEND: u16 = 0x800;
const NFNL_MSG_BATCH_BEGIN: u16 = 0x10;
const NFNL_MSG_BATCH_END: u16 = 0x11;
const NFNL_SUBSYS_NFTABLES: u8 = 10;
const NFT_MSG_NEWTABLE: u8 = 0;
const NFT_MSG_NEWCHAIN: u8 = 3;
const NFT_MSG_NEWRULE: u8 = 6;

const NFPROTO_INET: u8 = 1;
const NFPROTO_IPV4: u8 = 2;
const NFPROTO_IPV6: u8 = 10;
const PACKET_HOST: u8 = 0;
const IPPROTO_TCP: u8 = 6;

const NFT_META_NFPROTO: u32 = 15;
const NFT_META_L4PROTO: u32 = 16;
const NFT_META_PKTTYPE: u32 = 19;
const NFT_PAYLOAD_NETWORK_HEADER: u32 = 1;
const NFT_PAYLOAD_TRANSPORT_HEADER: u32 = 2;
const NFT_CMP_EQ: u32 = 0;
const NFT_CMP_NEQ: u32 = 1;
const NFT_REG_VERDICT: u32 = 0;
const NFT_REG_1: u32 = 1;
const NFT_REG_2: u32 = 2;
const NFTA_TABLE_NAME: u16 = 1;
const NFTA_DATA_VALUE: u16 = 1;

/// The number of bytes that all IPv6 addresses of the mesh have in common.
const MESH_PREFIX_BYTES: usize = 12;

/// A sequence of encoded nftables expressions. A rule ends at the first comparison that fails.
type Expressions = Vec<u8>;

/// Adds the rules to the current network namespace, in one transaction. The proxy's sockets need `IP_TRANSPARENT`.
pub(super) fn install(own_address: Ipv4Addr, dns_server: Ipv4Addr) -> io::Result<()> {
    const NF_INET_PRE_ROUTING: u32 = 0;
    commit(new_table(
        NAME,
        0,
        NF_INET_PRE_ROUTING,
        &rules(own_address, dns_server),
    ))
    .map(drop)
}

/// Runs commands in one transaction, and returns the socket that sent them. Only the last command must ask for an
/// acknowledgment. The kernel reports errors in any case, so its first response is the result of the whole batch.
fn commit(commands: Vec<u8>) -> io::Result<OwnedFd> {
    let delimiter = |kind: u16| netlink::message(kind, 0, &[vec![0, 0, 0, NFNL_SUBSYS_NFTABLES]]);
    let batch = [
        delimiter(NFNL_MSG_BATCH_BEGIN),
        commands,
        delimiter(NFNL_MSG_BATCH_END),
    ];
    netlink::exchange(Some(rustix::net::netlink::NETFILTER), &batch.concat())
}

fn command(kind: u8, flags: u16, attributes: Vec<u8>) -> Vec<u8> {
    let kind = u16::from_be_bytes([NFNL_SUBSYS_NFTABLES, kind]);
    // Each message starts with a struct nfgenmsg: family, version and a 16-bit resource id.
    netlink::message(kind, flags, &[vec![NFPROTO_INET, 0, 0, 0], attributes])
}

/// Returns the commands that create a table with one chain of the same name. The last one asks for an acknowledgment.
fn new_table(name: &[u8], flags: u32, hook: u32, rules: &[Vec<Expressions>]) -> Vec<u8> {
    const NFTA_TABLE_FLAGS: u16 = 2;
    const NFTA_RULE_TABLE: u16 = 1;
    const NFTA_RULE_CHAIN: u16 = 2;
    const NFTA_RULE_EXPRESSIONS: u16 = 4;
    let table = [attribute(NFTA_TABLE_NAME, name), number(NFTA_TABLE_FLAGS, flags)];
    let mut commands = command(NFT_MSG_NEWTABLE, NLM_F_CREATE, table.concat());
    commands.extend(command(NFT_MSG_NEWCHAIN, NLM_F_CREATE, chain(name, hook)));
    for (index, rule) in rules.iter().enumerate() {
        let acknowledge = if index + 1 == rules.len() { NLM_F_ACK } else { 0 };
        let attributes = [
            attribute(NFTA_RULE_TABLE, name),
            attribute(NFTA_RULE_CHAIN, name),
            attribute(NFTA_RULE_EXPRESSIONS, &rule.concat()),
        ];
        commands.extend(command(
            NFT_MSG_NEWRULE,
            NLM_F_CREATE | NLM_F_APPEND | acknowledge,
            attributes.concat(),
        ));
    }
    commands
}

fn rules(own_address: Ipv4Addr, dns_server: Ipv4Addr) -> Vec<Vec<Expressions>> {
    let to_v4 = |prefix: &[u8]| destination(NFPROTO_IPV4, NFT_CMP_EQ, prefix);
    let to_v6 = |address: Ipv6Addr| destination(NFPROTO_IPV6, NFT_CMP_EQ, &address.octets());
    let proxy_v4 = tproxy(NFPROTO_IPV4, &LISTENER_ADDRESS.0.octets());
    let proxy_v6 = tproxy(NFPROTO_IPV6, &LISTENER_ADDRESS.0.to_ipv6_mapped().octets());
    let own_v6 = to_ipv6(own_address);
    let to_foreign_v6 = destination(NFPROTO_IPV6, NFT_CMP_NEQ, &own_v6.octets()[..MESH_PREFIX_BYTES]);
    vec![
        // The DNS server has a loopback address.
        vec![to_v4(&dns_server.octets()), proxy_v4.clone(), accept()],
        // Broadcasts, multicasts and traffic from the task to itself pass.
        vec![meta(NFT_META_PKTTYPE, NFT_CMP_NEQ, PACKET_HOST), accept()],
        vec![to_v4(&Ipv4Addr::LOCALHOST.octets()[..1]), accept()],
        vec![to_v4(&own_address.octets()), accept()],
        vec![to_v6(Ipv6Addr::LOCALHOST), accept()],
        vec![to_v6(own_v6), accept()],
        // Other packets to such an address are responses to the clients of a published port.
        vec![to_foreign_v6, opens_connection(), reset()],
        vec![proxy_v4],
        vec![proxy_v6],
    ]
}

/// Returns the attributes of `chain { type filter hook HOOK priority 0; }`.
fn chain(name: &[u8], hook: u32) -> Vec<u8> {
    const NFTA_CHAIN_TABLE: u16 = 1;
    const NFTA_CHAIN_NAME: u16 = 3;
    const NFTA_CHAIN_HOOK: u16 = 4;
    const NFTA_HOOK_HOOKNUM: u16 = 1;
    const NFTA_HOOK_PRIORITY: u16 = 2;
    let hook = [number(NFTA_HOOK_HOOKNUM, hook), number(NFTA_HOOK_PRIORITY, 0)];
    [
        attribute(NFTA_CHAIN_TABLE, name),
        attribute(NFTA_CHAIN_NAME, name),
        attribute(NFTA_CHAIN_HOOK, &hook.concat()),
    ]
    .concat()
}

/// Matches the packets of a family by the first bytes of their destination address.
fn destination(family: u8, operator: u32, prefix: &[u8]) -> Expressions {
    const IPV4_OFFSET: u32 = 16;
    const IPV6_OFFSET: u32 = 24;
    let offset = if family == NFPROTO_IPV4 {
        IPV4_OFFSET
    } else {
        IPV6_OFFSET
    };
    let length = u32::try_from(prefix.len()).expect("an address is short");
    [
        meta(NFT_META_NFPROTO, NFT_CMP_EQ, family),
        load_payload(NFT_PAYLOAD_NETWORK_HEADER, offset, length),
        compare(operator, prefix),
    ]
    .concat()
}

/// Matches `tcp flags & (syn | ack) == syn`.
fn opens_connection() -> Expressions {
    const NFTA_BITWISE_SREG: u16 = 1;
    const NFTA_BITWISE_DREG: u16 = 2;
    const NFTA_BITWISE_LEN: u16 = 3;
    const NFTA_BITWISE_MASK: u16 = 4;
    const NFTA_BITWISE_XOR: u16 = 5;
    const TCP_FLAGS_OFFSET: u32 = 13;
    const SYN: u8 = 0x02;
    const ACK: u8 = 0x10;
    let mask = [
        number(NFTA_BITWISE_SREG, NFT_REG_1),
        number(NFTA_BITWISE_DREG, NFT_REG_1),
        number(NFTA_BITWISE_LEN, 1),
        attribute(NFTA_BITWISE_MASK, &value(&[SYN | ACK])),
        attribute(NFTA_BITWISE_XOR, &value(&[0])),
    ];
    [
        meta(NFT_META_L4PROTO, NFT_CMP_EQ, IPPROTO_TCP),
        load_payload(NFT_PAYLOAD_TRANSPORT_HEADER, TCP_FLAGS_OFFSET, 1),
        expression(c"bitwise", &mask),
        compare(NFT_CMP_EQ, &[SYN]),
    ]
    .concat()
}

/// Assigns a TCP or UDP packet of a family to the proxy's socket at `address`, unless it belongs to a connected socket.
fn tproxy(family: u8, address: &[u8]) -> Expressions {
    const NFTA_TPROXY_FAMILY: u16 = 1;
    const NFTA_TPROXY_REG_ADDR: u16 = 2;
    const NFTA_TPROXY_REG_PORT: u16 = 3;
    let target = [
        number(NFTA_TPROXY_FAMILY, family.into()),
        number(NFTA_TPROXY_REG_ADDR, NFT_REG_1),
        number(NFTA_TPROXY_REG_PORT, NFT_REG_2),
    ];
    [
        load_immediate(NFT_REG_1, &value(address)),
        load_immediate(NFT_REG_2, &value(&LISTENER_ADDRESS.1.to_be_bytes())),
        expression(c"tproxy", &target),
    ]
    .concat()
}

fn accept() -> Expressions {
    const NF_ACCEPT: u32 = 1;
    verdict(NF_ACCEPT)
}

fn verdict(code: u32) -> Expressions {
    const NFTA_DATA_VERDICT: u16 = 2;
    const NFTA_VERDICT_CODE: u16 = 1;
    let verdict = attribute(NFTA_DATA_VERDICT, &number(NFTA_VERDICT_CODE, code));
    load_immediate(NFT_REG_VERDICT, &verdict)
}

fn reset() -> Expressions {
    const NFTA_REJECT_TYPE: u16 = 1;
    const NFT_REJECT_TCP_RST: u32 = 1;
    expression(c"reject", &[number(NFTA_REJECT_TYPE, NFT_REJECT_TCP_RST)])
}

/// Compares one byte of a packet's metadata.
fn meta(key: u32, operator: u32, expected: u8) -> Expressions {
    [load_meta(key), compare(operator, &[expected])].concat()
}

fn load_meta(key: u32) -> Expressions {
    const NFTA_META_DREG: u16 = 1;
    const NFTA_META_KEY: u16 = 2;
    expression(
        c"meta",
        &[number(NFTA_META_DREG, NFT_REG_1), number(NFTA_META_KEY, key)],
    )
}

fn load_payload(header: u32, offset: u32, length: u32) -> Expressions {
    const NFTA_PAYLOAD_DREG: u16 = 1;
    const NFTA_PAYLOAD_BASE: u16 = 2;
    const NFTA_PAYLOAD_OFFSET: u16 = 3;
    const NFTA_PAYLOAD_LEN: u16 = 4;
    let attributes = [
        number(NFTA_PAYLOAD_DREG, NFT_REG_1),
        number(NFTA_PAYLOAD_BASE, header),
        number(NFTA_PAYLOAD_OFFSET, offset),
        number(NFTA_PAYLOAD_LEN, length),
    ];
    expression(c"payload", &attributes)
}

fn load_immediate(register: u32, data: &[u8]) -> Expressions {
    const NFTA_IMMEDIATE_DREG: u16 = 1;
    const NFTA_IMMEDIATE_DATA: u16 = 2;
    let attributes = [
        number(NFTA_IMMEDIATE_DREG, register),
        attribute(NFTA_IMMEDIATE_DATA, data),
    ];
    expression(c"immediate", &attributes)
}

fn compare(operator: u32, expected: &[u8]) -> Expressions {
    const NFTA_CMP_SREG: u16 = 1;
    const NFTA_CMP_OP: u16 = 2;
    const NFTA_CMP_DATA: u16 = 3;
    let attributes = [
        number(NFTA_CMP_SREG, NFT_REG_1),
        number(NFTA_CMP_OP, operator),
        attribute(NFTA_CMP_DATA, &value(expected)),
    ];
    expression(c"cmp", &attributes)
}

fn expression(name: &CStr, attributes: &[Vec<u8>]) -> Expressions {
    const NFTA_LIST_ELEM: u16 = 1;
    const NFTA_EXPR_NAME: u16 = 1;
    const NFTA_EXPR_DATA: u16 = 2;
    let parts = [
        attribute(NFTA_EXPR_NAME, name.to_bytes_with_nul()),
        attribute(NFTA_EXPR_DATA, &attributes.concat()),
    ];
    attribute(NFTA_LIST_ELEM, &parts.concat())
}

fn number(kind: u16, number: u32) -> Vec<u8> {
    attribute(kind, &number.to_be_bytes())
}

fn value(bytes: &[u8]) -> Vec<u8> {
    attribute(NFTA_DATA_VALUE, bytes)
}
