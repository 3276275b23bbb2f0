//! Starts tasks: checks the request, waits until the layers are verified, records the task, and hands it to a
//! supervisor.

use super::*;
use crate::sandbox::mounts::WritableLayer;
use crate::sandbox::network;
use bulkhead_launcher_protocol::message::{MAX_TASKS, Ulimit};

/// A request to start a task, which waits until the task's image layers are verified, its volumes are formatted,
/// and no copy of them is in progress.
#[derive(Debug)]
pub(crate) struct PendingTaskStart {
    pub(super) requester: RequestReplyAddress,
    pub(super) spec: TaskSpec,
    pub(super) secrets: Option<OwnedFd>,
    /// The anonymous volumes whose creation has been queued for this start.
    pub(super) created_volumes: Vec<String>,
}

impl LauncherServer {
    pub(super) fn request_start(
        &mut self,
        asker: RequestReplyAddress,
        mut spec: TaskSpec,
        secrets: Option<OwnedFd>,
    ) -> HandlerResult {
        spec::validate(&spec)?;
        if let Some(network) = &mut spec.network {
            network.required |= self.host_info.supports_mesh;
        }
        if network::mesh_config(&spec).is_some() && !self.host_info.supports_mesh {
            let message =
                "tasks on this node cannot connect to other services; 'bulkhead node inspect' shows why";
            return Err(LauncherError::new(LauncherErrorCode::Unsupported, message));
        }
        if spec.host_network && !self.host_info.allows_host_network {
            return Err(LauncherError::invalid(
                "the host network is not in the host's allowlist",
            ));
        }
        let waits = self
            .pending_starts
            .iter()
            .any(|start| start.spec.task == spec.task);
        if waits || self.tasks.contains_key(&spec.task) {
            let message = format!("task {} already exists", spec.task);
            return Err(LauncherError::new(LauncherErrorCode::TaskExists, message));
        }
        if self.tasks.len() + self.pending_starts.len() >= MAX_TASKS {
            return Err(LauncherError::busy(
                "this node has reached its maximum number of tasks",
            ));
        }
        if secrets.is_none() && spec.has_secret_stream() {
            let message =
                "the task has secrets or encrypted volumes, but the request has no stream with their values";
            return Err(LauncherError::invalid(message));
        }
        for mount in spec.volumes.iter().filter(|mount| mount.must_exist) {
            if let Some(volume) = &mount.volume {
                let subject = format!("the volume at {}", mount.path);
                self.volumes.check_exists(volume, &subject)?;
            }
        }
        let mut mounts = spec.volumes.iter().zip(volumes::names(&spec));
        let writes_to_volume =
            mounts.any(|(mount, name)| mount.bytes == 0 && (!mount.read_only || self.volumes.is_new(&name)));
        if writes_to_volume || (spec.writable && !self.host_info.tmpfs_xattrs) {
            self.disk.admit(&spec.owner)?;
        }
        for diff_id in &spec.layers {
            if !self.layers.contains(diff_id) {
                let message = format!("layer {diff_id} not found; unpack it first");
                return Err(LauncherError::new(LauncherErrorCode::UnknownLayer, message));
            }
            if self.layers.verified(diff_id).is_none() {
                let layer = StorageJobTarget::Layer(diff_id.clone());
                self.jobs
                    .submit(JobRequest::new(layer, ImageLayerJob::Verify, &spec.owner))?;
            }
        }
        self.pending_starts.push(PendingTaskStart {
            requester: asker,
            spec,
            secrets,
            created_volumes: Vec::new(),
        });
        Ok(None)
    }

    pub(super) fn start_verified_tasks(&mut self) {
        for mut start in std::mem::take(&mut self.pending_starts) {
            let layers = self.layers.lower_dirs(&start.spec.layers);
            let Some(layers) = layers.filter(|_| !self.pauses.iter().any(|pause| pause.delays(&start)))
            else {
                self.pending_starts.push(start);
                continue;
            };
            match self.awaits_volumes(&mut start) {
                Ok(false) => {}
                Ok(true) => {
                    self.pending_starts.push(start);
                    continue;
                }
                Err(error) => {
                    self.fail_pending_start(start, error);
                    continue;
                }
            }
            match self
                .ids
                .as_mut()
                .map_or(Ok(IMAGE_RANGE), IdRangeAllocator::allocate)
            {
                Ok(range) => self.start(start, layers, range),
                Err(error) => self.fail_pending_start(start, error),
            }
        }
    }

    /// Returns whether a task must wait for the formatter. It queues one volume at a time, so that tasks take turns.
    fn awaits_volumes(&mut self, start: &mut PendingTaskStart) -> Result<bool, LauncherError> {
        for mount in &start.spec.volumes {
            if let Some(volume) = &mount.volume
                && (self.awaits_growth(volume.as_str())? || self.awaits_format(volume, mount.bytes)?)
            {
                return Ok(true);
            }
        }
        self.awaits_anonymous_volumes(start)
    }

    /// Rejects a start that has no record yet, and removes the volumes that were created for it.
    pub(super) fn fail_pending_start(&mut self, start: PendingTaskStart, error: LauncherError) {
        for name in &start.created_volumes {
            if let Err(error) = self.discard_volume(name, None) {
                tracing::warn!(volume = name.as_str(), %error, "could not remove an anonymous volume");
            }
        }
        self.send_reply(start.requester, Err(error), Vec::new());
    }

    /// Records the task, creates its cgroups and starts its supervisor.
    fn start(&mut self, mut start: PendingTaskStart, layers: Vec<String>, range: IdRange) {
        let id = start.spec.task.clone();
        let record = TaskRecord {
            task: id.clone(),
            epoch: start.spec.epoch,
            owner: start.spec.owner.clone(),
            layers: start.spec.layers.clone(),
            volumes: volumes::names(&start.spec),
            read_only_volumes: volumes::read_only_names(&start.spec),
            snapshot_of: start
                .spec
                .volumes
                .iter()
                .find(|mount| mount.snapshot)
                .and_then(|mount| mount.volume.clone()),
            writes_to_host: start.spec.writes_to_host(),
            node_had_mesh: self.host_info.supports_mesh,
            range,
            groups: self.cgroups.for_task(id.as_str()),
            requested_limits: start.spec.limits.clone(),
            boot_id: self.boot_id.clone(),
            started_at_ms: clock::wall_ms(),
            supervisor: None,
            process: None,
        };
        self.apply_default_limits(&mut start.spec);
        let mut task = TrackedTask::new(record, TaskState::Starting, None);
        task.requesters.push_back(start.requester);
        let spawned = self
            .spawn_supervisor(&mut task, start, layers)
            .step("prepare the task");
        let owner = task.record.owner().to_owned();
        let volumes = task.record.volumes.clone();
        self.tasks.insert(id.clone(), task);
        match spawned {
            Ok(()) => {
                self.share_cpu(&owner);
                volumes.iter().for_each(|name| self.queue_zeroing(name));
            }
            Err(error) => self.abort_start(&id, error),
        }
    }

    fn apply_default_limits(&self, spec: &mut TaskSpec) {
        spec.limits = self.allocatable.task_limits(&spec.limits);
        // Without the pids controller, an rlimit contains a fork bomb. The kernel counts it per user namespace.
        let controller = SharedCgroupResource::Pids.controller();
        if !self.host_info.controllers.iter().any(|name| name == controller) {
            let own = rustix::process::getrlimit(rustix::process::Resource::Nproc).maximum;
            let max = own.unwrap_or(u64::MAX).min(spec.limits.pids.into());
            let limit = Ulimit {
                name: "nproc".to_owned(),
                soft: max,
                hard: max,
            };
            spec.options.ulimits.insert(0, limit); // a later entry takes precedence
        }
    }

    fn spawn_supervisor(
        &self,
        task: &mut TrackedTask,
        start: PendingTaskStart,
        layers: Vec<String>,
    ) -> io::Result<()> {
        let record = &mut task.record;
        let writable_layer = WritableLayer::choose(&start.spec, &self.host_info);
        if let Some(WritableLayer::Volume(name)) = &writable_layer {
            // The writable layer's volume follows the spec's volumes, and the launcher removes it like any anonymous volume.
            record.volumes.push(name.clone());
        }
        let uncreated = record
            .volumes
            .iter()
            .filter(|name| !start.created_volumes.contains(name));
        self.volumes.check_anonymous_are_new(uncreated)?;
        if let Some(WritableLayer::Volume(name)) = &writable_layer {
            self.open_volume(name, 0)?;
        }
        self.directories.save(record)?;
        record.groups.create(&start.spec.limits)?;
        let directory = self.directories.open_task_dir(&record.task)?;
        let mut disks = Vec::new();
        for (name, volume) in record.volumes.iter().zip(&start.spec.volumes) {
            disks.extend(self.open_volume(name, volume.bytes)?);
        }
        let assignment = SupervisorStartMessage {
            spec: start.spec,
            record: record.clone(),
            layers,
            writable_layer,
            allowed_paths: self.host_info.allowed_paths.clone(),
            supervisor_cgroups: self.supervisor_cgroups.clone(),
        };
        let roles = &self.roles;
        let label = Some(record.task.as_str());
        let filters = [&roles.task_filters, &roles.supervisor_filters];
        let descriptors = [&self.state, &directory].into_iter().chain(filters);
        let descriptors = descriptors.chain(&start.secrets).chain(&disks);
        let (control, process) = roles.spawn("bulkhead-supervisor", label, &assignment, descriptors)?;
        record.supervisor = ProcessId::from_pid(process.pid).ok();
        task.control = Some(control);
        Ok(())
    }

    /// Aborts the start of a task whose command never ran or was killed. The launcher replies to the start
    /// request with the error once the task has been removed.
    pub(super) fn abort_start(&mut self, id: &TaskId, error: LauncherError) {
        tracing::warn!(task.id = %id, reason = ?error.to_string(), "could not start a task");
        if let Some(task) = self.tasks.get_mut(id) {
            task.control = None;
            let requester = task.requesters.pop_front();
            task.replies_after_removal
                .extend(requester.map(|requester| (requester, Err(error))));
            self.discard_anonymous_volumes(id);
        }
    }
}
