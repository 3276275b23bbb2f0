//! Tables with their filters and pagination. The state of a list is in its URL.

use maud::{Markup, html};

use super::text::{number, text};
use crate::route::Link;

/// The query parameter with the text of the search field.
const SEARCH: &str = "q";
/// The query parameter with the number of the page, from 1.
const PAGE: &str = "page";

/// Returns whether one of `fields` contains the text of the search field, ignoring ASCII case.
pub(crate) fn matches(link: &Link, fields: &[&str]) -> bool {
    let wanted = link.parameters.get(SEARCH).trim().as_bytes();
    let contains = |field: &&str| {
        field
            .as_bytes()
            .windows(wanted.len())
            .any(|part| part.eq_ignore_ascii_case(wanted))
    };
    wanted.is_empty() || fields.iter().any(contains)
}

/// Returns the items of the requested page, and the links to the other pages. A page beyond the end gives the last one.
pub(crate) fn paginate<'a, T>(link: &Link, items: &'a [T], page_size: usize) -> (&'a [T], Markup) {
    let pages = items.len().div_ceil(page_size).max(1);
    let page = link.parameters.get(PAGE).parse().unwrap_or(1).clamp(1, pages);
    let (start, end) = ((page - 1) * page_size, items.len().min(page * page_size));
    let button = |label: &str, target: usize| {
        html! {
            @if (1..=pages).contains(&target) {
                a.button href=(link.clone().with(PAGE, target)) { (label) }
            } @else {
                a.button role="link" aria-disabled="true" { (label) }
            }
        }
    };
    let buttons = html! {
        @if pages > 1 {
            nav.pagination aria-label="Pages" {
                span { (number(start + 1)) "–" (number(end)) " of " (number(items.len())) }
                .row { (button("Previous", page - 1)) (button("Next", page + 1)) }
            }
        }
    };
    (&items[start..end], buttons)
}

/// Renders a search field that keeps the other parameters of the view. Put it into an element with the class `toolbar`.
pub(crate) fn filter(link: &Link, placeholder: &str) -> Markup {
    html! {
        form.filter method="get" action=(link.route) role="search" {
            @for (name, value) in link.parameters.iter() {
                @if name != SEARCH && name != PAGE { input type="hidden" name=(name) value=(value); }
            }
            input #search type="search" name=(SEARCH) value=(link.parameters.get(SEARCH)) placeholder=(placeholder)
                aria-label=(placeholder) autocomplete="off" spellcheck="false";
            button type="submit" { "Filter" }
        }
    }
}

/// Renders links that set `parameter` and return to the first page. Each option has a value, a label and optionally the
/// number of its entries. The option with the empty value is the default.
pub(crate) fn choices(link: &Link, parameter: &str, options: &[(&str, &str, Option<usize>)]) -> Markup {
    html! {
        nav.choices aria-label=(format!("Filter by {parameter}")) {
            @for &(value, label, entries) in options {
                a href=(link.clone().with(PAGE, "").with(parameter, value))
                    aria-current=[(link.parameters.get(parameter) == value).then_some("true")] {
                    (text(label))
                    @if let Some(entries) = entries { " " span { (number(entries)) } }
                }
            }
        }
    }
}

/// The heading of a table's column, and the kind of its values.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Column {
    /// Short values, such as names and states.
    Text(&'static str),
    /// Numbers, which are aligned to the right.
    Number(&'static str),
    /// Sentences and commands, which take the remaining width.
    Prose(&'static str),
}

impl Column {
    const fn heading_and_class(self) -> (&'static str, Option<&'static str>) {
        match self {
            Self::Text(heading) => (heading, None),
            Self::Number(heading) => (heading, Some("numeric")),
            Self::Prose(heading) => (heading, Some("prose")),
        }
    }
}

/// Renders a table, on its own or in a card. On a phone, each row becomes a block whose title is the first cell.
pub(crate) fn table<const N: usize>(
    columns: [Column; N],
    rows: impl IntoIterator<Item = [Markup; N]>,
) -> Markup {
    let columns = columns.map(Column::heading_and_class);
    html! {
        .table { table {
            thead { tr { @for (heading, class) in columns { th scope="col" class=[class] { (heading) } } } }
            tbody {
                @for row in rows {
                    tr { @for ((heading, class), cell) in columns.iter().zip(row) {
                        td class=[class] data-label=(heading) { div { (cell) } }
                    } }
                }
            }
        } }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::route::Route;

    #[test]
    fn changing_a_filter_keeps_the_others_and_returns_to_the_first_page() {
        let link = Route::Tasks.with("q", "web").with("page", 3);
        let markup = choices(&link, "state", &[("failed", "Failed", None)]).0;
        assert!(
            markup.contains(r#"href="tasks?q=web&amp;state=failed""#),
            "{markup}"
        );
    }

    #[test]
    fn invalid_page_number_gives_the_nearest_page() {
        let items = [1, 2, 3, 4, 5];
        for (page, want) in [("2", &[3, 4][..]), ("99", &[5]), ("0", &[1, 2]), ("-1", &[1, 2])] {
            assert_eq!(
                paginate(&Route::Tasks.with("page", page), &items, 2).0,
                want,
                "{page}"
            );
        }
        assert!(paginate(&Route::Tasks.into(), &items[..0], 2).0.is_empty());
    }

    #[test]
    fn search_ignores_case_and_matches_any_field() {
        assert!(matches(&Route::Tasks.with("q", " WEB "), &["db", "shop_web"]));
        assert!(!matches(&Route::Tasks.with("q", "web"), &["db", ""]));
        assert!(matches(&Route::Tasks.into(), &[]));
    }
}
