//! The formats of forwarded logs: syslog, JSON lines and OpenTelemetry.

use serde_json::{Value, json};

/// A record that can be forwarded to a log sink, such as a task's log line or an audit record.
pub trait LogEntry {
    /// Returns the log entry as one line of a JSON Lines file. `node` is the name of the node that forwards
    /// the entry.
    fn to_json(&self, node: &str) -> Value;
    /// Returns the entry as a message for syslog or OpenTelemetry.
    fn to_message(&self) -> LogMessage;
}

/// A log entry in the form that syslog and OpenTelemetry share.
#[derive(Debug, Clone)]
pub struct LogMessage {
    /// The time, in milliseconds since the Unix epoch.
    pub at: i64,
    /// OpenTelemetry's `service.name`.
    pub service: String,
    /// Syslog's APP-NAME.
    pub application: String,
    /// OpenTelemetry's `service.instance.id`, and syslog's PROCID. It is empty if there is none.
    pub instance: String,
    pub stream: LogStream,
    /// The text of the log message, which may contain any byte.
    pub text: Vec<u8>,
}

/// The origin of a log message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogStream {
    Stdout,
    Stderr,
    Audit,
}

impl LogStream {
    pub fn name(self) -> &'static str {
        match self {
            Self::Stdout => "stdout",
            Self::Stderr => "stderr",
            Self::Audit => "audit",
        }
    }

    /// Returns the syslog priority, which is the facility times 8 plus the severity (RFC 5424, 6.2.1).
    fn priority(self) -> u8 {
        match self {
            Self::Stdout => 3 * 8 + 6, // system daemons, informational
            Self::Stderr => 3 * 8 + 3, // system daemons, error
            Self::Audit => 13 * 8 + 5, // log audit, notice
        }
    }
}

/// Formats milliseconds since the Unix epoch as RFC 3339. Returns `None` if the time is 0 or out of range.
pub fn format_time(ms: i64) -> Option<String> {
    let time = jiff::Timestamp::from_millisecond(ms).ok()?;
    (ms != 0).then(|| time.to_string())
}

/// Maximum lengths of APP-NAME, PROCID and HOSTNAME (RFC 5424, 6).
const MAX_PROCID_LEN: usize = 128;
const MAX_APP_NAME_LEN: usize = 48;
const MAX_HOSTNAME_LEN: usize = 255;

/// Formats entries as RFC 5424 messages with octet-counting framing (RFC 6587, 3.4.1), because a line may
/// contain any byte.
pub(super) fn syslog(node: &str, entries: &[impl LogEntry]) -> Vec<u8> {
    let header_field = |text: &str, max_len: usize| {
        let plain = text.chars().filter(char::is_ascii_graphic).take(max_len);
        let plain: String = plain.collect();
        if plain.is_empty() { "-".to_owned() } else { plain }
    };
    let mut all = Vec::new();
    for entry in entries.iter().map(LogEntry::to_message) {
        let mut message = format!(
            "<{}>1 {} {} {} {} - - ",
            entry.stream.priority(),
            format_time(entry.at).as_deref().unwrap_or("-"),
            header_field(node, MAX_HOSTNAME_LEN),
            header_field(&entry.application, MAX_APP_NAME_LEN),
            header_field(&entry.instance, MAX_PROCID_LEN),
        )
        .into_bytes();
        message.extend(entry.text);
        all.extend(format!("{} ", message.len()).into_bytes());
        all.extend(message);
    }
    all
}

/// Formats entries as JSON Lines.
pub(super) fn json_lines(node: &str, entries: &[impl LogEntry]) -> Vec<u8> {
    let lines = entries.iter().map(|entry| format!("{}\n", entry.to_json(node)));
    lines.collect::<String>().into_bytes()
}

/// Formats entries as a JSON-encoded OTLP `ExportLogsServiceRequest`, using the OpenTelemetry semantic
/// conventions.
pub(super) fn otlp(node: &str, entries: &[impl LogEntry]) -> Value {
    let text = |key: &str, value: &str| json!({ "key": key, "value": { "stringValue": value } });
    let record = |entry: &LogMessage| {
        let at = format!("{}000000", entry.at);
        json!({
            "timeUnixNano": at,
            "observedTimeUnixNano": at,
            "body": { "stringValue": String::from_utf8_lossy(&entry.text) },
            "attributes": [text("log.iostream", entry.stream.name())],
        })
    };
    let of_source = |entries: &[LogMessage]| {
        let source = &entries[0];
        json!({
            "resource": { "attributes": [
                text("service.name", &source.service),
                text("service.instance.id", &source.instance),
                text("host.name", node),
            ] },
            "scopeLogs": [{
                "scope": { "name": "bulkhead" },
                "logRecords": entries.iter().map(record).collect::<Vec<_>>(),
            }],
        })
    };
    let messages: Vec<LogMessage> = entries.iter().map(LogEntry::to_message).collect();
    let sources = messages.chunk_by(|a, b| a.instance == b.instance);
    json!({ "resourceLogs": sources.map(of_source).collect::<Vec<_>>() })
}

#[cfg(test)]
mod tests {
    use super::*;

    impl LogEntry for LogMessage {
        fn to_json(&self, node: &str) -> Value {
            json!({ "message": String::from_utf8_lossy(&self.text), "node": node })
        }

        fn to_message(&self) -> LogMessage {
            self.clone()
        }
    }

    fn entry(task: u8, stderr: bool, text: &str) -> LogMessage {
        LogMessage {
            at: 1_700_000_000_123,
            service: "shop_web".into(),
            application: "shop_web.2".into(),
            instance: task.to_string(),
            stream: if stderr {
                LogStream::Stderr
            } else {
                LogStream::Stdout
            },
            text: text.into(),
        }
    }

    #[test]
    fn syslog_messages_are_length_prefixed() {
        let message = |priority: u8, text: &str| {
            let message = format!("<{priority}>1 2023-11-14T22:13:20.123Z n_1 shop_web.2 1 - - {text}");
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
