//! Connects a new proxy to the outdated proxy that it replaces, and limits how long the outdated one may run.

use super::LauncherServer;
use crate::child_daemon::{ChildDaemonKind, RequestReplyAddress};
use crate::clock;
use bulkhead_launcher_protocol::connection::SeqpacketConnection;
use bulkhead_launcher_protocol::message::{LauncherError, LauncherReply};
use rustix::process::Signal;
use std::time::Duration;

/// Maximum time until a new proxy has taken over from an outdated one. The limit exists because only the new proxy receives
/// the worker's configuration updates. It is longer than the sum of the handover timeouts inside the proxies.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(90);
/// Maximum time a new proxy waits for a response from the outdated proxy that it replaces, which may hang.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// The deadlines after which the launcher kills an outdated proxy that has not finished handing over to its
/// replacement.
#[derive(Debug)]
pub(crate) struct ProxyUpgradeDeadlines {
    drain_timeout: Duration,
    overall: Option<Duration>,
    response: Option<Duration>,
    /// The time at which the new proxy took over.
    pub(crate) draining_since: Option<Duration>,
}

impl ProxyUpgradeDeadlines {
    pub(crate) fn new(drain_timeout: Duration) -> Self {
        Self {
            drain_timeout,
            overall: None,
            response: None,
            draining_since: None,
        }
    }

    pub(super) fn earliest(&self) -> Option<Duration> {
        let drained = self.draining_since.map(|since| since + self.drain_timeout);
        drained.or(self.overall).into_iter().chain(self.response).min()
    }
}

impl LauncherServer {
    /// Returns whether an outdated proxy runs, and has the node's listening sockets.
    pub(super) fn has_outdated_proxy(&self) -> bool {
        self.children[ChildDaemonKind::PreviousProxy as usize].is_running()
            && self.handover.draining_since.is_none()
    }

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
            // A proxy that is draining has no listening sockets to hand over.
            let timeout = if self.has_outdated_proxy() {
                RESPONSE_TIMEOUT
            } else {
                Duration::ZERO
            };
            self.handover.response.get_or_insert(clock::monotonic() + timeout);
        }
    }

    /// Records a running proxy's request for a connection to its future replacement. If the proxy is up to
    /// date, this launcher never replies. The proxy repeats the request after the next launcher restart.
    ///
    /// A new proxy sends this request once it has taken over, so the drain of the outdated one starts then.
    pub(super) fn request_successor(&mut self, requester: RequestReplyAddress) {
        if requester.kind == ChildDaemonKind::PreviousProxy {
            self.child(ChildDaemonKind::PreviousProxy).handover = Some(requester);
        } else if requester.kind == ChildDaemonKind::Proxy && self.has_outdated_proxy() {
            let now = clock::monotonic();
            self.handover.draining_since = Some(now);
            if let Some(detached) = &self.child(ChildDaemonKind::Proxy).detached
                && let Err(error) = detached.record_takeover(now)
            {
                tracing::warn!(%error, "could not record that the new proxy has taken over");
            }
        }
    }

    /// Advances a proxy upgrade, and enforces its deadlines. Connects the old and the new proxy once both
    /// have asked for each other (`Successor` and `Predecessor`). If there is no old proxy, replies to the
    /// new proxy immediately.
    pub(super) fn advance_handover(&mut self) {
        let idle = ProxyUpgradeDeadlines::new(self.handover.drain_timeout);
        let is_overdue = self
            .handover
            .earliest()
            .is_some_and(|deadline| clock::monotonic() >= deadline);
        // The transfer of the sockets has failed, so the old proxy keeps the ports from the new one.
        let still_listens = self.handover.draining_since.is_some()
            && self.child(ChildDaemonKind::PreviousProxy).handover.is_some();
        if (is_overdue || still_listens) && self.child(ChildDaemonKind::PreviousProxy).is_running() {
            tracing::warn!(
                "the old proxy has not exited in time, so its connections are closed; see --proxy-drain-timeout"
            );
            self.child(ChildDaemonKind::PreviousProxy).signal(Signal::KILL);
            self.handover = idle;
        } else if !self.child(ChildDaemonKind::PreviousProxy).is_running() {
            self.handover = idle;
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drain_timeout_replaces_the_handover_timeout_once_the_new_proxy_has_taken_over() {
        let at = Duration::from_secs;
        let mut deadlines = ProxyUpgradeDeadlines::new(at(600));
        deadlines.overall = Some(HANDOVER_TIMEOUT);
        assert_eq!(deadlines.earliest(), Some(HANDOVER_TIMEOUT));
        deadlines.draining_since = Some(at(2));
        assert_eq!(deadlines.earliest(), Some(at(602)));
    }
}
