//! Changes the addresses of a manager or standby, and finds the other managers after theirs have changed.
//!
//! The key file holds a manager's own addresses. A manager whose advertise address differs from its node object
//! announces the new address to the other managers, which verify it by connecting to it. This needs no quorum. Once
//! there is a quorum again, the manager commits the address, and workers and CLI contexts receive it.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bulkhead_identity::key_file::{KeyFile, StandbyRecord};
use bulkhead_identity::peers::manager_search::{self, ManagerSearchError, SEARCH_INTERVAL};
use bulkhead_platform::net::NetworkListener;
use bulkhead_platform::sync::lock;
use bulkhead_proto::Code;
use bulkhead_proto::wire::SetAddressesRequest;
use tokio::time::sleep;
use tonic::Status;

use super::error::DaemonError;
use super::key_store::{KeyStore, store_addresses, stored_addresses};
use super::member::ActiveManager;
use super::stage::DaemonStage;
use super::standby::StandbyManager;
use super::{ManagerDaemon, ManagerStopReason};
use crate::ca::{self, admission};
use crate::status_error::{failed_precondition, internal, invalid};
use crate::ticker::Ticker;

/// Interval at which a manager checks for changed addresses.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Time for which a manager keeps listening on its old address after it has committed a new one, so that its
/// workers can still receive the new address.
const WORKER_NOTICE: Duration = Duration::from_secs(1);

/// Returns the listen and advertise addresses that a manager has after a requested change. An empty `listen`
/// or `advertise` means that the request does not specify it.
///
/// An address that is not specified follows the other one if the two matched before. A wildcard listen address matches
/// any advertise address with the same port.
fn changed(old: &StandbyRecord, listen: &str, advertise: &str) -> Result<StandbyRecord, Status> {
    let parse_listen = |text: &str| {
        let error = |_| {
            invalid(
                format!("{text} is not a valid listen address"),
                "use --listen IP:PORT",
            )
        };
        text.parse::<SocketAddr>().map_err(error)
    };
    let port = |address: &str| address.rsplit_once(':')?.1.parse::<u16>().ok();
    let were_equal = old.listen == old.advertise;
    let mut bound = parse_listen(if listen.is_empty() { &old.listen } else { listen })?;
    let advertise = match advertise {
        "" if were_equal && !bound.ip().is_unspecified() => bound.to_string(),
        "" => old.advertise.clone(),
        given => admission::validate_advertise_address(given).map_err(|error| error.status())?,
    };
    if listen.is_empty() && advertise != old.advertise && port(&old.advertise) == Some(bound.port()) {
        bound.set_port(port(&advertise).unwrap_or(bound.port()));
        match advertise.parse::<SocketAddr>() {
            Ok(address) if were_equal => bound = address,
            Ok(SocketAddr::V6(_)) if bound.ip().is_unspecified() => {
                bound.set_ip(Ipv6Addr::UNSPECIFIED.into())
            }
            Ok(SocketAddr::V4(_)) if bound.ip().is_unspecified() && old.advertise.starts_with('[') => {
                bound.set_ip(Ipv4Addr::UNSPECIFIED.into());
            }
            Ok(_) | Err(_) => {}
        }
    }
    let listen = bound.to_string();
    Ok(StandbyRecord { listen, advertise })
}

/// Applies the `--listen` and `--advertise` flags to the key file of a node that is already in a cluster.
pub(super) async fn apply_flags(daemon: &ManagerDaemon, keys: &mut KeyFile) -> Result<(), DaemonError> {
    let SetAddressesRequest {
        listen, advertise, ..
    } = &daemon.address_flags;
    if listen.is_empty() && advertise.is_empty() {
        return Ok(());
    }
    let old = stored_addresses(keys);
    let new = changed(&old, listen, advertise);
    let new = new.map_err(|status| DaemonError::Address(status.message().to_owned()))?;
    if new != old {
        // A mistyped flag must not replace an address that works.
        let bound = NetworkListener::bind(&new.listen).await;
        drop(bound.map_err(|error| DaemonError::Listen(new.listen.clone(), error))?);
        tracing::warn!(target: "audit", listen = new.listen, advertise = new.advertise, "the command line changed this manager's addresses");
        store_addresses(keys, new);
        keys.save(&daemon.environment.key_file_path())?;
    }
    Ok(())
}

/// Applies addresses that the host's administrator has sent to the local socket, and returns this node's
/// resulting addresses. If the listen address has changed, a manager restarts its server afterwards.
pub(super) async fn set(
    daemon: &ManagerDaemon,
    request: SetAddressesRequest,
) -> Result<StandbyRecord, Status> {
    manager_search::check_addresses(&request.managers)?;
    match daemon.stage() {
        DaemonStage::Member(member) => {
            let old = member.key_store.addresses();
            let new = checked(&old, &request).await?;
            save(&member.key_store, &new)?;
            if !request.managers.is_empty() {
                set_candidates(daemon, &request.managers)?;
            }
            commit_advertise_address(&member).await;
            if new.listen != old.listen {
                sleep(WORKER_NOTICE).await;
                *daemon.stage_mut() = DaemonStage::Entering("applying a new listen address".to_owned());
                let _already_stopping = member.end.try_send(ManagerStopReason::Restart);
            }
            Ok(new)
        }
        DaemonStage::Standby(standby) => {
            let key_store = &standby.key_store;
            let new = checked(&key_store.addresses(), &request).await?;
            if !request.managers.is_empty() {
                let current = key_store.identity.current();
                match manager_search::request_current_list(&current, &request.managers).await {
                    Ok(managers) => {
                        let saved = key_store.save_managers(&managers);
                        saved.map_err(|error| internal("cannot write its key file", &error))?;
                    }
                    // The standby searches there until the managers have a quorum.
                    Err(ManagerSearchError::NoQuorum) => {}
                    Err(error) => return Err(error.into()),
                }
                set_candidates(daemon, &request.managers)?;
            }
            save(key_store, &new)?;
            Ok(new)
        }
        stage @ (DaemonStage::Locked(_) | DaemonStage::Entering(_)) => Err(stage.conflict_error()),
        DaemonStage::Empty(_) => Err(failed_precondition(
            Code::NotMember,
            "this manager is not in a cluster",
            "pass the addresses to `bulkhead init` or `bulkhead join`",
        )),
    }
}

/// Replaces and stores the additional addresses at which this node looks for the managers.
pub(super) fn set_candidates(daemon: &ManagerDaemon, addresses: &[String]) -> Result<(), Status> {
    let mut candidates = lock(&daemon.candidate_addresses);
    let stored = manager_search::store_candidates(&daemon.environment.data, addresses);
    stored.map_err(|error| internal("cannot store the managers' addresses", &error))?;
    *candidates = addresses.iter().cloned().collect();
    Ok(())
}

/// Runs a standby like [`StandbyManager::run`], and searches for its managers whenever none accepts it.
pub(super) async fn run_standby(daemon: &ManagerDaemon, standby: &StandbyManager) -> Option<KeyFile> {
    tokio::select! {
        biased;
        () = standby.left.cancelled() => None,
        promoted = Box::pin(standby.run()) => Some(promoted),
        never = Box::pin(search_while_disconnected(daemon, standby)) => match never {},
    }
}

async fn search_while_disconnected(daemon: &ManagerDaemon, standby: &StandbyManager) -> Infallible {
    let key_store = &standby.key_store;
    loop {
        sleep(SEARCH_INTERVAL).await;
        let candidates: BTreeSet<String> = lock(&daemon.candidate_addresses).clone();
        if candidates.is_empty() || standby.is_connected() {
            continue;
        }
        let (current, known) = (key_store.identity.current(), key_store.file().managers.clone());
        let found = manager_search::locate(&current, &known, &candidates, "").await;
        let mut managers = known.clone();
        manager_search::apply_addresses(&mut managers, &found);
        // A list that arrived during the search is newer.
        if key_store.file().managers == known
            && let Err(error) = key_store.save_managers(&managers)
        {
            tracing::warn!(%error, "cannot store the managers' new addresses");
        }
    }
}

/// Returns the manager's listen and advertise addresses after the requested change. Fails if this host cannot
/// listen on the new listen address.
async fn checked(old: &StandbyRecord, request: &SetAddressesRequest) -> Result<StandbyRecord, Status> {
    let new = changed(old, &request.listen, &request.advertise)?;
    if new.listen == old.listen {
        return Ok(new);
    }
    // This manager's own listener occupies the port if one of the two addresses is a wildcard.
    let overlaps = match (old.listen.parse::<SocketAddr>(), new.listen.parse::<SocketAddr>()) {
        (Ok(old), Ok(new)) => {
            old.port() == new.port() && (old.ip().is_unspecified() || new.ip().is_unspecified())
        }
        _ => false,
    };
    match NetworkListener::bind(&new.listen).await {
        Err(error) if !(overlaps && error.kind() == io::ErrorKind::AddrInUse) => Err(failed_precondition(
            Code::CannotListen,
            format!("cannot listen on {}: {error}", new.listen),
            "pass --listen with a free port and an address of this host; nothing was changed",
        )),
        Ok(_) | Err(_) => Ok(new),
    }
}

fn save(key_store: &KeyStore, addresses: &StandbyRecord) -> Result<(), Status> {
    let saved = key_store.update(|keys| store_addresses(keys, addresses.clone()));
    saved.map_err(|error| internal("cannot write its key file", &error))
}

/// Writes this manager's advertise address to its node object, if it differs and there is a quorum.
async fn commit_advertise_address(member: &ActiveManager) {
    let advertise = member.key_store.addresses().advertise;
    member.update_own_record(|node| node.address = advertise).await;
}

/// Keeps the known addresses of the other managers, and this manager's address in its node object, up to date
/// until the manager stops.
pub(super) async fn follow(daemon: Arc<ManagerDaemon>, member: Arc<ActiveManager>) {
    let mut ticker = Ticker::new(CHECK_INTERVAL, &member.replica, &member.stop);
    while ticker.next().await {
        let refreshed = Box::pin(refresh(&daemon, &member));
        member.stop.run_until_cancelled(refreshed).await;
    }
}

async fn refresh(daemon: &ManagerDaemon, member: &ActiveManager) {
    let (book, state) = (member.peers.addresses(), member.replica.state());
    let mut managers = match ca::manager_addresses(&state) {
        listed if listed.is_empty() => member.key_store.file().managers.clone(),
        listed => listed,
    };
    book.set_listed(&managers, member.clock.monotonic());
    let advertise = member.key_store.addresses().advertise;
    let own = managers
        .iter()
        .find(|manager| manager.node_id == member.node.as_bytes());
    let is_listed = own.is_some_and(|own| own.address == advertise);
    managers.retain(|manager| manager.node_id != member.node.as_bytes());

    let mut candidates = book.take_announcements();
    let given: BTreeSet<String> = lock(&daemon.candidate_addresses).clone();
    if member.fresh.is_fresh() {
        // Once the state has the addresses, a search would only slow every later election.
        let is_known = |address: &String| {
            *address == advertise || managers.iter().any(|manager| manager.address == *address)
        };
        if !given.is_empty() && given.iter().all(is_known) {
            drop(set_candidates(daemon, &[])); // the next check tries again
        }
        commit_advertise_address(member).await;
    } else if !is_listed || !given.is_empty() {
        candidates.extend(given);
        let known = book.resolve_all(managers.clone());
        candidates.extend(known.into_iter().map(|manager| manager.address));
    }
    candidates.remove(&advertise);
    let current = member.key_store.identity.current();
    for (node, address) in manager_search::locate(&current, &managers, &candidates, &advertise).await {
        if book.address(node).as_ref() != Some(&address) {
            tracing::info!(%node, address, "found another manager at a new address");
        }
        book.record_found(node, address, member.clock.monotonic());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record([listen, advertise]: [&str; 2]) -> StandbyRecord {
        StandbyRecord {
            listen: listen.into(),
            advertise: advertise.into(),
        }
    }

    #[test]
    fn changing_the_listen_address_also_changes_an_identical_advertise_address() {
        let (wildcard, specific) = (["0.0.0.0:1", "10.0.0.1:1"], ["10.0.0.1:1", "10.0.0.1:1"]);
        let forwarded = ["10.0.0.1:1", "192.0.2.1:9"];
        // Each pair is the listen address and the advertise address.
        for (old, [listen, advertise], new) in [
            (wildcard, ["", ""], wildcard),
            (wildcard, ["", "10.0.0.2:1"], ["0.0.0.0:1", "10.0.0.2:1"]),
            (wildcard, ["", "m.example:2"], ["0.0.0.0:2", "m.example:2"]),
            (wildcard, ["", "[fd00::2]:1"], ["[::]:1", "[fd00::2]:1"]),
            (["[::]:1", "[fd00::2]:1"], ["", "10.0.0.1:1"], wildcard),
            (specific, ["", "10.0.0.2:2"], ["10.0.0.2:2", "10.0.0.2:2"]),
            (specific, ["10.0.0.2:2", ""], ["10.0.0.2:2", "10.0.0.2:2"]),
            (specific, ["0.0.0.0:1", ""], wildcard),
            (specific, ["", "m.example:1"], ["10.0.0.1:1", "m.example:1"]),
            (specific, forwarded, forwarded),
            (forwarded, ["", "192.0.2.2:8"], ["10.0.0.1:1", "192.0.2.2:8"]),
        ] {
            let got = changed(&record(old), listen, advertise).expect("valid addresses");
            assert_eq!(got, record(new), "{old:?} with '{listen}' and '{advertise}'");
        }
    }

    #[test]
    fn unusable_manager_addresses_are_rejected() {
        let old = record(["0.0.0.0:1", "10.0.0.1:1"]);
        for (listen, advertise) in [
            ("m.example:1", ""),
            ("", "0.0.0.0:1"),
            ("", "10.0.0.2"),
            ("", "a b:1"),
        ] {
            assert!(
                changed(&old, listen, advertise).is_err(),
                "'{listen}' and '{advertise}'"
            );
        }
    }
}
