//! The cluster's key ring: the keys that encrypt secrets and the root's private key inside the replicated
//! state.
//!
//! Each epoch is one random key, enveloped (HPKE, RFC 9180) to each manager's own X25519 key, so that the state itself,
//! its snapshots and its backups hold no plaintext. Epoch keys are opened when first needed and wiped with the ring.

mod renewal;

use std::collections::btree_map::{BTreeMap, Entry};
use std::sync::{Arc, Mutex, PoisonError};

use bulkhead_identity::Unswapped;
use bulkhead_identity::seam::{Entropy, EntropyError, random};
use bulkhead_identity::workload::Issuer;
use bulkhead_proto::wire::{Cluster, Envelope, KeyRingEpoch, Sealed};
use bulkhead_proto::{ClusterId, NodeId};
use bulkhead_raft::state::{Key, Stored as _};
use chacha20poly1305::XChaCha20Poly1305;
use chacha20poly1305::aead::{Aead as _, KeyInit as _, Payload};
use hpke::aead::ChaCha20Poly1305;
use hpke::kdf::HkdfSha256;
use hpke::kem::X25519HkdfSha256;
use hpke::{Deserializable as _, Kem, OpModeR, OpModeS, Serializable as _};
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use zeroize::Zeroizing;

pub(crate) use renewal::{holders, left, next};

type PrivateKey = <X25519HkdfSha256 as Kem>::PrivateKey;
type PublicKey = <X25519HkdfSha256 as Kem>::PublicKey;
type Encapsulated = <X25519HkdfSha256 as Kem>::EncappedKey;

/// Bytes of an epoch key and of an X25519 key.
const KEY_BYTES: usize = 32;
const NONCE_BYTES: usize = 24;

/// One key of the ring.
pub type EpochKey = Unswapped<[u8; KEY_BYTES]>;

/// A manager's own X25519 key, which opens the envelopes that are made for it. Any 32 bytes are one (RFC 7748 §5 clamps them).
pub type EnvelopeKey = Unswapped<[u8; KEY_BYTES]>;

/// Why something could not be sealed or opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum KeyRingError {
    /// The ring has no epoch yet.
    #[error("the cluster has no key ring")]
    Empty,
    /// This manager has no envelope of the epoch.
    #[error("key-ring epoch {0} has no envelope for this manager")]
    NoEnvelope(u32),
    /// The envelope or the sealed object does not open: damaged, moved, or under another key.
    #[error(
        "a value sealed under key-ring epoch {0} cannot be decrypted: it is damaged or belongs to another object"
    )]
    Refused(u32),
    /// A public key that is none.
    #[error("this is not an X25519 public key")]
    PublicKey,
    /// No random bytes.
    #[error(transparent)]
    Entropy(#[from] EntropyError),
}

/// The ring as one manager can open it. Clones are handles to the same one.
#[derive(Debug, Clone)]
pub struct KeyRing {
    node: NodeId,
    key: Arc<EnvelopeKey>,
    entropy: Arc<dyn Entropy>,
    opened: Arc<Mutex<BTreeMap<u32, EpochKey>>>,
}

impl KeyRing {
    /// The ring as this manager's own key opens it.
    pub fn new(node: NodeId, key: EnvelopeKey, entropy: Arc<dyn Entropy>) -> Self {
        Self {
            node,
            key: Arc::new(key),
            entropy,
            opened: Arc::default(),
        }
    }

    /// The manager whose envelopes this ring opens.
    pub(crate) fn node(&self) -> NodeId {
        self.node
    }

    /// This manager's public envelope key.
    pub fn public(&self) -> [u8; KEY_BYTES] {
        X25519HkdfSha256::sk_to_pk(&self.private()).to_bytes().into()
    }

    fn private(&self) -> PrivateKey {
        PrivateKey::from_bytes(self.key.as_slice()).expect("any 32 bytes are an X25519 key")
    }

    /// The newest epoch, once this manager has opened its envelope of it.
    ///
    /// # Errors
    /// [`KeyRingError`] where there is none or it does not open.
    pub fn newest(&self, cluster: &Cluster) -> Result<u32, KeyRingError> {
        let newest = cluster.key_ring.last().ok_or(KeyRingError::Empty)?.epoch;
        self.with_epoch(cluster, newest, |_| ())?;
        Ok(newest)
    }

    /// Seals for one object of the state, under the newest epoch.
    ///
    /// # Errors
    /// [`KeyRingError`].
    pub fn seal(&self, cluster: &Cluster, object: Key, plaintext: &[u8]) -> Result<Sealed, KeyRingError> {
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
            ciphertext: ciphertext.expect("far below the cipher's bound"),
        })
    }

    /// Seals a value that the cluster object itself holds: a root's key or an unlock key.
    pub(crate) fn seal_in_cluster(&self, cluster: &Cluster, value: &[u8]) -> Result<Sealed, KeyRingError> {
        self.seal(cluster, cluster_place(cluster)?, value)
    }

    /// Opens what was sealed for one object.
    ///
    /// # Errors
    /// [`KeyRingError`]; nothing of the plaintext is given where the cipher refuses.
    pub fn open(
        &self,
        cluster: &Cluster,
        object: Key,
        sealed: &Sealed,
    ) -> Result<Zeroizing<Vec<u8>>, KeyRingError> {
        let refused = KeyRingError::Refused(sealed.epoch);
        let nonce: [u8; NONCE_BYTES] = sealed.nonce.as_slice().try_into().map_err(|_| refused)?;
        let payload = Payload {
            msg: &sealed.ciphertext,
            aad: &associated_data(cluster, object, sealed.epoch),
        };
        let decrypt = |key: &EpochKey| cipher(key).decrypt(&nonce.into(), payload);
        let opened = self.with_epoch(cluster, sealed.epoch, decrypt)?;
        opened.map(Zeroizing::new).map_err(|_| refused)
    }

    /// The ring as these keys open it, without an envelope: what a backup holds.
    pub fn with_keys(mut self, keys: impl IntoIterator<Item = (u32, EpochKey)>) -> Self {
        self.opened = Arc::new(Mutex::new(keys.into_iter().collect()));
        self
    }

    /// Every key of the ring in the clear, for a backup: it is sealed before it leaves.
    ///
    /// # Errors
    /// [`KeyRingError`] where one does not open here: a backup without it would be worthless.
    pub fn keys(&self, cluster: &Cluster) -> Result<Vec<(u32, EpochKey)>, KeyRingError> {
        let epochs = cluster.key_ring.iter().map(|epoch| epoch.epoch);
        epochs
            .map(|epoch| Ok((epoch, self.with_epoch(cluster, epoch, EpochKey::clone)?)))
            .collect()
    }

    /// The ring with an envelope of every epoch for this manager, replacing those it had.
    ///
    /// # Errors
    /// [`KeyRingError`] where this manager cannot open an epoch or the key is none.
    pub fn enveloped_for(
        &self,
        cluster: &Cluster,
        node: NodeId,
        public: &[u8],
    ) -> Result<Vec<KeyRingEpoch>, KeyRingError> {
        let mut ring = cluster.key_ring.clone();
        for epoch in &mut ring {
            let wrap = |key: &EpochKey| self.envelope(key, cluster, epoch.epoch, node, public);
            let envelope = self.with_epoch(cluster, epoch.epoch, wrap)??;
            epoch.envelopes.retain(|it| it.node_id != node.as_bytes());
            epoch.envelopes.push(envelope);
        }
        Ok(ring)
    }

    /// The ring with one more epoch, enveloped to these managers by their public keys. A new cluster gets its first one so.
    ///
    /// # Errors
    /// [`KeyRingError`] where a key is none, or the system gives no random bytes.
    pub fn with_next_epoch(
        &self,
        cluster: &Cluster,
        managers: &[(NodeId, &[u8])],
        now_ms: i64,
    ) -> Result<Vec<KeyRingEpoch>, KeyRingError> {
        let epoch = cluster.key_ring.last().map_or(0, |it| it.epoch) + 1;
        let key = EpochKey::filled(|key| self.entropy.fill(key))?;
        let wrap = |(node, public): &(NodeId, &[u8])| self.envelope(&key, cluster, epoch, *node, public);
        let next = KeyRingEpoch {
            epoch,
            envelopes: managers.iter().map(wrap).collect::<Result<_, _>>()?,
            created_at: now_ms,
        };
        Ok(cluster.key_ring.iter().cloned().chain([next]).collect())
    }

    /// Who vouches for tasks: one issuer for each epoch, the newest last.
    ///
    /// # Errors
    /// [`KeyRingError`] where an epoch does not open here.
    pub fn issuers(&self, cluster: &Cluster) -> Result<Vec<Issuer>, KeyRingError> {
        let id = ClusterId::try_from(&cluster.id[..]).map_err(|_| KeyRingError::Empty)?;
        let epochs = cluster.key_ring.iter().map(|it| it.epoch);
        let issuer = |epoch| {
            let derived = self.with_epoch(cluster, epoch, |key| Issuer::derive(id, epoch, key))?;
            derived.map_err(|_| KeyRingError::Refused(epoch))
        };
        epochs.map(issuer).collect()
    }

    /// A value sealed anew under the newest epoch.
    fn resealed(&self, cluster: &Cluster, object: Key, sealed: &Sealed) -> Result<Sealed, KeyRingError> {
        self.seal(cluster, object, &self.open(cluster, object, sealed)?)
    }

    /// Lends the key of an epoch, opening its envelope at the first time. The object may be new since then, the key of
    /// an epoch never is.
    fn with_epoch<T>(
        &self,
        cluster: &Cluster,
        epoch: u32,
        work: impl FnOnce(&EpochKey) -> T,
    ) -> Result<T, KeyRingError> {
        let mut opened = self.opened.lock().unwrap_or_else(PoisonError::into_inner);
        Ok(work(match opened.entry(epoch) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(unknown) => unknown.insert(self.open_envelope(cluster, epoch)?),
        }))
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
        // It fails for a point of small order (RFC 9180 §7.1.4).
        let (encapsulated, ciphertext) = sealed.map_err(|_| KeyRingError::PublicKey)?;
        Ok(Envelope {
            node_id: node.to_wire(),
            encapsulated_key: encapsulated.to_bytes().to_vec(),
            ciphertext,
        })
    }

    /// The key of an epoch, out of this manager's own envelope.
    fn open_envelope(&self, cluster: &Cluster, epoch: u32) -> Result<EpochKey, KeyRingError> {
        let of_epoch = cluster.key_ring.iter().find(|it| it.epoch == epoch);
        let mut envelopes = of_epoch.into_iter().flat_map(|it| &it.envelopes);
        let own = envelopes.find(|it| it.node_id == self.node.as_bytes());
        let own = own.ok_or(KeyRingError::NoEnvelope(epoch))?;
        let refused = KeyRingError::Refused(epoch);
        let opened = hpke::single_shot_open::<ChaCha20Poly1305, HkdfSha256, X25519HkdfSha256>(
            &OpModeR::Base,
            &self.private(),
            &Encapsulated::from_bytes(&own.encapsulated_key).map_err(|_| refused)?,
            &envelope_info(cluster, epoch, self.node),
            &own.ciphertext,
            &[],
        );
        EpochKey::copied(&Zeroizing::new(opened.map_err(|_| refused)?)).ok_or(refused)
    }
}

fn cipher(key: &EpochKey) -> XChaCha20Poly1305 {
    XChaCha20Poly1305::new((&**key).into())
}

/// The object that the sealed values of the cluster object belong to.
pub(crate) fn cluster_place(cluster: &Cluster) -> Result<Key, KeyRingError> {
    cluster.key().ok_or(KeyRingError::Empty)
}

/// Where a sealed value belongs: it does not open as another object's, kind's or cluster's. Fixed lengths, so that no
/// two places read the same.
fn associated_data(cluster: &Cluster, object: Key, epoch: u32) -> Vec<u8> {
    let kind = i32::from(object.kind()).to_be_bytes();
    [&cluster.id[..], &kind, object.id(), &epoch.to_be_bytes()].concat()
}

/// HPKE's `info`: an envelope opens for its own cluster, epoch and node alone.
fn envelope_info(cluster: &Cluster, epoch: u32, node: NodeId) -> Vec<u8> {
    const PURPOSE: &[u8] = b"bulkhead key ring 1";
    [PURPOSE, &cluster.id, &epoch.to_be_bytes(), node.as_bytes()].concat()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{self, ring};
    use bulkhead_proto::wire::Kind;

    const CLUSTER: Key = Key::new(Kind::Cluster, [1; 16]);
    const SECRET: Key = Key::new(Kind::Secret, [2; 16]);

    fn node(n: u8) -> NodeId {
        NodeId::from_bytes([n; 16])
    }

    fn cluster(first: &KeyRing) -> Cluster {
        let mut cluster = testing::cluster_of(first, [1; 16], 0);
        cluster.root_key = Some(first.seal(&cluster, CLUSTER, b"the root's key").expect("sealed"));
        cluster
    }

    #[test]
    fn the_first_manager_opens_what_the_cluster_began_with() {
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
    fn a_second_manager_opens_only_after_it_was_enveloped() {
        let first = ring(1);
        let mut cluster = cluster(&first);
        let sealed = first.seal(&cluster, SECRET, b"hunter2").expect("opened");
        assert_eq!(ring(2).newest(&cluster), Err(KeyRingError::NoEnvelope(1)));
        for _ in 0..2 {
            cluster.key_ring = first
                .enveloped_for(&cluster, node(2), &ring(2).public())
                .expect("a key");
            assert_eq!(cluster.key_ring[0].envelopes.len(), 2);
        }
        assert_eq!(
            ring(2)
                .open(&cluster, SECRET, &sealed)
                .expect("enveloped")
                .as_slice(),
            b"hunter2"
        );
    }

    #[test]
    fn another_manager_goes_on_with_the_keys_of_the_ring() {
        let first = ring(1);
        let mut cluster = cluster(&first);
        let sealed = first.seal(&cluster, SECRET, b"hunter2").expect("opened");
        let keys = first.keys(&cluster).expect("all open");
        assert_eq!(ring(2).keys(&cluster).map(drop), Err(KeyRingError::NoEnvelope(1)));
        let second = ring(2).with_keys(keys);
        cluster.key_ring = second
            .enveloped_for(&cluster, node(2), &second.public())
            .expect("all open");
        let opened = ring(2).open(&cluster, SECRET, &sealed).expect("enveloped");
        assert_eq!(opened.as_slice(), b"hunter2");
    }

    #[test]
    fn a_sealed_value_opens_in_its_own_place_only() {
        let ring = ring(1);
        let cluster = cluster(&ring);
        let sealed = ring.seal(&cluster, SECRET, b"hunter2").expect("opened");
        let elsewhere = [Key::new(Kind::Secret, [3; 16]), Key::new(Kind::Cluster, [2; 16])];
        for place in elsewhere {
            assert_eq!(
                ring.open(&cluster, place, &sealed),
                Err(KeyRingError::Refused(1)),
                "{place:?}"
            );
        }
        let other = Cluster {
            id: vec![9; 16],
            ..cluster.clone()
        };
        assert_eq!(ring.open(&other, SECRET, &sealed), Err(KeyRingError::Refused(1)));
        for bit in 0..sealed.ciphertext.len() * 8 {
            let mut damaged = sealed.clone();
            damaged.ciphertext[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(
                ring.open(&cluster, SECRET, &damaged),
                Err(KeyRingError::Refused(1)),
                "bit {bit}"
            );
        }
    }

    #[test]
    fn an_envelope_of_another_node_epoch_or_cluster_does_not_open() {
        let cluster = cluster(&ring(1));
        let change = |change: &dyn Fn(&mut Cluster)| {
            let mut changed = cluster.clone();
            change(&mut changed);
            ring(1).newest(&changed)
        };
        assert_eq!(change(&|it| it.id = vec![9; 16]), Err(KeyRingError::Refused(1)));
        assert_eq!(
            change(&|it| it.key_ring[0].epoch = 2),
            Err(KeyRingError::Refused(2))
        );
        assert_eq!(
            change(&|it| it.key_ring[0].envelopes[0].ciphertext[0] ^= 1),
            Err(KeyRingError::Refused(1))
        );
        assert_eq!(
            change(&|it| it.key_ring[0].envelopes[0].encapsulated_key = vec![]),
            Err(KeyRingError::Refused(1))
        );
        assert_eq!(change(&|it| it.key_ring.clear()), Err(KeyRingError::Empty));
    }

    #[test]
    fn a_public_key_that_is_none_gets_no_envelope() {
        let first = ring(1);
        for bad in [vec![], vec![1; 31], vec![0; 32]] {
            let got = first.enveloped_for(&cluster(&first), node(2), &bad).map(|_| ());
            assert_eq!(got, Err(KeyRingError::PublicKey), "{bad:?}");
        }
    }

    #[test]
    fn no_key_prints() {
        assert!(!format!("{:?}", ring(0xAB)).contains("171"));
    }
}
