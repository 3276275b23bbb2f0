//! The keys and certificates of this node's tasks, and the ingress certificate for published ports. The proxy
//! generates the keys and a manager signs them. Each certificate is renewed early in its lifetime, so that
//! most of the lifetime is left when the managers become unreachable.
//!
//! After a scheduled change of the CA, the proxy presents the old CA's certificates for as long as they are valid, and
//! holds the new ones in reserve. A node that has lost the managers may not know the new CA.

use crate::ipc::WorkerClient;
use crate::peer_trust::{MeshCertificate, TrustedMeshPeers};
use bulkhead_identity::x509::workload::{
    SpiffeCredentials, SpiffeIdPath, TaskCertResolver, TrustedWorkloadIssuers, WorkloadIdentity,
    WorkloadIdentityError, is_outside_validity,
};
use bulkhead_identity::{KeyError, PrivateKey};
use bulkhead_platform::sync::lock;
use bulkhead_proto::limits::{MAX_TASK_KEYS, WORKLOAD_RENEWAL_INTERVAL};
use bulkhead_proto::wire::from_proxy::Message as FromProxy;
use bulkhead_proto::wire::to_proxy::Message as ToProxy;
use bulkhead_proto::wire::{CertifyTasksRequest, TaskKey};
use bulkhead_proto::{ClusterId, TaskId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// Interval at which the proxy compares its certificates with the wall clock. Renewals follow the monotonic clock, which
/// does not see a step.
pub(crate) const VALIDITY_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Time before a certificate becomes invalid at which its reserve replaces it. The mesh's loop runs at least once a minute,
/// and tunnels must have time to reauthenticate.
const SWITCH_AHEAD: Duration = Duration::from_secs(300);

/// The reason why the proxy could not obtain certificates.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CertificateRequestError {
    #[error("could not generate a private key for a task certificate")]
    GenerateKey(#[source] KeyError),
    #[error("could not obtain certificates from a manager: {0}")]
    Manager(String),
    #[error("could not obtain certificates from a manager: unexpected response from the worker")]
    UnexpectedResponse,
    #[error("the task is not assigned to this node, or its service does not enable the Workload API")]
    Denied,
    #[error(transparent)]
    InvalidIssuers(#[from] WorkloadIdentityError),
    #[error(transparent)]
    RequestAborted(#[from] tokio::task::JoinError),
}

/// A lock that serializes the proxy's certificate signing requests. It is held until the managers respond,
/// even if the caller is canceled. At most one request per lock is therefore in flight.
type RequestLock = Arc<tokio::sync::Mutex<()>>;

/// The source of a connection: a task on this node, or `None` for an external client on a published port.
pub(crate) type SourceTask = Option<TaskId>;

#[derive(Debug, Clone)]
struct CachedTaskCertificate {
    svid: Arc<SpiffeCredentials>,
    renew_at: Instant,
    reserve: Option<ReserveCertificate>,
}

/// A certificate from a new CA that is not presented yet.
#[derive(Debug, Clone)]
struct ReserveCertificate {
    svid: Arc<SpiffeCredentials>,
    /// The certificate that is presented meanwhile.
    replaces: MeshCertificate,
}

#[derive(Debug, Default)]
struct TaskCertificateCache {
    svids: BTreeMap<SourceTask, CachedTaskCertificate>,
    /// The tasks that the worker may restart while no manager is reachable. They keep their certificates
    /// after they exit.
    restartable: BTreeSet<SourceTask>,
}

/// The store of all workload identities on this node, shared by inbound and outbound connections.
#[derive(Debug)]
pub(crate) struct WorkloadIdentityStore {
    /// The cluster's ID, which is the SPIFFE trust domain.
    pub(crate) cluster: ClusterId,
    /// The certificates that are presented to other nodes.
    pub(crate) tasks: TaskCertResolver,
    /// The trusted CAs and the list of valid peers, against which the certificates of other nodes are
    /// verified.
    pub(crate) peers: watch::Sender<TrustedMeshPeers>,
    worker: WorkerClient,
    proxy_requests: RequestLock,
    /// Serializes certificate requests for the Workload API. It is a separate lock, so that they cannot delay the
    /// proxy's own certificate requests.
    workload_api_requests: RequestLock,
    inner: Mutex<TaskCertificateCache>,
}

impl WorkloadIdentityStore {
    pub(crate) fn new(cluster: ClusterId, worker: WorkerClient) -> Self {
        Self {
            cluster,
            worker,
            tasks: TaskCertResolver::default(),
            peers: watch::Sender::default(),
            proxy_requests: RequestLock::default(),
            workload_api_requests: RequestLock::default(),
            inner: Mutex::default(),
        }
    }

    pub(crate) fn svid(&self, caller: SourceTask) -> Option<Arc<SpiffeCredentials>> {
        lock(&self.inner)
            .svids
            .get(&caller)
            .map(|cached| cached.svid.clone())
    }

    /// Returns the CAs for task certificates that are currently trusted, or `None` if there are none.
    pub(crate) fn issuers(&self) -> Option<TrustedWorkloadIssuers> {
        TrustedWorkloadIssuers::from_ders(self.peers.borrow().issuer_ders(Instant::now())).ok()
    }

    /// Verifies the certificate of a task or worker on another node. Returns `None` unless the certificate is
    /// currently valid.
    pub(crate) fn verify(&self, der: &[u8]) -> Option<MeshCertificate> {
        self.peers.borrow().verify(der, Instant::now())
    }

    /// Handles a new CA for task certificates: starts the grace period of the old CAs, and renews the
    /// certificates that they issued.
    pub(crate) fn retire_issuers(&self) {
        self.peers
            .send_modify(|peers| peers.retire_issuers(Instant::now()));
        self.schedule_renewal();
    }

    /// Sets the tasks that the worker may restart while no manager is reachable. They keep their certificates
    /// after they exit, because no manager could issue new ones.
    pub(crate) fn set_restartable(&self, task_ids: &[Vec<u8>]) {
        let tasks = task_ids.iter().filter_map(|id| TaskId::try_from(&id[..]).ok());
        lock(&self.inner).restartable = tasks.map(Some).collect();
    }

    /// Marks every certificate for renewal, because the managers have a new issuing CA.
    pub(crate) fn schedule_renewal(&self) {
        let now = Instant::now();
        lock(&self.inner)
            .svids
            .values_mut()
            .for_each(|cached| cached.renew_at = now);
    }

    /// Marks the certificates for renewal that have expired or are not yet valid, as after a step of the clock. Returns
    /// whether there are any.
    pub(crate) fn schedule_renewal_of_invalid(&self) -> bool {
        let now = Instant::now();
        let mut inner = lock(&self.inner);
        let mut is_due = false;
        for cached in inner.svids.values_mut() {
            if is_outside_validity(&cached.svid.certificate) {
                cached.renew_at = now;
                is_due = true;
            }
        }
        is_due
    }

    /// Returns the time of the next renewal.
    pub(crate) fn next_renewal(&self) -> Option<Instant> {
        lock(&self.inner)
            .svids
            .values()
            .map(|cached| cached.renew_at)
            .min()
    }

    /// Obtains or renews a certificate for each identity in `wanted`, and drops the certificates of all
    /// other identities that cannot be restarted. Returns whether every identity in `wanted` now has a
    /// certificate.
    pub(crate) async fn reconcile(
        &self,
        wanted: BTreeMap<SourceTask, SpiffeIdPath>,
    ) -> Result<bool, CertificateRequestError> {
        self.use_due_reserves();
        let now = Instant::now();
        let callers: Vec<SourceTask> = wanted.keys().copied().collect();
        let missing: Vec<(SourceTask, SpiffeIdPath)> = {
            let mut guard = lock(&self.inner);
            let inner = &mut *guard;
            inner
                .svids
                .retain(|caller, _| wanted.contains_key(caller) || inner.restartable.contains(caller));
            let fresh = |caller: &SourceTask| {
                inner
                    .svids
                    .get(caller)
                    .is_some_and(|cached| cached.renew_at > now)
            };
            wanted.into_iter().filter(|(caller, _)| !fresh(caller)).collect()
        };
        for part in missing.chunks(MAX_TASK_KEYS) {
            let issued = self.certify(part, &self.proxy_requests).await?;
            let renew_at = Instant::now() + WORKLOAD_RENEWAL_INTERVAL;
            let callers = part.iter().map(|(caller, _)| *caller);
            for (caller, svid) in callers.zip(issued) {
                if let Some(svid) = svid {
                    self.store(caller, Arc::new(svid), renew_at);
                }
            }
            self.use_due_reserves();
            self.tasks
                .set(lock(&self.inner).svids.values().map(|cached| &*cached.svid));
        }
        Ok(callers.into_iter().all(|caller| self.svid(caller).is_some()))
    }

    /// Stores a new certificate. It becomes the reserve if the presented one is from the CA before its own.
    fn store(&self, caller: SourceTask, svid: Arc<SpiffeCredentials>, renew_at: Instant) {
        let current = lock(&self.inner).svids.get(&caller).cloned();
        let with_reserve = current.and_then(|current| {
            let replaces = self.verify(&current.svid.certificate)?;
            let issued = self.verify(&svid.certificate)?;
            let is_next_issuer = match &current.reserve {
                Some(reserve) => self.verify(&reserve.svid.certificate)?.has_same_issuer(&issued),
                None => !replaces.has_same_issuer(&issued),
            };
            is_next_issuer.then(|| CachedTaskCertificate {
                svid: current.svid,
                renew_at,
                reserve: Some(ReserveCertificate {
                    svid: svid.clone(),
                    replaces,
                }),
            })
        });
        let cached = with_reserve.unwrap_or(CachedTaskCertificate {
            svid,
            renew_at,
            reserve: None,
        });
        lock(&self.inner).svids.insert(caller, cached);
    }

    /// Replaces each certificate that is about to expire, or whose CA is being retired, with its reserve.
    fn use_due_reserves(&self) {
        let soon = Instant::now() + SWITCH_AHEAD;
        let mut inner = lock(&self.inner);
        let mut has_changed = false;
        for cached in inner.svids.values_mut() {
            let due = cached.reserve.take_if(|reserve| {
                let valid_until = self.peers.borrow().valid_until(&reserve.replaces);
                valid_until.is_none_or(|at| at < soon)
            });
            if let Some(reserve) = due {
                cached.svid = reserve.svid;
                has_changed = true;
            }
        }
        if has_changed {
            self.tasks.set(inner.svids.values().map(|cached| &*cached.svid));
        }
    }

    /// Generates keys and requests their certificates. The result is `None` for tasks that the managers have
    /// not assigned to this node.
    async fn certify(
        &self,
        identities: &[(SourceTask, SpiffeIdPath)],
        request_lock: &RequestLock,
    ) -> Result<Vec<Option<SpiffeCredentials>>, CertificateRequestError> {
        let keys: Result<Vec<PrivateKey>, _> = identities.iter().map(|_| PrivateKey::generate()).collect();
        let keys = keys.map_err(CertificateRequestError::GenerateKey)?;
        let pending = identities
            .iter()
            .zip(&keys)
            .map(|((task, workload_path), key)| TaskKey {
                task_id: task.map_or_else(Vec::new, TaskId::to_wire),
                public_key: key.public(),
                for_application: matches!(workload_path, SpiffeIdPath::Application { .. }),
            });
        let tasks = pending.collect();
        let request = FromProxy::Certify(CertifyTasksRequest { tasks });
        let request_lock = request_lock.clone().lock_owned().await;
        let worker = self.worker.clone();
        let pending = tokio::spawn(async move {
            let _guard = request_lock;
            worker.request(request).await
        });
        let response = pending.await?.map_err(CertificateRequestError::Manager)?;
        let ToProxy::Certified(response) = response else {
            return Err(CertificateRequestError::UnexpectedResponse);
        };
        let mut trusted = Ok(());
        self.peers.send_modify(|peers| {
            trusted = peers.set_issuers(&response.issuers, &response.kept_issuers, Instant::now())
        });
        trusted?;
        let issued = identities.iter().zip(keys).zip(response.certificates);
        let issued = issued.map(|(((_, workload_path), key), certificate)| {
            let workload = WorkloadIdentity {
                cluster: self.cluster,
                path: workload_path.clone(),
            };
            (!certificate.is_empty()).then_some(SpiffeCredentials {
                workload,
                certificate,
                key,
            })
        });
        Ok(issued.collect())
    }

    /// Issues a key and certificate for the task's application, for the Workload API.
    pub(crate) async fn issue_for_application(
        &self,
        service: String,
        task: TaskId,
    ) -> Result<SpiffeCredentials, CertificateRequestError> {
        let workload_path = (Some(task), SpiffeIdPath::Application { service });
        let issued = self
            .certify(&[workload_path], &self.workload_api_requests)
            .await?
            .pop()
            .flatten();
        issued.ok_or(CertificateRequestError::Denied)
    }

    /// Returns the concatenated certificates (DER) of the currently trusted CAs for task certificates.
    pub(crate) fn bundle(&self) -> Vec<u8> {
        let peers = self.peers.borrow();
        peers.issuer_ders(Instant::now()).flatten().copied().collect()
    }
}
