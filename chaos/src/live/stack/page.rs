//! The report of a stack's run: one HTML page, and a summary for the terminal.
//!
//! The page has no scripts and loads nothing. Maud escapes every value, so the stack file, the application and the
//! check cannot add markup.

use maud::{DOCTYPE, Markup, PreEscaped, html};

use super::advice::StackResilienceAdvice;
use super::chart;
use super::report::StackReport;
use super::result::{StackRunResult, duration_text, optional_duration_text};
use crate::live::report::{HANDSHAKE, UNANSWERED, timeline};
use crate::report::timeline::BROKEN;

const STYLE: &str = include_str!("page.css");

/// Returns the lines that summarize a run in the terminal.
pub(super) fn summary(report: &StackReport<'_>) -> Vec<String> {
    let mut lines = vec![String::new()];
    for fault in report.faults.iter().filter(|_| !report.probes.is_empty()) {
        let stats = fault.requests;
        lines.push(format!(
            "#{} {} {}: {} downtime, {} of {} requests failed",
            fault.number,
            fault.fault,
            fault.target,
            duration_text(stats.downtime_us),
            stats.failed,
            stats.total
        ));
    }
    lines.extend(
        report
            .advice
            .iter()
            .map(|advice| format!("advice: {}", advice.finding)),
    );
    for criterion in &report.criteria {
        let (name, measured) = (criterion.name.to_lowercase(), &criterion.measured);
        lines.push(if criterion.is_met {
            format!("ok: {name}: {measured}")
        } else {
            format!("failed: {name}: {measured} (required: {})", criterion.required)
        });
    }
    lines.push(format!(
        "{}: {} in {}",
        verdict(report.has_passed),
        report.stack,
        report.scenario
    ));
    lines
}

/// Renders the HTML report of a run.
pub(super) fn render(report: &StackReport<'_>) -> Markup {
    let has_passed = report.has_passed;
    html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                meta http-equiv="Content-Security-Policy" content="default-src 'none'; style-src 'unsafe-inline'";
                title { (verdict(has_passed)) ": " (report.stack) " in " (report.scenario) }
                style { (PreEscaped(STYLE)) }
            }
            body {
                header {
                    h1 { (badge(has_passed)) " " (report.stack) span class="muted" { " / " (report.scenario) } }
                    p class="muted" {
                        "Bulkhead chaos report · " (count(report.faults.len(), "fault")) " in "
                        (duration_text(report.elapsed_us)) " · "
                        (count(report.managers, "manager")) " and " (count(report.workers, "worker"))
                    }
                }
                @if !report.probes.is_empty() { (totals(report)) }
                section { h2 { "Timeline" } div class="scroll" { (chart::render(report.samples)) } }
                (advice(report))
                (criteria(report))
                (faults(report))
                (errors(report))
                @if let Some(check) = report.check {
                    section { h2 { "Check" } pre { "$ " (check.command) "\n" (check.output) } }
                }
                (nodes(report.samples))
                section { h2 { "Repeat this run" } pre { (report.replay) } }
            }
        }
    }
}

fn verdict(has_passed: bool) -> &'static str {
    if has_passed { "PASSED" } else { "FAILED" }
}

fn badge(has_passed: bool) -> Markup {
    let class = if has_passed {
        "badge passed"
    } else {
        "badge failed"
    };
    html! { span class=(class) { (verdict(has_passed)) } }
}

fn count(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

fn totals(report: &StackReport<'_>) -> Markup {
    let stats = report.requests;
    let totals = [
        (
            duration_text(report.longest_downtime_us),
            "longest downtime".to_owned(),
        ),
        (
            stats.success_rate_text(),
            format!("of {} succeeded", count(stats.total, "request")),
        ),
        (
            optional_duration_text(stats.median_us),
            "median latency".to_owned(),
        ),
        (optional_duration_text(stats.p99_us), "p99 latency".to_owned()),
    ];
    html! {
        div class="totals" {
            @for (value, label) in totals { div { strong { (value) } span class="muted" { (label) } } }
        }
    }
}

fn advice(report: &StackReport<'_>) -> Markup {
    // Findings with the same effect and the same fix share a box.
    let mut groups: Vec<Vec<&StackResilienceAdvice>> = Vec::new();
    for advice in &report.advice {
        let is_same =
            |other: &StackResilienceAdvice| other.effect == advice.effect && other.fix == advice.fix;
        match groups.iter().position(|group| is_same(group[0])) {
            Some(at) => groups[at].push(advice),
            None => groups.push(vec![advice]),
        }
    }
    html! {
        @if !groups.is_empty() {
            section {
                h2 { "Advice" }
                @for group in &groups {
                    @let advice = group[0];
                    div class="advice" {
                        @for member in group { h3 { (member.finding) } }
                        p {
                            (advice.effect) " "
                            // The text marks code with backticks.
                            @for (at, part) in advice.fix.split('`').enumerate() {
                                @if at.is_multiple_of(2) { (part) } @else { code { (part) } }
                            }
                        }
                    }
                }
            }
        }
    }
}

fn criteria(report: &StackReport<'_>) -> Markup {
    html! {
        section {
            h2 { "Criteria" }
            table {
                tr { th { "Result" } th { "Criterion" } th { "Measured" } th { "Required" } }
                @for criterion in &report.criteria {
                    tr {
                        td { (badge(criterion.is_met)) }
                        td { (criterion.name) }
                        td { (criterion.measured) }
                        td { (criterion.required) }
                    }
                }
            }
        }
    }
}

fn faults(report: &StackReport<'_>) -> Markup {
    html! {
        section {
            h2 { "Faults" }
            table {
                tr {
                    th { "#" } th { "Fault" } th { "Target" }
                    @for heading in ["Start", "Duration", "Downtime", "Failed requests", "p99 latency"] {
                        th class="number" { (heading) }
                    }
                }
                @for fault in &report.faults {
                    @let stats = fault.requests;
                    @let class = if stats.failed > 0 { "number bad" } else { "number" };
                    tr {
                        td { (fault.number) }
                        td { (fault.fault) }
                        td { (fault.target) }
                        td class="number" { (duration_text(fault.start_us)) }
                        td class="number" { (duration_text(fault.end_us.saturating_sub(fault.start_us))) }
                        td class=(class) { (optional_duration_text((stats.total > 0).then_some(stats.downtime_us))) }
                        td class="number" { (stats.failed) " of " (stats.total) }
                        td class="number" { (optional_duration_text(stats.p99_us)) }
                    }
                }
            }
            p class="muted" {
                "Downtime is the time during which a new request to any probe failed. It counts from the start of a "
                "fault to the start of the next."
            }
        }
    }
}

fn errors(report: &StackReport<'_>) -> Markup {
    html! {
        @if !report.errors.is_empty() {
            section {
                h2 { "Most frequent errors" }
                table {
                    tr { th { "Probe" } th { "Error" } th class="number" { "Requests" } }
                    @for row in &report.errors {
                        tr { td { (row.probe) } td { (row.error) } td class="number" { (row.requests) } }
                    }
                }
            }
        }
    }
}

/// Embeds the chart of the nodes' timeline, which shows Raft leaders and root CAs, in the HTML report. The
/// chart's text is already escaped.
fn nodes(result: &StackRunResult) -> Markup {
    let mut chart = timeline(&result.live);
    chart
        .legend
        .retain(|(color, _)| ![UNANSWERED, HANDSHAKE, BROKEN].contains(color));
    html! { section { h2 { "Nodes" } div class="scroll" { (PreEscaped(chart.draw().svg())) } } }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::live::record::ObservedTask;
    use crate::live::stack::check::CheckCommandResult;
    use crate::live::stack::result::tests::run;

    #[test]
    fn html_chaos_report_shows_the_result_and_the_downtime_of_each_fault() {
        let result = run(&[("kill", "worker-1", 10..20)], 10..22);
        let report = StackReport::new(&result, "bulkhead chaos run failover");
        let page = render(&report).into_string();
        for part in [
            "<title>FAILED: shop",
            ">12.0 s</td>",
            "240 of 1000",
            "HTTP 502",
            "class=\"failure\"",
        ] {
            assert!(page.contains(part), "{part}");
        }
        let summary = summary(&report).join("\n");
        assert!(
            summary.contains("failed: longest downtime: 12.0 s (required: at most 5.0 s)"),
            "{summary}"
        );
    }

    #[test]
    fn html_chaos_report_escapes_untrusted_text() {
        const ATTACK: &str = "\"><script>alert(1)</script>";
        let text = || ATTACK.to_owned();
        let mut result = run(&[("kill", ATTACK, 10..20)], 0..0);
        (result.stack, result.scenario, result.probes[0]) = (text(), text(), text());
        (result.requests[200].error, result.recovery_problem) = (Some(text()), Some(text()));
        result.live.nodes[1].name = text();
        result.services.push(bulkhead_proto::wire::ServiceSpec {
            name: text(),
            ..Default::default()
        });
        let task = ObservedTask {
            service: text(),
            node: text(),
            absent_us: 0,
            seen_us: 0,
            gone_us: None,
        };
        result.live.observed.runs.insert(vec![1], task);
        result.check = Some(CheckCommandResult {
            command: text(),
            has_passed: false,
            status: text(),
            output: text(),
        });
        let page = render(&StackReport::new(&result, ATTACK)).into_string();
        assert!(page.contains("&lt;script&gt;") && !page.contains("<script"));
        assert!(
            !page.contains("src=") && !page.contains("href="),
            "the page must load nothing"
        );
    }
}
