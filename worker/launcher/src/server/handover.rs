//! Connects a new proxy to the outdated proxy that it replaces, and limits how long the outdated one may run.

use super::LauncherServer;
use crate::child_daemon::{ChildDaemonKind, RequestReplyAddress};
use crate::clock;
use bulkhead_launcher_protocol::connection::SeqpacketConnection;
use bulkhead_launcher_protocol::message::{LauncherError, LauncherReply};
use rustix::process::Signal;
use std::time::Duration;

/// Maximum time an outdated proxy may keep running during an upgrade. The limit exists because only the new
/// proxy receives the worker's configuration updates. It is longer than the sum of the handover timeouts
/// inside the proxies.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(90);
/// Maximum time a new proxy waits for a response from the outdated proxy that it replaces, which may hang or already be
/// draining.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// The deadlines after which the launcher kills an outdated proxy that has not finished handing over to its
/// replacement.
#[derive(Debug, Default)]
pub(crate) struct ProxyUpgradeDeadlines {
    overall: Option<Duration>,
    response: Option<Duration>,
}

impl ProxyUpgradeDeadlines {
    pub(super) fn earliest(&self) -> Option<Duration> {
        self.overall.into_iter().chain(self.response).min()
    }
}

impl LauncherServer {
    /// Sets the deadline for replacing an outdated proxy, unless it is already set. Called when the worker requests a
    /// proxy.
    pub(super) fn begin_handover(&mut self) {
        self.handover
            .overall
            .get_or_insert(clock::monotonic() + HANDOVER_TIMEOUT);
    }

    /// Records the new proxy's request for a connection to the outdated proxy that it replaces.
    pub(super) fn request_predecessor(&mut self, requester: RequestReplyAddress) {
        if requester.kind == ChildDaemonKind::Proxy {
            self.child(ChildDaemonKind::Proxy).handover = Some(requester);
            self.handover
                .response
                .get_or_insert(clock::monotonic() + RESPONSE_TIMEOUT);
        }
    }

    /// Records a running proxy's request for a connection to its future replacement. If the proxy is up to
    /// date, this launcher never replies. The proxy repeats the request after the next launcher restart.
    pub(super) fn request_successor(&mut self, requester: RequestReplyAddress) {
        if requester.kind == ChildDaemonKind::PreviousProxy {
            self.child(ChildDaemonKind::PreviousProxy).handover = Some(requester);
        }
    }

    /// Advances a proxy upgrade, and enforces its deadlines. Connects the old and the new proxy once both
    /// have asked for each other (`Successor` and `Predecessor`). If there is no old proxy, replies to the
    /// new proxy immediately.
    pub(super) fn advance_handover(&mut self) {
        if self
            .handover
            .earliest()
            .is_some_and(|deadline| clock::monotonic() >= deadline)
        {
            self.child(ChildDaemonKind::PreviousProxy).signal(Signal::KILL);
            self.handover = ProxyUpgradeDeadlines::default();
        }
        if !self.child(ChildDaemonKind::PreviousProxy).is_running() {
            self.handover = ProxyUpgradeDeadlines::default();
            if let Some(successor) = self.child(ChildDaemonKind::Proxy).handover.take() {
                self.send_reply(successor, Ok(LauncherReply::Sockets), Vec::new());
            }
        }
        let [_, Some(successor), Some(predecessor)] = self.children.each_ref().map(|child| child.handover)
        else {
            return;
        };
        self.handover.response = None;
        let (near, far) = SeqpacketConnection::pair().ok().unzip();
        for (requester, end) in [(successor, near), (predecessor, far)] {
            self.child(requester.kind).handover = None;
            let error = || LauncherError::busy("could not create a socket pair");
            let result = end.as_ref().map(|_| LauncherReply::Sockets).ok_or_else(error);
            self.send_reply(requester, result, end.into_iter().map(Into::into).collect());
        }
    }
}
