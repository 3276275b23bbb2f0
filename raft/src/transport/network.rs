//! The calling side of the Raft transport. Every call has a deadline.

use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bulkhead_proto::wire::{Ballot, RaftMessage};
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
use tokio::time::{sleep, timeout};
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};
use tonic_prost::ProstCodec;

use super::bounds::{Bounds, Refused};
use super::in_flight::{Acknowledged, InFlight};
use super::message::{self, AppendResult};
use super::{APPEND_WAIT, Binding, CHUNK_WAIT, Messages, Voice, Witness, votes};
use crate::encoding::{from_head, to_vote};
use crate::state::{State, chunks};
use crate::state_machine::Snapshot;
use crate::{Member, TypeConfig, Vote};

/// Why a member cannot be dialled at all: a malformed address, say.
#[derive(Debug, thiserror::Error)]
#[error("cannot dial the member: {0}")]
pub struct DialError(pub String);

/// How members are reached: channels that expect exactly this node's certificate.
pub trait Dial: Send + Sync + 'static {
    /// A channel to a member; lazy, and connecting again by itself.
    ///
    /// # Errors
    /// [`DialError`].
    fn channel(&self, id: u64, member: &Member) -> Result<Channel, DialError>;
}

/// Takes the messages of a call to a member's [`super::RaftService`] and brings the answers back: gRPC over the channels of a
/// [`Dial`], or the network of a simulation.
pub trait Carrier: Send + Sync + 'static {
    /// Calls a method of the `Raft` service. Most methods take one request and give one answer.
    fn call(&self, to: u64, member: &Member, method: Method, requests: Requests) -> Calling;

    /// Is told when an answer of a member was refused, so that a simulation can check that the member deserved it.
    fn refused(&self, _from: u64, _refused: Refused) {}
}

/// The messages that a caller sends.
pub type Requests = BoxStream<'static, RaftMessage>;
/// A call that is being opened. It resolves to the answers.
pub type Calling = BoxFuture<'static, Result<Messages, Status>>;

impl<D: Dial> Carrier for D {
    /// Each call asks for the channel, which is another one once this member's credentials changed.
    fn call(&self, to: u64, member: &Member, method: Method, requests: Requests) -> Calling {
        over_grpc(self.channel(to, member), method, requests)
    }
}

/// To gRPC, a call with one message in each direction is a stream like any other.
fn over_grpc(channel: Result<Channel, DialError>, method: Method, requests: Requests) -> Calling {
    Box::pin(async move {
        let mut client = Grpc::new(channel.map_err(|error| Status::unavailable(error.to_string()))?)
            .max_decoding_message_size(limits::MESSAGE_BYTES)
            .max_encoding_message_size(limits::MESSAGE_BYTES);
        let ready = client.ready().await;
        ready.map_err(|error| Status::unavailable(error.to_string()))?;
        let path = PathAndQuery::from_static(method.path());
        let answers = client.streaming(Request::new(requests), path, ProstCodec::default());
        Ok(answers.await?.into_inner().boxed())
    })
}

/// The other members, as consensus reaches them.
#[derive(Clone)]
pub struct Network {
    carrier: Arc<dyn Carrier>,
    voice: Voice,
    acknowledged: Acknowledged,
}

impl std::fmt::Debug for Network {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Network").field(&self.voice.binding).finish()
    }
}

impl Network {
    /// Reaches members by this carrier, as the member that the binding names.
    pub fn new(carrier: impl Carrier, binding: Binding, witness: Witness) -> Self {
        Self {
            carrier: Arc::new(carrier),
            voice: Voice::new(binding, witness),
            acknowledged: Acknowledged::default(),
        }
    }
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Peer;

    async fn new_client(&mut self, target: u64, member: &Member) -> Peer {
        Peer {
            network: self.clone(),
            target,
            member: member.clone(),
        }
    }
}

/// One other member.
#[derive(Debug)]
pub struct Peer {
    network: Network,
    target: u64,
    member: Member,
}

type RpcResult<T> = Result<T, RPCError<TypeConfig>>;
type Candidacy = VoteRequest<TypeConfig>;
type Voted = VoteResponse<TypeConfig>;

impl Peer {
    async fn call(&self, method: Method, requests: Requests) -> RpcResult<Messages> {
        let carrier = &self.network.carrier;
        let calling = carrier.call(self.target, &self.member, method, requests);
        calling.await.map_err(failed)
    }

    /// Makes a call that has one answer.
    async fn call_for_ballot(&self, method: Method, requests: Requests) -> RpcResult<Ballot> {
        let mut answers = self.call(method, requests).await?;
        let answer = answers.try_next().await.map_err(failed)?;
        // The status of the call comes last.
        while answers.try_next().await.map_err(failed)?.is_some() {}
        self.open(answer.ok_or_else(|| Unreachable::from_string("the call ended without an answer"))?)
    }

    /// What an answer holds, once it was looked at for what it says of this member's own store.
    fn open<M: Message + Default>(&self, answer: RaftMessage) -> RpcResult<M> {
        let checked = self.network.voice.witness.heard(&answer);
        checked.map_err(|found| Unreachable::new(&found))?;
        Ok(M::decode(answer.payload).map_err(|error| NetworkError::new(&error))?)
    }

    /// Fails the call where the member answered what it must not.
    fn believe<T>(&self, checked: Result<T, Refused>) -> RpcResult<T> {
        checked.map_err(|refused| {
            self.network.carrier.refused(self.target, refused);
            Unreachable::new(&self.network.voice.complaints.about(self.target, refused)).into()
        })
    }

    fn late(&self, action: RPCTypes, limit: Duration) -> RPCError<TypeConfig> {
        RPCError::Timeout(Timeout {
            action,
            id: self.network.voice.binding.member,
            target: self.target,
            timeout: limit,
        })
    }

    /// One question with one answer.
    async fn ask(&self, method: Method, question: Ballot, limit: Duration) -> RpcResult<Ballot> {
        let action = match method {
            Method::RaftTransferLeader => RPCTypes::TransferLeader,
            _ => RPCTypes::Vote,
        };
        let question = stream::iter([self.network.voice.say(self.target, &question)]);
        let answer = timeout(limit, self.call_for_ballot(method, question.boxed())).await;
        answer.map_err(|_| self.late(action, limit))?
    }

    /// Asks for a vote or a pre-vote.
    async fn canvass(&self, method: Method, request: Candidacy, option: RPCOption) -> RpcResult<Voted> {
        let answer = self.ask(method, message::from_vote_request(&request), option.hard_ttl());
        let answer = message::to_vote_response(answer.await?);
        self.believe(Bounds::now().voted(&answer))?;
        Ok(votes::answered(request.vote, self.target, answer))
    }

    /// Waits for a step of an append stream, unless an answer becomes overdue first.
    async fn in_time<T>(&self, in_flight: &InFlight, step: impl Future<Output = T>) -> RpcResult<T> {
        tokio::select! {
            biased;
            done = step => Ok(done),
            () = in_flight.overdue() => Err(self.late(RPCTypes::AppendEntries, APPEND_WAIT)),
        }
    }

    /// The next answer of an append stream that consensus is to be told; `None` where the stream ended.
    async fn appended(
        &self,
        in_flight: &InFlight,
        answers: &mut Messages,
    ) -> RpcResult<Option<AppendResult>> {
        in_flight.asked();
        while let Some(answer) = self.in_time(in_flight, answers.next()).await? {
            let said = message::to_appended(self.open(answer.map_err(failed)?)?);
            let said = said.map_err(|error| NetworkError::new(&error))?;
            // An answer is held back where a later one says the same.
            if let Some(told) = self.believe(in_flight.answered(&Bounds::now(), said))? {
                return Ok(Some(told));
            }
        }
        Ok(None)
    }
}

/// A member that cannot be reached, or refuses, is asked again after a pause; other failures at once.
fn failed(status: Status) -> RPCError<TypeConfig> {
    match status.code() {
        Code::Cancelled | Code::DeadlineExceeded | Code::Aborted => NetworkError::new(&status).into(),
        _ => Unreachable::new(&status).into(),
    }
}

impl RaftNetworkV2<TypeConfig> for Peer {
    type SnapshotData = State;

    /// Never asked for: consensus appends by streams.
    async fn append_entries(
        &mut self,
        _request: AppendEntriesRequest<TypeConfig>,
        _option: RPCOption,
    ) -> RpcResult<AppendEntriesResponse<TypeConfig>> {
        Err(Unreachable::from_string("appends go by a stream").into())
    }

    /// Pipelined: requests go out as they are made, whatever answers are still under way.
    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        _option: RPCOption,
    ) -> BoxFuture<'s, RpcResult<BoxStream<'s, RpcResult<AppendResult>>>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
    {
        Box::pin(async move {
            // Asked for before anything is dialled: after a failure, consensus waits in its stream of requests. A peer that
            // cannot be reached would otherwise be dialled thousands of times a second.
            let in_flight = Arc::new(InFlight::new(self.target, self.network.acknowledged.clone()));
            let mut input = in_flight.requests(input);
            let Some(first) = input.next().await else {
                return Ok(stream::empty().boxed());
            };
            let (voice, target) = (self.network.voice.clone(), self.target);
            let requests = stream::once(async { first })
                .chain(input)
                .map(move |request| voice.say(target, &message::from_append(&request)));
            // The peer answers the call itself once it has the first request; idle until then is not late.
            let opened = self.call(Method::RaftAppend, requests.boxed());
            let answers = self.in_time(&in_flight, opened).await??;
            // A refused append ends the stream: what was pipelined behind it is refused as well.
            let answers = stream::unfold(Some((&*self, in_flight, answers)), |open| async move {
                let (peer, in_flight, mut answers) = open?;
                let answer = peer.appended(&in_flight, &mut answers).await.transpose()?;
                let more = matches!(answer, Ok(Ok(_))).then_some((peer, in_flight, answers));
                Some((answer, more))
            });
            Ok(answers.boxed())
        })
    }

    async fn vote(&mut self, request: Candidacy, option: RPCOption) -> RpcResult<Voted> {
        self.canvass(Method::RaftVote, request, option).await
    }

    async fn pre_vote(&mut self, request: Candidacy, option: RPCOption) -> RpcResult<Voted> {
        self.canvass(Method::RaftPreVote, request, option).await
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
        let (voice, target, counter) = (self.network.voice.clone(), self.target, taken.clone());
        let last = snapshot.meta.last_log_id;
        // Encoded chunk by chunk as the peer takes them.
        let messages = std::iter::once(head)
            .chain(chunks(&snapshot.snapshot))
            .map(move |payload| {
                counter.fetch_add(1, Ordering::Relaxed);
                voice.send(target, payload.into())
            });
        let messages = stream::iter(messages).boxed();
        let mut sending = pin!(self.call_for_ballot(Method::RaftInstallSnapshot, messages));
        let mut cancel = pin!(cancel);
        let mut deadline = pin!(sleep(option.hard_ttl()));
        loop {
            let before = taken.load(Ordering::Relaxed);
            tokio::select! {
                biased;
                answer = &mut sending => {
                    let heard = to_vote(answer?.vote);
                    let checked = Bounds::now().term(heard.leader_id().term);
                    let counts = votes::counts(&vote, self.target, heard);
                    if counts == vote {
                        self.network.acknowledged.add(self.target, vote, last);
                    }
                    self.believe(checked)?;
                    return Ok(SnapshotResponse::new(counts));
                }
                closed = &mut cancel => return Err(closed.into()),
                () = &mut deadline => {
                    return Err(self.late(RPCTypes::InstallSnapshot, option.hard_ttl()).into());
                }
                () = sleep(CHUNK_WAIT) => {
                    if taken.load(Ordering::Relaxed) == before {
                        return Err(self.late(RPCTypes::InstallSnapshot, CHUNK_WAIT).into());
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
        let question = message::from_transfer(&request);
        let answer = self.ask(Method::RaftTransferLeader, question, option.hard_ttl());
        answer.await.map(|_taken| Ok(())) // who does not take it refuses the call
    }
}
