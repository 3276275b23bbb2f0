//! The episodes of a cluster's life, and how a seed derives them.

use bulkhead_platform::environment::millis;
use bulkhead_proto::limits::ROOT_VALIDITY;

use crate::sim::SimulationPlan;
use crate::sim::rng::SimRng;

pub(super) const HOUR_MS: i64 = 3_600_000;
pub(super) const DAY_MS: i64 = 24 * HOUR_MS;

/// Durations on both sides of the expiry of users' certificates, and of the renewal and the expiry of nodes' certificates.
const DAYS: [i64; 9] = [1, 20, 40, 70, 100, 130, 400, 800, 1_500];
/// Clock errors from a wrong time zone to more than the validity of a root CA.
const CLOCK_ERROR_HOURS: [i64; 7] = [1, 8, 30, 45 * 24, 200 * 24, 2 * 365 * 24, 11 * 365 * 24];

/// Something that happens to a healthy cluster, and after which it must be healthy again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Episode {
    /// All clocks were ahead by `hours`, which may be negative, when the cluster was created. They are now corrected.
    /// Only the first episode can be this one.
    WrongInstallation { hours: i64, reboots: bool },
    /// Clocks are stepped by `hours`, and corrected some seconds later.
    WrongClocks { hours: i64, scope: ClockErrorScope },
    /// Time passes while the cluster runs.
    Run { days: i64 },
    /// All machines are off.
    Outage { days: i64 },
    /// A worker is off while the rest of the cluster changes.
    WorkerAbsence {
        days: i64,
        rotations: usize,
        replaces_manager: bool,
    },
    /// The largest minority of the managers is off. The cluster allows only one rotation meanwhile.
    ///
    /// With `replaces_manager`, that is the rotation after a replacement, and the minority returns while the other
    /// managers that it knew are off.
    ManagerAbsence {
        days: i64,
        rotates: bool,
        replaces_manager: bool,
    },
    /// A new manager joins and an old one is removed, which rotates the root CA.
    ReplaceManager,
    /// The last worker is lost and removed, and a new one joins.
    ReplaceWorker,
    /// All managers are lost, and a backup from `days` earlier is restored. `reboots` applies to the workers.
    Restore {
        days: i64,
        replaces_manager: bool,
        reboots: bool,
    },
}

/// The machines whose clocks are wrong.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ClockErrorScope {
    OneMachine,
    AllMachines,
    /// The clocks are corrected while the machines are off.
    AllMachinesUntilReboot,
}

impl Episode {
    /// Returns the time that really passes.
    pub(super) fn days(self) -> i64 {
        match self {
            Self::Run { days }
            | Self::Outage { days }
            | Self::WorkerAbsence { days, .. }
            | Self::ManagerAbsence { days, .. }
            | Self::Restore { days, .. } => days,
            Self::WrongInstallation { .. }
            | Self::WrongClocks { .. }
            | Self::ReplaceManager
            | Self::ReplaceWorker => 0,
        }
    }
}

/// Derives a life that ends after the first root CA has expired.
pub(super) fn draw(plan: &SimulationPlan) -> Vec<Episode> {
    let rng = SimRng::new(plan.seed, 8);
    let mut episodes = Vec::new();
    if rng.percent(30) {
        episodes.push(Episode::WrongInstallation {
            hours: draw_clock_error(&rng),
            reboots: rng.percent(50),
        });
    }
    for _ in 0..2 + rng.below(2) {
        episodes.push(draw_episode(plan, &rng));
    }
    let lived: i64 = episodes.iter().map(|episode| episode.days()).sum();
    let days = (millis(ROOT_VALIDITY) / DAY_MS - lived).max(0) + draw_days(&rng);
    episodes.push(if rng.percent(60) {
        Episode::Outage { days }
    } else {
        Episode::Run { days }
    });
    episodes
}

fn draw_episode(plan: &SimulationPlan, rng: &SimRng) -> Episode {
    let days = draw_days(rng);
    match rng.below(14) {
        0..=3 => Episode::WrongClocks {
            hours: draw_clock_error(rng),
            scope: match rng.below(3) {
                0 => ClockErrorScope::OneMachine,
                1 => ClockErrorScope::AllMachines,
                _ => ClockErrorScope::AllMachinesUntilReboot,
            },
        },
        4 | 5 => Episode::WorkerAbsence {
            days,
            rotations: rng.below(7),
            replaces_manager: rng.percent(30),
        },
        kind @ (6 | 7) if plan.members >= 3 => Episode::ManagerAbsence {
            days,
            rotates: rng.percent(50),
            replaces_manager: kind == 7,
        },
        8 => Episode::ReplaceManager,
        9 if plan.workers >= 2 => Episode::ReplaceWorker,
        10 => Episode::Restore {
            days,
            replaces_manager: rng.percent(50),
            reboots: rng.percent(50),
        },
        11 => Episode::Run { days },
        _ => Episode::Outage { days },
    }
}

fn draw_days(rng: &SimRng) -> i64 {
    DAYS[rng.below(DAYS.len())]
}

fn draw_clock_error(rng: &SimRng) -> i64 {
    let hours = CLOCK_ERROR_HOURS[rng.below(CLOCK_ERROR_HOURS.len())];
    if rng.percent(60) { hours } else { -hours }
}
