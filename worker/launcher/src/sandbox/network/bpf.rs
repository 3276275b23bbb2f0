//! The BPF `sk_lookup` program of a task's network namespace, and the layout of its maps.
//!
//! The kernel runs the program to choose the socket for each new TCP connection and each UDP datagram:
//!
//! 1. A mesh IPv6 address ([`ipv6`]) is treated like the IPv4 address that it embeds.
//! 2. Traffic to 127.0.0.0/8, `::1` and the task's own address passes unchanged, unless it is for the DNS server.
//! 3. TCP goes to the proxy's listener, because the proxy can refuse a connection itself.
//! 4. UDP to an allowed destination goes to the proxy's UDP socket.
//! 5. Other traffic is counted, and refused as if nothing were listening.
//!
//! The *socket map* holds the proxy's two sockets. The *policy map* has one value, which the supervisor maps
//! into its memory: the bitmap of allowed destinations, followed by the table of denied traffic.

mod assembler;

use crate::sandbox::sys;
use assembler::BpfOperand::{Imm, Reg};
use assembler::BpfRegister::{self, FramePointer, R0, R1, R2, R3, R4, R6, R7, R8};
use assembler::{BpfAssembler, BpfHelper};
use bulkhead_launcher_protocol::ipv6;
use bulkhead_launcher_protocol::message::{DeniedTraffic, NetworkDestination};
use std::io;
use std::net::Ipv4Addr;
use std::os::fd::{BorrowedFd, OwnedFd};

const BPF_MAP_TYPE_ARRAY: u32 = 2;
const BPF_MAP_TYPE_SOCKMAP: u32 = 15;
const BPF_F_MMAPABLE: u32 = 1 << 10;
const AF_INET: u32 = 2;
const IPPROTO_TCP: u32 = 6;
/// The BPF program's return value that refuses the traffic.
const SK_DROP: u32 = 0;
/// The BPF program's return value that accepts the traffic. The kernel delivers the traffic to the socket
/// that the program assigned. If the program assigned none, the kernel continues its normal socket lookup.
const SK_PASS: u32 = 1;

/// Field offsets in the program's context, the kernel's `struct bpf_sk_lookup`. In that struct, the "local"
/// address and port are the traffic's destination.
mod sk_lookup {
    pub(super) const FAMILY: i16 = 8;
    pub(super) const PROTOCOL: i16 = 12;
    /// The IPv4 destination address, in network byte order.
    pub(super) const LOCAL_IP4: i16 = 40;
    /// The four 32-bit words of the IPv6 destination address, in network byte order.
    pub(super) const LOCAL_IP6: [i16; 4] = [44, 48, 52, 56];
    /// The destination port, in host byte order.
    pub(super) const LOCAL_PORT: i16 = 60;
}

/// The key of the TCP listener in the socket map.
pub(super) const TCP_SOCKET_KEY: u32 = 0;
/// The key of the UDP socket in the socket map.
pub(super) const UDP_SOCKET_KEY: u32 = 1;

/// The size in bits of the bitmap of allowed destinations, with one bit per hash of (address, port). Collisions are
/// harmless: the proxy authorizes every UDP flow, and the bitmap only makes a denied one fail as "connection
/// refused".
const BITMAP_BITS: usize = 1 << 16;
const BITMAP_BYTES: usize = BITMAP_BITS / 8;
/// The factors of the multiplicative hash `((port * first) ^ address) * second`. Its high bits are used.
const HASH_FACTORS: [u32; 2] = [0x9e37_79b1, 0x85eb_ca6b];

/// The offset of the table of denied traffic, which follows the bitmap. Each slot holds an address, a port
/// with the protocol in the upper bits, and a count. If two destinations share a slot, the newer one is kept.
pub(super) const DENIED_TABLE_OFFSET: usize = BITMAP_BYTES;
const DENIED_SLOTS: usize = 64;
const SLOT_BYTES: usize = 16;
/// The bit offset of the IP protocol number within the port field of an entry in the table of denied traffic.
const PROTOCOL_SHIFT: u32 = 16;
/// The size in bytes of the BPF map value that holds the bitmap of allowed destinations and the table of denied
/// traffic.
pub(super) const POLICY_MAP_BYTES: usize = DENIED_TABLE_OFFSET + DENIED_SLOTS * SLOT_BYTES;

/// The register that holds the pointer to the context.
const CONTEXT: BpfRegister = R6;
/// The register that holds the IP protocol number.
const PROTOCOL: BpfRegister = R7;
/// The register that holds the IPv4 destination address, in network byte order.
const ADDRESS: BpfRegister = R8;

/// A jump target in the BPF program.
#[derive(PartialEq)]
enum BpfJumpLabel {
    NotMeshIpv6,
    ForeignIpv6,
    HaveAddress,
    CheckDestination,
    Denied,
    ResetCount,
    IncrementCount,
    Allowed,
    HaveSocketKey,
    Pass,
    Drop,
}

/// The way in which an entry in the bitmap of allowed destinations matches the address or the port: exactly, or as a
/// wildcard. A wildcard is hashed as zero.
#[derive(Clone, Copy)]
enum DestinationMatchKind {
    Exact,
    Wildcard,
}

/// Creates the BPF map that holds the proxy's TCP listener and UDP socket.
pub(super) fn create_socket_map() -> io::Result<OwnedFd> {
    let (value_bytes, entries) = (8, 2);
    sys::bpf_map(BPF_MAP_TYPE_SOCKMAP, value_bytes, entries, 0)
}

/// Creates the BPF map that holds a task's allowed destinations and denial counters. It initially allows nothing.
pub(super) fn create_policy_map() -> io::Result<OwnedFd> {
    let value_bytes = u32::try_from(POLICY_MAP_BYTES).expect("the map is small");
    sys::bpf_map(BPF_MAP_TYPE_ARRAY, value_bytes, 1, BPF_F_MMAPABLE)
}

/// Assembles the BPF program that redirects a task's traffic to the proxy. `own_address` is the task's
/// address.
pub(super) fn assemble_program(
    own_address: Ipv4Addr,
    dns_server: Ipv4Addr,
    socket_map: BorrowedFd<'_>,
    policy_map: BorrowedFd<'_>,
) -> Vec<u64> {
    let mut asm = BpfAssembler::new();
    asm.mov64(CONTEXT, Reg(R1));
    asm.load_u32(PROTOCOL, CONTEXT, sk_lookup::PROTOCOL);
    emit_load_address(&mut asm);

    // Traffic from the task to itself passes. The DNS server has a loopback address too.
    asm.label(BpfJumpLabel::HaveAddress);
    asm.jump_if_eq32(
        ADDRESS,
        Imm(network_word(dns_server.octets())),
        BpfJumpLabel::CheckDestination,
    );
    asm.jump_if_eq32(
        ADDRESS,
        Imm(network_word(own_address.octets())),
        BpfJumpLabel::Pass,
    );
    asm.mov32(R4, Reg(ADDRESS));
    asm.and32(R4, Imm(network_word([255, 0, 0, 0])));
    asm.jump_if_eq32(R4, Imm(network_word([127, 0, 0, 0])), BpfJumpLabel::Pass);

    asm.label(BpfJumpLabel::CheckDestination);
    asm.jump_if_eq32(PROTOCOL, Imm(IPPROTO_TCP), BpfJumpLabel::Allowed);
    for address in [DestinationMatchKind::Exact, DestinationMatchKind::Wildcard] {
        for port in [DestinationMatchKind::Exact, DestinationMatchKind::Wildcard] {
            emit_jump_if_allowed(&mut asm, policy_map, address, port);
        }
    }

    asm.label(BpfJumpLabel::Denied);
    emit_count_denied(&mut asm, policy_map);
    asm.jump(BpfJumpLabel::Drop);

    asm.label(BpfJumpLabel::Allowed);
    emit_assign_socket(&mut asm, socket_map);

    asm.label(BpfJumpLabel::Pass);
    asm.mov64(R0, Imm(SK_PASS));
    asm.exit();

    asm.label(BpfJumpLabel::Drop);
    asm.mov64(R0, Imm(SK_DROP));
    asm.exit();
    asm.finish()
}

/// Emits code that sets [`ADDRESS`] and jumps to `HaveAddress`. For an IPv6 address outside the mesh, the code
/// jumps to `Pass` if it is `::1`, and otherwise to `Denied`.
fn emit_load_address(asm: &mut BpfAssembler<BpfJumpLabel>) {
    asm.load_u32(R2, CONTEXT, sk_lookup::FAMILY);
    asm.load_u32(ADDRESS, CONTEXT, sk_lookup::LOCAL_IP4);
    asm.jump_if_eq32(R2, Imm(AF_INET), BpfJumpLabel::HaveAddress);

    // A mesh IPv6 address is a prefix of three words, followed by the IPv4 address.
    let [prefix_offsets @ .., last_offset] = sk_lookup::LOCAL_IP6;
    let mesh_prefix = ipv6::to_ipv6(Ipv4Addr::UNSPECIFIED).octets();
    asm.load_u32(ADDRESS, CONTEXT, last_offset);
    for (offset, word) in prefix_offsets.into_iter().zip(mesh_prefix.as_chunks().0) {
        asm.load_u32(R3, CONTEXT, offset);
        asm.jump_if_ne32(R3, Imm(network_word(*word)), BpfJumpLabel::NotMeshIpv6);
    }
    asm.jump(BpfJumpLabel::HaveAddress);

    // ::1 is three zero words, followed by 1.
    asm.label(BpfJumpLabel::NotMeshIpv6);
    for offset in prefix_offsets {
        asm.load_u32(R3, CONTEXT, offset);
        asm.jump_if_ne32(R3, Imm(0), BpfJumpLabel::ForeignIpv6);
    }
    asm.jump_if_eq32(ADDRESS, Imm(network_word([0, 0, 0, 1])), BpfJumpLabel::Pass);

    // Any other IPv6 destination is counted as 0.0.0.0.
    asm.label(BpfJumpLabel::ForeignIpv6);
    asm.mov64(ADDRESS, Imm(0));
    asm.jump(BpfJumpLabel::Denied);
}

/// Emits BPF instructions that jump to `Allowed` if the traffic's destination is in the bitmap of allowed
/// destinations. The instructions must compute the same bit position as [`build_bitmap`].
fn emit_jump_if_allowed(
    asm: &mut BpfAssembler<BpfJumpLabel>,
    policy_map: BorrowedFd<'_>,
    address: DestinationMatchKind,
    port: DestinationMatchKind,
) {
    // R3 = bit_index(address, port)
    match port {
        DestinationMatchKind::Exact => asm.load_u32(R4, CONTEXT, sk_lookup::LOCAL_PORT),
        DestinationMatchKind::Wildcard => asm.mov64(R4, Imm(0)),
    }
    asm.mul32(R4, Imm(HASH_FACTORS[0]));
    match address {
        DestinationMatchKind::Exact => asm.mov32(R3, Reg(ADDRESS)),
        DestinationMatchKind::Wildcard => asm.mov64(R3, Imm(0)),
    }
    asm.xor32(R3, Reg(R4));
    asm.mul32(R3, Imm(HASH_FACTORS[1]));
    asm.shift_right32(R3, Imm(u32::BITS - BITMAP_BITS.ilog2()));

    // R1 = bitmap[R3 / 8]. The mask shows the verifier that the index is in bounds.
    let index_mask = u32::try_from(BITMAP_BYTES - 1).expect("the bitmap is small");
    asm.mov32(R4, Reg(R3));
    asm.shift_right32(R4, Imm(u8::BITS.ilog2()));
    asm.and32(R4, Imm(index_mask));
    asm.load_map_value(R1, policy_map);
    asm.add64(R1, Reg(R4));
    asm.load_u8(R1, R1, 0);

    // R1 = (R1 >> (R3 % 8)) & 1
    asm.and32(R3, Imm(u8::BITS - 1));
    asm.shift_right32(R1, Reg(R3));
    asm.and32(R1, Imm(1));
    asm.jump_if_ne32(R1, Imm(0), BpfJumpLabel::Allowed);
}

/// Emits BPF instructions that increment the destination's counter in the table of denied traffic. The
/// instructions must use the table layout that [`parse_denied_table`] expects.
fn emit_count_denied(asm: &mut BpfAssembler<BpfJumpLabel>, policy_map: BorrowedFd<'_>) {
    let table = i16::try_from(DENIED_TABLE_OFFSET).expect("the bitmap is small");
    let (address_field, port_field, count_field) = (table, table + 4, table + 8);

    // R4 = protocol << 16 | port
    asm.load_u32(R4, CONTEXT, sk_lookup::LOCAL_PORT);
    asm.mov32(R3, Reg(PROTOCOL));
    asm.shift_left32(R3, Imm(PROTOCOL_SHIFT));
    asm.or32(R4, Reg(R3));

    // R3 = the slot's index, from the hash of R4 and the address
    asm.mov32(R3, Reg(R4));
    asm.mul32(R3, Imm(HASH_FACTORS[0]));
    asm.xor32(R3, Reg(ADDRESS));
    asm.mul32(R3, Imm(HASH_FACTORS[1]));
    asm.shift_right32(R3, Imm(u32::BITS - DENIED_SLOTS.ilog2()));

    // R1 = the map's value + R3 * SLOT_BYTES. The field offsets add the offset of the table.
    asm.shift_left32(R3, Imm(SLOT_BYTES.ilog2()));
    asm.load_map_value(R1, policy_map);
    asm.add64(R1, Reg(R3));

    // If the slot holds another destination, its count starts again.
    asm.load_u32(R2, R1, address_field);
    asm.jump_if_ne32(R2, Reg(ADDRESS), BpfJumpLabel::ResetCount);
    asm.load_u32(R2, R1, port_field);
    asm.jump_if_eq32(R2, Reg(R4), BpfJumpLabel::IncrementCount);
    asm.label(BpfJumpLabel::ResetCount);
    asm.mov64(R2, Imm(0));
    asm.store_u64(R1, count_field, R2);

    asm.label(BpfJumpLabel::IncrementCount);
    asm.store_u32(R1, address_field, ADDRESS);
    asm.store_u32(R1, port_field, R4);
    asm.mov64(R2, Imm(1));
    asm.atomic_add_u64(R1, count_field, R2);
}

/// Emits code that assigns the traffic to the proxy's socket for its protocol, or jumps to `Drop` if the map
/// has no such socket.
fn emit_assign_socket(asm: &mut BpfAssembler<BpfJumpLabel>, socket_map: BorrowedFd<'_>) {
    /// The stack offset at which the BPF program stores a map key. The key must be in memory, because a map
    /// lookup takes a pointer to it.
    const KEY_OFFSET: i16 = -4;
    /// The BPF register that keeps the socket pointer across helper calls. The same register holds
    /// [`PROTOCOL`] earlier in the program.
    const SOCKET: BpfRegister = R7;

    asm.mov64(R1, Imm(TCP_SOCKET_KEY));
    asm.jump_if_eq32(PROTOCOL, Imm(IPPROTO_TCP), BpfJumpLabel::HaveSocketKey);
    asm.mov64(R1, Imm(UDP_SOCKET_KEY));
    asm.label(BpfJumpLabel::HaveSocketKey);
    asm.store_u32(FramePointer, KEY_OFFSET, R1);

    // socket = bpf_map_lookup_elem(socket_map, &key)
    asm.load_map(R1, socket_map);
    asm.mov64(R2, Reg(FramePointer));
    asm.add64(R2, Imm(i32::from(KEY_OFFSET).cast_unsigned()));
    asm.call(BpfHelper::MapLookupElem);
    asm.jump_if_eq64(R0, Imm(0), BpfJumpLabel::Drop);
    asm.mov64(SOCKET, Reg(R0));

    // bpf_sk_assign(context, socket, no flags)
    asm.mov64(R1, Reg(CONTEXT));
    asm.mov64(R2, Reg(SOCKET));
    asm.mov64(R3, Imm(0));
    asm.call(BpfHelper::SkAssign);

    // bpf_sk_release(socket), because the lookup took a reference
    asm.mov64(R1, Reg(SOCKET));
    asm.call(BpfHelper::SkRelease);
}

/// Returns the value that a 32-bit load reads from these bytes of an address.
fn network_word(octets: [u8; 4]) -> u32 {
    u32::from_ne_bytes(octets)
}

/// Returns the bitmap with which the BPF program allows datagrams to `destinations`.
pub(super) fn build_bitmap<'a>(destinations: impl Iterator<Item = &'a NetworkDestination>) -> Vec<u8> {
    let mut bitmap = vec![0; BITMAP_BYTES];
    for destination in destinations {
        let bit = bit_index(destination);
        bitmap[bit / 8] |= 1 << (bit % 8);
    }
    bitmap
}

fn bit_index(destination: &NetworkDestination) -> usize {
    let port = u32::from(destination.port).wrapping_mul(HASH_FACTORS[0]);
    let hash = (network_word(destination.address.octets()) ^ port).wrapping_mul(HASH_FACTORS[1]);
    (hash >> (u32::BITS - BITMAP_BITS.ilog2())) as usize
}

/// Parses the BPF program's table of denied traffic, and returns the entries that are in use.
pub(super) fn parse_denied_table(slots: &[u8]) -> Vec<DeniedTraffic> {
    let parse_slot = |slot: &[u8]| {
        let (&address, rest) = slot.split_first_chunk::<4>()?;
        let (&port, rest) = rest.split_first_chunk::<4>()?;
        let port = u32::from_ne_bytes(port);
        let count = u64::from_ne_bytes(*rest.first_chunk()?);
        (count > 0).then(|| DeniedTraffic {
            destination: NetworkDestination {
                address: address.into(),
                port: u16::try_from(port & 0xffff).expect("two bytes"),
            },
            datagrams: port >> PROTOCOL_SHIFT != IPPROTO_TCP,
            count,
        })
    };
    slots.chunks(SLOT_BYTES).filter_map(parse_slot).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::fd::AsFd;

    /// The bytes of each instruction on a little-endian host, for the address 10.64.1.2, with descriptor 0 as
    /// the socket map and descriptor 1 as the policy map.
    const GOLDEN_ENCODING: &str = "
        bf16000000000000 61670c0000000000 6162080000000000 6168280000000000 1602110002000000 6168380000000000
        61632c0000000000 56030500fd62756c 6163300000000000 560303006b680000 6163340000000000 5603010000000000
        0500090000000000 61632c0000000000 5603050000000000 6163300000000000 5603030000000000 6163340000000000
        5603010000000000 1608750000000001 b708000000000000 05004a0000000000 160804007f00000b 160871000a400102
        bc84000000000000 54040000ff000000 16046e007f000000 16075c0006000000 61643c0000000000 24040000b179379e
        bc83000000000000 ac43000000000000 240300006bcaeb85 7403000010000000 bc34000000000000 7404000003000000
        54040000ff1f0000 1821000001000000 0000000000000000 0f41000000000000 7111000000000000 5403000007000000
        7c31000000000000 5401000001000000 56014b0000000000 b704000000000000 24040000b179379e bc83000000000000
        ac43000000000000 240300006bcaeb85 7403000010000000 bc34000000000000 7404000003000000 54040000ff1f0000
        1821000001000000 0000000000000000 0f41000000000000 7111000000000000 5403000007000000 7c31000000000000
        5401000001000000 56013a0000000000 61643c0000000000 24040000b179379e b703000000000000 ac43000000000000
        240300006bcaeb85 7403000010000000 bc34000000000000 7404000003000000 54040000ff1f0000 1821000001000000
        0000000000000000 0f41000000000000 7111000000000000 5403000007000000 7c31000000000000 5401000001000000
        5601290000000000 b704000000000000 24040000b179379e b703000000000000 ac43000000000000 240300006bcaeb85
        7403000010000000 bc34000000000000 7404000003000000 54040000ff1f0000 1821000001000000 0000000000000000
        0f41000000000000 7111000000000000 5403000007000000 7c31000000000000 5401000001000000 5601180000000000
        61643c0000000000 bc73000000000000 6403000010000000 4c34000000000000 bc43000000000000 24030000b179379e
        ac83000000000000 240300006bcaeb85 740300001a000000 6403000004000000 1821000001000000 0000000000000000
        0f31000000000000 6112002000000000 5e82020000000000 6112042000000000 1e42020000000000 b702000000000000
        7b21082000000000 6381002000000000 6341042000000000 b702000001000000 db21082000000000 0500130000000000
        b701000000000000 1607010006000000 b701000001000000 631afcff00000000 1811000000000000 0000000000000000
        bfa2000000000000 07020000fcffffff 8500000001000000 1500090000000000 bf07000000000000 bf61000000000000
        bf72000000000000 b703000000000000 850000007c000000 bf71000000000000 8500000056000000 b700000001000000
        9500000000000000 b700000000000000 9500000000000000";

    #[test]
    fn bpf_socket_lookup_program_matches_its_golden_encoding() {
        // Assembling only embeds the descriptor numbers, so the standard streams can stand in for the maps.
        let (socket_map, policy_map) = (io::stdin(), io::stdout());
        let program = assemble_program(
            Ipv4Addr::new(10, 64, 1, 2),
            Ipv4Addr::new(127, 0, 0, 11),
            socket_map.as_fd(),
            policy_map.as_fd(),
        );
        let to_hex = |instruction: &u64| format!("{:016x}", u64::from_be_bytes(instruction.to_ne_bytes()));
        let encoding: Vec<String> = program.iter().map(to_hex).collect();
        assert_eq!(encoding, Vec::from_iter(GOLDEN_ENCODING.split_whitespace()));
    }
}
