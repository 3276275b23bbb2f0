//! How the library reaches its user. It never prints or prompts by itself.

use bulkhead_proto::wire::ExplainResponse;
use serde::{Serialize, Serializer};

use crate::error::{ClientError, Code};
use crate::message::message_json;
use crate::passphrase::{self, Passphrase};

/// Something that happened during an operation. The texts may come from a manager or a worker, so escape control
/// characters before you write them to a terminal.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[serde(tag = "event", rename_all = "snake_case")]
pub enum Event {
    /// The current state of a replica, a service or a blob. It replaces the previous state of `subject`, and may repeat it.
    Progress { subject: String, state: String },
    /// A step of the operation, or a remark that needs no action.
    Info { message: String },
    /// Something that the user should see even if progress is hidden.
    Warning { message: String },
    /// The change to the trust metadata that is about to be signed, one statement per line.
    SigningReview { lines: Vec<String> },
    /// A reason why a stack cannot be deployed. All of them are reported before the operation fails.
    Problem {
        /// The error code, such as `BH-E0045`.
        code: &'static str,
        /// The description, with the fix on a line of its own.
        message: String,
    },
    /// Why each node cannot run a service. It is reported before a wait fails for that reason.
    Unplaceable {
        #[serde(serialize_with = "serialize_explanation")]
        explanation: Box<ExplainResponse>,
    },
}

/// The program that uses this library. It receives events and answers questions. By default, every question is refused.
///
/// A closure that takes an [`Event`] is a frontend.
pub trait Frontend {
    /// Receives an event.
    fn report(&mut self, event: Event);

    /// Receives a line of the output of `docker`, `buildah` or `git`, with its control characters escaped. By default, it is
    /// discarded.
    fn builder_output(&self, _line: &str) {}

    /// Asks whether to go on, after an [`Event::SigningReview`]. An error ends the operation.
    fn confirm(&mut self, question: &str) -> Result<(), ClientError> {
        let reason = format!("this program cannot ask for confirmation: {question}");
        let help = "sign with a pipeline's key in BULKHEAD_SIGNING_KEY, which needs no confirmation";
        Err(ClientError::new(Code::NotConfirmed, "confirmation", reason, help))
    }

    /// Returns whether [`Self::confirm`] agrees without asking a person, as the CLI does with `--yes`. A deployment
    /// then signs only content that this machine has verified.
    fn confirms_automatically(&self) -> bool {
        false
    }

    /// Asks for the passphrase of the key file `key`. It is called only if the environment has none.
    fn passphrase(&self, _key: &str) -> Result<Passphrase, ClientError> {
        Err(passphrase::missing())
    }

    /// Asks for the passphrase of a new key file. It is called only if the environment has none.
    fn new_passphrase(&self) -> Result<Passphrase, ClientError> {
        Err(passphrase::missing())
    }
}

impl<F: FnMut(Event)> Frontend for F {
    fn report(&mut self, event: Event) {
        self(event);
    }
}

/// A frontend that drops all events and refuses all questions.
#[derive(Debug, Clone, Copy)]
pub struct Unattended;

impl Frontend for Unattended {
    fn report(&mut self, _: Event) {}
}

impl dyn Frontend + '_ {
    pub(crate) fn info(&mut self, message: &str) {
        let message = message.to_owned();
        self.report(Event::Info { message });
    }

    pub(crate) fn warn(&mut self, message: &str) {
        let message = message.to_owned();
        self.report(Event::Warning { message });
    }

    pub(crate) fn progress(&mut self, subject: &str, state: &str) {
        let (subject, state) = (subject.to_owned(), state.to_owned());
        self.report(Event::Progress { subject, state });
    }
}

fn serialize_explanation<S: Serializer>(
    response: &ExplainResponse,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    message_json("ExplainResponse", response, |_, text| text).serialize(serializer)
}
