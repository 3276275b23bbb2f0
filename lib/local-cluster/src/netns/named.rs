//! The network of `dev up --driver netns`, which outlives that command.
//!
//! The bridge is in a namespace of its own, because the host's firewall may filter bridged traffic, as Docker's rules
//! do. The host gets one interface on the bridge. The nodes have no route to other networks.

use std::fs::File;
use std::io;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use bulkhead_client::{ClientError, Code};
use nix::unistd::{geteuid, gettid};
use serde::{Deserialize, Serialize};

use super::{BRIDGE, NetworkNamespace, connect_host, run_line};
use crate::layout::{ClusterDir, DevNode};
use crate::tool;

/// The directory in which `ip netns` mounts the named namespaces. A reboot empties it.
const NAMESPACES_DIR: &str = "/run/netns";
/// The last octet of the host's address, which is above those of all nodes.
const HOST_OCTET: u8 = 254;
/// The port of the bridge that leads to the host.
const UPLINK: &str = "uplink";

/// The named network namespaces of a local cluster. Each is created when a node needs it, and is kept while the node
/// is down.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DevNetwork {
    /// The name of the host's interface and of the bridge's namespace.
    name: String,
    /// The address of this machine on the network.
    pub host_address: Ipv4Addr,
}

impl DevNetwork {
    /// Returns the network for a new cluster in `directory`. Fails without root, or if this machine uses `subnet`.
    pub fn plan(directory: &ClusterDir, subnet: [u8; 3]) -> Result<Self, ClientError> {
        if !geteuid().is_root() {
            let reason = "the driver netns needs root";
            let help = "run the command with sudo, or use --driver loopback or compose";
            return Err(ClientError::new(Code::DevPrivilege, "--driver", reason, help));
        }
        let [a, b, c] = subnet;
        let network = Self {
            // The name of an interface is limited to 15 characters.
            name: format!("bh-{:012x}", directory.path_hash() >> 16),
            host_address: Ipv4Addr::new(a, b, c, HOST_OCTET),
        };
        network.check_subnet_is_free()?;
        Ok(network)
    }

    fn check_subnet_is_free(&self) -> Result<(), ClientError> {
        let [a, b, c, _] = self.host_address.octets();
        let prefix = format!("{a}.{b}.{c}.0/24");
        let list = tool::command(&["ip", "address", "show", "to", prefix.as_str()]);
        if !tool::run(list, "").map_err(network_error)?.trim().is_empty() {
            let reason = "this machine already has an address in this network";
            let help = "remove what uses it, or create the cluster in another network, like --subnet 10.90.0";
            return Err(ClientError::new(Code::DevRunning, prefix, reason, help));
        }
        Ok(())
    }

    /// Returns the name under which `ip netns` lists a node's namespace.
    pub fn namespace_name(&self, node: &str) -> String {
        format!("{}-{node}", self.name)
    }

    /// Opens a node's namespace. Fails if the node has not been started since this machine booted.
    pub fn namespace(&self, node: &str) -> io::Result<NetworkNamespace> {
        open(&self.namespace_name(node))
    }

    /// Returns a node's namespace. Creates it, and the bridge, unless they exist.
    pub(crate) fn connect(&self, node: &DevNode) -> Result<NetworkNamespace, ClientError> {
        // Another cluster may have taken the subnet after a reboot.
        if !path_of(&self.name).exists() {
            self.check_subnet_is_free()?;
        }
        let create = || -> anyhow::Result<NetworkNamespace> {
            let bridge = open_or_create(&self.name, || self.create_bridge())?;
            bridge.run(|| Ok(connect_host(BRIDGE, node.address)))?
        };
        open_or_create(&self.namespace_name(&node.name), create).map_err(network_error)
    }

    /// Creates a namespace with the bridge, and connects this thread's namespace to it.
    fn create_bridge(&self) -> anyhow::Result<NetworkNamespace> {
        let (name, address, host) = (&self.name, self.host_address, gettid());
        let namespace = NetworkNamespace::new()?;
        for line in [
            format!("ip link add {BRIDGE} type bridge"),
            format!("ip link set {BRIDGE} up"),
            format!("ip link add {UPLINK} type veth peer name {name} netns {host}"),
            format!("ip link set {UPLINK} master {BRIDGE} up"),
        ] {
            namespace.tool(&line, "")?;
        }
        run_line(&format!("ip addr add {address}/24 dev {name}"), "")?;
        run_line(&format!("ip link set {name} up"), "")?;
        Ok(namespace)
    }

    /// Removes the namespaces that exist, and the host's interface.
    pub(crate) fn remove(&self, nodes: &[DevNode]) -> Result<(), ClientError> {
        // The kernel destroys a namespace in the background, but the subnet must be free when this returns. The
        // interface is already gone if an earlier call failed later on.
        if let Ok(bridge) = open(&self.name) {
            let _ = bridge.tool(&format!("ip link delete {UPLINK}"), "");
        }
        let names = nodes.iter().map(|node| self.namespace_name(&node.name));
        for name in names.chain([self.name.clone()]) {
            if path_of(&name).exists() {
                run_line(&format!("ip netns delete {name}"), "").map_err(network_error)?;
            }
        }
        Ok(())
    }
}

/// Opens the namespace with this name, or creates it. It gets the name last, so a failure leaves nothing behind.
fn open_or_create(
    name: &str,
    create: impl FnOnce() -> anyhow::Result<NetworkNamespace>,
) -> anyhow::Result<NetworkNamespace> {
    if path_of(name).exists() {
        return Ok(open(name)?);
    }
    let namespace = create()?;
    namespace.run(|| Ok(run_line(&format!("ip netns attach {name} {}", gettid()), "")))??;
    Ok(namespace)
}

fn open(name: &str) -> io::Result<NetworkNamespace> {
    File::open(path_of(name)).map(NetworkNamespace)
}

fn path_of(name: &str) -> PathBuf {
    Path::new(NAMESPACES_DIR).join(name)
}

fn network_error(error: anyhow::Error) -> ClientError {
    let help = "the driver netns needs iproute2, and a kernel with network namespaces, veth and bridges";
    ClientError::new(Code::DevFailed, "local cluster", format!("{error:#}"), help)
}
