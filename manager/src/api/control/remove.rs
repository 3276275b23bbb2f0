//! Removes objects together with what they own, and rejects the removal of objects that are in use.

use bulkhead_proto::Code;
use bulkhead_proto::object::{KINDS, current_spec, noun};
use bulkhead_proto::wire::{
    ChangeResponse, Instance, Kind, Node, RemoveRequest, Service, ServiceSpec, change::Change as Step,
    object::Object as Any,
};
use bulkhead_raft::RaftMembership;
use bulkhead_raft::state::{ObjectKey, State};
use tonic::{Request, Status};

use super::access::users::UserRevocation;
use super::change::{PlannedTransaction, conflict_error};
use super::images::registries;
use super::nodes;
use super::nodes::groups;
use super::object::{companion, find, find_any, labelled, resolve_kind};
use super::storage::volumes;
use super::workloads::services;
use super::{ControlResult, ControlService};
use crate::controllers::raft_membership;
use crate::volumes::unknown;

impl ControlService {
    /// Commits the removal of an object. For a manager, also waits until its machine can be switched off.
    pub(super) async fn remove_and_wait(
        &self,
        request: Request<RemoveRequest>,
    ) -> ControlResult<ChangeResponse> {
        let (kind, selector) = (request.get_ref().kind(), &request.get_ref().selector);
        let is_forced = request.get_ref().force && kind == Kind::Node;
        let manager = nodes::affected_member(&self.state(), selector).filter(|_| is_forced);
        let members = self.raft_members(selector, is_forced).await?;
        let unvouched = Box::pin(self.find_unvouched_worker(request.get_ref())).await;
        let decide = |state: &_, request: &_| {
            let plan = remove(state, request, &members, self.now())?;
            match &unvouched {
                Some(name) => Err(unknown::removal_error(name)),
                None => Ok(plan),
            }
        };
        let response = self.change(request, kind, decide).await?;
        if let Some(member) = manager {
            raft_membership::wait_until_removed(&self.context, &self.peers, member).await?;
        }
        Ok(response)
    }

    /// Returns the name of the group's worker that `request` removes without force, if this is the only manager and no live
    /// session accounts for the worker's volumes. The state cannot tell that at feature version 1, or right after a rollback.
    async fn find_unvouched_worker(&self, request: &RemoveRequest) -> Option<String> {
        if request.force || request.kind() != Kind::Node || self.context.replica.sole_member_log().is_none() {
            return None;
        }
        let state = self.state();
        let node = find::<Node>(&state, &request.selector).ok()?;
        let worker = [node].into_iter().chain(companion(&state, node)).find(|record| {
            record.role().runs_tasks() && state.users_of::<Instance>(*record).next().is_some()
        })?;
        let is_vouched = self.context.sessions.confirm_accounted_session(worker).await;
        (!is_vouched).then(|| worker.name.clone())
    }
}

/// Plans the removal of an object. Some kinds of object have their own rules. Any other object can be removed
/// once no object refers to it.
pub(super) fn remove(
    state: &State,
    request: &RemoveRequest,
    raft: &RaftMembership,
    now_ms: i64,
) -> Result<PlannedTransaction, Status> {
    let what = resolve_kind(request.kind())?;
    if what.kind == Kind::Volume && !request.node.is_empty() {
        return volumes::remove_unknown(state, request);
    }
    match find_any(state, what, &request.selector)? {
        Any::Service(service) if request.force => services::remove_by_force(state, service),
        Any::Service(service) => Ok(services::remove(service)),
        Any::Volume(volume) => volumes::remove(state, volume, request.force),
        Any::Registry(registry) => Ok(registries::remove(state, registry)),
        Any::User(user) => Ok(UserRevocation::of(user, false).plan(state)),
        Any::Node(node) => nodes::remove(state, node, request, raft, now_ms),
        Any::Group(group) => groups::remove(state, group),
        Any::Instance(_) => Err(Code::Invalid.to_status(
            "an instance cannot be removed directly",
            "scale or destroy its group; to have it replaced, remove its node with `bulkhead node rm`",
        )),
        object @ (Any::Cluster(_) | Any::Task(_) | Any::TrustFile(_)) => Err(Code::Invalid.to_status(
            format!("a {} cannot be removed directly", what.noun),
            match object {
                Any::Task(_) => "scale or remove its service instead",
                Any::TrustFile(_) => "`bulkhead trust` changes the repository",
                _ => "`bulkhead cluster leave` removes a node from it",
            },
        )),
        object => remove_unused(state, object),
    }
}

fn remove_unused(state: &State, object: &Any) -> Result<PlannedTransaction, Status> {
    let key = object.key().ok_or_else(|| conflict_error("the object"))?;
    match users(state, key) {
        users if users.is_empty() => {
            Ok(PlannedTransaction::about(object.id()).with(Step::Delete(key.to_wire())))
        }
        _ if is_only_in_history(state, key) => Err(Code::InUse.to_status(
            format!("{} is kept for a rollback to an earlier revision of its stack", describe_object(object)),
            match key.kind() {
                Kind::Secret => "if its value has leaked, `bulkhead secret rotate` replaces it in all revisions; see `bulkhead stack history`",
                _ => "it is released when those revisions leave `bulkhead stack history`, or their services are removed",
            },
        )),
        users => Err(in_use(&describe_object(object), &users)),
    }
}

/// Returns whether a stack's revision keeps the secret, config or image `key`, and no service's current spec uses it.
fn is_only_in_history(state: &State, key: ObjectKey) -> bool {
    let uses = |spec: &ServiceSpec| {
        let secrets = spec.secrets.iter().map(|secret| &secret.secret_id);
        let configs = spec.configs.iter().map(|config| &config.config_id);
        let certificates = spec.ingress.iter().map(|route| &route.certificate_id);
        let mut ids = secrets
            .chain(configs)
            .chain(certificates)
            .chain([&spec.image_id, &spec.files_id]);
        ids.any(|id| ObjectKey::parse(key.kind(), id) == Some(key))
    };
    let services = || state.users::<Service>(key);
    let mut revisions = services().flat_map(|service| &service.revisions);
    revisions.any(|revision| revision.spec.as_ref().is_some_and(uses))
        && !services().filter_map(current_spec).any(uses)
}

/// Formats an object's kind, name and id for an error message.
pub(super) fn describe_object(object: &Any) -> String {
    format!("{} {}", noun(object.kind()), labelled(object.id(), object.name()))
}

/// Returns descriptions of the objects whose references keep `key` from being removed.
pub(super) fn users(state: &State, key: ObjectKey) -> Vec<String> {
    let all = KINDS.iter().flat_map(|about| state.referrers(key, about.kind));
    let user = |object: &Any| match object {
        Any::Registry(registry) => format!("the login for registry {}", registry.name),
        Any::Volume(volume) => format!("volume {}", volume.name),
        other if other.kind() == key.kind() => "tasks that still have an older value".to_owned(),
        other => describe_object(other),
    };
    let is_withdrawn =
        |object: &Any| matches!(object, Any::Service(service) if state.is_withdrawn_from(key, service));
    all.filter_map(|stored| stored.object.as_ref())
        .filter(|&object| !is_withdrawn(object))
        .map(user)
        .collect()
}

/// Returns the error for removing an object that is still in use.
pub(super) fn in_use(what: &str, users: &[String]) -> Status {
    const MAX_LISTED: usize = 10;
    let by = match users {
        [] => "another object".to_owned(),
        [..] if users.len() > MAX_LISTED => {
            format!(
                "{} and {} more",
                users[..MAX_LISTED].join(", "),
                users.len() - MAX_LISTED
            )
        }
        [..] => users.join(", "),
    };
    Code::InUse.to_status(
        format!("{what} is used by {by}"),
        if users.is_empty() {
            "first change or remove the objects that use it; they may belong to a stack that it is or was shared with"
        } else {
            "first change or remove the objects that use it"
        },
    )
}
