//! Startup code shared by the worker and the proxy. `bulkhead-launcher` starts both, and they sandbox
//! themselves before doing anything else.

use bulkhead_launcher_protocol::connection::SeqpacketConnection;
use bulkhead_platform::error::error_chain;
use bulkhead_platform::hardening::{self, DaemonKind, DropPrivilegesError};
use bulkhead_platform::logging;
use std::error::Error;
use std::io;
use std::process::ExitCode;
use tokio::runtime::{Builder, Runtime};
use tracing_subscriber::EnvFilter;

/// Number of the worker's async runtime threads. With two, it can process image blobs alongside its other work.
const RUNTIME_THREADS: usize = 2;

/// The reason why the worker or the proxy could not start.
#[derive(Debug, thiserror::Error)]
enum StartupError {
    #[error(transparent)]
    Confine(#[from] DropPrivilegesError),
    #[error("this binary must be started by bulkhead-launcher")]
    NoLauncher,
    #[error(transparent)]
    Runtime(#[from] io::Error),
}

/// Sets up logging, the sandbox and the runtime, and runs the daemon with its launcher connection until it
/// exits.
pub fn run<F: Future<Output = Result<(), E>>, E: Error>(
    daemon_kind: DaemonKind,
    launcher: Option<SeqpacketConnection>,
    run: impl FnOnce(SeqpacketConnection) -> F,
) -> ExitCode {
    let suppressed = logging::start(EnvFilter::try_from_default_env().unwrap_or_else(|_| "info".into()));
    let result = confine(daemon_kind, launcher).map(|(launcher, runtime)| {
        runtime.block_on(async {
            let log_reporter = tokio::spawn(suppressed.report_suppressed());
            let result = run(launcher).await;
            log_reporter.abort();
            result
        })
    });
    let message = match result {
        Ok(Ok(())) => return ExitCode::SUCCESS,
        Ok(Err(error)) => error_chain(&error),
        Err(error) => error_chain(&error),
    };
    tracing::error!("exiting: {message}");
    ExitCode::FAILURE
}

/// Sandboxes this process, and only then starts the runtime's threads.
fn confine(
    daemon_kind: DaemonKind,
    launcher: Option<SeqpacketConnection>,
) -> Result<(SeqpacketConnection, Runtime), StartupError> {
    hardening::harden()?;
    hardening::confine(daemon_kind)?;
    let launcher = launcher.ok_or(StartupError::NoLauncher)?;
    let runtime = match daemon_kind {
        // The proxy starts further threads for its traffic.
        DaemonKind::Proxy => Builder::new_current_thread().enable_all().build()?,
        DaemonKind::Manager | DaemonKind::Worker => Builder::new_multi_thread()
            .worker_threads(RUNTIME_THREADS)
            .enable_all()
            .build()?,
    };
    Ok((launcher, runtime))
}
