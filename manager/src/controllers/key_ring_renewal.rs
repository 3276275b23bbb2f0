//! Plans key ring rotation, without I/O: start a new epoch, re-encrypt every value under it, then remove the
//! old epochs.
//!
//! A new epoch starts when an administrator requests one, when the latest epoch reaches its lifetime, or when it
//! has an envelope for a former manager. That manager could decrypt everything up to then, including the root CA
//! key, so a root CA rotation follows. Any leader can continue a rotation that another leader started.

use std::time::Duration;

use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::wire::{Cluster, HostCertificate, Kind, Node, Sealed, Secret};
use bulkhead_proto::{NodeId, limits};
use bulkhead_raft::state::{ObjectKey, State, StateObject as _};
use prost::Message as _;

use crate::ca::{CaError, rotation};
use crate::keys::key_ring::{KeyRing, KeyRingError, cluster_object_key};
use crate::plan::AtomicChangeSet;
use crate::queries;

/// Maximum total size of the values that one transaction re-encrypts during a key rotation. The transaction
/// size limit leaves room for one more value of the maximum size.
const RESEAL_BATCH_BYTES: usize = 256 << 10;

/// When a manager leaves, the leader rotates the cluster's encryption key and then, after this delay, the
/// root CA. The delay keeps the leaving manager's certificate valid while it polls to learn that it was
/// removed. It polls several times a second, for a few seconds.
const ROOT_ROTATION_DELAY: Duration = Duration::from_secs(5);

/// Like [`ROOT_ROTATION_DELAY`], but after a restore or recovery. Gives workers time to rejoin with the root CA
/// that they know before it is rotated.
const RECOVERY_ROOT_ROTATION_DELAY: Duration =
    limits::WORKER_RECONNECT_GRACE.saturating_add(ROOT_ROTATION_DELAY);

/// The next step in rotating the key that encrypts the cluster's secrets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum KeyRingRotationAction {
    /// Start a new epoch, that is, add a new encryption key to the ring.
    StartEpoch {
        /// Whether a former manager can decrypt the cluster's newest encryption key.
        exposed: bool,
    },
    /// Re-encrypt the values that are still encrypted with an older version of the key.
    Reseal,
    /// Remove the older versions of the encryption key, because no value is encrypted with them anymore.
    RemoveOldEpochs,
    /// Start a root CA rotation, because a former manager could decrypt the root CA key.
    RotateRoot,
}

/// Returns whether a rotation of the key ring or the root CA is in progress, or is owed for a former manager.
pub(crate) fn is_rotating(state: &State) -> bool {
    state.cluster().is_some_and(|cluster| {
        cluster.key_ring.len() > 1
            || cluster.rotation.is_some()
            || rotation::is_exposed(cluster)
            || is_newest_epoch_exposed(state, cluster)
    })
}

/// Returns whether a former manager can decrypt the cluster's newest encryption key.
fn is_newest_epoch_exposed(state: &State, cluster: &Cluster) -> bool {
    let is_manager = |id: &[u8]| {
        let node = ObjectKey::parse(Kind::Node, id).and_then(|key| state.one::<Node>(key));
        node.is_some_and(|node| node.role().is_raft_member() && node.quarantined_at == 0)
    };
    let mut envelopes = cluster
        .key_ring
        .last()
        .into_iter()
        .flat_map(|newest| &newest.envelopes);
    envelopes.any(|envelope| !is_manager(&envelope.node_id))
}

/// Returns the step in rotating the cluster's encryption key that is due, if any.
fn due_action(state: &State, now_ms: i64) -> Option<KeyRingRotationAction> {
    let cluster = state.cluster()?;
    let newest = cluster.key_ring.last()?;
    if is_newest_epoch_exposed(state, cluster) {
        return Some(KeyRingRotationAction::StartEpoch { exposed: true });
    }
    if cluster.key_ring.len() > 1 {
        return Some(match count_stale_values(state) {
            0 => KeyRingRotationAction::RemoveOldEpochs,
            _ => KeyRingRotationAction::Reseal,
        });
    }
    // A key from the future has an unknown age, and must not postpone a rotation until its time comes.
    let age = if crate::wall_clock::is_ahead(newest.created_at, now_ms) {
        Duration::MAX
    } else {
        Duration::from_millis(u64::try_from(now_ms.saturating_sub(newest.created_at)).unwrap_or(0))
    };
    let recovery = cluster.disaster_recovery.as_ref();
    let are_all_lost = recovery.is_some_and(|recovery| recovery.epoch == cluster.epoch);
    let is_recovering = cluster.reenroll_until > now_ms && !are_all_lost;
    let wait = if is_recovering {
        RECOVERY_ROOT_ROTATION_DELAY
    } else {
        ROOT_ROTATION_DELAY
    };
    let exposed = rotation::is_exposed(cluster) && cluster.rotation.is_none() && age >= wait;
    // Raft accepts only one previous root CA, and re-enrollment needs a quorum. After a second rotation, a manager
    // that missed the last one could therefore not restore a lost quorum. `RootRotationBlocked` reports the wait.
    if exposed && rotation::find_lagging_manager(state).is_none() {
        return Some(KeyRingRotationAction::RotateRoot);
    }
    (age >= lifetime(cluster)).then_some(KeyRingRotationAction::StartEpoch { exposed: false })
}

/// Returns the transaction for the key ring rotation step that is due, with a description for the log.
pub(crate) fn next_step(
    ring: &KeyRing,
    state: &State,
    now: i64,
) -> Result<Option<(AtomicChangeSet, &'static str)>, CaError> {
    let (Some(due), Some(cluster)) = (due_action(state, now), state.cluster()) else {
        return Ok(None);
    };
    let mut new = cluster.clone();
    let what = match due {
        KeyRingRotationAction::StartEpoch { exposed } => {
            new.key_ring = ring.with_next_epoch(cluster, &envelope_recipients(state), now)?;
            if !exposed
                && GatedFeature::KeptTaskIssuers.is_enabled(cluster.feature_version)
                && let Some(next) = new.key_ring.last_mut()
            {
                next.kept_issuers = issuers_to_keep(ring, cluster, now)?;
            }
            // A manager that leaves after a restore could certify itself as any worker, and a clock that is set back reopens
            // the time for that. The restore itself has set `root_exposed` already.
            new.denies_unlisted_keys |= exposed
                && !cluster.root_exposed
                && cluster.reenroll_until != 0
                && GatedFeature::ForgottenManagers.is_enabled(cluster.feature_version);
            new.root_exposed |= exposed;
            if exposed {
                crate::ingress::exposure::note_former_manager(&mut new, ring.newest(cluster)?);
                new.pending_root_key = None;
            }
            if exposed && !new.trust_keys.is_empty() {
                crate::trust::add_key(&mut new, ring)?;
            }
            "adding a new version of the cluster's encryption key"
        }
        KeyRingRotationAction::Reseal => {
            let what = "re-encrypting values with the newest encryption key";
            return Ok(Some((reseal_batch(ring, state, cluster)?, what)));
        }
        KeyRingRotationAction::RemoveOldEpochs => {
            let newest = new.key_ring.pop();
            new.key_ring = newest.into_iter().collect();
            new.reseal += 1;
            "removing old versions of the cluster's encryption key"
        }
        KeyRingRotationAction::RotateRoot => {
            new.rotation = Some(rotation::after_exposure(cluster, ring, now)?);
            new.root_exposed = false;
            new.pending_root_key = None;
            "starting a root rotation: a manager that had access to the root key has left"
        }
    };
    Ok(Some((AtomicChangeSet::replacing(cluster, new), what)))
}

/// Returns the CAs for task certificates that stay trusted after a scheduled rotation: the current one, and the one
/// before it if that is still trusted. A proxy presents no older certificate once it has renewed.
fn issuers_to_keep(ring: &KeyRing, cluster: &Cluster, now_ms: i64) -> Result<Vec<Vec<u8>>, KeyRingError> {
    let current = ring.issuers(cluster)?.pop().ok_or(KeyRingError::Empty)?;
    let previous = queries::kept_task_issuers(cluster, now_ms).last();
    Ok(previous
        .cloned()
        .into_iter()
        .chain([current.der().to_vec()])
        .collect())
}

/// Re-encrypts one batch of values with the newest encryption key: first those in the cluster object, then as
/// many secrets and keys of sites as fit.
fn reseal_batch(ring: &KeyRing, state: &State, cluster: &Cluster) -> Result<AtomicChangeSet, KeyRingError> {
    let newest = ring.newest(cluster)?;
    let mut new = cluster.clone();
    for sealed in old_in_cluster(&mut new, newest) {
        *sealed = ring.reseal(cluster, cluster_object_key(cluster)?, sealed)?;
    }
    for sealed in new
        .ingress_keys_mut()
        .flatten()
        .filter(|sealed| sealed.epoch < newest)
    {
        *sealed = ring.reseal(cluster, cluster_object_key(cluster)?, sealed)?;
    }
    if new != *cluster {
        return Ok(AtomicChangeSet::replacing(cluster, new));
    }
    // Require an unchanged ring, so that no value is encrypted under an epoch that was removed.
    let mut step = AtomicChangeSet::default();
    step.unless_changed(cluster);
    let mut bytes = 0;
    for secret in old_secrets(state, newest) {
        if bytes > RESEAL_BATCH_BYTES {
            break;
        }
        bytes += secret.encoded_len();
        if let (Some(object), Some(sealed)) = (secret.key(), &secret.value) {
            step.unless_changed(secret);
            step.replace(Secret {
                value: Some(ring.reseal(cluster, object, sealed)?),
                ..secret.clone()
            });
        }
    }
    for old in old_site_keys(state, newest) {
        let Some(object) = old.key().filter(|_| bytes <= RESEAL_BATCH_BYTES) else {
            break;
        };
        bytes += old.encoded_len();
        let mut new = old.clone();
        for sealed in new.sealed_keys_mut().flatten() {
            *sealed = ring.reseal(cluster, object, sealed)?;
        }
        step.append(AtomicChangeSet::replacing(old, new));
    }
    Ok(step)
}

/// Returns the age at which the cluster's newest encryption key is rotated.
fn lifetime(cluster: &Cluster) -> Duration {
    match cluster
        .settings
        .as_ref()
        .map_or(0, |settings| settings.key_rotation_ms)
    {
        0 => limits::KEY_ROTATION_INTERVAL,
        set => Duration::from_millis(set),
    }
}

/// Returns the managers that receive encrypted copies of the cluster's encryption keys, with their public
/// keys.
pub(crate) fn envelope_recipients(state: &State) -> Vec<(NodeId, &[u8])> {
    queries::managers(state)
        .filter(|node| !node.envelope_key.is_empty())
        .filter_map(|node: &Node| Some((NodeId::try_from(node.id.as_slice()).ok()?, &node.envelope_key[..])))
        .collect()
}

/// Returns the number of values that are still encrypted with an older key of the key ring.
pub(crate) fn count_stale_values(state: &State) -> usize {
    // With a single epoch there are no older values, so skip scanning the secrets.
    let Some(cluster) = state.cluster().filter(|cluster| cluster.key_ring.len() > 1) else {
        return 0;
    };
    let newest = cluster.key_ring.last().map_or(0, |last| last.epoch);
    old_in_cluster(&mut cluster.clone(), newest).count()
        + old_secrets(state, newest).count()
        + cluster
            .ingress_keys()
            .flatten()
            .filter(|sealed| sealed.epoch < newest)
            .count()
        + old_site_keys(state, newest).count()
}

/// Returns the values in the cluster object that are encrypted with a key version (epoch) older than
/// `newest`.
fn old_in_cluster(cluster: &mut Cluster, newest: u32) -> impl Iterator<Item = &mut Sealed> {
    let next_root = cluster.rotation.iter_mut().map(|rotation| &mut rotation.root_key);
    let roots = std::iter::once(&mut cluster.root_key).chain(next_root);
    let unlock_keys = cluster.autolock.iter_mut().flat_map(|lock| &mut lock.keys);
    let all = roots
        .chain(unlock_keys.map(|unlock_key| &mut unlock_key.key))
        .flatten()
        .chain(&mut cluster.pending_root_key)
        .chain(&mut cluster.trust_keys)
        .chain(&mut cluster.backup_authentication_key);
    all.filter(move |sealed| sealed.epoch < newest)
}

/// Returns the certificates of sites that have a key which is encrypted with a key version older than `newest`.
fn old_site_keys(state: &State, newest: u32) -> impl Iterator<Item = &HostCertificate> {
    state
        .all::<HostCertificate>()
        .filter(move |record| record.sealed_keys().flatten().any(|sealed| sealed.epoch < newest))
}

/// Returns the secrets that are encrypted with a key version older than `newest`.
fn old_secrets(state: &State, newest: u32) -> impl Iterator<Item = &Secret> {
    state
        .secrets()
        .filter(move |secret| secret.value.as_ref().is_some_and(|sealed| sealed.epoch < newest))
}

#[cfg(test)]
mod tests {
    use bulkhead_identity::CertificateAuthority;
    use bulkhead_platform::environment::SystemEntropy;
    use bulkhead_proto::ClusterId;
    use bulkhead_proto::wire::Role;
    use bulkhead_proto::wire::change::Change as One;
    use bulkhead_proto::wire::{Change, Precondition, Transaction};
    use bulkhead_raft::state::{IntoObject as _, create, replace};

    use super::*;
    use crate::keys::autolock;
    use crate::testing::{self, ring};

    const NOW: i64 = 1_700_000_000_000;

    fn manager(n: u8) -> Node {
        Node {
            id: vec![n; 16],
            name: format!("m{n}"),
            role: Role::Manager.into(),
            envelope_key: ring(n).public().to_vec(),
            ..Default::default()
        }
    }

    fn commit(state: &mut State, preconditions: Vec<Precondition>, changes: Vec<Change>) {
        let index = state.index() + 1;
        let transaction = Transaction {
            feature_version: 1,
            at: NOW,
            preconditions,
            changes,
            ..Default::default()
        };
        let applied = state
            .apply(index, 1, &transaction.encode_to_vec())
            .expect("a supported feature version");
        assert_eq!(applied.outcome.rejection, None);
    }

    fn cluster(state: &State) -> &Cluster {
        state.cluster().expect("a cluster")
    }

    /// Returns a state with two managers, a root CA, an unlock key and `secrets` secrets, some of them large.
    fn state(secrets: u8) -> State {
        let id = [9; 16];
        let authority = CertificateAuthority::generate(ClusterId::from_bytes(id), NOW).expect("a root");
        let mut new = testing::cluster_of(&ring(1), id, NOW);
        new.root_certificate = authority.root_der().to_vec();
        let root_key = ring(1).seal_in_cluster(&new, authority.key_pkcs8());
        new.root_key = Some(root_key.expect("sealed"));
        let second = NodeId::from_bytes([2; 16]);
        new.key_ring = ring(1)
            .with_envelopes_for(&new, second, &ring(2).public())
            .expect("has an envelope");
        new.autolock = Some(autolock::with_new_key(&new, &ring(1), &SystemEntropy).expect("locked"));
        let mut state = State::default();
        let nodes = [1, 2].map(|n| create(manager(n)));
        let changes = nodes.into_iter().chain([create(new)]).collect();
        commit(&mut state, Vec::new(), changes);
        for n in 0..secrets {
            let value = vec![n; if n % 5 == 0 { limits::MAX_SECRET_BYTES } else { 100 }];
            let object = ObjectKey::new(Kind::Secret, [n + 100; 16]);
            let secret = Secret {
                id: vec![n + 100; 16],
                name: format!("secret-{n}"),
                value: Some(ring(1).seal(cluster(&state), object, &value).expect("sealed")),
                ..Default::default()
            };
            commit(&mut state, Vec::new(), vec![create(secret)]);
        }
        state
    }

    /// Commits key rotation steps until no step is due, with the managers taking turns as the leader. Returns
    /// the steps' descriptions in order.
    fn settle(state: &mut State, now: i64) -> Vec<&'static str> {
        let mut done = Vec::new();
        for step in 0..60 {
            let leader = ring(1 + step % 2);
            let Some((step, what)) = next_step(&leader, state, now).expect("the key ring can be decrypted")
            else {
                return done;
            };
            if done.last() != Some(&what) {
                done.push(what);
            }
            commit(state, step.preconditions, step.changes);
        }
        panic!("rotation did not finish: {done:?}")
    }

    fn assert_opens(state: &State, epoch: u32) {
        let cluster = cluster(state);
        let epochs: Vec<u32> = cluster.key_ring.iter().map(|entry| entry.epoch).collect();
        assert_eq!((epochs, count_stale_values(state)), (vec![epoch], 0));
        let reader = ring(2);
        for secret in state.secrets() {
            let object = ObjectKey::new(Kind::Secret, secret.id.as_slice().try_into().expect("an id"));
            let sealed = secret.value.as_ref().expect("a value");
            let value = reader
                .open(cluster, object, sealed)
                .expect("the new epoch decrypts it");
            assert!(
                value.iter().all(|byte| *byte == secret.id[0] - 100),
                "{}",
                secret.name
            );
        }
        let root = cluster.root_key.as_ref().expect("a root's key");
        let object = cluster_object_key(cluster).expect("an id");
        let pkcs8 = reader
            .open(cluster, object, root)
            .expect("the new epoch decrypts it");
        CertificateAuthority::from_parts(&cluster.root_certificate, &pkcs8).expect("the root's own key");
        assert!(autolock::key(cluster, &reader, 1).expect("opens").is_some());
    }

    #[test]
    fn key_ring_replaces_an_expired_encryption_key_without_losing_data() {
        let mut state = state(12);
        let age = i64::try_from(limits::KEY_ROTATION_INTERVAL.as_millis()).expect("small");
        assert_eq!(settle(&mut state, NOW + age - 1), Vec::<&str>::new());
        assert_eq!(
            settle(&mut state, NOW + age),
            [
                "adding a new version of the cluster's encryption key",
                "re-encrypting values with the newest encryption key",
                "removing old versions of the cluster's encryption key"
            ]
        );
        assert_opens(&state, 2);
        assert_eq!(
            cluster(&state).reseal,
            1,
            "managers must also re-encrypt their stores"
        );
        assert!(!cluster(&state).root_exposed && cluster(&state).rotation.is_none());
    }

    #[test]
    fn only_a_scheduled_rotation_keeps_the_previous_task_issuers() {
        let mut cluster = testing::cluster_of(&ring(1), [9; 16], NOW);
        let recipient = ring(1).public();
        let mut issuers = Vec::new();
        for round in 0..3_usize {
            let current = ring(1)
                .issuers(&cluster)
                .expect("issuers")
                .pop()
                .expect("an issuer");
            issuers.push(current.der().to_vec());
            let kept = issuers_to_keep(&ring(1), &cluster, NOW).expect("issuers");
            assert_eq!(kept, issuers[round.saturating_sub(1)..]);
            for days in [90, -90] {
                let kept = issuers_to_keep(&ring(1), &cluster, NOW + days * 86_400_000).expect("issuers");
                assert_eq!(kept, issuers[round..], "a retired CA is not trusted again");
            }
            let epochs = ring(1).with_next_epoch(&cluster, &[(ring(1).node(), &recipient[..])], NOW);
            let mut next = epochs.expect("a key ring").pop().expect("an epoch");
            assert!(next.kept_issuers.is_empty(), "any other rotation keeps none");
            next.kept_issuers = kept;
            cluster.key_ring = vec![next];
        }
    }

    #[test]
    fn removed_manager_cannot_decrypt_values_encrypted_after_its_removal() {
        let away =
            |state: &mut State, change: One| commit(state, Vec::new(), vec![Change { change: Some(change) }]);
        let mut third = manager(3);
        for quarantined in [false, true] {
            let mut state = state(3);
            let ring_of_three = ring(1)
                .with_envelopes_for(cluster(&state), NodeId::from_bytes([3; 16]), &ring(3).public())
                .expect("has an envelope");
            let with_third = Cluster {
                key_ring: ring_of_three,
                ..cluster(&state).clone()
            };
            commit(
                &mut state,
                Vec::new(),
                vec![replace(with_third), create(manager(3))],
            );
            assert_eq!(settle(&mut state, NOW), Vec::<&str>::new());
            third.quarantined_at = NOW;
            third.envelope_key.clear();
            let key = ObjectKey::new(Kind::Node, [3; 16]);
            if quarantined {
                away(&mut state, One::Replace(third.clone().into_object()))
            } else {
                away(&mut state, One::Delete(key.to_wire()))
            }
            let done = settle(&mut state, NOW);
            assert_eq!(done.len(), 3, "{done:?}");
            let later = i64::try_from(ROOT_ROTATION_DELAY.as_millis()).expect("small");
            assert_eq!(settle(&mut state, NOW + later - 1), Vec::<&str>::new());
            assert_eq!(
                settle(&mut state, NOW + later).len(),
                1,
                "the root rotation starts after the delay"
            );
            assert!(cluster(&state).rotation.is_some() && !cluster(&state).root_exposed);
            assert_opens(&state, 2);
            let secret = state.secrets().next().expect("a secret");
            let object = ObjectKey::new(Kind::Secret, secret.id.as_slice().try_into().expect("an id"));
            let opened = ring(3).open(cluster(&state), object, secret.value.as_ref().expect("a value"));
            assert_eq!(opened, Err(KeyRingError::NoEnvelope(2)));
        }
    }

    #[test]
    fn manager_that_leaves_after_a_restore_ends_the_acceptance_of_unlisted_keys_for_good() {
        for (what, root_exposed, reenroll_until, is_denied) in [
            ("the managers that the restore has dropped", true, NOW + 1, false),
            ("within the window", false, NOW + 1, true),
            ("a clock could reopen the window", false, NOW - 1, true),
            ("never restored", false, 0, false),
        ] {
            let restored = Cluster {
                meta: None,
                feature_version: 2,
                root_exposed,
                reenroll_until,
                ..cluster(&state(0)).clone()
            };
            // The key ring still has an envelope for the second manager.
            let mut state = testing::state([create(manager(1)), create(restored)]);
            let (step, _) = next_step(&ring(1), &state, NOW).expect("planned").expect("due");
            testing::commit(&mut state, step.changes);
            assert_eq!(cluster(&state).denies_unlisted_keys, is_denied, "{what}");
        }
    }

    #[test]
    fn removing_a_manager_generates_a_new_tuf_signing_key() {
        let mut state = state(0);
        let mut with_key = cluster(&state).clone();
        crate::trust::add_key(&mut with_key, &ring(1)).expect("encrypted");
        let removal = bulkhead_raft::state::delete(&manager(2));
        commit(&mut state, Vec::new(), vec![replace(with_key), removal]);
        while let Some((step, _)) = next_step(&ring(1), &state, NOW).expect("planned") {
            commit(&mut state, step.preconditions, step.changes);
        }
        let epochs: Vec<u32> = cluster(&state).trust_keys.iter().map(|key| key.epoch).collect();
        assert_eq!(epochs, [2, 2]);
    }
}
