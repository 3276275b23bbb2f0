//! Certificate renewal. Stores the managers' addresses and the cluster's root CAs, and renews the node's certificate
//! long before it expires. If its root CA was rotated out while the node was offline, the node re-enrolls with its key.

use crate::daemon::key_store::{KeyStore, KeyStoreError};
use crate::daemon::member::JoinedWorker;
use crate::session::{ManagerConnection, is_rejection};
use bulkhead_identity::Identity;
use bulkhead_identity::enrollment::reenroll::{
    CertificateRenewalError, RejoiningDaemon, reenroll, rejoin_hint,
};
use bulkhead_identity::enrollment::renewal;
use bulkhead_identity::enrollment::renewal::CertificateRenewal;
use bulkhead_identity::peers::manager_directory::TrustedManagers;
use bulkhead_identity::root_rotation::{self, AnnouncedRootCertificates, RootRotationAction};
use bulkhead_platform::environment::random;
use bulkhead_platform::error::error_chain;
use bulkhead_proto::wire::Managers;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

/// The time without a connection to a manager after which a node requests a new certificate for its existing
/// key (re-enrolls). Its certificate may be the reason why it cannot connect.
const REENROLL_AFTER: Duration = Duration::from_secs(5);
/// Delay before the next re-enrollment attempt, after a manager has accepted or denied the previous one. If
/// no manager gave a decision, the delay is [`REENROLL_AFTER`] instead.
const REENROLL_RETRY_DELAY: Duration = Duration::from_secs(15);
/// Interval between checks of the manager's clock, which may jump.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Timeout of one certificate renewal attempt.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(15);
/// Delay between certificate renewal attempts. It is short because a root CA rotation may be waiting for this
/// node's new certificate.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Returns the next step that this node must take in a root CA rotation, given the managers' latest update.
pub(crate) fn next_rotation_step(identity: &Identity, announced: &Managers) -> Option<RootRotationAction> {
    let announced = AnnouncedRootCertificates {
        roots: &announced.roots,
        previous_root: None,
        issuer: &announced.issuer,
    };
    root_rotation::next_action(&identity.current(), &announced)
}

/// Keeps the trusted root CAs up to date, renews the node's certificate, and re-enrolls when needed, for the lifetime
/// of the worker.
pub(crate) async fn run(member: Arc<JoinedWorker>) {
    let following = persist_updates(&member.key_store, member.managers.subscribe());
    tokio::join!(following, renew(&member), reenroll_when_disconnected(&member));
}

/// Persists each update of the managers' addresses and trusted root CAs.
async fn persist_updates(key_store: &KeyStore, mut updates: watch::Receiver<Managers>) {
    loop {
        let now = updates.borrow_and_update().clone();
        if let Err(error) = key_store.update_managers(&now) {
            tracing::error!(error = %error_chain(&error), "could not store the managers' addresses and the trusted root CAs");
            sleep(RETRY_DELAY).await;
        } else if updates.changed().await.is_err() {
            return;
        }
    }
}

/// Renews the certificate whenever it is due.
async fn renew(member: &JoinedWorker) {
    loop {
        wait_until_due(member).await;
        let mut renewal = None;
        while let Err(error) = try_renew(&mut renewal, member).await {
            tracing::warn!(error = %error_chain(&error), "could not renew the certificate; will retry");
            sleep(RETRY_DELAY).await;
        }
        tracing::info!(target: "audit", "renewed the certificate of this node");
    }
}

/// Waits until the node's certificate is due for renewal. That happens when most of its lifetime has passed,
/// when it is not valid yet, when the cluster switches to a root CA that did not issue the certificate, or
/// when the key file has been sealed.
async fn wait_until_due(member: &JoinedWorker) {
    // Jitter spreads renewals. Without entropy they merely coincide.
    let jitter = random(&*member.node.entropy).map_or(0, u64::from_le_bytes);
    let identity = &member.key_store.identity;
    let mut updates = member.managers.subscribe();
    let mut changed = identity.changed();
    loop {
        let is_due = manager_now_ms(member)
            .is_some_and(|now_ms| renewal::is_due(&identity.current().certificate, jitter, now_ms));
        let announced = updates.borrow_and_update().clone();
        if announced.seal_key
            && let Err(error) = member.key_store.seal()
        {
            tracing::error!(error = %error_chain(&error), "could not seal the key of this node; will retry");
        }
        // Renew only after this node trusts the new root.
        if is_due
            || member.key_store.has_exposed_key()
            || next_rotation_step(identity, &announced) == Some(RootRotationAction::Renew)
        {
            return;
        }
        tokio::select! {
            biased;
            Ok(()) = updates.changed() => {}
            Ok(()) = changed.changed() => {}
            () = sleep(CLOCK_CHECK_INTERVAL) => {}
        }
    }
}

/// Returns the time on the clock of the session's manager. By its own clock, a worker whose clock is wrong would renew
/// continuously.
fn manager_now_ms(member: &JoinedWorker) -> Option<i64> {
    let connection = member.connected.borrow();
    let now_ms = connection.as_ref()?.manager_now_ms.load(Ordering::Relaxed);
    (now_ms != 0).then_some(now_ms)
}

/// The reason why one certificate renewal attempt failed.
#[derive(Debug, thiserror::Error)]
enum RenewalAttemptError {
    #[error(transparent)]
    Request(#[from] CertificateRenewalError),
    #[error(transparent)]
    Store(#[from] KeyStoreError),
}

/// Makes one attempt to renew the node's certificate. All attempts of one renewal use the same newly
/// generated key.
async fn try_renew(
    renewal: &mut Option<CertificateRenewal>,
    member: &JoinedWorker,
) -> Result<(), RenewalAttemptError> {
    let renewal = match renewal {
        Some(in_progress) => in_progress,
        None => renewal.insert(CertificateRenewal::new(&*member.node.entropy)?),
    };
    let request = async {
        let session = ManagerConnection::wait(member.connected.subscribe()).await;
        // Take the lock only once there is a session. Without one, re-enrollment needs the lock.
        let guard = member.key_store.renewal_lock.lock().await;
        (guard, renewal.send(session.channel).await)
    };
    let (_guard, credentials) = timeout(RENEWAL_TIMEOUT, request)
        .await
        .map_err(|_| CertificateRenewalError::Timeout)?;
    Ok(member.key_store.renew(credentials?)?)
}

/// Requests a new certificate for the node's existing key (re-enrolls) after a period without a connection to
/// a manager.
async fn reenroll_when_disconnected(member: &JoinedWorker) {
    let mut connected = member.connected.subscribe();
    loop {
        let _ = connected.wait_for(Option::is_none).await; // `member` keeps the sender alive
        let is_disconnected = timeout(REENROLL_AFTER, ManagerConnection::wait(connected.clone()))
            .await
            .is_err();
        if is_disconnected && reenroll_with_any_manager(member).await {
            sleep(REENROLL_RETRY_DELAY).await;
        }
    }
}

/// Requests re-enrollment from each manager in turn. Returns whether any manager accepted or denied the
/// request.
async fn reenroll_with_any_manager(member: &JoinedWorker) -> bool {
    let key_store = &member.key_store;
    let entropy = &*member.node.entropy;
    let mut is_decided = false;
    let _guard = key_store.renewal_lock.lock().await;
    let current = key_store.identity.current();
    let trusted = member
        .directory
        .trusted_managers(&current, &key_store.managers())
        .await;
    let (daemon, name) = (RejoiningDaemon::Worker, &key_store.name);
    let TrustedManagers { managers, expect } = trusted.unwrap_or_else(|error| {
        tracing::warn!(%error, "this node cannot return to its cluster: {}", error.hint(daemon, name));
        TrustedManagers::empty()
    });
    for manager in managers {
        match reenroll(&current, &manager.address, expect.clone(), entropy).await {
            Ok(credentials) => match key_store.renew(credentials) {
                Ok(()) => {
                    tracing::info!(target: "audit", "this node obtained a new certificate by re-enrolling with its registered key");
                    return true;
                }
                Err(error) => {
                    tracing::error!(error = %error_chain(&error), "could not store the new credentials")
                }
            },
            Err(error) if error.needs_rejoin() => {
                is_decided = true;
                if matches!(&error, CertificateRenewalError::Rpc(status) if is_rejection(status))
                    && member.connected.borrow().is_none()
                {
                    member.rejected.send_replace(true);
                }
                tracing::warn!(manager = manager.address, error = %error_chain(&error), "this node cannot return to its cluster: {}", rejoin_hint(daemon, name));
            }
            Err(error) => {
                is_decided |= !error.is_undecided();
                tracing::info!(manager = manager.address, error = %error_chain(&error), "could not obtain a new certificate from this manager by re-enrolling");
            }
        }
    }
    is_decided
}

#[cfg(test)]
mod tests {
    use bulkhead_identity::key_file::KeyFile;
    use bulkhead_identity::x509::csr;
    use bulkhead_identity::{
        Certificate, CertificateAuthority, CertificateSubject, Credentials, PrivateKey, TrustBundle,
        UnlockKey,
    };
    use bulkhead_platform::environment::{Clock as _, SystemClock};
    use bulkhead_proto::{ClusterId, NodeId, Role};

    use super::*;

    const CLUSTER: ClusterId = ClusterId::from_bytes([7; 16]);

    fn authority() -> CertificateAuthority {
        CertificateAuthority::generate(CLUSTER, now_ms() - 60_000).expect("a root")
    }

    fn now_ms() -> i64 {
        i64::try_from(SystemClock::start().wall_millis()).expect("a date")
    }

    fn credentials(authority: &CertificateAuthority) -> Credentials {
        let key = PrivateKey::generate().expect("a key");
        let public = csr::public_key(&key.csr().expect("a request")).expect("valid test credentials");
        let subject = CertificateSubject {
            cluster: CLUSTER,
            node: NodeId::from_bytes([1; 16]),
            role: Role::Worker,
        };
        let der = authority
            .issue(&subject, &public, now_ms() - 60_000, now_ms() + 3_600_000)
            .expect("a certificate");
        Credentials {
            key,
            certificate: Certificate::from_der(&der).expect("valid test credentials"),
            chain: Vec::new(),
            bundle: TrustBundle::from_ders(vec![authority.root_der().to_vec()])
                .expect("valid test credentials"),
        }
    }

    fn key_file(authority: &CertificateAuthority) -> KeyFile {
        KeyFile {
            credentials: credentials(authority).into(),
            name: "worker".into(),
            managers: Vec::new(),
            manager: None,
            lock: None,
            standby: None,
        }
    }

    #[test]
    fn sealed_key_opens_only_with_its_host_key_and_the_plaintext_key_is_retired() {
        let directory = tempfile::tempdir().expect("a directory");
        let (path, authority) = (directory.path().join("node.key"), authority());
        key_file(&authority).save(&path).expect("written");
        let open = |bytes: &[u8]| {
            let host_keys = bytes
                .iter()
                .filter_map(|&byte| UnlockKey::from_bytes(1, &[byte; 32]));
            KeyStore::open(&path, &Vec::from_iter(host_keys)).map(|store| store.expect("there"))
        };
        let renew = |store: KeyStore| store.renew(credentials(&authority)).expect("renewed");

        open(&[]).expect("plaintext").seal().expect("no host key");
        renew(open(&[1]).expect("plaintext"));
        assert!(KeyFile::load(&path).is_ok(), "release 0.1 can still read it");

        open(&[1]).expect("plaintext").seal().expect("sealed");
        let restarted = open(&[2, 1]).expect("its host key");
        assert!(restarted.has_exposed_key());
        renew(restarted);
        assert!(!open(&[1]).expect("its host key").has_exposed_key());
        for error in [open(&[]), open(&[2])].map(|opened| opened.expect_err("another host")) {
            assert!(error.to_string().contains("--for-node worker"), "{error}");
        }
    }

    /// Checks that a failed write of the trusted root CAs is retried. Otherwise, a full disk would stall a
    /// root CA rotation until its deadline.
    #[tokio::test]
    async fn failed_write_of_trusted_root_cas_is_retried() {
        let directory = tempfile::tempdir().expect("a directory");
        let (there, gone) = (directory.path().join("there"), directory.path().join("gone"));
        std::fs::create_dir(&there).expect("a directory");
        let (old, new) = (authority(), authority());
        let path = there.join("node.key");
        key_file(&old).save(&path).expect("written");
        let key_store = KeyStore::open(&path, &[]).expect("ours").expect("there");
        let (sender, updates) = watch::channel(Managers::default());
        let roots = vec![old.root_der().to_vec(), new.root_der().to_vec()];
        let mut changed = key_store.identity.changed();

        std::fs::rename(&there, &gone).expect("the rename succeeds");
        sender.send_replace(Managers {
            roots: roots.clone(),
            ..Default::default()
        });
        let followed = persist_updates(&key_store, updates);
        tokio::pin!(followed);
        tokio::select! {
            biased;
            () = &mut followed => panic!("the loop exited"),
            () = tokio::task::yield_now() => {} // the first attempt has run
        }
        assert_eq!(key_store.identity.current().bundle.roots().len(), 1);
        std::fs::rename(&gone, &there).expect("the rename succeeds");
        tokio::select! {
            biased;
            () = &mut followed => panic!("the loop exited"),
            changed = timeout(10 * RETRY_DELAY, changed.changed()) => changed.expect("the write is retried").expect("the sender is alive"),
        }
        assert_eq!(key_store.identity.current().bundle.ders(), roots);
    }
}
