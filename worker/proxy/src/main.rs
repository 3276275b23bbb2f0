//! `bulkhead-proxy` forwards the traffic of a node's tasks and published ports. `bulkhead-launcher` starts it
//! without access to the node's key.

use bulkhead_launcher_client::startup;
use bulkhead_platform::hardening::DaemonKind;
use bulkhead_platform::net::limiter::CountingAllocator;
use bulkhead_proxy::ForwardProxy;
use clap::Parser;
use std::alloc::System;
use std::process::ExitCode;
use zeroizing_alloc::ZeroAlloc;

/// Zeroizes memory when it is freed, because it may have held task keys and plaintext traffic.
#[global_allocator]
static ALLOCATOR: CountingAllocator<ZeroAlloc<System>> = CountingAllocator::new(ZeroAlloc(System));

/// Proxy for the traffic of a node's tasks and published ports; started by bulkhead-launcher
#[derive(Debug, Parser)]
#[command(name = "bulkhead-proxy", version)]
struct ProxyArgs {
    /// Memory limit of the proxy, from which it derives how much memory its connections may use
    #[arg(long, value_name = "BYTES", required_unless_present = "replication_tunnel")]
    memory_limit: Option<usize>,
    /// Carry the writes to replicated volumes instead
    #[arg(long, conflicts_with = "memory_limit")]
    replication_tunnel: bool,
}

fn main() -> ExitCode {
    // Take the launcher's descriptor before opening anything else, so that nothing else can own it.
    let launcher = bulkhead_launcher_protocol::take_channel();
    let arguments = ProxyArgs::parse();
    let (false, Some(memory_limit)) = (arguments.replication_tunnel, arguments.memory_limit) else {
        match launcher.map(bulkhead_proxy::run_replication_tunnel) {
            Some(Err(error)) => eprintln!("the replication tunnel has failed: {error}"),
            None => eprintln!("this binary must be started by bulkhead-launcher"),
        }
        return ExitCode::FAILURE;
    };
    bulkhead_proxy::retain_freed_buffers();
    let forward_proxy = ForwardProxy::from_environment();
    startup::run(DaemonKind::Proxy, launcher, |launcher| {
        Box::pin(bulkhead_proxy::run(launcher, forward_proxy, memory_limit, || {
            ALLOCATOR.buffer_bytes()
        }))
    })
}
