//! Finds regressions by running each benchmark with two builds in turn.
//!
//! A machine's speed changes from minute to minute, so only the two runs of a pair are compared. The builds take
//! turns to go first. A benchmark repeats until [`sign_test`] has a verdict on each of its results.

mod sign_test;

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context as _, ensure};
use bulkhead_harness::tool;

use self::sign_test::{MAX_PAIRS, Verdict};
use crate::measurement::{Measurement, MeasurementUnit};
use crate::parts::{BenchOptions, BenchmarkKind, BenchmarkRun};
use crate::report::format_table;
use crate::samples::SampleStatistics;
use crate::saved_run::SavedRun;

/// The results of one run, by name.
type RunResults = BTreeMap<String, Measurement>;

/// One result in all pairs of runs.
struct PairedResult {
    unit: MeasurementUnit,
    /// The values of the baseline and of the new build.
    pairs: Vec<[f64; 2]>,
}

impl PairedResult {
    fn improvements(&self) -> impl Iterator<Item = f64> {
        self.pairs
            .iter()
            .map(|[old, new]| self.unit.improvement(*old, *new))
    }

    fn verdict(&self) -> Verdict {
        sign_test::decide(self.improvements())
    }

    fn cells(&self, what: String) -> Option<Vec<String>> {
        let median = |build: usize| {
            let values = SampleStatistics::of(self.pairs.iter().map(|pair| pair[build]))?;
            Some(self.unit.format(values.p50))
        };
        let SampleStatistics { n, min, p50, max, .. } = SampleStatistics::of(self.improvements())?;
        let verdict = match self.verdict() {
            Verdict::NoRegression => "no regression",
            Verdict::Regression => "REGRESSION",
            Verdict::Undecided => "UNDECIDED",
        };
        let ratio = format!("{p50:.2} ({min:.2} to {max:.2})");
        Some(vec![
            what,
            median(0)?,
            median(1)?,
            ratio,
            n.to_string(),
            verdict.to_owned(),
        ])
    }
}

/// Prints a table for each benchmark. Returns whether every one was compared, and has no regression.
pub(crate) async fn compare(
    current: &BenchOptions,
    baseline_dir: &Path,
    parts: &[BenchmarkKind],
) -> anyhow::Result<bool> {
    let bin_dir = baseline_dir.canonicalize().ok().filter(|path| path.is_dir());
    let baseline = BenchOptions {
        bin_dir: bin_dir
            .with_context(|| format!("{} is not a directory of binaries", baseline_dir.display()))?,
        ..current.clone()
    };
    let headers = [
        "what",
        "baseline",
        "this build",
        "times as good",
        "pairs",
        "verdict",
    ]
    .map(str::to_owned);
    let mut passed = true;
    for &part in parts {
        let run = async |build: &BenchOptions| {
            eprintln!(
                "bulkhead-bench: measuring: {part}, with {}",
                build.bin_dir.display()
            );
            Box::pin(run_once(build, part)).await
        };
        match run_pairs([&baseline, current], run).await {
            Ok(results) => {
                passed &= results
                    .values()
                    .all(|result| result.verdict() == Verdict::NoRegression);
                let rows = Vec::from_iter(
                    results
                        .into_iter()
                        .filter_map(|(what, result)| result.cells(what)),
                );
                println!("{}", format_table(&headers, &rows));
            }
            Err(error) => {
                passed = false;
                println!("{part} was NOT COMPARED: {error:#}\n");
            }
        }
    }
    Ok(passed)
}

/// Runs the baseline and the new build until each result that both have is decided, or for [`MAX_PAIRS`].
async fn run_pairs<B>(
    builds: [&B; 2],
    mut run: impl AsyncFnMut(&B) -> anyhow::Result<RunResults>,
) -> anyhow::Result<BTreeMap<String, PairedResult>> {
    let mut results: BTreeMap<String, PairedResult> = BTreeMap::new();
    for order in [[0, 1], [1, 0]].into_iter().cycle().take(MAX_PAIRS) {
        let mut runs = [RunResults::new(), RunResults::new()];
        for build in order {
            runs[build] = run(builds[build]).await?;
        }
        let [baseline, current] = runs;
        for (what, Measurement { value, unit, .. }) in current {
            let Some(old) = baseline.get(&what).filter(|old| old.unit == unit) else {
                eprintln!("bulkhead-bench: not in the baseline: {what}");
                continue;
            };
            let result = results.entry(what).or_insert(PairedResult {
                unit,
                pairs: Vec::new(),
            });
            result.pairs.push([old.value, value]);
        }
        ensure!(
            !results.is_empty(),
            "the builds have no result in common; is a tool missing?"
        );
        if results
            .values()
            .all(|result| result.verdict() != Verdict::Undecided)
        {
            break;
        }
    }
    Ok(results)
}

/// Runs a benchmark on a new cluster. This process generates the load for both builds, unless the measured code is part
/// of the benchmark itself.
async fn run_once(build: &BenchOptions, part: BenchmarkKind) -> anyhow::Result<RunResults> {
    if part.is_built_in() {
        return run_own_benchmark(build, part).await;
    }
    let rows = BenchmarkRun::new(build.clone()).run_part(part).await?;
    Ok(rows
        .into_iter()
        .filter_map(|row| Some((row.what, row.measurement?)))
        .collect())
}

/// Runs the `bulkhead-bench` that belongs to a build.
async fn run_own_benchmark(build: &BenchOptions, part: BenchmarkKind) -> anyhow::Result<RunResults> {
    let binary = build.bin_dir.join("bulkhead-bench").display().to_string();
    let (name, directory) = (part.to_string(), build.directory.display().to_string());
    let mut arguments = vec!["--format=json", "--only", &name, "--dir", &directory];
    arguments.extend(build.quick.then_some("--quick"));
    // `start` runs Cargo, which would confuse the artifacts of two checkouts in one directory.
    let json = tool::output(&["env", "-u", "CARGO_TARGET_DIR", binary.as_str()], &arguments).await?;
    let run = SavedRun::parse(&json)?;
    Ok(run
        .measurements()
        .map(|(what, result)| (what.to_owned(), result.clone()))
        .collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::measurement::MeasurementUnit::{Count, Millis, PerSecond};

    fn one_result(what: &str, value: f64, unit: MeasurementUnit) -> anyhow::Result<RunResults> {
        Ok([(what.to_owned(), Measurement::new(value, unit))].into())
    }

    #[tokio::test]
    async fn unit_decides_which_direction_is_a_regression() {
        for (unit, old, new, verdict) in [
            (Millis, 100.0, 130.0, Verdict::Regression),
            (Millis, 130.0, 100.0, Verdict::NoRegression),
            (PerSecond, 100.0, 130.0, Verdict::NoRegression),
            (PerSecond, 130.0, 100.0, Verdict::Regression),
            (Count, 0.0, 0.0, Verdict::NoRegression),
            (Count, 0.0, 1.0, Verdict::Regression),
        ] {
            let results = run_pairs([&old, &new], async |value: &f64| one_result("a", *value, unit)).await;
            assert_eq!(
                results.expect("compared")["a"].verdict(),
                verdict,
                "{unit:?}: {old} to {new}"
            );
        }
    }

    #[tokio::test]
    async fn machine_that_slows_down_with_every_run_raises_no_alarm() {
        let mut millis = 1.0;
        let run = async |_: &()| {
            millis *= 1.5;
            one_result("a", millis, Millis)
        };
        let results = run_pairs([&(), &()], run).await.expect("compared");
        assert_eq!(results["a"].verdict(), Verdict::Undecided);
    }

    #[tokio::test]
    async fn builds_without_a_common_result_are_an_error() {
        let run = async |build: &u8| one_result(&build.to_string(), 1.0, Millis);
        assert!(run_pairs([&1, &2], run).await.is_err());
    }
}
