//! The connection to a cluster: it finds a manager that answers, and retries requests where that is safe.
//!
//! Every change carries ids that the caller chose, so sending it twice has the effect of sending it once. A broken connection or an
//! election is therefore waited out. If there is still no answer, the outcome is reported as unknown, never as failed.

use std::error::Error;
use std::path::Path;
use std::time::Duration;

use bulkhead_proto::object::{IntoObject as _, KindOfObject, OPERATOR, Stored, about, plural};
use bulkhead_proto::wire::control_client::ControlClient;
use bulkhead_proto::wire::local_client::LocalClient;
use bulkhead_proto::wire::{
    ClusterStatus, CreateRequest, GetClusterStatusRequest, Kind, ListRequest, Listed, RemoveRequest,
};
use bulkhead_proto::{Code, KeyId, limits};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tonic::transport::Channel;
use tonic::{Response, Status};

use bulkhead_identity::local::{self, DialError, Refused};
use bulkhead_identity::tls::{self, Expect};

use crate::context::{Context, reorder};
use crate::follow::{come_back_by_key, follow};
use crate::output::text;
use crate::refusal::{OrRefuse as _, Refusal, from_status};

/// A manager that says nothing for this long is passed over for the next.
const PROBE: Duration = Duration::from_secs(1);
/// One try of an ordinary request.
const ATTEMPT: Duration = Duration::from_secs(5);
/// Tries end after this time: an election is over long before, and a person still waits.
const RETRY: Duration = Duration::from_secs(10);
const FIRST_BACKOFF: Duration = Duration::from_millis(50);
const LONGEST_BACKOFF: Duration = Duration::from_millis(800);
/// With less time left nothing is tried again: what a try that is cut short has done would not be known.
const LEAST: Duration = Duration::from_secs(1);

/// The control service of one manager.
pub(crate) type Control = ControlClient<Channel>;

/// How long a request may take.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Patience {
    /// One try.
    pub(crate) attempt: Duration,
    /// All of them.
    pub(crate) total: Duration,
}

impl Default for Patience {
    fn default() -> Self {
        Self {
            attempt: ATTEMPT,
            total: RETRY,
        }
    }
}

impl Patience {
    /// Where a manager may have to ask a signer outside of the cluster, twice for a rotation.
    pub(crate) const SIGNING: Self = Self {
        attempt: ATTEMPT.saturating_add(limits::SIGNER_EXCHANGE.saturating_mul(2)),
        total: RETRY.saturating_add(limits::SIGNER_EXCHANGE.saturating_mul(2)),
    };

    /// For blobs, whose one try may be long.
    pub(crate) const BLOBS: Self = Self {
        attempt: Duration::from_secs(600),
        total: Duration::from_secs(600),
    };
}

/// A way to one manager; the channel connects when it is used.
#[derive(Debug, Clone)]
struct Endpoint {
    address: String,
    channel: Channel,
}

/// What a retry means for the request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Effect {
    /// Nothing changes.
    Read,
    /// Something may have changed although no answer came.
    Change,
    /// The same, and a second time would be another change: nobody can tell that both are one.
    Once,
}

/// What one manager said.
#[derive(Debug)]
pub(crate) struct Answered {
    /// Its name, or its address where nobody knows its name.
    pub(crate) who: String,
    /// What it said, or why it said nothing.
    pub(crate) status: Result<ClusterStatus, String>,
}

/// A conversation with the managers of one cluster, or with one program's socket.
#[derive(Debug)]
pub(crate) struct Connection {
    endpoints: Vec<Endpoint>,
    /// The one that answers; `None`: to be found.
    chosen: Option<usize>,
    /// Where the search begins.
    next: usize,
    /// The key that it speaks with. `None`: a socket.
    key: Option<KeyId>,
    /// Where to remember who answered. `None`: a socket, which is one program, so there is nobody else to ask.
    context: Option<Context>,
}

impl Connection {
    /// With the cluster of a context, as its operator.
    pub(crate) fn through(context: Context) -> Result<Self, Refusal> {
        let identity = context.identity()?;
        let endpoint = |address: String| {
            let help = "correct the context's list of managers, or make the context again";
            let channel = tls::channel(&identity, &address, Expect::AnyManager);
            let channel = channel.or_refuse(Code::Unreachable, &address, help)?;
            Ok(Endpoint { address, channel })
        };
        let endpoints = context.managers()?.into_iter().map(endpoint);
        Ok(Self {
            endpoints: endpoints.collect::<Result<_, _>>()?,
            chosen: None,
            next: 0,
            key: Some(identity.current().certificate.key_id()),
            context: Some(context),
        })
    }

    /// Through the local socket of one program.
    pub(crate) fn to_socket(path: &Path) -> Self {
        let endpoint = Endpoint {
            address: path.display().to_string(),
            channel: local::connect(path),
        };
        Self {
            endpoints: vec![endpoint],
            chosen: Some(0),
            next: 0,
            key: None,
            context: None,
        }
    }

    /// The service of the program behind a local socket.
    pub(crate) fn local(&self) -> LocalClient<Channel> {
        LocalClient::new(self.endpoints[0].channel.clone())
    }

    /// Asks, without changing anything.
    pub(crate) async fn ask<Q: Clone, R>(
        &mut self,
        place: &str,
        request: Q,
        method: impl AsyncFn(&mut Control, Q) -> Result<Response<R>, Status>,
    ) -> Result<R, Refusal> {
        let call = async |mut control| method(&mut control, request.clone()).await;
        self.call(Effect::Read, Patience::default(), place, call).await
    }

    /// All objects that a request asks for, page by page.
    pub(crate) async fn list(&mut self, mut request: ListRequest) -> Result<Vec<Listed>, Refusal> {
        let place = place(&request);
        let mut all = Vec::new();
        loop {
            let page = self.ask(&place, request.clone(), Control::list_objects).await?;
            all.extend(page.objects);
            if page.next.is_empty() {
                return Ok(all);
            }
            request.after = page.next;
        }
    }

    /// All objects of a kind, without what others say of them.
    pub(crate) async fn all<T: Stored>(&mut self) -> Result<Vec<T>, Refusal> {
        let all = self.list(ListRequest::of(T::KIND)).await?;
        Ok(all.iter().filter_map(|it| it.of().cloned()).collect())
    }

    /// The one object that a selector names.
    pub(crate) async fn one(&mut self, what: KindOfObject, selector: &str) -> Result<Listed, Refusal> {
        let request = ListRequest {
            selector: selector.to_owned(),
            ..listing_of(what)
        };
        let place = place(&request);
        let found = self.list(request).await?.into_iter().next();
        found.ok_or_else(|| {
            let help = format!("'bulkhead {}' shows what there is", what.listing);
            let reason = "nothing has this name, id or prefix";
            Refusal::new(Code::NotFound, place, reason, help)
        })
    }

    /// The same without what others say of it.
    pub(crate) async fn get<T: Stored + Default>(&mut self, selector: &str) -> Result<T, Refusal> {
        let found = self.one(T::ABOUT, selector).await?;
        Ok(found.of().cloned().unwrap_or_default())
    }

    /// Makes an object that is kept as it is asked for; its id.
    pub(crate) async fn create<T: Stored>(&mut self, object: T) -> Result<Vec<u8>, Refusal> {
        let place = format!("{} {}", T::ABOUT.noun, object.name().unwrap_or_default());
        let request = CreateRequest {
            request_id: text::new_id().to_vec(),
            object: Some(object.into_object()),
        };
        let made = self.change(&place, request, Control::create_object).await?;
        Ok(made.id)
    }

    /// Removes an object.
    pub(crate) async fn remove(&mut self, place: &str, request: RemoveRequest) -> Result<(), Refusal> {
        let removed = self.change(place, request, Control::remove_object);
        removed.await.map(drop)
    }

    /// Changes something. The request is the same on each try, ids included.
    pub(crate) async fn change<Q: Clone, R>(
        &mut self,
        place: &str,
        request: Q,
        method: impl AsyncFn(&mut Control, Q) -> Result<Response<R>, Status>,
    ) -> Result<R, Refusal> {
        self.change_within(Patience::default(), place, request, method)
            .await
    }

    /// [`Connection::change`] for a request that takes longer than usual.
    pub(crate) async fn change_within<Q: Clone, R>(
        &mut self,
        patience: Patience,
        place: &str,
        request: Q,
        method: impl AsyncFn(&mut Control, Q) -> Result<Response<R>, Status>,
    ) -> Result<R, Refusal> {
        let call = async |mut control| method(&mut control, request.clone()).await;
        self.call(Effect::Change, patience, place, call).await
    }

    /// Calls until it is answered, refused or out of patience.
    pub(crate) async fn call<R>(
        &mut self,
        effect: Effect,
        patience: Patience,
        place: &str,
        call: impl AsyncFn(Control) -> Result<Response<R>, Status>,
    ) -> Result<R, Refusal> {
        let deadline = Instant::now() + patience.total;
        let mut backoff = FIRST_BACKOFF;
        let mut sent = false;
        loop {
            let failure = match self.choose().await {
                Err(refusal) => refusal,
                Ok(at) => {
                    let until = deadline.min(Instant::now() + patience.attempt);
                    let (next, refusal) = match timeout_at(until, call(self.client(at))).await {
                        Ok(Ok(answer)) => return Ok(answer.into_inner()),
                        Ok(Err(status)) => (after(&status), from_status(&status, place)),
                        Err(_) => (Next::Again { sent: true }, self.silent(at, place)),
                    };
                    if next == Next::Give {
                        return Err(refusal);
                    }
                    sent |= next == Next::Again { sent: true };
                    self.look_again();
                    self.next = at + 1;
                    refusal
                }
            };
            if Instant::now() + backoff + LEAST >= deadline || (sent && effect == Effect::Once) {
                return Err(give_up(effect, sent, place, failure));
            }
            sleep(backoff).await;
            backoff = LONGEST_BACKOFF.min(backoff * 2);
        }
    }

    /// The state of the cluster, even from a manager that is not up to date.
    pub(crate) async fn status(&mut self) -> Result<ClusterStatus, Refusal> {
        let request = GetClusterStatusRequest {};
        self.ask("cluster status", request, Control::get_cluster_status)
            .await
    }

    /// What each manager that is known says of the cluster, or why it says nothing.
    pub(crate) async fn each_status(&mut self) -> Result<Vec<Answered>, Refusal> {
        // Who is known is what a manager said last.
        let members = self.status().await?.members;
        let mut all = Vec::new();
        for (at, endpoint) in self.endpoints.iter().enumerate() {
            let status = self.probe(at).await.map_err(|status| chain(&status));
            // Behind a socket only the answer says who it is.
            let member = members.iter().find(|it| match &status {
                Ok(status) => it.node_id == status.node_id,
                Err(_) => it.address == endpoint.address,
            });
            let who = member.map_or(&endpoint.address, |it| &it.name).clone();
            all.push(Answered { who, status });
        }
        for who in members.into_iter().map(|it| it.name) {
            if all.iter().all(|it| it.who != who) {
                let status = Err("this connection does not reach it".to_owned());
                all.push(Answered { who, status });
            }
        }
        Ok(all)
    }

    /// Looks for a manager anew with the next call, as a new command does.
    pub(crate) fn look_again(&mut self) {
        if self.context.is_some() {
            self.chosen = None;
        }
    }

    fn client(&self, at: usize) -> Control {
        ControlClient::new(self.endpoints[at].channel.clone())
            .max_decoding_message_size(limits::MESSAGE_BYTES)
            .max_encoding_message_size(limits::MESSAGE_BYTES)
    }

    /// Asks one manager for its status, once and briefly.
    async fn probe(&self, at: usize) -> Result<ClusterStatus, Status> {
        let mut control = self.client(at);
        let answer = timeout(PROBE, control.get_cluster_status(GetClusterStatusRequest {})).await;
        let late = |_| Status::deadline_exceeded(format!("no answer within {} s", PROBE.as_secs()));
        Ok(answer.map_err(late)??.into_inner())
    }

    fn silent(&self, at: usize, place: &str) -> Refusal {
        let reason = format!("{} did not answer in time", self.endpoints[at].address);
        let help = "'bulkhead cluster status' shows who is up";
        Refusal::new(Code::Unreachable, place, reason, help)
    }

    fn addresses(&self) -> Vec<String> {
        self.endpoints.iter().map(|it| it.address.clone()).collect()
    }

    /// The manager that answered before; else the first fresh one, else one that answers at all.
    async fn choose(&mut self) -> Result<usize, Refusal> {
        if let Some(at) = self.chosen {
            return Ok(at);
        }
        match self.look().await {
            Err(refusal) if self.came_back(&refusal).await => self.look().await,
            found => found,
        }
    }

    /// Where the certificate was turned away, its root may have been rotated away: speaks with the newer one that another
    /// command got meanwhile, or comes back by the operator's key.
    async fn came_back(&mut self, refusal: &Refusal) -> bool {
        let Some(context) = self.context.clone() else {
            return false;
        };
        // Either side may be the one that does not know the other's root any more.
        let signs = ["fatal alert", "rotated away", "UnknownIssuer"];
        let turned_away = signs.iter().any(|sign| refusal.reason().contains(sign));
        let on_disk = context.identity().map(|it| it.current().certificate.key_id());
        let is_renewed =
            on_disk.ok() != self.key || (turned_away && come_back_by_key(&context, &self.addresses()).await);
        is_renewed && Self::through(context).map(|again| *self = again).is_ok()
    }

    async fn look(&mut self) -> Result<usize, Refusal> {
        let count = self.endpoints.len();
        let (mut stale, mut reasons) = (None, Vec::new());
        for at in (0..count).map(|step| (self.next + step) % count) {
            let address = &self.endpoints[at].address;
            match self.probe(at).await {
                Ok(status) if status.stale => stale = stale.or(Some(at)),
                Ok(status) => return self.settle(at, &status).await,
                // Being turned away is an answer, and no other manager would say otherwise.
                Err(status) if after(&status) == Next::Give => return Err(from_status(&status, address)),
                Err(status) => reasons.push(format!("{address}: {}", chain(&status))),
            }
        }
        if let Some(at) = stale {
            self.chosen = Some(at);
            return Ok(at);
        }
        let reason = if reasons.is_empty() {
            "the context lists no manager".to_owned()
        } else {
            reasons.join("; ")
        };
        if is_about_time(&reason)
            && let Some(refusal) = Box::pin(self.clocks_differ(&reason)).await
        {
            return Err(refusal);
        }
        let help = match reason.contains("UnknownIssuer") {
            true => {
                "the managers present a root certificate that this context does not know: it was rotated away as compromised, or more \
                 than once, or they are of another cluster; become an operator again with a ticket"
            }
            false => "check that the managers run and that their ports can be reached from here",
        };
        Err(Refusal::new(Code::Unreachable, "managers", reason, help))
    }

    /// A certificate was not believed for its time: where the clocks are apart, that is why.
    async fn clocks_differ(&self, reason: &str) -> Option<Refusal> {
        for endpoint in self.endpoints.iter().filter(|_| self.context.is_some()) {
            let asked = text::now_ms();
            if let Ok(Ok(theirs)) = timeout(PROBE, tls::ask_clock(&endpoint.address)).await {
                let ours = asked.midpoint(text::now_ms());
                return clocks_apart(ours, theirs, &endpoint.address, reason);
            }
        }
        None
    }

    /// Chooses a fresh manager. The context remembers it and the other managers, and follows a rotation of the root.
    async fn settle(&mut self, at: usize, status: &ClusterStatus) -> Result<usize, Refusal> {
        self.chosen = Some(at);
        let Some(context) = self.context.clone() else {
            return Ok(at);
        };
        let members: Vec<String> = status.members.iter().map(|it| it.address.clone()).collect();
        if let Some(list) = reorder(&self.addresses(), at, &members) {
            // Only a shortcut: without it the next command looks for a manager as this one did.
            let _ = context.keep_managers(&list);
        }
        let Endpoint { address, channel } = self.endpoints[at].clone();
        if follow(&context, channel, status).await {
            // From here on with the new certificate, to the same manager.
            *self = Self::through(context)?;
            self.chosen = self.endpoints.iter().position(|it| it.address == address);
        }
        Ok(self.chosen.unwrap_or(0))
    }
}

/// The answer of a program behind its socket, to a request that must not be sent twice. `help` says how to see what came of it.
pub(crate) async fn answer<T>(
    place: &str,
    within: Duration,
    help: &str,
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, Refusal> {
    match timeout(within, call).await {
        Ok(Ok(answer)) => Ok(answer.into_inner()),
        Ok(Err(status)) => Err(from_status(&status, place)),
        Err(_) => {
            let reason = format!("no answer within {} s", within.as_secs());
            Err(Refusal::new(Code::OutcomeUnknown, place, reason, help))
        }
    }
}

/// How to see what became of a manager that did not answer.
pub(crate) const READ_LOG: &str = "read the manager's log; 'bulkhead health --socket' shows its state";

/// The request for all objects that people call by this noun.
pub(crate) fn listing_of(what: KindOfObject) -> ListRequest {
    ListRequest {
        operators: what == OPERATOR,
        ..ListRequest::of(what.kind)
    }
}

/// What a list is about, for a refusal.
fn place(request: &ListRequest) -> String {
    let noun = about(request.kind(), request.operators).map_or("object", |it| it.noun);
    match (&*request.selector, &*request.service, &*request.node) {
        ("", "", "") => plural(noun),
        ("", "", node) => format!("node {node}"),
        ("", service, _) => format!("service {service}"),
        (selector, ..) => format!("{noun} {selector}"),
    }
}

/// Removes what has this id. Never a name: a manager that stood still may handle a request long after it was sent to another
/// one, and would remove what is newer under that name.
pub(crate) fn removal(kind: Kind, id: &[u8]) -> RemoveRequest {
    RemoveRequest {
        request_id: text::new_id().to_vec(),
        kind: kind.into(),
        selector: text::id(id),
        ..Default::default()
    }
}

/// Whether a connection failed because a certificate is not yet, or no more, valid by one side's clock.
fn is_about_time(reason: &str) -> bool {
    let words = reason.to_lowercase();
    words.contains("expired") || words.contains("not valid yet")
}

/// Names both clocks where they are too far apart to agree about certificates.
fn clocks_apart(ours: i64, theirs: i64, address: &str, reason: &str) -> Option<Refusal> {
    let apart = Duration::from_millis(ours.abs_diff(theirs));
    if apart <= limits::CLOCK_SKEW {
        return None;
    }
    let ours = text::date(ours);
    let theirs = text::date(theirs);
    let apart = text::rough(apart);
    let reason = format!(
        "this machine's clock says {ours}, the one at {address} says {theirs}: they are {apart} apart; {reason}"
    );
    let help =
        "set both clocks, best by NTP, and try again; 'bulkhead node ls' shows the clocks of all nodes";
    Some(Refusal::new(Code::ClockSkew, "managers", reason, help))
}

/// What to do after a failed try.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Next {
    /// The answer stands.
    Give,
    /// Try again; `sent`: this try may have had its effect.
    Again { sent: bool },
}

fn after(status: &Status) -> Next {
    use tonic::Code as Grpc;
    if let Some(code) = bulkhead_proto::refusal::code(status) {
        return match code {
            // It is not the manager that is not ready, but what the request is about: only somebody's doing changes that.
            Code::NotReady if status.code() == Grpc::FailedPrecondition => Next::Give,
            Code::NoQuorum | Code::NotReady | Code::Busy => Next::Again { sent: false },
            Code::OutcomeUnknown => Next::Again { sent: true },
            _ => Next::Give,
        };
    }
    match DialError::of(status).map(|error| &error.why) {
        None => {}
        Some(Refused::Io(_)) => return Next::Again { sent: false },
        Some(_) => return Next::Give,
    }
    let sent = !causes(status).any(|cause| cause.is::<tonic::ConnectError>());
    match status.code() {
        Grpc::Unavailable => Next::Again { sent },
        Grpc::DeadlineExceeded => Next::Again { sent: true },
        // With a source it was the transport that failed; without, the manager said so itself.
        Grpc::Unknown | Grpc::Cancelled | Grpc::Internal if status.source().is_some() => Next::Again { sent },
        _ => Next::Give,
    }
}

fn causes(status: &Status) -> impl Iterator<Item = &(dyn Error + 'static)> {
    std::iter::successors(status.source(), |&cause| cause.source())
}

/// The innermost cause, which says what went wrong; the layers around it only repeat that something did.
fn chain(status: &Status) -> String {
    let innermost = causes(status).last();
    innermost.map_or_else(|| status.message().to_owned(), ToString::to_string)
}

fn give_up(effect: Effect, sent: bool, place: &str, last: Refusal) -> Refusal {
    if effect == Effect::Read || !sent {
        return last;
    }
    let reason = format!("the change was sent, and no answer came: {}", last.reason());
    let help = "it may have been made; look with 'ls' or 'inspect' before you try again";
    Refusal::new(Code::OutcomeUnknown, place, reason, help)
}

#[cfg(test)]
mod tests {
    use super::*;
    use bulkhead_proto::CODE_KEY;

    fn coded(code: Code) -> Status {
        with_code(Status::unavailable("x"), code)
    }

    fn with_code(mut status: Status, code: Code) -> Status {
        status
            .metadata_mut()
            .insert(CODE_KEY, code.as_str().parse().expect("ASCII"));
        status
    }

    #[test]
    fn only_what_may_pass_is_tried_again() {
        let connect = tonic::ConnectError("refused".into());
        let refused = Status::from_error(Box::new(connect));
        let cases = [
            (refused, Next::Again { sent: false }),
            (Status::unavailable("gone"), Next::Again { sent: true }),
            (Status::deadline_exceeded("late"), Next::Again { sent: true }),
            (Status::permission_denied("no"), Next::Give),
            (Status::internal("bug"), Next::Give),
            (Status::not_found("no"), Next::Give),
            (coded(Code::NoQuorum), Next::Again { sent: false }),
            (coded(Code::NotReady), Next::Again { sent: false }),
            (
                with_code(Status::failed_precondition("the node is down"), Code::NotReady),
                Next::Give,
            ),
            (coded(Code::OutcomeUnknown), Next::Again { sent: true }),
            (coded(Code::StorageFull), Next::Give),
        ];
        for (status, want) in cases {
            assert_eq!(after(&status), want, "{status:?}");
        }
    }

    #[test]
    fn a_certificate_refused_for_its_time_names_both_clocks_where_they_differ() {
        let expired = "m1: invalid peer certificate: certificate expired: verification time 1 (UNIX)";
        for (reason, about) in [
            (expired, true),
            ("received fatal alert: CertificateExpired", true),
            (
                "invalid peer certificate: certificate not valid yet: verification time 1",
                true,
            ),
            ("invalid peer certificate: UnknownIssuer", false),
            ("no answer within 1 s", false),
        ] {
            assert_eq!(is_about_time(reason), about, "{reason}");
        }
        assert_eq!(clocks_apart(30_000, 0, "m1", expired), None);
        let refusal = clocks_apart(1_000, 7_201_000, "m1", expired).expect("apart");
        assert_eq!(refusal.code(), Code::ClockSkew);
        for part in [
            "1970-01-01T00:00:01Z",
            "m1 says 1970-01-01T02:00:01Z",
            "2h apart",
            expired,
        ] {
            assert!(refusal.reason().contains(part), "{refusal}");
        }
    }

    #[test]
    fn only_a_change_that_was_sent_is_unknown() {
        let last = || Refusal::new(Code::NoQuorum, "x", "no leader", "wait");
        assert_eq!(
            give_up(Effect::Change, true, "x", last()).code(),
            Code::OutcomeUnknown
        );
        assert_eq!(give_up(Effect::Change, false, "x", last()).code(), Code::NoQuorum);
        assert_eq!(give_up(Effect::Read, true, "x", last()).code(), Code::NoQuorum);
        assert_eq!(
            give_up(Effect::Once, true, "x", last()).code(),
            Code::OutcomeUnknown
        );
    }
}
