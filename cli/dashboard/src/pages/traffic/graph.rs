//! Draws the traffic between services as an SVG graph. The tables on the same page have the same data as text.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use bulkhead_proto::permission::Permission;
use bulkhead_proto::text::printable;
use bulkhead_proto::wire::Service;
use maud::{Markup, html};

use super::OUTSIDE;
use super::flow::{self, Edge, Flow, PROBLEM_WINDOW_MINUTES, format_rate};
use super::layout::{Layout, arrange};
use crate::context::PageContext;
use crate::health::ServiceHealth;
use crate::route::Route;
use crate::ui::{self, Tone};

const MAX_VERTICES: usize = 64;
const MAX_EDGES: usize = 128;
/// Maximum number of characters of a name that fit into a box.
const MAX_NAME_CHARS: usize = 17;

// Sizes, in pixels.
const BOX_WIDTH: f64 = 152.0;
const BOX_HEIGHT: f64 = 48.0;
const COLUMN_GAP: f64 = 108.0;
const MARGIN: f64 = 20.0;
const ARROW_LENGTH: f64 = 8.0;
const LABEL_HEIGHT: f64 = 14.0;
/// A graph of such a width may shrink to fit its card. A wider one scrolls, so that its text stays readable.
const SHRINKABLE_WIDTHS: std::ops::Range<f64> = 760.0..1_500.0;

type Point = (f64, f64);

pub(super) fn render(cx: &PageContext<'_>, flows: &[Flow<'_>]) -> Markup {
    let (edges, omitted) = flow::edges(flows, MAX_VERTICES, MAX_EDGES);
    if edges.is_empty() {
        return ui::empty("No traffic matches", "Change the filter to see more.", None);
    }
    let names = Vec::from_iter(BTreeSet::from_iter(
        edges.iter().flat_map(|edge| [edge.source, edge.destination]),
    ));
    let index = |name| names.partition_point(|other| *other < name);
    let ends = Vec::from_iter(
        edges
            .iter()
            .map(|edge| (index(edge.source), index(edge.destination))),
    );
    let layout = arrange(names.len(), &ends);
    let last_column = layout
        .positions
        .iter()
        .map(|position| position.column)
        .max()
        .unwrap_or(0);
    let (width, height) = (
        left_of(last_column) + BOX_WIDTH + MARGIN,
        (layout.height + 2.0 * MARGIN).ceil(),
    );
    let curves = Vec::from_iter((0..edges.len()).map(|edge| curves(&layout, edge)));
    let labels = place_labels(&edges, &curves);
    html! {
        .graph tabindex="0" role="group" aria-label="Service map" {
            svg.shrinkable[SHRINKABLE_WIDTHS.contains(&width)] width=(width) height=(height) viewBox=(format!("0 0 {width} {height}")) {
                @for (at, edge) in edges.iter().enumerate() { (line(edge, &curves[at], layout.paths[at][0] != ends[at].0)) }
                @for (edge, (x, y)) in labels {
                    @let (tone, label) = describe(edge);
                    g.edge.(tone.class()) { text x=(x.round()) y=(y.round()) dy="4" text-anchor="middle" { (label) } }
                }
                @for (name, position) in names.iter().zip(&layout.positions) {
                    (vertex(cx, name, (left_of(position.column), (MARGIN + position.y - BOX_HEIGHT / 2.0).round())))
                }
            }
        }
        ul.legend {
            @for (tone, meaning) in [(Tone::Neutral, "allowed"), (Tone::Warning, "some failed"), (Tone::Bad, "some denied")] {
                li { svg.edge-sample.edge.(tone.class()) aria-hidden="true" { path d="M0 4h28" {} } (meaning) }
            }
            li { "An edge stays marked for " (PROBLEM_WINDOW_MINUTES) " minutes. Select a service to see only its traffic." }
            @if omitted > 0 { li { (ui::status(Tone::Warning, &format!("{} not drawn; use the filter", ui::count(omitted, "more edge")))) } }
        }
    }
}

fn left_of(column: usize) -> f64 {
    MARGIN + column as f64 * (BOX_WIDTH + COLUMN_GAP)
}

/// Returns the start and the end of an edge's curve in each gap between two columns, from left to right.
fn curves(layout: &Layout, edge: usize) -> Vec<(Point, Point)> {
    // The edges on one side of a box are spread over its height, in the order of their other ends.
    let attachment = |index: usize, side: usize, other: usize| {
        let steps = layout
            .paths
            .iter()
            .enumerate()
            .flat_map(|(edge, path)| path.windows(2).map(move |step| (edge, step)));
        let siblings = steps
            .filter(|(_, step)| step[side] == index)
            .map(|(edge, step)| (layout.positions[step[1 - side]].y, edge));
        let siblings = Vec::from_iter(siblings);
        let above = siblings
            .iter()
            .filter(|sibling| **sibling < (layout.positions[other].y, edge))
            .count();
        let share = (above + 1) as f64 / (siblings.len() + 1) as f64;
        (share - 0.5) * BOX_HEIGHT
    };
    let path = &layout.paths[edge];
    let curve = |step: &[usize]| {
        let (from, to) = (layout.positions[step[0]], layout.positions[step[1]]);
        let start = if step[0] == path[0] {
            attachment(step[0], 0, step[1])
        } else {
            0.0
        };
        let end = if step[1] == path[path.len() - 1] {
            attachment(step[1], 1, step[0])
        } else {
            0.0
        };
        (
            (
                left_of(from.column) + BOX_WIDTH,
                (MARGIN + from.y + start).round(),
            ),
            (left_of(to.column), (MARGIN + to.y + end).round()),
        )
    };
    path.windows(2).map(curve).collect()
}

/// Returns the tone and the label of an edge. An idle edge has an empty label.
fn describe(edge: &Edge<'_>) -> (Tone, String) {
    match edge {
        Edge {
            denied: denied @ 1.., ..
        } => (Tone::Bad, format!("{} denied", ui::number(*denied))),
        Edge {
            failed: failed @ 1.., ..
        } => (Tone::Warning, format!("{} failed", ui::number(*failed))),
        Edge { per_second, .. } if *per_second > 0.0 => (Tone::Neutral, format_rate(*per_second)),
        Edge { .. } => (Tone::Neutral, String::new()),
    }
}

/// Places each label on its edge. Urgent labels are placed first, and a label that would cover another is omitted.
fn place_labels<'a, 'b>(edges: &'a [Edge<'b>], curves: &[Vec<(Point, Point)>]) -> Vec<(&'a Edge<'b>, Point)> {
    let mut labeled = Vec::from_iter(
        edges
            .iter()
            .zip(curves)
            .filter(|(edge, _)| !describe(edge).1.is_empty()),
    );
    labeled.sort_by_cached_key(|(edge, _)| Reverse(describe(edge).0));
    let mut placed: Vec<(&Edge<'_>, Point)> = Vec::new();
    for (edge, curves) in labeled {
        let is_free = |(x, y): &Point| {
            placed
                .iter()
                .all(|(_, other)| (other.0 - x).abs() > COLUMN_GAP || (other.1 - y).abs() >= LABEL_HEIGHT)
        };
        if let Some(point) = label_points(curves).find(is_free) {
            placed.push((edge, point));
        }
    }
    placed
}

/// Returns the points at which an edge can have its label, the clearest first. Steep curves run close to each other, so
/// their labels go next to the boxes.
fn label_points(curves: &[(Point, Point)]) -> impl Iterator<Item = Point> {
    let level = curves[1..].iter().map(|((x, y), _)| (x - BOX_WIDTH / 2.0, *y));
    let gentle = curves
        .iter()
        .filter(|(start, end)| (start.1 - end.1).abs() < COLUMN_GAP);
    let middles = gentle.map(|(start, end)| (start.0.midpoint(end.0), start.1.midpoint(end.1)));
    let (start, end) = (curves[0].0, curves[curves.len() - 1].1);
    let inset = COLUMN_GAP * 0.4;
    level
        .chain(middles)
        .chain([(end.0 - inset, end.1), (start.0 + inset, start.1)])
}

fn line(edge: &Edge<'_>, curves: &[(Point, Point)], is_reversed: bool) -> Markup {
    let mut path = String::new();
    for ((x1, y1), (x2, y2)) in curves {
        let (command, middle) = (if path.is_empty() { 'M' } else { 'L' }, x1.midpoint(*x2));
        path += &format!(
            "{command}{x1} {y1}h{ARROW_LENGTH}C{middle} {y1} {middle} {y2} {} {y2}H{x2}",
            x2 - ARROW_LENGTH
        );
    }
    let ((x, y), direction) = if is_reversed {
        (curves[0].0, 1.0)
    } else {
        (curves[curves.len() - 1].1, -1.0)
    };
    let base = x + direction * ARROW_LENGTH;
    html! {
        g.edge.(describe(edge).0.class()) {
            title {
                (ui::text(display_name(edge.source))) " → " (ui::text(edge.destination)) ": " (format_rate(edge.per_second)) ", "
                (ui::number(edge.allowed)) " allowed, " (ui::number(edge.failed)) " failed, " (ui::number(edge.denied)) " denied"
            }
            path d=(path) {}
            polygon points=(format!("{x},{y} {base},{} {base},{}", y - 4.0, y + 4.0)) {}
        }
    }
}

fn vertex(cx: &PageContext<'_>, name: &str, (x, y): Point) -> Markup {
    let service = cx.cluster.named::<Service>(name);
    let health = service.and_then(|service| ServiceHealth::of(cx.cluster, service));
    let (tone, detail) = match &health {
        Some(health) => {
            let (tone, state) = health.state();
            (
                tone,
                format!(
                    "{} · {} of {}",
                    printable(state),
                    health.running(),
                    health.desired()
                ),
            )
        }
        None if name.is_empty() => (Tone::Neutral, "published ports".to_owned()),
        None if cx.cluster.access.allows(Permission::Read, "") => (Tone::Neutral, "external".to_owned()),
        None => (Tone::Neutral, "external or hidden".to_owned()),
    };
    let is_selected = health.is_some() && name == cx.parameter("service");
    let shape = html! {
        g.vertex.(tone.class()).external[health.is_none()].selected[is_selected] transform=(format!("translate({x} {y})")) {
            title { (ui::text(display_name(name))) }
            rect width=(BOX_WIDTH) height=(BOX_HEIGHT) rx="8" {}
            svg width=(BOX_WIDTH - 4.0) height=(BOX_HEIGHT) {
                text x="12" y="21" { (shorten(&printable(display_name(name)))) }
                text x="12" y="37" { (detail) }
            }
        }
    };
    html! { @if health.is_some() { a href=(Route::Traffic.with("service", name)) { (shape) } } @else { (shape) } }
}

fn display_name(name: &str) -> &str {
    if name.is_empty() { OUTSIDE } else { name }
}

/// Replaces the middle of a long name with an ellipsis. The names of one stack differ at their ends.
fn shorten(name: &str) -> String {
    let characters = Vec::from_iter(name.chars());
    if characters.len() <= MAX_NAME_CHARS {
        return name.to_owned();
    }
    let kept = MAX_NAME_CHARS / 2;
    characters[..kept]
        .iter()
        .chain(&['…'])
        .chain(&characters[characters.len() - kept..])
        .collect()
}
