//! Sends new addresses to a daemon on this host.

use std::time::Duration;

use bulkhead_client::connection::{ApiConnection, READ_LOG_HINT, call_once};
use bulkhead_proto::wire::{
    JoinProgress, JoinRequest, LocalStatus, Phase, SetAddressesRequest, SetAddressesResponse,
};
use tokio::time::{Instant, sleep};

use crate::client::daemon::local_status;
use crate::client::join::join_with_progress;
use crate::error::{CliError, Code};

/// Timeout for the request that sets a daemon's addresses, and for the restart or reconnection that follows
/// it.
const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Sends new addresses to a local daemon, and waits until it runs with them. A manager restarts its server if
/// its listen address changes. The wait does not need a quorum, because the other managers may not have their
/// new addresses yet.
pub(crate) async fn set(
    daemon: &ApiConnection,
    request: SetAddressesRequest,
) -> Result<SetAddressesResponse, CliError> {
    let mut client = daemon.local();
    let response = call_once("addresses", TIMEOUT, READ_LOG_HINT, client.set_addresses(request)).await?;
    wait_until(daemon, |status| status.phase() == Phase::Member).await?;
    Ok(response)
}

/// Returns whether running `join` on a host that is already in a cluster should update the daemon's manager
/// addresses instead of failing. That is the case for a worker of the same cluster that is not connected to a
/// manager, or does not know one of the `addresses`.
pub(crate) fn needs_addresses(status: &LocalStatus, cluster_id: &[u8], addresses: &[String]) -> bool {
    let is_new = |address: &String| !status.managers.contains(address);
    status.role().runs_tasks()
        && status.cluster_id == cluster_id
        && (!status.ready || addresses.iter().any(is_new))
}

/// The outcome of `join` on a worker that is already in the token's cluster.
pub(crate) enum RepeatedJoin {
    /// The worker has found its managers at the token's addresses, and has not used the token.
    Reconnected,
    /// The worker has used the token to replace its node with the one that has this ID.
    Replaced(String),
    /// Neither the addresses nor the token were of use, and nothing has changed.
    Unchanged(CliError),
}

/// Brings a worker back that [`needs_addresses`]. If it knows none of the `managers`, it replaces its node, provided that
/// it can tell `join_token` from the old token of a removed manager.
pub(crate) async fn repeat_join(
    worker: &ApiConnection,
    join_token: &str,
    managers: &[String],
    show: impl FnMut(&JoinProgress, &str),
) -> Result<RepeatedJoin, CliError> {
    let Err(unreachable) = reconnect_worker(worker, managers.to_vec()).await else {
        return Ok(RepeatedJoin::Reconnected);
    };
    let request = JoinRequest {
        join_token: join_token.to_owned(),
        addresses: managers.to_vec(),
        ..Default::default()
    };
    match join_with_progress(worker, request, show).await {
        Ok(node) => {
            wait_until(worker, |status| status.ready).await?;
            Ok(RepeatedJoin::Replaced(node))
        }
        Err(unused) if unused.code() == Code::AlreadyMember => {
            let reason = format!("{}; {}", unreachable.reason(), unused.reason());
            let help = format!("{}; {}", unreachable.help(), unused.help());
            let error = CliError::new(unreachable.code(), "join", reason, help);
            Ok(RepeatedJoin::Unchanged(error))
        }
        Err(error) => Err(error),
    }
}

/// Gives a worker the manager addresses of a repeated `join`, and waits until it has connected to a manager. An old token
/// may name a manager that has since been removed, so the worker accepts only the managers that it knows.
async fn reconnect_worker(worker: &ApiConnection, managers: Vec<String>) -> Result<(), CliError> {
    let request = SetAddressesRequest {
        managers,
        known_managers_only: true,
        ..Default::default()
    };
    set(worker, request).await?;
    wait_until(worker, |status| status.ready).await
}

async fn wait_until(daemon: &ApiConnection, is_done: impl Fn(&LocalStatus) -> bool) -> Result<(), CliError> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let reason = match local_status(daemon).await {
            Ok(status) if is_done(&status) => return Ok(()),
            Ok(status) => status.detail,
            Err(error) => error.reason().to_owned(),
        };
        if Instant::now() >= deadline {
            let reason = format!("the daemon has the new addresses, but is not ready: {reason}");
            return Err(CliError::new(
                Code::NotReady,
                "addresses",
                reason,
                "see the daemon's log",
            ));
        }
        sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::Role;

    use super::*;

    #[test]
    fn repeated_join_command_only_updates_the_manager_addresses_of_a_disconnected_worker() {
        for (role, cluster, ready, address, expected) in [
            (Role::Worker, 1, true, "new:1", true),
            (Role::Worker, 1, false, "old:1", true),
            (Role::Worker, 1, true, "old:1", false),
            (Role::Worker, 2, false, "new:1", false),
            (Role::Manager, 1, false, "new:1", false),
        ] {
            let status = LocalStatus {
                role: role.into(),
                cluster_id: vec![1; 16],
                ready,
                managers: vec!["old:1".into()],
                ..Default::default()
            };
            let got = needs_addresses(&status, &[cluster; 16], &[address.to_owned()]);
            assert_eq!(got, expected, "{role:?} {cluster} {ready} {address}");
        }
    }
}
