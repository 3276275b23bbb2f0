//! Decides whether changes to the services of a stack stay within the limits that an administrator has set.
//!
//! Every request and every automatic rollback goes through the same check. A stack can be above its limits, because
//! lowering a limit stops nothing. Its services may then shrink or stay as they are, but may not grow.

pub(crate) mod disk;
pub(crate) mod locks;
pub(crate) mod routes;
mod rules;
mod size;
#[cfg(test)]
mod tests;
mod usage;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use bulkhead_proto::Code;
use bulkhead_proto::constraint::{self, PlacementConstraint, TaskSecretAccess};
use bulkhead_proto::limits::DEFAULT_STACK_REPLICAS;
use bulkhead_proto::object::current_spec;
use bulkhead_proto::spec::task_template;
use bulkhead_proto::wire::{
    HostPatterns, Node, PortRange, PortRanges, Sandbox, Service, ServiceSpec, Stack, StackLimits, StackUsage,
};
use bulkhead_raft::state::State;
use tonic::Status;

pub(crate) use self::size::{MAX_STACK_BYTES, check_quota, growing_stacks, oversized_stack};
use self::usage::LimitedResource;
pub(crate) use self::usage::replica_count;

/// A kind of limit that an administrator can set on a stack, such as its total memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StackLimitRule {
    Memory,
    Cpus,
    Disk,
    Replicas,
    Ports,
    Hosts,
    Egress,
    Sandbox,
    MaxPriority,
    Constraint,
}

impl StackLimitRule {
    /// Returns the name of this stack limit, which is also its flag in `bulkhead stack limit`.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Memory => "memory",
            Self::Cpus => "cpus",
            Self::Disk => "disk",
            Self::Replicas => "replicas",
            Self::Ports => "ports",
            Self::Hosts => "hosts",
            Self::Egress => "egress",
            Self::Sandbox => "sandbox",
            Self::MaxPriority => "max-priority",
            Self::Constraint => "constraint",
        }
    }
}

/// A limit that a stack or one of its services exceeds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct StackLimitViolation {
    /// The name of the service that exceeds the limit, or empty if the stack's total is too high.
    pub(crate) service: String,
    pub(crate) rule: StackLimitRule,
    pub(crate) detail: String,
    /// A value of the limit that would allow the service, if one is known.
    sufficient_value: Option<String>,
}

impl fmt::Display for StackLimitViolation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "the stack's limit '{}' is exceeded: {}",
            self.rule.name(),
            self.detail
        )
    }
}

pub(crate) fn violation_error(stack: &str, violation: &StackLimitViolation) -> Status {
    let flag = violation.rule.name();
    let value = violation.sufficient_value.as_deref().unwrap_or("VALUE");
    Code::StackLimit.to_status(
        violation.to_string(),
        format!("stay within the limit, or ask an administrator to run: bulkhead stack limit {stack} --{flag} {value}"),
    )
}

/// The scope of the deploy permission of the user who changes a stack: specific stacks, or the whole cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DeployPermissionScope {
    /// The user may deploy only to specific stacks. Such a user cannot set a service priority above 0, exceed
    /// [`DEFAULT_STACK_REPLICAS`] or claim a new port or host name, unless the stack's limits allow it.
    Stack,
    /// The user may deploy to every stack in the cluster.
    Cluster,
}

/// The new specs of the changed services of one stack, keyed by service name. `None` means that the service
/// is removed.
pub(crate) type SpecChanges<'a> = BTreeMap<&'a str, Option<&'a ServiceSpec>>;

/// The specs that the services of a failed deployment get together, keyed by service name.
pub(crate) type ReturningSpecs<'a> = BTreeMap<&'a str, &'a ServiceSpec>;

/// Returns the resource limits of `stack` that `changes` violate. `state` must be the unfiltered cluster
/// state.
pub(crate) fn check(
    state: &State,
    stack: &str,
    changes: &SpecChanges<'_>,
    scope: DeployPermissionScope,
) -> Vec<StackLimitViolation> {
    check_with_returning(state, stack, changes, &ReturningSpecs::new(), scope)
}

fn check_with_returning(
    state: &State,
    stack: &str,
    changes: &SpecChanges<'_>,
    returning: &ReturningSpecs<'_>,
    scope: DeployPermissionScope,
) -> Vec<StackLimitViolation> {
    let mut limits = limits_of(state, stack).cloned().unwrap_or_default();
    if scope == DeployPermissionScope::Stack {
        limits.max_priority.get_or_insert(0);
        limits.replicas.get_or_insert(DEFAULT_STACK_REPLICAS);
    }
    let services = services_of(state, stack);
    let default_ports = (scope == DeployPermissionScope::Stack && limits.ports.is_none())
        .then(|| published_ports(services.values().copied().filter_map(desired_spec)));
    // A route changes no task, so only new ones are checked.
    let allowed_hosts = limits.hosts.take().or_else(|| {
        let routes = services
            .values()
            .copied()
            .filter_map(desired_spec)
            .flat_map(|spec| &spec.ingress);
        let patterns = BTreeSet::from_iter(routes.map(|route| route.host.clone()))
            .into_iter()
            .collect();
        (scope == DeployPermissionScope::Stack).then_some(HostPatterns { patterns })
    });
    let updates = changes.iter().filter_map(|(name, new)| {
        let old = services.get(name).copied().and_then(desired_spec);
        Some((old, (*new)?))
    });
    let mut violations = Vec::new();
    for (old, new) in updates.clone() {
        let adds_no_task = old.is_some_and(|old| {
            task_template(old) == task_template(new) && replica_count(state, new) <= replica_count(state, old)
        });
        if let Some(allowed) = &allowed_hosts {
            violations.extend(rules::host_violation(allowed, new, old));
        }
        let raises_priority = old.is_some_and(|old| new.priority > old.priority);
        if !adds_no_task || raises_priority {
            violations.extend(rules::violations(&limits, new));
            if let Some(allowed) = &default_ports {
                violations.extend(rules::port_violations(allowed, new));
            }
        }
    }
    for resource in LimitedResource::ALL {
        let needed = |spec: &ServiceSpec| resource.needed(state, spec);
        if updates
            .clone()
            .any(|(old, new)| needed(new) > old.map_or(0, needed))
        {
            violations.extend(resource.violation(&limits, || {
                resource.total_with_returning(state, &services, changes, returning)
            }));
        }
    }
    violations
}

/// Returns the stack limits that a service's automatic rollback would violate. The spec `rollback` has an
/// older task template, and the service's current priority and number of replicas.
pub(crate) fn check_rollback(
    state: &State,
    rollback: &ServiceSpec,
    returning: &ReturningSpecs<'_>,
) -> Vec<StackLimitViolation> {
    if rollback.stack.is_empty() {
        return Vec::new();
    }
    let changes = SpecChanges::from([(rollback.name.as_str(), Some(rollback))]);
    let mut violations = check_with_returning(
        state,
        &rollback.stack,
        &changes,
        returning,
        DeployPermissionScope::Cluster,
    );
    violations.extend(disk::unlimited_mount(state, &[], rollback));
    violations
}

/// Returns whether a total of `stack` is above its limit once services have the `returning` specs.
pub(crate) fn lacks_room(state: &State, stack: &str, returning: &ReturningSpecs<'_>) -> bool {
    let Some(limits) = limits_of(state, stack) else {
        return false;
    };
    let services = services_of(state, stack);
    LimitedResource::ALL.into_iter().any(|resource| {
        let total = || resource.total_with_returning(state, &services, &SpecChanges::new(), returning);
        resource.violation(limits, total).is_some()
    })
}

/// Returns a limit of its stack that a one-off task of `spec` would violate. `state` must be the unfiltered cluster state.
pub(crate) fn check_one_off(state: &State, spec: &ServiceSpec) -> Option<StackLimitViolation> {
    let limits = limits_of(state, &spec.stack)?;
    let services = services_of(state, &spec.stack);
    let exceeded = [LimitedResource::Memory, LimitedResource::Cpu]
        .into_iter()
        .find_map(|resource| {
            resource.violation(limits, || {
                let used = resource.total(state, &services, &SpecChanges::new());
                used.saturating_add(resource.per_task(spec).unwrap_or(0))
            })
        });
    exceeded.or_else(|| rules::violations(limits, spec).into_iter().next())
}

/// Returns the resources that the services of `stack` use now, and the stack limits that they exceed.
pub(crate) fn report(state: &State, stack: &Stack) -> (StackUsage, Vec<StackLimitViolation>) {
    let limits = stack.limits.clone().unwrap_or_default();
    let services = services_of(state, &stack.name);
    let total = |resource: LimitedResource| resource.total(state, &services, &SpecChanges::new());
    let usage = StackUsage {
        memory_bytes: total(LimitedResource::Memory),
        cpu_millis: total(LimitedResource::Cpu),
        replicas: total(LimitedResource::Replicas),
        disk_bytes: disk::used_bytes(state, &stack.name, &[]),
    };
    let totals = LimitedResource::ALL.map(|resource| resource.violation(&limits, || total(resource)));
    let specs = services.values().copied().filter_map(desired_spec);
    let of_services = specs.flat_map(|spec| {
        let of_mounts = disk::unlimited_mount(state, &[], spec);
        rules::violations(&limits, spec).into_iter().chain(of_mounts)
    });
    let of_disk = disk::total_violation(state, &stack.name, usage.disk_bytes);
    let of_totals = totals.into_iter().flatten().chain(of_disk);
    (usage, of_totals.chain(of_services).collect())
}

/// Returns the violation if `node` does not meet a placement constraint in the limits of `stack`.
pub(crate) fn check_node(state: &State, stack: &str, node: &Node) -> Option<StackLimitViolation> {
    let is_met =
        |constraint: PlacementConstraint| constraint.is_satisfied_by(node, TaskSecretAccess::NoSecrets);
    let mut required = limits_of(state, stack)?.constraints.iter();
    let unmet = required.find(|required| !PlacementConstraint::try_from(*required).is_ok_and(is_met))?;
    Some(StackLimitViolation {
        service: String::new(),
        rule: StackLimitRule::Constraint,
        sufficient_value: None,
        detail: format!(
            "node {} does not meet the constraint {}",
            node.name,
            constraint::text(unmet)
        ),
    })
}

/// Adds to `spec` the placement constraints and the sandbox profile that the stack's limits require. A
/// service that is only being scaled down is left unchanged, because the additions would replace its tasks.
pub(crate) fn add_required_settings(state: &State, spec: &mut ServiceSpec, current: Option<&ServiceSpec>) {
    let Some(limits) = limits_of(state, &spec.stack) else {
        return;
    };
    let is_scaled_down = current.is_some_and(|current| {
        let comparable = ServiceSpec {
            default_limit: current.default_limit,
            exact_ulimits: current.exact_ulimits,
            ..spec.clone()
        };
        spec.replicas < current.replicas && task_template(&comparable) == task_template(current)
    });
    if is_scaled_down {
        return;
    }
    for constraint in &limits.constraints {
        if !spec.constraints.contains(constraint) {
            spec.constraints.push(constraint.clone());
        }
    }
    // Added capabilities ask for the baseline sandbox, which `check` then reports.
    let has_no_preference = spec.sandbox() == Sandbox::Unspecified && spec.capabilities_added.is_empty();
    if limits.sandbox() == Sandbox::Restricted && has_no_preference {
        spec.set_sandbox(Sandbox::Restricted);
    }
}

/// Returns the ports that these services publish, with one range for each port number.
pub(crate) fn published_ports<'a>(specs: impl Iterator<Item = &'a ServiceSpec>) -> PortRanges {
    let ports: BTreeSet<u32> = specs.flat_map(|spec| &spec.ports).map(|port| port.host).collect();
    let ranges = ports.into_iter().map(|port| PortRange {
        first: port,
        last: port,
    });
    PortRanges {
        ranges: ranges.collect(),
    }
}

/// Returns the limits that an administrator has set for `stack`.
pub(crate) fn limits_of<'a>(state: &'a State, stack: &str) -> Option<&'a StackLimits> {
    state.named::<Stack>(stack)?.limits.as_ref()
}

/// Returns the services of `stack` by name, including those that are being removed.
fn services_of<'a>(state: &'a State, stack: &str) -> BTreeMap<&'a str, &'a Service> {
    let of_stack = |service: &'a Service| {
        let spec = current_spec(service).filter(|spec| spec.stack == stack)?;
        Some((&*spec.name, service))
    };
    state.services().filter_map(of_stack).collect()
}

/// Returns the spec of a service, unless the service is being removed.
pub(crate) fn desired_spec(service: &Service) -> Option<&ServiceSpec> {
    current_spec(service).filter(|_| !service.removing)
}
