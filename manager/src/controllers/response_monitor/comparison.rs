//! Decides whether a new version has more server errors than the old one.
//!
//! The rise must be large enough to matter, unlikely to be chance, and not shared by the old version at the same time.
//! See `docs/decisions/0097-updates-compare-error-rates.md`.

use std::collections::BTreeMap;
use std::fmt;

use bulkhead_proto::wire::ResponseSample;

/// Minimum number of errors of the new version.
const MIN_ERRORS: u64 = 3;
/// Minimum difference between the error rates.
const MIN_RISE: f64 = 0.01;
/// Minimum ratio between the odds of an error. Chance reaches it only in small samples, so repeated checks add few false alarms.
const MIN_ODDS_RATIO: f64 = 1.5;
/// Maximum probability that two equal versions differ as much in one check.
const SIGNIFICANCE: f64 = 0.001;
/// The size to which a larger sample is scaled down. It bounds the work that a node can cause.
const MAX_TESTED_REQUESTS: u64 = 10_000;
/// Minimum numbers of seconds with requests, and of requests, from which the old version's last known rate is taken.
const TRAILING_SECONDS: usize = 5;
const TRAILING_REQUESTS: u64 = 20;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Tally {
    requests: u64,
    errors: u64,
}

impl Tally {
    fn plus(self, other: &Self) -> Self {
        Self {
            requests: self.requests + other.requests,
            errors: self.errors + other.errors,
        }
    }

    fn rate(self) -> f64 {
        self.errors as f64 / self.requests.max(1) as f64
    }

    fn scaled_down(self) -> Self {
        let divisor = self.requests.div_ceil(MAX_TESTED_REQUESTS).max(1);
        Self {
            requests: self.requests / divisor,
            errors: self.errors / divisor,
        }
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{:.1}% ({} of {})",
            self.rate() * 100.0,
            self.errors,
            self.requests
        )
    }
}

/// The requests to the tasks of one version, by their age in seconds.
#[derive(Debug, Default)]
pub(super) struct Timeline(BTreeMap<u32, Tally>);

impl<'a> Extend<&'a ResponseSample> for Timeline {
    fn extend<I: IntoIterator<Item = &'a ResponseSample>>(&mut self, samples: I) {
        for sample in samples.into_iter().filter(|sample| sample.requests > 0) {
            let tally = self.0.entry(sample.seconds_ago).or_default();
            tally.requests += u64::from(sample.requests);
            tally.errors += u64::from(sample.errors.min(sample.requests));
        }
    }
}

impl Timeline {
    fn total(&self) -> Tally {
        self.0.values().fold(Tally::default(), Tally::plus)
    }

    /// Returns the error rate in one second, or else the last known rate before it.
    fn rate_at(&self, seconds_ago: u32) -> f64 {
        if let Some(tally) = self.0.get(&seconds_ago) {
            return tally.rate();
        }
        let mut trailing = Tally::default();
        for (seconds, (_, tally)) in self.0.range(seconds_ago..).enumerate() {
            if seconds >= TRAILING_SECONDS && trailing.requests >= TRAILING_REQUESTS {
                break;
            }
            trailing = trailing.plus(tally);
        }
        trailing.rate()
    }
}

/// The evidence that a new version is worse than the old one.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Regression {
    new: Tally,
    old: Tally,
}

impl fmt::Display for Regression {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "the new version answered {} of its requests with a 5xx status, and the old version {}",
            self.new, self.old
        )
    }
}

/// Returns the evidence that the `new` version is worse. There is none unless both versions have had requests.
pub(super) fn find_regression(new: &Timeline, old: &Timeline) -> Option<Regression> {
    // The errors that the old version would have had with the new one's requests. A failed database raises them too.
    let expected: f64 = new
        .0
        .iter()
        .map(|(age, tally)| tally.requests as f64 * old.rate_at(*age))
        .sum();
    let (new, old) = (new.total(), old.total());
    let (rate, baseline) = (new.rate(), old.rate().max(expected / new.requests.max(1) as f64));
    let is_worse = new.errors >= MIN_ERRORS
        && rate - baseline >= MIN_RISE
        && rate * (1.0 - baseline) >= MIN_ODDS_RATIO * baseline * (1.0 - rate)
        && fisher_p_value(new.scaled_down(), old.scaled_down()) <= SIGNIFICANCE;
    is_worse.then_some(Regression { new, old })
}

/// Returns whether the requests suffice to tell a new version that always fails from an old one that never does.
pub(super) fn has_enough_requests(new: &Timeline, old: &Timeline) -> bool {
    let (mut new, mut old) = (new.total().scaled_down(), old.total().scaled_down());
    (new.errors, old.errors) = (new.requests, 0);
    new.errors >= MIN_ERRORS && fisher_p_value(new, old) <= SIGNIFICANCE
}

/// Returns the probability that at least as many of all errors fall to `new` by chance: Fisher's exact test, one-sided.
fn fisher_p_value(new: Tally, old: Tally) -> f64 {
    let all = new.plus(&old);
    let mut ln_probability = ln_choose(new.requests, new.errors) + ln_choose(old.requests, old.errors)
        - ln_choose(all.requests, all.errors);
    let mut tail = ln_probability.exp();
    for of_new in new.errors..all.errors.min(new.requests) {
        let of_old = all.errors - of_new;
        let (numerator, denominator) = (
            (new.requests - of_new) * of_old,
            (of_new + 1) * (old.requests - of_old + 1),
        );
        ln_probability += (numerator as f64 / denominator as f64).ln();
        tail += ln_probability.exp();
    }
    tail
}

/// Returns the natural logarithm of the binomial coefficient.
fn ln_choose(n: u64, k: u64) -> f64 {
    (0..k.min(n - k))
        .map(|i| ((n - i) as f64 / (i + 1) as f64).ln())
        .sum()
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    /// Returns a timeline with these errors and requests in each second, from `seconds_ago` into the past.
    fn timeline(seconds_ago: u32, seconds: &[(u32, u32)]) -> Timeline {
        let mut timeline = Timeline::default();
        for (seconds_ago, &(errors, requests)) in (seconds_ago..).zip(seconds) {
            timeline.extend([&ResponseSample {
                seconds_ago,
                requests,
                errors,
            }]);
        }
        timeline
    }

    fn is_worse(new: (u32, u32), old: (u32, u32)) -> bool {
        find_regression(&timeline(0, &[new]), &timeline(9, &[old])).is_some()
    }

    #[test]
    fn only_a_clear_rise_is_a_regression() {
        for (new, old, expected) in [
            ((5, 5), (0, 10), true),
            ((50, 50), (0, 2), true),
            ((20, 1_000), (0, 1_000), true),
            ((100, 100), (80, 100), true),
            ((2, 2), (0, 1_000_000), false),
            ((3, 10), (0, 10), false),
            ((500, 100_000), (0, 100_000), false),
            ((33_000, 100_000), (30_000, 100_000), false),
            ((100, 100), (0, 0), false),
        ] {
            assert_eq!(is_worse(new, old), expected, "{new:?} after {old:?}");
        }
    }

    #[test]
    fn p_value_is_that_of_fishers_tea_experiment() {
        let [new, old] = [3, 1].map(|errors| Tally { requests: 4, errors });
        assert!((fisher_p_value(new, old) - 17.0 / 70.0).abs() < 1e-12);
    }

    #[test]
    fn outage_that_began_before_the_only_replica_stopped_is_no_regression() {
        let old = [vec![(10, 10); TRAILING_SECONDS], vec![(0, 10); 55]].concat();
        assert_eq!(
            find_regression(&timeline(0, &[(10, 10); 5]), &timeline(7, &old)),
            None
        );
    }

    proptest! {
        /// Sums the probabilities of all outcomes, so the result does not depend on chance.
        #[test]
        fn equal_versions_fail_a_check_at_most_once_in_a_thousand(rate in 0.01..0.99_f64, new in 1..25_u32, old in 1..25_u32) {
            let binomial = |k: u32, n: u32| {
                ln_choose(n.into(), k.into()).exp() * rate.powf(k.into()) * (1.0 - rate).powf((n - k).into())
            };
            let outcomes = (0..=new).flat_map(|a| (0..=old).map(move |b| (a, b)));
            let alarms = outcomes.filter(|&(a, b)| is_worse((a, new), (b, old)));
            prop_assert!(alarms.map(|(a, b)| binomial(a, new) * binomial(b, old)).sum::<f64>() <= 0.001);
        }

        #[test]
        fn errors_that_hit_both_versions_at_once_are_no_regression(seconds in vec((0..=10_u32, 1..99_u32, 1..99_u32), 1..9)) {
            let new = Vec::from_iter(seconds.iter().map(|(tenths, load, _)| (tenths * load, 10 * load)));
            let mut old = Vec::from_iter(seconds.iter().map(|(tenths, _, load)| (tenths * load, 10 * load)));
            old.resize(60, (0, 1_000));
            prop_assert_eq!(find_regression(&timeline(0, &new), &timeline(0, &old)), None);
        }

        #[test]
        fn further_error_never_saves_an_update(new in 0..200_u32, old in 0..200_u32) {
            prop_assert!(!is_worse((new, 200), (old, 300)) || is_worse((new + 1, 200), (old, 300)));
        }

        #[test]
        fn regression_has_the_higher_rate_whatever_nodes_report(new in vec(any::<(u32, u32)>(), 0..4), old in vec(any::<(u32, u32)>(), 0..4)) {
            let found = find_regression(&timeline(0, &new), &timeline(1, &old));
            prop_assert!(found.is_none_or(|found| found.new.rate() > found.old.rate()));
        }
    }
}
