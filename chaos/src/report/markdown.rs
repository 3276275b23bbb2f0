//! The Markdown report: the tables common to all reports.

use super::{InvariantCheckResult, InvariantStatus, RequiredEventCount};

/// The number of violations listed per invariant. The JSON report has all of them.
const MAX_EVIDENCE_LINES: usize = 20;

/// Formats the table of invariants.
pub fn rules(rules: &[InvariantCheckResult]) -> String {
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
pub fn covered(coverage: &[RequiredEventCount]) -> String {
    let row = |item: &RequiredEventCount| format!("{} | {} | {}", item.label, item.count, item.required);
    table("event | count | minimum", coverage.iter().map(row))
}

/// Formats a table. Cells in `head` and in each row are separated by ` | `.
pub fn table(head: &str, rows: impl Iterator<Item = String>) -> String {
    let ruler = "---|".repeat(head.split('|').count());
    let rows: String = rows.map(|row| format!("\n| {row} |")).collect();
    format!("| {head} |\n|{ruler}{rows}")
}

/// Formats lines as an indented code block.
pub fn quoted(lines: impl IntoIterator<Item = impl std::fmt::Display>) -> String {
    let lines: Vec<String> = lines.into_iter().map(|line| format!("    {line}")).collect();
    lines.join("\n")
}

/// Formats microseconds as whole milliseconds, with the unit.
pub fn millis(micros: u64) -> String {
    format!("{} ms", micros / 1_000)
}
