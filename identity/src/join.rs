//! Joining a cluster with a ticket, as a checklist of small steps whose failures say what to do next.
//!
//! The order keeps the ticket's secret safe: it is said only over a connection that chains to the root that the ticket
//! names. Several addresses are tried in turn with one key and one request id, so that an answer that was lost on the
//! way is asked for again and does not use the ticket twice; so does the next call with the same [`Attempts`].
//!
//! With a ticket that asks for approval the joiner waits and asks again until an operator has judged it. What it needs
//! for that is on disk ([`Attempts::kept`]), so that a program that ends in between goes on waiting as the same node.

mod attempts;

use std::time::Duration;

use bulkhead_proto::code::{Code, HINT_KEY};
use bulkhead_proto::limits::CLOCK_SKEW;
use bulkhead_proto::text::printable;
use bulkhead_proto::timeouts::{self, ELECTION_TIMEOUTS};
use bulkhead_proto::wire::enrolment_client::EnrolmentClient;
use bulkhead_proto::wire::{
    EnrolRequest, EnrolResponse, JoinProgress, ManagerAddress, NodeDescription, StepState,
};
use bulkhead_proto::{MemberId, Role};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tonic::Status;
use x509_parser::time::ASN1Time;

use crate::dial::{self, DialError};
use crate::seam::Clock;
use crate::ticket::Ticket;
use crate::{Bundle, Credentials, UnlockKey, tls};

use self::attempts::Attempt;
pub use self::attempts::Attempts;

/// Addresses that one join tries.
pub const ADDRESSES: usize = 16;
/// The ticket's use is committed by a majority before the answer comes; an election may lie between.
const ENROL: Duration = Duration::from_secs(15);
/// Between two questions whether an operator has judged us.
const APPROVAL_POLL: Duration = Duration::from_secs(1);
/// An answer with a certificate, roots and the managers.
const ANSWER_BYTES: usize = 64 << 10;
/// Characters of a manager's own words that are passed on.
const WORDS: usize = 512;

/// What a joiner asks.
#[derive(Debug)]
pub struct Enrolment {
    /// The ticket.
    pub ticket: Ticket,
    /// Managers, `host:port`, tried in turn. If the list is empty, the addresses in the token are used.
    pub addresses: Vec<String>,
    /// What this program is: a certificate of another role is of no use to it.
    pub role: Role,
    /// What the node says of itself.
    pub description: NodeDescription,
    /// Managers: where it will listen, `IP:PORT`; nobody else is told.
    pub listen: String,
    /// Managers: where others reach it, `host:port`. Empty for others.
    pub advertise: String,
    /// The wished name; empty for one of the cluster's choosing.
    pub name: String,
    /// Whether the join fails if the name is taken. Otherwise the cluster chooses a similar name.
    pub require_name: bool,
}

/// What a joiner got.
#[derive(Debug)]
pub struct Enrolled {
    /// Key, certificate and roots.
    pub credentials: Credentials,
    /// The name that the cluster gave.
    pub name: String,
    /// Managers: the Raft member id.
    pub member: Option<MemberId>,
    /// The cluster epoch.
    pub epoch: u64,
    /// The commit index of the node's record.
    pub index: u64,
    /// The managers.
    pub managers: Vec<ManagerAddress>,
    /// Managers, where autolock is on: what the key file is to be sealed with.
    pub lock: Option<UnlockKey>,
    /// The cluster's election timeout.
    pub election_timeout: Duration,
}

/// Why a join failed. `Display` says what happened and [`hint`](Self::hint) what to do next.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    /// No connection, or the wrong one; another manager may do.
    #[error(transparent)]
    Dial(#[from] DialError),
    /// This manager is of no use now; another one may be.
    #[error(transparent)]
    Unavailable(Failure),
    /// No other manager would help.
    #[error(transparent)]
    Final(Failure),
}

/// A failure in words.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct Failure {
    code: Code,
    message: String,
    hint: String,
}

fn failure(code: Code, message: impl Into<String>, hint: &str) -> Failure {
    let message = message.into();
    let hint = hint.to_owned();
    Failure { code, message, hint }
}

impl JoinError {
    /// The stable code of the failure.
    pub fn code(&self) -> Code {
        match self {
            Self::Dial(DialError::WrongRoot { .. }) => Code::RootMismatch,
            Self::Dial(DialError::FormerRoot { .. }) => Code::TicketOld,
            Self::Dial(DialError::Name { .. } | DialError::Tcp { .. }) => Code::Unreachable,
            Self::Dial(DialError::Tls { .. } | DialError::Protocol { .. }) => Code::WrongPeer,
            Self::Dial(DialError::Address(_)) => Code::Invalid,
            Self::Unavailable(failure) | Self::Final(failure) => failure.code,
        }
    }

    /// What to do next.
    pub fn hint(&self) -> String {
        match self {
            Self::Dial(error) => error.hint().to_owned(),
            Self::Unavailable(failure) | Self::Final(failure) => failure.hint.clone(),
        }
    }

    /// Whether asking again may help: nobody said no for good.
    fn may_pass(&self) -> bool {
        !matches!(self, Self::Final(failure) if failure.code != Code::Busy)
    }
}

/// Joins, and reports each step as it starts and ends. On disk is nothing but what a wait for approval needs.
///
/// Whoever is admitted calls [`Attempts::forget`] once what it got is on disk: until then it asks as the same node.
///
/// # Errors
/// [`JoinError`] of the last address that was tried.
pub async fn enrol(
    mut request: Enrolment,
    attempts: &Attempts,
    clock: &dyn Clock,
    steps: mpsc::Sender<JoinProgress>,
) -> Result<Enrolled, JoinError> {
    if let Some(hints) = request.ticket.hints().filter(|_| request.addresses.is_empty()) {
        request.addresses.clone_from(&hints.managers);
    }
    if request.addresses.is_empty() || request.addresses.len() > ADDRESSES {
        let message = format!("a join takes 1 to {ADDRESSES} manager addresses");
        let hint = "give --join HOST:PORT of one or more managers";
        return Err(JoinError::Final(failure(Code::Invalid, message, hint)));
    }
    let joiner = Joiner {
        attempt: attempts.of(&request).ok_or_else(no_entropy)?,
        request: &request,
        clock,
    };
    let steps = Steps(Some(steps));
    let answered = match joiner.ask_all(&steps).await {
        Ok(answered) if answered.answer.waits_until != 0 => {
            attempts.keep(&request);
            Box::pin(joiner.until_judged(&answered.answer, &steps)).await
        }
        asked => asked,
    };
    // Had an earlier try been admitted, this one would be, too: the key is of no use, as one that was removed.
    if answered.as_ref().is_err_and(|error| !error.may_pass()) {
        attempts.forget();
    }
    let answered = answered?;
    let address = answered.address.clone();
    let accepted = async { joiner.accept(answered) };
    steps.run("certificate", &address, accepted).await
}

/// What a manager said, and the roots that it was verified under.
struct Answered {
    address: String,
    answer: EnrolResponse,
    bundle: Bundle,
}

struct Joiner<'a> {
    attempt: Attempt,
    request: &'a Enrolment,
    clock: &'a dyn Clock,
}

impl Joiner<'_> {
    /// The answer of the first manager that gives one.
    async fn ask_all(&self, steps: &Steps) -> Result<Answered, JoinError> {
        let (last, others) = self.request.addresses.split_last().expect("there is one");
        for address in others {
            if let decided @ (Ok(_) | Err(JoinError::Final(_))) = self.enrol_at(address, steps).await {
                return decided;
            }
        }
        self.enrol_at(last, steps).await
    }

    /// Asks again until an operator has said yes or no, or the ticket ended. Managers that cannot answer now are waited
    /// for: who waits is committed.
    async fn until_judged(&self, first: &EnrolResponse, steps: &Steps) -> Result<Answered, JoinError> {
        const STEP: &str = "approval";
        // What an operator is to do, and how he knows this node.
        let name = quoted(&first.name);
        let until = time_text(first.waits_until);
        let key = self.attempt.key.key_id();
        let detail = format!("for 'bulkhead node approve {name}', until {until}; this node's key is {key}");
        steps.report(STEP, StepState::Waiting, detail, None).await;
        let judged = loop {
            tokio::time::sleep(APPROVAL_POLL).await;
            match Box::pin(self.ask_all(&Steps(None))).await {
                Ok(answered) if answered.answer.waits_until != 0 => {}
                Err(error) if error.may_pass() && self.clock.now_ms() <= first.waits_until => {}
                Err(error) if error.may_pass() => {
                    let message = "no operator approved this node before its ticket ended";
                    let hint =
                        "make a new ticket, with a longer --ttl: bulkhead cluster ticket create --approve";
                    break Err(JoinError::Final(failure(Code::TicketExpired, message, hint)));
                }
                judged => break judged,
            }
        };
        steps.ended(STEP, "", judged.as_ref().err()).await;
        judged
    }

    async fn enrol_at(&self, address: &str, steps: &Steps) -> Result<Answered, JoinError> {
        let found = steps.run("name", address, dial::resolve(address)).await?;
        let stream = steps.run("tcp", address, dial::connect(address, &found)).await?;
        let asked = self.clock.now_ms();
        // On the heap: what a handshake holds makes large futures.
        let roots = Box::pin(tls::fetch_roots(address, stream, &self.request.ticket));
        let (bundle, theirs) = steps.run("root", address, roots).await?;
        let compared = compare_clocks(asked.midpoint(self.clock.now_ms()), theirs);
        steps.run("clock", address, async { compared }).await?;
        let answer = Box::pin(self.say_secret(address, &bundle));
        Ok(Answered {
            answer: steps.run("ticket", address, answer).await?,
            address: address.to_owned(),
            bundle,
        })
    }

    /// The one place where the secret leaves, over a connection that chains to the ticket's root.
    async fn say_secret(&self, address: &str, bundle: &Bundle) -> Result<EnrolResponse, JoinError> {
        let config = std::sync::Arc::new(tls::client_config(None, bundle, tls::Expect::AnyManager));
        let stream = tls::open(address, config, bundle.cluster()).await?;
        let channel = tls::over(address, stream).await?;
        let mut client = EnrolmentClient::new(channel).max_decoding_message_size(ANSWER_BYTES);
        let message = EnrolRequest {
            ticket_secret: self.request.ticket.secret().expose().to_vec(),
            csr: self.attempt.key.csr().map_err(|_| no_entropy())?,
            description: Some(self.request.description.clone()),
            advertise: self.request.advertise.clone(),
            request_id: self.attempt.request_id.to_wire(),
            name: self.request.name.clone(),
            require_name: self.request.require_name,
            role: self.request.role.to_wire().into(),
        };
        let late = |_| Status::deadline_exceeded(format!("none within {} s", ENROL.as_secs()));
        match timeout(ENROL, client.enrol(message))
            .await
            .map_err(late)
            .flatten()
        {
            Ok(answer) => Ok(answer.into_inner()),
            Err(status) => Err(refusal(address, &status)),
        }
    }

    /// Takes an answer that is a certificate for our key, of the ticket's cluster and our role, under roots that include the
    /// one that the ticket names.
    fn accept(&self, answered: Answered) -> Result<Enrolled, JoinError> {
        let address = answered.address;
        let answer = answered.answer;
        let named = answered.bundle.ders();
        let useless = |what: &str| {
            let message = format!("the manager at {address} gave a certificate that cannot be used: {what}");
            let hint = "the manager may run another version; read its log before joining again, since the ticket was used";
            JoinError::Final(failure(Code::JoinFailed, message, hint))
        };
        let bundle = Bundle::from_ders(answer.roots).map_err(|error| useless(&error.to_string()))?;
        if !bundle.ders().iter().any(|root| named.contains(root)) {
            return Err(useless("its roots leave out the one that the ticket names"));
        }
        let certificate = bundle.verify_held(&answer.certificate, &[], self.clock.now_ms());
        let certificate = certificate.map_err(|error| useless(&error.to_string()))?;
        if certificate.key_id() != self.attempt.key.key_id() {
            return Err(useless("it is for another key"));
        }
        let wanted = self.request.role;
        let got = certificate.subject().role;
        if got != wanted {
            let message = format!("the ticket is meant for a {got}, and this program is a {wanted}");
            let hint = "make a ticket of this program's role: bulkhead cluster ticket create --role ROLE";
            return Err(JoinError::Final(failure(Code::TicketRole, message, hint)));
        }
        if (got == Role::Manager) != (answer.member_id != 0) {
            return Err(useless("managers, and only they, get a member id"));
        }
        Ok(Enrolled {
            credentials: Credentials {
                key: self.attempt.key.clone(),
                certificate,
                chain: answer.chain,
                bundle,
            },
            name: answer.name,
            member: (answer.member_id != 0).then_some(MemberId(answer.member_id)),
            epoch: answer.epoch,
            index: answer.index,
            managers: answer.managers,
            election_timeout: timeouts::clamp(answer.election_timeout_ms, &ELECTION_TIMEOUTS),
            lock: UnlockKey::from_bytes(answer.unlock_generation, &answer.unlock_key),
        })
    }
}

fn no_entropy() -> JoinError {
    let message = "no key could be made: the system gave no random bytes";
    let hint = "check that the getrandom system call is allowed";
    JoinError::Final(failure(Code::JoinFailed, message, hint))
}

fn time_text(millis: i64) -> String {
    match ASN1Time::from_timestamp(millis / 1000) {
        Ok(time) => time.to_string(),
        Err(_) => format!("{millis} ms since 1970"),
    }
}

fn compare_clocks(ours_ms: i64, theirs_ms: i64) -> Result<(), JoinError> {
    if Duration::from_millis(ours_ms.abs_diff(theirs_ms)) <= CLOCK_SKEW {
        return Ok(());
    }
    let ours = time_text(ours_ms);
    let theirs = time_text(theirs_ms);
    let message = format!("this machine's clock says {ours}, the manager's says {theirs}");
    let hint = "set both clocks, best by NTP, then join again; this manager was not sent the ticket";
    Err(JoinError::Unavailable(failure(Code::ClockSkew, message, hint)))
}

/// A status that asks for patience is told from one that says no.
fn refusal(address: &str, status: &Status) -> JoinError {
    use tonic::Code::{Cancelled, DeadlineExceeded, Unavailable, Unknown};
    let said = quoted(status.message());
    if let Unavailable | DeadlineExceeded | Cancelled | Unknown = status.code() {
        let message = format!("the manager at {address} gives no answer: {said}");
        let hint = "check `bulkhead cluster status` there, then join again in the same way; it may have admitted this node \
                    all the same, which used the ticket once: as long as this program runs, it is the same node when it \
                    asks again";
        return JoinError::Unavailable(failure(Code::Unreachable, message, hint));
    }
    let code = bulkhead_proto::refusal::code(status).unwrap_or(Code::JoinFailed);
    let hint = status.metadata().get_bin(HINT_KEY);
    let hint = hint.and_then(|it| it.to_bytes().ok()).unwrap_or_default();
    let hint = quoted(&String::from_utf8_lossy(&hint));
    let hint = match (hint.as_str(), code) {
        ("", Code::TicketExpired | Code::TicketUsed | Code::TicketRefused) => {
            "make a new one on a manager: bulkhead cluster ticket create"
        }
        ("", _) => "read the manager's log for the reason",
        (hint, _) => hint,
    };
    let message = format!("the manager at {address} refuses: {said}");
    JoinError::Final(failure(code, message, hint))
}

/// Another's words, cut, as they may be shown.
fn quoted(words: &str) -> String {
    printable(&words.chars().take(WORDS).collect::<String>())
}

/// Where progress goes, if anywhere. A listener that went away does not end the join.
struct Steps(Option<mpsc::Sender<JoinProgress>>);

impl Steps {
    async fn run<T>(
        &self,
        step: &str,
        address: &str,
        work: impl Future<Output = Result<T, impl Into<JoinError>>>,
    ) -> Result<T, JoinError> {
        self.report(step, StepState::Started, address.to_owned(), None)
            .await;
        let done = work.await.map_err(Into::into);
        self.ended(step, address, done.as_ref().err()).await;
        done
    }

    async fn ended(&self, step: &str, detail: &str, error: Option<&JoinError>) {
        let (state, detail) = match error {
            None => (StepState::Done, detail.to_owned()),
            Some(error) => (StepState::Failed, chain(error)),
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
        let _ = listener.send(progress).await; // see above
    }
}

/// An error with its causes, for people.
fn chain(error: &dyn std::error::Error) -> String {
    let causes = std::iter::successors(error.source(), |cause| cause.source());
    causes.fold(error.to_string(), |text, cause| format!("{text}: {cause}"))
}

#[cfg(test)]
mod tests;
