//! A group pays for a bounded number of machines that fail, and outlasts failures that cost nothing.

use bulkhead_proto::wire::Role;

use super::simulation::{Simulation, WORKERS};
use super::{BROKEN_IMAGE, spec, template};
use crate::goal::MAX_FAILED_ATTEMPTS;
use crate::has_given_up;

const TICKS_PER_HOUR: usize = 1_800;

#[test]
fn group_whose_machines_never_join_creates_no_more_until_it_is_committed() {
    let mut workers = spec(Role::Worker, 0);
    workers.template = template(BROKEN_IMAGE);
    let mut simulation = Simulation::start(1, &workers);
    for commits in 1..=2 {
        simulation.edit(WORKERS, |spec| spec.size = 10);
        simulation.run(TICKS_PER_HOUR);
        assert!(has_given_up(simulation.group(WORKERS)));
        // Only the first attempt has more than one batch.
        assert_eq!(
            simulation.created,
            commits * (10 + MAX_FAILED_ATTEMPTS as usize - 1)
        );
        assert_eq!(simulation.machines.len(), 1);
    }
}

#[test]
fn group_reports_an_exhausted_quota_and_grows_by_itself_once_it_is_raised() {
    let mut simulation = Simulation::start(1, &spec(Role::Worker, 2));
    (simulation.quota, simulation.lag_ms) = (Some(5), 30_000);
    simulation.edit(WORKERS, |spec| spec.size = 10);
    simulation.run(TICKS_PER_HOUR);
    let group = simulation.group(WORKERS);
    assert!(
        group.failures == 0 && group.retry_at != 0 && group.last_error.contains("quota"),
        "{group:?}"
    );
    simulation.quota = None;
    simulation.converge();
    assert_eq!(
        (simulation.machines.len(), simulation.violations),
        (11, [].into())
    );
}

#[test]
fn group_has_all_its_attempts_left_after_an_outage_of_its_cloud() {
    let mut workers = spec(Role::Worker, 0);
    workers.template = template(BROKEN_IMAGE);
    let mut simulation = Simulation::start(1, &workers);
    simulation.quota = Some(0);
    simulation.edit(WORKERS, |spec| spec.size = 1);
    simulation.run(TICKS_PER_HOUR);
    assert_eq!(simulation.group(WORKERS).failures, 0);
    let before = simulation.created;
    simulation.quota = None;
    simulation.run(TICKS_PER_HOUR);
    assert!(has_given_up(simulation.group(WORKERS)));
    // The instance of the first attempt may be from the outage.
    let attempts = MAX_FAILED_ATTEMPTS as usize;
    assert!((attempts - 1..=attempts).contains(&(simulation.created - before)));
}
