//! A simulated cluster: a store with preconditions, Raft voters, a provider, machines and a volume mover.
//!
//! The machines and the data on them are the truth, and the snapshot is what the leader believes. The safety
//! properties are checked against the truth whenever a step is committed or a machine is destroyed.

use std::collections::{BTreeMap, BTreeSet};

use bulkhead_proto::ids::ID_BYTES;
use bulkhead_proto::wire::{
    Availability, Group, GroupSpec, Instance, InstancePhase, MachineState, NodeStatus, OsReport, Role,
    VolumeMove,
};

use super::{BROKEN_IMAGE, spec};
use crate::change::spec_of;
use crate::goal::machine_state;
use crate::{
    ClusterSnapshot, GroupAction, GroupStep, ManagerSnapshot, NodeSnapshot, VolumeSnapshot, commit,
    first_instance, is_outdated, new_group, plan, without_failed_moves,
};

pub(super) const MANAGERS: usize = 0;
pub(super) const WORKERS: usize = 1;
const TICK_MS: i64 = 2_000;
const ROTATION_MS: i64 = 6_000;

/// A property that the planner has violated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Violation {
    QuorumAtRisk,
    /// A machine is retained or destroyed while its manager counts toward the quorum.
    VoterAbandoned,
    MoreThanOneBatchUnavailable,
    ProvisionedTwice,
    VolumeLost,
    MassReplacement,
    NotConverged,
}

/// A machine. Its id is also that of its instance and its first node, and the prefix of that of a second one.
#[derive(Debug, Default)]
pub(super) struct Machine {
    pub(super) is_stopped: bool,
    pub(super) is_cut_off: bool,
    pub(super) never_joins: bool,
    /// The id of a node whose daemon does not run.
    pub(super) crashed_node: Vec<u8>,
}

#[derive(Debug, Default)]
pub(super) struct Simulation {
    pub(super) cluster: ClusterSnapshot,
    pub(super) machines: BTreeMap<Vec<u8>, Machine>,
    pub(super) now_ms: i64,
    pub(super) violations: BTreeSet<Violation>,
    /// The names of the instances that have started to drain, in order.
    pub(super) drained: Vec<String>,
    pub(super) created: usize,
    pub(super) is_provider_down: bool,
    /// The time that the provider takes to notice a change of a machine.
    pub(super) lag_ms: i64,
    /// The times since which the reports of machines have been stale.
    stale_since: BTreeMap<Vec<u8>, i64>,
    /// The number of machines at which the cloud refuses further ones.
    pub(super) quota: Option<usize>,
    pub(super) is_mover_failing: bool,
    /// Whether the provider's next requests take effect, but their responses are lost.
    pub(super) loses_responses: bool,
    /// Whether the next step has an unknown outcome, and reaches the store only after it was planned again.
    pub(super) delays_commit: bool,
    delayed: Option<(GroupStep, ClusterSnapshot)>,
    rotating_until_ms: i64,
    version: u64,
}

/// Returns the id of the worker on a machine with both roles.
fn second_node_id(machine_id: &[u8]) -> Vec<u8> {
    [machine_id, b"w"].concat()
}

impl Simulation {
    /// Returns a cluster that has converged, starting from its first manager.
    pub(super) fn start(managers: u32, workers: &GroupSpec) -> Self {
        Self::start_groups(&[spec(Role::Manager, managers), workers.clone()])
    }

    /// Like [`Self::start`], for up to three groups. The first one has managers.
    pub(super) fn start_groups(specs: &[GroupSpec]) -> Self {
        let mut simulation = Self {
            now_ms: 1_000_000,
            ..Self::default()
        };
        let named = [(1, "managers"), (2, "workers"), (3, "others")]
            .into_iter()
            .zip(specs);
        simulation.cluster.groups = named
            .map(|((id, name), spec)| new_group([id; 16], name, spec))
            .collect();
        let first = first_instance(simulation.group(MANAGERS), simulation.now_ms, [0xff; 16]);
        simulation.cluster.instances.extend(first);
        simulation.run_provider();
        simulation.run_machines();
        let first = simulation
            .cluster
            .nodes
            .values_mut()
            .next()
            .expect("the first manager");
        first.manager = first.manager.map(|manager| ManagerSnapshot {
            is_voter: true,
            ..manager
        });
        simulation.converge();
        simulation.created = 0;
        simulation
    }

    pub(super) fn group(&self, index: usize) -> &Group {
        &self.cluster.groups[index]
    }

    pub(super) fn instances(&self, index: usize) -> Vec<Instance> {
        self.cluster.instances_of(self.group(index)).cloned().collect()
    }

    pub(super) fn edit(&mut self, index: usize, edit: impl FnOnce(&mut GroupSpec)) {
        let mut spec = spec_of(self.group(index));
        edit(&mut spec);
        self.cluster.groups[index] = commit(self.group(index), &spec, self.now_ms).expect("a valid spec");
        for instance in &mut self.cluster.instances {
            if instance.group_id == self.cluster.groups[index].id
                && let Some(resumed) = without_failed_moves(instance)
            {
                *instance = resumed;
            }
        }
    }

    pub(super) fn machine(&mut self, instance: &Instance) -> &mut Machine {
        self.machines.get_mut(&instance.id).expect("a machine")
    }

    pub(super) fn add_volume(&mut self, node_id: &[u8]) {
        let name = format!("data-{}", self.cluster.volumes.len());
        let (id, node_id) = (name.clone().into_bytes(), node_id.to_vec());
        self.cluster.volumes.push(VolumeSnapshot {
            id,
            name,
            node_id,
            ..VolumeSnapshot::default()
        });
    }

    pub(super) fn run(&mut self, ticks: usize) {
        for _ in 0..ticks {
            self.now_ms += TICK_MS;
            self.run_machines();
            if self.has_quorum() {
                self.run_managers();
                self.run_planner();
                self.run_provider();
            }
        }
    }

    /// Runs until every group matches its spec.
    pub(super) fn converge(&mut self) {
        for _ in 0..1_000 {
            self.run(1);
            if self.cluster.groups.iter().all(|group| self.has_converged(group)) {
                return;
            }
        }
        self.violations.insert(Violation::NotConverged);
    }

    fn has_converged(&self, group: &Group) -> bool {
        let instances: Vec<_> = self.cluster.instances_of(group).collect();
        let is_good = |instance: &&Instance| {
            instance.phase() == InstancePhase::Ready
                && self.is_working(instance)
                && !is_outdated(group, instance)
        };
        instances.len() == spec_of(group).size as usize && instances.iter().all(is_good) && !group.removing
    }

    /// Returns whether a machine is up, with all its daemons.
    fn is_working(&self, instance: &Instance) -> bool {
        let is_complete = || self.cluster.nodes_of(instance).count() == 2 && self.is_up(instance.worker_id());
        self.is_up(&instance.id) && (!instance.with_worker || is_complete())
    }

    pub(super) fn is_up(&self, id: &[u8]) -> bool {
        id.get(..ID_BYTES)
            .and_then(|id| self.machines.get(id))
            .is_some_and(|machine| !machine.is_stopped && !machine.is_cut_off && machine.crashed_node != id)
    }

    pub(super) fn voters(&self) -> Vec<Vec<u8>> {
        let nodes = self.cluster.nodes.iter();
        nodes
            .filter(|(_, node)| node.manager.is_some_and(|manager| manager.is_voter))
            .map(|(id, _)| id.clone())
            .collect()
    }

    pub(super) fn has_quorum(&self) -> bool {
        let voters = self.voters();
        voters.iter().filter(|id| self.is_up(id)).count() > voters.len() / 2
    }

    pub(super) fn elect(&mut self, leader: &[u8]) {
        for (id, node) in &mut self.cluster.nodes {
            node.manager
                .iter_mut()
                .for_each(|manager| manager.is_leader = id == leader);
        }
    }

    /// Joins the machines that have booted, and records which nodes are reachable.
    fn run_machines(&mut self) {
        let up: BTreeSet<Vec<u8>> = self
            .machines
            .keys()
            .flat_map(|id| [id.clone(), second_node_id(id)])
            .filter(|id| self.is_up(id))
            .collect();
        for instance in &mut self.cluster.instances {
            let is_booting = instance.phase() == InstancePhase::Starting && instance.awaits_join();
            if is_booting && up.contains(&instance.id) && !self.machines[&instance.id].never_joins {
                let is_first = instance.node_id.is_empty();
                let id = if is_first {
                    instance.node_id.clone_from(&instance.id);
                    instance.node_id.clone()
                } else {
                    instance.worker_node_id = second_node_id(&instance.id);
                    instance.worker_node_id.clone()
                };
                let image = instance
                    .template
                    .as_ref()
                    .and_then(|template| template.image.clone());
                let node = NodeSnapshot {
                    name: instance.name.clone(),
                    availability: Availability::Active,
                    os: Some(OsReport {
                        image,
                        ..OsReport::default()
                    }),
                    manager: (is_first && instance.role() == Role::Manager).then(ManagerSnapshot::default),
                    ..NodeSnapshot::default()
                };
                self.cluster.nodes.insert(id, node);
            }
        }
        for (id, node) in &mut self.cluster.nodes {
            let status = if up.contains(id) {
                NodeStatus::Ready
            } else {
                NodeStatus::Down
            };
            if node.status != status {
                (node.status, node.status_since) = (status, self.now_ms);
            }
            node.manager
                .iter_mut()
                .for_each(|manager| manager.is_reachable = up.contains(id));
        }
    }

    /// Runs the other loops of the leader: elections, the Raft membership, the scheduler and the volume mover.
    fn run_managers(&mut self) {
        self.cluster.is_changing_voters = false;
        self.cluster.is_rotating_keys = self.now_ms < self.rotating_until_ms;
        self.cluster
            .nodes
            .retain(|_, node| !node.manager.is_some_and(|manager| manager.is_leaving));
        for node in self.cluster.nodes.values_mut().filter(|node| node.is_ready()) {
            match &mut node.manager {
                Some(manager) => {
                    (manager.is_voter, manager.can_decrypt) = (manager.is_voter || manager.can_decrypt, true)
                }
                None => node.has_tasks = node.availability != Availability::Drain,
            }
        }
        let leads = |node: &NodeSnapshot| {
            node.manager
                .is_some_and(|manager| manager.is_leader && manager.is_reachable)
        };
        if !self.cluster.nodes.values().any(leads)
            && let Some(leader) = self.voters().into_iter().find(|id| self.is_up(id))
        {
            self.elect(&leader);
        }
        let nodes = &self.cluster.nodes;
        for volume in &mut self.cluster.volumes {
            let Some(mut pending) = volume.pending_move.take() else {
                continue;
            };
            let can_copy = nodes
                .get(&volume.node_id)
                .is_some_and(|node| node.is_ready() && !node.has_tasks)
                && nodes.get(&pending.node_id).is_some_and(NodeSnapshot::is_ready);
            if self.is_mover_failing {
                pending.error = "the disk is full".into();
            } else if can_copy {
                volume.node_id = pending.node_id;
                continue;
            }
            volume.pending_move = Some(pending);
        }
    }

    /// Executes the provider's orders, and reports its machines. Every order is repeated until a report shows its effect.
    fn run_provider(&mut self) {
        if self.is_provider_down {
            return;
        }
        let loses_responses = std::mem::take(&mut self.loses_responses);
        for instance in &mut self.cluster.instances {
            let is_destroying = instance.phase() == InstancePhase::Destroying;
            if instance.phase() == InstancePhase::Pending {
                instance.set_phase(InstancePhase::Starting);
                (instance.started_at, instance.phase_since) = (self.now_ms, self.now_ms);
                if loses_responses {
                    continue;
                }
            }
            let reported = machine_state(instance);
            if is_destroying {
                self.machines.remove(&instance.id);
                if self
                    .cluster
                    .volumes
                    .iter()
                    .any(|volume| volume.node_id.starts_with(&instance.id))
                {
                    self.violations.insert(Violation::VolumeLost);
                }
            } else if reported == MachineState::Unspecified && instance.node_id.is_empty() {
                let is_full = self.quota.is_some_and(|quota| self.machines.len() >= quota);
                if is_full && !self.machines.contains_key(&instance.id) {
                    instance.machine.get_or_insert_default().error = "the quota is exhausted".into();
                    continue;
                }
                let never_joins = instance.template == super::template(BROKEN_IMAGE);
                self.machines.entry(instance.id.clone()).or_insert(Machine {
                    never_joins,
                    ..Machine::default()
                });
            }
            if loses_responses {
                continue;
            }
            let status = instance.machine.get_or_insert_default();
            let actual = match self.machines.get(&instance.id) {
                Some(machine) if machine.is_stopped => MachineState::Stopped,
                Some(_) => MachineState::Running,
                None => MachineState::Gone,
            };
            let stale_since = *self.stale_since.entry(instance.id.clone()).or_insert(self.now_ms);
            if actual == reported || self.now_ms - stale_since >= self.lag_ms {
                self.stale_since.remove(&instance.id);
                status.set_state(actual);
            }
            if is_destroying && instance.node_id.is_empty() {
                status.console = "kernel panic\x1b[2J\n".into();
            }
        }
    }

    fn run_planner(&mut self) {
        let delayed = self.delayed.take();
        for _ in 0..3 {
            self.version += 1;
            let seed = u128::from(self.version).to_be_bytes();
            let Some(step) = plan(&self.cluster, self.now_ms, seed).steps.into_iter().next() else {
                break;
            };
            if std::mem::take(&mut self.delays_commit) {
                self.delayed = Some((step, self.cluster.clone()));
                break;
            }
            self.apply(step);
        }
        // The store's preconditions.
        if let Some((step, read)) = delayed
            && read.groups == self.cluster.groups
            && read.instances == self.cluster.instances
        {
            self.apply(step);
        }
    }

    fn apply(&mut self, mut step: GroupStep) {
        let index = self
            .cluster
            .groups
            .iter()
            .position(|group| group.id == step.group.id)
            .expect("a group");
        step.group.meta.get_or_insert_default().version = self.version;
        let spec = spec_of(&step.group);
        let size = if step.group.removing {
            0
        } else {
            spec.size as usize
        };
        let policy = spec.update.unwrap_or_default();
        self.cluster.groups[index] = step.group;
        for action in step.actions {
            match action {
                GroupAction::CreateInstance(instance) => {
                    self.created += 1;
                    self.cluster.instances.push(*instance);
                    self.check_creation(index, size, policy.batch_size as usize);
                }
                GroupAction::UpdateInstance(new) => {
                    let old = self
                        .cluster
                        .instances
                        .iter_mut()
                        .find(|old| old.id == new.id)
                        .expect("an instance");
                    let drains =
                        old.phase() == InstancePhase::Ready && new.phase() == InstancePhase::Draining;
                    *old = Instance::clone(&new);
                    let is_given_up =
                        [InstancePhase::Retained, InstancePhase::Destroying].contains(&new.phase());
                    if is_given_up && self.voters().contains(&new.id) {
                        self.violations.insert(Violation::VoterAbandoned);
                    }
                    if drains {
                        self.drained.push(new.name.clone());
                        let allowed_gap = if policy.stop_first {
                            policy.batch_size as usize
                        } else {
                            0
                        };
                        self.check_drain(
                            index,
                            &new,
                            size.saturating_sub(allowed_gap),
                            policy.batch_size as usize,
                        );
                    }
                }
                GroupAction::DeleteInstance { instance_id } => {
                    assert!(
                        !self.machines.contains_key(&instance_id),
                        "a machine has lost its record"
                    );
                    self.cluster
                        .instances
                        .retain(|instance| instance.id != instance_id);
                }
                GroupAction::DeleteGroup => drop(self.cluster.groups.remove(index)),
                GroupAction::SetAvailability {
                    node_id,
                    availability,
                } => {
                    self.cluster.nodes.get_mut(&node_id).expect("a node").availability = availability;
                }
                GroupAction::RemoveWorker { node_id } => drop(self.cluster.nodes.remove(&node_id)),
                GroupAction::RemoveManager { node_id } => self.remove_manager(&node_id),
                GroupAction::TransferLeadership { node_id } => self.elect(&node_id),
                GroupAction::MoveVolume {
                    volume_id,
                    destination,
                } => {
                    let volume = self
                        .cluster
                        .volumes
                        .iter_mut()
                        .find(|volume| volume.id == volume_id);
                    volume.expect("a volume").pending_move = destination.map(|node_id| VolumeMove {
                        node_id,
                        ..VolumeMove::default()
                    });
                }
            }
        }
    }

    fn remove_manager(&mut self, id: &[u8]) {
        let manager = self
            .cluster
            .nodes
            .get_mut(id)
            .and_then(|node| node.manager.as_mut())
            .expect("a manager");
        let was_leader = manager.is_leader;
        (manager.is_voter, manager.is_leaving) = (false, true);
        self.cluster.is_changing_voters = true;
        self.rotating_until_ms = self.now_ms + ROTATION_MS;
        if was_leader || !self.has_quorum() {
            self.violations.insert(Violation::QuorumAtRisk);
        }
    }

    fn check_creation(&mut self, index: usize, size: usize, batch_size: usize) {
        let instances = self.instances(index);
        let in_phases = |phases: &[InstancePhase]| {
            instances
                .iter()
                .filter(|one| phases.contains(&one.phase()))
                .count()
        };
        let incoming = in_phases(&[InstancePhase::Pending, InstancePhase::Starting]);
        let is_alive = |one: &&Instance| one.phase() == InstancePhase::Ready && self.is_working(one);
        if incoming + instances.iter().filter(is_alive).count() > size + batch_size {
            self.violations.insert(Violation::ProvisionedTwice);
        }
        let new_managers = self.cluster.instances.iter().filter(|one| {
            one.role() == Role::Manager
                && [InstancePhase::Pending, InstancePhase::Starting].contains(&one.phase())
        });
        if new_managers.count() > 1 {
            self.violations.insert(Violation::QuorumAtRisk);
        }
        let is_cut_off = |one: &&Instance| {
            one.phase() == InstancePhase::Ready
                && machine_state(one) == MachineState::Running
                && self
                    .machines
                    .get(&one.id)
                    .is_some_and(|machine| machine.is_cut_off)
        };
        let cut_off = instances.iter().filter(is_cut_off).count();
        let is_replacement = instances.last().is_some_and(|new| !new.replaces_id.is_empty());
        if is_replacement && cut_off > 1 && cut_off * 2 > in_phases(&[InstancePhase::Ready]) {
            self.violations.insert(Violation::MassReplacement);
        }
    }

    /// Checks that the drain of a working instance leaves `needed` others, and that at most a batch of them drains.
    fn check_drain(&mut self, index: usize, drained: &Instance, needed: usize, batch_size: usize) {
        let instances = self.instances(index);
        let working = |phase| {
            instances
                .iter()
                .filter(|one| one.phase() == phase && self.is_working(one))
                .count()
        };
        if self.is_working(drained)
            && (working(InstancePhase::Ready) < needed || working(InstancePhase::Draining) > batch_size)
        {
            self.violations.insert(Violation::MoreThanOneBatchUnavailable);
        }
    }
}
