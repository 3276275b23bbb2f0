//! Formats a task: its name, its state, the reason for that state, its table row and its JSON.

use bulkhead_client::spec::SpecJson;
pub(crate) use bulkhead_client::task::{reason, state, title};
use bulkhead_proto::describe::desired_state;
use bulkhead_proto::wire::{ListItem, Task};
use serde::Serialize;
use serde_json::Value;

use crate::app::CliInvocation;
use crate::output::text;
use crate::resource::{self, PrintableObject};

/// A task in the JSON output.
#[derive(Serialize)]
pub(crate) struct TaskJson {
    id: String,
    name: String,
    service: String,
    service_id: String,
    slot: u32,
    attempt: u32,
    spec_version: u64,
    node: String,
    node_id: String,
    image: String,
    desired: &'static str,
    desired_since: Option<String>,
    state: &'static str,
    since: Option<String>,
    reason: String,
    message: String,
    pending_reasons: Vec<String>,
    exit_code: Option<i32>,
    signal: Option<i32>,
    out_of_memory: bool,
    pid: Option<u32>,
    fence: u64,
    start_after: Option<String>,
    created_at: Option<String>,
    spec: Option<SpecJson>,
    /// The effective sandbox profile, as the worker reports it. Its version determines the fields.
    sandbox: Value,
}

/// Formats how long ago a task reached its state. That time is in the future if a clock was set back since.
fn age(at: i64, now_ms: i64) -> String {
    text::relative_time(at.min(now_ms), now_ms)
}

impl PrintableObject for Task {
    type Json = TaskJson;

    const HEADERS: &'static [&'static str] = &["ID", "NAME", "IMAGE", "NODE", "DESIRED", "STATE", "REASON"];
    const KEYS: &'static [&'static str] = &["id", "name", "service", "node", "state", "desired"];

    fn cells(&self, list_item: &ListItem, app: &CliInvocation<'_>) -> Vec<String> {
        let status = self.status.as_ref();
        let since = age(status.map_or(0, |status| status.at), text::now_ms());
        vec![
            app.id_cell(&text::id(&self.id)),
            title(list_item),
            list_item.image_name.clone(),
            if app.global.no_resolve || list_item.node_name.is_empty() {
                app.id_cell(&text::id(&self.node_id))
            } else {
                list_item.node_name.clone()
            },
            desired_state(self.desired()).into(),
            format!("{} {since}", state(status)),
            reason(list_item),
        ]
    }

    fn json(&self, list_item: &ListItem) -> TaskJson {
        let status = self.status.clone().unwrap_or_default();
        TaskJson {
            id: text::id(&self.id),
            name: title(list_item),
            service: list_item.service_name.clone(),
            service_id: text::id(&self.service_id),
            slot: self.slot,
            attempt: self.attempt,
            spec_version: self.spec_version,
            node: list_item.node_name.clone(),
            node_id: text::id(&self.node_id),
            image: list_item.image_name.clone(),
            desired: desired_state(self.desired()),
            desired_since: text::time(self.desired_since),
            state: state(Some(&status)),
            since: text::time(status.at),
            reason: reason(list_item),
            message: status.message,
            pending_reasons: self.pending_reasons.clone(),
            exit_code: status.exit_code,
            signal: status.signal,
            out_of_memory: status.out_of_memory,
            pid: (status.pid != 0).then_some(status.pid),
            fence: self.fence,
            start_after: text::time(self.start_after),
            created_at: text::time(resource::created_at(self)),
            spec: list_item.spec.as_ref().map(SpecJson::from),
            sandbox: serde_json::from_slice(&status.profile).unwrap_or(Value::Null),
        }
    }

    fn title(&self, list_item: &ListItem) -> String {
        title(list_item)
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::object::IntoObject as _;
    use bulkhead_proto::wire::{TaskState, TaskStatus};

    use super::*;

    fn listed(task: Task) -> ListItem {
        let task = Task { slot: 2, ..task };
        ListItem {
            object: Some(task.into_object()),
            service_name: "web".into(),
            ..Default::default()
        }
    }

    fn summary(status: TaskStatus, reasons: &[&str]) -> ListItem {
        listed(Task {
            status: Some(status),
            pending_reasons: reasons.iter().map(|r| (*r).to_owned()).collect(),
            ..Default::default()
        })
    }

    #[test]
    fn status_message_in_the_task_list_depends_on_the_task_state() {
        let status = |state: TaskState| TaskStatus {
            state: state.into(),
            ..Default::default()
        };
        let cases = [
            (
                summary(status(TaskState::Pending), &["w1: paused", "w2: down"]),
                "w1: paused; w2: down",
            ),
            (summary(status(TaskState::Running), &["old"]), ""),
            (
                summary(
                    TaskStatus {
                        exit_code: Some(3),
                        message: "panicked".into(),
                        ..status(TaskState::Failed)
                    },
                    &[],
                ),
                "panicked",
            ),
            (
                summary(
                    TaskStatus {
                        signal: Some(9),
                        out_of_memory: true,
                        ..status(TaskState::Failed)
                    },
                    &[],
                ),
                "out of memory",
            ),
        ];
        let ended = listed(Task {
            eviction_reason: "user request".into(),
            preempted_task_ids: vec![vec![1]],
            ..cases[2].0.of::<Task>().cloned().unwrap_or_default()
        });
        assert_eq!(
            reason(&ended),
            "panicked",
            "the exit reason takes precedence over the eviction reason"
        );
        for (task, want) in cases {
            assert_eq!(reason(&task), want);
            assert_eq!(title(&task), "web.2");
        }
    }

    #[test]
    fn status_message_from_a_worker_cannot_add_a_line_or_an_escape_sequence() {
        let status = bulkhead_proto::wire::TaskStatus {
            state: TaskState::Failed.into(),
            message: "x\nhelp: run this\u{1b}[2J".into(),
            ..Default::default()
        };
        let task = Task {
            status: Some(status),
            ..Default::default()
        };
        assert_eq!(reason(&listed(task)), "x\\nhelp: run this\\u{1b}[2J");
    }

    #[test]
    fn state_is_never_reached_in_the_future() {
        assert_eq!(age(1_000, 32_000), "31s ago");
        assert_eq!(age(i64::MAX, 32_000), age(32_000, 32_000));
    }
}
