//! A worker that keeps what its session sends, and configures a routing table of the proxy with it.

use std::collections::BTreeMap;

use bulkhead_proto::TaskId;
use bulkhead_proto::spec::RoutingSpec;
use bulkhead_proto::wire::{
    Assignments, DesiredState, ProxyConfig, ProxyTask, Published, ServiceSpec, UpstreamServices,
};
use bulkhead_proxy::RoutingProbe;
use bulkhead_raft::state::State;

use super::cluster::TwoStackCluster;
use crate::workers::assignments::{self, SentAssignments};
use crate::workers::node_tasks::NodeTasks;
use crate::workers::published::PublishedPortsCache;
use crate::workers::secrets;

#[derive(Debug)]
pub(super) struct RunningTask {
    pub(super) id: TaskId,
    pub(super) spec: ServiceSpec,
    /// The ids of its volumes.
    pub(super) volumes: Vec<Vec<u8>>,
}

#[derive(Default)]
pub(super) struct SimulatedWorker {
    sent: SentAssignments,
    tasks: BTreeMap<TaskId, RunningTask>,
    /// The values of secrets and configs, by id.
    values: BTreeMap<Vec<u8>, String>,
    upstreams: UpstreamServices,
    pub(super) proxy: RoutingProbe,
}

impl SimulatedWorker {
    /// Applies the messages that the worker's session would send now.
    pub(super) fn synchronize(&mut self, cluster: &TwoStackCluster) {
        let (state, ring) = (cluster.manager.replica.state(), &cluster.manager.key_ring);
        let update = assignments::plan(&NodeTasks::read(&state, cluster.worker), &self.sent);
        let wanted = update.secrets.iter();
        let values = wanted
            .filter_map(|id| secrets::load_value(&state, ring, *id))
            .collect();
        let (sent, messages) = update.into_parts(false, state.index(), 1, values);
        self.sent = sent;
        for message in &messages {
            self.apply(message);
        }
        let proxy_task = |task: &RunningTask| ProxyTask {
            task_id: task.id.to_wire(),
            service: task.spec.name.clone(),
            spec: Some(RoutingSpec::of(&task.spec).to_spec()),
            ready: true,
            ..Default::default()
        };
        let config = ProxyConfig {
            tasks: self.tasks.values().map(proxy_task).collect(),
            upstreams: Some(self.upstreams.clone()),
            published: Some(published_ports(&state)),
            ..Default::default()
        };
        self.proxy.configure(&config);
    }

    fn apply(&mut self, message: &Assignments) {
        for assigned in &message.put {
            let task = assigned.task.as_ref().expect("a task");
            let id = TaskId::try_from(&task.id[..]).expect("an id");
            if task.desired() == DesiredState::Running {
                let (spec, volumes) = (assigned.spec.clone().expect("a spec"), task.volumes.clone());
                self.tasks.insert(id, RunningTask { id, spec, volumes });
            } else {
                self.tasks.remove(&id);
            }
        }
        self.tasks.retain(|id, _| !message.remove.contains(&id.to_wire()));
        for secret in &message.secrets {
            let value = String::from_utf8_lossy(&secret.value).into_owned();
            self.values.insert(secret.id.clone(), value);
        }
        self.values.retain(|id, _| !message.forget.contains(id));
        if let Some(upstreams) = &message.upstreams {
            self.upstreams.clone_from(upstreams);
        }
    }

    pub(super) fn tasks_of(&self, stack: &'static str) -> impl Iterator<Item = &RunningTask> {
        self.tasks.values().filter(move |task| task.spec.stack == stack)
    }

    /// Returns the only task of a service.
    pub(super) fn task(&self, service: &str) -> &RunningTask {
        let task = self.tasks.values().find(|task| task.spec.name == service);
        task.unwrap_or_else(|| panic!("{service} has no task"))
    }

    /// Returns the contents of a task's secrets, followed by those of its configs.
    pub(super) fn values_of(&self, task: &RunningTask) -> Vec<&str> {
        let secrets = task.spec.secrets.iter().map(|secret| &secret.secret_id);
        let configs = task.spec.configs.iter().map(|config| &config.config_id);
        let values = secrets.chain(configs).map(|id| self.values.get(id));
        values
            .map(|value| value.map_or("missing", String::as_str))
            .collect()
    }
}

/// Returns the list of published ports and node addresses that every worker receives.
fn published_ports(state: &State) -> Published {
    let (mut cache, empty) = (PublishedPortsCache::default(), State::default());
    for difference in state.since(&empty) {
        cache.observe(state, &difference);
    }
    Published::clone(&cache.list(state, 1))
}
