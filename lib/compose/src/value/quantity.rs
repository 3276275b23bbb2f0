//! Durations, sizes and numbers of CPUs, in the notation that Docker uses.

use std::time::Duration;

use bulkhead_proto::timeouts::NEVER_MS;

use crate::error::ComposeError;

/// The units of a duration, with their length in nanoseconds. The parser takes the first unit that matches,
/// so `ms` must come before `m`.
const DURATION_UNITS: &[(&str, u128)] = &[
    ("ns", 1),
    ("us", 1_000),
    ("µs", 1_000),
    ("ms", 1_000_000),
    ("s", 1_000_000_000),
    ("m", 60_000_000_000),
    ("h", 3_600_000_000_000),
    ("d", 86_400_000_000_000),
    ("w", 604_800_000_000_000),
];

/// Maximum duration: a century. A longer duration is a typo, and could overflow clock arithmetic.
const MAX_DURATION: Duration = Duration::from_secs(100 * 365 * 86_400);

/// The size suffixes and their multipliers. As in Docker, all are binary: both `k` and `kib` mean 1024.
const SIZE_UNITS: &[(&str, u128)] = &[
    ("", 1),
    ("k", 1 << 10),
    ("m", 1 << 20),
    ("g", 1 << 30),
    ("t", 1 << 40),
];

/// Maximum number of digits before and after the decimal point. The limit allows every valid value and
/// prevents an overflow of 128-bit arithmetic.
const MAX_DIGITS: usize = 18;

/// Parses `1m30s`, `1.5h`, `500ms` or `0`.
pub fn duration(text: &str) -> Result<Duration, ComposeError> {
    let hint = "write it like 90s, 1m30s, 1.5h or 500ms";
    let invalid = |why: &str| ComposeError::InvalidQuantity {
        quantity: "duration",
        reason: format!("'{text}' {why}"),
        hint,
    };
    if text == "0" {
        return Ok(Duration::ZERO);
    }
    let mut rest = text;
    let mut nanos: u128 = 0;
    while !rest.is_empty() {
        let (number, after) = leading_number(rest).ok_or_else(|| invalid("lacks a number before a unit"))?;
        let end = after.find(is_number_char).unwrap_or(after.len());
        let (unit, next) = after.split_at(end);
        let no_unit = || invalid("needs a unit after each number: ns, us, ms, s, m, h, d or w");
        nanos = nanos.saturating_add(number.scaled(scale(DURATION_UNITS, unit).ok_or_else(no_unit)?));
        rest = next;
    }
    if text.is_empty() {
        return Err(invalid("is empty"));
    }
    if nanos > Duration::MAX.as_nanos() {
        return Err(invalid("is too long"));
    }
    let value = u64::try_from(nanos).ok().map(Duration::from_nanos);
    let value = value.filter(|value| *value <= MAX_DURATION);
    value.ok_or_else(|| invalid("is longer than a century"))
}

/// Parses a [`duration`] and returns it in milliseconds.
pub fn millis(text: &str) -> Result<u64, ComposeError> {
    duration(text).map(in_millis)
}

/// Parses a [`duration`] or the word `never`, and returns milliseconds or [`NEVER_MS`].
pub fn millis_or_never(text: &str) -> Result<u64, ComposeError> {
    if text == "never" {
        Ok(NEVER_MS)
    } else {
        millis(text)
    }
}

/// Formats a value that [`millis_or_never`] has parsed.
pub fn millis_or_never_text(millis: u64) -> String {
    match millis {
        NEVER_MS => "never".to_owned(),
        millis => format!("{millis}ms"),
    }
}

/// Converts a duration to milliseconds, saturating at `u64::MAX`.
pub fn in_millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Returns the number, or `None` for 0, which means unset in a spec.
pub fn nonzero(number: impl Into<u64>) -> Option<u64> {
    Some(number.into()).filter(|number| *number > 0)
}

/// Parses `512m`, `2g`, `1.5GiB` or a plain number of bytes.
pub fn size(text: &str) -> Result<u64, ComposeError> {
    let hint = "write it like 512m, 2g, 1.5g or 4096";
    let invalid = |why: &str| ComposeError::InvalidQuantity {
        quantity: "size",
        reason: format!("'{text}' {why}"),
        hint,
    };
    let (number, unit) = leading_number(text).ok_or_else(|| invalid("does not start with a number"))?;
    let unit = unit.strip_prefix(' ').unwrap_or(unit).to_ascii_lowercase();
    let prefix = unit.strip_suffix("ib").or(unit.strip_suffix('b'));
    let scale = scale(SIZE_UNITS, prefix.unwrap_or(&unit));
    let scale = scale.ok_or_else(|| invalid("has an unknown unit; expected b, k, m, g or t"))?;
    u64::try_from(number.scaled(scale)).map_err(|_| invalid("is too large"))
}

/// Parses a number of CPUs, such as `0.5` or `2`, into thousandths. A more precise number is rounded down.
pub fn cpus(text: &str) -> Result<u64, ComposeError> {
    let hint = "write it like 0.5 or 2";
    let invalid = |why: &str| ComposeError::InvalidQuantity {
        quantity: "CPUs",
        reason: format!("'{text}' {why}"),
        hint,
    };
    let (number, rest) = leading_number(text).ok_or_else(|| invalid("is not a number"))?;
    if !rest.is_empty() {
        return Err(invalid("has unexpected text after the number"));
    }
    // Rounding down to 0 would remove the limit.
    if number.digits > 0 && number.scaled(1_000) == 0 {
        return Err(invalid("is less than the smallest unit, 0.001 CPUs"));
    }
    u64::try_from(number.scaled(1_000)).map_err(|_| invalid("is too large"))
}

/// An exact decimal number. Floating point is not used, because it could turn `0.3` into 299 thousandths.
struct ExactDecimal {
    digits: u128,
    fraction_digits: u32,
}

impl ExactDecimal {
    fn scaled(&self, unit: u128) -> u128 {
        self.digits.saturating_mul(unit) / 10u128.pow(self.fraction_digits)
    }
}

fn scale(units: &[(&str, u128)], unit: &str) -> Option<u128> {
    units.iter().find(|(name, _)| *name == unit).map(|entry| entry.1)
}

fn is_number_char(c: char) -> bool {
    c.is_ascii_digit() || c == '.'
}

fn leading_number(text: &str) -> Option<(ExactDecimal, &str)> {
    let end = text.find(|c| !is_number_char(c)).unwrap_or(text.len());
    let (number, rest) = text.split_at(end);
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let empty = whole.is_empty() && fraction.is_empty();
    if empty || whole.len() > MAX_DIGITS || fraction.len() > MAX_DIGITS || fraction.contains('.') {
        return None;
    }
    let decimal = ExactDecimal {
        digits: format!("{whole}{fraction}").parse().ok()?,
        fraction_digits: u32::try_from(fraction.len()).ok()?,
    };
    Some((decimal, rest))
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::Code;

    use super::*;

    #[test]
    fn durations_use_go_syntax() {
        for (text, millis) in [
            ("0", 0),
            ("90s", 90_000),
            ("1m30s", 90_000),
            ("1.5h", 5_400_000),
            ("500ms", 500),
            (".5s", 500),
            ("30d", 2_592_000_000),
        ] {
            assert_eq!(duration(text), Ok(Duration::from_millis(millis)), "{text}");
        }
        for text in [
            "",
            "5",
            "-1s",
            "1x",
            "s",
            "1.2.3s",
            "1m30",
            "99999999999999999999s",
            "40000d",
            " 1s",
        ] {
            assert_eq!(
                duration(text).map_err(|e| e.code()),
                Err(Code::BadQuantity),
                "{text}"
            );
        }
    }

    #[test]
    fn sizes_are_parsed_exactly_with_binary_units() {
        for (text, bytes) in [
            ("0", 0),
            ("4096", 4096),
            ("1k", 1024),
            ("512m", 512 << 20),
            ("1.5GiB", 3 << 29),
            ("900g", 900 << 30),
            ("2gb", 2 << 30),
            ("1 GB", 1 << 30),
        ] {
            assert_eq!(size(text), Ok(bytes), "{text}");
        }
        for text in ["", "g", "1x", "-1", "1  g", "999999999999999999t", "1..5g"] {
            assert_eq!(size(text).map_err(|e| e.code()), Err(Code::BadQuantity), "{text}");
        }
    }

    #[test]
    fn cpu_count_is_parsed_into_thousandths() {
        for (text, millis) in [("0.3", 300), ("2", 2_000), ("1.001", 1_001), ("0.3333", 333)] {
            assert_eq!(cpus(text), Ok(millis), "{text}");
        }
        for text in ["", "1c", "0.0001", "-1"] {
            assert!(cpus(text).is_err(), "{text}");
        }
    }
}
