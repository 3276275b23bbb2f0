//! A network in memory, with seeded delays and partitions. It carries the messages of the product's own Raft transport, in
//! place of gRPC.
//!
//! It behaves like TCP connections. The messages of one call stay in order, a lost message arrives late because it is sent
//! again, and across a cut nothing arrives until the caller's deadline. A message that was sent into a cut may still arrive once
//! the cut is healed, long after its caller gave up, because the kernel sends it again and again.

use std::collections::BTreeSet;
use std::future::pending;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bulkhead_proto::Method;
use bulkhead_proto::wire::RaftMessage;
use bulkhead_raft::Member;
use bulkhead_raft::transport::{BindPeer, Calling, Carrier, Refused, Requests};
use futures::{StreamExt as _, stream};
use tokio::time::sleep;
use tonic::{Code, Extensions, Status};

use super::cluster::{Cluster, Life};
use super::dice::Dice;
use super::hostile::Liar;
use crate::counts::Tried;
use crate::rules::Rule;

/// Of a hundred appends that were sent into a cut, so many arrive once it is healed.
const LATE: usize = 30;
/// Between two tries of the kernel to send something again, and how many there are.
const RESENT: Duration = Duration::from_millis(150);
const RESENDS: usize = 40;

/// What is wrong with the network. The default is a healthy one.
#[derive(Default)]
pub(super) struct Links {
    /// From, to: nothing comes through.
    pub(super) cut: Vec<(u64, u64)>,
    /// Links that carry nothing in either direction, beside those that are cut. The lower id comes first.
    pub(super) clogged: BTreeSet<(u64, u64)>,
    /// Whether messages are slow, and some are lost.
    pub(super) storm: bool,
    /// The member that is hostile.
    pub(super) liar: Option<Liar>,
}

impl Links {
    fn is_open(&self, from: u64, to: u64) -> bool {
        !self.cut.contains(&(from, to)) && !self.clogged.contains(&(from.min(to), from.max(to)))
    }

    fn delay(&self, dice: &Dice) -> Duration {
        if !self.storm {
            return dice.micros(100, 900);
        }
        let mut delay = dice.micros(1_000, 60_000);
        while dice.percent(5) {
            delay += Duration::from_millis(200); // retransmission
        }
        delay
    }
}

/// There are no certificates on this network: every caller is the member that it says it is.
pub(super) struct Unauthenticated;

impl BindPeer for Unauthenticated {
    fn speaks_for(&self, _extensions: &Extensions, _member: u64) -> bool {
        true
    }
}

/// The network as one program sees it.
#[derive(Clone)]
pub(super) struct Port {
    pub(super) cluster: Arc<Cluster>,
    pub(super) me: Life,
}

impl Port {
    /// Takes as long as one message does, and says whether the link let it through. A program that has ended sends nothing.
    pub(super) async fn carries(&self, from: Life, to: u64) -> bool {
        if !self.cluster.runs(from) {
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

    /// Waits while a member's program is stopped.
    async fn goes_on(&self, member: u64) {
        if let Some(program) = self.cluster.program(member) {
            program.gate.clone().passes().await;
        }
    }

    /// Resolves when a request arrives, or never.
    async fn send(self, to: u64, method: Method, request: RaftMessage) -> Result<RaftMessage, Status> {
        if self.carries(self.me, to).await {
            self.goes_on(to).await;
            return Ok(request);
        }
        if let Some(program) = self.cluster.program(to)
            && method == Method::RaftAppend
            && self.cluster.delays.percent(LATE)
        {
            tokio::spawn(self.resend(program.life, request));
        }
        pending().await
    }

    /// Delivers an append once the cut is healed, unless the program at the other end has ended, and its connection with it.
    async fn resend(self, to: Life, append: RaftMessage) {
        for _ in 0..RESENDS {
            sleep(RESENT).await;
            if self.cluster.links().is_open(self.me.member, to.member) {
                if let Some(program) = self.cluster.program(to.member).filter(|it| it.life == to) {
                    self.cluster.record.count(Tried::Late);
                    program.gate.clone().passes().await;
                    let _unheard = program.hear(Method::RaftAppend, append).await; // its caller gave up
                }
                return;
            }
        }
    }

    /// Resolves when an answer is back, or never. A hostile member may have made it up.
    async fn receive(self, from: Life, method: Method, answer: Answer) -> Answer {
        if let Err(status) = &answer
            && matches!(
                status.code(),
                Code::OutOfRange | Code::PermissionDenied | Code::InvalidArgument
            )
        {
            // A replica is honest even where its member is hostile: the liar speaks beside it.
            self.cluster
                .record
                .violation(Rule::HonestAreHeard, status.message());
        }
        self.goes_on(from.member).await;
        if !self.carries(from, self.me.member).await {
            pending::<()>().await;
        }
        match self.liar(from.member) {
            Some(liar) => answer.map(|answer| liar.answer(method, answer)),
            None => answer,
        }
    }

    fn liar(&self, member: u64) -> Option<Liar> {
        self.cluster
            .links()
            .liar
            .clone()
            .filter(|liar| liar.member == member)
    }
}

type Answer = Result<RaftMessage, Status>;

impl Carrier for Port {
    fn call(&self, to: u64, _member: &Member, method: Method, requests: Requests) -> Calling {
        let sender = self.clone();
        let port = self.clone();
        Box::pin(async move {
            let requests = requests.then(move |request| sender.clone().send(to, method, request));
            let mut requests = requests.boxed().peekable();
            Pin::new(&mut requests).peek().await; // the first request opens the connection
            let program = port.cluster.program(to);
            let program = program.ok_or_else(|| Status::unavailable("nobody listens"))?;
            let answers = program.service.serve(method, Extensions::new(), requests.boxed());
            let answers = answers.await;
            if method == Method::RaftInstallSnapshot && answers.is_ok() {
                port.cluster.record.count(Tried::SnapshotsSent);
            }
            let answers = answers.unwrap_or_else(|refusal| stream::iter([Err(refusal)]).boxed());
            let from = program.life;
            Ok(answers
                .then(move |answer| port.clone().receive(from, method, answer))
                .boxed())
        })
    }

    fn refused(&self, from: u64, refused: Refused) {
        let record = &self.cluster.record;
        let me = self.me.member;
        record.note(format_args!("between m{me} and m{from}: {refused}"));
        if refused.blames() && self.liar(from).is_none() {
            record.violation(Rule::HonestAreHeard, refused);
        }
    }
}
