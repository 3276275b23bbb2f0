//! Replays every attack that once succeeded against a real cluster, using keys taken from the nodes' data
//! directories.
//!
//! [`ATTACKS`] is the catalog, [`client`] is the attacker's TLS client, and [`fixture`] holds the cluster and
//! the stolen keys. An attack succeeded if its effect is visible in the cluster. Otherwise the rejection is
//! compared with the expected one, because a broken attack client would also be rejected. For the same
//! reason, each attack first makes its call as an authorized client.

mod catalog;
mod client;
mod consensus;
mod demoted_manager;
mod denial;
mod fixture;
mod host;
mod impostor;
mod operators;
mod raft;
mod rogue_worker;
mod unauthenticated;
mod workers;

use bulkhead_harness::TestClusterConfig;

pub(crate) use catalog::{ATTACKS, AttackCase};
pub(crate) use denial::Rejection;
use fixture::AttackFixture;

/// The outcome of an attack.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// The attack succeeded, with the described effect.
    Succeeded(String),
    /// The cluster rejected the attack and is unchanged.
    Blocked(Rejection),
}

impl From<Option<Rejection>> for Outcome {
    /// Treats an attack that got no error as ignored. The caller checks for its effect.
    fn from(refused: Option<Rejection>) -> Self {
        Self::Blocked(refused.unwrap_or(Rejection::Ignored))
    }
}

impl Outcome {
    /// Combines the responses of all managers. The attack counts as rejected only if all rejected it, and as
    /// ignored otherwise.
    fn from_responses(responses: Vec<Result<(), Rejection>>) -> Self {
        let refused: Option<Vec<Rejection>> = responses.into_iter().map(Result::err).collect();
        refused.and_then(|all| all.first().copied()).into()
    }
}

/// The outcome of an attack, or an error if it could not be run.
type AttackResult = anyhow::Result<Outcome>;

/// An attack and its outcome.
#[derive(Debug)]
pub(crate) struct AttackReport {
    pub(crate) row: &'static AttackCase,
    /// An error means that the attack could not be run.
    pub(crate) outcome: anyhow::Result<Outcome>,
}

impl AttackReport {
    /// Returns whether the attack was blocked by the expected check.
    pub(crate) fn blocked_as_expected(&self) -> bool {
        matches!(&self.outcome, Ok(Outcome::Blocked(refusal)) if *refusal == self.row.expected)
    }
}

/// Runs the given attacks and calls `on_result` after each.
///
/// # Errors
/// Fails if the target cluster cannot be started.
pub(crate) async fn run(
    place: &TestClusterConfig,
    rows: impl IntoIterator<Item = &'static AttackCase>,
    mut on_result: impl FnMut(&AttackReport),
) -> anyhow::Result<Vec<AttackReport>> {
    let mut ground = None;
    let mut all = Vec::new();
    for row in rows {
        let mut current = match ground.take() {
            Some(current) => current,
            None => AttackFixture::up(place).await?,
        };
        let attacked = AttackReport {
            row,
            outcome: run_attack(row, &mut current).await,
        };
        on_result(&attacked);
        // A successful attack may have corrupted the cluster, so the next attack gets a new one.
        if let Ok(Outcome::Blocked(_)) = attacked.outcome {
            ground = Some(current);
        }
        all.push(attacked);
    }
    Ok(all)
}

async fn run_attack(row: &AttackCase, ground: &mut AttackFixture) -> AttackResult {
    let outcome = (row.run)(ground).await?;
    match outcome {
        // Even a rejected attack may have had an effect, so check the cluster's state.
        Outcome::Blocked(_) => Ok(ground.check_damage().await?.map_or(outcome, Outcome::Succeeded)),
        Outcome::Succeeded(_) => Ok(outcome),
    }
}
