//! The interfaces, addresses and routes of a task. See `docs/decisions/0090-a-task-has-one-address.md`.
//!
//! Programs find their address through `eth0` and the default route, so a task has both. Neither carries traffic: `eth0`
//! is one end of a veth pair whose other end is alone in a namespace, and the table `local` overrides each route of
//! the table `main`.

use super::netlink::{self, RouteTarget};
use crate::error::LauncherErrorContext as _;
use crate::sandbox::options::capabilities;
use bulkhead_launcher_protocol::ipv6;
use bulkhead_launcher_protocol::message::{GATEWAY, LauncherError, ProcessOptions, TaskNetworkConfig};
use nix::net::if_::if_nametoindex;
use nix::sched::{CloneFlags, setns, unshare};
use rustix::thread::CapabilitySet;
use std::ffi::CStr;
use std::fs::File;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::os::fd::AsFd as _;

const NAME: &CStr = c"eth0";
/// The length of the prefix that all tasks and services have in common with the gateway.
const PREFIX_LENGTH: u8 = 13;
const SUBNET: Ipv4Addr = Ipv4Addr::from_bits(GATEWAY.to_bits() & !(u32::MAX >> PREFIX_LENGTH));
/// The interface index of the loopback, which is the first interface in every namespace.
pub(super) const LOOPBACK_INDEX: u32 = 1;
const CURRENT_NAMESPACE: &str = "/proc/self/ns/net";

/// The interface that has a task's IPv4 address.
#[derive(Debug)]
pub(crate) struct TaskInterface {
    /// The namespace of the other end of `eth0`. If the host cannot create one, the loopback has the address.
    _peer_namespace: Option<File>,
}

impl TaskInterface {
    /// Gives the current network namespace its `eth0`, its IPv4 address and its routes.
    pub(crate) fn create(
        config: &TaskNetworkConfig,
        options: &ProcessOptions,
    ) -> Result<Self, LauncherError> {
        let own = File::open(CURRENT_NAMESPACE).step("open the task's network namespace")?;
        let peer_namespace = create_pair(&own, config.address);
        setns(&own, CloneFlags::CLONE_NEWNET).step("return to the task's network namespace")?;
        let index = match &peer_namespace {
            Ok(_) => configure_ethernet(config, options),
            Err(error) => {
                tracing::warn!(%error, "the task has no eth0; load the kernel's veth module");
                netlink::add_address(LOOPBACK_INDEX, config.address.into(), 32).map(|()| LOOPBACK_INDEX)
            }
        };
        let index = index.step("configure the task's address")?;
        let target = if config.required {
            RouteTarget::Local(index, config.address.into())
        } else {
            RouteTarget::Unreachable
        };
        // The kernel searches both tables at once, so a default route would not override that of the subnet.
        for (network, length) in [(Ipv4Addr::UNSPECIFIED, 0), (SUBNET, PREFIX_LENGTH)] {
            netlink::add_route(network.into(), length, target).step("configure the task's routes")?;
        }
        Ok(Self {
            _peer_namespace: peer_namespace.ok(),
        })
    }
}

/// Does the equivalent of `ip link set lo up`.
pub(crate) fn bring_up_loopback() -> io::Result<()> {
    netlink::set_flags(LOOPBACK_INDEX, libc::IFF_UP)
}

/// Adds the IPv6 counterpart of `address`, and makes every IPv6 address local. The address is on the loopback, so that
/// programs do not advertise it.
pub(super) fn add_ipv6(address: Ipv4Addr) -> io::Result<()> {
    let address = ipv6::to_ipv6(address).into();
    netlink::add_address(LOOPBACK_INDEX, address, 128)?;
    netlink::add_route(
        Ipv6Addr::UNSPECIFIED.into(),
        0,
        RouteTarget::Local(LOOPBACK_INDEX, address),
    )
}

/// Moves this process to a new network namespace, connects that to the task's, and returns it.
fn create_pair(task_namespace: &File, address: Ipv4Addr) -> io::Result<File> {
    unshare(CloneFlags::CLONE_NEWNET)?;
    let namespace = File::open(CURRENT_NAMESPACE)?;
    // Docker derives a MAC address in the same way. Programs make node IDs from it, so it must be unique and stable.
    let [a, b, c, d] = address.octets();
    netlink::add_veth_pair(task_namespace.as_fd(), NAME, [0x02, 0x42, a, b, c, d])?;
    Ok(namespace)
}

/// Brings `eth0` up with its address and the default route, and returns its index.
fn configure_ethernet(config: &TaskNetworkConfig, options: &ProcessOptions) -> io::Result<u32> {
    let index = if_nametoindex(NAME)?;
    if let Err(error) = netlink::disable_link_local_address(index) {
        tracing::debug!(%error, "could not configure IPv6 on the task's interface");
    }
    // A socket that is bound to the device ignores an unreachable route, and a raw socket can put any destination into a
    // broadcast. Either could fill the host's ARP table.
    let has_raw_sockets = capabilities(options).contains(CapabilitySet::NET_RAW);
    let arp = if config.required && !has_raw_sockets {
        0
    } else {
        libc::IFF_NOARP
    };
    netlink::set_flags(index, libc::IFF_UP | arp)?;
    netlink::add_address(index, config.address.into(), PREFIX_LENGTH)?;
    netlink::add_route(Ipv4Addr::UNSPECIFIED.into(), 0, RouteTarget::Gateway(GATEWAY))?;
    Ok(index)
}
