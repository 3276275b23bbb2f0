//! The two ways in which the launcher exits.
//!
//! SIGTERM and SIGINT stop the worker and leave the tasks running. SIGUSR1 announces a shutdown of the host: the launcher first stops the
//! tasks, so that the worker can still report them to the managers.

use super::Server;
use crate::child_daemon::ChildKind;
use crate::clock;
use bulkhead_launcher_protocol::message::{Event, FromLauncher, TaskState};
use rustix::process::Signal;
use std::time::Duration;

/// Maximum time the worker may take to exit after SIGTERM.
const WORKER_GRACE_PERIOD: Duration = Duration::from_secs(10);
/// Maximum time the worker may take to report the stopped tasks. It sends any remaining report after the next boot.
const REPORT_TIMEOUT: Duration = Duration::from_secs(10);

/// The launcher's progress toward its exit. It only moves forward through these phases.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    Serving,
    /// The phase of a host shutdown in which the launcher waits for its tasks to stop.
    StoppingTasks,
    /// The phase of a host shutdown in which the worker reports the stopped tasks to the managers.
    Reporting {
        deadline: Duration,
    },
    StoppingWorker {
        deadline: Duration,
    },
    Done,
}

impl Server {
    /// Returns the phase after a signal. The first signal decides how the launcher exits.
    pub(super) fn handle_signal(&mut self, phase: Phase, signal: libc::c_int) -> Phase {
        match (phase, signal) {
            (Phase::Serving, libc::SIGUSR1) => {
                tracing::info!("the host is shutting down; stopping all tasks");
                let event = FromLauncher::Event(Event::HostShutdown);
                self.child(ChildKind::Worker).enqueue(event, Vec::new());
                Phase::StoppingTasks
            }
            (Phase::Serving, libc::SIGTERM | libc::SIGINT) => {
                tracing::info!("exiting; tasks keep running");
                self.stop_worker()
            }
            _ => phase,
        }
    }

    /// Does the work of the launcher's shutdown phase `phase`, and returns the phase to continue with.
    pub(super) fn advance(&mut self, phase: Phase) -> Phase {
        let now = clock::monotonic();
        let worker_exited = self.child(ChildKind::Worker).due_at().is_some();
        match phase {
            Phase::StoppingTasks => {
                self.terminate_supervisors();
                if self.tasks.values().any(|task| task.control.is_some()) {
                    return phase;
                }
                self.advance(Phase::Reporting {
                    deadline: now + REPORT_TIMEOUT,
                })
            }
            Phase::Reporting { .. } | Phase::StoppingWorker { .. } if worker_exited => Phase::Done,
            Phase::Reporting { .. } if self.shutdown_reported => {
                tracing::info!("the managers have acknowledged the shutdown");
                self.stop_worker()
            }
            Phase::Reporting { deadline } if now >= deadline => {
                tracing::warn!("no manager acknowledged the shutdown; the worker reports it after the boot");
                self.stop_worker()
            }
            Phase::StoppingWorker { deadline } if now >= deadline => Phase::Done,
            Phase::Serving | Phase::Reporting { .. } | Phase::StoppingWorker { .. } | Phase::Done => phase,
        }
    }

    /// Sends SIGTERM to the supervisor of each running task, once. A task that is still starting gets it in a later call.
    fn terminate_supervisors(&mut self) {
        for task in self.tasks.values_mut() {
            if task.state == TaskState::Running && !task.sigterm_sent {
                task.record.terminate_supervisor();
                task.sigterm_sent = true;
            }
        }
    }

    fn stop_worker(&mut self) -> Phase {
        self.child(ChildKind::Worker).signal(Signal::TERM);
        Phase::StoppingWorker {
            deadline: clock::monotonic() + WORKER_GRACE_PERIOD,
        }
    }
}
