//! Parsers for points in time, durations, sizes and numbers of CPUs. Stack files share all but the first.

use std::time::Duration;

pub use bulkhead_compose::value::quantity::{cpus, duration, size};
pub(crate) use bulkhead_compose::value::quantity::{
    in_millis, millis, millis_or_never, millis_or_never_text,
};

/// An absolute or relative point in time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PointInTime {
    /// A duration before now.
    Ago(Duration),
    /// A Unix time in milliseconds.
    At(i64),
}

impl PointInTime {
    /// Returns the Unix time in milliseconds, given the current time `now`.
    pub fn resolve(self, now: i64) -> i64 {
        match self {
            PointInTime::At(at) => at,
            PointInTime::Ago(ago) => now.saturating_sub(i64::try_from(ago.as_millis()).unwrap_or(i64::MAX)),
        }
    }
}

/// A text is neither a duration nor a time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PointInTimeError;

impl std::fmt::Display for PointInTimeError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("write a duration like 10m, or a time like 2026-01-31T12:00:00Z")
    }
}

impl std::error::Error for PointInTimeError {}

/// Parses a duration like `10m`, or a time like `2026-01-31T12:00:00Z`.
pub fn since(text: &str) -> Result<PointInTime, PointInTimeError> {
    if let Ok(duration) = duration(text) {
        return Ok(PointInTime::Ago(duration));
    }
    let time: jiff::Timestamp = text.parse().map_err(|_| PointInTimeError)?;
    Ok(PointInTime::At(time.as_millisecond()))
}

/// Wraps [`size`] as a clap value parser.
pub(crate) fn size_value(text: &str) -> Result<u64, String> {
    size(text).map_err(|error| error.one_line())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn since_flag_accepts_a_duration_or_a_timestamp() {
        assert_eq!(since("10m"), Ok(PointInTime::Ago(Duration::from_secs(600))));
        assert_eq!(since("1970-01-01T00:00:01Z"), Ok(PointInTime::At(1_000)));
        assert!(since("yesterday").is_err());
    }
}
