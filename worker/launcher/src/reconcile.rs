//! After a restart the launcher compares its records with the processes and control groups that exist.
//!
//! It adopts a task whose supervisor still runs, and records a task without one as ended. It kills and removes whatever has no record, before
//! it starts anything new.

use crate::connection::Connection;
use crate::message::TaskState;
use crate::server::{Server, Task, lost};
use crate::tasks::{ProcessId, TaskRecord};
use crate::volumes;
use std::io;

/// Whether a task runs on: its end is not recorded, and its own supervisor answered, of this boot of the machine.
fn runs_on(record: &TaskRecord, boot_id: &str, ended: bool, answered_by: Option<ProcessId>) -> bool {
    // A launcher may have died between starting a supervisor and writing down which: the socket in the root-only folder tells.
    let is_its = |answered| record.supervisor.is_none_or(|supervisor| supervisor == answered);
    !ended && record.boot_id == boot_id && answered_by.is_some_and(is_its)
}

/// Fills the server with the tasks that there are.
pub(crate) fn reconcile(server: &mut Server, records: Vec<TaskRecord>) -> io::Result<()> {
    for mut record in records {
        let id = record.task.clone();
        let (socket, pid) = server.folders.connect(&id).ok().unzip();
        let answered_by = pid.and_then(|pid| ProcessId::of(pid).ok());
        let ended = server.folders.exit(&id);
        if runs_on(&record, &server.boot_id, ended.is_some(), answered_by) {
            tracing::info!(task.id = %id, "task adopted");
            record.supervisor = answered_by;
            let control = socket.map(Connection::from_descriptor).transpose()?;
            let task = Task::new(record, TaskState::Running, control);
            server.tasks.insert(id, task);
            continue;
        }
        let end = ended.unwrap_or_else(|| match record.boot_id == server.boot_id {
            true => lost("its supervisor ended without a record"),
            false => lost("the machine was restarted"),
        });
        record.kill()?;
        server.folders.save_exit(&id, &end)?;
        let task = Task::new(record, TaskState::Running, None);
        server.tasks.insert(id.clone(), task);
        server.ended(&id, end);
    }
    // Of tasks that ended while no launcher was there.
    for name in server.volumes.existing()? {
        let lives = |id| server.tasks.get(&id).is_some_and(Task::lives);
        if volumes::task_of(&name).is_some_and(|id| !lives(id)) {
            server.discard_volume(&name, None).map_err(io::Error::other)?;
        }
    }
    for group in server.cgroups.existing()? {
        if !server.tasks.keys().any(|id| id.as_str() == group) {
            tracing::warn!(%group, "removing a group that belongs to no task");
            let groups = server.cgroups.of_task(&group);
            groups.kill()?;
            groups.remove()?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id_range::IMAGE_RANGE;
    use crate::message::TaskId;
    use crate::sandbox::cgroup::Groups;

    #[test]
    fn only_the_same_process_of_the_same_boot_is_adopted() {
        let supervisor = ProcessId {
            pid: 10,
            started: 100,
        };
        let record = TaskRecord {
            task: TaskId::try_from("t".to_owned()).expect("id"),
            epoch: 1,
            layers: Vec::new(),
            volumes: Vec::new(),
            range: IMAGE_RANGE,
            groups: Groups::default(),
            boot_id: "b1".into(),
            started_at_ms: 0,
            supervisor: Some(supervisor),
            process: None,
        };
        let reused = ProcessId {
            pid: 10,
            started: 200,
        };
        assert!(runs_on(&record, "b1", false, Some(supervisor)));
        assert!(!runs_on(&record, "b1", false, Some(reused)));
        assert!(!runs_on(&record, "b1", false, None));
        assert!(!runs_on(&record, "b2", false, Some(supervisor)));
        assert!(!runs_on(&record, "b1", true, Some(supervisor)));
        let unwritten = TaskRecord {
            supervisor: None,
            ..record
        };
        assert!(runs_on(&unwritten, "b1", false, Some(supervisor)));
    }
}
