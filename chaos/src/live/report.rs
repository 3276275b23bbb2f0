//! The report of a live run, in the common report formats.

use std::collections::BTreeMap;
use std::io;

use bulkhead_harness::capture::PacketCaptureSummary;
use bulkhead_local_cluster::Driver;
use serde::Serialize;

use super::campaign::FaultInjectionCampaign;
use super::cluster::{ClusterKind, TargetClusterNode};
use super::fault::ScheduledFault;
use super::judge::{ChaosRunResult, FaultRecord};
use super::record::{ChaosRunEvent, ChaosRunEventKind, ResourceUsageSample, ServiceRequestRecord};
use super::scenario::ScenarioExpectations;
use crate::counts::{ChaosEventCounts, ChaosEventKind};
use crate::report::markdown::{self, millis, table};
use crate::report::picture::Color;
use crate::report::timeline::{
    BROKEN, FAULT, FAULT_EDGE, HEALED, LEADS, RUNS, TimelineBar, TimelineChart, TimelineFaultHighlight,
    TimelineRow,
};
use crate::report::{self, ChaosRunVerdict, InvariantCheckResult, ReportHeader, RequiredEventCount, rank};
use crate::rules::{InvariantRule, LIVE};

/// The color of a running worker in the report's timeline chart.
const TASKS: Color = [120, 170, 120];
/// The timeline color of failed requests.
pub(super) const UNANSWERED: Color = [190, 80, 160];
/// The timeline color of a failed TLS handshake.
pub(super) const HANDSHAKE: Color = [110, 60, 160];
/// The timeline colors of successive root CAs, repeated cyclically.
const ROOTS: [Color; 4] = [[90, 140, 60], [60, 90, 190], [190, 120, 40], [130, 60, 130]];
/// The number of violations printed per invariant.
const MAX_PRINTED_VIOLATIONS: usize = 10;
/// The number of samples per node in the report.
const MAX_SAMPLES: usize = 200;
/// The length of the warm-up period, as a percentage of the run. The estimate of memory growth ignores this
/// period, because processes are still growing to their normal size.
const WARM_UP_PERCENT: usize = 40;

/// The counters of client operations that the report of a run includes.
const OPERATIONS: [ChaosEventKind; 8] = [
    ChaosEventKind::AcknowledgedWrites,
    ChaosEventKind::RejectedWrites,
    ChaosEventKind::IndeterminateWrites,
    ChaosEventKind::RetriedWrites,
    ChaosEventKind::Reads,
    ChaosEventKind::FailedReads,
    ChaosEventKind::Requests,
    ChaosEventKind::FailedRequests,
];

/// A node's resource usage over time.
#[derive(Clone, Debug, PartialEq, Serialize)]
struct ResourceUsage {
    node: String,
    /// The growth of resident memory after the warm-up, or `None` if the run was too short.
    slope_kib_per_hour: Option<f64>,
    max_kib: u64,
    max_descriptors: u64,
    max_threads: u64,
    samples: Vec<ResourceUsageSample>,
}

/// Write recovery times for one kind of fault.
#[derive(Clone, Debug, PartialEq, Serialize)]
struct RecoveryTimes {
    fault: String,
    count: usize,
    p50_ms: u64,
    p99_ms: u64,
    max_ms: u64,
}

/// The contents of `report.json`.
#[derive(Debug, Serialize)]
struct ChaosRunReport<'a> {
    #[serde(flatten)]
    head: ReportHeader,
    name: &'a str,
    seed: u64,
    topology: &'a [TargetClusterNode],
    elapsed_us: u64,
    rules: Vec<InvariantCheckResult>,
    operations: ChaosEventCounts,
    leader_changes: usize,
    faults: &'a [FaultRecord],
    gaps: Vec<RecoveryTimes>,
    coverage: Vec<RequiredEventCount>,
    /// The result of the packet capture that searched for secrets, if there was one.
    captured: Option<&'a PacketCaptureSummary>,
    expect: ScenarioExpectations,
    resources: Vec<ResourceUsage>,
    events: &'a [ChaosRunEvent],
    planned: &'a [ScheduledFault],
    replay: &'a str,
}

/// Writes the report, prints its summary and returns its verdict.
pub(super) fn write(campaign: &FaultInjectionCampaign, run: &ChaosRunResult) -> io::Result<ChaosRunVerdict> {
    let scenario = &campaign.scenario;
    let level = match campaign.target {
        ClusterKind::Namespaces { .. } => "live, network namespaces",
        ClusterKind::Temporary(ref cluster) if cluster.driver == Driver::Compose => "live, docker-compose",
        ClusterKind::Temporary(_) => "live, loopback addresses",
        ClusterKind::Context { .. } => "live, a context",
    };
    let rules = InvariantRule::for_levels(LIVE).map(|rule| {
        let violations = run.violations.iter().filter(|violation| violation.rule == rule);
        let evidence =
            violations.map(|violation| format!("{}: {}", millis(violation.at_us), violation.evidence));
        InvariantCheckResult::new(rule, !run.untested.contains(&rule), evidence.collect())
    });
    let covered = |label, count, required| RequiredEventCount {
        label,
        count,
        required,
    };
    // Some faults find no target, for example the leader during an election.
    let least_faults = (scenario.schedule.len() as u64 * 7).div_ceil(10);
    let mut coverage = vec![
        covered("faults", run.injected().count() as u64, least_faults),
        covered(
            "writes acknowledged",
            run.counts[ChaosEventKind::AcknowledgedWrites],
            20,
        ),
    ];
    if let Some(PacketCaptureSummary { frames, .. }) = run.captured {
        coverage.push(covered("captured frames between nodes", frames, 1_000));
    }
    let document = ChaosRunReport {
        head: ReportHeader::new(level, !run.violations.is_empty(), &coverage)?,
        name: &scenario.name,
        seed: scenario.seed,
        topology: &run.nodes,
        elapsed_us: run.elapsed_us,
        rules: rules.collect(),
        operations: run.counts.only(&OPERATIONS),
        leader_changes: run.observed.leaders.len().saturating_sub(1),
        faults: &run.faults,
        gaps: gaps(run),
        coverage,
        captured: run.captured.as_ref(),
        expect: scenario.expect,
        resources: (0..run.nodes.len()).map(|at| resource_usage(run, at)).collect(),
        events: &run.observed.events,
        planned: &scenario.schedule,
        replay: &campaign.replay,
    };
    report::write(&campaign.report, &document, &document.page(), &timeline(run))?;
    document.print_summary(run.injected().count());
    Ok(document.head.verdict)
}

impl ChaosRunReport<'_> {
    /// Prints the summary of the run.
    fn print_summary(&self, injected: usize) {
        let counts = &self.operations;
        println!(
            "{}: {injected} faults in {} s; {} writes acknowledged, {} of unknown outcome, {} reads; {} of {} requests answered; {} leader changes",
            self.head.verdict.description(),
            self.elapsed_us / 1_000_000,
            counts[ChaosEventKind::AcknowledgedWrites],
            counts[ChaosEventKind::IndeterminateWrites],
            counts[ChaosEventKind::Reads],
            counts[ChaosEventKind::Requests] - counts[ChaosEventKind::FailedRequests],
            counts[ChaosEventKind::Requests],
            self.leader_changes,
        );
        for rule in &self.rules {
            for evidence in rule.evidence.iter().take(MAX_PRINTED_VIOLATIONS) {
                println!("violated: {}: {evidence}", rule.description);
            }
            if rule.evidence.len() > MAX_PRINTED_VIOLATIONS {
                println!(
                    "violated: {} more times",
                    rule.evidence.len() - MAX_PRINTED_VIOLATIONS
                );
            }
        }
    }

    /// Returns the paragraphs of `report.md`.
    fn page(&self) -> Vec<String> {
        let head = &self.head;
        let counts = &self.operations;
        let managers = self.topology.iter().filter(|node| node.manager).count();
        let mut page = vec![
            format!("# {}: {}: {}", head.level, self.name, head.verdict.description()),
            format!(
                "{managers} managers and {} workers for {} s, seed {}. {}",
                self.topology.len() - managers,
                self.elapsed_us / 1_000_000,
                self.seed,
                head.build.description()
            ),
            markdown::rules(&self.rules),
            format!(
                "Operations: {} writes acknowledged, {} rejected, {} of unknown outcome, {} retried; {} \
                 reads, {} failed. Requests to services: {}, {} failed. Leader changes: {}.",
                counts[ChaosEventKind::AcknowledgedWrites],
                counts[ChaosEventKind::RejectedWrites],
                counts[ChaosEventKind::IndeterminateWrites],
                counts[ChaosEventKind::RetriedWrites],
                counts[ChaosEventKind::Reads],
                counts[ChaosEventKind::FailedReads],
                counts[ChaosEventKind::Requests],
                counts[ChaosEventKind::FailedRequests],
                self.leader_changes
            ),
            markdown::covered(&self.coverage),
        ];
        page.extend(self.captured.map(|captured| {
            let frames = captured.frames;
            let mib = captured.bytes >> 20;
            let missed = captured.missed;
            format!("Searched {frames} frames ({mib} MiB) between the nodes for secrets; the capture missed {missed}.")
        }));
        let gaps = self.gaps.iter().map(|gap| {
            let times = format!("{} ms | {} ms | {} ms", gap.p50_ms, gap.p99_ms, gap.max_ms);
            format!("{} | {} | {times}", gap.fault, gap.count)
        });
        let resources = self.resources.iter().map(|usage| {
            let slope = usage
                .slope_kib_per_hour
                .map_or("-".into(), |slope| format!("{slope:.0} KiB"));
            let memory = format!("{} KiB | {slope}", usage.max_kib);
            format!(
                "{} | {memory} | {} | {}",
                usage.node, usage.max_descriptors, usage.max_threads
            )
        });
        let faults = self.faults.iter().map(|record| {
            let (of, undo) = match &record.skipped {
                Some(why) => (format!("skipped: {why}"), "-"),
                None if record.nodes.is_empty() => ("all".to_owned(), record.undo),
                None => (record.describe_affected(), record.undo),
            };
            let (of, gap) = (of.replace('|', "\\|"), record.gap_us.map_or("-".into(), millis));
            let number = record.number;
            let from = millis(record.start_us);
            let to = millis(record.end_us);
            format!(
                "{number} | {} | {of} | {from} | {to} | {undo} | {gap}",
                record.fault
            )
        });
        page.extend([
            "![a lane for each node, with its faults](timeline.svg)".to_owned(),
            "The longest time without an acknowledged write after each kind of fault:".to_owned(),
            table("fault | count | p50 | p99 | max", gaps),
            table(
                "node | peak memory | growth per hour | descriptors | threads",
                resources,
            ),
            table("# | fault | target | from | to | reverted by | write gap", faults),
            "To reproduce (the faults are the same; their exact timing depends on the machine):".to_owned(),
            markdown::quoted([self.replay]),
        ]);
        page
    }
}

fn gaps(run: &ChaosRunResult) -> Vec<RecoveryTimes> {
    let mut by_fault: BTreeMap<String, Vec<u64>> = BTreeMap::new();
    for (one, gap) in run.injected().filter_map(|record| Some((record, record.gap_us?))) {
        let fault = if one.nodes.is_empty() {
            one.fault.to_string()
        } else {
            format!("{} of {}", one.fault, one.target)
        };
        by_fault.entry(fault).or_default().push(gap / 1_000);
    }
    let summarize = |(fault, mut all): (String, Vec<u64>)| {
        all.sort_unstable();
        let at = |percent| all[rank(all.len(), percent)];
        RecoveryTimes {
            fault,
            count: all.len(),
            p50_ms: at(50),
            p99_ms: at(99),
            max_ms: at(100),
        }
    };
    by_fault.into_iter().map(summarize).collect()
}

fn resource_usage(run: &ChaosRunResult, node: usize) -> ResourceUsage {
    let samples = run.observed.samples.get(&node).map_or(&[][..], Vec::as_slice);
    let most = |of: fn(&ResourceUsageSample) -> u64| samples.iter().map(of).max().unwrap_or_default();
    let every = samples.len().div_ceil(MAX_SAMPLES).max(1);
    ResourceUsage {
        node: run.nodes[node].name.clone(),
        slope_kib_per_hour: slope(samples),
        max_kib: most(|sample| sample.resident_kib),
        max_descriptors: most(|sample| sample.descriptors),
        max_threads: most(|sample| sample.threads),
        samples: samples.iter().step_by(every).copied().collect(),
    }
}

/// Returns the least-squares memory growth after the warm-up, in KiB per hour. Restarts of a process are not
/// accounted for.
fn slope(samples: &[ResourceUsageSample]) -> Option<f64> {
    let rest = &samples[samples.len() * WARM_UP_PERCENT / 100..];
    if rest.len() < 30 {
        return None;
    }
    let hours = |sample: &ResourceUsageSample| sample.at_us as f64 / 3.6e9;
    let kib = |sample: &ResourceUsageSample| sample.resident_kib as f64;
    let mean =
        |of: &dyn Fn(&ResourceUsageSample) -> f64| rest.iter().map(of).sum::<f64>() / rest.len() as f64;
    let mean_hours = mean(&hours);
    let mean_kib = mean(&kib);
    let covariance = mean(&|sample| (hours(sample) - mean_hours) * (kib(sample) - mean_kib));
    let variance = mean(&|sample| (hours(sample) - mean_hours).powi(2));
    (variance > 0.0).then_some(covariance / variance)
}

/// Builds a timeline chart with one row for each node and one for the root CA that issues certificates.
pub(super) fn timeline(run: &ChaosRunResult) -> TimelineChart {
    let mut lanes: Vec<TimelineRow> = run
        .nodes
        .iter()
        .map(|node| TimelineRow::named(&node.name))
        .collect();
    let mut root = TimelineRow::named("root");
    let mut lines = Vec::new();
    let running_color = |node: usize| if run.nodes[node].manager { RUNS } else { TASKS };
    for &ChaosRunEvent { at_us, ref what } in &run.observed.events {
        match *what {
            ChaosRunEventKind::Started { node } => lanes[node].begin(at_us, running_color(node)),
            ChaosRunEventKind::BecameLeader { node, .. } => lanes[node].begin(at_us, LEADS),
            ChaosRunEventKind::LostLeadership { node } => lanes[node].recolor(at_us, running_color(node)),
            ChaosRunEventKind::Exited { node, .. } => lanes[node].end(at_us),
            ChaosRunEventKind::TaskCountChanged { node, count } => {
                lanes[node].labels.push((at_us, count.to_string()))
            }
            ChaosRunEventKind::HandshakeFailed { node, .. } => lanes[node].marks.push((at_us, HANDSHAKE)),
            ChaosRunEventKind::IssuerChanged { .. } => {
                root.begin(at_us, ROOTS[root.bars.len() % ROOTS.len()])
            }
            ChaosRunEventKind::FaultsReverted => lines.push((at_us, HEALED)),
        }
    }
    for (node, lane) in lanes.iter_mut().enumerate() {
        lane.thin = unanswered(node, &run.observed.requests);
    }
    lanes.push(root);
    lines.extend(run.violations.iter().map(|violation| (violation.at_us, BROKEN)));
    let lane_of = |name: &String| run.nodes.iter().position(|node| node.name == *name);
    let shade = |fault: &FaultRecord| TimelineFaultHighlight {
        number: u32::try_from(fault.number).unwrap_or(u32::MAX),
        lanes: fault.nodes.iter().filter_map(lane_of).collect(),
        from_us: fault.start_us,
        to_us: fault.end_us,
    };
    TimelineChart {
        length_us: run.elapsed_us,
        lanes,
        shades: run.injected().map(shade).collect(),
        lines,
        legend: vec![
            (RUNS, "daemon running"),
            (LEADS, "leader"),
            (TASKS, "worker running, with its number of tasks"),
            (UNANSWERED, "thin: requests to services on this node fail"),
            (FAULT, "fault in effect, on these nodes or on all"),
            (FAULT_EDGE, "fault injected, with its number in the report"),
            (HANDSHAKE, "a handshake between nodes failed"),
            (HEALED, "all faults reverted"),
            (BROKEN, "invariant violated"),
            (ROOTS[0], "issuing root: first, fifth, ninth"),
            (ROOTS[1], "issuing root: second, sixth, and so on"),
            (ROOTS[2], "issuing root: third"),
            (ROOTS[3], "issuing root: fourth"),
        ],
    }
}

/// Returns one timeline bar for each sequence of consecutive failed requests to a node.
fn unanswered(node: usize, requests: &[ServiceRequestRecord]) -> Vec<TimelineBar> {
    let to_node: Vec<&ServiceRequestRecord> = requests
        .iter()
        .filter(|request| request.node == Some(node))
        .collect();
    let spans = to_node.split(|request| request.answered).filter_map(|span| {
        Some(TimelineBar {
            from_us: span.first()?.at_us,
            to_us: span.last()?.at_us,
            color: UNANSWERED,
        })
    });
    spans.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(at_us: u64, what: ChaosRunEventKind) -> ChaosRunEvent {
        ChaosRunEvent { at_us, what }
    }

    #[test]
    fn chaos_report_timeline_shows_uptime_task_count_and_failed_requests() {
        let mut run = ChaosRunResult::default();
        for name in ["worker-1", "worker-2"] {
            run.nodes.push(TargetClusterNode {
                name: name.into(),
                manager: false,
                address: std::net::Ipv4Addr::LOCALHOST,
            });
        }
        run.observed.events = vec![
            event(0, ChaosRunEventKind::Started { node: 1 }),
            event(6, ChaosRunEventKind::TaskCountChanged { node: 1, count: 2 }),
        ];
        let lanes = timeline(&run).lanes;
        let bars: Vec<_> = lanes[1].bars.iter().map(|bar| (bar.from_us, bar.color)).collect();
        assert_eq!(bars, [(0, TASKS)]);
        assert_eq!(lanes[0], TimelineRow::named("worker-1"));
        assert_eq!(lanes[1].labels, [(6, "2".to_owned())]);
        let request = |at_us, answered| ServiceRequestRecord {
            node: Some(1),
            at_us,
            done_us: at_us,
            answered,
        };
        let requests = [
            request(1, true),
            request(2, false),
            request(3, false),
            request(4, true),
            request(5, false),
        ];
        let spans: Vec<(u64, u64)> = unanswered(1, &requests)
            .iter()
            .map(|bar| (bar.from_us, bar.to_us))
            .collect();
        assert_eq!(spans, [(2, 3), (5, 5)]);
        assert_eq!(unanswered(0, &requests), []);
    }

    #[test]
    fn memory_growth_rate_ignores_warm_up_period() {
        let sample = |at: u64, resident_kib| ResourceUsageSample {
            at_us: at * 1_000_000,
            resident_kib,
            descriptors: 1,
            threads: 1,
        };
        let grows: Vec<ResourceUsageSample> = (0..360)
            .map(|at| sample(at * 10, 1_000 + at.min(100) * 50))
            .collect();
        assert!(
            slope(&grows).expect("enough samples").abs() < 1.0,
            "memory grew only during the warm-up"
        );
        let leaks: Vec<ResourceUsageSample> = (0..360).map(|at| sample(at * 10, 1_000 + at)).collect();
        let found = slope(&leaks).expect("enough samples");
        assert!((359.0..361.0).contains(&found), "{found}");
        assert_eq!(slope(&leaks[..40]), None);
    }
}
