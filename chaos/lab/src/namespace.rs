//! Gives each node a network namespace of its own. All are connected to one bridge in this program's namespace.
//!
//! They have no name, so nothing of them is left once the programs in them and this one have ended.

use std::fs::File;
use std::io;
use std::net::Ipv4Addr;

use anyhow::Context as _;
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, setns, unshare};

use crate::tool;

/// The bridge, in the namespace of whoever made it.
const BRIDGE: &str = "lab";
/// This program's address on the bridge. The network is in a namespace of its own, so it meets no other.
pub const OWN_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 254);

/// A network namespace. It lasts as long as this or a process in it.
#[derive(Debug)]
pub struct Namespace(File);

impl Namespace {
    /// A new one, empty but for a loopback device that is down.
    ///
    /// # Errors
    /// Without the right to make one, which root has.
    pub fn new() -> io::Result<Self> {
        on_a_thread(|| {
            unshare(CloneFlags::CLONE_NEWNET)?;
            File::open("/proc/thread-self/ns/net").map(Self)
        })
    }

    /// The one that a process is in.
    ///
    /// # Errors
    /// Where it is gone, or not ours to enter.
    pub fn of(pid: u32) -> io::Result<Self> {
        File::open(format!("/proc/{pid}/ns/net")).map(Self)
    }

    /// Does something in it: what it starts is in it, too.
    ///
    /// # Errors
    /// Those of what it does, and where the namespace cannot be entered.
    pub fn run<T: Send>(&self, what: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
        on_a_thread(|| {
            setns(&self.0, CloneFlags::CLONE_NEWNET)?;
            what()
        })
    }

    /// Runs a command line in it, which reads `input`.
    ///
    /// # Errors
    /// Where the tool is not installed, or fails: with what it said.
    pub fn tool(&self, line: &str, input: &str) -> anyhow::Result<()> {
        self.run(|| Ok(here(line, input)))?
    }
}

/// Namespaces are those of a thread: one of its own, that ends with what it does.
fn on_a_thread<T: Send>(what: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    std::thread::scope(|scope| match scope.spawn(what).join() {
        Ok(done) => done,
        Err(panic) => std::panic::resume_unwind(panic),
    })
}

/// A bridge in this program's own namespace, to which the namespaces of nodes are connected.
#[derive(Debug, Clone)]
pub struct Switch(());

impl Switch {
    /// Takes this program into a network of its own, where nothing of the machine's is, with a bridge in it, and into a
    /// table of mounts of its own.
    /// Before there are other threads, which would stay behind.
    ///
    /// # Errors
    /// Without root, or where `ip` is missing or fails.
    pub fn make() -> anyhow::Result<Self> {
        unshare(CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWNS).context("namespaces need root")?;
        // What is mounted from here on is seen by what is started from here on alone, and gone with it.
        let private = MsFlags::MS_PRIVATE | MsFlags::MS_REC;
        mount(None::<&str>, "/", None::<&str>, private, None::<&str>)
            .context("mounts cannot be made private")?;
        here("ip link set lo up", "")?;
        here(&format!("ip link add {BRIDGE} type bridge"), "")?;
        here(&format!("ip addr add {OWN_ADDRESS}/24 dev {BRIDGE}"), "")?;
        here(&format!("ip link set {BRIDGE} up"), "")?;
        Ok(Self(()))
    }

    /// Makes the namespace of a new host, by the last number of its address, and connects it to the bridge.
    pub(crate) fn connect(&self, host: u8) -> anyhow::Result<(Ipv4Addr, Namespace)> {
        let namespace = Namespace::new().context("no network namespace can be made")?;
        let (own, port) = (std::process::id(), format!("lab{host}"));
        let [a, b, c, _] = OWN_ADDRESS.octets();
        let address = Ipv4Addr::new(a, b, c, host);
        namespace.tool("ip link set lo up", "")?;
        namespace.tool(
            &format!("ip link add eth0 type veth peer name {port} netns {own}"),
            "",
        )?;
        namespace.tool(&format!("ip addr add {address}/24 dev eth0"), "")?;
        namespace.tool("ip link set eth0 up", "")?;
        here(&format!("ip link set {port} master {BRIDGE} up"), "")?;
        Ok((address, namespace))
    }
}

/// Runs a command line in the namespace of this thread.
fn here(line: &str, input: &str) -> anyhow::Result<()> {
    let words: Vec<&str> = line.split(' ').collect();
    tool::run(tool::command(&words), input).map(drop)
}
