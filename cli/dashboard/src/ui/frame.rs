//! The document around a page, its navigation and its heading.

use maud::{DOCTYPE, Markup, html};

use super::icon::{self, icon, logo};
use super::text::text;
use crate::route::{Link, Route};

/// The page, the label and the icon of an entry of the navigation.
type MenuEntry = (Route, &'static str, &'static str);

static MENU: [(Option<&str>, &[MenuEntry]); 3] = [
    (
        None,
        &[
            (Route::Overview, "Overview", icon::PULSE),
            (Route::Topology, "Topology", icon::GRID),
            (Route::Traffic, "Traffic", icon::ARROWS),
            (Route::Ingress, "Ingress", icon::LOCK),
        ],
    ),
    (
        Some("Workloads"),
        &[
            (Route::Stacks, "Stacks", icon::LAYERS),
            (Route::Services, "Services", icon::CUBE),
            (Route::Tasks, "Tasks", icon::LIST),
        ],
    ),
    (
        Some("Cluster"),
        &[
            (Route::Security, "Security", icon::SHIELD),
            (Route::Machines, "Machines", icon::SERVER),
            (Route::Events, "Events", icon::CLOCK),
        ],
    ),
];

/// Returns the entry of the navigation that a page belongs to.
fn section_of(route: &Route) -> Option<Route> {
    Some(match route {
        Route::Overview => Route::Overview,
        Route::Topology | Route::Nodes | Route::Node(_) => Route::Topology,
        Route::Traffic => Route::Traffic,
        Route::Ingress => Route::Ingress,
        Route::Stacks | Route::Stack(_) => Route::Stacks,
        Route::Services | Route::Service(_) => Route::Services,
        Route::Tasks | Route::Task(_) => Route::Tasks,
        Route::Security | Route::Exposure(_) => Route::Security,
        Route::Machines => Route::Machines,
        Route::Events => Route::Events,
        Route::Confirm(..) => return None,
    })
}

/// The parts of a document that surround a page's content.
#[derive(Debug)]
pub(crate) struct Frame<'a> {
    pub(crate) title: &'a str,
    /// The page's own URL.
    pub(crate) link: &'a Link,
    pub(crate) user: &'a str,
    /// The name by which the user knows the cluster.
    pub(crate) cluster: &'a str,
    /// The links to the assets.
    pub(crate) head: Markup,
    /// Whether the page follows the cluster.
    pub(crate) is_live: bool,
}

/// Renders a complete document with the navigation. `content` goes into `#content`, which live updates replace.
pub(crate) fn frame(frame: &Frame<'_>, content: &Markup) -> Markup {
    let section = section_of(&frame.link.route);
    let body = html! {
        a.skip-link href={ (frame.link) "#main" } { "Skip to content" }
        .frame {
            header.sidebar { .sidebar-content {
                a.brand href=(Route::Overview) { (logo()) span { "Bulkhead" span.note { (text(frame.cluster)) } } }
                button.button.menu-button type="button" popovertarget="menu" { (icon(icon::MENU)) "Menu" }
                nav #menu popover aria-label="Main" {
                    @for (heading, entries) in &MENU {
                        @if let Some(heading) = heading { p { (heading) } }
                        @for (route, label, symbol) in *entries {
                            a href=(route) aria-current=[(section.as_ref() == Some(route)).then_some("page")] {
                                (icon(symbol)) (label)
                            }
                        }
                    }
                }
                .session {
                    #connection role="status" data-state=[frame.is_live.then_some("live")] {
                        span #connection-text { @if frame.is_live { "Live" } }
                    }
                    .user { (icon(icon::USER)) span { span.visually-hidden { "Signed in as " } (text(frame.user)) } }
                }
            } }
            main #main tabindex="-1" { #content { (content) } }
        }
    };
    document(frame.title, &frame.head, &body)
}

/// Renders a complete document without navigation, for a visitor who is not logged in.
pub(crate) fn standalone(title: &str, head: &Markup, content: &Markup) -> Markup {
    let body = html! { main.standalone { .brand { (logo()) h1 { "Bulkhead" } } (content) } };
    document(title, head, &body)
}

fn document(title: &str, head: &Markup, body: &Markup) -> Markup {
    html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                title { (text(title)) " · Bulkhead" }
                (head)
            }
            body { (body) }
        }
    }
}

/// Renders a page's heading. `parents` are the labels and URLs of the pages above it. `badges` follow the title, and
/// `actions` are links with the class `button`.
pub(crate) fn page_header(
    parents: &[(&str, Route)],
    title: &str,
    badges: Markup,
    description: &str,
    actions: Markup,
) -> Markup {
    html! {
        header.page-header {
            div {
                @if !parents.is_empty() {
                    nav.breadcrumbs aria-label="Breadcrumb" {
                        @for (label, url) in parents { a href=(url) { (text(label)) } }
                    }
                }
                .row { h1 { (text(title)) } (badges) }
                @if !description.is_empty() { p.muted { (text(description)) } }
            }
            @if !actions.0.is_empty() { .row { (actions) } }
        }
    }
}

/// Renders the links to the views of one object, from their labels and URLs. `current` is the label of this view.
pub(crate) fn tabs(views: &[(&str, Link)], current: &str) -> Markup {
    html! {
        nav.tabs aria-label="Views" {
            @for (label, url) in views {
                a href=(url) aria-current=[(*label == current).then_some("page")] { (label) }
            }
        }
    }
}
