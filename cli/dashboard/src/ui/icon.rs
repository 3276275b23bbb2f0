//! The icons, as SVG paths on a grid of 16 by 16 units.

use maud::{Markup, html};

pub(super) const CHECK: &str =
    "M8 1.75a6.25 6.25 0 1 0 0 12.5a6.25 6.25 0 0 0 0-12.5M5.5 8.2l1.8 1.8 3.2-3.7";
pub(super) const CLOCK: &str = "M8 1.75a6.25 6.25 0 1 0 0 12.5a6.25 6.25 0 0 0 0-12.5M8 4.75V8l2.2 1.4";
pub(super) const DASH: &str = "M8 1.75a6.25 6.25 0 1 0 0 12.5a6.25 6.25 0 0 0 0-12.5M5.5 8h5";
pub(super) const TRIANGLE: &str = "M8 2l6.5 11.5h-13zM8 6.5v3M8 11.5v.01";
pub(super) const CROSS: &str = "M5.4 1.75h5.2l3.65 3.65v5.2l-3.65 3.65H5.4L1.75 10.6V5.4zM6 6l4 4M10 6l-4 4";
pub(super) const COPY: &str = "M5.75 5.75h8v8h-8zM3.5 10.25H2.25v-8h8V3.5";
pub(super) const LOCK: &str = "M3.25 7.25h9.5v6.5h-9.5zM5.25 7.25V5a2.75 2.75 0 0 1 5.5 0v2.25";
pub(super) const INBOX: &str = "M1.75 9l2-5.75h8.5l2 5.75v3.75H1.75zM1.75 9H5.5l1 1.5h3l1-1.5h3.75";
pub(super) const MENU: &str = "M2.5 4h11M2.5 8h11M2.5 12h11";
pub(super) const USER: &str =
    "M8 2.25a2.75 2.75 0 1 0 0 5.5a2.75 2.75 0 0 0 0-5.5M2.75 13.75c.8-4.7 9.7-4.7 10.5 0";
pub(super) const PULSE: &str = "M1.5 8.5h3l2-5.5 3 10 2-4.5h3";
pub(super) const GRID: &str =
    "M2.25 2.25h4.5v4.5h-4.5zM9.25 2.25h4.5v4.5h-4.5zM2.25 9.25h4.5v4.5h-4.5zM9.25 9.25h4.5v4.5h-4.5z";
pub(super) const LAYERS: &str = "M8 2l6 3-6 3-6-3zM2 8l6 3 6-3M2 11l6 3 6-3";
pub(super) const CUBE: &str = "M8 1.75l5.5 3v6.5l-5.5 3-5.5-3v-6.5zM2.5 4.75l5.5 3 5.5-3M8 7.75v6.5";
pub(super) const LIST: &str = "M6 4h7.5M6 8h7.5M6 12h7.5M2.5 4H3M2.5 8H3M2.5 12H3";
pub(super) const ARROWS: &str = "M2.5 5h11M11 2.5L13.5 5 11 7.5M13.5 11h-11M5 8.5L2.5 11 5 13.5";
pub(super) const SHIELD: &str = "M8 1.75l5.25 2V8c0 3-2.25 5.25-5.25 6.25C5 13.25 2.75 11 2.75 8V3.75z";
pub(super) const SERVER: &str = "M2.25 2.5h11.5V7H2.25zM2.25 9h11.5v4.5H2.25zM4.75 4.75v.01M4.75 11.25v.01";

/// Renders an icon. Screen readers skip it, so the text next to it must carry its meaning.
pub(super) fn icon(path: &'static str) -> Markup {
    html! { svg.icon viewBox="0 0 16 16" aria-hidden="true" { path d=(path) {} } }
}

/// Renders the product's logo: the cross section of a hull with two bulkheads.
pub(super) fn logo() -> Markup {
    html! {
        svg.logo viewBox="0 0 32 32" aria-hidden="true" {
            rect width="32" height="32" rx="8" {}
            path d="M7 10h18v5a9 9 0 0 1-18 0zM13 10v13.5M19 10v13.5" {}
        }
    }
}
