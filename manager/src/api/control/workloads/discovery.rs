//! The read-only discovery API for tasks of services with `--cluster-api`: which services run where, and
//! under which names and ports. A reverse proxy uses it to find its backends, and a monitoring system its
//! targets.
//!
//! A service's environment, command and secrets stay private: only the spec fields needed for discovery are
//! returned. A task of a stack sees only that stack and the services that it may connect to, because the stack's
//! deployers control the task.

use bulkhead_proto::wire::discovery_server::{Discovery, DiscoveryServer};
use bulkhead_proto::wire::{
    ClusterStatus, DiscoveryRequest, Kind, ListItem, ListRequest, ListResponse, MemberStatus, Network,
    NetworkMember, Service, ServiceSpec, Task, object::Object as Any,
};
use bulkhead_proto::{Code, NodeId, limits};
use bulkhead_raft::state::{ObjectFilter, State, current_spec};
use tonic::{Request, Response, Status};

use crate::api::control::list::list;
use crate::api::control::observability::status;
use crate::api::control::{ControlResult, ControlService, check};
use crate::auth::authz::Principal;
use crate::auth::visibility::public_node;
use crate::queries;
use crate::workers::assignments::may_still_run;
use crate::workers::endpoints::may_connect;

/// Returns a copy of a service spec with only the fields that tasks may read through the discovery API.
fn public_spec(state: &State, spec: &ServiceSpec) -> ServiceSpec {
    let is_visible = |member: &&NetworkMember| state.by_id::<Network>(&member.network_id).is_some();
    ServiceSpec {
        name: spec.name.clone(),
        labels: spec.labels.clone(),
        replicas: spec.replicas,
        global: spec.global,
        job: spec.job,
        container_labels: spec.container_labels.clone(),
        image_name: spec.image_name.clone(),
        ports: spec.ports.clone(),
        networks: spec.networks.iter().filter(is_visible).cloned().collect(),
        stack: spec.stack.clone(),
        ..Default::default()
    }
}

fn redact_service(state: &State, service: &mut Service) {
    let older = service.versions.len().saturating_sub(1);
    service.versions.drain(..older);
    service.revisions.clear();
    for newest in &mut service.versions {
        newest.spec = newest.spec.as_ref().map(|spec| public_spec(state, spec));
    }
    if let Some(update) = &mut service.update {
        update.message.clear(); // may contain application output
    }
}

fn redact_task(task: &mut Task) {
    task.pending_reasons.clear();
    task.eviction_reason.clear();
    task.preempted_task_ids.clear();
    if let Some(status) = &mut task.status {
        status.message.clear();
        status.profile.clear();
    }
}

/// Removes from a list item the fields that tasks may not read through the discovery API. An item of a kind
/// that the API does not expose is cleared.
fn redact_item(state: &State, listed: &mut ListItem) {
    listed.spec = listed.spec.as_ref().map(|spec| public_spec(state, spec));
    listed.machine = None;
    match listed.object.as_mut().and_then(|object| object.object.as_mut()) {
        Some(Any::Service(service)) => redact_service(state, service),
        Some(Any::Task(task)) => redact_task(task),
        Some(Any::Node(node)) => **node = public_node(node),
        Some(Any::Network(network)) => network.shared_with.clear(),
        _ => *listed = ListItem::default(),
    }
}

/// Returns the part of the cluster state that a task may see through the discovery API. Returns `None` unless
/// the task runs on the calling node and its service enables the API.
fn task_view(state: &State, node: NodeId, task: &[u8]) -> Option<State> {
    let task = state.by_id::<Task>(task);
    let task = task.filter(|task| task.node_id == node.as_bytes() && may_still_run(task))?;
    queries::spec_of(state, task).filter(|spec| spec.cluster_api)?;
    let client = queries::newest_spec_of(state, task)?;
    Some(if client.stack.is_empty() {
        state.clone()
    } else {
        state.restricted(StackTaskFilter(client.clone()))
    })
}

/// The filter that limits what a task of a stack sees through the discovery API. It holds the newest spec of
/// the task's service.
#[derive(Debug)]
struct StackTaskFilter(ServiceSpec);

impl StackTaskFilter {
    fn shows_service(&self, spec: &ServiceSpec) -> bool {
        let client = &self.0;
        let is_upstream = || {
            client
                .upstreams
                .iter()
                .any(|upstream| upstream.service == spec.name)
        };
        spec.stack == client.stack
            || bulkhead_proto::policy::share_network(client, spec)
            || (is_upstream() && may_connect(client, spec))
    }

    fn shows_network(&self, network: &Network) -> bool {
        let client = &self.0;
        network.stack == client.stack
            || client
                .networks
                .iter()
                .any(|member| member.network_id == network.id)
    }
}

impl ObjectFilter for StackTaskFilter {
    fn shows(&self, state: &State, object: &Any) -> bool {
        match object {
            Any::Service(service) => current_spec(service).is_some_and(|spec| self.shows_service(spec)),
            Any::Task(task) => {
                queries::newest_spec_of(state, task).is_some_and(|spec| self.shows_service(spec))
            }
            Any::Network(network) => self.shows_network(network),
            Any::Cluster(_) | Any::Node(_) => true,
            _ => false,
        }
    }

    /// Does nothing, because the discovery API removes private fields later, in [`redact_item`].
    fn redact(&self, _: &State, _: &mut Any) {}

    fn shows_audit_log(&self) -> bool {
        false
    }
}

impl ControlService {
    /// Returns the gRPC server of the discovery API, which workers call on behalf of their tasks.
    pub(crate) fn into_discovery_server(self) -> DiscoveryServer<Self> {
        DiscoveryServer::new(self).max_encoding_message_size(limits::MAX_MESSAGE_BYTES)
    }

    /// Returns the task's view of the cluster state if the requesting task may use the discovery API, and an error otherwise.
    fn authorized_state(&self, request: &Request<DiscoveryRequest>) -> Result<State, Status> {
        let (subject, _) = Principal::of(request)?.node_and_key()?;
        task_view(&self.state(), subject.node, &request.get_ref().task_id).ok_or_else(|| {
            Code::Denied.to_status(
                "the task is not assigned to this node, or its service does not enable the discovery API",
                "`service update --cluster-api` lets a service's tasks read the cluster's state",
            )
        })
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
        page.objects.iter_mut().for_each(|item| redact_item(&state, item));
        Ok(Response::new(page))
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::object::IntoObject as _;
    use bulkhead_proto::stack_name;
    use bulkhead_proto::wire::{DesiredState, Label};

    use super::*;
    use crate::api::control::testing::{image, secret, service, state, task};

    #[test]
    fn discovery_api_is_available_only_to_tasks_whose_service_enables_it() {
        let placed = |id: u8, service: u8| {
            task(id, service, |task| {
                task.node_id = vec![1; 16];
                task.spec_version = 1;
                task.desired = DesiredState::Running.into();
            })
        };
        let node = crate::api::control::testing::node(1, "n", bulkhead_proto::wire::Role::Worker);
        let state = state([
            image(1, "web:1"),
            node,
            service(2, "proxy", 1, |spec| spec.cluster_api = true),
            service(3, "web", 1, |_| {}),
            placed(4, 2),
            placed(5, 3),
        ]);
        let may =
            |node: u8, task: u8| task_view(&state, NodeId::from_bytes([node; 16]), &[task; 16]).is_some();
        assert!(may(1, 4));
        assert!(!may(2, 4), "the task runs on another node");
        assert!(!may(1, 5), "the service does not enable the API");
        assert!(!may(1, 9) && task_view(&state, NodeId::from_bytes([1; 16]), b"x").is_none());
    }

    #[test]
    fn task_of_a_stack_discovers_only_its_stack_and_the_services_that_it_may_connect_to() {
        let network = |id: u8, name: &str| Network {
            id: vec![id; 16],
            name: name.into(),
            stack: "billing".into(),
            ..Default::default()
        };
        let member = |id: u8, name: &str, networks: &[u8]| {
            service(id, name, 1, |spec| {
                spec.stack = stack_name::prefix(name).unwrap_or_default().into();
                spec.cluster_api = true;
                spec.allow_from = vec!["shop_proxy".into()];
                let join = |id: &u8| NetworkMember {
                    network_id: vec![*id; 16],
                    name: format!("network-{id}"),
                    ..Default::default()
                };
                spec.networks = networks.iter().map(join).collect();
            })
        };
        let state = state([
            crate::api::control::testing::node(1, "n", bulkhead_proto::wire::Role::Worker),
            network(7, "network-7").into_object(),
            network(8, "network-8").into_object(),
            member(2, "shop_proxy", &[7]),
            member(3, "billing_api", &[7, 8]),
            member(4, "billing_db", &[8]),
            task(5, 2, |task| {
                (task.node_id, task.spec_version) = (vec![1; 16], 1);
                task.desired = DesiredState::Running.into();
            }),
            task(6, 4, |task| task.spec_version = 1),
        ]);
        let view = task_view(&state, NodeId::from_bytes([1; 16]), &[5; 16]).expect("the API is enabled");
        let mut seen = String::new();
        for kind in [Kind::Service, Kind::Task, Kind::Network] {
            let mut page = list(&view, &ListRequest::of(kind), 0).expect("a list");
            page.objects.iter_mut().for_each(|item| redact_item(&view, item));
            seen += &format!("{page:?}");
        }
        assert!(
            seen.contains("billing_api") && seen.contains("network-7"),
            "{seen}"
        );
        assert!(
            !seen.contains("billing_db") && !seen.contains("network-8"),
            "{seen}"
        );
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
            docker_notation: vec![bulkhead_proto::wire::DockerNotation {
                field: "TaskTemplate.ContainerSpec.Healthcheck".into(),
                json: "canary".into(),
            }],
            ..Default::default()
        };
        let redacted = public_spec(&state([]), &spec);
        assert!(redacted.labels == spec.labels && !format!("{redacted:?}").contains("canary"));
        let mut other = ListItem {
            object: Some(secret(1, "canary")),
            services: vec!["canary".into()],
            ..Default::default()
        };
        super::redact_item(&state([]), &mut other);
        assert_eq!(other, ListItem::default(), "tasks see four kinds of objects");
        let mut worker = ListItem {
            object: Some(crate::api::control::testing::node(
                1,
                "a",
                bulkhead_proto::wire::Role::Worker,
            )),
            machine: Some(Default::default()),
            ..Default::default()
        };
        super::redact_item(&state([]), &mut worker);
        assert_eq!(worker.machine, None, "it has all fields of the other node");
    }
}
