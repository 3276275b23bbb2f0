//! The leader's work beside tasks: it commits the next step of a root rotation, of a change of the unlock key, or of a renewal of the key ring.

use std::sync::Arc;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use crate::ca::Ca;
use crate::ca::rotation::{self, Signer};
use crate::context::Context;
use crate::looks::Looks;
use crate::refusal::chain;
use crate::{key_ring, lock};

/// Half of it, and a leader that has nothing to do looks twice as often. Once something is due it goes on without a pause.
const LOOK: Duration = Duration::from_millis(200);

/// Runs until it is stopped; acts only while this manager leads.
pub(crate) async fn keep(context: Arc<Context>, ca: Ca, stop: CancellationToken) {
    let mut looks = Looks::each(LOOK, &stop);
    while looks.next().await {
        while step(&context, &ca).await && !stop.is_cancelled() {}
    }
}

/// Commits what is due; false where nothing is, or it was not committed.
async fn step(context: &Context, ca: &Ca) -> bool {
    let Some(term) = context.leading() else {
        return false;
    };
    let (state, now) = (context.replica.state(), context.now_ms());
    let signer = Signer::of(&state, ca.signers());
    let planned = rotation::plan(&state, signer, now).or_else(|| lock::plan(&state));
    let planned = match planned {
        Some(planned) => Ok(Some(planned)),
        None => key_ring::next(&context.key_ring, &state, now),
    };
    let (step, what) = match planned {
        Ok(Some(planned)) => planned,
        Ok(None) => return false,
        Err(error) => {
            tracing::warn!(error = chain(&error), "the key ring cannot be renewed here");
            return false;
        }
    };
    match context.proposer.controller(term, step).await {
        Ok(outcome) if outcome.rejection.is_none() => {
            tracing::info!(target: "audit", index = outcome.index, "{what}");
            context.replica.wait_applied(outcome.index).await;
            true
        }
        // Overtaken, or not this manager's to lead any more: it is planned again.
        Ok(_) => false,
        Err(error) => {
            tracing::debug!(%error, "a step could not be proposed; it is tried again");
            false
        }
    }
}
