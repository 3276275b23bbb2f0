//! The formats of forwarded logs: syslog, JSON lines and OpenTelemetry.

use super::LogSource;
use bulkhead_docker_api::view::time;
use bulkhead_proto::wire::LogLine;
use serde_json::{Value, json};
use std::sync::Arc;

/// A log line and its source task.
#[derive(Debug, Clone)]
pub(super) struct LogEntry {
    pub(super) source: Arc<LogSource>,
    pub(super) line: LogLine,
}

impl LogEntry {
    fn name(&self) -> String {
        format!("{}.{}", self.source.service, self.source.slot)
    }

    fn text(&self) -> String {
        String::from_utf8_lossy(&self.line.text).into_owned()
    }
}

/// Syslog priorities: facility "system daemons", with severity "informational" for stdout and "error" for stderr (RFC 5424,
/// 6.2.1).
const PRIORITIES: [u8; 2] = [3 * 8 + 6, 3 * 8 + 3];
/// Maximum lengths of APP-NAME and HOSTNAME (RFC 5424, 6).
const MAX_APP_NAME_LEN: usize = 48;
const MAX_HOSTNAME_LEN: usize = 255;

/// Formats entries as RFC 5424 messages with octet-counting framing (RFC 6587, 3.4.1), because a line may
/// contain any byte.
pub(super) fn syslog(node: &str, entries: &[LogEntry]) -> Vec<u8> {
    let header_field = |text: &str, max_len: usize| {
        let plain = text.chars().filter(char::is_ascii_graphic).take(max_len);
        let plain: String = plain.collect();
        if plain.is_empty() { "-".to_owned() } else { plain }
    };
    let mut all = Vec::new();
    for entry in entries {
        let priority = PRIORITIES[usize::from(entry.line.stderr)];
        let at = time(entry.line.at);
        let mut message = format!(
            "<{priority}>1 {} {} {} {} - - ",
            at.as_deref().unwrap_or("-"),
            header_field(node, MAX_HOSTNAME_LEN),
            header_field(&entry.name(), MAX_APP_NAME_LEN),
            entry.source.task
        )
        .into_bytes();
        message.extend(&entry.line.text);
        all.extend(format!("{} ", message.len()).into_bytes());
        all.extend(message);
    }
    all
}

/// Formats entries as JSON Lines.
pub(super) fn json_lines(node: &str, entries: &[LogEntry]) -> Vec<u8> {
    let one = |entry: &LogEntry| {
        let line = json!({
            "time": time(entry.line.at),
            "node": node,
            "service": entry.source.service,
            "task": entry.name(),
            "task_id": entry.source.task.to_string(),
            "stream": stream(entry),
            "message": entry.text(),
        });
        format!("{line}\n")
    };
    entries.iter().map(one).collect::<String>().into_bytes()
}

fn stream(entry: &LogEntry) -> &'static str {
    if entry.line.stderr { "stderr" } else { "stdout" }
}

/// Formats entries as a JSON-encoded OTLP `ExportLogsServiceRequest`, using the OpenTelemetry semantic
/// conventions.
pub(super) fn otlp(node: &str, entries: &[LogEntry]) -> Value {
    let text = |key: &str, value: &str| json!({ "key": key, "value": { "stringValue": value } });
    let record = |entry: &LogEntry| {
        let at = format!("{}000000", entry.line.at);
        json!({
            "timeUnixNano": at,
            "observedTimeUnixNano": at,
            "body": { "stringValue": entry.text() },
            "attributes": [text("log.iostream", stream(entry))],
        })
    };
    let of_task = |entries: &[LogEntry]| {
        let source = &entries[0].source;
        json!({
            "resource": { "attributes": [
                text("service.name", &source.service),
                text("service.instance.id", &source.task.to_string()),
                text("host.name", node),
            ] },
            "scopeLogs": [{
                "scope": { "name": "bulkhead" },
                "logRecords": entries.iter().map(record).collect::<Vec<_>>(),
            }],
        })
    };
    let tasks = entries.chunk_by(|a, b| a.source.task == b.source.task);
    json!({ "resourceLogs": tasks.map(of_task).collect::<Vec<_>>() })
}

#[cfg(test)]
mod tests {
    use super::*;
    use bulkhead_proto::TaskId;

    fn entry(task: u8, stderr: bool, text: &str) -> LogEntry {
        let source = LogSource {
            task: TaskId::from_bytes([task; 16]),
            service: "shop_web".into(),
            slot: 2,
            started_at_ms: 0,
        };
        LogEntry {
            source: Arc::new(source),
            line: LogLine {
                at: 1_700_000_000_123,
                stderr,
                text: text.into(),
                ..Default::default()
            },
        }
    }

    #[test]
    fn syslog_messages_are_length_prefixed() {
        let id = TaskId::from_bytes([1; 16]);
        let message = |priority: u8, text: &str| {
            let message = format!("<{priority}>1 2023-11-14T22:13:20.123Z n_1 shop_web.2 {id} - - {text}");
            format!("{} {message}", message.len())
        };
        let written = syslog("n_ 1", &[entry(1, false, "a\tb"), entry(1, true, "<oh> no")]);
        let expected = message(30, "a\tb") + &message(27, "<oh> no");
        assert_eq!(String::from_utf8(written).expect("text"), expected);
    }

    #[test]
    fn otlp_log_export_has_one_resource_per_task() {
        let entries = [entry(1, false, "a"), entry(1, false, "b"), entry(2, true, "c\"")];
        let request = otlp("n1", &entries);
        let records = |at: usize| request["resourceLogs"][at]["scopeLogs"][0]["logRecords"].clone();
        assert_eq!(
            (
                records(0).as_array().map(Vec::len),
                records(1)[0]["body"]["stringValue"].as_str()
            ),
            (Some(2), Some("c\""))
        );
        let text = String::from_utf8(json_lines("n1", &entries)).expect("text");
        assert_eq!(text.lines().count(), 3);
        assert!(text.contains(r#""message":"c\"","#), "{text}");
    }
}
