//! Removes objects: refuses those that are still in use, and deletes with an object what belongs to it.

use bulkhead_proto::Code;
use bulkhead_proto::object::{KINDS, OPERATOR, noun};
use bulkhead_proto::wire::{RemoveRequest, change::Change as Step, object::Object as Any};
use bulkhead_raft::Members;
use bulkhead_raft::state::{Key, State};
use tonic::Status;

use super::change::{Plan, overtaken};
use super::object::{asked, find_any, labelled};
use super::{nodes, registries, services, volumes};

/// What a removal comes to. A kind without rules of its own goes once nothing refers to it.
pub(super) fn remove(
    state: &State,
    request: &RemoveRequest,
    raft: &Members,
    now_ms: i64,
) -> Result<Plan, Status> {
    let what = asked(request.kind(), request.operators)?;
    match find_any(state, what, &request.selector)? {
        Any::Service(it) => Ok(services::remove(it)),
        Any::Volume(it) => volumes::remove(state, it, request.force),
        Any::Registry(it) => Ok(registries::remove(state, it)),
        Any::Node(it) if what == OPERATOR => nodes::gone(state, it, now_ms),
        Any::Node(it) => nodes::remove(state, it, request, raft, now_ms),
        it @ (Any::Cluster(_) | Any::Task(_)) => Err(Code::Invalid.refuse(
            format!("a {} cannot be removed directly", what.noun),
            match it {
                Any::Task(_) => "scale its service, or remove that",
                _ => "`bulkhead cluster leave` takes a node out of it",
            },
        )),
        it => remove_unused(state, it),
    }
}

fn remove_unused(state: &State, object: &Any) -> Result<Plan, Status> {
    let key = object.key().ok_or_else(|| overtaken("the object"))?;
    match users(state, key) {
        users if users.is_empty() => Ok(Plan::about(object.id()).with(Step::Delete(key.to_wire()))),
        users => Err(in_use(&described(object), &users)),
    }
}

/// An object as a refusal speaks of it.
pub(super) fn described(object: &Any) -> String {
    format!("{} {}", noun(object.kind()), labelled(object.id(), object.name()))
}

/// Who refers to an object, as a person knows them.
pub(super) fn users(state: &State, key: Key) -> Vec<String> {
    let all = KINDS.iter().flat_map(|about| state.referrers(key, about.kind));
    let user = |it: &Any| match it {
        Any::Registry(it) => format!("the login at registry {}", it.name),
        Any::Volume(it) => format!("volume {}", it.name),
        it if it.kind() == key.kind() => "tasks that still have an older value".to_owned(),
        it => described(it),
    };
    all.filter_map(|it| it.object.as_ref()).map(user).collect()
}

/// Something still needs what should go.
pub(super) fn in_use(what: &str, users: &[String]) -> Status {
    const SHOWN: usize = 10;
    let by = match users {
        [] => "another object".to_owned(),
        [..] if users.len() > SHOWN => {
            format!("{} and {} more", users[..SHOWN].join(", "), users.len() - SHOWN)
        }
        [..] => users.join(", "),
    };
    Code::InUse.refuse(
        format!("{what} is used by {by}"),
        "change or remove what uses it first",
    )
}
