//! Replays every attack that once succeeded against a real cluster, using keys taken from the nodes' data
//! directories.
//!
//! [`ATTACKS`] is the catalog, [`client`] is the attacker's TLS client, and [`fixture`] holds the cluster and
//! the stolen keys. An attack succeeded if its effect is visible in the cluster. Otherwise the rejection is
//! compared with the expected one, because a broken attack client would also be rejected. For the same
//! reason, each attack first makes its call as an authorized client.

mod administrators;
mod audit_log;
mod budgets;
mod call_floods;
mod catalog;
mod cli_responses;
mod client;
mod consensus;
mod credentials;
mod demoted_manager;
mod denial;
mod false_addresses;
mod fixture;
mod floods;
mod host;
mod impostor;
mod lying_manager;
mod manager_history;
mod mesh_client;
mod other_ports;
mod other_stacks;
mod pipeline;
mod raft;
mod retired_keys;
mod revoked_tasks;
mod rogue_worker;
mod sites;
mod stack_files;
mod stored_data;
mod unauthenticated;
mod workers;

use bulkhead_harness::TestClusterConfig;

pub(crate) use catalog::{ATTACKS, AttackCase};
pub(crate) use denial::AttackBlockReason;
use fixture::AttackFixture;

/// The cluster that the attacks run against.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub(crate) enum AttackTarget {
    /// Three managers and two workers, with former keys. Every attack can use it.
    Full,
    /// One manager and one worker, for a slow host. It is enough for the floods of a proxy.
    Small,
}

/// The outcome of an attack.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum AttackOutcome {
    /// The attack succeeded, with the described effect.
    Succeeded(String),
    /// The cluster rejected the attack and is unchanged.
    Blocked(AttackBlockReason),
}

impl From<Option<AttackBlockReason>> for AttackOutcome {
    /// Converts the cluster's response into an attack outcome. If the cluster returned no error, the outcome
    /// is `AttackBlockReason::Ignored`, and the caller must check that the attack had no effect.
    fn from(rejection: Option<AttackBlockReason>) -> Self {
        Self::Blocked(rejection.unwrap_or(AttackBlockReason::Ignored))
    }
}

impl AttackOutcome {
    /// Combines the responses of all managers into one attack outcome. The outcome is a rejection only if
    /// every manager rejected the attack. Otherwise it is `AttackBlockReason::Ignored`.
    fn from_responses(responses: Vec<Result<(), AttackBlockReason>>) -> Self {
        let rejections: Option<Vec<AttackBlockReason>> = responses.into_iter().map(Result::err).collect();
        rejections.and_then(|all| all.first().copied()).into()
    }
}

/// The outcome of an attack, or an error if it could not be run.
type AttackResult = anyhow::Result<AttackOutcome>;

/// An attack and its outcome.
#[derive(Debug)]
pub(crate) struct AttackReport {
    pub(crate) case: &'static AttackCase,
    /// The outcome of the attack, or an error if the attack could not be run.
    pub(crate) outcome: anyhow::Result<AttackOutcome>,
}

impl AttackReport {
    /// Returns whether the cluster blocked the attack with the rejection that the attack catalog expects.
    pub(crate) fn blocked_as_expected(&self) -> bool {
        matches!(&self.outcome, Ok(AttackOutcome::Blocked(rejection)) if *rejection == self.case.expected)
    }
}

/// Runs the given attacks and calls `on_result` after each.
///
/// # Errors
/// Fails if the target cluster cannot be started.
pub(crate) async fn run(
    config: &TestClusterConfig,
    target: AttackTarget,
    cases: impl IntoIterator<Item = &'static AttackCase>,
    mut on_result: impl FnMut(&AttackReport),
) -> anyhow::Result<Vec<AttackReport>> {
    let mut fixture = None;
    let mut all = Vec::new();
    for case in cases {
        let mut current = match fixture.take() {
            Some(current) => current,
            None => match target {
                AttackTarget::Full => Box::pin(AttackFixture::up(config)).await?,
                AttackTarget::Small => Box::pin(AttackFixture::up_small(config)).await?,
            },
        };
        let report = AttackReport {
            case,
            outcome: run_attack(case, &mut current).await,
        };
        on_result(&report);
        // A successful attack may have corrupted the cluster, so the next attack gets a new one.
        if let Ok(AttackOutcome::Blocked(_)) = report.outcome {
            fixture = Some(current);
        }
        all.push(report);
    }
    Ok(all)
}

async fn run_attack(case: &AttackCase, fixture: &mut AttackFixture) -> AttackResult {
    let outcome = (case.run)(fixture).await?;
    match outcome {
        // Even a rejected attack may have had an effect, so check the cluster's state.
        AttackOutcome::Blocked(_) => Ok(fixture
            .check_damage()
            .await?
            .map_or(outcome, AttackOutcome::Succeeded)),
        AttackOutcome::Succeeded(_) => Ok(outcome),
    }
}
