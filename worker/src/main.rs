//! `bulkhead-worker`: runs what a cluster gives to this node. Started by `bulkhead-launcher`, without privileges.

use bulkhead_identity::process::Program;
use bulkhead_identity::seam::{SystemClock, SystemEntropy};
use bulkhead_worker::config::Config;
use bulkhead_worker::launched;
use bulkhead_worker::program::{self, Machine};
use bulkhead_worker::runtime::Launcher;
use clap::Parser;
use std::process::ExitCode;
use std::sync::Arc;
use tokio::signal::unix::{SignalKind, signal};

/// Memory is wiped when it is freed: a secret passes through buffers of TLS, HTTP/2 and protobuf that no type of ours owns.
#[global_allocator]
static ALLOCATOR: zeroizing_alloc::ZeroAlloc<std::alloc::System> =
    zeroizing_alloc::ZeroAlloc(std::alloc::System);

fn main() -> ExitCode {
    // Before anything is opened: nothing else may have the launcher's descriptor.
    let launcher = bulkhead_launcher::take_channel();
    let config = Config::parse();
    launched::run(Program::Worker, launcher, async |launcher| {
        let (mut terminate, mut interrupt) =
            (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
        let stop = async {
            tokio::select! {
                biased;
                _ = terminate.recv() => {}
                _ = interrupt.recv() => {}
            }
        };
        let machine = Machine {
            clock: Arc::new(SystemClock::start()),
            entropy: Arc::new(SystemEntropy),
            launcher: Launcher::connected(launcher)?,
        };
        Box::pin(program::run(machine, config, stop)).await
    })
}
