//! Decides when to replace a session whose receive buffers may still hold the key of a site that has left this node. The TLS,
//! HTTP/2 and gRPC libraries reuse their buffers, so only closing the connection zeroes them.

use std::collections::BTreeSet;
use std::time::Duration;

use bulkhead_proto::wire::SiteHosts;
use tokio::time::Instant;
use tonic::transport::Channel;

/// How long nothing must have changed, so that reconnecting does not delay a rolling update.
const QUIET_PERIOD: Duration = Duration::from_secs(10);
/// Maximum time to wait for such a period.
const MAX_DELAY: Duration = Duration::from_secs(300);

/// The sites whose keys one session has carried.
#[derive(Debug, Default)]
pub(super) struct KeyResidue {
    received: BTreeSet<String>,
    /// Since when the node may no longer hold one of them.
    withdrawn_at: Option<Instant>,
    due_at: Option<Instant>,
}

impl KeyResidue {
    /// Notes an update from the manager, with the node's new list of sites if it has one.
    pub(super) fn observe(&mut self, list: Option<&SiteHosts>, now: Instant) {
        if let Some(list) = list {
            self.received.extend(list.hosts.iter().cloned());
            let has_withdrawn = self.received.len() > list.hosts.len();
            self.withdrawn_at = has_withdrawn.then_some(self.withdrawn_at.unwrap_or(now));
        }
        self.due_at = self
            .withdrawn_at
            .map(|at| (now + QUIET_PERIOD).min(at + MAX_DELAY));
    }

    pub(super) fn is_due(&self, now: Instant) -> bool {
        self.due_at.is_some_and(|at| at <= now)
    }
}

/// The connection that carries commands and volume copies. They outlive their session, and would keep its buffers.
#[derive(Debug)]
pub(super) enum ExecChannel {
    /// The session's own, while the cluster has no sites.
    Session,
    /// A second one to the same manager, once a command has needed it.
    Separate(Option<Channel>),
}

impl ExecChannel {
    /// Keeps further commands off the session's connection.
    pub(super) fn separate(&mut self) {
        if let Self::Session = self {
            *self = Self::Separate(None);
        }
    }

    /// Gives the next command a new channel, because a channel reconnects only to the keys with which it was created.
    pub(super) fn forget_manager_keys(&mut self) {
        if let Self::Separate(channel) = self {
            *channel = None;
        }
    }

    /// Returns the channel for a new command.
    pub(super) fn select<E>(
        &mut self,
        session: &Channel,
        connect: impl FnOnce() -> Result<Channel, E>,
    ) -> Result<Channel, E> {
        match self {
            Self::Session => Ok(session.clone()),
            Self::Separate(Some(channel)) => Ok(channel.clone()),
            Self::Separate(unopened) => Ok(unopened.insert(connect()?).clone()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn session_is_replaced_after_a_site_has_left_even_if_updates_never_pause() {
        let (mut residue, start) = (KeyResidue::default(), Instant::now());
        residue.observe(
            Some(&SiteHosts {
                hosts: vec!["a.test".into()],
            }),
            start,
        );
        assert!(!residue.is_due(start + MAX_DELAY));
        residue.observe(Some(&SiteHosts::default()), start);
        assert!(residue.is_due(start + QUIET_PERIOD));
        for (elapsed, is_due) in [(QUIET_PERIOD, false), (MAX_DELAY, true)] {
            residue.observe(None, start + elapsed);
            assert_eq!(residue.is_due(start + elapsed), is_due);
        }
    }
}
