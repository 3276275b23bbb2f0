//! Runs a process once, instead of restarting it.

use std::time::Duration;

use super::{ProcessSpec, ProcessSupervisor, describe_exit};
use crate::checks::CheckBoard;
use crate::clock;
use crate::events::ShutdownKind;
use crate::logs::MachineLog;

/// How a process that runs once has ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum StepOutcome {
    /// It exited with code 0.
    Succeeded,
    /// It failed. The text completes a sentence whose subject is the process.
    Failed(String),
    /// It was stopped, because the machine shuts down.
    Interrupted(ShutdownKind),
}

/// Runs a process until it exits or times out, and then kills all children of init.
///
/// `wait` blocks until init's next event or the given monotonic time, and returns a request to shut down.
pub(crate) fn run_step(
    spec: ProcessSpec,
    timeout: Duration,
    log: MachineLog,
    mut wait: impl FnMut(Duration) -> Option<ShutdownKind>,
) -> StepOutcome {
    let deadline = clock::monotonic() + timeout;
    let mut supervisor = ProcessSupervisor::new(vec![spec], log, CheckBoard::default());
    supervisor.reconcile();
    let outcome = loop {
        supervisor.reap();
        let process = &supervisor.processes[0];
        match (process.pid(), process.last_exit) {
            (None, Some(status)) if status.exit_status() == Some(0) => break StepOutcome::Succeeded,
            (None, Some(status)) => break StepOutcome::Failed(describe_exit(status)),
            (None, None) => break StepOutcome::Failed("could not be started".to_owned()),
            (Some(_), _) if clock::monotonic() >= deadline => {
                break StepOutcome::Failed(format!("did not finish within {timeout:?}"));
            }
            (Some(_), _) => {}
        }
        if let Some(kind) = wait(deadline) {
            break StepOutcome::Interrupted(kind);
        }
    };
    supervisor.stop();
    outcome
}
