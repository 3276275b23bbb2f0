//! Shows the conditions that a manager reports. Nothing here depends on a condition's code.

use std::time::Duration;

use bulkhead_proto::describe;
use bulkhead_proto::text::printable;
use bulkhead_proto::wire::{ClusterHealth, Condition, Severity};
use serde::Serialize;

use crate::error::Exit;
use crate::output::text;

/// Maximum number of conditions with the same code and severity that the text lists.
const MAX_LISTED_PER_CODE: usize = 10;
/// What is shown instead of the conditions if the manager's release reports none.
pub(crate) const UNKNOWN_HEALTH: &str =
    "the responding manager's release does not report the cluster's health";

/// A condition in the JSON output. `docs/reference/conditions.md` describes the fields.
#[derive(Debug, Serialize)]
pub(crate) struct ConditionJson<'a> {
    code: &'a str,
    severity: &'static str,
    kind: &'static str,
    name: Option<&'a str>,
    since: Option<String>,
    summary: &'a str,
    cause: Option<&'a str>,
    command: Option<&'a str>,
    omitted: u32,
}

impl<'a> From<&'a Condition> for ConditionJson<'a> {
    fn from(condition: &'a Condition) -> Self {
        let optional = |text: &'a str| (!text.is_empty()).then_some(text);
        Self {
            code: &condition.code,
            severity: describe::severity(condition.urgency()),
            kind: condition.kind_name(),
            name: optional(&condition.name),
            since: text::time(condition.since),
            summary: &condition.summary,
            cause: optional(&condition.cause),
            command: optional(&condition.command),
            omitted: condition.omitted,
        }
    }
}

/// Returns the cluster's health as one word, and the exit code of `bulkhead status`.
pub(super) fn verdict(health: &ClusterHealth) -> (&'static str, Exit) {
    match health.conditions.iter().map(Condition::urgency).max() {
        Some(Severity::Critical) => ("critical", Exit::Critical),
        Some(Severity::Warning | Severity::Unspecified) => ("warning", Exit::Warning),
        Some(Severity::Notice | Severity::Advice) | None => ("ok", Exit::Done),
    }
}

/// Describes the cluster's health: `critical: 2 problems`.
pub(super) fn headline(health: &ClusterHealth) -> String {
    let problems = health
        .conditions
        .iter()
        .filter(|condition| condition.is_problem());
    let problems = match problems.map(Condition::objects).sum() {
        0 => String::new(),
        1 => ": 1 problem".to_owned(),
        count => format!(": {count} problems"),
    };
    let scope = if health.partial {
        " (of what you may read)"
    } else {
        ""
    };
    format!("{}{problems}{scope}", verdict(health).0)
}

/// Returns the lines that list the conditions, in up to three sections.
pub(super) fn sections(health: &ClusterHealth, now: i64) -> Vec<String> {
    let mut lines = Vec::new();
    let mut heading = "";
    let groups = health
        .conditions
        .chunk_by(|one, other| (one.severity, &one.code) == (other.severity, &other.code));
    for group in groups {
        let section = match group[0].urgency() {
            Severity::Critical | Severity::Warning | Severity::Unspecified => "Needs attention:",
            Severity::Notice => "In progress:",
            Severity::Advice => "Advice:",
        };
        if std::mem::replace(&mut heading, section) != section {
            lines.extend([String::new(), section.to_owned()]);
        }
        let (listed, rest) = group.split_at(group.len().min(MAX_LISTED_PER_CODE));
        for condition in listed {
            match condition.is_problem() {
                true => lines.extend(problem_lines(condition, now)),
                false => lines.push(format!("  - {}", sentence(condition))),
            }
        }
        if let more @ 1.. = rest.iter().map(Condition::objects).sum::<u32>() {
            lines.push(format!(
                "  - and {more} more ({}); see --format json",
                group[0].code
            ));
        }
    }
    lines.iter().map(|line| printable(line)).collect()
}

fn problem_lines(condition: &Condition, now: i64) -> Vec<String> {
    let Condition {
        code,
        summary,
        cause,
        command,
        ..
    } = condition;
    let age = match condition.since {
        0 => String::new(),
        since => {
            let age_ms = u64::try_from(now.saturating_sub(since)).unwrap_or(0);
            format!(" for {}", describe::rough_duration(Duration::from_millis(age_ms)))
        }
    };
    let mut lines = vec![format!(
        "  - {}: {summary} ({code}{age})",
        describe::severity(condition.urgency())
    )];
    lines.extend((!cause.is_empty()).then(|| format!("    why:  {cause}")));
    lines.extend((!command.is_empty()).then(|| format!("    next: {command}")));
    lines
}

/// Returns a condition as one sentence.
pub(crate) fn sentence(condition: &Condition) -> String {
    let sentence = text::joined(&[&condition.summary, &condition.cause], ": ");
    match condition.command.as_str() {
        "" => sentence,
        command => format!("{sentence}; see '{command}'"),
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::Kind;
    use serde_json::json;

    use super::*;

    fn health(severities: &[i32]) -> ClusterHealth {
        let condition = |severity: &i32| Condition {
            code: "FromALaterRelease".into(),
            severity: *severity,
            kind: Kind::Volume.into(),
            name: "db".into(),
            since: 60_000,
            summary: "volume db is full".into(),
            cause: "it has\nno space".into(),
            command: "bulkhead volume inspect db".into(),
            omitted: 0,
        };
        ClusterHealth {
            conditions: severities.iter().map(condition).collect(),
            ..Default::default()
        }
    }

    #[test]
    fn condition_with_an_unknown_code_is_shown_as_text_and_as_json() {
        let health = health(&[Severity::Warning.into(), Severity::Advice.into()]);
        let expected = [
            "",
            "Needs attention:",
            "  - warning: volume db is full (FromALaterRelease for 3m)",
            r"    why:  it has\nno space",
            "    next: bulkhead volume inspect db",
            "",
            "Advice:",
            r"  - volume db is full: it has\nno space; see 'bulkhead volume inspect db'",
        ];
        assert_eq!(sections(&health, 240_000), expected);
        assert_eq!(headline(&health), "warning: 1 problem");
        let expected = json!({
            "code": "FromALaterRelease", "severity": "warning", "kind": "volume", "name": "db",
            "since": "1970-01-01T00:01:00Z", "summary": "volume db is full", "cause": "it has\nno space",
            "command": "bulkhead volume inspect db", "omitted": 0,
        });
        assert_eq!(json!(ConditionJson::from(&health.conditions[0])), expected);
    }

    #[test]
    fn only_problems_and_unknown_severities_change_the_exit_code() {
        use Severity::{Advice, Critical, Notice, Warning};
        for (severities, expected) in [
            (&[][..], Exit::Done),
            (&[Notice.into(), Advice.into()], Exit::Done),
            (&[Warning.into(), Advice.into()], Exit::Warning),
            (&[Critical.into(), Warning.into()], Exit::Critical),
            (&[99], Exit::Warning),
        ] {
            assert_eq!(verdict(&health(severities)).1, expected, "{severities:?}");
        }
    }

    #[test]
    fn many_conditions_of_one_code_are_counted() {
        let mut health = health(&[Severity::Notice.into(); MAX_LISTED_PER_CODE + 2]);
        health.conditions[MAX_LISTED_PER_CODE + 1].omitted = 40;
        let lines = sections(&health, 0);
        assert_eq!(
            lines[MAX_LISTED_PER_CODE + 2..],
            ["  - and 41 more (FromALaterRelease); see --format json"]
        );
    }
}
