//! The report of a stack's run, from which the HTML page, the terminal's summary, the JSON and the JUnit file are rendered.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use bulkhead_proto::text::{printable_json, printable_lines};
use maud::html;
use serde::Serialize;

use super::advice::{StackResilienceAdvice, advise};
use super::check::CheckCommandResult;
use super::page;
use super::result::{PassCriterion, RequestStats, StackRunResult};
use crate::live::fault::FaultSettings;
use crate::live::judge::FaultRecord;

/// The version of the JSON format. It increases when a field is removed or changes its meaning.
const SCHEMA: u32 = 1;
/// Maximum number of distinct request errors in a report.
const MAX_ERRORS: usize = 10;

/// What a run has found. Times are in microseconds since its start.
#[derive(Debug, Serialize)]
pub(super) struct StackReport<'a> {
    schema: u32,
    pub(super) stack: &'a str,
    pub(super) scenario: &'a str,
    pub(super) has_passed: bool,
    pub(super) elapsed_us: u64,
    pub(super) managers: usize,
    pub(super) workers: usize,
    pub(super) probes: &'a [String],
    pub(super) requests: RequestStats,
    pub(super) longest_downtime_us: u64,
    pub(super) criteria: Vec<PassCriterion>,
    pub(super) faults: Vec<FaultOutcome>,
    /// The most frequent errors, in that order.
    pub(super) errors: Vec<ProbeErrorCount<'a>>,
    pub(super) advice: Vec<StackResilienceAdvice>,
    pub(super) check: Option<&'a CheckCommandResult>,
    /// The command that repeats the run.
    pub(super) replay: &'a str,
    /// The individual requests and tasks, which only the charts show.
    #[serde(skip)]
    pub(super) samples: &'a StackRunResult,
}

/// A fault, and the requests that it may have affected.
#[derive(Debug, Serialize)]
pub(super) struct FaultOutcome {
    pub(super) number: usize,
    pub(super) fault: String,
    pub(super) target: String,
    #[serde(flatten)]
    settings: FaultSettings,
    pub(super) start_us: u64,
    pub(super) end_us: u64,
    pub(super) requests: RequestStats,
}

/// The number of requests of one probe that failed with the same error.
#[derive(Debug, Serialize)]
pub(super) struct ProbeErrorCount<'a> {
    pub(super) probe: &'a str,
    pub(super) error: &'a str,
    pub(super) requests: usize,
}

impl<'a> StackReport<'a> {
    pub(super) fn new(result: &'a StackRunResult, replay: &'a str) -> Self {
        let managers = result.live.nodes.iter().filter(|node| node.manager).count();
        let outcome = |fault: &FaultRecord| FaultOutcome {
            number: fault.number,
            fault: fault.fault.to_string(),
            target: target_text(fault),
            settings: fault.settings.clone(),
            start_us: fault.start_us,
            end_us: fault.end_us,
            requests: result.stats_during(fault),
        };
        Self {
            schema: SCHEMA,
            stack: &result.stack,
            scenario: &result.scenario,
            has_passed: result.has_passed(),
            elapsed_us: result.live.elapsed_us,
            managers,
            workers: result.live.nodes.len() - managers,
            probes: &result.probes,
            requests: result.stats(),
            longest_downtime_us: result.longest_downtime_us(),
            criteria: result.criteria(),
            faults: result.live.faults.iter().map(outcome).collect(),
            errors: frequent_errors(result),
            advice: advise(result),
            check: result.check.as_ref(),
            replay,
            samples: result,
        }
    }

    /// Writes the HTML page to `page`, and the other formats next to it.
    pub(super) fn write(&self, page: &Path) -> anyhow::Result<()> {
        let contents = [page::render(self).into_string(), self.json()?, self.junit()];
        for (path, content) in paths(page).iter().zip(contents) {
            std::fs::write(path, content)
                .with_context(|| format!("could not write the report to {}", path.display()))?;
        }
        Ok(())
    }

    fn json(&self) -> anyhow::Result<String> {
        Ok(printable_json(&serde_json::to_string(self)?) + "\n")
    }

    /// Renders a JUnit test suite with one test case for each criterion.
    fn junit(&self) -> String {
        let name = format!("{}.{}", self.stack, self.scenario);
        let failures = self.criteria.iter().filter(|criterion| !criterion.is_met).count();
        let seconds = format!("{:.3}", self.elapsed_us as f64 / 1e6);
        let mut output = page::summary(self);
        output.extend(self.check.map(|check| check.output.clone()));
        let suites = html! {
            testsuites {
                testsuite name=(name) tests=(self.criteria.len()) failures=(failures) errors="0" time=(seconds) {
                    @for criterion in &self.criteria {
                        testcase classname=(name) name=(criterion.name) {
                            @if !criterion.is_met {
                                failure message=(criterion.measured) { "required: " (criterion.required) }
                            }
                        }
                    }
                    system-out { (output.join("\n")) }
                }
            }
        };
        // XML cannot contain control characters or these two code points, not even as references.
        let suites = printable_lines(&suites.into_string()).replace(['\u{fffe}', '\u{ffff}'], "\u{fffd}");
        format!("<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n{suites}\n")
    }
}

/// Returns the paths of the HTML, JSON and JUnit files.
pub(super) fn paths(page: &Path) -> [PathBuf; 3] {
    [
        page.to_owned(),
        page.with_extension("json"),
        page.with_extension("xml"),
    ]
}

fn target_text(fault: &FaultRecord) -> String {
    let (nodes, target) = (fault.describe_affected(), fault.target.to_string());
    if nodes.is_empty() {
        "all nodes".to_owned()
    } else if nodes == target || !fault.fault.scope.has_target() {
        nodes
    } else {
        format!("{nodes} ({target})")
    }
}

fn frequent_errors(result: &StackRunResult) -> Vec<ProbeErrorCount<'_>> {
    let mut counts: BTreeMap<(usize, &str), usize> = BTreeMap::new();
    for request in &result.requests {
        if let Some(error) = &request.error {
            *counts.entry((request.probe, error.as_str())).or_default() += 1;
        }
    }
    let mut errors = Vec::from_iter(
        counts
            .into_iter()
            .map(|((probe, error), requests)| ProbeErrorCount {
                probe: &result.probes[probe],
                error,
                requests,
            }),
    );
    errors.sort_by_key(|error| std::cmp::Reverse(error.requests));
    errors.truncate(MAX_ERRORS);
    errors
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::live::stack::result::tests::{SECOND, run};

    #[test]
    fn json_and_junit_reports_agree_on_the_failed_criterion() {
        let result = run(&[("kill", "worker-1", 10..20)], 10..22);
        let report = StackReport::new(&result, "bulkhead chaos run failover");
        let json: serde_json::Value = serde_json::from_str(&report.json().expect("JSON")).expect("JSON");
        assert_eq!(json["has_passed"], false);
        assert_eq!(json["criteria"][0]["measured"], "12.0 s");
        assert_eq!(json["faults"][0]["requests"]["downtime_us"], 12 * SECOND);
        assert_eq!(json["errors"][0]["error"], "HTTP 502");
        let junit = report.junit();
        for part in [
            r#"tests="2" failures="1""#,
            r#"name="Longest downtime"><failure message="12.0 s">required: at most 5.0 s</failure></testcase>"#,
            r#"name="Recovery"></testcase>"#,
        ] {
            assert!(junit.contains(part), "{part}: {junit}");
        }
    }

    #[test]
    fn junit_report_escapes_markup_and_characters_that_xml_forbids() {
        let mut result = run(&[("kill", "worker-1", 10..20)], 0..0);
        result.recovery_problem = Some("\"><injected/>\u{1b}\u{ffff}".to_owned());
        let junit = StackReport::new(&result, "").junit();
        assert!(
            !junit.contains("<injected") && !junit.contains(['\u{1b}', '\u{ffff}']),
            "{junit}"
        );
    }
}
