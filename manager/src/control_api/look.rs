//! The read-only API for tasks of services with `--cluster-api`: which services run where, and under which names and ports. A reverse proxy
//! finds its sites this way, and a monitoring program its targets.
//!
//! A service's environment, command and secrets stay private: of its spec only the fields that others need to find it are shown.

use bulkhead_proto::wire::look_server::{Look, LookServer};
use bulkhead_proto::wire::{
    ClusterStatus, Kind, ListRequest, ListResponse, Listed, LookRequest, MemberStatus, Node, Service,
    ServiceSpec, Task, object::Object as Any,
};
use bulkhead_proto::{Code, NodeId, limits};
use bulkhead_raft::state::State;
use tonic::{Request, Response, Status};

use super::list::list;
use super::{Answer, Control, check, status};
use crate::authz::Principal;
use crate::dispatcher::assignments::may_still_run;
use crate::view;

/// What others go by.
fn outside_of(spec: &ServiceSpec) -> ServiceSpec {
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

fn shown_service(service: &mut Service) {
    let older = service.versions.len().saturating_sub(1);
    service.versions.drain(..older);
    for newest in &mut service.versions {
        newest.spec = newest.spec.as_ref().map(outside_of);
    }
    if let Some(update) = &mut service.update {
        update.message.clear(); // it may have what a program said
    }
}

fn shown_task(task: &mut Task) {
    task.refusals.clear();
    if let Some(status) = &mut task.status {
        status.message.clear();
        status.profile.clear();
    }
}

/// A node without what it proves itself with.
fn shown_node(node: &Node) -> Node {
    Node {
        meta: node.meta.clone(),
        id: node.id.clone(),
        name: node.name.clone(),
        role: node.role,
        availability: node.availability,
        labels: node.labels.clone(),
        description: node.description.clone(),
        address: node.address.clone(),
        status: node.status,
        ..Default::default()
    }
}

/// What a task sees of an object that operators see. Of other kinds it sees nothing.
fn shown(listed: &mut Listed) {
    listed.spec = listed.spec.as_ref().map(outside_of);
    match listed.object.as_mut().and_then(|it| it.object.as_mut()) {
        Some(Any::Service(it)) => shown_service(it),
        Some(Any::Task(it)) => shown_task(it),
        Some(Any::Node(it)) => **it = shown_node(it),
        Some(Any::Network(_)) => {}
        _ => *listed = Listed::default(),
    }
}

/// Whether a task may look: it runs on the node that asks for it, and its service says so.
fn may_look(state: &State, node: NodeId, task: &[u8]) -> bool {
    let task = state.by_id::<Task>(task);
    let own = task.filter(|task| task.node_id == node.as_bytes() && may_still_run(task));
    let spec = own.and_then(|task| view::spec_of(state, task));
    spec.is_some_and(|spec| spec.sees_cluster)
}

impl Control {
    /// The gRPC service for workers.
    pub(crate) fn for_tasks(self) -> LookServer<Self> {
        LookServer::new(self).max_encoding_message_size(limits::MESSAGE_BYTES)
    }

    /// The state, if the task that asks may look at it.
    fn look(&self, request: &Request<LookRequest>) -> Result<State, Status> {
        let (subject, _) = Principal::of(request)?.node_and_key()?;
        let state = self.state();
        match may_look(&state, subject.node, &request.get_ref().task_id) {
            true => Ok(state),
            false => Err(Code::Denied.refuse(
                "no such task of this node may look at the cluster",
                "`service update --cluster-api` lets a service's programs read the cluster's state",
            )),
        }
    }
}

#[tonic::async_trait]
impl Look for Control {
    async fn status(&self, request: Request<LookRequest>) -> Answer<ClusterStatus> {
        let state = self.look(&request)?;
        let whole = status::status(&self.context, &state, None);
        let member = |it: MemberStatus| MemberStatus {
            node_id: it.node_id,
            name: it.name,
            leader: it.leader,
            voter: it.voter,
            ..Default::default()
        };
        Ok(Response::new(ClusterStatus {
            cluster_id: whole.cluster_id,
            node_id: whole.node_id,
            members: whole.members.into_iter().map(member).collect(),
            ..Default::default()
        }))
    }

    async fn list(&self, request: Request<LookRequest>) -> Answer<ListResponse> {
        let state = self.look(&request)?;
        let LookRequest { kind, after, .. } = request.into_inner();
        // Of others not even how many there are.
        let seen = [Kind::Service, Kind::Task, Kind::Node, Kind::Network];
        if !seen.map(i32::from).contains(&kind) {
            return Err(check::invalid(
                "kind",
                "tasks see services, tasks, nodes and networks",
            ));
        }
        let request = ListRequest {
            kind,
            after,
            ..Default::default()
        };
        let mut page = list(&state, &request, self.now())?;
        page.objects.iter_mut().for_each(shown);
        Ok(Response::new(page))
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::{DesiredState, Label};

    use super::super::testing::{image, secret, service, state, task};
    use super::*;

    #[test]
    fn only_tasks_that_may_look_do_and_only_where_they_run() {
        let placed = |id: u8, service: u8| {
            task(id, service, |it| {
                it.node_id = vec![1; 16];
                it.spec_version = 1;
                it.desired = DesiredState::Running.into();
            })
        };
        let node = super::super::testing::node(1, "n", bulkhead_proto::wire::Role::Worker);
        let state = state([
            image(1, "web:1"),
            node,
            service(2, "proxy", 1, |spec| spec.sees_cluster = true),
            service(3, "web", 1, |_| {}),
            placed(4, 2),
            placed(5, 3),
        ]);
        let may = |node: u8, task: u8| may_look(&state, NodeId::from_bytes([node; 16]), &[task; 16]);
        assert!(may(1, 4));
        assert!(!may(2, 4), "it is another node's");
        assert!(!may(1, 5), "its service may not");
        assert!(!may(1, 9) && !may_look(&state, NodeId::from_bytes([1; 16]), b"x"));
    }

    #[test]
    fn what_programs_are_told_is_not_shown() {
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
        let shown = outside_of(&spec);
        assert!(shown.labels == spec.labels && !format!("{shown:?}").contains("canary"));
        let mut other = Listed {
            object: Some(secret(1, "canary")),
            services: vec!["canary".into()],
            ..Default::default()
        };
        super::shown(&mut other);
        assert_eq!(other, Listed::default(), "tasks see four kinds of objects");
    }
}
