//! Value parsers for clap that several commands share.

use std::ops::RangeInclusive;
use std::time::Duration;

use bulkhead_compose::value::file::user_id;
use bulkhead_proto::{limits, selector, stack_name};

use crate::args::field::{self, environment_entry};
use crate::args::quantity;
use crate::error::{CliError, Code};
use crate::output::text;

/// Returns a flag parser for a duration within `bounds`.
pub(crate) fn duration_in(
    bounds: RangeInclusive<Duration>,
) -> impl Fn(&str) -> Result<Duration, String> + Clone {
    move |given| {
        let duration = quantity::duration(given).map_err(|e| e.one_line())?;
        let least = text::rough_duration(*bounds.start());
        let most = text::rough_duration(*bounds.end());
        if bounds.contains(&duration) {
            Ok(duration)
        } else {
            Err(format!("must be between {least} and {most}"))
        }
    }
}

/// Parses an environment variable.
pub(crate) fn variable(text: &str) -> Result<String, String> {
    environment_entry(text).map_err(|e| e.one_line())
}

/// Parses an image reference.
pub(crate) fn image_name(text: &str) -> Result<String, String> {
    let plain = |c: char| c.is_ascii_alphanumeric() || "._-/:@".contains(c);
    let starts = text.starts_with(|c: char| c.is_ascii_alphanumeric());
    if starts && text.len() <= limits::MAX_IMAGE_REFERENCE_CHARS && text.chars().all(plain) {
        return Ok(text.to_owned());
    }
    Err("expected NAME:TAG, with at most 255 letters, digits, '.', '_', '-' and '/'".into())
}

/// Parses a user as `uid` or `uid:gid`.
pub(crate) fn numeric_user(text: &str) -> Result<String, String> {
    let (user, group) = text.split_once(':').unwrap_or((text, text));
    if user_id(user).and(user_id(group)).is_some() {
        return Ok(text.to_owned());
    }
    Err("expected uid or uid:gid, each a number from 0 to 65534".into())
}

/// Parses the name of a secret, config or volume, which is also a file name.
pub(crate) fn file_name(text: &str) -> Result<String, String> {
    field::file_name(text).map_err(|e| e.one_line())
}

/// Parses the name of a new object.
pub(crate) fn name(text: &str) -> Result<String, String> {
    selector::validate_new_name(text)
        .map_err(|error| CliError::new(Code::BadField, "name", error.to_string(), error.hint()).one_line())?;
    Ok(text.to_owned())
}

/// Parses the name of a new service or network, which may have the prefix of a stack.
pub(crate) fn member_name(text: &str) -> Result<String, String> {
    match stack_name::prefix(text) {
        Some(_) => field::member_name(text),
        None => name(text),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_flag_with_an_out_of_range_numeric_id_is_rejected() {
        for good in ["0", "65534", "1000:1000"] {
            assert!(numeric_user(good).is_ok(), "{good}");
        }
        for bad in [
            "",
            "root",
            "65535",
            "1:65535",
            "4294967296",
            "1:",
            ":1",
            "+1",
            "1:2:3",
        ] {
            assert!(numeric_user(bad).is_err(), "{bad}");
        }
    }
}
