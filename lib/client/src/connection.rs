//! The connection to a cluster. It finds a responsive manager, and retries requests when that is safe.
//!
//! Every change carries client-generated IDs, which make it idempotent, so it can be retried across a broken
//! connection or an election. If there is still no response, the outcome is reported as unknown, never as
//! failed.
//!
//! A change that gets no response although the cluster is healthy is sent again with more time. The managers recognize its
//! request ID, and respond with the outcome of the attempt that they have applied.

mod daemon_query;
mod renewal;

use std::error::Error;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bulkhead_platform::backoff::BackoffPolicy;
use bulkhead_proto::object::{IntoObject as _, ObjectKindInfo, StateObject, kind_info, plural};
use bulkhead_proto::permission::UserAccess;
use bulkhead_proto::wire::control_client::ControlClient;
use bulkhead_proto::wire::local_client::LocalClient;
use bulkhead_proto::wire::{
    ClusterStatus, CreateRequest, GetClusterStatusRequest, GetCurrentUserRequest, Kind, ListItem,
    ListRequest, RemoveRequest,
};
use bulkhead_proto::{Code, Exit, limits};
use futures::StreamExt as _;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tonic::transport::Channel;
use tonic::{Response, Status};

use bulkhead_identity::tls::{self, ExpectedServerIdentity};
use bulkhead_platform::unix_socket::{self, DialError, SocketError};

use crate::context::reorder;
use crate::credential::ClientCredential;
use crate::error::{ClientError, ResultExt as _, from_status};
use crate::text;

/// Timeout of a status probe. A manager that does not respond in time is skipped. Connecting and probing
/// take three round trips, and a lost packet adds a second.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// Time after which the client also tries the next manager in parallel, so that an unresponsive manager delays a
/// command only briefly.
const NEXT_PROBE_DELAY: Duration = Duration::from_millis(250);
/// Timeout of one attempt of an ordinary request.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for a request, including all retries. It is much longer than a Raft election, but short enough for
/// an interactive user.
const TOTAL_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeouts of the attempts that follow an unanswered change, if an up-to-date manager is reachable. They are not limited
/// by the total timeout. The last one is enough for the largest secret at 4 KiB/s.
const RESEND_TIMEOUTS: [Duration; 2] = [Duration::from_secs(30), Duration::from_secs(130)];
const RETRY_BACKOFF: BackoffPolicy = BackoffPolicy {
    initial: Duration::from_millis(50),
    max: Duration::from_millis(800),
};
/// Minimum time that must remain before the deadline for a retry to start. If the deadline interrupts a
/// request, the client cannot know whether the request was applied.
const MIN_ATTEMPT_TIME: Duration = Duration::from_secs(1);
/// The time for which the client retries after a manager has denied its credential. The manager may not have
/// applied a login that has just succeeded.
const DENIAL_RETRY_TIME: Duration = Duration::from_millis(500);
/// Timeout for renewing a certificate, so that an unresponsive manager does not use up the timeout of the
/// whole request.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(5);

const ADDRESS_HINT: &str = "correct the context's list of managers, or log in again";

/// The client of one manager's control service.
pub type Control = ControlClient<Channel>;

/// The timeouts of a request.
#[derive(Debug, Clone, Copy)]
pub struct RequestTimeouts {
    /// The timeout of one attempt.
    pub attempt: Duration,
    /// The timeout across all attempts.
    pub total: Duration,
}

impl Default for RequestTimeouts {
    fn default() -> Self {
        Self {
            attempt: ATTEMPT_TIMEOUT,
            total: TOTAL_TIMEOUT,
        }
    }
}

impl RequestTimeouts {
    /// Timeouts for requests in which a manager may contact an external certificate signer. A root CA rotation contacts
    /// the signer twice.
    pub const SIGNING: Self = Self {
        attempt: ATTEMPT_TIMEOUT.saturating_add(limits::SIGNER_REQUEST_TIMEOUT.saturating_mul(2)),
        total: TOTAL_TIMEOUT.saturating_add(limits::SIGNER_REQUEST_TIMEOUT.saturating_mul(2)),
    };

    /// Timeouts for blob transfers, in which a single attempt may take long.
    pub const BLOBS: Self = Self {
        attempt: Duration::from_secs(600),
        total: Duration::from_secs(600),
    };
}

/// The address of one manager, and a channel that connects lazily.
#[derive(Debug, Clone)]
struct ManagerEndpoint {
    address: String,
    channel: Channel,
}

/// The side effects of a request, which determine whether it can be retried.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequestSideEffect {
    /// The request changes nothing.
    Read,
    /// An idempotent request that changes the cluster. It may have been applied even if no response arrived.
    Change,
    /// A request that makes a change and is not idempotent. The client does not retry it if an earlier attempt
    /// may have reached the server.
    Once,
}

/// The result of a status request to one manager.
#[derive(Debug)]
pub struct ManagerStatusResult {
    /// The manager's name, or its address if the name is unknown.
    pub who: String,
    /// The status, or the error message.
    pub status: Result<ClusterStatus, String>,
}

/// A connection to the managers of one cluster, or to the local socket of one daemon. Clones share the channels.
#[derive(Debug, Clone)]
pub struct ApiConnection {
    endpoints: Vec<ManagerEndpoint>,
    /// Index of the manager endpoint that requests are sent to, or `None` if none has been selected yet.
    chosen: Option<usize>,
    /// Whether the chosen manager was up to date when it was selected, so that the cluster had a quorum.
    is_chosen_current: bool,
    /// Index of the endpoint to try first the next time that a manager must be selected.
    next: usize,
    /// The user's credential. `None` if the client is connected to a local Unix socket instead.
    credential: Option<Arc<ClientCredential>>,
}

impl ApiConnection {
    /// Connects to the cluster of a credential.
    pub fn with_credential(credential: Arc<ClientCredential>) -> Result<Self, ClientError> {
        Ok(Self {
            endpoints: endpoints(&credential, credential.managers()?)?,
            chosen: None,
            is_chosen_current: false,
            next: 0,
            credential: Some(credential),
        })
    }

    /// Connects to the local socket of a daemon.
    pub fn to_socket(path: &Path) -> Self {
        let endpoint = ManagerEndpoint {
            address: path.display().to_string(),
            channel: unix_socket::connect(path),
        };
        Self {
            endpoints: vec![endpoint],
            chosen: Some(0),
            is_chosen_current: false,
            next: 0,
            credential: None,
        }
    }

    /// Returns the user's credential, or `None` for a local socket.
    pub fn credential(&self) -> Option<Arc<ClientCredential>> {
        self.credential.clone()
    }

    /// Returns a client for the local API of the daemon at the socket.
    pub fn local(&self) -> LocalClient<Channel> {
        LocalClient::new(self.endpoints[0].channel.clone())
    }

    /// Sends a read-only request. `subject` names the object in error messages.
    pub async fn query<Q: Clone, R>(
        &mut self,
        subject: &str,
        request: Q,
        method: impl AsyncFn(&mut Control, Q) -> Result<Response<R>, Status>,
    ) -> Result<R, ClientError> {
        let call = async |mut control| method(&mut control, request.clone()).await;
        self.call(RequestSideEffect::Read, RequestTimeouts::default(), subject, call)
            .await
    }

    /// Fetches all pages of a list.
    pub async fn list(&mut self, mut request: ListRequest) -> Result<Vec<ListItem>, ClientError> {
        let subject = list_subject(&request);
        let mut all = Vec::new();
        loop {
            let page = self
                .query(&subject, request.clone(), Control::list_objects)
                .await?;
            all.extend(page.objects);
            if page.next.is_empty() {
                return Ok(all);
            }
            request.after = page.next;
        }
    }

    /// Lists all objects of one kind, such as all services. The results omit the status information that
    /// managers compute for list responses.
    pub async fn all<T: StateObject>(&mut self) -> Result<Vec<T>, ClientError> {
        let all = self.list(ListRequest::of(T::KIND)).await?;
        Ok(all.iter().filter_map(|listed| listed.of().cloned()).collect())
    }

    /// Fetches the object of the given kind whose name or ID is `selector`.
    pub async fn one(&mut self, kind_info: ObjectKindInfo, selector: &str) -> Result<ListItem, ClientError> {
        let request = ListRequest {
            selector: selector.to_owned(),
            ..ListRequest::of(kind_info.kind)
        };
        let subject = list_subject(&request);
        let found = self.list(request).await?.into_iter().next();
        found.ok_or_else(|| {
            let help = format!("run 'bulkhead {}' to list them", kind_info.list_command);
            let reason = "no object has this name, ID or ID prefix";
            ClientError::new(Code::NotFound, subject, reason, help)
        })
    }

    /// Fetches the stored object with the name or ID `selector`, without the status that managers compute for lists.
    pub async fn get<T: StateObject + Default>(&mut self, selector: &str) -> Result<T, ClientError> {
        let found = self.one(T::ABOUT, selector).await?;
        Ok(found.of().cloned().unwrap_or_default())
    }

    /// Creates a cluster object that the manager stores without modification, and returns the object's ID.
    pub async fn create<T: StateObject>(&mut self, object: T) -> Result<Vec<u8>, ClientError> {
        let subject = format!("{} {}", T::ABOUT.noun, object.name().unwrap_or_default());
        let request = CreateRequest {
            request_id: text::new_id().to_vec(),
            object: Some(object.into_object()),
        };
        let response = self.change(&subject, request, Control::create_object).await?;
        Ok(response.id)
    }

    /// Removes an object.
    pub async fn remove(&mut self, subject: &str, request: RemoveRequest) -> Result<(), ClientError> {
        let removed = self.change(subject, request, Control::remove_object);
        removed.await.map(drop)
    }

    /// Sends an idempotent change. Every attempt sends the same request, including its IDs.
    pub async fn change<Q: Clone, R>(
        &mut self,
        subject: &str,
        request: Q,
        method: impl AsyncFn(&mut Control, Q) -> Result<Response<R>, Status>,
    ) -> Result<R, ClientError> {
        self.change_within(RequestTimeouts::default(), subject, request, method)
            .await
    }

    /// Like [`ApiConnection::change`], with custom timeouts.
    pub async fn change_within<Q: Clone, R>(
        &mut self,
        timeouts: RequestTimeouts,
        subject: &str,
        request: Q,
        method: impl AsyncFn(&mut Control, Q) -> Result<Response<R>, Status>,
    ) -> Result<R, ClientError> {
        let call = async |mut control| method(&mut control, request.clone()).await;
        self.call(RequestSideEffect::Change, timeouts, subject, call)
            .await
    }

    /// Sends a request, retrying until it succeeds, fails permanently or times out.
    pub async fn call<R>(
        &mut self,
        effect: RequestSideEffect,
        timeouts: RequestTimeouts,
        subject: &str,
        call: impl AsyncFn(Control) -> Result<Response<R>, Status>,
    ) -> Result<R, ClientError> {
        let started = Instant::now();
        let deadline = started + timeouts.total;
        let mut backoff = RETRY_BACKOFF.start();
        let mut sent = false;
        let mut resend_timeouts = RESEND_TIMEOUTS.into_iter();
        let mut resend_timeout: Option<Duration> = None;
        loop {
            let failure = match self.choose().await {
                Err(error) => error,
                Ok(at) => {
                    let (control, until) = match resend_timeout.take().filter(|_| self.is_chosen_current) {
                        Some(limit) => (
                            self.patient_client(at, limit)?,
                            Instant::now() + limit.max(timeouts.attempt),
                        ),
                        None => (self.client(at), deadline.min(Instant::now() + timeouts.attempt)),
                    };
                    let (next, is_unanswered, error) = match timeout_at(until, call(control)).await {
                        Ok(Ok(response)) => return Ok(response.into_inner()),
                        Ok(Err(status)) => (
                            retry_decision(&status),
                            status.source().is_some(),
                            from_status(&status, subject),
                        ),
                        Err(_) => (
                            RetryDecision::Retry { sent: true },
                            true,
                            self.timeout_error(at, subject),
                        ),
                    };
                    if next == RetryDecision::Fail {
                        return Err(error);
                    }
                    let was_sent = next == RetryDecision::Retry { sent: true };
                    sent |= was_sent;
                    self.reset_endpoint();
                    self.next = at + 1;
                    if was_sent
                        && is_unanswered
                        && effect == RequestSideEffect::Change
                        && self.is_chosen_current
                    {
                        resend_timeout = resend_timeouts.next();
                        if resend_timeout.is_some() {
                            self.replace_channel(at)?;
                            continue;
                        }
                    }
                    error
                }
            };
            let delay = backoff.next_delay();
            if Instant::now() + delay + MIN_ATTEMPT_TIME >= deadline
                || (sent && effect == RequestSideEffect::Once)
                || (failure.exit() == Exit::Denied && started.elapsed() >= DENIAL_RETRY_TIME)
            {
                return Err(give_up(effect, sent, subject, failure));
            }
            sleep(delay).await;
        }
    }

    /// Returns the cluster status, even if the manager that responds is not up to date.
    pub async fn status(&mut self) -> Result<ClusterStatus, ClientError> {
        let request = GetClusterStatusRequest {};
        self.query("cluster status", request, Control::get_cluster_status)
            .await
    }

    /// Returns the name and the roles of the current user.
    pub async fn access(&mut self) -> Result<UserAccess, ClientError> {
        let user = self
            .query(
                "current user",
                GetCurrentUserRequest {},
                Control::get_current_user,
            )
            .await?;
        Ok(UserAccess::new(&user.name, &user.bindings))
    }

    /// Requests the cluster status from each known manager.
    pub async fn each_status(&mut self) -> Result<Vec<ManagerStatusResult>, ClientError> {
        // The list of managers comes from the latest status.
        let members = self.status().await?.members;
        let mut all = Vec::new();
        let statuses = join_all((0..self.endpoints.len()).map(|at| self.probe(at))).await;
        for (status, endpoint) in statuses.into_iter().zip(&self.endpoints) {
            let status = status.map_err(|status| root_cause(&status));
            // For a local socket, only the response identifies the manager.
            let member = members.iter().find(|member| match &status {
                Ok(status) => member.node_id == status.node_id,
                Err(_) => member.address == endpoint.address,
            });
            let who = member.map_or(&endpoint.address, |member| &member.name).clone();
            all.push(ManagerStatusResult { who, status });
        }
        for who in members.into_iter().map(|member| member.name) {
            if all.iter().all(|result| result.who != who) {
                let status = Err("the manager is not reachable through this connection".to_owned());
                all.push(ManagerStatusResult { who, status });
            }
        }
        Ok(all)
    }

    /// Selects a manager as a new command would, and returns a client for it, whose requests are not retried. It uses the
    /// current certificate and the latest addresses of the managers.
    pub async fn connect_to_any(&self) -> Result<Control, ClientError> {
        let client = async |control| Ok(Response::new(control));
        self.reopen()?
            .call(
                RequestSideEffect::Read,
                RequestTimeouts::default(),
                "managers",
                client,
            )
            .await
    }

    /// Returns a new connection to the same cluster, with the current certificate and the latest addresses of the managers.
    pub fn reopen(&self) -> Result<Self, ClientError> {
        self.credential()
            .map_or_else(|| Ok(self.clone()), Self::with_credential)
    }

    /// Makes the next request select a manager again, as a new command would.
    pub fn reset_endpoint(&mut self) {
        if self.credential.is_some() {
            self.chosen = None;
        }
    }

    fn client(&self, at: usize) -> Control {
        control(self.endpoints[at].channel.clone())
    }

    /// Abandons the connection to a manager, which may still be busy sending an earlier attempt.
    fn replace_channel(&mut self, at: usize) -> Result<(), ClientError> {
        if let Some(credential) = &self.credential {
            self.endpoints[at].channel = channel(credential, &self.endpoints[at].address)?;
        }
        Ok(())
    }

    /// Returns a client on a new connection, which stays open while a request takes up to `limit` to send.
    fn patient_client(&self, at: usize, limit: Duration) -> Result<Control, ClientError> {
        let Some(credential) = &self.credential else {
            return Ok(self.client(at));
        };
        let address = &self.endpoints[at].address;
        let channel = tls::channel_with_ping_timeout(
            credential.identity(),
            address,
            ExpectedServerIdentity::AnyManager,
            limit,
        );
        Ok(control(channel.or_error(
            Code::Unreachable,
            address,
            ADDRESS_HINT,
        )?))
    }

    /// Requests one manager's status, with a short timeout and no retry.
    async fn probe(&self, at: usize) -> Result<ClusterStatus, Status> {
        let mut control = self.client(at);
        let response = timeout(
            PROBE_TIMEOUT,
            control.get_cluster_status(GetClusterStatusRequest {}),
        )
        .await;
        let timed_out =
            |_| Status::deadline_exceeded(format!("no response within {} s", PROBE_TIMEOUT.as_secs()));
        Ok(response.map_err(timed_out)??.into_inner())
    }

    fn timeout_error(&self, at: usize, subject: &str) -> ClientError {
        let reason = format!("{} did not respond in time", self.endpoints[at].address);
        let help = "run 'bulkhead status' to see which managers are reachable";
        ClientError::new(Code::Unreachable, subject, reason, help)
    }

    /// Returns the managers' addresses.
    pub fn addresses(&self) -> Vec<String> {
        self.endpoints
            .iter()
            .map(|endpoint| endpoint.address.clone())
            .collect()
    }

    /// Returns the index of the manager that requests are sent to. If none is selected yet, selects the first
    /// manager whose state is up to date. If there is no such manager, selects one whose state may be
    /// outdated.
    async fn choose(&mut self) -> Result<usize, ClientError> {
        if let Some(at) = self.chosen {
            return Ok(at);
        }
        let mut results = self.probe_in_turn().await;
        let candidates = renewal::managers_to_ask(&results).into_iter();
        let addresses = Vec::from_iter(candidates.map(|at| self.endpoints[at].address.clone()));
        if !addresses.is_empty() && self.renew(addresses).await? {
            results = self.probe_in_turn().await;
        }
        self.find_manager(results).await
    }

    /// Renews the user's certificate through one of the managers at `addresses`, and reconnects with it.
    /// Returns whether the certificate was renewed.
    async fn renew(&mut self, addresses: Vec<String>) -> Result<bool, ClientError> {
        let Some(credential) = self.credential.clone() else {
            return Ok(false);
        };
        let is_renewed = timeout(RENEWAL_TIMEOUT, credential.renew(&addresses))
            .await
            .unwrap_or(Ok(false))?;
        if is_renewed {
            self.endpoints = endpoints(&credential, self.addresses())?;
        }
        Ok(is_renewed)
    }

    /// Requests the status of the managers one after another, and returns the results in the order of their
    /// arrival. Stops at the first manager whose state is up to date or that denies the request.
    async fn probe_in_turn(&self) -> Vec<(usize, Result<ClusterStatus, Status>)> {
        let count = self.endpoints.len();
        let mut untried = (0..count).map(|step| (self.next + step) % count);
        let (mut probes, mut results) = (FuturesUnordered::new(), Vec::new());
        loop {
            probes.extend(untried.next().map(|at| async move { (at, self.probe(at).await) }));
            match timeout(NEXT_PROBE_DELAY, probes.next()).await {
                Err(_elapsed) => {}
                Ok(None) => return results,
                Ok(Some((at, result))) => {
                    let is_final = match &result {
                        Ok(status) => !status.stale,
                        Err(status) => retry_decision(status) == RetryDecision::Fail,
                    };
                    results.push((at, result));
                    if is_final {
                        return results;
                    }
                }
            }
        }
    }

    /// Selects a manager from the responses to the status requests, or returns an error that explains why
    /// none is usable.
    async fn find_manager(
        &mut self,
        results: Vec<(usize, Result<ClusterStatus, Status>)>,
    ) -> Result<usize, ClientError> {
        let (mut stale, mut reasons) = (None, Vec::new());
        for (at, result) in results {
            let address = &self.endpoints[at].address;
            match result {
                Ok(status) if status.stale => stale = stale.or(Some(at)),
                Ok(status) => return Ok(self.select_manager(at, &status).await),
                // A denial is final: every other manager would respond the same way.
                Err(status) if retry_decision(&status) == RetryDecision::Fail => {
                    return Err(from_status(&status, address));
                }
                Err(status) => reasons.push(format!("{address}: {}", root_cause(&status))),
            }
        }
        if let Some(at) = stale {
            (self.chosen, self.is_chosen_current) = (Some(at), false);
            return Ok(at);
        }
        let reason = if reasons.is_empty() {
            "the context contains no manager address".to_owned()
        } else {
            reasons.join("; ")
        };
        if is_validity_error(&reason)
            && let Some(error) = Box::pin(self.diagnose_clock_skew(&reason)).await
        {
            return Err(error);
        }
        let help = "check that the managers are running and that their ports are reachable from this machine; if their \
             addresses have changed, run 'bulkhead context update NAME --manager ADDRESS'";
        Err(ClientError::new(Code::Unreachable, "managers", reason, help))
    }

    /// Returns a clock skew error if skew explains why a certificate failed its validity check.
    async fn diagnose_clock_skew(&self, reason: &str) -> Option<ClientError> {
        for endpoint in self.endpoints.iter().filter(|_| self.credential.is_some()) {
            let sent_at = text::now_ms();
            if let Ok(Ok(theirs)) = timeout(PROBE_TIMEOUT, tls::fetch_clock(&endpoint.address)).await {
                let ours = sent_at.midpoint(text::now_ms());
                return clock_skew_error(ours, theirs, &endpoint.address, reason);
            }
        }
        None
    }

    /// Selects an up-to-date manager, saves the managers' addresses, and renews the certificate if that is due.
    async fn select_manager(&mut self, at: usize, status: &ClusterStatus) -> usize {
        (self.chosen, self.is_chosen_current) = (Some(at), true);
        let Some(credential) = self.credential.clone() else {
            return at;
        };
        let members = Vec::from_iter(status.members.iter().map(|member| member.address.clone()));
        if let Some(list) = reorder(&self.addresses(), at, &members) {
            credential.cache_managers(&list);
        }
        if credential.review(status) {
            let address = self.endpoints[at].address.clone();
            // The current certificate still works, and the next command tries again.
            let _ = self.renew(vec![address]).await;
        }
        at
    }
}

/// Returns a channel to the manager at `address` (`HOST:PORT`), for a caller that needs single attempts at that manager. It
/// connects on first use, with the user's certificate at that time, and neither retries nor fails over.
pub fn channel(credential: &ClientCredential, address: &str) -> Result<Channel, ClientError> {
    let channel = tls::channel(credential.identity(), address, ExpectedServerIdentity::AnyManager);
    channel.or_error(Code::Unreachable, address, ADDRESS_HINT)
}

/// Returns a client of the control service on `channel`, with the API's limits on the size of messages.
pub fn control(channel: Channel) -> Control {
    ControlClient::new(channel)
        .max_decoding_message_size(limits::MAX_MESSAGE_BYTES)
        .max_encoding_message_size(limits::MAX_MESSAGE_BYTES)
}

/// Returns a gRPC channel for each manager address. The channels connect on first use, with the user's
/// current certificate.
fn endpoints(
    credential: &ClientCredential,
    addresses: Vec<String>,
) -> Result<Vec<ManagerEndpoint>, ClientError> {
    let endpoint = |address: String| {
        let channel = channel(credential, &address)?;
        Ok(ManagerEndpoint { address, channel })
    };
    addresses.into_iter().map(endpoint).collect()
}

/// Awaits a daemon's response to a request that must not be sent twice. `help` explains how to check the
/// outcome after a timeout.
pub async fn call_once<T>(
    subject: &str,
    within: Duration,
    help: &str,
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, ClientError> {
    match timeout(within, call).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) => Err(from_status(&status, subject)),
        Err(_) => {
            let reason = format!("no response within {} s", within.as_secs());
            Err(ClientError::new(Code::OutcomeUnknown, subject, reason, help))
        }
    }
}

/// The hint shown to the user when a manager did not respond.
pub const READ_LOG_HINT: &str = "see the manager's log; 'bulkhead health --socket' shows its state";

/// Returns the text that names a list request in error messages.
fn list_subject(request: &ListRequest) -> String {
    let noun = kind_info(request.kind()).map_or("object", |kind| kind.noun);
    match (&*request.selector, &*request.service, &*request.node) {
        ("", "", "") => plural(noun),
        ("", "", node) => format!("node {node}"),
        ("", service, _) => format!("service {service}"),
        (selector, ..) => format!("{noun} {selector}"),
    }
}

/// Returns the request that removes an object by ID. Removing by name would be unsafe. A stalled manager
/// could process the request long after another manager has handled a retry, and would then remove a newer
/// object with the same name.
pub fn removal(kind: Kind, id: &[u8]) -> RemoveRequest {
    RemoveRequest {
        request_id: text::new_id().to_vec(),
        kind: kind.into(),
        selector: text::id(id),
        ..Default::default()
    }
}

/// Returns whether a connection failed because a certificate is expired or not yet valid, according to the
/// clock of the client or of the server.
fn is_validity_error(reason: &str) -> bool {
    let words = reason.to_lowercase();
    words.contains("expired") || words.contains("not valid yet")
}

/// Returns an error that shows this machine's clock and the manager's clock, if they differ by more than the
/// allowed clock skew.
fn clock_skew_error(ours: i64, theirs: i64, address: &str, reason: &str) -> Option<ClientError> {
    let apart = Duration::from_millis(ours.abs_diff(theirs));
    if apart <= limits::MAX_CLOCK_SKEW {
        return None;
    }
    let ours = text::date(ours);
    let theirs = text::date(theirs);
    let apart = text::rough_duration(apart);
    let reason = format!(
        "this machine's clock reads {ours} and the clock at {address} reads {theirs}: they are {apart} \
         apart; {reason}"
    );
    let help = "synchronize both clocks, preferably with NTP, and try again; 'bulkhead node ls' shows the clocks \
         of all nodes";
    Some(ClientError::new(Code::ClockSkew, "managers", reason, help))
}

/// Whether to retry a request to a manager after an attempt has failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RetryDecision {
    /// The error is final.
    Fail,
    /// The request can be retried. `sent` is true if the failed attempt may have taken effect.
    Retry { sent: bool },
}

fn retry_decision(status: &Status) -> RetryDecision {
    use tonic::Code as Grpc;
    if let Some(code) = bulkhead_proto::status_error::code(status) {
        return match code {
            // The target object is not ready, not the manager, so a retry would not help.
            Code::NotReady if status.code() == Grpc::FailedPrecondition => RetryDecision::Fail,
            Code::NoQuorum | Code::NotReady | Code::Busy => RetryDecision::Retry { sent: false },
            Code::OutcomeUnknown => RetryDecision::Retry { sent: true },
            _ => RetryDecision::Fail,
        };
    }
    match DialError::of(status).map(|error| &error.why) {
        None => {}
        Some(SocketError::Io(_)) => return RetryDecision::Retry { sent: false },
        Some(_) => return RetryDecision::Fail,
    }
    let sent = !causes(status).any(|cause| cause.is::<tonic::ConnectError>());
    match status.code() {
        Grpc::Unavailable => RetryDecision::Retry { sent },
        Grpc::DeadlineExceeded => RetryDecision::Retry { sent: true },
        // A status with a source is a transport error; one without comes from the manager.
        Grpc::Unknown | Grpc::Cancelled | Grpc::Internal if status.source().is_some() => {
            RetryDecision::Retry { sent }
        }
        _ => RetryDecision::Fail,
    }
}

fn causes(status: &Status) -> impl Iterator<Item = &(dyn Error + 'static)> {
    std::iter::successors(status.source(), |&cause| cause.source())
}

/// Returns the message of the innermost error that caused a gRPC status. The outer errors add no information.
fn root_cause(status: &Status) -> String {
    let innermost = causes(status).last();
    innermost.map_or_else(|| status.message().to_owned(), ToString::to_string)
}

fn give_up(effect: RequestSideEffect, sent: bool, subject: &str, last: ClientError) -> ClientError {
    if effect == RequestSideEffect::Read || !sent {
        return last;
    }
    let reason = format!("the change was sent, but no response arrived: {}", last.reason());
    let help = "the change may have been applied; check with 'ls' or 'inspect' before you try again";
    ClientError::new(Code::OutcomeUnknown, subject, reason, help)
}

/// Prepares a long-lived connection for its next poll, so that it outlives every manager. The next request selects a
/// manager again, which updates the managers' addresses, the root CAs and the certificate.
pub fn follow_managers(connection: &mut ApiConnection) -> Result<(), ClientError> {
    match connection.credential() {
        Some(credential) if credential.managers()? != connection.addresses() => {
            *connection = ApiConnection::with_credential(credential)?;
        }
        _ => connection.reset_endpoint(),
    }
    Ok(())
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
    fn manager_request_is_retried_only_after_transient_errors() {
        let connect = tonic::ConnectError("refused".into());
        let refused = Status::from_error(Box::new(connect));
        let cases = [
            (refused, RetryDecision::Retry { sent: false }),
            (Status::unavailable("gone"), RetryDecision::Retry { sent: true }),
            (
                Status::deadline_exceeded("late"),
                RetryDecision::Retry { sent: true },
            ),
            (Status::permission_denied("no"), RetryDecision::Fail),
            (Status::internal("bug"), RetryDecision::Fail),
            (Status::not_found("no"), RetryDecision::Fail),
            (coded(Code::NoQuorum), RetryDecision::Retry { sent: false }),
            (coded(Code::NotReady), RetryDecision::Retry { sent: false }),
            (
                with_code(Status::failed_precondition("the node is down"), Code::NotReady),
                RetryDecision::Fail,
            ),
            (coded(Code::OutcomeUnknown), RetryDecision::Retry { sent: true }),
            (coded(Code::StorageFull), RetryDecision::Fail),
        ];
        for (status, want) in cases {
            assert_eq!(retry_decision(&status), want, "{status:?}");
        }
    }

    #[test]
    fn certificate_is_renewed_if_a_manager_rejects_it_as_expired_or_from_a_retired_root() {
        for (code, renews) in [
            (Code::CertificateTime, true),
            (Code::NotReady, true),
            (Code::NoQuorum, false),
        ] {
            assert_eq!(
                renewal::may_need_new_certificate(&coded(code)),
                renews,
                "{code:?}"
            );
        }
    }

    #[test]
    fn certificate_validity_error_reports_clock_skew() {
        let expired = "m1: invalid peer certificate: certificate expired: verification time 1 (UNIX)";
        for (reason, about) in [
            (expired, true),
            ("received fatal alert: CertificateExpired", true),
            (
                "invalid peer certificate: certificate not valid yet: verification time 1",
                true,
            ),
            ("invalid peer certificate: UnknownIssuer", false),
            ("no response within 3 s", false),
        ] {
            assert_eq!(is_validity_error(reason), about, "{reason}");
        }
        assert_eq!(clock_skew_error(30_000, 0, "m1", expired), None);
        let error = clock_skew_error(1_000, 7_201_000, "m1", expired).expect("the clocks differ");
        assert_eq!(error.code(), Code::ClockSkew);
        for part in [
            "1970-01-01T00:00:01Z",
            "m1 reads 1970-01-01T02:00:01Z",
            "2h apart",
            expired,
        ] {
            assert!(error.reason().contains(part), "{error}");
        }
    }

    #[test]
    fn cli_reports_an_unknown_outcome_only_for_a_write_that_failed_after_being_sent() {
        let last = || ClientError::new(Code::NoQuorum, "x", "no leader", "wait");
        assert_eq!(
            give_up(RequestSideEffect::Change, true, "x", last()).code(),
            Code::OutcomeUnknown
        );
        assert_eq!(
            give_up(RequestSideEffect::Change, false, "x", last()).code(),
            Code::NoQuorum
        );
        assert_eq!(
            give_up(RequestSideEffect::Read, true, "x", last()).code(),
            Code::NoQuorum
        );
        assert_eq!(
            give_up(RequestSideEffect::Once, true, "x", last()).code(),
            Code::OutcomeUnknown
        );
    }
}
