//! An example external signer, as specified in `docs/reference/external-signer.md`. It reads a root key from
//! a file and signs the requests of the cluster's managers. The end-to-end tests use it; a production signer
//! would keep the key in an HSM.
//!
//! ```text
//! bulkhead ca roots > cluster.pem
//! bulkhead-example-signer --listen 0.0.0.0:8443 --root root.pem --root-key root-key.pem \
//!     --server-cert server.pem --server-key server-key.pem --trust cluster.pem
//! bulkhead ca rotate --ca-cert root.pem --external-signer https://signer.example:8443 --external-signer-ca server-ca.pem
//! ```
//!
//! Each certificate is logged to standard output, with its requester and subject, before it is returned.

mod client_auth;
mod policy;
mod sign_request;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use bulkhead_identity::x509::pem;
use bulkhead_identity::{Certificate, CertificateAuthority, TrustBundle};
use bulkhead_platform::net::Stream;
use bulkhead_platform::net::limiter::LimitedListener;
use bulkhead_proto::{NodeId, Role, limits};
use bytes::Bytes;
use clap::Parser;
use data_encoding::BASE64;
use http::{Method, Request, Response, StatusCode};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use serde_json::json;
use tokio::net::TcpListener;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;

use self::policy::SigningPolicy;

/// The time limit for a connection, from handshake to response. A manager waits 5 s.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);
/// The limit on concurrent connections. Further connections wait until one closes.
const MAX_CONNECTIONS: usize = 64;
/// The size limit of a request body. A typical request has about 1 KiB.
const MAX_REQUEST_BYTES: usize = 64 << 10;
const MAX_HEADER_BYTES: usize = 16 << 10;

/// Signs certificates for the managers of one cluster.
#[derive(Debug, Parser)]
#[command(version)]
struct SignerArgs {
    /// Address to listen on
    #[arg(long, value_name = "HOST:PORT")]
    listen: String,
    /// Root certificate (PEM)
    #[arg(long, value_name = "FILE")]
    root: PathBuf,
    /// Private key of the root (PEM, PKCS#8)
    #[arg(long, value_name = "FILE")]
    root_key: PathBuf,
    /// TLS server certificate and its chain (PEM)
    #[arg(long, value_name = "FILE")]
    server_cert: PathBuf,
    /// Private key of the server certificate (PEM)
    #[arg(long, value_name = "FILE")]
    server_key: PathBuf,
    /// Additional root CAs for authenticating managers (PEM): those that the cluster used before it rotated
    /// to this root CA
    #[arg(long, value_name = "FILE")]
    trust: Vec<PathBuf>,
    /// Reject this manager, for example after its removal from the cluster
    #[arg(long, value_name = "NODE-ID")]
    refuse: Vec<NodeId>,
    /// Accept a manager's certificate whatever its dates. Enable this only until the managers have renewed after a long
    /// outage or a wrong clock
    #[arg(long)]
    ignore_dates: bool,
    /// Allow cross-signing another root CA. Enable this only while the cluster rotates away from this root CA
    #[arg(long)]
    allow_cross: bool,
    /// Sign only for this role; can be repeated
    #[arg(long, value_name = "ROLE")]
    only: Vec<Role>,
}

/// The signing key and policy.
struct CertificateSigner {
    authority: CertificateAuthority,
    policy: SigningPolicy,
}

fn main() -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    runtime.block_on(serve(SignerArgs::parse()))
}

fn read(path: &Path) -> anyhow::Result<Vec<u8>> {
    let read = std::fs::read(path).with_context(|| format!("cannot read {}", path.display()))?;
    ensure!(
        read.len() <= limits::MAX_PEM_BYTES,
        "{} is larger than {} bytes",
        path.display(),
        limits::MAX_PEM_BYTES
    );
    Ok(read)
}

fn certificates(path: &Path) -> anyhow::Result<Vec<CertificateDer<'static>>> {
    let found = CertificateDer::pem_slice_iter(&read(path)?).collect::<Result<Vec<_>, _>>();
    found.with_context(|| format!("{} is not a valid PEM file", path.display()))
}

async fn serve(options: SignerArgs) -> anyhow::Result<()> {
    let root = pem::certificate(&read(&options.root)?).context("--root")?;
    let key = pem::private_key(&read(&options.root_key)?).context("--root-key")?;
    let authority =
        CertificateAuthority::from_parts(&root, &key).context("invalid root certificate or key")?;
    let mut roots = vec![root];
    for path in &options.trust {
        let more = certificates(path)?.into_iter().map(|der| der.to_vec());
        roots.extend(more.filter(|der| *der != roots[0]).collect::<Vec<_>>());
    }
    let bundle = TrustBundle::from_ders(roots).context("invalid trusted roots")?;
    let server_key = PrivateKeyDer::from_pem_slice(&read(&options.server_key)?).context("--server-key")?;
    let config = client_auth::config(
        bundle,
        options.refuse,
        options.ignore_dates,
        certificates(&options.server_cert)?,
        server_key,
    )?;
    let signer = Arc::new(CertificateSigner {
        authority,
        policy: SigningPolicy {
            allow_cross: options.allow_cross,
            only: options.only,
        },
    });
    let acceptor = TlsAcceptor::from(Arc::new(config));
    let listener = TcpListener::bind(&options.listen)
        .await
        .with_context(|| format!("cannot listen on {}", options.listen))?;
    println!("listening on {}", listener.local_addr()?);
    let listener = LimitedListener::new("signer", listener.into(), MAX_CONNECTIONS);
    loop {
        let (stream, address) = listener.accept().await;
        let (acceptor, signer) = (acceptor.clone(), signer.clone());
        tokio::spawn(async move {
            match timeout(CONNECTION_TIMEOUT, connection(acceptor, signer, stream)).await {
                Ok(Ok(())) => {}
                Ok(Err(error)) => eprintln!("{address}: {error:#}"),
                Err(_) => eprintln!("{address}: timed out"),
            }
        });
    }
}

async fn connection(
    acceptor: TlsAcceptor,
    signer: Arc<CertificateSigner>,
    stream: Stream,
) -> anyhow::Result<()> {
    let stream = acceptor.accept(stream).await.context("the handshake failed")?;
    let presented = stream.get_ref().1.peer_certificates();
    let leaf = presented.and_then(<[_]>::first).context("no certificate")?;
    // The handshake has already verified the certificate.
    let caller = Certificate::from_der(leaf)?.subject().node;
    let service = service_fn(|request| handle_request(&signer, caller, request));
    http1::Builder::new()
        .timer(TokioTimer::new())
        .max_buf_size(MAX_HEADER_BYTES)
        .keep_alive(false)
        .serve_connection(TokioIo::new(stream), service)
        .await?;
    Ok(())
}

async fn handle_request(
    signer: &CertificateSigner,
    caller: NodeId,
    request: Request<Incoming>,
) -> Result<Response<Full<Bytes>>, http::Error> {
    let (status, body) = match sign_request(signer, caller, request).await {
        Ok(der) => (StatusCode::OK, json!({ "certificate": BASE64.encode(&der) })),
        Err((status, why)) => {
            eprintln!("denied {caller}: {why}");
            (status, json!({ "error": why }))
        }
    };
    Response::builder()
        .status(status)
        .header(http::header::CONTENT_TYPE, "application/json")
        .body(Full::new(Bytes::from(body.to_string())))
}

type HttpError = (StatusCode, String);

async fn sign_request(
    signer: &CertificateSigner,
    caller: NodeId,
    request: Request<Incoming>,
) -> Result<Vec<u8>, HttpError> {
    let bad = |why: String| (StatusCode::BAD_REQUEST, why);
    if request.method() != Method::POST {
        return Err((StatusCode::METHOD_NOT_ALLOWED, "only POST is supported".into()));
    }
    let body = Limited::new(request.into_body(), MAX_REQUEST_BYTES)
        .collect()
        .await;
    let body = body.map_err(|error| bad(error.to_string()))?.to_bytes();
    let (root, template) = sign_request::parse(&body).map_err(|error| bad(format!("{error:#}")))?;
    let forbidden = |why: &str| (StatusCode::FORBIDDEN, why.to_owned());
    let now = policy::now_ms().map_err(|error| bad(error.to_string()))?;
    signer
        .policy
        .authorize(&signer.authority, &root, &template, now)
        .map_err(forbidden)?;
    let signed = signer.authority.sign(&template);
    let der = signed.map_err(|error| bad(error.to_string()))?;
    // Log the certificate before returning it.
    println!("signed for {caller}: {}", sign_request::describe(&template));
    Ok(der)
}
