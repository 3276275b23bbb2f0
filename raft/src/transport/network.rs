//! The client side of the Raft transport. Every RPC has a deadline.

use std::collections::BTreeMap;
use std::future::Future;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bulkhead_platform::sync::lock;
use bulkhead_proto::wire::{RaftMessage, VoteMessage};
use bulkhead_proto::{Method, limits};
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{Stream, StreamExt as _, TryStreamExt as _, stream};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable};
use openraft::network::{RPCOption, RPCTypes, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, TransferLeaderError,
    TransferLeaderRequest, VoteRequest, VoteResponse,
};
use prost::Message;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};
use tonic_prost::ProstCodec;

use super::batching::batch_appends;
use super::bounds::InvalidMessageError;
use super::in_flight::{AcknowledgedEntries, InFlightAppends};
use super::message::{self, AppendResult};
use super::{
    APPEND_TIMEOUT, CHUNK_TIMEOUT, LocalRaftMember, LogRollbackDetector, MemberIdentity, Messages, votes,
};
use crate::encoding::{from_head, to_vote};
use crate::state::{State, chunks};
use crate::state_machine::Snapshot;
use crate::{RaftMemberInfo, TypeConfig, Vote};

/// An error that prevents dialing a Raft member at all, such as a malformed address.
#[derive(Debug, thiserror::Error)]
#[error("cannot connect to the Raft member: {0}")]
pub struct DialError(pub String);

/// A source of gRPC channels that accept only the given member's certificate.
pub trait MemberDialer: Send + Sync + 'static {
    /// Returns a channel to a Raft member, which connects lazily and reconnects automatically.
    ///
    /// # Errors
    /// See [`DialError`].
    fn channel(&self, id: u64, member: &RaftMemberInfo) -> Result<Channel, DialError>;
}

/// A transport that delivers an RPC to a member's [`super::RaftService`] and returns the responses.
/// Implemented by gRPC over the channels of a [`MemberDialer`], and by the simulated network.
pub trait RaftTransport: Send + Sync + 'static {
    /// Calls a method of the `Raft` service. Most methods are unary.
    fn call(&self, to: u64, member: &RaftMemberInfo, method: Method, requests: Requests) -> PendingCall;

    /// Called when a Raft member's response is rejected, so that a simulation can check that the rejection was
    /// justified.
    fn on_rejected(&self, _from: u64, _error: InvalidMessageError) {}
}

/// The request stream of an RPC.
pub type Requests = BoxStream<'static, RaftMessage>;
/// An RPC that is being opened. It resolves to the response stream.
pub type PendingCall = BoxFuture<'static, Result<Messages, Status>>;

impl<D: MemberDialer> RaftTransport for D {
    /// Makes a gRPC call. The channel is looked up for each call, because it is replaced when this Raft
    /// member's credentials change.
    fn call(&self, to: u64, member: &RaftMemberInfo, method: Method, requests: Requests) -> PendingCall {
        over_grpc(self.channel(to, member), method, requests)
    }
}

/// Starts a gRPC call. On the wire, a unary call is a stream with one message in each direction.
fn over_grpc(channel: Result<Channel, DialError>, method: Method, requests: Requests) -> PendingCall {
    Box::pin(async move {
        let mut client = Grpc::new(channel.map_err(|error| Status::unavailable(error.to_string()))?)
            .max_decoding_message_size(limits::MAX_MESSAGE_BYTES)
            .max_encoding_message_size(limits::MAX_MESSAGE_BYTES);
        let ready = client.ready().await;
        ready.map_err(|error| Status::unavailable(error.to_string()))?;
        let path = PathAndQuery::from_static(method.path());
        let responses = client.streaming(Request::new(requests), path, ProstCodec::default());
        Ok(responses.await?.into_inner().boxed())
    })
}

/// openraft's network: creates the clients for the other members.
#[derive(Clone)]
pub struct RaftClientFactory {
    /// The transport for log entries and snapshots.
    replication: Arc<dyn RaftTransport>,
    /// The transport for heartbeats and votes.
    pub(super) heartbeats: Arc<dyn RaftTransport>,
    pub(super) local: LocalRaftMember,
    acknowledged: AcknowledgedEntries,
    /// Signaled when the leader may have failed: an incoming stream of appends has broken, or a query from
    /// another voter has shown that the leader is unreachable.
    pub(super) leader_suspected: Arc<Notify>,
    /// The error of each member whose latest call failed. It is kept only for the log.
    last_errors: Arc<Mutex<BTreeMap<u64, String>>>,
}

impl std::fmt::Debug for RaftClientFactory {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Network").field(&self.local.binding).finish()
    }
}

impl RaftClientFactory {
    /// Creates the factory for Raft clients that send over `transport`, and identify themselves as the member
    /// `binding`.
    pub fn new(
        transport: impl RaftTransport,
        binding: MemberIdentity,
        detector: LogRollbackDetector,
    ) -> Self {
        let transport: Arc<dyn RaftTransport> = Arc::new(transport);
        Self {
            replication: transport.clone(),
            heartbeats: transport,
            local: LocalRaftMember::new(binding, detector),
            acknowledged: AcknowledgedEntries::default(),
            leader_suspected: Arc::default(),
            last_errors: Arc::default(),
        }
    }

    /// Sends heartbeats and votes over a transport with its own connections, so that they do not queue behind log
    /// entries or a snapshot.
    #[must_use]
    pub fn with_heartbeat_transport(self, transport: impl RaftTransport) -> Self {
        Self {
            heartbeats: Arc::new(transport),
            ..self
        }
    }

    /// Returns why the latest completed attempt to call `member` failed, if it did.
    pub(crate) fn last_error_of(&self, member: u64) -> Option<String> {
        lock(&self.last_errors).get(&member).cloned()
    }

    pub(super) fn client(
        &self,
        transport: &Arc<dyn RaftTransport>,
        target: u64,
        member: &RaftMemberInfo,
    ) -> RaftPeerClient {
        RaftPeerClient {
            network: self.clone(),
            transport: transport.clone(),
            target,
            member: member.clone(),
        }
    }
}

impl RaftNetworkFactory<TypeConfig> for RaftClientFactory {
    type Network = RaftPeerClient;

    async fn new_client(&mut self, target: u64, member: &RaftMemberInfo) -> RaftPeerClient {
        self.client(&self.replication, target, member)
    }

    async fn new_heartbeat_client(&mut self, target: u64, member: &RaftMemberInfo) -> RaftPeerClient {
        self.client(&self.heartbeats, target, member)
    }
}

/// The client that sends Raft RPCs to one other member.
pub struct RaftPeerClient {
    network: RaftClientFactory,
    /// The transport for this client's appends.
    transport: Arc<dyn RaftTransport>,
    target: u64,
    member: RaftMemberInfo,
}

impl std::fmt::Debug for RaftPeerClient {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("RaftPeerClient").field(&self.target).finish()
    }
}

type RpcResult<T> = Result<T, RPCError<TypeConfig>>;
type RaftVoteRequest = VoteRequest<TypeConfig>;
type RaftVoteResponse = VoteResponse<TypeConfig>;

impl RaftPeerClient {
    async fn call(&self, method: Method, requests: Requests) -> RpcResult<Messages> {
        let transport = match method {
            Method::RaftAppend | Method::RaftInstallSnapshot => &self.transport,
            _ => &self.network.heartbeats,
        };
        let called = transport.call(self.target, &self.member, method, requests).await;
        let mut last_errors = lock(&self.network.last_errors);
        match &called {
            Ok(_) => last_errors.remove(&self.target),
            Err(status) => last_errors.insert(self.target, status.message().to_owned()),
        };
        called.map_err(to_rpc_error)
    }

    /// Makes a Raft RPC that has a single response, such as a vote request.
    async fn call_for_vote_message(&self, method: Method, requests: Requests) -> RpcResult<VoteMessage> {
        let mut responses = self.call(method, requests).await?;
        let response = responses.try_next().await.map_err(to_rpc_error)?;
        // Drain the stream, because the call's status comes last.
        while responses.try_next().await.map_err(to_rpc_error)?.is_some() {}
        self.decode_response(
            response.ok_or_else(|| Unreachable::from_string("the Raft RPC ended without a response"))?,
        )
    }

    /// Decodes the payload of a Raft response. The response also states the vote and log position that its
    /// sender remembers for this member. These are checked first, to detect whether this member's store was
    /// rolled back.
    fn decode_response<M: Message + Default>(&self, response: RaftMessage) -> RpcResult<M> {
        let checked = self.network.local.rollback_detector.check_watermarks(&response);
        checked.map_err(|found| Unreachable::new(&found))?;
        Ok(M::decode(response.payload).map_err(|error| NetworkError::new(&error))?)
    }

    /// Converts a failed validation of the member's response into an RPC error, and reports it.
    fn require_valid<T>(&self, checked: Result<T, InvalidMessageError>) -> RpcResult<T> {
        checked.map_err(|rejected| {
            self.transport.on_rejected(self.target, rejected);
            Unreachable::new(&self.network.local.log_throttle.warn_once(self.target, rejected)).into()
        })
    }

    fn timeout_error(&self, action: RPCTypes, limit: Duration) -> RPCError<TypeConfig> {
        RPCError::Timeout(Timeout {
            action,
            id: self.network.local.binding.member,
            target: self.target,
            timeout: limit,
        })
    }

    /// Makes a unary call with a timeout.
    async fn call_unary(
        &self,
        method: Method,
        request: VoteMessage,
        limit: Duration,
    ) -> RpcResult<VoteMessage> {
        let action = match method {
            Method::RaftTransferLeader => RPCTypes::TransferLeader,
            _ => RPCTypes::Vote,
        };
        let request = stream::iter([self.network.local.encode_message(self.target, &request)]);
        let response = timeout(limit, self.call_for_vote_message(method, request.boxed())).await;
        response.map_err(|_| self.timeout_error(action, limit))?
    }

    /// Requests a vote or a pre-vote.
    pub(super) async fn request_vote(
        &self,
        method: Method,
        request: RaftVoteRequest,
        limit: Duration,
    ) -> RpcResult<RaftVoteResponse> {
        let response = self.call_unary(method, message::from_vote_request(&request), limit);
        let response = message::to_vote_response(response.await?);
        self.require_valid(self.network.local.limits().check_vote_response(&response))?;
        Ok(votes::adjust_response(request.vote, self.target, response))
    }

    /// Waits for a step of an append stream, and fails if a response becomes overdue first.
    async fn unless_overdue<T>(
        &self,
        in_flight: &InFlightAppends,
        step: impl Future<Output = T>,
    ) -> RpcResult<T> {
        tokio::select! {
            biased;
            done = step => Ok(done),
            () = in_flight.overdue() => Err(self.timeout_error(RPCTypes::AppendEntries, APPEND_TIMEOUT)),
        }
    }

    /// Returns the next response of an append stream to pass to openraft, or `None` if the stream has ended.
    async fn next_append_result(
        &self,
        in_flight: &InFlightAppends,
        responses: &mut Messages,
    ) -> RpcResult<Option<AppendResult>> {
        in_flight.on_response_polled();
        while let Some(response) = self.unless_overdue(in_flight, responses.next()).await? {
            let result = message::to_append_result(self.decode_response(response.map_err(to_rpc_error)?)?);
            let result = result.map_err(|error| NetworkError::new(&error))?;
            // A response is withheld if a later one supersedes it.
            if let Some(delivered) =
                self.require_valid(in_flight.on_response(&self.network.local.limits(), result))?
            {
                return Ok(Some(delivered));
            }
        }
        Ok(None)
    }
}

/// Maps a status to an RPC error. openraft backs off if the member is unreachable or rejects the call, and
/// retries other failures immediately.
fn to_rpc_error(status: Status) -> RPCError<TypeConfig> {
    match status.code() {
        Code::Cancelled | Code::DeadlineExceeded | Code::Aborted => NetworkError::new(&status).into(),
        _ => Unreachable::new(&status).into(),
    }
}

impl RaftNetworkV2<TypeConfig> for RaftPeerClient {
    type SnapshotData = State;

    /// Always fails. openraft never calls this method, because it uses `stream_append`.
    async fn append_entries(
        &mut self,
        _request: AppendEntriesRequest<TypeConfig>,
        _option: RPCOption,
    ) -> RpcResult<AppendEntriesResponse<TypeConfig>> {
        Err(Unreachable::from_string("only streaming appends are supported").into())
    }

    /// Streams appends to the member. Each request is sent without waiting for earlier responses.
    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        _option: RPCOption,
    ) -> BoxFuture<'s, RpcResult<BoxStream<'s, RpcResult<AppendResult>>>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
    {
        Box::pin(async move {
            // Wait for the first request before dialing, because openraft backs off inside its request
            // stream. Otherwise an unreachable peer would be dialed thousands of times per second.
            let in_flight = Arc::new(InFlightAppends::new(
                self.target,
                self.network.acknowledged.clone(),
            ));
            let mut input = in_flight.requests(input);
            let Some(first) = input.next().await else {
                return Ok(stream::empty().boxed());
            };
            let (voice, target) = (self.network.local.clone(), self.target);
            let requests = stream::once(async { first })
                .chain(batch_appends(in_flight.clone(), input))
                .map(move |request| voice.encode_message(target, &message::from_append(&request)));
            // The peer accepts the call only after the first request, so idle time before that is not a
            // timeout.
            let opened = self.call(Method::RaftAppend, requests.boxed());
            let responses = self.unless_overdue(&in_flight, opened).await??;
            // A rejected append ends the stream, because the appends pipelined behind it would be rejected
            // too.
            let responses = stream::unfold(Some((&*self, in_flight, responses)), |open| async move {
                let (peer, in_flight, mut responses) = open?;
                let response = peer
                    .next_append_result(&in_flight, &mut responses)
                    .await
                    .transpose()?;
                let more = matches!(response, Ok(Ok(_))).then_some((peer, in_flight, responses));
                Some((response, more))
            });
            Ok(responses.boxed())
        })
    }

    async fn vote(&mut self, request: RaftVoteRequest, option: RPCOption) -> RpcResult<RaftVoteResponse> {
        self.request_vote(Method::RaftVote, request, option.hard_ttl())
            .await
    }

    async fn pre_vote(&mut self, request: RaftVoteRequest, option: RPCOption) -> RpcResult<RaftVoteResponse> {
        self.request_vote(Method::RaftPreVote, request, option.hard_ttl())
            .await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let taken = Arc::new(AtomicU64::new(0));
        let head = from_head(Some(&vote), &snapshot.meta).encode_to_vec();
        let (voice, target, counter) = (self.network.local.clone(), self.target, taken.clone());
        let last = snapshot.meta.last_log_id;
        // Chunks are encoded lazily as the peer consumes them.
        let messages = std::iter::once(head)
            .chain(chunks(&snapshot.snapshot))
            .map(move |payload| {
                counter.fetch_add(1, Ordering::Relaxed);
                voice.wrap_payload(target, payload.into())
            });
        let messages = stream::iter(messages).boxed();
        let mut sending = pin!(self.call_for_vote_message(Method::RaftInstallSnapshot, messages));
        let mut cancel = pin!(cancel);
        let mut deadline = pin!(sleep(option.hard_ttl()));
        loop {
            let before = taken.load(Ordering::Relaxed);
            tokio::select! {
                biased;
                response = &mut sending => {
                    let peer_vote = to_vote(response?.vote);
                    let checked = self.network.local.limits().check_term(peer_vote.leader_id().term);
                    let counts = votes::sanitize_vote(&vote, self.target, peer_vote);
                    if counts == vote {
                        self.network.acknowledged.add(self.target, vote, last);
                    }
                    self.require_valid(checked)?;
                    return Ok(SnapshotResponse::new(counts));
                }
                closed = &mut cancel => return Err(closed.into()),
                () = &mut deadline => {
                    return Err(self.timeout_error(RPCTypes::InstallSnapshot, option.hard_ttl()).into());
                }
                () = sleep(CHUNK_TIMEOUT) => {
                    if taken.load(Ordering::Relaxed) == before {
                        return Err(self.timeout_error(RPCTypes::InstallSnapshot, CHUNK_TIMEOUT).into());
                    }
                }
            }
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> RpcResult<Result<(), TransferLeaderError<TypeConfig>>> {
        let ballot = message::from_transfer(&request);
        let response = self.call_unary(Method::RaftTransferLeader, ballot, option.hard_ttl());
        response.await.map(|_taken| Ok(())) // a member that declines fails the call
    }
}
