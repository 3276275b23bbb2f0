//! Seed sweeps, and tests of the simulation itself.

use std::time::Duration;

use super::sweep::sweep;
use super::{PartitionTopology, SimulationPlan, SimulationScope, flood, partition};
use crate::counts::{ChaosEventCounts, ChaosEventKind};
use crate::report::RequiredEventCount;

/// Runs one simulation per seed at `level`. Asserts that no simulation violates an invariant, and that every
/// kind of fault occurs in at least one. The environment variable named `variable` overrides the seed range,
/// as `from..to`.
#[expect(clippy::disallowed_methods, reason = "a test-only setting")]
pub(crate) fn assert_seeds_pass(
    level: SimulationScope,
    seeds: u64,
    variable: &str,
    plan: fn(u64) -> SimulationPlan,
) {
    let setting = std::env::var(variable).ok();
    let seeds = match setting.as_deref().and_then(|range| range.split_once("..")) {
        Some((from, to)) => from.parse().expect("a number")..to.parse().expect("a number"),
        None => 0..seeds,
    };
    let runs = seeds.end - seeds.start;
    let (mut total, mut failures) = (ChaosEventCounts::default(), Vec::new());
    let jobs = std::thread::available_parallelism().map_or(2, usize::from).min(4);
    sweep(
        seeds,
        jobs,
        |seed| plan(seed).run(),
        |report| {
            println!("seed {}: {} ms", report.seed, report.elapsed_us / 1_000);
            total.add(&report.counts);
            if !report.violations.is_empty() {
                eprintln!("{}", report.explain());
                failures.push(report.seed);
            }
            true
        },
    );
    assert!(failures.is_empty(), "seeds failed: {failures:?}");
    println!("{total:?}");
    for RequiredEventCount {
        label,
        count,
        required,
    } in total.coverage(level, runs)
    {
        assert!(
            count >= required,
            "{label}: {count}, expected at least {required}"
        );
    }
}

/// Runs just enough seeds to cover every fault. `make test-full ONLY=chaos` runs more.
#[test]
fn raft_simulations_pass_and_cover_every_fault() {
    assert_seeds_pass(
        SimulationScope::Core,
        60,
        "BULKHEAD_SEEDS",
        SimulationPlan::for_core,
    );
}

#[test]
fn simulation_with_the_same_seed_produces_the_same_trace() {
    let mut digests = std::collections::BTreeSet::new();
    for seed in [1, 2] {
        let plan = SimulationPlan {
            every_message: true,
            ..SimulationPlan::for_core(seed)
        };
        let (one, other) = (plan.clone().run(), plan.run());
        let differs = one
            .lines
            .iter()
            .zip(&other.lines)
            .position(|(one, other)| one != other);
        assert_eq!(
            (&one.digest, differs.map(|at| (&one.lines[at], &other.lines[at]))),
            (&other.digest, None),
            "seed {seed}"
        );
        digests.insert(one.digest);
    }
    assert_eq!(digests.len(), 2, "different seeds give different runs");
}

#[test]
fn cluster_recovers_quickly_from_every_partition_shape() {
    for shape in PartitionTopology::ALL {
        let result = partition::run(*shape, 1);
        assert!(result.is_acceptable(), "{shape:?}: {result:?}");
    }
}

/// Reproduces the conditions of the bug openraft#2116: sustained writes and frequent snapshots while the
/// state machine lags behind the log. Checks that purging the log never removes an entry that has not been
/// applied. The test retains the same proportion of log entries as production does.
#[test]
fn raft_log_purge_under_load_never_removes_unapplied_entries() {
    for seed in 0..2 {
        let plan = SimulationPlan {
            clients: 20,
            snapshot_every: 60,
            keep: 120,
            flush_micros: 20_000,
            faults: false,
            ..SimulationPlan::for_core(seed)
        };
        let report = plan.run();
        assert!(report.violations.is_empty(), "{}", report.explain());
        // Several snapshots, each with a purge.
        assert!(
            report.counts[ChaosEventKind::AcknowledgedWrites] > 300,
            "{:?}",
            report.counts
        );
    }
}

/// Timeout for the write flood; far longer than its snapshots take.
const FLOOD_TIMEOUT: Duration = Duration::from_secs(60);

#[test]
fn cluster_survives_write_flood_with_snapshots_and_purges() {
    let result = flood::run(100, |elapsed, snapshots| snapshots > 3 || elapsed > FLOOD_TIMEOUT);
    assert_eq!(result.violations, Vec::<String>::new());
    assert!(!result.latencies.is_empty(), "no write was acknowledged");
    assert!(result.snapshots > 3, "{} snapshots", result.snapshots);
}
