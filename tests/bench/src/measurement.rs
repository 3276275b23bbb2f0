//! The numeric result of a benchmark, with the results of its peers.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::peer::Peer;

/// Bulkhead's median in one benchmark, and each peer's median for the same work in the same run.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Measurement {
    pub(crate) value: f64,
    pub(crate) unit: MeasurementUnit,
    /// The peers' results, in the same unit. A peer that was skipped has `None`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) peers: BTreeMap<Peer, Option<f64>>,
}

impl Measurement {
    pub(crate) fn new(value: f64, unit: MeasurementUnit) -> Self {
        Self {
            value,
            unit,
            peers: BTreeMap::new(),
        }
    }

    /// Returns how many times as fast as `peer` Bulkhead was, or `None` if the peer was not measured.
    pub(crate) fn speed_relative_to(&self, peer: Peer) -> Option<f64> {
        let theirs = (*self.peers.get(&peer)?)?;
        Some(self.unit.improvement(theirs, self.value))
    }
}

/// The unit of a result. It also determines whether a larger value is better.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum MeasurementUnit {
    Millis,
    Seconds,
    PerSecond,
    GigabitsPerSecond,
    Kibibytes,
    Mebibytes,
    PercentOfCore,
    /// A number of unwanted events, such as elections or retries.
    Count,
}

impl MeasurementUnit {
    pub(crate) fn format(self, value: f64) -> String {
        match self {
            Self::Millis if value < 0.1 => format!("{value:.3} ms"),
            Self::Millis if value < 10.0 => format!("{value:.2} ms"),
            Self::Millis => format!("{value:.0} ms"),
            Self::Seconds => format!("{value:.2} s"),
            Self::PerSecond => format!("{}/s", thousands(value)),
            Self::GigabitsPerSecond => format!("{value:.1} Gbit/s"),
            Self::Kibibytes => format!("{value:.1} KiB"),
            Self::Mebibytes => format!("{value:.1} MiB"),
            Self::PercentOfCore => format!("{value:.2}% of a core"),
            Self::Count => thousands(value),
        }
    }

    /// Returns the factor by which `value` is better than `reference`. Below 1, it is worse.
    pub(crate) fn improvement(self, reference: f64, value: f64) -> f64 {
        if value.total_cmp(&reference).is_eq() {
            return 1.0; // also if both are zero
        }
        match self {
            Self::PerSecond | Self::GigabitsPerSecond => value / reference,
            Self::Millis
            | Self::Seconds
            | Self::Kibibytes
            | Self::Mebibytes
            | Self::PercentOfCore
            | Self::Count => reference / value,
        }
    }
}

/// Formats a whole number with thousands separators.
pub(crate) fn thousands(value: f64) -> String {
    let digits = format!("{value:.0}");
    let mut out = String::new();
    for (at, digit) in digits.chars().enumerate() {
        if at > 0 && (digits.len() - at).is_multiple_of(3) {
            out.push(',');
        }
        out.push(digit);
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_are_formatted_with_their_unit() {
        for (value, unit, shown) in [
            (1234567.0, MeasurementUnit::PerSecond, "1,234,567/s"),
            (999.6, MeasurementUnit::PerSecond, "1,000/s"),
            (0.0542, MeasurementUnit::Millis, "0.054 ms"),
            (0.954, MeasurementUnit::Millis, "0.95 ms"),
            (412.4, MeasurementUnit::Millis, "412 ms"),
            (3.456, MeasurementUnit::Seconds, "3.46 s"),
            (17.25, MeasurementUnit::Mebibytes, "17.2 MiB"),
        ] {
            assert_eq!(unit.format(value), shown);
        }
    }

    #[test]
    fn higher_rate_and_shorter_time_both_count_as_faster() {
        for (unit, ours, theirs, speed) in [
            (MeasurementUnit::PerSecond, 300.0, Some(100.0), Some(3.0)),
            (MeasurementUnit::Millis, 300.0, Some(150.0), Some(0.5)),
            (MeasurementUnit::Count, 0.0, Some(0.0), Some(1.0)),
            (MeasurementUnit::Millis, 300.0, None, None),
        ] {
            let mut measurement = Measurement::new(ours, unit);
            measurement.peers.insert(Peer::Crun, theirs);
            assert_eq!(measurement.speed_relative_to(Peer::Crun), speed, "{unit:?}");
        }
    }
}
