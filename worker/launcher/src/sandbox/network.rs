//! The network namespace of a task.
//!
//! In the mesh, every address is local, so all of the task's traffic stays inside the namespace. A BPF `sk_lookup`
//! program steers outbound traffic to a listener and a UDP socket, which are handed to the proxy. Socket filters let
//! the proxy decide whether a TCP handshake completes. A rootless node uses nftables rules instead of the program.
//! `eth0` leads nowhere. The setup is complete before the task's command runs.

mod bpf;
mod interface;
mod netlink;
mod nftables;
pub(crate) mod routing_guard;
mod syn_filter;

pub(crate) use nftables::loopback_guard;

pub(crate) use interface::{TaskInterface, bring_up_loopback};

use super::child;
use super::sys::{self, MappedBpfArray};
use crate::error::LauncherErrorContext;
use crate::id_range::{IDS_PER_TASK, IMAGE_RANGE, IdRange};
use crate::rootless::IdMapMode;
use bulkhead_launcher_protocol::message::{
    DeniedTraffic, LauncherError, NetworkDestination, TaskNetworkConfig, TaskSpec,
};
use nix::sys::socket::setsockopt;
use nix::sys::socket::sockopt::{IpTransparent, Ipv4OrigDstAddr, Ipv6OrigDstAddr};
use rustix::fs::{MemfdFlags, memfd_create};
use rustix::net::{AddressFamily, SocketFlags, SocketType, bind, ipproto, listen, socket_with, sockopt};
use socket2::SockRef;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::{AsFd, OwnedFd};

/// The address of the listener that receives a task's outbound connections: a loopback address and port that no
/// application uses.
const LISTENER_ADDRESS: (Ipv4Addr, u16) = (Ipv4Addr::new(127, 0, 0, 2), 1);
/// The maximum number of connections that wait to be accepted.
const LISTEN_BACKLOG: i32 = 1_024;
/// The receive buffer of a raw socket, which holds a burst of about 2,000 SYNs.
const RAW_BUFFER_BYTES: usize = 1 << 20;

/// The sockets and the BPF program that redirect a task's traffic to the proxy. They are kept for as long as
/// the task runs.
#[derive(Debug)]
pub(crate) struct TaskNetwork {
    /// The descriptors for the proxy, as `Request::MeshSockets` describes them.
    sockets: Vec<OwnedFd>,
    /// The policy map of the BPF program, and the link that keeps it attached. `None` on a rootless node.
    program: Option<(MappedBpfArray, OwnedFd)>,
    /// The address of the DNS server, which is always allowed.
    dns_server: NetworkDestination,
}

impl TaskNetwork {
    /// Configures the current network namespace for the service mesh. The caller has already bound the
    /// Workload API listener in the task's file system; this function only stores it.
    pub(crate) fn prepare(
        config: &TaskNetworkConfig,
        range: IdRange,
        workload_api: Option<OwnedFd>,
    ) -> Result<TaskNetwork, LauncherError> {
        let families = match interface::add_ipv6(config.address) {
            Ok(()) => vec![AddressFamily::INET, AddressFamily::INET6],
            Err(error) => {
                tracing::debug!(%error, "could not configure IPv6 in the task's network namespace");
                vec![AddressFamily::INET]
            }
        };
        let mut sockets = open_sockets(config, &families).step("open the task's mesh sockets")?;
        // Only the tasks of a rootless launcher have this range.
        let program = if range == IMAGE_RANGE {
            add_nftables_rules(config, &sockets[..2]).step("add the task's nftables rules")?;
            None
        } else {
            Some(attach_bpf_program(config, &sockets[..2]).step("attach the task's BPF program")?)
        };
        let resolved = memfd_create("resolved-addresses", MemfdFlags::CLOEXEC);
        sockets.push(resolved.step("create the file for the task's resolved addresses")?);
        sockets.extend(workload_api);
        let dns_server = NetworkDestination {
            address: config.dns_server,
            port: 53,
        };
        let task_network = TaskNetwork {
            sockets,
            program,
            dns_server,
        };
        task_network.set_allowed(&config.open);
        Ok(task_network)
    }

    /// Replaces the set of allowed UDP destinations.
    pub(crate) fn set_allowed(&self, destinations: &[NetworkDestination]) {
        if let Some((policy, _)) = &self.program {
            policy.set(&bpf::build_bitmap(destinations.iter().chain([&self.dns_server])));
        }
    }

    /// Returns the task's traffic that the BPF program has denied.
    pub(crate) fn denied_traffic(&self) -> Vec<DeniedTraffic> {
        self.program.as_ref().map_or_else(Vec::new, |(policy, _)| {
            bpf::parse_denied_table(&policy.read(bpf::DENIED_TABLE_OFFSET))
        })
    }

    /// Returns duplicates of the sockets for the proxy.
    pub(crate) fn sockets(&self) -> io::Result<Vec<OwnedFd>> {
        self.sockets.iter().map(OwnedFd::try_clone).collect()
    }
}

/// Returns the network of a task that the launcher has accepted, if the task is in the mesh.
pub(crate) fn mesh_config(spec: &TaskSpec) -> Option<&TaskNetworkConfig> {
    spec.network.as_ref().filter(|network| network.required)
}

/// Returns the sysctls of a task's network, as paths in procfs with their values.
pub(super) fn sysctls(spec: &TaskSpec) -> Vec<(&'static str, String)> {
    let mut settings = Vec::new();
    if spec.network.is_some() {
        // As under Docker, `ping` needs no capability. Its sockets can send only echo requests.
        settings.push(("sys/net/ipv4/ping_group_range", format!("0 {}", IDS_PER_TASK - 1)));
    }
    if mesh_config(spec).is_some() {
        settings.extend([
            // A task that opens many connections would run out of ports, because closed connections hold theirs
            // for a minute.
            ("sys/net/ipv4/tcp_max_tw_buckets", "0".to_owned()),
            // The proxy responds to `ping`. The kernel would respond for every address.
            ("sys/net/ipv4/icmp_echo_ignore_all", "1".to_owned()),
            ("sys/net/ipv6/icmp/echo_ignore_all", "1".to_owned()),
        ]);
    }
    settings
}

/// Returns whether this process can redirect a task's traffic to the proxy.
pub(crate) fn supported(id_map_mode: IdMapMode) -> bool {
    match id_map_mode {
        IdMapMode::Root => can_load_bpf_program(),
        IdMapMode::Rootless => can_add_nftables_rules(),
    }
}

fn can_add_nftables_rules() -> bool {
    let added = child::start(
        libc::CLONE_NEWNET,
        None,
        |_| Ok(()),
        |_| {
            nftables::install(Ipv4Addr::LOCALHOST, Ipv4Addr::LOCALHOST).step("add nftables rules")?;
            sys::exit_now(0)
        },
    );
    let added =
        added.inspect_err(|error| tracing::debug!(%error, "could not add the rules for mesh traffic"));
    added.is_ok_and(|(process, ())| process.reap().is_ok())
}

fn can_load_bpf_program() -> bool {
    let loaded = || {
        let (socket_map, policy_map) = (bpf::create_socket_map()?, bpf::create_policy_map()?);
        let program = bpf::assemble_program(
            Ipv4Addr::LOCALHOST,
            Ipv4Addr::LOCALHOST,
            socket_map.as_fd(),
            policy_map.as_fd(),
        );
        sys::bpf_program(&program)
    };
    let loaded = loaded()
        .inspect_err(|error| tracing::debug!(%error, "could not load the BPF program for mesh traffic"));
    loaded.is_ok()
}

fn open_sockets(config: &TaskNetworkConfig, families: &[AddressFamily]) -> io::Result<Vec<OwnedFd>> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    // One IPv6 socket accepts both IPv4 and IPv6.
    let newest = *families.last().expect("IPv4 is always configured");
    let hidden = match newest {
        AddressFamily::INET => IpAddr::V4(LISTENER_ADDRESS.0),
        _ => LISTENER_ADDRESS.0.to_ipv6_mapped().into(),
    };
    let hidden = SocketAddr::new(hidden, LISTENER_ADDRESS.1);
    let listener = socket_with(newest, SocketType::STREAM, flags, None)?;
    // Accepted connections use the destination port. SO_REUSEADDR lets the task still listen on that port.
    sockopt::set_socket_reuseaddr(&listener, true)?;
    SockRef::from(&listener).attach_filter(&syn_filter::for_listener())?;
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
        sockets.push(open_raw_socket(config, *family)?);
    }
    for family in families {
        sockets.push(open_icmp_socket(*family)?);
    }
    Ok(sockets)
}

/// Opens a raw socket that receives the task's echo requests, with their destinations.
fn open_icmp_socket(family: AddressFamily) -> io::Result<OwnedFd> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let open = |protocol| socket_with(family, SocketType::RAW, flags, Some(protocol));
    if family == AddressFamily::INET {
        let socket = open(ipproto::ICMP)?;
        setsockopt(&socket, Ipv4OrigDstAddr, &true)?;
        Ok(socket)
    } else {
        let socket = open(ipproto::ICMPV6)?;
        setsockopt(&socket, Ipv6OrigDstAddr, &true)?;
        Ok(socket)
    }
}

/// Opens a raw socket that receives the task's outbound SYNs, and sends packets that include their IP header.
fn open_raw_socket(config: &TaskNetworkConfig, family: AddressFamily) -> io::Result<OwnedFd> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = socket_with(family, SocketType::RAW, flags, Some(ipproto::TCP))?;
    let options = SockRef::from(&socket);
    options.attach_filter(&syn_filter::for_raw_socket(
        family,
        config.address,
        config.dns_server,
    ))?;
    options.set_mark(syn_filter::PROXY_MARK)?;
    if family == AddressFamily::INET {
        options.set_header_included_v4(true)?;
        setsockopt(&socket, Ipv4OrigDstAddr, &true)?;
    } else {
        options.set_header_included_v6(true)?;
        setsockopt(&socket, Ipv6OrigDstAddr, &true)?;
    }
    // Without CAP_NET_ADMIN on the host, `net.core.rmem_max` limits the size.
    sockopt::set_socket_recv_buffer_size_force(&socket, RAW_BUFFER_BYTES)
        .or_else(|_| sockopt::set_socket_recv_buffer_size(&socket, RAW_BUFFER_BYTES))?;
    Ok(socket)
}

/// Redirects a task's traffic to the proxy's TCP and UDP sockets without BPF.
fn add_nftables_rules(config: &TaskNetworkConfig, sockets: &[OwnedFd]) -> io::Result<()> {
    for socket in sockets {
        setsockopt(socket, IpTransparent, &true)?;
    }
    nftables::install(config.address, config.dns_server)
}

/// Attaches the BPF program that redirects a task's traffic to the proxy. TCP traffic goes to the first of
/// the given sockets, and all other traffic goes to the second.
fn attach_bpf_program(
    config: &TaskNetworkConfig,
    sockets: &[OwnedFd],
) -> io::Result<(MappedBpfArray, OwnedFd)> {
    let policy_map = bpf::create_policy_map()?;
    let allowed = MappedBpfArray::new(policy_map.as_fd(), bpf::POLICY_MAP_BYTES)?;
    let socket_map = bpf::create_socket_map()?;
    for (key, socket) in [bpf::TCP_SOCKET_KEY, bpf::UDP_SOCKET_KEY]
        .into_iter()
        .zip(sockets)
    {
        sys::bpf_put_socket(socket_map.as_fd(), key, socket.as_fd())?;
    }
    let program = sys::bpf_program(&bpf::assemble_program(
        config.address,
        config.dns_server,
        socket_map.as_fd(),
        policy_map.as_fd(),
    ))?;
    let network = std::fs::File::open("/proc/self/ns/net")?;
    let link = sys::bpf_link(program.as_fd(), network.as_fd())?;
    Ok((allowed, link))
}
