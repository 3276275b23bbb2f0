//! The report as a page of Markdown: the tables that all reports have, and the page of a simulation.

use super::{Covered, Document, Held, Judged};
use crate::counts::Tried;

/// So many pieces of evidence of a rule are on the page; the JSON has all.
const EVIDENCE: usize = 20;

/// The paragraphs of a simulation's page.
pub(super) fn page(document: &Document) -> Vec<String> {
    let head = &document.head;
    let seeds = &document.seeds;
    let counts = &document.counts;
    let shown = &document.shown;
    let faults = shown.faults.iter().map(|span| {
        let member = span.member.map_or("-".to_owned(), |member| format!("m{member}"));
        let from = millis(span.start_us);
        let to = millis(span.end_us);
        let end = span.undone_by;
        format!(
            "{} | {:?} | {member} | {from} | {to} | {end}",
            span.number, span.fault
        )
    });
    let mut page = vec![
        format!("# {}: {}", head.level, head.verdict.says()),
        format!(
            "Seeds {} to {}, {} of them failed. {:.0} s of simulated time in {:.1} s ({:.0} times as fast as real time).",
            seeds.from,
            (seeds.from + seeds.count).saturating_sub(1),
            seeds.failed.len(),
            seeds.simulated_s,
            seeds.took_s,
            seeds.simulated_s / seeds.took_s.max(0.001)
        ),
        head.program.says(),
        rules(&document.rules),
        format!(
            "Operations: {} writes acknowledged, {} refused, {} of unknown outcome; {} conditional writes won; {} reads.",
            counts[Tried::Accepted],
            counts[Tried::Refused],
            counts[Tried::Unknown],
            counts[Tried::Swaps],
            counts[Tried::Reads]
        ),
    ];
    page.extend((!document.coverage.is_empty()).then(|| covered(&document.coverage)));
    page.extend([
        format!("## Seed {}", shown.plan.seed),
        format!("Trace digest {}. To run it again:", shown.digest),
        quoted([&shown.replay]),
        "![a lane for each member, with its faults](timeline.svg)".to_owned(),
        table("strike | fault | at | from | to | ended by", faults),
    ]);
    if !shown.violations.is_empty() {
        page.extend(["What broke:".to_owned(), quoted(&shown.violations)]);
        page.extend(["The last lines:".to_owned(), quoted(&shown.last_lines)]);
    }
    page
}

/// The table of rules.
pub(crate) fn rules(rules: &[Judged]) -> String {
    let row = |rule: &Judged| {
        let held = match rule.held {
            Held::Pass => "yes",
            Held::Fail => "**no**",
            Held::Unknown => "not put to the test",
        };
        let mut said = rule.evidence[..rule.evidence.len().min(EVIDENCE)].join("<br>");
        if rule.evidence.len() > EVIDENCE {
            said += &format!("<br>and {} more", rule.evidence.len() - EVIDENCE);
        }
        format!("{} | {held} | {}", rule.says, said.replace('|', "\\|"))
    };
    table("rule | held | evidence", rules.iter().map(row))
}

/// The table of what was tried.
pub(crate) fn covered(coverage: &[Covered]) -> String {
    let row = |it: &Covered| format!("{} | {} | {}", it.what, it.count, it.least);
    table("tried | times | at least", coverage.iter().map(row))
}

/// A table. In its head and in each row, cells are set apart by ` | `.
pub(crate) fn table(head: &str, rows: impl Iterator<Item = String>) -> String {
    let ruler = "---|".repeat(head.split('|').count());
    let rows: String = rows.map(|row| format!("\n| {row} |")).collect();
    format!("| {head} |\n|{ruler}{rows}")
}

/// Lines that are shown as they are.
pub(crate) fn quoted(lines: impl IntoIterator<Item = impl std::fmt::Display>) -> String {
    let lines: Vec<String> = lines.into_iter().map(|line| format!("    {line}")).collect();
    lines.join("\n")
}

/// Microseconds as whole milliseconds, with the unit.
pub(crate) fn millis(micros: u64) -> String {
    format!("{} ms", micros / 1_000)
}
