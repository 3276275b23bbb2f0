use std::sync::Arc;

use bulkhead_oci::{ContentDescriptor, OciManifest, media_type};
use bulkhead_proto::limits;
use bulkhead_proto::wire::peer_server::{Peer, PeerServer};
use bulkhead_proto::wire::{
    self, BlobChunk, BlobHeader, FetchBlobRequest, PushBlobRequest, push_blob_request,
};
use futures::stream::{self, BoxStream, Stream};
use tempfile::TempDir;
use tonic::transport::{Endpoint, Server};
use tonic::{Request, Response, Streaming};

use super::*;

/// A manager's peers, which a test can add to at any time.
#[derive(Default)]
struct TestPeers(Mutex<Vec<(MemberId, Channel)>>);

impl PeerManagerChannels for TestPeers {
    fn others(&self) -> Vec<(MemberId, Channel)> {
        self.0.lock().expect("no panic").clone()
    }
}

struct TestRegistryManager {
    registry: ImageRegistry,
    others: Arc<TestPeers>,
    directory: TempDir,
}

fn manager() -> TestRegistryManager {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let others = Arc::new(TestPeers::default());
    let registry = ImageRegistry::open(directory.path(), others.clone()).expect("a store");
    TestRegistryManager {
        registry,
        others,
        directory,
    }
}

fn push(
    digest: Digest,
    size: u64,
    data: &[&[u8]],
) -> impl Stream<Item = Result<PushBlobRequest, Status>> + Unpin {
    let part = |message| {
        Ok(PushBlobRequest {
            message: Some(message),
        })
    };
    let mut parts = vec![part(push_blob_request::Message::Header(BlobHeader {
        digest: digest.as_bytes().to_vec(),
        size,
    }))];
    parts.extend(
        data.iter()
            .map(|data| part(push_blob_request::Message::Data(data.to_vec()))),
    );
    stream::iter(parts)
}

async fn stored(registry: &ImageRegistry, content: &[u8]) -> Digest {
    let digest = Digest::of(content);
    let pushed = registry
        .push(push(digest, content.len() as u64, &[content]))
        .await;
    pushed.expect("a valid blob");
    digest
}

fn files(manager: &TestRegistryManager) -> Vec<String> {
    let mut names = Vec::new();
    for directory in ["blobs/sha256", "incoming"] {
        for entry in std::fs::read_dir(manager.directory.path().join(directory)).expect("a directory") {
            names.push(entry.expect("an entry").file_name().into_string().expect("ASCII"));
        }
    }
    names
}

#[tokio::test]
async fn pushed_blob_is_stored_only_once_and_can_be_read_back() {
    let manager = manager();
    let digest = Digest::of(b"hello world");
    for existed in [false, true] {
        let parts = push(digest, 11, &[b"hello ", b"world"]);
        assert_eq!(
            manager.registry.push(parts).await.expect("stored").existed,
            existed
        );
    }
    assert_eq!(files(&manager), [digest.hex()]);
    for (offset, expected) in [(0, &b"hello world"[..]), (6, b"world"), (11, b"")] {
        let request = FetchBlobRequest {
            digest: digest.as_bytes().to_vec(),
            offset,
        };
        let chunks: Vec<_> = manager
            .registry
            .pull(request)
            .await
            .expect("there")
            .collect()
            .await;
        let read: Vec<u8> = chunks
            .into_iter()
            .flat_map(|chunk| chunk.expect("good").data)
            .collect();
        assert_eq!(read, expected, "{offset}");
    }
}

#[tokio::test]
async fn invalid_blob_push_leaves_no_files() {
    let manager = manager();
    let digest = Digest::of(b"hello");
    let cases: [(u64, &[&[u8]], tonic::Code); 5] = [
        (5, &[b"hell"], tonic::Code::DataLoss),
        (5, &[b"hellO"], tonic::Code::DataLoss),
        (5, &[b"hello!"], tonic::Code::DataLoss),
        (4, &[b"hello"], tonic::Code::DataLoss),
        (
            limits::MAX_BLOB_BYTES + 1,
            &[b"hello"],
            tonic::Code::InvalidArgument,
        ),
    ];
    for (size, data, code) in cases {
        let error = manager
            .registry
            .push(push(digest, size, data))
            .await
            .expect_err("rejected");
        assert_eq!(error.code(), code, "{size} {data:?}");
    }
    let without_header = stream::iter([Ok(PushBlobRequest {
        message: Some(push_blob_request::Message::Data(b"hello".to_vec())),
    })]);
    assert!(manager.registry.push(without_header).await.is_err());
    let twice = push(digest, 5, &[]).chain(push(digest, 5, &[b"hello"]));
    assert!(manager.registry.push(twice).await.is_err());
    let broken = push(digest, 5, &[b"he"]).chain(stream::iter([Err(Status::cancelled("gone"))]));
    assert!(manager.registry.push(broken).await.is_err());
    assert_eq!(files(&manager), [""; 0]);
}

#[tokio::test]
async fn corrupt_blob_is_reported_and_deleted() {
    let manager = manager();
    let digest = stored(&manager.registry, b"hello").await;
    std::fs::write(
        manager.directory.path().join("blobs/sha256").join(digest.hex()),
        b"hellO",
    )
    .expect("written");
    let request = FetchBlobRequest {
        digest: digest.as_bytes().to_vec(),
        offset: 0,
    };
    let chunks: Vec<_> = manager
        .registry
        .pull(request)
        .await
        .expect("opened")
        .collect()
        .await;
    let last = chunks.last().expect("one").as_ref().expect_err("noticed");
    assert_eq!(last.code(), tonic::Code::DataLoss);
    assert_eq!(files(&manager), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn worker_is_kept_waiting_during_a_long_transfer_from_a_peer() {
    let (manager, digest) = (manager(), Digest::of(b"hello"));
    let transfer = manager.registry.pull_lock(digest).lock_owned().await;
    let request = FetchBlobRequest {
        digest: digest.as_bytes().to_vec(),
        offset: 0,
    };
    let patience = Duration::from_secs(10);
    let response = timeout(patience, manager.registry.fetch(request)).await;
    let mut chunks = response.expect("in time").expect("opened");
    for _ in 0..20 {
        let chunk = timeout(patience, chunks.next()).await.expect("in time");
        assert!(chunk.expect("not ended").expect("no error").data.is_empty());
    }
    stored(&manager.registry, b"hello").await;
    drop(transfer);
    let content = chunks.map(|chunk| chunk.expect("no error").data.to_vec());
    assert_eq!(content.concat().await, b"hello");
}

#[tokio::test]
async fn garbage_collection_removes_only_old_blobs_that_no_image_uses() {
    let manager = manager();
    let kept = stored(&manager.registry, b"kept").await;
    stored(&manager.registry, b"goes").await;
    let referenced = [kept].into();
    let store = &manager.registry.store;
    assert_eq!(store.collect(&referenced, 0).expect("collected"), 0);
    assert_eq!(store.collect(&referenced, i64::MAX).expect("collected"), 1);
    assert_eq!(files(&manager), [kept.hex()]);
}

#[test]
fn opening_blob_store_deletes_partial_blobs() {
    let manager = manager();
    std::fs::write(manager.directory.path().join("incoming/half"), b"x").expect("written");
    BlobStore::open(manager.directory.path()).expect("opened");
    assert_eq!(files(&manager), [""; 0]);
}

/// A peer service that implements only the blob methods.
struct FakeBlobPeerService(ImageRegistry);

type Chunks = BoxStream<'static, Result<BlobChunk, Status>>;
type RpcResult<T> = Result<Response<T>, Status>;

fn unsupported<T>() -> RpcResult<T> {
    Err(Status::unimplemented("only blobs"))
}

#[tonic::async_trait]
impl Peer for FakeBlobPeerService {
    async fn has_session(
        &self,
        _: Request<bulkhead_proto::wire::HasSessionRequest>,
    ) -> Result<Response<bulkhead_proto::wire::HasSessionResponse>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn get_signers(&self, _: Request<wire::GetSignersRequest>) -> RpcResult<wire::GetSignersResponse> {
        unsupported()
    }
    async fn get_withheld_unlock_key(
        &self,
        _: Request<wire::GetUnlockKeyRequest>,
    ) -> RpcResult<wire::GetUnlockKeyResponse> {
        unsupported()
    }
    async fn get_audit_forwarding(
        &self,
        _: Request<wire::GetAuditForwardingRequest>,
    ) -> RpcResult<wire::AuditForwardingStatus> {
        unsupported()
    }
    async fn forward(&self, _: Request<wire::ForwardRequest>) -> RpcResult<wire::ForwardResponse> {
        unsupported()
    }
    async fn read_index(&self, _: Request<wire::ReadIndexRequest>) -> RpcResult<wire::ReadIndexResponse> {
        unsupported()
    }
    async fn report_liveness(
        &self,
        _: Request<wire::LivenessReport>,
    ) -> RpcResult<wire::LivenessReportResponse> {
        unsupported()
    }
    async fn register_envelope_key(
        &self,
        _: Request<wire::RegisterEnvelopeKeyRequest>,
    ) -> RpcResult<wire::RegisterEnvelopeKeyResponse> {
        unsupported()
    }
    async fn join_raft(&self, _: Request<wire::JoinRaftRequest>) -> RpcResult<wire::JoinRaftResponse> {
        unsupported()
    }
    async fn readmit(&self, _: Request<wire::ReadmitRequest>) -> RpcResult<wire::ReadmitResponse> {
        unsupported()
    }
    async fn prepare_removal(
        &self,
        _: Request<wire::PrepareRemovalRequest>,
    ) -> RpcResult<wire::PrepareRemovalResponse> {
        unsupported()
    }
    async fn leave_raft(&self, _: Request<wire::LeaveRaftRequest>) -> RpcResult<wire::LeaveRaftResponse> {
        unsupported()
    }
    async fn replicate_blob(
        &self,
        request: Request<ReplicateBlobRequest>,
    ) -> RpcResult<ReplicateBlobResponse> {
        let from = MemberId(1);
        Ok(Response::new(
            self.0.store_from_peer(request.into_inner(), from).await?,
        ))
    }
    type PullBlobStream = Chunks;
    async fn pull_blob(&self, request: Request<FetchBlobRequest>) -> RpcResult<Chunks> {
        Ok(Response::new(self.0.pull(request.into_inner()).await?))
    }
    type RelayLogsStream = BoxStream<'static, Result<wire::LogUp, Status>>;
    async fn relay_logs(&self, _: Request<wire::RelayLogsRequest>) -> RpcResult<Self::RelayLogsStream> {
        unsupported()
    }
    type RelayNodeOperationStream = BoxStream<'static, Result<wire::ExecOutput, Status>>;

    async fn relay_node_operation(
        &self,
        _: Request<wire::RelayNodeOperationRequest>,
    ) -> RpcResult<Self::RelayNodeOperationStream> {
        unsupported()
    }

    async fn query_manager(&self, _: Request<wire::NodeQuery>) -> RpcResult<wire::NodeReport> {
        unsupported()
    }

    type RelayExecStream = BoxStream<'static, Result<wire::ExecOutput, Status>>;
    async fn relay_exec(&self, _: Request<Streaming<wire::ExecInput>>) -> RpcResult<Self::RelayExecStream> {
        unsupported()
    }
}

/// Serves the manager's blobs on loopback until the test's runtime ends.
async fn serve(manager: &TestRegistryManager) -> Channel {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0")
        .await
        .expect("a port");
    let address = listener.local_addr().expect("an address");
    let service = PeerServer::new(FakeBlobPeerService(manager.registry.clone()));
    let incoming = tokio_stream::wrappers::TcpListenerStream::new(listener);
    tokio::spawn(
        Server::builder()
            .add_service(service)
            .serve_with_incoming(incoming),
    );
    Endpoint::from_shared(format!("http://{address}"))
        .expect("a URI")
        .connect_lazy()
}

/// Returns a channel to a port with no listener.
fn dead() -> Channel {
    Endpoint::from_static("http://127.0.0.1:1").connect_lazy()
}

fn join(manager: &TestRegistryManager, member: u64, channel: Channel) {
    manager
        .others
        .0
        .lock()
        .expect("no panic")
        .push((MemberId(member), channel));
}

#[tokio::test]
async fn image_is_pushed_to_a_majority_of_managers_and_the_other_managers_fetch_it() {
    let (one, two, three) = (manager(), manager(), manager());
    let large: Vec<u8> = (0..limits::CHUNK_BYTES * 3 + 7)
        .map(|n| u8::try_from(n % 251).expect("below 251"))
        .collect();
    let small = stored(&one.registry, b"small").await;
    let big = stored(&one.registry, &large).await;
    let blobs = [small, big];
    stored(&two.registry, b"small").await;

    join(&one, 2, serve(&two).await);
    join(&one, 3, dead());
    join(&two, 3, dead());
    join(&two, 1, serve(&one).await);
    one.registry.replicate(&blobs).await.expect("two of three");
    assert_eq!(two.registry.store.touch(big).await, Some(large.len() as u64));

    join(&three, 9, dead());
    join(&three, 2, serve(&two).await);
    let request = FetchBlobRequest {
        digest: big.as_bytes().to_vec(),
        offset: 0,
    };
    let chunks: Vec<_> = three
        .registry
        .fetch(request)
        .await
        .expect("from two")
        .collect()
        .await;
    let read: Vec<u8> = chunks
        .into_iter()
        .flat_map(|chunk| chunk.expect("good").data)
        .collect();
    assert!(read == large);
    assert_eq!(three.registry.store.touch(big).await, Some(large.len() as u64));
}

#[tokio::test]
async fn slow_manager_gets_its_copy_after_the_majority() {
    let (one, two, slow) = (manager(), manager(), manager());
    let digest = stored(&one.registry, b"layer").await;
    for (member, peer) in [(2, &two), (3, &slow)] {
        join(&one, member, serve(peer).await);
        join(peer, 1, serve(&one).await);
    }
    let delay = slow.registry.pull_lock(digest).lock_owned().await;
    one.registry.replicate(&[digest]).await.expect("two of three");
    drop(delay);
    let copies = std::mem::take(&mut *lock(&one.registry.background_copies));
    copies.join_all().await;
    assert_eq!(files(&slow), [digest.hex()]);
}

#[tokio::test]
async fn header_without_data_finds_only_a_blob_that_the_user_may_use() {
    let manager = manager();
    let digest = stored(&manager.registry, b"layer").await;
    let found = manager.registry.push(push(digest, 5, &[])).await;
    assert!(found.expect("stored").existed);
    let stranger = manager.registry.restricted_to("user/a", std::iter::empty());
    for digest in [digest, Digest::of(b"other")] {
        let error = stranger
            .push(push(digest, 5, &[]))
            .await
            .expect_err("hidden or absent");
        assert_eq!(error.code(), Grpc::NotFound);
    }
}

#[tokio::test]
async fn image_replication_fails_without_majority_of_managers() {
    let one = manager();
    let digest = stored(&one.registry, b"x").await;
    one.registry.replicate(&[digest]).await.expect("one of one");
    join(&one, 2, dead());
    join(&one, 3, dead());
    let error = one.registry.replicate(&[digest]).await.expect_err("one of three");
    assert_eq!(
        error.message(),
        "1 of 3 managers hold the image's blobs; 2 are needed"
    );
}

#[tokio::test]
async fn blobs_of_a_leaving_manager_are_copied_to_the_managers_that_stay() {
    let (old, new) = (manager(), manager());
    let held = stored(&old.registry, b"hello").await;
    let blobs = [held, Digest::of(b"lost long ago")].into();
    let (staying, leaving) = ([2].into(), [1].into());
    join(&old, 2, serve(&new).await);
    let copied = old.registry.copy_to_members(&blobs, 1, &staying, &leaving).await;
    copied.expect_err("the new manager cannot reach the only copy");
    join(&new, 1, serve(&old).await);
    let copied = old.registry.copy_to_members(&blobs, 1, &staying, &leaving).await;
    copied.expect("a blob that no manager holds is skipped");
    assert_eq!(files(&new), [held.hex()]);
}

#[tokio::test]
async fn damaged_copy_does_not_count_and_is_replaced() {
    let (one, two) = (manager(), manager());
    join(&one, 2, serve(&two).await);
    join(&two, 1, serve(&one).await);
    let digest = stored(&one.registry, b"hello").await;
    let paths = [&one, &two].map(|manager| manager.directory.path().join("blobs/sha256").join(digest.hex()));
    let contents = || {
        paths
            .each_ref()
            .map(|path| std::fs::read_to_string(path).expect("stored"))
    };
    for damaged in ["hellO", "hell", "hello!", ""] {
        for path in &paths {
            std::fs::write(path, damaged).expect("written");
        }
        let probe = one.registry.push(push(digest, 5, &[])).await;
        assert_eq!(probe.expect_err("damaged").code(), Grpc::NotFound);
        stored(&one.registry, b"hello").await;
        one.registry.replicate(&[digest]).await.expect("two of two");
        assert_eq!(contents(), ["hello"; 2]);

        std::fs::write(&paths[0], damaged).expect("written");
        let (blobs, staying, leaving) = ([digest].into(), [1].into(), [2].into());
        let copied = one.registry.copy_to_members(&blobs, 1, &staying, &leaving).await;
        copied.expect("the leaving manager has it");
        assert_eq!(contents(), ["hello"; 2]);
    }
}

#[tokio::test]
async fn corrupt_blob_from_peer_is_rejected() {
    let (one, corrupt_peer) = (manager(), manager());
    let digest = stored(&corrupt_peer.registry, b"hello").await;
    std::fs::write(
        corrupt_peer
            .directory
            .path()
            .join("blobs/sha256")
            .join(digest.hex()),
        b"evil!",
    )
    .expect("written");
    join(&one, 2, serve(&corrupt_peer).await);
    let error = one.registry.ensure(digest).await.expect_err("not the content");
    assert!(matches!(error, BlobError::NotFound(_)));
    assert_eq!(files(&one), [""; 0]);
}

fn config(diff_ids: &[&str]) -> serde_json::Value {
    serde_json::json!({
        "architecture": "amd64",
        "os": "linux",
        "config": { "Entrypoint": ["/bin/web"], "Env": ["A=b"], "User": "65532", "Cmd": null },
        "rootfs": { "type": "layers", "diff_ids": diff_ids },
    })
}

fn manifest(config: &[u8], layer: &[u8]) -> serde_json::Value {
    let config = ContentDescriptor::for_content(media_type::CONFIG, config);
    let layer = ContentDescriptor::for_content(media_type::LAYER, layer);
    serde_json::to_value(OciManifest::new(config, vec![layer])).expect("JSON")
}

#[tokio::test]
async fn image_with_all_blobs_is_parsed_into_image_object() {
    let manager = manager();
    let layer = b"layer".to_vec();
    let config = config(&[&Digest::of(&layer).to_string()])
        .to_string()
        .into_bytes();
    let manifest = manifest(&config, &layer).to_string().into_bytes();
    let (size, named) = (manifest.len() as u64, Digest::of(&manifest));
    for blob in [&config, &manifest] {
        stored(&manager.registry, blob).await;
    }
    let missing = manager
        .registry
        .describe(named, size, &[])
        .await
        .expect_err("no layer yet");
    assert!(matches!(missing, ImageError::Blob(BlobError::NotFound(digest)) if digest == Digest::of(&layer)));
    stored(&manager.registry, &layer).await;
    let described = manager.registry.describe(named, size, &[]).await.expect("whole");
    assert_eq!(blobs(&described).len(), 3);
    assert_eq!(
        described.size,
        (layer.len() + config.len() + manifest.len()) as u64
    );
    assert_eq!(described.config.expect("a config").entrypoint, ["/bin/web"]);
    assert!(
        manager.registry.describe(named, size + 1, &[]).await.is_err(),
        "another size"
    );
}

#[test]
fn unsupported_image_is_rejected_with_reason() {
    let layer = Digest::of(b"layer").to_string();
    type Edit = fn(&mut serde_json::Value, &mut serde_json::Value);
    let check = |edit: Edit, expected: &str| {
        let mut config = config(&[&layer]);
        let mut manifest = manifest(config.to_string().as_bytes(), b"layer");
        edit(&mut manifest, &mut config);
        let content = manifest.to_string();
        let result = describe(
            Digest::of(content.as_bytes()),
            content.as_bytes(),
            config.to_string().as_bytes(),
        );
        let message = result.expect_err(expected).to_string();
        assert!(message.contains(expected), "'{message}' lacks '{expected}'");
    };
    check(
        |m, _| m["schemaVersion"] = 1.into(),
        "not an OCI or Docker manifest",
    );
    check(
        |m, _| m["mediaType"] = "application/x".into(),
        "not an OCI or Docker manifest",
    );
    check(
        |m, _| m["config"]["mediaType"] = "application/x".into(),
        "its config has the media type 'application/x'",
    );
    check(
        |m, _| m["config"]["size"] = (limits::MAX_MANIFEST_BYTES + 1).into(),
        "the config has",
    );
    check(|m, _| m["config"]["size"] = (-1).into(), "manifest is not valid");
    check(|m, _| m["layers"] = serde_json::json!([]), "it has 0 layers");
    check(
        |m, _| m["layers"] = vec![m["layers"][0].clone(); limits::MAX_IMAGE_LAYERS + 1].into(),
        "it has 129 layers",
    );
    check(
        |m, _| m["layers"][0]["mediaType"] = "application/x".into(),
        "a layer has the media type 'application/x'",
    );
    check(
        |m, _| m["layers"][0]["digest"] = "sha512:00".into(),
        "is not a digest",
    );
    check(
        |m, _| m["layers"][0]["digest"] = "sha256:../../../etc/passwd".into(),
        "is not a digest",
    );
    check(
        |m, _| m["layers"][0]["size"] = (limits::MAX_BLOB_BYTES + 1).into(),
        "the limit is",
    );
    check(
        |m, _| {
            let mut duplicate = m["layers"][0].clone();
            duplicate["size"] = 6.into();
            m["layers"].as_array_mut().expect("an array").push(duplicate);
        },
        "expected 6 bytes",
    );
    check(|_, c| c["os"] = "windows".into(), "it is built for windows/");
    check(
        |_, c| c["architecture"] = "amd64\n".into(),
        "is not a Linux platform",
    );
    check(
        |_, c| c["rootfs"]["diff_ids"] = serde_json::json!([]),
        "its config lists 0 layers",
    );
    check(|_, c| c["rootfs"]["diff_ids"][0] = "x".into(), "is not a digest");
    check(
        |_, c| c["config"]["Entrypoint"] = vec!["x"; limits::MAX_ARGUMENTS + 1].into(),
        "its entry point has more",
    );
    check(
        |_, c| c["config"]["Env"] = vec!["A=\0"].into(),
        "its environment has more",
    );
    check(
        |_, c| c["config"]["User"] = "x".repeat(5_000).into(),
        "its user is too long",
    );
}

#[test]
fn unknown_fields_of_an_image_config_are_skipped() {
    let layer = b"layer".to_vec();
    let mut config = config(&[&Digest::of(&layer).to_string()]);
    // Deeper than serde_json builds values.
    config["history"] = (0..200).fold(serde_json::Value::Null, |inner, _| serde_json::json!([inner]));
    let config = config.to_string().into_bytes();
    let manifest = manifest(&config, &layer).to_string().into_bytes();
    describe(Digest::of(&manifest), &manifest, &config).expect("an image");
}

#[test]
fn image_with_deeply_nested_json_is_rejected() {
    let deep = "[".repeat(100_000);
    assert!(matches!(
        image::parse(Digest::of(b""), deep.as_bytes()),
        Err(image::InvalidImageError::Malformed { .. })
    ));
}

#[tokio::test]
async fn stalled_uploads_of_one_deployer_do_not_block_another() {
    let manager = manager();
    let [attacker, victim] =
        ["user/a", "user/b"].map(|actor| manager.registry.restricted_to(actor, std::iter::empty()));
    let stalled =
        (0..64).map(|_| attacker.push(push(Digest::of(b"slow"), 4, &[b"s"]).chain(stream::pending())));
    let mut stalled: FuturesUnordered<_> = stalled.collect();
    tokio::select! {
        biased;
        timed_out = stalled.next() => panic!("the upload has waited for a stalled one: {timed_out:?}"),
        _ = stored(&victim, b"layer") => {}
    }
}

#[tokio::test]
async fn uploads_that_are_in_no_image_count_toward_the_limit_of_their_user_until_they_are_deleted() {
    let manager = manager();
    let limited = |actor: &str, images: &[Image]| {
        let registry = manager.registry.restricted_to(actor, images.iter());
        registry.with_upload_limit(Some(100_000))
    };
    let [first, second, third] = [1_u8, 2, 3].map(|byte| vec![byte; 60_000]);
    let is_rejected = async |registry: ImageRegistry, content: &[u8]| {
        let pushed = registry.push(push(Digest::of(content), 60_000, &[content])).await;
        pushed.is_err_and(|status| bulkhead_proto::status_error::code(&status) == Some(Code::StackLimit))
    };
    let image = Image {
        manifest_digest: stored(&limited("user/a", &[]), &first).await.as_bytes().to_vec(),
        ..Image::default()
    };
    assert!(is_rejected(limited("user/a", &[]), &second).await);
    stored(&limited("user/b", &[]), &third).await;
    stored(&limited("user/a", &[image]), &second).await;

    let store = &manager.registry.store;
    manager
        .registry
        .retain_charges(&store.recent(0).expect("readable"));
    assert!(is_rejected(limited("user/a", &[]), &third).await);
    store.collect(&BTreeSet::new(), i64::MAX).expect("collected");
    manager
        .registry
        .retain_charges(&store.recent(0).expect("readable"));
    stored(&limited("user/a", &[]), &third).await;
}
