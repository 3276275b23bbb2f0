//! Issues the certificates with which a node's tasks authenticate in the service mesh.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use bulkhead_identity::x509::csr::PublicKey;
use bulkhead_identity::x509::workload::{SpiffeIdPath, WorkloadIdentity};
use bulkhead_platform::environment::blocking;
use bulkhead_platform::rate_limit::{KeyedRateLimiter, RateLimit};
use bulkhead_platform::sync::lock;
use bulkhead_proto::wire::{CertifyTasksRequest, CertifyTasksResponse, ClusterSettings, Task, TaskKey};
use bulkhead_proto::{ClusterId, Code, NodeId, limits};
use tokio::sync::Semaphore;
use tonic::Status;

use crate::auth::authz::{Principal, stale_replica_error};
use crate::context::ManagerContext;
use crate::queries;
use crate::workers::endpoints::authorized_identity;
use crate::workers::revocation::task_valid_until;

/// The rate limit on the task certificates that one worker may request. The burst covers the restart of a
/// node with thousands of tasks, and the sustained rate costs a few percent of one CPU.
const KEY_RATE_LIMIT: RateLimit = RateLimit::events(8_192, Duration::from_millis(5));
/// The number of assigned tasks at which a worker gets the full rate limit for task certificates. A worker
/// with fewer tasks gets a proportionally lower limit.
const TASKS_FOR_FULL_RATE: usize = 256;
/// The number that is added to a worker's task count when its rate limit for task certificates is computed.
const SPARE_TASKS: usize = 16;
/// Maximum number of requests for task certificates that a manager signs concurrently. Further requests wait
/// in order.
const MAX_CONCURRENT_REQUESTS: usize = 2;

/// The issuer of task certificates, which limits the CPU time that workers can make a manager spend on signing.
#[derive(Debug)]
pub(super) struct TaskCertificateIssuer {
    rate_limiter: Mutex<KeyedRateLimiter<NodeId>>,
    permits: Arc<Semaphore>,
}

impl Default for TaskCertificateIssuer {
    fn default() -> Self {
        Self {
            // Only members of the cluster may call, which bounds the keys.
            rate_limiter: Mutex::new(KeyedRateLimiter::new(KEY_RATE_LIMIT, usize::MAX)),
            permits: Arc::new(Semaphore::new(MAX_CONCURRENT_REQUESTS)),
        }
    }
}

impl TaskCertificateIssuer {
    /// Issues certificates for the keys of the calling worker's own tasks. The signing runs on a separate
    /// thread, so that it does not delay other requests.
    pub(super) async fn certify(
        &self,
        context: Arc<ManagerContext>,
        caller: &Principal,
        request: CertifyTasksRequest,
    ) -> Result<CertifyTasksResponse, Status> {
        let node = caller.node_and_key()?.0.node;
        let state = context.replica.state();
        let live_tasks = queries::tasks_of(&state, node).filter(|task| task.is_live());
        let tasks = live_tasks.take(TASKS_FOR_FULL_RATE).count();
        if !self.try_charge(node, request.tasks.len(), tasks, context.clock.monotonic()) {
            context.record_denial(caller, "task certificates: over the rate limit");
            return Err(Code::Busy.to_status(
                "this worker has exceeded its rate limit for task certificates",
                "try again shortly",
            ));
        }
        let failed =
            || Code::Internal.to_status("signing the task certificates failed", "try another manager");
        let permit = self.permits.clone().acquire_owned().await.map_err(|_| failed())?;
        let signed = blocking(move || {
            let _permit = permit; // held until the signing ends, even if the worker cancels its request
            sign(&context, node, &request)
        });
        signed.await.map_err(|_| failed())?
    }

    /// Counts a request for `keys` certificates against the rate limit of a worker with `tasks` tasks. Returns `false` if the
    /// worker must wait.
    fn try_charge(&self, node: NodeId, keys: usize, tasks: usize, now: Duration) -> bool {
        // Even a request without keys decrypts the issuer's key.
        let cost = keys.clamp(1, limits::MAX_TASK_KEYS) * TASKS_FOR_FULL_RATE.div_ceil(tasks + SPARE_TASKS);
        lock(&self.rate_limiter).try_spend(node, cost as u64, now)
    }
}

fn sign(
    context: &ManagerContext,
    node: NodeId,
    request: &CertifyTasksRequest,
) -> Result<CertifyTasksResponse, Status> {
    let keys = request.tasks.len();
    let limit = limits::MAX_TASK_KEYS;
    if keys > limit {
        let why = format!("too many task keys in one request: {keys} (the limit is {limit})");
        return Err(Code::Invalid.to_status(why, "split the tasks' keys into several certificate requests"));
    }
    let state = context.replica.state();
    let cluster = state.cluster().ok_or_else(stale_replica_error)?;
    let issuers = context.key_ring.issuers(cluster).map_err(|error| {
        tracing::error!(%error, "cannot issue task certificates");
        stale_replica_error()
    })?;
    let issuer = issuers.last().ok_or_else(stale_replica_error)?;
    let now = context.now_ms();
    let certificate = |task_key: &TaskKey| {
        let workload = WorkloadIdentity {
            cluster: ClusterId::try_from(&cluster.id[..]).ok()?,
            path: authorized_identity(&state, node, task_key)?,
        };
        let key = PublicKey::from_spki(&task_key.public_key).ok()?;
        let validity = validity(&workload.path, &cluster.settings.unwrap_or_default());
        let meta = match state.by_id::<Task>(&task_key.task_id) {
            Some(task) => task_valid_until(&state, task, now).and(task.meta.as_ref())?,
            None => state.node(node)?.meta.as_ref()?,
        };
        issuer
            .issue(&workload, meta.created_index, &key, now, validity)
            .ok()
    };
    let certificates = request.tasks.iter().map(certificate);
    Ok(CertifyTasksResponse {
        certificates: certificates.map(Option::unwrap_or_default).collect(),
        issuers: issuers.iter().map(|issuer| issuer.der().to_vec()).collect(),
        kept_issuers: crate::queries::kept_task_issuers(cluster, now).to_vec(),
    })
}

/// Returns the validity of a new certificate for this identity.
fn validity(identity: &SpiffeIdPath, settings: &ClusterSettings) -> Duration {
    match (identity, settings.task_certificate_validity_ms) {
        (SpiffeIdPath::Application { .. }, _) => limits::APPLICATION_CERTIFICATE_VALIDITY,
        (SpiffeIdPath::Task { .. } | SpiffeIdPath::Ingress(_), 0) => limits::TASK_CERTIFICATE_VALIDITY,
        (SpiffeIdPath::Task { .. } | SpiffeIdPath::Ingress(_), set_ms) => Duration::from_millis(set_ms),
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::TaskId;

    use super::*;

    const HOUR: Duration = Duration::from_secs(3_600);

    fn mesh_identities() -> [SpiffeIdPath; 2] {
        let task = SpiffeIdPath::Task {
            service: "web".into(),
            task: TaskId::from_bytes([1; 16]),
        };
        [task, SpiffeIdPath::Ingress(NodeId::from_bytes([2; 16]))]
    }

    #[test]
    fn task_certificate_is_renewed_one_day_before_it_expires_by_default() {
        for identity in mesh_identities() {
            let validity = validity(&identity, &ClusterSettings::default());
            assert!(
                validity >= limits::WORKLOAD_RENEWAL_INTERVAL + 24 * HOUR,
                "{identity:?}"
            );
        }
    }

    #[test]
    fn certificate_lifetime_setting_does_not_apply_to_spiffe_workload_api_certificates() {
        let settings = ClusterSettings {
            task_certificate_validity_ms: 7_200_000,
            ..Default::default()
        };
        for identity in mesh_identities() {
            assert_eq!(validity(&identity, &settings), 2 * HOUR);
        }
        let application = SpiffeIdPath::Application {
            service: "web".into(),
        };
        assert_eq!(validity(&application, &settings), HOUR);
    }

    #[test]
    fn certificate_rate_limit_of_a_worker_depends_on_its_number_of_tasks() {
        let (certifier, worker) = (TaskCertificateIssuer::default(), NodeId::from_bytes([1; 16]));
        let times = (0..15_000).map(Duration::from_millis);
        let requests = times.filter(|now| certifier.try_charge(worker, limits::MAX_TASK_KEYS, 1, *now));
        assert_eq!(requests.count() * limits::MAX_TASK_KEYS, 768);
    }

    #[test]
    fn worker_that_starts_one_thousand_tasks_is_not_rate_limited() {
        let (certifier, worker) = (TaskCertificateIssuer::default(), NodeId::from_bytes([1; 16]));
        // Each task needs a certificate for the mesh, and one for the Workload API.
        assert!((1..=1_000).all(|tasks| certifier.try_charge(worker, 2, tasks, Duration::ZERO)));
    }

    #[test]
    fn worker_that_floods_certificate_requests_is_rate_limited_without_affecting_other_workers() {
        let (flooder, other) = (NodeId::from_bytes([1; 16]), NodeId::from_bytes([2; 16]));
        for (keys, burst) in [(0, 8_192), (limits::MAX_TASK_KEYS, 32)] {
            let (certifier, now) = (TaskCertificateIssuer::default(), Duration::from_secs(1));
            let allowed =
                (0..10_000).filter(|_| certifier.try_charge(flooder, keys, TASKS_FOR_FULL_RATE, now));
            assert_eq!(allowed.count(), burst);
            assert!(certifier.try_charge(other, keys, TASKS_FOR_FULL_RATE, now));
            assert!(certifier.try_charge(flooder, keys, TASKS_FOR_FULL_RATE, now + Duration::from_secs(2)));
        }
    }
}
