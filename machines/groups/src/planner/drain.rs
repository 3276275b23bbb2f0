//! Takes the node of a draining instance out of the cluster, without losing tasks, volumes, images or the quorum.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use bulkhead_proto::limits::GLOBAL_DRAIN_DELAY;
use bulkhead_proto::text::printable;
use bulkhead_proto::wire::{Availability, Instance, InstancePhase, Role};

use super::disk_space::describe_shortage;
use super::{GroupPass, REPORT_DELAY_MS};
use crate::bugs::{PlannerBug, is_injected};
use crate::failed_move;
use crate::goal::{GroupGoal, may_receive_volumes};
use crate::snapshot::{ManagerSnapshot, NodeSnapshot, VolumeSnapshot};
use crate::step::GroupAction;

/// Minimum duration of a worker's drain, in which load balancers stop sending connections to it.
const MIN_DRAIN_MS: u64 = GLOBAL_DRAIN_DELAY.as_secs() * 1_000;
/// Time that the tasks of the cluster's last workers get to stop. They have no node to move to.
const LAST_WORKER_DRAIN_MS: u64 = 30_000;
/// Duration of a drain after which it is given up if the volumes have no destination.
const MOVE_PATIENCE_MS: u64 = 120_000;
/// Number of volumes that a message names.
const MAX_NAMED_VOLUMES: usize = 3;

impl<'a> GroupPass<'a> {
    pub(super) fn advance_draining(&mut self, instance: &Instance) {
        let cluster = self.goal.cluster;
        // A working manager leaves last, because a drain can be given up. Any other leaves first, because the machine
        // may be retained for its volumes, and must not count toward the quorum meanwhile.
        let has_failed =
            self.goal.death(instance).is_some() || cluster.nodes_of(instance).any(|node| node.is_quarantined);
        match (cluster.manager_of(instance), cluster.worker_of(instance)) {
            (Some(manager), None) => self.drain_manager(instance, manager),
            (Some(manager), Some(_)) if has_failed && !is_injected(PlannerBug::RetainsVoters) => {
                self.drain_manager(instance, manager)
            }
            (_, Some(worker)) => self.drain_worker(instance, worker),
            (None, None) => self.retire(instance, &instance.reason),
        }
    }

    fn drain_worker(&mut self, instance: &Instance, node: &NodeSnapshot) {
        let cluster = self.goal.cluster;
        self.wake_at(self.goal.dead_at(instance).unwrap_or(0));
        match (self.goal.death(instance), self.must_keep(instance)) {
            (Some(_), true) => return self.retain_for_volumes(instance),
            (Some(_), false) => return self.remove_worker(instance),
            (None, true) => return self.move_volumes(instance, node),
            (None, false) => {}
        }
        if node.availability != Availability::Drain {
            // Load balancers learn of the drain only now, however long this step has waited for those of other groups.
            self.set_phase(instance, InstancePhase::Draining, &instance.reason);
            return self.set_availability(instance, Availability::Drain);
        }
        let mut volumes = cluster.volumes.iter();
        let left = match volumes.find(|volume| volume.is_temporary && volume.node_id == instance.worker_id())
        {
            Some(volume) => Some(format!(
                "the removal of volume {} from {}",
                volume.name, instance.name
            )),
            None if !node.has_tasks => None,
            None if !self.expects_workers()
                && self.has_elapsed(instance.phase_since, LAST_WORKER_DRAIN_MS) =>
            {
                None
            }
            None => Some(format!("the tasks of {} to move to other workers", instance.name)),
        };
        match left {
            Some(what) if self.has_elapsed(instance.phase_since, REPORT_DELAY_MS) => self.wait_for(what),
            None if self.has_elapsed(instance.phase_since, MIN_DRAIN_MS) => self.remove_worker(instance),
            Some(_) | None => {}
        }
    }

    /// Returns whether the cluster has a worker that is not drained, or a group that will create one.
    fn expects_workers(&self) -> bool {
        let cluster = self.goal.cluster;
        let mut goals = cluster
            .groups
            .iter()
            .map(|group| GroupGoal::new(cluster, group, self.goal.now_ms));
        let mut workers = cluster.nodes.values().filter(|node| node.manager.is_none());
        workers.any(|node| node.availability != Availability::Drain)
            || goals.any(|goal| goal.spec.has_workers() && goal.size() > 0)
    }

    /// Drains a worker with volumes. The drain stops their services, so it starts only with a destination.
    fn move_volumes(&mut self, instance: &Instance, node: &NodeSnapshot) {
        let volumes = self.goal.cluster.volumes_of(instance);
        let destination = self.destination(instance, &[]);
        let has_stopped_services =
            node.availability == Availability::Drain && volumes.iter().any(|volume| !volume.is_replicated);
        let mut problem =
            move_failure(&volumes, destination.as_ref().ok().copied()).filter(|_| has_stopped_services);
        if let Err(what) = &destination
            && problem.is_none()
        {
            self.wait_for(format!("the volumes of {}: the move needs {what}", instance.name));
            problem = self
                .has_elapsed(instance.phase_since, MOVE_PATIENCE_MS)
                .then(|| format!("the move needs {what}"));
        }
        if let Some(mut reason) = problem {
            if has_stopped_services {
                reason = failed_move::reason_after(instance, &reason);
            }
            self.end_drain(instance);
            return self.set_phase(instance, InstancePhase::Ready, &reason);
        }
        let Ok(destination) = destination else {
            return;
        };
        if volumes.iter().all(|volume| volume.is_replicated)
            && self.has_elapsed(instance.phase_since, REPORT_DELAY_MS)
        {
            self.wait_for(format!(
                "a new copy of {} to replace that on {}",
                volume_names(&volumes),
                instance.name
            ));
        }
        if node.availability != Availability::Drain {
            self.set_availability(instance, Availability::Drain);
        }
        for volume in volumes.into_iter().filter(|volume| !volume.is_replicated) {
            if volume
                .pending_move
                .as_ref()
                .is_none_or(|pending| pending.node_id != destination)
            {
                let (volume_id, destination) = (volume.id.clone(), Some(destination.to_vec()));
                self.actions.push(GroupAction::MoveVolume {
                    volume_id,
                    destination,
                });
            }
        }
    }

    /// Returns the best worker for the instance's volumes, which stay together because a task may mount several.
    /// The instances in `batch` leave at the same time. If there is no such worker, returns what the move needs.
    pub(super) fn destination(
        &mut self,
        instance: &Instance,
        batch: &[&Instance],
    ) -> Result<&'a [u8], String> {
        let cluster = self.goal.cluster;
        let volumes = cluster.volumes_of(instance);
        if self.awaits_report(instance) {
            return Err(format!(
                "a report of all volumes on {0}, which it sends when it connects at feature version 2; \
                 `bulkhead node rm --force {0}` discards them",
                instance.name
            ));
        }
        if let Some(volume) = volumes.iter().find(|volume| volume.is_unknown) {
            return Err(format!(
                "an administrator to recover or remove volume {} on {}, as `bulkhead status` shows",
                volume.name, instance.name
            ));
        }
        if let Some(volume) = volumes.iter().find(|volume| volume.is_anonymous) {
            return Err(format!(
                "an update of the image or the volumes of the service with the anonymous volume {}, which cannot move until then",
                volume.name
            ));
        }
        if let Some(volume) = volumes.iter().find(|volume| volume.is_import_denied) {
            return Err(format!(
                "a key holder to move volume {0}, because the trust level is `services` and none of its services has \
                 --allow-exec; scale them to 0, and run `bulkhead volume move {0} NODE`",
                volume.name
            ));
        }
        let owners: BTreeMap<&[u8], &Instance> = cluster
            .instances
            .iter()
            .map(|owner| (owner.worker_id(), owner))
            .collect();
        let candidates = cluster.nodes.iter().filter(|(id, node)| {
            node.accepts_tasks()
                && **id != instance.worker_id()
                && batch.iter().all(|leaving| **id != leaving.worker_id())
                && owners.get(id.as_slice()).is_some_and(|owner| {
                    owner.phase() == InstancePhase::Ready
                        && may_receive_volumes(self.goal.group, instance, owner)
                })
        });
        let mut candidates = Vec::from_iter(candidates.map(|(id, _)| id.as_slice()));
        let suits = |volume: &VolumeSnapshot, id: &[u8]| !volume.unsuitable_nodes.contains(id);
        let can_all_leave = volumes
            .iter()
            .all(|volume| candidates.iter().any(|id| suits(volume, id)));
        candidates.retain(|id| {
            can_all_leave
                && volumes
                    .iter()
                    .all(|volume| volume.is_replicated || suits(volume, id))
        });
        let has_candidates = !candidates.is_empty();
        candidates.retain(|id| self.has_disk_space(id, &volumes));
        if has_candidates && candidates.is_empty() {
            self.lacks_disk_space = true;
            return Err(describe_shortage(instance, &volumes));
        }
        let best = candidates.into_iter().min_by_key(|id| {
            let owner = owners.get(id);
            let mut moves = volumes.iter().filter_map(|volume| volume.pending_move.as_ref());
            let is_chosen = moves.any(|pending| pending.node_id == *id);
            let is_sibling = owner.is_some_and(|owner| owner.group_id == instance.group_id);
            let is_replacement = owner.is_some_and(|owner| owner.replaces_id == instance.id);
            // The youngest instance is the last to be replaced.
            Reverse((
                is_chosen,
                is_sibling,
                is_replacement,
                owner.map(|owner| owner.started_at),
            ))
        });
        best.ok_or_else(|| {
            let template = self.goal.spec.template.as_ref();
            format!(
                "a worker of provider {} that can take {} from {}",
                template.map_or("", |template| &template.provider),
                volume_names(&volumes),
                instance.name
            )
        })
    }

    pub(super) fn set_availability(&mut self, instance: &Instance, availability: Availability) {
        self.actions.push(GroupAction::SetAvailability {
            node_id: instance.worker_id().to_vec(),
            availability,
        });
    }

    pub(super) fn remove_worker(&mut self, instance: &Instance) {
        self.actions.push(GroupAction::RemoveWorker {
            node_id: instance.worker_id().to_vec(),
        });
    }

    fn drain_manager(&mut self, instance: &Instance, manager: ManagerSnapshot) {
        let cluster = self.goal.cluster;
        // One removal at a time, because each changes the quorum that the next is checked against.
        if manager.is_leaving || (manager.is_voter && cluster.is_changing_voters) || !self.actions.is_empty()
        {
            return;
        }
        if let Some(what) = self.removal_obstacle(instance, manager) {
            return self.wait_for(format!("{what}, before {} is removed", instance.name));
        }
        if !manager.is_leader {
            return self.actions.push(GroupAction::RemoveManager {
                node_id: instance.node_id.clone(),
            });
        }
        // The youngest manager is the last to be replaced, so one update needs only one transfer.
        let successors = self.established_voters(instance).into_iter();
        let successor = successors.max_by_key(|id| {
            let owner = cluster.instances.iter().find(|owner| owner.node_id == *id);
            owner.map_or(i64::MAX, |owner| owner.started_at)
        });
        self.actions
            .extend(successor.map(|id| GroupAction::TransferLeadership { node_id: id.to_vec() }));
    }

    /// Returns what must happen before a manager may be removed.
    fn removal_obstacle(&self, instance: &Instance, manager: ManagerSnapshot) -> Option<String> {
        let cluster = self.goal.cluster;
        if !manager.is_voter || is_injected(PlannerBug::IgnoresQuorum) {
            return None;
        }
        let others = cluster.other_voters(instance);
        let reachable = others
            .iter()
            .filter(|(_, node)| node.is_reachable_manager())
            .count();
        if reachable <= others.len() / 2 {
            return Some("a majority of the other managers to be reachable".to_owned());
        }
        if !manager.is_reachable {
            return None;
        }
        if self.established_voters(instance).is_empty() {
            return Some("another manager to become ready".to_owned());
        }
        // A join token lists the managers that existed when it was issued, and this may be the only one.
        let joining = cluster.instances.iter().find(|other| {
            other.phase() == InstancePhase::Starting
                && other.awaits_join()
                && other.started_at < instance.phase_since
        });
        match joining.filter(|_| others.len() == 1) {
            Some(other) => Some(format!("{} to join", other.name)),
            None => cluster.missing_images.clone(),
        }
    }

    /// Returns the other reachable voters, except for instances that are starting or leaving.
    fn established_voters(&self, instance: &Instance) -> Vec<&'a [u8]> {
        let cluster = self.goal.cluster;
        let is_established = |id: &[u8]| {
            let mut owners = cluster
                .instances
                .iter()
                .filter(|owner| owner.role() == Role::Manager && owner.node_id == id);
            owners.all(|owner| owner.phase() == InstancePhase::Ready)
        };
        let voters = cluster.other_voters(instance).into_iter();
        voters
            .filter(|(id, node)| node.is_reachable_manager() && is_established(id))
            .map(|(id, _)| id)
            .collect()
    }
}

/// Returns why the copy of one of `volumes` would have to start again, now that `destination` is the best worker.
fn move_failure(volumes: &[&VolumeSnapshot], destination: Option<&[u8]>) -> Option<String> {
    volumes.iter().find_map(|volume| {
        let pending = volume.pending_move.as_ref()?;
        if !pending.error.is_empty() {
            return Some(format!("volume {}: {}", volume.name, printable(&pending.error)));
        }
        destination
            .is_some_and(|id| pending.node_id != id)
            .then(|| format!("the destination of volume {} can no longer take it", volume.name))
    })
}

/// Returns a phrase such as `volume data, logs`.
pub(super) fn volume_names(volumes: &[&VolumeSnapshot]) -> String {
    let names: Vec<&str> = volumes
        .iter()
        .take(MAX_NAMED_VOLUMES)
        .map(|volume| volume.name.as_str())
        .collect();
    match volumes.len() - names.len() {
        0 => format!("volume {}", names.join(", ")),
        more => format!("volume {} and {more} more", names.join(", ")),
    }
}
