//! Describes tasks and their output.

use bulkhead_proto::describe::task_reason;
pub use bulkhead_proto::describe::task_state as state;
use bulkhead_proto::text::printable;
use bulkhead_proto::wire::{ListItem, LogLine, Task};

/// Returns a task's display name: its service and slot.
pub fn title(listed: &ListItem) -> String {
    let slot = listed.of::<Task>().map_or(0, |task| task.slot);
    format!("{}.{slot}", listed.service_name)
}

/// Returns the reason for a task's state; see [`task_reason`].
pub fn reason(listed: &ListItem) -> String {
    let task = listed.of::<Task>();
    task.map_or_else(String::new, |task| task_reason(task, listed.node_is_down))
}

/// Returns a line's text without its newline, escaped so that a task cannot inject terminal control
/// sequences.
pub fn printable_line(line: &LogLine) -> String {
    printable(String::from_utf8_lossy(&line.text).trim_end_matches(['\r', '\n']))
}
