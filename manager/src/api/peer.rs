//! The manager-to-manager gRPC service, in addition to Raft: forwarding, read indexes, joining and leaving,
//! blobs, logs, metrics, exec and operations on nodes.

#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use bulkhead_platform::environment::blocking;
use bulkhead_platform::sync::lock;
use bulkhead_proto::wire::peer_server::{Peer, PeerServer};
use bulkhead_proto::wire::{self, Availability, KeyRingEpoch, Node, Transaction};
use bulkhead_proto::{Code, MemberId, NodeId, TaskId, limits};
use bulkhead_raft::RaftMemberInfo;
use bulkhead_raft::state::{FEATURE_VERSION, State};
use futures::StreamExt as _;
use futures::stream::BoxStream;
use prost::Message as _;
use tonic::{Request, Response, Status, Streaming};

use crate::api::control::nodes::node_operations;
use crate::api::control::observability::monitoring;
use crate::api::control::workloads::exec;
use crate::auth::authz::{Principal, stale_replica_error};
use crate::ca::clone_detection::ClonedNodeReport;
use crate::ca::{ClusterCa, rotation};
use crate::context::ManagerContext;
use crate::controllers::raft_membership;
use crate::enrollment::request_id;
use crate::images::ImageRegistry;
use crate::keys::autolock;
use crate::keys::key_ring::KeyRing;
use crate::plan::AtomicChangeSet;
use crate::queries;
use crate::replication::freshness::is_skewed;
use crate::replication::membership;
use crate::replication::proposer::propose_error_status;
use crate::status_error::{denied, error_status, failed_precondition, internal, invalid, no_quorum};
use crate::workers::execs::{ExecOutputStream, with_guard};

/// Maximum length of a manager's address, including the port.
const MAX_ADDRESS_LEN: usize = 255 + 6;
/// The hint text for errors after which the calling manager retries.
const RETRY_HINT: &str = "the caller retries automatically";

/// The `Peer` gRPC service, which the other managers call.
#[derive(Debug, Clone)]
pub(crate) struct PeerService {
    context: Arc<ManagerContext>,
    registry: ImageRegistry,
    ca: ClusterCa,
}

type RpcResult<T> = Result<Response<T>, Status>;

impl PeerService {
    /// Creates the gRPC server that handles requests from the other managers.
    pub(crate) fn server(
        context: Arc<ManagerContext>,
        registry: ImageRegistry,
        ca: ClusterCa,
    ) -> PeerServer<Self> {
        PeerServer::new(Self {
            context,
            registry,
            ca,
        })
        .max_decoding_message_size(limits::MAX_MESSAGE_BYTES)
        .max_encoding_message_size(limits::MAX_MESSAGE_BYTES)
    }

    /// Returns the calling manager's node record.
    fn caller<T>(&self, request: &Request<T>) -> Result<Node, Status> {
        let (subject, _) = Principal::of(request)?.node_and_key()?;
        let state = self.context.replica.state();
        state.node(subject.node).cloned().ok_or_else(stale_replica_error)
    }

    /// Reports a client that asks to replace the Raft member `member` as a clone, if that member keeps responding. A
    /// manager stops its own member before it asks, and that member counts as alive for one more election timeout.
    fn report_if_alive_later(&self, member: u64, report: ClonedNodeReport) {
        let delay = 2 * queries::timeouts(&self.context.replica.state()).election;
        // The task must not keep the Raft store open if this manager stops meanwhile.
        let context = Arc::downgrade(&self.context);
        tokio::spawn(async move {
            tokio::time::sleep(delay).await;
            if let Some(context) = context.upgrade()
                && context.replica.members().alive.contains(&member)
            {
                context.notes.report_clone(report);
            }
        });
    }
}

#[tonic::async_trait]
impl Peer for PeerService {
    async fn forward(&self, request: Request<wire::ForwardRequest>) -> RpcResult<wire::ForwardResponse> {
        let context = &self.context;
        let actor = Principal::of(&request)?.actor;
        let bytes = request.into_inner().transaction;
        let at = check_forwarded(&bytes).map_err(|reason| {
            tracing::warn!(target: "audit", actor, reason, "rejected a transaction that another manager forwarded to this leader");
            denied(Code::Denied, reason, "use managers of the same version")
        })?;
        // The state machine evaluates expiry by this timestamp, so reject one from a skewed clock.
        let ahead_ms = at.saturating_sub(context.now_ms());
        let now = context.clock.monotonic();
        let ahead_ms = context.fresh.clocks().ahead_of_median_ms(ahead_ms, now);
        let ahead_ms = ahead_ms.ok_or_else(clocks_unknown)?;
        if is_skewed(ahead_ms) {
            tracing::warn!(target: "audit", actor, ahead_ms, "rejected a transaction from another manager: its timestamp differs too much from this \
                 leader's clock");
            let why = format!("the time of this transaction is {ahead_ms} ms ahead of the managers' clocks");
            return Err(failed_precondition(
                Code::ClockSkew,
                why,
                "set the sending manager's clock",
            ));
        }
        // Append the bytes unchanged. Their actor is the principal that the forwarding manager authorized.
        let response = context.proposer.propose_here(bytes).await;
        response
            .map(Response::new)
            .map_err(|error| propose_error_status(&error))
    }

    async fn read_index(
        &self,
        request: Request<wire::ReadIndexRequest>,
    ) -> RpcResult<wire::ReadIndexResponse> {
        let (subject, _) = Principal::of(&request)?.node_and_key()?;
        let context = &self.context;
        let index = context.replica.read_index().await;
        let index = index.map_err(|error| no_quorum(error.to_string(), "send the request to the leader"))?;
        let ahead = request.into_inner().now.saturating_sub(context.now_ms());
        let state = context.replica.state();
        let now = context.clock.monotonic();
        // Ignore the clocks of quarantined managers.
        let all = queries::managers(&state).filter(|node| node.quarantined_at == 0);
        let all = all.filter_map(|node| NodeId::try_from(node.id.as_slice()).ok());
        let skew = context
            .fresh
            .clocks()
            .record_manager(subject.node, ahead, all.collect(), now);
        if let Some(ahead_ms) = skew.transfer_leadership {
            tracing::error!(
                ahead_ms,
                "transferring leadership because this manager's clock differs from the other managers' \
                 clocks; synchronize its clock"
            );
            context.replica.transfer_leadership(None).await;
        }
        let ahead_ms = skew.peer_ahead_ms.ok_or_else(clocks_unknown)?;
        Ok(Response::new(wire::ReadIndexResponse { index, ahead_ms }))
    }

    async fn report_liveness(
        &self,
        request: Request<wire::LivenessReport>,
    ) -> RpcResult<wire::LivenessReportResponse> {
        // Identify the reporter by its certificate, not by the message.
        let member = self.caller(&request)?.member_id;
        let ages = request.into_inner().workers.into_iter().filter_map(|worker| {
            let node = NodeId::try_from(worker.node_id.as_slice()).ok()?;
            Some((node, Duration::from_millis(worker.age_ms)))
        });
        let now = self.context.clock.monotonic();
        self.context.heartbeats.record_report(member, ages, now);
        Ok(Response::new(wire::LivenessReportResponse {}))
    }

    async fn register_envelope_key(
        &self,
        request: Request<wire::RegisterEnvelopeKeyRequest>,
    ) -> RpcResult<wire::RegisterEnvelopeKeyResponse> {
        let caller = Principal::of(&request)?;
        let (subject, _) = caller.node_and_key()?;
        let request = request.into_inner();
        let id = request_id(&request.request_id)?;
        let ring = &self.context.key_ring;
        let decide = |state: &State| plan_envelopes(state, ring, subject.node, &request.public_key);
        if self.context.change(&caller.actor, id, decide).await?.is_some() {
            tracing::info!(target: "audit", node = %subject.node, "sent the cluster's encryption keys to another manager");
        }
        Ok(Response::new(wire::RegisterEnvelopeKeyResponse {}))
    }

    async fn get_withheld_unlock_key(
        &self,
        request: Request<wire::GetUnlockKeyRequest>,
    ) -> RpcResult<wire::GetUnlockKeyResponse> {
        let (caller, generation) = (self.caller(&request)?, request.get_ref().generation);
        let state = self.context.replica.state();
        let cluster = state.cluster().ok_or_else(stale_replica_error)?;
        let Some(key) = autolock::withheld_key(cluster, &self.context.key_ring, generation) else {
            let why = format!("this manager does not withhold unlock key {generation}");
            return Err(failed_precondition(Code::NotReady, why, RETRY_HINT));
        };
        tracing::info!(target: "audit", node = caller.name, generation, "sent an unlock key to another manager");
        Ok(Response::new(wire::GetUnlockKeyResponse {
            index: state.index(),
            generation,
            unlock_key: key.to_text().to_string(),
        }))
    }

    /// Adds the calling manager as a learner, and waits up to 10 s for it to catch up. The joining manager
    /// retries until its Raft replica shows that it is a voter.
    async fn join_raft(&self, request: Request<wire::JoinRaftRequest>) -> RpcResult<wire::JoinRaftResponse> {
        let caller = self.caller(&request)?;
        let node = Principal::of(&request)?.node_and_key()?.0.node;
        let wire::JoinRaftRequest { member_id, address } = request.into_inner();
        raft_membership::leading(&self.context)?;
        if member_id != caller.member_id {
            let why = format!(
                "the calling manager is Raft member {}, not {member_id}",
                caller.member_id
            );
            let hint = "join again with a new join token and an empty data directory";
            return Err(denied(Code::Denied, why, hint));
        }
        if address.is_empty() || address.len() > MAX_ADDRESS_LEN {
            let why = "the advertised address is missing or too long";
            return Err(invalid(why, "join with --advertise HOST:PORT"));
        }
        if caller.envelope_key.is_empty() {
            let why = "the calling manager has not yet registered its envelope key \
                       (its public key for receiving the key ring)";
            return Err(failed_precondition(Code::NotReady, why, RETRY_HINT));
        }
        let added = self
            .context
            .replica
            .add_learner(member_id, RaftMemberInfo { node, address });
        added
            .await
            .map_err(|error| no_quorum(error.to_string(), RETRY_HINT))?;
        Ok(Response::new(wire::JoinRaftResponse {}))
    }

    async fn leave_raft(
        &self,
        request: Request<wire::LeaveRaftRequest>,
    ) -> RpcResult<wire::LeaveRaftResponse> {
        raft_membership::leave(&self.context, self.caller(&request)?.member_id).await?;
        Ok(Response::new(wire::LeaveRaftResponse {}))
    }

    async fn prepare_removal(
        &self,
        request: Request<wire::PrepareRemovalRequest>,
    ) -> RpcResult<wire::PrepareRemovalResponse> {
        let alive = raft_membership::prepare_removal(&self.context, request.get_ref().member_id).await?;
        let alive = alive.into_iter().collect();
        Ok(Response::new(wire::PrepareRemovalResponse { alive }))
    }

    /// Adds the calling manager to Raft again, with a new member id and an empty store. A manager calls this
    /// after losing log entries that it had acknowledged. Committing this change proves that the cluster has
    /// a quorum without the old member.
    async fn readmit(&self, request: Request<wire::ReadmitRequest>) -> RpcResult<wire::ReadmitResponse> {
        let caller = self.caller(&request)?;
        let principal = Principal::of(&request)?;
        let actor = principal.actor.clone();
        let context = &self.context;
        let request = request.into_inner();
        raft_membership::leading(context)?;
        let id = request_id(&request.request_id)?;
        let alive = context.replica.members().alive;
        if caller.store != request.store && alive.contains(&caller.member_id) {
            let report = ClonedNodeReport {
                node: principal.node_and_key()?.0.node,
                key: None,
                address: principal.ip(),
                opened_ms: principal.opened_ms,
            };
            self.report_if_alive_later(caller.member_id, report);
        }
        let decide = |state: &_| membership::readmit(state, &caller.id, &request.store, &alive);
        context.change(&actor, id, decide).await?;
        let state = context.replica.state();
        // Another request from the same manager may have superseded this one.
        let record =
            queries::managers(&state).find(|node| node.id == caller.id && node.store == request.store);
        let member_id = record.ok_or_else(stale_replica_error)?.member_id;
        let epoch = state.cluster().ok_or_else(stale_replica_error)?.epoch;
        tracing::warn!(target: "audit", actor, raft.member = member_id, "a manager that lost its Raft data was added back as a new Raft member");
        Ok(Response::new(wire::ReadmitResponse { member_id, epoch }))
    }

    async fn get_signers(&self, _: Request<wire::GetSignersRequest>) -> RpcResult<wire::GetSignersResponse> {
        let state = self.context.replica.state();
        let cluster = state.cluster().ok_or_else(stale_replica_error)?;
        let signers = rotation::signers(cluster, Some(self.ca.signers()));
        Ok(Response::new(wire::GetSignersResponse { signers }))
    }

    async fn get_audit_forwarding(
        &self,
        _: Request<wire::GetAuditForwardingRequest>,
    ) -> RpcResult<wire::AuditForwardingStatus> {
        let status = lock(&self.context.audit_forwarding).clone();
        Ok(Response::new(status))
    }

    async fn has_session(
        &self,
        request: Request<wire::HasSessionRequest>,
    ) -> RpcResult<wire::HasSessionResponse> {
        let has_session = match NodeId::try_from(request.get_ref().node_id.as_slice()) {
            Ok(node) => self.context.sessions.is_active(node).await,
            Err(_) => false,
        };
        Ok(Response::new(wire::HasSessionResponse { has_session }))
    }

    async fn replicate_blob(
        &self,
        request: Request<wire::ReplicateBlobRequest>,
    ) -> RpcResult<wire::ReplicateBlobResponse> {
        let from = MemberId(self.caller(&request)?.member_id);
        let held = self.registry.store_from_peer(request.into_inner(), from).await;
        held.map(Response::new)
    }

    type PullBlobStream = BoxStream<'static, Result<wire::BlobChunk, Status>>;

    async fn pull_blob(&self, request: Request<wire::FetchBlobRequest>) -> RpcResult<Self::PullBlobStream> {
        self.registry.pull(request.into_inner()).await.map(Response::new)
    }

    type RelayLogsStream = BoxStream<'static, Result<wire::LogUp, Status>>;

    async fn relay_logs(&self, request: Request<wire::RelayLogsRequest>) -> RpcResult<Self::RelayLogsStream> {
        let none = || {
            let why = "the worker has no session with this manager";
            error_status(
                Code::NotFound,
                tonic::Code::NotFound,
                why,
                "try the other managers",
            )
        };
        let wire::RelayLogsRequest { request, node_id } = request.into_inner();
        let request = request.ok_or_else(none)?;
        let state = self.context.replica.state();
        let node = if request.is_about_node() {
            &node_id
        } else {
            let task = TaskId::try_from(request.task_id.as_slice()).map_err(|_| none())?;
            &state.task(task).ok_or_else(none)?.node_id
        };
        let node = NodeId::try_from(node.as_slice()).map_err(|_| none())?;
        let parts = self.context.sessions.logs(&state, node, request);
        Ok(Response::new(parts.ok_or_else(none)?.map(Ok).boxed()))
    }

    type RelayNodeOperationStream = ExecOutputStream;

    async fn relay_node_operation(
        &self,
        request: Request<wire::RelayNodeOperationRequest>,
    ) -> RpcResult<Self::RelayNodeOperationStream> {
        let request = request.into_inner();
        let operation = node_operations::parse_operation(request.operation)?;
        let output = node_operations::run_locally(&self.context, &request.node_id, operation);
        output.await.map(Response::new)
    }

    async fn query_manager(&self, request: Request<wire::NodeQuery>) -> RpcResult<wire::NodeReport> {
        let (context, ca, query) = (self.context.clone(), self.ca.clone(), request.into_inner().query);
        let report = blocking(move || monitoring::own_report(&context, ca.signers(), query.as_ref())).await;
        let report = report.map_err(|error| internal("failed to collect its metrics or logs", &error))??;
        Ok(Response::new(wire::NodeReport { report: Some(report) }))
    }

    type RelayExecStream = ExecOutputStream;

    async fn relay_exec(
        &self,
        request: Request<Streaming<wire::ExecInput>>,
    ) -> RpcResult<Self::RelayExecStream> {
        let mut input = request.into_inner();
        let (selector, command) = exec::start(&mut input).await?;
        exec::wait_for_target(&self.context, &selector, &command).await;
        let state = self.context.replica.state();
        let target = exec::target(&state, &selector, &command)?;
        let opener = (&state, &self.context.key_ring);
        let lease = self.context.sessions.admit_relayed_exec(target.stack(&state))?;
        let input = with_guard(input, lease);
        let outputs = self.context.sessions.exec(opener, target, command, input);
        outputs.await.map(Response::new)
    }
}

/// Returns the error that a new leader sends while it has too few clock samples to check the caller's clock
/// skew.
fn clocks_unknown() -> Status {
    let why = "the leader has too few clock samples from other managers to check the caller's clock yet";
    no_quorum(why, RETRY_HINT)
}

/// Validates a transaction that another manager forwarded to the leader, and returns its timestamp. Only
/// transactions of client requests may be forwarded. A controller's transaction is valid only on the leader
/// that planned it, and only in the same Raft term.
fn check_forwarded(bytes: &[u8]) -> Result<i64, &'static str> {
    if bytes.len() > limits::MAX_TRANSACTION_BYTES {
        return Err("the transaction exceeds the size limit");
    }
    let transaction =
        Transaction::decode(bytes).map_err(|_| "the forwarded data cannot be decoded as a transaction")?;
    match transaction {
        Transaction { term: 1.., .. } => {
            Err("only client requests may be forwarded, but this transaction was planned by a controller")
        }
        Transaction {
            feature_version: level,
            ..
        } if level == 0 || level > FEATURE_VERSION => {
            Err("this manager does not support the transaction's feature version")
        }
        Transaction { actor, .. } if actor.is_empty() => {
            Err("the transaction does not name the user or node that requested it")
        }
        Transaction { request_id, .. } if request_id.len() != 16 => Err("the transaction has no request id"),
        Transaction { at, .. } => Ok(at),
    }
}

/// Plans a transaction that gives a manager access to the cluster's encryption keys. It stores the manager's
/// public key, and a copy of each encryption key that is encrypted to that public key. Returns `None` if both
/// are already stored.
fn plan_envelopes(
    state: &State,
    ring: &KeyRing,
    node: NodeId,
    public: &[u8],
) -> Result<Option<AtomicChangeSet>, Status> {
    let (Some(record), Some(cluster)) = (state.node(node), state.cluster()) else {
        return Err(stale_replica_error());
    };
    if record.availability() == Availability::Drain {
        return Err(denied(
            Code::Denied,
            "this manager is leaving the quorum, so it no longer receives the cluster's encryption keys",
            "wait until it has left",
        ));
    }
    let has = |epoch: &KeyRingEpoch| {
        epoch
            .envelopes
            .iter()
            .any(|envelope| envelope.node_id == node.as_bytes())
    };
    let is_registered = !record.envelope_key.is_empty();
    if is_registered && record.envelope_key != public {
        return Err(denied(
            Code::Denied,
            "this manager has already registered a different envelope key",
            "remove it and join it again with an empty data directory",
        ));
    }
    if is_registered && cluster.key_ring.iter().all(has) {
        return Ok(None);
    }
    let mut new_cluster = cluster.clone();
    let key_ring = ring.with_envelopes_for(cluster, node, public);
    new_cluster.key_ring = key_ring.map_err(|error| internal("cannot decrypt the key ring", &error))?;
    let mut step = AtomicChangeSet::replacing(cluster, new_cluster);
    step.unless_changed(record);
    step.replace(Node {
        envelope_key: public.to_vec(),
        ..record.clone()
    });
    Ok(Some(step))
}
