//! The JSON that a webhook receives. `docs/how-to/monitor-a-cluster.md` describes its fields.

use bulkhead_proto::wire::{Alert, Severity};
use bulkhead_proto::{describe, object};
use jiff::Timestamp;
use serde_json::{Value, json};

/// Returns the message with which a new URL is tested. It has no events.
pub(super) fn test(cluster_id: &[u8]) -> String {
    encode(cluster_id, &["TEST: this webhook works".to_owned()], &[])
}

/// Returns the message with the undelivered events of `batch`.
///
/// Chat services interpret mentions and links in `text`, so it omits the causes, which tasks and nodes can choose.
pub(super) fn events(cluster_id: &[u8], batch: &[&Alert]) -> String {
    let (mut lines, mut events) = (Vec::new(), Vec::new());
    for alert in batch {
        if !alert.is_announced {
            let mut line = format!("{}: {}", severity(alert).to_uppercase(), alert.summary);
            if !alert.command.is_empty() {
                line += &format!("; run `{}`", alert.command);
            }
            lines.push(line);
            events.push(event(alert, None));
        }
        if alert.ended_at != 0 {
            lines.push(format!("ENDED: {}", alert.summary));
            events.push(event(alert, Some(alert.ended_at)));
        }
    }
    encode(cluster_id, &lines, &events)
}

fn encode(cluster_id: &[u8], lines: &[String], events: &[Value]) -> String {
    let cluster = describe::id(cluster_id);
    let text = format!("Bulkhead cluster {cluster:.12}\n{}", lines.join("\n"));
    json!({ "text": text, "cluster": cluster, "events": events }).to_string()
}

fn event(alert: &Alert, ended_at: Option<i64>) -> Value {
    let action = if ended_at.is_some() { "end" } else { "begin" };
    let optional = |text: &str| (!text.is_empty()).then(|| text.to_owned());
    let time = |ms| Timestamp::from_millisecond(ms).ok().map(|time| time.to_string());
    json!({
        "id": format!("{}/{}/{}/{action}", alert.code, alert.name, alert.revision),
        "event": action,
        "code": alert.code,
        "severity": severity(alert),
        "kind": object::noun(alert.kind()),
        "name": optional(&alert.name),
        "since": time(alert.since),
        "until": ended_at.and_then(time),
        "summary": alert.summary,
        "cause": optional(&alert.cause),
        "command": optional(&alert.command),
        "omitted": alert.omitted,
        "occurrences": alert.occurrences,
    })
}

fn severity(alert: &Alert) -> &'static str {
    describe::severity(if alert.is_critical {
        Severity::Critical
    } else {
        Severity::Warning
    })
}
