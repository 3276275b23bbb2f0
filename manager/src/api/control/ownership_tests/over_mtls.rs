//! Tests of stack isolation that need a running manager: blobs, registries and encrypted values.

use bulkhead_proto::wire::control_client::ControlClient;
use bulkhead_proto::wire::{CreateImageRequest, CreateSecretRequest, PullImageRequest, Registry};
use bulkhead_raft::state::create;
use tonic::transport::Channel;

use super::*;
use crate::api::control::tests::try_push_image;
use crate::testing::TestManager;

async fn client(manager: &TestManager, role: UserRole, stacks: &[&str]) -> ControlClient<Channel> {
    let bindings = stacks.iter().map(|stack| RoleBinding::new(role, stack)).collect();
    ControlClient::new(manager.channel(&manager.add_user(&stacks.join("-"), bindings).await))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deployer_can_reference_an_image_blob_only_after_uploading_it() {
    let manager = TestManager::start().await;
    let mut billing = client(&manager, UserRole::Deployer, &["billing"]).await;
    let mut shop = client(&manager, UserRole::Deployer, &["shop"]).await;
    let original = try_push_image(&mut billing, "api:1").await.expect("pushed");
    let for_stack = |stack: &str, id: u8| CreateImageRequest {
        request_id: vec![id; 16],
        image_id: vec![id; 16],
        stack: stack.into(),
        ..original.clone()
    };
    billing
        .create_image(for_stack("billing", 1))
        .await
        .expect("its own blobs");
    for (stack, expected) in [
        ("shop", Code::NotFound),
        ("billing", Code::Denied),
        ("", Code::Denied),
    ] {
        let created = shop.create_image(for_stack(stack, 2)).await.map(drop);
        assert_eq!(code(created), Some(expected), "for '{stack}'");
    }
    try_push_image(&mut shop, "api:1").await.expect("pushed");
    shop.create_image(for_stack("shop", 2))
        .await
        .expect("uploaded blobs");
    let state = manager.replica.state();
    let names: Vec<_> = ["billing//api:1", "shop//api:1", "api:1"]
        .map(|name| state.named::<Image>(name).is_some())
        .into();
    assert_eq!(names, [true, true, false]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deployer_can_use_registry_credentials_only_if_they_are_shared_with_its_stack() {
    let manager = TestManager::start().await;
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0")
        .await
        .expect("a port");
    let address = listener.local_addr().expect("bound").to_string();
    let registry = Registry {
        id: vec![1; 16],
        name: address.clone(),
        plain_http: true,
        shared_with: vec!["billing".into()],
        ..Default::default()
    };
    manager.commit(vec![create(registry)]).await;
    let mut client = client(&manager, UserRole::Deployer, &["shop", "billing"]).await;
    for (stack, expects_connection) in [("shop", false), ("billing", true)] {
        let request = PullImageRequest {
            request_id: vec![2; 16],
            image_id: vec![2; 16],
            reference: format!("{address}/api:1"),
            stack: stack.into(),
            ..Default::default()
        };
        let pull = async { client.pull_image(request).await?.into_inner().message().await };
        let is_connected = tokio::select! {
            _ = listener.accept() => true,
            pulled = pull => {
                assert_eq!(code(pulled.map(drop)), Some(Code::RegistryFailed));
                false
            }
        };
        assert_eq!(is_connected, expects_connection, "{stack}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn user_who_may_only_read_a_secret_cannot_test_a_guess_of_its_value() {
    let manager = TestManager::start().await;
    let mut owner = client(&manager, UserRole::Deployer, &["billing"]).await;
    let bindings = vec![
        RoleBinding::new(UserRole::Deployer, "shop"),
        RoleBinding::new(UserRole::Viewer, "billing"),
    ];
    let mut guesser = ControlClient::new(manager.channel(&manager.add_user("ci", bindings).await));
    let request = |id: u8, value: &str| CreateSecretRequest {
        request_id: vec![id; 16],
        secret_id: vec![id; 16],
        name: "billing_key".into(),
        value: value.into(),
        replace: true,
        ..Default::default()
    };
    owner
        .create_secret(request(1, "right"))
        .await
        .expect("its own stack");
    for guess in ["right", "wrong"] {
        let replaced = guesser.create_secret(request(2, guess)).await.map(drop);
        assert_eq!(code(replaced), Some(Code::Denied), "{guess}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn request_with_too_many_list_entries_is_rejected_before_it_is_decoded() {
    let manager = TestManager::start().await;
    let mut viewer = client(&manager, UserRole::Viewer, &["shop"]).await;
    let request = bulkhead_proto::wire::WatchRequest {
        kinds: vec![bulkhead_proto::wire::Kind::Service.into(); 100_000],
        ..Default::default()
    };
    assert_eq!(code(viewer.watch(request).await.map(drop)), Some(Code::OverLimit));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn viewer_of_the_cluster_cannot_test_a_guess_of_a_registry_password() {
    let manager = TestManager::start().await;
    let request = |id: u8, value: &str| CreateSecretRequest {
        request_id: vec![id; 16],
        secret_id: vec![id; 16],
        name: "registry-login".into(),
        value: value.into(),
        replace: true,
        ..Default::default()
    };
    let bindings = vec![RoleBinding::new(UserRole::Deployer, "")];
    let mut owner = ControlClient::new(manager.channel(&manager.add_user("owner", bindings).await));
    let stored = owner.create_secret(request(1, "right")).await.expect("stored");
    let registry = Registry {
        id: vec![1; 16],
        name: "registry.example".into(),
        secret_id: stored.into_inner().id,
        ..Default::default()
    };
    manager.commit(vec![create(registry)]).await;
    let bindings = vec![
        RoleBinding::new(UserRole::Deployer, "shop"),
        RoleBinding::new(UserRole::Viewer, ""),
    ];
    let mut guesser = ControlClient::new(manager.channel(&manager.add_user("ci", bindings).await));
    for guess in ["right", "wrong"] {
        let replaced = guesser.create_secret(request(2, guess)).await.map(drop);
        assert_eq!(code(replaced), Some(Code::InUse), "{guess}");
    }
}
