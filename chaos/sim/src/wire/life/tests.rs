//! Fixed lives, whose failures are easy to diagnose, and a few derived ones.

use super::episode::{Episode, draw};
use super::run_episodes;
use crate::sim::SimulationPlan;

/// Asserts that a cluster with this many managers and one worker survives `episode`.
fn assert_survives(managers: u64, episode: Episode) {
    let plan = SimulationPlan {
        members: managers,
        workers: 1,
        ..SimulationPlan::for_life(0)
    };
    let report = run_episodes(plan, vec![episode]);
    assert!(report.violations.is_empty(), "{}", report.explain());
}

#[test]
fn cluster_that_was_installed_with_clocks_eight_hours_ahead_returns_after_their_correction() {
    assert_survives(
        1,
        Episode::WrongInstallation {
            hours: 8,
            reboots: true,
        },
    );
}

#[test]
fn single_manager_returns_after_its_certificate_has_expired() {
    assert_survives(1, Episode::Outage { days: 100 });
}

#[test]
fn three_managers_return_after_40_days_without_power() {
    assert_survives(3, Episode::Outage { days: 40 });
}

#[test]
fn managers_that_missed_a_replacement_form_a_quorum_with_the_new_manager() {
    for managers in [3, 5] {
        let episode = Episode::ManagerAbsence {
            days: 100,
            rotates: false,
            replaces_manager: true,
        };
        assert_survives(managers, episode);
    }
}

#[test]
fn worker_returns_with_its_volume_to_a_backup_from_before_a_root_rotation() {
    assert_survives(
        1,
        Episode::Restore {
            days: 1,
            replaces_manager: true,
            reboots: false,
        },
    );
}

/// In this life, a worker re-enrolls and opens a session just before all managers are lost.
#[test]
fn worker_whose_first_session_was_short_returns_to_a_restored_cluster() {
    let plan = SimulationPlan::for_life(309);
    let mut episodes = draw(&plan);
    episodes.truncate(3);
    assert!(matches!(
        episodes[..],
        [.., Episode::WorkerAbsence { .. }, Episode::Restore { .. }]
    ));
    let report = run_episodes(plan, episodes);
    assert!(report.violations.is_empty(), "{}", report.explain());
}

/// `make test-full ONLY=chaos` runs more seeds.
#[test]
fn clusters_of_one_three_and_five_managers_survive_ten_years() {
    for (seed, managers) in [(0, 1), (1, 3), (4, 5)] {
        let plan = SimulationPlan::for_life(seed);
        assert_eq!(plan.members, managers);
        let report = plan.run();
        assert!(
            report.violations.is_empty(),
            "{}\nto replay: bulkhead-sim run --level life --replay {seed}",
            report.explain()
        );
    }
}

#[test]
fn derived_lives_outlast_the_first_root_and_have_every_kind_of_episode() {
    let mut kinds = std::collections::HashSet::new();
    let mut most_missed_rotations = 0;
    for seed in 0..200 {
        let episodes = draw(&SimulationPlan::for_life(seed));
        assert!(
            episodes.iter().map(|episode| episode.days()).sum::<i64>() > 3_653,
            "{episodes:?}"
        );
        for episode in episodes {
            kinds.insert(std::mem::discriminant(&episode));
            if let Episode::WorkerAbsence { rotations, .. } = episode {
                most_missed_rotations = most_missed_rotations.max(rotations);
            }
        }
    }
    assert_eq!((kinds.len(), most_missed_rotations), (9, 6));
}
