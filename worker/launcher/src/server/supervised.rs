//! Tasks that have a supervisor: the supervisors' messages, the requests that are passed on to them, and the removal of tasks that ended.

use super::*;
use crate::exec::Order;
use crate::message::Copy;

impl Server {
    fn tasks_that(&self, fit: impl Fn(&Task) -> bool) -> Vec<TaskId> {
        let tasks = self.tasks.iter().filter(|(_, task)| fit(task));
        tasks.map(|(id, _)| id.clone()).collect()
    }

    pub(super) fn hear_supervisors(&mut self) {
        for id in self.tasks_that(|task| task.control.is_some()) {
            while let Some((news, descriptors)) = self.news_of(&id) {
                self.supervisor_said(&id, news, descriptors);
            }
        }
    }

    /// What a supervisor said next; the loss of its connection is an end.
    fn news_of(&self, id: &TaskId) -> Option<(FromSupervisor, Vec<OwnedFd>)> {
        let control = self.tasks.get(id)?.control.as_ref()?;
        match control.receive() {
            Ok(Some(news)) => Some(news),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => None,
            Ok(None) | Err(_) => Some((FromSupervisor::Exited(self.recorded_end(id)), Vec::new())),
        }
    }

    pub(crate) fn recorded_end(&self, id: &TaskId) -> ExitRecord {
        self.folders.exit(id).unwrap_or_else(|| {
            let end = lost("its supervisor ended without a record");
            if let Err(error) = self.folders.save_exit(id, &end) {
                tracing::warn!(task.id = %id, %error, "could not record that a task ended");
            }
            end
        })
    }

    fn supervisor_said(&mut self, id: &TaskId, news: FromSupervisor, descriptors: Vec<OwnedFd>) {
        let Some(task) = self.tasks.get_mut(id) else {
            return;
        };
        let result = match news {
            FromSupervisor::Begun(Ok(pid)) => {
                task.record.process = ProcessId::of(pid).ok();
                task.state = TaskState::Running;
                if let Err(error) = self.folders.save(&task.record) {
                    tracing::warn!(task.id = %id, %error, "could not record that a task started");
                }
                tracing::info!(task.id = %id, pid, "task runs");
                Ok(Reply::Started(task.status()))
            }
            FromSupervisor::Begun(Err(refusal)) => return self.give_up(id, refusal),
            FromSupervisor::Answer(result) => result,
            FromSupervisor::Exited(end) if task.state == TaskState::Starting => {
                return self.give_up(id, Refusal::new(RefusalCode::StartFailed, end.message));
            }
            FromSupervisor::Exited(end) => return self.ended(id, end),
        };
        if let Some(asker) = task.askers.pop_front() {
            self.answer(asker, result, descriptors);
        }
    }

    pub(crate) fn ended(&mut self, id: &TaskId, exit: ExitRecord) {
        let Some(task) = self.tasks.get_mut(id) else {
            return;
        };
        tracing::info!(task.id = %id, cause = ?exit.cause, out_of_memory = exit.out_of_memory, "task ended");
        task.control = None;
        task.state = TaskState::Exited(exit.clone());
        let epoch = task.record.epoch;
        let askers = std::mem::take(&mut task.askers);
        if let Err(error) = task.record.kill().and_then(|_| task.record.groups.remove()) {
            tracing::warn!(task.id = %id, %error, "could not remove control groups");
        }
        self.discard_own_volumes(id);
        for asker in askers {
            self.answer(asker, Err(not_running(id)), Vec::new());
        }
        let task = id.clone();
        let event = FromLauncher::Event(Event::Exited { task, epoch, exit });
        self.child(Program::Worker).tell(event, Vec::new());
    }

    /// Volumes that were made for one task go with it.
    pub(super) fn discard_own_volumes(&mut self, id: &TaskId) {
        for name in self.tasks[id].record.volumes.clone() {
            if volumes::task_of(&name).is_some()
                && let Err(refusal) = self.discard_volume(&name, None)
            {
                tracing::warn!(task.id = %id, reason = ?refusal.to_string(), "could not remove its volume");
            }
        }
    }

    pub(super) fn remove(&mut self, asker: Asker, id: &TaskId) -> Later {
        let Some(task) = self.tasks.get_mut(id) else {
            return Ok(Some(Reply::Done));
        };
        if task.lives() {
            let message = format!("task {id} runs; stop it first");
            return Err(Refusal::new(RefusalCode::WrongState, message));
        }
        task.leaving.push((asker, Ok(Reply::Done)));
        Ok(None)
    }

    /// Forgets tasks that are to go, once neither a process nor a group of them is left: only then can another task have their ids.
    pub(super) fn clean_up(&mut self) {
        for id in self.tasks_that(|task| !task.leaving.is_empty()) {
            let record = &self.tasks[&id].record;
            let is_supervised = record.live_supervisor().is_some();
            let removed = match record.kill().and_then(|_| record.groups.remove()) {
                Ok(true) if !is_supervised => self.folders.remove(&id),
                Ok(_) => continue,
                Err(error) => Err(error),
            };
            let removed = removed.step_as(RefusalCode::Internal, "remove the task");
            let mut task = self.tasks.remove(&id).expect("it was just listed");
            for (asker, result) in std::mem::take(&mut task.leaving) {
                self.answer(asker, removed.clone().and(result), Vec::new());
            }
            match removed {
                Ok(()) => self.ids.iter_mut().for_each(|ids| ids.release(task.record.range)),
                Err(refusal) => {
                    // A start that failed: otherwise it could neither be stopped nor removed.
                    if task.lives() {
                        task.state = TaskState::Exited(lost(&refusal.message));
                    }
                    self.tasks.insert(id, task);
                }
            }
        }
    }

    /// Starts a program beside a running task. What becomes of it is told over the socket that came with the request.
    pub(super) fn exec(&self, spec: ExecSpec, descriptors: Vec<OwnedFd>) -> Later {
        spec::validate(&spec.program)?;
        let id = spec.program.task.clone();
        let (record, _) = self.running(&id)?;
        let task = record.process().ok_or_else(|| not_running(&id))?.handle;
        let order = Order::Beside {
            spec: Box::new(spec),
            groups: record.groups.clone(),
        };
        self.start_exec(&order, id.as_str(), descriptors, vec![task])
    }

    /// Reads or fills a volume, and tells of it in the same way.
    pub(super) fn copy_volume(
        &self,
        volume: &VolumeId,
        bytes: u64,
        copy: Copy,
        mut descriptors: Vec<OwnedFd>,
    ) -> Later {
        let name = volume.as_str();
        let step = "open the volume";
        let disk = self
            .make_volume(name, bytes)
            .step_as(RefusalCode::Internal, step)?;
        let folder = File::open(self.volumes.path(name)).step_as(RefusalCode::Internal, step)?;
        let mut place: Vec<OwnedFd> = [folder.into()].into_iter().chain(disk).collect();
        if bytes > 0 {
            place.extend(descriptors.pop()); // its key
        }
        self.start_exec(&Order::Volume(copy), name, descriptors, place)
    }

    /// Starts the process that does what is ordered, at a place, and watches it.
    fn start_exec(&self, order: &Order, name: &str, worker: Vec<OwnedFd>, place: Vec<OwnedFd>) -> Later {
        let Ok([worker]) = <[OwnedFd; 1]>::try_from(worker) else {
            return Err(Refusal::invalid("this request needs exactly one socket"));
        };
        let beside = [&worker, &self.roles.task_filters, &self.roles.exec_filters];
        let beside = beside.into_iter().chain(&place);
        let ordered = self.roles.order("bulkhead-exec", Some(name), order, beside);
        ordered.map(|_| Some(Reply::Done)).step("start a process")
    }

    /// Hands a question on to a task's supervisor, which answers in the order of the questions.
    pub(super) fn ask(&mut self, asker: Asker, id: &TaskId, request: &Request) -> Later {
        let (_, control) = self.running(id)?;
        let busy = || Refusal::busy("the task's supervisor does not answer, try again");
        // Whatever the proxy asks, the worker can end a task.
        let most = match request {
            Request::Signal { .. } => 2 * TURN,
            _ => TURN,
        };
        if self.tasks[id].askers.len() >= most {
            return Err(busy());
        }
        control.send(request, &[]).map_err(|_| busy())?;
        if let Some(task) = self.tasks.get_mut(id) {
            task.askers.push_back(asker);
        }
        Ok(None)
    }

    fn running(&self, id: &TaskId) -> Result<(&TaskRecord, &Connection), Refusal> {
        let task = self.tasks.get(id).ok_or_else(|| unknown_task(id))?;
        let control = task.control.as_ref().filter(|_| task.state == TaskState::Running);
        Ok((&task.record, control.ok_or_else(|| not_running(id))?))
    }

    pub(super) fn logs(&self, id: &TaskId) -> Result<Vec<OwnedFd>, Refusal> {
        if !self.tasks.contains_key(id) {
            return Err(unknown_task(id));
        }
        let files = self.folders.logs(id);
        files.step_as(RefusalCode::Internal, "open the log")
    }

    pub(super) fn inspect(&self, id: &TaskId) -> Later {
        let (record, _) = self.running(id)?;
        let pid = record.process.ok_or_else(|| not_running(id))?.pid;
        let profile =
            crate::profile::read(pid, &record.groups, &record.layers).map_err(|_| not_running(id))?;
        Ok(Some(Reply::Profile(Box::new(profile))))
    }
}
