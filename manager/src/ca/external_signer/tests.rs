//! Tests against a scripted signer on a real socket.

use std::net::SocketAddr;

use bulkhead_identity::x509::csr::{self, PublicKey};
use bulkhead_identity::x509::template::CertificateKind;
use bulkhead_identity::{Authority, Bundle, Certificate, Credentials, Key, Subject};
use bulkhead_platform::environment::SystemClock;
use bulkhead_proto::{ClusterId, NodeId, Role};
use data_encoding::BASE64;
use rcgen::{CertificateParams, KeyPair, PKCS_ECDSA_P256_SHA256};
use rustls::ServerConfig;
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer};
use rustls::server::WebPkiClientVerifier;
use rustls::version::TLS13;
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;
use tokio_util::task::AbortOnDropHandle;

use super::*;
use crate::ca::Validity;

const CLUSTER: ClusterId = ClusterId::from_bytes([7; 16]);
const YEAR_MS: i64 = 365 * 86_400_000;

fn now_ms() -> i64 {
    i64::try_from(SystemClock::start().wall_millis()).expect("this age")
}

fn root() -> Authority {
    Authority::generate(CLUSTER, now_ms() - 3_600_000).expect("a root")
}

fn public() -> PublicKey {
    let key = Key::generate().expect("a key");
    csr::public_key(&key.csr().expect("a request")).expect("our own")
}

fn subject(role: Role) -> Subject {
    Subject {
        cluster: CLUSTER,
        node: NodeId::from_bytes([1; 16]),
        role,
    }
}

fn order(what: CertificateKind, from: i64, to: i64) -> CertificateTemplate {
    CertificateTemplate::with_serial([0x41; 16], what, from, to)
}

/// Returns the template of a worker certificate issued now.
fn worker_template(key: &PublicKey) -> CertificateTemplate {
    let validity = Validity::from_now(now_ms(), Duration::from_secs(3_600));
    let what = CertificateKind::Leaf {
        subject: subject(Role::Worker),
        key: key.clone(),
    };
    order(what, validity.not_before, validity.not_after)
}

/// Returns the identity of a manager in a cluster with this root.
fn manager(cluster: &Authority) -> Identity {
    let key = Key::generate().expect("a key");
    let public = csr::public_key(&key.csr().expect("a request")).expect("our own");
    let now = now_ms();
    let der = cluster.issue(&subject(Role::Manager), &public, now - 60_000, now + 3_600_000);
    let der = der.expect("signed");
    Identity::new(Credentials {
        key,
        certificate: Certificate::from_der(&der).expect("our own"),
        chain: Vec::new(),
        bundle: Bundle::from_ders(vec![cluster.root_der().to_vec()]).expect("a root"),
    })
    .expect("an identity")
}

/// A server that responds to each request with the bytes that a callback returns, or hangs if it returns
/// `None`.
struct Server {
    address: SocketAddr,
    ca: Vec<u8>,
    _serving: AbortOnDropHandle<()>,
}

impl Server {
    async fn start(
        trusts: &Authority,
        respond: impl Fn(&str, &Value) -> Option<Vec<u8>> + Send + Sync + 'static,
    ) -> Self {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).expect("a key");
        let names = ["localhost".to_owned(), "127.0.0.1".to_owned()];
        let params = CertificateParams::new(names).expect("names");
        let shown = params.self_signed(&key).expect("signed").der().clone();
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let mut roots = rustls::RootCertStore::empty();
        let root = CertificateDer::from(trusts.root_der().to_vec());
        roots.add(root).expect("a root");
        let callers = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider.clone()).build();
        let config = ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&TLS13])
            .expect("TLS 1.3")
            .with_client_cert_verifier(callers.expect("a verifier"))
            .with_single_cert(
                vec![shown.clone()],
                PrivatePkcs8KeyDer::from(key.serialize_der()).into(),
            )
            .expect("its own key");
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("an address");
        let acceptor = TlsAcceptor::from(Arc::new(config));
        let serving = tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let Ok(mut stream) = acceptor.accept(stream).await else {
                    continue;
                };
                let (line, body) = read_request(&mut stream).await;
                match respond(&line, &body) {
                    Some(bytes) => {
                        // The client may close the connection before everything is written.
                        let _ = stream.write_all(&bytes).await;
                        let _ = stream.shutdown().await;
                    }
                    None => std::future::pending().await,
                }
            }
        });
        Server {
            address,
            ca: shown.to_vec(),
            _serving: AbortOnDropHandle::new(serving),
        }
    }

    fn signer(&self) -> ExternalSigner {
        ExternalSigner {
            url: format!("https://{}/sign", self.address),
            ca: self.ca.clone(),
        }
    }
}

/// Reads a request, and returns its first line and its body.
async fn read_request(stream: &mut (impl AsyncRead + Unpin)) -> (String, Value) {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(stream.read_u8().await.expect("a head"));
    }
    let head = String::from_utf8(head).expect("text").to_lowercase();
    let length = head
        .lines()
        .find_map(|line| line.strip_prefix("content-length: "));
    let length = length.expect("a length").parse().expect("a number");
    let mut body = vec![0; length];
    stream.read_exact(&mut body).await.expect("a body");
    let line = head.lines().next().expect("a line").to_owned();
    (line, serde_json::from_slice(&body).expect("JSON"))
}

fn http(status: &str, headers: &str, body: &[u8]) -> Vec<u8> {
    let length = body.len();
    let head = format!("HTTP/1.1 {status}\r\ncontent-length: {length}\r\n{headers}\r\n");
    [head.as_bytes(), body].concat()
}

fn good(der: &[u8]) -> Vec<u8> {
    let body = json!({ "certificate": BASE64.encode(der), "more": 1 }).to_string();
    http("200 OK", "", body.as_bytes())
}

fn signers(cluster: &Authority) -> SignerClient {
    SignerClient {
        request_timeout: Duration::from_secs(60),
        ..SignerClient::new(manager(cluster), Arc::new(SystemClock::start()))
    }
}

/// Returns the result of a signing request to a signer that responds with these bytes.
async fn sign_with_response(
    outside: &Authority,
    wanted: &CertificateTemplate,
    response: Vec<u8>,
) -> (Result<Vec<u8>, SignerError>, SignerClient) {
    let cluster = root();
    let server = Server::start(&cluster, move |_, _| Some(response.clone())).await;
    let signers = signers(&cluster);
    let result = signers.sign(&server.signer(), outside.root_der(), wanted).await;
    (result, signers)
}

#[tokio::test]
async fn request_follows_protocol_and_certificate_is_accepted() {
    let (outside, key) = (root(), public());
    let wanted = worker_template(&key);
    let der = outside.sign(&wanted).expect("signed");
    let expected = json!({
        "version": 1,
        "cluster": CLUSTER.to_string(),
        "root": Root::from_der(outside.root_der()).expect("a root").key_id().to_string(),
        "serial": "41".repeat(16),
        "not_before": wanted.not_before_ms() / 1_000,
        "not_after": wanted.not_after_ms() / 1_000,
        "kind": "leaf",
        "node": NodeId::from_bytes([1; 16]).to_string(),
        "role": "worker",
        "public_key": BASE64.encode(key.spki_der()),
    });
    let (cluster, response) = (root(), good(&der));
    let server = Server::start(&cluster, move |line, body| {
        assert_eq!((line, body), ("post /sign http/1.1", &expected));
        Some(response.clone())
    })
    .await;
    let signers = signers(&cluster);
    let signed = signers.sign(&server.signer(), outside.root_der(), &wanted).await;
    assert_eq!(signed.expect("signed"), der);
    let id = Root::from_der(outside.root_der()).expect("a root").key_id();
    assert!(signers.is_healthy(id));
}

/// Attack S21: each wrong certificate is rejected on receipt, and the signer is marked as failing.
#[tokio::test]
async fn mismatched_certificate_is_rejected_with_reason() {
    use TemplateMismatchError as D;
    let (outside, key) = (root(), public());
    let wanted = worker_template(&key);
    let (from, to) = (wanted.not_before_ms(), wanted.not_after_ms());
    let leaf = |role, key: &PublicKey| CertificateKind::Leaf {
        subject: subject(role),
        key: key.clone(),
    };
    let worker = || leaf(Role::Worker, &key);
    let next = Root::from_der(root().root_der()).expect("a root");
    let mut serial = [0x41; 16];
    serial[15] = 0;
    type Matcher = fn(&TemplateMismatchError) -> bool;
    let lies: Vec<(&str, CertificateTemplate, Matcher)> = vec![
        (
            "another key",
            order(leaf(Role::Worker, &public()), from, to),
            |difference| *difference == D::Key,
        ),
        (
            "an authority",
            order(CertificateKind::Cross(next), from, to),
            |difference| matches!(difference, D::Profile(_)),
        ),
        (
            "another role",
            order(leaf(Role::Manager, &key), from, to),
            |difference| matches!(difference, D::Role { .. }),
        ),
        (
            "expired",
            order(worker(), from - YEAR_MS, to - YEAR_MS),
            |difference| matches!(difference, D::Validity { .. }),
        ),
        (
            "ten years",
            order(worker(), from, to + 10 * YEAR_MS),
            |difference| matches!(difference, D::Validity { .. }),
        ),
        (
            "another serial",
            CertificateTemplate::with_serial(serial, worker(), from, to),
            |difference| *difference == D::Serial,
        ),
    ];
    for (what, lie, is_expected) in lies {
        let der = outside.sign(&lie).expect("signed");
        let (result, signers) = sign_with_response(&outside, &wanted, good(&der)).await;
        match result {
            Err(SignerError::Mismatch(difference)) => {
                assert!(is_expected(&difference), "{what}: {difference}")
            }
            other => panic!("{what}: {other:?}"),
        }
        let id = Root::from_der(outside.root_der()).expect("a root").key_id();
        assert!(!signers.is_healthy(id), "{what}");
        let status = signers.status(id, &ExternalSigner::default());
        assert!(
            status.failing_since > 0 && status.reason.contains("does not match the request"),
            "{what}"
        );
    }
    let by_another = root().sign(&wanted).expect("signed");
    let (result, _) = sign_with_response(&outside, &wanted, good(&by_another)).await;
    assert!(
        matches!(result, Err(SignerError::Mismatch(D::Issuer))),
        "{result:?}"
    );
}

#[tokio::test]
async fn malformed_response_is_rejected() {
    let (outside, key) = (root(), public());
    let wanted = worker_template(&key);
    let huge = vec![b' '; limits::MAX_SIGNER_RESPONSE_BYTES + 1];
    let refusal = json!({ "error": format!("no\r\n\u{1b}[31m{}", "x".repeat(9_999)) }).to_string();
    type Matcher = fn(&SignerError) -> bool;
    let answers: Vec<(&str, Vec<u8>, Matcher)> = vec![
        ("too large", http("200 OK", "", &huge), |error| {
            matches!(error, SignerError::TooLarge)
        }),
        ("not JSON", http("200 OK", "", b"<html>"), |error| {
            matches!(error, SignerError::Format(_))
        }),
        ("no certificate", http("200 OK", "", b"{}"), |error| {
            matches!(error, SignerError::Format(_))
        }),
        (
            "not base64",
            http("200 OK", "", br#"{"certificate":"*"}"#),
            |error| matches!(error, SignerError::Format(_)),
        ),
        ("empty", http("200 OK", "", br#"{"certificate":""}"#), |error| {
            matches!(error, SignerError::Mismatch(TemplateMismatchError::Profile(_)))
        }),
        (
            "a redirect",
            http("302 Found", "location: https://127.0.0.1:1/\r\n", b""),
            |error| matches!(error, SignerError::Rejected { status: 302, .. }),
        ),
        (
            "a refusal",
            http("403 Forbidden", "", refusal.as_bytes()),
            |error| {
                let SignerError::Rejected { status: 403, said } = error else {
                    return false;
                };
                said.starts_with("no") && said.chars().count() == 200 && !said.contains(char::is_control)
            },
        ),
        ("no HTTP", b"220 mail.example\r\n".to_vec(), |error| {
            matches!(error, SignerError::Http(_))
        }),
        (
            "cut",
            b"HTTP/1.1 200 OK\r\ncontent-length: 99\r\n\r\n{".to_vec(),
            |error| matches!(error, SignerError::Http(_)),
        ),
        ("nothing", Vec::new(), |error| {
            matches!(error, SignerError::Http(_))
        }),
    ];
    for (what, response, is_expected) in answers {
        let (result, _) = sign_with_response(&outside, &wanted, response).await;
        let error = result.expect_err(what);
        assert!(is_expected(&error), "{what}: {error:?}");
        assert!(!error.hint().is_empty());
    }
}

#[tokio::test]
async fn unresponsive_signer_times_out_and_recovers() {
    let (cluster, outside, key) = (root(), root(), public());
    let wanted = worker_template(&key);
    let silent = Server::start(&cluster, |_, _| None).await;
    let patience = Duration::from_millis(200);
    let signers = SignerClient {
        request_timeout: patience,
        ..signers(&cluster)
    };
    let sign = async |signer| signers.sign(&signer, outside.root_der(), &wanted).await;
    let late = sign(silent.signer()).await;
    assert!(matches!(late, Err(SignerError::Timeout)), "{late:?}");
    let id = Root::from_der(outside.root_der()).expect("a root").key_id();
    assert!(!signers.is_healthy(id));

    let der = outside.sign(&wanted).expect("signed");
    let responsive = Server::start(&cluster, move |_, _| Some(good(&der))).await;
    // The first attempt may time out on a busy machine.
    while sign(responsive.signer()).await.is_err() {}
    assert!(signers.is_healthy(id));
    assert_eq!(signers.status(id, &responsive.signer()).failing_since, 0);
    signers.retain_roots(&[]);
    assert!(
        !signers.is_healthy(id),
        "the health of a removed root is discarded"
    );
}

#[tokio::test]
async fn signer_and_manager_authenticate_each_other() {
    let (cluster, outside, key) = (root(), root(), public());
    let wanted = worker_template(&key);
    let der = outside.sign(&wanted).expect("signed");
    let response = good(&der);
    let server = Server::start(&cluster, move |_, _| Some(response.clone())).await;
    let sign = async |signers: &SignerClient, signer: ExternalSigner| {
        signers.sign(&signer, outside.root_der(), &wanted).await
    };
    let ours = signers(&cluster);
    sign(&ours, server.signer()).await.expect("signed");
    let mut other_ca = server.signer();
    other_ca.ca = Server::start(&cluster, |_, _| None).await.ca;
    let mut other_name = server.signer();
    other_name.url = format!("https://[::ffff:127.0.0.1]:{}/", server.address.port());
    let mut nobody = server.signer();
    nobody.url = "https://127.0.0.1:1/".into();
    for signer in [other_ca, other_name, nobody] {
        let result = sign(&ours, signer).await;
        assert!(matches!(result, Err(SignerError::Dial(_))), "{result:?}");
    }
    // A manager of a cluster that the signer does not trust. With TLS 1.3 this only fails at the first read.
    let untrusted = sign(&signers(&root()), server.signer()).await;
    assert!(
        matches!(untrusted, Err(SignerError::Dial(_) | SignerError::Http(_))),
        "{untrusted:?}"
    );
    for url in ["http://127.0.0.1:1", "https://user:password@127.0.0.1:1", ""] {
        let mut signer = server.signer();
        signer.url = url.into();
        assert!(matches!(check(&signer), Err(SignerError::Url(_))), "{url}");
    }
}

#[test]
fn signer_is_probed_periodically_and_sooner_while_failing() {
    let check = super::super::millis(limits::SIGNER_CHECK_INTERVAL);
    let retry = super::super::millis(limits::SIGNER_RETRY_INTERVAL);
    let mut health = Health::default();
    assert!(health.is_due(Urgency::Later, 1_000_000), "never probed");
    health.record_result(1_000_000, Ok(()));
    assert!(health.is_healthy());
    let due = |health: &Health, at| health.is_due(Urgency::Later, at);
    assert!(!due(&health, 1_000_000 + check - 1) && due(&health, 1_000_000 + check));
    assert!(health.is_due(Urgency::Soon, 1_000_000 + retry));
    health.record_result(2_000_000, Err("down".into()));
    health.record_result(3_000_000, Err("still down".into()));
    assert!(!health.is_healthy());
    assert_eq!(health.failing, Some((2_000_000, "still down".into())));
    assert!(!due(&health, 3_000_000 + retry - 1) && due(&health, 3_000_000 + retry));
    assert!(due(&health, 2_999_999), "the clock was set back");
    health.record_result(4_000_000, Ok(()));
    assert_eq!((health.is_healthy(), health.failing), (true, None));
}
