//! Connects a new proxy to the outdated proxy that it replaces, and limits how long the outdated one may run.

use super::Server;
use crate::clock;
use crate::connection::Connection;
use crate::message::{Refusal, Reply};
use crate::program::{Asker, Program};
use rustix::process::Signal;
use std::time::Duration;

/// How long the previous proxy may run after its successor has started to take over. The proxies' own timeouts add up to less.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(90);

impl Server {
    /// Records the `Predecessor` request of the current proxy.
    pub(super) fn request_predecessor(&mut self, asker: Asker) {
        if asker.program == Program::Proxy {
            self.child(Program::Proxy).handover = Some(asker);
            self.handover_deadline
                .get_or_insert(clock::monotonic() + HANDOVER_TIMEOUT);
        }
    }

    /// Records the `Successor` request of the previous proxy. The current proxy repeats its request to the next launcher.
    pub(super) fn request_successor(&mut self, asker: Asker) {
        if asker.program == Program::PreviousProxy {
            self.child(Program::PreviousProxy).handover = Some(asker);
        }
    }

    /// Responds to the two requests when both are there, or when there is no previous proxy.
    pub(super) fn advance_handover(&mut self) {
        let now = clock::monotonic();
        if self
            .handover_deadline
            .take_if(|deadline| now >= *deadline)
            .is_some()
        {
            self.child(Program::PreviousProxy).signal(Signal::KILL);
        }
        let Some(successor) = self.child(Program::Proxy).handover else {
            return;
        };
        let previous = self.child(Program::PreviousProxy);
        if !previous.is_running() {
            self.handover_deadline = None;
            self.answer(successor, Ok(Reply::Sockets), Vec::new());
        } else if let Some(predecessor) = previous.handover.take() {
            let (near, far) = Connection::pair().ok().unzip();
            for (asker, end) in [(successor, near), (predecessor, far)] {
                let error = || Refusal::busy("could not create a socket pair");
                let result = end.as_ref().map(|_| Reply::Sockets).ok_or_else(error);
                self.answer(asker, result, end.into_iter().map(Into::into).collect());
            }
        } else {
            return;
        }
        self.child(Program::Proxy).handover = None;
    }
}
