//! The common start of worker and proxy: `bulkhead-launcher` starts them, and they confine themselves before they do anything else.

use bulkhead_identity::log;
use bulkhead_identity::process::{self, Program};
use bulkhead_launcher::connection::Connection;
use std::process::ExitCode;
use tracing_subscriber::EnvFilter;

/// A worker has one for streams and the agent, and one for blobs beside them; the proxy carries calls on while a handshake is computed.
const THREADS: usize = 2;

/// Runs a program to its end, with its way to the launcher.
pub fn run<F: Future<Output = anyhow::Result<()>>>(
    program: Program,
    launcher: Option<Connection>,
    run: impl FnOnce(Connection) -> F,
) -> ExitCode {
    let left_out = log::start(EnvFilter::try_from_default_env().unwrap_or_else(|_| "info".into()));
    let confined = || -> anyhow::Result<()> {
        process::harden()?;
        process::confine(program)?;
        let launcher = launcher.ok_or_else(|| anyhow::anyhow!("only bulkhead-launcher can start this"))?;
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(THREADS)
            .enable_all()
            .build()?;
        runtime.block_on(async {
            let telling = tokio::spawn(left_out.tell());
            let ended = run(launcher).await;
            telling.abort();
            ended
        })
    };
    match confined() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            tracing::error!("ending: {error:#}");
            ExitCode::FAILURE
        }
    }
}
