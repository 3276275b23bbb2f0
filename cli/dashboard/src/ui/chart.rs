//! A time series as an SVG chart with axes and a line for the limit.
//!
//! The plot stretches to the width of its card. The labels are HTML, so they keep their size.

use std::time::Duration;

use bulkhead_proto::describe::{bytes, rough_duration};
use maud::{Markup, html};

/// The lengths of the time axis, in minutes. A chart uses the shortest that holds its samples.
const WINDOW_MINUTES: [i64; 4] = [2, 10, 30, 60];
const MILLIS_PER_MINUTE: i64 = 60_000;
/// The line is interrupted where two samples are this many times further apart than the median interval.
const GAP_FACTOR: i64 = 4;
/// A limit is drawn only if it is at most this many times the peak. A higher one would flatten the series.
const MAX_LIMIT_TO_PEAK: u64 = 20;
/// The width and the height of the plot's coordinate system.
const PLOT_SIZE: f64 = 1_000.0;

/// The unit of a series.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Unit {
    /// Thousandths of a CPU.
    CpuMillis,
    Bytes,
}

impl Unit {
    /// Formats a value with its unit: `0.25 CPU`, `64MiB`.
    pub(crate) fn format(self, value: u64) -> String {
        match self {
            Self::CpuMillis if value < 100 => format!("{} CPU", value as f64 / 1_000.0),
            Self::CpuMillis => format!("{} CPU", (value / 10) as f64 / 100.0),
            Self::Bytes => bytes(value),
        }
    }

    /// Returns the smallest round value that is at least `value`, and whose half is round too.
    fn round_up(self, value: u64) -> u64 {
        match self {
            Self::CpuMillis => (1..18)
                .flat_map(|exponent| [1, 2, 4, 6].map(|digit| digit * 10_u64.pow(exponent)))
                .find(|round| *round >= value),
            Self::Bytes => (19..62)
                .flat_map(|exponent| [2 << exponent, 3 << exponent])
                .find(|round| *round >= value),
        }
        .unwrap_or(u64::MAX)
    }
}

/// The input of [`chart`].
#[derive(Debug)]
pub(crate) struct Chart<'a> {
    /// What is measured.
    pub(crate) name: &'a str,
    pub(crate) unit: Unit,
    /// Times in milliseconds since the Unix epoch and their values, oldest first.
    pub(crate) samples: &'a [(i64, u64)],
    /// The end of the time axis. A series that ends earlier has no current value.
    pub(crate) now: i64,
    /// The name and the value of the upper bound, such as `limit` or `capacity`. A value of 0 means that there is none.
    pub(crate) limit: (&'a str, u64),
}

/// Renders a chart. A chart without samples gives no markup.
pub(crate) fn chart(chart: &Chart<'_>) -> Markup {
    let (Some(&(first_at, _)), Some(&(last_at, latest))) = (chart.samples.first(), chart.samples.last())
    else {
        return html! {};
    };
    let (unit, (limit_name, limit)) = (chart.unit, chart.limit);
    let now = chart.now.max(last_at);
    let current = if last_at == now {
        unit.format(latest)
    } else {
        "no data".to_owned()
    };
    let windows = WINDOW_MINUTES.map(|minutes| minutes * MILLIS_PER_MINUTE);
    let fitting = windows
        .into_iter()
        .find(|window| now.saturating_sub(first_at) <= *window);
    let window = fitting.unwrap_or(windows[windows.len() - 1]);
    let start = now.saturating_sub(window);
    let samples = Vec::from_iter(
        chart
            .samples
            .iter()
            .copied()
            .filter(|(at, _)| (start..=last_at).contains(at)),
    );
    let peak = samples.iter().map(|(_, value)| *value).max().unwrap_or(0);
    let draws_limit = limit > 0 && limit / MAX_LIMIT_TO_PEAK <= peak;
    let top = unit.round_up(if draws_limit { peak.max(limit) } else { peak });

    let x = |at: i64| (at - start) as f64 * PLOT_SIZE / window as f64;
    let y = |value: u64| PLOT_SIZE - value as f64 * PLOT_SIZE / top as f64;
    let (mut line, mut area) = (String::new(), String::new());
    for run in split_at_gaps(&samples) {
        let points = Vec::from_iter(
            run.iter()
                .map(|&(at, value)| format!("{:.1},{:.0}", x(at), y(value))),
        )
        .join(" ");
        // `h0` makes a run of one sample visible as a dot.
        line += &format!("M{points}h0");
        area += &format!("M{:.1},{PLOT_SIZE} {points}V{PLOT_SIZE}z", x(run[0].0));
    }
    let ago = |millis: i64| match millis / MILLIS_PER_MINUTE {
        60 => "60m ago".to_owned(),
        _ => format!(
            "{} ago",
            rough_duration(Duration::from_millis(millis.unsigned_abs()))
        ),
    };
    let summary = format!("{}: now {current}, peak {}", chart.name, unit.format(peak));
    html! {
        figure.chart {
            figcaption {
                span { (chart.name) }
                strong { (current) }
                " peak " (unit.format(peak))
                @if limit > 0 { " · " (limit_name) " " (unit.format(limit)) } @else { " · no " (limit_name) }
            }
            .y-axis aria-hidden="true" {
                @for value in [top, top / 2] { span { (unit.format(value).trim_end_matches(" CPU")) } }
                span { "0" }
            }
            svg role="img" aria-label=(summary) {
                @for height in ["0%", "50%", "100%"] { line.grid-line x2="100%" y1=(height) y2=(height) {} }
                svg viewBox=(format!("0 0 {PLOT_SIZE} {PLOT_SIZE}")) preserveAspectRatio="none" {
                    path.area d=(area) {}
                    path.series d=(line) {}
                }
                @if draws_limit {
                    @let height = format!("{:.1}%", y(limit) * 100.0 / PLOT_SIZE);
                    line.limit x2="100%" y1=(height) y2=(height) {}
                    text x="4" y=(height) dy="13" { (limit_name) }
                }
            }
            .x-axis aria-hidden="true" { span { (ago(window)) } span { (ago(window / 2)) } span { "now" } }
        }
    }
}

/// Splits a series where samples are missing, so that the chart does not suggest values for that time.
fn split_at_gaps(samples: &[(i64, u64)]) -> impl Iterator<Item = &[(i64, u64)]> {
    let mut intervals = Vec::from_iter(samples.windows(2).map(|pair| pair[1].0 - pair[0].0));
    intervals.sort_unstable();
    let longest = intervals
        .get(intervals.len() / 2)
        .map_or(0, |median| median * GAP_FACTOR);
    samples.chunk_by(move |earlier, later| later.0 - earlier.0 <= longest)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn render(samples: &[(i64, u64)], limit: u64) -> String {
        let limit = ("limit", limit);
        chart(&Chart {
            name: "CPU",
            unit: Unit::CpuMillis,
            samples,
            now: samples[samples.len() - 1].0,
            limit,
        })
        .0
    }

    #[test]
    fn samples_are_scaled_to_the_time_window_and_the_limit() {
        let markup = render(&[(60_000, 0), (120_000, 500)], 1_000);
        assert!(markup.contains(r#"d="M500.0,1000 1000.0,500h0""#), "{markup}");
        assert!(
            markup.contains(r#"class="limit" x2="100%" y1="0.0%""#),
            "{markup}"
        );
    }

    #[test]
    fn series_that_has_ended_has_no_current_value_and_ends_before_the_axis() {
        let markup = chart(&Chart {
            name: "CPU",
            unit: Unit::CpuMillis,
            samples: &[(60_000, 1_000)],
            now: 120_000,
            limit: ("limit", 0),
        })
        .0;
        assert!(markup.contains("CPU: now no data, peak 1 CPU"), "{markup}");
        assert!(markup.contains(r#"d="M500.0,0h0""#), "{markup}");
    }

    #[test]
    fn limit_far_above_the_peak_is_named_but_not_drawn() {
        let markup = render(&[(0, 5)], 4_000);
        assert!(
            markup.contains("limit 4 CPU") && !markup.contains(r#"class="limit""#),
            "{markup}"
        );
    }

    #[test]
    fn line_is_interrupted_where_samples_are_missing() {
        let samples = [0, 10, 20, 100, 110].map(|at| (at, 1));
        assert_eq!(Vec::from_iter(split_at_gaps(&samples).map(<[_]>::len)), [3, 2]);
    }

    #[test]
    fn extreme_samples_from_a_node_give_finite_coordinates() {
        let markup = render(
            &[(i64::MIN, u64::MAX), (i64::MAX - 1, 0), (i64::MAX, u64::MAX)],
            1,
        );
        assert!(!markup.contains("NaN") && !markup.contains("inf"), "{markup}");
    }
}
