//! Draws Bulkhead's speed relative to its peers as an SVG bar chart.
//!
//! The axis is logarithmic and the bars start at 1, so that "half as fast" and "twice as fast" have bars of the
//! same length.

use maud::{Markup, html};

use super::SavedRun;
use crate::measurement::MeasurementUnit;
use crate::peer::Peer;

const WIDTH: usize = 960;
const TOP: usize = 76;
const ROW_HEIGHT: usize = 34;
const BOTTOM: usize = 56;
/// The x coordinate of the lowest tick, and the distance between two ticks.
const AXIS_START: f64 = 400.0;
const TICK_DISTANCE: f64 = 62.0;
/// The ticks of the axis, as powers of two. A bar outside of them is cut off, but its label is exact.
const MIN_EXPONENT: i32 = -2;
const MAX_EXPONENT: i32 = 6;
const FASTER_COLOR: &str = "#2171b5";
const SLOWER_COLOR: &str = "#d95f02";
const MUTED_COLOR: &str = "#59636e";

/// One comparison with one peer.
struct ChartBar<'a> {
    what: &'a str,
    peer: Peer,
    /// Both results, with their unit.
    results: [String; 2],
    speed: f64,
}

/// Returns the chart of all results whose peer was measured. A count is not a speed, so it has no bar.
pub(crate) fn render(run: &SavedRun) -> String {
    let bars = collect_bars(run);
    let axis_y = TOP + bars.len() * ROW_HEIGHT;
    let height = axis_y + BOTTOM;
    let title = "How many times as fast Bulkhead is";
    let svg = html! {
        svg xmlns="http://www.w3.org/2000/svg" viewBox={ "0 0 " (WIDTH) " " (height) } role="img"
            font-family="sans-serif" font-size="13" fill="#1f2328" {
            title { (title) }
            rect width=(WIDTH) height=(height) fill="white" {}
            text x="16" y="28" font-size="17" font-weight="bold" { (title) }
            text x="16" y="50" fill=(MUTED_COLOR) {
                "Measured side by side in one run. Bars to the left of 1 × are slower than the peer."
            }
            @for exponent in MIN_EXPONENT..=MAX_EXPONENT {
                @let speed = 2f64.powi(exponent);
                @let x = position(speed);
                line x1=(x) x2=(x) y1=(TOP - 6) y2=(axis_y) stroke=(if exponent == 0 { MUTED_COLOR } else { "#e1e4e8" }) {}
                text x=(x) y=(axis_y + 16) text-anchor="middle" fill=(MUTED_COLOR) { (speed) " ×" }
            }
            @for (index, bar) in bars.iter().enumerate() {
                g transform={ "translate(0 " (TOP + index * ROW_HEIGHT) ")" } { (render_bar(bar)) }
            }
            text x="16" y=(height - 12) font-size="11" fill=(MUTED_COLOR) { (run.machine) }
        }
    };
    svg.into_string() + "\n"
}

fn collect_bars(run: &SavedRun) -> Vec<ChartBar<'_>> {
    let speeds = run
        .measurements()
        .filter(|(_, result)| result.unit != MeasurementUnit::Count);
    let bars = speeds.flat_map(|(what, measurement)| {
        measurement.peers.iter().filter_map(move |(&peer, &theirs)| {
            Some(ChartBar {
                what,
                peer,
                results: [measurement.value, theirs?].map(|value| measurement.unit.format(value)),
                speed: measurement.speed_relative_to(peer)?,
            })
        })
    });
    let mut bars: Vec<ChartBar<'_>> = bars.collect();
    bars.sort_by_key(|bar| bar.peer);
    bars
}

fn render_bar(bar: &ChartBar<'_>) -> Markup {
    let (origin, end) = (position(1.0), position(bar.speed));
    let color = if bar.speed >= 1.0 {
        FASTER_COLOR
    } else {
        SLOWER_COLOR
    };
    let [ours, theirs] = &bar.results;
    html! {
        text x="16" y="12" { (bar.what) }
        text x="16" y="26" font-size="11" fill=(MUTED_COLOR) { "Bulkhead " (ours) ", " (bar.peer) " " (theirs) }
        rect x=(origin.min(end)) y="5" width=((end - origin).abs()) height="18" fill=(color) {}
        text x=(end.max(origin) + 8.0) y="19" font-weight="bold" { (format!("{:.2} ×", bar.speed)) }
    }
}

/// Returns the x coordinate of a relative speed, in whole pixels.
fn position(speed: f64) -> f64 {
    let exponent = speed.log2().clamp(MIN_EXPONENT.into(), MAX_EXPONENT.into());
    (AXIS_START + (exponent - f64::from(MIN_EXPONENT)) * TICK_DISTANCE).round()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::measurement::Measurement;

    #[test]
    fn slower_result_extends_to_the_left_and_skipped_peer_has_no_bar() {
        let mut measurement = Measurement::new(20.0, MeasurementUnit::Millis);
        measurement.peers = [(Peer::Crun, Some(10.0)), (Peer::Nomad, None)].into();
        let chart = render(&SavedRun::with_one_row("start", measurement));
        let bar = format!(
            r#"<rect x="{}" y="5" width="{TICK_DISTANCE}" height="18" fill="{SLOWER_COLOR}">"#,
            position(0.5)
        );
        assert!(chart.contains(&bar) && chart.contains("0.50 ×"), "{chart}");
        assert!(!chart.contains("Nomad"), "{chart}");
    }

    #[test]
    fn chart_in_the_documentation_is_drawn_from_its_saved_run() {
        let run =
            SavedRun::parse(include_str!("../../../../docs/reference/benchmarks.json")).expect("a saved run");
        assert!(
            render(&run) == include_str!("../../../../docs/reference/benchmarks.svg"),
            "redraw benchmarks.svg with `bulkhead-bench --chart docs/reference/benchmarks.json`"
        );
    }
}
