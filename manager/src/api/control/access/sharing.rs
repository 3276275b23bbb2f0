//! Shares an object with other stacks, so that their services may use it, and unshares it.

use bulkhead_proto::object::{KINDS, noun};
use bulkhead_proto::permission::UserAccess;
use bulkhead_proto::wire::object::Object as Any;
use bulkhead_proto::wire::{Kind, ShareObjectRequest};
use bulkhead_proto::{Code, limits, selector};
use bulkhead_raft::state::{State, replace, unchanged_since};
use tonic::Status;

use crate::api::control::change::PlannedTransaction;
use crate::api::control::check;
use crate::api::control::object::find_any;
use crate::api::control::workloads::networks;
use crate::ownership::{check_may_change, is_used_by, owner_stack, shared_with};

/// Maximum number of stacks with which one object is shared.
const MAX_SHARING_STACKS: usize = limits::MAX_SPEC_LIST_ENTRIES;

/// Plans to change the list of stacks that an object is shared with. The change also applies to the object's
/// older versions, which running tasks may still use.
pub(crate) fn share(
    state: &State,
    access: &UserAccess,
    request: &ShareObjectRequest,
) -> Result<PlannedTransaction, Status> {
    let what = KINDS.iter().find(|info| info.kind == request.kind());
    let object = find_any(state, *what.ok_or_else(unsupported_kind)?, &request.selector)?;
    let name = stored_name(object).ok_or_else(unsupported_kind)?;
    let owner = owner_stack(state, object);
    if object.kind() == Kind::Image && owner == Some("") {
        return Err(Code::Invalid.to_status(
            format!("image {name} belongs to no stack, so every stack may use it"),
            "to restrict an image, load or pull it with --stack",
        ));
    }
    // The errors below name the stacks that may use the object, which only its owner may know.
    check_may_change(state, access, object)?;
    let stacks = changed_stacks(shared_with(object), request)?;
    let all = state
        .list(object.kind())
        .filter_map(|stored| stored.object.as_ref());
    let versions =
        all.filter(|version| stored_name(version) == Some(name) && owner_stack(state, version) == owner);
    check_is_shared(object, request)?;
    if let Any::Network(network) = object {
        networks::check_sharing(state, network, &stacks)?;
    }
    let mut plan = PlannedTransaction::about(object.id());
    for version in versions.filter(|version| shared_with(version) != stacks) {
        let withdrawn = shared_with(version)
            .iter()
            .filter(|stack| !stacks.contains(stack));
        for stack in withdrawn {
            check_withdrawal(state, version, stack, request.force)?;
        }
        if let (Some(key), Some(meta)) = (version.key(), version.meta()) {
            plan.preconditions
                .push(unchanged_since(key.to_wire(), meta.version));
        }
        plan = plan.with(replace(with_stacks(version, stacks.clone())));
    }
    Ok(plan)
}

/// Returns the sorted list of stacks that an object is shared with after the request's additions and
/// removals.
fn changed_stacks(current: &[String], request: &ShareObjectRequest) -> Result<Vec<String>, Status> {
    for stack in request.stack_add.iter().chain(&request.stack_rm) {
        selector::validate_name(stack).map_err(|error| check::bad_name(&error))?;
    }
    let mut stacks = [current, &request.stack_add].concat();
    stacks.sort_unstable();
    stacks.dedup();
    if stacks.len().max(request.stack_rm.len()) > MAX_SHARING_STACKS {
        let why = format!("an object can be shared with at most {MAX_SHARING_STACKS} stacks");
        return Err(check::over_limit("stacks", &why));
    }
    stacks.retain(|stack| !request.stack_rm.contains(stack));
    Ok(stacks)
}

/// Checks that `object` is shared with each stack that the request removes. Otherwise a mistyped name would
/// leave the object shared without an error.
fn check_is_shared(object: &Any, request: &ShareObjectRequest) -> Result<(), Status> {
    let is_retry = object
        .meta()
        .is_some_and(|meta| meta.last_request == request.request_id);
    let unknown = request
        .stack_rm
        .iter()
        .find(|stack| !shared_with(object).contains(stack));
    match unknown {
        Some(stack) if !is_retry => {
            let (kind, name) = (noun(object.kind()), stored_name(object).unwrap_or_default());
            Err(Code::NotFound.to_status(
                format!("{kind} {name} is not shared with stack {stack}"),
                match shared_with(object) {
                    [] => "nothing was changed; check the name of the object".to_owned(),
                    stacks => format!("nothing was changed; it is shared with: {}", stacks.join(", ")),
                },
            ))
        }
        Some(_) | None => Ok(()),
    }
}

/// Checks that unsharing an object from `stack` would stop none of that stack's tasks, unless `force` is set.
fn check_withdrawal(state: &State, object: &Any, stack: &str, force: bool) -> Result<(), Status> {
    // The scheduler stops no task for an object of no stack, because an administrator may use it without consent.
    let has_owner = owner_stack(state, object).is_some_and(|owner| !owner.is_empty());
    if (force && has_owner) || !is_used_by(state.unrestricted(), object, stack) {
        return Ok(());
    }
    let name = stored_name(object).unwrap_or_default();
    Err(Code::InUse.to_status(
        format!("a service of stack {stack} uses {} {name}", noun(object.kind())),
        if has_owner {
            "remove it from that stack's services first, or add --force to stop their tasks"
        } else {
            "remove it from that stack's services first"
        },
    ))
}

/// Returns the name of an object that can be shared, even if a newer version has taken over the name.
fn stored_name(object: &Any) -> Option<&str> {
    match object {
        Any::Secret(secret) => Some(&secret.name),
        Any::Config(config) => Some(&config.name),
        Any::Image(image) => Some(&image.name),
        Any::Volume(_) | Any::Network(_) | Any::Registry(_) => object.name(),
        _ => None,
    }
}

/// Returns a copy of `object` that is shared with `stacks`, without the metadata that only the state machine writes.
fn with_stacks(object: &Any, stacks: Vec<String>) -> Any {
    let mut object = object.clone();
    let (meta, shared) = match &mut object {
        Any::Secret(secret) => (&mut secret.meta, &mut secret.shared_with),
        Any::Config(config) => (&mut config.meta, &mut config.shared_with),
        Any::Volume(volume) => (&mut volume.meta, &mut volume.shared_with),
        Any::Network(network) => (&mut network.meta, &mut network.shared_with),
        Any::Image(image) => (&mut image.meta, &mut image.shared_with),
        Any::Registry(registry) => (&mut registry.meta, &mut registry.shared_with),
        _ => return object,
    };
    (*meta, *shared) = (None, stacks);
    object
}

fn unsupported_kind() -> Status {
    check::invalid(
        "kind",
        "only secrets, configs, volumes, networks, images and registries can be shared",
    )
}
