//! The timeline of a simulated run.

use bulkhead_chaos::report::timeline::{
    BROKEN, FAULT, FAULT_EDGE, HEALED, LEADS, RUNS, TimelineChart, TimelineFaultHighlight, TimelineRow,
};

use super::SimulationRunDetails;
use super::spans::FaultTimeSpan;
use crate::sim::record::SimEventKind;

/// Builds the timeline of a simulated run.
pub(super) fn of_simulation(run: &SimulationRunDetails) -> TimelineChart {
    let lane = |member| {
        let mut lane = TimelineRow::named(format!("m{member}"));
        for event in &run.events {
            match event.what {
                SimEventKind::Started { member: id } if id == member => lane.begin(event.at_us, RUNS),
                SimEventKind::LostLeadership { member: id } if id == member => {
                    lane.recolor(event.at_us, RUNS)
                }
                SimEventKind::BecameLeader { member: id, .. } if id == member => {
                    lane.begin(event.at_us, LEADS)
                }
                SimEventKind::Exited { member: id } if id == member => lane.end(event.at_us),
                _ => {}
            }
        }
        lane
    };
    // A fault on one member shades only that member's lane.
    let of = |member: u64| usize::try_from(member - 1).ok();
    let shade = |span: &FaultTimeSpan| TimelineFaultHighlight {
        number: span.number,
        lanes: span.member.and_then(of).into_iter().collect(),
        from_us: span.start_us,
        to_us: span.end_us,
    };
    let healed = run
        .events
        .iter()
        .filter(|event| event.what == SimEventKind::FaultsReverted);
    let healed = healed.map(|event| (event.at_us, HEALED));
    let broken = run.violations.iter().map(|violation| (violation.at_us, BROKEN));
    TimelineChart {
        length_us: run.elapsed_us,
        lanes: (1..=run.plan.members).map(lane).collect(),
        shades: run.faults.iter().map(shade).collect(),
        lines: healed.chain(broken).collect(),
        legend: vec![
            (RUNS, "process running"),
            (LEADS, "leader"),
            (FAULT, "fault in effect, on one member or on all"),
            (FAULT_EDGE, "fault injected, with its number in the report"),
            (HEALED, "all faults reverted"),
            (BROKEN, "invariant violated"),
        ],
    }
}
