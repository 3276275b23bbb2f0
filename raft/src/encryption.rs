//! The store's on-disk format: numbered frames, encrypted with XChaCha20-Poly1305
//! (draft-irtf-cfrg-xchacha-03) under this manager's own data key.
//!
//! ```text
//! offset  bytes  what
//! 0       4      length of the content, little endian
//! 4       8      sequence number, little endian: the previous frame's plus one
//! 12      16     tag of the previous frame
//! 28      24     random nonce; at 192 bits it never repeats
//! 52      n      the content, encrypted
//! 52 + n  16     tag (Poly1305)
//! ```
//!
//! The tag also authenticates the frame's position: its store, cluster epoch, member, part of the store and
//! predecessor. A frame that is copied elsewhere, even on the same disk, fails to decrypt.

use std::fmt;
use std::io;
use std::sync::{Arc, PoisonError, RwLock, RwLockWriteGuard};

use bulkhead_platform::locked_memory::LockedMemory;
use chacha20poly1305::aead::{AeadInPlace as _, KeyInit as _};
use chacha20poly1305::{Tag, XChaCha20Poly1305, XNonce};
use zeroize::Zeroizing;

use bulkhead_platform::environment::Entropy;

/// Size of the header of an encrypted on-disk frame, which precedes the content.
pub(crate) const HEADER_BYTES: usize = POSITION_BYTES + 24;
/// Size of the length and position fields in the header of an encrypted on-disk frame. They precede the
/// nonce.
const POSITION_BYTES: usize = 4 + 8 + 16;
/// Size of a frame's authentication tag, which follows the content.
pub(crate) const TAG_BYTES: usize = 16;
/// Maximum plaintext size of one encrypted block (frame) of the Raft store. It is several times the size of
/// the largest transaction.
const MAX_CONTENT_BYTES: usize = 8 << 20;

/// The part of the Raft store that an encrypted frame belongs to. The numbers are part of the on-disk format.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RaftStoreFileKind {
    /// The header that identifies the Raft store.
    Header = 1,
    /// The Raft log.
    Log = 2,
    /// A snapshot.
    Snapshot = 3,
}

/// The position of an encrypted block (frame) in a file of the Raft store. Frames form a chain: each one
/// includes the authentication tag of the previous one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct EncryptedFramePosition {
    part: RaftStoreFileKind,
    pub(crate) number: u64,
    /// The authentication tag of the previous encrypted frame in the file.
    previous: [u8; TAG_BYTES],
}

impl EncryptedFramePosition {
    /// Returns the position of the first encrypted block (frame) in a section of the Raft store: its header,
    /// its log or a snapshot.
    pub(crate) fn first(part: RaftStoreFileKind) -> Self {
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

/// A parsed, encrypted unit of the Raft store's files that has not been authenticated yet. `FrameCipher::open`
/// authenticates it.
#[derive(Debug)]
pub struct EncryptedFrame<'a> {
    pub(crate) position: EncryptedFramePosition,
    pub(crate) bytes: &'a [u8],
}

/// An error from reading or decrypting a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// The bytes are all zero, so no encrypted block (frame) was written at this offset.
    #[error("no data was written at this offset of the file")]
    Blank,
    /// The data ends inside the frame.
    #[error("an encrypted block of the Raft store is truncated")]
    Truncated,
    /// The length in the frame's header exceeds the limit.
    #[error("an encrypted block of the Raft store is too large: {0} bytes")]
    Length(u32),
    /// Authentication failed. The cipher does not reveal why.
    #[error(
        "a block of the Raft store cannot be decrypted: it is corrupt, was copied from another file, or was \
         encrypted with another key"
    )]
    Decrypt,
}

impl<'a> EncryptedFrame<'a> {
    /// Returns the total length of the frame that begins with `start`.
    pub(crate) fn total_len(start: &[u8]) -> Result<usize, FrameError> {
        let header = start.first_chunk::<HEADER_BYTES>().ok_or(FrameError::Truncated)?;
        if header.iter().all(|byte| *byte == 0) {
            return Err(FrameError::Blank);
        }
        let length = u32::from_le_bytes([header[0], header[1], header[2], header[3]]);
        match usize::try_from(length) {
            Ok(bytes) if bytes <= MAX_CONTENT_BYTES => Ok(HEADER_BYTES + bytes + TAG_BYTES),
            _ => Err(FrameError::Length(length)),
        }
    }

    /// Parses the frame at the start of `bytes`.
    ///
    /// # Errors
    /// Fails with [`FrameError`].
    pub fn read(part: RaftStoreFileKind, bytes: &'a [u8]) -> Result<Self, FrameError> {
        let bytes = bytes
            .get(..Self::total_len(bytes)?)
            .ok_or(FrameError::Truncated)?;
        let position = EncryptedFramePosition {
            part,
            number: u64::from_le_bytes(bytes[4..12].try_into().expect("eight bytes")),
            previous: bytes[12..POSITION_BYTES]
                .try_into()
                .expect("the slice has the length of a tag"),
        };
        Ok(Self { position, bytes })
    }

    /// Returns the position of the next encrypted frame in the same file.
    pub(crate) fn next(&self) -> EncryptedFramePosition {
        let tag = self.bytes.last_chunk().expect("a frame ends with its tag");
        self.position.after(*tag)
    }
}

type Cipher = LockedMemory<XChaCha20Poly1305>;

/// The keys that encrypt a manager's Raft store on disk. During a key rotation, the previous key is kept
/// until no data needs it. The keys are zeroized on drop and never printed.
pub struct DataKeys(RwLock<DataKeyCiphers>);

struct DataKeyCiphers {
    current: Cipher,
    previous: Option<Cipher>,
}

impl fmt::Debug for DataKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("DataKeys(…)")
    }
}

fn cipher(key: &[u8; 32]) -> Cipher {
    LockedMemory::new(XChaCha20Poly1305::new(key.into()))
}

impl DataKeys {
    /// Creates the keys of a Raft store. `previous` is set if a key rotation has not finished.
    pub fn new(current: &[u8; 32], previous: Option<&[u8; 32]>) -> Self {
        Self(RwLock::new(DataKeyCiphers {
            current: cipher(current),
            previous: previous.map(cipher),
        }))
    }

    /// Starts a key rotation, after which `next` encrypts all new data. Returns `false` and changes nothing
    /// if the previous rotation has not finished.
    #[must_use]
    pub fn rotate(&self, next: &[u8; 32]) -> bool {
        let mut ring = self.write();
        if ring.previous.is_some() {
            return false;
        }
        ring.previous = Some(std::mem::replace(&mut ring.current, cipher(next)));
        true
    }

    /// Drops the Raft store's previous encryption key. Call this once no data on disk needs it.
    pub fn forget_previous(&self) {
        self.write().previous = None;
    }

    fn write(&self) -> RwLockWriteGuard<'_, DataKeyCiphers> {
        self.0.write().unwrap_or_else(PoisonError::into_inner) // each change is one assignment
    }
}

/// Encrypts and decrypts the frames (units of on-disk data) of a Raft store, bound to the store's identity.
#[derive(Clone, Debug)]
pub struct FrameCipher {
    /// The keys that encrypt this manager's Raft store.
    pub keys: Arc<DataKeys>,
    /// The Raft store's random id.
    pub store: [u8; 16],
    /// The cluster epoch, which `backup restore` and `cluster recover` increment.
    pub cluster_epoch: u64,
    /// The Raft member that owns the store.
    pub member: u64,
}

impl FrameCipher {
    /// Encrypts a frame in place and returns the next frame's position. `buffer` must hold [`HEADER_BYTES`]
    /// of space followed by the content.
    pub(crate) fn seal(
        &self,
        entropy: &dyn Entropy,
        position: EncryptedFramePosition,
        buffer: &mut Vec<u8>,
    ) -> io::Result<EncryptedFramePosition> {
        let (header, content) = buffer.split_at_mut(HEADER_BYTES);
        let length = u32::try_from(content.len()).unwrap_or(u32::MAX);
        if content.len() > MAX_CONTENT_BYTES {
            return Err(io::Error::other(FrameError::Length(length)));
        }
        let (prefix, nonce) = header.split_at_mut(POSITION_BYTES);
        prefix[..4].copy_from_slice(&length.to_le_bytes());
        prefix[4..12].copy_from_slice(&position.number.to_le_bytes());
        prefix[12..].copy_from_slice(&position.previous);
        entropy.fill(nonce).map_err(io::Error::other)?;
        let bound = self.associated_data(position.part, prefix);
        let keys = self.keys.0.read().unwrap_or_else(PoisonError::into_inner);
        let sealed = keys
            .current
            .encrypt_in_place_detached(XNonce::from_slice(nonce), &bound, content);
        let tag = sealed.expect("a frame is far below the cipher's size limit");
        buffer.extend_from_slice(&tag);
        Ok(position.after(tag.into()))
    }

    /// Decrypts a frame with the current or the previous key.
    pub(crate) fn open(&self, frame: &EncryptedFrame<'_>) -> Result<Zeroizing<Vec<u8>>, FrameError> {
        let (header, rest) = frame.bytes.split_at(HEADER_BYTES);
        let (prefix, nonce) = header.split_at(POSITION_BYTES);
        let (sealed, tag) = rest.split_at(rest.len() - TAG_BYTES);
        let (nonce, tag) = (XNonce::from_slice(nonce), Tag::from_slice(tag));
        let bound = self.associated_data(frame.position.part, prefix);
        let keys = self.keys.0.read().unwrap_or_else(PoisonError::into_inner);
        for key in [Some(&keys.current), keys.previous.as_ref()]
            .into_iter()
            .flatten()
        {
            let mut content = Zeroizing::new(sealed.to_vec());
            let opened = key.decrypt_in_place_detached(nonce, &bound, &mut content, tag);
            if opened.is_ok() {
                return Ok(content);
            }
        }
        Err(FrameError::Decrypt)
    }

    /// Returns a frame's associated data. Its fields have a fixed size and order, so the encoding is
    /// unambiguous.
    fn associated_data(&self, part: RaftStoreFileKind, prefix: &[u8]) -> Vec<u8> {
        let epoch = self.cluster_epoch.to_le_bytes();
        let member = self.member.to_le_bytes();
        [&self.store[..], &epoch, &member, &[part as u8], prefix].concat()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::log_store::tests::{DeterministicEntropy, sealing};

    fn cipher_with_key(key: u8) -> FrameCipher {
        FrameCipher {
            keys: Arc::new(DataKeys::new(&[key; 32], None)),
            ..sealing()
        }
    }

    fn encrypt_frame(sealing: &FrameCipher, content: &[u8]) -> Vec<u8> {
        let mut buffer = vec![0; HEADER_BYTES];
        buffer.extend_from_slice(content);
        let position = EncryptedFramePosition::first(RaftStoreFileKind::Log).after([4; TAG_BYTES]);
        sealing
            .seal(&DeterministicEntropy::default(), position, &mut buffer)
            .expect("a short frame");
        buffer
    }

    fn decrypt_frame(
        sealing: &FrameCipher,
        part: RaftStoreFileKind,
        bytes: &[u8],
    ) -> Result<Vec<u8>, FrameError> {
        Ok(sealing.open(&EncryptedFrame::read(part, bytes)?)?.to_vec())
    }

    #[test]
    fn encrypted_raft_data_decrypts_only_with_the_same_key_store_and_file_type() {
        let frame = encrypt_frame(&cipher_with_key(1), b"entry");
        assert_eq!(
            decrypt_frame(&cipher_with_key(1), RaftStoreFileKind::Log, &frame),
            Ok(b"entry".to_vec())
        );
        let elsewhere = [
            FrameCipher {
                store: [8; 16],
                ..cipher_with_key(1)
            },
            FrameCipher {
                cluster_epoch: 99,
                ..cipher_with_key(1)
            },
            FrameCipher {
                member: 99,
                ..cipher_with_key(1)
            },
            cipher_with_key(2),
        ];
        for sealing in elsewhere {
            assert_eq!(
                decrypt_frame(&sealing, RaftStoreFileKind::Log, &frame),
                Err(FrameError::Decrypt)
            );
        }
        assert_eq!(
            decrypt_frame(&cipher_with_key(1), RaftStoreFileKind::Snapshot, &frame),
            Err(FrameError::Decrypt)
        );
    }

    #[test]
    fn flipped_bit_or_truncation_in_encrypted_frame_is_detected() {
        let frame = encrypt_frame(&cipher_with_key(1), b"entry");
        for bit in 0..frame.len() * 8 {
            let mut corrupted = frame.clone();
            corrupted[bit / 8] ^= 1 << (bit % 8);
            assert!(
                decrypt_frame(&cipher_with_key(1), RaftStoreFileKind::Log, &corrupted).is_err(),
                "bit {bit}"
            );
        }
        for bytes in 0..frame.len() {
            assert_eq!(
                decrypt_frame(&cipher_with_key(1), RaftStoreFileKind::Log, &frame[..bytes]),
                Err(FrameError::Truncated)
            );
        }
        let nothing = EncryptedFrame::read(RaftStoreFileKind::Log, &[0; 99]).expect_err("zeros");
        assert_eq!(nothing, FrameError::Blank);
    }

    #[test]
    fn oversized_encrypted_frame_is_rejected() {
        let mut buffer = vec![0; HEADER_BYTES + MAX_CONTENT_BYTES + 1];
        let position = EncryptedFramePosition::first(RaftStoreFileKind::Log);
        assert!(
            sealing()
                .seal(&DeterministicEntropy::default(), position, &mut buffer)
                .is_err()
        );
        let mut frame = encrypt_frame(&cipher_with_key(1), b"entry");
        frame[..4].copy_from_slice(&u32::MAX.to_le_bytes());
        let rejected = EncryptedFrame::read(RaftStoreFileKind::Log, &frame).expect_err("too long");
        assert_eq!(rejected, FrameError::Length(u32::MAX));
    }

    #[test]
    fn raft_store_stays_readable_with_the_previous_encryption_key_until_that_key_is_discarded() {
        let both = cipher_with_key(1);
        let old = encrypt_frame(&both, b"entry");
        assert!(both.keys.rotate(&[2; 32]));
        assert!(!both.keys.rotate(&[3; 32]), "the previous key is still needed");
        let new = encrypt_frame(&both, b"entry");
        assert!(
            decrypt_frame(&cipher_with_key(2), RaftStoreFileKind::Log, &new).is_ok()
                && decrypt_frame(&cipher_with_key(1), RaftStoreFileKind::Log, &new).is_err()
        );
        for frame in [&old, &new] {
            assert_eq!(
                decrypt_frame(&both, RaftStoreFileKind::Log, frame),
                Ok(b"entry".to_vec())
            );
        }
        both.keys.forget_previous();
        assert_eq!(
            decrypt_frame(&both, RaftStoreFileKind::Log, &old),
            Err(FrameError::Decrypt)
        );
        assert!(decrypt_frame(&both, RaftStoreFileKind::Log, &new).is_ok() && both.keys.rotate(&[3; 32]));
    }

    #[test]
    fn debug_output_hides_data_keys() {
        assert_eq!(format!("{:?}", cipher_with_key(0xAB).keys), "DataKeys(…)");
    }

    proptest! {
        #[test]
        fn frame_parser_never_panics_on_arbitrary_bytes(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            let _error = decrypt_frame(&cipher_with_key(1), RaftStoreFileKind::Log, &bytes);
        }
    }
}
