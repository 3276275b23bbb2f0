//! Compares a group's instances with its spec: which are healthy, which must be replaced, and in what order.
//!
//! The planner and the preview share these functions, so a preview shows the order that the planner takes.

use bulkhead_proto::text::printable;
use bulkhead_proto::wire::{
    Group, GroupSpec, GroupUpdatePolicy, Instance, InstancePhase, InstanceTemplate, MachineState, Node,
    NodeStatus, Role, UpdateState,
};

use crate::bugs::{PlannerBug, is_injected};
use crate::change::spec_of;
use crate::snapshot::{ClusterSnapshot, NodeSnapshot};
use crate::spec::MAX_BATCH_SIZE;

/// Number of consecutive failed attempts after which a group creates no more machines.
pub(crate) const MAX_FAILED_ATTEMPTS: u32 = 8;

/// Returns whether the group has failed so often that it creates no machine until an administrator changes it.
pub fn has_given_up(group: &Group) -> bool {
    group.failures >= MAX_FAILED_ATTEMPTS
}

/// Returns when the instance reaches the group's maximum age. Returns `None` if the group has none, or if the
/// instance has not started.
pub fn due_at(group: &Group, instance: &Instance) -> Option<i64> {
    let max_age_ms = group.spec.as_ref()?.max_age_ms;
    (max_age_ms != 0 && instance.started_at != 0)
        .then(|| instance.started_at.saturating_add_unsigned(max_age_ms))
}

/// Returns whether the instance was created from another template than the group's.
pub fn is_outdated(group: &Group, instance: &Instance) -> bool {
    group
        .spec
        .as_ref()
        .is_some_and(|spec| spec.template != instance.template)
}

/// Returns whether the volumes of `source`, an instance of `group`, may move to `destination`.
///
/// A provider can read the disks of its machines. A volume therefore stays with its provider, unless an administrator
/// has given the group another one.
pub fn may_receive_volumes(group: &Group, source: &Instance, destination: &Instance) -> bool {
    let wanted = group.spec.as_ref().and_then(|spec| spec.template.as_ref());
    let mut allowed = source.template.iter().chain(wanted);
    destination
        .template
        .as_ref()
        .is_some_and(|actual| allowed.any(|template| template.provider == actual.provider))
}

/// Returns whether the stopped machine of `instance` may be started. `nodes` must include those of the instance.
///
/// A machine with a node in quarantine is not trusted, and its disk is evidence. A removed manager may be of an earlier epoch.
pub fn may_start<'a>(instance: &Instance, nodes: impl IntoIterator<Item = &'a Node>) -> bool {
    let is_own = |node: &&Node| node.id == instance.node_id || node.id == instance.worker_node_id;
    let own = Vec::from_iter(nodes.into_iter().filter(is_own));
    let is_removed_manager = !instance.has_worker() && !instance.node_id.is_empty() && own.is_empty();
    instance.phase() != InstancePhase::Destroying
        && !is_removed_manager
        && own.iter().all(|node| node.quarantined_at == 0)
}

/// The reason why a ready instance must be replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReplacementCause {
    /// Its node is down, and the provider confirms that the machine does not run.
    Stopped,
    /// Its node has not been ready for `replace_after`, but the machine may still run.
    Unresponsive,
    /// It has lost one of its two nodes, which no machine gets back.
    Incomplete,
    Degraded,
    Outdated,
    Expired,
}

impl ReplacementCause {
    pub(crate) fn is_dead(self) -> bool {
        match self {
            Self::Stopped | Self::Unresponsive => true,
            Self::Incomplete | Self::Degraded | Self::Outdated | Self::Expired => false,
        }
    }
}

/// A ready instance, with the reason to replace it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RankedInstance<'a> {
    pub(crate) instance: &'a Instance,
    pub(crate) cause: Option<ReplacementCause>,
}

impl RankedInstance<'_> {
    pub(crate) fn is_dead(&self) -> bool {
        self.cause.is_some_and(ReplacementCause::is_dead)
    }

    /// Returns why the instance leaves its group.
    pub(crate) fn reason(&self) -> &'static str {
        match self.cause {
            Some(ReplacementCause::Stopped) => "its machine has stopped",
            Some(ReplacementCause::Unresponsive) => "its node is down",
            Some(ReplacementCause::Incomplete) => "its manager or its worker was removed",
            Some(ReplacementCause::Degraded) => "its node is degraded",
            Some(ReplacementCause::Outdated) => "its template is outdated",
            Some(ReplacementCause::Expired) => "it has reached the maximum age",
            None => "the group has more instances than it needs",
        }
    }
}

/// What a group should look like at one point in time.
#[derive(Debug)]
pub(crate) struct GroupGoal<'a> {
    pub(crate) cluster: &'a ClusterSnapshot,
    pub(crate) group: &'a Group,
    pub(crate) spec: GroupSpec,
    pub(crate) policy: GroupUpdatePolicy,
    pub(crate) now_ms: i64,
}

impl<'a> GroupGoal<'a> {
    pub(crate) fn new(cluster: &'a ClusterSnapshot, group: &'a Group, now_ms: i64) -> Self {
        let spec = spec_of(group);
        Self {
            cluster,
            group,
            policy: spec.update.unwrap_or_default(),
            spec,
            now_ms,
        }
    }

    pub(crate) fn size(&self) -> usize {
        if self.group.removing {
            0
        } else {
            self.spec.size as usize
        }
    }

    pub(crate) fn batch_size(&self) -> usize {
        if is_injected(PlannerBug::IgnoresBatchSize) {
            return self.size().max(1);
        }
        self.policy.batch_size as usize
    }

    /// Returns how many instances may start at once to fill the group. An unproven template gets only one batch.
    pub(crate) fn max_incoming(&self) -> usize {
        if self.has_managers() || self.group.retry_at != 0 || self.update_state() == UpdateState::Updating {
            self.batch_size()
        } else {
            MAX_BATCH_SIZE as usize
        }
    }

    pub(crate) fn has_managers(&self) -> bool {
        self.spec.role() == Role::Manager
    }

    pub(crate) fn update_state(&self) -> UpdateState {
        self.group
            .update
            .as_ref()
            .map(|status| status.state())
            .unwrap_or_default()
    }

    /// Returns the template of new instances. While an update is paused, that is the template that last worked.
    pub(crate) fn template(&self) -> &Option<InstanceTemplate> {
        let is_rollback = self
            .group
            .update
            .as_ref()
            .is_some_and(|status| status.is_rollback);
        if self.update_state() == UpdateState::Paused && !is_rollback {
            &self.group.previous_template
        } else {
            &self.spec.template
        }
    }

    pub(crate) fn in_phases(&self, phases: &[InstancePhase]) -> Vec<&'a Instance> {
        let instances = self.cluster.instances_of(self.group);
        instances
            .filter(|instance| phases.contains(&instance.phase()))
            .collect()
    }

    /// Returns the instances that are on their way to becoming ready.
    pub(crate) fn incoming(&self) -> Vec<&'a Instance> {
        self.in_phases(&[InstancePhase::Pending, InstancePhase::Starting])
    }

    /// Returns the ready instances, in the order in which they leave the group.
    pub(crate) fn ranked(&self) -> Vec<RankedInstance<'a>> {
        let is_partitioned = self.is_partitioned();
        let rank = |instance| {
            let death = self
                .death(instance)
                .filter(|cause| *cause == ReplacementCause::Stopped || !is_partitioned);
            RankedInstance {
                instance,
                cause: death.or_else(|| self.planned_cause(instance)),
            }
        };
        let mut ranked: Vec<_> = self
            .in_phases(&[InstancePhase::Ready])
            .into_iter()
            .map(rank)
            .collect();
        ranked.sort_by_cached_key(|ranked| {
            let instance = ranked.instance;
            let is_leader = self.cluster.is_leader(instance);
            // The leader queues from the time at which it became due. It thus follows the managers that existed
            // then, but not their replacements, which would starve it under a short maximum age.
            let (class, due_since) = match ranked.cause {
                Some(ReplacementCause::Stopped) => (0, None),
                Some(ReplacementCause::Unresponsive) => (1, None),
                Some(ReplacementCause::Incomplete) => (2, None),
                Some(ReplacementCause::Degraded) => (3, None),
                Some(ReplacementCause::Outdated) => {
                    (4, self.group.update.as_ref().map(|status| status.since))
                }
                Some(ReplacementCause::Expired) => (4, due_at(self.group, instance)),
                None if is_leader || !self.cluster.volumes_of(instance).is_empty() => (6, None),
                None => (5, None),
            };
            let queued_at = due_since.filter(|_| is_leader).unwrap_or(instance.started_at);
            (class, queued_at, is_leader, &instance.name)
        });
        ranked
    }

    fn planned_cause(&self, instance: &Instance) -> Option<ReplacementCause> {
        if self.is_incomplete(instance) {
            Some(ReplacementCause::Incomplete)
        } else if self
            .cluster
            .nodes_of(instance)
            .any(|node| degradation(instance, node).is_some())
        {
            Some(ReplacementCause::Degraded)
        } else if is_outdated(self.group, instance) && self.update_state() != UpdateState::Paused {
            Some(ReplacementCause::Outdated)
        } else {
            self.expires_at(instance)
                .filter(|at| *at <= self.now_ms)
                .map(|_| ReplacementCause::Expired)
        }
    }

    fn is_incomplete(&self, instance: &Instance) -> bool {
        instance.with_worker && self.cluster.nodes_of(instance).count() == 1
    }

    /// Like [`due_at`], but later if a step of the clock may have aged the instance.
    pub(crate) fn expires_at(&self, instance: &Instance) -> Option<i64> {
        let reached_at = self.cluster.max_age_reached_at.get(&instance.id);
        due_at(self.group, instance).map(|at| reached_at.map_or(at, |reached_at| at.max(*reached_at)))
    }

    /// Returns when the instance counts as dead unless its nodes become ready, or `None` if they are.
    pub(crate) fn dead_at(&self, instance: &Instance) -> Option<i64> {
        let node = self
            .cluster
            .nodes_of(instance)
            .filter(|node| !node.is_ready())
            .min_by_key(|node| node.status_since)?;
        Some(
            node.status_since
                .max(instance.started_at)
                .max(self.cluster.steady_since_ms)
                .saturating_add_unsigned(self.spec.replace_after_ms),
        )
    }

    /// Returns how the instance has died, if it has.
    pub(crate) fn death(&self, instance: &Instance) -> Option<ReplacementCause> {
        let is_overdue = self.dead_at(instance)? <= self.now_ms;
        let is_down = self
            .cluster
            .nodes_of(instance)
            .any(|node| node.status == NodeStatus::Down);
        // The provider restarts a machine with volumes. Its manager gets time to return, because a removal is final.
        let is_restarting =
            self.cluster.manager_of(instance).is_some() && !self.cluster.volumes_of(instance).is_empty();
        match machine_state(instance) {
            // Workers that fail together stay suspect, so this does not wait until the node is down.
            MachineState::Gone => Some(ReplacementCause::Stopped),
            MachineState::Stopped => {
                ((is_down && !is_restarting) || is_overdue).then_some(ReplacementCause::Stopped)
            }
            MachineState::Running | MachineState::Unspecified => {
                is_overdue.then_some(ReplacementCause::Unresponsive)
            }
        }
    }

    /// Returns whether so many running machines are down that the network is the likely cause: more than one, and
    /// more than a third of the group or of all instances with its role.
    pub(crate) fn is_partitioned(&self) -> bool {
        let has_many_down = |instances: Vec<&Instance>| {
            let down = instances.iter().filter(|instance| {
                let has_stopped =
                    [MachineState::Stopped, MachineState::Gone].contains(&machine_state(instance));
                !has_stopped && self.dead_at(instance).is_some()
            });
            down.count() > (instances.len() / 3).max(1)
        };
        let same_role = self.cluster.instances.iter();
        let same_role =
            same_role.filter(|other| other.role == self.spec.role && other.phase() == InstancePhase::Ready);
        let own = self.in_phases(&[InstancePhase::Ready]);
        self.size() > 0
            && own.iter().any(|instance| self.dead_at(instance).is_some())
            && (has_many_down(own) || has_many_down(same_role.collect()))
            && !is_injected(PlannerBug::IgnoresPartitions)
    }

    /// Returns why the instance is not healthy, or `None` if it is.
    pub(crate) fn health_problem(&self, instance: &Instance) -> Option<String> {
        let nodes = || self.cluster.nodes_of(instance);
        if nodes().next().is_none() {
            return Some("it has not joined the cluster".to_owned());
        }
        nodes().find_map(|node| node_problem(instance, node)).or_else(|| {
            let missing = if self.cluster.worker_of(instance).is_some() {
                "manager"
            } else {
                "worker"
            };
            self.is_incomplete(instance)
                .then(|| format!("its {missing} is not in the cluster"))
        })
    }
}

fn node_problem(instance: &Instance, node: &NodeSnapshot) -> Option<String> {
    let problem = match node.manager {
        Some(manager) if !manager.can_decrypt => "it cannot decrypt the key ring",
        Some(manager) if !manager.is_voter => "it is not a Raft voter",
        Some(_) | None if !node.is_ready() => "its node is not ready",
        Some(_) | None => return degradation(instance, node),
    };
    Some(problem.to_owned())
}

pub(crate) fn machine_state(instance: &Instance) -> MachineState {
    instance
        .machine
        .as_ref()
        .map(|machine| machine.state())
        .unwrap_or_default()
}

/// Returns how the node's boot report deviates from the instance's template.
fn degradation(instance: &Instance, node: &NodeSnapshot) -> Option<String> {
    let expected = instance
        .template
        .as_ref()
        .and_then(|template| template.image.as_ref());
    let booted = node.os.as_ref().and_then(|report| report.image.as_ref());
    if expected.is_some_and(|expected| booted.is_none_or(|booted| booted.digest != expected.digest)) {
        return Some("its node does not report the group's OS image".to_owned());
    }
    let failed = node.os.as_ref()?.checks.iter().find(|check| !check.passed)?;
    Some(format!("the boot check {:.80} failed", printable(&failed.name)))
}
