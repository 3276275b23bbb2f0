//! Stores the limits of a stack, and applies them to each plan before it is committed.

use std::collections::BTreeMap;

use bulkhead_proto::constraint::{NodeAttribute, PlacementConstraint};
use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::ingress::{ANY_HOST, host_matches, normalize_host};
use bulkhead_proto::permission::{Permission, UserAccess};
use bulkhead_proto::spec::validate::PRIORITY_RANGE;
use bulkhead_proto::wire::change::Change as Step;
use bulkhead_proto::wire::{Change, ListItem, Sandbox, Service, SetStackLimitsRequest, Stack, StackLimits};
use bulkhead_proto::{Code, limits, selector};
use bulkhead_raft::state::State;
use tonic::Status;

use crate::api::control::change::{PlannedTransaction, conflict_error};
use crate::api::control::check;
use crate::api::control::object::{StateObject as _, current_spec};
use crate::api::control::workloads::stacks::{MAX_PROBLEMS, to_problem};
use crate::ownership::assigned_ports::newly_assigned;
use crate::ownership::hosts::{claimed_hosts, is_site_port};
use crate::ownership::ports::claimed_ports;
use crate::plan::written;
use crate::stack_limits::locks::{Lock, LockMode, LockSet};
use crate::stack_limits::{
    self, DeployPermissionScope, SpecChanges, StackLimitViolation, desired_spec, violation_error,
};
use crate::status_error::about;

/// Plans to replace the limits of a stack. The stack need not have services yet.
pub(crate) fn set(state: &State, request: &SetStackLimitsRequest) -> Result<PlannedTransaction, Status> {
    selector::validate_name(&request.stack).map_err(|error| check::bad_name(&error))?;
    let old = state.named::<Stack>(&request.stack);
    let limits = request.limits.clone();
    let limits = limits.filter(|limits| *limits != StackLimits::default());
    limits.iter().try_for_each(validate)?;
    if limits.as_ref().is_some_and(|limits| limits.disk_bytes.is_some()) {
        GatedFeature::DiskLimits.require(crate::queries::feature_version(state))?;
    }
    if let Some(hosts) = limits.as_ref().and_then(|limits| limits.hosts.as_ref()) {
        GatedFeature::IngressRoutes.require(crate::queries::feature_version(state))?;
        validate_hosts(&hosts.patterns)?;
    }
    if old.and_then(|old| old.limits.as_ref()) == limits.as_ref() {
        return Ok(old.map(PlannedTransaction::done).unwrap_or_default());
    }
    if old.map_or(0, Stack::version) != request.version {
        return Err(conflict_error(&format!("stack {}", request.stack)));
    }
    Ok(match old {
        Some(old) if limits.is_none() => PlannedTransaction::done(old).unless_changed(old).delete(old),
        Some(old) => PlannedTransaction::edit(old, |stack| stack.limits = limits),
        None => {
            let key = Lock::Limits.key(&request.stack);
            PlannedTransaction::about(key.id()).create(Stack {
                meta: None,
                id: key.id().to_vec(),
                name: request.stack.clone(),
                limits,
            })
        }
    })
}

fn validate_hosts(patterns: &[String]) -> Result<(), Status> {
    if patterns.len() > limits::MAX_SPEC_LIST_ENTRIES {
        let why = format!("at most {} host names are allowed", limits::MAX_SPEC_LIST_ENTRIES);
        return Err(check::over_limit("hosts", &why));
    }
    let is_valid = |pattern: &String| pattern == ANY_HOST || normalize_host(pattern).as_ref() == Ok(pattern);
    if !patterns.iter().all(is_valid) {
        return Err(check::invalid(
            "hosts",
            "each must be a host name in lowercase, like *.example.com",
        ));
    }
    Ok(())
}

fn validate(limits: &StackLimits) -> Result<(), Status> {
    let ranges = limits.ports.as_ref().map_or(&[][..], |ports| &ports.ranges);
    if ranges.len().max(limits.constraints.len()) > limits::MAX_SPEC_LIST_ENTRIES {
        let why = format!(
            "at most {} port ranges and constraints are allowed",
            limits::MAX_SPEC_LIST_ENTRIES
        );
        return Err(check::over_limit("limits", &why));
    }
    if let Some(range) = ranges.iter().find(|range| !range.is_valid()) {
        return Err(check::invalid(
            "ports",
            &format!("{range} is not a range of ports from 1 to 65535"),
        ));
    }
    if Sandbox::try_from(limits.sandbox).is_err() {
        return Err(check::invalid("sandbox", "unknown sandbox profile"));
    }
    if limits
        .max_priority
        .is_some_and(|priority| !PRIORITY_RANGE.contains(&priority))
    {
        return Err(check::invalid(
            "max_priority",
            "a priority must be from -1000 to 1000",
        ));
    }
    for constraint in &limits.constraints {
        let constraint = PlacementConstraint::try_from(constraint);
        let constraint = constraint.map_err(|error| check::invalid("constraints", &error.to_string()))?;
        if constraint.attribute == NodeAttribute::Hostname {
            let why = "a node reports its own hostname, so use node.id or node.labels to confine a stack";
            return Err(check::invalid("constraints", why));
        }
    }
    Ok(())
}

/// Checks that `plan` stays within the resource limits of each stack that it changes. Returns the plan with
/// preconditions that keep this true until it is committed.
///
/// Two plans conflict if one takes a [`Lock`] exclusively that the other takes too. The second is then checked again against
/// the result of the first. An administrator takes only locks that the ordinary writes of a deployer do not take exclusively.
pub(crate) fn enforce(
    state: &State,
    access: &UserAccess,
    plan: PlannedTransaction,
) -> Result<PlannedTransaction, Status> {
    if let Some(violation) = violations(state, access, &plan.changes).into_iter().next() {
        return Err(match violation {
            (service, status) if service.is_empty() => status,
            (service, status) => about(&format!("service {service}"), &status),
        });
    }
    let mut stacks = changes_by_stack(&plan.changes);
    stacks.retain(|_, changes| changes.values().any(Option::is_some));
    let mut names = stack_limits::disk::growing_stacks(state.unrestricted(), &plan.changes);
    names.extend(stacks.into_keys());
    let is_confined = !access.allows(Permission::Deploy, "");
    if is_confined {
        names.extend(stack_limits::growing_stacks(state.unrestricted(), &plan.changes).into_keys());
    }
    let claimed = claimed_ports(state, &plan.changes);
    let mut locks = LockSet::new(state.unrestricted());
    for name in names {
        locks.take(name, Lock::Limits, LockMode::Shared);
        // The built-in limits apply only to confined deployers, so the requests of others need not conflict with each other.
        if is_confined || stack_limits::limits_of(state, name).is_some() {
            let lock = match access.allows(Permission::Admin, "") {
                true => Lock::Limits,
                false => Lock::Usage,
            };
            locks.take(name, lock, LockMode::Exclusive);
        }
        if is_confined && !claimed.is_empty() {
            locks.take(name, Lock::Ports, LockMode::Exclusive);
        }
    }
    let may_claim = |stack: &&Stack| {
        let allowed = stack.limits.as_ref().and_then(|limits| limits.ports.as_ref());
        allowed.is_some_and(|allowed| claimed.iter().any(|port| allowed.contains(*port)))
    };
    // The rivals of a confined deployer depend on the lock of its own stack. If it took theirs exclusively, it could make
    // their claims of any other port conflict.
    let mode = match is_confined {
        true => LockMode::Shared,
        false => LockMode::Exclusive,
    };
    for rival in state.all::<Stack>().filter(may_claim) {
        locks.take(&rival.name, Lock::Ports, mode);
    }
    let allows_hosts = |stack: &Stack| stack.limits.as_ref().is_some_and(|limits| limits.hosts.is_some());
    if claimed.iter().copied().any(is_site_port) {
        locks.take_sites(mode);
        for rival in site_rivals(state, &plan.changes) {
            locks.take(&rival.name, Lock::Ports, mode);
        }
    } else if written::<Stack>(&plan.changes).any(allows_hosts) {
        // A claim that is in progress does not know this rival.
        locks.take_sites(LockMode::Exclusive);
    }
    // Other users need no limit that contains the port, so they may have no lock in common yet.
    if !is_confined {
        for (number, _) in newly_assigned(state, &plan.changes)
            .into_iter()
            .flat_map(|(_, ports)| ports)
        {
            locks.take_assigned_port(number);
        }
    }
    Ok(plan.with_all(locks.into_changes()))
}

/// Returns the stacks whose deployers may add a route that conflicts with `changes`, which claim host names or the ports of the sites.
fn site_rivals<'a>(state: &'a State, changes: &[Change]) -> Vec<&'a Stack> {
    let hosts = claimed_hosts(state, changes);
    let is_rival = |stack: &&Stack| {
        let allowed = stack.limits.as_ref().and_then(|limits| limits.hosts.as_ref());
        allowed.is_some_and(|allowed| {
            let covers = |host: &str| allowed.patterns.iter().any(|pattern| host_matches(host, pattern));
            hosts.is_empty() || hosts.iter().any(|host| allowed.allows(host) || covers(host))
        })
    };
    state.all::<Stack>().filter(is_rival).collect()
}

/// Returns an error for each stack limit that `changes` violate, with the service's name if the violation
/// concerns a single service.
pub(crate) fn violations(state: &State, access: &UserAccess, changes: &[Change]) -> Vec<(String, Status)> {
    let scope = match access.allows(Permission::Deploy, "") {
        true => DeployPermissionScope::Cluster,
        false => DeployPermissionScope::Stack,
    };
    let mut errors = Vec::new();
    for (stack, changes) in changes_by_stack(changes) {
        for violation in stack_limits::check(state.unrestricted(), stack, &changes, scope) {
            errors.push((violation.service.clone(), violation_error(stack, &violation)));
        }
    }
    for (stack, violation) in stack_limits::disk::check(state.unrestricted(), changes, scope) {
        errors.push((violation.service.clone(), violation_error(&stack, &violation)));
    }
    if scope == DeployPermissionScope::Stack {
        let exceeded = stack_limits::routes::check(state.unrestricted(), changes);
        errors.extend(exceeded.into_iter().map(|error| (String::new(), error)));
    }
    if scope == DeployPermissionScope::Stack
        && let Some(stack) = stack_limits::oversized_stack(state.unrestricted(), changes)
    {
        let limit_mib = stack_limits::MAX_STACK_BYTES >> 20;
        let error = Code::OverLimit.to_status(
            format!(
                "the objects of stack {stack} would take more than {limit_mib} MiB of the cluster's state"
            ),
            "remove the configs, secrets, services and images that the stack no longer needs",
        );
        errors.push((String::new(), error));
    }
    if let Err(error) = stack_limits::check_quota(state.unrestricted(), state.object_bytes(), access, changes)
    {
        errors.push((String::new(), error));
    }
    errors
}

/// Returns the computed fields of a stack in a list response: the resources that its services use, and the
/// limits that they exceed.
pub(crate) fn summarize(state: &State, stack: &Stack) -> ListItem {
    let (usage, violations) = stack_limits::report(state.unrestricted(), stack);
    let violations = violations.iter().take(MAX_PROBLEMS);
    let problem = |violation: &StackLimitViolation| {
        to_problem(&violation.service, &violation_error(&stack.name, violation))
    };
    ListItem {
        usage: Some(usage),
        violations: violations.map(problem).collect(),
        ..ListItem::default()
    }
}

/// Returns the services that `changes` create or replace, grouped by stack. Services outside any stack are
/// omitted.
fn changes_by_stack(changes: &[Change]) -> BTreeMap<&str, SpecChanges<'_>> {
    let mut stacks: BTreeMap<&str, SpecChanges<'_>> = BTreeMap::new();
    for change in changes {
        if let Some(Step::Create(object) | Step::Replace(object)) = &change.change
            && let Some(service) = Service::of(object)
            && let Some(spec) = current_spec(service).filter(|spec| !spec.stack.is_empty())
        {
            stacks
                .entry(spec.stack.as_str())
                .or_default()
                .insert(spec.name.as_str(), desired_spec(service));
        }
    }
    stacks
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::{
        Grant, PortRange, PortRanges, PublishedPort, RejectionCode, RoleBinding, StackLock, Transaction,
        UserRole,
    };
    use bulkhead_raft::state::FEATURE_VERSION;
    use prost::Message as _;

    use super::*;
    use crate::api::control::testing::{apply_plan, assert_error, service, state};

    fn request(limits: StackLimits) -> SetStackLimitsRequest {
        SetStackLimitsRequest {
            stack: "shop".into(),
            limits: Some(limits),
            ..Default::default()
        }
    }

    fn limit_to_three_replicas(state: &mut State) {
        let limits = StackLimits {
            replicas: Some(3),
            ..Default::default()
        };
        let plan = set(state, &request(limits)).expect("valid limits");
        apply_plan(state, &[9; 16], plan);
    }

    /// Plans to create a service with two replicas.
    fn plan_service(state: &State, id: u8) -> Result<PlannedTransaction, Status> {
        let service = service(id, &format!("shop_s{id}"), 2, |spec| spec.stack = "shop".into());
        let plan = PlannedTransaction::default().with(Step::Create(service));
        enforce(state, &UserAccess::admin("root"), plan)
    }

    fn is_stale(state: &State, plan: PlannedTransaction) -> bool {
        let transaction = Transaction {
            feature_version: FEATURE_VERSION,
            preconditions: plan.preconditions,
            changes: plan.changes,
            ..Default::default()
        };
        let applied = state
            .clone()
            .apply(state.index() + 1, 1, &transaction.encode_to_vec());
        let rejection = applied.expect("a supported feature version").outcome.rejection;
        rejection.is_some_and(|rejection| rejection.code() == RejectionCode::Stale)
    }

    #[test]
    fn two_concurrent_requests_cannot_together_exceed_a_stack_limit() {
        let mut state = state([]);
        limit_to_three_replicas(&mut state);
        let [first, second] = [1, 2].map(|id| plan_service(&state, id).expect("each fits on its own"));
        apply_plan(&mut state, &[1; 16], first);
        assert!(is_stale(&state, second));
        let status = plan_service(&state, 2).expect_err("four replicas");
        assert_error(
            &status,
            Code::StackLimit,
            "'replicas'",
            "stack limit shop --replicas",
        );
    }

    #[test]
    fn disk_limit_needs_feature_version_2_and_holds_for_concurrent_requests() {
        let limits = request(StackLimits {
            disk_bytes: Some(3),
            ..Default::default()
        });
        let status = set(&crate::testing::objects::state_at_version(1, []), &limits).expect_err("too old");
        assert_error(&status, Code::Unsupported, "disk space", "--feature-version 2");

        let mut state = state([]);
        let plan = set(&state, &limits).expect("valid limits");
        apply_plan(&mut state, &[9; 16], plan);
        let plan_volume = |state: &State, id: u8| {
            let plan = PlannedTransaction::default().create(bulkhead_proto::wire::Volume {
                id: vec![id; 16],
                name: format!("shop_v{id}"),
                stack: "shop".into(),
                size_bytes: 2,
                ..Default::default()
            });
            enforce(state, &UserAccess::admin("root"), plan)
        };
        let [first, second] = [1, 2].map(|id| plan_volume(&state, id).expect("each fits on its own"));
        apply_plan(&mut state, &[1; 16], first);
        assert!(is_stale(&state, second));
        let status = plan_volume(&state, 2).expect_err("four bytes");
        assert_error(&status, Code::StackLimit, "'disk'", "stack limit shop --disk");
    }

    #[test]
    fn request_is_rechecked_if_stack_limits_were_added_while_it_was_in_progress() {
        let mut state = state([]);
        let plan = plan_service(&state, 1).expect("there are no limits");
        limit_to_three_replicas(&mut state);
        assert!(is_stale(&state, plan));
    }

    /// Returns a state in which the stacks `shop` and `blog` may publish any port.
    fn state_with_shared_ports() -> State {
        let mut state = state([]);
        for (request_id, stack) in [([8; 16], "shop"), ([9; 16], "blog")] {
            let request = SetStackLimitsRequest {
                stack: stack.into(),
                ..request(StackLimits {
                    ports: Some(PortRanges::all()),
                    ..Default::default()
                })
            };
            let plan = set(&state, &request).expect("valid limits");
            apply_plan(&mut state, &request_id, plan);
        }
        state
    }

    /// Plans to create a service of `stack` with these ports, as a deployer of `scope`.
    fn plan_ports(state: &State, id: u8, stack: &str, scope: &str, ports: &[u32]) -> PlannedTransaction {
        let service = service(id, &format!("{stack}_web"), 1, |spec| {
            spec.stack = stack.into();
            spec.ports.extend(ports.iter().map(|&host| PublishedPort {
                host,
                ..Default::default()
            }));
        });
        let access = UserAccess::new("ci", &[RoleBinding::new(UserRole::Deployer, scope)]);
        let plan = PlannedTransaction::default().with(Step::Create(service));
        enforce(state, &access, plan).expect("within the limits")
    }

    fn conflicts(state: &State, first: PlannedTransaction, second: PlannedTransaction) -> bool {
        let mut after = state.clone();
        apply_plan(&mut after, &[1; 16], first);
        is_stale(&after, second)
    }

    #[test]
    fn concurrent_claims_conflict_if_their_host_names_overlap_or_one_is_for_port_443() {
        let mut state = state([]);
        for (id, stack, host) in [
            (7, "shop", "*.a.test"),
            (8, "blog", "x.a.test"),
            (9, "wiki", "b.test"),
        ] {
            let hosts = Some(bulkhead_proto::wire::HostPatterns {
                patterns: vec![host.into()],
            });
            let request = SetStackLimitsRequest {
                stack: stack.into(),
                ..request(StackLimits {
                    hosts,
                    ..Default::default()
                })
            };
            let plan = set(&state, &request).expect("valid limits");
            apply_plan(&mut state, &[id; 16], plan);
        }
        let claim = |id: u8, (stack, scope, route): (&str, &str, &str)| {
            let Ok(route) = route.parse() else {
                return plan_ports(&state, id, stack, scope, &[443]);
            };
            let service = service(id, &format!("{stack}_web"), 1, |spec| {
                (spec.stack, spec.ingress) = (stack.into(), vec![route])
            });
            let access = UserAccess::new("ci", &[RoleBinding::new(UserRole::Deployer, scope)]);
            enforce(
                &state,
                &access,
                PlannedTransaction::default().with(Step::Create(service)),
            )
            .expect("within the limits")
        };
        let rivals = [
            ("shop", "shop", "*.a.test:80"),
            ("blog", "blog", "x.a.test:80"),
            ("one", "", "x.a.test:80"),
            ("two", "", "*.a.test:80"),
            ("proxy", "", "443"),
        ];
        for first in rivals {
            for second in rivals.into_iter().filter(|second| *second != first) {
                assert!(
                    conflicts(&state, claim(1, first), claim(2, second)),
                    "{first:?} {second:?}"
                );
            }
        }
        for unrelated in &rivals[..4] {
            assert!(!conflicts(
                &state,
                claim(1, ("wiki", "wiki", "b.test:80")),
                claim(2, *unrelated)
            ));
        }
    }

    #[test]
    fn deployer_cannot_publish_a_port_while_it_is_being_granted_or_published_by_another_stack() {
        let state = state_with_shared_ports();
        let own = || plan_ports(&state, 1, "shop", "shop", &[5432]);
        let others = || {
            let grant = PlannedTransaction::default().create(Grant {
                id: vec![3; 16],
                stack: "billing".into(),
                host_port: 5432,
                ..Default::default()
            });
            [
                enforce(&state, &UserAccess::admin("root"), grant).expect("a grant has no limits"),
                plan_ports(&state, 2, "billing", "", &[5432]),
                plan_ports(&state, 2, "blog", "blog", &[5432]),
            ]
        };
        assert_eq!(others().map(|other| conflicts(&state, own(), other)), [true; 3]);
        assert_eq!(others().map(|other| conflicts(&state, other, own())), [true; 3]);
    }

    #[test]
    fn concurrent_requests_of_a_confined_deployer_conflict_even_if_its_stack_has_no_limits() {
        let mut state = state([]);
        let plan = |state: &State, id: u8| {
            let service = service(id, &format!("shop_s{id}"), 1, |spec| spec.stack = "shop".into());
            let access = UserAccess::new("ci", &[RoleBinding::new(UserRole::Deployer, "shop")]);
            let plan = PlannedTransaction::default().with(Step::Create(service));
            enforce(state, &access, plan).expect("within the limits")
        };
        for id in [1, 2] {
            let (first, second) = (plan(&state, id), plan(&state, 9));
            apply_plan(&mut state, &[id; 16], first);
            assert!(is_stale(&state, second));
        }

        let [first, second] = [3, 4].map(|id| plan_service(&state, id).expect("there are no limits"));
        apply_plan(&mut state, &[3; 16], first);
        assert!(!is_stale(&state, second), "those of an administrator do not");
    }

    #[test]
    fn concurrent_configs_of_a_confined_deployer_are_checked_one_after_the_other() {
        let mut state = state([]);
        let access = UserAccess::new("ci", &[RoleBinding::new(UserRole::Deployer, "shop")]);
        let [first, second] = [1_u8, 2].map(|id| {
            let plan = PlannedTransaction::default().create(bulkhead_proto::wire::Config {
                id: vec![id; 16],
                name: format!("shop_c{id}"),
                stack: "shop".into(),
                value: vec![0; 1 << 10],
                ..Default::default()
            });
            enforce(&state, &access, plan).expect("each fits on its own")
        });
        apply_plan(&mut state, &[1; 16], first);
        assert!(is_stale(&state, second));
    }

    #[test]
    fn deployer_that_publishes_a_port_does_not_make_the_other_requests_of_a_stack_conflict() {
        let state = state_with_shared_ports();
        let claim = plan_ports(&state, 1, "blog", "blog", &[5432]);
        assert!(!conflicts(
            &state,
            claim,
            plan_ports(&state, 2, "shop", "shop", &[])
        ));
    }

    #[test]
    fn writes_of_a_deployer_make_neither_an_administrator_nor_a_claim_of_a_port_conflict() {
        let state = state_with_shared_ports();
        let restriction = SetStackLimitsRequest {
            version: state.named::<Stack>("shop").expect("it has limits").version(),
            ..request(StackLimits {
                replicas: Some(1),
                ..Default::default()
            })
        };
        for scope in ["shop", ""] {
            let mut after = state.clone();
            apply_plan(&mut after, &[1; 16], plan_ports(&state, 1, "shop", scope, &[]));
            let later_plans = [
                set(&state, &restriction).expect("valid limits"),
                set(&after, &restriction).expect("the limits have not changed"),
                plan_service(&state, 2).expect("within the limits"),
                plan_ports(&state, 2, "blog", "blog", &[5432]),
                plan_ports(&state, 2, "billing", "", &[5432]),
            ];
            assert_eq!(
                later_plans.map(|plan| is_stale(&after, plan)),
                [false; 5],
                "{scope}"
            );

            let write = || plan_ports(&state, 1, "shop", scope, &[]);
            assert!(conflicts(
                &state,
                set(&state, &restriction).expect("valid limits"),
                write()
            ));
            assert!(conflicts(
                &state,
                plan_service(&state, 2).expect("within the limits"),
                write()
            ));
            assert!(is_stale(&after, plan_ports(&state, 2, "shop", "shop", &[])));
        }
    }

    #[test]
    fn deployers_conflict_without_a_lock_object_at_feature_version_1() {
        let mut state = crate::testing::objects::state_at_version(1, []);
        let [first, second] = [1, 2].map(|id| plan_ports(&state, id, "shop", "shop", &[]));
        apply_plan(&mut state, &[1; 16], first);
        assert_eq!(state.all::<StackLock>().count(), 0);
        assert!(is_stale(&state, second));
    }

    #[test]
    fn requests_before_and_after_raising_the_feature_version_conflict() {
        let mut state = crate::testing::objects::state_at_version(1, []);
        let before = plan_ports(&state, 1, "shop", "shop", &[]);
        let cluster = state.cluster().expect("initialized");
        let raise = PlannedTransaction::edit(cluster, |cluster| cluster.feature_version = 2);
        apply_plan(&mut state, &[2; 16], raise);
        let after = plan_ports(&state, 2, "shop", "shop", &[]);
        assert!(conflicts(&state, after, before));
    }

    #[test]
    fn object_without_limits_reserves_no_names_for_a_removed_stack() {
        let mut state = state([]);
        let left_behind = PlannedTransaction::default().create(Stack {
            id: vec![1; 16],
            name: "shop".into(),
            ..Default::default()
        });
        apply_plan(&mut state, &[1; 16], left_behind);
        assert_eq!(crate::ownership::reserving_stack(&state, "shop_password"), None);
    }

    #[test]
    fn invalid_stack_limits_are_rejected() {
        let ranges = vec![PortRange { first: 90, last: 80 }];
        let reversed = StackLimits {
            ports: Some(PortRanges { ranges }),
            ..Default::default()
        };
        let too_high = StackLimits {
            max_priority: Some(1_001),
            ..Default::default()
        };
        for (limits, field) in [(reversed, "ports"), (too_high, "max_priority")] {
            let status = set(&state([]), &request(limits)).expect_err(field);
            assert_error(&status, Code::BadField, field, "");
        }
    }
}
