//! Formats wire values for human-readable and JSON output.

use std::collections::BTreeMap;

use bulkhead_platform::environment::{Clock as _, Entropy, SystemClock, SystemEntropy};
pub use bulkhead_proto::describe::{bytes, id, relative_time, role, rough_duration};
use bulkhead_proto::ids::ID_BYTES;
use bulkhead_proto::selector::SHORT_ID_CHARS;
use bulkhead_proto::wire::Label;

/// Truncates an ID for display in a table.
pub fn short(id: &str) -> String {
    id.chars().take(SHORT_ID_CHARS).collect()
}

/// Generates a random request ID, or the ID that a request proposes to a manager of release 0.1.0 for a new object.
pub fn new_id() -> [u8; ID_BYTES] {
    let mut bytes = [0; ID_BYTES];
    SystemEntropy
        .fill(&mut bytes)
        .expect("the kernel provides entropy after boot");
    bytes
}

/// Formats a timestamp as RFC 3339, or returns `None` if it is unset.
pub fn time(ms: i64) -> Option<String> {
    let time = jiff::Timestamp::from_millisecond(ms).ok()?;
    (ms != 0).then(|| time.to_string())
}

/// Formats a timestamp as RFC 3339, or a dash if it is unset.
pub fn date(ms: i64) -> String {
    time(ms).unwrap_or_else(|| "-".to_owned())
}

/// Returns the current Unix time in milliseconds.
pub fn now_ms() -> i64 {
    SystemClock::start().now_ms()
}

/// Joins the non-empty parts with a separator.
pub fn joined(parts: &[&str], separator: &str) -> String {
    Vec::from_iter(parts.iter().copied().filter(|part| !part.is_empty())).join(separator)
}

/// Returns `text`, or a dash if it is empty.
pub fn or_dash(text: &str) -> String {
    or(text, "-").to_owned()
}

/// Returns `text`, or `instead` if it is empty.
pub fn or<'a>(text: &'a str, instead: &'a str) -> &'a str {
    if text.is_empty() { instead } else { text }
}

/// Formats `at` relative to the current time; see [`relative_time`].
pub fn from_now(at: i64) -> String {
    relative_time(at, now_ms())
}

/// Converts labels to a map from key to value.
pub fn labels(labels: &[Label]) -> BTreeMap<String, String> {
    labels
        .iter()
        .map(|label| (label.key.clone(), label.value.clone()))
        .collect()
}

/// Formats bytes as hex, for digests and key IDs.
pub fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_times_and_ids_are_formatted_for_human_readers() {
        for (value, want) in [
            (0, "0B"),
            (1023, "1023B"),
            (1536, "1.5KiB"),
            (256 << 20, "256MiB"),
            (3 << 30, "3GiB"),
        ] {
            assert_eq!(bytes(value), want);
        }
        for (at, want) in [
            (0, "-"),
            (1_000, "9s ago"),
            (130_000, "in 2m"),
            (90 * 86_400_000, "in 89d"),
        ] {
            assert_eq!(relative_time(at, 10_000), want);
        }
        assert_eq!(time(0), None);
        assert_eq!(time(1_000).as_deref(), Some("1970-01-01T00:00:01Z"));
        assert_eq!(id(&[0; 16]).len(), 26);
    }
}
