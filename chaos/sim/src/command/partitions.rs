//! `bulkhead-sim partitions`: measures how soon a partitioned cluster serves writes again, and how often its leader changes.

use std::io::Write;
use std::time::Duration;

use super::jobs;
use crate::report::{ChaosRunVerdict, rank};
use crate::sim::PartitionTopology;
use crate::sim::partition::{self, PartitionTestResult};
use crate::sim::sweep::sweep;

#[derive(Debug, clap::Args)]
pub(super) struct PartitionTestArgs {
    /// Number of seeds for each partition topology.
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u64).range(1..=1_000_000))]
    seeds: u64,
    /// Number of seeds to run concurrently (default: the number of CPUs).
    #[arg(long, value_name = "N")]
    jobs: Option<usize>,
}

impl PartitionTestArgs {
    /// Simulates each network partition topology with every seed, and prints a table of the results.
    pub(super) fn run(&self, out: &mut impl Write) -> anyhow::Result<ChaosRunVerdict> {
        let seeds = self.seeds;
        let head = row("shape", ["p50", "p99", "max"].map(str::to_owned), "changes");
        writeln!(
            out,
            "{head}  {seeds} seeds each; ms to the next acknowledged write"
        )?;
        let mut verdict = ChaosRunVerdict::Pass;
        for shape in PartitionTopology::ALL {
            let mut results: Vec<(u64, PartitionTestResult)> = Vec::new();
            let run = |seed| (seed, partition::run(*shape, seed));
            sweep(0..seeds, jobs(self.jobs), run, |result| {
                results.push(result);
                true
            });
            results.sort_by_key(|(_, result)| result.first_write.unwrap_or(Duration::MAX));
            let changes = results.iter().map(|(_, result)| result.leader_changes).max();
            let times = [50, 99, 100].map(|percent| format_percentile(&results, percent));
            writeln!(out, "{}", row(&format!("{shape:?}"), times, changes.unwrap_or(0)))?;
            for (seed, result) in results.iter().filter(|(_, result)| !result.is_acceptable()) {
                verdict = ChaosRunVerdict::Violation;
                writeln!(out, "  seed {seed}: {result:?}")?;
            }
        }
        Ok(verdict)
    }
}

fn row(shape: &str, [p50, p99, max]: [String; 3], changes: impl std::fmt::Display) -> String {
    format!("{shape:<12} {p50:>9} {p99:>9} {max:>9} {changes:>9}")
}

/// Formats a percentile of the time from a partition to the first acknowledged write, in milliseconds.
fn format_percentile(sorted: &[(u64, PartitionTestResult)], percent: usize) -> String {
    let result = sorted.get(rank(sorted.len(), percent));
    let time = result.and_then(|(_, result)| result.first_write);
    time.map_or("never".to_owned(), |time| time.as_millis().to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentile_is_computed_with_the_nearest_rank_method() {
        let result = |ms| PartitionTestResult {
            first_write: ms,
            leader_changes: 0,
            violated: false,
        };
        let mut sorted: Vec<_> = (1..=10_u64)
            .map(|ms| (ms, result(Some(Duration::from_millis(ms)))))
            .collect();
        assert_eq!(
            [50, 99, 100].map(|percent| format_percentile(&sorted, percent)),
            ["5", "10", "10"]
        );
        sorted.push((11, result(None)));
        assert_eq!(format_percentile(&sorted, 100), "never");
    }
}
