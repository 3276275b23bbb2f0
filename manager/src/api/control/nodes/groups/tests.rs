//! Tests of the methods that change groups, over mTLS against a real manager without control loops.

use bulkhead_groups::{ClusterSnapshot, GroupAction, NodeSnapshot, VolumeSnapshot};
use bulkhead_identity::enrollment::join_token::JoinTokenSecret;
use bulkhead_proto::Code;
use bulkhead_proto::wire::authentication_client::AuthenticationClient;
use bulkhead_proto::wire::control_client::ControlClient;
use bulkhead_proto::wire::update_group_request::Change as RequestedChange;
use bulkhead_proto::wire::{
    Availability, GroupDefinition, GroupSpec, InstanceTemplate, Label, ListRequest, LoginRequest, LoginToken,
    PublishedPort, RemoveRequest, Role, RoleBinding, Service, ServiceSpec, ServiceVersion, User, UserRole,
    Volume,
};
use bulkhead_raft::state::{create, replace};
use tonic::transport::Channel;
use zeroize::Zeroizing;

use super::plan::MAX_GROUPS;
use super::*;
use crate::api::control::testing::assert_error;
use crate::testing::{TestManager, generate_key};

/// A cluster with the provider `cloud`.
struct GroupTestCluster(TestManager);

impl GroupTestCluster {
    async fn start() -> Self {
        let manager = TestManager::start().await;
        manager
            .add_user("cloud", vec![RoleBinding::new(UserRole::Provisioner, "")])
            .await;
        Self(manager)
    }

    fn admin(&self) -> ControlClient<Channel> {
        ControlClient::new(self.0.channel(&self.0.admin))
    }

    fn request_id(&self) -> Vec<u8> {
        self.0.request_id().expect("random").to_wire()
    }

    fn group(&self, name: &str) -> Group {
        self.0.replica.state().named(name).cloned().expect("committed")
    }

    async fn commit(&self, groups: Vec<GroupDefinition>) -> Result<GroupPlans, Status> {
        let request = CommitGroupsRequest {
            request_id: self.request_id(),
            groups,
            dry_run: false,
        };
        Ok(self.admin().commit_groups(request).await?.into_inner())
    }

    async fn remove(&self, kind: Kind, name: &str) -> Result<(), Status> {
        let request = RemoveRequest {
            request_id: self.request_id(),
            kind: kind.into(),
            selector: name.into(),
            ..Default::default()
        };
        self.admin().remove_object(request).await.map(drop)
    }

    async fn list(&self, kind: Kind, name: &str) -> ListItem {
        let request = ListRequest {
            selector: name.into(),
            ..ListRequest::of(kind)
        };
        self.admin()
            .list_objects(request)
            .await
            .expect("found")
            .into_inner()
            .objects
            .remove(0)
    }

    async fn edit_user(&self, name: &str, edit: impl FnOnce(&mut User)) {
        let mut user = self
            .0
            .replica
            .state()
            .named::<User>(name)
            .cloned()
            .expect("created");
        edit(&mut user);
        self.0.commit(vec![replace(user)]).await;
    }
}

fn definition(
    name: &str,
    role: Role,
    size: u32,
    edit: impl FnOnce(&mut InstanceTemplate),
) -> GroupDefinition {
    let mut template = InstanceTemplate {
        provider: "cloud".into(),
        ..Default::default()
    };
    edit(&mut template);
    let spec = GroupSpec {
        role: role.into(),
        size,
        template: Some(template),
        max_age_ms: 60_000,
        ..Default::default()
    };
    GroupDefinition {
        name: name.into(),
        spec: Some(spec),
        ..Default::default()
    }
}

fn workers(size: u32) -> GroupDefinition {
    definition("workers", Role::Worker, size, |_| {})
}

fn add_label(template: &mut InstanceTemplate) {
    template.labels.push(Label {
        key: "tier".into(),
        value: "web".into(),
    });
}

fn adopting(node: &str, definition: GroupDefinition) -> GroupDefinition {
    GroupDefinition {
        adopt_node: node.into(),
        ..definition
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dry_run_and_identical_commit_write_nothing() {
    let cluster = GroupTestCluster::start().await;
    let before = cluster.0.replica.index();
    let request = CommitGroupsRequest {
        groups: vec![workers(2)],
        dry_run: true,
        ..Default::default()
    };
    let planned = cluster
        .admin()
        .commit_groups(request)
        .await
        .expect("valid")
        .into_inner();
    assert_eq!(
        (planned.plans[0].steps.len(), cluster.0.replica.index()),
        (2, before)
    );
    let committed = cluster.commit(vec![workers(2)]).await.expect("valid");
    assert_eq!(committed.plans, planned.plans);
    let again = cluster.commit(vec![workers(2)]).await.expect("valid");
    assert_eq!(
        (&again.plans[0].before, cluster.0.replica.index()),
        (&committed.plans[0].after, committed.index)
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_group_commit_is_rejected_with_its_reason() {
    let cluster = GroupTestCluster::start().await;
    cluster.commit(vec![workers(1)]).await.expect("valid");
    let of_provider = |name: &str| {
        vec![definition("other", Role::Worker, 1, |template| {
            template.provider = name.into()
        })]
    };
    let many = |count, role, size| {
        (0..count)
            .map(|n| definition(&format!("group-{n}"), role, size, |_| {}))
            .collect()
    };
    let adopt_manager = |name| adopting("manager-1", definition(name, Role::Manager, 1, |_| {}));
    for (groups, code, message) in [
        (of_provider("missing"), Code::UnknownReference, "is not a user"),
        (of_provider("admin"), Code::BadField, "role provisioner"),
        (
            vec![definition("workers", Role::Manager, 1, |_| {})],
            Code::BadField,
            "role cannot change",
        ),
        (
            vec![definition("Other", Role::Worker, 1, |_| {})],
            Code::BadField,
            "not a valid name",
        ),
        (vec![workers(1), workers(2)], Code::BadField, "same name"),
        (many(MAX_GROUPS, Role::Worker, 1), Code::OverLimit, "33 groups"),
        (many(2, Role::Worker, 1_000), Code::OverLimit, "2001 instances"),
        (many(2, Role::Manager, 5), Code::OverLimit, "10 managers"),
        (
            vec![adopting(
                "manager-1",
                definition("other", Role::Worker, 1, |_| {}),
            )],
            Code::BadField,
            "another role",
        ),
        (
            vec![adopt_manager("first"), adopt_manager("second")],
            Code::Invalid,
            "same name",
        ),
    ] {
        assert_error(
            &cluster.commit(groups).await.expect_err(message),
            code,
            message,
            "",
        );
    }
    assert_eq!(cluster.0.replica.state().all::<Group>().count(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn user_that_expires_can_neither_create_nor_serve_a_group_of_managers() {
    let cluster = GroupTestCluster::start().await;
    for name in ["admin", "cloud"] {
        cluster
            .edit_user(name, |user| user.expires_at = i64::MAX - 1)
            .await;
        let managers = definition("managers", Role::Manager, 1, |_| {});
        assert_error(
            &cluster.commit(vec![managers]).await.expect_err(name),
            Code::OutlivesIssuer,
            name,
            "",
        );
        let workers = cluster
            .commit(vec![definition(name, Role::Worker, 1, |_| {})])
            .await;
        match name {
            "cloud" => assert!(workers.is_ok(), "a provider that expires may serve workers"),
            _ => assert_error(&workers.expect_err(name), Code::OutlivesIssuer, "worker", ""),
        }
        cluster.edit_user(name, |user| user.expires_at = 0).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn adopted_node_is_listed_with_its_group_and_cannot_be_adopted_again() {
    let cluster = GroupTestCluster::start().await;
    let managers = |name| adopting("manager-1", definition(name, Role::Manager, 3, add_label));
    let committed = cluster.commit(vec![managers("managers")]).await.expect("valid");
    assert_eq!(committed.plans[0].steps.len(), 2);
    let again = cluster
        .commit(vec![managers("managers")])
        .await
        .expect("`cluster up` runs again");
    assert_eq!(again.index, committed.index);
    let status = cluster
        .commit(vec![managers("other")])
        .await
        .expect_err("adopted");
    assert_error(&status, Code::BadField, "belongs to a group", "");

    let node = cluster.list(Kind::Node, "manager-1").await;
    assert_eq!(
        (&*node.group_name, node.due_at - node.started_at),
        ("managers", 60_000)
    );
    assert_eq!(node.of::<Node>().expect("a node").labels.len(), 1);
    assert_eq!(
        cluster.list(Kind::Instance, "manager-1").await.node_name,
        "manager-1"
    );
    cluster
        .commit(vec![definition("managers", Role::Manager, 3, |_| {})])
        .await
        .expect("valid");
    let group = cluster.list(Kind::Group, "managers").await;
    assert_eq!((group.running, group.desired, group.outdated), (1, 3, 1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retried_rollback_is_applied_once_and_any_change_ends_a_suspension() {
    let cluster = GroupTestCluster::start().await;
    cluster.commit(vec![workers(1)]).await.expect("valid");
    let first = cluster.group("workers").spec;
    cluster
        .commit(vec![definition("workers", Role::Worker, 1, add_label)])
        .await
        .expect("valid");
    let request = |change| UpdateGroupRequest {
        request_id: cluster.request_id(),
        selector: "workers".into(),
        change: Some(change),
    };
    let rollback = request(RequestedChange::Rollback(true));
    for _ in 0..2 {
        cluster
            .admin()
            .update_group(rollback.clone())
            .await
            .expect("rolled back");
        assert_eq!(cluster.group("workers").spec, first);
        cluster
            .0
            .commit(vec![replace(Group {
                suspended: true,
                ..cluster.group("workers")
            })])
            .await;
    }
    cluster
        .admin()
        .update_group(request(RequestedChange::Size(4)))
        .await
        .expect("scaled");
    let group = cluster.group("workers");
    assert_eq!((size(&group), group.suspended), (4, false));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn group_with_the_last_managers_or_with_stranded_volumes_cannot_be_removed() {
    let cluster = GroupTestCluster::start().await;
    let worker = cluster
        .0
        .add_node(bulkhead_proto::Role::Worker, "worker-1")
        .await
        .subject()
        .node;
    let volume = Volume {
        id: vec![1; 16],
        name: "data".into(),
        node_id: worker.to_wire(),
        ..Default::default()
    };
    cluster.0.commit(vec![create(volume)]).await;
    let managers = adopting("manager-1", definition("managers", Role::Manager, 1, |_| {}));
    cluster
        .commit(vec![managers, adopting("worker-1", workers(1))])
        .await
        .expect("valid");
    for (kind, name, code, message, hint) in [
        (
            Kind::Group,
            "managers",
            Code::Unsafe,
            "last working managers",
            "cluster down",
        ),
        (Kind::Group, "workers", Code::InUse, "volume data", "volume rm"),
        (Kind::Instance, "worker-1", Code::Invalid, "directly", "its group"),
    ] {
        assert_error(
            &cluster.remove(kind, name).await.expect_err(name),
            code,
            message,
            hint,
        );
    }
    let provisioner = vec![RoleBinding::new(UserRole::Provisioner, "")];
    cluster.0.add_user("other", provisioner).await;
    for (node, provider) in [("worker-2", "other"), ("worker-3", "cloud")] {
        cluster.0.add_node(bulkhead_proto::Role::Worker, node).await;
        let denied = cluster.remove(Kind::Group, "workers").await.expect_err(node);
        assert_error(&denied, Code::InUse, "of its provider", "volume move");
        let group = definition(provider, Role::Worker, 1, |template| {
            template.provider = provider.into()
        });
        cluster.commit(vec![adopting(node, group)]).await.expect("valid");
    }
    cluster
        .remove(Kind::Group, "workers")
        .await
        .expect("the volume can move");
    assert!(cluster.group("workers").removing);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn adopted_worker_with_a_volume_can_be_drained_at_once() {
    let cluster = GroupTestCluster::start().await;
    for (node, group) in [("worker-1", "workers"), ("worker-2", "others")] {
        cluster.0.add_node(bulkhead_proto::Role::Worker, node).await;
        let group = adopting(node, definition(group, Role::Worker, 1, |_| {}));
        cluster.commit(vec![group]).await.expect("valid");
    }
    cluster.commit(vec![workers(0)]).await.expect("valid");
    let state = cluster.0.replica.state();
    let adopted = state.named::<Instance>("worker-1").expect("adopted");
    let node = NodeSnapshot {
        status: NodeStatus::Ready,
        availability: Availability::Active,
        ..Default::default()
    };
    let mut snapshot = ClusterSnapshot {
        groups: vec![cluster.group("workers")],
        instances: state.all::<Instance>().cloned().collect(),
        nodes: state
            .all::<Instance>()
            .map(|instance| (instance.node_id.clone(), node.clone()))
            .collect(),
        volumes: vec![VolumeSnapshot {
            node_id: adopted.node_id.clone(),
            ..Default::default()
        }],
        ..Default::default()
    };
    // An earlier pass has recorded that the instances are healthy.
    snapshot
        .instances
        .iter_mut()
        .for_each(|instance| instance.healthy_since = 1);
    let steps = bulkhead_groups::plan(&snapshot, adopted.phase_since, [0; 16]).steps;
    assert!(
        matches!(&steps[0].actions[..], [GroupAction::UpdateInstance(new)] if new.phase() == InstancePhase::Draining),
        "{steps:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bootstrap_token_logs_in_with_its_secret_only_and_ends_with_the_first_commit() {
    use bulkhead_platform::environment::{Clock as _, SystemClock};

    let cluster = GroupTestCluster::start().await;
    let secret = JoinTokenSecret::new(Zeroizing::new([7; 16]));
    let token = LoginToken {
        secret_hash: secret.hash().to_vec(),
        expires_at: SystemClock::start().now_ms() + 3_600_000,
        bootstrap: true,
        ..Default::default()
    };
    cluster
        .edit_user("admin", |user| user.login_tokens.push(token))
        .await;
    let logs_in = async |secret: &[u8]| {
        let request = LoginRequest {
            request_id: cluster.request_id(),
            login_token_secret: secret.to_vec(),
            csr: generate_key().0.csr().expect("signed"),
        };
        AuthenticationClient::new(cluster.0.anonymous())
            .login(request)
            .await
            .is_ok()
    };
    assert!(!logs_in(&secret.hash()).await && !logs_in(&secret.hash()[..16]).await);
    assert!(logs_in(secret.expose()).await);
    cluster.commit(vec![workers(1)]).await.expect("valid");
    assert!(!logs_in(secret.expose()).await);
}

#[tokio::test]
async fn new_image_is_rejected_while_a_service_publishes_its_port() {
    let cluster = GroupTestCluster::start().await;
    let workers = |digest: u8| {
        vec![definition("web", Role::Worker, 1, |template| {
            let image = template.image.get_or_insert_default();
            (image.name, image.digest) = ("os".into(), vec![digest; 32]);
        })]
    };
    cluster.commit(workers(1)).await.expect("the port is free");
    let spec = ServiceSpec {
        name: "old".into(),
        ports: vec![PublishedPort {
            host: 7441,
            target: 80,
            ..Default::default()
        }],
        ..Default::default()
    };
    let service = Service {
        id: vec![1; 16],
        versions: vec![ServiceVersion {
            number: 1,
            spec: Some(spec),
            created_at: 0,
        }],
        ..Default::default()
    };
    cluster.0.commit(vec![create(service)]).await;
    cluster.commit(workers(1)).await.expect("the image is the same");
    let error = cluster.commit(workers(2)).await.expect_err("the port is taken");
    assert!(
        error.message().contains("service old publishes port 7441"),
        "{error}"
    );
}

#[tokio::test]
async fn unchanged_commit_and_repeated_removal_resume_an_abandoned_move() {
    let cluster = GroupTestCluster::start().await;
    let groups = vec![definition("workers", Role::Worker, 1, |_| {})];
    cluster.commit(groups.clone()).await.expect("valid");
    for (seed, removes) in [(1, false), (2, true), (3, true)] {
        let first = bulkhead_groups::first_instance(
            &Group {
                removing: false,
                ..cluster.group("workers")
            },
            1,
            [seed; 16],
        );
        let mut instance = first.expect("an instance");
        instance.reason = "the second move failed too: the disk is full".into();
        assert!(bulkhead_groups::is_move_abandoned(&instance));
        cluster.0.commit(vec![create(instance)]).await;
        if removes {
            cluster.remove(Kind::Group, "workers").await.expect("removable");
        } else {
            cluster.commit(groups.clone()).await.expect("valid");
        }
        let state = cluster.0.replica.state();
        assert!(
            !state.all::<Instance>().any(bulkhead_groups::is_move_abandoned),
            "{seed}"
        );
    }
}
