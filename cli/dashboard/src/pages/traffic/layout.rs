//! Arranges a directed graph in columns, so that most edges point to the right and few of them cross.
//!
//! This is the method of Sugiyama, Tagawa and Toda (1981): reverse the edges that close cycles, assign each vertex to a
//! column, give long edges a waypoint in each column that they pass, and move each vertex close to its neighbors.
//! Parts of the graph that are not connected are placed below each other.

use std::collections::BTreeMap;

/// The height that a vertex and a waypoint occupy, including their spacing, in pixels.
const VERTEX_PITCH: f64 = 68.0;
const WAYPOINT_PITCH: f64 = 22.0;
/// The number of passes over the columns, alternately from the left and from the right.
const PASSES: usize = 9;

/// The position of a vertex or a waypoint.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(super) struct Position {
    pub(super) column: usize,
    /// The center, in pixels from the top.
    pub(super) y: f64,
}

/// The result of [`arrange`].
#[derive(Debug)]
pub(super) struct Layout {
    /// The vertices, in their original order, and then the waypoints.
    pub(super) positions: Vec<Position>,
    /// For each edge, the indexes of its positions from left to right. The path of a reversed edge ends at its source.
    pub(super) paths: Vec<Vec<usize>>,
    pub(super) height: f64,
}

/// Arranges `vertices` vertices. Each edge is the index of its source and that of a different destination.
pub(super) fn arrange(vertices: usize, edges: &[(usize, usize)]) -> Layout {
    let order = topological_order(vertices, edges);
    let rank = |vertex| order.iter().position(|other| *other == vertex);
    let forward = |&(from, to): &(usize, usize)| {
        if rank(from) < rank(to) {
            (from, to)
        } else {
            (to, from)
        }
    };
    let edges = Vec::from_iter(edges.iter().map(forward));

    let mut positions = vec![Position::default(); vertices];
    for &vertex in &order {
        let predecessors = edges.iter().filter(|(_, to)| *to == vertex);
        positions[vertex].column = predecessors
            .map(|(from, _)| positions[*from].column + 1)
            .max()
            .unwrap_or(0);
    }
    // A vertex without predecessors moves next to its nearest successor, which shortens its edges.
    for vertex in 0..vertices {
        let successors = edges.iter().filter(|(from, _)| *from == vertex);
        if let (0, Some(nearest)) = (
            positions[vertex].column,
            successors.map(|(_, to)| positions[*to].column).min(),
        ) {
            positions[vertex].column = nearest - 1;
        }
    }

    let mut parts = connected_parts(vertices, &edges);
    let mut paths = Vec::new();
    for &(from, to) in &edges {
        let mut path = vec![from];
        for column in positions[from].column + 1..positions[to].column {
            path.push(positions.len());
            positions.push(Position { column, y: 0.0 });
            parts.push(parts[from]);
        }
        path.push(to);
        paths.push(path);
    }
    let height = place_vertically(&mut positions, &parts, &paths, vertices);
    Layout {
        positions,
        paths,
        height,
    }
}

/// Orders the vertices so that only edges that close a cycle point backward. The search starts at the vertices with the
/// fewest incoming edges, so that entry points end up on the left.
fn topological_order(vertices: usize, edges: &[(usize, usize)]) -> Vec<usize> {
    fn visit(vertex: usize, edges: &[(usize, usize)], seen: &mut [bool], finished: &mut Vec<usize>) {
        if !std::mem::replace(&mut seen[vertex], true) {
            for (_, to) in edges.iter().filter(|(from, _)| *from == vertex) {
                visit(*to, edges, seen, finished);
            }
            finished.push(vertex);
        }
    }
    let mut starts = Vec::from_iter(0..vertices);
    starts.sort_by_cached_key(|vertex| edges.iter().filter(|(_, to)| to == vertex).count());
    let (mut seen, mut finished) = (vec![false; vertices], Vec::new());
    for start in starts {
        visit(start, edges, &mut seen, &mut finished);
    }
    finished.reverse();
    finished
}

/// Returns, for each vertex, the lowest index in its connected part.
fn connected_parts(vertices: usize, edges: &[(usize, usize)]) -> Vec<usize> {
    let mut parts = Vec::from_iter(0..vertices);
    for &(from, to) in edges {
        let (kept, merged) = (parts[from].min(parts[to]), parts[from].max(parts[to]));
        parts
            .iter_mut()
            .filter(|part| **part == merged)
            .for_each(|part| *part = kept);
    }
    parts
}

/// Sets the vertical positions, and returns the total height.
fn place_vertically(
    positions: &mut [Position],
    parts: &[usize],
    paths: &[Vec<usize>],
    vertices: usize,
) -> f64 {
    let pitch = |index: usize| {
        if index < vertices {
            VERTEX_PITCH
        } else {
            WAYPOINT_PITCH
        }
    };
    let (mut left, mut right) = (
        vec![Vec::new(); positions.len()],
        vec![Vec::new(); positions.len()],
    );
    for step in paths.iter().flat_map(|path| path.windows(2)) {
        right[step[0]].push(step[1]);
        left[step[1]].push(step[0]);
    }
    let mut grouped: BTreeMap<usize, BTreeMap<usize, Vec<usize>>> = BTreeMap::new();
    for (index, position) in positions.iter().enumerate() {
        grouped
            .entry(parts[index])
            .or_default()
            .entry(position.column)
            .or_default()
            .push(index);
    }
    let mut height = 0.0;
    for columns in grouped.into_values() {
        let mut columns = Vec::from_iter(columns.into_values());
        for neighbors in [&left, &right].into_iter().cycle().take(PASSES) {
            for column in &columns {
                let wanted = |index: usize| match &neighbors[index][..] {
                    [] => positions[index].y,
                    others => {
                        others.iter().map(|other| positions[*other].y).sum::<f64>() / others.len() as f64
                    }
                };
                let mut targets = Vec::from_iter(column.iter().map(|&index| (wanted(index), index)));
                targets.sort_by(|one, other| one.0.total_cmp(&other.0));
                let centers = spread(targets.iter().map(|&(target, index)| (target, pitch(index))));
                for ((_, index), y) in targets.into_iter().zip(centers) {
                    positions[index].y = y;
                }
            }
            columns.reverse();
        }
        let members = columns.concat();
        let top = members
            .iter()
            .map(|&index| positions[index].y - pitch(index) / 2.0)
            .fold(f64::MAX, f64::min);
        let shift = height - top;
        for index in members {
            positions[index].y += shift;
            height = f64::max(height, positions[index].y + pitch(index) / 2.0);
        }
    }
    height
}

/// Returns the centers that are closest to the targets, keep their order and do not overlap. Each item is a target and a
/// height. This is isotonic regression by the pool-adjacent-violators algorithm.
fn spread(items: impl Iterator<Item = (f64, f64)>) -> Vec<f64> {
    // Each offset is an item's center if all items touch. Each block is a run of items that move together.
    let (mut offsets, mut end) = (Vec::new(), 0.0);
    let mut blocks: Vec<(f64, usize)> = Vec::new();
    for (target, height) in items {
        let offset = end + height / 2.0;
        offsets.push(offset);
        end += height;
        let (mut shift, mut length) = (target - offset, 1);
        while let Some((above, items_above)) = blocks.pop_if(|(above, _)| *above > shift) {
            shift = (above * items_above as f64 + shift * length as f64) / (items_above + length) as f64;
            length += items_above;
        }
        blocks.push((shift, length));
    }
    let shifts = blocks
        .into_iter()
        .flat_map(|(shift, length)| std::iter::repeat_n(shift, length));
    shifts
        .zip(offsets)
        .map(|(shift, offset)| shift + offset)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chain_is_a_straight_line_from_left_to_right() {
        let layout = arrange(3, &[(2, 0), (0, 1)]);
        assert_eq!(
            layout.positions,
            [1, 2, 0].map(|column| Position {
                column,
                y: VERTEX_PITCH / 2.0
            })
        );
    }

    #[test]
    fn edge_that_closes_a_cycle_is_reversed_and_passes_beside_the_vertices() {
        let layout = arrange(3, &[(0, 1), (1, 2), (2, 0)]);
        assert_eq!(layout.paths[2], [0, 3, 2]);
        assert!((layout.positions[3].y - layout.positions[1].y).abs() >= VERTEX_PITCH / 2.0);
    }

    #[test]
    fn edges_that_need_not_cross_do_not() {
        let at = arrange(5, &[(0, 1), (0, 2), (1, 4), (2, 3)]).positions;
        assert_eq!(at[1].y < at[2].y, at[4].y < at[3].y);
    }

    #[test]
    fn vertices_of_a_large_graph_do_not_overlap_and_each_step_spans_one_column() {
        let edges = (0..50).flat_map(|from| [(from, (from * 7 + 3) % 50), (from, from / 3)]);
        let edges = Vec::from_iter(edges.filter(|(from, to)| from != to).chain([(50, 51)]));
        let Layout {
            positions,
            paths,
            height,
        } = arrange(52, &edges);
        for (index, one) in positions[..52].iter().enumerate() {
            assert!((0.0..height).contains(&one.y), "{one:?}");
            let overlaps = |other: &Position| {
                other.column == one.column && (other.y - one.y).abs() < VERTEX_PITCH - 0.01
            };
            assert!(!positions[..index].iter().any(overlaps), "{one:?}");
        }
        for step in paths.iter().flat_map(|path| path.windows(2)) {
            assert_eq!(positions[step[0]].column + 1, positions[step[1]].column);
        }
    }
}
