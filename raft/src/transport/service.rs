//! The answering side of the Raft transport. It checks each message before consensus sees it.

use std::future::ready;
use std::sync::{Arc, OnceLock};

use bulkhead_proto::refusal::refuse;
use bulkhead_proto::wire::{Ballot, RaftMessage, raft_server};
use bulkhead_proto::{Code, Method, limits};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use openraft::raft::AppendEntriesRequest;
use prost::Message;
use tokio::sync::Semaphore;
use tokio::time::timeout;
use tonic::{Extensions, Request, Response, Status, Streaming};

use super::bounds::{Bounds, Refused};
use super::message::{from_appended, from_vote_response, to_append, to_transfer, to_vote_request};
use super::{Binding, CHUNK_WAIT, Calling, Messages, SNAPSHOT_BYTES, Voice, Witness, votes};
use crate::encoding::{Malformed, from_vote, to_head};
use crate::state::Decoder;
use crate::state_machine::Snapshot;
use crate::{Raft, Replica, TypeConfig};

type Append = AppendEntriesRequest<TypeConfig>;
type Answer = Result<RaftMessage, Status>;
type Reply<T> = Result<Response<T>, Status>;

/// Who may speak for a member: decided from what the handshake proved.
pub trait BindPeer: Send + Sync + 'static {
    /// Whether the caller is this member, by the current key of a listed manager.
    fn speaks_for(&self, extensions: &Extensions, member: u64) -> bool;
}

/// The Raft methods of this manager.
#[derive(Clone)]
pub struct RaftService {
    raft: Raft,
    voice: Voice,
    peers: Arc<dyn BindPeer>,
    /// One snapshot at a time: it is decoded in memory.
    installing: Arc<Semaphore>,
}

impl std::fmt::Debug for RaftService {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("RaftService").field(&self.voice.binding).finish()
    }
}

impl RaftService {
    /// Answers for this replica.
    pub fn new(replica: &Replica, binding: Binding, peers: Arc<dyn BindPeer>, witness: Witness) -> Self {
        Self {
            raft: replica.raft().clone(),
            voice: Voice::new(binding, witness),
            peers,
            installing: Arc::new(Semaphore::new(1)),
        }
    }

    /// The gRPC server of it, with the limits of messages.
    pub fn into_server(self) -> raft_server::RaftServer<Self> {
        raft_server::RaftServer::new(self)
            .max_decoding_message_size(limits::MESSAGE_BYTES)
            .max_encoding_message_size(limits::MESSAGE_BYTES)
    }

    /// Answers a call, whichever [`super::Carrier`] brought it. `caller` is what the handshake proved.
    pub fn serve(&self, method: Method, caller: Extensions, mut messages: Messages) -> Calling {
        let service = self.clone();
        Box::pin(async move {
            let answer = match method {
                Method::RaftAppend => return service.take_appends(caller, messages).await,
                Method::RaftInstallSnapshot => service.take_snapshot(&caller, messages).await?,
                _ => {
                    let message = next(&mut messages, "no message came").await?;
                    service
                        .take_ballot(method, &caller, message.unwrap_or_default())
                        .await?
                }
            };
            Ok(stream::iter([Ok(answer)]).boxed())
        })
    }

    fn check(&self, extensions: &Extensions, message: &RaftMessage) -> Result<(), Status> {
        if !self.voice.is_meant(message) {
            return Err(Status::failed_precondition(
                "the message is for another cluster, epoch or member",
            ));
        }
        if !self.peers.speaks_for(extensions, message.from) {
            return Err(refuse(
                Code::UnknownCaller,
                tonic::Code::PermissionDenied,
                "this manager does not know the caller's key as that of a member",
                "a manager that was removed joins again with a ticket and an empty data folder",
            ));
        }
        let heard = self.voice.witness.heard(message);
        heard.map_err(|found| Status::failed_precondition(found.to_string()))
    }

    /// Refuses what no such member says, also where its certificate speaks for it.
    fn believe(&self, from: u64, checked: Result<(), Refused>) -> Result<(), Status> {
        checked.map_err(|refused| self.voice.complaints.about(from, refused).into())
    }

    /// A request for a vote or a pre-vote, or a leader's request to take over from it.
    async fn take_ballot(&self, method: Method, caller: &Extensions, message: RaftMessage) -> Answer {
        self.check(caller, &message)?;
        let from = message.from;
        let ballot = read(message.payload)?;
        if method == Method::RaftTransferLeader {
            let transfer = to_transfer(ballot);
            self.believe(from, Bounds::now().transfer(from, &transfer))?;
            let taken = self
                .raft
                .handle_transfer_leader(transfer)
                .await
                .map_err(stopped)?;
            taken.map_err(|error| Status::failed_precondition(error.to_string()))?;
            return Ok(self.voice.say(from, &Ballot::default()));
        }
        let request = to_vote_request(ballot);
        self.believe(from, Bounds::now().vote(from, &request))?;
        let voted = match method {
            Method::RaftVote => self.raft.vote(votes::asked(request)).await,
            _ => self.raft.pre_vote(votes::asked(request)).await,
        };
        Ok(self
            .voice
            .say(from, &from_vote_response(&voted.map_err(stopped)?)))
    }

    async fn unary(&self, method: Method, request: Request<RaftMessage>) -> Reply<RaftMessage> {
        let (_, caller, message) = request.into_parts();
        self.take_ballot(method, &caller, message)
            .await
            .map(Response::new)
    }

    /// An append that this caller may send, as a leader.
    fn open_append(&self, caller: &Extensions, message: RaftMessage) -> Result<Append, Status> {
        self.check(caller, &message)?;
        let append = to_append(read(message.payload)?).map_err(malformed)?;
        self.believe(message.from, Bounds::now().append(message.from, &append))?;
        Ok(append)
    }

    /// Hands appends to consensus up to the first one that is refused. The refusal follows the answers to those before it.
    async fn take_appends(self, caller: Extensions, mut messages: Messages) -> Result<Messages, Status> {
        // The first message says who it is; openraft opens no stream without one.
        let Some(first) = next(&mut messages, "no append came").await? else {
            return Ok(stream::empty().boxed());
        };
        let leader = first.from;
        let first = self.open_append(&caller, first)?;
        let refusal = Arc::new(OnceLock::new());
        let service = self.clone();
        let refuse = refusal.clone();
        let rest = messages.scan((), move |(), message| {
            // After an error the caller is gone, and nobody reads an answer.
            let opened = message.ok().map(|message| service.open_append(&caller, message));
            ready(opened.and_then(|opened| opened.map_err(|status| refuse.set(status)).ok()))
        });
        let answers = self.raft.stream_append(stream::iter([first]).chain(rest));
        let answers = answers.map_ok(move |result| self.voice.say(leader, &from_appended(&result)));
        let refused = stream::once(async move { refusal.get().cloned().map(Err) }).filter_map(ready);
        Ok(answers.map_err(stopped).chain(refused).boxed())
    }

    async fn take_snapshot(&self, caller: &Extensions, mut messages: Messages) -> Answer {
        let one = self.installing.try_acquire();
        let _one = one.map_err(|_| Status::resource_exhausted("a snapshot is being installed already"))?;
        let mut next = async || {
            let message = next(&mut messages, "the next chunk of the snapshot did not come").await?;
            message
                .map(|message| self.check(caller, &message).map(|()| message))
                .transpose()
        };
        let missing = || Status::invalid_argument("the snapshot has no head");
        let refused = |error: crate::state::SnapshotError| Status::invalid_argument(error.to_string());
        let head = next().await?.ok_or_else(missing)?;
        let from = head.from;
        let (vote, meta) = to_head(read(head.payload)?).map_err(malformed)?;
        self.believe(from, Bounds::now().snapshot(from, &vote, &meta))?;
        let mut decoder = Decoder::new(&next().await?.ok_or_else(missing)?.payload).map_err(refused)?;
        let mut bytes = 0_usize;
        while let Some(chunk) = next().await? {
            bytes += chunk.payload.len();
            if bytes > SNAPSHOT_BYTES {
                return Err(Status::resource_exhausted(
                    "the snapshot is larger than a state may be",
                ));
            }
            decoder.push(&chunk.payload).map_err(refused)?;
        }
        let snapshot = Snapshot {
            meta,
            snapshot: decoder.finish().map_err(refused)?,
        };
        if snapshot.meta.last_log_id.map(|id| id.index) != Some(snapshot.snapshot.index()) {
            return Err(Status::invalid_argument(
                "the snapshot's head names another index than its state has",
            ));
        }
        let installed = self.raft.install_full_snapshot(vote, snapshot).await;
        let vote = from_vote(&installed.map_err(stopped)?.vote);
        let answer = Ballot {
            vote,
            ..Ballot::default()
        };
        Ok(self.voice.say(from, &answer))
    }
}

/// The next message of a call, which must come in time.
async fn next(messages: &mut Messages, late: &str) -> Result<Option<RaftMessage>, Status> {
    let message = timeout(CHUNK_WAIT, messages.try_next()).await;
    message.map_err(|_| Status::deadline_exceeded(late))?
}

/// A message of the expected kind. What is wrong with other bytes is not said.
fn read<M: Message + Default>(payload: Bytes) -> Result<M, Status> {
    M::decode(payload).map_err(|error| malformed(error.into()))
}

fn malformed(error: Malformed) -> Status {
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
        let answers = self.clone().take_appends(caller, messages.boxed());
        answers.await.map(Response::new)
    }

    async fn install_snapshot(&self, request: Request<Streaming<RaftMessage>>) -> Reply<RaftMessage> {
        let (_, caller, messages) = request.into_parts();
        self.take_snapshot(&caller, messages.boxed())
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
