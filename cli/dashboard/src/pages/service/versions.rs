//! The retained versions of a service, each with its differences from the one before it.

use bulkhead_client::backup::image_label;
use bulkhead_proto::describe;
use bulkhead_proto::wire::ServiceVersion;
use maud::{Markup, html};

use crate::context::PageContext;
use crate::health::ServiceHealth;
use crate::route::{ActionKind, Route};
use crate::ui::{self, Tone};

const VERSIONS_PER_PAGE: usize = 10;
/// Maximum number of differences that are shown for one version.
const MAX_DIFFERENCES: usize = 100;

pub(super) fn render(cx: &PageContext<'_>, health: &ServiceHealth<'_>) -> Markup {
    let versions = &health.service.versions;
    let newest_first = Vec::from_iter((0..versions.len()).rev());
    let (positions, pagination) = ui::paginate(cx.link, &newest_first, VERSIONS_PER_PAGE);
    html! {
        @for &position in positions {
            @let version = &versions[position];
            @let tasks = cx.cluster.tasks_of(health.service).filter(|task| task.is_live() && task.spec_version == version.number);
            @let aside = html! {
                .row {
                    span { (ui::count(tasks.count(), "task")) " · created " (ui::time(version.created_at, cx.now)) }
                    @if position + 1 == versions.len() {
                        (ui::badge(Tone::Good, "current"))
                    } @else if super::can_change(cx, health) {
                        @let confirm = Route::Confirm(ActionKind::RollBack, describe::id(&health.service.id));
                        a.button href=(confirm.with("to", version.number)) { "Roll back to v" (version.number) }
                    }
                }
            };
            (ui::card_with(&format!("Version {}", version.number), aside, changes(versions[..position].last(), version)))
        }
        (pagination)
    }
}

fn changes(previous: Option<&ServiceVersion>, version: &ServiceVersion) -> Markup {
    let Some(new) = &version.spec else { return html! {} };
    let Some((number, old)) = previous.and_then(|previous| Some((previous.number, previous.spec.as_ref()?)))
    else {
        return html! { p.muted { "This is the oldest retained version. Its image is " code { (ui::text(image_label(new))) } "." } };
    };
    let lines = bulkhead_client::spec::difference::between(old, new);
    html! {
        @if lines.is_empty() {
            p.muted { "Its settings are those of version " (number) ". A restart creates such a version." }
        } @else {
            .rows {
                p.note { "Changes since version " (number) }
                (ui::diff(&lines[..lines.len().min(MAX_DIFFERENCES)]))
                @if lines.len() > MAX_DIFFERENCES {
                    p.note { "To see all " (ui::count(lines.len(), "change")) ", run:" }
                    (ui::command(&format!("bulkhead service diff {} --from {number} --to {}", new.name, version.number)))
                }
            }
        }
    }
}
