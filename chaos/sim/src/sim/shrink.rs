//! Shrinks a failing run to the shortest one that still fails. It leaves out faults, in ever smaller groups
//! (Zeller and Hildebrandt, "Simplifying and Isolating Failure-Inducing Input", 2002), and then reduces the
//! clients and the duration.

use std::time::Duration;

use super::SimulationPlan;

/// Minimizes a failing simulation. Returns a smaller plan for which `fails` is still true, and the number of
/// runs that it took to find. Tries at most `limit` runs.
pub(crate) fn shrink(
    mut best: SimulationPlan,
    faults_drawn: u32,
    limit: usize,
    mut fails: impl FnMut(&SimulationPlan) -> bool,
) -> (SimulationPlan, usize) {
    let mut runs = 0;
    // Applies a change if the plan still fails with it.
    let mut accepts = |best: &mut SimulationPlan, change: &dyn Fn(&mut SimulationPlan)| {
        let mut smaller = best.clone();
        change(&mut smaller);
        let accepted = runs < limit && fails(&smaller);
        runs = limit.min(runs + 1);
        if accepted {
            *best = smaller;
        }
        accepted
    };
    let left = |best: &SimulationPlan| {
        Vec::from_iter((1..=faults_drawn).filter(|number| !best.without.contains(number)))
    };
    let mut size = left(&best).len();
    while size > 0 {
        for piece in left(&best).chunks(size) {
            accepts(&mut best, &|plan| plan.without.extend(piece));
        }
        size /= 2;
    }
    for clients in 1..best.clients {
        if accepts(&mut best, &|plan| plan.clients = clients) {
            break;
        }
    }
    let shorter = |plan: &mut SimulationPlan| plan.fault_phase = plan.fault_phase * 2 / 3;
    while best.fault_phase > Duration::from_millis(500) && accepts(&mut best, &shorter) {}
    (best, runs)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// If a simulation fails only because of certain faults, minimizing it keeps exactly those faults.
        #[test]
        fn shrinking_a_failing_simulation_keeps_only_the_required_faults(
            faults_drawn in 1..40_u32,
            needed in prop::collection::btree_set(1..40_u32, 0..4),
        ) {
            let needed: BTreeSet<u32> = needed.into_iter().filter(|number| *number <= faults_drawn).collect();
            let plan = SimulationPlan::for_core(1);
            let (smallest, _) = shrink(plan, faults_drawn, 10_000, |plan| needed.is_disjoint(&plan.without));
            let left: BTreeSet<u32> = (1..=faults_drawn).filter(|number| !smallest.without.contains(number)).collect();
            prop_assert_eq!(left, needed);
            prop_assert_eq!(smallest.clients, 1);
        }
    }

    #[test]
    fn shrinking_a_failing_simulation_stops_at_the_run_limit() {
        let mut runs = 0;
        let (_, reported) = shrink(SimulationPlan::for_core(1), 1_000, 10, |_| {
            runs += 1;
            false
        });
        assert_eq!((runs, reported), (10, 10));
    }
}
