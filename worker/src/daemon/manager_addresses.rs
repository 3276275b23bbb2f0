//! Finds the managers after their addresses have changed while the worker had no session. A worker with a session
//! receives new addresses from its manager.

use crate::daemon::member::JoinedWorker;
use bulkhead_identity::peers::manager_search::{self, ManagerSearchError};
use bulkhead_proto::wire::ManagerAddress;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

/// Interval between searches for the managers while the worker is not connected to any.
const SEARCH_INTERVAL: Duration = Duration::from_secs(2);

/// Applies new manager addresses from the host's administrator. If the worker has a session, or the managers
/// at those addresses have no quorum yet, [`search_while_disconnected`] tries the addresses later.
///
/// Unless `known_only` is set, a worker without a session accepts any manager of a trusted root CA at these addresses.
pub(super) async fn set(
    member: &JoinedWorker,
    addresses: Vec<String>,
    known_only: bool,
) -> Result<(), ManagerSearchError> {
    // A worker with a session has a better list.
    if member.connected.borrow().is_none() {
        let current = member.key_store.identity.current();
        let listed = if known_only {
            let known = member.managers.borrow().managers.clone();
            manager_search::request_list_from_known(&current, &addresses, known).await
        } else {
            manager_search::request_current_list(&current, &addresses).await
        };
        match listed {
            Ok(managers) => replace_managers(member, managers),
            Err(ManagerSearchError::NoQuorum) => {}
            Err(error) => return Err(error),
        }
    }
    tracing::info!(target: "audit", ?addresses, "the host's administrator gave this worker new manager addresses");
    member
        .candidate_addresses
        .send_replace(addresses.into_iter().collect());
    Ok(())
}

/// Searches for the cluster's managers at the addresses from `--join` or the host's administrator, whenever
/// the worker has no session.
pub(super) async fn search_while_disconnected(member: Arc<JoinedWorker>) {
    loop {
        sleep(SEARCH_INTERVAL).await;
        let candidates = member.candidate_addresses.borrow().clone();
        if candidates.is_empty() || member.connected.borrow().is_some() {
            continue;
        }
        let current = member.key_store.identity.current();
        let known = member.managers.borrow().managers.clone();
        let found = manager_search::locate(&current, &known, &candidates, "").await;
        let mut managers = known.clone();
        manager_search::apply_addresses(&mut managers, &found);
        // A list that arrived during the search is newer.
        if managers != known && member.managers.borrow().managers == known {
            tracing::info!(?found, "found managers at new addresses");
            replace_managers(&member, managers);
        }
    }
}

fn replace_managers(member: &JoinedWorker, managers: Vec<ManagerAddress>) {
    member.managers.send_modify(|announced| {
        announced.managers = managers;
        // The node may have re-enrolled since its last session, and must not return to that session's root CAs.
        announced.roots.clear();
        announced.issuer.clear();
    });
}
