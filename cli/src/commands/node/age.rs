//! The columns `AGE` and `DUE` of `node ls`, for nodes that belong to a group.

use std::collections::BTreeMap;
use std::time::Duration;

use bulkhead_proto::wire::{ListItem, Node};
use serde::Serialize;

use crate::output::{OutputTableRow, text};

/// The nodes that belong to a group, by ID.
pub(super) type GroupMembers<'a> = BTreeMap<String, &'a ListItem>;

pub(super) fn members(nodes: &[ListItem]) -> GroupMembers<'_> {
    let members = nodes.iter().filter(|item| !item.group_name.is_empty());
    members
        .filter_map(|item| Some((text::id(&item.of::<Node>()?.id), item)))
        .collect()
}

/// The JSON fields of a node that belongs to a group.
#[derive(Serialize)]
pub(super) struct MembershipJson {
    group: String,
    started_at: Option<String>,
    /// The time at which the machine is due for replacement.
    due_at: Option<String>,
}

pub(super) fn json(item: &ListItem) -> MembershipJson {
    MembershipJson {
        group: item.group_name.clone(),
        started_at: text::time(item.started_at),
        due_at: text::time(item.due_at),
    }
}

/// Adds the age and the due time to the rows, if any node belongs to a group. Returns the headers of the columns that
/// the rows then have. `headers` ends with those two.
pub(super) fn add_columns(
    headers: &'static [&'static str],
    rows: &mut [OutputTableRow],
    members: &GroupMembers<'_>,
    now: i64,
) -> &'static [&'static str] {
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
    }
    headers
}
