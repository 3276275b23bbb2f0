//! Containers: cards, tiles, lists and the confirmation form.
//!
//! The stylesheet also has classes that arrange them: `stats` for tiles, `columns` (optionally `with-aside`) and `column`
//! for cards, and `row` (optionally `spread`) and `rows` for small elements.

use maud::{Markup, Render, html};

use super::state::Tone;
use super::text::text;

/// Renders a titled section.
pub(crate) fn card(title: &str, body: Markup) -> Markup {
    card_with(title, html! {}, body)
}

/// Renders a titled section with a note or a link next to the title.
pub(crate) fn card_with(title: &str, aside: Markup, body: Markup) -> Markup {
    html! {
        section.card {
            header { h2 { (text(title)) } div { (aside) } }
            .card-body { (body) }
        }
    }
}

/// Renders a tile with one large value. A `small` element in `value` is shown as its unit.
pub(crate) fn stat(label: &str, value: Markup, detail: Markup) -> Markup {
    html! { .stat { .stat-label { (label) } .stat-value { (value) } .note { (detail) } } }
}

/// Renders labeled values, and omits those that are empty.
pub(crate) fn facts<'a>(facts: impl IntoIterator<Item = (&'a str, Markup)>) -> Markup {
    html! {
        dl.facts {
            @for (label, value) in facts {
                @if !value.0.is_empty() { dt { (text(label)) } dd { (value) } }
            }
        }
    }
}

/// Renders the rows of a card, separated by lines.
pub(crate) fn list(items: impl IntoIterator<Item = Markup>) -> Markup {
    html! { ul.list { @for item in items { li { (item) } } } }
}

/// Renders a form that posts to `action_url` after the user has confirmed. `body` explains the consequences and has the
/// fields. `submit` is the tone and the label of the button.
pub(crate) fn confirmation(
    question: &str,
    action_url: impl Render,
    cancel_url: impl Render,
    submit: (Tone, &str),
    body: Markup,
) -> Markup {
    let (tone, label) = submit;
    html! {
        form.card.confirmation method="post" action=(action_url) {
            header { h2 { (text(question)) } }
            .card-body { (body) }
            footer {
                a.button href=(cancel_url) { "Cancel" }
                button.button.solid.(tone.class()) type="submit" { (label) }
            }
        }
    }
}
