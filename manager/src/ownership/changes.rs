//! Checks that the user who requested a transaction has permission for each of its changes.
//!
//! The errors never name an object that the user may not read, and do not reveal whether such an object exists.

use std::collections::BTreeMap;

use bulkhead_proto::mount::SLOT_PLACEHOLDER;
use bulkhead_proto::object::noun;
use bulkhead_proto::permission::{Permission, UserAccess};
use bulkhead_proto::stack_name::share_command;
use bulkhead_proto::wire::change::Change as Step;
use bulkhead_proto::wire::object::Object as Any;
use bulkhead_proto::wire::{Change, Grant, Kind, Service, ServiceSpec, VolumeMount};
use bulkhead_proto::{Code, selector, stack_name};
use bulkhead_raft::state::{ObjectKey, State, StateObject as _, current_spec};
use tonic::Status;

use super::consent::{mounted_volumes, not_shared_error, references};
use super::ports::{PortOwner, find_publisher, find_taken_port};
use super::{is_shared_with, owner_stack, recorded_owner, reserving_stack};
use crate::queries::id_text;
use crate::trust::check_may_change_role;

/// Checks that a user with the permissions `access` may make these changes to `state`:
///
/// - The user may deploy to the stack of every changed object. Only administrators change the cluster's objects.
/// - No object changes its owner, and no new object has a name that is reserved for another stack.
/// - Each changed service uses only the objects, ports and host names that its stack may use.
/// - No new grant is for a port that a service publishes.
pub(crate) fn check_changes(state: &State, access: &UserAccess, changes: &[Change]) -> Result<(), Status> {
    let state = state.unrestricted();
    let steps = || changes.iter().filter_map(|change| change.change.as_ref());
    let written = steps().filter_map(|step| match step {
        Step::Create(object) | Step::Replace(object) => object.object.as_ref(),
        _ => None,
    });
    let check = TransactionOwnershipCheck {
        state,
        access,
        written: written
            .filter_map(|object| Some((object.key()?, object)))
            .collect(),
    };
    steps().try_for_each(|step| check.check_step(step))?;
    super::prefixes::check(state, check.written.values().copied())
}

/// Checks that a user with the permissions `access` may change or remove `object`.
pub(crate) fn check_may_change(state: &State, access: &UserAccess, object: &Any) -> Result<(), Status> {
    match (object, owner_stack(state, object)) {
        (Any::TrustFile(file), _) => check_may_change_role(access, &file.name),
        (Any::PendingTrustChange(change), _) => change
            .files
            .iter()
            .try_for_each(|file| check_may_change_role(access, &file.role)),
        // These jobs handle the backups of the whole cluster.
        (Any::Service(service), _) if service.backup_job().is_some_and(|job| job.volume.is_empty()) => {
            access.require(Permission::Admin, "")
        }
        (_, Some(stack)) => access.require(Permission::Deploy, stack),
        (_, None) => access.require(Permission::Admin, ""),
    }
}

/// Returns the error for a request of `stack` that would change or replace an object which belongs to
/// `owner`.
pub(crate) fn other_owner_error(kind: Kind, name: &str, owner: &str, stack: &str) -> Status {
    let describe = |stack: &str| match stack {
        "" => "no stack".to_owned(),
        stack => format!("stack {stack}"),
    };
    Code::OtherOwner.to_status(
        format!(
            "the name of {} '{name}' belongs to {}, and the request is for {}",
            noun(kind),
            describe(owner),
            describe(stack)
        ),
        format!(
            "choose another name; to use the existing {}, declare it with 'external: true', and have its owner run `{}`",
            noun(kind),
            share_command(kind, name, if stack.is_empty() { "STACK" } else { stack })
        ),
    )
}

/// The state for checking that a user may make all changes in one transaction.
struct TransactionOwnershipCheck<'a> {
    state: &'a State,
    access: &'a UserAccess,
    /// The objects that the transaction creates or replaces.
    written: BTreeMap<ObjectKey, &'a Any>,
}

impl TransactionOwnershipCheck<'_> {
    fn stored(&self, key: Option<ObjectKey>) -> Option<&Any> {
        self.state.get(key?)?.object.as_ref()
    }

    fn may_deploy_everywhere(&self) -> bool {
        self.access.allows(Permission::Deploy, "")
    }

    fn check_step(&self, step: &Step) -> Result<(), Status> {
        match step {
            Step::Create(object) => object.object.iter().try_for_each(|new| self.check_creation(new)),
            Step::Replace(object) => object
                .object
                .iter()
                .try_for_each(|new| self.check_replacement(new)),
            Step::Delete(reference) => match self.stored(ObjectKey::from_wire(reference)) {
                Some(old) => check_may_change(self.state, self.access, old),
                None => Ok(()), // the state machine rejects it
            },
            Step::UseJoinToken(_) | Step::DecidePendingJoin(_) | Step::TaskObserved(_) => {
                self.access.require(Permission::Admin, "")
            }
            Step::Note(_) => Ok(()),
        }
    }

    fn check_creation(&self, new: &Any) -> Result<(), Status> {
        // This comes first, so that the denial is the same whether or not the stack of the prefix exists.
        if recorded_owner(new) == Some("")
            && new.kind() != Kind::Image
            && let Some(prefix) = new.name().and_then(stack_name::prefix)
        {
            self.access.require(Permission::Deploy, prefix)?;
        }
        check_may_change(self.state, self.access, new)?;
        if let Some(stack) = recorded_owner(new).filter(|stack| !stack.is_empty()) {
            selector::validate_name(stack)
                .map_err(|error| Code::BadField.to_status(format!("stack: {error}"), error.hint()))?;
            match new {
                Any::Image(image) => check_image_name(&image.name, stack)?,
                other => self.check_new_name(other.kind(), other.name().unwrap_or_default(), stack)?,
            }
        }
        // The state machine's own rejection would name the object that has this id.
        if let Some(old) = self.stored(new.key())
            && check_may_change(self.state, self.access, old).is_err()
        {
            return Err(Code::Conflict.to_status(
                "the id is already in use",
                "send the request with a new request id",
            ));
        }
        if let Some(grant) = Grant::of_any(new) {
            self.check_granted_port(grant)?;
        }
        self.check_service(None, new)
    }

    /// Checks that no service would receive the connections that `grant` allows.
    fn check_granted_port(&self, grant: &Grant) -> Result<(), Status> {
        let port = grant.host_port;
        let Some(publisher) = (port != 0).then(|| find_publisher(self.state, port)).flatten() else {
            return Ok(());
        };
        Err(Code::InUse.to_status(
            format!(
                "host port {port} cannot be granted, because service {} publishes it",
                publisher.name
            ),
            "services reach that service by its name, without a grant; to grant a process on the hosts, first publish \
             the service on another port",
        ))
    }

    fn check_replacement(&self, new: &Any) -> Result<(), Status> {
        let old = self.stored(new.key());
        if let Some(old) = old {
            check_may_change(self.state, self.access, old)?;
            if let (Some(owner), Some(stack)) = (owner_stack(self.state, old), owner_stack(self.state, new))
                && owner != stack
            {
                return Err(other_owner_error(
                    old.kind(),
                    old.name().unwrap_or_default(),
                    owner,
                    stack,
                ));
            }
        }
        check_may_change(self.state, self.access, new)?;
        self.check_service(old, new)
    }

    /// Checks that `stack` may give a new object this name. Names are unique across the cluster, so a name
    /// without the stack's prefix needs cluster-wide permission, unless the stack already uses that name.
    fn check_new_name(&self, kind: Kind, name: &str, stack: &str) -> Result<(), Status> {
        let holder = self.state.by_name(kind, name);
        let holder = holder.and_then(|stored| recorded_owner(stored.object.as_ref()?));
        if stack_name::prefix(name) == Some(stack) || holder == Some(stack) {
            return Ok(());
        }
        if !self.may_deploy_everywhere() {
            let mut hint = format!("name it {stack}_{name}; in a stack file, remove its key 'name'");
            // A service creates each volume that it cannot see, so the user may have meant another stack's volume.
            if kind == Kind::Volume {
                let share = stack_name::share_command(kind, name, stack);
                hint += &format!("; if it belongs to another stack, ask its owner to run `{share}`");
            }
            return Err(Code::OtherOwner.to_status(
                format!(
                    "user {} cannot create {} '{name}': the names in stack {stack} start with {stack}_",
                    self.access.name(),
                    noun(kind)
                ),
                hint,
            ));
        }
        // Commands prefer a name to the id prefix of a stack's object, so a stack file could redirect them.
        let mut others = self.state.list(kind).filter_map(|stored| stored.object.as_ref());
        if others.any(|other| selector::is_id_prefix(name, &id_text(other.id()))) {
            return Err(Code::NameTaken.to_status(
                format!("the name '{name}' is the start of another {}'s id", noun(kind)),
                format!("name it {stack}_{name}; in a stack file, remove its key 'name'"),
            ));
        }
        match reserving_stack(self.state, name) {
            Some(owner) => Err(other_owner_error(kind, name, owner, stack)),
            None => Ok(()),
        }
    }

    /// Checks that a service may use the objects and ports in its spec. Does nothing unless `new` is a
    /// service of a stack and its spec changes.
    fn check_service(&self, old: Option<&Any>, new: &Any) -> Result<(), Status> {
        let old = old.and_then(spec_of);
        let Some(spec) = spec_of(new).filter(|spec| old != Some(*spec)) else {
            return Ok(());
        };
        let own_ports = old.map_or(&[][..], |old| &old.ports);
        if let Some((port, owner)) = find_taken_port(self.state, spec, own_ports) {
            let hint = match owner {
                PortOwner::Ssh | PortOwner::Daemon => "publish another port",
                PortOwner::GrantedProcess => {
                    "publish another port, or have an administrator remove the grant, which `bulkhead grant ls` shows"
                }
                PortOwner::OtherStack => {
                    "publish another port; a port is free once no task uses it and no update or deployment can roll back to it, which can take 5 s after one has succeeded"
                }
            };
            return Err(Code::InUse.to_status(
                format!(
                    "service {} cannot publish port {port}, which is {owner}",
                    spec.name
                ),
                hint,
            ));
        }
        if let Some(conflict) = super::hosts::find_conflict(self.state, spec, old) {
            return Err(conflict.status(&spec.name));
        }
        if spec.stack.is_empty() {
            return Ok(());
        }
        for (key, name) in references(spec, &spec.networks) {
            let object = self.written.get(&key).copied().or_else(|| self.stored(Some(key)));
            if !object.is_some_and(|object| self.may_use(object, &spec.stack)) {
                let is_readable = |object: &&Any| {
                    recorded_owner(object).is_some_and(|owner| self.access.allows(Permission::Read, owner))
                };
                let name = object.filter(is_readable).and_then(Any::name).unwrap_or(name);
                return Err(not_shared_error(key.kind(), name, &spec.stack));
            }
        }
        for mount in spec.volumes.iter().filter(|mount| !mount.source.is_empty()) {
            if !self.may_mount(mount, &spec.stack) {
                return Err(not_shared_error(Kind::Volume, &mount.source, &spec.stack));
            }
        }
        // The time at which a task starts would reveal the state of the dependency.
        let mut dependencies = spec.depends_on.iter();
        dependencies.try_for_each(|dependency| {
            let stack = stack_name::prefix(&dependency.service).unwrap_or_default();
            self.access.require(Permission::Read, stack)
        })
    }

    /// Returns whether this user may let a service of `stack` use `object`.
    fn may_use(&self, object: &Any, stack: &str) -> bool {
        is_shared_with(object, stack)
            || match recorded_owner(object) {
                Some("") => object.kind() == Kind::Image || self.may_deploy_everywhere(),
                owner => owner == Some(stack),
            }
    }

    /// Returns whether this user may let a service of `stack` use the volumes of `mount`, including those that the
    /// scheduler would create.
    fn may_mount(&self, mount: &VolumeMount, stack: &str) -> bool {
        let existing = mounted_volumes(self.state, mount);
        let may_create = existing.is_empty() || mount.source.contains(SLOT_PLACEHOLDER);
        existing.iter().all(|volume| self.may_use(volume, stack))
            && (!may_create || self.check_new_name(Kind::Volume, &mount.source, stack).is_ok())
    }
}

fn spec_of(object: &Any) -> Option<&ServiceSpec> {
    Service::of_any(object).and_then(current_spec)
}

fn check_image_name(name: &str, stack: &str) -> Result<(), Status> {
    match stack_name::split_image_name(name) {
        (owner, _) if owner == stack => Ok(()),
        (owner, _) => Err(other_owner_error(Kind::Image, name, owner, stack)),
    }
}
