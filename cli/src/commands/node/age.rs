//! The columns `AGE` and `DUE` of `node ls`, for nodes that belong to a group.

use std::collections::BTreeMap;
use std::time::Duration;

use bulkhead_proto::wire::{ListItem, Node};

use crate::output::{OutputTableRow, text};

/// Adds the age and the due time to the rows, if any of `nodes` belongs to a group. Returns the headers of the columns that
/// the rows then have. `headers` ends with those two.
pub(super) fn add_columns(
    headers: &'static [&'static str],
    rows: &mut [OutputTableRow],
    nodes: &[ListItem],
    now: i64,
) -> &'static [&'static str] {
    let members = nodes.iter().filter(|item| !item.group_name.is_empty());
    let members: BTreeMap<String, &ListItem> = members
        .filter_map(|item| Some((text::id(&item.of::<Node>()?.id), item)))
        .collect();
    if members.is_empty() {
        return &headers[..headers.len() - 2];
    }
    for row in rows {
        let Some(item) = members.get(&row.id) else {
            row.cells.extend(["-".into(), "-".into()]);
            continue;
        };
        let age = Duration::from_millis(now.saturating_sub(item.started_at).try_into().unwrap_or(0));
        row.cells
            .extend([text::rough_duration(age), text::relative_time(item.due_at, now)]);
        row.json["group"] = item.group_name.clone().into();
        row.json["started_at"] = text::time(item.started_at);
        row.json["due_at"] = text::time(item.due_at);
    }
    headers
}
