//! Measures how the leader's planning time scales with the size of the cluster.

mod cluster;

use std::time::Duration;

use anyhow::Context as _;

use self::cluster::BenchmarkCluster;
use crate::report::{BenchmarkResultRow, MeasurementUnit};
use crate::samples::SampleStatistics;

const LARGEST: u32 = 5_000;
const SIZES: [u32; 4] = [10, 100, 1_000, LARGEST];
const TASKS_PER_NODE: u32 = 20;
/// The number of tasks for measuring the placement rate. It is the same for each size, so that only the number
/// of nodes varies.
const RATE_TASKS: u32 = 20_000;
const ROUNDS: usize = 11;

pub(super) fn measure() -> anyhow::Result<Vec<BenchmarkResultRow>> {
    let mut rows = placement_rates()?;
    rows.extend(largest_cluster()?);
    Ok(rows)
}

/// Measures the placements per second for each size. The sizes alternate, so that background load affects them
/// equally.
fn placement_rates() -> anyhow::Result<Vec<BenchmarkResultRow>> {
    let rate = |nodes| {
        let cluster = BenchmarkCluster::settled(nodes, RATE_TASKS);
        f64::from(RATE_TASKS) / cluster.placing.as_secs_f64()
    };
    let rounds: Vec<_> = (0..ROUNDS).map(|_| SIZES.map(rate)).collect();
    let row = |(column, nodes): (usize, u32)| {
        let rates = SampleStatistics::of(rounds.iter().map(|round| round[column])).context("no rounds")?;
        let row = BenchmarkResultRow {
            what: format!("scheduling 20,000 tasks: {nodes} nodes"),
            n: rates.n.to_string(),
            ..BenchmarkResultRow::default()
        };
        Ok(row.with_value(rates.p50, MeasurementUnit::PerSecond))
    };
    SIZES.into_iter().enumerate().map(row).collect()
}

/// Measures single events in the largest cluster.
fn largest_cluster() -> anyhow::Result<Vec<BenchmarkResultRow>> {
    let label = |what: &str| format!("scheduler at {LARGEST} nodes: {what}");
    let row = |what: &str, time: Duration| {
        let millis = time.as_secs_f64() * 1e3;
        let row = BenchmarkResultRow {
            what: label(what),
            n: "1".into(),
            ..BenchmarkResultRow::default()
        };
        row.with_value(millis, MeasurementUnit::Millis)
    };

    let mut cluster = BenchmarkCluster::settled(LARGEST, LARGEST * TASKS_PER_NODE);
    let idle = cluster.settle();
    let additions: Vec<Duration> = (0..200).map(|_| cluster.add_task()).collect();
    let additions = SampleStatistics::of_times(&additions).context("no rounds")?;
    let lost_node = cluster.lose_node(LARGEST / 2);
    let new_leader = cluster.change_leader();
    let unschedulable = cluster.retry_unschedulable(10_000);

    let one_more = BenchmarkResultRow {
        what: label("one more task"),
        ..BenchmarkResultRow::default()
    };
    Ok(vec![
        row("a pass with nothing to do", idle),
        one_more.with_summary(&additions, MeasurementUnit::Millis),
        row("node lost → replacement tasks planned and applied", lost_node),
        row("a new leader's first decisions", new_leader),
        row("10,000 unschedulable tasks, with reasons", unschedulable),
    ])
}
