//! The network of a task that calls services, or is called by them.
//!
//! It has nothing but a loopback, in which every address is local: whatever the task calls arrives here. A BPF program brings each call
//! that somebody answers to one listener, which the worker is given; every other call is refused as if nobody listened. There is no packet
//! filter, no device and no route out. All of it stands before the task's program runs.

use super::Step;
use super::sys::{self, SharedBits};
use crate::message::{Destination, Network, Refusal, RefusedCall};
use crate::twin;
use nix::sys::socket::setsockopt;
use nix::sys::socket::sockopt::{Ipv4OrigDstAddr, Ipv6OrigDstAddr};
use rustix::net::{
    AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, bind, ipproto, listen, recv, send,
    socket_with, sockopt,
};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

/// Where the listener is: a loopback address and port that no program uses.
const HIDDEN: (Ipv4Addr, u16) = (Ipv4Addr::new(127, 0, 0, 2), 1);
/// Calls that wait for the worker, as while it starts again.
const WAITING: i32 = 1_024;

/// What is kept for as long as the task runs.
#[derive(Debug)]
pub(crate) struct Calls {
    /// What the worker is given: what takes every TCP connection to somebody else, and every datagram, which are questions for names; what sends
    /// answers that come from where the question went, over IPv4, and over IPv6 where the kernel has it; and what takes the connections of
    /// programs that want certificates of their own, if there is such.
    sockets: Vec<OwnedFd>,
    open: SharedBits,
    /// Where questions for names go, which are always answered.
    names: Destination,
    /// While it is there, the program is.
    _link: OwnedFd,
}

impl Calls {
    /// Sets up the network that this process is in. The Workload API is in the task's tree already, and only kept here.
    pub(crate) fn prepare(wanted: &Network, workload_api: Option<OwnedFd>) -> Result<Calls, Refusal> {
        let families = make_all_local(wanted.address).step("set up its addresses")?;
        let mut sockets = open_sockets(&families).step("open its network")?;
        let (open, link) = watch(wanted.address, &sockets[..2]).step("watch its calls")?;
        sockets.extend(workload_api);
        let names = Destination {
            address: wanted.names_at,
            port: 53,
        };
        let calls = Calls {
            sockets,
            open,
            names,
            _link: link,
        };
        calls.reach(&wanted.open);
        Ok(calls)
    }

    /// From now on calls to these places are answered, and no others.
    pub(crate) fn reach(&self, places: &[Destination]) {
        self.open.set(&bits(places.iter().chain([&self.names])));
    }

    /// What the task called in vain.
    pub(crate) fn refused(&self) -> Vec<RefusedCall> {
        refused(&self.open.read(REFUSED_AT))
    }

    /// What the worker is given.
    pub(crate) fn sockets(&self) -> io::Result<Vec<OwnedFd>> {
        self.sockets.iter().map(OwnedFd::try_clone).collect()
    }
}

/// Whether this kernel lets this process do all that.
pub(crate) fn supported() -> bool {
    let made = || {
        let (sockets, bits) = (sys::bpf_map(SOCKMAP, 8, 2, 0)?, bits_map()?);
        let program = program(Ipv4Addr::LOCALHOST, sockets.as_fd(), bits.as_fd());
        sys::bpf_program(&program)
    };
    let made = made().inspect_err(|error| tracing::debug!(%error, "no program for calls"));
    made.is_ok()
}

fn open_sockets(families: &[AddressFamily]) -> io::Result<Vec<OwnedFd>> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    // One socket of IPv6 takes calls over both.
    let newest = *families.last().expect("IPv4 at least");
    let hidden = match newest {
        AddressFamily::INET => IpAddr::V4(HIDDEN.0),
        _ => HIDDEN.0.to_ipv6_mapped().into(),
    };
    let hidden = SocketAddr::new(hidden, HIDDEN.1);
    let listener = socket_with(newest, SocketType::STREAM, flags, None)?;
    // Accepted connections stand on the port that was called: a program of the task can listen on the same one all the same.
    sockopt::set_socket_reuseaddr(&listener, true)?;
    bind(&listener, &hidden)?;
    listen(&listener, WAITING)?;
    let datagrams = socket_with(newest, SocketType::DGRAM, flags, None)?;
    // Each says where it was sent to. A socket of IPv6 has those of both.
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

/// Brings the calls of this network to these two sockets: those over TCP to the first, all others to the second.
fn watch(own: Ipv4Addr, sockets: &[OwnedFd]) -> io::Result<(SharedBits, OwnedFd)> {
    let kept = bits_map()?;
    let open = SharedBits::of(kept.as_fd(), REFUSED_AT + SLOTS * SLOT)?;
    let taking = sys::bpf_map(SOCKMAP, 8, 2, 0)?;
    for (place, socket) in (0..).zip(sockets) {
        sys::bpf_put_socket(taking.as_fd(), place, socket.as_fd())?;
    }
    let program = sys::bpf_program(&program(own, taking.as_fd(), kept.as_fd()))?;
    let network = std::fs::File::open("/proc/self/ns/net")?;
    let link = sys::bpf_link(program.as_fd(), network.as_fd())?;
    Ok((open, link))
}

// ---- rtnetlink(7) ----

const RTM_NEWLINK: u16 = 16;
const RTM_NEWADDR: u16 = 20;
const RTM_NEWROUTE: u16 = 24;
/// A request that makes something, and is answered.
const CREATE: u16 = 0x1 | 0x4 | 0x400;
/// The loopback is the first interface of each network.
const LOOPBACK: u32 = 1;

/// As `ip link set lo up`.
pub(crate) fn bring_up_loopback() -> io::Result<()> {
    let up = 1_u32.to_ne_bytes();
    // struct ifinfomsg: family, type, index, flags, which of them change.
    let link = [[0; 4], LOOPBACK.to_ne_bytes(), up, up].concat();
    ask(RTM_NEWLINK, 0x5, &link, &[])
}

/// As `ip addr add ADDRESS/32 dev lo; ip route add local default dev lo src ADDRESS`, and the same for the address's twin.
/// The families in which it came about: IPv6 is missing where the kernel was told to have none.
fn make_all_local(address: Ipv4Addr) -> io::Result<Vec<AddressFamily>> {
    make_local(AddressFamily::INET, &address.octets())?;
    let mut families = vec![AddressFamily::INET];
    match make_local(AddressFamily::INET6, &twin::of(address).octets()) {
        Ok(()) => families.push(AddressFamily::INET6),
        Err(error) => tracing::debug!(%error, "the task has no IPv6"),
    }
    Ok(families)
}

fn make_local(family: AddressFamily, own: &[u8]) -> io::Result<()> {
    let number = u8::try_from(family.as_raw()).expect("both are small");
    let bits = u8::try_from(own.len() * 8).expect("128 at most");
    // It holds at once: nobody else is there who could have it (IFA_F_NODAD).
    let at_once = 2;
    // struct ifaddrmsg: family, prefix length, flags, scope, index.
    let place = [[number, bits, at_once, 0], LOOPBACK.to_ne_bytes()].concat();
    ask(RTM_NEWADDR, CREATE, &place, &[(2, own), (1, own)])?;
    // struct rtmsg: family, any destination, source and service; table local, protocol static, scope host, type local.
    let all = [number, 0, 0, 0, 255, 4, 254, 2, 0, 0, 0, 0];
    let by = [(4, &LOOPBACK.to_ne_bytes()[..]), (7, own)];
    ask(RTM_NEWROUTE, CREATE, &all, &by)
}

/// Sends one request with attributes of whole words, and reads whether it was done.
fn ask(kind: u16, flags: u16, body: &[u8], attributes: &[(u16, &[u8])]) -> io::Result<()> {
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
    let mut answer = [0_u8; 1_024];
    let (_, read) = recv(&route, &mut answer, RecvFlags::empty())?;
    // struct nlmsgerr after the header: zero, or a negative error number.
    let code = answer.get(HEADER..HEADER + 4).filter(|_| read >= HEADER + 4);
    match code.map(|code| i32::from_ne_bytes(code.try_into().expect("four bytes"))) {
        Some(0) => Ok(()),
        Some(code) => Err(io::Error::from_raw_os_error(-code)),
        None => Err(io::ErrorKind::UnexpectedEof.into()),
    }
}

// ---- the program ----

const ARRAY: u32 = 2;
const SOCKMAP: u32 = 15;
const MMAPABLE: u32 = 1 << 10;
const TCP: u32 = 6;

/// One bit for each hash of (address, port). Two places that share one do no harm: the worker judges each call, and a bit only makes the
/// refusal an honest one.
const BITS: usize = 1 << 16;
const FACTORS: [u32; 2] = [0x9e37_79b1, 0x85eb_ca6b];

fn bit(place: &Destination) -> usize {
    let port = u32::from(place.port).wrapping_mul(FACTORS[0]);
    let mixed = (u32::from_ne_bytes(place.address.octets()) ^ port).wrapping_mul(FACTORS[1]);
    (mixed >> 16) as usize
}

fn bits<'a>(places: impl Iterator<Item = &'a Destination>) -> Vec<u8> {
    let mut bits = vec![0; BITS / 8];
    for place in places {
        let bit = bit(place);
        bits[bit / 8] |= 1 << (bit % 8);
    }
    bits
}

/// After the bits, the program writes down what it refuses: address, port with the protocol above it, and how often. Of two places that share
/// a slot, the newer one is kept.
const REFUSED_AT: usize = BITS / 8;
const SLOTS: usize = 64;
const SLOT: usize = 16;

fn refused(slots: &[u8]) -> Vec<RefusedCall> {
    let one = |slot: &[u8]| {
        let (&address, rest) = slot.split_first_chunk::<4>()?;
        let (&port, rest) = rest.split_first_chunk::<4>()?;
        let port = u32::from_ne_bytes(port);
        let count = u64::from_ne_bytes(*rest.first_chunk()?);
        (count > 0).then(|| RefusedCall {
            place: Destination {
                address: address.into(),
                port: u16::try_from(port & 0xffff).expect("two bytes"),
            },
            datagrams: port >> 16 != TCP,
            count,
        })
    };
    slots.chunks(SLOT).filter_map(one).collect()
}

fn bits_map() -> io::Result<OwnedFd> {
    let bytes = u32::try_from(REFUSED_AT + SLOTS * SLOT).expect("it is small");
    sys::bpf_map(ARRAY, bytes, 1, MMAPABLE)
}

/// Places in the program that others jump to.
#[derive(Clone, Copy, PartialEq)]
enum Label {
    NoTwin,
    Unknown,
    Known,
    Refused,
    Found,
    Pass,
    Drop,
}

/// Instructions of the kernel's `struct bpf_insn`, and where they jump.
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

    fn done(mut self) -> Vec<u64> {
        for (at, label) in self.jumps {
            let place = self.labels.iter().find(|(known, _)| *known == label);
            let (_, place) = place.expect("every label is set");
            let offset = i16::try_from(*place - at - 1).expect("a short jump forward");
            let mut instruction = self.code[at].to_ne_bytes();
            instruction[2..4].copy_from_slice(&offset.to_ne_bytes());
            self.code[at] = u64::from_ne_bytes(instruction);
        }
        self.code
    }
}

/// Where the context has the port that was called.
const PORT: i16 = 60;

/// Counts a call to the address in r8 with the protocol in r7 in the slot of that place.
fn note_refused(it: &mut Assembler, bits: BorrowedFd<'_>) {
    let [address, port, count] = [0, 4, 8].map(|at| i16::try_from(REFUSED_AT).expect("it is small") + at);
    it.op(0x61, 4, 6, PORT, 0);
    it.op(0xbc, 3, 7, 0, 0);
    it.op(0x64, 3, 0, 0, 16);
    it.op(0x4c, 4, 3, 0, 0); // w4 = protocol << 16 | port
    it.op(0xbc, 3, 4, 0, 0);
    it.op(0x24, 3, 0, 0, FACTORS[0]);
    it.op(0xac, 3, 8, 0, 0);
    it.op(0x24, 3, 0, 0, FACTORS[1]);
    it.op(0x74, 3, 0, 0, u32::BITS - SLOTS.ilog2()); // w3 = number of the slot
    it.op(0x64, 3, 0, 0, SLOT.ilog2());
    it.map(1, bits, true);
    it.op(0x0f, 1, 3, 0, 0); // r1 = its place, but for REFUSED_AT
    it.op(0x61, 2, 1, address, 0);
    it.op(0x5e, 2, 8, 2, 0); // another address: forget it
    it.op(0x61, 2, 1, port, 0);
    it.op(0x1e, 2, 4, 2, 0); // the same port: keep it
    it.op(0xb7, 2, 0, 0, 0);
    it.op(0x7b, 1, 2, count, 0);
    it.op(0x63, 1, 8, address, 0);
    it.op(0x63, 1, 4, port, 0);
    it.op(0xb7, 2, 0, 0, 1);
    it.op(0xdb, 1, 2, count, 0); // one more, as one step
}

/// 127.0.0.0/8, `::1` and the task's own address are as without the program, and a [`twin`] is as its address. Whatever else is called belongs
/// to the worker's socket if the bit of its address and port, of one of them alone, or of neither is set; if not, it is as if nobody listened.
/// The context is the kernel's `struct bpf_sk_lookup`.
fn program(own: Ipv4Addr, sockets: BorrowedFd<'_>, bits: BorrowedFd<'_>) -> Vec<u64> {
    const FAMILY: i16 = 8;
    const PROTOCOL: i16 = 12;
    const ADDRESS: i16 = 40;
    const WORDS_OF_IPV6: [i16; 4] = [44, 48, 52, 56];
    let network = |octets: [u8; 4]| u32::from_ne_bytes(octets);
    let mut it = Assembler::default();
    it.op(0xbf, 6, 1, 0, 0); // r6 = context
    it.op(0x61, 7, 6, PROTOCOL, 0);
    it.op(0x61, 2, 6, FAMILY, 0);
    it.op(0x61, 8, 6, ADDRESS, 0);
    it.jump(0x16, 2, 2, Label::Known); // AF_INET
    it.op(0x61, 8, 6, WORDS_OF_IPV6[3], 0);
    let prefix = twin::of(Ipv4Addr::UNSPECIFIED).octets();
    for (place, word) in WORDS_OF_IPV6.into_iter().zip(prefix.as_chunks().0).take(3) {
        it.op(0x61, 3, 6, place, 0);
        it.jump(0x56, 3, network(*word), Label::NoTwin);
    }
    it.jump(0x05, 0, 0, Label::Known);
    it.label(Label::NoTwin);
    for place in &WORDS_OF_IPV6[..3] {
        it.op(0x61, 3, 6, *place, 0);
        it.jump(0x56, 3, 0, Label::Unknown);
    }
    it.jump(0x16, 8, network([0, 0, 0, 1]), Label::Pass); // ::1
    it.label(Label::Unknown);
    it.op(0xb7, 8, 0, 0, 0);
    it.jump(0x05, 0, 0, Label::Refused);
    it.label(Label::Known);
    it.jump(0x16, 8, network(own.octets()), Label::Pass);
    it.op(0xbc, 4, 8, 0, 0);
    it.op(0x54, 4, 0, 0, network([255, 0, 0, 0]));
    it.jump(0x16, 4, network([127, 0, 0, 0]), Label::Pass);
    for (with_address, with_port) in [(true, true), (true, false), (false, true), (false, false)] {
        match with_port {
            true => it.op(0x61, 4, 6, PORT, 0),
            false => it.op(0xb7, 4, 0, 0, 0),
        }
        it.op(0x24, 4, 0, 0, FACTORS[0]);
        match with_address {
            true => it.op(0xbc, 3, 8, 0, 0),
            false => it.op(0xb7, 3, 0, 0, 0),
        }
        it.op(0xac, 3, 4, 0, 0);
        it.op(0x24, 3, 0, 0, FACTORS[1]);
        it.op(0x74, 3, 0, 0, 16); // w3 = number of the bit
        it.op(0xbc, 4, 3, 0, 0);
        it.op(0x74, 4, 0, 0, 3);
        it.op(0x54, 4, 0, 0, u32::try_from(BITS / 8 - 1).expect("it is small"));
        it.map(1, bits, true);
        it.op(0x0f, 1, 4, 0, 0);
        it.op(0x71, 1, 1, 0, 0); // the byte
        it.op(0x54, 3, 0, 0, 7);
        it.op(0x7c, 1, 3, 0, 0);
        it.op(0x54, 1, 0, 0, 1);
        it.jump(0x56, 1, 0, Label::Found);
    }
    it.label(Label::Refused);
    note_refused(&mut it, bits);
    it.jump(0x05, 0, 0, Label::Drop);
    it.label(Label::Found);
    it.op(0xb7, 1, 0, 0, 0);
    it.op(0x16, 7, 0, 1, TCP);
    it.op(0xb7, 1, 0, 0, 1);
    it.op(0x63, 10, 1, -4, 0);
    it.map(1, sockets, false);
    it.op(0xbf, 2, 10, 0, 0);
    it.op(0x07, 2, 0, 0, (-4_i32).cast_unsigned());
    it.op(0x85, 0, 0, 0, 1); // bpf_map_lookup_elem
    it.jump(0x15, 0, 0, Label::Drop);
    it.op(0xbf, 7, 0, 0, 0);
    it.op(0xbf, 1, 6, 0, 0);
    it.op(0xbf, 2, 7, 0, 0);
    it.op(0xb7, 3, 0, 0, 0);
    it.op(0x85, 0, 0, 0, 124); // bpf_sk_assign
    it.op(0xbf, 1, 7, 0, 0);
    it.op(0x85, 0, 0, 0, 86); // bpf_sk_release
    it.label(Label::Pass);
    it.op(0xb7, 0, 0, 0, 1);
    it.op(0x95, 0, 0, 0, 0);
    it.label(Label::Drop);
    it.op(0xb7, 0, 0, 0, 0);
    it.op(0x95, 0, 0, 0, 0);
    it.done()
}
