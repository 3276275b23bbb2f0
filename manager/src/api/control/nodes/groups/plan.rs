//! Plans the creation and the change of groups. The crate `groups` validates each spec; this module adds the checks that
//! need the cluster state.

use std::collections::BTreeSet;

use bulkhead_groups::GroupFieldError;
use bulkhead_proto::Code;
use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::limits::DIAGNOSTICS_PORT;
use bulkhead_proto::text::printable;
use bulkhead_proto::wire::update_group_request::Change as RequestedChange;
use bulkhead_proto::wire::{
    Group, GroupDefinition, GroupSpec, Instance, InstancePhase, InstanceTemplate, MachineState,
    MachineStatus, Node, Transaction, UpdateGroupRequest, User, UserRole,
};
use bulkhead_raft::state::{FEATURE_VERSION, State, StateObject as _};
use tonic::Status;

use super::super::manager_record;
use super::{MAX_INSTANCES, has_managers, nodes_of, size};
use crate::api::control::access::users::{IssuingUser, LastingAccess};
use crate::api::control::change::PlannedTransaction;
use crate::api::control::check;
use crate::api::control::object::find;
use crate::ownership::ports::find_publisher;
use crate::queries;
use crate::recovery::new_epoch;
use crate::status_error::{about, invalid};

/// Maximum number of groups, so that one transaction can change all of them.
pub(super) const MAX_GROUPS: usize = 32;
/// Maximum sum of the sizes of all groups of managers. Each further manager slows down every commit.
const MAX_MANAGERS: usize = 9;

/// A group before and after a request.
#[derive(Debug)]
pub(super) struct GroupChange {
    /// The stored group, or `None` if the request creates it.
    pub(super) old: Option<Group>,
    pub(super) new: Group,
    /// The first instance of a new group, for a node that exists already.
    adopted: Option<Instance>,
}

impl GroupChange {
    pub(super) fn unchanged(group: &Group) -> Self {
        Self {
            old: Some(group.clone()),
            new: group.clone(),
            adopted: None,
        }
    }

    /// Returns an administrator's change of an existing group, which also ends a suspension.
    fn of(old: &Group, new: Result<Group, Vec<GroupFieldError>>) -> Result<Self, Status> {
        let new = new.map_err(|errors| validation_error(&old.name, &errors))?;
        Ok(Self {
            old: Some(old.clone()),
            new: Group {
                suspended: false,
                ..new
            },
            adopted: None,
        })
    }
}

/// Returns the changes that give the groups these definitions.
pub(super) fn define(
    state: &State,
    definitions: &[GroupDefinition],
    new_id: impl Fn() -> Result<[u8; 16], Status>,
    now_ms: i64,
) -> Result<Vec<GroupChange>, Status> {
    check_limit("groups", definitions.len(), MAX_GROUPS)?;
    let mut names = BTreeSet::new();
    let define_one = |GroupDefinition {
                          name,
                          spec,
                          adopt_node,
                      }: &GroupDefinition| {
        if !names.insert(name.clone()) {
            return Err(check::invalid("groups", "two groups have the same name"));
        }
        let spec = spec.clone().unwrap_or_default();
        check_diagnostics_port(state, name, &spec)?;
        if let Some(old) = state.named::<Group>(name) {
            return GroupChange::of(old, bulkhead_groups::commit(old, &spec, now_ms));
        }
        bulkhead_groups::validate(name, &spec).map_err(|errors| validation_error(name, &errors))?;
        if spec.with_worker {
            GatedFeature::GroupsWithBothRoles.require(queries::feature_version(state))?;
        }
        let new = bulkhead_groups::new_group(new_id()?, name, &spec);
        let adopted = match adopt_node.as_str() {
            "" => None,
            node => Some(adopt(state, &new, find(state, node)?, new_id()?, now_ms)?),
        };
        Ok(GroupChange {
            old: None,
            new,
            adopted,
        })
    };
    definitions.iter().map(define_one).collect()
}

/// Returns the change that scales a group or rolls it back.
pub(super) fn update(
    group: &Group,
    request: &UpdateGroupRequest,
    now_ms: i64,
) -> Result<GroupChange, Status> {
    match request.change {
        Some(RequestedChange::Size(size)) => GroupChange::of(group, bulkhead_groups::scale(group, size)),
        Some(RequestedChange::Rollback(true)) => {
            GroupChange::of(group, bulkhead_groups::rollback(group, now_ms))
        }
        Some(RequestedChange::Rollback(false) | RequestedChange::Rejoin(_)) | None => {
            Err(check::invalid("change", "request a size or a rollback"))
        }
    }
}

/// Checks that `issuer` may make the changes. Returns their transaction, and the state that would result from it.
pub(super) fn transaction(
    state: &State,
    issuer: &IssuingUser<'_>,
    changes: &[GroupChange],
    now_ms: i64,
) -> Result<(PlannedTransaction, State), Status> {
    let mut plan = PlannedTransaction::about(changes.first().map_or(&[], |change| &change.new.id));
    for GroupChange { old, new, adopted } in changes {
        if old.as_ref().and_then(template) != template(new) {
            check_provider(state, issuer, new)
                .map_err(|status| about(&format!("group {}", new.name), &status))?;
        }
        plan = match old {
            Some(old) if old == new => plan,
            Some(old) => plan.unless_changed(old).replace(new.clone()),
            None => plan.create(new.clone()),
        };
        if let Some(old) = old {
            plan = with_resumed_moves(plan, state, old);
        }
        if let Some(instance) = adopted {
            plan = with_adoption(plan, state, instance);
        }
    }
    // `cluster up` has stored its credential by now, so it does not need to log in again.
    let bootstrap_user = issuer
        .user()
        .filter(|user| user.login_tokens.iter().any(|token| token.bootstrap));
    if let Some(mut user) = bootstrap_user.filter(|_| !plan.changes.is_empty()).cloned() {
        user.login_tokens.retain(|token| !token.bootstrap);
        plan = plan.replace(user);
    }
    let mut result = state.clone();
    let trial = Transaction {
        feature_version: FEATURE_VERSION,
        at: now_ms,
        changes: plan.changes.clone(),
        ..Default::default()
    };
    new_epoch::apply(&mut result, state.index() + 1, &trial).map_err(|_| {
        invalid(
            "two instances would have the same name",
            "adopt each node into one group only",
        )
    })?;
    let groups = || result.all::<Group>().filter(|group| !group.removing);
    let size = |group: &Group| size(group) as usize;
    check_limit("groups", result.all::<Group>().count(), MAX_GROUPS)?;
    check_limit("instances", groups().map(size).sum(), MAX_INSTANCES)?;
    check_limit(
        "managers in groups",
        groups().filter(|group| has_managers(group)).map(size).sum(),
        MAX_MANAGERS,
    )?;
    Ok((issuer.guard(plan), result))
}

/// Adds the changes to `plan` that give the group's failed moves of volumes new attempts.
pub(super) fn with_resumed_moves(
    mut plan: PlannedTransaction,
    state: &State,
    group: &Group,
) -> PlannedTransaction {
    for instance in state.users_of::<Instance>(group) {
        if let Some(resumed) = bulkhead_groups::without_failed_moves(instance) {
            plan = plan.unless_changed(instance).replace(resumed);
        }
    }
    plan
}

fn check_limit(what: &str, count: usize, limit: usize) -> Result<(), Status> {
    if count > limit {
        return Err(check::over_limit(
            "groups",
            &format!("the cluster would have {count} {what}; the limit is {limit}"),
        ));
    }
    Ok(())
}

/// Rejects new machines whose image would take a port that a service has published since release 0.1.0.
fn check_diagnostics_port(state: &State, name: &str, spec: &GroupSpec) -> Result<(), Status> {
    let old = state
        .named::<Group>(name)
        .and_then(|group| template(group)?.image.as_ref());
    let new = spec
        .template
        .as_ref()
        .and_then(|template| template.image.as_ref());
    match find_publisher(state, DIAGNOSTICS_PORT.into()) {
        Some(service) if spec.has_workers() && old != new => Err(Code::BadField.to_status(
            format!(
                "service {} publishes port {DIAGNOSTICS_PORT}, which new OS images use",
                service.name
            ),
            "publish another port first",
        )),
        Some(_) | None => Ok(()),
    }
}

/// Checks that the group's provider can serve it, and that nobody gets access that outlasts its own.
fn check_provider(state: &State, issuer: &IssuingUser<'_>, group: &Group) -> Result<(), Status> {
    let name = template(group).map_or("", |template| &template.provider);
    let Some(provider) = state.named::<User>(name) else {
        return Err(Code::UnknownReference.to_status(
            format!("its provider '{name}' is not a user of the cluster"),
            format!("create the user with `bulkhead user create {name} --role provisioner`, and log in on the provider's host"),
        ));
    };
    if !provider
        .bindings
        .iter()
        .any(|binding| binding.role() == UserRole::Provisioner)
    {
        return Err(Code::BadField.to_status(
            format!("its provider, the user {name}, does not have the role provisioner"),
            "name another provider, or create one with `bulkhead user create NAME --role provisioner`",
        ));
    }
    if has_managers(group) {
        issuer.check_permanent(LastingAccess::Manager)?;
        if provider.expires_at != 0 {
            return Err(Code::OutlivesIssuer.to_status(
                format!("its provider, the user {name}, expires, but root on a manager is an administrator that never expires"),
                "name a provider whose user never expires",
            ));
        }
    }
    issuer.check_permanent(LastingAccess::Worker)
}

/// Returns a ready instance of `group` for a node that exists already.
fn adopt(state: &State, group: &Group, node: &Node, id: [u8; 16], now_ms: i64) -> Result<Instance, Status> {
    let node = manager_record(state, node);
    let with_worker = group.spec.as_ref().is_some_and(|spec| spec.with_worker);
    let worker = state.by_id::<Node>(&node.companion_id);
    let problem = if group.spec.as_ref().is_none_or(|spec| spec.role != node.role) {
        "has another role than the group"
    } else if state.users_of::<Instance>(node).next().is_some() {
        "belongs to a group already"
    } else if with_worker && worker.is_none_or(|worker| worker.quarantined_at != 0) {
        "has no worker yet, or its worker is in quarantine"
    } else if node.quarantined_at != 0 || (worker.is_some() && !with_worker) {
        "is in quarantine, or its machine has two roles"
    } else {
        return Ok(Instance {
            id: id.to_vec(),
            name: node.name.clone(),
            group_id: group.id.clone(),
            role: node.role,
            template: template(group).cloned(),
            phase: InstancePhase::Ready.into(),
            phase_since: now_ms,
            started_at: node.meta().map_or(now_ms, |meta| meta.created_at),
            node_id: node.id.clone(),
            with_worker,
            worker_node_id: node.companion_id.clone(),
            machine: Some(MachineStatus {
                state: MachineState::Running.into(),
                ..Default::default()
            }),
            ..Default::default()
        });
    };
    Err(check::invalid(
        "adopt_node",
        &format!("node {} {problem}", node.name),
    ))
}

/// Adds the creation of an adopted instance to `plan`. Its node gets the group's labels, as if it had joined the group.
fn with_adoption(mut plan: PlannedTransaction, state: &State, instance: &Instance) -> PlannedTransaction {
    let labels = instance.template.clone().unwrap_or_default().labels;
    for node in nodes_of(state, instance) {
        plan = plan.unless_changed(node).replace(Node {
            labels: labels.clone(),
            ..node.clone()
        });
    }
    plan.create(instance.clone())
}

fn template(group: &Group) -> Option<&InstanceTemplate> {
    group.spec.as_ref()?.template.as_ref()
}

/// Combines all validation errors of a group into one status.
fn validation_error(name: &str, errors: &[GroupFieldError]) -> Status {
    let problems: Vec<String> = errors.iter().map(ToString::to_string).collect();
    let mut hints: Vec<&str> = errors.iter().map(|error| error.hint).collect();
    hints.dedup();
    let name = printable(&format!("{name:.80}"));
    Code::BadField.to_status(format!("group {name}: {}", problems.join("; ")), hints.join("; "))
}
