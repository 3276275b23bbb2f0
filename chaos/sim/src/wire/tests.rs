//! Seed sweeps at the wire level.

use crate::sim::tests::assert_seeds_pass;
use crate::sim::{SimulationPlan, SimulationScope};

#[test]
fn simulation_with_the_same_seed_produces_the_same_trace() {
    let [one, again, other] = [7, 7, 8].map(|seed| SimulationPlan::small(seed).run());
    let first_difference = one
        .lines
        .iter()
        .zip(&again.lines)
        .find(|(left, right)| left != right);
    assert_eq!(
        one.digest, again.digest,
        "the traces first differ at {first_difference:?}"
    );
    assert_ne!(one.digest, other.digest);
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
