//! The Markdown page of a simulation.

use bulkhead_chaos::report::markdown::{covered, millis, quoted, rules, table};

use super::SimulationReport;
use crate::counts::ChaosEventKind;

/// Returns the paragraphs of a simulation's report.
pub(super) fn page(document: &SimulationReport) -> Vec<String> {
    let head = &document.head;
    let seeds = &document.seeds;
    let counts = &document.counts;
    let details = &document.run_details;
    let faults = details.faults.iter().map(|span| {
        let member = span.member.map_or("-".to_owned(), |member| format!("m{member}"));
        let from = millis(span.start_us);
        let to = millis(span.end_us);
        let end = span.reverted_by;
        format!(
            "{} | {:?} | {member} | {from} | {to} | {end}",
            span.number, span.fault
        )
    });
    let mut page = vec![
        format!("# {}: {}", head.level, head.verdict.description()),
        format!(
            "Seeds {} to {}, {} of them failed. {:.0} s of simulated time in {:.1} s ({:.0} times as fast as real time).",
            seeds.from,
            (seeds.from + seeds.count).saturating_sub(1),
            seeds.failed.len(),
            seeds.simulated_s,
            seeds.wall_clock_s,
            seeds.simulated_s / seeds.wall_clock_s.max(0.001)
        ),
        head.build.description(),
        rules(&document.rules),
        format!(
            "Operations: {} writes acknowledged, {} rejected, {} of unknown outcome; {} successful \
             conditional writes; {} reads.",
            counts[ChaosEventKind::AcknowledgedWrites],
            counts[ChaosEventKind::RejectedWrites],
            counts[ChaosEventKind::IndeterminateWrites],
            counts[ChaosEventKind::ConditionalWrites],
            counts[ChaosEventKind::Reads]
        ),
    ];
    page.extend((!document.coverage.is_empty()).then(|| covered(&document.coverage)));
    page.extend([
        format!("## Seed {}", details.plan.seed),
        format!("Trace digest {}. To reproduce:", details.digest),
        quoted([&details.replay]),
        "![a lane for each member, with its faults](timeline.svg)".to_owned(),
        table("# | fault | member | from | to | ended by", faults),
    ]);
    if !details.violations.is_empty() {
        page.extend(["Violations:".to_owned(), quoted(&details.violations)]);
        page.extend(["The last lines:".to_owned(), quoted(&details.last_lines)]);
    }
    page
}
