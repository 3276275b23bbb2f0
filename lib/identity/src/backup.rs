//! The backup file format: a plaintext header, followed by chunks that only the recovery key can decrypt.
//!
//! ```text
//! BHBACKUP3\n  length (4)  header  encapsulated key (32)  tag (16)  SHA-256 of all before (32)
//! { 0 or 1   length (4)   chunk and its tag (16 more) }...      1 is the last one
//! ```
//!
//! This is one part. A file has a part with the cluster state, followed by a part for each volume, or by [`blobs`].
//!
//! Each part has its own HPKE context for the recovery key (RFC 9180, X25519, HKDF-SHA256,
//! ChaCha20-Poly1305). The first message is empty and has the magic, length and header as associated data,
//! which binds the header to this part's chunks. Each chunk is then one message whose associated data is its
//! last-chunk flag, so chunks cannot be reordered, dropped or truncated. The SHA-256 only detects accidental
//! corruption of the header without the key. The caller defines the contents of the chunks.
//!
//! The context uses HPKE's PSK mode with a [`BackupAuthenticationKey`], so the public recovery key is not enough to
//! write a part. The backups of a recovery key of version 1 use the base mode, and begin with `BHBACKUP2`.

pub mod blobs;

use std::fmt;
use std::io::{self, Read, Seek, SeekFrom};

use bulkhead_proto::limits;
use bulkhead_proto::wire::BackupHeader;
use hpke::aead::{AeadCtxR, AeadCtxS, ChaCha20Poly1305};
use hpke::kdf::HkdfSha256;
use hpke::kem::X25519HkdfSha256;
use hpke::{Deserializable as _, Kem, OpModeR, OpModeS, PskBundle, Serializable as _};
use prost::Message as _;
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use sha2::{Digest as _, Sha256};
use zeroize::Zeroizing;

use crate::keys::recovery_key::{self, BackupAuthenticationKey, PublicKey, RecoveryKey};
use bulkhead_platform::environment::{Entropy, EntropyError};

/// The first bytes of an authenticated part. A client of release 0.1 rejects them, instead of appending volumes that
/// nobody could restore.
const MAGIC: &[u8; 10] = b"BHBACKUP3\n";
const UNAUTHENTICATED_MAGIC: &[u8; 10] = b"BHBACKUP2\n";
/// The first bytes of a backup file, which are the same in all format versions.
const MAGIC_PREFIX: &[u8; 8] = b"BHBACKUP";
const INFO: &[u8] = b"bulkhead backup 1";
const LENGTH_BYTES: usize = 4;
const ENCAPSULATED_BYTES: usize = 32;
const TAG_BYTES: usize = 16;
const CHECKSUM_BYTES: usize = 32;
/// Size of the prefix of a backup chunk, which holds the last-chunk flag and the length.
const FRAME_BYTES: usize = 1 + LENGTH_BYTES;

/// An error from setting up the encryption of a new backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum BackupEncryptionError {
    /// The header's recovery key is not a usable public key.
    #[error("the recovery key is not a valid public key")]
    Key,
    /// The random number generator failed.
    #[error(transparent)]
    Entropy(#[from] EntropyError),
}

/// An error from reading a backup.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BackupError {
    /// The file does not start with the magic bytes of a backup.
    #[error("the file is not a backup")]
    NotBackup,
    /// The format version is not supported.
    #[error(
        "unsupported backup format (expected version 2 or 3); use the binary that created it, or a newer one"
    )]
    Version,
    /// The header's checksum or encoding is invalid.
    #[error("the backup's header is corrupt")]
    Header,
    /// The header's checksum is correct, but its authentication tag is not.
    #[error("the backup is not authentic: it was modified, or the cluster did not create it")]
    NotAuthentic,
    /// The backup is encrypted to a different key.
    #[error("the backup is encrypted to recovery key {wanted}, but the given key is {got}")]
    Key {
        /// Fingerprint of the recovery key that the backup's header names.
        wanted: String,
        /// Fingerprint of the recovery key that the caller provided.
        got: String,
    },
    /// A chunk of the backup failed to decrypt.
    #[error("chunk {chunk} of the backup, at byte {offset}, is corrupt")]
    Chunk {
        /// The chunk's number, from 0.
        chunk: u64,
        /// The chunk's offset in the file.
        offset: u64,
    },
    /// The file ends before its last chunk.
    #[error("the backup is truncated at byte {offset}: its last chunk is missing")]
    Truncated {
        /// The length of the file.
        offset: u64,
    },
    /// The file has data after its last chunk.
    #[error("unexpected data after the backup's last chunk, at byte {offset}")]
    TrailingData {
        /// The file offset at which the unexpected data begins.
        offset: u64,
    },
    /// The file exceeds the size limit.
    #[error("the backup is too large (the limit is {} bytes)", limits::MAX_BACKUP_BYTES)]
    TooLarge,
}

/// Writes a backup, chunk by chunk.
pub struct BackupEncryptor(AeadCtxS<ChaCha20Poly1305, HkdfSha256, X25519HkdfSha256>);

impl fmt::Debug for BackupEncryptor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("BackupEncryptor(…)")
    }
}

impl BackupEncryptor {
    /// Starts a part of a backup that is encrypted to the header's recovery key. Returns the encryptor and the
    /// first bytes of the part. `authentication` is `None` only for a recovery key of version 1.
    ///
    /// # Errors
    /// Fails with [`BackupEncryptionError`].
    pub fn begin(
        header: &BackupHeader,
        authentication: Option<&BackupAuthenticationKey>,
        entropy: &dyn Entropy,
    ) -> Result<(Self, Vec<u8>), BackupEncryptionError> {
        let recipient =
            PublicKey::from_bytes(&header.recovery_key).map_err(|_| BackupEncryptionError::Key)?;
        let mut seed = Zeroizing::new([0; 32]);
        entropy.fill(seed.as_mut())?;
        let (magic, mode) = match authentication {
            Some(key) => (MAGIC, OpModeS::<X25519HkdfSha256>::Psk(pre_shared_key(key))),
            None => (UNAUTHENTICATED_MAGIC, OpModeS::Base),
        };
        let setup = hpke::setup_sender(&mode, &recipient, INFO, &mut StdRng::from_seed(*seed));
        let (encapsulated, context) = setup.map_err(|_| BackupEncryptionError::Key)?; // a point of small order (RFC 9180 §7.1.4)
        let mut sealer = Self(context);
        let mut bytes = magic.to_vec();
        bytes.extend(encode_length(header.encoded_len()));
        header
            .encode(&mut bytes)
            .expect("encoding into a Vec cannot fail");
        let tag = sealer.seal(&[], &bytes);
        bytes.extend(encapsulated.to_bytes());
        bytes.extend(tag);
        let sum = Sha256::digest(&bytes);
        bytes.extend(sum);
        Ok((sealer, bytes))
    }

    fn seal(&mut self, plaintext: &[u8], bound: &[u8]) -> Vec<u8> {
        let sealed = self.0.seal(plaintext, bound);
        sealed.expect("far below the cipher's bound")
    }

    /// Encrypts and frames the next chunk, which has at most [`bulkhead_proto::limits::MAX_BACKUP_CHUNK_BYTES`] of plaintext.
    pub fn chunk(&mut self, plaintext: &[u8], last: bool) -> Vec<u8> {
        let mut bytes = vec![u8::from(last)];
        bytes.extend(encode_length(plaintext.len() + TAG_BYTES));
        bytes.extend(self.seal(plaintext, &[u8::from(last)]));
        bytes
    }
}

fn pre_shared_key(key: &BackupAuthenticationKey) -> PskBundle<'_> {
    PskBundle::new(key.expose(), INFO).expect("neither the key nor its ID is empty")
}

fn encode_length(bytes: usize) -> [u8; LENGTH_BYTES] {
    u32::try_from(bytes).expect("bounded by the limits").to_be_bytes()
}

fn read_length(bytes: &[u8]) -> usize {
    let length = bytes.try_into().map_or(u32::MAX, u32::from_be_bytes);
    usize::try_from(length).unwrap_or(usize::MAX)
}

/// The part of a backup file before the first chunk.
#[derive(Debug)]
struct BackupFileHeader {
    header: BackupHeader,
    /// Length in bytes of the backup file's unencrypted start, which is authenticated along with the first
    /// encrypted message.
    authenticated_len: usize,
    /// Total length in bytes.
    bytes: usize,
}

/// Parses the unencrypted header at the start of a backup file. Returns `None` if more bytes are needed.
fn parse_preamble(bytes: &[u8]) -> Result<Option<BackupFileHeader>, BackupError> {
    let seen = bytes.len().min(MAGIC.len());
    if bytes[..seen] != MAGIC[..seen] && bytes[..seen] != UNAUTHENTICATED_MAGIC[..seen] {
        let versioned = bytes.len() > MAGIC_PREFIX.len() && bytes.starts_with(MAGIC_PREFIX);
        return Err(if versioned {
            BackupError::Version
        } else {
            BackupError::NotBackup
        });
    }
    let start = MAGIC.len() + LENGTH_BYTES;
    let Some(header_len) = bytes.get(MAGIC.len()..start) else {
        return Ok(None);
    };
    let header_len = read_length(header_len);
    if header_len > limits::MAX_BACKUP_HEADER_BYTES {
        return Err(BackupError::Header);
    }
    let bound = start + header_len;
    let summed = bound + ENCAPSULATED_BYTES + TAG_BYTES;
    let Some(sum) = bytes.get(summed..summed + CHECKSUM_BYTES) else {
        return Ok(None);
    };
    if Sha256::digest(&bytes[..summed]).as_slice() != sum {
        return Err(BackupError::Header);
    }
    let header = BackupHeader::decode(&bytes[start..bound]).map_err(|_| BackupError::Header)?;
    Ok(Some(BackupFileHeader {
        header,
        authenticated_len: bound,
        bytes: summed + CHECKSUM_BYTES,
    }))
}

/// Parses the header from the first bytes of a backup. Returns `None` if more bytes are needed. This needs no
/// key, so it detects only accidental corruption.
///
/// # Errors
/// Fails with [`BackupError`].
pub fn read_header(bytes: &[u8]) -> Result<Option<BackupHeader>, BackupError> {
    Ok(parse_preamble(bytes)?.map(|head| head.header))
}

/// Returns the offset at which the part of a backup file that starts at `start` ends, or `None` if the part
/// is truncated or malformed. This needs no key, and reads only the lengths of the chunks.
///
/// # Errors
/// Fails if the file cannot be read.
pub fn find_part_end(mut file: impl Read + Seek, start: u64) -> io::Result<Option<u64>> {
    let file_bytes = file.seek(SeekFrom::End(0))?;
    let mut read_at = |offset: u64, bytes: usize| {
        let mut found = Vec::new();
        file.seek(SeekFrom::Start(offset))?;
        file.by_ref().take(bytes as u64).read_to_end(&mut found)?;
        io::Result::Ok(found)
    };
    let Ok(Some(preamble)) = parse_preamble(&read_at(start, 2 * limits::MAX_BACKUP_HEADER_BYTES)?) else {
        return Ok(None);
    };
    let mut offset = start + preamble.bytes as u64;
    loop {
        let frame = read_at(offset, FRAME_BYTES)?;
        let (FRAME_BYTES, Some((&last, length))) = (frame.len(), frame.split_first()) else {
            return Ok(None);
        };
        offset += FRAME_BYTES as u64 + read_length(length) as u64;
        if last != 0 {
            return Ok((offset <= file_bytes).then_some(offset));
        }
    }
}

/// Checks that a stream has exactly one part of a backup file. Like [`find_part_end`], it needs no key.
#[derive(Debug, Default)]
pub struct BackupPartScanner {
    buffer: Vec<u8>,
    /// Number of bytes of the stream that precede the buffered data.
    offset: u64,
    /// Number of bytes up to the next chunk.
    remaining_bytes: usize,
    header: Option<BackupHeader>,
    has_last_chunk: bool,
}

impl BackupPartScanner {
    /// Consumes the next bytes of the stream.
    ///
    /// # Errors
    /// Fails if the header is invalid, or if data follows the last chunk.
    pub fn push(&mut self, bytes: &[u8]) -> Result<(), BackupError> {
        self.buffer.extend_from_slice(bytes);
        loop {
            let skipped = self.remaining_bytes.min(self.buffer.len());
            self.buffer.drain(..skipped);
            self.remaining_bytes -= skipped;
            self.offset += skipped as u64;
            if self.buffer.is_empty() {
                return Ok(());
            }
            if self.has_last_chunk {
                return Err(BackupError::TrailingData { offset: self.offset });
            }
            if self.header.is_none() {
                let Some(head) = parse_preamble(&self.buffer)? else {
                    return Ok(());
                };
                (self.header, self.remaining_bytes) = (Some(head.header), head.bytes);
            } else {
                let Some(frame) = self.buffer.get(..FRAME_BYTES) else {
                    return Ok(());
                };
                self.has_last_chunk = frame[0] != 0;
                self.remaining_bytes = FRAME_BYTES.saturating_add(read_length(&frame[1..]));
            }
        }
    }

    /// Signals the end of the stream, and returns the part's header.
    ///
    /// # Errors
    /// Fails with [`BackupError::Truncated`] if the last chunk is incomplete.
    pub fn finish(self) -> Result<BackupHeader, BackupError> {
        let is_complete = self.has_last_chunk && self.remaining_bytes == 0;
        let offset = self.offset + self.buffer.len() as u64;
        let header = self.header.filter(|_| is_complete);
        header.ok_or(BackupError::Truncated { offset })
    }
}

type Context = AeadCtxR<ChaCha20Poly1305, HkdfSha256, X25519HkdfSha256>;

/// What the reader expects a part to hold. It selects the authentication key, so the file must not decide it: the
/// client that writes the volumes could otherwise write a cluster state.
#[derive(Debug, Clone, Copy)]
enum BackupPartKind {
    State,
    /// A state after which the caller reads the blobs, if the header announces them.
    StateAndBlobs,
    Volume,
}

/// Decrypts one part of a backup file incrementally.
pub struct BackupDecryptor<'k> {
    key: &'k RecoveryKey,
    kind: BackupPartKind,
    buffer: Vec<u8>,
    /// Number of bytes of the backup file that precede the buffered data.
    offset: u64,
    opened: Option<(BackupHeader, Context)>,
    /// The number of the backup's next chunk, from 0.
    next: u64,
    ended: bool,
    max_bytes: u64,
}

impl fmt::Debug for BackupDecryptor<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("BackupDecryptor(…)")
    }
}

impl<'k> BackupDecryptor<'k> {
    /// Creates a reader at the start of the file.
    pub fn new(key: &'k RecoveryKey) -> Self {
        Self {
            key,
            kind: BackupPartKind::State,
            buffer: Vec::new(),
            offset: 0,
            opened: None,
            next: 0,
            ended: false,
            max_bytes: limits::MAX_BACKUP_BYTES,
        }
    }

    /// Creates a decryptor for the part of a backup that holds a volume, which starts at `offset` in the
    /// file. Unlike the cluster state, a volume is never held in memory, so its size is not limited.
    pub fn for_volume(key: &'k RecoveryKey, offset: u64) -> Self {
        Self {
            kind: BackupPartKind::Volume,
            offset,
            max_bytes: u64::MAX,
            ..Self::new(key)
        }
    }

    /// Returns the header, once it has been read and authenticated.
    pub fn header(&self) -> Option<&BackupHeader> {
        self.opened.as_ref().map(|(header, _)| header)
    }

    /// Consumes the next bytes of the file and returns the chunks that they complete. The chunks are
    /// authentic, but only [`BackupDecryptor::finish`] confirms that none is missing.
    ///
    /// # Errors
    /// Fails with [`BackupError`], after which the reader is unusable.
    pub fn push(&mut self, bytes: &[u8]) -> Result<Vec<Zeroizing<Vec<u8>>>, BackupError> {
        if self.offset + (self.buffer.len() + bytes.len()) as u64 > self.max_bytes {
            return Err(BackupError::TooLarge);
        }
        self.buffer.extend_from_slice(bytes);
        if self.opened.is_none() {
            let Some(head) = parse_preamble(&self.buffer)? else {
                return Ok(Vec::new());
            };
            let context = self.context(&head)?;
            self.consume(head.bytes);
            self.opened = Some((head.header, context));
        }
        let mut chunks = Vec::new();
        while let Some(chunk) = self.chunk()? {
            chunks.push(chunk);
        }
        Ok(chunks)
    }

    /// Signals the end of the backup file.
    ///
    /// # Errors
    /// Fails with [`BackupError::Truncated`] if the last chunk is missing.
    pub fn finish(&self) -> Result<(), BackupError> {
        match self.ended {
            true => Ok(()),
            false => Err(BackupError::Truncated {
                offset: self.offset + self.buffer.len() as u64,
            }),
        }
    }

    fn chunk(&mut self) -> Result<Option<Zeroizing<Vec<u8>>>, BackupError> {
        let Some((header, context)) = &mut self.opened else {
            return Ok(None);
        };
        if self.ended && !self.buffer.is_empty() {
            return match self.kind {
                BackupPartKind::StateAndBlobs if header.images => Ok(None),
                BackupPartKind::State | BackupPartKind::StateAndBlobs | BackupPartKind::Volume => {
                    Err(BackupError::TrailingData { offset: self.offset })
                }
            };
        }
        let corrupt = BackupError::Chunk {
            chunk: self.next,
            offset: self.offset,
        };
        let Some(frame) = self.buffer.get(..FRAME_BYTES) else {
            return Ok(None);
        };
        let last = match frame[0] {
            0 => false,
            1 => true,
            _ => return Err(corrupt),
        };
        let bytes = read_length(&frame[1..]);
        if bytes > limits::MAX_BACKUP_CHUNK_BYTES + TAG_BYTES {
            return Err(corrupt);
        }
        let Some(sealed) = self.buffer.get(FRAME_BYTES..FRAME_BYTES + bytes) else {
            return Ok(None);
        };
        let opened = context.open(sealed, &frame[..1]).map_err(|_| corrupt)?;
        self.consume(FRAME_BYTES + bytes);
        self.next += 1;
        self.ended = last;
        Ok(Some(Zeroizing::new(opened)))
    }

    fn consume(&mut self, bytes: usize) {
        self.buffer.drain(..bytes);
        self.offset += bytes as u64;
    }

    fn context(&self, head: &BackupFileHeader) -> Result<Context, BackupError> {
        if head.header.recovery_key != self.key.public() {
            return Err(BackupError::Key {
                wanted: recovery_key::fingerprint(&head.header.recovery_key),
                got: self.key.fingerprint(),
            });
        }
        let invalid_header = |_| BackupError::Header;
        let (bound, rest) = self.buffer.split_at(head.authenticated_len);
        let (encapsulated, rest) = rest.split_at(ENCAPSULATED_BYTES);
        let encapsulated =
            <X25519HkdfSha256 as Kem>::EncappedKey::from_bytes(encapsulated).map_err(invalid_header)?;
        let authentication = self.key.authentication_key().map(|key| match self.kind {
            BackupPartKind::State | BackupPartKind::StateAndBlobs => key,
            BackupPartKind::Volume => key.for_volumes(&head.header.id),
        });
        let mode = match &authentication {
            Some(key) => OpModeR::<X25519HkdfSha256>::Psk(pre_shared_key(key)),
            None => OpModeR::Base,
        };
        let setup = hpke::setup_receiver(&mode, &self.key.private(), &encapsulated, INFO);
        let mut context: Context = setup.map_err(invalid_header)?;
        let opened = context.open(&rest[..TAG_BYTES], bound);
        opened.map_err(|_| BackupError::NotAuthentic)?;
        Ok(context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bulkhead_platform::environment::SystemEntropy;

    fn key(n: u8) -> RecoveryKey {
        RecoveryKey::from_wire(&[[2].as_slice(), &[n; 32]].concat()).expect("a key of version 2")
    }

    fn header(n: u8) -> BackupHeader {
        BackupHeader {
            cluster_id: vec![9; 16],
            epoch: 3,
            index: 70,
            id: vec![4; 16],
            recovery_key: key(n).public().to_vec(),
            ..Default::default()
        }
    }

    const CHUNKS: [&[u8]; 4] = [b"keys", b"", b"objects and more objects", b"the last"];

    fn begin() -> (BackupEncryptor, Vec<u8>) {
        BackupEncryptor::begin(&header(1), key(1).authentication_key().as_ref(), &SystemEntropy)
            .expect("sealed")
    }

    fn file() -> Vec<u8> {
        file_authenticated_by(key(1).authentication_key().as_ref())
    }

    fn file_authenticated_by(authentication: Option<&BackupAuthenticationKey>) -> Vec<u8> {
        let begun = BackupEncryptor::begin(&header(1), authentication, &SystemEntropy);
        let (mut sealer, mut bytes) = begun.expect("sealed");
        for (at, chunk) in CHUNKS.iter().enumerate() {
            bytes.extend(sealer.chunk(chunk, at + 1 == CHUNKS.len()));
        }
        bytes
    }

    fn read(bytes: &[u8], key: &RecoveryKey, step: usize) -> Result<Vec<Vec<u8>>, BackupError> {
        let mut opener = BackupDecryptor::new(key);
        let mut chunks = Vec::new();
        for part in bytes.chunks(step) {
            chunks.extend(opener.push(part)?.into_iter().map(|chunk| chunk.to_vec()));
        }
        opener.finish()?;
        Ok(chunks)
    }

    #[test]
    fn backup_round_trips_with_any_read_size() {
        let file = file();
        assert!(!file.windows(7).any(|bytes| bytes == b"objects"));
        for step in [1, 7, 100, file.len()] {
            assert_eq!(read(&file, &key(1), step).expect("whole"), CHUNKS, "{step}");
        }
        assert_eq!(read_header(&file), Ok(Some(header(1))));
    }

    #[test]
    fn part_of_a_backup_is_accepted_only_with_the_authentication_key_for_its_kind() {
        let recovery = key(1);
        let state_key = recovery.authentication_key().expect("version 2");
        let read_volume = |bytes: &[u8]| BackupDecryptor::for_volume(&recovery, 0).push(bytes).map(drop);
        let (accepted, rejected) = (Ok(()), Err(BackupError::NotAuthentic));
        for (writer, authentication, as_state, as_volume) in [
            ("a manager", Some(state_key.clone()), &accepted, &rejected),
            (
                "its client",
                Some(state_key.for_volumes(&header(1).id)),
                &rejected,
                &accepted,
            ),
            (
                "the client of another backup",
                Some(state_key.for_volumes(&[5; 16])),
                &rejected,
                &rejected,
            ),
            (
                "another cluster",
                key(2).authentication_key(),
                &rejected,
                &rejected,
            ),
            ("anyone, in the old format", None, &rejected, &rejected),
        ] {
            let file = file_authenticated_by(authentication.as_ref());
            assert_eq!(&read(&file, &recovery, 64).map(drop), as_state, "{writer}");
            assert_eq!(&read_volume(&file), as_volume, "{writer}");
        }
    }

    #[test]
    fn recovery_key_of_version_1_reads_backups_in_the_format_of_release_0_1() {
        let file = file_authenticated_by(None);
        assert!(file.starts_with(b"BHBACKUP2\n"));
        assert_eq!(
            read(&file, &key(1).without_authentication(), 64).expect("whole"),
            CHUNKS
        );
    }

    #[test]
    fn truncation_and_bit_flips_in_backup_are_detected() {
        let file = file();
        for length in 0..file.len() {
            let offset = length as u64;
            assert_eq!(
                read(&file[..length], &key(1), 64),
                Err(BackupError::Truncated { offset }),
                "cut at {length}"
            );
        }
        for bit in 0..file.len() * 8 {
            let mut corrupted = file.clone();
            corrupted[bit / 8] ^= 1 << (bit % 8);
            assert!(read(&corrupted, &key(1), file.len()).is_err(), "bit {bit}");
        }
        let longer = [file.as_slice(), b"x"].concat();
        let offset = file.len() as u64;
        assert_eq!(
            read(&longer, &key(1), 64),
            Err(BackupError::TrailingData { offset })
        );
    }

    #[test]
    fn backup_errors_distinguish_corruption_wrong_key_and_wrong_format() {
        let file = file();
        let wanted = BackupError::Key {
            wanted: key(1).fingerprint(),
            got: key(2).fingerprint(),
        };
        assert_eq!(read(&file, &key(2), 64), Err(wanted));
        assert_eq!(
            read(b"#!/bin/sh\nexit 0", &key(1), 64),
            Err(BackupError::NotBackup)
        );
        let newer = [b"BHBACKUP4\n".as_slice(), &file[10..]].concat();
        assert_eq!(read(&newer, &key(1), 64), Err(BackupError::Version));
        let mut corrupted = file.clone();
        corrupted[MAGIC.len() + LENGTH_BYTES + 3] ^= 1;
        assert_eq!(read_header(&corrupted), Err(BackupError::Header));
        let at = file.len() - 3;
        corrupted = file.clone();
        corrupted[at] ^= 1;
        let last = BackupError::Chunk {
            chunk: 3,
            offset: (file.len() - FRAME_BYTES - CHUNKS[3].len() - TAG_BYTES) as u64,
        };
        assert_eq!(read(&corrupted, &key(1), 64), Err(last));
    }

    #[test]
    fn backup_chunk_that_was_reordered_or_copied_from_another_backup_is_rejected() {
        let (mut sealer, head) = begin();
        let (one, two) = (sealer.chunk(b"one", false), sealer.chunk(b"two", true));
        let join = |parts: &[&Vec<u8>]| {
            parts
                .iter()
                .flat_map(|part| part.iter().copied())
                .collect::<Vec<_>>()
        };
        assert!(read(&join(&[&head, &one, &two]), &key(1), 64).is_ok());
        for moved in [
            join(&[&head, &two, &one]),
            join(&[&head, &two]),
            join(&[&head, &one, &one, &two]),
        ] {
            assert!(matches!(
                read(&moved, &key(1), 64),
                Err(BackupError::Chunk { .. })
            ));
        }
        // A chunk cannot be relabeled as the last one.
        let mut early = join(&[&head, &one]);
        early[head.len()] = 1;
        assert!(read(&early, &key(1), 64).is_err());
        // Another header for the same key, with a valid checksum.
        let (_, other) = begin();
        assert!(read(&join(&[&other, &one, &two]), &key(1), 64).is_err());
        let mut forged = head.clone();
        let at = MAGIC.len() + LENGTH_BYTES + 3;
        forged[at] ^= 1;
        let summed = forged.len() - CHECKSUM_BYTES;
        let sum = Sha256::digest(&forged[..summed]);
        forged[summed..].copy_from_slice(&sum);
        assert_eq!(
            read(&join(&[&forged, &one, &two]), &key(1), 64),
            Err(BackupError::NotAuthentic)
        );
    }

    #[test]
    fn encrypted_backup_section_can_be_skipped_without_decrypting_it() {
        let two_parts = [file(), file()].concat();
        let part_bytes = file().len();
        let end = |bytes: &[u8], start: usize| {
            find_part_end(io::Cursor::new(bytes), start as u64).expect("in memory")
        };
        assert_eq!(end(&two_parts, 0), Some(part_bytes as u64));
        assert_eq!(end(&two_parts, part_bytes), Some(two_parts.len() as u64));
        for length in part_bytes..two_parts.len() {
            assert_eq!(end(&two_parts[..length], part_bytes), None, "cut at {length}");
        }
    }

    #[test]
    fn manager_cannot_append_a_volume_to_the_state_of_a_backup() {
        let scan = |bytes: &[u8], step: usize| {
            let mut scanner = BackupPartScanner::default();
            bytes.chunks(step).try_for_each(|bytes| scanner.push(bytes))?;
            scanner.finish()
        };
        let (state, two_parts) = (file(), [file(), file()].concat());
        let offset = state.len() as u64;
        for step in [1, 7, two_parts.len()] {
            assert_eq!(scan(&state, step), Ok(header(1)));
            assert_eq!(scan(&two_parts, step), Err(BackupError::TrailingData { offset }));
        }
        for length in 0..state.len() {
            let offset = length as u64;
            assert_eq!(scan(&state[..length], 64), Err(BackupError::Truncated { offset }));
        }
    }

    #[test]
    fn backup_with_invalid_recovery_key_is_rejected() {
        let none = BackupHeader {
            recovery_key: vec![0; 32],
            ..header(1)
        };
        assert!(matches!(
            BackupEncryptor::begin(&none, None, &SystemEntropy),
            Err(BackupEncryptionError::Key)
        ));
    }

    proptest::proptest! {
        #[test]
        fn backup_reader_never_panics_on_arbitrary_bytes(tail in proptest::collection::vec(proptest::arbitrary::any::<u8>(), 0..400)) {
            let _ = read(&[MAGIC.as_slice(), &tail].concat(), &key(1), 64); // must not panic
        }
    }
}
