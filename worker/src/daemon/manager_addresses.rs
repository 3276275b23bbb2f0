//! Finds the managers after their addresses have changed without the worker's session telling it so.

use crate::daemon::member::JoinedWorker;
use bulkhead_identity::peers::manager_search::{self, ManagerSearchError, SEARCH_INTERVAL};
use bulkhead_proto::Code;
use bulkhead_proto::status_error::error_status;
use bulkhead_proto::wire::ManagerAddress;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;
use tonic::Status;

/// Interval at which a worker without a session considers the name in `--manager`.
const NAME_INTERVAL: Duration = Duration::from_secs(5);

/// Applies and stores new manager addresses from the host's administrator. If the managers at those addresses have no
/// quorum yet, [`search_while_disconnected`] tries the addresses later.
///
/// Unless `known_only` is set, the worker accepts any manager of a trusted root CA at these addresses. It does so even if it
/// has a session, because it may not have noticed yet that its manager is gone.
pub(super) async fn set(
    member: &JoinedWorker,
    addresses: Vec<String>,
    known_only: bool,
) -> Result<(), Status> {
    manager_search::check_addresses(&addresses)?;
    let has_session = member.connected.borrow().is_some();
    if !(known_only && has_session) {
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
            Err(error) => return Err(error.into()),
        }
    }
    manager_search::store_candidates(&member.node.config.data, &addresses).map_err(|error| {
        let message = format!("could not store the managers' addresses: {error}");
        error_status(
            Code::Internal,
            tonic::Code::Internal,
            message,
            "check the worker's data directory",
        )
    })?;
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

/// Takes the list of managers from the DNS name in `--manager`, whenever the worker has no session and most managers that it
/// knows are gone.
pub(super) async fn follow_name(member: Arc<JoinedWorker>, name: String) {
    let mut last_error = None;
    loop {
        sleep(NAME_INTERVAL).await;
        if member.connected.borrow().is_some() {
            last_error = None;
            continue;
        }
        let current = member.key_store.identity.current();
        let known = member.managers.borrow().managers.clone();
        let listed = Box::pin(manager_search::request_list_by_name(&current, &name, &known)).await;
        // A session or a list that arrived during the request is newer.
        let is_still_lost = member.connected.borrow().is_none() && member.managers.borrow().managers == known;
        match listed {
            Ok(Some(managers)) if is_still_lost && managers != known => {
                tracing::warn!(target: "audit", %name, "most known managers are gone; accepting those at the name in --manager");
                replace_managers(&member, managers);
            }
            Ok(_) => {}
            Err(error) => {
                if last_error.as_ref() != Some(&error) {
                    tracing::warn!(%name, %error, "could not find the managers at the name in --manager");
                }
                last_error = Some(error);
            }
        }
    }
}

/// Replaces the list of managers if it differs, which also ends the current session.
fn replace_managers(member: &JoinedWorker, managers: Vec<ManagerAddress>) {
    member.managers.send_if_modified(|announced| {
        if announced.managers == managers {
            return false;
        }
        announced.managers = managers;
        // The node may have re-enrolled since its last session, and must not return to that session's root CAs.
        announced.roots.clear();
        announced.issuer.clear();
        true
    });
}
