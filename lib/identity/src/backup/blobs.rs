//! The image blobs that follow the cluster state in a scheduled backup.
//!
//! ```text
//! { record of the digest (32) and the size (8)   { record of up to 64 KiB of content }... }...
//! record: nonce (12)   ciphertext   tag (16)
//! ```
//!
//! A blob has the same bytes in every backup, so that restic stores it once. Each record is therefore encrypted with
//! ChaCha20-Poly1305 under a synthetic nonce: an HMAC of its associated data and its plaintext, as in RFC 5297. A counter
//! would repeat with other plaintext if a manager's copy of a blob were corrupt.
//!
//! The associated data of the content is the blob's digest and the offset. The backup's authenticated header has a MAC of
//! the list of blobs, so none can be dropped, added or reordered.

use std::fmt;

use bulkhead_proto::Digest;
use bulkhead_proto::wire::BackupHeader;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hmac;
use zeroize::Zeroizing;

use super::{BackupDecryptor, BackupError, BackupPartKind, TAG_BYTES};
use crate::keys::recovery_key::{BackupAuthenticationKey, RecoveryKey};

/// Size of the content in each record of a blob but the last.
const CONTENT_BYTES: usize = 64 << 10;
/// Size of a digest and a number.
const POSITION_BYTES: usize = 40;
/// The associated data of the record that starts a blob. No content has this offset.
const START_POSITION: [u8; POSITION_BYTES] = [0xff; POSITION_BYTES];

/// The keys for the blobs in all backups of one recovery key.
#[derive(Clone)]
pub struct BlobCipher {
    encryption: Box<LessSafeKey>,
    nonces: hmac::Key,
    list: hmac::Key,
}

impl fmt::Debug for BlobCipher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("BlobCipher(…)")
    }
}

impl BlobCipher {
    /// Derives the keys from the secret that the managers share with the recovery key.
    pub fn new(secret: &BackupAuthenticationKey) -> Self {
        let derive = |label: &str| BackupAuthenticationKey::derive(secret.expose(), label.as_bytes());
        let mac_key = |label: &str| hmac::Key::new(hmac::HMAC_SHA256, derive(label).expose());
        let encryption = UnboundKey::new(&CHACHA20_POLY1305, derive("bulkhead backup blobs 1").expose());
        Self {
            encryption: Box::new(LessSafeKey::new(encryption.expect("the key has 32 bytes"))),
            nonces: mac_key("bulkhead backup blob nonces 1"),
            list: mac_key("bulkhead backup blob list 1"),
        }
    }

    /// Returns [`BackupHeader::blobs_tag`] for the blobs with these digests and sizes, in this order.
    pub fn list_tag(&self, blobs: &[(Digest, u64)]) -> Vec<u8> {
        let list = Vec::from_iter(
            blobs
                .iter()
                .flat_map(|(digest, size)| encode_position(*digest, *size)),
        );
        hmac::sign(&self.list, &list).as_ref().to_vec()
    }

    /// Starts a blob. Returns the encryptor of its content, and the bytes that precede the content.
    pub fn begin(&self, digest: Digest, size: u64) -> (BlobEncryptor, Vec<u8>) {
        let encryptor = BlobEncryptor {
            cipher: self.clone(),
            cursor: BlobCursor {
                digest,
                size,
                offset: 0,
            },
            buffer: Vec::new(),
        };
        (
            encryptor,
            self.seal(START_POSITION, &encode_position(digest, size)),
        )
    }

    fn seal(&self, position: [u8; POSITION_BYTES], plaintext: &[u8]) -> Vec<u8> {
        let mut mac = hmac::Context::with_key(&self.nonces);
        mac.update(&position);
        mac.update(plaintext);
        let mut nonce = [0; NONCE_LEN];
        nonce.copy_from_slice(&mac.sign().as_ref()[..NONCE_LEN]);
        let mut record = [nonce.as_slice(), plaintext].concat();
        let tag = self.encryption.seal_in_place_separate_tag(
            Nonce::assume_unique_for_key(nonce),
            Aad::from(position),
            &mut record[NONCE_LEN..],
        );
        record.extend_from_slice(tag.expect("far below the cipher's bound").as_ref());
        record
    }

    fn open(&self, position: [u8; POSITION_BYTES], record: &mut [u8]) -> Option<Vec<u8>> {
        let (nonce, sealed) = record.split_first_chunk_mut::<NONCE_LEN>()?;
        let nonce = Nonce::assume_unique_for_key(*nonce);
        let opened = self.encryption.open_in_place(nonce, Aad::from(position), sealed);
        Some(opened.ok()?.to_vec())
    }
}

/// The position of the next record in a blob.
#[derive(Debug, Clone, Copy)]
struct BlobCursor {
    digest: Digest,
    size: u64,
    offset: u64,
}

impl BlobCursor {
    fn decode(start: &[u8]) -> Option<Self> {
        let (digest, size) = start.split_first_chunk::<32>()?;
        Some(Self {
            digest: Digest::from_bytes(*digest),
            size: u64::from_be_bytes(size.try_into().ok()?),
            offset: 0,
        })
    }

    /// Returns the size of the next record's content, which is 0 at the end of the blob.
    fn next_bytes(&self) -> usize {
        usize::try_from(self.size - self.offset).map_or(CONTENT_BYTES, |rest| rest.min(CONTENT_BYTES))
    }

    fn position(&self) -> [u8; POSITION_BYTES] {
        encode_position(self.digest, self.offset)
    }
}

fn encode_position(digest: Digest, number: u64) -> [u8; POSITION_BYTES] {
    let mut encoded = [0; POSITION_BYTES];
    encoded[..32].copy_from_slice(digest.as_bytes());
    encoded[32..].copy_from_slice(&number.to_be_bytes());
    encoded
}

/// Encrypts the content of one blob.
#[derive(Debug)]
pub struct BlobEncryptor {
    cipher: BlobCipher,
    cursor: BlobCursor,
    buffer: Vec<u8>,
}

impl BlobEncryptor {
    /// Consumes the next bytes of the blob, and returns the records that they complete.
    pub fn push(&mut self, content: &[u8]) -> Vec<u8> {
        self.buffer.extend_from_slice(content);
        let mut records = Vec::new();
        while (1..=self.buffer.len()).contains(&self.cursor.next_bytes()) {
            let bytes = self.cursor.next_bytes();
            records.extend_from_slice(&self.cipher.seal(self.cursor.position(), &self.buffer[..bytes]));
            self.buffer.drain(..bytes);
            self.cursor.offset += bytes as u64;
        }
        records
    }

    /// Returns whether the content so far has exactly the announced size.
    pub fn is_complete(&self) -> bool {
        self.cursor.next_bytes() == 0 && self.buffer.is_empty()
    }
}

/// A decrypted piece of a cluster's backup.
pub enum BackupPiece {
    /// A chunk of the manifest or of the state.
    State(Zeroizing<Vec<u8>>),
    /// A piece of a blob. The blobs follow the whole state.
    Blob(BlobPiece),
}

impl fmt::Debug for BackupPiece {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("BackupPiece(…)")
    }
}

/// A decrypted piece of a blob.
#[derive(Debug, PartialEq, Eq)]
pub enum BlobPiece {
    /// The blob with this digest and size begins. The previous one is complete.
    Start(Digest, u64),
    /// The next bytes of the blob.
    Content(Vec<u8>),
}

/// Decrypts a cluster's state, and the blobs that follow it if its header announces them.
#[derive(Debug)]
pub struct ClusterBackupDecryptor<'k> {
    /// After the state, its buffer and its counters continue with the blobs.
    state: BackupDecryptor<'k>,
    /// `None` for a recovery key of version 1, whose backups have no blobs.
    cipher: Option<BlobCipher>,
    /// The incomplete blob.
    cursor: Option<BlobCursor>,
    /// The MAC of the list of blobs so far.
    list: Option<hmac::Context>,
}

impl<'k> ClusterBackupDecryptor<'k> {
    /// Creates a decryptor at the start of a backup.
    pub fn new(key: &'k RecoveryKey) -> Self {
        let cipher = key.authentication_key().map(|secret| BlobCipher::new(&secret));
        Self {
            state: BackupDecryptor {
                kind: BackupPartKind::StateAndBlobs,
                ..BackupDecryptor::new(key)
            },
            list: cipher
                .as_ref()
                .map(|cipher| hmac::Context::with_key(&cipher.list)),
            cipher,
            cursor: None,
        }
    }

    /// Returns the header, once it has been read and authenticated.
    pub fn header(&self) -> Option<&BackupHeader> {
        self.state.header()
    }

    /// Consumes the next bytes of the backup, and returns the pieces that they complete. Only [`Self::finish`] confirms
    /// that none is missing.
    ///
    /// # Errors
    /// Fails with [`BackupError`], after which the decryptor is unusable.
    pub fn push(&mut self, bytes: &[u8]) -> Result<Vec<BackupPiece>, BackupError> {
        let mut pieces = Vec::from_iter(self.state.push(bytes)?.into_iter().map(BackupPiece::State));
        if self.state.ended {
            // Unlike the state, the blobs are never held in memory.
            self.state.max_bytes = u64::MAX;
            while let Some(piece) = self.next_blob_piece()? {
                pieces.push(BackupPiece::Blob(piece));
            }
        }
        Ok(pieces)
    }

    /// Signals the end of the backup.
    ///
    /// # Errors
    /// Fails with [`BackupError::Truncated`] unless the state and every announced blob are complete.
    pub fn finish(&self) -> Result<(), BackupError> {
        self.state.finish()?;
        let Some(header) = self.header().filter(|header| header.images) else {
            return Ok(());
        };
        let has_all = self
            .list
            .clone()
            .is_some_and(|list| list.sign().as_ref() == header.blobs_tag.as_slice());
        if has_all && self.cursor.is_none() && self.state.buffer.is_empty() {
            return Ok(());
        }
        Err(BackupError::Truncated {
            offset: self.state.offset + self.state.buffer.len() as u64,
        })
    }

    fn next_blob_piece(&mut self) -> Result<Option<BlobPiece>, BackupError> {
        let (position, bytes) = match &self.cursor {
            Some(cursor) => (cursor.position(), cursor.next_bytes()),
            None => (START_POSITION, POSITION_BYTES),
        };
        let corrupt = BackupError::Chunk {
            chunk: self.state.next,
            offset: self.state.offset,
        };
        let record_bytes = NONCE_LEN + bytes + TAG_BYTES;
        let Some(record) = self.state.buffer.get_mut(..record_bytes) else {
            return Ok(None);
        };
        let opened = self
            .cipher
            .as_ref()
            .and_then(|cipher| cipher.open(position, record));
        let (Some(plaintext), Some(list)) = (opened, &mut self.list) else {
            return Err(corrupt);
        };
        self.state.consume(record_bytes);
        self.state.next += 1;
        let (cursor, piece) = match self.cursor {
            Some(mut cursor) => {
                cursor.offset += bytes as u64;
                (cursor, BlobPiece::Content(plaintext))
            }
            None => {
                list.update(&plaintext);
                let cursor = BlobCursor::decode(&plaintext).ok_or(corrupt)?;
                (cursor, BlobPiece::Start(cursor.digest, cursor.size))
            }
        };
        self.cursor = Some(cursor).filter(|cursor| cursor.next_bytes() > 0);
        Ok(Some(piece))
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_platform::environment::SystemEntropy;

    use super::*;
    use crate::backup::BackupEncryptor;

    fn key(n: u8) -> RecoveryKey {
        RecoveryKey::from_wire(&[[2].as_slice(), &[n; 32]].concat()).expect("a key of version 2")
    }

    fn cipher(n: u8) -> BlobCipher {
        BlobCipher::new(&key(n).authentication_key().expect("version 2"))
    }

    fn encrypt(cipher: &BlobCipher, blob: &[u8], step: usize) -> Vec<u8> {
        let (mut encryptor, mut bytes) = cipher.begin(Digest::of(blob), blob.len() as u64);
        for content in blob.chunks(step) {
            assert!(!encryptor.is_complete());
            bytes.extend(encryptor.push(content));
        }
        assert!(encryptor.is_complete());
        bytes
    }

    /// Returns the state of a backup, and then each of its blobs.
    fn sections(blobs: &[Vec<u8>]) -> Vec<Vec<u8>> {
        let list = Vec::from_iter(blobs.iter().map(|blob| (Digest::of(blob), blob.len() as u64)));
        let header = BackupHeader {
            recovery_key: key(1).public().to_vec(),
            images: true,
            blobs_tag: cipher(1).list_tag(&list),
            ..BackupHeader::default()
        };
        let begun = BackupEncryptor::begin(&header, key(1).authentication_key().as_ref(), &SystemEntropy);
        let (mut encryptor, mut state) = begun.expect("a valid key");
        state.extend(encryptor.chunk(b"state", true));
        let blobs = blobs.iter().map(|blob| encrypt(&cipher(1), blob, 50_000));
        std::iter::once(state).chain(blobs).collect()
    }

    fn read(backup: &[u8], step: usize) -> Result<Vec<Vec<u8>>, BackupError> {
        let key = key(1);
        let mut decryptor = ClusterBackupDecryptor::new(&key);
        let mut blobs: Vec<Vec<u8>> = Vec::new();
        for bytes in backup.chunks(step) {
            for piece in decryptor.push(bytes)? {
                match piece {
                    BackupPiece::State(chunk) => assert_eq!(chunk.as_slice(), b"state"),
                    BackupPiece::Blob(BlobPiece::Start(..)) => blobs.push(Vec::new()),
                    BackupPiece::Blob(BlobPiece::Content(content)) => {
                        blobs.last_mut().expect("a blob has started").extend(content);
                    }
                }
            }
        }
        decryptor.finish().map(|()| blobs)
    }

    #[test]
    fn blobs_round_trip_with_any_read_size() {
        let blobs = [1, 0, CONTENT_BYTES, 2 * CONTENT_BYTES + 1].map(|size| vec![7_u8; size]);
        let backup = sections(&blobs).concat();
        assert!(!backup.windows(16).any(|bytes| bytes == [7; 16]));
        for step in [61, CONTENT_BYTES, backup.len()] {
            assert!(read(&backup, step) == Ok(blobs.to_vec()), "{step}");
        }
        assert_eq!(read(&sections(&[]).concat(), 100), Ok(Vec::new()));
    }

    #[test]
    fn encrypted_blob_depends_only_on_its_content_and_the_recovery_key() {
        let blob = vec![7; CONTENT_BYTES + 9];
        assert!(encrypt(&cipher(1), &blob, 1_000) == encrypt(&cipher(1), &blob, 70_000));
        assert!(encrypt(&cipher(1), &blob, 1_000) != encrypt(&cipher(2), &blob, 1_000));
    }

    #[test]
    fn corrupt_copy_of_a_blob_gets_another_nonce() {
        let record = |content: &[u8]| cipher(1).begin(Digest::of(b"good"), 4).0.push(content);
        assert_ne!(record(b"good")[..NONCE_LEN], record(b"evil")[..NONCE_LEN]);
    }

    #[test]
    fn backup_with_truncated_modified_or_rearranged_blobs_is_rejected() {
        let sections = sections(&[b"one".to_vec(), b"two".to_vec()]);
        let backup = sections.concat();
        for at in (sections[0].len()..backup.len()).step_by(4) {
            assert!(read(&backup[..at], 4_096).is_err(), "cut at {at}");
            let mut modified = backup.clone();
            modified[at] ^= 1;
            assert!(read(&modified, 4_096).is_err(), "modified at {at}");
        }
        for order in [vec![0_usize, 1], vec![0, 2], vec![0, 2, 1], vec![0, 1, 2, 2]] {
            let rearranged = Vec::from_iter(order.iter().flat_map(|at| sections[*at].clone()));
            assert!(read(&rearranged, 4_096).is_err(), "{order:?}");
        }
        assert!(read(&backup[..backup.len() - 1], 4_096).is_err());
        assert!(read(&[backup, vec![0]].concat(), 4_096).is_err());
    }
}
