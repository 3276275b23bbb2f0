//! Plans decide which faults strike when. They draw all strikes from a seed before the run begins.
//!
//! Managers get one fault at a time, so that a plan does not cost three managers their quorum by accident. Workers and the cluster's
//! root each get their own faults beside that, so up to three overlap.

use std::time::Duration;

use rand::rngs::SmallRng;
use rand::seq::IndexedRandom as _;
use rand::{Rng as _, SeedableRng as _};
use serde::Serialize;

use super::fault::{Fault, Strike, Target};

/// What a campaign is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Plan {
    /// All faults of nodes and networks. Scarce resources and wrong clocks have plans of their own.
    Mixed,
    /// The leader dies, is stopped, stands still.
    Leader,
    /// The network is cut in all ways.
    Partition,
    /// The root is rotated again and again while nodes die and the network is cut.
    Rotation,
    /// Managers lose their stores, run out of disk space, descriptors or processor time, and die.
    Disk,
    /// Wall clocks of single nodes are wrong, or jump.
    Clock,
    /// More managers fail at once than the cluster can lose.
    Quorum,
}

impl std::fmt::Display for Plan {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.serialize(f) // as `--plan` takes it
    }
}

/// Before the first strike and after the last one the cluster is left alone.
const QUIET: Duration = Duration::from_secs(4);

/// What strikes one part of the cluster: kinds with their targets, and how long the gaps between them are.
struct Lane {
    choices: Vec<(Fault, Target)>,
    gap: (u64, u64),
    lasts: (u64, u64),
}

impl Lane {
    /// Choices are faults by their names, each for any of these targets.
    fn new(choices: &[(&str, &[Target])], gap: (u64, u64), lasts: (u64, u64)) -> Self {
        let named = |name| Fault::named(name).expect("a fault of the table");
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

    /// The strikes of a run of this length, in order.
    pub(crate) fn strikes(self, seed: u64, length: Duration) -> Vec<Strike> {
        let mut random = SmallRng::seed_from_u64(seed);
        let end = length.saturating_sub(QUIET);
        let mut strikes = Vec::new();
        for lane in self.lanes() {
            let mut at = QUIET;
            // Each kind once before any comes again, as far as the time goes.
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
                left.retain(|it| *it != (fault, target.clone()));
                strikes.push(Strike {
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
    fn a_plan_is_that_of_its_seed_and_leaves_quiet_at_both_ends() {
        let length = Duration::from_secs(120);
        for plan in Plan::value_variants() {
            let strikes = plan.strikes(7, length);
            assert!(strikes.len() > 8, "{plan:?}: {}", strikes.len());
            assert_eq!(strikes, plan.strikes(7, length));
            assert_ne!(strikes, plan.strikes(8, length));
            for strike in &strikes {
                assert!(
                    strike.at >= QUIET && strike.at + strike.lasts <= length - QUIET,
                    "{strike:?}"
                );
            }
        }
    }

    #[test]
    fn managers_have_one_fault_at_a_time() {
        let of_managers = |it: &&Strike| it.target != Target::Worker && it.fault.to_string() != "rotate-root";
        for seed in 0..50 {
            let strikes = Plan::Mixed.strikes(seed, Duration::from_secs(300));
            let theirs: Vec<&Strike> = strikes.iter().filter(of_managers).collect();
            for pair in theirs.windows(2) {
                assert!(pair[0].at + pair[0].lasts < pair[1].at, "{pair:?}");
            }
        }
    }

    #[test]
    fn each_kind_comes_before_any_comes_twice() {
        let strikes = Plan::Leader.strikes(3, Duration::from_secs(60));
        let first: std::collections::BTreeSet<_> =
            strikes.iter().take(3).map(|it| it.fault.to_string()).collect();
        assert_eq!(first.len(), 3);
    }
}
