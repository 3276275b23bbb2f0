//! The leader's loop that signs each change of the managers into the cluster's history of managers. See
//! [`bulkhead_identity::peers::manager_history`].

use std::sync::Arc;
use std::time::Duration;

use bulkhead_identity::peers::manager_history::{append, is_recorded};
use bulkhead_identity::{Credentials, KeyError};
use bulkhead_proto::feature::GatedFeature;
use bulkhead_raft::state::{State, StateObject};

use super::member::ActiveManager;
use crate::ca;
use crate::plan::AtomicChangeSet;
use crate::ticker::Ticker;

/// Interval between checks. A change of the cluster object also causes one, so the list is signed as soon as a new
/// manager is chosen as a voter.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Smallest number of managers that has a quorum while one of them is offline.
const MIN_MANAGERS: usize = 3;

/// Keeps the history of managers up to date while this manager is the leader.
pub(super) async fn record_changes(member: Arc<ActiveManager>) {
    let mut ticker = Ticker::new(CHECK_INTERVAL, &member.replica, &member.stop);
    let mut applied = member.replica.applied();
    let mut seen = None;
    while let Some(tick) = ticker.next_or_applied(&mut applied).await {
        let Some(term) = member.leading() else {
            continue;
        };
        let state = member.replica.state();
        let version = Some((term, state.cluster().map(StateObject::version)));
        if std::mem::replace(&mut seen, version) == version && !tick.is_periodic {
            continue;
        }
        let planned = plan(&state, &member.key_store.identity.current());
        match planned {
            Ok(Some(step)) => {
                // After a conflict or a lost leadership, a later check plans again.
                let _outcome = member.proposer.propose_in_term(term, step).await;
            }
            Ok(None) => {}
            Err(error) => tracing::warn!(%error, "cannot sign the list of managers"),
        }
    }
}

/// Returns the step that adds the current managers to the history, unless they are its newest list.
fn plan(state: &State, signer: &Credentials) -> Result<Option<AtomicChangeSet>, KeyError> {
    let Some(cluster) = state.cluster() else {
        return Ok(None);
    };
    let current = ca::manager_list_version(state);
    let history = cluster.manager_history.clone().unwrap_or_default();
    if !GatedFeature::ManagerHistory.is_enabled(cluster.feature_version)
        || current.managers.len() < MIN_MANAGERS
        || is_recorded(&history, &current)
    {
        return Ok(None);
    }
    let history = append(history, &current, signer)?;
    let step = AtomicChangeSet::editing(cluster, |new| new.manager_history = Some(history));
    Ok(Some(step))
}
