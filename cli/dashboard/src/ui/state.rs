//! Components that show a state: badges, notices, and the empty and error states of a page.

use bulkhead_proto::permission::Permission;
use maud::{Markup, html};

use super::icon::{self, icon};
use super::text::{command, sentence, text};
use crate::query::Fetched;

/// How a state is judged, from the least to the most urgent. Each tone has its own color and icon.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Tone {
    /// Stopped on purpose, or only for information.
    Neutral,
    Good,
    /// In progress.
    Active,
    Warning,
    Bad,
}

impl Tone {
    /// Returns the CSS class that sets the tone's colors.
    pub(crate) const fn class(self) -> &'static str {
        match self {
            Self::Neutral => "neutral",
            Self::Good => "good",
            Self::Active => "active",
            Self::Warning => "warning",
            Self::Bad => "bad",
        }
    }

    /// Renders the tone's icon.
    pub(crate) fn icon(self) -> Markup {
        icon(match self {
            Self::Neutral => icon::DASH,
            Self::Good => icon::CHECK,
            Self::Active => icon::CLOCK,
            Self::Warning => icon::TRIANGLE,
            Self::Bad => icon::CROSS,
        })
    }
}

/// Renders a state of one or two words on a colored background.
pub(crate) fn badge(tone: Tone, label: &str) -> Markup {
    html! { span.badge.(tone.class()) { (tone.icon()) (text(label)) } }
}

/// Renders a state as colored text, which may be longer than that of a [`badge`].
pub(crate) fn status(tone: Tone, label: &str) -> Markup {
    html! { span.status.(tone.class()) { (tone.icon()) span { (text(label)) } } }
}

/// Renders a highlighted message.
pub(crate) fn notice(tone: Tone, title: &str, body: Markup) -> Markup {
    html! { .notice.(tone.class()) { (tone.icon()) div { strong { (text(title)) } (body) } } }
}

/// Renders the state of a list without entries. `next_command` creates the first one.
pub(crate) fn empty(title: &str, explanation: &str, next_command: Option<&str>) -> Markup {
    let body = html! {
        @if !explanation.is_empty() { p.muted { (text(explanation)) } }
        @if let Some(line) = next_command { (command(line)) }
    };
    placeholder(Tone::Neutral, icon::INBOX, title, &body)
}

/// Renders a failure in place of a page or of a card's content. `hint` may be empty.
pub(crate) fn error(title: &str, reason: &str, hint: &str) -> Markup {
    placeholder(Tone::Bad, icon::CROSS, title, &paragraphs([reason, hint]))
}

/// Renders the state of a user who lacks `permission`. `subject` is what the user cannot see, such as `the logs`.
pub(crate) fn not_permitted(subject: &str, permission: Permission) -> Markup {
    let body = html! {
        p.muted {
            "To see " (text(subject)) ", you need the permission " code { (permission.name()) } ". "
            "Ask an administrator for the role " code { (permission.narrowest_role().name()) } "."
        }
    };
    placeholder(Tone::Neutral, icon::LOCK, "Not permitted", &body)
}

/// Renders data that the dashboard requests on demand, or the reason why it is missing.
pub(crate) fn fetched<'a, T>(data: &Fetched<'a, T>, render: impl FnOnce(&'a T) -> Markup) -> Markup {
    match *data {
        Fetched::Ready(data) => render(data),
        Fetched::Loading => html! { .empty.muted aria-busy="true" { "Loading…" } },
        Fetched::Failed(problem) if problem.is_denial() => placeholder(
            Tone::Neutral,
            icon::LOCK,
            "Not permitted",
            &paragraphs([&problem.message, &problem.hint]),
        ),
        Fetched::Failed(problem) => error("This data is unavailable", &problem.message, &problem.hint),
    }
}

/// Renders the sources that are missing from a response, so that nobody takes its data for complete.
pub(crate) fn missing_sources(reasons: &[String]) -> Markup {
    html! {
        @if let Some(first) = reasons.first() {
            @let others = if reasons.len() > 1 { format!(" (and {} more)", reasons.len() - 1) } else { String::new() };
            p.note { (status(Tone::Warning, &format!("Incomplete: {first}{others}"))) }
        }
    }
}

fn paragraphs(messages: [&str; 2]) -> Markup {
    html! { @for message in messages { @if !message.is_empty() { p.muted.message { (sentence(message)) } } } }
}

fn placeholder(tone: Tone, symbol: &'static str, title: &str, body: &Markup) -> Markup {
    html! { .empty.(tone.class()) { (icon(symbol)) strong { (text(title)) } (body) } }
}
