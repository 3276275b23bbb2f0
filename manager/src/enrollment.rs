//! The gRPC service that admits nodes, renews their certificates and re-enrolls them. It does the I/O around
//! the pure decisions.
//!
//! Invalid join tokens and proofs are not rate limited: an address may be shared, and a node with a valid
//! token must not be blocked by clients that guess. A token's secret has 128 bits, and checking a guess costs
//! less than the preceding TLS handshake.

pub(crate) mod authentication;

use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bulkhead_identity::KeyError;
use bulkhead_identity::enrollment::reenroll::{ChallengeIssuer, SignaturePurpose};
use bulkhead_identity::peers::manager_history::MAX_HISTORY_BYTES;
use bulkhead_identity::peers::manager_search::check_addresses;
use bulkhead_identity::x509::csr::{self, PublicKey};
use bulkhead_platform::environment::SystemEntropy;
use bulkhead_platform::rate_limit::{KeyedRateLimiter, RateLimit};
use bulkhead_platform::sync::lock;
use bulkhead_proto::timeouts::as_millis;
use bulkhead_proto::wire::enrollment_server::{Enrollment, EnrollmentServer};
use bulkhead_proto::wire::{self, EnrollResponse, RenewResponse, Role as WireRole};
use bulkhead_proto::{Code, JoinTokenId, KeyId, NodeId, RequestId, Role, limits};
use bulkhead_raft::state::State;
use tokio::sync::Semaphore;
use tonic::{Request, Response, Status};

use crate::auth::authz::{Principal, stale_replica_error};
use crate::auth::departure::is_departing;
use crate::ca::admission::{self, AdmissionDecision, AdmissionRequest};
use crate::ca::clone_detection::{self, ClonedNodeReport};
use crate::ca::proof::{KeyPossessionProofError, UnverifiedNodeIdentity};
use crate::ca::renewal::{self, RenewalDecision};
use crate::ca::{CaError, CertificateValidity, ClusterCa, listed_key, login, manager_addresses, trust};
use crate::context::{MAX_CONFLICT_ATTEMPTS, ManagerContext};
use crate::keys::autolock;
use crate::plan::AtomicChangeSet;
use crate::queries;
use crate::recovery::provider_fence;
use crate::replication::address_book::ManagerAddressBook;
use crate::replication::proposer::propose_error_status;
use crate::status_error::{contention_error, denied, error_status, failed_precondition, internal, invalid};

/// Burst size and refill interval of the rate limit on a node's certificate renewals. Each renewal is a Raft
/// log entry.
const RENEWAL_RATE_LIMIT: RateLimit = RateLimit::events(5, Duration::from_secs(60));
/// Maximum number of nodes that have their own rate limit for certificate renewals. All further nodes share
/// one limit.
const MAX_RATE_LIMITED_NODES: usize = 4_096;
/// Maximum number of certificates that this manager issues concurrently. If a thousand nodes renew at once,
/// their requests wait for this limit instead of piling up in the Raft log. A backlog in the log would delay
/// the checks that this manager's replica is up to date.
const MAX_CONCURRENT_ISSUES: usize = 64;

/// Maximum size of an enrollment request, which any unauthenticated client can send.
const MAX_REQUEST_BYTES: usize = 4 * limits::MAX_CSR_BYTES + (64 << 10) + MAX_HISTORY_BYTES;

/// Error message for a caller whose node or key the cluster does not know.
const NOT_LISTED: &str = "the cluster does not list this node with this key";

/// The service that admits nodes and renews their certificates.
#[derive(Debug, Clone)]
pub(crate) struct EnrollmentService {
    context: Arc<ManagerContext>,
    ca: ClusterCa,
    addresses: ManagerAddressBook,
    challenges: Arc<ChallengeIssuer>,
    renewals: Arc<Mutex<KeyedRateLimiter<NodeId>>>,
    issue_permits: Arc<Semaphore>,
}

/// A certificate request from a node that is already in the cluster.
struct SignRequest<'a> {
    actor: &'a str,
    node: NodeId,
    /// The cluster-registered key with which the node authenticated, and the role in that key's certificate.
    presented: KeyId,
    presented_role: Role,
    key: PublicKey,
    /// The role requested for the new certificate. `Unspecified` keeps the role of the current certificate.
    role: WireRole,
    request: RequestId,
}

impl EnrollmentService {
    /// Creates the enrollment service, which issues node certificates. The service handles requests only
    /// while this manager's Raft replica is up to date.
    pub(crate) fn new(
        context: Arc<ManagerContext>,
        ca: ClusterCa,
        addresses: ManagerAddressBook,
    ) -> Result<Self, KeyError> {
        Ok(Self {
            context,
            ca,
            addresses,
            challenges: Arc::new(ChallengeIssuer::new()?),
            renewals: Arc::new(Mutex::new(KeyedRateLimiter::new(
                RENEWAL_RATE_LIMIT,
                MAX_RATE_LIMITED_NODES,
            ))),
            issue_permits: Arc::new(Semaphore::new(MAX_CONCURRENT_ISSUES)),
        })
    }

    /// Wraps the enrollment service in a tonic gRPC server.
    pub(crate) fn into_server(self) -> EnrollmentServer<Self> {
        EnrollmentServer::new(self)
            .max_decoding_message_size(MAX_REQUEST_BYTES)
            .max_encoding_message_size(limits::MAX_MESSAGE_BYTES)
    }

    async fn admit(
        &self,
        request: wire::EnrollRequest,
        from: Option<IpAddr>,
    ) -> Result<EnrollResponse, Status> {
        let context = &self.context;
        let request_id = request_id(&request.request_id)?;
        let deny = |denial: admission::AdmissionError| {
            tracing::warn!(target: "audit", address = format_ip(from), reason = %denial, "enrollment denied");
            // Audit only the error code, because the message may contain text from the client.
            let code = denial.code();
            let detail = format_args!("join: {} {}", code.as_str(), code.title());
            context.notes.record_denial("anonymous", from, detail);
            denial.status()
        };
        admission::check_token_exists(&self.fresh_state()?, &request.join_token_secret).map_err(deny)?;
        let join_request = AdmissionRequest::from_wire(request, from).map_err(deny)?;
        // Whatever happens to a proposal, the response is always derived from the committed state.
        let propose = async |actor: &str, step| {
            let outcome = context.proposer.propose_for_client(actor, request_id, step).await;
            let outcome = outcome.map_err(|error| propose_error_status(&error))?;
            Ok::<_, Status>(outcome.rejection.is_none().then_some(outcome.index))
        };
        for _ in 0..MAX_CONFLICT_ATTEMPTS {
            let state = self.fresh_state()?;
            let mut step = AtomicChangeSet::default();
            match admission::plan(&state, &join_request, context.now_ms()).map_err(deny)? {
                AdmissionDecision::Known(node) => {
                    self.fresh_state()?; // recheck freshness right before returning a certificate
                    return self.admission_response(&state, node, join_request.key());
                }
                AdmissionDecision::Pending { pending_join, until } => {
                    return Ok(pending_response(&state, *pending_join, until));
                }
                AdmissionDecision::NeedsApproval(change, join_token) => {
                    let actor = format!("token/{join_token}");
                    step.changes.push(*change);
                    if let Some(index) = propose(&actor, step).await? {
                        let (address, key) = (format_ip(from), join_request.key().key_id());
                        tracing::info!(target: "audit", %key, address, actor, index, "node is pending approval");
                    }
                    // The token's use is committed and the pending status is not secret, so report it even
                    // from a stale replica.
                    let state = context.replica.state();
                    let now = admission::plan(&state, &join_request, context.now_ms());
                    if let Ok(AdmissionDecision::Pending { pending_join, until }) = now {
                        return Ok(pending_response(&state, *pending_join, until));
                    }
                }
                AdmissionDecision::New(new) => {
                    let _turn = self
                        .issue_permits
                        .acquire()
                        .await
                        .expect("the semaphore is never closed");
                    let cluster = require_found(state.cluster())?;
                    let node = new.node;
                    let role = new.role;
                    let actor = format!("token/{}", new.join_token);
                    let validity = CertificateValidity::of_role(role, cluster, context.now_ms());
                    let signed = self
                        .ca
                        .issue(cluster, node, role, join_request.key(), validity)
                        .await;
                    step = new.step(signed.map_err(not_signed)?, context.now_ms());
                    // Ensures that no certificate is committed after its root was retired, and that no old node
                    // joins after the feature version was raised.
                    step.unless_changed(cluster);
                    if let Some(index) = propose(&actor, step).await? {
                        tracing::info!(target: "audit", %node, %role, actor, index, "node admitted");
                    }
                }
            }
        }
        Err(contention_error())
    }

    /// Returns the response for an admitted node.
    ///
    /// Under autolock, a new manager also gets the unlock key, so that it never writes its own keys
    /// unencrypted. It is withheld from a manager that has registered its envelope key: that one already
    /// received it, and the key with which it joined was stored on its disk and must not unlock anything now.
    /// It is also withheld if the join token is gone, because the caller presented none; that manager gets
    /// the unlock key once it can decrypt the key ring.
    fn admission_response(
        &self,
        state: &State,
        node: NodeId,
        key: &PublicKey,
    ) -> Result<EnrollResponse, Status> {
        let mut response = enrollment_response(state, node, key)?;
        let record = require_found(state.node(node))?;
        let has_join_token =
            JoinTokenId::try_from(&*record.join_token_id).is_ok_and(|id| state.join_token(id).is_some());
        if record.role().is_raft_member() && has_join_token && record.envelope_key.is_empty() {
            (response.unlock_generation, response.unlock_key) = self.unlock_key(state)?;
        }
        Ok(response)
    }

    /// Returns the generation and bytes of the current unlock key, or 0 and no bytes if autolock is off.
    fn unlock_key(&self, state: &State) -> Result<(u32, Vec<u8>), Status> {
        let cluster = require_found(state.cluster())?;
        let key = autolock::active_key(cluster, &self.context.key_ring);
        let key = key.map_err(|error| internal("cannot decrypt the unlock key", &error))?;
        // Without the key, the new manager would write its own keys in plaintext.
        if key.is_none() && autolock::is_withheld(cluster, autolock::generation(cluster)) {
            let why = "this manager does not have the new unlock key";
            return Err(Code::NotReady.to_status(why, autolock::MISSING_KEY_HINT));
        }
        Ok(key.map_or_else(Default::default, |key| (key.generation(), key.expose().to_vec())))
    }

    /// Issues a certificate to the caller's own node, for the key in the request.
    pub(crate) async fn renew(
        &self,
        caller: &Principal,
        request: wire::RenewRequest,
    ) -> Result<RenewResponse, Status> {
        let (subject, presented) = caller.node_and_key()?;
        let sign_request = SignRequest {
            actor: &caller.actor,
            node: subject.node,
            presented,
            presented_role: subject.role,
            key: parse_csr_key(&request.csr)?,
            role: request.role(),
            request: request_id(&request.request_id)?,
        };
        let issued_role = self.reissue(&sign_request).await?;
        let state = self.context.replica.state();
        let node = require_found(state.node(subject.node))?;
        let cluster = require_found(state.cluster())?;
        let mut response = RenewResponse {
            certificate: require_found(listed_key(node, sign_request.key.key_id()))?
                .certificate
                .clone(),
            roots: trust::roots(cluster),
            chain: trust::chain(cluster),
            index: state.index(),
            member_id: node.member_id,
            epoch: cluster.epoch,
            ..Default::default()
        };
        // A newly promoted manager encrypts its keys with the unlock key from the start.
        if subject.role.is_promotable() && issued_role.is_raft_member() && autolock::generation(cluster) != 0
        {
            (response.unlock_generation, response.unlock_key) = self.unlock_key(&state)?;
            self.fresh_state()?; // recheck freshness right before returning the key
        }
        Ok(response)
    }

    /// Signs and commits a certificate for a node's new key, and returns its role.
    async fn reissue(&self, sign_request: &SignRequest<'_>) -> Result<Role, Status> {
        let context = &self.context;
        let node = sign_request.node;
        let presented = sign_request.presented;
        let key = &sign_request.key;
        let deny = |denial: renewal::RenewalError| {
            tracing::warn!(target: "audit", %node, reason = %denial, "denied a node's request to renew its certificate");
            let detail = format_args!("renewal: {denial}");
            context.notes.record_denial(sign_request.actor, None, detail);
            denial.status()
        };
        let _turn = self
            .issue_permits
            .acquire()
            .await
            .expect("the semaphore is never closed");
        for attempt in 0..MAX_CONFLICT_ATTEMPTS {
            let state = self.fresh_state()?;
            let plan = renewal::plan(&state, node, presented, key, sign_request.request).map_err(deny)?;
            let (record, cluster) = (require_found(state.node(node))?, require_found(state.cluster())?);
            let role = renewal::resolve_role(record, sign_request.presented_role, sign_request.role)
                .map_err(deny)?;
            if plan == RenewalDecision::Committed {
                return Ok(role);
            }
            // Charge the rate limit before signing, so that a holder of the node's key cannot overload this
            // manager or an external signer, even a failing one. A renewal required by a rotation is exempt;
            // it happens once per root.
            if attempt == 0 && !trust::needs_renewal(&state, node) {
                let now = context.clock.monotonic();
                if !lock(&self.renewals).allows(node, now) {
                    let why = "this node has renewed its certificate too often";
                    let hint = "wait a minute and try again";
                    return Err(error_status(
                        Code::Busy,
                        tonic::Code::ResourceExhausted,
                        why,
                        hint,
                    ));
                }
                // Concurrent renewals may have emptied the bucket. They do not lengthen the wait.
                lock(&self.renewals).try_spend(node, 1, now);
            }
            let validity = CertificateValidity::of_role(role, cluster, context.now_ms());
            let signed = self.ca.issue(cluster, node, role, key, validity).await;
            let signed = signed.map_err(not_signed)?;
            let step = renewal::with_key(record, cluster, presented, signed, role, context.now_ms());
            let committed = context
                .proposer
                .commit(sign_request.actor, sign_request.request, step)
                .await?;
            if committed.is_some() {
                if record.role() != role.to_wire() {
                    tracing::info!(target: "audit", %node, %role, "issued a certificate that changes a node's role");
                }
                return self.fresh_state().map(|_| role);
            }
        }
        Err(contention_error())
    }

    /// Re-enrolls a node that proves possession of its last committed key.
    async fn handle_reenroll(
        &self,
        request: wire::ReenrollRequest,
        caller: &Principal,
    ) -> Result<EnrollResponse, Status> {
        let (context, from) = (&self.context, caller.address.map(|address| address.ip()));
        let key = parse_csr_key(&request.csr)?;
        let request_id = request_id(&request.request_id)?;
        let deny = |reason: &str| {
            tracing::warn!(target: "audit", address = format_ip(from), reason, "denied a node's request to re-enroll with its existing key");
            let detail = format_args!("return: {reason}");
            context.notes.record_denial("anonymous", from, detail);
            unknown_caller(reason)
        };
        if !self.is_valid_challenge(&request.challenge) {
            return Err(deny(
                "the re-enrollment challenge is too old, or was not issued by this manager",
            ));
        }
        let claim = UnverifiedNodeIdentity {
            node_id: &request.node_id,
            key_id: &request.key_id,
            certificate: &request.certificate,
            chain: &request.chain,
            challenge: &request.challenge,
            purpose: SignaturePurpose::Reenroll(&request.csr),
            signature: &request.signature,
        };
        let state = self.fresh_state()?;
        let proved = claim.check(&state, context.now_ms()).map_err(|error| match error {
            KeyPossessionProofError::Unknown if is_departing(&state, &request.node_id, context.now_ms()) => {
                unknown_caller(NOT_LISTED)
            }
            KeyPossessionProofError::Unknown => deny(NOT_LISTED),
            KeyPossessionProofError::Forged(reason) => deny(reason),
            KeyPossessionProofError::Superseded(node, key) => {
                tracing::warn!(target: "audit", %node, address = format_ip(from), "denied a node's request to re-enroll with an old key that a newer key has replaced");
                self.deny_clone(caller, node, key)
            }
        })?;
        let node = proved.node;
        provider_fence::check(&state, node.as_bytes())?;
        let presented = proved.certificate.key_id();
        // A manager being demoted re-enrolls with the role of the key that it proves; its record decides the
        // rest.
        let role = proved.certificate.subject().role;
        let actor = &format!("return/{node}");
        // A key that is newer than this state is committed first, and then treated like any other key of the
        // node.
        if let Some(unlisted) = proved.unlisted {
            let cluster = require_found(state.cluster())?;
            let now = context.now_ms();
            let step = renewal::with_key(proved.record, cluster, presented, unlisted, Role::Worker, now);
            let request = context.request_id().ok_or_else(stale_replica_error)?;
            let index = context.proposer.commit(actor, request, step).await?;
            let index = index.ok_or_else(contention_error)?;
            tracing::warn!(target: "audit", actor, key = %presented, index, "registered a worker key that was issued after the backup or recovery point of the cluster \
                 state");
        }
        let sign_request = SignRequest {
            actor,
            node,
            presented,
            presented_role: role,
            key,
            role: WireRole::Unspecified,
            request: request_id,
        };
        self.reissue(&sign_request).await?;
        tracing::info!(target: "audit", %node, "issued a new certificate to a node that re-enrolled with its registered key");
        enrollment_response(&context.replica.state(), node, &sign_request.key)
    }

    /// Reports a caller whose key has been replaced as a clone of its node, and returns the error for that
    /// caller.
    fn deny_clone(&self, caller: &Principal, node: NodeId, key: KeyId) -> Status {
        self.context.notes.report_clone(ClonedNodeReport {
            node,
            key: Some(key),
            address: caller.address.map(|address| address.ip()),
            opened_ms: caller.opened_ms,
        });
        clone_detection::superseded_key_error()
    }

    /// Returns the cluster state. Fails if the Raft replica is out of date or this manager's clock is skewed.
    fn fresh_state(&self) -> Result<State, Status> {
        let fresh = &self.context.fresh;
        if fresh.is_fresh() && !fresh.is_clock_skewed() {
            Ok(self.context.replica.state())
        } else {
            Err(stale_replica_error())
        }
    }

    /// Returns whether this manager issued the challenge recently.
    fn is_valid_challenge(&self, challenge: &[u8]) -> bool {
        self.challenges
            .is_valid(challenge, self.context.clock.monotonic())
    }
}

type RpcResult<T> = Result<Response<T>, Status>;

#[tonic::async_trait]
impl Enrollment for EnrollmentService {
    async fn get_root(&self, _: Request<wire::GetRootRequest>) -> RpcResult<wire::GetRootResponse> {
        let state = self.context.replica.state();
        let now = self.context.clock.monotonic();
        let cluster = require_found(state.cluster())?;
        let challenge = self.challenges.issue(&SystemEntropy, now);
        Ok(Response::new(wire::GetRootResponse {
            bootstrap_proof: login::prove_roots(&state, cluster, self.context.now_ms()),
            roots: trust::roots(cluster),
            cluster_id: cluster.id.clone(),
            now: self.context.now_ms(),
            challenge: challenge.map_err(|error| internal("cannot get random bytes", &error))?,
            previous_roots: cluster
                .previous_roots
                .iter()
                .map(|previous| previous.root.clone())
                .collect(),
        }))
    }

    async fn enroll(&self, request: Request<wire::EnrollRequest>) -> RpcResult<EnrollResponse> {
        let from = Principal::of(&request)?.address.map(|address| address.ip());
        self.admit(request.into_inner(), from).await.map(Response::new)
    }

    async fn reenroll(&self, request: Request<wire::ReenrollRequest>) -> RpcResult<EnrollResponse> {
        let caller = Principal::of(&request)?;
        Ok(Response::new(
            self.handle_reenroll(request.into_inner(), &caller).await?,
        ))
    }

    /// Returns the list of managers to a known node that was offline. The list is returned even if this
    /// manager's Raft replica is out of date, and then also to a manager that has joined since. Other callers are denied.
    async fn get_managers(
        &self,
        request: Request<wire::GetManagersRequest>,
    ) -> RpcResult<wire::GetManagersResponse> {
        let context = &self.context;
        let caller = Principal::of(&request)?;
        let request = request.get_ref();
        let state = context.replica.state();
        require_found(state.cluster())?;
        if !self.is_valid_challenge(&request.challenge) {
            return Err(unknown_caller(NOT_LISTED));
        }
        let claim = UnverifiedNodeIdentity {
            node_id: &request.node_id,
            key_id: &request.key_id,
            certificate: &request.certificate,
            chain: &request.chain,
            challenge: &request.challenge,
            purpose: SignaturePurpose::Discovery,
            signature: &request.signature,
        };
        let proved = match claim.check(&state, context.now_ms()) {
            Err(KeyPossessionProofError::Unknown) if !context.fresh.is_fresh() => {
                claim.check_successor(&state)
            }
            checked => checked.map(|proved| proved.record),
        };
        let list = || {
            let (managers, fresh) = (manager_addresses(&state), context.fresh.is_fresh());
            Response::new(wire::GetManagersResponse { managers, fresh })
        };
        if matches!(proved, Err(KeyPossessionProofError::Unknown))
            && !context.fresh.is_fresh()
            && let Some(history) = &request.history
            && claim.is_newcomer(&state, history)
            && let Ok(node) = NodeId::try_from(request.node_id.as_slice())
        {
            tracing::warn!(target: "audit", %node, manager = %context.node, address = format_ip(caller.ip()), "accepted an unknown manager because of the signed history of managers");
            let what = "the list of managers, by its signed history";
            context
                .notes
                .record_read(&format!("manager/{node}"), caller.ip(), what);
            self.addresses.record_history(history.clone());
            return Ok(list());
        }
        let error = match proved {
            Ok(record) if record.quarantined_at == 0 => {
                provider_fence::check(&state, &record.id)?;
                if record.role().is_raft_member()
                    && check_addresses(std::slice::from_ref(&request.advertise)).is_ok()
                    && let Ok(node) = NodeId::try_from(record.id.as_slice())
                {
                    self.addresses.record_announcement(node, &request.advertise);
                }
                return Ok(list());
            }
            Ok(_) => KeyPossessionProofError::Unknown,
            Err(KeyPossessionProofError::Unknown)
                if is_departing(&state, &request.node_id, context.now_ms()) =>
            {
                return Err(unknown_caller(NOT_LISTED));
            }
            Err(error) => error,
        };
        let (from, detail) = (
            caller.address.map(|address| address.ip()),
            "introduction: not a listed key",
        );
        tracing::warn!(target: "audit", address = format_ip(from), ?error, "denied a request for the list of managers");
        context.notes.record_denial("anonymous", from, detail);
        Err(match error {
            KeyPossessionProofError::Superseded(node, key) => self.deny_clone(&caller, node, key),
            KeyPossessionProofError::Unknown | KeyPossessionProofError::Forged(_) => {
                unknown_caller(NOT_LISTED)
            }
        })
    }
}

fn format_ip(address: Option<IpAddr>) -> String {
    address.map_or_else(String::new, |ip| ip.to_string())
}

fn unknown_caller(reason: &str) -> Status {
    denied(
        Code::UnknownCaller,
        reason,
        "rejoin the node with a new join token",
    )
}

/// Returns the public key of a certificate signing request.
fn parse_csr_key(csr: &[u8]) -> Result<PublicKey, Status> {
    csr::public_key(csr).map_err(|error| admission::AdmissionError::Csr(error).status())
}

/// Returns the response for a join that is pending approval. It contains no certificate.
fn pending_response(state: &State, pending_join: wire::PendingJoin, until: i64) -> EnrollResponse {
    EnrollResponse {
        node_id: pending_join.node_id,
        name: pending_join.name,
        index: state.index(),
        pending_until: until,
        ..Default::default()
    }
}

/// Builds the enrollment response entirely from the committed state.
pub(crate) fn enrollment_response(
    state: &State,
    node: NodeId,
    key: &PublicKey,
) -> Result<EnrollResponse, Status> {
    let node = require_found(state.node(node))?;
    let cluster = require_found(state.cluster())?;
    Ok(EnrollResponse {
        certificate: require_found(listed_key(node, key.key_id()))?.certificate.clone(),
        roots: trust::roots(cluster),
        chain: trust::chain(cluster),
        cluster_id: cluster.id.clone(),
        node_id: node.id.clone(),
        role: node.role,
        member_id: node.member_id,
        managers: manager_addresses(state),
        epoch: cluster.epoch,
        index: state.index(),
        name: node.name.clone(),
        election_timeout_ms: as_millis(queries::timeouts(state).election),
        ..Default::default()
    })
}

/// Parses the request id of a change.
///
/// # Errors
/// Fails if the id is missing or malformed, because a retry could then be applied twice.
pub(crate) fn request_id(bytes: &[u8]) -> Result<RequestId, Status> {
    let hint = "send 16 random bytes, the same on each retry";
    RequestId::try_from(bytes).map_err(|error| invalid(error.to_string(), hint))
}

/// Converts a certificate signing error to a gRPC status that omits the external signer's error details. Only
/// administrators may see those details, and the caller may be anyone with a join token.
fn not_signed(error: CaError) -> Status {
    match error {
        CaError::Signer { .. } => error_status(
            Code::SignerFailed,
            tonic::Code::Unavailable,
            "the cluster's external signer is currently failing",
            "try again; `bulkhead ca status` shows the reason",
        ),
        other => internal("cannot sign certificates now", &other),
    }
}

/// Returns the object that was looked up in the cluster state, or an error if it is missing. It is missing if
/// no cluster exists yet, or if the node was removed concurrently.
fn require_found<T>(found: Option<T>) -> Result<T, Status> {
    let missing = "this manager is not part of a cluster yet, or the node was removed";
    found.ok_or_else(|| failed_precondition(Code::NotMember, missing, "try another manager"))
}
