//! The socket filters that hold a task's outbound TCP handshake until the proxy has reached the destination.
//!
//! The proxy's listener drops each SYN that the task sends, and a raw socket passes a copy to the proxy. The proxy
//! later sends the SYN again, or a reset. Its raw sockets mark their packets, and the listener accepts a marked SYN.
//! The filters grant nothing, because the proxy authorizes every connection that it accepts.
//!
//! The programs are classic BPF (socket(7), `SO_ATTACH_FILTER`), which has an accumulator A and an index register X.

use libc::{
    BPF_ABS, BPF_ALU, BPF_AND, BPF_B, BPF_IMM, BPF_IND, BPF_JEQ, BPF_JMP, BPF_K, BPF_LD, BPF_LDX, BPF_MSH,
    BPF_RET, BPF_W, SKF_AD_MARK, SKF_AD_OFF, SKF_NET_OFF,
};
use rustix::net::AddressFamily;
use socket2::SockFilter;
use std::net::Ipv4Addr;

/// The mark (`SO_MARK`) of the packets that the proxy sends.
pub(super) const PROXY_MARK: u32 = 1;

/// The return value with which a BPF socket filter keeps the whole packet.
const KEEP: u32 = u32::MAX;
/// The return value with which a BPF socket filter drops the packet.
const DROP: u32 = 0;

/// The offset of the flags in the TCP header, and two of those flags.
const TCP_FLAGS_OFFSET: u32 = 13;
const SYN: u32 = 0x02;
const ACK: u32 = 0x10;
/// The offset in the IP header of the last four bytes of the destination address.
const IPV4_DESTINATION_OFFSET: i32 = 16;
const IPV6_DESTINATION_OFFSET: i32 = 36;

/// A BPF instruction that sets the register X to the offset of the TCP header. Only a raw IPv4 socket sees
/// the IP header before it.
const AT_TCP_HEADER: SockFilter = instruction(BPF_LDX | BPF_IMM, 0);
const AFTER_IPV4_HEADER: SockFilter = instruction(BPF_LDX | BPF_B | BPF_MSH, 0);

/// Returns the socket filter for the proxy's listener in a task. It drops the task's SYNs and keeps all other
/// packets.
pub(super) fn for_listener() -> Vec<SockFilter> {
    let mut program = return_unless_syn_of_task(AT_TCP_HEADER, KEEP);
    program.push(instruction(BPF_RET | BPF_K, DROP));
    program
}

/// Returns a raw socket's filter, which keeps only the task's SYNs to destinations outside the task.
pub(super) fn for_raw_socket(
    family: AddressFamily,
    own_address: Ipv4Addr,
    dns_server: Ipv4Addr,
) -> Vec<SockFilter> {
    // The loopback addresses are 127.0.0.0/8 and ::1.
    let (tcp_header, destination_offset, loopback_mask, loopback) = match family {
        AddressFamily::INET => (
            AFTER_IPV4_HEADER,
            IPV4_DESTINATION_OFFSET,
            0xff00_0000,
            0x7f00_0000,
        ),
        _ => (AT_TCP_HEADER, IPV6_DESTINATION_OFFSET, u32::MAX, 1),
    };
    let mut program = return_unless_syn_of_task(tcp_header, DROP);
    program.push(load_word(SKF_NET_OFF + destination_offset));
    program.extend(return_if_equal(dns_server.to_bits(), KEEP));
    program.extend(return_if_equal(own_address.to_bits(), DROP));
    program.push(instruction(BPF_ALU | BPF_AND | BPF_K, loopback_mask));
    program.extend(return_if_equal(loopback, DROP));
    program.push(instruction(BPF_RET | BPF_K, KEEP));
    program
}

/// Returns BPF instructions that exit with `verdict`, unless the packet is a SYN that the task, rather than
/// the proxy, has sent.
fn return_unless_syn_of_task(tcp_header: SockFilter, verdict: u32) -> Vec<SockFilter> {
    let mut program = vec![
        tcp_header,
        instruction(BPF_LD | BPF_B | BPF_IND, TCP_FLAGS_OFFSET),
        instruction(BPF_ALU | BPF_AND | BPF_K, SYN | ACK),
        skip_if_equal(SYN, 1, 0),
        instruction(BPF_RET | BPF_K, verdict),
        load_word(SKF_AD_OFF + SKF_AD_MARK),
    ];
    program.extend(return_if_equal(PROXY_MARK, verdict));
    program
}

/// Returns the BPF instructions for `if A == value { return verdict }`, where A is the accumulator.
fn return_if_equal(value: u32, verdict: u32) -> [SockFilter; 2] {
    [skip_if_equal(value, 0, 1), instruction(BPF_RET | BPF_K, verdict)]
}

/// Returns a BPF jump that skips `if_equal` instructions if the accumulator equals `value`, and `otherwise`
/// instructions if not.
fn skip_if_equal(value: u32, if_equal: u8, otherwise: u8) -> SockFilter {
    SockFilter::new(opcode(BPF_JMP | BPF_JEQ | BPF_K), if_equal, otherwise, value)
}

/// Returns a BPF instruction that loads the 32-bit word at `offset` into the accumulator. The `SKF_` offsets
/// select the IP header or the packet's metadata.
fn load_word(offset: i32) -> SockFilter {
    instruction(BPF_LD | BPF_W | BPF_ABS, offset.cast_unsigned())
}

const fn instruction(code: u32, operand: u32) -> SockFilter {
    SockFilter::new(opcode(code), 0, 0, operand)
}

#[expect(
    clippy::cast_possible_truncation,
    reason = "`libc` declares the 8-bit opcodes as `u32`"
)]
const fn opcode(code: u32) -> u16 {
    code as u16
}
