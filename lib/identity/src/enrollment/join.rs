//! Joins a cluster with a join token, as a sequence of small steps whose errors include a hint.
//!
//! The order of the steps protects the token's secret: it is sent only over a connection that chains to the
//! root that the token names. Several addresses are tried in turn with one key and one request id, so that a
//! retry after a lost response does not use the token twice. The same holds for the next call with the same
//! [`JoinAttemptStore`]. While the managers elect a leader, the node repeats its request.
//!
//! If the token requires approval, the node polls until an administrator has decided. That state is stored on disk
//! ([`JoinAttemptStore::persistent`]), so that a restarted daemon resumes waiting as the same node.

mod attempts;

use std::io::ErrorKind;
use std::time::Duration;

use bulkhead_platform::error::error_chain;
use bulkhead_proto::code::{Code, HINT_KEY};
use bulkhead_proto::limits::MAX_CLOCK_SKEW;
use bulkhead_proto::text::printable;
use bulkhead_proto::timeouts::{self, ELECTION_TIMEOUTS};
use bulkhead_proto::wire::enrollment_client::EnrollmentClient;
use bulkhead_proto::wire::{
    EnrollRequest, EnrollResponse, JoinProgress, ManagerAddress, NodeDescription, StepState,
};
use bulkhead_proto::{MemberId, Role};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tonic::Status;
use x509_parser::time::ASN1Time;

use crate::enrollment::join_token::JoinToken;
use crate::{Credentials, TrustBundle, UnlockKey, tls};
use bulkhead_platform::environment::Clock;
use bulkhead_platform::net::dial::{self, DialError};

use self::attempts::JoinAttempt;
pub use self::attempts::JoinAttemptStore;

/// Maximum number of manager addresses in one join.
pub const MAX_JOIN_ADDRESSES: usize = 16;
/// Timeout of the RPC with which a node joins the cluster. It allows time to commit the use of the join
/// token, and for a leader election.
const ENROLL_TIMEOUT: Duration = Duration::from_secs(15);
/// Time for which a node repeats its join while the managers cannot commit it. It counts from the start of the
/// join, and covers several elections. The node does not know the cluster's timeouts yet.
const LEADER_TIMEOUT: Duration = Duration::from_secs(24);
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Interval at which a joining node asks whether an administrator has approved its join.
const APPROVAL_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum size of a response, which has a certificate, the root CAs and the managers.
const MAX_RESPONSE_BYTES: usize = 64 << 10;
/// Maximum number of characters of a manager's error message that are shown to the user.
const MAX_QUOTED_CHARS: usize = 512;

/// The parameters with which a node asks to join a cluster.
#[derive(Debug)]
pub struct JoinOptions {
    /// The join token.
    pub join_token: JoinToken,
    /// Manager addresses (`host:port`) to try in turn. If empty, the token's addresses are used.
    pub addresses: Vec<String>,
    /// The node role that this process runs. The cluster must issue the certificate for this role.
    pub role: Role,
    /// The node's self-reported description.
    pub description: NodeDescription,
    /// For a manager, the listen address, `IP:PORT`. It is not sent to the cluster.
    pub listen: String,
    /// The advertised address: `host:port` for a manager, and an optional IP address for a worker.
    pub advertise: String,
    /// The preferred node name. If empty, the cluster chooses one.
    pub name: String,
    /// Whether the join fails if the preferred node name is taken. Otherwise the cluster chooses a similar name.
    pub require_name: bool,
    /// For a worker, whether it waives the permits of restores once it has joined. It is not sent to the cluster.
    pub accepts_restores: bool,
}

/// The result of a successful join.
#[derive(Debug)]
pub struct JoinOutcome {
    /// The node's private key, certificate and trusted root CAs.
    pub credentials: Credentials,
    /// The node name that the cluster assigned.
    pub name: String,
    /// For a manager, the Raft member id.
    pub member: Option<MemberId>,
    /// The cluster epoch, a counter that increases when the cluster is restored or recovered.
    pub epoch: u64,
    /// The commit index of the entry that added the node to the cluster.
    pub index: u64,
    /// The cluster's managers.
    pub managers: Vec<ManagerAddress>,
    /// The unlock key with which a new manager encrypts its key file. It is set only if autolock is enabled.
    pub lock: Option<UnlockKey>,
    /// The cluster's election timeout.
    pub election_timeout: Duration,
}

/// An error from joining. `Display` describes it and [`hint`](Self::hint) suggests the next step.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    /// The connection failed or reached the wrong server. Another manager may work.
    #[error(transparent)]
    Dial(#[from] DialError),
    /// The contacted manager is currently unusable. Another manager may work.
    #[error(transparent)]
    Unavailable(JoinFailure),
    /// The join failed permanently. Trying another manager would not help.
    #[error(transparent)]
    Final(JoinFailure),
}

/// The code, message and hint of a failed join.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct JoinFailure {
    code: Code,
    message: String,
    hint: String,
}

pub(crate) fn failure(code: Code, message: impl Into<String>, hint: &str) -> JoinFailure {
    let message = message.into();
    let hint = hint.to_owned();
    JoinFailure { code, message, hint }
}

impl JoinError {
    /// Returns the stable error code of this failure to join.
    pub fn code(&self) -> Code {
        match self {
            Self::Dial(DialError::WrongRoot { .. }) => Code::RootMismatch,
            Self::Dial(DialError::RetiredRoot { .. }) => Code::JoinTokenOutdated,
            Self::Dial(DialError::Name { .. } | DialError::Tcp { .. }) => Code::Unreachable,
            Self::Dial(_) if self.is_interrupted_handshake() => Code::Unreachable,
            Self::Dial(DialError::Tls { .. } | DialError::Protocol { .. }) => Code::WrongPeer,
            Self::Dial(DialError::Address(_)) => Code::Invalid,
            Self::Unavailable(failure) | Self::Final(failure) => failure.code,
        }
    }

    /// Returns a hint on how to fix the error.
    pub fn hint(&self) -> String {
        match self {
            Self::Dial(_) if self.is_interrupted_handshake() => {
                "the server closed the connection: check that the manager is running, and try again"
                    .to_owned()
            }
            Self::Dial(error) => error.hint().to_owned(),
            Self::Unavailable(failure) | Self::Final(failure) => failure.hint.clone(),
        }
    }

    /// Returns whether the connection broke during the TLS handshake, which reveals nothing about the server's identity.
    fn is_interrupted_handshake(&self) -> bool {
        let closed = [
            ErrorKind::ConnectionReset,
            ErrorKind::BrokenPipe,
            ErrorKind::UnexpectedEof,
        ];
        matches!(self, Self::Dial(DialError::Tls { source, .. }) if closed.contains(&source.kind()))
    }

    /// Returns whether a manager of the cluster received the request, but had no leader or did not respond.
    fn may_be_election(&self) -> bool {
        matches!(self, Self::Unavailable(failure) if failure.code == Code::Unreachable)
    }

    /// Returns whether a retry may succeed.
    fn is_retryable(&self) -> bool {
        !matches!(self, Self::Final(failure) if failure.code != Code::Busy)
    }
}

/// Joins this node to a cluster, and reports progress at the start and end of each step. Writes nothing to
/// disk, except what is needed to resume waiting for an administrator's approval after a restart.
///
/// After a successful join, call [`JoinAttemptStore::forget`] once the credentials are on disk. Until then, a
/// retry counts as the same node.
///
/// # Errors
/// Fails with the [`JoinError`] of the last manager that received the request, or else of the last address. If the
/// managers have no leader, that takes 24 seconds.
pub async fn enroll(
    mut request: JoinOptions,
    attempts: &JoinAttemptStore,
    clock: &dyn Clock,
    steps: mpsc::Sender<JoinProgress>,
) -> Result<JoinOutcome, JoinError> {
    if let Some(hints) = request
        .join_token
        .hints()
        .filter(|_| request.addresses.is_empty())
    {
        request.addresses.clone_from(&hints.managers);
    }
    if request
        .join_token
        .hints()
        .is_some_and(|hints| hints.role == Role::User)
    {
        let message = "this is a login token for a user, not a join token";
        let hint = "pass it to `bulkhead login`, or create a join token: bulkhead cluster join-token create";
        return Err(JoinError::Final(failure(Code::JoinTokenRole, message, hint)));
    }
    if request.addresses.is_empty() || request.addresses.len() > MAX_JOIN_ADDRESSES {
        let message = format!("a join takes 1 to {MAX_JOIN_ADDRESSES} manager addresses");
        let hint = "pass --join HOST:PORT for one or more managers";
        return Err(JoinError::Final(failure(Code::Invalid, message, hint)));
    }
    let joiner = JoinClient {
        attempt: attempts.attempt_for(&request).ok_or_else(no_entropy)?,
        request: &request,
        clock,
    };
    let steps = ProgressReporter(Some(steps));
    let deadline = clock.monotonic() + LEADER_TIMEOUT;
    let first = match joiner.try_managers(&steps).await {
        Err(error) if error.may_be_election() => {
            Box::pin(joiner.wait_for_leader(error, deadline, &steps)).await
        }
        result => result,
    };
    let verified = match first {
        Ok(verified) if verified.response.pending_until != 0 => {
            attempts.persist(&request);
            Box::pin(joiner.wait_for_approval(&verified.response, &steps)).await
        }
        result => result,
    };
    // If an earlier attempt had been admitted, this one would be too. So the key is useless, like a removed
    // one.
    if verified.as_ref().is_err_and(|error| !error.is_retryable()) {
        attempts.forget();
    }
    let verified = verified?;
    let address = verified.address.clone();
    let accepted = async { joiner.accept(verified) };
    steps.run("certificate", &address, accepted).await
}

/// A manager's response and the root CAs that the manager was verified against.
struct VerifiedJoinResponse {
    address: String,
    response: EnrollResponse,
    bundle: TrustBundle,
}

struct JoinClient<'a> {
    attempt: JoinAttempt,
    request: &'a JoinOptions,
    clock: &'a dyn Clock,
}

impl JoinClient<'_> {
    /// Sends the join request to each manager in turn, until one succeeds or fails permanently.
    async fn try_managers(&self, steps: &ProgressReporter) -> Result<VerifiedJoinResponse, JoinError> {
        let mut reported: Option<JoinError> = None;
        for address in &self.request.addresses {
            match self.enroll_at(address, steps).await {
                decided @ (Ok(_) | Err(JoinError::Final(_))) => return decided,
                // The leader that has failed may be the last address.
                Err(error)
                    if !error.may_be_election()
                        && reported.as_ref().is_some_and(JoinError::may_be_election) => {}
                Err(error) => reported = Some(error),
            }
        }
        Err(reported.expect("there is at least one address"))
    }

    /// Repeats the join request until a manager decides it, or until the monotonic time `deadline`. It then fails with the
    /// `last` error.
    async fn wait_for_leader(
        &self,
        mut last: JoinError,
        deadline: Duration,
        steps: &ProgressReporter,
    ) -> Result<VerifiedJoinResponse, JoinError> {
        const STEP: &str = "token";
        let detail = "for the managers to elect a leader".to_owned();
        steps.report(STEP, StepState::Waiting, detail, None).await;
        let decision = loop {
            tokio::time::sleep(LEADER_POLL_INTERVAL).await;
            let left = deadline.saturating_sub(self.clock.monotonic());
            if left.is_zero() {
                break Err(last);
            }
            match timeout(left, self.try_managers(&ProgressReporter(None))).await {
                Ok(Err(error)) if error.is_retryable() => last = error,
                Ok(decision) => break decision,
                Err(_) => break Err(last),
            }
        };
        steps.report_end(STEP, "", decision.as_ref().err()).await;
        decision
    }

    /// Polls the managers until an administrator approves or rejects this node's join, or the join token expires.
    /// Polling continues while managers are unavailable, because the cluster state keeps the pending join.
    async fn wait_for_approval(
        &self,
        first: &EnrollResponse,
        steps: &ProgressReporter,
    ) -> Result<VerifiedJoinResponse, JoinError> {
        const STEP: &str = "approval";
        // Show the command that an administrator must run, and the key that identifies this node.
        let name = quoted(&first.name);
        let until = time_text(first.pending_until);
        let key = self.attempt.key.key_id();
        let detail = format!("for 'bulkhead node approve {name}', until {until}; this node's key is {key}");
        steps.report(STEP, StepState::Waiting, detail, None).await;
        let decision = loop {
            tokio::time::sleep(APPROVAL_POLL_INTERVAL).await;
            match Box::pin(self.try_managers(&ProgressReporter(None))).await {
                Ok(verified) if verified.response.pending_until != 0 => {}
                Err(error) if error.is_retryable() && self.clock.now_ms() <= first.pending_until => {}
                Err(error) if error.is_retryable() => {
                    let message = "no administrator approved this node before its join token expired";
                    let hint = "create a new join token with a longer --ttl: bulkhead cluster join-token create --approve";
                    break Err(JoinError::Final(failure(Code::JoinTokenExpired, message, hint)));
                }
                decision => break decision,
            }
        };
        steps.report_end(STEP, "", decision.as_ref().err()).await;
        decision
    }

    async fn enroll_at(
        &self,
        address: &str,
        steps: &ProgressReporter,
    ) -> Result<VerifiedJoinResponse, JoinError> {
        let found = steps.run("name", address, dial::resolve(address)).await?;
        let stream = steps.run("tcp", address, dial::connect(address, &found)).await?;
        let sent_at_ms = self.clock.now_ms();
        // Boxed, because the handshake state makes the future large.
        let roots = Box::pin(tls::fetch_roots(address, stream, |root| {
            self.request.join_token.matches_root(root)
        }));
        let (bundle, theirs) = steps.run("root", address, roots).await?;
        let compared = compare_clocks(sent_at_ms.midpoint(self.clock.now_ms()), theirs);
        steps.run("clock", address, async { compared }).await?;
        let answer = Box::pin(self.send_enroll_request(address, &bundle));
        Ok(VerifiedJoinResponse {
            response: steps.run("token", address, answer).await?,
            address: address.to_owned(),
            bundle,
        })
    }

    /// Sends the enrollment request to a manager whose certificate chains to the join token's root CA. No
    /// other function sends the token's secret.
    async fn send_enroll_request(
        &self,
        address: &str,
        bundle: &TrustBundle,
    ) -> Result<EnrollResponse, JoinError> {
        let channel = tls::connect_without_certificate(bundle, address).await?;
        let mut client = EnrollmentClient::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES);
        let message = EnrollRequest {
            join_token_secret: self.request.join_token.secret().expose().to_vec(),
            csr: self.attempt.key.csr().map_err(|_| no_entropy())?,
            description: Some(self.request.description.clone()),
            advertise: self.request.advertise.clone(),
            request_id: self.attempt.request_id.to_wire(),
            name: self.request.name.clone(),
            require_name: self.request.require_name,
            role: self.request.role.to_wire().into(),
            has_trust_pin: self.request.join_token.trust_pin().is_some(),
        };
        let late = |_| Status::deadline_exceeded(format!("timed out after {} s", ENROLL_TIMEOUT.as_secs()));
        match timeout(ENROLL_TIMEOUT, client.enroll(message))
            .await
            .map_err(late)
            .flatten()
        {
            Ok(response) => Ok(response.into_inner()),
            Err(status) => Err(classify_status(address, &status)),
        }
    }

    /// Validates a manager's response to a join request. The certificate must be for this node's key and
    /// role, and for the cluster of the join token.
    ///
    /// The roots need not include the one that the token names, because a rotation can end during the request.
    /// They came from a manager that was authenticated with that root.
    fn accept(&self, verified: VerifiedJoinResponse) -> Result<JoinOutcome, JoinError> {
        let address = verified.address;
        let response = verified.response;
        let unusable = |what: &str| {
            let message = format!("the manager at {address} returned an unusable certificate: {what}");
            let hint = "the manager may run another version; check its log before joining again, because the join \
             token was used";
            JoinError::Final(failure(Code::JoinFailed, message, hint))
        };
        let bundle = TrustBundle::from_ders(response.roots).map_err(|error| unusable(&error.to_string()))?;
        if bundle.cluster() != verified.bundle.cluster() {
            return Err(unusable("the root CAs in the response belong to another cluster"));
        }
        let certificate = bundle.verify_at(&response.certificate, &[], self.clock.now_ms());
        let certificate = certificate.map_err(|error| unusable(&error.to_string()))?;
        if certificate.key_id() != self.attempt.key.key_id() {
            return Err(unusable("the certificate is not for this node's key"));
        }
        let wanted = self.request.role;
        let got = certificate.subject().role;
        if got != wanted {
            let message = format!("the join token is for a {got}, but this process is a {wanted}");
            let hint =
                "create a join token for the right role: bulkhead cluster join-token create --role ROLE";
            return Err(JoinError::Final(failure(Code::JoinTokenRole, message, hint)));
        }
        if got.is_raft_member() != (response.member_id != 0) {
            return Err(unusable(
                "a member id must be set for managers, and only for them",
            ));
        }
        Ok(JoinOutcome {
            credentials: Credentials {
                key: self.attempt.key.clone(),
                certificate,
                chain: response.chain,
                bundle,
            },
            name: response.name,
            member: (response.member_id != 0).then_some(MemberId(response.member_id)),
            epoch: response.epoch,
            index: response.index,
            managers: response.managers,
            election_timeout: timeouts::clamp(response.election_timeout_ms, &ELECTION_TIMEOUTS),
            lock: UnlockKey::from_bytes(response.unlock_generation, &response.unlock_key),
        })
    }
}

pub(crate) fn no_entropy() -> JoinError {
    let message = "cannot generate a key: the system's random number generator failed";
    let hint = "check that the getrandom system call is allowed";
    JoinError::Final(failure(Code::JoinFailed, message, hint))
}

fn time_text(millis: i64) -> String {
    match ASN1Time::from_timestamp(millis / 1000) {
        Ok(time) => time.to_string(),
        Err(_) => format!("{millis} ms since 1970"),
    }
}

pub(crate) fn compare_clocks(ours_ms: i64, theirs_ms: i64) -> Result<(), JoinError> {
    if Duration::from_millis(ours_ms.abs_diff(theirs_ms)) <= MAX_CLOCK_SKEW {
        return Ok(());
    }
    let ours = time_text(ours_ms);
    let theirs = time_text(theirs_ms);
    let message = format!("this machine's clock reads {ours}, but the manager's reads {theirs}");
    let hint = "synchronize both clocks, preferably with NTP, then try again; the token was not sent to this \
     manager";
    Err(JoinError::Unavailable(failure(Code::ClockSkew, message, hint)))
}

/// Converts a gRPC status to a join error, distinguishing transient failures from rejections.
fn classify_status(address: &str, status: &Status) -> JoinError {
    use tonic::Code::{Cancelled, DeadlineExceeded, Unavailable, Unknown};
    let reason = quoted(status.message());
    if let Unavailable | DeadlineExceeded | Cancelled | Unknown = status.code() {
        let message = match bulkhead_proto::status_error::code(status) {
            Some(_) => format!("the manager at {address} cannot complete the join: {reason}"),
            None => format!("the manager at {address} did not respond: {reason}"),
        };
        let hint = "check `bulkhead status` there, then repeat the join; the manager may have admitted this \
         node anyway, which used the join token once, but a retry counts as the same node as long as this \
         process keeps running";
        return JoinError::Unavailable(failure(Code::Unreachable, message, hint));
    }
    let code = bulkhead_proto::status_error::code(status).unwrap_or(Code::JoinFailed);
    let hint = hint_of(status);
    let hint = match (hint.as_str(), code) {
        ("", Code::JoinTokenExpired | Code::JoinTokenUsed | Code::JoinTokenRejected) => {
            "create a new one on a manager: bulkhead cluster join-token create"
        }
        ("", _) => "read the manager's log for the reason",
        (hint, _) => hint,
    };
    let message = format!("the manager at {address} rejected the join: {reason}");
    JoinError::Final(failure(code, message, hint))
}

/// Returns the hint in a manager's error, escaped for display.
pub(crate) fn hint_of(status: &Status) -> String {
    let hint = status.metadata().get_bin(HINT_KEY);
    let hint = hint.and_then(|value| value.to_bytes().ok()).unwrap_or_default();
    quoted(&String::from_utf8_lossy(&hint))
}

/// Truncates and escapes untrusted text for display.
pub(crate) fn quoted(words: &str) -> String {
    printable(&words.chars().take(MAX_QUOTED_CHARS).collect::<String>())
}

/// Reports progress to an optional listener. The join continues if the listener is dropped.
struct ProgressReporter(Option<mpsc::Sender<JoinProgress>>);

impl ProgressReporter {
    async fn run<T>(
        &self,
        step: &str,
        address: &str,
        work: impl Future<Output = Result<T, impl Into<JoinError>>>,
    ) -> Result<T, JoinError> {
        self.report(step, StepState::Started, address.to_owned(), None)
            .await;
        let done = work.await.map_err(Into::into);
        self.report_end(step, address, done.as_ref().err()).await;
        done
    }

    async fn report_end(&self, step: &str, detail: &str, error: Option<&JoinError>) {
        let (state, detail) = match error {
            None => (StepState::Done, detail.to_owned()),
            Some(error) => (StepState::Failed, error_chain(error)),
        };
        self.report(step, state, detail, error).await;
    }

    async fn report(&self, step: &str, state: StepState, detail: String, error: Option<&JoinError>) {
        let Some(listener) = &self.0 else { return };
        let progress = JoinProgress {
            step: step.to_owned(),
            state: state.into(),
            detail,
            hint: error.map(JoinError::hint).unwrap_or_default(),
            code: error.map(|e| e.code().as_str().to_owned()).unwrap_or_default(),
            ..JoinProgress::default()
        };
        let _ = listener.send(progress).await; // the listener may be gone
    }
}

#[cfg(test)]
mod tests;
