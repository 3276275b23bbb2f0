//! Keeps the services and networks outside any stack out of the names of stacks.
//!
//! Such an object can have a name like `shop_web`, as in Docker. Policies, DNS and the budgets of a node take that prefix for
//! a stack, so the object and the stack `shop` exclude each other. Only a user who may deploy to every stack can create either.

use std::collections::BTreeSet;

use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::object::noun;
use bulkhead_proto::wire::Kind;
use bulkhead_proto::wire::object::Object as Any;
use bulkhead_proto::{Code, selector, stack_name};
use bulkhead_raft::state::State;
use tonic::Status;

use super::{recorded_owner, stack_exists};
use crate::queries::feature_version;

const KINDS: [Kind; 2] = [Kind::Service, Kind::Network];

/// Checks the objects that a transaction writes to the unfiltered `state`.
pub(super) fn check<'a>(state: &State, written: impl Iterator<Item = &'a Any>) -> Result<(), Status> {
    let mut stacks = BTreeSet::new();
    for object in written {
        let is_new = object.key().is_none_or(|key| state.get(key).is_none());
        if is_new && KINDS.contains(&object.kind()) {
            check_new_name(state, object)?;
        }
        match object {
            Any::User(user) => stacks.extend(user.bindings.iter().map(|binding| binding.stack.as_str())),
            Any::Stack(stack) => stacks.extend([stack.name.as_str()]),
            other => stacks.extend(recorded_owner(other).filter(|_| is_new)),
        }
    }
    stacks.remove("");
    stacks.into_iter().try_for_each(|stack| check_stack(state, stack))
}

/// Returns the prefix in the name of an object that belongs to no stack.
fn unowned_prefix(object: &Any) -> Option<&str> {
    let name = object.name().filter(|_| recorded_owner(object) == Some(""))?;
    stack_name::prefix(name)
}

fn check_new_name(state: &State, object: &Any) -> Result<(), Status> {
    let (name, prefix) = (object.name().unwrap_or_default(), unowned_prefix(object));
    if prefix.is_some() || !selector::is_basic_member_name(name) {
        GatedFeature::DockerNames.require(feature_version(state))?;
    }
    match prefix.filter(|stack| stack_exists(state, stack)) {
        None => Ok(()),
        Some(stack) => Err(Code::OtherOwner.to_status(
            format!("the name '{name}' is reserved for stack {stack}"),
            format!("choose another name, or create it in that stack, with the label com.docker.stack.namespace={stack}"),
        )),
    }
}

/// Checks that `stack` exists, or that no object uses its prefix.
fn check_stack(state: &State, stack: &str) -> Result<(), Status> {
    if stack_exists(state, stack) {
        return Ok(());
    }
    let stored = KINDS.into_iter().flat_map(|kind| state.list(kind));
    let mut objects = stored.filter_map(|stored| stored.object.as_ref());
    let Some(holder) = objects.find(|object| unowned_prefix(object) == Some(stack)) else {
        return Ok(());
    };
    let (kind, name) = (noun(holder.kind()), holder.name().unwrap_or_default());
    Err(Code::NameTaken.to_status(
        format!(
            "stack {stack} cannot be created, because {kind} '{name}' has its prefix and belongs to no stack"
        ),
        format!("choose another name for the stack, or remove that {kind}"),
    ))
}
