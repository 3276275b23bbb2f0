//! Seed sweeps at the wire level.

use crate::sim::tests::assert_seeds_pass;
use crate::sim::{SimulationPlan, SimulationScope};

#[test]
fn simulation_with_the_same_seed_produces_the_same_trace() {
    let [one, again, other] = [7, 7, 8].map(|seed| SimulationPlan::small(seed).run().digest);
    assert_eq!(one, again);
    assert_ne!(one, other);
}

#[test]
fn simulations_of_complete_daemons_violate_no_invariant() {
    assert_seeds_pass(
        SimulationScope::Wire,
        10,
        "BULKHEAD_WIRE_SEEDS",
        SimulationPlan::small,
    );
}
