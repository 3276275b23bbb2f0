//! Tests of the condition of a node with a wrong clock.

use super::*;

/// Returns a cluster in which the clock of the worker `w1` is `ahead_ms` ahead.
pub(super) fn skewed(ahead_ms: i64) -> Observation {
    let mut cluster = Observation::healthy();
    cluster.edit(&id("w1"), |node: &mut Node| node.clock_ahead_ms = ahead_ms);
    cluster
}

#[test]
fn node_whose_clock_differs_by_more_than_30_seconds_is_a_warning() {
    skewed(30 * SECOND_MS).expect(&[]);
    for ahead_ms in [31 * SECOND_MS, -HOUR_MS, i64::MIN] {
        skewed(ahead_ms).expect(&[("NodeClockSkewed", Warning)]);
    }
}
