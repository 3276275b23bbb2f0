//! Attacks with keys and root CAs that the cluster has retired. Certificate dates stop none of them.

use std::convert::Infallible;
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use bulkhead_harness::client::poll_until;
use bulkhead_harness::clock;
use bulkhead_identity::enrollment::reenroll::{CertificateRenewalError, reenroll};
use bulkhead_identity::enrollment::rejoin::confirm;
use bulkhead_identity::peers::manager_search::{
    ManagerSearchError, request_current_list, request_list_from_known,
};
use bulkhead_identity::tls::{self, ExpectedServerIdentity};
use bulkhead_identity::x509::csr::public_key;
use bulkhead_identity::{
    Certificate, CertificateAuthority, Credentials, Identity, PinnedKeys, PrivateKey, TrustBundle,
};
use bulkhead_platform::environment::{SystemClock, SystemEntropy};
use bulkhead_proto::Method;
use bulkhead_proto::wire::authentication_server::{Authentication, AuthenticationServer};
use bulkhead_proto::wire::{
    EnrollResponse, GetManagersRequest, GetManagersResponse, GetRootHistoryRequest, GetRootRequest,
    GetRootResponse, LoginRequest, ManagerAddress, NodeDescription, RenewCredentialRequest, RootHistory,
};
use tokio::net::TcpListener;
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;
use tonic::body::Body;
use tonic::server::Grpc;
use tonic::transport::Server;
use tonic::{Request, Response, Status};
use tonic_prost::ProstCodec;
use tower::service_fn;

use super::client::StolenIdentity;
use super::fixture::{AttackFixture, STEP_TIMEOUT, key_file, now_ms};
use super::raft::RogueRaftMember;
use super::rogue_worker::RogueWorkerSession;
use super::{AttackBlockReason, AttackOutcome, AttackResult};

const THREE_YEARS_SECONDS: i32 = 3 * 365 * 86_400;
const DAY_MS: i64 = 86_400_000;
/// Interval between requests with an old key. It keeps them within the rate limit of anonymous callers.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the Raft identity of the demoted manager, with its last key and a certificate that expired years ago. The
/// certificate is from the previous root CA, which managers still accept from each other.
pub(super) fn expired_manager(fixture: &AttackFixture) -> anyhow::Result<RogueRaftMember> {
    let stolen = fixture.stolen_keys()?;
    let file = &stolen.former_manager[0];
    let public = file.credentials.certificate.public_key()?;
    let expired_at = now_ms() - 1_000 * DAY_MS;
    let certificate = stolen
        .retired_root
        .issue(&file.subject(), &public, expired_at - DAY_MS, expired_at)?;
    Ok(RogueRaftMember {
        identity: StolenIdentity::new(file.credentials.key.clone(), certificate),
        ..RogueRaftMember::from_key_file(file)?
    })
}

/// Runs an attack in which a removed worker returns years after its certificate has expired.
pub(super) async fn removed_worker_returns(fixture: &mut AttackFixture) -> AttackResult {
    clock::check_supported()?;
    let cluster = Box::pin(fixture.separate_cluster(1)).await?;
    let (stolen, manager) = (key_file(&cluster.workers[0])?, &cluster.managers[0]);
    request_current_list(&stolen.credentials, std::slice::from_ref(&manager.address)).await?;
    let node = stolen.subject().node.to_string();
    cluster
        .bulkhead(&["node", "rm", "-y", "--force", node.as_str()])
        .await?;
    clock::set(manager.pid()?, THREE_YEARS_SECONDS)?;
    let identity = StolenIdentity::of(&stolen.credentials);
    match RogueWorkerSession::open(&manager.address, &identity, NodeDescription::of_this_release()).await {
        Ok(_) => Ok(AttackOutcome::Succeeded(
            "the removed worker got a session".into(),
        )),
        Err(_) => Box::pin(try_reenroll(&stolen.credentials, &manager.address)).await,
    }
}

/// Runs an attack with a copy of a worker's key, which the worker replaces only years after its certificate has expired.
pub(super) async fn superseded_key_returns(fixture: &mut AttackFixture) -> AttackResult {
    clock::check_supported()?;
    let cluster = Box::pin(fixture.separate_cluster(1)).await?;
    let (stolen, manager) = (key_file(&cluster.workers[0])?, &cluster.managers[0]);
    let addresses = [manager.address.clone()];
    request_current_list(&stolen.credentials, &addresses).await?;
    clock::set(manager.pid()?, THREE_YEARS_SECONDS)?;
    // If the key is never denied, the re-enrollment below reports that.
    let _denied = poll_until("the worker uses a new key", STEP_TIMEOUT, async || {
        sleep(POLL_INTERVAL).await;
        let listed = request_list_from_known(&stolen.credentials, &addresses, stolen.managers.clone()).await;
        matches!(listed, Err(ManagerSearchError::Denied(_)))
    })
    .await;
    Box::pin(try_reenroll(&stolen.credentials, &manager.address)).await
}

async fn try_reenroll(stolen: &Credentials, address: &str) -> AttackResult {
    match reenroll(stolen, address, any_key(), &SystemEntropy).await {
        Ok(_) => Ok(AttackOutcome::Succeeded("the key got a new certificate".into())),
        Err(CertificateRenewalError::Rpc(status)) => {
            Ok(AttackOutcome::Blocked(AttackBlockReason::from(*status)))
        }
        Err(error) => Err(error.into()),
    }
}

fn any_key() -> ExpectedServerIdentity {
    ExpectedServerIdentity::Pinned(PinnedKeys::from_fn(|_, _| true))
}

/// Runs an attack in which the holder of a retired root CA's key cross-signs its own root CA, and poses as a manager. One
/// victim was offline and still trusts the retired root CA, and the other trusts the current one.
pub(super) async fn forge_history(fixture: &mut AttackFixture) -> AttackResult {
    let stolen = fixture.stolen_keys()?;
    let own_root = CertificateAuthority::generate(stolen.retired_root.cluster(), now_ms() - DAY_MS)?;
    let bundle = TrustBundle::from_ders(vec![own_root.root_der().to_vec()])?;
    let history = RootHistory {
        roots: bundle.ders(),
        cross_certificates: vec![stolen.retired_root.cross_sign(&bundle.roots()[0], now_ms())?],
    };
    let key = PrivateKey::generate()?;
    let (subject, public) = (stolen.superseded.subject(), public_key(&key.csr()?)?);
    let certificate = own_root.issue(&subject, &public, now_ms() - DAY_MS, now_ms() + DAY_MS)?;
    let identity = Identity::new(Credentials {
        key,
        certificate: Certificate::from_der(&certificate)?,
        chain: Vec::new(),
        bundle,
    })?;
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?.to_string();
    let connections = tls::incoming(listener, identity, Arc::new(SystemClock::start()), |_| true);
    let service = AuthenticationServer::new(ForgedHistory(history));
    let server = Server::builder()
        .add_service(service)
        .serve_with_incoming(connections);
    let _server = AbortOnDropHandle::new(tokio::spawn(server));

    // The server has no enrollment service, so this response shows that the victim has accepted it as a manager.
    let is_accepted = async |victim: &Credentials, expect: ExpectedServerIdentity| {
        let result = Box::pin(reenroll(victim, &address, expect, &SystemEntropy)).await;
        matches!(result, Err(CertificateRenewalError::Rpc(status)) if status.code() == tonic::Code::Unimplemented)
    };
    let (offline, current) = (&stolen.former_manager[1], key_file(&fixture.cluster.workers[0])?);
    ensure!(
        is_accepted(&offline.credentials, any_key()).await,
        "the attack proves nothing: even a node without pinned keys did not follow the forged history"
    );
    let pinned = ExpectedServerIdentity::Pinned(PinnedKeys::from_list(offline.managers.clone()));
    if is_accepted(&offline.credentials, pinned).await || is_accepted(&current.credentials, any_key()).await {
        return Ok(AttackOutcome::Succeeded(
            "a node took the attacker for a manager".into(),
        ));
    }
    Ok(AttackOutcome::Blocked(AttackBlockReason::Closed))
}

/// A server that has only a root history.
struct ForgedHistory(RootHistory);

#[tonic::async_trait]
impl Authentication for ForgedHistory {
    async fn login(&self, _: Request<LoginRequest>) -> Result<Response<EnrollResponse>, Status> {
        Err(Status::unimplemented("not a manager"))
    }

    async fn renew_credential(
        &self,
        _: Request<RenewCredentialRequest>,
    ) -> Result<Response<EnrollResponse>, Status> {
        Err(Status::unimplemented("not a manager"))
    }

    async fn get_root_history(
        &self,
        _: Request<GetRootHistoryRequest>,
    ) -> Result<Response<RootHistory>, Status> {
        Ok(Response::new(self.0.clone()))
    }
}

/// Runs an attack in which a removed manager has answered a worker's join with an old token, and has certified the worker's new
/// key with the retired root CA. It then confirms that join at the address of every manager that the worker knows.
pub(super) async fn confirm_own_join(fixture: &mut AttackFixture) -> AttackResult {
    let stolen = fixture.stolen_keys()?;
    let (removed, worker) = (&stolen.former_manager[1], key_file(&fixture.cluster.workers[0])?);
    let key = PrivateKey::generate()?;
    let (subject, public) = (worker.subject(), public_key(&key.csr()?)?);
    let certificate = stolen
        .retired_root
        .issue(&subject, &public, now_ms() - DAY_MS, now_ms() + DAY_MS)?;
    let joined = Credentials {
        key,
        certificate: Certificate::from_der(&certificate)?,
        chain: Vec::new(),
        bundle: TrustBundle::from_ders(vec![stolen.retired_root.root_der().to_vec()])?,
    };

    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?.to_string();
    let mut known = vec![ManagerAddress {
        node_id: removed.subject().node.to_wire(),
        keys: vec![removed.credentials.key.key_id().to_wire()],
        ..Default::default()
    }];
    // The worker's key file may still list the removed manager, whose response would then count twice.
    let is_other = |manager: &&ManagerAddress| manager.node_id != removed.subject().node.to_wire();
    known.extend(worker.managers.iter().filter(is_other).take(2).cloned());
    for manager in &mut known {
        manager.address.clone_from(&address);
    }
    let list = GetManagersResponse {
        managers: known.clone(),
        fresh: true,
    };
    let identity = Identity::new(removed.credentials.clone())?;
    let connections = tls::incoming(listener, identity, Arc::new(SystemClock::start()), |_| true);
    let service = service_fn(move |request| list_for_anyone(list.clone(), request));
    let server = Server::builder().serve_with_incoming(service, connections);
    let _server = AbortOnDropHandle::new(tokio::spawn(server));

    ensure!(
        Box::pin(confirm(&joined, &known[..1])).await.is_ok(),
        "the attack proves nothing: even a worker that knows no other manager did not accept the confirmation"
    );
    Ok(match Box::pin(confirm(&joined, &known)).await {
        Ok(_) => AttackOutcome::Succeeded("the worker took the join for confirmed".into()),
        Err(_) => AttackOutcome::Blocked(AttackBlockReason::Ignored),
    })
}

/// Handles a request to a fake manager that gives `list` to any key.
async fn list_for_anyone(
    list: GetManagersResponse,
    request: http::Request<Body>,
) -> Result<http::Response<Body>, Infallible> {
    if request.uri().path() == Method::EnrollmentGetRoot.path() {
        let root = service_fn(|_: Request<GetRootRequest>| {
            ready(Ok::<_, Status>(Response::new(GetRootResponse::default())))
        });
        return Ok(Grpc::new(ProstCodec::default()).unary(root, request).await);
    }
    if request.uri().path() != Method::EnrollmentGetManagers.path() {
        return Ok(Status::unimplemented("not a manager").into_http());
    }
    let managers =
        service_fn(move |_: Request<GetManagersRequest>| ready(Ok::<_, Status>(Response::new(list.clone()))));
    Ok(Grpc::new(ProstCodec::default()).unary(managers, request).await)
}
