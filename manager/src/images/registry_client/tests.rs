use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;

use ::http::header::{AUTHORIZATION, RANGE};
use ::http::{Request, Response};
use bulkhead_oci::layout::SingleLayerImage;
use bulkhead_oci::{ContentDescriptor, OciImageIndex, OciManifest, media_type};
use bulkhead_proto::limits;
use bulkhead_proto::platform::ARCHITECTURES;
use bulkhead_proto::wire::Image;
use bulkhead_trust::{Ed25519Signer, Signer, cosign};
use bytes::Bytes;
use http_body_util::Full;
use hyper::body::Incoming as Body;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::net::TcpListener;
use tokio::task::JoinHandle;

use super::super::{ImageRegistry, PeerManagerChannels, index};
use super::*;

struct NoPeerManagers;

impl PeerManagerChannels for NoPeerManagers {
    fn others(&self) -> Vec<(bulkhead_proto::MemberId, tonic::transport::Channel)> {
        Vec::new()
    }
}

type Reply = Response<Full<Bytes>>;

fn reply(status: u16, headers: &[(&str, &str)], body: impl Into<Bytes>) -> Reply {
    let mut reply = Response::builder().status(status);
    for (name, value) in headers {
        reply = reply.header(*name, *value);
    }
    reply.body(Full::new(body.into())).expect("a reply")
}

/// Starts a plain HTTP registry that responds with `handler`.
async fn serve(
    handler: impl Fn(SocketAddr, &Request<Body>) -> Reply + Clone + Send + 'static,
) -> (RemoteRegistry, JoinHandle<()>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("bound");
    let serving = tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let handler = handler.clone();
            let service = service_fn(move |request| {
                let reply = handler(address, &request);
                async move { Ok::<_, Infallible>(reply) }
            });
            let _gone = http1::Builder::new()
                .serve_connection(TokioIo::new(stream), service)
                .await;
        }
    });
    let login = RegistryCredentials {
        username: "me".into(),
        password: Zeroizing::new(b"pass".to_vec()),
    };
    let remote = RemoteRegistry::new(&address.to_string(), &[], true, Some(login)).expect("a registry");
    (remote, serving)
}

const LAYER: &[u8] = b"a layer of some bytes";
const CONFIG: &[u8] = b"{}";

fn manifest() -> Vec<u8> {
    let config = ContentDescriptor::for_content(media_type::DOCKER_CONFIG, CONFIG);
    let layer = ContentDescriptor::for_content(media_type::DOCKER_LAYER_GZIP, LAYER);
    let manifest = OciManifest {
        media_type: Some(media_type::DOCKER_MANIFEST.into()),
        ..OciManifest::new(config, vec![layer])
    };
    manifest.to_json().into_bytes()
}

fn has_authorization(request: &Request<Body>, value: &str) -> bool {
    request
        .headers()
        .get(AUTHORIZATION)
        .is_some_and(|header| header == value)
}

fn transfer(remote: RemoteRegistry, directory: &tempfile::TempDir) -> ImageTransfer {
    ImageTransfer {
        local: ImageRegistry::open(directory.path(), Arc::new(NoPeerManagers)).expect("a store"),
        remote,
        reference: "a/web:1".parse().expect("a reference"),
        progress: TransferProgress::default(),
    }
}

async fn import(remote: RemoteRegistry) -> Result<(Digest, u64), RemoteRegistryError> {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let transfer = transfer(remote, &directory);
    let root = transfer.resolve().await?;
    transfer.import(&root).await?;
    let layer = transfer.local.store.read_document(Digest::of(LAYER)).await;
    assert_eq!(layer.expect("whole"), LAYER);
    Ok((Digest::of(&root), root.len() as u64))
}

#[tokio::test]
async fn registry_client_restricted_to_public_addresses_does_not_connect_to_localhost() {
    let (remote, _serving) = serve(|_, _| reply(200, &[], "")).await;
    let refused = RemoteRegistry::public(&remote.base_url.address, BTreeSet::new())
        .check()
        .await;
    assert!(
        matches!(refused, Err(RemoteRegistryError::NotPublic(_))),
        "{refused:?}"
    );
}

#[tokio::test]
async fn image_pull_by_a_deployer_does_not_reuse_a_cached_blob_of_another_stack() {
    // The attacker's registry has only the manifest.
    let (remote, _serving) = serve(|_, request| match request.uri().path().contains("/manifests/") {
        true => reply(200, &[], manifest()),
        false => reply(404, &[], ""),
    })
    .await;
    let directory = tempfile::tempdir().expect("a temporary directory");
    let mut transfer = transfer(remote, &directory);
    for content in [LAYER, CONFIG] {
        let incoming = transfer
            .local
            .store
            .receive(Digest::of(content), None)
            .await
            .expect("room");
        incoming.write(content).await.expect("written");
        incoming.finish().await.expect("stored");
    }
    transfer
        .import(&manifest())
        .await
        .expect("an administrator reuses the blobs");
    transfer.local = transfer.local.restricted_to("user/ci", std::iter::empty());
    let refused = transfer.import(&manifest()).await;
    assert!(
        matches!(refused, Err(RemoteRegistryError::NotFound)),
        "{refused:?}"
    );
}

/// Returns the files, by URL path, with which a registry serves a cosign signature of `digest` in the
/// repository `a/web`.
fn signature_files(signer: &dyn Signer, digest: Digest) -> [(String, Vec<u8>); 2] {
    let payload = serde_json::json!({ "critical": {
        "type": "cosign container image signature",
        "identity": { "docker-reference": "a/web" },
        "image": { "docker-manifest-digest": digest.to_string() },
    } });
    let payload = payload.to_string().into_bytes();
    let signature = BASE64.encode(&signer.sign(&payload).expect("signed"));
    let manifest = serde_json::json!({ "layers": [{
        "mediaType": "application/vnd.dev.cosign.simplesigning.v1+json",
        "digest": Digest::of(&payload).to_string(),
        "size": payload.len(),
        "annotations": { "dev.cosignproject.cosign/signature": signature },
    }] });
    [
        (
            format!("manifests/{}", cosign::signature_tag(digest)),
            manifest.to_string().into_bytes(),
        ),
        (format!("blobs/{}", Digest::of(&payload)), payload),
    ]
}

/// Looks for a cosign signature by `signer` on the manifest or index `root`, in a test registry that serves
/// `files`.
async fn signed_root(root: &[u8], files: Vec<(String, Vec<u8>)>, signer: &dyn Signer) -> (Vec<u8>, usize) {
    let (remote, _serving) = serve(move |_, request| {
        match files
            .iter()
            .find(|(path, _)| request.uri().path().ends_with(path.as_str()))
        {
            Some((_, content)) => reply(200, &[], content.clone()),
            None => reply(404, &[], ""),
        }
    })
    .await;
    let directory = tempfile::tempdir().expect("a temporary directory");
    let transfer = transfer(remote, &directory);
    let publishers = ExpectedPublishers {
        name: transfer.reference.clone(),
        keys: vec![signer.public_key().clone()],
    };
    let found = transfer.signed_root(root.to_vec(), &publishers).await;
    let (root, signatures) = found.expect("the registry responds");
    (root, signatures.len())
}

#[tokio::test]
async fn image_pull_keeps_only_the_platforms_that_the_publisher_has_signed() {
    let signer = Ed25519Signer::from_seed(&[1; 32]);
    let [amd64, arm64] = ["amd64", "arm64"].map(|architecture| {
        SingleLayerImage::new(b"a layer", architecture, &serde_json::json!({}))
            .manifest
            .into_bytes()
    });
    let manifests = vec![index::entry(&amd64, "amd64"), index::entry(&arm64, "arm64")];
    let root = OciImageIndex { manifests }.to_json().into_bytes();
    for (signed, expected) in [
        (vec![&root], (&root, 1)),
        (vec![&amd64, &arm64], (&root, 2)),
        (vec![&amd64], (&amd64, 1)),
        (vec![], (&root, 0)),
    ] {
        let platforms = [&amd64, &arm64]
            .map(|manifest| (format!("manifests/{}", Digest::of(manifest)), manifest.clone()));
        let signatures = signed
            .iter()
            .flat_map(|content| signature_files(&signer, Digest::of(content)));
        let (stored, count) = signed_root(&root, signatures.chain(platforms).collect(), &signer).await;
        assert_eq!((&stored, count), expected);
    }
}

#[tokio::test]
async fn cosign_signature_is_found_through_the_referrers_api_or_the_fallback_tag() {
    let (publisher, other_signer) = (
        Ed25519Signer::from_seed(&[1; 32]),
        Ed25519Signer::from_seed(&[2; 32]),
    );
    let digest = Digest::of(&manifest());
    let [(_, referrer), blob] = signature_files(&publisher, digest);
    let manifests = vec![
        index::entry(b"a missing manifest", "amd64"),
        index::entry(&referrer, "amd64"),
    ];
    let list = OciImageIndex { manifests }.to_json().into_bytes();
    for path in [
        format!("referrers/{digest}"),
        format!("manifests/{}", cosign::referrers_tag(digest)),
    ] {
        let files = vec![
            (path, list.clone()),
            (format!("manifests/{}", Digest::of(&referrer)), referrer.clone()),
            blob.clone(),
        ];
        assert_eq!(signed_root(&manifest(), files.clone(), &publisher).await.1, 1);
        assert_eq!(signed_root(&manifest(), files, &other_signer).await.1, 0);
    }
}

#[tokio::test]
async fn cosign_signature_is_found_behind_many_other_referrers() {
    let publisher = Ed25519Signer::from_seed(&[1; 32]);
    let [(_, referrer), blob] = signature_files(&publisher, Digest::of(&manifest()));
    let entry = |content: &[u8], artifact_type: &str, predicate_type: &str| {
        serde_json::json!({
            "digest": Digest::of(content).to_string(),
            "size": content.len(),
            "artifactType": artifact_type,
            "annotations": { "dev.sigstore.bundle.predicateType": predicate_type },
        })
    };
    let bundle = "application/vnd.dev.sigstore.bundle.v0.3+json";
    let scan = entry(
        b"a scan result",
        bundle,
        "https://cosign.sigstore.dev/attestation/vuln/v1",
    );
    for (artifact_type, predicate_type, expected) in [
        (bundle, "https://sigstore.dev/cosign/sign/v1", 1),
        ("application/vnd.dev.cosign.artifact.sig.v1+json", "", 1),
        // The number of requests is still limited.
        ("application/spdx+json", "", 0),
    ] {
        let mut manifests = vec![scan.clone(); 40];
        manifests.push(entry(&referrer, artifact_type, predicate_type));
        let list = serde_json::json!({ "manifests": manifests }).to_string();
        let files = vec![
            (
                format!("referrers/{}", Digest::of(&manifest())),
                list.into_bytes(),
            ),
            (format!("manifests/{}", Digest::of(&referrer)), referrer.clone()),
            blob.clone(),
        ];
        let (_, count) = signed_root(&manifest(), files, &publisher).await;
        assert_eq!(count, expected, "{artifact_type}");
    }
}

/// Starts a registry in which the tag names an index with these architectures. It holds the blobs of `available` only,
/// and counts the downloads.
async fn serve_index(
    listed: &[&str],
    available: &[&str],
) -> (RemoteRegistry, JoinHandle<()>, Arc<Mutex<usize>>) {
    let (mut manifests, mut contents) = (Vec::new(), Vec::new());
    for architecture in listed {
        let image = SingleLayerImage::new(architecture.as_bytes(), architecture, &serde_json::json!({}));
        manifests.push(index::entry(image.manifest.as_bytes(), architecture));
        if available.contains(architecture) {
            contents.extend([
                image.layer.to_vec(),
                image.config.into_bytes(),
                image.manifest.into_bytes(),
            ]);
        }
    }
    let root = OciImageIndex { manifests }.to_json().into_bytes();
    let root_digest = Digest::of(&root).to_string();
    contents.push(root);
    let downloads = Arc::new(Mutex::new(0));
    let counter = downloads.clone();
    let (remote, serving) = serve(move |_, request| {
        if request.method() == ::http::Method::HEAD {
            return reply(200, &[("docker-content-digest", &root_digest)], "");
        }
        *lock(&counter) += 1;
        let is_requested =
            |content: &&Vec<u8>| request.uri().path().ends_with(&Digest::of(content).to_string());
        match contents.iter().find(is_requested) {
            Some(content) => reply(200, &[], content.clone()),
            None => reply(404, &[], ""),
        }
    })
    .await;
    (remote, serving, downloads)
}

async fn pull(transfer: &ImageTransfer) -> Result<Image, RemoteRegistryError> {
    let root = transfer.resolve().await?;
    let architectures = transfer.import(&root).await?;
    Ok(transfer
        .local
        .describe(Digest::of(&root), root.len() as u64, &architectures)
        .await?)
}

#[tokio::test]
async fn pulling_a_multi_platform_image_stores_every_supported_platform() {
    let listed = ["s390x", "arm64", "amd64"];
    for (available, expected) in [
        (&listed[..], Some("linux/amd64 linux/arm64")),
        (&listed[..2], Some("linux/arm64")),
        (&listed[..1], None),
    ] {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let (remote, serving, _) = serve_index(&listed, available).await;
        let image = pull(&transfer(remote, &directory)).await;
        assert_eq!(
            image.ok().map(|image| image.platforms().join(" ")).as_deref(),
            expected
        );
        serving.abort();
    }
}

#[tokio::test]
async fn pull_reads_a_tag_once_even_if_the_registry_moves_it_after_each_request() {
    let images =
        [b"first", b"other"].map(|layer| SingleLayerImage::new(layer, "amd64", &serde_json::json!({})));
    let first = Digest::of(images[0].manifest.as_bytes());
    let contents = images.map(|image| {
        [
            image.manifest.into_bytes(),
            image.config.into_bytes(),
            image.layer.to_vec(),
        ]
    });
    let tag_requests = Arc::new(Mutex::new(0_usize));
    let (remote, serving) = serve(move |_, request| {
        let path = request.uri().path();
        if path.ends_with("/manifests/1") {
            let mut count = lock(&tag_requests);
            let manifest = contents[(*count).min(1)][0].clone();
            *count += 1;
            return reply(
                200,
                &[("docker-content-digest", &Digest::of(&manifest).to_string())],
                manifest,
            );
        }
        let is_requested = |content: &&Vec<u8>| path.ends_with(&Digest::of(content).to_string());
        match contents.iter().flatten().find(is_requested) {
            Some(content) => reply(200, &[], content.clone()),
            None => reply(404, &[], ""),
        }
    })
    .await;
    let directory = tempfile::tempdir().expect("a temporary directory");
    let image = pull(&transfer(remote, &directory)).await.expect("pulled");
    assert_eq!(image.manifest_digest, first.as_bytes());
    assert_eq!(image.layers[0].digest, Digest::of(b"first").as_bytes());
    serving.abort();
}

#[tokio::test]
async fn pull_of_an_unchanged_tag_downloads_nothing() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let (remote, serving, downloads) = serve_index(&ARCHITECTURES, &ARCHITECTURES).await;
    let transfer = transfer(remote, &directory);
    let first = pull(&transfer).await.expect("pulled");
    assert_eq!(
        *lock(&downloads),
        7,
        "the index, and three blobs for each platform"
    );
    assert_eq!(pull(&transfer).await.expect("pulled again"), first);
    assert_eq!(*lock(&downloads), 7);
    serving.abort();
}

#[tokio::test]
async fn image_pull_uses_a_scoped_bearer_token_and_resumes_interrupted_blob_downloads() {
    let broken = Arc::new(Mutex::new(0));
    let (remote, serving) = serve(move |address, request| {
        let path = request
            .uri()
            .path_and_query()
            .map_or("", |target| target.as_str())
            .to_owned();
        if path.starts_with("/token") {
            assert!(
                has_authorization(request, "Basic bWU6cGFzcw=="),
                "the credentials are sent to the token endpoint"
            );
            assert_eq!(path, "/token?service=a%20b&scope=repository:a/web:pull");
            return reply(200, &[], r#"{"access_token":"t0"}"#);
        }
        if !has_authorization(request, "Bearer t0") {
            let challenge = format!(
                r#"Bearer realm="http://{address}/token",service="a b",scope="repository:a/web:push""#
            );
            return reply(401, &[("www-authenticate", &challenge)], "");
        }
        let layer = format!("/v2/a/web/blobs/{}", Digest::of(LAYER));
        match path.as_str() {
            "/v2/a/web/manifests/1" => reply(200, &[], manifest()),
            path if path == layer => {
                let from = request.headers().get(RANGE).and_then(|value| value.to_str().ok());
                *broken.lock().expect("alone") += 1;
                match from {
                    // The first response is truncated, and the second ignores the range.
                    None => reply(200, &[], &LAYER[..7]),
                    Some("bytes=7-") => reply(200, &[], &LAYER[..12]),
                    Some("bytes=12-") => reply(206, &[], &LAYER[12..]),
                    Some(other) => panic!("{other}"),
                }
            }
            _ => reply(200, &[], CONFIG),
        }
    })
    .await;
    let (digest, size) = import(remote).await.expect("pulled");
    assert_eq!((digest, size), (Digest::of(&manifest()), manifest().len() as u64));
    serving.abort();
}

#[tokio::test]
async fn malicious_registry_responses_are_rejected() {
    for (what, expected) in [
        ("other", "does not match"),
        ("endless", "does not match"),
        ("redirect", "unsafe redirect"),
        ("limit", "for the next 900 s"),
        ("huge", "more than"),
        ("missing", "no such image"),
        ("login", "a login"),
    ] {
        let (remote, serving) = serve(move |address, request| {
            let path = request.uri().path().to_owned();
            match (what, path.contains("/blobs/")) {
                ("other", true) => reply(200, &[], vec![b'x'; LAYER.len()]),
                ("endless", true) => reply(200, &[], vec![b'x'; 1 << 20]),
                // This could be a manager's port or any local service. Only the configured registry may be
                // reached without TLS.
                ("redirect", true) => {
                    let other = format!("http://{}:1/", address.ip());
                    reply(307, &[("location", &other)], "")
                }
                ("limit", _) => reply(429, &[("retry-after", "900")], ""),
                ("huge", _) => reply(200, &[], vec![b' '; limits::MAX_MANIFEST_BYTES + 1]),
                ("missing", _) => reply(404, &[], ""),
                ("login", _) => reply(401, &[("www-authenticate", "Basic realm=\"x\"")], ""),
                _ => reply(200, &[], manifest()),
            }
        })
        .await;
        let error = import(remote).await.expect_err(what).to_string();
        assert!(error.contains(expected), "{what}: {error}");
        serving.abort();
    }
}

#[tokio::test]
async fn image_index_nesting_depth_is_limited() {
    for (depth, is_accepted) in [
        (limits::MAX_INDEX_DEPTH, true),
        (limits::MAX_INDEX_DEPTH + 1, false),
    ] {
        let mut contents = vec![LAYER.to_vec(), CONFIG.to_vec(), manifest()];
        for _ in 0..depth {
            let inner = ContentDescriptor::for_content("", contents.last().expect("a manifest"));
            let index = serde_json::json!({ "manifests": [inner] });
            contents.push(index.to_string().into_bytes());
        }
        let (remote, serving) = serve(move |_, request| {
            let is_requested =
                |content: &&Vec<u8>| request.uri().path().ends_with(&Digest::of(content).to_string());
            // The tag names the outermost index.
            let found = contents.iter().find(is_requested).or(contents.last());
            reply(200, &[], found.expect("an index").clone())
        })
        .await;
        let imported = import(remote).await;
        assert_eq!(imported.is_ok(), is_accepted, "{depth}: {imported:?}");
        serving.abort();
    }
}

#[test]
fn registry_authentication_challenge_parameters_are_parsed() {
    let text = r#"realm="https://a.example/t?x=1",service="r, s" , scope=plain"#;
    for (name, want) in [
        ("realm", Some("https://a.example/t?x=1")),
        ("Service", Some("r, s")),
        ("scope", Some("plain")),
        ("error", None),
    ] {
        assert_eq!(parameter(text, name).as_deref(), want, "{name}");
    }
    assert_eq!(parameter("realm=\"open", "realm"), None);
}

#[tokio::test]
async fn pull_by_a_deployer_does_not_lock_a_blob_for_other_users() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let local = ImageRegistry::open(directory.path(), Arc::new(NoPeerManagers)).expect("a store");
    let pull_lock = local.pull_lock(Digest::of(LAYER));
    let (remote, _serving) =
        serve(
            move |_, request| match request.uri().path().ends_with(&Digest::of(LAYER).hex()) {
                true if pull_lock.try_lock().is_err() => reply(404, &[], ""),
                true => reply(200, &[], LAYER),
                false => reply(200, &[], CONFIG),
            },
        )
        .await;
    let transfer = ImageTransfer {
        local: local.restricted_to("user/ci", std::iter::empty()),
        ..transfer(remote, &directory)
    };
    transfer
        .import(&manifest())
        .await
        .expect("the lock is free during the download");
}
