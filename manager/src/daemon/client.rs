//! Client helpers for RPCs from this node to the managers: choosing targets, trying them in turn, and
//! re-enrolling with only the node's key when its certificate is rejected.

use std::future::Future;
use std::time::Duration;

use bulkhead_identity::enrollment::reenroll::{self, CertificateRenewalError};
use bulkhead_identity::peers::manager_directory::TrustedManagers;
use bulkhead_identity::tls::{self, ExpectedServerIdentity};
use bulkhead_identity::{Credentials, Identity, PinnedKeys};
use bulkhead_platform::environment::Entropy;
use bulkhead_platform::error::error_chain;
use bulkhead_proto::NodeId;
use bulkhead_proto::wire::ManagerAddress;
use bulkhead_raft::RaftMembership;
use tokio::time::{Instant, timeout};
use tonic::transport::Channel;

use super::error::MaintenanceError;
use super::key_store::KeyStore;

/// Timeout for a certificate renewal at one manager.
pub(super) const RENEWAL_TIMEOUT: Duration = Duration::from_secs(15);
/// Time for which a node may go without any manager accepting its connections before it requests a new certificate,
/// in case its current certificate is the cause.
pub(super) const ISOLATION_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay before the next re-enrollment attempt if no manager either accepted or denied the request.
const UNDECIDED_RETRY_DELAY: Duration = Duration::from_secs(2);
/// Delay before the next re-enrollment attempt after a denial, which only an administrator can resolve.
const DENIED_RETRY_DELAY: Duration = Duration::from_secs(15);

/// A manager's address and the identity that it must prove.
pub(super) type ManagerTarget = (String, ExpectedServerIdentity);

/// Returns the other managers in the Raft configuration. If the Raft store is empty, returns `saved_managers`
/// (from the key file) instead. A new manager needs this fallback, because its store stays empty while the
/// other managers reject its certificate.
pub(super) fn other_managers(
    members: &RaftMembership,
    own: NodeId,
    saved_managers: &[ManagerAddress],
    known: &PinnedKeys,
) -> Vec<ManagerTarget> {
    let mut all: Vec<(NodeId, &String)> = members
        .nodes
        .values()
        .map(|member| (member.node, &member.address))
        .collect();
    if all.is_empty() {
        let node = |manager: &ManagerAddress| NodeId::try_from(manager.node_id.as_slice()).ok();
        all.extend(
            saved_managers
                .iter()
                .filter_map(|manager| Some((node(manager)?, &manager.address))),
        );
    }
    all.retain(|(node, _)| *node != own);
    let to_target = |(node, address): (NodeId, &String)| {
        (
            address.clone(),
            ExpectedServerIdentity::Manager(node, known.clone()),
        )
    };
    all.into_iter().map(to_target).collect()
}

/// Returns the managers that this node trusts while it is a standby (a manager without a Raft replica).
pub(super) fn trusted_targets(TrustedManagers { managers, expect }: TrustedManagers) -> Vec<ManagerTarget> {
    let managers = managers.into_iter();
    managers
        .map(|manager| (manager.address, expect.clone()))
        .collect()
}

/// Creates channels to these managers with this node's identity.
pub(super) fn channels(identity: &Identity, managers: Vec<ManagerTarget>) -> Vec<Channel> {
    let channel = |(address, expect): ManagerTarget| tls::channel(identity, &address, expect).ok();
    managers.into_iter().filter_map(channel).collect()
}

/// Tries each manager in turn. Returns the first successful response, or the last error.
pub(super) async fn try_each<T, E: Into<MaintenanceError>, F: Future<Output = Result<T, E>>>(
    managers: Vec<Channel>,
    attempt_timeout: Duration,
    call: impl Fn(Channel) -> F,
) -> Result<T, MaintenanceError> {
    let mut last = MaintenanceError::NoResponse;
    for manager in managers {
        match timeout(attempt_timeout, call(manager)).await {
            Ok(Ok(response)) => return Ok(response),
            Ok(Err(error)) => last = error.into(),
            Err(_) => {}
        }
    }
    Err(last)
}

/// The error of a re-enrollment in which no manager issued new credentials.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ReenrollFailedError {
    /// The delay before the next re-enrollment attempt.
    wait: Duration,
    /// The most relevant error from the managers that were tried.
    pub(super) why: String,
}

/// Returns the earliest time for the next re-enrollment attempt after this result.
pub(super) fn next_try<T>(result: &Result<T, ReenrollFailedError>) -> Instant {
    Instant::now()
        + result
            .as_ref()
            .map_or_else(|failure| failure.wait, |_| UNDECIDED_RETRY_DELAY)
}

/// Re-enrolls with [`request_credentials`] and installs the new credentials.
pub(super) async fn reenroll_and_store(
    key_store: &KeyStore,
    managers: &[ManagerTarget],
    entropy: &dyn Entropy,
) -> Result<(), ReenrollFailedError> {
    let _turn = key_store.renewal_lock.lock().await;
    match key_store.renew(request_credentials(&key_store.identity.current(), managers, entropy).await?) {
        Ok(()) => {
            tracing::info!(target: "audit", "this node obtained a new certificate by re-enrolling with its registered key")
        }
        Err(error) => tracing::error!(error = error_chain(&error), "failed to store the new credentials"),
    }
    Ok(())
}

/// Asks each manager in turn for a new certificate, because this node's certificate may be from a
/// retired root CA. The node authenticates with the key that the cluster state lists for it.
pub(super) async fn request_credentials(
    current: &Credentials,
    managers: &[ManagerTarget],
    entropy: &dyn Entropy,
) -> Result<Credentials, ReenrollFailedError> {
    let (mut wait, mut why) = (UNDECIDED_RETRY_DELAY, "no other manager is known".to_owned());
    for (manager, expect) in managers {
        let error = match reenroll::reenroll(current, manager, expect.clone(), entropy).await {
            Ok(new) => return Ok(new),
            Err(error) => error,
        };
        let message = match &error {
            CertificateRenewalError::Rpc(status) => status.message().to_owned(),
            error => error_chain(error),
        };
        tracing::debug!(
            manager,
            reason = message,
            "re-enrollment with this node's key failed"
        );
        // A denial is more informative than an unreachable manager.
        if !error.is_undecided() {
            wait = DENIED_RETRY_DELAY;
        }
        if !error.is_undecided() || wait == UNDECIDED_RETRY_DELAY {
            why = format!("{manager}: {message}");
        }
    }
    Err(ReenrollFailedError { wait, why })
}

#[cfg(test)]
mod tests {
    use bulkhead_platform::environment::SystemEntropy;
    use bulkhead_proto::Role;

    use super::*;
    use crate::testing::TestManager;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn node_retries_reenrollment_sooner_after_a_connection_error_than_after_a_denial() {
        let manager = TestManager::start().await;
        let node = manager.add_node(Role::Worker, "worker-1").await;
        let gone = std::net::TcpListener::bind("127.0.0.1:0").and_then(|listener| listener.local_addr());
        let at = |address: String| (address, ExpectedServerIdentity::AnyManager);
        let (gone, here) = (at(gone.expect("a port").to_string()), at(manager.address.clone()));
        let attempt = async |targets: &[ManagerTarget]| {
            let new = request_credentials(&node.current(), targets, &SystemEntropy).await;
            let new = new.map(|new| new.certificate.subject());
            new.map_err(|failure| (failure.wait, failure.why.contains("does not list this node")))
        };
        assert_eq!(
            attempt(std::slice::from_ref(&gone)).await,
            Err((UNDECIDED_RETRY_DELAY, false))
        );
        assert_eq!(attempt(&[gone.clone(), here.clone()]).await, Ok(node.subject()));
        manager.remove(node.subject().node).await;
        assert_eq!(attempt(&[gone, here]).await, Err((DENIED_RETRY_DELAY, true)));
    }

    #[test]
    fn manager_with_empty_raft_store_reads_other_managers_from_key_file() {
        let node = |n: u8| NodeId::from_bytes([n; 16]);
        let address = |n: u8| format!("10.0.0.{n}:7443");
        let member = |n: u8| bulkhead_raft::RaftMemberInfo {
            node: node(n),
            address: address(n),
        };
        let saved_managers = [1, 9].map(|n| ManagerAddress {
            node_id: node(n).to_wire(),
            address: address(n),
            ..Default::default()
        });
        let known = |nodes: &[u8]| {
            let members = RaftMembership {
                nodes: nodes.iter().map(|n| (u64::from(*n), member(*n))).collect(),
                ..RaftMembership::default()
            };
            let others = other_managers(
                &members,
                node(1),
                &saved_managers,
                &PinnedKeys::from_list(Vec::new()),
            );
            others.into_iter().map(|(address, _)| address).collect::<Vec<_>>()
        };
        assert_eq!(known(&[1, 2, 3]), [address(2), address(3)]);
        assert!(known(&[1]).is_empty());
        assert_eq!(known(&[]), [address(9)]);
    }
}
