//! Limits the connections of one listener, and decides which one is closed when a limit is reached. Does no I/O.
//!
//! Connections are of three kinds: handshakes, whose callers have proved nothing yet; strangers, who have no certificate or one
//! whose key the cluster does not list; and nodes. Each kind has its own limit, so that strangers never push out nodes. When a
//! kind is full, a new connection replaces the longest silent one of the caller that holds the most: a caller with a thousand
//! connections gives way to a caller with one.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;
use std::time::Duration;

use bulkhead_proto::NodeId;
use bulkhead_proto::limits::{HANDSHAKES, NODE_CONNECTIONS, STRANGER_SILENCE, STRANGER_STAY, STRANGERS};

use crate::Certificate;
use crate::net::Seat;

/// Descriptors for what is no caller's: files of log and images, and connections to other managers.
const OWN: usize = 256;

/// How many connections of each kind there may be.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Budgets {
    pub(super) handshakes: usize,
    pub(super) strangers: usize,
    pub(super) nodes: usize,
}

impl Budgets {
    /// Shares out what a process may open. Where that is little, nodes still have half of what callers get.
    pub(super) fn of(descriptors: usize) -> Self {
        let callers = descriptors.saturating_sub(OWN).max(8);
        let handshakes = HANDSHAKES.min(callers / 4);
        let strangers = STRANGERS.min(callers / 4);
        Self {
            handshakes,
            strangers,
            nodes: NODE_CONNECTIONS.min(callers - handshakes - strangers),
        }
    }
}

/// Who answers for a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Holder {
    /// An address, and for IPv6 its network: a single caller has 2^64 addresses there (RFC 6177).
    Address(IpAddr),
    Node(NodeId),
}

impl Holder {
    pub(super) fn at(address: IpAddr) -> Self {
        Self::Address(match address.to_canonical() {
            IpAddr::V6(ip) => Ipv6Addr::from_bits(ip.to_bits() >> 64 << 64).into(),
            v4 => v4,
        })
    }
}

/// A connection.
#[derive(Debug)]
pub(super) struct Guest {
    seat: Arc<Seat>,
    holder: Holder,
    /// Once it has shown one.
    certificate: Option<Arc<Certificate>>,
    opened: Duration,
    heard: Duration,
}

impl Guest {
    pub(super) fn new(seat: Arc<Seat>, from: IpAddr, now: Duration) -> Self {
        Self {
            seat,
            holder: Holder::at(from),
            certificate: None,
            opened: now,
            heard: now,
        }
    }

    /// Whether the connection is still there: it holds the other half of the seat.
    fn is_here(&self) -> bool {
        Arc::strong_count(&self.seat) > 1 && !self.seat.is_ended()
    }

    fn listen(&mut self, now: Duration) {
        if self.seat.was_heard() {
            self.heard = now;
        }
    }

    /// Whether a stranger's time is over. A node that this manager does not know yet may go on as long as it speaks.
    fn is_overdue(&self, now: Duration) -> bool {
        now.saturating_sub(self.heard) >= STRANGER_SILENCE
            || (self.certificate.is_none() && now.saturating_sub(self.opened) >= STRANGER_STAY)
    }
}

/// Connections of one kind.
#[derive(Debug)]
struct Row {
    most: usize,
    guests: Vec<Guest>,
}

impl Row {
    fn new(most: usize) -> Self {
        Self {
            most,
            guests: Vec::new(),
        }
    }

    /// Takes a newcomer in. Gives `true` where somebody had to go for it.
    fn enter(&mut self, guest: Guest, now: Duration) -> bool {
        let full = self.guests.len() >= self.most && {
            self.guests.retain(Guest::is_here);
            self.guests.len() >= self.most
        };
        if full {
            self.make_way(now);
        }
        self.guests.push(guest);
        full
    }

    /// Ends one connection, where there is any.
    fn make_way(&mut self, now: Duration) -> bool {
        let heard = |guest: &mut Guest| {
            guest.listen(now);
            (guest.holder, guest.heard)
        };
        let found: Vec<_> = self.guests.iter_mut().map(heard).collect();
        let chosen = gives_way(&found).map(|at| self.guests.swap_remove(at));
        chosen.inspect(|guest| guest.seat.end()).is_some()
    }

    fn take(&mut self, seat: &Arc<Seat>) -> Option<Guest> {
        let at = self.guests.iter().position(|it| Arc::ptr_eq(&it.seat, seat))?;
        Some(self.guests.swap_remove(at))
    }
}

/// Which connection gives way, of those with this holder that were last heard then: among those of the holder that has
/// most, the one that was silent for longest.
fn gives_way(guests: &[(Holder, Duration)]) -> Option<usize> {
    let mut held = BTreeMap::<Holder, usize>::new();
    for (holder, _) in guests {
        *held.entry(*holder).or_default() += 1;
    }
    let order =
        |(_, (holder, heard)): &(usize, &(Holder, Duration))| (held.get(holder).copied(), Reverse(*heard));
    guests.iter().enumerate().max_by_key(order).map(|(at, _)| at)
}

/// All connections of one listener.
#[derive(Debug)]
pub(super) struct Room {
    handshakes: Row,
    strangers: Row,
    nodes: Row,
}

impl Room {
    pub(super) fn new(budgets: Budgets) -> Self {
        Self {
            handshakes: Row::new(budgets.handshakes),
            strangers: Row::new(budgets.strangers),
            nodes: Row::new(budgets.nodes),
        }
    }

    /// Somebody begins a handshake. Gives `true` where somebody else had to go for it.
    pub(super) fn begin(&mut self, guest: Guest, now: Duration) -> bool {
        self.handshakes.enter(guest, now)
    }

    /// A handshake is done, and showed this certificate. Gives `true` where somebody else had to go for it.
    pub(super) fn admit(
        &mut self,
        seat: &Arc<Seat>,
        certificate: Option<Arc<Certificate>>,
        listed: impl Fn(&Certificate) -> bool,
        now: Duration,
    ) -> bool {
        let Some(mut guest) = self.handshakes.take(seat) else {
            return false; // it had to go a moment ago, and its stream knows
        };
        guest.certificate = certificate;
        match guest.certificate.as_deref().filter(|it| listed(it)) {
            Some(node) => {
                guest.holder = Holder::Node(node.subject().node);
                self.nodes.enter(guest, now)
            }
            None => self.strangers.enter(guest, now),
        }
    }

    /// Looks after the strangers: those whose time is over go, and those whose key was listed meanwhile are nodes.
    pub(super) fn look(&mut self, listed: impl Fn(&Certificate) -> bool, now: Duration) {
        for mut guest in std::mem::take(&mut self.strangers.guests) {
            guest.listen(now);
            match guest.certificate.as_deref().filter(|it| listed(it)) {
                _ if !guest.is_here() => {}
                Some(node) => {
                    guest.holder = Holder::Node(node.subject().node);
                    self.nodes.enter(guest, now);
                }
                None if guest.is_overdue(now) => guest.seat.end(),
                None => self.strangers.guests.push(guest),
            }
        }
    }

    /// The process can open nothing more: a stranger goes, or else a handshake.
    pub(super) fn make_way(&mut self, now: Duration) {
        let _made = self.strangers.make_way(now) || self.handshakes.make_way(now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{authority, credentials};
    use bulkhead_proto::Role;

    const SECOND: Duration = Duration::from_secs(1);
    const ROOMY: Budgets = Budgets {
        handshakes: 8,
        strangers: 8,
        nodes: 8,
    };

    fn address(last: u8) -> IpAddr {
        IpAddr::from([10, 0, 0, last])
    }

    #[test]
    fn who_holds_most_gives_way_and_of_those_the_longest_silent() {
        let check = |guests: &[(u8, u64)], goes: Option<usize>| {
            let guests: Vec<_> = guests
                .iter()
                .map(|(last, heard)| {
                    (
                        Holder::at(address(*last)),
                        SECOND * u32::try_from(*heard).expect("small"),
                    )
                })
                .collect();
            assert_eq!(gives_way(&guests), goes, "{guests:?}");
        };
        check(&[], None);
        check(&[(1, 5), (2, 3), (3, 4)], Some(1));
        check(&[(1, 0), (2, 9), (2, 7), (2, 8)], Some(2));
    }

    #[test]
    fn an_ipv6_network_is_one_holder() {
        let at = |text: &str| Holder::at(text.parse().expect("an address"));
        assert_eq!(at("2001:db8:1:2::1"), at("2001:db8:1:2:ffff::"));
        assert_ne!(at("2001:db8:1:2::1"), at("2001:db8:1:3::1"));
        assert_eq!(at("::ffff:10.0.0.1"), at("10.0.0.1"));
        assert_ne!(at("10.0.0.1"), at("10.0.0.2"));
    }

    #[test]
    fn budgets_fit_into_the_descriptors_and_nodes_have_half() {
        for descriptors in [0, 64, 256, 300, 1_024, 4_096, 1 << 20, usize::MAX] {
            let Budgets {
                handshakes,
                strangers,
                nodes,
            } = Budgets::of(descriptors);
            assert!(handshakes > 0 && strangers > 0, "{descriptors}");
            assert!(nodes >= handshakes + strangers, "{descriptors}");
            let all = handshakes + strangers + nodes;
            assert!(all <= descriptors.saturating_sub(OWN).max(8), "{descriptors}");
        }
    }

    /// The connection's half of a seat, whose caller is let in.
    fn enter(
        room: &mut Room,
        certificate: Option<Arc<Certificate>>,
        listed: bool,
        now: Duration,
    ) -> Arc<Seat> {
        let seat = Arc::new(Seat::default());
        room.begin(Guest::new(seat.clone(), address(1), now), now);
        room.admit(&seat, certificate, |_| listed, now);
        seat
    }

    #[test]
    fn strangers_have_their_time_and_nodes_all_they_want() {
        let authority = authority();
        let shown = Some(Arc::new(credentials(&authority, Role::Worker, 1).certificate));
        let mut room = Room::new(ROOMY);
        let silent = enter(&mut room, None, false, SECOND);
        let speaks = enter(&mut room, None, false, SECOND);
        let unlisted = enter(&mut room, shown.clone(), false, SECOND);
        let node = enter(&mut room, shown, true, SECOND);
        let mut ended = Vec::new();
        for second in 1..=60 {
            for seat in [&speaks, &unlisted] {
                seat.hear();
            }
            room.look(|_| false, SECOND * second);
            ended.push([&silent, &speaks, &unlisted, &node].map(|it| it.is_ended()));
        }
        let first = |at: usize| ended.iter().position(|all| all[at]).map(|it| it as u64);
        assert_eq!(first(0), Some(STRANGER_SILENCE.as_secs()));
        assert_eq!(first(1), Some(STRANGER_STAY.as_secs()));
        assert_eq!((first(2), first(3)), (None, None));
    }

    #[test]
    fn who_is_listed_meanwhile_is_no_stranger_any_more() {
        let authority = authority();
        let shown = Some(Arc::new(credentials(&authority, Role::Worker, 1).certificate));
        let mut room = Room::new(ROOMY);
        let node = enter(&mut room, shown, false, SECOND);
        room.look(|_| true, SECOND * 2);
        assert_eq!((room.strangers.guests.len(), room.nodes.guests.len()), (0, 1));
        room.look(|_| false, SECOND * 100);
        assert!(!node.is_ended());
    }

    #[test]
    fn connections_that_ended_leave_room() {
        let mut room = Room::new(ROOMY);
        let mut seats: Vec<_> = (0..8).map(|_| enter(&mut room, None, false, SECOND)).collect();
        seats.truncate(1);
        let more: Vec<_> = (0..7).map(|_| enter(&mut room, None, false, SECOND)).collect();
        assert!(seats.iter().chain(&more).all(|seat| !seat.is_ended()));
    }
}
