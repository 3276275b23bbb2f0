//! Assembles complete HTML documents from pages.

use std::sync::Arc;

use jiff::Timestamp;
use maud::{Markup, html};

use super::gate::{Session, Token};
use crate::context::PageContext;
use crate::model::Connection;
use crate::pages::{self, confirm};
use crate::problem::Problem;
use crate::query::Query;
use crate::route::{ActionKind, Link, Route};
use crate::store::Store;
use crate::ui::{self, Frame, Tone};

/// The query parameter that names the action which has just succeeded.
pub(super) const DONE_PARAMETER: &str = "done";
/// Time for which a lost connection is not reported, in milliseconds. A new connection usually replaces it sooner.
const STALE_GRACE_MS: i64 = 1_000;
/// Interval at which a browser without JavaScript reloads a page, in seconds.
const RELOAD_SECONDS: u32 = 30;

/// A page as one session sees it.
#[derive(Debug)]
pub(super) struct View {
    /// The path that the page's URLs are relative to.
    pub(super) base: String,
    pub(super) link: Link,
    /// Why the action that the page confirms has failed.
    pub(super) failure: Option<Problem>,
    /// Whether the document is sent as a live update.
    pub(super) is_streamed: bool,
    pub(super) event_secret: Token,
    done: Option<ActionKind>,
    csrf_token: Token,
}

impl View {
    pub(super) fn new(base: String, link: Link, session: &Session) -> Self {
        Self {
            base,
            done: ActionKind::from_slug(link.parameters.get(DONE_PARAMETER)),
            link: link.with(DONE_PARAMETER, ""),
            failure: None,
            is_streamed: false,
            event_secret: session.event_secret.clone(),
            csrf_token: session.csrf_token.clone(),
        }
    }

    /// Renders the document. Also returns the queries whose answers it still lacks.
    pub(super) fn render(&self, store: &Arc<Store>) -> (String, Vec<Query>) {
        store.render(&self.link, |cx| self.document(cx).into_string())
    }

    fn document(&self, cx: &PageContext<'_>) -> Markup {
        let form = confirm::Form {
            csrf_token: self.csrf_token.expose(),
            failure: self.failure.as_ref(),
        };
        let page = pages::render(cx, &form);
        // A confirmation must not change while the user reads it.
        let is_live = !matches!(self.link.route, Route::Confirm(..));
        let stale = match &cx.cluster.connection {
            Connection::Stale { since, problem } => Some((*since, problem)),
            Connection::Loading | Connection::Live | Connection::Denied(_) => None,
        };
        let stale = stale.filter(|(since, _)| cx.now - since >= STALE_GRACE_MS);
        let frame = Frame {
            title: &page.title,
            link: &self.link,
            user: cx.cluster.access.name(),
            cluster: cx.cluster_name,
            head: html! {
                (head(&self.base))
                script src="assets/dashboard.js" defer data-live[is_live] data-events=(self.event_secret.expose()) {}
                @if is_live {
                    noscript { meta http-equiv="refresh" content=(if cx.is_waiting() { 1 } else { RELOAD_SECONDS }); }
                }
            },
            is_live: self.is_streamed
                && stale.is_none()
                && !matches!(cx.cluster.connection, Connection::Denied(_)),
        };
        let content = html! {
            @if let Some((since, problem)) = stale { (stale_notice(since, problem, cx.now)) }
            @if let Some(kind) = self.done {
                #done role="status" {
                    (ui::notice(Tone::Good, confirm::outcome(kind), html! { p { a href=(self.link) { "Dismiss" } } }))
                }
            }
            (page.body)
        };
        ui::frame(&frame, &content)
    }
}

fn stale_notice(since: i64, problem: &Problem, now: i64) -> Markup {
    let time = Timestamp::from_millisecond(since).unwrap_or_default();
    let body = html! {
        p { "This page shows the state from " (ui::time(since, now)) ", and updates itself when the managers respond again." }
        p.message.muted { (ui::sentence(&problem.message)) }
        @if !problem.hint.is_empty() { p.message.muted { (ui::sentence(&problem.hint)) } }
    };
    let title = format!("Stale since {}", time.strftime("%T UTC"));
    html! {
        // A screen reader interrupts its user whenever an alert changes, and the age and the reason keep changing.
        #stale-alert.visually-hidden role="alert" { (title) }
        #stale { (ui::notice(Tone::Warning, &title, body)) }
    }
}

fn head(base: &str) -> Markup {
    html! {
        base href=(base);
        link rel="stylesheet" href="assets/style.css";
        link rel="icon" href="assets/icon.svg";
    }
}

/// Returns the page that follows a login. It is not an HTTP redirect, because browsers withhold a `SameSite=Strict`
/// cookie from all requests of a navigation that started on another site or in a file.
pub(super) fn logged_in(base: &str) -> String {
    let head = html! { (head(base)) meta http-equiv="refresh" content={ "0; url=" (base) }; };
    let link = html! { p { a href=(Route::Overview) { "Open the dashboard" } } };
    ui::standalone("Logged in", &head, &link).into_string()
}

/// Returns a page without navigation that shows one message.
pub(super) fn message(base: &str, title: &str, text: &str) -> String {
    let notice = ui::notice(Tone::Warning, title, html! { p { (ui::sentence(text)) } });
    ui::standalone(title, &head(base), &notice).into_string()
}

pub(super) fn not_found(base: &str) -> String {
    let title = "There is no such page";
    let link = html! { p { a href=(Route::Overview) { "Go to the overview" } } };
    ui::standalone(title, &head(base), &ui::notice(Tone::Neutral, title, link)).into_string()
}
