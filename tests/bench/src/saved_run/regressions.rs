//! Compares a run with an earlier one.
//!
//! A row that has peers in both runs is compared by its speed relative to each of them, which cancels out most
//! differences between machines. Any other row is compared by its value.

use std::fmt;

use super::SavedRun;
use crate::measurement::Measurement;

/// The factor by which a result may be worse than before. Runs on a shared machine differ by almost as much.
const TOLERANCE: f64 = 1.25;

/// The outcome of comparing two runs.
#[derive(Debug, Default)]
pub(crate) struct RunComparison {
    /// The number of rows that both runs have.
    compared: usize,
    /// A description of each row that became worse by more than [`TOLERANCE`].
    regressions: Vec<String>,
    /// The rows that the earlier run does not have.
    new_rows: Vec<String>,
}

impl RunComparison {
    pub(crate) fn of(baseline: &SavedRun, current: &SavedRun) -> Self {
        let mut comparison = Self::default();
        for (what, after) in current.measurements() {
            let mut rows = baseline.measurements();
            let Some((_, before)) = rows.find(|(name, before)| *name == what && before.unit == after.unit)
            else {
                comparison.new_rows.push(what.to_owned());
                continue;
            };
            comparison.compared += 1;
            if let Some(change) = describe_regression(before, after) {
                comparison.regressions.push(format!("{what}: {change}"));
            }
        }
        comparison
    }

    /// Returns whether the runs have a row in common, and no row has regressed.
    pub(crate) fn passed(&self) -> bool {
        self.compared > 0 && self.regressions.is_empty()
    }
}

impl fmt::Display for RunComparison {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (regressed, compared) = (self.regressions.len(), self.compared);
        if compared == 0 {
            writeln!(f, "Nothing was compared: the baseline has none of these results.")?;
        } else {
            writeln!(
                f,
                "{regressed} of {compared} results are more than {TOLERANCE} times as bad as in the baseline."
            )?;
        }
        for regression in &self.regressions {
            writeln!(f, "  regression: {regression}")?;
        }
        for what in &self.new_rows {
            writeln!(f, "  not in the baseline: {what}")?;
        }
        Ok(())
    }
}

/// Describes the change from `before` to `after` if it is a regression. With several peers, the worst change counts.
fn describe_regression(before: &Measurement, after: &Measurement) -> Option<String> {
    let relative = after.peers.keys().filter_map(|&peer| {
        let (before, after) = (before.speed_relative_to(peer)?, after.speed_relative_to(peer)?);
        let change = format!("{before:.2} → {after:.2} × as fast as {peer}");
        Some((after / before, change))
    });
    let unit = after.unit;
    let (improvement, change) = relative.min_by(|a, b| a.0.total_cmp(&b.0)).unwrap_or_else(|| {
        (
            unit.improvement(before.value, after.value),
            format!("{} → {}", unit.format(before.value), unit.format(after.value)),
        )
    });
    (improvement * TOLERANCE < 1.0).then_some(change)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::measurement::MeasurementUnit::{self, Count, Millis, PerSecond};
    use crate::peer::Peer;

    fn run(unit: MeasurementUnit, (ours, etcd): (f64, Option<f64>)) -> SavedRun {
        let mut measurement = Measurement::new(ours, unit);
        measurement.peers.insert(Peer::Etcd, etcd);
        SavedRun::with_one_row("writes", measurement)
    }

    #[test]
    fn only_results_beyond_the_tolerance_are_regressions() {
        for (case, unit, before, after, passed) in [
            ("noise", Millis, (100.0, None), (120.0, None), true),
            ("longer time", Millis, (100.0, None), (130.0, None), false),
            ("higher rate", PerSecond, (100.0, None), (200.0, None), true),
            ("lower rate", PerSecond, (100.0, None), (70.0, None), false),
            (
                "slower machine",
                PerSecond,
                (100.0, Some(80.0)),
                (50.0, Some(40.0)),
                true,
            ),
            (
                "faster machine",
                PerSecond,
                (100.0, Some(80.0)),
                (110.0, Some(160.0)),
                false,
            ),
            (
                "skipped peer",
                PerSecond,
                (100.0, Some(80.0)),
                (50.0, None),
                false,
            ),
            ("no election", Count, (0.0, None), (0.0, None), true),
            ("first election", Count, (0.0, None), (1.0, None), false),
        ] {
            let comparison = RunComparison::of(&run(unit, before), &run(unit, after));
            assert_eq!(comparison.passed(), passed, "{case}: {comparison}");
        }
    }

    #[test]
    fn regression_relative_to_any_peer_is_reported() {
        let run = |etcd_mtls, etcd| {
            let mut measurement = Measurement::new(100.0, PerSecond);
            measurement.peers = [(Peer::EtcdMtls, Some(etcd_mtls)), (Peer::Etcd, Some(etcd))].into();
            SavedRun::with_one_row("writes", measurement)
        };
        let baseline = run(100.0, 100.0);
        assert!(!RunComparison::of(&baseline, &run(200.0, 100.0)).passed());
        assert!(!RunComparison::of(&baseline, &run(100.0, 200.0)).passed());
    }

    #[test]
    fn runs_without_a_common_row_do_not_pass() {
        let baseline = SavedRun::with_one_row("other", Measurement::new(1.0, Millis));
        let comparison = RunComparison::of(&baseline, &run(Millis, (1.0, None)));
        assert!(!comparison.passed());
        assert!(comparison.to_string().starts_with("Nothing was compared"));
        assert!(comparison.to_string().contains("not in the baseline: writes"));
    }
}
