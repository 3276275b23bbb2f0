//! The read-only discovery API for tasks of services with `--cluster-api`: which services run where, and
//! under which names and ports. A reverse proxy uses it to find its backends, and a monitoring system its
//! targets.
//!
//! A service's environment, command and secrets stay private: only the spec fields needed for discovery are
//! returned.

use bulkhead_proto::wire::discovery_server::{Discovery, DiscoveryServer};
use bulkhead_proto::wire::{
    ClusterStatus, DiscoveryRequest, Kind, ListItem, ListRequest, ListResponse, MemberStatus, Service,
    ServiceSpec, Task, object::Object as Any,
};
use bulkhead_proto::{Code, NodeId, limits};
use bulkhead_raft::state::State;
use tonic::{Request, Response, Status};

use super::list::list;
use super::{ControlResult, ControlService, check, status};
use crate::auth::authz::Principal;
use crate::auth::visibility::public_node;
use crate::queries;
use crate::workers::assignments::may_still_run;

/// Returns a copy of a service spec with only the fields that tasks may read through the discovery API.
fn public_spec(spec: &ServiceSpec) -> ServiceSpec {
    ServiceSpec {
        name: spec.name.clone(),
        labels: spec.labels.clone(),
        replicas: spec.replicas,
        global: spec.global,
        image_name: spec.image_name.clone(),
        ports: spec.ports.clone(),
        networks: spec.networks.clone(),
        stack: spec.stack.clone(),
        ..Default::default()
    }
}

fn redact_service(service: &mut Service) {
    let older = service.versions.len().saturating_sub(1);
    service.versions.drain(..older);
    for newest in &mut service.versions {
        newest.spec = newest.spec.as_ref().map(public_spec);
    }
    if let Some(update) = &mut service.update {
        update.message.clear(); // may contain application output
    }
}

fn redact_task(task: &mut Task) {
    task.pending_reasons.clear();
    if let Some(status) = &mut task.status {
        status.message.clear();
        status.profile.clear();
    }
}

/// Removes from a list item the fields that tasks may not read through the discovery API. An item of a kind
/// that the API does not expose is cleared.
fn redact_item(listed: &mut ListItem) {
    listed.spec = listed.spec.as_ref().map(public_spec);
    match listed.object.as_mut().and_then(|object| object.object.as_mut()) {
        Some(Any::Service(service)) => redact_service(service),
        Some(Any::Task(task)) => redact_task(task),
        Some(Any::Node(node)) => **node = public_node(node),
        Some(Any::Network(_)) => {}
        _ => *listed = ListItem::default(),
    }
}

/// Returns whether a task may use the discovery API: it runs on the calling node, and its service enables the
/// API.
fn may_discover(state: &State, node: NodeId, task: &[u8]) -> bool {
    let task = state.by_id::<Task>(task);
    let local_task = task.filter(|task| task.node_id == node.as_bytes() && may_still_run(task));
    let spec = local_task.and_then(|task| queries::spec_of(state, task));
    spec.is_some_and(|spec| spec.cluster_api)
}

impl ControlService {
    /// Returns the gRPC server that workers call for their tasks.
    pub(crate) fn into_discovery_server(self) -> DiscoveryServer<Self> {
        DiscoveryServer::new(self).max_encoding_message_size(limits::MAX_MESSAGE_BYTES)
    }

    /// Returns the cluster state if the requesting task may use the discovery API, and an error otherwise.
    fn authorized_state(&self, request: &Request<DiscoveryRequest>) -> Result<State, Status> {
        let (subject, _) = Principal::of(request)?.node_and_key()?;
        let state = self.state();
        if may_discover(&state, subject.node, &request.get_ref().task_id) {
            Ok(state)
        } else {
            Err(Code::Denied.to_status(
                "the task is not assigned to this node, or its service does not enable the discovery API",
                "`service update --cluster-api` lets a service's tasks read the cluster's state",
            ))
        }
    }
}

#[tonic::async_trait]
impl Discovery for ControlService {
    async fn status(&self, request: Request<DiscoveryRequest>) -> ControlResult<ClusterStatus> {
        let state = self.authorized_state(&request)?;
        let whole = status::status(&self.context, &state, None);
        let member = |status: MemberStatus| MemberStatus {
            node_id: status.node_id,
            name: status.name,
            leader: status.leader,
            voter: status.voter,
            ..Default::default()
        };
        Ok(Response::new(ClusterStatus {
            cluster_id: whole.cluster_id,
            node_id: whole.node_id,
            members: whole.members.into_iter().map(member).collect(),
            ..Default::default()
        }))
    }

    async fn list(&self, request: Request<DiscoveryRequest>) -> ControlResult<ListResponse> {
        let state = self.authorized_state(&request)?;
        let DiscoveryRequest { kind, after, .. } = request.into_inner();
        // Other kinds are rejected, so that tasks cannot even count them.
        let seen = [Kind::Service, Kind::Task, Kind::Node, Kind::Network];
        if !seen.map(i32::from).contains(&kind) {
            return Err(check::invalid(
                "kind",
                "tasks may only list services, tasks, nodes and networks",
            ));
        }
        let request = ListRequest {
            kind,
            after,
            ..Default::default()
        };
        let mut page = list(&state, &request, self.now())?;
        page.objects.iter_mut().for_each(redact_item);
        Ok(Response::new(page))
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::{DesiredState, Label};

    use super::super::testing::{image, secret, service, state, task};
    use super::*;

    #[test]
    fn discovery_api_serves_a_task_only_if_its_service_enables_it_and_the_request_comes_from_its_node() {
        let placed = |id: u8, service: u8| {
            task(id, service, |task| {
                task.node_id = vec![1; 16];
                task.spec_version = 1;
                task.desired = DesiredState::Running.into();
            })
        };
        let node = super::super::testing::node(1, "n", bulkhead_proto::wire::Role::Worker);
        let state = state([
            image(1, "web:1"),
            node,
            service(2, "proxy", 1, |spec| spec.cluster_api = true),
            service(3, "web", 1, |_| {}),
            placed(4, 2),
            placed(5, 3),
        ]);
        let may = |node: u8, task: u8| may_discover(&state, NodeId::from_bytes([node; 16]), &[task; 16]);
        assert!(may(1, 4));
        assert!(!may(2, 4), "the task runs on another node");
        assert!(!may(1, 5), "the service does not enable the API");
        assert!(!may(1, 9) && !may_discover(&state, NodeId::from_bytes([1; 16]), b"x"));
    }

    #[test]
    fn discovery_api_hides_service_environment_and_command() {
        let spec = ServiceSpec {
            name: "web".into(),
            labels: vec![Label {
                key: "traefik.enable".into(),
                value: "true".into(),
            }],
            environment: vec!["PASSWORD=canary".into()],
            command: vec!["canary".into()],
            ..Default::default()
        };
        let redacted = public_spec(&spec);
        assert!(redacted.labels == spec.labels && !format!("{redacted:?}").contains("canary"));
        let mut other = ListItem {
            object: Some(secret(1, "canary")),
            services: vec!["canary".into()],
            ..Default::default()
        };
        super::redact_item(&mut other);
        assert_eq!(other, ListItem::default(), "tasks see four kinds of objects");
    }
}
