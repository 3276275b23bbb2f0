//! Reconciles the launcher's records with the existing processes and cgroups after a restart.
//!
//! A task whose supervisor is still running is adopted; a task without one is recorded as exited. Anything
//! without a record is killed and removed before new tasks start.

use crate::server::{LauncherServer, TrackedTask, lost_exit_record};
use crate::storage::volumes;
use crate::tasks::{ProcessId, TaskRecord};
use bulkhead_launcher_protocol::connection::SeqpacketConnection;
use bulkhead_launcher_protocol::message::{ExitRecord, TaskState};
use std::io;

const ISOLATED_TASKS: &str = "the node had tasks from before it supported traffic between tasks: to enable that traffic, \
    drain the node and restart its launcher";

/// Returns whether a task that an earlier launcher started is still running. The task must have no exit
/// record and must have started in the current boot, and the process that listens on its supervisor's socket
/// must be the recorded one.
fn is_still_running(record: &TaskRecord, boot_id: &str, has_exited: bool, peer: Option<ProcessId>) -> bool {
    // A launcher may have died between starting a supervisor and recording it. The socket in the root-only
    // directory then identifies it.
    let is_own_supervisor = |process| record.supervisor.is_none_or(|supervisor| supervisor == process);
    !has_exited && record.boot_id == boot_id && peer.is_some_and(is_own_supervisor)
}

/// Restores the server's tasks from `records`, and cleans up orphaned volumes and cgroups.
pub(crate) fn reconcile(server: &mut LauncherServer, records: Vec<TaskRecord>) -> io::Result<()> {
    for mut record in records {
        let id = record.task.clone();
        let (socket, pid) = server.directories.connect(&id).ok().unzip();
        let peer = pid.and_then(|pid| ProcessId::from_pid(pid).ok());
        let recorded_exit = server.directories.load_exit(&id);
        if is_still_running(&record, &server.boot_id, recorded_exit.is_some(), peer) {
            tracing::info!(task.id = %id, "took over a running task from the previous launcher process");
            record.supervisor = peer;
            // A running task cannot join the mesh, and the managers must not take it for a member.
            let is_rootless = server.ids.is_none();
            if is_rootless && !record.node_had_mesh && std::mem::take(&mut server.host_info.supports_mesh) {
                server.host_info.fallbacks.push(ISOLATED_TASKS.to_owned());
            }
            // The previous launcher may have exited while the task was paused. A supervisor that is still starting its task,
            // or is from an earlier release, may not resume it.
            if let Some(Err(error)) = record.groups.freezer().map(|freezer| freezer.thaw()) {
                tracing::error!(task.id = %id, %error, "could not resume a paused task");
            }
            let control = socket.map(SeqpacketConnection::from_descriptor).transpose()?;
            let task = TrackedTask::new(record, TaskState::Running, control);
            server.tasks.insert(id, task);
            continue;
        }
        let end = recorded_exit.unwrap_or_else(|| {
            let message = if record.boot_id == server.boot_id {
                "the task's supervisor exited without recording the exit status"
            } else {
                "the host rebooted while the task was running"
            };
            // The launcher and the supervisor are both gone, so the host stopped the task. A node that runs in a
            // container keeps its boot id when it restarts.
            ExitRecord {
                stopped_by_host: true,
                ..lost_exit_record(message)
            }
        });
        record.kill()?;
        server.directories.save_exit(&id, &end)?;
        let task = TrackedTask::new(record, TaskState::Running, None);
        server.tasks.insert(id.clone(), task);
        server.handle_task_exit(&id, end);
    }
    // Remove the anonymous volumes of tasks that exited while no launcher was running.
    for name in server.volumes.existing()? {
        let lives = |id| server.tasks.get(&id).is_some_and(TrackedTask::is_alive);
        if volumes::task_of(&name).is_some_and(|id| !lives(id)) {
            server.discard_volume(&name, None).map_err(io::Error::other)?;
        }
        // The previous launcher may have been killed while it created the device.
        if volumes::task_of(&name).is_none()
            && !server.volumes.is_replica(&name)
            && let Err(error) = server.volumes.release_device(&name)
        {
            tracing::warn!(volume = name.as_str(), %error, "could not release the device of a volume");
        }
    }
    for group in server.cgroups.child_names()? {
        if !server.tasks.keys().any(|id| id.as_str() == group) {
            tracing::warn!(%group, "removing an orphaned cgroup");
            let groups = server.cgroups.for_task(&group);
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
    use crate::sandbox::cgroup::CgroupSet;
    use bulkhead_launcher_protocol::message::{TaskId, TaskResourceLimits};

    #[test]
    fn restarted_launcher_adopts_a_task_only_if_its_original_supervisor_is_still_running() {
        let supervisor = ProcessId {
            pid: 10,
            started: 100,
        };
        let record = TaskRecord {
            task: TaskId::try_from("t".to_owned()).expect("id"),
            epoch: 1,
            owner: String::new(),
            layers: Vec::new(),
            volumes: Vec::new(),
            read_only_volumes: Vec::new(),
            snapshot_of: None,
            writes_to_host: false,
            node_had_mesh: true,
            range: IMAGE_RANGE,
            groups: CgroupSet::default(),
            requested_limits: TaskResourceLimits::default(),
            boot_id: "b1".into(),
            started_at_ms: 0,
            supervisor: Some(supervisor),
            process: None,
        };
        let reused = ProcessId {
            pid: 10,
            started: 200,
        };
        assert!(is_still_running(&record, "b1", false, Some(supervisor)));
        assert!(!is_still_running(&record, "b1", false, Some(reused)));
        assert!(!is_still_running(&record, "b1", false, None));
        assert!(!is_still_running(&record, "b2", false, Some(supervisor)));
        assert!(!is_still_running(&record, "b1", true, Some(supervisor)));
        let unwritten = TaskRecord {
            supervisor: None,
            ..record
        };
        assert!(is_still_running(&unwritten, "b1", false, Some(supervisor)));
    }
}
