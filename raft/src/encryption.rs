//! What the store has on disk: numbered frames, sealed with XChaCha20-Poly1305 (draft-irtf-cfrg-xchacha-03) under this
//! manager's own data key.
//!
//! ```text
//! offset  bytes  what
//! 0       4      length of the content, little endian
//! 4       8      number, little endian: one more than that of the frame before
//! 12      16     tag of the frame before
//! 28      24     nonce: random, and at 192 bits never the same twice
//! 52      n      the content, encrypted
//! 52 + n  16     tag (Poly1305)
//! ```
//!
//! The tag also vouches for where the frame belongs: to which store, cluster epoch, member and part of the store, and
//! after which frame. One that is copied elsewhere, even within one disk, does not open.

use std::fmt;
use std::io;
use std::sync::{Arc, PoisonError, RwLock, RwLockWriteGuard};

use bulkhead_identity::Unswapped;
use chacha20poly1305::aead::{AeadInPlace as _, KeyInit as _};
use chacha20poly1305::{Tag, XChaCha20Poly1305, XNonce};
use zeroize::Zeroizing;

use crate::seam::Entropy;

/// Bytes of a frame before its content.
pub(crate) const HEADER_BYTES: usize = PLACE_BYTES + 24;
/// Of them, those that say where the frame stands; the nonce follows.
const PLACE_BYTES: usize = 4 + 8 + 16;
/// Bytes of a frame after its content.
pub(crate) const TAG_BYTES: usize = 16;
/// Bytes of content that a frame holds at most: a transaction and its envelope fit many times over.
const CONTENT_BYTES: usize = 8 << 20;

/// What a frame is part of. The numbers are part of the format on disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Part {
    /// What says whose store this is.
    Header = 1,
    /// The Raft log.
    Log = 2,
    /// A snapshot.
    Snapshot = 3,
}

/// Where a frame stands.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Place {
    part: Part,
    pub(crate) number: u64,
    /// The tag of the frame before.
    previous: [u8; TAG_BYTES],
}

impl Place {
    /// That of a part's first frame.
    pub(crate) fn first(part: Part) -> Self {
        Self {
            part,
            number: 1,
            previous: [0; TAG_BYTES],
        }
    }

    fn after(self, tag: [u8; TAG_BYTES]) -> Self {
        Self {
            number: self.number.saturating_add(1),
            previous: tag,
            ..self
        }
    }
}

/// Bytes that look like a frame. Whether they are one, [`Sealing::open`] says.
#[derive(Debug)]
pub struct Frame<'a> {
    pub(crate) place: Place,
    pub(crate) bytes: &'a [u8],
}

/// Bytes that are no frame of this place.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// Zeros: nothing was written here.
    #[error("nothing was written here")]
    Blank,
    /// They end inside the frame.
    #[error("the frame is cut off")]
    CutOff,
    /// No frame is that long.
    #[error("a frame cannot hold {0} bytes")]
    Length(u32),
    /// The cipher refused it, which does not tell why.
    #[error(
        "the frame cannot be decrypted: it is damaged, belongs elsewhere, or was sealed under another key"
    )]
    Refused,
}

impl<'a> Frame<'a> {
    /// Bytes of the whole frame that begins so.
    pub(crate) fn whole_bytes(start: &[u8]) -> Result<usize, FrameError> {
        let header = start.first_chunk::<HEADER_BYTES>().ok_or(FrameError::CutOff)?;
        if header.iter().all(|byte| *byte == 0) {
            return Err(FrameError::Blank);
        }
        let length = u32::from_le_bytes([header[0], header[1], header[2], header[3]]);
        match usize::try_from(length) {
            Ok(bytes) if bytes <= CONTENT_BYTES => Ok(HEADER_BYTES + bytes + TAG_BYTES),
            _ => Err(FrameError::Length(length)),
        }
    }

    /// Reads the frame at the start of some bytes.
    ///
    /// # Errors
    /// [`FrameError`].
    pub fn read(part: Part, bytes: &'a [u8]) -> Result<Self, FrameError> {
        let bytes = bytes.get(..Self::whole_bytes(bytes)?).ok_or(FrameError::CutOff)?;
        let place = Place {
            part,
            number: u64::from_le_bytes(bytes[4..12].try_into().expect("eight bytes")),
            previous: bytes[12..PLACE_BYTES].try_into().expect("the length of a tag"),
        };
        Ok(Self { place, bytes })
    }

    /// Where the next one stands.
    pub(crate) fn next(&self) -> Place {
        let tag = self.bytes.last_chunk().expect("a frame ends with its tag");
        self.place.after(*tag)
    }
}

type Cipher = Unswapped<XChaCha20Poly1305>;

/// A manager's own keys for what it keeps on disk: the one that seals, and the one before it as long as something that it
/// sealed is left. They are wiped when dropped, and never printed.
pub struct DataKeys(RwLock<Ring>);

struct Ring {
    present: Cipher,
    former: Option<Cipher>,
}

impl fmt::Debug for DataKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("DataKeys(…)")
    }
}

fn cipher(key: &[u8; 32]) -> Cipher {
    Unswapped::new(XChaCha20Poly1305::new(key.into()))
}

impl DataKeys {
    /// The keys of a store; a former one where a change of keys was not finished.
    pub fn new(present: &[u8; 32], former: Option<&[u8; 32]>) -> Self {
        Self(RwLock::new(Ring {
            present: cipher(present),
            former: former.map(cipher),
        }))
    }

    /// Seals with another key from now on. False, and nothing changes, while a former one is still needed.
    #[must_use]
    pub fn renew(&self, next: &[u8; 32]) -> bool {
        let mut ring = self.write();
        if ring.former.is_some() {
            return false;
        }
        ring.former = Some(std::mem::replace(&mut ring.present, cipher(next)));
        true
    }

    /// Nothing is left that only the former key opens.
    pub fn forget_former(&self) {
        self.write().former = None;
    }

    fn write(&self) -> RwLockWriteGuard<'_, Ring> {
        self.0.write().unwrap_or_else(PoisonError::into_inner) // each change is one assignment
    }
}

/// Whose frames these are, and the keys to them.
#[derive(Clone, Debug)]
pub struct Sealing {
    /// This manager's data keys.
    pub keys: Arc<DataKeys>,
    /// The store's own random id.
    pub store: [u8; 16],
    /// Raised by restore and recover.
    pub cluster_epoch: u64,
    /// The Raft member whose store it is.
    pub member: u64,
}

impl Sealing {
    /// Makes a frame of a buffer that holds [`HEADER_BYTES`] of room and then the content; where the next one stands.
    pub(crate) fn seal(
        &self,
        entropy: &dyn Entropy,
        place: Place,
        buffer: &mut Vec<u8>,
    ) -> io::Result<Place> {
        let (header, content) = buffer.split_at_mut(HEADER_BYTES);
        let length = u32::try_from(content.len()).unwrap_or(u32::MAX);
        if content.len() > CONTENT_BYTES {
            return Err(io::Error::other(FrameError::Length(length)));
        }
        let (stands, nonce) = header.split_at_mut(PLACE_BYTES);
        stands[..4].copy_from_slice(&length.to_le_bytes());
        stands[4..12].copy_from_slice(&place.number.to_le_bytes());
        stands[12..].copy_from_slice(&place.previous);
        entropy.fill(nonce).map_err(io::Error::other)?;
        let bound = self.bound(place.part, stands);
        let keys = self.keys.0.read().unwrap_or_else(PoisonError::into_inner);
        let sealed = keys
            .present
            .encrypt_in_place_detached(XNonce::from_slice(nonce), &bound, content);
        let tag = sealed.expect("far below the cipher's bound");
        buffer.extend_from_slice(&tag);
        Ok(place.after(tag.into()))
    }

    /// The content of a frame, with whichever key it was sealed.
    pub(crate) fn open(&self, frame: &Frame<'_>) -> Result<Zeroizing<Vec<u8>>, FrameError> {
        let (header, rest) = frame.bytes.split_at(HEADER_BYTES);
        let (stands, nonce) = header.split_at(PLACE_BYTES);
        let (sealed, tag) = rest.split_at(rest.len() - TAG_BYTES);
        let (nonce, tag) = (XNonce::from_slice(nonce), Tag::from_slice(tag));
        let bound = self.bound(frame.place.part, stands);
        let keys = self.keys.0.read().unwrap_or_else(PoisonError::into_inner);
        for key in [Some(&keys.present), keys.former.as_ref()].into_iter().flatten() {
            let mut content = Zeroizing::new(sealed.to_vec());
            let opened = key.decrypt_in_place_detached(nonce, &bound, &mut content, tag);
            if opened.is_ok() {
                return Ok(content);
            }
        }
        Err(FrameError::Refused)
    }

    /// What a frame's tag vouches for beside its content: fixed fields in a fixed order, so no two places read the same.
    fn bound(&self, part: Part, stands: &[u8]) -> Vec<u8> {
        let epoch = self.cluster_epoch.to_le_bytes();
        let member = self.member.to_le_bytes();
        [&self.store[..], &epoch, &member, &[part as u8], stands].concat()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::log_store::tests::{Counting, sealing};

    fn under(key: u8) -> Sealing {
        Sealing {
            keys: Arc::new(DataKeys::new(&[key; 32], None)),
            ..sealing()
        }
    }

    fn sealed(sealing: &Sealing, content: &[u8]) -> Vec<u8> {
        let mut buffer = vec![0; HEADER_BYTES];
        buffer.extend_from_slice(content);
        let place = Place::first(Part::Log).after([4; TAG_BYTES]);
        sealing
            .seal(&Counting::default(), place, &mut buffer)
            .expect("a short frame");
        buffer
    }

    fn opened(sealing: &Sealing, part: Part, bytes: &[u8]) -> Result<Vec<u8>, FrameError> {
        Ok(sealing.open(&Frame::read(part, bytes)?)?.to_vec())
    }

    #[test]
    fn a_frame_opens_in_its_own_place_only() {
        let frame = sealed(&under(1), b"entry");
        assert_eq!(opened(&under(1), Part::Log, &frame), Ok(b"entry".to_vec()));
        let elsewhere = [
            Sealing {
                store: [8; 16],
                ..under(1)
            },
            Sealing {
                cluster_epoch: 99,
                ..under(1)
            },
            Sealing {
                member: 99,
                ..under(1)
            },
            under(2),
        ];
        for sealing in elsewhere {
            assert_eq!(opened(&sealing, Part::Log, &frame), Err(FrameError::Refused));
        }
        assert_eq!(
            opened(&under(1), Part::Snapshot, &frame),
            Err(FrameError::Refused)
        );
    }

    #[test]
    fn every_flipped_bit_and_every_cut_is_noticed() {
        let frame = sealed(&under(1), b"entry");
        for bit in 0..frame.len() * 8 {
            let mut damaged = frame.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert!(opened(&under(1), Part::Log, &damaged).is_err(), "bit {bit}");
        }
        for bytes in 0..frame.len() {
            assert_eq!(
                opened(&under(1), Part::Log, &frame[..bytes]),
                Err(FrameError::CutOff)
            );
        }
        let nothing = Frame::read(Part::Log, &[0; 99]).expect_err("zeros");
        assert_eq!(nothing, FrameError::Blank);
    }

    #[test]
    fn no_frame_holds_more_than_its_bound() {
        let mut buffer = vec![0; HEADER_BYTES + CONTENT_BYTES + 1];
        let place = Place::first(Part::Log);
        assert!(sealing().seal(&Counting::default(), place, &mut buffer).is_err());
        let mut frame = sealed(&under(1), b"entry");
        frame[..4].copy_from_slice(&u32::MAX.to_le_bytes());
        let refused = Frame::read(Part::Log, &frame).expect_err("too long");
        assert_eq!(refused, FrameError::Length(u32::MAX));
    }

    #[test]
    fn a_former_key_opens_what_it_sealed_until_it_is_forgotten() {
        let both = under(1);
        let old = sealed(&both, b"entry");
        assert!(both.keys.renew(&[2; 32]));
        assert!(!both.keys.renew(&[3; 32]), "the former one is still needed");
        let new = sealed(&both, b"entry");
        assert!(opened(&under(2), Part::Log, &new).is_ok() && opened(&under(1), Part::Log, &new).is_err());
        for frame in [&old, &new] {
            assert_eq!(opened(&both, Part::Log, frame), Ok(b"entry".to_vec()));
        }
        both.keys.forget_former();
        assert_eq!(opened(&both, Part::Log, &old), Err(FrameError::Refused));
        assert!(opened(&both, Part::Log, &new).is_ok() && both.keys.renew(&[3; 32]));
    }

    #[test]
    fn keys_do_not_print() {
        assert_eq!(format!("{:?}", under(0xAB).keys), "DataKeys(…)");
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            let _refused = opened(&under(1), Part::Log, &bytes);
        }
    }
}
