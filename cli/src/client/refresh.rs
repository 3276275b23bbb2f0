//! Keeps an operator's context valid through a root rotation. The context adopts the cluster's trust bundle,
//! has its certificate signed by the new root, and re-enrolls with its key if the previous root is already
//! gone. The certificate's expiry does not change.

use std::time::Duration;

use bulkhead_identity::TrustBundle;
use bulkhead_identity::enrollment::reenroll::reenroll;
use bulkhead_identity::enrollment::renewal::CertificateRenewal;
use bulkhead_identity::root_rotation::{AnnouncedRootCertificates, RotationAction, next_action};
use bulkhead_identity::tls::ExpectedServer;
use bulkhead_platform::environment::SystemEntropy;
use bulkhead_proto::wire::ClusterStatus;
use tokio::time::timeout;
use tonic::transport::Channel;

use crate::client::context::CliContext;

/// Time limit for refreshing the operator's credentials. The current command does not depend on the refresh.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(5);

/// Updates the context's key file to match the cluster's current root CAs, and returns whether the file changed. Errors
/// are ignored: the current command does not depend on the refresh, and the next command retries it.
pub(crate) async fn refresh_credentials(
    context: &CliContext,
    channel: Channel,
    status: &ClusterStatus,
) -> bool {
    let refreshed = timeout(REFRESH_TIMEOUT, try_refresh(context, channel, status)).await;
    matches!(refreshed, Ok(Ok(true)))
}

async fn try_refresh(context: &CliContext, channel: Channel, status: &ClusterStatus) -> anyhow::Result<bool> {
    let mut changed = false;
    let mut current = context.identity()?.current();
    let trust = AnnouncedRootCertificates {
        roots: &status.roots,
        previous_root: None,
        issuer: &status.issuer,
    };
    if next_action(&current, &trust) == Some(RotationAction::Trust) {
        let bundle = TrustBundle::from_ders(status.roots.clone())?;
        current = context.replace(current.with_bundle(bundle))?;
        changed = true;
    }
    if next_action(&current, &trust) == Some(RotationAction::Renew) {
        context.replace(CertificateRenewal::new(&SystemEntropy)?.send(channel).await?)?;
        changed = true;
    }
    Ok(changed)
}

/// Asks each manager in turn to issue a new certificate for the operator's existing key. Returns whether a
/// manager issued one.
pub(crate) async fn reenroll_with_key(context: &CliContext, addresses: &[String]) -> bool {
    let Ok(identity) = context.identity() else {
        return false;
    };
    let current = identity.current();
    for address in addresses {
        if let Ok(credentials) = reenroll(&current, address, ExpectedServer::AnyManager, &SystemEntropy).await
            && context.replace(credentials).is_ok()
        {
            return true;
        }
    }
    false
}
