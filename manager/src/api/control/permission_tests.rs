//! Tests of the permissions of users, over mTLS against a real manager and its authorization layer.

/// Builds a protobuf message from some of its fields. The other fields get their defaults.
macro_rules! message {
    ($kind:ident { $($field:ident: $value:expr),* }) => {{
        let mut message = wire::$kind::default();
        $(message.$field = $value.into();)*
        message
    }};
}

mod fixture;
mod hostile_deployer;
mod monitoring;
mod requests;

use bulkhead_proto::method::{RequiredPermission, Service as GrpcService};
use bulkhead_proto::object::KINDS;
use bulkhead_proto::permission::Permission;
use bulkhead_proto::wire::{
    AuditAction, Kind, ListRequest, RemoveRequest, RoleBinding, UserRole, WatchRequest,
};
use bulkhead_proto::{CallerClass, Code, Method};
use tonic::transport::Channel;

use self::fixture::{CANARY, OTHER_STACK, OWN_STACK, TestRpcRequest, TwoStackTestCluster, new_id};
use crate::testing::wait_until;

/// Returns the role bindings of the test users: each role for the cluster and for one stack, and one user who
/// may read more stacks than it may change.
fn all_bindings() -> Vec<Vec<RoleBinding>> {
    let for_cluster = UserRole::ALL.map(|role| vec![RoleBinding::new(role, "")]);
    let stack_roles = UserRole::ALL.into_iter().filter(|role| role.binds_to_stacks());
    let for_stack = stack_roles.map(|role| vec![RoleBinding::new(role, OWN_STACK)]);
    let mixed = vec![
        RoleBinding::new(UserRole::Viewer, ""),
        RoleBinding::new(UserRole::Deployer, OWN_STACK),
    ];
    for_cluster.into_iter().chain(for_stack).chain([mixed]).collect()
}

/// Returns whether the authorization table allows a user's request about `stack`, or a request that names no
/// stack.
fn table_allows(required: RequiredPermission, bindings: &[RoleBinding], stack: Option<&str>) -> bool {
    let has = |permission: Permission, stack: Option<&str>| {
        bindings.iter().any(|binding| {
            let is_in_scope = binding.stack.is_empty() || stack.is_none_or(|stack| stack == binding.stack);
            is_in_scope && binding.role().permissions().contains(&permission)
        })
    };
    match required {
        RequiredPermission::None => true,
        RequiredPermission::InStack(permission) => has(permission, stack),
        RequiredPermission::InCluster(permission) => has(permission, Some("")),
        RequiredPermission::ReadOrMetrics => {
            has(Permission::Read, stack) || has(Permission::Metrics, Some(""))
        }
        RequiredPermission::ReadOrProvision => {
            has(Permission::Read, stack) || has(Permission::Provision, Some(""))
        }
    }
}

/// Sends an RPC, and describes the mismatch if the result differs from what the authorization table
/// specifies.
async fn check_call(
    cluster: &TwoStackTestCluster,
    channel: &Channel,
    call: TestRpcRequest,
    is_allowed: bool,
) -> Option<String> {
    let before = cluster.manager.replica.state().objects_digest();
    let reply = call.send(channel).await;
    let is_rejected = matches!(reply.code(), Some(Code::Denied | Code::NotFound));
    let is_unchanged = cluster.manager.replica.state().objects_digest() == before;
    let is_expected = if is_allowed {
        !is_rejected
    } else {
        is_rejected && is_unchanged
    };
    (!is_expected).then(|| format!("{:?}, allowed: {is_allowed}, got {:?}", call.method, reply.error))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_rpc_allows_exactly_the_roles_listed_in_the_permission_table() {
    let cluster = TwoStackTestCluster::start().await;
    let mut differences = Vec::new();
    // The methods that need no certificate ignore roles, and the local service is not on the network.
    let needs_certificate = |method: &&Method| {
        !method.callers().contains(CallerClass::Anonymous) && method.service() != GrpcService::Local
    };
    for (number, bindings) in all_bindings().into_iter().enumerate() {
        let channel = cluster.user(&format!("user-{number}"), bindings.clone()).await;
        for &method in Method::ALL.iter().filter(needs_certificate) {
            for stack in [OWN_STACK, OTHER_STACK] {
                let (call, is_about_stack) =
                    match requests::about_stack(&cluster, &channel, method, stack).await {
                        Some(call) => (call, true),
                        None => (TestRpcRequest::new(method, &()), false),
                    };
                let is_allowed = method.callers().contains(CallerClass::User)
                    && table_allows(method.permission(), &bindings, is_about_stack.then_some(stack));
                let difference = check_call(&cluster, &channel, call, is_allowed).await;
                differences.extend(difference.map(|text| format!("{bindings:?} in {stack}: {text}")));
            }
        }
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn list_and_remove_rpcs_follow_the_permission_table_for_every_object_kind() {
    let cluster = TwoStackTestCluster::start().await;
    for (number, bindings) in all_bindings().into_iter().enumerate() {
        let channel = cluster.user(&format!("user-{number}"), bindings.clone()).await;
        for kind in KINDS.iter().map(|about| about.kind) {
            let watch = WatchRequest {
                kinds: vec![kind.into()],
                ..Default::default()
            };
            let remove = RemoveRequest {
                request_id: new_id(),
                kind: kind.into(),
                selector: "missing".into(),
                ..Default::default()
            };
            for (call, required) in [
                (
                    TestRpcRequest::new(Method::ControlListObjects, &ListRequest::of(kind)),
                    kind.read_permission(),
                ),
                (
                    TestRpcRequest::new(Method::ControlWatch, &watch),
                    kind.read_permission(),
                ),
                (
                    TestRpcRequest::new(Method::ControlRemoveObject, &remove),
                    kind.write_permission(),
                ),
            ] {
                let is_denied = call.send(&channel).await.code() == Some(Code::Denied);
                let is_allowed = table_allows(required, &bindings, None);
                assert_eq!(is_denied, !is_allowed, "{bindings:?} {:?} {kind:?}", call.method);
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn object_of_another_stack_gives_the_same_error_as_a_missing_object() {
    let cluster = TwoStackTestCluster::start().await;
    let channel = cluster.deployer().await;
    for kind in [
        Kind::Service,
        Kind::Secret,
        Kind::Config,
        Kind::Volume,
        Kind::Network,
    ] {
        let error = async |selector: &str| {
            let request = ListRequest {
                selector: selector.into(),
                ..ListRequest::of(kind)
            };
            let reply = TestRpcRequest::new(Method::ControlListObjects, &request)
                .send(&channel)
                .await;
            assert_eq!(reply.code(), Some(Code::NotFound), "{kind:?} {selector}");
            reply.text().replace(selector, "")
        };
        assert_eq!(error("billing_db").await, error("billing_dc").await);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn objects_of_another_stack_are_listed_for_a_cluster_viewer_but_not_for_a_stack_user() {
    let cluster = TwoStackTestCluster::start().await;
    let viewer = cluster
        .user("viewer", vec![RoleBinding::new(UserRole::Viewer, "")])
        .await;
    let deployer = cluster.deployer().await;
    let with_canary = [
        Kind::Service,
        Kind::Task,
        Kind::Secret,
        Kind::Config,
        Kind::Volume,
        Kind::Network,
        Kind::Image,
        Kind::Grant,
        Kind::Registry,
        Kind::Stack,
    ];
    for kind in with_canary {
        let list = TestRpcRequest::new(Method::ControlListObjects, &ListRequest::of(kind));
        assert!(list.send(&viewer).await.text().contains(CANARY), "{kind:?}");
        assert!(!list.send(&deployer).await.text().contains(CANARY), "{kind:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn permission_denials_are_recorded_in_the_audit_log() {
    let cluster = TwoStackTestCluster::start().await;
    let channel = cluster.deployer().await;
    let deploy = requests::about_stack(&cluster, &channel, Method::ControlDeployStack, OTHER_STACK).await;
    for call in [
        TestRpcRequest::new(Method::ControlListAudit, &()),
        deploy.expect("a request"),
    ] {
        assert_eq!(call.send(&channel).await.code(), Some(Code::Denied));
        wait_until(|| {
            let state = cluster.manager.replica.state();
            let mut records = state.audit().records();
            records.any(|record| {
                record.action() == AuditAction::Deny && record.detail.contains(call.method.path())
            })
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn user_with_too_many_open_streams_is_rejected_while_another_user_is_served() {
    let cluster = TwoStackTestCluster::start().await;
    let viewer = || vec![RoleBinding::new(UserRole::Viewer, OWN_STACK)];
    let flooder = cluster.manager.add_user("flooder", viewer()).await;
    let watch = TestRpcRequest::new(Method::ControlWatch, &WatchRequest::default());
    let mut open = Vec::new();
    // Each connection carries only some of the streams, so the limit must apply across connections.
    for _ in 0..Method::ControlWatch.budget().max_open / 32 {
        let channel = cluster.manager.channel(&flooder);
        for _ in 0..32 {
            open.push(watch.start(&channel).await);
        }
    }
    let channel = cluster.manager.channel(&flooder);
    assert_eq!(watch.send(&channel).await.code(), Some(Code::Busy));
    assert_eq!(
        watch.send(&cluster.user("other", viewer()).await).await.code(),
        None
    );
    drop(open);
}
