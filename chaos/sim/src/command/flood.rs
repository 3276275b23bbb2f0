//! `bulkhead-sim flood`: tests whether a cluster stays stable under a CPU-bound write load.

use std::io::Write;
use std::time::Duration;

use super::minutes;
use crate::report::{ChaosRunVerdict, rank};
use crate::sim::flood;

#[derive(Debug, clap::Args)]
pub(super) struct WriteFloodTestArgs {
    /// Duration of the write load, in minutes.
    #[arg(long, value_name = "N", default_value_t = 1.0, value_parser = minutes)]
    minutes: f64,
    /// Log entries between snapshots (real managers use 5,000).
    #[arg(long, value_name = "N", default_value_t = 50_000, value_parser = clap::value_parser!(u64).range(100..=10_000_000))]
    snapshot_every: u64,
}

impl WriteFloodTestArgs {
    /// Floods a cluster with writes and prints the results.
    pub(super) fn run(&self, out: &mut impl Write) -> anyhow::Result<ChaosRunVerdict> {
        let length = Duration::from_secs_f64(self.minutes * 60.0);
        let result = flood::run(self.snapshot_every, |elapsed, _| elapsed >= length);
        let (count, seconds) = (result.latencies.len(), result.took.as_secs_f64());
        writeln!(
            out,
            "{count} writes of 1 KiB acknowledged in {seconds:.0} s, {:.0}/s; {} failed",
            count as f64 / seconds,
            result.failed
        )?;
        let [p50, p99, most] = [50, 99, 100].map(|percent| {
            let time = result.latencies.get(rank(count, percent));
            Duration::from_micros(time.copied().unwrap_or_default().into())
        });
        writeln!(out, "p50 {p50:.0?}, p99 {p99:.0?}, max {most:.0?}")?;
        writeln!(
            out,
            "{} snapshots, {} leader changes",
            result.snapshots, result.leader_changes
        )?;
        for violation in &result.violations {
            writeln!(out, "VIOLATION {violation}")?;
        }
        let stable = result.violations.is_empty() && result.leader_changes == 0;
        Ok(match (stable, count) {
            (false, _) => ChaosRunVerdict::Violation,
            (true, 0) => ChaosRunVerdict::Coverage,
            (true, _) => ChaosRunVerdict::Pass,
        })
    }
}
