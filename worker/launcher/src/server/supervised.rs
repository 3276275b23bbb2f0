//! Handles tasks that have a supervisor: the supervisors' messages, the requests forwarded to them, and the
//! removal of exited tasks.

use super::*;
use crate::exec::ExecRequest;
use crate::sandbox::process::PidfdProcess;
use bulkhead_launcher_protocol::message::CopyOperation;

impl LauncherServer {
    fn task_ids_where(&self, predicate: impl Fn(&TrackedTask) -> bool) -> Vec<TaskId> {
        let tasks = self.tasks.iter().filter(|(_, task)| predicate(task));
        tasks.map(|(id, _)| id.clone()).collect()
    }

    pub(super) fn poll_supervisors(&mut self) {
        for id in self.task_ids_where(|task| task.control.is_some()) {
            while let Some((message, descriptors)) = self.receive_from_supervisor(&id) {
                self.handle_supervisor_message(&id, message, descriptors);
            }
        }
    }

    /// Receives a supervisor's next message. A lost connection counts as the task's exit.
    fn receive_from_supervisor(&self, id: &TaskId) -> Option<(SupervisorMessage, Vec<OwnedFd>)> {
        let control = self.tasks.get(id)?.control.as_ref()?;
        match control.receive() {
            Ok(Some(message)) => Some(message),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => None,
            Ok(None) | Err(_) => Some((SupervisorMessage::Exited(self.load_exit_record(id)), Vec::new())),
        }
    }

    pub(crate) fn load_exit_record(&self, id: &TaskId) -> ExitRecord {
        self.directories.load_exit(id).unwrap_or_else(|| {
            let end = lost_exit_record("the task's supervisor exited without recording the exit status");
            if let Err(error) = self.directories.save_exit(id, &end) {
                tracing::warn!(task.id = %id, %error, "could not record that a task exited");
            }
            end
        })
    }

    fn handle_supervisor_message(
        &mut self,
        id: &TaskId,
        message: SupervisorMessage,
        descriptors: Vec<OwnedFd>,
    ) {
        let Some(task) = self.tasks.get_mut(id) else {
            return;
        };
        let result = match message {
            SupervisorMessage::Started(Ok(pid)) => {
                task.record.process = ProcessId::from_pid(pid).ok();
                task.state = TaskState::Running;
                if let Err(error) = self.directories.save(&task.record) {
                    tracing::warn!(task.id = %id, %error, "could not record that a task started");
                }
                tracing::info!(task.id = %id, pid, "task started");
                Ok(LauncherReply::Started(task.status()))
            }
            SupervisorMessage::Started(Err(error)) => return self.abort_start(id, error),
            SupervisorMessage::Response(result) => result,
            SupervisorMessage::Exited(end) if task.state == TaskState::Starting => {
                return self.abort_start(
                    id,
                    LauncherError::new(LauncherErrorCode::StartFailed, end.message),
                );
            }
            SupervisorMessage::Exited(end) => return self.handle_task_exit(id, end),
        };
        if let Some(requester) = task.requesters.pop_front() {
            self.send_reply(requester, result, descriptors);
        }
    }

    pub(crate) fn handle_task_exit(&mut self, id: &TaskId, mut exit: ExitRecord) {
        self.check_snapshot_at_exit(id, &mut exit);
        let Some(task) = self.tasks.get_mut(id) else {
            return;
        };
        if let Some(resource) = task.killed_for {
            exit.out_of_memory |= resource == SharedCgroupResource::Memory;
            exit.message = pressure::exit_message(resource, self.allocatable);
        }
        if task.filled_disk {
            exit.message = format!("killed: {}", disk_guard::FILLED_DISK);
        }
        if task.lost_volume {
            exit.stopped_by_host = true;
            exit.message = replicas::LOST_VOLUME.to_owned();
        }
        if (task.killed_for.is_some() || task.filled_disk || task.lost_volume)
            && let Err(error) = self.directories.save_exit(id, &exit)
        {
            tracing::warn!(task.id = %id, %error, "could not record why a task was killed");
        }
        tracing::info!(task.id = %id, cause = ?exit.cause, out_of_memory = exit.out_of_memory, "task exited");
        task.control = None;
        task.state = TaskState::Exited(exit.clone());
        let epoch = task.record.epoch;
        let requesters = std::mem::take(&mut task.requesters);
        if let Err(error) = task.record.kill().and_then(|_| task.record.groups.remove()) {
            tracing::warn!(task.id = %id, %error, "could not remove the cgroups of an exited task");
        }
        let owner = task.record.owner().to_owned();
        self.share_cpu(&owner);
        self.discard_anonymous_volumes(id);
        for requester in requesters {
            self.send_reply(requester, Err(not_running(id)), Vec::new());
        }
        let task = id.clone();
        let event = LauncherMessage::Event(LauncherEvent::Exited { task, epoch, exit });
        self.child(ChildDaemonKind::Worker).enqueue(event, Vec::new());
    }

    /// Removes a task's anonymous volumes.
    pub(super) fn discard_anonymous_volumes(&mut self, id: &TaskId) {
        for name in self.tasks[id].record.volumes.clone() {
            if volumes::task_of(&name).is_some()
                && let Err(error) = self.discard_volume(&name, None)
            {
                tracing::warn!(task.id = %id, reason = ?error.to_string(), "could not remove an anonymous volume");
            }
        }
    }

    pub(super) fn remove(&mut self, requester: RequestReplyAddress, id: &TaskId) -> HandlerResult {
        let Some(task) = self.tasks.get_mut(id) else {
            return Ok(Some(LauncherReply::Done));
        };
        if task.is_alive() {
            let message = format!("task {id} is running; stop it first");
            return Err(LauncherError::new(LauncherErrorCode::WrongState, message));
        }
        task.replies_after_removal
            .push((requester, Ok(LauncherReply::Done)));
        Ok(None)
    }

    /// Completes the removal of each task that has no processes or cgroups left. Only then can another task
    /// reuse the removed task's range of host uids.
    pub(super) fn clean_up(&mut self) {
        for id in self.task_ids_where(|task| !task.replies_after_removal.is_empty()) {
            let record = &self.tasks[&id].record;
            let is_supervised = record.live_supervisor().is_some();
            let removed = match record.kill().and_then(|_| record.groups.remove()) {
                Ok(true) if !is_supervised => self.directories.remove(&id),
                Ok(_) => continue,
                Err(error) => Err(error),
            };
            let removed = removed.step_as(LauncherErrorCode::Internal, "remove the task");
            let mut task = self.tasks.remove(&id).expect("the task was just listed");
            for (requester, result) in std::mem::take(&mut task.replies_after_removal) {
                self.send_reply(requester, removed.clone().and(result), Vec::new());
            }
            match removed {
                Ok(()) => self.ids.iter_mut().for_each(|ids| ids.release(task.record.range)),
                Err(error) => {
                    // Mark a failed start as exited. Otherwise the task could be neither stopped nor removed.
                    if task.is_alive() {
                        task.state = TaskState::Exited(lost_exit_record(&error.message));
                    }
                    self.tasks.insert(id, task);
                }
            }
        }
    }

    /// Starts a command in a running task. Its events are reported over the socket attached to the request.
    pub(super) fn exec(&mut self, spec: ExecSpec, descriptors: Vec<OwnedFd>) -> HandlerResult {
        spec::validate(&spec.process)?;
        let id = spec.process.task.clone();
        let (record, _) = self.running(&id)?;
        let monitor = self.exec_monitors.admit(&id, record.owner())?;
        let task = record.process().ok_or_else(|| not_running(&id))?.pidfd;
        let exec_request = ExecRequest::Command {
            // The record of a task that an earlier release has started does not say it.
            writes_to_host: record.writes_to_host || spec.process.writes_to_host(),
            can_fill_disk: self.can_fill_disk(&self.tasks[&id]),
            may_linger: monitor.may_linger,
            spec: Box::new(spec),
            groups: record.groups.clone(),
        };
        let pid = self
            .start_exec(&exec_request, id.as_str(), descriptors, vec![task])?
            .pid;
        self.exec_monitors.insert(pid, monitor);
        Ok(Some(LauncherReply::Done))
    }

    /// Starts a copy from or to a volume. Its events are reported like those of an exec.
    pub(super) fn copy_volume(
        &mut self,
        volume: &VolumeId,
        bytes: u64,
        copy: CopyOperation,
        pause_timeout_ms: Option<u64>,
        mut descriptors: Vec<OwnedFd>,
    ) -> HandlerResult {
        let name = volume.as_str();
        let step = "open the volume";
        let disk = self
            .open_volume(name, bytes)
            .step_as(LauncherErrorCode::Internal, step)?;
        let directory = File::open(self.volumes.path(name)).step_as(LauncherErrorCode::Internal, step)?;
        let pause = pause_timeout_ms.map(|timeout_ms| self.prepare_pause(name, &copy, timeout_ms));
        let (pause, pause_socket) = pause.transpose()?.unzip();
        let target = [directory.into()].into_iter().chain(pause_socket).chain(disk);
        let mut target: Vec<OwnedFd> = target.collect();
        if bytes > 0 {
            target.extend(descriptors.pop()); // the volume's key
        } else {
            self.disk.allocate_reserve();
        }
        let request = ExecRequest::Volume {
            copy,
            pauses_tasks: pause.is_some(),
        };
        let monitor = self.start_exec(&request, name, descriptors, target)?;
        if self.volumes.is_replica(name) {
            self.replicas.transfers.push((volume.clone(), monitor));
        }
        self.pauses.extend(pause);
        Ok(Some(LauncherReply::Done))
    }

    /// Starts the helper process that runs and monitors one exec command or file copy. `target` holds the
    /// descriptors of the task or volume to operate on.
    fn start_exec(
        &self,
        exec_request: &ExecRequest,
        name: &str,
        worker: Vec<OwnedFd>,
        target: Vec<OwnedFd>,
    ) -> Result<PidfdProcess, LauncherError> {
        let Ok([worker]) = <[OwnedFd; 1]>::try_from(worker) else {
            return Err(LauncherError::invalid(
                "an exec or copy request must have exactly one socket attached",
            ));
        };
        let attached = [&worker, &self.roles.task_filters, &self.roles.exec_filters];
        let attached = attached.into_iter().chain(&target);
        let spawned = self
            .roles
            .spawn("bulkhead-exec", Some(name), exec_request, attached);
        spawned
            .map(|(_, process)| process)
            .step("start the helper process for an exec or copy request")
    }

    /// Forwards a request to a task's supervisor, which responds in request order.
    pub(super) fn forward_to_supervisor(
        &mut self,
        requester: RequestReplyAddress,
        id: &TaskId,
        request: &Request,
    ) -> HandlerResult {
        let (_, control) = self.running(id)?;
        let busy = || LauncherError::busy("the task's supervisor is not responding; try again");
        // Signals get a higher limit, so that the worker can stop a task even if the proxy has filled the
        // queue.
        let max_pending = match request {
            Request::Signal { .. } => 2 * REQUEST_BATCH_SIZE,
            _ => REQUEST_BATCH_SIZE,
        };
        if self.tasks[id].requesters.len() >= max_pending {
            return Err(busy());
        }
        control.send(request, &[]).map_err(|_| busy())?;
        if let Some(task) = self.tasks.get_mut(id) {
            task.requesters.push_back(requester);
        }
        Ok(None)
    }

    fn running(&self, id: &TaskId) -> Result<(&TaskRecord, &SeqpacketConnection), LauncherError> {
        let task = self.tasks.get(id).ok_or_else(|| unknown_task(id))?;
        let control = task.control.as_ref().filter(|_| task.state == TaskState::Running);
        Ok((&task.record, control.ok_or_else(|| not_running(id))?))
    }

    pub(super) fn logs(&self, id: &TaskId) -> Result<Vec<OwnedFd>, LauncherError> {
        if !self.tasks.contains_key(id) {
            return Err(unknown_task(id));
        }
        let files = self.directories.logs(id);
        files.step_as(LauncherErrorCode::Internal, "open the task's log")
    }

    pub(super) fn inspect(&self, id: &TaskId) -> HandlerResult {
        let (record, _) = self.running(id)?;
        let pid = record.process.ok_or_else(|| not_running(id))?.pid;
        let profile =
            crate::profile::read(pid, &record.groups, &record.layers).map_err(|_| not_running(id))?;
        Ok(Some(LauncherReply::Profile(Box::new(profile))))
    }
}
