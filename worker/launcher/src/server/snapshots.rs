//! Anonymous volumes that a job must create before their task starts: snapshots, and those with a size.
//!
//! They are removed like any anonymous volume: when the start fails, when the task exits, or by the next launcher.

use super::*;
use crate::sandbox::device_mapper;
use crate::sandbox::process::PidfdProcess;

const INVALID_SNAPSHOT: &str = "killed: the snapshot of its volume became invalid, because more data was overwritten than \
    there was space for, or because of a disk error; free some space on the node's disk";

impl LauncherServer {
    /// Queues the creation of a task's next such volume. Returns whether the task must wait.
    pub(super) fn awaits_anonymous_volumes(
        &mut self,
        start: &mut PendingTaskStart,
    ) -> Result<bool, LauncherError> {
        for (mount, name) in start.spec.volumes.iter().zip(volumes::names(&start.spec)) {
            let job = match (mount.snapshot, &mount.volume, mount.bytes) {
                (true, _, _) => ImageLayerJob::Snapshot,
                (false, None, bytes @ 1..) => ImageLayerJob::Format { bytes },
                (false, _, _) => continue,
            };
            let target = StorageJobTarget::Volume(name.clone());
            if self.jobs.is_formatting(&target) {
                return Ok(true);
            }
            if !start.created_volumes.contains(&name) {
                self.volumes
                    .check_anonymous_are_new([&name])
                    .step("prepare the task")?;
                self.disk.admit(&start.spec.owner)?;
                self.jobs
                    .submit(JobRequest::new(target, job, &start.spec.owner))?;
                start.created_volumes.push(name);
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Creates the anonymous volume `name`, and starts the process that makes it a snapshot.
    pub(super) fn spawn_snapshotter(
        &mut self,
        name: &String,
    ) -> io::Result<(SeqpacketConnection, PidfdProcess)> {
        let start = self
            .pending_starts
            .iter()
            .find(|start| start.created_volumes.contains(name));
        let start = start.ok_or(io::ErrorKind::NotFound)?;
        let mount = &start.spec.volumes[0];
        let source = mount.volume.as_ref().expect("a snapshot has a source");
        // A removal that was requested before the start may have ended since.
        self.volumes
            .check_exists(source, "the volume")
            .map_err(io::Error::other)?;
        let disk = self.open_volume(source.as_str(), mount.bytes)?;
        self.volumes.create(name, 0)?;
        let (first, first_socket) = VolumeWritePause::for_snapshot(source.as_str())?;
        let (second, second_socket) = VolumeWritePause::for_snapshot(source.as_str())?;
        let descriptors = [&self.roles.task_filters, &first_socket, &second_socket];
        let secrets = start.secrets.as_ref().filter(|_| disk.is_some());
        let descriptors = descriptors.into_iter().chain(&disk).chain(secrets);
        let request = (&self.volumes, source, name);
        let spawned = self.roles.spawn(
            "bulkhead-snapshotter",
            Some(source.as_str()),
            &request,
            descriptors,
        )?;
        self.pauses.extend([first, second]);
        Ok(spawned)
    }

    /// Kills the tasks that can no longer read their snapshot.
    pub(super) fn check_snapshots(&self) {
        for (id, task) in &self.tasks {
            if task.is_alive()
                && self.has_invalid_snapshot(&task.record)
                && let Err(error) = task.record.kill()
            {
                tracing::error!(task.id = %id, %error, "could not kill a task");
            }
        }
    }

    /// Turns any exit into a failure if the task's snapshot is invalid, because the task may have ignored its read errors.
    pub(super) fn check_snapshot_at_exit(&self, id: &TaskId, exit: &mut ExitRecord) {
        if self
            .tasks
            .get(id)
            .is_some_and(|task| self.has_invalid_snapshot(&task.record))
        {
            exit.cause = ExitCause::Signal(libc::SIGKILL);
            exit.message = INVALID_SNAPSHOT.to_owned();
            if let Err(error) = self.directories.save_exit(id, exit) {
                tracing::warn!(task.id = %id, %error, "could not record why a task was killed");
            }
        }
    }

    /// A snapshot whose state cannot be read counts as invalid.
    fn has_invalid_snapshot(&self, task: &TaskRecord) -> bool {
        task.read_only_volumes.first().is_some_and(|name| {
            volumes::task_of(name).is_some()
                && device_mapper::is_invalid_snapshot(&self.volumes.disk_file(name)).unwrap_or(true)
        })
    }
}
