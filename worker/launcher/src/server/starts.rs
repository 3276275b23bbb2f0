//! Starts tasks: checks the request, waits until the layers are verified, records the task, and hands it to a
//! supervisor.

use super::*;
use crate::sandbox::mounts::WritableLayer;

/// A start that waits for its layers to be verified.
#[derive(Debug)]
pub(crate) struct WaitingStart {
    pub(super) asker: Asker,
    pub(super) spec: TaskSpec,
    secrets: Option<OwnedFd>,
}

impl Server {
    pub(super) fn ask_start(&mut self, asker: Asker, mut spec: TaskSpec, secrets: Option<OwnedFd>) -> Later {
        spec::validate(&spec)?;
        if let Some(network) = spec.network.take_if(|_| !self.facts.calls)
            && network.required
        {
            let message =
                "tasks cannot call others here: that takes a launcher that is root, and a kernel with BPF";
            return Err(Refusal::new(RefusalCode::Unsupported, message));
        }
        if spec.host_network && !self.facts.offers_network {
            return Err(Refusal::invalid("the host does not offer its network"));
        }
        let waits = self.waiting.iter().any(|start| start.spec.task == spec.task);
        if waits || self.tasks.contains_key(&spec.task) {
            let message = format!("there is a task {}", spec.task);
            return Err(Refusal::new(RefusalCode::TaskExists, message));
        }
        if self.tasks.len() + self.waiting.len() >= MAX_TASKS {
            return Err(Refusal::busy("this node has as many tasks as it can hold"));
        }
        if secrets.is_none() && spec.has_values() {
            let message = "the task has secrets or encrypted volumes, but no stream with their values came with the request";
            return Err(Refusal::invalid(message));
        }
        for diff_id in &spec.layers {
            if !self.layers.contains(diff_id) {
                let message = format!("there is no layer {diff_id}; unpack it first");
                return Err(Refusal::new(RefusalCode::UnknownLayer, message));
            }
            if self.layers.verified(diff_id).is_none() {
                self.ask_job(Subject::Layer(diff_id.clone()), Job::Verify, None, None)?;
            }
        }
        self.waiting.push(WaitingStart { asker, spec, secrets });
        Ok(None)
    }

    pub(super) fn start_waiting(&mut self) {
        for start in std::mem::take(&mut self.waiting) {
            let Some(layers) = self.layers.lower(&start.spec.layers) else {
                self.waiting.push(start);
                continue;
            };
            match self.ids.as_mut().map_or(Ok(IMAGE_RANGE), IdRanges::allocate) {
                Ok(range) => self.start(start, layers, range),
                Err(refusal) => self.answer(start.asker, Err(refusal), Vec::new()),
            }
        }
    }

    /// Writes the task down, makes its groups, starts its supervisor.
    fn start(&mut self, start: WaitingStart, layers: Vec<String>, range: IdRange) {
        let id = start.spec.task.clone();
        let record = TaskRecord {
            task: id.clone(),
            epoch: start.spec.epoch,
            layers: start.spec.layers.clone(),
            volumes: volumes::names(&start.spec),
            range,
            groups: self.cgroups.of_task(id.as_str()),
            boot_id: self.boot_id.clone(),
            started_at_ms: clock::wall_ms(),
            supervisor: None,
            process: None,
        };
        let mut task = Task::new(record, TaskState::Starting, None);
        task.askers.push_back(start.asker);
        let begun = self.begin(&mut task, start, layers).step("prepare the task");
        self.tasks.insert(id.clone(), task);
        if let Err(refusal) = begun {
            self.give_up(&id, refusal);
        }
    }

    fn begin(&self, task: &mut Task, start: WaitingStart, layers: Vec<String>) -> io::Result<()> {
        let record = &mut task.record;
        let writable_layer = WritableLayer::choose(&start.spec, &self.facts);
        if let Some(WritableLayer::Volume(name)) = &writable_layer {
            // It follows the spec's volumes, and the launcher removes it like any anonymous volume.
            record.volumes.push(name.clone());
            self.make_volume(name, 0)?;
        }
        self.folders.save(record)?;
        record.groups.create(&start.spec.limits)?;
        let folder = self.folders.descriptor(&record.task)?;
        let mut disks = Vec::new();
        for (name, volume) in record.volumes.iter().zip(&start.spec.volumes) {
            disks.extend(self.make_volume(name, volume.bytes)?);
        }
        let assignment = Assignment {
            spec: start.spec,
            record: record.clone(),
            layers,
            writable_layer,
            offers: self.facts.offers.clone(),
            supervisor_cgroups: self.supervisor_cgroups.clone(),
        };
        let roles = &self.roles;
        let label = Some(record.task.as_str());
        let filters = [&roles.task_filters, &roles.supervisor_filters];
        let beside = [&self.state, &folder].into_iter().chain(filters);
        let beside = beside.chain(&start.secrets).chain(&disks);
        let (control, process) = roles.order("bulkhead-supervisor", label, &assignment, beside)?;
        record.supervisor = ProcessId::of(process.pid).ok();
        task.control = Some(control);
        Ok(())
    }

    /// Nothing of the task ran, or it was killed: who asked for it hears why once it is gone.
    pub(super) fn give_up(&mut self, id: &TaskId, refusal: Refusal) {
        tracing::warn!(task.id = %id, reason = ?refusal.to_string(), "could not start a task");
        if let Some(task) = self.tasks.get_mut(id) {
            task.control = None;
            let asker = task.askers.pop_front();
            task.leaving.extend(asker.map(|asker| (asker, Err(refusal))));
            self.discard_own_volumes(id);
        }
    }
}
