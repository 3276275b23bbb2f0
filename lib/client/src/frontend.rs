//! How the library reaches its user. It never prints or prompts by itself.

use serde::Serialize;

use crate::error::{ClientError, Code};
use crate::passphrase::{self, Passphrase};

/// Something that happened during an operation. The texts may come from a manager or a worker, so escape control
/// characters before you write them to a terminal.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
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
}

impl Event {
    pub(crate) fn info(message: impl Into<String>) -> Self {
        Self::Info {
            message: message.into(),
        }
    }

    pub(crate) fn warning(message: impl Into<String>) -> Self {
        Self::Warning {
            message: message.into(),
        }
    }
}

/// The program that uses this library. It receives events and answers questions. By default, every question is refused.
///
/// A closure that takes an [`Event`] is a frontend.
pub trait Frontend {
    /// Receives an event.
    fn report(&mut self, event: Event);

    /// Asks whether to go on, after an [`Event::SigningReview`]. An error ends the operation.
    fn confirm(&mut self, question: &str) -> Result<(), ClientError> {
        let reason = format!("this program cannot ask for confirmation: {question}");
        let help = "sign with a pipeline's key in BULKHEAD_SIGNING_KEY, which needs no confirmation";
        Err(ClientError::new(Code::NotConfirmed, "confirmation", reason, help))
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
