//! Plans generate a fault schedule from a seed before the run starts.
//!
//! Managers get one fault at a time, so that a plan does not accidentally cost three managers their quorum.
//! Workers, the root CA and short pauses of the leader have independent schedules, so up to three faults overlap.

use std::time::Duration;

use rand::rngs::SmallRng;
use rand::seq::IndexedRandom as _;
use rand::{Rng as _, SeedableRng as _};
use serde::Serialize;

use super::fault::{FaultSettings, FaultTarget, LiveFault, ScheduledFault};
use super::scenario::TimeoutPreset;

/// The kinds of faults that a randomly generated scenario injects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum RandomFaultPlan {
    /// All node and network faults. Resource exhaustion and clock skew have their own plans.
    Mixed,
    /// Kill, stop and pause the leader.
    Leader,
    /// All kinds of network faults.
    Partition,
    /// Repeated root CA rotations during crashes and partitions.
    Rotation,
    /// Managers lose their stores, run out of disk space, file descriptors or CPU, and crash.
    Disk,
    /// Skewed or jumping wall clocks on single nodes.
    Clock,
    /// More simultaneous manager failures than the quorum tolerates.
    Quorum,
    /// Latency, packet loss, pauses, CPU starvation, reboots and short outages, with the production timeouts.
    Tolerated,
}

impl std::fmt::Display for RandomFaultPlan {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.serialize(f) // the same spelling as `--plan`
    }
}

/// The fault-free period at the start and at the end of a run.
const QUIET_PERIOD: Duration = Duration::from_secs(4);

/// The settings for generating random faults in one part of the cluster. They list the possible faults, and
/// the ranges (in milliseconds) of the time between faults and of each fault's duration.
struct FaultSchedule {
    choices: Vec<(LiveFault, FaultTarget)>,
    gap: (u64, u64),
    lasts: (u64, u64),
}

impl FaultSchedule {
    /// Creates the settings of a fault schedule. Each entry of `choices` has fault names, separated by
    /// spaces, and the targets that those faults may have.
    fn new(choices: &[(&str, &[FaultTarget])], gap: (u64, u64), lasts: (u64, u64)) -> Self {
        let named = |name| LiveFault::named(name).expect("the name is in FAULTS");
        let each = choices.iter().flat_map(|(names, targets)| {
            let faults = names.split(' ').map(named);
            faults.flat_map(|fault| targets.iter().map(move |target| (fault, target.clone())))
        });
        Self {
            choices: each.collect(),
            gap,
            lasts,
        }
    }
}

const ALL_MANAGERS: FaultTarget = FaultTarget::AllManagers;
const MANAGER: FaultTarget = FaultTarget::Manager;
const WORKER: FaultTarget = FaultTarget::Worker;
const LEADER: FaultTarget = FaultTarget::Leader;
const FOLLOWER: FaultTarget = FaultTarget::Follower;

impl RandomFaultPlan {
    /// Returns the election and node timeouts for a new cluster that runs this set of faults.
    pub(crate) fn timeouts(self) -> TimeoutPreset {
        match self {
            Self::Tolerated => TimeoutPreset::Production,
            Self::Mixed
            | Self::Leader
            | Self::Partition
            | Self::Rotation
            | Self::Disk
            | Self::Clock
            | Self::Quorum => TimeoutPreset::Shortest,
        }
    }

    fn fault_schedules(self) -> Vec<FaultSchedule> {
        const PROCESS_FAULTS: &str = "kill stop pause";
        const NETWORK_FAULTS: &str = "isolate drop-inbound drop-outbound split bridge reset delay corrupt";
        // One at a time.
        let managers =
            |choices: &[(&str, &[FaultTarget])]| FaultSchedule::new(choices, (2_000, 4_000), (1_000, 6_000));
        let workers = |faults| FaultSchedule::new(&[(faults, &[WORKER])], (4_000, 9_000), (1_000, 8_000));
        let root = |gap| FaultSchedule::new(&[("rotate-root", &[LEADER])], gap, (0, 1));
        match self {
            Self::Mixed => vec![
                managers(&[
                    (PROCESS_FAULTS, &[LEADER]),
                    (NETWORK_FAULTS, &[LEADER, MANAGER]),
                    ("ring loss kill pause stop", &[MANAGER]),
                    ("lose-store", &[MANAGER, LEADER]),
                    ("kill", &[ALL_MANAGERS]),
                ]),
                workers(
                    "kill kill-agent pause isolate stop drop-inbound drop-outbound disconnect reset drain",
                ),
                root((25_000, 40_000)),
            ],
            Self::Leader => vec![managers(&[(PROCESS_FAULTS, &[LEADER])])],
            Self::Partition => vec![managers(&[
                (NETWORK_FAULTS, &[LEADER, MANAGER]),
                ("ring loss", &[MANAGER]),
            ])],
            Self::Rotation => vec![
                managers(&[
                    (PROCESS_FAULTS, &[LEADER]),
                    ("isolate", &[LEADER, MANAGER]),
                    ("split", &[LEADER]),
                    ("drop-inbound", &[MANAGER]),
                ]),
                workers("kill isolate pause"),
                root((8_000, 14_000)),
            ],
            Self::Disk => vec![managers(&[
                ("lose-store disk-full no-descriptors starve", &[LEADER, MANAGER]),
                ("kill", &[LEADER, ALL_MANAGERS]),
            ])],
            Self::Clock => vec![
                managers(&[
                    ("clock-ahead clock-behind clock-jumps", &[LEADER, MANAGER]),
                    ("kill", &[LEADER]),
                ]),
                workers("clock-ahead clock-behind clock-jumps kill"),
                root((25_000, 40_000)),
            ],
            Self::Quorum => vec![managers(&[(PROCESS_FAULTS, &[ALL_MANAGERS])])],
            // The gaps are long, so that one fault's recovery does not excuse the failures of the next.
            Self::Tolerated => vec![
                FaultSchedule::new(
                    &[
                        ("latency saturate-cpus starve kill", &[LEADER]),
                        ("starve kill pause isolate", &[FOLLOWER]),
                    ],
                    (6_000, 10_000),
                    (3_000, 8_000),
                ),
                FaultSchedule::new(&[("pause", &[LEADER])], (10_000, 20_000), (400, 500)),
                FaultSchedule::new(
                    &[("kill kill-agent pause starve isolate disconnect", &[WORKER])],
                    (12_000, 18_000),
                    (1_000, 5_000),
                ),
            ],
        }
    }

    /// Generates the faults for a run of the given length, sorted by time.
    pub(crate) fn schedule(self, seed: u64, length: Duration) -> Vec<ScheduledFault> {
        let mut random = SmallRng::seed_from_u64(seed);
        let end = length.saturating_sub(QUIET_PERIOD);
        let mut schedule = Vec::new();
        for part in self.fault_schedules() {
            let mut at = QUIET_PERIOD;
            // Use every candidate once before repeating any.
            let mut left: Vec<(LiveFault, FaultTarget)> = Vec::new();
            loop {
                at += Duration::from_millis(random.random_range(part.gap.0..part.gap.1));
                let lasts = Duration::from_millis(random.random_range(part.lasts.0..part.lasts.1));
                if at + lasts >= end {
                    break;
                }
                if left.is_empty() {
                    left.clone_from(&part.choices);
                }
                let Some((fault, target)) = left.choose(&mut random).cloned() else {
                    break;
                };
                left.retain(|choice| *choice != (fault, target.clone()));
                schedule.push(ScheduledFault {
                    at,
                    fault,
                    target,
                    lasts,
                    settings: FaultSettings::default(),
                });
                at += lasts;
            }
        }
        schedule.sort_by_key(|scheduled| scheduled.at);
        schedule
    }
}

#[cfg(test)]
mod tests {
    use clap::ValueEnum as _;

    use super::*;

    #[test]
    fn fault_schedule_is_deterministic_and_injects_no_fault_during_quiet_periods() {
        let length = Duration::from_secs(120);
        for plan in RandomFaultPlan::value_variants() {
            let schedule = plan.schedule(7, length);
            assert!(schedule.len() > 8, "{plan:?}: {}", schedule.len());
            assert_eq!(schedule, plan.schedule(7, length));
            assert_ne!(schedule, plan.schedule(8, length));
            for scheduled in &schedule {
                assert!(
                    scheduled.at >= QUIET_PERIOD && scheduled.at + scheduled.lasts <= length - QUIET_PERIOD,
                    "{scheduled:?}"
                );
            }
        }
    }

    #[test]
    fn fault_schedule_never_overlaps_two_manager_faults() {
        let of_managers = |scheduled: &&ScheduledFault| {
            scheduled.target != FaultTarget::Worker && scheduled.fault.to_string() != "rotate-root"
        };
        for seed in 0..50 {
            let schedule = RandomFaultPlan::Mixed.schedule(seed, Duration::from_secs(300));
            let manager_faults: Vec<&ScheduledFault> = schedule.iter().filter(of_managers).collect();
            for pair in manager_faults.windows(2) {
                assert!(pair[0].at + pair[0].lasts < pair[1].at, "{pair:?}");
            }
        }
    }

    #[test]
    fn fault_schedule_uses_every_kind_of_fault_before_repeating_one() {
        let schedule = RandomFaultPlan::Leader.schedule(3, Duration::from_secs(60));
        let first: std::collections::BTreeSet<_> = schedule
            .iter()
            .take(3)
            .map(|scheduled| scheduled.fault.to_string())
            .collect();
        assert_eq!(first.len(), 3);
    }
}
