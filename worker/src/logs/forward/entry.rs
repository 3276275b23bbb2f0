//! A line of a task's log, in the forms in which it is forwarded.

use super::LogSource;
use bulkhead_platform::log_sink::{LogEntry, LogMessage, LogStream, format_time};
use bulkhead_proto::wire::LogLine;
use serde_json::{Value, json};
use std::sync::Arc;

/// A log line and its source task.
#[derive(Debug, Clone)]
pub(super) struct TaskLogEntry {
    pub(super) source: Arc<LogSource>,
    pub(super) line: LogLine,
}

impl LogEntry for TaskLogEntry {
    fn to_json(&self, node: &str) -> Value {
        let message = self.to_message();
        json!({
            "time": format_time(message.at),
            "node": node,
            "service": message.service,
            "task": message.application,
            "task_id": message.instance,
            "stream": message.stream.name(),
            "message": String::from_utf8_lossy(&message.text),
        })
    }

    fn to_message(&self) -> LogMessage {
        let LogSource {
            service, slot, task, ..
        } = &*self.source;
        LogMessage {
            at: self.line.at,
            service: service.clone(),
            application: format!("{service}.{slot}"),
            instance: task.to_string(),
            stream: if self.line.stderr {
                LogStream::Stderr
            } else {
                LogStream::Stdout
            },
            text: self.line.text.clone(),
        }
    }
}
