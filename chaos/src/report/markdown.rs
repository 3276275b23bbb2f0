//! The Markdown report: the tables common to all reports, and the page of a simulation.

use super::{InvariantCheckResult, InvariantStatus, RequiredEventCount, SimulationReport};
use crate::counts::ChaosEventKind;

/// The number of violations listed per invariant. The JSON report has all of them.
const MAX_EVIDENCE_LINES: usize = 20;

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

/// Formats the table of invariants.
pub(crate) fn rules(rules: &[InvariantCheckResult]) -> String {
    let row = |rule: &InvariantCheckResult| {
        let held = match rule.status {
            InvariantStatus::Pass => "yes",
            InvariantStatus::Fail => "**no**",
            InvariantStatus::Unknown => "not exercised",
        };
        let mut evidence = rule.evidence[..rule.evidence.len().min(MAX_EVIDENCE_LINES)].join("<br>");
        if rule.evidence.len() > MAX_EVIDENCE_LINES {
            evidence += &format!("<br>and {} more", rule.evidence.len() - MAX_EVIDENCE_LINES);
        }
        format!("{} | {held} | {}", rule.description, evidence.replace('|', "\\|"))
    };
    table("rule | held | evidence", rules.iter().map(row))
}

/// Formats the Markdown table that shows which faults and operations a run covered.
pub(crate) fn covered(coverage: &[RequiredEventCount]) -> String {
    let row = |item: &RequiredEventCount| format!("{} | {} | {}", item.label, item.count, item.required);
    table("event | count | minimum", coverage.iter().map(row))
}

/// Formats a table. Cells in `head` and in each row are separated by ` | `.
pub(crate) fn table(head: &str, rows: impl Iterator<Item = String>) -> String {
    let ruler = "---|".repeat(head.split('|').count());
    let rows: String = rows.map(|row| format!("\n| {row} |")).collect();
    format!("| {head} |\n|{ruler}{rows}")
}

/// Formats lines as an indented code block.
pub(crate) fn quoted(lines: impl IntoIterator<Item = impl std::fmt::Display>) -> String {
    let lines: Vec<String> = lines.into_iter().map(|line| format!("    {line}")).collect();
    lines.join("\n")
}

/// Formats microseconds as whole milliseconds, with the unit.
pub(crate) fn millis(micros: u64) -> String {
    format!("{} ms", micros / 1_000)
}
