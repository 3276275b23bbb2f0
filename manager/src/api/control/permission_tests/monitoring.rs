//! Tests of the methods that work without a quorum: metrics and daemon logs.

use bulkhead_identity::keys::recovery_key::RecoveryKey;
use bulkhead_platform::environment::SystemEntropy;
use bulkhead_proto::wire::{self, AuditAction, RoleBinding, UserRole};
use bulkhead_proto::{Code, Method, Role, status_error};
use bulkhead_raft::state::replace;
use bytes::Bytes;
use futures::stream;
use http_body::Frame;
use http_body_util::StreamBody;
use tokio::sync::oneshot;
use tonic::Status;
use tonic::body::Body;
use tonic::transport::Channel;
use tower::ServiceExt as _;

use super::fixture::{TestRpcRequest, TestRpcResponse};
use crate::testing::{TestManager, wait_until};

async fn call(channel: &Channel, method: Method) -> TestRpcResponse {
    TestRpcRequest::new(method, &()).send(channel).await
}

async fn user(manager: &TestManager, name: &str, role: UserRole) -> Channel {
    manager.channel(&manager.add_user(name, vec![RoleBinding::new(role, "")]).await)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn metrics_count_requests_and_denials() {
    let manager = TestManager::start().await;
    let scraper = user(&manager, "scraper", UserRole::Metrics).await;
    call(&scraper, Method::ControlListMetricsTargets).await;
    call(&scraper, Method::ControlGetDaemonLogs).await;
    call(&manager.anonymous(), Method::ControlGetMetrics).await;
    let text = call(&scraper, Method::ControlGetMetrics).await.text();
    for expected in [
        r#"bulkhead_api_requests_total{method="Control/ListMetricsTargets",code="OK"} 1"#,
        r#"bulkhead_api_requests_total{method="Control/GetDaemonLogs",code="PermissionDenied"} 1"#,
        r#"bulkhead_api_request_duration_seconds_count{method="Control/GetMetrics"} 1"#,
        r#"bulkhead_api_denials_total{caller="user"} 1"#,
        r#"bulkhead_api_denials_total{caller="anonymous"} 1"#,
        "bulkhead_manager_has_quorum 1",
    ] {
        assert!(text.lines().any(|line| line == expected), "{expected}\n{text}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn manager_without_a_quorum_serves_metrics_and_daemon_logs_only_to_permitted_users() {
    let manager = TestManager::start().await;
    let scraper = user(&manager, "scraper", UserRole::Metrics).await;
    let deployer = user(&manager, "deployer", UserRole::Deployer).await;
    let admin = manager.channel(&manager.admin);
    let removed = manager
        .add_user("removed", vec![RoleBinding::new(UserRole::Admin, "")])
        .await;
    manager.remove_user(&removed).await;
    let removed = manager.channel(&removed);
    manager.replica.shutdown().await;
    wait_until(|| !manager.fresh.is_fresh()).await;

    let metrics = call(&scraper, Method::ControlGetMetrics).await.text();
    assert!(metrics.contains("bulkhead_manager_has_quorum 0\n"), "{metrics}");
    assert!(
        metrics.contains(r#"bulkhead_condition{code="QuorumLost""#),
        "{metrics}"
    );
    let health = call(&deployer, Method::ControlGetHealth).await.text();
    assert!(health.contains("QuorumLost"), "{health}");
    for (channel, method, expected) in [
        (&removed, Method::ControlGetHealth, Some(Code::NoQuorum)),
        (&scraper, Method::ControlListMetricsTargets, None),
        (&admin, Method::ControlGetDaemonLogs, None),
        (&scraper, Method::ControlGetDaemonLogs, Some(Code::Denied)),
        (&deployer, Method::ControlGetMetrics, Some(Code::Denied)),
        (&deployer, Method::ControlListMetricsTargets, Some(Code::Denied)),
        (&removed, Method::ControlGetDaemonLogs, Some(Code::NoQuorum)),
    ] {
        assert_eq!(call(channel, method).await.code(), expected, "{method:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn manager_without_a_quorum_reports_to_other_managers_but_not_to_workers() {
    let manager = TestManager::start().await;
    let peer = manager.channel(&manager.add_node(Role::Manager, "manager-2").await);
    let worker = manager.channel(&manager.add_node(Role::Worker, "worker-1").await);
    manager.replica.shutdown().await;
    wait_until(|| !manager.fresh.is_fresh()).await;
    let query = wire::NodeQuery {
        query: Some(wire::node_query::Query::Metrics(wire::MetricsQuery {})),
    };
    let request = || TestRpcRequest::new(Method::PeerQueryManager, &query);
    let metrics = request().send(&peer).await.text();
    assert!(metrics.contains("bulkhead_manager_has_quorum 0\n"), "{metrics}");
    assert_eq!(request().send(&worker).await.code(), Some(Code::Denied));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repeated_reads_of_daemon_logs_leave_one_audit_record() {
    let manager = TestManager::start().await;
    let admin = manager.channel(&manager.admin);
    for _ in 0..3 {
        assert_eq!(call(&admin, Method::ControlGetDaemonLogs).await.code(), None);
    }
    let state = manager.replica.state();
    let reads = state
        .audit()
        .records()
        .filter(|record| record.action() == AuditAction::Read);
    assert_eq!(
        Vec::from_iter(reads.map(|record| &record.detail)),
        ["daemon logs"]
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removed_user_cannot_finish_an_earlier_request_for_daemon_logs() {
    let manager = TestManager::start().await;
    let admin = manager
        .add_user("leaver", vec![RoleBinding::new(UserRole::Admin, "")])
        .await;
    let channel = manager.channel(&admin);
    let (started, has_started) = oneshot::channel();
    let (release, is_released) = oneshot::channel::<()>();
    let empty_message = stream::once(async move {
        started.send(()).expect("the test waits");
        is_released.await.expect("released");
        Ok::<_, Status>(Frame::data(Bytes::from_static(&[0; 5])))
    });
    let request = http::Request::post(Method::ControlGetDaemonLogs.path())
        .header("content-type", "application/grpc")
        .body(Body::new(StreamBody::new(empty_message)));
    let withheld = tokio::spawn(channel.clone().oneshot(request.expect("a request")));
    has_started.await.expect("the headers were sent");
    // A later request on the same connection is authorized after the withheld one.
    assert_eq!(call(&channel, Method::ControlGetMetrics).await.code(), None);
    manager.remove_user(&admin).await;
    release.send(()).expect("the body waits");
    let response = withheld.await.expect("no panic").expect("a response");
    let status = Status::from_header_map(response.headers()).expect("an error");
    assert_eq!(status_error::code(&status), Some(Code::UnknownCaller));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_confirmed_backup_sets_the_time_of_the_last_backup() {
    let manager = TestManager::start().await;
    let backup = user(&manager, "backup", UserRole::Backup).await;
    let cluster = || manager.replica.state().cluster().expect("a cluster").clone();
    let failed = call(&backup, Method::ControlCreateBackup).await;
    assert_eq!(
        (failed.code(), cluster().last_backup_at),
        (Some(Code::NoRecoveryKey), 0)
    );

    let key = RecoveryKey::generate(&SystemEntropy).expect("random");
    let recovery_key = Some(wire::RecoveryKey {
        public: key.public().to_vec(),
        since: 0,
    });
    manager
        .commit(vec![replace(wire::Cluster {
            recovery_key,
            ..cluster()
        })])
        .await;
    let before_ms = manager.now_ms();
    assert_eq!(call(&backup, Method::ControlCreateBackup).await.code(), None);
    assert_eq!(cluster().last_backup_at, 0, "the client may fail to store it");

    let confirm = async |id: u8, at: i64| {
        let request = wire::ConfirmBackupRequest {
            request_id: vec![id; 16],
            at,
            root_digest: vec![7; 32],
        };
        let mut client = wire::control_client::ControlClient::new(backup.clone());
        client.confirm_backup(request).await.expect("confirmed");
        cluster().last_backup_at
    };
    assert_eq!(confirm(1, before_ms).await, before_ms);
    assert_eq!(confirm(2, before_ms - 1).await, before_ms, "an older backup");
    assert!(confirm(3, i64::MAX).await <= manager.now_ms());
}
