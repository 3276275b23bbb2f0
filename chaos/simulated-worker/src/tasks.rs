//! A simulated worker's responses to assignments. Every task starts immediately, and stops once it is no
//! longer desired.

use bulkhead_proto::wire::session_up::Message as Up;
use bulkhead_proto::wire::{
    Assignments, DesiredState, StatusBatch, TaskReport, TaskState, TaskStatus, VolumesRemoved,
};

/// Maximum number of reports in one message. A manager rejects much larger batches.
const MAX_BATCH_SIZE: usize = 1_000;
/// The error message for log and exec requests.
pub(crate) const SIMULATED_MESSAGE: &str = "this worker is simulated and does not run tasks";

/// Returns the messages with which a simulated worker responds to task assignments. `now_ms` is the Unix time in
/// milliseconds, and `sequence` is the number of the last batch of status reports.
pub(crate) fn respond(assignments: Assignments, sequence: &mut u64, now_ms: i64) -> Vec<Up> {
    let tasks = assignments
        .put
        .into_iter()
        .filter_map(|assigned| Some((assigned.task?, assigned.spec.unwrap_or_default())));
    let reports: Vec<TaskReport> = tasks
        .map(|(task, spec)| {
            let state = match task.desired() {
                DesiredState::Ready => TaskState::Ready,
                DesiredState::Unspecified | DesiredState::Running => TaskState::Running,
                DesiredState::Shutdown | DesiredState::Remove => TaskState::Shutdown,
            };
            let status = TaskStatus {
                state: state.into(),
                at: now_ms,
                open_ports: spec.ingress.iter().map(|route| route.port).collect(),
                ..Default::default()
            };
            TaskReport {
                task_id: task.id,
                status: Some(status),
            }
        })
        .collect();
    let mut messages = Vec::new();
    for reports in reports.chunks(MAX_BATCH_SIZE) {
        *sequence += 1;
        messages.push(Up::Status(StatusBatch {
            reports: reports.to_vec(),
            sequence: *sequence,
        }));
    }
    if !assignments.drop.is_empty() {
        messages.push(Up::VolumesRemoved(VolumesRemoved {
            volumes: assignments.drop,
        }));
    }
    messages
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::{AssignedTask, Task};

    use super::*;

    #[test]
    fn task_on_a_simulated_worker_runs_until_the_manager_stops_it() {
        let assignments_for = |desired: DesiredState| Assignments {
            put: vec![AssignedTask {
                task: Some(Task {
                    id: vec![1; 16],
                    desired: desired.into(),
                    ..Default::default()
                }),
                ..Default::default()
            }],
            ..Default::default()
        };
        let mut sequence = 0;
        for (desired, state) in [
            (DesiredState::Ready, TaskState::Ready),
            (DesiredState::Running, TaskState::Running),
            (DesiredState::Shutdown, TaskState::Shutdown),
            (DesiredState::Remove, TaskState::Shutdown),
        ] {
            let messages = respond(assignments_for(desired), &mut sequence, 7);
            let [Up::Status(batch)] = &messages[..] else {
                panic!("one batch: {messages:?}")
            };
            let status = batch.reports[0].status.as_ref().expect("one");
            assert_eq!((batch.sequence, status.state()), (sequence, state));
        }
        assert_eq!(respond(Assignments::default(), &mut sequence, 7), []);
        assert_eq!(sequence, 4);
    }
}
