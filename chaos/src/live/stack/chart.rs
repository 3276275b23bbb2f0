//! The timeline of the HTML report, as inline SVG: the faults, each probe's latency and failures, and the tasks.

use std::collections::BTreeMap;

use maud::{Markup, html};

use super::probe::REQUEST_INTERVAL;
use super::result::{StackRunResult, duration_text};
use crate::live::fault::FaultAction;
use crate::live::judge::FaultRecord;
use crate::live::micros;
use crate::live::record::ObservedTask;

const WIDTH: u64 = 1_100;
/// The width of the labels to the left of the plot.
const LEFT: u64 = 160;
const PLOT_WIDTH: u64 = WIDTH - LEFT - 20;
/// The height of the time axis and the row of faults.
const HEADER_HEIGHT: u64 = 48;
const HEADING_HEIGHT: u64 = 30;
const ROW_HEIGHT: u64 = 18;
/// The logarithmic latency axis starts at 1 ms, and has this height for each power of ten.
const DECADE_HEIGHT: u64 = 22;
const LATENCY_LABELS: [&str; 5] = ["1 ms", "10 ms", "100 ms", "1 s", "10 s"];
const LATENCY_HEIGHT: u64 = 4 * DECADE_HEIGHT;
const PROBE_HEIGHT: u64 = HEADING_HEIGHT + LATENCY_HEIGHT + 10 + ROW_HEIGHT;
/// The approximate width of a character.
const CHARACTER_WIDTH: u64 = 7;

/// Draws the timeline chart of a fault injection run.
pub(super) fn render(result: &StackRunResult) -> Markup {
    let chart = StackTestTimelineChart { result };
    let mut rows: BTreeMap<(&str, &str), Vec<&ObservedTask>> = BTreeMap::new();
    for run in result.live.observed.runs.values() {
        rows.entry((result.short_name(&run.service), run.node.as_str()))
            .or_default()
            .push(run);
    }
    let tasks_top = HEADER_HEIGHT + PROBE_HEIGHT * result.probes.len() as u64;
    let height = tasks_top + HEADING_HEIGHT + ROW_HEIGHT * rows.len() as u64 + 4;
    html! {
        svg class="timeline" viewBox=(format!("0 0 {WIDTH} {height}")) role="img"
            aria-label="Timeline of faults, requests and tasks" {
            (chart.faults(height))
            (chart.time_axis(height))
            @for (probe, url) in result.probes.iter().enumerate() {
                (chart.probe(probe, url, HEADER_HEIGHT + PROBE_HEIGHT * probe as u64))
            }
            text class="heading" x="0" y=(tasks_top + 22) { "Running tasks" }
            @for (row, ((service, node), runs)) in (0_u64..).zip(&rows) {
                @let top = tasks_top + HEADING_HEIGHT + ROW_HEIGHT * row;
                (label(&format!("{service} on {node}"), top + 11))
                @for run in runs {
                    (chart.span("task", run.absent_us, chart.task_end_us(run), top + 2, ROW_HEIGHT - 7))
                }
            }
        }
    }
}

struct StackTestTimelineChart<'a> {
    result: &'a StackRunResult,
}

impl StackTestTimelineChart<'_> {
    fn length_us(&self) -> u64 {
        self.result.live.elapsed_us.max(1)
    }

    fn x(&self, at_us: u64) -> u64 {
        LEFT + PLOT_WIDTH * at_us.min(self.length_us()) / self.length_us()
    }

    /// Draws a rectangle that covers a time span in the chart. A span of zero length is two pixels wide.
    fn span(&self, class: &str, from_us: u64, to_us: u64, top: u64, height: u64) -> Markup {
        let width = self.x(to_us).saturating_sub(self.x(from_us)).max(2);
        html! { rect class=(class) x=(self.x(from_us)) y=(top) width=(width) height=(height) {} }
    }

    fn time_axis(&self, height: u64) -> Markup {
        let seconds = self.length_us() / 1_000_000;
        let mut steps = [1_u64, 2, 5, 10, 30, 60, 120, 300, 600, 1_800, 3_600].into_iter();
        let step = steps.find(|step| seconds / step <= 12).unwrap_or(7_200);
        html! {
            @for second in (0..=seconds / step).map(|tick| tick * step) {
                @let x = self.x(second * 1_000_000);
                line class="grid" x1=(x) x2=(x) y1=(HEADER_HEIGHT) y2=(height) {}
                text x=(x) y="12" text-anchor="middle" { (second) " s" }
            }
        }
    }

    fn faults(&self, height: u64) -> Markup {
        let title =
            |fault: &FaultRecord| format!("{} {} {}", fault.number, fault.fault, fault.describe_affected());
        let faults = &self.result.live.faults;
        html! {
            text class="heading" x="0" y="42" { "Faults" }
            @for (at, fault) in faults.iter().enumerate() {
                @let next_us = faults.get(at + 1).map_or(self.length_us(), |next| next.start_us);
                @let space = self.x(next_us).saturating_sub(self.x(fault.start_us));
                g {
                    title { (title(fault)) }
                    (self.span("fault-span", fault.start_us, fault.end_us, 38, height - 38))
                    (self.span("fault", fault.start_us, fault.end_us, 38, 5))
                    text class="fault-label" x=(self.x(fault.start_us)) y="33" {
                        @if title(fault).len() as u64 * CHARACTER_WIDTH <= space {
                            (title(fault))
                        } @else {
                            (fault.number)
                        }
                    }
                }
            }
        }
    }

    /// Draws the results for one probed URL: in each column of the chart, the slowest successful request and
    /// the failures.
    fn probe(&self, probe: usize, url: &str, top: u64) -> Markup {
        let width = (PLOT_WIDTH * micros(REQUEST_INTERVAL))
            .div_ceil(self.length_us())
            .max(2);
        let mut slowest: BTreeMap<u64, u64> = BTreeMap::new();
        let mut errors: BTreeMap<u64, &str> = BTreeMap::new();
        for request in self
            .result
            .requests
            .iter()
            .filter(|request| request.probe == probe)
        {
            let x = self.x(request.sent_us) / width * width;
            if let Some(error) = &request.error {
                errors.insert(x, error);
            } else {
                let latency_us = slowest.entry(x).or_default();
                *latency_us = request.latency_us.max(*latency_us);
            }
        }
        let base = top + HEADING_HEIGHT + LATENCY_HEIGHT;
        html! {
            text class="heading" x="0" y=(top + 17) { "GET " (url) }
            @for (decade, text) in (0_u64..).zip(LATENCY_LABELS) {
                @let y = base - DECADE_HEIGHT * decade;
                line class="grid" x1=(LEFT) x2=(LEFT + PLOT_WIDTH) y1=(y) y2=(y) {}
                (label(text, y + 4))
            }
            @for (x, latency_us) in slowest {
                @let height = bar_height(latency_us);
                rect class="latency" x=(x) y=(base as f64 - height) width=(width) height=(height) {
                    title { (duration_text(latency_us)) }
                }
            }
            (label("failed requests", base + 21))
            (self.span("track", 0, self.length_us(), base + 10, 14))
            @for (x, error) in errors {
                rect class="failure" x=(x) y=(base + 10) width=(width) height="14" { title { (error) } }
            }
        }
    }

    /// Returns the time at which a task stopped, for the chart. After a node crash, this is earlier than the
    /// time at which the cluster noticed.
    fn task_end_us(&self, run: &ObservedTask) -> u64 {
        let crashes = self.result.live.faults.iter().filter(|fault| {
            matches!(fault.fault.action, FaultAction::Kill | FaultAction::Stop)
                && fault.start_us > run.absent_us
                && fault.nodes.contains(&run.node)
        });
        let ends = crashes.map(|fault| fault.start_us).chain(run.gone_us);
        ends.min().unwrap_or(self.length_us())
    }
}

/// Returns the height of a latency's bar, in whole pixels.
fn bar_height(latency_us: u64) -> f64 {
    let decades = (latency_us as f64 / 1_000.0).log10();
    (decades * DECADE_HEIGHT as f64)
        .round()
        .clamp(1.0, LATENCY_HEIGHT as f64)
}

/// Draws the label of a chart row. A long label is truncated at the start, and its tooltip shows the full
/// text.
fn label(text: &str, baseline: u64) -> Markup {
    html! { text x=(LEFT - 8) y=(baseline) text-anchor="end" { title { (text) } (text) } }
}
