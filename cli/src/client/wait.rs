//! Waits, with a timeout, until the cluster has carried out a change. Ctrl-C ends the wait and does not undo
//! the change.

use std::time::Duration;

use clap::{ArgAction, Args};

use crate::args::quantity;
use crate::error::{CliError, Code};

/// Polling interval of a waiting command. Faster updates would not be readable.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The `--wait-timeout` flag.
#[derive(Debug, Clone, Copy, Args)]
pub(crate) struct WaitTimeout {
    /// Stop waiting after this time (for services: this time without progress); 0 waits indefinitely
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = duration)]
    pub(crate) wait_timeout: Duration,
}

impl WaitTimeout {
    /// Returns the timeout, or `None` to wait indefinitely.
    pub(crate) fn limit(self) -> Option<Duration> {
        Some(self.wait_timeout).filter(|timeout| !timeout.is_zero())
    }
}

/// Flags that control whether and how long a command waits.
#[derive(Debug, Clone, Copy, Args)]
pub(crate) struct WaitOptions {
    /// Exit immediately instead of waiting for the cluster to complete the change
    #[arg(short, long, action = ArgAction::Set, value_name = "true|false", num_args = 0..=1, require_equals = true,
        default_value_t = false, default_missing_value = "true", hide_default_value = true, hide_possible_values = true)]
    pub(crate) detach: bool,
    #[command(flatten)]
    pub(crate) patience: WaitTimeout,
}

fn duration(text: &str) -> Result<Duration, String> {
    quantity::duration(text).map_err(|e| e.one_line())
}

/// Waits for `done` until the timeout or Ctrl-C. `help` tells the user how to follow the progress afterward.
pub(crate) async fn with_timeout<T>(
    timeout: WaitTimeout,
    subject: &str,
    help: &str,
    done: impl Future<Output = Result<T, CliError>>,
) -> Result<T, CliError> {
    let done = until_interrupted(subject, help, done);
    let Some(limit) = timeout.limit() else {
        return done.await;
    };
    tokio::time::timeout(limit, done).await.unwrap_or_else(|_| {
        let reason = format!("timed out after {}", crate::output::text::rough_duration(limit));
        Err(CliError::new(Code::NotConverged, subject, reason, help))
    })
}

/// Waits for `done` until Ctrl-C. `help` tells the user how to follow the progress afterward.
pub(crate) async fn until_interrupted<T>(
    subject: &str,
    help: &str,
    done: impl Future<Output = Result<T, CliError>>,
) -> Result<T, CliError> {
    tokio::select! {
        biased;
        end = done => end,
        _ = tokio::signal::ctrl_c() => {
            Err(CliError::new(Code::Interrupted, subject, "the operation continues in the cluster", help))
        }
    }
}
