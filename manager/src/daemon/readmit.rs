//! Readmits a manager whose store is corrupt, missing, or restored from a copy. It may have lost entries that
//! it acknowledged, so it must never vote or acknowledge under its old member id again. A leader with a
//! quorum of the other managers assigns it a new member id, and it starts with an empty store.

use std::collections::BTreeSet;
use std::time::Duration;

use bulkhead_identity::key_file::{KeyFile, ManagerKeyFileState};
use bulkhead_identity::peers::manager_discovery::{self, ManagerDiscoveryQuorum, select_trusted};
use bulkhead_identity::peers::manager_search;
use bulkhead_identity::{Identity, PinnedKeys, tls};
use bulkhead_platform::environment::random;
use bulkhead_platform::error::error_chain;
use bulkhead_proto::wire::{ReadmitRequest, ReadmitResponse};
use bulkhead_proto::{Code, Exit, MemberId};
use bulkhead_raft::RaftMembership;
use futures::future::join_all;
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;

use super::client::{self, ISOLATION_TIMEOUT, ManagerTarget};
use super::environment::{ManagerEnvironment, disk_error};
use super::error::DaemonError;
use crate::replication::peers;
use crate::status_error::{self};

/// Time after which a manager that lost its Raft store gives up rejoining Raft, if no majority of the
/// managers responds. The failure alerts an administrator. The wait is extended while a majority responds, because
/// those managers may be electing a leader, or may still consider this manager's old member id alive.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(15);
/// Total time for which a manager that lost its Raft store tries to rejoin Raft, even if the other managers
/// respond. Without this limit, another process with this manager's key could block the rejoin forever by
/// keeping the old Raft member alive.
const TOTAL_TIMEOUT: Duration = Duration::from_secs(120);
/// Delay between attempts to rejoin Raft after this manager has lost its Raft store.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Timeout for one RPC.
const RPC_TIMEOUT: Duration = Duration::from_secs(12);

/// Rejoins Raft after this manager lost its Raft store. Obtains a new member id, moves the old store's files
/// aside, and saves and returns the updated key file. Managers that have moved are looked for at `candidates`.
///
/// # Errors
/// Returns [`DaemonError::Lost`] if no leader readmitted this manager. Nothing is changed in that case, so it
/// can be retried.
pub(super) async fn readmit(
    environment: &ManagerEnvironment,
    mut keys: KeyFile,
    candidates: &BTreeSet<String>,
    lost: String,
) -> Result<KeyFile, DaemonError> {
    tracing::error!(
        lost,
        "this manager lost its Raft data; asking the other managers to add it back as a new Raft member"
    );
    let mut part =
        environment.next_part(keys.manager.as_ref().ok_or_else(|| environment.not_a_manager())?)?;
    part.member = request_member_id(environment, &mut keys, &part, candidates, lost).await?;
    let aside = environment.archive_lost_store(part.epoch);
    let aside = aside.map_err(|error| disk_error(&environment.store_directory(part.epoch), error))?;
    let node = keys.subject().node;
    let member = part.member.0;
    keys.manager = Some(part);
    keys.save(&environment.key_file_path())?;
    tracing::warn!(target: "audit", %node, raft.member = member, aside = %aside.display(), "this manager was added back as a new Raft member and starts with an empty Raft store");
    Ok(keys)
}

/// Polls the other managers until their leader registers this manager's new Raft store (`part`) as a new Raft member.
async fn request_member_id(
    environment: &ManagerEnvironment,
    keys: &mut KeyFile,
    part: &ManagerKeyFileState,
    candidates: &BTreeSet<String>,
    lost: String,
) -> Result<MemberId, DaemonError> {
    let request = ReadmitRequest {
        store: part.store.to_vec(),
        request_id: random::<16>(&*environment.entropy)?.to_vec(),
    };
    let own = keys.subject().node;
    let started = Instant::now();
    let (mut last_majority, mut not_before, mut last_logged) = (started, started, String::new());
    loop {
        // First confirm the list of managers, because one may have been removed while this manager was down.
        let known = PinnedKeys::from_list(keys.managers.clone());
        let discovered = manager_discovery::query_managers(
            &keys.credentials,
            &keys.managers,
            &known,
            ManagerDiscoveryQuorum::IncludingSelf,
        )
        .await;
        let (managers, mut errors) = match select_trusted(
            own,
            &keys.managers,
            &discovered,
            ManagerDiscoveryQuorum::IncludingSelf,
        ) {
            Ok(managers) => (managers, Vec::new()),
            Err(error) => (Vec::new(), vec![error.to_string()]),
        };
        let others = client::other_managers(
            &RaftMembership::default(),
            own,
            &managers,
            &PinnedKeys::from_list(managers.clone()),
        );
        // Query all managers concurrently, so that an unresponsive one does not delay the rest.
        let identity = Identity::new(keys.credentials.clone())?;
        let responses = join_all(
            others
                .iter()
                .map(|other| send_readmit_request(&identity, other, &request)),
        )
        .await;
        let mut codes = Vec::new();
        match responses.iter().flatten().next() {
            Some(response) if response.epoch == part.epoch => return Ok(MemberId(response.member_id)),
            Some(response) => errors.push(format!("the cluster is now in epoch {}", response.epoch)),
            None => {
                for ((address, _), status) in others.iter().zip(responses.into_iter().filter_map(Result::err))
                {
                    errors.push(format!("{address}: {}", status.message()));
                    codes.extend(status_error::code(&status));
                }
            }
        }
        let undecided = codes.iter().filter(|code| code.exit() != Exit::Denied);
        if is_majority(undecided.count(), others.len()) {
            last_majority = Instant::now();
        } else if Box::pin(locate_moved_managers(keys, candidates)).await {
            last_majority = Instant::now(); // the new addresses have not been tried yet
        }
        let mut why = errors.join("; ");
        if last_majority.elapsed() > QUORUM_TIMEOUT
            || started.elapsed() > TOTAL_TIMEOUT
            || keys.managers.len() < 2
        {
            if why.is_empty() {
                why = "this manager knows no other manager".to_owned();
            }
            return Err(DaemonError::Lost { lost, why });
        }
        if why != last_logged {
            tracing::warn!(
                why,
                "the other managers have not readmitted this manager to Raft yet"
            );
            last_logged = why;
        }
        // If the root of this manager's certificate was rotated out, re-enroll by key immediately.
        if (codes.contains(&Code::NotReady) || started.elapsed() > ISOLATION_TIMEOUT)
            && Instant::now() >= not_before
        {
            let reenrolled =
                client::request_credentials(&keys.credentials, &others, &*environment.entropy).await;
            not_before = client::next_try(&reenrolled);
            if let Ok(new) = reenrolled {
                keys.credentials = new.into();
                keys.save(&environment.key_file_path())?;
            }
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// Looks for the other managers at `candidates`, at their known addresses, and at the addresses that they report for each
/// other. Updates the addresses in `keys` of those that prove a pinned key, and returns whether any has changed.
async fn locate_moved_managers(keys: &mut KeyFile, candidates: &BTreeSet<String>) -> bool {
    let own = keys.subject().node;
    let before = keys.managers.clone();
    let mut others = before.clone();
    others.retain(|manager| manager.node_id != own.as_bytes());
    let mut addresses = candidates.clone();
    addresses.extend(others.iter().map(|manager| manager.address.clone()));
    let found = manager_search::locate(&keys.credentials, &others, &addresses, "").await;
    manager_search::apply_addresses(&mut keys.managers, &found);
    keys.managers != before
}

/// Returns whether the managers that respond (`answering`) form a majority of all managers. The total is
/// `others` plus this manager.
fn is_majority(answering: usize, others: usize) -> bool {
    answering > others.div_ceil(2)
}

async fn send_readmit_request(
    identity: &Identity,
    (address, expect): &ManagerTarget,
    request: &ReadmitRequest,
) -> Result<ReadmitResponse, Status> {
    let channel = tls::channel(identity, address, expect.clone());
    let mut client = peers::client(channel.map_err(|error| Status::unavailable(error_chain(&error)))?);
    let response = timeout(RPC_TIMEOUT, client.readmit(request.clone())).await;
    Ok(response
        .map_err(|_| Status::unavailable("no response"))??
        .into_inner())
}

#[cfg(test)]
mod tests {
    use super::is_majority;

    #[test]
    fn manager_that_lost_its_raft_data_needs_a_majority_of_managers_to_rejoin() {
        for (others, needed) in [(2, 2), (3, 3), (4, 3), (5, 4), (6, 4)] {
            assert!(is_majority(needed, others), "{needed} of {others}");
            assert!(!is_majority(needed - 1, others), "{} of {others}", needed - 1);
        }
        assert!(
            !is_majority(1, 1) && !is_majority(0, 0),
            "one of two managers is not a majority"
        );
    }
}
