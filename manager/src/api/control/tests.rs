//! Tests of the control API over mTLS against a real Raft replica.

use bulkhead_identity::enrollment::join_token::JoinToken as JoinTokenText;
use bulkhead_oci::{ContentDescriptor, HOST_ARCHITECTURE, OciManifest, media_type};
use bulkhead_proto::wire::control_client::ControlClient;
use bulkhead_proto::wire::{
    self, BlobHeader, CreateImageRequest, CreateJoinTokenRequest, CreateSecretRequest, CreateServiceRequest,
    ListRequest, PushBlobRequest, RemoveRequest, SecretReference, ServiceSpec, WatchRequest, event,
    object::Object as Any, push_blob_request,
};
use bulkhead_proto::{Code, Digest};
use bulkhead_raft::state::ObjectKey;
use prost::Message as _;
use tonic::transport::Channel;

use super::testing::assert_error;
use super::*;
use crate::testing::{TestManager, wait_until};

const CANARY: &[u8] = b"canary-7f3a91c2";

fn client(manager: &TestManager) -> ControlClient<Channel> {
    ControlClient::new(manager.channel(&manager.admin))
}

/// Lists all objects of a kind.
async fn list_all(client: &mut ControlClient<Channel>, kind: Kind) -> Vec<wire::ListItem> {
    let listed = client.list_objects(ListRequest::of(kind)).await;
    listed.expect("listed").into_inner().objects
}

fn remove_request(kind: Kind, selector: &str, request: u8) -> RemoveRequest {
    RemoveRequest {
        request_id: vec![request; 16],
        kind: kind.into(),
        selector: selector.into(),
        ..Default::default()
    }
}

async fn push(client: &mut ControlClient<Channel>, content: &[u8]) -> Result<Digest, Status> {
    let digest = Digest::of(content);
    let header = push_blob_request::Message::Header(BlobHeader {
        digest: digest.as_bytes().to_vec(),
        size: content.len() as u64,
    });
    let parts = [header, push_blob_request::Message::Data(content.to_vec())];
    let parts = parts.map(|message| PushBlobRequest {
        message: Some(message),
    });
    let pushed = client.push_blob(futures::stream::iter(parts)).await;
    pushed.map(|_| digest)
}

/// Pushes the blobs of a small image and returns the request that creates the image.
pub(super) async fn try_push_image(
    client: &mut ControlClient<Channel>,
    name: &str,
) -> Result<CreateImageRequest, Status> {
    let layer = push(client, b"a layer").await?;
    let config = serde_json::json!({
        "architecture": HOST_ARCHITECTURE, "os": "linux", "config": { "Entrypoint": ["/web"] },
        "rootfs": { "type": "layers", "diff_ids": [layer.to_string()] },
    });
    let config = config.to_string();
    let named = push(client, config.as_bytes()).await?;
    let config = ContentDescriptor::new(media_type::CONFIG, named, config.len() as u64);
    let layer = ContentDescriptor::for_content(media_type::LAYER, b"a layer");
    // Older OCI tools omit the media type.
    let manifest = OciManifest {
        media_type: None,
        ..OciManifest::new(config, vec![layer])
    };
    let manifest = manifest.to_json();
    Ok(CreateImageRequest {
        request_id: vec![1; 16],
        image_id: vec![2; 16],
        name: name.into(),
        manifest_digest: push(client, manifest.as_bytes()).await?.as_bytes().to_vec(),
        manifest_size: manifest.len() as u64,
        ..Default::default()
    })
}

async fn push_image(client: &mut ControlClient<Channel>, name: &str) -> CreateImageRequest {
    try_push_image(client, name).await.expect("stored")
}

fn secret() -> CreateSecretRequest {
    CreateSecretRequest {
        request_id: vec![3; 16],
        secret_id: vec![4; 16],
        name: "db-password".into(),
        value: CANARY.to_vec(),
        ..Default::default()
    }
}

fn contains_canary(bytes: &[u8]) -> bool {
    bytes.windows(CANARY.len()).any(|window| window == CANARY)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn creating_an_object_is_idempotent_and_objects_in_use_cannot_be_removed() {
    let manager = TestManager::start().await;
    let mut client = client(&manager);
    let request = push_image(&mut client, "web:1").await;
    let created = client
        .create_image(request.clone())
        .await
        .expect("whole")
        .into_inner();
    let again = client.create_image(request).await.expect("a retry").into_inner();
    assert_eq!((&created.id, created.version), (&again.id, again.version));

    client.create_secret(secret()).await.expect("sealed");
    client.create_secret(secret()).await.expect("a retry");
    let duplicate = CreateSecretRequest {
        request_id: vec![9; 16],
        secret_id: vec![9; 16],
        ..secret()
    };
    let status = client
        .create_secret(duplicate)
        .await
        .expect_err("the name is taken");
    assert_error(&status, Code::NameTaken, "already has this name", "another name");

    let service = CreateServiceRequest {
        request_id: vec![5; 16],
        service_id: vec![6; 16],
        spec: Some(ServiceSpec {
            name: "shop".into(),
            replicas: 2,
            image_name: "web:1".into(),
            secrets: vec![SecretReference {
                name: "db-password".into(),
                ..Default::default()
            }],
            ..Default::default()
        }),
    };
    let created = client
        .create_service(service.clone())
        .await
        .expect("created")
        .into_inner();
    let again = client
        .create_service(service)
        .await
        .expect("a retry")
        .into_inner();
    assert_eq!((&created.id, created.version), (&again.id, again.version));
    let services = list_all(&mut client, Kind::Service).await;
    assert_eq!((services.len(), services[0].desired), (1, 2));

    let status = client
        .remove_object(remove_request(Kind::Secret, "db-password", 7))
        .await
        .expect_err("in use");
    assert_error(&status, Code::InUse, "secret db-password", "");
    assert!(status.message().contains("service shop"), "{}", status.message());
    let status = client
        .remove_object(remove_request(Kind::Image, "web:1", 8))
        .await
        .expect_err("in use");
    assert_error(&status, Code::InUse, "service shop", "");
    let marked = client
        .remove_object(remove_request(Kind::Service, "shop", 9))
        .await;
    marked.expect("marked");
    let services = list_all(&mut client, Kind::Service).await;
    assert!(services[0].of::<wire::Service>().expect("a service").removing);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn secret_is_encrypted_in_state_and_never_returned() {
    let manager = TestManager::start().await;
    let mut client = client(&manager);
    let mut watch = client
        .watch(WatchRequest::default())
        .await
        .expect("a stream")
        .into_inner();
    let first = watch.message().await.expect("open").expect("the start");
    assert!(first.events.is_empty());

    client.create_secret(secret()).await.expect("sealed");
    let seen = watch.message().await.expect("open").expect("the secret");
    assert!(matches!(
        &seen.events[..],
        [wire::Event { change: Some(event::Change::Put(wire::Object { object: Some(Any::Secret(it)) })), .. }]
            if it.name == "db-password" && it.value.is_none()
    ));
    let secrets = list_all(&mut client, Kind::Secret).await;
    let stored = secrets[0].of::<wire::Secret>().expect("a secret");
    assert_eq!(
        (secrets.len(), stored.size),
        (1, u32::try_from(CANARY.len()).expect("small"))
    );
    assert_eq!(stored.value, None);
    for bytes in [
        secrets[0].encode_to_vec(),
        seen.encode_to_vec(),
        format!("{seen:?}").into_bytes(),
    ] {
        assert!(!contains_canary(&bytes));
    }

    let state = manager.replica.state();
    let stored = state.named::<wire::Secret>("db-password").expect("committed");
    assert!(!contains_canary(&stored.encode_to_vec()));
    let secret_key = ObjectKey::parse(Kind::Secret, &stored.id).expect("an id");
    let sealed = stored.value.as_ref().expect("a value");
    let opened = manager
        .key_ring
        .open(state.cluster().expect("initialized"), secret_key, sealed);
    assert_eq!(opened.expect("ours")[..], *CANARY);

    let too_large = CreateSecretRequest {
        request_id: vec![8; 16],
        secret_id: vec![8; 16],
        name: "large".into(),
        value: vec![0; limits::MAX_SECRET_BYTES + 1],
        ..Default::default()
    };
    let status = client.create_secret(too_large).await.expect_err("over the limit");
    assert_error(&status, Code::OverLimit, "got 512001", "");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retried_join_token_creation_returns_valid_token_whose_secret_is_not_stored() {
    let manager = TestManager::start().await;
    let mut client = client(&manager);
    let request = CreateJoinTokenRequest {
        request_id: vec![1; 16],
        join_token_id: vec![2; 16],
        role: wire::Role::Worker.into(),
        ..Default::default()
    };
    for _ in 0..3 {
        let created = client
            .create_join_token(request.clone())
            .await
            .expect("created")
            .into_inner();
        let text: JoinTokenText = created.join_token.parse().expect("a join token");
        let state = manager.replica.state();
        assert!(text.matches_root(&state.cluster().expect("initialized").root_certificate));
        let kept = state.by_id::<wire::JoinToken>(&created.id).expect("committed");
        assert!(
            text.secret().matches(&kept.secret_hash),
            "the token in the latest response is valid"
        );
        assert_eq!(created.managers.len(), 1);
    }
    let join_tokens = list_all(&mut client, Kind::JoinToken).await;
    assert_eq!(join_tokens.len(), 1);
    let listed = join_tokens[0].of::<wire::JoinToken>().expect("a join token");
    assert!(listed.secret_hash.is_empty());
    let id = crate::queries::id_text(&listed.id);
    let revoked = client
        .remove_object(remove_request(Kind::JoinToken, &id, 3))
        .await;
    revoked.expect("revoked");
    assert!(list_all(&mut client, Kind::JoinToken).await.is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_status_reports_the_managers_and_the_encryption_keys() {
    let manager = TestManager::start().await;
    let request = wire::GetClusterStatusRequest {};
    wait_until(|| manager.replica.leadership().borrow().leading.is_some()).await;
    let status = client(&manager)
        .get_cluster_status(request)
        .await
        .expect("always")
        .into_inner();
    assert_eq!(status.cluster_id, manager.cluster.as_bytes());
    assert!(!status.stale && status.allow_fault_injection);
    assert_eq!(
        (
            status.members.len(),
            status.failure_tolerance,
            status.leader_member
        ),
        (1, 0, 1)
    );
    assert_eq!(
        (&status.members[0].name[..], status.members[0].voter),
        ("manager-1", true)
    );
    assert!(status.key_ring.starts_with("epoch 1"));
    assert!(status.oldest_certificate_not_after > 0);
}
