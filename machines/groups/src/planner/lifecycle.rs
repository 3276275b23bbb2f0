//! Advances each instance through its phases, and handles the instances that do not become healthy.

use bulkhead_proto::text::{printable, printable_lines};
use bulkhead_proto::wire::{Availability, FailureAction, Instance, InstancePhase, MachineState, UpdateState};

use super::drain::volume_names;
use super::{GroupPass, REPORT_DELAY_MS};
use crate::bugs::{PlannerBug, is_injected};
use crate::change::rollback;
use crate::goal::{MAX_FAILED_ATTEMPTS, is_outdated, machine_state};
use crate::step::GroupAction;

/// Delay after the first failed instance. It doubles with each further attempt.
const INITIAL_BACKOFF_MS: u64 = 5_000;
/// Time for which a new machine may be stopped, because a provider may create it first and start it later.
const START_GRACE_MS: u64 = 15_000;

impl GroupPass<'_> {
    pub(super) fn advance(&mut self, instance: &Instance) {
        match instance.phase() {
            InstancePhase::Pending if instance.template != *self.goal.template() => self.cancel(instance),
            InstancePhase::Pending => self.wait_for_provider(instance, "create"),
            // The doubt has come up after the decision, and before the provider got the order.
            InstancePhase::Destroying if instance.must_report_volumes && self.awaits_report(instance) => {
                self.retain_until_report(instance);
            }
            InstancePhase::Destroying => self.advance_destroying(instance),
            InstancePhase::Unspecified => {}
            _ if self.advance_excluded(instance) => {}
            InstancePhase::Starting => self.advance_starting(instance),
            InstancePhase::Ready => self.track_health(instance),
            InstancePhase::Draining => self.advance_draining(instance),
            InstancePhase::Retained => self.advance_retained(instance),
        }
    }

    /// Handles an instance whose node has been removed or quarantined. Returns `false` for any other instance.
    ///
    /// Every machine that has joined is destroyed here, in a later step than the removal of its node. No volume can
    /// be placed on a removed node, so this check of the volumes cannot race with a placement.
    fn advance_excluded(&mut self, instance: &Instance) -> bool {
        let cluster = self.goal.cluster;
        // A machine with both roles counts as a manager for as long as it has one, and then as a worker.
        match cluster.nodes_of(instance).next() {
            None if instance.node_id.is_empty() => return false,
            None if self.must_keep(instance) => self.retain_for_volumes(instance),
            None if instance.phase() == InstancePhase::Draining => {
                self.set_phase(instance, InstancePhase::Destroying, &instance.reason);
            }
            None => self.set_phase(instance, InstancePhase::Destroying, "its node was removed"),
            Some(node) if !node.is_quarantined => return false,
            Some(node) if node.manager.is_some() => {
                if instance.phase() == InstancePhase::Draining {
                    return false;
                }
                self.set_phase(instance, InstancePhase::Draining, "its node is in quarantine");
            }
            Some(_) if self.must_keep(instance) => self.retain_for_volumes(instance),
            Some(_) if self.group.removing => self.remove_worker(instance),
            // The machine is evidence.
            Some(_) => self.retain(
                instance,
                "its node is in quarantine; `bulkhead node rm` releases the machine",
            ),
        }
        true
    }

    fn advance_starting(&mut self, instance: &Instance) {
        if instance.template != *self.goal.template() {
            return self.cancel(instance);
        }
        let Some(problem) = self.goal.health_problem(instance) else {
            if instance.healthy_since == 0 {
                self.track_health(instance);
            } else if self.has_elapsed(instance.healthy_since, self.goal.policy.monitor_ms) {
                self.set_phase(instance, InstancePhase::Ready, "");
                (self.group.failures, self.group.retry_at) = (0, 0);
                if self.goal.update_state() == UpdateState::Unspecified {
                    self.group.last_error.clear();
                }
            }
            return;
        };
        let has_stopped = match machine_state(instance) {
            MachineState::Gone => true,
            MachineState::Stopped => self.has_elapsed(instance.started_at, START_GRACE_MS),
            MachineState::Running | MachineState::Unspecified => false,
        };
        let timeout_ms = self.goal.spec.join_timeout_ms;
        if has_stopped {
            self.fail(instance, "its machine stopped before it became healthy");
        } else if self.has_elapsed(instance.started_at, timeout_ms) && !is_injected(PlannerBug::NeverTimesOut)
        {
            self.fail(instance, &format!("{problem} after {}s", timeout_ms / 1_000));
        } else {
            if provider_error(instance).is_some() {
                self.wait_for_provider(instance, "create");
            }
            self.track_health(instance);
        }
    }

    fn track_health(&mut self, instance: &Instance) {
        let is_healthy = self.goal.health_problem(instance).is_none();
        if is_healthy != (instance.healthy_since != 0) {
            let healthy_since = if is_healthy { self.goal.now_ms } else { 0 };
            self.actions.push(GroupAction::UpdateInstance(Box::new(Instance {
                healthy_since,
                ..instance.clone()
            })));
        }
    }

    /// Gives up a new instance, delays the next one, and applies the failure action of an update.
    fn fail(&mut self, instance: &Instance, problem: &str) {
        let now_ms = self.goal.now_ms;
        let reason = match provider_error(instance) {
            Some(error) => format!("{problem}; the provider reports: {error}"),
            None => problem.to_owned(),
        };
        self.retire(instance, &reason);
        let message = format!("{}{reason}", error_prefix(instance));
        let is_fault_of_update = self.goal.update_state() == UpdateState::Updating
            && !is_outdated(&self.group, instance)
            && self.group.previous_template.is_some();
        if let Some(status) = self.group.update.as_mut().filter(|_| is_fault_of_update) {
            let rolls_back =
                self.goal.policy.failure_action() == FailureAction::Rollback && !status.is_rollback;
            status.set_state(UpdateState::Paused);
            status.since = now_ms;
            if rolls_back && let Ok(group) = rollback(&self.group, now_ms) {
                self.group = group;
            }
            self.group
                .update
                .get_or_insert_default()
                .message
                .clone_from(&message);
        }
        self.group.last_error = message;
        self.count_failure(instance);
    }

    /// Counts a failed attempt, and delays the next one. Instances that have started together are one attempt.
    ///
    /// `retry_at` is set after any failure, counted or not, and marks the group as failing until an instance is ready.
    fn count_failure(&mut self, instance: &Instance) {
        let group = &mut self.group;
        let last_failed_at = group.retry_at.saturating_sub_unsigned(backoff_ms(group.failures));
        // An attempt without a machine costs nothing, so a group outlasts an exhausted quota or an outage of its cloud.
        // It must not move `last_failed_at` either, which would hide the failed machines of its batch.
        let had_machine =
            machine_state(instance) != MachineState::Unspecified || !instance.node_id.is_empty();
        if group.failures > 0 && (!had_machine || instance.started_at <= last_failed_at) {
            return;
        }
        group.failures = group.failures.saturating_add(u32::from(had_machine));
        group.retry_at = self
            .goal
            .now_ms
            .saturating_add_unsigned(backoff_ms(group.failures));
    }

    /// Gives up a new instance that the group no longer needs.
    pub(super) fn cancel(&mut self, instance: &Instance) {
        if instance.phase() == InstancePhase::Pending {
            // A provider claims an instance before it creates the machine.
            self.delete(instance);
        } else {
            self.retire(instance, "the group no longer needs it");
        }
    }

    /// Starts the removal of an instance that has a machine.
    pub(super) fn retire(&mut self, instance: &Instance, reason: &str) {
        if instance.node_id.is_empty() && self.awaits_report(instance) {
            // It may have joined in the part of the history that the cluster has lost.
            return self.retain_until_report(instance);
        }
        let phase = if instance.node_id.is_empty() {
            InstancePhase::Destroying
        } else {
            InstancePhase::Draining
        };
        self.set_phase(instance, phase, reason);
    }

    fn advance_retained(&mut self, instance: &Instance) {
        let worker = self.goal.cluster.worker_of(instance);
        // A returning worker can report its volumes before the leader has recorded that it is ready.
        let may_return = worker.is_some() && machine_state(instance) == MachineState::Running;
        let is_replaced = self.goal.in_phases(&[InstancePhase::Ready]).len() >= self.goal.size();
        if worker.is_some_and(|node| node.is_ready()) {
            // If it has been replaced, the group now has a surplus and drains an instance.
            self.set_phase(instance, InstancePhase::Ready, "");
        } else if self.must_keep(instance) {
            self.retain_for_volumes(instance);
        } else if may_return && !is_replaced && !self.goal.policy.stop_first {
            self.retain(instance, "its node may return before its replacement is ready");
        } else {
            self.retire(instance, "its node is down, and it has no volumes to keep");
        }
    }

    /// Returns whether destroying the instance could destroy the only copy of a volume.
    pub(super) fn must_keep(&self, instance: &Instance) -> bool {
        let has_volumes = !self.goal.cluster.volumes_of(instance).is_empty();
        (has_volumes || self.awaits_report(instance)) && !is_injected(PlannerBug::IgnoresVolumes)
    }

    /// Returns whether the instance may hold volumes that the cluster does not know. The wait for its report also ends
    /// if the machine is gone, or if an administrator has removed its node.
    pub(super) fn awaits_report(&self, instance: &Instance) -> bool {
        let cluster = self.goal.cluster;
        cluster.unreported_instances.contains(&instance.id)
            && machine_state(instance) != MachineState::Gone
            && (instance.worker_id().is_empty() || cluster.worker_of(instance).is_some())
    }

    fn retain_until_report(&mut self, instance: &Instance) {
        let name = &instance.name;
        let release = if instance.worker_id().is_empty() {
            "destroy its machine yourself".to_owned()
        } else {
            format!("run `bulkhead node rm --force {name}`")
        };
        let reason =
            format!("it may hold volumes that the cluster does not know; to discard them, {release}");
        self.retain(instance, &reason);
        if self.group.removing {
            self.wait_for(format!("{name} to return: {reason}"));
        }
    }

    pub(super) fn retain_for_volumes(&mut self, instance: &Instance) {
        if self.awaits_report(instance) {
            return self.retain_until_report(instance);
        }
        let volumes = volume_names(&self.goal.cluster.volumes_of(instance));
        self.retain(instance, &format!("its node is unavailable, and holds {volumes}"));
        if self.group.removing {
            self.wait_for(format!(
                "{} to return, or a `bulkhead volume rm` of {volumes}",
                instance.name
            ));
        }
    }

    fn retain(&mut self, instance: &Instance, reason: &str) {
        if instance.phase() == InstancePhase::Draining {
            self.end_drain(instance);
        }
        if instance.phase() != InstancePhase::Retained || instance.reason != reason {
            self.set_phase(instance, InstancePhase::Retained, reason);
        }
    }

    /// Cancels the moves of the instance's volumes, and lets its node run tasks again.
    pub(super) fn end_drain(&mut self, instance: &Instance) {
        let cluster = self.goal.cluster;
        for volume in cluster.volumes_of(instance) {
            if volume.pending_move.is_some() {
                self.actions.push(GroupAction::MoveVolume {
                    volume_id: volume.id.clone(),
                    destination: None,
                });
            }
        }
        if cluster
            .worker_of(instance)
            .is_some_and(|node| !node.is_quarantined)
        {
            self.set_availability(instance, Availability::Active);
        }
    }

    fn advance_destroying(&mut self, instance: &Instance) {
        let Some(machine) = instance
            .machine
            .as_ref()
            .filter(|machine| machine.state() == MachineState::Gone)
        else {
            return self.wait_for_provider(instance, "destroy");
        };
        if !machine.console.is_empty() && self.group.last_error.starts_with(&error_prefix(instance)) {
            let console = printable_lines(machine.console.trim_end());
            self.group.last_error = format!("{}\nconsole output:\n{console}", self.group.last_error);
        }
        self.delete(instance);
    }

    fn delete(&mut self, instance: &Instance) {
        self.actions.push(GroupAction::DeleteInstance {
            instance_id: instance.id.clone(),
        });
    }

    fn wait_for_provider(&mut self, instance: &Instance, verb: &str) {
        let provider = instance
            .template
            .as_ref()
            .map_or("", |template| &template.provider);
        let what = format!("provider {provider} to {verb} {}", instance.name);
        match provider_error(instance) {
            Some(error) => self.wait_for(format!("{what}: {error}")),
            None if self.has_elapsed(instance.phase_since, REPORT_DELAY_MS) => self.wait_for(what),
            None => {}
        }
    }
}

fn backoff_ms(failures: u32) -> u64 {
    INITIAL_BACKOFF_MS << (failures.clamp(1, MAX_FAILED_ATTEMPTS - 1) - 1)
}

fn provider_error(instance: &Instance) -> Option<String> {
    let machine = instance
        .machine
        .as_ref()
        .filter(|machine| !machine.error.is_empty())?;
    Some(printable(&machine.error))
}

fn error_prefix(instance: &Instance) -> String {
    format!("instance {} failed: ", instance.name)
}
