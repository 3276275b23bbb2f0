//! The network namespace of a task that uses the mesh.
//!
//! The namespace has only a loopback interface on which every address is local, so all of the task's traffic
//! stays inside it. A BPF `sk_lookup` program steers traffic for allowed destinations to one listener, which
//! is handed to the proxy. All other connections are refused as if nothing were listening. There is no packet
//! filter, no other device and no route out. The setup is complete before the task's command runs.

use super::StepContext;
use super::sys::{self, MappedBpfArray};
use bulkhead_launcher_protocol::ipv6;
use bulkhead_launcher_protocol::message::{DeniedTraffic, Destination, LauncherError, Network};
use nix::sys::socket::setsockopt;
use nix::sys::socket::sockopt::{Ipv4OrigDstAddr, Ipv6OrigDstAddr};
use rustix::net::{
    AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, bind, ipproto, listen, recv, send,
    socket_with, sockopt,
};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

/// The listener's address: a loopback address and port that no application uses.
const LISTENER_ADDRESS: (Ipv4Addr, u16) = (Ipv4Addr::new(127, 0, 0, 2), 1);
/// The listen backlog, which holds connections while the proxy restarts.
const LISTEN_BACKLOG: i32 = 1_024;

/// The mesh sockets and BPF state of a task, kept for as long as the task runs.
#[derive(Debug)]
pub(crate) struct TaskNetwork {
    /// The sockets for the proxy, in order: the listener for all outbound TCP connections; the UDP socket for
    /// all datagrams, such as DNS queries; raw sockets that send responses from the original destination, for
    /// IPv4 and, if the kernel has it, IPv6; and the Workload API listener, if any.
    sockets: Vec<OwnedFd>,
    allowed: MappedBpfArray,
    /// The address of the DNS server, which is always allowed.
    dns_server: Destination,
    /// Keeps the BPF program attached.
    _link: OwnedFd,
}

impl TaskNetwork {
    /// Sets up the current network namespace. The Workload API listener is already bound in the task's tree,
    /// and is only stored here.
    pub(crate) fn prepare(
        config: &Network,
        workload_api: Option<OwnedFd>,
    ) -> Result<TaskNetwork, LauncherError> {
        let families = make_all_local(config.address).step("configure the task's addresses")?;
        let mut sockets = open_sockets(&families).step("open the task's mesh sockets")?;
        let (open, link) =
            attach_bpf_program(config.address, &sockets[..2]).step("attach the task's BPF program")?;
        sockets.extend(workload_api);
        let names = Destination {
            address: config.names_at,
            port: 53,
        };
        let task_network = TaskNetwork {
            sockets,
            allowed: open,
            dns_server: names,
            _link: link,
        };
        task_network.set_allowed(&config.open);
        Ok(task_network)
    }

    /// Replaces the set of allowed destinations.
    pub(crate) fn set_allowed(&self, destinations: &[Destination]) {
        self.allowed
            .set(&build_bitmap(destinations.iter().chain([&self.dns_server])));
    }

    /// Returns the task's traffic that the BPF program has denied.
    pub(crate) fn denied_traffic(&self) -> Vec<DeniedTraffic> {
        parse_denied_table(&self.allowed.read(DENIED_TABLE_OFFSET))
    }

    /// Returns duplicates of the sockets for the proxy.
    pub(crate) fn sockets(&self) -> io::Result<Vec<OwnedFd>> {
        self.sockets.iter().map(OwnedFd::try_clone).collect()
    }
}

/// Returns whether this process can create the BPF maps and load the program on this kernel.
pub(crate) fn supported() -> bool {
    let loaded = || {
        let (sockets, bits) = (sys::bpf_map(SOCKMAP, 8, 2, 0)?, create_bitmap_map()?);
        let program = assemble_program(Ipv4Addr::LOCALHOST, sockets.as_fd(), bits.as_fd());
        sys::bpf_program(&program)
    };
    let loaded = loaded()
        .inspect_err(|error| tracing::debug!(%error, "could not load the BPF program for mesh traffic"));
    loaded.is_ok()
}

fn open_sockets(families: &[AddressFamily]) -> io::Result<Vec<OwnedFd>> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    // One IPv6 socket accepts both IPv4 and IPv6.
    let newest = *families.last().expect("IPv4 at least");
    let hidden = match newest {
        AddressFamily::INET => IpAddr::V4(LISTENER_ADDRESS.0),
        _ => LISTENER_ADDRESS.0.to_ipv6_mapped().into(),
    };
    let hidden = SocketAddr::new(hidden, LISTENER_ADDRESS.1);
    let listener = socket_with(newest, SocketType::STREAM, flags, None)?;
    // Accepted connections use the destination port. SO_REUSEADDR lets the task still listen on that port.
    sockopt::set_socket_reuseaddr(&listener, true)?;
    bind(&listener, &hidden)?;
    listen(&listener, LISTEN_BACKLOG)?;
    let datagrams = socket_with(newest, SocketType::DGRAM, flags, None)?;
    // Report each datagram's original destination. An IPv6 socket needs the option for both families.
    setsockopt(&datagrams, Ipv4OrigDstAddr, &true)?;
    if newest == AddressFamily::INET6 {
        setsockopt(&datagrams, Ipv6OrigDstAddr, &true)?;
    }
    bind(&datagrams, &hidden)?;
    let mut sockets = vec![listener, datagrams];
    for family in families {
        sockets.push(socket_with(*family, SocketType::RAW, flags, Some(ipproto::RAW))?);
    }
    Ok(sockets)
}

/// Attaches the BPF program, which steers TCP traffic to the first socket and all other traffic to the
/// second.
fn attach_bpf_program(own: Ipv4Addr, sockets: &[OwnedFd]) -> io::Result<(MappedBpfArray, OwnedFd)> {
    let bitmap = create_bitmap_map()?;
    let open = MappedBpfArray::new(bitmap.as_fd(), DENIED_TABLE_OFFSET + DENIED_SLOTS * SLOT_BYTES)?;
    let socket_map = sys::bpf_map(SOCKMAP, 8, 2, 0)?;
    for (index, socket) in (0..).zip(sockets) {
        sys::bpf_put_socket(socket_map.as_fd(), index, socket.as_fd())?;
    }
    let program = sys::bpf_program(&assemble_program(own, socket_map.as_fd(), bitmap.as_fd()))?;
    let network = std::fs::File::open("/proc/self/ns/net")?;
    let link = sys::bpf_link(program.as_fd(), network.as_fd())?;
    Ok((open, link))
}

// ---- rtnetlink(7) ----

const RTM_NEWLINK: u16 = 16;
const RTM_NEWADDR: u16 = 20;
const RTM_NEWROUTE: u16 = 24;
/// `NLM_F_REQUEST | NLM_F_ACK | NLM_F_CREATE`.
const CREATE_FLAGS: u16 = 0x1 | 0x4 | 0x400;
/// The interface index of the loopback, which is the first interface in every namespace.
const LOOPBACK_INDEX: u32 = 1;

/// Does the equivalent of `ip link set lo up`.
pub(crate) fn bring_up_loopback() -> io::Result<()> {
    let up = 1_u32.to_ne_bytes();
    // struct ifinfomsg: family, type, index, flags, change mask.
    let link = [[0; 4], LOOPBACK_INDEX.to_ne_bytes(), up, up].concat();
    netlink_request(RTM_NEWLINK, 0x5, &link, &[])
}

/// Does the equivalent of `ip addr add ADDRESS/32 dev lo; ip route add local default dev lo src ADDRESS`,
/// also for the corresponding IPv6 address. Returns the configured families; IPv6 is missing if the kernel
/// has it disabled.
fn make_all_local(address: Ipv4Addr) -> io::Result<Vec<AddressFamily>> {
    make_local(AddressFamily::INET, &address.octets())?;
    let mut families = vec![AddressFamily::INET];
    match make_local(AddressFamily::INET6, &ipv6::to_ipv6(address).octets()) {
        Ok(()) => families.push(AddressFamily::INET6),
        Err(error) => tracing::debug!(%error, "the task has no IPv6"),
    }
    Ok(families)
}

fn make_local(family: AddressFamily, own: &[u8]) -> io::Result<()> {
    let number = u8::try_from(family.as_raw()).expect("both are small");
    let bits = u8::try_from(own.len() * 8).expect("128 at most");
    // IFA_F_NODAD: skip duplicate address detection, because the namespace has no neighbors.
    let no_dad = 2;
    // struct ifaddrmsg: family, prefix length, flags, scope, index.
    let address_message = [[number, bits, no_dad, 0], LOOPBACK_INDEX.to_ne_bytes()].concat();
    netlink_request(RTM_NEWADDR, CREATE_FLAGS, &address_message, &[(2, own), (1, own)])?;
    // struct rtmsg: family, any destination, source and service; table local, protocol static, scope host, type local.
    let all = [number, 0, 0, 0, 255, 4, 254, 2, 0, 0, 0, 0];
    let by = [(4, &LOOPBACK_INDEX.to_ne_bytes()[..]), (7, own)];
    netlink_request(RTM_NEWROUTE, CREATE_FLAGS, &all, &by)
}

/// Sends one netlink request and waits for its acknowledgment. Attribute values must be multiples of four
/// bytes long.
fn netlink_request(kind: u16, flags: u16, body: &[u8], attributes: &[(u16, &[u8])]) -> io::Result<()> {
    const HEADER: usize = 16;
    let attributes = attributes.iter().flat_map(|(attribute, value)| {
        let length = u16::try_from(4 + value.len()).expect("a short value");
        [&length.to_ne_bytes(), &attribute.to_ne_bytes(), *value].concat()
    });
    let content: Vec<u8> = body.iter().copied().chain(attributes).collect();
    let length = u32::try_from(HEADER + content.len()).expect("a short message");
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
    let code = response.get(HEADER..HEADER + 4).filter(|_| read >= HEADER + 4);
    match code.map(|code| i32::from_ne_bytes(code.try_into().expect("four bytes"))) {
        Some(0) => Ok(()),
        Some(code) => Err(io::Error::from_raw_os_error(-code)),
        None => Err(io::ErrorKind::UnexpectedEof.into()),
    }
}

// ---- the BPF program ----

const ARRAY: u32 = 2;
const SOCKMAP: u32 = 15;
const MMAPABLE: u32 = 1 << 10;
const TCP: u32 = 6;

/// The size of the bitmap of allowed destinations, with one bit per hash of (address, port). Collisions are
/// harmless: the proxy authorizes every connection, and the bitmap only makes a denied one fail as
/// "connection refused".
const BITMAP_BITS: usize = 1 << 16;
const HASH_FACTORS: [u32; 2] = [0x9e37_79b1, 0x85eb_ca6b];

fn bit_index(destination: &Destination) -> usize {
    let port = u32::from(destination.port).wrapping_mul(HASH_FACTORS[0]);
    let mixed = (u32::from_ne_bytes(destination.address.octets()) ^ port).wrapping_mul(HASH_FACTORS[1]);
    (mixed >> 16) as usize
}

fn build_bitmap<'a>(destinations: impl Iterator<Item = &'a Destination>) -> Vec<u8> {
    let mut bits = vec![0; BITMAP_BITS / 8];
    for destination in destinations {
        let bit = bit_index(destination);
        bits[bit / 8] |= 1 << (bit % 8);
    }
    bits
}

/// The offset of the table of denied traffic, which follows the bitmap. Each slot holds an address, a port
/// with the protocol in the upper bits, and a count. If two destinations share a slot, the newer one is kept.
const DENIED_TABLE_OFFSET: usize = BITMAP_BITS / 8;
const DENIED_SLOTS: usize = 64;
const SLOT_BYTES: usize = 16;

fn parse_denied_table(slots: &[u8]) -> Vec<DeniedTraffic> {
    let one = |slot: &[u8]| {
        let (&address, rest) = slot.split_first_chunk::<4>()?;
        let (&port, rest) = rest.split_first_chunk::<4>()?;
        let port = u32::from_ne_bytes(port);
        let count = u64::from_ne_bytes(*rest.first_chunk()?);
        (count > 0).then(|| DeniedTraffic {
            place: Destination {
                address: address.into(),
                port: u16::try_from(port & 0xffff).expect("two bytes"),
            },
            datagrams: port >> 16 != TCP,
            count,
        })
    };
    slots.chunks(SLOT_BYTES).filter_map(one).collect()
}

fn create_bitmap_map() -> io::Result<OwnedFd> {
    let bytes = u32::try_from(DENIED_TABLE_OFFSET + DENIED_SLOTS * SLOT_BYTES).expect("it is small");
    sys::bpf_map(ARRAY, bytes, 1, MMAPABLE)
}

/// The jump targets of the BPF program.
#[derive(Clone, Copy, PartialEq)]
enum Label {
    NotMeshIpv6,
    Unknown,
    Known,
    Denied,
    Found,
    Pass,
    Drop,
}

/// A minimal assembler for the kernel's `struct bpf_insn`, with labels.
#[derive(Default)]
struct Assembler {
    code: Vec<u64>,
    jumps: Vec<(usize, Label)>,
    labels: Vec<(Label, usize)>,
}

impl Assembler {
    /// Appends an instruction: operation, destination and source register, offset, immediate value.
    fn op(&mut self, code: u8, to: u8, from: u8, offset: i16, value: u32) {
        let registers = to | from << 4;
        let [low, high] = offset.to_ne_bytes();
        let [a, b, c, d] = value.to_ne_bytes();
        let instruction = [code, registers, low, high, a, b, c, d];
        self.code.push(u64::from_ne_bytes(instruction));
    }

    fn jump(&mut self, code: u8, register: u8, value: u32, label: Label) {
        self.jumps.push((self.code.len(), label));
        self.op(code, register, 0, 0, value);
    }

    /// Loads the address of a map, or of its content.
    fn map(&mut self, register: u8, map: BorrowedFd<'_>, content: bool) {
        use std::os::fd::AsRawFd;
        let number = map.as_raw_fd().cast_unsigned();
        self.op(0x18, register, if content { 2 } else { 1 }, 0, number);
        self.op(0, 0, 0, 0, 0);
    }

    fn label(&mut self, label: Label) {
        self.labels.push((label, self.code.len()));
    }

    fn finish(mut self) -> Vec<u64> {
        for (at, label) in self.jumps {
            let target = self.labels.iter().find(|(known, _)| *known == label);
            let (_, target) = target.expect("every label is set");
            let offset = i16::try_from(*target - at - 1).expect("a short jump forward");
            let mut instruction = self.code[at].to_ne_bytes();
            instruction[2..4].copy_from_slice(&offset.to_ne_bytes());
            self.code[at] = u64::from_ne_bytes(instruction);
        }
        self.code
    }
}

/// The offset of the destination port in `struct bpf_sk_lookup`.
const PORT_OFFSET: i16 = 60;

/// Emits code that counts denied traffic in its destination's slot. Expects the address in r8 and the
/// protocol in r7.
fn emit_count_denied(asm: &mut Assembler, bits: BorrowedFd<'_>) {
    let [address, port, count] =
        [0, 4, 8].map(|at| i16::try_from(DENIED_TABLE_OFFSET).expect("it is small") + at);
    asm.op(0x61, 4, 6, PORT_OFFSET, 0);
    asm.op(0xbc, 3, 7, 0, 0);
    asm.op(0x64, 3, 0, 0, 16);
    asm.op(0x4c, 4, 3, 0, 0); // w4 = protocol << 16 | port
    asm.op(0xbc, 3, 4, 0, 0);
    asm.op(0x24, 3, 0, 0, HASH_FACTORS[0]);
    asm.op(0xac, 3, 8, 0, 0);
    asm.op(0x24, 3, 0, 0, HASH_FACTORS[1]);
    asm.op(0x74, 3, 0, 0, u32::BITS - DENIED_SLOTS.ilog2()); // w3 = slot index
    asm.op(0x64, 3, 0, 0, SLOT_BYTES.ilog2());
    asm.map(1, bits, true);
    asm.op(0x0f, 1, 3, 0, 0); // r1 = slot address minus DENIED_TABLE_OFFSET
    asm.op(0x61, 2, 1, address, 0);
    asm.op(0x5e, 2, 8, 2, 0); // different address: reset the count
    asm.op(0x61, 2, 1, port, 0);
    asm.op(0x1e, 2, 4, 2, 0); // same port: keep the count
    asm.op(0xb7, 2, 0, 0, 0);
    asm.op(0x7b, 1, 2, count, 0);
    asm.op(0x63, 1, 8, address, 0);
    asm.op(0x63, 1, 4, port, 0);
    asm.op(0xb7, 2, 0, 0, 1);
    asm.op(0xdb, 1, 2, count, 0); // atomic increment
}

/// Assembles the `sk_lookup` program, whose context is the kernel's `struct bpf_sk_lookup`. Traffic to
/// 127.0.0.0/8, `::1` and the task's own address passes unchanged, and a mesh IPv6 address ([`bulkhead_launcher_protocol::ipv6`]) is
/// treated like its IPv4 address. Other traffic goes to the proxy's socket if the bit for its address and
/// port, or for a wildcard of either or both, is set. Otherwise it is refused as if nothing were listening.
fn assemble_program(own: Ipv4Addr, sockets: BorrowedFd<'_>, bits: BorrowedFd<'_>) -> Vec<u64> {
    const FAMILY: i16 = 8;
    const PROTOCOL: i16 = 12;
    const ADDRESS: i16 = 40;
    const WORDS_OF_IPV6: [i16; 4] = [44, 48, 52, 56];
    let network = |octets: [u8; 4]| u32::from_ne_bytes(octets);
    let mut asm = Assembler::default();
    asm.op(0xbf, 6, 1, 0, 0); // r6 = context
    asm.op(0x61, 7, 6, PROTOCOL, 0);
    asm.op(0x61, 2, 6, FAMILY, 0);
    asm.op(0x61, 8, 6, ADDRESS, 0);
    asm.jump(0x16, 2, 2, Label::Known); // AF_INET
    asm.op(0x61, 8, 6, WORDS_OF_IPV6[3], 0);
    let prefix = ipv6::to_ipv6(Ipv4Addr::UNSPECIFIED).octets();
    for (offset, word) in WORDS_OF_IPV6.into_iter().zip(prefix.as_chunks().0).take(3) {
        asm.op(0x61, 3, 6, offset, 0);
        asm.jump(0x56, 3, network(*word), Label::NotMeshIpv6);
    }
    asm.jump(0x05, 0, 0, Label::Known);
    asm.label(Label::NotMeshIpv6);
    for offset in &WORDS_OF_IPV6[..3] {
        asm.op(0x61, 3, 6, *offset, 0);
        asm.jump(0x56, 3, 0, Label::Unknown);
    }
    asm.jump(0x16, 8, network([0, 0, 0, 1]), Label::Pass); // ::1
    asm.label(Label::Unknown);
    asm.op(0xb7, 8, 0, 0, 0);
    asm.jump(0x05, 0, 0, Label::Denied);
    asm.label(Label::Known);
    asm.jump(0x16, 8, network(own.octets()), Label::Pass);
    asm.op(0xbc, 4, 8, 0, 0);
    asm.op(0x54, 4, 0, 0, network([255, 0, 0, 0]));
    asm.jump(0x16, 4, network([127, 0, 0, 0]), Label::Pass);
    for (with_address, with_port) in [(true, true), (true, false), (false, true), (false, false)] {
        match with_port {
            true => asm.op(0x61, 4, 6, PORT_OFFSET, 0),
            false => asm.op(0xb7, 4, 0, 0, 0),
        }
        asm.op(0x24, 4, 0, 0, HASH_FACTORS[0]);
        match with_address {
            true => asm.op(0xbc, 3, 8, 0, 0),
            false => asm.op(0xb7, 3, 0, 0, 0),
        }
        asm.op(0xac, 3, 4, 0, 0);
        asm.op(0x24, 3, 0, 0, HASH_FACTORS[1]);
        asm.op(0x74, 3, 0, 0, 16); // w3 = bit index
        asm.op(0xbc, 4, 3, 0, 0);
        asm.op(0x74, 4, 0, 0, 3);
        asm.op(
            0x54,
            4,
            0,
            0,
            u32::try_from(BITMAP_BITS / 8 - 1).expect("it is small"),
        );
        asm.map(1, bits, true);
        asm.op(0x0f, 1, 4, 0, 0);
        asm.op(0x71, 1, 1, 0, 0); // the byte
        asm.op(0x54, 3, 0, 0, 7);
        asm.op(0x7c, 1, 3, 0, 0);
        asm.op(0x54, 1, 0, 0, 1);
        asm.jump(0x56, 1, 0, Label::Found);
    }
    asm.label(Label::Denied);
    emit_count_denied(&mut asm, bits);
    asm.jump(0x05, 0, 0, Label::Drop);
    asm.label(Label::Found);
    asm.op(0xb7, 1, 0, 0, 0);
    asm.op(0x16, 7, 0, 1, TCP);
    asm.op(0xb7, 1, 0, 0, 1);
    asm.op(0x63, 10, 1, -4, 0);
    asm.map(1, sockets, false);
    asm.op(0xbf, 2, 10, 0, 0);
    asm.op(0x07, 2, 0, 0, (-4_i32).cast_unsigned());
    asm.op(0x85, 0, 0, 0, 1); // bpf_map_lookup_elem
    asm.jump(0x15, 0, 0, Label::Drop);
    asm.op(0xbf, 7, 0, 0, 0);
    asm.op(0xbf, 1, 6, 0, 0);
    asm.op(0xbf, 2, 7, 0, 0);
    asm.op(0xb7, 3, 0, 0, 0);
    asm.op(0x85, 0, 0, 0, 124); // bpf_sk_assign
    asm.op(0xbf, 1, 7, 0, 0);
    asm.op(0x85, 0, 0, 0, 86); // bpf_sk_release
    asm.label(Label::Pass);
    asm.op(0xb7, 0, 0, 0, 1);
    asm.op(0x95, 0, 0, 0, 0);
    asm.label(Label::Drop);
    asm.op(0xb7, 0, 0, 0, 0);
    asm.op(0x95, 0, 0, 0, 0);
    asm.finish()
}
