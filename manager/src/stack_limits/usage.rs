//! The stack limits that apply to the sum of all services of a stack. All sums saturate instead of
//! overflowing.

use std::collections::BTreeMap;

use bulkhead_proto::constraint::{PlacementConstraint, TaskSecretAccess};
use bulkhead_proto::wire::{DesiredState, Node, Resources, Service, ServiceSpec, StackLimits, Task};
use bulkhead_raft::state::State;

use super::{ReturningSpecs, SpecChanges, StackLimitRule, StackLimitViolation, desired_spec};
use crate::queries::is_on_down_node;

/// A resource, such as memory or CPU, whose total use an administrator can limit for a stack.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LimitedResource {
    Memory,
    Cpu,
    Replicas,
}

impl LimitedResource {
    pub(super) const ALL: [Self; 3] = [Self::Memory, Self::Cpu, Self::Replicas];

    pub(super) fn rule(self) -> StackLimitRule {
        match self {
            Self::Memory => StackLimitRule::Memory,
            Self::Cpu => StackLimitRule::Cpus,
            Self::Replicas => StackLimitRule::Replicas,
        }
    }

    pub(super) fn limit(self, limits: &StackLimits) -> Option<u64> {
        match self {
            Self::Memory => limits.memory_bytes,
            Self::Cpu => limits.cpu_millis,
            Self::Replicas => limits.replicas,
        }
    }

    /// Returns the maximum amount of this resource that one task of `spec` can use, or `None` if the spec
    /// sets no limit.
    pub(super) fn per_task(self, spec: &ServiceSpec) -> Option<u64> {
        let amount = |resources: Resources| match self {
            Self::Memory => resources.memory_bytes,
            Self::Cpu => resources.cpu_millis,
            Self::Replicas => 1,
        };
        let limits = [spec.limit, spec.default_limit].map(Option::unwrap_or_default);
        limits.into_iter().map(amount).find(|amount| *amount > 0)
    }

    /// Returns the maximum amount of this resource that all replicas of `spec` can use together.
    pub(super) fn needed(self, state: &State, spec: &ServiceSpec) -> u64 {
        replica_count(state, spec).saturating_mul(self.per_task(spec).unwrap_or(0))
    }

    /// Returns the total amount of this resource that a stack's `services` use after `changes`.
    ///
    /// If a service's running tasks use more than its current spec needs, the higher amount counts. Otherwise
    /// a paused update or a long stop grace period would free a share of the limit that is still in use.
    pub(super) fn total(
        self,
        state: &State,
        services: &BTreeMap<&str, &Service>,
        changes: &SpecChanges<'_>,
    ) -> u64 {
        self.total_with_returning(state, services, changes, &ReturningSpecs::new())
    }

    /// Like [`Self::total`], but the replicas that the `returning` specs replace do not count. The failed deployment was
    /// allowed the same overlap.
    pub(super) fn total_with_returning(
        self,
        state: &State,
        services: &BTreeMap<&str, &Service>,
        changes: &SpecChanges<'_>,
        returning: &ReturningSpecs<'_>,
    ) -> u64 {
        let needed = |spec: Option<&ServiceSpec>| spec.map_or(0, |spec| self.needed(state, spec));
        let existing = services.iter().map(|(name, &service)| {
            let (replicas, one_offs) = self.held(state, service);
            if let Some(spec) = returning.get(*name) {
                return self.needed(state, spec).saturating_add(one_offs);
            }
            let before = needed(desired_spec(service));
            let after = changes.get(name).map_or(before, |spec| needed(*spec));
            match replicas.saturating_add(one_offs) {
                held if held > before => after.max(held),
                _ => after,
            }
        });
        let created = changes.iter().filter(|(name, _)| !services.contains_key(*name));
        let created = created.map(|(_, spec)| needed(*spec));
        existing.chain(created).fold(0, u64::saturating_add)
    }

    /// Returns the amount of this resource that the replicas and the one-off tasks of `service` hold. A replica counts once, even
    /// while its old and its new task both exist.
    ///
    /// A task that is pending or has exited counts until it is told to stop, because its spec can still run.
    fn held(self, state: &State, service: &Service) -> (u64, u64) {
        let is_placed =
            |task: &Task| task.is_live() && !task.node_id.is_empty() && !is_on_down_node(state, task);
        let is_counted = |task: &&Task| task.desired() <= DesiredState::Running || is_placed(task);
        let mut slots: BTreeMap<u32, u64> = BTreeMap::new();
        let mut one_offs = 0_u64;
        for task in state.users_of::<Task>(service).filter(is_counted) {
            let amount = service
                .spec(task.spec_version)
                .and_then(|spec| self.per_task(spec));
            if !task.is_one_off() {
                let largest = slots.entry(task.slot).or_default();
                *largest = amount.unwrap_or(0).max(*largest);
            } else if self != Self::Replicas {
                one_offs = one_offs.saturating_add(amount.unwrap_or(0));
            }
        }
        (slots.into_values().fold(0, u64::saturating_add), one_offs)
    }

    /// Returns a violation if the stack has a limit for this resource, and `total` exceeds it.
    pub(super) fn violation(
        self,
        limits: &StackLimits,
        total: impl FnOnce() -> u64,
    ) -> Option<StackLimitViolation> {
        let (limit, total) = (self.limit(limits)?, total());
        (total > limit).then(|| StackLimitViolation {
            service: String::new(),
            rule: self.rule(),
            sufficient_value: None,
            detail: format!(
                "its services and their remaining tasks need {}, and the limit is {}",
                self.format(total, limit),
                self.format(limit, limit)
            ),
        })
    }

    fn format(self, amount: u64, limit: u64) -> String {
        match self {
            Self::Memory => format_bytes(amount, limit),
            Self::Cpu => format!("{} CPUs", amount as f64 / 1_000.0),
            Self::Replicas => format!("{amount} replicas"),
        }
    }
}

/// Formats `bytes` in the unit of `limit`. Rounds up, so that an excess stays visible.
pub(super) fn format_bytes(bytes: u64, limit: u64) -> String {
    if limit.is_multiple_of(1 << 20) {
        format!("{} MiB", bytes.div_ceil(1 << 20))
    } else {
        format!("{bytes} bytes")
    }
}

/// Returns the number of replicas of `spec`. A global service has one for each worker that meets its constraints, even
/// if that worker is unavailable now.
pub(crate) fn replica_count(state: &State, spec: &ServiceSpec) -> u64 {
    if !spec.global {
        return spec.replicas.into();
    }
    let constraints = spec.constraints.iter();
    let constraints: Vec<_> = constraints.flat_map(PlacementConstraint::try_from).collect();
    let is_eligible = |node: &&Node| {
        let is_met =
            |constraint: &PlacementConstraint| constraint.is_satisfied_by(node, TaskSecretAccess::NoSecrets);
        node.role().runs_tasks() && constraints.iter().all(is_met)
    };
    state.nodes().filter(is_eligible).count() as u64
}
