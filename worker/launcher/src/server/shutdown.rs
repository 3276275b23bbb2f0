//! The two ways in which the launcher exits.
//!
//! SIGTERM and SIGINT stop the worker and leave the tasks running. SIGUSR1 announces a shutdown of the host: the launcher first stops the
//! tasks, so that the worker can still report them to the managers.

use super::LauncherServer;
use crate::child_daemon::ChildDaemonKind;
use crate::clock;
use crate::replicas::FROZEN_GRACE_PERIOD;
use bulkhead_launcher_protocol::message::{LauncherEvent, LauncherMessage, TaskState};
use rustix::process::Signal;
use std::time::Duration;

/// Maximum time the worker may take to exit after SIGTERM.
const WORKER_GRACE_PERIOD: Duration = Duration::from_secs(10);
/// Maximum time the worker may take to report the stopped tasks to the managers during a host shutdown. The
/// worker sends any remaining reports after the next boot.
const REPORT_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum time for detaching the copies of replicated volumes, which keep the host's file system busy.
const DETACH_TIMEOUT: Duration = Duration::from_secs(20);

/// The phase of the launcher's lifecycle, from serving requests to exiting. The launcher never returns to an
/// earlier phase.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LauncherPhase {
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
    /// The last phase of a host shutdown.
    DetachingCopies {
        deadline: Duration,
    },
    Done,
}

impl LauncherServer {
    /// Returns the launcher's lifecycle phase after it has received `signal`. The first signal decides how
    /// the launcher exits.
    pub(super) fn handle_signal(&mut self, phase: LauncherPhase, signal: libc::c_int) -> LauncherPhase {
        match (phase, signal) {
            (LauncherPhase::Serving, libc::SIGUSR1) => {
                tracing::info!("the host is shutting down; stopping all tasks");
                self.replicas.shutdown_deadline = Some(clock::monotonic() + FROZEN_GRACE_PERIOD);
                let event = LauncherMessage::Event(LauncherEvent::HostShutdown);
                self.child(ChildDaemonKind::Worker).enqueue(event, Vec::new());
                LauncherPhase::StoppingTasks
            }
            (LauncherPhase::Serving, libc::SIGTERM | libc::SIGINT) => {
                tracing::info!("the launcher is exiting; its tasks keep running");
                self.stop_worker()
            }
            _ => phase,
        }
    }

    /// Does the work of the launcher's shutdown phase `phase`, and returns the phase to continue with.
    pub(super) fn advance(&mut self, phase: LauncherPhase) -> LauncherPhase {
        let now = clock::monotonic();
        let worker_exited = self.child(ChildDaemonKind::Worker).due_at().is_some();
        match phase {
            LauncherPhase::StoppingTasks => {
                self.terminate_supervisors();
                if self
                    .replicas
                    .shutdown_deadline
                    .is_some_and(|deadline| now >= deadline)
                {
                    self.detach_replicas(true);
                }
                if self.tasks.values().any(|task| task.control.is_some()) {
                    return phase;
                }
                self.advance(LauncherPhase::Reporting {
                    deadline: now + REPORT_TIMEOUT,
                })
            }
            LauncherPhase::Reporting { .. } | LauncherPhase::StoppingWorker { .. } if worker_exited => {
                self.finish_shutdown()
            }
            LauncherPhase::Reporting { .. } if self.shutdown_reported => {
                tracing::info!("the managers have acknowledged the shutdown");
                self.stop_worker()
            }
            LauncherPhase::Reporting { deadline } if now >= deadline => {
                tracing::warn!(
                    "no manager acknowledged the host shutdown; the worker will report it after the next boot"
                );
                self.stop_worker()
            }
            LauncherPhase::StoppingWorker { deadline } if now >= deadline => self.finish_shutdown(),
            LauncherPhase::DetachingCopies { deadline } if now >= deadline || self.replicas.is_empty() => {
                LauncherPhase::Done
            }
            LauncherPhase::DetachingCopies { .. } => {
                // A copy can be detached only after its current change, such as the demotion that the shutdown has caused.
                self.detach_replicas(false);
                phase
            }
            LauncherPhase::Serving
            | LauncherPhase::Reporting { .. }
            | LauncherPhase::StoppingWorker { .. }
            | LauncherPhase::Done => phase,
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

    fn finish_shutdown(&mut self) -> LauncherPhase {
        if self.replicas.shutdown_deadline.is_none() {
            return LauncherPhase::Done;
        }
        self.advance(LauncherPhase::DetachingCopies {
            deadline: clock::monotonic() + DETACH_TIMEOUT,
        })
    }

    fn stop_worker(&mut self) -> LauncherPhase {
        for child in &mut self.children {
            child.is_stopping = true;
        }
        self.child(ChildDaemonKind::Worker).signal(Signal::TERM);
        LauncherPhase::StoppingWorker {
            deadline: clock::monotonic() + WORKER_GRACE_PERIOD,
        }
    }
}
