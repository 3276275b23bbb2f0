//! Decides from pairs of runs whether one result has regressed.
//!
//! This is Wald's sequential probability ratio test, applied to whether each pair is worse by more than
//! [`TOLERANCE`]. It assumes that the pairs are independent, but nothing about the size or the shape of the noise.
//! Between equal builds, a pair is worse at most half of the time. By Ville's inequality, the likelihood ratio then
//! ever reaches [`REGRESSION_ODDS`] with a probability of at most 1 in 1,000.

/// The factor by which a result may be worse than the baseline's.
const TOLERANCE: f64 = 1.1;
/// The share of worse pairs without a regression, at most, and with one.
const WORSE_BY_CHANCE: f64 = 0.5;
const WORSE_IF_REGRESSED: f64 = 0.9;
/// The likelihood ratio that proves a regression. It takes at least 12 pairs.
const REGRESSION_ODDS: f64 = 1_000.0;
/// The likelihood ratio that ends the search, and the probability of missing a regression. It takes at least 3 pairs.
const NO_REGRESSION_ODDS: f64 = 0.01;
/// The number of pairs after which a result stays undecided.
pub(super) const MAX_PAIRS: usize = 40;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    NoRegression,
    Regression,
    Undecided,
}

/// Returns the verdict on the factors by which the new build was better in each pair. Once there is one, later
/// pairs do not change it.
pub(super) fn decide(improvements: impl IntoIterator<Item = f64>) -> Verdict {
    let (mut odds, mut worse_pairs) = (1.0, 0);
    for (pairs, improvement) in (1..).zip(improvements) {
        let is_worse = improvement * TOLERANCE < 1.0;
        worse_pairs += usize::from(is_worse);
        odds *= if is_worse {
            WORSE_IF_REGRESSED / WORSE_BY_CHANCE
        } else {
            (1.0 - WORSE_IF_REGRESSED) / (1.0 - WORSE_BY_CHANCE)
        };
        if odds >= REGRESSION_ODDS {
            return Verdict::Regression;
        }
        // If more than a third of the pairs are worse, the noise may hide a regression.
        if odds <= NO_REGRESSION_ODDS && worse_pairs * 3 <= pairs {
            return Verdict::NoRegression;
        }
    }
    Verdict::Undecided
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::random::Xorshift;

    const TRIALS: usize = 10_000;

    /// Returns the share of comparisons that end with `verdict` if the new build takes `slowdown` times as long. Runs
    /// differ by up to the factor `noise`, one in 20 takes three times as long, and the second of a pair 3% longer.
    fn share(verdict: Verdict, slowdown: f64, noise: f64) -> f64 {
        let mut random = Xorshift::new(1);
        let mut run = || {
            let stall = if random.draw().is_multiple_of(20) {
                3.0
            } else {
                1.0
            };
            stall * noise.powf(random.draw() as f64 / u64::MAX as f64)
        };
        let mut pair = |number: usize| {
            let mut times = [run(), run() * slowdown];
            times[number % 2] *= 1.03;
            times[0] / times[1]
        };
        let matching = (0..TRIALS).filter(|_| decide((0..MAX_PAIRS).map(&mut pair)) == verdict);
        matching.count() as f64 / TRIALS as f64
    }

    #[test]
    fn equal_builds_raise_no_alarm_however_noisy_the_machine_is() {
        for noise in [1.0, 1.2, 2.0, 10.0] {
            assert!(share(Verdict::Regression, 1.0, noise) <= 0.001, "{noise}");
        }
    }

    #[test]
    fn equal_builds_pass_despite_noise_and_stalls() {
        assert!(share(Verdict::NoRegression, 1.0, 1.3) >= 0.99);
    }

    #[test]
    fn slowdown_that_the_noise_hides_does_not_usually_pass() {
        assert!(share(Verdict::NoRegression, 1.25, 2.0) <= 0.2);
    }

    #[test]
    fn slowdown_as_large_as_the_noise_is_found() {
        for (slowdown, noise) in [(1.2, 1.05), (1.5, 1.5), (2.0, 2.0)] {
            let found = share(Verdict::Regression, slowdown, noise);
            assert!(found >= 0.95, "{slowdown} with noise of {noise}: {found}");
        }
    }

    #[test]
    fn verdict_needs_enough_pairs() {
        assert_eq!(decide([1.0; 2]), Verdict::Undecided);
        assert_eq!(decide([0.95; 3]), Verdict::NoRegression);
        assert_eq!(decide([0.0; 11]), Verdict::Undecided);
        assert_eq!(decide([0.9; 12]), Verdict::Regression);
    }
}
