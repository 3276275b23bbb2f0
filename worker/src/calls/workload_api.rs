//! Certificates for programs that speak mutual TLS themselves: SPIFFE's Workload API, on a Unix socket in the task's own tree.
//!
//! Who asks is known by whose socket it is, so nothing has to be proven. What a program gets names its service, and opens no node's port for
//! calls: a key that leaves the task is worth what other programs make of it.

use super::accept;
use super::local_task::LocalTask;
use bulkhead_proto::limits::WORKLOAD_CERTIFICATE;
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
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::OwnedSemaphorePermit;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tonic::{Request, Response, Status};

/// What each request has to say, so that no browser or proxy is talked into sending one (SPIFFE Workload Endpoint, section 6.2).
const HEADER: (&str, &str) = ("workload.spiffe.io", "true");
/// Connections of one task at once: each of its processes may keep one. Further ones wait.
const CONNECTIONS: usize = 1_024;
/// Streams of one connection at once.
const STREAMS: u32 = 16;

struct Api(Arc<LocalTask>);

/// Serves a task's programs; for ever nothing, where they may not ask.
pub(super) async fn serve(listener: Option<OwnedFd>, task: Arc<LocalTask>) -> io::Result<()> {
    let Some(listener) = listener else {
        return std::future::pending().await;
    };
    let listener = UnixListener::from_std(listener.into())?;
    let what = "a request for certificates";
    let serve = |client, _, permit| answer(client, task.clone(), permit);
    accept(
        &task.calls.listeners,
        listener,
        what,
        CONNECTIONS,
        &mut JoinSet::new(),
        serve,
    )
    .await;
    Ok(())
}

async fn answer(client: UnixStream, task: Arc<LocalTask>, _permit: OwnedSemaphorePermit) {
    let api = SpiffeWorkloadApiServer::new(Api(task.clone()));
    let service = TowerToHyperService::new(tonic::service::Routes::new(api));
    let mut builder = http2::Builder::new(TokioExecutor::new());
    builder.max_concurrent_streams(STREAMS);
    let served = builder.serve_connection(TokioIo::new(client), service).boxed();
    if let Err(error) = served.await {
        tracing::debug!(task.id = %task.id, %error, "a program's request for certificates broke off");
    }
}

async fn svid(task: &LocalTask) -> Result<X509svidResponse, Status> {
    let table = task.calls.table();
    let identities = &task.calls.identities;
    let party = table.parties.get(&task.id).filter(|it| it.workload_api);
    let party =
        party.ok_or_else(|| Status::permission_denied("this task has no identity for its programs"))?;
    let made = identities.for_program(party.service.clone(), task.id).await;
    let made = made.map_err(|error| {
        tracing::warn!(task.id = %task.id, error = %crate::chain(&*error), "a program gets no certificate yet");
        Status::unavailable("no manager vouches for it now; ask again")
    })?;
    Ok(X509svidResponse {
        svids: vec![X509svid {
            spiffe_id: made.workload.to_string(),
            x509_svid_key: made.key.pkcs8().to_vec(),
            x509_svid: made.certificate,
            bundle: identities.issuer_ders().concat(),
            hint: String::new(),
        }],
        ..Default::default()
    })
}

fn check<T>(request: &Request<T>) -> Result<(), Status> {
    let (name, value) = HEADER;
    let said = request.metadata().get(name).is_some_and(|it| it == value);
    said.then_some(())
        .ok_or_else(|| Status::invalid_argument(format!("the header {name}: {value} is missing")))
}

/// A certificate now, and another one whenever half of its life is over, or managers have another issuer.
fn renewed(task: Arc<LocalTask>) -> impl Stream<Item = Result<X509svidResponse, Status>> {
    let issuer = task.calls.key_ring.subscribe();
    stream::unfold(Some((task, issuer, true)), async |state| {
        let (task, mut issuer, first) = state?;
        if !first {
            tokio::select! {
                Ok(()) = issuer.changed() => {}
                () = sleep(WORKLOAD_CERTIFICATE / 2) => {}
            }
        }
        let answer = svid(&task).await;
        // Who hears an error asks again by itself.
        let state = answer.is_ok().then_some((task, issuer, false));
        Some((answer, state))
    })
}

#[tonic::async_trait]
impl SpiffeWorkloadApi for Api {
    type FetchX509SVIDStream = BoxStream<'static, Result<X509svidResponse, Status>>;

    async fn fetch_x509svid(
        &self,
        request: Request<X509svidRequest>,
    ) -> Result<Response<Self::FetchX509SVIDStream>, Status> {
        check(&request)?;
        Ok(Response::new(renewed(self.0.clone()).boxed()))
    }

    type FetchX509BundlesStream = BoxStream<'static, Result<X509BundlesResponse, Status>>;

    async fn fetch_x509_bundles(
        &self,
        request: Request<X509BundlesRequest>,
    ) -> Result<Response<Self::FetchX509BundlesStream>, Status> {
        check(&request)?;
        let domain = format!("spiffe://{}", self.0.calls.identities.cluster);
        // Managers say whose certificates count when they make one.
        let answers = renewed(self.0.clone()).map_ok(move |answer| {
            let bundles = answer.svids.into_iter().map(|it| (domain.clone(), it.bundle));
            X509BundlesResponse {
                bundles: bundles.collect(),
                ..Default::default()
            }
        });
        Ok(Response::new(answers.boxed()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::calls::Calls;
    use crate::calls::table::{Party, Table};
    use crate::calls::way_out::WayOut;
    use crate::link::Worker;
    use crate::runtime::Launcher;
    use bulkhead_identity::csr::PublicKey;
    use bulkhead_identity::seam::{Clock as _, SystemClock};
    use bulkhead_identity::workload::{self, Issuer, Issuers, Workload};
    use bulkhead_launcher::connection::Connection;
    use bulkhead_proto::spiffe::spiffe_workload_api_client::SpiffeWorkloadApiClient;
    use bulkhead_proto::wire::from_proxy::Message as FromProxy;
    use bulkhead_proto::wire::to_proxy::Message as ToProxy;
    use bulkhead_proto::wire::{CertifyTasksResponse, ServiceSpec};
    use bulkhead_proto::{ClusterId, TaskId};

    const CLUSTER: ClusterId = ClusterId::from_bytes([5; 16]);

    /// A task's side of the API, with a manager that vouches for whom it is asked.
    async fn client(task: TaskId, workload_api: bool) -> SpiffeWorkloadApiClient<tonic::transport::Channel> {
        let (near, _) = Connection::pair().expect("a pair");
        let runtime = Launcher::connected(near).expect("a client").runtime;
        let (worker, mut questions) = Worker::new();
        let spec = ServiceSpec {
            workload_api,
            ..Default::default()
        };
        let parties = [(task, Party::new("web", &spec, &Default::default()))].into();
        let table = Arc::new(Table {
            parties,
            ..Default::default()
        });
        let calls = Calls::new(runtime, CLUSTER, worker, WayOut::default());
        calls.table.send_replace(table);
        tokio::spawn(async move {
            let issuer = Issuer::derive(CLUSTER, 1, &[7; 32]).expect("an issuer");
            while let Some((question, answer)) = questions.recv().await {
                let FromProxy::Certify(request) = question else {
                    panic!("{question:?}")
                };
                assert!(request.tasks[0].program);
                let service = "web".to_owned();
                let workload = Workload {
                    cluster: CLUSTER,
                    party: workload::Party::Program { service },
                };
                let key = PublicKey::from_spki(&request.tasks[0].public_key).expect("a key");
                let now = i64::try_from(SystemClock::start().wall_millis()).expect("a time");
                let made = issuer.issue(&workload, &key, now);
                let _ = answer.send(ToProxy::Certified(CertifyTasksResponse {
                    certificates: vec![made.expect("a certificate")],
                    issuers: vec![issuer.der().to_vec()],
                }));
            }
        });
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("api.sock");
        let listener = std::os::unix::net::UnixListener::bind(&path).expect("a socket");
        listener.set_nonblocking(true).expect("a socket");
        tokio::spawn(serve(Some(listener.into()), LocalTask::new(task, calls)));
        SpiffeWorkloadApiClient::connect(format!("unix://{}", path.display()))
            .await
            .expect("it listens")
    }

    fn asked<T>(message: T) -> Request<T> {
        let mut request = Request::new(message);
        request
            .metadata_mut()
            .insert("workload.spiffe.io", "true".parse().expect("ASCII"));
        request
    }

    #[tokio::test]
    async fn a_program_gets_a_certificate_that_names_its_service() {
        let mut client = client(TaskId::from_bytes([1; 16]), true).await;
        let answers = client
            .fetch_x509svid(asked(X509svidRequest {}))
            .await
            .expect("an answer");
        let first = answers
            .into_inner()
            .message()
            .await
            .expect("no error")
            .expect("one");
        let svid = &first.svids[0];
        assert_eq!(svid.spiffe_id, format!("spiffe://{CLUSTER}/service/web"));
        assert_eq!(
            Workload::of_certificate(&svid.x509_svid)
                .map(|it| it.to_string())
                .as_ref(),
            Ok(&svid.spiffe_id)
        );
        assert!(Issuers::from_ders([&svid.bundle[..]]).is_ok());
        bulkhead_identity::Key::from_pkcs8(&svid.x509_svid_key).expect("its key");
        let bundles = client
            .fetch_x509_bundles(asked(X509BundlesRequest {}))
            .await
            .expect("an answer");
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
    async fn who_does_not_say_the_header_or_may_not_ask_gets_nothing() {
        let mut client = client(TaskId::from_bytes([1; 16]), false).await;
        let refused = client
            .fetch_x509svid(X509svidRequest {})
            .await
            .expect_err("no header");
        assert_eq!(refused.code(), tonic::Code::InvalidArgument);
        let answers = client
            .fetch_x509svid(asked(X509svidRequest {}))
            .await
            .expect("a stream");
        let refused = answers
            .into_inner()
            .message()
            .await
            .map(drop)
            .expect_err("its service did not ask for it");
        assert_eq!(refused.code(), tonic::Code::PermissionDenied);
    }
}
