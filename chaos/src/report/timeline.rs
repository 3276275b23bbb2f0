//! The timeline of a run: one lane per node that shows uptime and leadership, with faults in the background
//! and violations on top.

use super::picture::{ChartCanvas, Color, GLYPH_SIZE};

const WIDTH: u32 = 1_200;
const RIGHT_MARGIN: u32 = 10;
const TOP_MARGIN: u32 = 24;
const LANE_HEIGHT: u32 = 30;
const BAR_HEIGHT: u32 = 14;
/// The height of the thin bar below the main bar in a row of the timeline chart.
const THIN_BAR_HEIGHT: u32 = 4;
const LEGEND_ROW_HEIGHT: u32 = 18;
/// Fault numbers are staggered over this many rows, so that they do not overlap.
const FAULT_NUMBER_ROWS: u32 = 3;
/// Maximum number of rows in the timeline chart; more would be unreadable.
const MAX_LANES: usize = 64;
/// The end time of a timeline bar that has not ended yet. Such a bar is drawn to the end of the run.
const OPEN: u64 = u64::MAX;

const TEXT_COLOR: Color = [40, 40, 40];
pub const RUNS: Color = [150, 180, 205];
pub const LEADS: Color = [25, 90, 160];
pub const FAULT: Color = [253, 235, 208];
pub const FAULT_EDGE: Color = [220, 130, 30];
pub const HEALED: Color = [60, 150, 80];
pub const BROKEN: Color = [200, 20, 40];
const GRID: Color = [225, 225, 225];

/// A colored time interval in one row of the timeline chart.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TimelineBar {
    pub from_us: u64,
    pub to_us: u64,
    pub color: Color,
}

/// One row of the timeline, usually a node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TimelineRow {
    pub name: String,
    pub bars: Vec<TimelineBar>,
    /// The thin bars that are drawn below the main bars of this timeline row.
    pub thin: Vec<TimelineBar>,
    /// Markers for point events.
    pub marks: Vec<(u64, Color)>,
    /// Text labels, each starting at its time.
    pub labels: Vec<(u64, String)>,
}

impl TimelineRow {
    /// Creates an empty row of the timeline chart with this name.
    pub fn named(name: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            ..Self::default()
        }
    }

    /// Starts a new bar in this timeline row. The bar lasts until the next bar starts or [`TimelineRow::end`] is
    /// called.
    pub fn begin(&mut self, from_us: u64, color: Color) {
        self.end(from_us);
        self.bars.push(TimelineBar {
            from_us,
            to_us: OPEN,
            color,
        });
    }

    /// Ends the time interval that is still open in this timeline row, if there is one.
    pub fn end(&mut self, at_us: u64) {
        if let Some(bar) = self.bars.last_mut() {
            bar.to_us = bar.to_us.min(at_us);
        }
    }

    /// Changes the color of this timeline row's current bar from the time `at_us` on. Does nothing if no bar
    /// is in progress. Otherwise, a dead process would appear to be running when it loses Raft leadership.
    pub fn recolor(&mut self, at_us: u64, color: Color) {
        if self.bars.last().is_some_and(|bar| bar.to_us == OPEN) {
            self.begin(at_us, color);
        }
    }
}

/// The background shading that marks a fault in the timeline chart. If `lanes` is empty, the shading covers
/// all rows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TimelineFaultHighlight {
    pub number: u32,
    pub lanes: Vec<usize>,
    pub from_us: u64,
    pub to_us: u64,
}

/// The contents of a timeline image.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TimelineChart {
    pub length_us: u64,
    pub lanes: Vec<TimelineRow>,
    pub shades: Vec<TimelineFaultHighlight>,
    /// Vertical lines across all rows of the chart.
    pub lines: Vec<(u64, Color)>,
    /// The meaning of each color.
    pub legend: Vec<(Color, &'static str)>,
}

impl TimelineChart {
    /// Draws the timeline.
    pub fn draw(&self) -> ChartCanvas {
        let lanes = &self.lanes[..self.lanes.len().min(MAX_LANES)];
        let left = 16
            + lanes
                .iter()
                .map(|lane| width(&lane.name))
                .max()
                .unwrap_or_default();
        let count = u32::try_from(lanes.len()).unwrap_or(0);
        let labels = TOP_MARGIN + count * LANE_HEIGHT + 4;
        let legend_rows = u32::try_from(self.legend.len().div_ceil(2)).unwrap_or(0);
        let mut picture = ChartCanvas::new(
            WIDTH,
            labels + FAULT_NUMBER_ROWS * 14 + 22 + legend_rows * LEGEND_ROW_HEIGHT,
        );
        let length = self.length_us.max(1);
        let x = |at_us: u64| {
            let along = u64::from(WIDTH - left - RIGHT_MARGIN) * at_us.min(length) / length;
            left + u32::try_from(along).unwrap_or(0)
        };
        let y = |lane: usize| TOP_MARGIN + u32::try_from(lane).unwrap_or(0) * LANE_HEIGHT;
        // A label starts to the right of its time, unless it would leave the image.
        let label_x = |at_us: u64, text: &str| (x(at_us) + 2).min(WIDTH.saturating_sub(width(text)));
        for shade in &self.shades {
            let (from, to) = (x(shade.from_us), x(shade.to_us));
            if shade.lanes.is_empty() {
                picture.fill((from, TOP_MARGIN), (to - from, count * LANE_HEIGHT), FAULT);
            }
            for lane in shade.lanes.iter().filter(|lane| **lane < lanes.len()) {
                picture.fill((from, y(*lane)), (to - from, LANE_HEIGHT), FAULT);
            }
        }
        let seconds = self.length_us / 1_000_000;
        for second in (0..=seconds).filter(|second| second % (1 + seconds / 12) == 0) {
            let at_us = second * 1_000_000;
            let label = format!("{second} s");
            picture.fill((x(at_us), TOP_MARGIN), (1, count * LANE_HEIGHT), GRID);
            picture.text(
                (label_x(at_us, &label), TOP_MARGIN - GLYPH_SIZE.1 - 2),
                &label,
                TEXT_COLOR,
            );
        }
        for shade in &self.shades {
            let from = x(shade.from_us);
            picture.fill((from, TOP_MARGIN), (1, count * LANE_HEIGHT + 4), FAULT_EDGE);
            let row = shade.number % FAULT_NUMBER_ROWS;
            picture.text((from, labels + row * 14), &shade.number.to_string(), FAULT_EDGE);
        }
        for (at, lane) in lanes.iter().enumerate() {
            let top = y(at) + (LANE_HEIGHT - BAR_HEIGHT) / 2 - 2;
            picture.text((8, top), &lane.name, TEXT_COLOR);
            for (bars, top, height) in [
                (&lane.bars, top, BAR_HEIGHT),
                (&lane.thin, top + BAR_HEIGHT + 1, THIN_BAR_HEIGHT),
            ] {
                for bar in bars {
                    let (from, to) = (x(bar.from_us), x(bar.to_us));
                    picture.fill((from, top), (to.saturating_sub(from), height), bar.color);
                }
            }
            for (moment, text) in &lane.labels {
                picture.text((label_x(*moment, text), top), text, TEXT_COLOR);
            }
            for (moment, color) in &lane.marks {
                picture.fill((x(*moment).saturating_sub(1), y(at)), (3, LANE_HEIGHT), *color);
            }
        }
        for (at_us, color) in &self.lines {
            let corner = (x(*at_us).saturating_sub(1), TOP_MARGIN - 6);
            picture.fill(corner, (3, count * LANE_HEIGHT + 10), *color);
        }
        for (at, (color, text)) in (0_u32..).zip(&self.legend) {
            let (column, row) = (at % 2, at / 2);
            let (x, y) = (
                left + column * 560,
                labels + FAULT_NUMBER_ROWS * 14 + 10 + row * LEGEND_ROW_HEIGHT,
            );
            picture.fill((x, y), (14, 12), *color);
            picture.text((x + 20, y), text, TEXT_COLOR);
        }
        picture
    }
}

/// Returns the width of the text in pixels.
fn width(text: &str) -> u32 {
    u32::try_from(text.len()).unwrap_or(0) * GLYPH_SIZE.0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_timeline_draws_separate_bars_for_a_nodes_uptime_and_leadership() {
        let mut lane = TimelineRow::default();
        lane.begin(10, RUNS);
        lane.begin(20, LEADS);
        lane.end(30);
        lane.recolor(31, RUNS);
        lane.begin(50, RUNS);
        let found: Vec<_> = lane
            .bars
            .iter()
            .map(|bar| (bar.from_us, bar.to_us, bar.color))
            .collect();
        assert_eq!(found, [(10, 20, RUNS), (20, 30, LEADS), (50, OPEN, RUNS)]);
    }
}
