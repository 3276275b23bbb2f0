//! Tests of logins, renewals and revocations over TLS against a real Raft replica.

use std::sync::Arc;
use std::time::Duration;

use bulkhead_identity::enrollment::join_token::JoinToken;
use bulkhead_identity::enrollment::reenroll::CertificateRenewalError;
use bulkhead_identity::user::{login, renew};
use bulkhead_identity::x509::bundle::RootCertificate;
use bulkhead_identity::{Certificate, CertificateAuthority, Credentials, Identity, TrustBundle};
use bulkhead_proto::status_error::code;
use bulkhead_proto::wire::control_client::ControlClient;
use bulkhead_proto::wire::enrollment_client::EnrollmentClient;
use bulkhead_proto::wire::{
    self, AuditAction, ChangeResponse, Cluster, CreateConfigRequest, CreateJoinTokenRequest, EnrollRequest,
    GetClusterStatusRequest, GetCurrentUserRequest, Node, NodeDescription, Role as WireRole, RoleBinding,
    UserRole, WatchRequest, WatchResponse,
};
use bulkhead_proto::{Code, Method, NodeId};
use bulkhead_raft::state::{FEATURE_VERSION, create, replace};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::client::Grpc;
use tonic::transport::Channel;
use tonic::{Request, Streaming};
use tonic_prost::ProstCodec;

use super::*;
use crate::ca::{CertificateValidity, bootstrap};
use crate::testing::{TestManager, generate_key, identity, issue, wait_until};

const DAY_MS: u64 = 86_400_000;

fn client(manager: &TestManager, user: &Identity) -> ControlClient<Channel> {
    ControlClient::new(manager.channel(user))
}

fn new_request_id(manager: &TestManager) -> Vec<u8> {
    manager.request_id().expect("random").to_wire()
}

/// Creates a user on behalf of the admin `issuer`, and returns the new user's login token.
async fn create_user(manager: &TestManager, issuer: &Identity, name: &str, role: UserRole) -> JoinToken {
    let request = CreateUserRequest {
        request_id: new_request_id(manager),
        user_id: new_request_id(manager),
        name: name.into(),
        bindings: vec![RoleBinding::new(role, "")],
        ..Default::default()
    };
    let created = client(manager, issuer)
        .create_user(request)
        .await
        .expect("created");
    created.get_ref().login_token.parse().expect("a token")
}

async fn log_in(manager: &TestManager, token: &JoinToken) -> Identity {
    let logged_in = login(token, &[], &*manager.clock).await.expect("logged in");
    Identity::new(logged_in.credentials).expect("valid credentials")
}

async fn add_user(manager: &TestManager, issuer: &Identity, name: &str, role: UserRole) -> Identity {
    log_in(manager, &create_user(manager, issuer, name, role).await).await
}

async fn update(manager: &TestManager, name: &str, edit: impl FnOnce(&mut UpdateUserRequest)) {
    let mut request = UpdateUserRequest {
        request_id: new_request_id(manager),
        selector: name.into(),
        ..Default::default()
    };
    edit(&mut request);
    client(manager, &manager.admin)
        .update_user(request)
        .await
        .expect("updated");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn admin_can_lower_and_lift_the_audit_quota_of_a_user() {
    let manager = TestManager::start().await;
    let deployer = add_user(&manager, &manager.admin, "ci", UserRole::Deployer).await;
    let create_config = async |name: &str| {
        let request = CreateConfigRequest {
            request_id: new_request_id(&manager),
            config_id: new_request_id(&manager),
            name: name.into(),
            value: b"value".to_vec(),
            ..Default::default()
        };
        let response = client(&manager, &deployer).create_config(request).await;
        response.map(drop).map_err(|status| code(&status))
    };
    assert_eq!(create_config("first").await, Ok(()));
    update(&manager, "ci", |request| request.audit_quota = Some(1)).await;
    assert_eq!(create_config("second").await, Err(Some(Code::AuditQuota)));
    update(&manager, "ci", |request| request.audit_quota = Some(u32::MAX)).await;
    assert_eq!(create_config("second").await, Ok(()));
}

fn has_denial(manager: &TestManager, method: Method) -> bool {
    let state = manager.replica.state();
    let mut records = state.audit().records();
    records.any(|record| record.action() == AuditAction::Deny && record.detail.contains(method.path()))
}

async fn current_user_name(manager: &TestManager, user: &Identity) -> Result<String, Option<Code>> {
    let response = client(manager, user)
        .get_current_user(GetCurrentUserRequest {})
        .await;
    response
        .map(|user| user.into_inner().name)
        .map_err(|status| code(&status))
}

async fn renewal_error(manager: &TestManager, credentials: &Credentials) -> Option<Code> {
    match renew(credentials, &manager.address).await.expect_err("denied") {
        CertificateRenewalError::Rpc(status) => code(&status),
        other => panic!("{other}"),
    }
}

async fn open_watch(manager: &TestManager, user: &Identity) -> Streaming<WatchResponse> {
    let mut watch = client(manager, user)
        .watch(WatchRequest::default())
        .await
        .expect("allowed")
        .into_inner();
    watch.message().await.expect("open");
    watch
}

/// Reads a stream to its end, and returns the code of the error that ended it.
async fn end_code(mut watch: Streaming<WatchResponse>) -> Option<Code> {
    let read_to_end = async {
        while watch.message().await?.is_some() {}
        Ok::<_, Status>(())
    };
    let ended = tokio::time::timeout(Duration::from_secs(60), read_to_end).await;
    code(
        &ended
            .expect("the stream ends")
            .expect_err("it ends with an error"),
    )
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn login_token_works_once_and_each_credential_can_be_revoked_alone() {
    let manager = TestManager::start().await;
    let token = create_user(&manager, &manager.admin, "ci", UserRole::Viewer).await;
    let first = log_in(&manager, &token).await;
    let replayed = login(&token, &[], &*manager.clock).await.expect_err("a replay");
    assert_eq!(replayed.code(), Code::LoginTokenRejected);

    let request = CreateLoginTokenRequest {
        request_id: new_request_id(&manager),
        selector: "ci".into(),
        ttl_ms: 0,
    };
    let mut admin = client(&manager, &manager.admin);
    admin.create_login_token(request.clone()).await.expect("created");
    let retried = admin
        .create_login_token(request)
        .await
        .expect("a retry")
        .into_inner();
    assert_eq!(retried.user.expect("the user").login_tokens.len(), 1);
    let second = log_in(&manager, &retried.login_token.parse().expect("a token")).await;

    let key = first.current().key.key_id().to_wire();
    update(&manager, "ci", |request| request.credential_rm.push(key)).await;
    assert_eq!(
        current_user_name(&manager, &first).await,
        Err(Some(Code::UnknownCaller))
    );
    assert_eq!(
        renewal_error(&manager, &first.current()).await,
        Some(Code::UnknownCaller)
    );
    assert_eq!(current_user_name(&manager, &second).await, Ok("ci".to_owned()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn open_stream_ends_when_its_user_loses_a_role_binding_expires_or_is_removed() {
    let manager = TestManager::start().await;
    let user = add_user(&manager, &manager.admin, "ci", UserRole::Viewer).await;
    let viewer = || RoleBinding::new(UserRole::Viewer, "");

    let watch = open_watch(&manager, &user).await;
    update(&manager, "ci", |request| request.binding_rm.push(viewer())).await;
    assert_eq!(end_code(watch).await, Some(Code::Denied));
    update(&manager, "ci", |request| request.binding_add.push(viewer())).await;

    let watch = open_watch(&manager, &user).await;
    update(&manager, "ci", |request| request.ttl_ms = Some(200)).await;
    assert_eq!(end_code(watch).await, Some(Code::UserExpired));
    assert_eq!(
        current_user_name(&manager, &user).await,
        Err(Some(Code::UserExpired))
    );
    assert_eq!(
        renewal_error(&manager, &user.current()).await,
        Some(Code::UserExpired)
    );
    update(&manager, "ci", |request| request.ttl_ms = Some(0)).await;

    let watch = open_watch(&manager, &user).await;
    let removal = RemoveUserRequest {
        request_id: new_request_id(&manager),
        selector: "ci".into(),
        ..Default::default()
    };
    client(&manager, &manager.admin)
        .remove_user(removal)
        .await
        .expect("removed");
    assert_eq!(end_code(watch).await, Some(Code::UnknownCaller));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn request_of_a_user_that_is_removed_while_it_runs_is_audited_as_denied() {
    let manager = TestManager::start().await;
    let user = add_user(&manager, &manager.admin, "ci", UserRole::Admin).await;
    let channel = manager.channel(&user);
    let mut same_connection = ControlClient::new(channel.clone());
    let path = Method::ControlCreateConfig.path();
    let (body, withheld) = mpsc::channel(1);
    let call = async {
        let mut grpc = Grpc::new(channel);
        grpc.ready().await.expect("connected");
        let codec = ProstCodec::<CreateConfigRequest, ChangeResponse>::default();
        let request = Request::new(ReceiverStream::new(withheld));
        grpc.client_streaming(request, path.parse().expect("a path"), codec)
            .await
    };
    let remove_and_send = async {
        // This request follows the withheld one, so the headers of both have arrived when it returns.
        let status = same_connection.get_cluster_status(GetClusterStatusRequest {});
        status.await.expect("still allowed");
        manager.remove_user(&user).await;
        drop(body.send(CreateConfigRequest::default()).await);
        drop(body);
    };
    let (response, ()) = tokio::join!(biased; call, remove_and_send);
    assert_eq!(code(&response.expect_err("denied")), Some(Code::UnknownCaller));
    wait_until(|| has_denial(&manager, Method::ControlCreateConfig)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn error_about_another_expired_user_is_not_audited_as_denied() {
    let manager = TestManager::start().await;
    let user = add_user(&manager, &manager.admin, "ci", UserRole::Viewer).await;
    let watch = open_watch(&manager, &user).await;
    update(&manager, "ci", |request| request.ttl_ms = Some(200)).await;
    assert_eq!(end_code(watch).await, Some(Code::UserExpired));

    let request = CreateLoginTokenRequest {
        request_id: new_request_id(&manager),
        selector: "ci".into(),
        ttl_ms: 0,
    };
    let response = client(&manager, &manager.admin).create_login_token(request).await;
    assert_eq!(code(&response.expect_err("expired")), Some(Code::UserExpired));
    // Once this later denial is in the audit log, an earlier one would be too.
    assert!(current_user_name(&manager, &user).await.is_err());
    wait_until(|| has_denial(&manager, Method::ControlGetCurrentUser)).await;
    assert!(!has_denial(&manager, Method::ControlCreateLoginToken));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn user_renews_an_expired_certificate_after_a_root_ca_rotation() {
    let manager = TestManager::start().await;
    let user = add_user(&manager, &manager.admin, "ci", UserRole::Viewer).await;
    let current = user.current();
    // Make the cluster's root the successor of more roots than a TLS chain can span.
    let long_ago = manager.now_ms() - millis(limits::USER_CERTIFICATE_VALIDITY) * 10;
    let generate = |_| CertificateAuthority::generate(manager.cluster, long_ago).expect("a root");
    let old_roots: Vec<_> = (0..2 * limits::MAX_PREVIOUS_ROOTS).map(generate).collect();
    let cluster = manager.replica.state().cluster().expect("initialized").clone();
    let successors = old_roots[1..].iter().map(CertificateAuthority::root_der);
    let successors = successors.chain([cluster.root_certificate.as_slice()]);
    let cross = |(old, new): (&CertificateAuthority, &[u8])| {
        old.cross_sign(&RootCertificate::from_der(new).expect("a root"), long_ago)
            .expect("signed")
    };
    let root_history = old_roots.iter().zip(successors).map(cross).collect();
    let public = current.certificate.public_key().expect("a key");
    let expired = old_roots[0]
        .issue(&user.subject(), &public, long_ago, long_ago + 1_000)
        .expect("signed");
    let old = Credentials {
        certificate: Certificate::from_der(&expired).expect("a certificate"),
        bundle: TrustBundle::from_ders(vec![old_roots[0].root_der().to_vec()]).expect("a root"),
        ..Credentials::clone(&current)
    };
    let without_history = renew(&old, &manager.address).await;
    assert!(matches!(
        without_history,
        Err(CertificateRenewalError::UntrustedRoot)
    ));
    manager
        .commit(vec![replace(Cluster {
            root_history,
            ..cluster
        })])
        .await;

    let stored = || manager.replica.state().named::<User>("ci").cloned();
    let before = stored();
    for _copy in 0..3 {
        let renewed = renew(&old, &manager.address).await.expect("renewed").credentials;
        assert_eq!(renewed.certificate, current.certificate, "the cached certificate");
        let renewed = Identity::new(renewed).expect("valid credentials");
        assert_eq!(current_user_name(&manager, &renewed).await, Ok("ci".to_owned()));
    }
    assert_eq!(stored(), before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn certificate_renewal_requires_possession_of_a_registered_key() {
    let manager = TestManager::start().await;
    let admin: Arc<Credentials> = manager.admin.current();
    let (key, public) = generate_key();
    let stolen_certificate = Credentials {
        key: key.clone(),
        ..Credentials::clone(&admin)
    };
    assert_eq!(
        renewal_error(&manager, &stolen_certificate).await,
        Some(Code::UnknownCaller)
    );

    // Even the root CA's key cannot add a credential.
    let state = manager.replica.state();
    let cluster = state.cluster().expect("initialized");
    let validity = CertificateValidity::of_role(Role::User, cluster, manager.now_ms());
    let id = manager.admin.subject().node;
    let forged = issue(&manager.key_ring, cluster, id, Role::User, &public, validity);
    let forged = identity(key, &forged.certificate, &manager.bundle);
    assert_eq!(
        renewal_error(&manager, &forged.current()).await,
        Some(Code::UnknownCaller)
    );
    assert_eq!(
        current_user_name(&manager, &forged).await,
        Err(Some(Code::UnknownCaller))
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removing_a_user_revokes_the_users_that_it_created_and_lists_its_nodes() {
    let manager = TestManager::start().await;
    let leaver = add_user(&manager, &manager.admin, "leaver", UserRole::Admin).await;
    let child = add_user(&manager, &leaver, "child", UserRole::Admin).await;
    let grandchild = add_user(&manager, &child, "grandchild", UserRole::Admin).await;
    let request = CreateJoinTokenRequest {
        request_id: new_request_id(&manager),
        join_token_id: new_request_id(&manager),
        role: WireRole::Worker.into(),
        uses: 2,
        ..Default::default()
    };
    let token = client(&manager, &child)
        .create_join_token(request)
        .await
        .expect("created");
    let token: JoinToken = token.get_ref().join_token.parse().expect("a token");
    let join = async || {
        let request = EnrollRequest {
            request_id: new_request_id(&manager),
            join_token_secret: token.secret().expose().to_vec(),
            csr: generate_key().0.csr().expect("signed"),
            role: WireRole::Worker.into(),
            description: Some(NodeDescription {
                feature_version: FEATURE_VERSION,
                ..Default::default()
            }),
            ..Default::default()
        };
        let joined = EnrollmentClient::new(manager.anonymous()).enroll(request).await;
        joined.map(drop).map_err(|status| code(&status))
    };
    assert_eq!(join().await, Ok(()));
    update(&manager, "child", |request| {
        request.binding_rm.push(RoleBinding::new(UserRole::Admin, ""))
    })
    .await;
    assert_eq!(
        join().await,
        Err(Some(Code::JoinTokenRejected)),
        "its issuer is no longer an admin"
    );

    let removal = |name: &str, revoke_issued| RemoveUserRequest {
        request_id: new_request_id(&manager),
        selector: name.into(),
        revoke_issued,
        dry_run: false,
    };
    let mut admin = client(&manager, &manager.admin);
    admin.remove_user(removal("child", false)).await.expect("removed");
    assert_eq!(
        current_user_name(&manager, &grandchild).await,
        Ok("grandchild".to_owned())
    );
    let removed = admin
        .remove_user(removal("leaver", true))
        .await
        .expect("removed")
        .into_inner();
    let issued: Vec<_> = removed
        .issued
        .iter()
        .map(|entry| (entry.name.as_str(), entry.revoked))
        .collect();
    assert_eq!(issued, [("grandchild", true), ("worker", false)]);
    assert_eq!(
        current_user_name(&manager, &grandchild).await,
        Err(Some(Code::UnknownCaller))
    );
}

/// Adds the admin `guest`, which expires in a day.
async fn add_guest(manager: &TestManager) -> Identity {
    let guest = add_user(manager, &manager.admin, "guest", UserRole::Admin).await;
    update(manager, "guest", |request| request.ttl_ms = Some(DAY_MS)).await;
    guest
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn credential_from_an_expiring_admin_ends_with_it_even_if_its_user_is_extended() {
    let manager = TestManager::start().await;
    let guest = add_guest(&manager).await;
    let heir = add_user(&manager, &guest, "heir", UserRole::Admin).await;
    update(&manager, "heir", |request| request.ttl_ms = Some(0)).await;

    let watch = open_watch(&manager, &heir).await;
    update(&manager, "guest", |request| request.ttl_ms = Some(1)).await;
    let expires_at = manager
        .replica
        .state()
        .named::<User>("guest")
        .expect("exists")
        .expires_at;
    wait_until(|| manager.now_ms() >= expires_at).await;
    // A change of its own user makes the stream check its authorization at once.
    update(&manager, "heir", |request| {
        request.binding_add.push(RoleBinding::new(UserRole::Viewer, ""))
    })
    .await;
    assert_eq!(end_code(watch).await, Some(Code::UserExpired));
    assert_eq!(
        current_user_name(&manager, &heir).await,
        Err(Some(Code::UserExpired))
    );

    let removal = RemoveUserRequest {
        request_id: new_request_id(&manager),
        selector: "guest".into(),
        ..Default::default()
    };
    let removed = client(&manager, &manager.admin).remove_user(removal).await;
    removed.expect("removed");
    assert_eq!(
        current_user_name(&manager, &heir).await,
        Err(Some(Code::UnknownCaller))
    );
    assert!(manager.replica.state().named::<User>("heir").is_some());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn admin_that_expires_can_neither_install_nor_learn_a_lasting_key() {
    let manager = TestManager::start().await;
    let mut guest = client(&manager, &add_guest(&manager).await);
    let id = || new_request_id(&manager);
    let rotation = wire::RotateRootRequest {
        request_id: id(),
        ..Default::default()
    };
    guest
        .rotate_root(rotation)
        .await
        .expect("the managers generate the key");

    let standby = Node {
        id: vec![5; 16],
        name: "standby".into(),
        role: WireRole::Standby.into(),
        description: Some(NodeDescription::of_this_release()),
        ..Default::default()
    };
    manager.commit(vec![create(standby)]).await;
    macro_rules! assert_denied {
        ($method:ident, $request:ident { $($field:ident: $value:expr),* }) => {{
            let request = wire::$request { $($field: $value,)* ..Default::default() };
            let status = Box::pin(guest.$method(request)).await.expect_err(stringify!($method));
            assert_eq!(code(&status), Some(Code::OutlivesIssuer), "{status:?}");
        }};
    }
    let signer = || Some(wire::ExternalSigner::default());
    assert_denied!(
        rotate_root,
        RotateRootRequest {
            request_id: id(),
            root: vec![1],
            root_key: vec![1]
        }
    );
    assert_denied!(
        rotate_root,
        RotateRootRequest {
            request_id: id(),
            external_signer: signer()
        }
    );
    assert_denied!(
        move_signer,
        MoveSignerRequest {
            external_signer: signer()
        }
    );
    assert_denied!(
        update_cluster,
        UpdateClusterRequest {
            request_id: id(),
            autolock: Some(true)
        }
    );
    assert_denied!(create_grant, CreateGrantRequest { request_id: id() });
    assert_denied!(get_unlock_key, GetUnlockKeyRequest {});
    assert_denied!(rotate_unlock_key, RotateUnlockKeyRequest {});
    assert_denied!(confirm_unlock_key, ConfirmUnlockKeyRequest {});
    assert_denied!(
        set_registry,
        SetRegistryRequest {
            name: "registry.example".into(),
            plain_http: true
        }
    );
    let promote = wire::NodeChange::Promote.into();
    assert_denied!(
        change_node,
        NodeRequest {
            request_id: id(),
            change: promote,
            selector: "standby".into()
        }
    );
    let new_root = vec![wire::ChangedTrustFile {
        role: bulkhead_trust::role::ROOT.into(),
        ..Default::default()
    }];
    assert_denied!(
        change_trust,
        ChangeTrustRequest {
            request_id: id(),
            files: new_root
        }
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_status_reports_the_callers_expiry_and_shows_expiring_users_only_to_admins() {
    let manager = TestManager::start().await;
    let soon = add_user(&manager, &manager.admin, "soon", UserRole::Viewer).await;
    add_user(&manager, &manager.admin, "later", UserRole::Viewer).await;
    update(&manager, "soon", |request| request.ttl_ms = Some(DAY_MS)).await;
    update(&manager, "later", |request| request.ttl_ms = Some(90 * DAY_MS)).await;
    let status = async |user: &Identity| {
        let status = client(&manager, user)
            .get_cluster_status(GetClusterStatusRequest {})
            .await;
        status.expect("allowed").into_inner()
    };
    let (own, admin) = (status(&soon).await, status(&manager.admin).await);
    assert!(own.expiring_users.is_empty());
    assert_eq!(admin.expiring_users, [own.caller.expect("a user")]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn legacy_operator_node_from_an_older_release_gets_no_access() {
    const FORMER_OPERATOR_ROLE: i32 = 3;
    let manager = TestManager::start().await;
    let (key, public) = generate_key();
    let (state, id, now_ms) = (
        manager.replica.state(),
        NodeId::from_bytes([3; 16]),
        manager.now_ms(),
    );
    let cluster = state.cluster().expect("initialized");
    let validity = CertificateValidity::of_role(Role::User, cluster, now_ms);
    let signed = issue(&manager.key_ring, cluster, id, Role::User, &public, validity);
    let former = identity(key, &signed.certificate, &manager.bundle);
    let record = Node {
        role: FORMER_OPERATOR_ROLE,
        ..bootstrap::record(id, Role::User, "former".into(), signed, now_ms)
    };
    manager.commit(vec![create(record)]).await;
    assert_eq!(
        current_user_name(&manager, &former).await,
        Err(Some(Code::UnknownCaller))
    );
    assert_eq!(
        renewal_error(&manager, &former.current()).await,
        Some(Code::UnknownCaller)
    );
    assert_eq!(
        crate::queries::machines(&manager.replica.state()).count(),
        1,
        "a root rotation ignores it"
    );
}
