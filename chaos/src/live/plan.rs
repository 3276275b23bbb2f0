//! Plans generate a fault schedule from a seed before the run starts.
//!
//! Managers get one fault at a time, so that a plan does not accidentally cost three managers their quorum.
//! Workers and the root CA have independent schedules, so up to three faults overlap.

use std::time::Duration;

use rand::rngs::SmallRng;
use rand::seq::IndexedRandom as _;
use rand::{Rng as _, SeedableRng as _};
use serde::Serialize;

use super::fault::{Fault, ScheduledFault, Target};

/// The focus of a campaign.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Plan {
    /// All node and network faults. Resource exhaustion and clock skew have their own plans.
    Mixed,
    /// Kill, stop and pause the leader.
    Leader,
    /// All kinds of network faults.
    Partition,
    /// Repeated root rotations during crashes and partitions.
    Rotation,
    /// Managers lose their stores, run out of disk space, file descriptors or CPU, and crash.
    Disk,
    /// Skewed or jumping wall clocks on single nodes.
    Clock,
    /// More simultaneous manager failures than the quorum tolerates.
    Quorum,
}

impl std::fmt::Display for Plan {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.serialize(f) // the same spelling as `--plan`
    }
}

/// The fault-free period at the start and at the end of a run.
const QUIET_PERIOD: Duration = Duration::from_secs(4);

/// An independent fault schedule for one part of the cluster: the candidates, and the ranges of gaps and
/// durations in milliseconds.
struct Lane {
    choices: Vec<(Fault, Target)>,
    gap: (u64, u64),
    lasts: (u64, u64),
}

impl Lane {
    /// Each choice pairs space-separated fault names with the targets that they may have.
    fn new(choices: &[(&str, &[Target])], gap: (u64, u64), lasts: (u64, u64)) -> Self {
        let named = |name| Fault::named(name).expect("the name is in FAULTS");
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

const A: Target = Target::AllManagers;
const M: Target = Target::Manager;
const W: Target = Target::Worker;
const L: Target = Target::Leader;

impl Plan {
    fn lanes(self) -> Vec<Lane> {
        const LEADERS: &str = "kill stop pause";
        const NETWORK: &str = "isolate deaf mute split bridge reset delay corrupt";
        // One at a time.
        let managers = |choices: &[(&str, &[Target])]| Lane::new(choices, (2_000, 4_000), (1_000, 6_000));
        let workers = |faults| Lane::new(&[(faults, &[W])], (4_000, 9_000), (1_000, 8_000));
        let root = |gap| Lane::new(&[("rotate-root", &[L])], gap, (0, 1));
        match self {
            Self::Mixed => vec![
                managers(&[
                    (LEADERS, &[L]),
                    (NETWORK, &[L, M]),
                    ("ring loss kill pause stop", &[M]),
                    ("lose-store", &[M, L]),
                    ("kill", &[A]),
                ]),
                workers("kill kill-agent pause isolate stop deaf mute disconnect reset drain"),
                root((25_000, 40_000)),
            ],
            Self::Leader => vec![managers(&[(LEADERS, &[L])])],
            Self::Partition => vec![managers(&[(NETWORK, &[L, M]), ("ring loss", &[M])])],
            Self::Rotation => vec![
                managers(&[
                    (LEADERS, &[L]),
                    ("isolate", &[L, M]),
                    ("split", &[L]),
                    ("deaf", &[M]),
                ]),
                workers("kill isolate pause"),
                root((8_000, 14_000)),
            ],
            Self::Disk => vec![managers(&[
                ("lose-store disk-full no-descriptors starve", &[L, M]),
                ("kill", &[L, A]),
            ])],
            Self::Clock => vec![
                managers(&[("clock-ahead clock-behind clock-jumps", &[L, M]), ("kill", &[L])]),
                workers("clock-ahead clock-behind clock-jumps kill"),
                root((25_000, 40_000)),
            ],
            Self::Quorum => vec![managers(&[(LEADERS, &[A])])],
        }
    }

    /// Generates the faults for a run of the given length, sorted by time.
    pub(crate) fn schedule(self, seed: u64, length: Duration) -> Vec<ScheduledFault> {
        let mut random = SmallRng::seed_from_u64(seed);
        let end = length.saturating_sub(QUIET_PERIOD);
        let mut strikes = Vec::new();
        for lane in self.lanes() {
            let mut at = QUIET_PERIOD;
            // Use every candidate once before repeating any.
            let mut left: Vec<(Fault, Target)> = Vec::new();
            loop {
                at += Duration::from_millis(random.random_range(lane.gap.0..lane.gap.1));
                let lasts = Duration::from_millis(random.random_range(lane.lasts.0..lane.lasts.1));
                if at + lasts >= end {
                    break;
                }
                if left.is_empty() {
                    left.clone_from(&lane.choices);
                }
                let Some((fault, target)) = left.choose(&mut random).cloned() else {
                    break;
                };
                left.retain(|choice| *choice != (fault, target.clone()));
                strikes.push(ScheduledFault {
                    at,
                    fault,
                    target,
                    lasts,
                });
                at += lasts;
            }
        }
        strikes.sort_by_key(|strike| strike.at);
        strikes
    }
}

#[cfg(test)]
mod tests {
    use clap::ValueEnum as _;

    use super::*;

    #[test]
    fn schedule_is_deterministic_and_respects_quiet_periods() {
        let length = Duration::from_secs(120);
        for plan in Plan::value_variants() {
            let strikes = plan.schedule(7, length);
            assert!(strikes.len() > 8, "{plan:?}: {}", strikes.len());
            assert_eq!(strikes, plan.schedule(7, length));
            assert_ne!(strikes, plan.schedule(8, length));
            for strike in &strikes {
                assert!(
                    strike.at >= QUIET_PERIOD && strike.at + strike.lasts <= length - QUIET_PERIOD,
                    "{strike:?}"
                );
            }
        }
    }

    #[test]
    fn managers_have_one_fault_at_a_time() {
        let of_managers = |strike: &&ScheduledFault| {
            strike.target != Target::Worker && strike.fault.to_string() != "rotate-root"
        };
        for seed in 0..50 {
            let strikes = Plan::Mixed.schedule(seed, Duration::from_secs(300));
            let theirs: Vec<&ScheduledFault> = strikes.iter().filter(of_managers).collect();
            for pair in theirs.windows(2) {
                assert!(pair[0].at + pair[0].lasts < pair[1].at, "{pair:?}");
            }
        }
    }

    #[test]
    fn every_fault_is_used_before_any_repeats() {
        let strikes = Plan::Leader.schedule(3, Duration::from_secs(60));
        let first: std::collections::BTreeSet<_> = strikes
            .iter()
            .take(3)
            .map(|strike| strike.fault.to_string())
            .collect();
        assert_eq!(first.len(), 3);
    }
}
