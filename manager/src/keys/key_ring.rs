//! The cluster's key ring: the keys that encrypt secrets and the root CA's private key inside the replicated
//! state.
//!
//! Each epoch has one random key, which is wrapped in an envelope (HPKE, RFC 9180) for each manager's X25519
//! key. The state, its snapshots and its backups therefore contain no plaintext. Epoch keys are unwrapped on
//! first use and zeroized when the ring is dropped.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use bulkhead_identity::UnlockKey;
use bulkhead_identity::x509::workload::WorkloadCertIssuer;
use bulkhead_platform::environment::{Entropy, EntropyError, random};
use bulkhead_platform::locked_memory::LockedMemory;
use bulkhead_platform::sync::lock;
use bulkhead_proto::wire::{Cluster, Envelope, KeyRingEpoch, Sealed};
use bulkhead_proto::{ClusterId, NodeId};
use bulkhead_raft::state::{ObjectKey, StateObject as _};
use chacha20poly1305::XChaCha20Poly1305;
use chacha20poly1305::aead::{Aead as _, KeyInit as _, Payload};
use hpke::aead::ChaCha20Poly1305;
use hpke::kdf::HkdfSha256;
use hpke::kem::X25519HkdfSha256;
use hpke::{Deserializable as _, Kem, OpModeR, OpModeS, Serializable as _};
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use zeroize::Zeroizing;

type PrivateKey = <X25519HkdfSha256 as Kem>::PrivateKey;
type PublicKey = <X25519HkdfSha256 as Kem>::PublicKey;
type Encapsulated = <X25519HkdfSha256 as Kem>::EncappedKey;

/// Size in bytes of a key ring encryption key and of an X25519 key.
const KEY_BYTES: usize = 32;
const NONCE_BYTES: usize = 24;
/// Maximum number of unlock keys in memory. Besides those of the cluster, there are those of requests that have failed.
const MAX_HELD_UNLOCK_KEYS: usize = 64;

/// The encryption key of one key ring epoch (key generation), in locked memory.
pub type EpochKey = LockedMemory<[u8; KEY_BYTES]>;

/// A manager's X25519 private key, which decrypts that manager's copies of the key ring's keys (its
/// envelopes). Any 32 bytes are a valid key (RFC 7748 §5 clamps them).
pub type EnvelopeKey = LockedMemory<[u8; KEY_BYTES]>;

/// An error from encrypting or decrypting with the key ring.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum KeyRingError {
    /// The key ring has no encryption key yet.
    #[error("the cluster state has no encryption keys for secrets")]
    Empty,
    /// This manager has no encrypted copy of this version of the cluster's encryption key.
    #[error("version {0} of the cluster's encryption key has not been shared with this manager")]
    NoEnvelope(u32),
    /// A stored encryption key or value cannot be decrypted. It is corrupt, belongs to another object, or was
    /// encrypted with another key.
    #[error(
        "cannot decrypt a value with version {0} of the cluster's encryption key: the value is corrupt or \
         belongs to another object"
    )]
    Decrypt(u32),
    /// The public key is invalid.
    #[error("the manager's public key is not a valid X25519 key")]
    PublicKey,
    /// The system's random number generator failed.
    #[error(transparent)]
    Entropy(#[from] EntropyError),
}

/// A decrypted key of the key ring.
#[derive(Debug)]
struct CachedEpochKey {
    key: EpochKey,
    /// The envelope that held the key, or `None` for a key from a backup.
    envelope: Option<Envelope>,
}

/// One manager's handle to the key ring, the cluster's set of keys for encrypting secrets. Clones share the
/// cache of decrypted keys.
#[derive(Debug, Clone)]
pub struct KeyRing {
    node: NodeId,
    key: Arc<EnvelopeKey>,
    entropy: Arc<dyn Entropy>,
    epoch_keys: Arc<Mutex<BTreeMap<u32, CachedEpochKey>>>,
    /// The unlock keys that the replicated state may lack, oldest first.
    unlock_keys: Arc<Mutex<Vec<UnlockKey>>>,
}

impl KeyRing {
    /// Creates a key ring that decrypts the cluster's encryption keys with this manager's private key.
    pub fn new(node: NodeId, key: EnvelopeKey, entropy: Arc<dyn Entropy>) -> Self {
        Self {
            node,
            key: Arc::new(key),
            entropy,
            epoch_keys: Arc::default(),
            unlock_keys: Arc::default(),
        }
    }

    /// Keeps an unlock key in memory.
    pub(crate) fn hold_unlock_key(&self, key: UnlockKey) {
        let mut held = lock(&self.unlock_keys);
        if held.len() == MAX_HELD_UNLOCK_KEYS {
            held.remove(0);
        }
        held.push(key);
    }

    /// Returns an unlock key from memory that `is_wanted` accepts.
    pub(crate) fn held_unlock_key(&self, is_wanted: impl Fn(&UnlockKey) -> bool) -> Option<UnlockKey> {
        lock(&self.unlock_keys)
            .iter()
            .find(|&key| is_wanted(key))
            .cloned()
    }

    /// Returns the node id of the manager that this key ring belongs to.
    pub(crate) fn node(&self) -> NodeId {
        self.node
    }

    /// Returns the random source, for the keys that this ring is to encrypt.
    pub(crate) fn entropy(&self) -> &dyn Entropy {
        &*self.entropy
    }

    /// Returns the public key to which this manager's copies of the key ring's keys are encrypted.
    pub fn public(&self) -> [u8; KEY_BYTES] {
        X25519HkdfSha256::sk_to_pk(&self.private()).to_bytes().into()
    }

    fn private(&self) -> PrivateKey {
        PrivateKey::from_bytes(self.key.as_slice()).expect("any 32 bytes are an X25519 key")
    }

    /// Returns the newest version number of the cluster's encryption key, after checking that this manager
    /// can decrypt that key.
    ///
    /// # Errors
    /// Returns [`KeyRingError`] if the ring is empty or this manager's copy of the key cannot be decrypted.
    pub fn newest(&self, cluster: &Cluster) -> Result<u32, KeyRingError> {
        let newest = cluster.key_ring.last().ok_or(KeyRingError::Empty)?.epoch;
        self.with_epoch(cluster, newest, |_| ())?;
        Ok(newest)
    }

    /// Encrypts a value with the newest cluster encryption key. The ciphertext is bound to `object`, and
    /// cannot be decrypted as the value of another object.
    ///
    /// # Errors
    /// Returns [`KeyRingError`] if the encryption key or random bytes are unavailable.
    pub fn seal(
        &self,
        cluster: &Cluster,
        object: ObjectKey,
        plaintext: &[u8],
    ) -> Result<Sealed, KeyRingError> {
        let epoch = self.newest(cluster)?;
        let nonce: [u8; NONCE_BYTES] = random(&*self.entropy)?;
        let payload = Payload {
            msg: plaintext,
            aad: &associated_data(cluster, object, epoch),
        };
        let encrypt = |key: &EpochKey| cipher(key).encrypt(&nonce.into(), payload);
        let ciphertext = self.with_epoch(cluster, epoch, encrypt)?;
        Ok(Sealed {
            epoch,
            nonce: nonce.to_vec(),
            ciphertext: ciphertext.expect("the plaintext is far below the cipher's size limit"),
        })
    }

    /// Encrypts a value that is stored in the cluster object: a root CA key or an unlock key.
    pub(crate) fn seal_in_cluster(&self, cluster: &Cluster, value: &[u8]) -> Result<Sealed, KeyRingError> {
        self.seal(cluster, cluster_object_key(cluster)?, value)
    }

    /// Generates a random 32-byte key, and returns it encrypted for storage in the cluster object.
    pub(crate) fn seal_new_key(&self, cluster: &Cluster) -> Result<Sealed, KeyRingError> {
        let mut key = Zeroizing::new([0; KEY_BYTES]);
        self.entropy.fill(key.as_mut())?;
        self.seal_in_cluster(cluster, key.as_slice())
    }

    /// Decrypts a value that was encrypted for `object`.
    ///
    /// # Errors
    /// Returns [`KeyRingError`] if the encryption key is unavailable or authentication fails. No plaintext is
    /// returned in that case.
    pub fn open(
        &self,
        cluster: &Cluster,
        object: ObjectKey,
        sealed: &Sealed,
    ) -> Result<Zeroizing<Vec<u8>>, KeyRingError> {
        let decrypt_error = KeyRingError::Decrypt(sealed.epoch);
        let nonce: [u8; NONCE_BYTES] = sealed.nonce.as_slice().try_into().map_err(|_| decrypt_error)?;
        let payload = Payload {
            msg: &sealed.ciphertext,
            aad: &associated_data(cluster, object, sealed.epoch),
        };
        let decrypt = |key: &EpochKey| cipher(key).decrypt(&nonce.into(), payload);
        let opened = self.with_epoch(cluster, sealed.epoch, decrypt)?;
        opened.map(Zeroizing::new).map_err(|_| decrypt_error)
    }

    /// Returns a key ring that uses these plaintext keys, one per key version (epoch), instead of decrypting
    /// this manager's stored copies. Restoring a backup uses this.
    pub fn with_keys(mut self, keys: impl IntoIterator<Item = (u32, EpochKey)>) -> Self {
        let cached = |(epoch, key)| (epoch, CachedEpochKey { key, envelope: None });
        self.epoch_keys = Arc::new(Mutex::new(keys.into_iter().map(cached).collect()));
        self
    }

    /// Returns all versions of the cluster's encryption key in plaintext, for a backup. The caller must
    /// encrypt them before they leave the manager.
    ///
    /// # Errors
    /// Returns [`KeyRingError`] if any key cannot be unwrapped, because the backup would be unusable without
    /// it.
    pub fn keys(&self, cluster: &Cluster) -> Result<Vec<(u32, EpochKey)>, KeyRingError> {
        let epochs = cluster.key_ring.iter().map(|epoch| epoch.epoch);
        epochs
            .map(|epoch| Ok((epoch, self.with_epoch(cluster, epoch, EpochKey::clone)?)))
            .collect()
    }

    /// Returns an updated key ring in which every key version is also encrypted to the manager `node`.
    /// Replaces any existing copies for that manager.
    ///
    /// # Errors
    /// Returns [`KeyRingError`] if this manager cannot decrypt a key version or the public key is invalid.
    pub fn with_envelopes_for(
        &self,
        cluster: &Cluster,
        node: NodeId,
        public: &[u8],
    ) -> Result<Vec<KeyRingEpoch>, KeyRingError> {
        let mut ring = cluster.key_ring.clone();
        for epoch in &mut ring {
            let wrap = |key: &EpochKey| self.envelope(key, cluster, epoch.epoch, node, public);
            let envelope = self.with_epoch(cluster, epoch.epoch, wrap)??;
            epoch
                .envelopes
                .retain(|existing| existing.node_id != node.as_bytes());
            epoch.envelopes.push(envelope);
        }
        Ok(ring)
    }

    /// Returns the key ring with a new key version (epoch) added. The new key is encrypted to the public key
    /// of each of `managers`. A new cluster's first key is also created this way.
    ///
    /// # Errors
    /// Returns [`KeyRingError`] if a public key is invalid or the random number generator fails.
    pub fn with_next_epoch(
        &self,
        cluster: &Cluster,
        managers: &[(NodeId, &[u8])],
        now_ms: i64,
    ) -> Result<Vec<KeyRingEpoch>, KeyRingError> {
        let epoch = cluster.key_ring.last().map_or(0, |last| last.epoch) + 1;
        let key = EpochKey::try_fill(|key| self.entropy.fill(key))?;
        let wrap = |(node, public): &(NodeId, &[u8])| self.envelope(&key, cluster, epoch, *node, public);
        let next = KeyRingEpoch {
            epoch,
            envelopes: managers.iter().map(wrap).collect::<Result<_, _>>()?,
            created_at: now_ms,
            kept_issuers: Vec::new(),
        };
        Ok(cluster.key_ring.iter().cloned().chain([next]).collect())
    }

    /// Returns the CAs that sign task certificates, oldest first. There is one per version of the cluster's
    /// encryption key.
    ///
    /// # Errors
    /// Returns [`KeyRingError`] if this manager cannot decrypt a key version.
    pub fn issuers(&self, cluster: &Cluster) -> Result<Vec<WorkloadCertIssuer>, KeyRingError> {
        let id = ClusterId::try_from(&cluster.id[..]).map_err(|_| KeyRingError::Empty)?;
        let epochs = cluster.key_ring.iter().map(|entry| entry.epoch);
        let issuer = |epoch| {
            let derived =
                self.with_epoch(cluster, epoch, |key| WorkloadCertIssuer::derive(id, epoch, key))?;
            derived.map_err(|_| KeyRingError::Decrypt(epoch))
        };
        epochs.map(issuer).collect()
    }

    /// Re-encrypts a value with the key ring's newest key.
    pub(crate) fn reseal(
        &self,
        cluster: &Cluster,
        object: ObjectKey,
        sealed: &Sealed,
    ) -> Result<Sealed, KeyRingError> {
        self.seal(cluster, object, &self.open(cluster, object, sealed)?)
    }

    /// Calls `work` with the plaintext encryption key of the key version `epoch`. The key is decrypted on
    /// first use and then cached with its envelope. The version alone does not identify a key: `cluster` may
    /// be a proposal that is never committed, and the next proposal has another key with the same version.
    fn with_epoch<T>(
        &self,
        cluster: &Cluster,
        epoch: u32,
        work: impl FnOnce(&EpochKey) -> T,
    ) -> Result<T, KeyRingError> {
        let of_epoch = cluster.key_ring.iter().find(|entry| entry.epoch == epoch);
        let mut envelopes = of_epoch.into_iter().flat_map(|entry| &entry.envelopes);
        let own = envelopes.find(|envelope| envelope.node_id == self.node.as_bytes());
        let mut cache = lock(&self.epoch_keys);
        if let Some(cached) = cache.get(&epoch)
            && cached
                .envelope
                .as_ref()
                .zip(own)
                .is_none_or(|(opened, own)| opened == own)
        {
            return Ok(work(&cached.key));
        }
        let own = own.ok_or(KeyRingError::NoEnvelope(epoch))?;
        let key = self.open_envelope(cluster, epoch, own)?;
        let result = work(&key);
        let envelope = Some(own.clone());
        // A retired key could decrypt old copies of the state. The keys of a backup have no envelope to open again.
        cache.retain(|known, cached| {
            cached.envelope.is_none() || cluster.key_ring.iter().any(|entry| entry.epoch == *known)
        });
        cache.insert(epoch, CachedEpochKey { key, envelope });
        Ok(result)
    }

    fn envelope(
        &self,
        key: &EpochKey,
        cluster: &Cluster,
        epoch: u32,
        node: NodeId,
        public: &[u8],
    ) -> Result<Envelope, KeyRingError> {
        let recipient = PublicKey::from_bytes(public).map_err(|_| KeyRingError::PublicKey)?;
        let mut seed = Zeroizing::new([0; 32]);
        self.entropy.fill(seed.as_mut())?;
        let sealed = hpke::single_shot_seal::<ChaCha20Poly1305, HkdfSha256, X25519HkdfSha256, _>(
            &OpModeS::Base,
            &recipient,
            &envelope_info(cluster, epoch, node),
            key.as_slice(),
            &[],
            &mut StdRng::from_seed(*seed),
        );
        // Fails for a point of small order (RFC 9180 §7.1.4).
        let (encapsulated, ciphertext) = sealed.map_err(|_| KeyRingError::PublicKey)?;
        Ok(Envelope {
            node_id: node.to_wire(),
            encapsulated_key: encapsulated.to_bytes().to_vec(),
            ciphertext,
        })
    }

    /// Decrypts the key of a key ring epoch from the copy that is encrypted to this manager (its envelope).
    fn open_envelope(&self, cluster: &Cluster, epoch: u32, own: &Envelope) -> Result<EpochKey, KeyRingError> {
        let decrypt_error = KeyRingError::Decrypt(epoch);
        let opened = hpke::single_shot_open::<ChaCha20Poly1305, HkdfSha256, X25519HkdfSha256>(
            &OpModeR::Base,
            &self.private(),
            &Encapsulated::from_bytes(&own.encapsulated_key).map_err(|_| decrypt_error)?,
            &envelope_info(cluster, epoch, self.node),
            &own.ciphertext,
            &[],
        );
        EpochKey::from_slice(&Zeroizing::new(opened.map_err(|_| decrypt_error)?)).ok_or(decrypt_error)
    }
}

fn cipher(key: &EpochKey) -> XChaCha20Poly1305 {
    XChaCha20Poly1305::new((&**key).into())
}

/// Returns the identifier of the cluster object, used as associated data for its encrypted values.
pub(crate) fn cluster_object_key(cluster: &Cluster) -> Result<ObjectKey, KeyRingError> {
    cluster.key().ok_or(KeyRingError::Empty)
}

/// Returns the associated data that binds a value to its cluster, kind, object and epoch. All fields have a
/// fixed length, so the encoding is unambiguous.
fn associated_data(cluster: &Cluster, object: ObjectKey, epoch: u32) -> Vec<u8> {
    let kind = i32::from(object.kind()).to_be_bytes();
    [&cluster.id[..], &kind, object.id(), &epoch.to_be_bytes()].concat()
}

/// Returns the HPKE `info` parameter, which binds an encrypted copy of a key to its cluster, key version and
/// manager.
fn envelope_info(cluster: &Cluster, epoch: u32, node: NodeId) -> Vec<u8> {
    const PURPOSE: &[u8] = b"bulkhead key ring 1";
    [PURPOSE, &cluster.id, &epoch.to_be_bytes(), node.as_bytes()].concat()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{self, ring};
    use bulkhead_proto::wire::Kind;

    const CLUSTER: ObjectKey = ObjectKey::new(Kind::Cluster, [1; 16]);
    const SECRET: ObjectKey = ObjectKey::new(Kind::Secret, [2; 16]);

    fn node(n: u8) -> NodeId {
        NodeId::from_bytes([n; 16])
    }

    fn cluster(first: &KeyRing) -> Cluster {
        let mut cluster = testing::cluster_of(first, [1; 16], 0);
        cluster.root_key = Some(first.seal(&cluster, CLUSTER, b"the root's key").expect("sealed"));
        cluster
    }

    #[test]
    fn first_manager_decrypts_values_encrypted_with_initial_key_ring() {
        let cluster = cluster(&ring(1));
        let sealed = cluster.root_key.clone().expect("sealed");
        assert_eq!(
            ring(1)
                .open(&cluster, CLUSTER, &sealed)
                .expect("its own")
                .as_slice(),
            b"the root's key"
        );
        assert_eq!(ring(1).newest(&cluster), Ok(1));
        assert_eq!(
            ring(2).open(&cluster, CLUSTER, &sealed),
            Err(KeyRingError::NoEnvelope(1))
        );
    }

    #[test]
    fn key_of_a_rejected_proposal_is_not_used_for_the_version_that_is_committed() {
        let leader = ring(1);
        let before = cluster(&leader);
        let recipients = [(node(1), &leader.public()[..]), (node(2), &ring(2).public()[..])];
        let propose = || Cluster {
            key_ring: leader
                .with_next_epoch(&before, &recipients, 0)
                .expect("a key ring"),
            ..before.clone()
        };
        let (rejected, committed) = (propose(), propose());
        for state in [&rejected, &committed, &rejected, &committed] {
            let sealed = leader.seal(state, SECRET, b"hunter2").expect("encrypted");
            for other in [ring(1), ring(2)] {
                let opened = other.open(state, SECRET, &sealed).expect("has the same key");
                assert_eq!(opened.as_slice(), b"hunter2");
            }
        }
    }

    #[test]
    fn retired_key_is_forgotten_at_the_next_rotation() {
        let leader = ring(1);
        let mut cluster = cluster(&leader);
        let recipients = [(node(1), &leader.public()[..])];
        let oldest = leader.seal(&cluster, SECRET, b"hunter2").expect("encrypted");
        let mut newest = oldest.clone();
        for _ in 0..2 {
            cluster.key_ring = leader
                .with_next_epoch(&cluster, &recipients, 0)
                .expect("a key ring");
            newest = leader.reseal(&cluster, SECRET, &newest).expect("has both keys");
            cluster.key_ring.remove(0);
        }
        assert_eq!(
            leader.open(&cluster, SECRET, &oldest),
            Err(KeyRingError::NoEnvelope(1))
        );
        let opened = leader.open(&cluster, SECRET, &newest).expect("has the key");
        assert_eq!(opened.as_slice(), b"hunter2");
    }

    #[test]
    fn new_manager_can_decrypt_secrets_only_after_it_receives_the_cluster_key() {
        let first = ring(1);
        let mut cluster = cluster(&first);
        let sealed = first.seal(&cluster, SECRET, b"hunter2").expect("encrypted");
        assert_eq!(ring(2).newest(&cluster), Err(KeyRingError::NoEnvelope(1)));
        for _ in 0..2 {
            cluster.key_ring = first
                .with_envelopes_for(&cluster, node(2), &ring(2).public())
                .expect("a key");
            assert_eq!(cluster.key_ring[0].envelopes.len(), 2);
        }
        assert_eq!(
            ring(2)
                .open(&cluster, SECRET, &sealed)
                .expect("has an envelope")
                .as_slice(),
            b"hunter2"
        );
    }

    #[test]
    fn another_manager_can_decrypt_values_with_keys_exported_from_the_key_ring() {
        let first = ring(1);
        let mut cluster = cluster(&first);
        let sealed = first.seal(&cluster, SECRET, b"hunter2").expect("encrypted");
        let keys = first.keys(&cluster).expect("all epochs can be decrypted");
        assert_eq!(ring(2).keys(&cluster).map(drop), Err(KeyRingError::NoEnvelope(1)));
        let second = ring(2).with_keys(keys);
        cluster.key_ring = second
            .with_envelopes_for(&cluster, node(2), &second.public())
            .expect("all epochs can be decrypted");
        let opened = ring(2).open(&cluster, SECRET, &sealed).expect("has an envelope");
        assert_eq!(opened.as_slice(), b"hunter2");
    }

    #[test]
    fn encrypted_value_cannot_be_decrypted_for_another_object_or_cluster() {
        let ring = ring(1);
        let cluster = cluster(&ring);
        let sealed = ring.seal(&cluster, SECRET, b"hunter2").expect("encrypted");
        let elsewhere = [
            ObjectKey::new(Kind::Secret, [3; 16]),
            ObjectKey::new(Kind::Cluster, [2; 16]),
        ];
        for object in elsewhere {
            assert_eq!(
                ring.open(&cluster, object, &sealed),
                Err(KeyRingError::Decrypt(1)),
                "{object:?}"
            );
        }
        let other = Cluster {
            id: vec![9; 16],
            ..cluster.clone()
        };
        assert_eq!(ring.open(&other, SECRET, &sealed), Err(KeyRingError::Decrypt(1)));
        for bit in 0..sealed.ciphertext.len() * 8 {
            let mut corrupt = sealed.clone();
            corrupt.ciphertext[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(
                ring.open(&cluster, SECRET, &corrupt),
                Err(KeyRingError::Decrypt(1)),
                "bit {bit}"
            );
        }
    }

    #[test]
    fn wrapped_cluster_key_cannot_be_unwrapped_for_another_node_or_cluster() {
        let cluster = cluster(&ring(1));
        let change = |change: &dyn Fn(&mut Cluster)| {
            let mut changed = cluster.clone();
            change(&mut changed);
            ring(1).newest(&changed)
        };
        assert_eq!(
            change(&|cluster| cluster.id = vec![9; 16]),
            Err(KeyRingError::Decrypt(1))
        );
        assert_eq!(
            change(&|cluster| cluster.key_ring[0].epoch = 2),
            Err(KeyRingError::Decrypt(2))
        );
        assert_eq!(
            change(&|cluster| cluster.key_ring[0].envelopes[0].ciphertext[0] ^= 1),
            Err(KeyRingError::Decrypt(1))
        );
        assert_eq!(
            change(&|cluster| cluster.key_ring[0].envelopes[0].encapsulated_key = vec![]),
            Err(KeyRingError::Decrypt(1))
        );
        assert_eq!(
            change(&|cluster| cluster.key_ring.clear()),
            Err(KeyRingError::Empty)
        );
    }

    #[test]
    fn key_ring_rejects_invalid_manager_public_key() {
        let first = ring(1);
        for bad in [vec![], vec![1; 31], vec![0; 32]] {
            let got = first
                .with_envelopes_for(&cluster(&first), node(2), &bad)
                .map(|_| ());
            assert_eq!(got, Err(KeyRingError::PublicKey), "{bad:?}");
        }
    }

    #[test]
    fn debug_output_redacts_keys() {
        assert!(!format!("{:?}", ring(0xAB)).contains("171"));
    }
}
