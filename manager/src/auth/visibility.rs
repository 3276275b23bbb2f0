//! Decides what a user can read. The handlers of the control API work on the [`view`] of their caller, in which an object
//! that the caller may not read does not exist. Lists, selectors, hints and errors therefore cannot tell it apart from a
//! missing object.

use bulkhead_proto::permission::{Permission, UserAccess};
use bulkhead_proto::wire::object::Object as Any;
use bulkhead_proto::wire::{Cluster, Meta, Node, NodeDescription, RoleBinding, Service, Task, UserRole};
use bulkhead_raft::state::{IntoObject as _, ObjectFilter, State, current_spec};

use crate::ownership::{owner_stack, shared_with};
use crate::trust::may_read_role;

/// Returns the part of `state` that a user with `access` may read. An administrator gets the state itself.
pub(crate) fn view(state: State, access: &UserAccess) -> State {
    if access.allows(Permission::Admin, "") {
        state
    } else {
        state.restricted(UserVisibilityFilter(access.clone()))
    }
}

/// Returns the part of `state` for which a user may read metrics. This is the same as [`view`], except that a
/// user with the `metrics` permission sees all stacks.
pub(crate) fn metrics_view(state: State, access: &UserAccess) -> State {
    view(state, &metrics_access(access))
}

/// Returns the permissions with which a user reads metrics. See [`metrics_view`].
pub(crate) fn metrics_access(access: &UserAccess) -> UserAccess {
    if access.allows(Permission::Metrics, "") && !access.allows(Permission::Read, "") {
        UserAccess::new(access.name(), &[RoleBinding::new(UserRole::Viewer, "")])
    } else {
        access.clone()
    }
}

/// Returns whether `view` belongs to a user who may read the services of all stacks.
pub(crate) fn shows_all_stacks(view: &State) -> bool {
    view.shows(&Service::default().into_object())
}

/// Returns whether a user may read everything about `object`, including who changed it. This is not the case for an object
/// that the user only sees because its stacks may use it, such as a node or a shared secret.
pub(crate) fn reads_fully(state: &State, access: &UserAccess, object: &Any) -> bool {
    access.allows(Permission::Read, owner_stack(state, object).unwrap_or(""))
}

/// Returns a copy of a node with only the fields that are needed to place services and to reach them.
pub(crate) fn public_node(node: &Node) -> Node {
    Node {
        meta: node.meta.clone(),
        id: node.id.clone(),
        name: node.name.clone(),
        docker_name: node.docker_name.clone(),
        role: node.role,
        availability: node.availability,
        labels: node.labels.clone(),
        // The boot report would tell a tenant which hardening a machine lacks.
        description: node.description.clone().map(|description| NodeDescription {
            os: None,
            ..description
        }),
        address: node.address.clone(),
        status: node.status,
        status_since: node.status_since,
        companion_id: node.companion_id.clone(),
        companion_role: node.companion_role,
        ..Default::default()
    }
}

/// The filter that hides from a non-admin user the objects and fields that the user may not read.
#[derive(Debug)]
struct UserVisibilityFilter(UserAccess);

impl UserVisibilityFilter {
    fn reads(&self, stack: &str) -> bool {
        self.0.allows(Permission::Read, stack)
    }
}

impl ObjectFilter for UserVisibilityFilter {
    fn shows(&self, state: &State, object: &Any) -> bool {
        let is_own = || reads_fully(state, &self.0, object);
        let is_shared = || shared_with(object).iter().any(|stack| self.reads(stack));
        match object {
            Any::Cluster(_) | Any::Node(_) => true,
            Any::JoinToken(_) | Any::User(_) | Any::AddressLease(_) | Any::Webhook(_) | Any::StackLock(_) => {
                false
            }
            Any::Service(_) | Any::Task(_) | Any::HostCertificate(_) => is_own(),
            Any::DistrustedNode(_) => false,
            Any::Image(image) => image.stack.is_empty() || is_own() || is_shared(),
            Any::Secret(_) | Any::Config(_) | Any::Volume(_) | Any::Network(_) | Any::Registry(_) => {
                is_own() || is_shared()
            }
            Any::TrustFile(file) => may_read_role(&self.0, &file.name),
            Any::PendingTrustChange(change) => {
                change.files.iter().all(|file| may_read_role(&self.0, &file.role))
            }
            Any::Group(_) | Any::Instance(_) => self.reads(""),
            Any::Stack(stack) => self.reads(&stack.name),
            Any::Grant(grant) => {
                let service = state.named::<Service>(&grant.service).and_then(current_spec);
                self.reads(service.map_or(&grant.stack, |spec| &spec.stack))
            }
        }
    }

    fn redact(&self, state: &State, object: &mut Any) {
        if self.reads("") {
            return;
        }
        if let Any::Task(task) = object {
            let is_readable = |id: &Vec<u8>| {
                let victim = state.by_id::<Task>(id);
                let service = victim.and_then(|victim| state.by_id::<Service>(&victim.service_id));
                service
                    .and_then(current_spec)
                    .is_some_and(|spec| self.reads(&spec.stack))
            };
            task.preempted_task_ids.retain(is_readable);
        }
        if reads_fully(state, &self.0, object) {
            return;
        }
        let is_readable = |stack: &String| self.reads(stack);
        match object {
            Any::Cluster(cluster) => {
                **cluster = Cluster {
                    meta: cluster.meta.take(),
                    id: cluster.id.clone(),
                    settings: cluster.settings,
                    feature_version: cluster.feature_version,
                    ..Default::default()
                };
            }
            Any::Node(node) => **node = public_node(node),
            Any::Secret(secret) => secret.shared_with.retain(is_readable),
            Any::Config(config) => config.shared_with.retain(is_readable),
            Any::Volume(volume) => volume.shared_with.retain(is_readable),
            Any::Network(network) => network.shared_with.retain(is_readable),
            Any::Image(image) => image.shared_with.retain(is_readable),
            Any::Registry(registry) => registry.shared_with.retain(is_readable),
            Any::Service(_) | Any::Task(_) | Any::Stack(_) | Any::Grant(_) | Any::Webhook(_) => {}
            Any::Group(_) | Any::Instance(_) | Any::AddressLease(_) | Any::StackLock(_) => {}
            Any::HostCertificate(_) | Any::DistrustedNode(_) => {}
            Any::JoinToken(_) | Any::User(_) | Any::TrustFile(_) | Any::PendingTrustChange(_) => {}
        }
        if let Some(meta) = object.meta().cloned() {
            object.set_meta(Meta {
                last_actor: String::new(),
                last_request: Vec::new(),
                ..meta
            });
        }
    }

    fn shows_audit_log(&self) -> bool {
        self.0.allows(Permission::Audit, "")
    }
}
