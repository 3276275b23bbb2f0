//! Works out when each fault began and ended, and what ended it.

use serde::Serialize;

use crate::sim::fault::{FaultDuration, SimFault};
use crate::sim::record::{SimEvent, SimEventKind};

/// The time span of one fault.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(super) struct FaultTimeSpan {
    /// The fault's sequence number.
    pub(super) number: u32,
    pub(super) fault: SimFault,
    /// The Raft member that the fault affects, or `None` for a network or cluster-wide fault.
    pub(super) member: Option<u64>,
    /// The start time, in microseconds since the run began.
    pub(super) start_us: u64,
    /// The time at which the fault ended, in microseconds.
    pub(super) end_us: u64,
    /// A description of what ended the fault.
    pub(super) reverted_by: &'static str,
}

/// Returns the span of each fault in a run that lasted `elapsed_us`.
pub(super) fn spans(events: &[SimEvent], elapsed_us: u64) -> Vec<FaultTimeSpan> {
    let mut spans = Vec::new();
    for (at, event) in events.iter().enumerate() {
        let SimEventKind::FaultInjected {
            number,
            fault,
            member,
        } = event.what
        else {
            continue;
        };
        let lasts = fault.kind().duration;
        if lasts == FaultDuration::Recovery {
            continue;
        }
        let end = events[at + 1..]
            .iter()
            .find_map(|later| Some((later.at_us, ends(lasts, member, &later.what)?)));
        let (end_us, reverted_by) = match lasts {
            FaultDuration::Instantaneous => (event.at_us, "itself"),
            _ => end.unwrap_or((elapsed_us, "the end of the run")),
        };
        spans.push(FaultTimeSpan {
            number,
            fault,
            member,
            start_us: event.at_us,
            end_us,
            reverted_by,
        });
    }
    spans
}

/// Returns a description of `event` if it ends the fault.
fn ends(lasts: FaultDuration, member: Option<u64>, event: &SimEventKind) -> Option<&'static str> {
    let ends_on_restart = lasts == FaultDuration::UntilRestart;
    match event {
        SimEventKind::Started { member: again } if ends_on_restart && Some(*again) == member => {
            Some("a restart")
        }
        SimEventKind::FaultsReverted if !ends_on_restart => Some("the final heal"),
        SimEventKind::FaultInjected {
            fault: SimFault::Heal,
            ..
        } if !ends_on_restart => Some("a heal"),
        SimEventKind::FaultInjected { fault: next, .. }
            if lasts == FaultDuration::UntilNextPartition && next.kind().duration == lasts =>
        {
            Some("the next partition")
        }
        SimEventKind::Exited { member: ended }
            if lasts == FaultDuration::UntilExit && Some(*ended) == member =>
        {
            Some("its end")
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fault_in_the_report_timeline_ends_when_the_fault_is_reverted() {
        let strike = |at_us, number, fault, member| SimEvent {
            at_us,
            what: SimEventKind::FaultInjected {
                number,
                fault,
                member,
            },
        };
        let events = [
            strike(1, 1, SimFault::Split, None),
            strike(2, 2, SimFault::Kill, Some(3)),
            strike(3, 3, SimFault::DegradeNetwork, None),
            strike(4, 4, SimFault::OneWay, Some(1)),
            SimEvent {
                at_us: 5,
                what: SimEventKind::Started { member: 2 },
            },
            strike(6, 5, SimFault::Heal, None),
            SimEvent {
                at_us: 7,
                what: SimEventKind::Started { member: 3 },
            },
            strike(8, 6, SimFault::KillLeader, Some(1)),
            strike(9, 7, SimFault::TransferLeadership, Some(2)),
        ];
        let found: Vec<_> = spans(&events, 10)
            .into_iter()
            .map(|span| (span.number, span.start_us, span.end_us, span.reverted_by))
            .collect();
        assert_eq!(
            found,
            [
                (1, 1, 4, "the next partition"),
                (2, 2, 7, "a restart"),
                (3, 3, 6, "a heal"),
                (4, 4, 6, "a heal"),
                (6, 8, 10, "the end of the run"),
                (7, 9, 9, "itself"),
            ]
        );
    }
}
