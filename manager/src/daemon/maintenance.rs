//! The loops that maintain a member's own certificate, root CAs and keys.
//!
//! A member renews its certificate well before it expires, and at once if it has expired or is not valid yet.
//! It follows the cluster's trusted root CAs, obtains a
//! certificate from the signing root CA, and encrypts its key file with the active unlock key. It rotates its
//! data key when the cluster requests that. It reports all of this in its node record, and re-enrolls with
//! its key if the other managers reject its certificate.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bulkhead_identity::UnlockKey;
use bulkhead_identity::enrollment::renewal::CertificateRenewal;
use bulkhead_identity::key_file::ManagerKeyFileState;
use bulkhead_identity::root_rotation::{RootRotationAction, next_action};
use bulkhead_identity::x509::key_rollover::{COMPATIBLE_ROLLOVER_NOTES, MAX_ROLLOVER_NOTES};
use bulkhead_platform::error::error_chain;
use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::wire::{Cluster, GetUnlockKeyRequest, Node};
use bulkhead_raft::state::StateObject;
use tokio::time::{Instant, sleep, timeout};
use zeroize::Zeroizing;

use super::client::{self, ISOLATION_TIMEOUT, RENEWAL_TIMEOUT, channels, try_each};
use super::environment::describe_host;
use super::error::{DaemonError, MaintenanceError};
use super::member::ActiveManager;
use crate::ca::{self, trust};
use crate::keys::autolock;
use crate::ownership::ports::stored_listen_ports;
use crate::replication::peers;
use crate::ticker::Ticker;

/// Interval for checking whether the certificate is due for renewal. Polled because the clock may jump.
const CERTIFICATE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Delay before retrying a failed renewal.
const RENEWAL_RETRY_DELAY: Duration = Duration::from_secs(10);
/// Time for which a manager does not re-enroll again if its new certificate has not ended its isolation. The cause is then
/// something else, such as its clock, and each new key displaces one by which offline nodes recognize this manager.
const REENROLL_PAUSE: Duration = Duration::from_secs(86_400);
/// Interval between attempts to apply the cluster's root CAs and autolock settings on this manager. They are
/// also applied whenever the cluster object changes.
const TRUST_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Timeout for requesting an unlock key from one manager.
const UNLOCK_KEY_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval between checks for a request to re-encrypt the Raft store with a new data key. Failed attempts
/// are retried at the same interval.
const RESEAL_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for one attempt to re-encrypt the Raft store. Old log entries cannot be discarded without a
/// quorum, so an attempt may time out and leave the rest to a later one.
const RESEAL_TIMEOUT: Duration = Duration::from_secs(60);
/// Interval at which this manager saves the other managers' Raft log positions, used to detect rollbacks.
const WATERMARK_SAVE_INTERVAL: Duration = Duration::from_secs(1);

/// Saves the other managers' log positions (watermarks, used to detect rollbacks) periodically and at shutdown.
pub(super) async fn persist_watermarks(member: Arc<ActiveManager>) {
    let mut ticker = Ticker::new(WATERMARK_SAVE_INTERVAL, &member.replica, &member.stop);
    let mut running = true;
    while running {
        running = ticker.next().await;
        if !member.rollback_detector.has_unsaved_changes() {
            continue;
        }
        let detector = member.rollback_detector.clone();
        if let Err(error) = member.environment.blocking.run(move || detector.persist()).await {
            tracing::warn!(%error, "failed to save the other managers' Raft log positions, which are used to detect rollbacks");
        }
    }
}

/// Renews this manager's certificate whenever that is due.
pub(super) async fn renew_when_due(member: Arc<ActiveManager>) {
    let mut ticker = Ticker::new(CERTIFICATE_CHECK_INTERVAL, &member.replica, &member.stop);
    while ticker.next().await {
        // A manager whose clock differs from the others' would take every new certificate for due.
        let trusts_clock = member.fresh.is_fresh() && !member.fresh.is_clock_skewed();
        if trusts_clock && member.key_store.is_renewal_due(member.now_ms()) && !renew(&member).await {
            member.stop.run_until_cancelled(sleep(RENEWAL_RETRY_DELAY)).await;
        }
    }
}

/// Obtains and installs a new certificate from the first manager that responds. Returns whether it succeeded.
async fn renew(member: &ActiveManager) -> bool {
    let key_store = &member.key_store;
    let _turn = key_store.renewal_lock.lock().await;
    let renewed = async {
        let renewal = CertificateRenewal::new(&*member.entropy)?;
        let new = try_each(member.signers(), RENEWAL_TIMEOUT, |manager| renewal.send(manager)).await?;
        let current = key_store.identity.current();
        // Keep the previous root, to stay connected to managers that have not rejoined yet.
        let bundle = new
            .bundle
            .clone()
            .with_previous_root(current.bundle.previous_root())?;
        let version = member
            .replica
            .state()
            .cluster()
            .map_or(0, |cluster| cluster.feature_version);
        let notes = if GatedFeature::LongKeyHistory.is_enabled(version) {
            MAX_ROLLOVER_NOTES
        } else {
            COMPATIBLE_ROLLOVER_NOTES
        };
        Ok::<_, MaintenanceError>(
            key_store.renew(new.with_bundle(bundle).with_rollover_from(&current, notes)?)?,
        )
    };
    let renewed = renewed.await;
    match &renewed {
        Ok(()) => tracing::info!(target: "audit", node = %member.node, "certificate renewed"),
        Err(error) => tracing::warn!(error = error_chain(error), "failed to renew the certificate"),
    }
    renewed.is_ok()
}

/// Keeps this manager in sync with the cluster's root CAs and autolock state.
pub(super) async fn follow_trust(member: Arc<ActiveManager>) {
    let mut ticker = Ticker::new(TRUST_CHECK_INTERVAL, &member.replica, &member.stop);
    let mut applied = member.replica.applied();
    let (mut seen, mut not_before) = (None, Instant::now());
    let mut reenrolled_at: Option<Instant> = None;
    loop {
        // `behind`: this manager's certificate is accepted only for Raft RPCs, so it may even be the leader.
        let (mut behind, is_due) = tokio::select! {
            biased;
            () = member.fresh.root_dropped() => (true, false),
            tick = ticker.next_or_applied(&mut applied) => match tick {
                Some(tick) => (false, tick.is_periodic),
                None => return,
            },
        };
        let state = member.replica.state();
        let version = state.cluster().map(StateObject::version);
        // A replica that is catching up may show roots that have since been removed, and must not be trusted.
        if member.fresh.is_fresh() && (is_due || version != seen) {
            seen = version;
            reenrolled_at = None;
            member.reenroll_error.send_replace(None);
            if let Err(error) = member.key_store.save_managers(&ca::manager_addresses(&state)) {
                tracing::warn!(
                    error = error_chain(&error),
                    "failed to save the managers' addresses"
                );
            }
            if let Some(cluster) = state.cluster() {
                match sync_trust(&member, cluster).await {
                    Ok(left) => behind = left,
                    Err(error) => tracing::warn!(
                        error = error_chain(&error),
                        "failed to update this manager's trusted root CAs, certificate or unlock key"
                    ),
                }
            }
        }
        let is_paused = reenrolled_at.is_some_and(|at| at.elapsed() < REENROLL_PAUSE);
        let is_isolated = is_due && !is_paused && member.fresh.stale_for() > ISOLATION_TIMEOUT;
        if (is_isolated || behind) && Instant::now() >= not_before {
            let reenrolled =
                client::reenroll_and_store(&member.key_store, &member.others(), &*member.entropy).await;
            not_before = client::next_try(&reenrolled);
            match reenrolled {
                Ok(()) => reenrolled_at = Some(Instant::now()),
                Err(failure) => drop(member.reenroll_error.send_replace(Some(failure.why))),
            }
        }
    }
}

/// Applies the cluster's trusted root CAs and autolock settings to this manager. Returns `true` if this
/// manager has missed a root CA rotation, so that no manager accepts its certificate and it needs a new one.
async fn sync_trust(member: &ActiveManager, cluster: &Cluster) -> Result<bool, MaintenanceError> {
    let due = || {
        trust::with_trust_config(cluster, |roots| {
            next_action(&member.key_store.identity.current(), roots)
        })
    };
    if due()? == Some(RootRotationAction::Trust) {
        member.key_store.set_bundle(trust::bundle(cluster)?)?;
        tracing::info!(target: "audit", "this manager's trusted root CAs changed");
    }
    let before = locked_with(member);
    let wanted = wanted_lock(member, cluster);
    for generation in autolock::missing_keys(cluster, &member.key_ring) {
        match request_unlock_key(member, generation).await {
            Ok(key) => member.key_ring.hold_unlock_key(key),
            Err(error) => tracing::debug!(
                error = error_chain(&error),
                generation,
                "no manager has sent the unlock key"
            ),
        }
    }
    let lock = autolock::key(cluster, &member.key_ring, wanted)?;
    // Without the wanted key, the current one stays.
    if before != wanted && (wanted == 0 || lock.is_some()) {
        change_lock(member, lock).await?;
        tracing::info!(target: "audit", unlock_key = wanted, "this manager's key file was re-encrypted");
        if before == 0 {
            // Report immediately, because the administrator who enabled autolock is waiting.
            report(member, cluster).await;
        }
    }
    if wanted != 0 {
        retire_exposed_key(member).await?;
    }
    let behind = due()? == Some(RootRotationAction::Renew) && !renew(member).await;
    report(member, cluster).await;
    Ok(behind)
}

/// Requests a withheld unlock key from each other manager in turn.
async fn request_unlock_key(member: &ActiveManager, generation: u32) -> Result<UnlockKey, MaintenanceError> {
    let send = |manager| async move {
        let mut client = peers::client(manager);
        client
            .get_withheld_unlock_key(GetUnlockKeyRequest { generation })
            .await
    };
    let others = channels(&member.key_store.identity, member.others());
    let response = try_each(others, UNLOCK_KEY_TIMEOUT, send).await?;
    let text = Zeroizing::new(response.into_inner().unlock_key);
    Ok(text.parse::<UnlockKey>().map_err(io::Error::other)?)
}

/// Encrypts the key file with another unlock key, or with none. The manager can unlock itself after a crash at any step.
async fn change_lock(member: &ActiveManager, lock: Option<UnlockKey>) -> Result<(), DaemonError> {
    // A renewal could otherwise write another key in plaintext, after the current one is marked.
    let _turn = member.key_store.renewal_lock.lock().await;
    let current = member.key_store.file();
    if current.lock.is_none() {
        member.environment.mark_key_exposed(&current)?;
    }
    let unlock_keys = Vec::from_iter(current.lock.iter().chain(&lock));
    member.environment.store_unlock_keys(&unlock_keys)?;
    member.key_store.update(|file| file.lock = lock)
}

/// Makes the cluster discard a node key that was on disk in plaintext, with which an old copy of the disk could join Raft.
/// The first renewal replaces the key, and the second removes it from the node's record. After a failure or a crash, the
/// next call continues.
async fn retire_exposed_key(member: &ActiveManager) -> io::Result<()> {
    let path = member.environment.exposed_key_path();
    let exposed = match std::fs::read(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        read => read?,
    };
    let lists_key = |node: &Node| node.keys.iter().any(|key| key.key_id == exposed);
    let is_retired = || {
        member
            .replica
            .state()
            .node(member.node)
            .is_some_and(|node| !lists_key(node))
    };
    for _ in 0..2 {
        if is_retired() || !renew(member).await {
            break;
        }
    }
    if is_retired() {
        std::fs::remove_file(&path)?;
    }
    Ok(())
}

/// Returns the generation of the unlock key that should encrypt this manager's key file, or 0 for none. A failed TPM
/// never causes the keys to be written in plaintext.
fn wanted_lock(member: &ActiveManager, cluster: &Cluster) -> u32 {
    if member.environment.has_had_host_key() {
        autolock::generation(cluster)
    } else {
        autolock::generation_without_host_key(cluster)
    }
}

/// Returns the generation of the unlock key that encrypts this manager's key file, or 0 if there is none.
fn locked_with(member: &ActiveManager) -> u32 {
    member
        .key_store
        .file()
        .lock
        .as_ref()
        .map_or(0, UnlockKey::generation)
}

/// Updates this manager's node object with its description, its ports, the root CAs that it trusts, its certificate, and
/// the versions of the cluster encryption key and the unlock key that it uses.
async fn report(member: &ActiveManager, cluster: &Cluster) {
    let updated = member.update_own_record(|node| {
        *node = trust::with_trust_report(
            cluster,
            node,
            &member.key_store.identity.current(),
            member.now_ms(),
        );
        node.description = Some(describe_host(&member.environment));
        let ports = member.key_store.listen_ports(member.metrics_address);
        node.listen_ports = stored_listen_ports(cluster.feature_version, ports);
        node.unlock_key_generation = locked_with(member);
        node.has_host_key = GatedFeature::HostKeyReports.is_enabled(cluster.feature_version)
            && !member.environment.host_keys.is_empty();
        // Without an envelope for the latest epoch, keep the previously reported one.
        node.decrypted_epoch = member.key_ring.newest(cluster).unwrap_or(node.decrypted_epoch);
    });
    updated.await;
}

/// Replaces the key that encrypts the Raft store whenever the cluster requests it. Afterwards, no data under
/// the previous key and no older log entries remain on disk.
pub(super) async fn reseal_on_request(member: Arc<ActiveManager>) {
    let mut ticker = Ticker::new(RESEAL_CHECK_INTERVAL, &member.replica, &member.stop);
    while ticker.next().await {
        let Some(requested) = pending_reseal(&member) else {
            continue;
        };
        // The key of an interrupted attempt may have been stored under an older unlock key. Finish that
        // attempt, then rotate again.
        let resumed = has_previous_data_key(&member);
        // If this is canceled, the previous key stays in place and the operation is repeated.
        let done = timeout(RESEAL_TIMEOUT, reseal(&member));
        match member.stop.run_until_cancelled(done).await {
            None => return,
            Some(Ok(Ok(()))) if resumed => {}
            Some(Ok(Ok(()))) => {
                tracing::info!(target: "audit", requested, "the Raft store was re-encrypted with a new key, and all data encrypted with the old \
                     key was removed");
                member.update_own_record(|node| node.resealed = requested).await;
            }
            Some(Ok(Err(error))) => {
                tracing::warn!(error = error_chain(&error), "failed to re-encrypt the Raft store")
            }
            Some(Err(_)) => tracing::info!("the re-encryption of the Raft store has not finished yet"),
        }
    }
}

/// Returns the number of the latest request to re-encrypt the Raft store, if this manager has not completed
/// that request yet.
fn pending_reseal(member: &ActiveManager) -> Option<u32> {
    // A replica that is catching up may not show the request yet.
    let state = member.fresh.is_fresh().then(|| member.replica.state())?;
    let cluster = state.cluster()?;
    let done = state.node(member.node)?.resealed;
    // Update the unlock key first, so that a new data key is never stored under the previous one or in
    // plaintext.
    let is_locked = locked_with(member) == wanted_lock(member, cluster);
    (is_locked && (done < cluster.reseal || has_previous_data_key(member))).then_some(cluster.reseal)
}

/// Rotates the key that encrypts the Raft store. Saves the new key next to the old one, re-encrypts the
/// store, and discards the old key once no data on disk needs it. If an earlier rotation was interrupted,
/// continues it instead of generating another key.
async fn reseal(member: &ActiveManager) -> Result<(), MaintenanceError> {
    if !has_previous_data_key(member) {
        let key = member.environment.new_key()?;
        update_part(member, |part| {
            part.previous_data_key = Some(std::mem::replace(&mut part.data_key, key.clone()));
        })?;
        let renewed = member.data_keys.rotate(&key);
        debug_assert!(renewed, "the store's keys are those of the key file");
    }
    member.replica.reseal().await?;
    member.data_keys.forget_previous();
    Ok(update_part(member, |part| part.previous_data_key = None)?)
}

fn has_previous_data_key(member: &ActiveManager) -> bool {
    let file = member.key_store.file();
    file.manager
        .as_ref()
        .is_some_and(|part| part.previous_data_key.is_some())
}

fn update_part(
    member: &ActiveManager,
    change: impl FnMut(&mut ManagerKeyFileState),
) -> Result<(), DaemonError> {
    member
        .key_store
        .update(|file| file.manager.iter_mut().for_each(change))
}
