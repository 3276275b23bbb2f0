//! An in-memory network with seeded delays and partitions. It replaces gRPC under the real Raft transport.
//!
//! It behaves like TCP. The messages of one RPC stay in order, a lost message arrives late because it is
//! retransmitted, and nothing crosses a partition before the caller's deadline. A message sent during a
//! partition may still arrive after the heal, long after its caller gave up, because the kernel keeps
//! retransmitting it. When a process is killed, its connections are reset and its port refuses new ones.

use std::collections::BTreeSet;
use std::future::{pending, ready};
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bulkhead_proto::Method;
use bulkhead_proto::wire::RaftMessage;
use bulkhead_raft::RaftMemberInfo;
use bulkhead_raft::transport::{
    InvalidMessageError, MemberAuthenticator, Messages, PendingCall, RaftTransport, Requests,
};
use futures::{StreamExt as _, stream};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Extensions, Status};

use super::cluster::{ProcessIncarnation, SimRaftCluster};
use super::hostile::MaliciousRaftMember;
use super::rng::SimRng;
use crate::counts::ChaosEventKind;
use crate::rules::InvariantRule;

/// The percentage of Raft append messages sent during a partition that are delivered after the partition
/// ends.
const LATE_DELIVERY_PERCENT: usize = 30;
/// The interval between simulated TCP retransmissions.
const RETRANSMIT_INTERVAL: Duration = Duration::from_millis(150);
const MAX_RETRANSMITS: usize = 40;
/// TCP's first retransmission timeout on a link with a round-trip time of 300 ms.
const LONG_DISTANCE_RETRANSMIT: Duration = Duration::from_millis(500);

/// The active network faults. The default is a healthy network.
#[derive(Default)]
pub(super) struct NetworkLinkFaults {
    /// The `(from, to)` pairs between which no message passes.
    pub(super) cut: Vec<(u64, u64)>,
    /// Network links that are blocked in both directions, in addition to the current partition. The lower
    /// member ID of each pair comes first.
    pub(super) clogged: BTreeSet<(u64, u64)>,
    /// Whether messages are slow, and some are lost.
    pub(super) storm: bool,
    /// Whether every link has a round-trip time of 300 ms and loses 1% of the messages.
    pub(super) long_distance: bool,
    /// The `(client, server)` pairs whose new connections a firewall refuses.
    pub(super) rejected: Vec<(u64, u64)>,
    /// The Raft member that sends forged messages, if there is one.
    pub(super) hostile: Option<MaliciousRaftMember>,
}

impl NetworkLinkFaults {
    pub(super) fn is_open(&self, from: u64, to: u64) -> bool {
        !self.cut.contains(&(from, to)) && !self.clogged.contains(&(from.min(to), from.max(to)))
    }

    fn delay(&self, rng: &SimRng) -> Duration {
        if self.long_distance {
            let (mut delay, mut retransmit) = (rng.micros(148_000, 152_000), LONG_DISTANCE_RETRANSMIT);
            while rng.percent(1) {
                delay += retransmit;
                retransmit *= 2;
            }
            return delay;
        }
        if !self.storm {
            return rng.micros(100, 900);
        }
        let mut delay = rng.micros(1_000, 60_000);
        while rng.percent(5) {
            delay += Duration::from_millis(200); // retransmission
        }
        delay
    }
}

/// A Raft peer authenticator that accepts every caller as the member that it claims to be, because the
/// simulated network has no certificates.
pub(super) struct AcceptAnyPeer;

impl MemberAuthenticator for AcceptAnyPeer {
    fn is_authenticated_as(&self, _extensions: &Extensions, _member: u64) -> bool {
        true
    }
}

/// One simulated process's endpoint on the simulated network.
#[derive(Clone)]
pub(super) struct SimTransport {
    pub(super) cluster: Arc<SimRaftCluster>,
    pub(super) me: ProcessIncarnation,
}

impl SimTransport {
    /// Simulates the network delay of one message, and then returns whether the link can deliver it. Never
    /// returns if the sending process has exited.
    pub(super) async fn transmit(&self, from: ProcessIncarnation, to: u64) -> bool {
        if !self.cluster.is_running(from) {
            pending::<()>().await;
        }
        let from = from.member;
        let delay = self.cluster.links().delay(&self.cluster.delays);
        self.cluster
            .record
            .trace(|| format!("m{from} to m{to} takes {delay:?}"));
        sleep(delay).await;
        self.cluster.links().is_open(from, to)
    }

    /// Waits while a member's process is paused.
    async fn wait_until_resumed(&self, member: u64) {
        if let Some(process) = self.cluster.process(member) {
            process.gate.clone().wait_until_open().await;
        }
    }

    /// Waits until a simulated request reaches its destination, which may never happen.
    async fn send(self, to: u64, method: Method, request: RaftMessage) -> Result<RaftMessage, Status> {
        if self.transmit(self.me, to).await {
            self.wait_until_resumed(to).await;
            return Ok(request);
        }
        if let Some(process) = self.cluster.process(to)
            && method == Method::RaftAppend
            && self.cluster.delays.percent(LATE_DELIVERY_PERCENT)
        {
            tokio::spawn(self.resend(process.incarnation, request));
        }
        pending().await
    }

    /// Delivers a delayed Raft append message after the partition ends. The message is dropped if the
    /// receiver has exited, because that closes the connection.
    async fn resend(self, to: ProcessIncarnation, append: RaftMessage) {
        for _ in 0..MAX_RETRANSMITS {
            sleep(RETRANSMIT_INTERVAL).await;
            if self.cluster.links().is_open(self.me.member, to.member) {
                if let Some(process) = self
                    .cluster
                    .process(to.member)
                    .filter(|process| process.incarnation == to)
                {
                    self.cluster.record.count(ChaosEventKind::DelayedMessages);
                    process.gate.clone().wait_until_open().await;
                    let _ignored = process.deliver(Method::RaftAppend, append).await; // the caller has given up
                }
                return;
            }
        }
    }

    /// Waits until a simulated response arrives, which may never happen. A malicious member may forge the
    /// response.
    async fn receive(self, from: ProcessIncarnation, method: Method, response: RpcResult) -> RpcResult {
        if let Err(status) = &response
            && matches!(
                status.code(),
                Code::OutOfRange | Code::PermissionDenied | Code::InvalidArgument
            )
        {
            // A hostile member's replica is itself honest, so its messages must be accepted too.
            self.cluster
                .record
                .violation(InvariantRule::HonestMessagesAccepted, status.message());
        }
        self.wait_until_resumed(from.member).await;
        if !self.transmit(from, self.me.member).await {
            pending::<()>().await;
        }
        match self.hostile_member(from.member) {
            Some(hostile) => response.map(|response| hostile.tamper_with_response(method, response)),
            None => response,
        }
    }

    fn hostile_member(&self, member: u64) -> Option<MaliciousRaftMember> {
        self.cluster
            .links()
            .hostile
            .clone()
            .filter(|hostile| hostile.member == member)
    }
}

type RpcResult = Result<RaftMessage, Status>;

/// Ends a stream of messages with an error when its connection is reset. Messages in transit are lost.
fn until_reset(messages: Messages, reset: CancellationToken) -> Messages {
    let messages = messages.take_until(reset.clone().cancelled_owned());
    let error = async move {
        reset
            .is_cancelled()
            .then(|| Err(Status::unknown("connection reset")))
    };
    messages.chain(stream::once(error).filter_map(ready)).boxed()
}

fn connection_refused() -> Status {
    let refused = io::Error::from(io::ErrorKind::ConnectionRefused);
    Status::from_error(tonic::ConnectError(refused.into()).into())
}

impl RaftTransport for SimTransport {
    fn call(&self, to: u64, _member: &RaftMemberInfo, method: Method, requests: Requests) -> PendingCall {
        let sender = self.clone();
        let transport = self.clone();
        Box::pin(async move {
            let requests = requests.then(move |request| sender.clone().send(to, method, request));
            let me = transport.me.member;
            let reset = transport.cluster.connection(me, to);
            let mut requests = until_reset(requests.boxed(), reset.clone()).peekable();
            Pin::new(&mut requests).peek().await; // the first request opens the connection
            let is_rejected = transport.cluster.links().rejected.contains(&(me, to));
            let process = transport.cluster.process(to).filter(|_| !is_rejected);
            let process = process.ok_or_else(connection_refused)?;
            let responses = process.service.serve(method, Extensions::new(), requests.boxed());
            let responses = responses.await;
            if method == Method::RaftInstallSnapshot && responses.is_ok() {
                transport.cluster.record.count(ChaosEventKind::SnapshotsSent);
            }
            let responses = responses.unwrap_or_else(|rejection| stream::iter([Err(rejection)]).boxed());
            let from = process.incarnation;
            let responses = responses.then(move |response| transport.clone().receive(from, method, response));
            Ok(until_reset(responses.boxed(), reset))
        })
    }

    fn on_rejected(&self, from: u64, error: InvalidMessageError) {
        let record = &self.cluster.record;
        let me = self.me.member;
        record.note(format_args!("between m{me} and m{from}: {error}"));
        if error.is_misbehavior() && self.hostile_member(from).is_none() {
            record.violation(InvariantRule::HonestMessagesAccepted, error);
        }
    }
}
