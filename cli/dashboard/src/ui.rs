//! The components from which the pages are built. Each is a pure function that returns markup.
//!
//! maud escapes all text, and the components also escape control and invisible characters in their `&str` arguments.
//! No component writes a `style` attribute or a script, because the Content Security Policy forbids both. A state is
//! always shown by an icon and a word, in addition to its color.

mod chart;
#[cfg(test)]
mod contrast;
mod frame;
mod icon;
mod layout;
mod listing;
mod meter;
mod state;
mod text;

pub(crate) use self::chart::{Chart, Unit, chart};
pub(crate) use self::frame::{Frame, frame, page_header, standalone, tabs};
pub(crate) use self::layout::{card, card_with, confirmation, facts, list, stat};
pub(crate) use self::listing::{Column, choices, filter, matches, paginate, table};
pub(crate) use self::meter::{meter, progress};
pub(crate) use self::state::{
    Tone, badge, empty, error, fetched, missing_sources, not_permitted, notice, status,
};
pub(crate) use self::text::{advice, command, count, diff, log, number, sentence, tags, text, time};
