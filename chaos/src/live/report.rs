//! The report of a run on real programs, in the forms that all reports have.

use std::collections::BTreeMap;
use std::io;

use bulkhead_lab::capture::Captured;
use serde::Serialize;

use super::campaign::Campaign;
use super::cluster::{Ground, Node};
use super::fault::Strike;
use super::judge::{Done, Run};
use super::record::{Event, Request, Sample, What};
use super::scenario::Expect;
use crate::counts::{Counts, Tried};
use crate::report::markdown::{self, millis, table};
use crate::report::picture::Colour;
use crate::report::timeline::{BROKEN, Bar, FAULT, FAULT_EDGE, LEADS, Lane, RUNS, Shade, Timeline, WELL};
use crate::report::{self, Covered, Head, Judged, Verdict, rank};
use crate::rules::{LIVE, Rule};

/// Tasks of a worker.
const TASKS: Colour = [120, 170, 120];
/// Requests that were not answered.
const UNANSWERED: Colour = [190, 80, 160];
/// A failed handshake.
const HANDSHAKE: Colour = [110, 60, 160];
/// The first root, the second one, and so on, in turn.
const ROOTS: [Colour; 4] = [[90, 140, 60], [60, 90, 190], [190, 120, 40], [130, 60, 130]];
/// Of each rule that was broken so many times are said.
const SAID: usize = 10;
/// Of all samples of a node the report has so many.
const SAMPLES: usize = 200;
/// The first part of a run in which programs grow to their size, of a hundred.
const WARM_UP: usize = 40;

/// What of all that is counted is for this report.
const OPERATIONS: [Tried; 8] = [
    Tried::Accepted,
    Tried::Refused,
    Tried::Unknown,
    Tried::Repeats,
    Tried::Reads,
    Tried::Unread,
    Tried::Requests,
    Tried::Unanswered,
];

/// What a node's programs took.
#[derive(Clone, Debug, PartialEq, Serialize)]
struct Curve {
    node: String,
    /// How resident memory grew, KiB for each hour, after the first part of the run; nothing: too short to say.
    slope_kib_per_hour: Option<f64>,
    most_kib: u64,
    most_descriptors: u64,
    most_threads: u64,
    samples: Vec<Sample>,
}

/// How long the cluster took to answer a write after faults of one kind.
#[derive(Clone, Debug, PartialEq, Serialize)]
struct Gaps {
    fault: String,
    count: usize,
    p50_ms: u64,
    p99_ms: u64,
    most_ms: u64,
}

/// What `report.json` holds.
#[derive(Debug, Serialize)]
struct Document<'a> {
    #[serde(flatten)]
    head: Head,
    name: &'a str,
    seed: u64,
    topology: &'a [Node],
    elapsed_us: u64,
    rules: Vec<Judged>,
    operations: Counts,
    leader_changes: usize,
    faults: &'a [Done],
    gaps: Vec<Gaps>,
    coverage: Vec<Covered>,
    /// What passed between the nodes, where secrets were looked for in it.
    captured: Option<&'a Captured>,
    expect: Expect,
    resources: Vec<Curve>,
    events: &'a [Event],
    planned: &'a [Strike],
    replay: &'a str,
}

/// Writes the report of a run into its folder, prints its summary, and returns its verdict.
pub(super) fn write(campaign: &Campaign, run: &Run) -> io::Result<Verdict> {
    let scenario = &campaign.scenario;
    let level = match campaign.ground {
        Ground::Namespaces { .. } => "live, network namespaces",
        Ground::Compose { .. } => "live, docker-compose",
        Ground::Context { .. } => "live, a context",
    };
    let rules = Rule::of(LIVE).map(|rule| {
        let of_it = run.broken.iter().filter(|it| it.rule == rule);
        let evidence = of_it.map(|it| format!("{}: {}", millis(it.at_us), it.evidence));
        Judged::new(rule, !run.untested.contains(&rule), evidence.collect())
    });
    let covered = |what, count, least| Covered { what, count, least };
    // Some find nobody to strike, as the leader while there is none.
    let least_faults = (scenario.strikes.len() as u64 * 7).div_ceil(10);
    let mut coverage = vec![
        covered("faults", run.struck().count() as u64, least_faults),
        covered("writes acknowledged", run.counts[Tried::Accepted], 20),
    ];
    if let Some(Captured { frames, .. }) = run.captured {
        coverage.push(covered("frames between nodes that were looked at", frames, 1_000));
    }
    let document = Document {
        head: Head::new(level, !run.broken.is_empty(), &coverage)?,
        name: &scenario.name,
        seed: scenario.seed,
        topology: &run.nodes,
        elapsed_us: run.elapsed_us,
        rules: rules.collect(),
        operations: run.counts.only(&OPERATIONS),
        leader_changes: run.seen.leaders.len().saturating_sub(1),
        faults: &run.done,
        gaps: gaps(run),
        coverage,
        captured: run.captured.as_ref(),
        expect: scenario.expect,
        resources: (0..run.nodes.len()).map(|at| curve(run, at)).collect(),
        events: &run.seen.events,
        planned: &scenario.strikes,
        replay: &campaign.replay,
    };
    report::write(&campaign.report, &document, &document.page(), &timeline(run))?;
    document.print_summary(run.struck().count());
    Ok(document.head.verdict)
}

impl Document<'_> {
    /// The last lines that a user sees.
    fn print_summary(&self, struck: usize) {
        let counts = &self.operations;
        println!(
            "{}: {struck} faults in {} s; {} writes acknowledged, {} of unknown outcome, {} reads; {} of {} requests answered; {} leader changes",
            self.head.verdict.says(),
            self.elapsed_us / 1_000_000,
            counts[Tried::Accepted],
            counts[Tried::Unknown],
            counts[Tried::Reads],
            counts[Tried::Requests] - counts[Tried::Unanswered],
            counts[Tried::Requests],
            self.leader_changes,
        );
        for rule in &self.rules {
            for evidence in rule.evidence.iter().take(SAID) {
                println!("broken: {}: {evidence}", rule.says);
            }
            if rule.evidence.len() > SAID {
                println!("broken: {} more times", rule.evidence.len() - SAID);
            }
        }
    }

    /// The paragraphs of `report.md`.
    fn page(&self) -> Vec<String> {
        let head = &self.head;
        let counts = &self.operations;
        let managers = self.topology.iter().filter(|node| node.manager).count();
        let mut page = vec![
            format!("# {}: {}: {}", head.level, self.name, head.verdict.says()),
            format!(
                "{managers} managers and {} workers for {} s, seed {}. {}",
                self.topology.len() - managers,
                self.elapsed_us / 1_000_000,
                self.seed,
                head.program.says()
            ),
            markdown::rules(&self.rules),
            format!(
                "Operations: {} writes acknowledged, {} refused, {} of unknown outcome, {} sent again; \
                 {} reads, {} not answered. Requests to services: {}, {} not answered. Leader changes: {}.",
                counts[Tried::Accepted],
                counts[Tried::Refused],
                counts[Tried::Unknown],
                counts[Tried::Repeats],
                counts[Tried::Reads],
                counts[Tried::Unread],
                counts[Tried::Requests],
                counts[Tried::Unanswered],
                self.leader_changes
            ),
            markdown::covered(&self.coverage),
        ];
        page.extend(self.captured.map(|it| {
            let frames = it.frames;
            let mib = it.bytes >> 20;
            let missed = it.missed;
            format!("Between the nodes {frames} frames of {mib} MiB were looked at for secrets, and {missed} passed too fast.")
        }));
        let gaps = self.gaps.iter().map(|it| {
            let times = format!("{} ms | {} ms | {} ms", it.p50_ms, it.p99_ms, it.most_ms);
            format!("{} | {} | {times}", it.fault, it.count)
        });
        let resources = self.resources.iter().map(|it| {
            let slope = it
                .slope_kib_per_hour
                .map_or("-".into(), |it| format!("{it:.0} KiB"));
            let memory = format!("{} KiB | {slope}", it.most_kib);
            format!(
                "{} | {memory} | {} | {}",
                it.node, it.most_descriptors, it.most_threads
            )
        });
        let faults = self.faults.iter().map(|it| {
            let (of, undo) = match &it.skipped {
                Some(why) => (format!("left out: {why}"), "-"),
                None if it.nodes.is_empty() => ("all".to_owned(), it.undo),
                None => (it.whom(), it.undo),
            };
            let (of, gap) = (of.replace('|', "\\|"), it.gap_us.map_or("-".into(), millis));
            let number = it.number;
            let from = millis(it.start_us);
            let to = millis(it.end_us);
            format!("{number} | {} | {of} | {from} | {to} | {undo} | {gap}", it.fault)
        });
        page.extend([
            "![a lane for each node, with its faults](timeline.svg)".to_owned(),
            "The longest time without an acknowledged write that a fault can have begun:".to_owned(),
            table("fault | times | p50 | p99 | most", gaps),
            table(
                "node | memory, most | grows by, each hour | descriptors | threads",
                resources,
            ),
            table(
                "# | fault | of | from | to | taken back by | no write for",
                faults,
            ),
            "To run it again (the same faults; when exactly they strike is the machine's):".to_owned(),
            markdown::quoted([self.replay]),
        ]);
        page
    }
}

fn gaps(run: &Run) -> Vec<Gaps> {
    let mut by_fault: BTreeMap<String, Vec<u64>> = BTreeMap::new();
    for (one, gap) in run.struck().filter_map(|it| Some((it, it.gap_us?))) {
        let fault = match one.nodes.is_empty() {
            true => one.fault.to_string(),
            false => format!("{} of {}", one.fault, one.target),
        };
        by_fault.entry(fault).or_default().push(gap / 1_000);
    }
    let summed_up = |(fault, mut all): (String, Vec<u64>)| {
        all.sort_unstable();
        let at = |percent| all[rank(all.len(), percent)];
        Gaps {
            fault,
            count: all.len(),
            p50_ms: at(50),
            p99_ms: at(99),
            most_ms: at(100),
        }
    };
    by_fault.into_iter().map(summed_up).collect()
}

fn curve(run: &Run, node: usize) -> Curve {
    let samples = run.seen.samples.get(&node).map_or(&[][..], Vec::as_slice);
    let most = |of: fn(&Sample) -> u64| samples.iter().map(of).max().unwrap_or_default();
    let every = samples.len().div_ceil(SAMPLES).max(1);
    Curve {
        node: run.nodes[node].name.clone(),
        slope_kib_per_hour: slope(samples),
        most_kib: most(|it| it.resident_kib),
        most_descriptors: most(|it| it.descriptors),
        most_threads: most(|it| it.threads),
        samples: samples.iter().step_by(every).copied().collect(),
    }
}

/// How memory grows after the first part, by least squares. A program that started again is another one.
fn slope(samples: &[Sample]) -> Option<f64> {
    let rest = &samples[samples.len() * WARM_UP / 100..];
    if rest.len() < 30 {
        return None;
    }
    let hours = |it: &Sample| it.at_us as f64 / 3.6e9;
    let kib = |it: &Sample| it.resident_kib as f64;
    let mean = |of: &dyn Fn(&Sample) -> f64| rest.iter().map(of).sum::<f64>() / rest.len() as f64;
    let mean_hours = mean(&hours);
    let mean_kib = mean(&kib);
    let covariance = mean(&|it| (hours(it) - mean_hours) * (kib(it) - mean_kib));
    let variance = mean(&|it| (hours(it) - mean_hours).powi(2));
    (variance > 0.0).then_some(covariance / variance)
}

/// A lane for each node, and one that shows which root signs.
fn timeline(run: &Run) -> Timeline {
    let mut lanes: Vec<Lane> = run.nodes.iter().map(|node| Lane::named(&node.name)).collect();
    let mut root = Lane::named("root");
    let mut lines = Vec::new();
    let plain = |node: usize| if run.nodes[node].manager { RUNS } else { TASKS };
    for &Event { at_us, ref what } in &run.seen.events {
        match *what {
            What::Runs { node } => lanes[node].begin(at_us, plain(node)),
            What::Leads { node, .. } => lanes[node].begin(at_us, LEADS),
            What::Follows { node } => lanes[node].recolour(at_us, plain(node)),
            What::Ends { node, .. } => lanes[node].end(at_us),
            What::Tasks { node, count } => lanes[node].words.push((at_us, count.to_string())),
            What::HandshakeFailed { node, .. } => lanes[node].marks.push((at_us, HANDSHAKE)),
            What::Issuer { .. } => root.begin(at_us, ROOTS[root.bars.len() % ROOTS.len()]),
            What::AllIsWell => lines.push((at_us, WELL)),
        }
    }
    for (node, lane) in lanes.iter_mut().enumerate() {
        lane.thin = unanswered(node, &run.seen.requests);
    }
    lanes.push(root);
    lines.extend(run.broken.iter().map(|it| (it.at_us, BROKEN)));
    let lane_of = |name: &String| run.nodes.iter().position(|node| node.name == *name);
    let shade = |it: &Done| Shade {
        number: u32::try_from(it.number).unwrap_or(u32::MAX),
        lanes: it.nodes.iter().filter_map(lane_of).collect(),
        from_us: it.start_us,
        to_us: it.end_us,
    };
    Timeline {
        length_us: run.elapsed_us,
        lanes,
        shades: run.struck().map(shade).collect(),
        lines,
        legend: vec![
            (RUNS, "the node's program runs"),
            (LEADS, "it leads"),
            (TASKS, "a worker's program runs; the number is that of its tasks"),
            (UNANSWERED, "thin: requests to services there are not answered"),
            (FAULT, "a fault lasts: of these nodes, or of all"),
            (FAULT_EDGE, "a strike, with its number in the report"),
            (HANDSHAKE, "a handshake between nodes failed"),
            (WELL, "all faults are taken back"),
            (BROKEN, "a rule was broken"),
            (ROOTS[0], "root: the first one signs; the fifth, the ninth"),
            (ROOTS[1], "root: the second one; the sixth, and so on"),
            (ROOTS[2], "root: the third one"),
            (ROOTS[3], "root: the fourth one"),
        ],
    }
}

/// Spans in which requests to a node were not answered: from the first to the last of them, with no answer in between.
fn unanswered(node: usize, requests: &[Request]) -> Vec<Bar> {
    let to_it: Vec<&Request> = requests.iter().filter(|it| it.node == Some(node)).collect();
    let spans = to_it.split(|it| it.answered).filter_map(|span| {
        Some(Bar {
            from_us: span.first()?.at_us,
            to_us: span.last()?.at_us,
            colour: UNANSWERED,
        })
    });
    spans.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(at_us: u64, what: What) -> Event {
        Event { at_us, what }
    }

    #[test]
    fn a_lane_shows_programs_leaders_tasks_and_silence() {
        let mut run = Run::default();
        for name in ["worker-1", "worker-2"] {
            run.nodes.push(Node {
                name: name.into(),
                manager: false,
                address: std::net::Ipv4Addr::LOCALHOST,
            });
        }
        run.seen.events = vec![
            event(0, What::Runs { node: 1 }),
            event(6, What::Tasks { node: 1, count: 2 }),
        ];
        let lanes = timeline(&run).lanes;
        let bars: Vec<_> = lanes[1].bars.iter().map(|it| (it.from_us, it.colour)).collect();
        assert_eq!(bars, [(0, TASKS)]);
        assert_eq!(lanes[0], Lane::named("worker-1"));
        assert_eq!(lanes[1].words, [(6, "2".to_owned())]);
        let request = |at_us, answered| Request {
            node: Some(1),
            at_us,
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
            .map(|it| (it.from_us, it.to_us))
            .collect();
        assert_eq!(spans, [(2, 3), (5, 5)]);
        assert_eq!(unanswered(0, &requests), []);
    }

    #[test]
    fn a_slope_is_that_of_the_later_part() {
        let sample = |at: u64, resident_kib| Sample {
            at_us: at * 1_000_000,
            resident_kib,
            descriptors: 1,
            threads: 1,
        };
        let grows: Vec<Sample> = (0..360)
            .map(|at| sample(at * 10, 1_000 + at.min(100) * 50))
            .collect();
        assert!(
            slope(&grows).expect("long").abs() < 1.0,
            "it grew at the beginning alone"
        );
        let leaks: Vec<Sample> = (0..360).map(|at| sample(at * 10, 1_000 + at)).collect();
        let found = slope(&leaks).expect("long");
        assert!((359.0..361.0).contains(&found), "{found}");
        assert_eq!(slope(&leaks[..40]), None);
    }
}
