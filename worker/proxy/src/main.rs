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
    #[arg(long, value_name = "BYTES")]
    memory_limit: usize,
}

fn main() -> ExitCode {
    // Take the launcher's descriptor before opening anything else, so that nothing else can own it.
    let launcher = bulkhead_launcher_protocol::take_channel();
    let arguments = ProxyArgs::parse();
    bulkhead_proxy::retain_freed_buffers();
    let forward_proxy = ForwardProxy::from_environment();
    startup::run(DaemonKind::Proxy, launcher, |launcher| {
        Box::pin(bulkhead_proxy::run(
            launcher,
            forward_proxy,
            arguments.memory_limit,
            || ALLOCATOR.buffer_bytes(),
        ))
    })
}
