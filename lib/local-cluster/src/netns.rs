//! Gives each node its own network namespace. All are connected to one bridge.
//!
//! The namespaces on a [`NetworkBridge`] are anonymous, so they disappear once this process and the processes in them
//! have exited. Those of a [`DevNetwork`] have names, and stay until they are removed.

mod named;

use std::fs::File;
use std::io;
use std::net::Ipv4Addr;

use anyhow::Context as _;
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, setns, unshare};
use nix::unistd::gettid;

pub use named::DevNetwork;

use crate::tool;

/// The name of the Linux bridge that connects the test nodes. The bridge is in the network namespace of the
/// process that created it.
const BRIDGE: &str = "br0";
/// The IP address of this process on the test bridge. The test network is in a separate namespace, so the
/// address cannot conflict with the host's networks.
pub const OWN_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 254);

/// A network namespace. It exists as long as this handle or a process in it does.
#[derive(Debug)]
pub struct NetworkNamespace(File);

impl NetworkNamespace {
    /// Creates a namespace that has only a loopback interface, which is down.
    ///
    /// # Errors
    /// Fails without the privilege to create one, which root has.
    pub fn new() -> io::Result<Self> {
        on_a_thread(|| {
            unshare(CloneFlags::CLONE_NEWNET)?;
            File::open("/proc/thread-self/ns/net").map(Self)
        })
    }

    /// Opens the namespace of a process.
    ///
    /// # Errors
    /// Fails if the process has exited or access is denied.
    pub fn of(pid: u32) -> io::Result<Self> {
        File::open(format!("/proc/{pid}/ns/net")).map(Self)
    }

    /// Returns another handle to the namespace.
    ///
    /// # Errors
    /// Fails if this process has no free file descriptor.
    pub fn try_clone(&self) -> io::Result<Self> {
        self.0.try_clone().map(Self)
    }

    /// Runs a closure in the namespace. Processes that it spawns inherit the namespace.
    ///
    /// # Errors
    /// Returns the closure's error, or fails if the namespace cannot be entered.
    pub fn run<T: Send>(&self, action: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
        on_a_thread(|| {
            setns(&self.0, CloneFlags::CLONE_NEWNET)?;
            action()
        })
    }

    /// Runs a command line in the namespace, with `input` on its stdin.
    ///
    /// # Errors
    /// Fails if the tool is not installed, or with its stderr if it fails.
    pub fn tool(&self, line: &str, input: &str) -> anyhow::Result<()> {
        self.run(|| Ok(run_line(line, input)))?
    }
}

/// Runs a closure on a temporary thread, because namespaces are per thread.
fn on_a_thread<T: Send>(action: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    std::thread::scope(|scope| match scope.spawn(action).join() {
        Ok(done) => done,
        Err(panic) => std::panic::resume_unwind(panic),
    })
}

/// Moves this thread into new network, mount and UTS namespaces. Threads and processes that it starts later inherit them.
///
/// # Errors
/// Fails without root, or if `ip` is missing or fails.
pub fn isolate_thread() -> anyhow::Result<()> {
    unshare(CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_NEWUTS)
        .context("creating network and mount namespaces requires root")?;
    // Later mounts are visible only to processes started from here, and disappear with them.
    let private = MsFlags::MS_PRIVATE | MsFlags::MS_REC;
    mount(None::<&str>, "/", None::<&str>, private, None::<&str>)
        .context("could not make the mounts of the new mount namespace private")?;
    run_line("ip link set lo up", "")
}

/// A bridge in this thread's namespace, to which the nodes' namespaces are connected.
#[derive(Debug, Clone)]
pub struct NetworkBridge {
    name: &'static str,
    /// The bridge's own address. The nodes are in the same /24 network.
    pub(crate) address: Ipv4Addr,
}

impl NetworkBridge {
    /// Calls [`isolate_thread`], and creates a bridge with [`OWN_ADDRESS`]. Must be called before any other thread
    /// exists, because other threads would stay in the old namespaces.
    ///
    /// # Errors
    /// Fails without root, or if `ip` is missing or fails.
    pub fn create() -> anyhow::Result<Self> {
        isolate_thread()?;
        Self::add(BRIDGE, OWN_ADDRESS)
    }

    /// Creates a bridge in the namespace of this thread, which should have called [`isolate_thread`].
    ///
    /// # Errors
    /// Fails if `ip` is missing or fails.
    pub fn add(name: &'static str, address: Ipv4Addr) -> anyhow::Result<Self> {
        run_line(&format!("ip link add {name} type bridge"), "")?;
        run_line(&format!("ip addr add {address}/24 dev {name}"), "")?;
        run_line(&format!("ip link set {name} up"), "")?;
        Ok(Self { name, address })
    }

    /// Creates the namespace of a new host and connects it to the bridge. `host` is the last octet of its
    /// address, and must differ from that of the hosts on other bridges.
    pub(crate) fn connect(&self, host: u8) -> anyhow::Result<(Ipv4Addr, NetworkNamespace)> {
        let [a, b, c, _] = self.address.octets();
        let address = Ipv4Addr::new(a, b, c, host);
        Ok((address, connect_host(self.name, address)?))
    }
}

/// Creates a namespace whose interface `eth0` has `address`, and is connected to `bridge` in this thread's namespace.
fn connect_host(bridge: &str, address: Ipv4Addr) -> anyhow::Result<NetworkNamespace> {
    let namespace = NetworkNamespace::new().context("failed to create a network namespace")?;
    let (own_thread, port) = (gettid(), format!("veth{}", address.octets()[3]));
    namespace.tool("ip link set lo up", "")?;
    namespace.tool(
        &format!("ip link add eth0 type veth peer name {port} netns {own_thread}"),
        "",
    )?;
    namespace.tool(&format!("ip addr add {address}/24 dev eth0"), "")?;
    namespace.tool("ip link set eth0 up", "")?;
    run_line(&format!("ip link set {port} master {bridge} up"), "")?;
    Ok(namespace)
}

/// Runs a command line in the namespace of this thread.
fn run_line(line: &str, input: &str) -> anyhow::Result<()> {
    let arguments: Vec<&str> = line.split(' ').collect();
    tool::run(tool::command(&arguments), input).map(drop)
}
