//! `bulkhead-proxy`: carries the calls of a node's tasks, and its published ports. Started by `bulkhead-launcher`, without the node's key.

use bulkhead_identity::process::Program;
use bulkhead_worker::calls::way_out::WayOut;
use bulkhead_worker::launched;
use clap::Parser;
use std::process::ExitCode;

/// Memory is wiped when it is freed: it had tasks' keys in it, and what they said to each other.
#[global_allocator]
static ALLOCATOR: zeroizing_alloc::ZeroAlloc<std::alloc::System> =
    zeroizing_alloc::ZeroAlloc(std::alloc::System);

/// Carries the calls of a node's tasks, and its published ports; started by bulkhead-launcher
#[derive(Debug, Parser)]
#[command(name = "bulkhead-proxy", version)]
struct Arguments {
    /// HTTP proxy for calls of tasks to places outside of the cluster, like http://proxy.example.com:3128
    #[arg(long, env = "HTTPS_PROXY", hide_env_values = true, value_name = "URL")]
    https_proxy: Option<String>,
    /// Destinations that are called without the HTTP proxy: names with their subdomains, IPv4 addresses and networks
    #[arg(long, env = "NO_PROXY", value_name = "LIST")]
    no_proxy: Option<String>,
}

fn main() -> ExitCode {
    // Before anything is opened: nothing else may have the launcher's descriptor.
    let launcher = bulkhead_launcher::take_channel();
    let arguments = Arguments::parse();
    let way_out = WayOut::new(arguments.https_proxy.as_deref(), arguments.no_proxy.as_deref());
    launched::run(Program::Proxy, launcher, |launcher| {
        Box::pin(bulkhead_worker::proxy::program::run(launcher, way_out))
    })
}
