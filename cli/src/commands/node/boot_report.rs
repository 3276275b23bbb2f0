//! Presents what a node that runs the OS image reports about its image and its checks.

use bulkhead_proto::wire::{Node, OsReport};
use serde::Serialize;

use crate::output::text;

/// Maximum number of failed checks that a message names.
const MAX_NAMED_CHECKS: usize = 5;

/// Returns the node's boot report, or `None` if it does not run the OS image or the user may not see the report.
pub(super) fn of(node: &Node) -> Option<&OsReport> {
    node.description.as_ref()?.os.as_ref()
}

/// Returns a sentence that names the failed checks, or `None` if all have passed.
pub(super) fn describe_failures(report: &OsReport) -> Option<String> {
    let failed = report.checks.iter().filter(|check| !check.passed);
    let mut names: Vec<&str> = failed.map(|check| &*check.name).collect();
    if names.len() > MAX_NAMED_CHECKS {
        names.truncate(MAX_NAMED_CHECKS);
        names.push("and more");
    }
    (!names.is_empty()).then(|| format!("these checks failed: {}", names.join(", ")))
}

/// Returns a warning if a check failed when the node booted.
pub(crate) fn degraded_warning(node: &Node) -> Option<String> {
    let (name, failures) = (&node.name, describe_failures(of(node)?)?);
    Some(format!(
        "{name} is degraded, because {failures}; see 'bulkhead doctor {name}'"
    ))
}

/// The report of a node's OS about its last boot.
#[derive(Serialize)]
pub(super) struct BootReportJson {
    image: Option<BootedImageJson>,
    attestation: &'static str,
    booted_at: Option<String>,
    /// Whether a check has failed.
    degraded: bool,
    checks: Vec<BootCheckJson>,
}

#[derive(Serialize)]
struct BootedImageJson {
    name: String,
    digest: String,
}

#[derive(Serialize)]
struct BootCheckJson {
    name: String,
    expected: String,
    actual: String,
    passed: bool,
}

pub(super) fn json(report: &OsReport) -> BootReportJson {
    BootReportJson {
        image: report.image.as_ref().map(|image| BootedImageJson {
            name: image.name.clone(),
            digest: format!("sha256:{}", text::hex(&image.digest)),
        }),
        attestation: "none: without TPM attestation, this report is the node's own claim",
        booted_at: text::time(report.booted_at),
        degraded: report.checks.iter().any(|check| !check.passed),
        checks: report
            .checks
            .iter()
            .map(|check| BootCheckJson {
                name: check.name.clone(),
                expected: check.expected.clone(),
                actual: check.actual.clone(),
                passed: check.passed,
            })
            .collect(),
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::OsCheck;

    use super::*;

    #[test]
    fn warning_names_the_failed_check() {
        for passed in [true, false] {
            let mut node = Node::default();
            let report = node
                .description
                .get_or_insert_default()
                .os
                .get_or_insert_default();
            report.checks.push(OsCheck {
                name: "kernel.kptr_restrict".into(),
                passed,
                ..Default::default()
            });
            let is_named = degraded_warning(&node).map(|text| text.contains("kernel.kptr_restrict"));
            assert_eq!(is_named, (!passed).then_some(true));
        }
    }
}
