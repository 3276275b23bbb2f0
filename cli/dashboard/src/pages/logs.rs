//! The live log of a stack, a service or a task.

use bulkhead_proto::describe;
use bulkhead_proto::permission::Permission;
use bulkhead_proto::selector::SHORT_ID_CHARS;
use bulkhead_proto::wire::{LogLine, LogsRequest, Task};
use maud::{Markup, html};

use crate::context::PageContext;
use crate::ui;

/// Renders the latest lines that `request` selects and that match the search field. `stack` owns the tasks.
pub(super) fn card(cx: &PageContext<'_>, stack: &str, request: LogsRequest) -> Markup {
    if !cx.cluster.access.allows(Permission::Logs, stack) {
        return ui::card("Logs", ui::not_permitted("the logs", Permission::Logs));
    }
    let source_of = |line: &LogLine| match cx.cluster.by_id::<Task>(&line.task_id) {
        Some(task) => cx.cluster.task_name(task),
        None => describe::id(&line.task_id).chars().take(SHORT_ID_CHARS).collect(),
    };
    let body = ui::fetched(&cx.logs(request), |logs| {
        let matches = |(_, line): &&(u64, LogLine)| {
            ui::matches(cx.link, &[&String::from_utf8_lossy(&line.text), &source_of(line)])
        };
        html! { (ui::log(logs.lines.iter().filter(matches), source_of)) (ui::missing_sources(&logs.missing)) }
    });
    ui::card_with("Logs (UTC)", ui::filter(cx.link, "Filter the latest lines"), body)
}
