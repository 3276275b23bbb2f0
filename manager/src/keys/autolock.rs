//! Autolock decisions, without I/O: which unlock keys the cluster keeps, and which one the managers use.
//!
//! With autolock on, each manager encrypts its key file with the latest unlock key. Its disk does not reveal that
//! key, so after a restart the manager needs its host key or an administrator. The unlock keys are stored in the replicated state,
//! encrypted under the key ring, so a running manager can switch to a new key automatically and an administrator
//! can display one. No manager uses a key until an administrator confirms having seen it; otherwise a crash could
//! lock the managers out permanently. A manager that was down during a key change still needs the previous
//! key, so that key is kept until the manager reports a newer one.
//!
//! A new key is *withheld* at first: the state has only its digest, and the managers pass it to each other in memory. The
//! Raft log is still encrypted with data keys that were on disk in plaintext, or under an older unlock key. Deleted key
//! files and log segments would therefore reveal the new key, and with it everything that follows. The leader stores the
//! key once every manager uses it and has replaced its data key. If the key is replaced before then, the state gets a copy
//! that is encrypted with the new key. The copy survives a restart, and reveals nothing without that key.
//!
//! If `init` enabled autolock because its host has a host key, nobody has agreed to unlock managers after each restart.
//! A manager without a host key is then not locked, until an administrator turns autolock on.

use bulkhead_identity::UnlockKey;
use bulkhead_platform::environment::Entropy;
use bulkhead_proto::wire::{Autolock, Cluster, Node, SealedUnlockKey};
use bulkhead_raft::state::State;
use sha2::{Digest as _, Sha256};

use crate::keys::key_ring::{KeyRing, KeyRingError, cluster_object_key};
use crate::plan::AtomicChangeSet;
use crate::queries;

/// Maximum number of autolock unlock keys that the cluster keeps. A key is kept while a manager still uses
/// it. At the limit, the unlock key cannot be rotated until the manager that uses the oldest key is removed.
pub(crate) const KEYS: usize = 16;

/// What to do if a manager lacks a withheld key.
pub(crate) const MISSING_KEY_HINT: &str =
    "try again; if no manager has the key, replace it with `bulkhead cluster unlock-key rotate`";

/// An error from changing the autolock state.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum AutolockError {
    /// Autolock is off, so there is no unlock key to rotate or show.
    #[error("autolock is off")]
    Off,
    /// The unlock key cannot be rotated, because that would discard an old key that an offline manager may
    /// still need.
    #[error(
        "cannot rotate the unlock key: a manager may still be locked with unlock key {0}, and the cluster \
         keeps only the newest {KEYS} keys"
    )]
    Behind(u32),
    /// The key ring failed to encrypt or decrypt.
    #[error("this manager cannot decrypt the cluster's encryption keys")]
    KeyRing(#[from] KeyRingError),
}

/// Returns a copy of the autolock state with a new unlock key, which takes effect once an administrator confirms
/// it.
///
/// # Errors
/// Returns [`AutolockError`] if too many keys are kept or the key ring fails.
pub(crate) fn with_new_key(
    cluster: &Cluster,
    ring: &KeyRing,
    entropy: &dyn Entropy,
) -> Result<Autolock, AutolockError> {
    with_entry(cluster, ring, entropy, |key| stored_entry(cluster, ring, &key))
}

/// Like [`with_new_key`], but only `ring` has the key, in memory.
///
/// # Errors
/// Returns [`AutolockError`] if too many keys are kept.
pub(crate) fn with_withheld_key(cluster: &Cluster, ring: &KeyRing) -> Result<Autolock, AutolockError> {
    with_entry(cluster, ring, ring.entropy(), |key| {
        let entry = SealedUnlockKey {
            generation: key.generation(),
            digest: digest(&key),
            ..SealedUnlockKey::default()
        };
        ring.hold_unlock_key(key);
        Ok(entry)
    })
}

fn with_entry(
    cluster: &Cluster,
    ring: &KeyRing,
    entropy: &dyn Entropy,
    to_entry: impl FnOnce(UnlockKey) -> Result<SealedUnlockKey, KeyRingError>,
) -> Result<Autolock, AutolockError> {
    let mut lock = cluster.autolock.clone().unwrap_or_default();
    if let (true, Some(oldest)) = (lock.keys.len() >= KEYS, lock.keys.first()) {
        return Err(AutolockError::Behind(oldest.generation));
    }
    lock.on = true;
    lock.generation += 1;
    let key = UnlockKey::generate(lock.generation, entropy).map_err(KeyRingError::from)?;
    for entry in &mut lock.keys {
        if let Some(earlier) = withheld_key(cluster, ring, entry.generation) {
            let copy = key.seal(&copy_context(entry.generation), earlier.expose(), entropy);
            entry.copies.push(copy.map_err(KeyRingError::from)?);
        }
    }
    lock.keys.push(to_entry(key)?);
    Ok(lock)
}

fn stored_entry(cluster: &Cluster, ring: &KeyRing, key: &UnlockKey) -> Result<SealedUnlockKey, KeyRingError> {
    Ok(SealedUnlockKey {
        generation: key.generation(),
        key: Some(ring.seal_in_cluster(cluster, key.expose())?),
        ..SealedUnlockKey::default()
    })
}

fn digest(key: &UnlockKey) -> Vec<u8> {
    Sha256::digest(key.expose()).to_vec()
}

fn copy_context(generation: u32) -> Vec<u8> {
    format!("copy of unlock key {generation}").into_bytes()
}

fn entries(cluster: &Cluster) -> impl Iterator<Item = &SealedUnlockKey> {
    cluster.autolock.iter().flat_map(|lock| &lock.keys)
}

fn withheld(cluster: &Cluster) -> impl Iterator<Item = &SealedUnlockKey> {
    entries(cluster).filter(|entry| entry.key.is_none())
}

/// Returns the key of `entry` from the state, or from this manager's memory if it is withheld.
fn read_entry(
    cluster: &Cluster,
    ring: &KeyRing,
    entry: &SealedUnlockKey,
) -> Result<Option<UnlockKey>, KeyRingError> {
    let Some(sealed) = &entry.key else {
        return Ok(ring.held_unlock_key(|key| digest(key) == entry.digest));
    };
    let opened = ring.open(cluster, cluster_object_key(cluster)?, sealed)?;
    Ok(UnlockKey::from_bytes(entry.generation, &opened))
}

/// Returns whether the unlock key of a generation is withheld, so that the state and the key ring do not reveal it.
pub(crate) fn is_withheld(cluster: &Cluster, generation: u32) -> bool {
    withheld(cluster).any(|entry| entry.generation == generation)
}

/// Returns the unlock key of a generation, if it is withheld and this manager has it, or a later key that decrypts a copy.
pub(crate) fn withheld_key(cluster: &Cluster, ring: &KeyRing, generation: u32) -> Option<UnlockKey> {
    let entry = withheld(cluster).find(|entry| entry.generation == generation)?;
    let read = |entry: &SealedUnlockKey| read_entry(cluster, ring, entry).ok().flatten();
    read(entry).or_else(|| {
        let context = copy_context(generation);
        let opened = entries(cluster)
            .filter(|later| later.generation > generation)
            .filter_map(read)
            .find_map(|key| entry.copies.iter().find_map(|copy| key.open(&context, copy).ok()))?;
        UnlockKey::from_bytes(generation, &opened)
    })
}

/// Returns the generations of the withheld keys that this manager should request from the others.
pub(crate) fn missing_keys(cluster: &Cluster, ring: &KeyRing) -> Vec<u32> {
    let is_on = cluster.autolock.as_ref().is_some_and(|lock| lock.on);
    let generations = withheld(cluster).map(|entry| entry.generation);
    generations
        .filter(|&generation| is_on && withheld_key(cluster, ring, generation).is_none())
        .collect()
}

/// Plans to store the active key if it is withheld, once no manager would write it under a data key that an older key file has.
/// With autolock off, the key files reveal everything, so every withheld key is stored for the managers that are down.
pub(crate) fn plan_storage(state: &State, ring: &KeyRing) -> Option<(AtomicChangeSet, &'static str)> {
    let cluster = state.cluster()?;
    let (is_on, active) = (cluster.autolock.as_ref()?.on, generation(cluster));
    let is_ready = |node: &Node| {
        let is_exempt = node.unlock_key_generation == 0 && is_only_with_host_key(cluster);
        let has_switched = node.unlock_key_generation == active && node.resealed >= cluster.reseal;
        has_switched || is_exempt || node.quarantined_at != 0
    };
    let is_in_use = |generation: u32| {
        generation == active && pending(cluster) == 0 && queries::managers(state).all(is_ready)
    };
    let key = withheld(cluster)
        .filter(|entry| !is_on || is_in_use(entry.generation))
        .find_map(|entry| withheld_key(cluster, ring, entry.generation))?;
    let mut new = cluster.clone();
    let kept = &mut new.autolock.as_mut()?.keys;
    let entry = kept
        .iter_mut()
        .find(|entry| entry.generation == key.generation())?;
    *entry = stored_entry(cluster, ring, &key).ok()?;
    Some((AtomicChangeSet::replacing(cluster, new), "storing the unlock key"))
}

/// Returns the autolock state after an administrator confirms having saved the unlock key `generation`. Returns
/// `None` if that key is not the newest one or is already confirmed.
pub(crate) fn confirm(cluster: &Cluster, generation: u32) -> Option<Autolock> {
    let lock = cluster.autolock.clone().filter(|lock| lock.on)?;
    (lock.generation == generation && lock.confirmed != generation).then_some(Autolock {
        confirmed: generation,
        ..lock
    })
}

/// Returns the generation of the unlock key that awaits an administrator's confirmation, or 0 if there is none.
pub(crate) fn pending(cluster: &Cluster) -> u32 {
    match &cluster.autolock {
        Some(lock) if lock.on && lock.confirmed != lock.generation => lock.generation,
        _ => 0,
    }
}

/// Returns a copy of the autolock state with autolock turned off. The unlock keys are kept, because a manager
/// that is down still needs one to decrypt its key file.
pub(crate) fn disable(cluster: &Cluster) -> Option<Autolock> {
    let mut lock = cluster.autolock.clone().filter(|lock| lock.on)?;
    lock.on = false;
    lock.confirmed = 0;
    Some(lock)
}

/// Returns the key with which managers must encrypt their key file, or `None` if it is stored unencrypted.
///
/// # Errors
/// Returns [`KeyRingError`] if this manager cannot decrypt the key.
pub(crate) fn active_key(cluster: &Cluster, ring: &KeyRing) -> Result<Option<UnlockKey>, KeyRingError> {
    match generation(cluster) {
        0 => Ok(None),
        generation => key(cluster, ring, generation),
    }
}

/// Returns the generation of the active unlock key, or 0 if there is none.
pub(crate) fn generation(cluster: &Cluster) -> u32 {
    match &cluster.autolock {
        Some(lock) if lock.on => lock.confirmed,
        _ => 0,
    }
}

/// Returns whether autolock is on, but only for the managers that have a host key.
pub(crate) fn is_only_with_host_key(cluster: &Cluster) -> bool {
    let lock = cluster.autolock.as_ref();
    lock.is_some_and(|lock| lock.on && lock.only_with_host_key)
}

/// Returns the generation of the unlock key that a manager without a host key must use, or 0 if it is not locked.
pub(crate) fn generation_without_host_key(cluster: &Cluster) -> u32 {
    if is_only_with_host_key(cluster) {
        0
    } else {
        generation(cluster)
    }
}

/// Returns the unlock key of a generation, if it is still kept. A withheld key is returned only if this manager has it.
///
/// # Errors
/// Returns [`KeyRingError`] if this manager cannot decrypt the key.
pub(crate) fn key(
    cluster: &Cluster,
    ring: &KeyRing,
    generation: u32,
) -> Result<Option<UnlockKey>, KeyRingError> {
    match entries(cluster).find(|entry| entry.generation == generation && entry.key.is_some()) {
        Some(stored) => read_entry(cluster, ring, stored),
        None => Ok(withheld_key(cluster, ring, generation)),
    }
}

/// Plans the removal of unlock keys that no manager needs anymore. The key that a manager last reported using
/// is kept, and so are all later keys. The manager may already use a later key, because it re-encrypts its
/// key file before it reports the change.
pub(crate) fn plan(state: &State) -> Option<(AtomicChangeSet, &'static str)> {
    let cluster = state.cluster()?;
    // Fast path: the latest key is always kept, and this runs on every commit.
    let lock = cluster.autolock.as_ref().filter(|lock| lock.keys.len() > 1)?;
    let oldest = queries::managers(state)
        .map(|node| match node.unlock_key_generation {
            0 if is_only_with_host_key(cluster) => lock.confirmed,
            reported => reported,
        })
        .min()?;
    let needed = |generation: u32| generation >= oldest;
    if lock.keys.iter().all(|key| needed(key.generation)) {
        return None;
    }
    let mut new = cluster.clone();
    let kept = new.autolock.get_or_insert_default();
    kept.keys.retain(|key| needed(key.generation));
    let step = AtomicChangeSet::replacing(cluster, new);
    Some((step, "removing unlock keys that no manager needs"))
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::{change::Change, object::Object as Any};
    use bulkhead_raft::state::create;

    use bulkhead_platform::environment::SystemEntropy;
    use bulkhead_proto::wire::Role;

    use super::*;
    use crate::testing;

    fn ring() -> KeyRing {
        testing::ring(1)
    }

    fn cluster() -> Cluster {
        testing::cluster_of(&ring(), [9; 16], 0)
    }

    fn renew(cluster: &mut Cluster) -> u32 {
        cluster.autolock = Some(with_new_key(cluster, &ring(), &SystemEntropy).expect("renewed"));
        let new = pending(cluster);
        assert_ne!(generation(cluster), new, "not confirmed yet");
        assert_eq!(confirm(cluster, new + 1), None);
        cluster.autolock = confirm(cluster, new);
        assert_eq!((generation(cluster), pending(cluster)), (new, 0));
        assert_eq!(confirm(cluster, new), None, "a retry changes nothing");
        new
    }

    fn state(cluster: &Cluster, locked_with: &[u32]) -> State {
        let nodes = locked_with.iter().zip(1u8..).map(|(generation, n)| {
            Any::Node(Box::new(Node {
                id: vec![n; 16],
                name: format!("m{n}"),
                role: Role::Manager.into(),
                unlock_key_generation: *generation,
                ..Default::default()
            }))
        });
        testing::state(nodes.chain([Any::Cluster(Box::new(cluster.clone()))]).map(create))
    }

    #[test]
    fn unlock_key_stays_readable_until_the_cluster_discards_it() {
        let mut cluster = cluster();
        assert!(
            active_key(&cluster, &ring())
                .expect("nothing to decrypt")
                .is_none()
        );
        assert_eq!((renew(&mut cluster), renew(&mut cluster)), (1, 2));
        let first = key(&cluster, &ring(), 1).expect("decrypts").expect("kept");
        let newest = active_key(&cluster, &ring())
            .expect("decrypts")
            .expect("autolock is on");
        assert_eq!(newest.generation(), 2);
        assert_ne!(first.expose(), newest.expose());
        assert!(key(&cluster, &ring(), 3).expect("nothing to decrypt").is_none());
        cluster.autolock = disable(&cluster);
        assert!(
            active_key(&cluster, &ring())
                .expect("nothing to decrypt")
                .is_none()
        );
        assert!(
            key(&cluster, &ring(), 2).expect("decrypts").is_some(),
            "kept for managers that are down"
        );
        assert_eq!(disable(&cluster), None);
        assert_eq!(renew(&mut cluster), 3, "a generation is never used again");
    }

    #[test]
    fn old_unlock_key_is_kept_while_a_manager_needs_it() {
        let mut cluster = cluster();
        for _ in 0..3 {
            renew(&mut cluster);
        }
        let kept = |cluster: &Cluster, locked_with: &[u32]| {
            let (mut step, _) = plan(&state(cluster, locked_with))?;
            let change = step.changes.remove(0).change;
            let Some(Change::Replace(object)) = change else {
                panic!("it replaces")
            };
            let Some(Any::Cluster(new)) = object.object else {
                panic!("the cluster")
            };
            let keys = new.autolock.expect("a lock").keys;
            Some(keys.iter().map(|key| key.generation).collect::<Vec<_>>())
        };
        assert_eq!(kept(&cluster, &[1, 2, 3]), None);
        assert_eq!(
            kept(&cluster, &[1, 3, 3]),
            None,
            "the manager may have switched to key 2 without reporting it yet"
        );
        assert_eq!(kept(&cluster, &[2, 3, 3]), Some(vec![2, 3]));
        assert_eq!(kept(&cluster, &[0, 3, 3]), None, "a manager that has just joined");
        assert_eq!(kept(&cluster, &[3, 3, 3]), Some(vec![3]));
        let mut mixed = cluster.clone();
        mixed.autolock.get_or_insert_default().only_with_host_key = true;
        assert_eq!(kept(&mixed, &[0, 2, 3]), Some(vec![2, 3]), "one is never locked");
        let mut unconfirmed = cluster.clone();
        unconfirmed.autolock = Some(with_new_key(&cluster, &ring(), &SystemEntropy).expect("renewed"));
        assert_eq!(kept(&unconfirmed, &[3, 3, 3]), Some(vec![3, 4]));
        cluster.autolock = disable(&cluster);
        assert_eq!(
            kept(&cluster, &[3, 0, 0]),
            None,
            "kept for managers that are down"
        );
    }

    #[test]
    fn unlock_key_rotation_fails_if_too_many_old_unlock_keys_are_still_needed() {
        let mut cluster = cluster();
        for _ in 0..KEYS {
            renew(&mut cluster);
        }
        assert_eq!(
            with_new_key(&cluster, &ring(), &SystemEntropy),
            Err(AutolockError::Behind(1))
        );
    }

    #[test]
    fn new_unlock_key_enters_the_log_only_after_every_manager_has_replaced_its_data_key() {
        let (mut cluster, holder) = (cluster(), ring());
        cluster.autolock = Some(with_withheld_key(&cluster, &holder).expect("random"));
        assert!(plan_storage(&state(&cluster, &[0, 0]), &holder).is_none());
        cluster.autolock = confirm(&cluster, 1);
        let secret = active_key(&cluster, &holder)
            .expect("no decryption")
            .expect("held");

        // This is what old key files and log segments give: the state, and the key ring.
        let other = ring();
        other.hold_unlock_key(UnlockKey::generate(1, &SystemEntropy).expect("random"));
        assert!(active_key(&cluster, &other).expect("no decryption").is_none());
        assert_eq!(missing_keys(&cluster, &other), [1]);
        assert!(missing_keys(&cluster, &holder).is_empty());

        assert!(plan_storage(&state(&cluster, &[1, 0]), &holder).is_none());
        let resealing = Cluster {
            reseal: 1,
            ..cluster.clone()
        };
        assert!(plan_storage(&state(&resealing, &[1, 1]), &holder).is_none());
        let (mut step, _) = plan_storage(&state(&cluster, &[1, 1]), &holder).expect("all have switched");
        let Some(Change::Replace(object)) = step.changes.remove(0).change else {
            panic!("it replaces")
        };
        let Some(Any::Cluster(new)) = object.object else {
            panic!("the cluster")
        };
        let stored = active_key(&new, &other).expect("decrypts").expect("stored");
        assert_eq!(stored.expose(), secret.expose());
    }

    /// Activates a new withheld key, and returns it.
    fn withhold(cluster: &mut Cluster, holder: &KeyRing) -> UnlockKey {
        cluster.autolock = Some(with_withheld_key(cluster, holder).expect("random"));
        cluster.autolock = confirm(cluster, pending(cluster));
        active_key(cluster, holder).expect("no decryption").expect("held")
    }

    #[test]
    fn replaced_withheld_key_survives_a_restart_but_only_a_later_key_reveals_it() {
        let (mut cluster, holder) = (cluster(), ring());
        let [first, second, newest] = [(); 3].map(|()| withhold(&mut cluster, &holder));
        assert!(plan_storage(&state(&cluster, &[1, 3, 3]), &holder).is_none());

        // After a restart, a manager has only the key that has unlocked it.
        let restarted = ring();
        assert_eq!(missing_keys(&cluster, &restarted), [1, 2, 3]);
        restarted.hold_unlock_key(newest);
        for earlier in [first, second] {
            let found = key(&cluster, &restarted, earlier.generation()).expect("no decryption");
            assert_eq!(found.expect("kept").expose(), earlier.expose());
        }
    }

    #[test]
    fn withheld_key_is_stored_once_autolock_is_off() {
        let (mut cluster, holder) = (cluster(), ring());
        let secret = withhold(&mut cluster, &holder);
        cluster.autolock = disable(&cluster);
        let (mut step, _) =
            plan_storage(&state(&cluster, &[1, 0, 0]), &holder).expect("one manager needs it");
        let Some(Change::Replace(object)) = step.changes.remove(0).change else {
            panic!("it replaces")
        };
        let Some(Any::Cluster(new)) = object.object else {
            panic!("the cluster")
        };
        let stored = key(&new, &ring(), 1).expect("decrypts").expect("stored");
        assert_eq!(stored.expose(), secret.expose());
        assert!(plan_storage(&state(&new, &[1, 0, 0]), &holder).is_none());
    }
}
