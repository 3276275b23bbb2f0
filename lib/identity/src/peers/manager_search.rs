//! Finds the managers after their addresses have changed.
//!
//! An address only says where to connect. [`locate`] accepts an address after a manager has proved a pinned key
//! there, so its candidates may come from any source. [`request_current_list`] also accepts managers whose keys
//! are not pinned, because a restored cluster has only such managers. Its addresses must come from the host's
//! administrator, as must the DNS name of [`request_list_by_name`].

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use std::{fs, io};

use bulkhead_platform::error::error_chain;
use bulkhead_platform::fs::remove_if_exists;
use bulkhead_platform::net::dial;
use bulkhead_proto::status_error::error_status;
use bulkhead_proto::wire::{GetManagersResponse, ManagerAddress};
use bulkhead_proto::{Code, NodeId};
use futures::future::join_all;
use tokio::time::timeout;
use tonic::Status;

use super::manager_discovery::{
    ManagerDiscoveryQuorum, ManagerList, QUERY_TIMEOUT, query_managers, request_managers,
};
use crate::enrollment::reenroll::CertificateRenewalError;
use crate::tls::ExpectedServerIdentity;
use crate::{Credentials, PinnedKeys, key_file};

/// Maximum number of addresses that a node tries at once.
const MAX_ADDRESSES: usize = 32;
/// The file in a daemon's data directory with the addresses from the host's administrator, one on each line.
const CANDIDATES_FILE: &str = "manager-addresses";
/// Interval between the searches of a worker or standby that is not connected to any manager.
pub const SEARCH_INTERVAL: Duration = Duration::from_secs(2);

/// The reason why a node did not find the managers at the addresses that it was given.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ManagerSearchError {
    /// There are too many addresses, or one is malformed.
    #[error("expected at most {MAX_ADDRESSES} manager addresses, each of the form HOST:PORT")]
    InvalidAddresses,
    /// No manager of this cluster responded. The string holds the error for each address.
    #[error("no manager of this cluster responded: {0}")]
    Unreachable(String),
    /// A manager responded, but the cluster does not list this node.
    #[error("the managers denied this node: {0}")]
    Denied(String),
    /// The managers that responded have no quorum.
    #[error("the managers at these addresses have no quorum")]
    NoQuorum,
    /// No manager with a pinned key responded. The string holds the error for each address.
    #[error("none of the managers that this node knows responded: {0}")]
    NoKnownManager(String),
}

impl From<ManagerSearchError> for Status {
    fn from(error: ManagerSearchError) -> Self {
        let (code, hint) = match error {
            ManagerSearchError::InvalidAddresses => (Code::Invalid, "correct the addresses"),
            ManagerSearchError::Unreachable(_) => (
                Code::Unreachable,
                "check the addresses, and that the managers are running and reachable from this host",
            ),
            ManagerSearchError::Denied(_) => (
                Code::UnknownCaller,
                "join again with a token for this node's name; the daemon's log has the command",
            ),
            ManagerSearchError::NoQuorum => (
                Code::NoQuorum,
                "update the addresses of a majority of the managers first, and try again",
            ),
            ManagerSearchError::NoKnownManager(_) => (
                Code::Unreachable,
                "check the addresses; if the cluster was restored or all its managers were replaced, run \
                 `bulkhead node update NAME --manager ADDRESS` on this host, with the address of a current manager",
            ),
        };
        error_status(code, tonic::Code::FailedPrecondition, error.to_string(), hint)
    }
}

/// Checks the number and the format of manager addresses from outside this process.
///
/// # Errors
/// Fails with [`ManagerSearchError::InvalidAddresses`].
pub fn check_addresses(addresses: &[String]) -> Result<(), ManagerSearchError> {
    let is_valid = |address: &String| dial::split(address).is_ok();
    if addresses.len() <= MAX_ADDRESSES && addresses.iter().all(is_valid) {
        Ok(())
    } else {
        Err(ManagerSearchError::InvalidAddresses)
    }
}

/// Stores the addresses from the host's administrator in the directory `data`, in place of earlier ones. After a restart they
/// are only candidates for [`locate`], because they may be years old by then.
///
/// # Errors
/// Returns any I/O error.
pub fn store_candidates(data: &Path, addresses: &[String]) -> io::Result<()> {
    let path = data.join(CANDIDATES_FILE);
    if addresses.is_empty() {
        remove_if_exists(&path)
    } else {
        key_file::replace(&path, format!("{}\n", addresses.join("\n")).as_bytes())
    }
}

/// Returns the addresses of [`store_candidates`], and those of the daemon's `--join` flags. An unreadable file counts as empty.
pub fn load_candidates(data: &Path, flags: &[String]) -> BTreeSet<String> {
    let text = fs::read_to_string(data.join(CANDIDATES_FILE)).unwrap_or_default();
    let stored = text
        .lines()
        .filter(|line| dial::split(line).is_ok())
        .take(MAX_ADDRESSES);
    stored.map(str::to_owned).chain(flags.iter().cloned()).collect()
}

/// Searches for managers whose addresses have changed. Returns the addresses at which managers in `known`
/// authenticated with a pinned key. Tries the `candidates`, and then the addresses that the responding
/// managers report for the others.
///
/// A manager passes its own address as `advertise`, so that the others can find it in turn.
pub async fn locate(
    current: &Credentials,
    known: &[ManagerAddress],
    candidates: &BTreeSet<String>,
    advertise: &str,
) -> BTreeMap<NodeId, String> {
    let pinned = PinnedKeys::from_list(known.to_vec());
    let mut found = BTreeMap::new();
    let mut reported = BTreeSet::new();
    for (address, response) in query_all(current, candidates, &pinned, advertise).await {
        if let Ok(list) = response {
            found.insert(list.responder, address);
            reported.extend(list.managers.into_iter().map(|manager| manager.address));
        }
    }
    reported.retain(|address| !candidates.contains(address) && address != advertise);
    for (address, response) in query_all(current, &reported, &pinned, advertise).await {
        if let Ok(list) = response {
            found.entry(list.responder).or_insert(address);
        }
    }
    found
}

/// Replaces the addresses of the managers that [`locate`] has found.
pub fn apply_addresses(managers: &mut [ManagerAddress], found: &BTreeMap<NodeId, String>) {
    for manager in managers {
        let node = NodeId::try_from(manager.node_id.as_slice()).ok();
        if let Some(address) = node.and_then(|node| found.get(&node)) {
            manager.address.clone_from(address);
        }
    }
}

/// Returns the list of managers from a manager at one of `addresses` that has a quorum. The manager needs a
/// certificate that chains to a root CA of this node, if necessary through the root history, but no pinned key. The
/// certificate must therefore be valid now.
///
/// # Errors
/// See [`ManagerSearchError`].
pub async fn request_current_list(
    current: &Credentials,
    addresses: &[String],
) -> Result<Vec<ManagerAddress>, ManagerSearchError> {
    request_list(current, addresses, &ExpectedServerIdentity::AnyManager).await
}

/// Returns whether `address` is a DNS name with a port. An IP address would outlive its manager, and so cannot stand for the cluster.
pub fn is_name_with_port(address: &str) -> bool {
    dial::split(address).is_ok_and(|(host, _)| host.parse::<IpAddr>().is_err())
}

/// Like [`request_current_list`], for a DNS name that the host's administrator keeps pointed at the current managers.
///
/// Returns `None` if a majority of the managers in `known` responds, even with a denial. Their pinned keys are the better evidence.
///
/// # Errors
/// See [`ManagerSearchError`].
pub async fn request_list_by_name(
    current: &Credentials,
    name: &str,
    known: &[ManagerAddress],
) -> Result<Option<Vec<ManagerAddress>>, ManagerSearchError> {
    let pinned = PinnedKeys::from_list(known.to_vec());
    let responses = Box::pin(query_managers(
        current,
        known,
        &pinned,
        ManagerDiscoveryQuorum::Majority,
    ))
    .await;
    if responses.lists.len() + responses.denials > known.len() / 2 {
        return Ok(None);
    }
    let addresses = [name.to_owned()];
    Box::pin(request_current_list(current, &addresses))
        .await
        .map(Some)
}

/// Like [`request_current_list`], but accepts only the managers in `known`, so the addresses may be outdated.
///
/// # Errors
/// See [`ManagerSearchError`].
pub async fn request_list_from_known(
    current: &Credentials,
    addresses: &[String],
    known: Vec<ManagerAddress>,
) -> Result<Vec<ManagerAddress>, ManagerSearchError> {
    let pinned = ExpectedServerIdentity::Pinned(PinnedKeys::from_list(known));
    match request_list(current, addresses, &pinned).await {
        Err(ManagerSearchError::Unreachable(errors)) => Err(ManagerSearchError::NoKnownManager(errors)),
        other => other,
    }
}

async fn request_list(
    current: &Credentials,
    addresses: &[String],
    expect: &ExpectedServerIdentity,
) -> Result<Vec<ManagerAddress>, ManagerSearchError> {
    check_addresses(addresses)?;
    let mut queries = Vec::new();
    for address in addresses {
        queries.push(async move {
            let response = timeout(
                QUERY_TIMEOUT,
                request_managers(current, address, expect.clone(), "", None),
            )
            .await;
            (
                address.clone(),
                response.unwrap_or(Err(CertificateRenewalError::Timeout)),
            )
        });
    }
    select_current_list(join_all(queries).await)
}

/// An address, and the response of the manager at that address.
type QueryResult<T> = (String, Result<T, CertificateRenewalError>);

fn select_current_list(
    results: Vec<QueryResult<GetManagersResponse>>,
) -> Result<Vec<ManagerAddress>, ManagerSearchError> {
    let (mut has_stale_response, mut denial, mut errors) = (false, None, Vec::new());
    // An entry without keys, such as that of a quarantined manager, is of no use.
    let has_keys = |manager: &ManagerAddress| !manager.keys.is_empty();
    for (address, response) in results {
        match response {
            Ok(mut list) if list.fresh && list.managers.iter().any(has_keys) => {
                list.managers.retain(has_keys);
                return Ok(list.managers);
            }
            Ok(_) => has_stale_response = true,
            Err(CertificateRenewalError::Rpc(status)) if status.code() == tonic::Code::PermissionDenied => {
                denial = Some(status.message().to_owned());
            }
            Err(CertificateRenewalError::Rpc(status)) => {
                errors.push(format!("{address}: {}", status.message()))
            }
            Err(error) => errors.push(format!("{address}: {}", error_chain(&error))),
        }
    }
    Err(match denial {
        Some(reason) => ManagerSearchError::Denied(reason),
        None if has_stale_response => ManagerSearchError::NoQuorum,
        None => ManagerSearchError::Unreachable(errors.join("; ")),
    })
}

async fn query_all(
    current: &Credentials,
    addresses: &BTreeSet<String>,
    pinned: &PinnedKeys,
    advertise: &str,
) -> Vec<QueryResult<ManagerList>> {
    let mut queries = Vec::new();
    for address in addresses.iter().take(MAX_ADDRESSES) {
        queries.push(async move {
            let response = timeout(QUERY_TIMEOUT, query(current, address, pinned, advertise)).await;
            (
                address.clone(),
                response.unwrap_or(Err(CertificateRenewalError::Timeout)),
            )
        });
    }
    join_all(queries).await
}

/// Requests the list of managers from whichever manager is at `address`. The TLS handshake identifies that manager.
async fn query(
    current: &Credentials,
    address: &str,
    pinned: &PinnedKeys,
    advertise: &str,
) -> Result<ManagerList, CertificateRenewalError> {
    let responder = Arc::new(OnceLock::new());
    let (seen, pinned) = (responder.clone(), pinned.clone());
    // If the channel reconnects, it must reach the same manager.
    let identify = PinnedKeys::from_fn(move |node, keys| {
        pinned.is_pinned(node, keys) && *seen.get_or_init(|| node) == node
    });
    let GetManagersResponse { managers, fresh } = request_managers(
        current,
        address,
        ExpectedServerIdentity::Pinned(identify),
        advertise,
        None,
    )
    .await?;
    Ok(ManagerList {
        responder: *responder.get().expect("a response follows a verified handshake"),
        managers,
        fresh,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn response(fresh: bool, keys: Vec<Vec<u8>>) -> QueryResult<GetManagersResponse> {
        let list = GetManagersResponse {
            managers: vec![ManagerAddress {
                address: format!("fresh-{fresh}:7443"),
                keys,
                ..Default::default()
            }],
            fresh,
        };
        ("10.0.0.1:7443".into(), Ok(list))
    }

    #[test]
    fn manager_list_is_accepted_only_if_it_includes_keys_and_its_sender_has_a_quorum() {
        let key = || vec![vec![1; 32]];
        let silent = || ("10.0.0.2:7443".to_owned(), Err(CertificateRenewalError::Timeout));
        let list = select_current_list(vec![silent(), response(false, key()), response(true, key())]);
        assert_eq!(
            list.expect("one manager has a quorum")[0].address,
            "fresh-true:7443"
        );
        for unusable in [response(false, key()), response(true, Vec::new())] {
            assert_eq!(
                select_current_list(vec![silent(), unusable]),
                Err(ManagerSearchError::NoQuorum)
            );
        }
        let error = select_current_list(vec![silent()]).expect_err("no manager responds");
        assert!(error.to_string().contains("10.0.0.2:7443"), "{error}");
    }

    #[test]
    fn stored_manager_addresses_are_loaded_together_with_those_of_the_flags() {
        let data = tempfile::tempdir().expect("a temporary directory");
        let load = || Vec::from_iter(load_candidates(data.path(), &["flag:1".to_owned()]));
        assert_eq!(load(), ["flag:1"]);
        store_candidates(data.path(), &["a:1".to_owned(), "b:2".to_owned()]).expect("writable");
        assert_eq!(load(), ["a:1", "b:2", "flag:1"]);
        store_candidates(data.path(), &[]).expect("writable");
        assert_eq!(load(), ["flag:1"]);
    }

    #[test]
    fn malformed_or_too_many_manager_addresses_are_rejected() {
        let valid = "manager.example:7443".to_owned();
        assert_eq!(check_addresses(std::slice::from_ref(&valid)), Ok(()));
        for invalid in [
            vec![String::new()],
            vec![format!("{}:7443", "a".repeat(1_000))],
            vec![valid; MAX_ADDRESSES + 1],
        ] {
            assert_eq!(
                check_addresses(&invalid),
                Err(ManagerSearchError::InvalidAddresses)
            );
        }
    }
}
