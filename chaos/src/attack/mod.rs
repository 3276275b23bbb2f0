//! Plays every attack that once got through against a cluster of real programs, with the keys that it finds in their folders.
//!
//! [`ROWS`] is the table of attacks, [`client`] is the attacker's TLS client, and [`ground`] is the cluster with the keys that
//! were stolen from it. An attack got through if the cluster shows its effect. Otherwise the refusal is compared with the one
//! that the row expects, because an attacker with a broken client would be refused by accident. For the same reason, an attack
//! first makes its call as somebody who is allowed to.

mod client;
mod consensus;
mod door;
mod ground;
mod host;
mod impostor;
mod operators;
mod past;
mod pose;
mod raft;
mod refusal;
mod rows;
mod workers;

use bulkhead_lab::Place;

use ground::Ground;
pub(crate) use refusal::Refusal;
pub(crate) use rows::{ROWS, Row};

/// What became of an attack.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// The cluster shows its effect: which.
    GotThrough(String),
    /// The cluster is as it was, and said no.
    Refused(Refusal),
}

impl From<Option<Refusal>> for Outcome {
    /// What an attack ended with that nobody refused is for its effect to say.
    fn from(refused: Option<Refusal>) -> Self {
        Self::Refused(refused.unwrap_or(Refusal::Ignored))
    }
}

impl Outcome {
    /// What was said to each manager is refused where all of them refused it; else its effect has the word.
    fn of_each(said: Vec<Result<(), Refusal>>) -> Self {
        let refused: Option<Vec<Refusal>> = said.into_iter().map(Result::err).collect();
        refused.and_then(|all| all.first().copied()).into()
    }
}

/// What a row gives; an error where it could not be played.
type Played = anyhow::Result<Outcome>;

/// An attack, and what became of it.
#[derive(Debug)]
pub(crate) struct Attacked {
    /// Which.
    pub(crate) row: &'static Row,
    /// What became of it; an error where it could not be tried.
    pub(crate) outcome: anyhow::Result<Outcome>,
}

impl Attacked {
    /// Whether it was refused, and by what is meant to.
    pub(crate) fn held(&self) -> bool {
        matches!(&self.outcome, Ok(Outcome::Refused(refusal)) if *refusal == self.row.meant)
    }
}

/// Plays these rows, and says each as it is done.
///
/// # Errors
/// Where there is no cluster to attack.
pub(crate) async fn run(
    place: &Place,
    rows: impl IntoIterator<Item = &'static Row>,
    mut say: impl FnMut(&Attacked),
) -> anyhow::Result<Vec<Attacked>> {
    let mut ground = None;
    let mut all = Vec::new();
    for row in rows {
        let mut current = match ground.take() {
            Some(current) => current,
            None => Ground::up(place).await?,
        };
        let attacked = Attacked {
            row,
            outcome: play(row, &mut current).await,
        };
        say(&attacked);
        // What got through may have left anything behind: the next one begins with a cluster of its own.
        if let Ok(Outcome::Refused(_)) = attacked.outcome {
            ground = Some(current);
        }
        all.push(attacked);
    }
    Ok(all)
}

async fn play(row: &Row, ground: &mut Ground) -> Played {
    let outcome = (row.play)(ground).await?;
    match outcome {
        // Whatever it was refused by, the cluster has the last word.
        Outcome::Refused(_) => Ok(ground.harm().await?.map_or(outcome, Outcome::GotThrough)),
        Outcome::GotThrough(_) => Ok(outcome),
    }
}
