use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;

use ::http::header::{AUTHORIZATION, RANGE};
use ::http::{Request, Response};
use bulkhead_proto::limits;
use bytes::Bytes;
use http_body_util::Full;
use hyper::body::Incoming as Body;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::net::TcpListener;
use tokio::task::JoinHandle;

use super::super::{Peers, Registry};
use super::*;

struct Alone;

impl Peers for Alone {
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

/// A registry that answers as it is told, over plain HTTP.
async fn serve(
    answer: impl Fn(SocketAddr, &Request<Body>) -> Reply + Clone + Send + 'static,
) -> (Remote, JoinHandle<()>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("bound");
    let serving = tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let answer = answer.clone();
            let service = service_fn(move |request| {
                let reply = answer(address, &request);
                async move { Ok::<_, Infallible>(reply) }
            });
            let _gone = http1::Builder::new()
                .serve_connection(TokioIo::new(stream), service)
                .await;
        }
    });
    let login = Login {
        username: "me".into(),
        password: Zeroizing::new(b"pass".to_vec()),
    };
    let remote = Remote::new(&address.to_string(), &[], true, Some(login)).expect("a registry");
    (remote, serving)
}

const LAYER: &[u8] = b"a layer of some bytes";
const CONFIG: &[u8] = b"{}";

fn manifest() -> Vec<u8> {
    let blob = |kind: &str, content: &[u8]| serde_json::json!({ "mediaType": kind, "digest": Digest::of(content).to_string(), "size": content.len() });
    let manifest = serde_json::json!({
        "schemaVersion": 2,
        "mediaType": "application/vnd.docker.distribution.manifest.v2+json",
        "config": blob("application/vnd.docker.container.image.v1+json", CONFIG),
        "layers": [blob("application/vnd.docker.image.rootfs.diff.tar.gzip", LAYER)],
    });
    serde_json::to_vec(&manifest).expect("JSON")
}

fn has(request: &Request<Body>, value: &str) -> bool {
    request.headers().get(AUTHORIZATION).is_some_and(|it| it == value)
}

async fn import(remote: Remote) -> Result<(Digest, u64), RemoteError> {
    let folder = tempfile::tempdir().expect("a folder");
    let exchange = Exchange {
        local: Registry::open(folder.path(), Arc::new(Alone)).expect("a store"),
        remote,
        reference: "a/web:1".parse().expect("a reference"),
        seen: Seen::default(),
    };
    let imported = exchange.import().await;
    if imported.is_ok() {
        let layer = exchange.local.store.read_document(Digest::of(LAYER)).await;
        assert_eq!(layer.expect("whole"), LAYER);
    }
    imported
}

#[tokio::test]
async fn a_token_for_one_repository_opens_it_and_broken_blobs_go_on() {
    let broken = Arc::new(Mutex::new(0));
    let (remote, serving) = serve(move |address, request| {
        let path = request
            .uri()
            .path_and_query()
            .map_or("", |it| it.as_str())
            .to_owned();
        if path.starts_with("/token") {
            assert!(
                has(request, "Basic bWU6cGFzcw=="),
                "the login goes to the token's place"
            );
            assert_eq!(path, "/token?service=a%20b&scope=repository:a/web:pull");
            return reply(200, &[], r#"{"access_token":"t0"}"#);
        }
        if !has(request, "Bearer t0") {
            let challenge = format!(
                r#"Bearer realm="http://{address}/token",service="a b",scope="repository:a/web:push""#
            );
            return reply(401, &[("www-authenticate", &challenge)], "");
        }
        let layer = format!("/v2/a/web/blobs/{}", Digest::of(LAYER));
        match path.as_str() {
            "/v2/a/web/manifests/1" => reply(200, &[], manifest()),
            path if path == layer => {
                let from = request.headers().get(RANGE).and_then(|it| it.to_str().ok());
                *broken.lock().expect("alone") += 1;
                match from {
                    // The first time it ends in the middle, the second time it knows no ranges.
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
    let (digest, size) = import(remote).await.expect("taken");
    assert_eq!((digest, size), (Digest::of(&manifest()), manifest().len() as u64));
    serving.abort();
}

#[tokio::test]
async fn a_registry_that_lies_gets_nothing_in() {
    for (what, expected) in [
        ("other", "does not match"),
        ("endless", "does not match"),
        ("redirect", "not safe"),
        ("limit", "for 900 s"),
        ("huge", "more than"),
        ("missing", "no such image"),
        ("login", "a login"),
    ] {
        let (remote, serving) = serve(move |address, request| {
            let path = request.uri().path().to_owned();
            match (what, path.contains("/blobs/")) {
                ("other", true) => reply(200, &[], vec![b'x'; LAYER.len()]),
                ("endless", true) => reply(200, &[], vec![b'x'; 1 << 20]),
                // A manager's port, or whatever listens here: nothing but what an operator named is spoken to without TLS.
                ("redirect", true) => {
                    let other = format!("http://{}:1/", address.ip());
                    reply(307, &[("location", &other)], "")
                }
                ("limit", _) => reply(429, &[("retry-after", "900")], ""),
                ("huge", _) => reply(200, &[], vec![b' '; limits::MANIFEST_BYTES + 1]),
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
async fn indexes_are_followed_to_a_depth_and_no_further() {
    for (depth, is_taken) in [(limits::INDEX_DEPTH, true), (limits::INDEX_DEPTH + 1, false)] {
        let mut contents = vec![LAYER.to_vec(), CONFIG.to_vec(), manifest()];
        for _ in 0..depth {
            let inner = Digest::of(contents.last().expect("a manifest")).to_string();
            let index = serde_json::json!({ "manifests": [{ "digest": inner }] });
            contents.push(index.to_string().into_bytes());
        }
        let (remote, serving) = serve(move |_, request| {
            let is_meant = |it: &&Vec<u8>| request.uri().path().ends_with(&Digest::of(it).to_string());
            // The tag names the outermost index.
            let found = contents.iter().find(is_meant).or(contents.last());
            reply(200, &[], found.expect("an index").clone())
        })
        .await;
        let imported = import(remote).await;
        assert_eq!(imported.is_ok(), is_taken, "{depth}: {imported:?}");
        serving.abort();
    }
}

#[test]
fn challenges_are_read() {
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
