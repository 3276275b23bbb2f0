//! Tests of the validation of the task status reports that workers send.

use super::*;

#[test]
fn only_assigned_worker_may_report_task_status_and_task_state_never_regresses() {
    let mut state = state();
    apply(&mut state, vec![observed(1, NODE, TaskState::Running)]);
    let count =
        |node, task, to: TaskState| check(&state, node, report(task, to.into())).map(|reports| reports.len());
    assert_eq!(count(NODE, 1, TaskState::Complete), Ok(1));
    assert_eq!(
        count(NODE, 1, TaskState::Starting),
        Ok(0),
        "older than the known state"
    );
    assert_eq!(count(NODE, 9, TaskState::Running), Ok(0), "the task was deleted");
    assert_eq!(
        count(NODE, 2, TaskState::Running),
        Err(StatusReportError::Foreign(TaskOwnershipError::Task(
            TaskId::from_bytes([2; 16])
        )))
    );
    for wrong in [
        TaskState::Unspecified,
        TaskState::Pending,
        TaskState::Assigned,
        TaskState::Lost,
    ] {
        assert!(
            matches!(count(NODE, 1, wrong), Err(StatusReportError::State { .. })),
            "{wrong:?}"
        );
    }
    assert!(matches!(
        check(&state, NODE, report(1, 55)),
        Err(StatusReportError::State { .. })
    ));
    let many = StatusBatch {
        reports: vec![TaskReport::default(); 3_000],
        sequence: 1,
    };
    assert_eq!(check(&state, NODE, many), Err(StatusReportError::TooMany(3_000)));
    let kept =
        check(&state, NODE, report(1, TaskState::Failed.into())).expect("the task belongs to the node");
    let status = kept[0].status.as_ref().expect("kept");
    assert_eq!((status.message.len(), status.profile.len()), (1_024, 0));
}
