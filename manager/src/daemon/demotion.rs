//! Turns this manager into a standby when an administrator demotes it. It gets a standby's certificate while the
//! others still accept it, leaves the quorum, and stops being a manager once the cluster lists it as a
//! standby.
//!
//! The standby's key file is stored next to the manager's from the first step on, so the demotion resumes
//! after a crash at any point.

use std::sync::Arc;
use std::time::Duration;

use bulkhead_identity::Identity;
use bulkhead_identity::enrollment::reenroll::CertificateRenewalError;
use bulkhead_identity::enrollment::renewal::CertificateRenewal;
use bulkhead_identity::key_file::{KeyFile, KeyFileError};
use bulkhead_identity::peers::manager_directory::TrustedManagers;
use bulkhead_platform::error::error_chain;
use bulkhead_proto::wire::{Availability, Node, Role as WireRole, StandbyHeartbeatRequest};

use super::client::{RENEWAL_TIMEOUT, channels, trusted_targets, try_each};
use super::error::MaintenanceError;
use super::member::ActiveManager;
use super::{ManagerStopReason, standby, voting};
use crate::ca;
use crate::ticker::Ticker;

/// Interval between checks for a pending demotion.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Demotes this manager to a standby when an administrator requests it. Runs until the manager stops.
pub(super) async fn follow(member: Arc<ActiveManager>) {
    let mut ticker = Ticker::new(CHECK_INTERVAL, &member.replica, &member.stop);
    let mut pending = None;
    while ticker.next().await {
        let prepared = member.environment.standby_key_file_path().exists();
        let state = member.replica.state();
        let record = state.node(member.node).filter(|_| member.fresh.is_fresh());
        let done = match decide(record, prepared) {
            ManagerDemotionStep::Nothing => Ok(()),
            ManagerDemotionStep::Prepare => prepare(&member, &mut pending).await,
            // The leader accepts the request or returns the reason why not.
            ManagerDemotionStep::Leave => voting::request_leave(&member)
                .await
                .map_err(MaintenanceError::from),
            ManagerDemotionStep::PollRole => poll_role(&member).await,
            ManagerDemotionStep::Cancel => std::fs::remove_file(member.environment.standby_key_file_path())
                .map_err(MaintenanceError::from),
        };
        if let Err(error) = done {
            tracing::warn!(
                error = error_chain(&error),
                "this manager cannot complete its demotion to a standby yet"
            );
        }
    }
}

/// The next step in demoting this manager to a standby.
#[derive(Debug, PartialEq, Eq)]
enum ManagerDemotionStep {
    Nothing,
    /// Obtain a standby certificate.
    Prepare,
    /// Leave the Raft cluster.
    Leave,
    /// Ask the other managers for this node's role, which the local Raft replica can no longer determine.
    PollRole,
    /// The demotion was canceled, so delete the standby key file.
    Cancel,
}

/// Returns the next step in demoting this manager to a standby. `record` is this manager's node object, or
/// `None` if its Raft replica is out of date.
fn decide(record: Option<&Node>, prepared: bool) -> ManagerDemotionStep {
    // The replica may still have received the change of its own role, which also clears the request.
    let record = record.filter(|node| !node.role().is_promotable());
    let is_demoted = record.map(|node| node.is_demotion_requested());
    match (is_demoted, prepared) {
        (Some(true), false) => ManagerDemotionStep::Prepare,
        (Some(true), true) if record.is_some_and(|node| node.availability() != Availability::Drain) => {
            ManagerDemotionStep::Leave
        }
        (Some(true) | None, true) => ManagerDemotionStep::PollRole,
        (Some(false), true) => ManagerDemotionStep::Cancel,
        (Some(false) | None, false) => ManagerDemotionStep::Nothing,
    }
}

/// Obtains the standby certificate that this manager needs after its demotion. Retries use the same key until
/// the certificate is saved. Otherwise each lost response would add another key to the node object.
async fn prepare(
    member: &ActiveManager,
    pending: &mut Option<CertificateRenewal>,
) -> Result<(), MaintenanceError> {
    let renewal = match pending {
        Some(renewal) => renewal,
        None => pending.insert(CertificateRenewal::new(&*member.entropy)?.with_role(WireRole::Standby)),
    };
    let credentials = try_each(member.signers(), RENEWAL_TIMEOUT, |manager| renewal.send(manager)).await;
    let credentials = credentials.inspect_err(|error| {
        // The key may be the cause, so use a new one for the next request.
        if let MaintenanceError::Renew(CertificateRenewalError::Rpc(status)) = error
            && status.code() == tonic::Code::PermissionDenied
        {
            *pending = None;
        }
    })?;
    let mut managers = ca::manager_addresses(&member.replica.state());
    managers.retain(|manager| manager.node_id != member.node.as_bytes());
    let keys = KeyFile {
        credentials: credentials.into(),
        name: member.key_store.name(),
        managers,
        manager: None,
        lock: None,
        standby: Some(member.key_store.addresses()),
    };
    keys.save(&member.environment.standby_key_file_path())?;
    *pending = None;
    tracing::info!(target: "audit", node = %member.node, "this manager obtained a standby certificate and is leaving the quorum");
    Ok(())
}

/// Asks the other managers for this node's role, authenticating with its standby certificate. No manager
/// responds if this node restarts while the other managers are down.
async fn poll_role(member: &ActiveManager) -> Result<(), MaintenanceError> {
    let keys = KeyFile::load(&member.environment.standby_key_file_path());
    if let Err(KeyFileError::Corrupt { .. }) = keys {
        // The certificate is requested again if the demotion is still pending.
        std::fs::remove_file(member.environment.standby_key_file_path())?;
    }
    let keys = keys?;
    let managers = trusted_targets(TrustedManagers::of(keys.managers));
    let managers = channels(&Identity::new(keys.credentials)?, managers);
    let send_heartbeat = |manager| async {
        standby::client(manager)
            .standby_heartbeat(StandbyHeartbeatRequest::default())
            .await
    };
    let result = try_each(managers, RENEWAL_TIMEOUT, send_heartbeat).await;
    if result.is_ok_and(|response| response.get_ref().role().is_promotable()) {
        tracing::info!(target: "audit", node = %member.node, "this manager is a standby now");
        let _ending = member.end.try_send(ManagerStopReason::Demoted); // a full queue already holds a reason to stop
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(wanted: WireRole, availability: Availability) -> Node {
        Node {
            wanted_role: wanted.into(),
            availability: availability.into(),
            ..Default::default()
        }
    }

    #[test]
    fn interrupted_manager_demotion_resumes_from_any_step() {
        let wanted = record(WireRole::Standby, Availability::Active);
        let leaving = record(WireRole::Standby, Availability::Drain);
        let own = record(WireRole::Unspecified, Availability::Active);
        let standby = Node {
            role: WireRole::Standby.into(),
            ..own.clone()
        };
        for (record, prepared, step, what) in [
            (None, false, ManagerDemotionStep::Nothing, "a stale manager"),
            (Some(&own), false, ManagerDemotionStep::Nothing, "a manager"),
            (
                Some(&wanted),
                false,
                ManagerDemotionStep::Prepare,
                "the standby certificate comes first",
            ),
            (
                Some(&wanted),
                true,
                ManagerDemotionStep::Leave,
                "then the manager leaves the quorum",
            ),
            (
                Some(&leaving),
                true,
                ManagerDemotionStep::PollRole,
                "until the record shows a standby",
            ),
            (
                None,
                true,
                ManagerDemotionStep::PollRole,
                "or no manager accepts it as a peer anymore",
            ),
            (
                Some(&standby),
                true,
                ManagerDemotionStep::PollRole,
                "a completed demotion is not a canceled one",
            ),
            (
                Some(&leaving),
                false,
                ManagerDemotionStep::Prepare,
                "a key file that was lost",
            ),
            (
                Some(&own),
                true,
                ManagerDemotionStep::Cancel,
                "an administrator canceled the demotion",
            ),
        ] {
            assert_eq!(decide(record, prepared), step, "{what}");
        }
    }
}
