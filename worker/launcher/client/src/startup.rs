//! Startup code shared by the worker and the proxy. `bulkhead-launcher` starts both, and they sandbox
//! themselves before doing anything else.

use bulkhead_launcher_protocol::connection::Connection;
use bulkhead_platform::hardening::{self, DaemonKind};
use bulkhead_platform::logging;
use std::process::ExitCode;
use tracing_subscriber::EnvFilter;

/// Number of runtime threads. The worker uses one for streams and the agent and one for blobs; the proxy
/// keeps forwarding while it computes a handshake.
const RUNTIME_THREADS: usize = 2;

/// Sets up logging, the sandbox and the runtime, and runs the daemon with its launcher connection until it
/// exits.
pub fn run<F: Future<Output = anyhow::Result<()>>>(
    program: DaemonKind,
    launcher: Option<Connection>,
    run: impl FnOnce(Connection) -> F,
) -> ExitCode {
    let suppressed = logging::start(EnvFilter::try_from_default_env().unwrap_or_else(|_| "info".into()));
    let confined = || -> anyhow::Result<()> {
        hardening::harden()?;
        hardening::confine(program)?;
        let launcher =
            launcher.ok_or_else(|| anyhow::anyhow!("this binary must be started by bulkhead-launcher"))?;
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(RUNTIME_THREADS)
            .enable_all()
            .build()?;
        runtime.block_on(async {
            let log_reporter = tokio::spawn(suppressed.report_suppressed());
            let result = run(launcher).await;
            log_reporter.abort();
            result
        })
    };
    match confined() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            tracing::error!("exiting: {error:#}");
            ExitCode::FAILURE
        }
    }
}
