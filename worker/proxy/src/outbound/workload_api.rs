//! The SPIFFE Workload API, for applications that do their own mTLS. It is served on a Unix socket in the
//! task's file system.
//!
//! The socket identifies the task, so clients need no credentials. The issued certificate names the service
//! and is not accepted by any node's mesh port, so a leaked key grants only what other applications grant it.

use crate::budget;
use crate::identity::VALIDITY_CHECK_INTERVAL;
use crate::mesh::accept_loop;
use crate::outbound::LocalTask;
use bulkhead_identity::x509::workload::{SpiffeCredentials, is_outside_validity};
use bulkhead_platform::net::limiter::ConnectionPermit;
use bulkhead_proto::limits::WORKLOAD_RENEWAL_INTERVAL;
use bulkhead_proto::spiffe::spiffe_workload_api_server::{SpiffeWorkloadApi, SpiffeWorkloadApiServer};
use bulkhead_proto::spiffe::{
    X509BundlesRequest, X509BundlesResponse, X509svid, X509svidRequest, X509svidResponse,
};
use futures::stream::{self, BoxStream};
use futures::{FutureExt as _, Stream, StreamExt as _, TryStreamExt as _};
use hyper::server::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::service::TowerToHyperService;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{UnixListener, UnixStream, unix};
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};
use tonic::{Request, Response, Status};

/// Metadata that every request must carry, to prevent request forgery through a browser or proxy (SPIFFE
/// Workload Endpoint, section 6.2).
const SECURITY_HEADER: (&str, &str) = ("workload.spiffe.io", "true");
/// Maximum number of concurrent streams per connection.
const MAX_STREAMS: u32 = 16;
/// Maximum size of a request's headers, and of its message. The API's messages are empty.
const MAX_REQUEST_BYTES: u32 = 4 << 10;
/// The HTTP/2 flow control window of a connection. This is the protocol's initial value.
const CONNECTION_WINDOW: u32 = 65_535;
/// Time for which all requests of a task get the same certificate, or the same failure. The managers limit the certificates
/// of each node, so one task could otherwise keep the node's other tasks from getting theirs.
const CERTIFICATE_CACHE_TTL: Duration = Duration::from_secs(60);
const FAILURE_CACHE_TTL: Duration = Duration::from_secs(1);

/// The result of a task's last certificate request. It is locked while a request is in flight.
pub(super) type WorkloadCertificateCache = Arc<Mutex<Option<CachedWorkloadCertificate>>>;

pub(super) struct CachedWorkloadCertificate {
    /// The certificate and its key, or `None` if no manager issued a certificate.
    credentials: Option<Arc<SpiffeCredentials>>,
    /// The generation of the cluster's encryption keys, from which the managers derive the CA for task
    /// certificates.
    key_ring: u32,
    expires_at: Instant,
}

struct WorkloadApiService(Arc<LocalTask>);

/// Serves the Workload API for a task. If the task has no listener, waits forever.
pub(crate) async fn serve(listener: Option<OwnedFd>, task: Arc<LocalTask>) -> io::Result<()> {
    let Some(listener) = listener else {
        return std::future::pending().await;
    };
    let listener = UnixListener::from_std(listener.into())?;
    let what = "a Workload API connection";
    let serve = |client, _, permit: Arc<ConnectionPermit>| {
        permit.run_until_closed(serve_connection(client, task.clone()))
    };
    let account = |_: &unix::SocketAddr| {
        (
            budget::task_client(&task.mesh.table(), task.id, "Workload API"),
            budget::WORKLOAD_API_CONNECTION,
        )
    };
    accept_loop(&task.mesh, listener, what, account, &mut JoinSet::new(), serve).await;
    Ok(())
}

async fn serve_connection(client: UnixStream, task: Arc<LocalTask>) {
    let api = SpiffeWorkloadApiServer::new(WorkloadApiService(task.clone()))
        .max_decoding_message_size(MAX_REQUEST_BYTES as usize);
    let service = TowerToHyperService::new(tonic::service::Routes::new(api));
    let mut builder = http2::Builder::new(TokioExecutor::new());
    builder
        .max_concurrent_streams(MAX_STREAMS)
        .max_header_list_size(MAX_REQUEST_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_send_buf_size(MAX_REQUEST_BYTES as usize);
    let served = builder.serve_connection(TokioIo::new(client), service).boxed();
    if let Err(error) = served.await {
        tracing::debug!(task.id = %task.id, %error, "Workload API connection failed");
    }
}

/// Returns the task's cached certificate, or requests a new one from the managers.
async fn get_certificate(task: &LocalTask, service: &str) -> Option<Arc<SpiffeCredentials>> {
    let mut cache = task.workload_certificate.clone().lock_owned().await;
    let key_ring = *task.mesh.key_ring.borrow();
    if let Some(cached) = &*cache
        && cached.key_ring == key_ring
        && Instant::now() < cached.expires_at
    {
        return cached.credentials.clone();
    }
    let (identities, service, task) = (task.mesh.identities.clone(), service.to_owned(), task.id);
    // The result is cached even if the application cancels its request.
    let request = tokio::spawn(async move {
        let (credentials, ttl) = match identities.issue_for_application(service, task).await {
            Ok(issued) => (Some(Arc::new(issued)), CERTIFICATE_CACHE_TTL),
            Err(error) => {
                tracing::warn!(task.id = %task, error = %bulkhead_platform::error::error_chain(&error), "could not issue a Workload API certificate");
                (None, FAILURE_CACHE_TTL)
            }
        };
        *cache = Some(CachedWorkloadCertificate {
            credentials: credentials.clone(),
            key_ring,
            expires_at: Instant::now() + ttl,
        });
        credentials
    });
    request.await.ok().flatten()
}

pub(super) async fn issue_svid(task: &LocalTask) -> Result<X509svidResponse, Status> {
    let table = task.mesh.table();
    let identities = &task.mesh.identities;
    let task_routes = table
        .local_tasks
        .get(&task.id)
        .filter(|routes| routes.workload_api);
    let task_routes = task_routes
        .ok_or_else(|| Status::permission_denied("the Workload API is not enabled for this task"))?;
    let service = task_routes.service.clone();
    drop(table); // a waiting request must not keep its version of the table in memory
    let issued = get_certificate(task, &service).await;
    let issued = issued.ok_or_else(|| {
        Status::unavailable("no manager is available to issue a certificate; try again later")
    })?;
    Ok(X509svidResponse {
        svids: vec![X509svid {
            spiffe_id: issued.workload.to_string(),
            x509_svid_key: issued.key.pkcs8().to_vec(),
            x509_svid: issued.certificate.clone(),
            bundle: identities.bundle(),
            hint: String::new(),
        }],
        ..Default::default()
    })
}

fn require_security_header<T>(request: &Request<T>) -> Result<(), Status> {
    let (name, value) = SECURITY_HEADER;
    let is_present = request.metadata().get(name).is_some_and(|actual| actual == value);
    is_present
        .then_some(())
        .ok_or_else(|| Status::invalid_argument(format!("the header {name}: {value} is missing")))
}

/// Returns a stream of a task's X.509 certificates (SVIDs). The stream yields one immediately, and a new one
/// when half of the certificate's lifetime has passed, the issuing CA changes, or the previous CA leaves the bundle.
/// It also yields one when a step of the clock has made the certificate invalid.
fn svid_stream(task: Arc<LocalTask>) -> impl Stream<Item = Result<X509svidResponse, Status>> {
    let issuer = task.mesh.key_ring.subscribe();
    stream::unfold(Some((task, issuer, None::<Vec<u8>>)), async |state| {
        let (task, mut issuer, previous) = state?;
        if let Some(certificate) = previous {
            let now = Instant::now();
            let retirement = task.mesh.identities.peers.borrow().next_retirement(now);
            tokio::select! {
                Ok(()) = issuer.changed() => {}
                () = until_invalid(certificate) => {}
                () = sleep_until(retirement.unwrap_or(now + WORKLOAD_RENEWAL_INTERVAL)) => {}
            }
        }
        let response = issue_svid(&task).await;
        // End the stream after an error. Clients reconnect automatically.
        let sent = response.as_ref().ok().and_then(|response| response.svids.first());
        let state = sent.map(|svid| (task, issuer, Some(svid.x509_svid.clone())));
        Some((response, state))
    })
}

/// Waits until a certificate is outside its validity by the wall clock.
async fn until_invalid(certificate: Vec<u8>) {
    loop {
        sleep(VALIDITY_CHECK_INTERVAL).await;
        if is_outside_validity(&certificate) {
            return;
        }
    }
}

#[tonic::async_trait]
impl SpiffeWorkloadApi for WorkloadApiService {
    type FetchX509SVIDStream = BoxStream<'static, Result<X509svidResponse, Status>>;

    async fn fetch_x509svid(
        &self,
        request: Request<X509svidRequest>,
    ) -> Result<Response<Self::FetchX509SVIDStream>, Status> {
        require_security_header(&request)?;
        Ok(Response::new(svid_stream(self.0.clone()).boxed()))
    }

    type FetchX509BundlesStream = BoxStream<'static, Result<X509BundlesResponse, Status>>;

    async fn fetch_x509_bundles(
        &self,
        request: Request<X509BundlesRequest>,
    ) -> Result<Response<Self::FetchX509BundlesStream>, Status> {
        require_security_header(&request)?;
        let domain = format!("spiffe://{}", self.0.mesh.identities.cluster);
        // The managers send the trust bundle together with each certificate.
        let responses = svid_stream(self.0.clone()).map_ok(move |response| {
            let bundles = response
                .svids
                .into_iter()
                .map(|svid| (domain.clone(), svid.bundle));
            X509BundlesResponse {
                bundles: bundles.collect(),
                ..Default::default()
            }
        });
        Ok(Response::new(responses.boxed()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::forward_proxy::ForwardProxy;
    use crate::ipc::WorkerClient;
    use crate::mesh::ServiceMesh;
    use crate::routing_table::{RoutingTable, TaskRoutes};
    use bulkhead_identity::x509::csr::PublicKey;
    use bulkhead_identity::x509::workload::{
        self, TrustedWorkloadIssuers, WorkloadCertIssuer, WorkloadIdentity,
    };
    use bulkhead_launcher_client::LauncherConnection;
    use bulkhead_launcher_protocol::connection::SeqpacketConnection;
    use bulkhead_platform::environment::{Clock as _, SystemClock};
    use bulkhead_proto::spiffe::spiffe_workload_api_client::SpiffeWorkloadApiClient;
    use bulkhead_proto::wire::from_proxy::Message as FromProxy;
    use bulkhead_proto::wire::to_proxy::Message as ToProxy;
    use bulkhead_proto::wire::{CertifyTasksResponse, ServiceSpec};
    use bulkhead_proto::{ClusterId, TaskId};

    const CLUSTER: ClusterId = ClusterId::from_bytes([5; 16]);

    /// Returns a Workload API client for a task, backed by a fake manager that signs every request.
    async fn client(task: TaskId, workload_api: bool) -> SpiffeWorkloadApiClient<tonic::transport::Channel> {
        let (near, _) = SeqpacketConnection::pair().expect("a pair");
        let runtime = LauncherConnection::connected(near).expect("a client").runtime;
        let (worker, mut proxy_requests) = WorkerClient::new();
        let spec = ServiceSpec {
            workload_api,
            ..Default::default()
        };
        let local_tasks = [(task, TaskRoutes::new("web", &spec, &Default::default()))].into();
        let table = Arc::new(RoutingTable {
            local_tasks,
            ..Default::default()
        });
        let mesh = ServiceMesh::new(
            runtime,
            CLUSTER,
            worker,
            ForwardProxy::default(),
            budget::testing::large_budget().limiter,
            crate::threads::ForwardingThreads::current(),
        );
        mesh.table.send_replace(table);
        tokio::spawn(async move {
            let issuer = WorkloadCertIssuer::derive(CLUSTER, 1, &[7; 32]).expect("an issuer");
            while let Some((proxy_request, respond)) = proxy_requests.recv().await {
                let FromProxy::Certify(request) = proxy_request else {
                    panic!("{proxy_request:?}")
                };
                assert!(request.tasks[0].for_application);
                let service = "web".to_owned();
                let workload = WorkloadIdentity {
                    cluster: CLUSTER,
                    path: workload::SpiffeIdPath::Application { service },
                };
                let key = PublicKey::from_spki(&request.tasks[0].public_key).expect("a key");
                let now = i64::try_from(SystemClock::start().wall_millis()).expect("a time");
                let issued = issuer.issue(
                    &workload,
                    1,
                    &key,
                    now,
                    bulkhead_proto::limits::APPLICATION_CERTIFICATE_VALIDITY,
                );
                let _ = respond.send(ToProxy::Certified(CertifyTasksResponse {
                    certificates: vec![issued.expect("a certificate")],
                    issuers: vec![issuer.der().to_vec()],
                    kept_issuers: Vec::new(),
                }));
            }
        });
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("api.sock");
        let listener = std::os::unix::net::UnixListener::bind(&path).expect("a socket");
        listener.set_nonblocking(true).expect("a socket");
        tokio::spawn(serve(Some(listener.into()), LocalTask::new(task, mesh)));
        SpiffeWorkloadApiClient::connect(format!("unix://{}", path.display()))
            .await
            .expect("the peer is listening")
    }

    fn with_header<T>(message: T) -> Request<T> {
        let mut request = Request::new(message);
        request
            .metadata_mut()
            .insert("workload.spiffe.io", "true".parse().expect("ASCII"));
        request
    }

    #[tokio::test]
    async fn workload_api_certificate_names_the_service_of_the_task() {
        let mut client = client(TaskId::from_bytes([1; 16]), true).await;
        let responses = client
            .fetch_x509svid(with_header(X509svidRequest {}))
            .await
            .expect("a response");
        let first = responses
            .into_inner()
            .message()
            .await
            .expect("no error")
            .expect("one");
        let svid = &first.svids[0];
        assert_eq!(svid.spiffe_id, format!("spiffe://{CLUSTER}/service/web"));
        assert_eq!(
            WorkloadIdentity::from_certificate(&svid.x509_svid)
                .map(|workload| workload.to_string())
                .as_ref(),
            Ok(&svid.spiffe_id)
        );
        assert!(TrustedWorkloadIssuers::from_ders([&svid.bundle[..]]).is_ok());
        bulkhead_identity::PrivateKey::from_pkcs8(&svid.x509_svid_key).expect("its key");
        let bundles = client
            .fetch_x509_bundles(with_header(X509BundlesRequest {}))
            .await
            .expect("a response");
        let bundles = bundles
            .into_inner()
            .message()
            .await
            .expect("no error")
            .expect("one")
            .bundles;
        assert_eq!(bundles[&format!("spiffe://{CLUSTER}")], svid.bundle);
    }

    #[tokio::test]
    async fn repeated_workload_api_requests_of_a_task_get_the_same_certificate() {
        let mut client = client(TaskId::from_bytes([1; 16]), true).await;
        let mut fetch = async || {
            let responses = client.fetch_x509svid(with_header(X509svidRequest {})).await;
            let first = responses.expect("a stream").into_inner().message().await;
            first
                .expect("no error")
                .expect("a response")
                .svids
                .remove(0)
                .x509_svid
        };
        assert_eq!(fetch().await, fetch().await);
    }

    #[tokio::test]
    async fn workload_api_rejects_request_without_security_header_or_permission() {
        let mut client = client(TaskId::from_bytes([1; 16]), false).await;
        let rejection = client
            .fetch_x509svid(X509svidRequest {})
            .await
            .expect_err("no header");
        assert_eq!(rejection.code(), tonic::Code::InvalidArgument);
        let responses = client
            .fetch_x509svid(with_header(X509svidRequest {}))
            .await
            .expect("a stream");
        let rejection = responses
            .into_inner()
            .message()
            .await
            .map(drop)
            .expect_err("the service does not enable the Workload API");
        assert_eq!(rejection.code(), tonic::Code::PermissionDenied);
    }
}
