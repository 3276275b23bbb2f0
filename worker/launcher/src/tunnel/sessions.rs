//! Keeps invariant 4 of decision 104 across restarts of the tunnel: a session that may not reconnect has one connection.
//!
//! A tunnel process enforces that for as long as it has the route. It can die before it reports a connection, so the
//! launcher assumes that there was one, and gives no such route to a second process.

use bulkhead_launcher_protocol::tunnel::{TunnelRoute, TunnelSide, TunnelStatus};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The last session that a tunnel was told to dial for each DRBD device, by its minor number.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct DialedSessions(BTreeMap<u32, DialedSession>);

#[derive(Debug, Serialize, Deserialize)]
struct DialedSession {
    id: String,
    /// Whether a connection of the session may have ended.
    has_ended: bool,
}

impl DialedSessions {
    /// Returns those of the `wanted` routes that the running tunnel may have, and records them.
    pub(super) fn admit(&mut self, wanted: &[TunnelRoute]) -> Vec<TunnelRoute> {
        for session in self.0.values_mut() {
            session.has_ended |= !wanted.iter().any(|route| route.session == session.id);
        }
        for route in wanted {
            match route.side {
                TunnelSide::Dial(_) if self.find(route).is_none() => {
                    self.0.insert(
                        route.minor,
                        DialedSession {
                            id: route.session.clone(),
                            has_ended: false,
                        },
                    );
                }
                TunnelSide::Dial(_) | TunnelSide::Listen(_) => {}
            }
        }
        wanted
            .iter()
            .filter(|route| !self.is_spent(route))
            .cloned()
            .collect()
    }

    pub(super) fn observe(&mut self, status: &TunnelStatus) {
        for session in self.0.values_mut() {
            session.has_ended |= status
                .sessions
                .get(&session.id)
                .is_some_and(|status| status.has_ended);
        }
    }

    /// Records that the process which had the routes is gone.
    pub(super) fn end_all(&mut self) {
        for session in self.0.values_mut() {
            session.has_ended = true;
        }
    }

    pub(super) fn is_spent(&self, route: &TunnelRoute) -> bool {
        !route.may_reconnect && self.find(route).is_some_and(|session| session.has_ended)
    }

    fn find(&self, route: &TunnelRoute) -> Option<&DialedSession> {
        self.0
            .get(&route.minor)
            .filter(|session| session.id == route.session)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bulkhead_launcher_protocol::tunnel::SessionStatus;

    fn routes(session: &str, may_reconnect: bool) -> [TunnelRoute; 1] {
        [TunnelRoute {
            minor: 7,
            session: session.into(),
            peer_key: [0; 32],
            side: TunnelSide::Dial(([127, 0, 0, 1], 1).into()),
            may_reconnect,
        }]
    }

    fn report_end(sessions: &mut DialedSessions) {
        let mut status = TunnelStatus::default();
        status.sessions.insert(
            "one".into(),
            SessionStatus {
                has_ended: true,
                error: None,
            },
        );
        sessions.observe(&status);
    }

    #[test]
    fn joining_session_is_not_dialed_again_after_a_restart_a_removal_or_an_end() {
        let events: [fn(&mut DialedSessions); 3] = [
            DialedSessions::end_all,
            |sessions| drop(sessions.admit(&[])),
            report_end,
        ];
        for event in events {
            let (mut sessions, joining) = (DialedSessions::default(), routes("one", false));
            assert_eq!(sessions.admit(&joining), joining);
            let saved = serde_json::to_vec(&sessions).expect("JSON");
            let mut sessions: DialedSessions = serde_json::from_slice(&saved).expect("JSON");
            assert_eq!(sessions.admit(&joining), joining);
            event(&mut sessions);
            assert!(sessions.admit(&joining).is_empty());
            for permitted in [routes("one", true), routes("two", false)] {
                assert_eq!(sessions.admit(&permitted), permitted);
            }
        }
    }

    #[test]
    fn secondary_listens_again_after_a_restart() {
        let (mut sessions, mut joining) = (DialedSessions::default(), routes("one", false));
        joining[0].side = TunnelSide::Listen(([127, 0, 0, 1], 1).into());
        sessions.admit(&joining);
        sessions.end_all();
        assert_eq!(sessions.admit(&joining), joining);
    }
}
