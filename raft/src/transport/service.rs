//! The server side of the Raft transport. It validates each message before passing it to openraft.

use std::future::ready;
use std::sync::{Arc, OnceLock};

use bulkhead_proto::status_error::error_status;
use bulkhead_proto::wire::{RaftMessage, VoteMessage, raft_server};
use bulkhead_proto::{Code, Method, limits};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use openraft::raft::AppendEntriesRequest;
use prost::Message;
use tokio::sync::Semaphore;
use tokio::time::timeout;
use tonic::{Extensions, Request, Response, Status, Streaming};

use super::bounds::InvalidMessageError;
use super::message::{from_append_result, from_vote_response, to_append, to_transfer, to_vote_request};
use super::{CHUNK_TIMEOUT, MAX_SNAPSHOT_BYTES, Messages, PendingCall, RaftClientFactory, votes};
use crate::encoding::{MalformedRaftMessageError, from_vote, to_head};
use crate::state::SnapshotDecoder;
use crate::state_machine::Snapshot;
use crate::{Raft, TypeConfig};

type Append = AppendEntriesRequest<TypeConfig>;
type MessageResult = Result<RaftMessage, Status>;
type Reply<T> = Result<Response<T>, Status>;

/// A mapping from the identity in the TLS handshake to a Raft member.
pub trait MemberAuthenticator: Send + Sync + 'static {
    /// Returns whether the client authenticated as `member`, with the current key of a listed manager.
    fn is_authenticated_as(&self, extensions: &Extensions, member: u64) -> bool;
}

/// This manager's implementation of the Raft RPCs.
#[derive(Clone)]
pub struct RaftService {
    raft: Raft,
    network: RaftClientFactory,
    peers: Arc<dyn MemberAuthenticator>,
    /// A semaphore that allows only one snapshot transfer at a time, because a snapshot is decoded in memory.
    installing: Arc<Semaphore>,
}

impl std::fmt::Debug for RaftService {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("RaftService")
            .field(&self.network.local.binding)
            .finish()
    }
}

impl RaftService {
    /// Creates the service for the Raft instance of a replica. `network` is a clone of the replica's network.
    pub fn new(raft: &Raft, network: RaftClientFactory, peers: Arc<dyn MemberAuthenticator>) -> Self {
        Self {
            raft: raft.clone(),
            network,
            peers,
            installing: Arc::new(Semaphore::new(1)),
        }
    }

    /// Returns the gRPC server, with message size limits.
    pub fn into_server(self) -> raft_server::RaftServer<Self> {
        raft_server::RaftServer::new(self)
            .max_decoding_message_size(limits::MAX_MESSAGE_BYTES)
            .max_encoding_message_size(limits::MAX_MESSAGE_BYTES)
    }

    /// Handles a call from any [`super::RaftTransport`]. `caller` holds the identity from the TLS handshake.
    pub fn serve(&self, method: Method, caller: Extensions, mut messages: Messages) -> PendingCall {
        let service = self.clone();
        Box::pin(async move {
            let response = match method {
                Method::RaftAppend => return service.handle_appends(caller, messages).await,
                Method::RaftInstallSnapshot => service.handle_snapshot(&caller, messages).await?,
                _ => {
                    let message = next(&mut messages, "timed out waiting for the request").await?;
                    service
                        .handle_vote_message(method, &caller, message.unwrap_or_default())
                        .await?
                }
            };
            Ok(stream::iter([Ok(response)]).boxed())
        })
    }

    fn check(&self, extensions: &Extensions, message: &RaftMessage) -> Result<(), Status> {
        if !self.network.local.is_recipient_of(message) {
            return Err(Status::failed_precondition(
                "the Raft message is for another cluster, epoch or member",
            ));
        }
        if !self.peers.is_authenticated_as(extensions, message.from) {
            return Err(error_status(
                Code::UnknownCaller,
                tonic::Code::PermissionDenied,
                "this manager does not recognize the client's key as a member's key",
                "a removed manager must rejoin with a join token and an empty data directory",
            ));
        }
        let verified = self.network.local.rollback_detector.check_watermarks(message);
        verified.map_err(|found| Status::failed_precondition(found.to_string()))
    }

    /// Rejects and reports a message that failed validation, even though its sender is authenticated.
    fn require_valid(&self, from: u64, checked: Result<(), InvalidMessageError>) -> Result<(), Status> {
        checked.map_err(|rejected| self.network.local.log_throttle.warn_once(from, rejected).into())
    }

    /// Handles a vote, pre-vote or leadership transfer request.
    async fn handle_vote_message(
        &self,
        method: Method,
        caller: &Extensions,
        message: RaftMessage,
    ) -> MessageResult {
        self.check(caller, &message)?;
        let from = message.from;
        let ballot = read(message.payload)?;
        if method == Method::RaftTransferLeader {
            let transfer = to_transfer(ballot);
            self.require_valid(from, self.network.local.limits().check_transfer(from, &transfer))?;
            let taken = self
                .raft
                .handle_transfer_leader(transfer)
                .await
                .map_err(stopped)?;
            taken.map_err(|error| Status::failed_precondition(error.to_string()))?;
            return Ok(self.network.local.encode_message(from, &VoteMessage::default()));
        }
        let request = to_vote_request(ballot);
        self.require_valid(
            from,
            self.network.local.limits().check_vote_request(from, &request),
        )?;
        let voted = match method {
            Method::RaftVote => self.raft.vote(votes::adjust_request(request)).await,
            _ if request.leadership_transfer => {
                Ok(self.network.answer_if_lost(&self.raft, request.vote).await)
            }
            _ => self.raft.pre_vote(votes::adjust_request(request)).await,
        };
        Ok(self
            .network
            .local
            .encode_message(from, &from_vote_response(&voted.map_err(stopped)?)))
    }

    async fn unary(&self, method: Method, request: Request<RaftMessage>) -> Reply<RaftMessage> {
        let (_, caller, message) = request.into_parts();
        self.handle_vote_message(method, &caller, message)
            .await
            .map(Response::new)
    }

    /// Authenticates, decodes and validates an AppendEntries request.
    fn decode_append(&self, caller: &Extensions, message: RaftMessage) -> Result<Append, Status> {
        self.check(caller, &message)?;
        let append = to_append(read(message.payload)?).map_err(malformed)?;
        self.require_valid(
            message.from,
            self.network.local.limits().check_append(message.from, &append),
        )?;
        Ok(append)
    }

    /// Passes appends to openraft until one is rejected. The error is sent after the responses to the earlier
    /// appends.
    async fn handle_appends(self, caller: Extensions, mut messages: Messages) -> Result<Messages, Status> {
        // The first message identifies the leader; openraft never opens a stream without one.
        let Some(first) = next(
            &mut messages,
            "timed out waiting for the first append request of a Raft replication stream",
        )
        .await?
        else {
            return Ok(stream::empty().boxed());
        };
        let leader = first.from;
        let first = self.decode_append(&caller, first)?;
        let first_error = Arc::new(OnceLock::new());
        let service = self.clone();
        let error_slot = first_error.clone();
        let rest = messages.scan((), move |(), message| {
            // A stream error means that the client is gone, so no response is needed.
            if message.is_err() {
                service.network.leader_suspected.notify_one();
            }
            let opened = message
                .ok()
                .map(|message| service.decode_append(&caller, message));
            ready(opened.and_then(|opened| opened.map_err(|status| error_slot.set(status)).ok()))
        });
        let responses = self.raft.stream_append(stream::iter([first]).chain(rest));
        let responses = responses.map_ok(move |result| {
            self.network
                .local
                .encode_message(leader, &from_append_result(&result))
        });
        let rejected = stream::once(async move { first_error.get().cloned().map(Err) }).filter_map(ready);
        Ok(responses.map_err(stopped).chain(rejected).boxed())
    }

    async fn handle_snapshot(&self, caller: &Extensions, mut messages: Messages) -> MessageResult {
        let one = self.installing.try_acquire();
        let _one =
            one.map_err(|_| Status::resource_exhausted("another snapshot is already being installed"))?;
        let mut next = async || {
            let message = next(&mut messages, "timed out waiting for the next snapshot chunk").await?;
            message
                .map(|message| self.check(caller, &message).map(|()| message))
                .transpose()
        };
        let missing = || Status::invalid_argument("the snapshot has no header");
        let invalid = |error: crate::state::SnapshotError| Status::invalid_argument(error.to_string());
        let head = next().await?.ok_or_else(missing)?;
        let from = head.from;
        let (vote, meta) = to_head(read(head.payload)?).map_err(malformed)?;
        self.require_valid(
            from,
            self.network.local.limits().check_snapshot(from, &vote, &meta),
        )?;
        let mut decoder =
            SnapshotDecoder::new(&next().await?.ok_or_else(missing)?.payload).map_err(invalid)?;
        let mut bytes = 0_usize;
        while let Some(chunk) = next().await? {
            bytes += chunk.payload.len();
            if bytes > MAX_SNAPSHOT_BYTES {
                return Err(Status::resource_exhausted(
                    "the snapshot exceeds the maximum state size",
                ));
            }
            decoder.push(&chunk.payload).map_err(invalid)?;
        }
        let snapshot = Snapshot {
            meta,
            snapshot: decoder.finish().map_err(invalid)?,
        };
        if snapshot.meta.last_log_id.map(|id| id.index) != Some(snapshot.snapshot.index()) {
            return Err(Status::invalid_argument(
                "the index in the snapshot's header does not match its state",
            ));
        }
        let installed = self.raft.install_full_snapshot(vote, snapshot).await;
        let vote = from_vote(&installed.map_err(stopped)?.vote);
        let response = VoteMessage {
            vote,
            ..VoteMessage::default()
        };
        Ok(self.network.local.encode_message(from, &response))
    }
}

/// Receives the next message of a Raft RPC. On a timeout, fails with the error message `late`.
async fn next(messages: &mut Messages, late: &str) -> Result<Option<RaftMessage>, Status> {
    let message = timeout(CHUNK_TIMEOUT, messages.try_next()).await;
    message.map_err(|_| Status::deadline_exceeded(late))?
}

/// Decodes a payload. The error gives no details about malformed bytes.
fn read<M: Message + Default>(payload: Bytes) -> Result<M, Status> {
    M::decode(payload).map_err(|error| malformed(error.into()))
}

fn malformed(error: MalformedRaftMessageError) -> Status {
    Status::invalid_argument(error.to_string())
}

fn stopped<E>(_: E) -> Status {
    Status::unavailable("this replica stopped")
}

#[tonic::async_trait]
impl raft_server::Raft for RaftService {
    type AppendStream = Messages;

    async fn append(&self, request: Request<Streaming<RaftMessage>>) -> Reply<Messages> {
        let (_, caller, messages) = request.into_parts();
        let responses = self.clone().handle_appends(caller, messages.boxed());
        responses.await.map(Response::new)
    }

    async fn install_snapshot(&self, request: Request<Streaming<RaftMessage>>) -> Reply<RaftMessage> {
        let (_, caller, messages) = request.into_parts();
        self.handle_snapshot(&caller, messages.boxed())
            .await
            .map(Response::new)
    }

    async fn vote(&self, request: Request<RaftMessage>) -> Reply<RaftMessage> {
        self.unary(Method::RaftVote, request).await
    }

    async fn pre_vote(&self, request: Request<RaftMessage>) -> Reply<RaftMessage> {
        self.unary(Method::RaftPreVote, request).await
    }

    async fn transfer_leader(&self, request: Request<RaftMessage>) -> Reply<RaftMessage> {
        self.unary(Method::RaftTransferLeader, request).await
    }
}
