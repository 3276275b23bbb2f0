//! The parts of a backup file: the cluster state, and then the content of each volume.
//!
//! Only release 0.1 wrote volumes to a file. The state's header has the number of volumes, and each volume repeats that
//! header with its own number. A part therefore cannot be dropped, reordered or taken from another backup.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, Read, Seek as _, SeekFrom, Write};
use std::ops::Range;
use std::path::{Path, PathBuf};

use bulkhead_client::error::ResultExt as _;
use bulkhead_identity::backup::{BackupDecryptor, BackupError, find_part_end, read_header};
use bulkhead_identity::keys::recovery_key::RecoveryKey;
use bulkhead_proto::limits;
use bulkhead_proto::wire::{BackupHeader, Volume};
use prost::Message as _;
use zeroize::Zeroizing;

use super::file::{backup_error, corrupt_backup};
use crate::error::CliError;

/// Reads a full chunk, or the rest of the input if that is shorter.
pub(super) fn read_chunk(input: impl Read) -> io::Result<Vec<u8>> {
    let mut chunk = Vec::with_capacity(limits::CHUNK_BYTES);
    input.take(limits::CHUNK_BYTES as u64).read_to_end(&mut chunk)?;
    Ok(chunk)
}

/// A backup file whose unencrypted header has been read.
pub(crate) struct BackupFile {
    path: PathBuf,
    pub(crate) header: BackupHeader,
    pub(super) bytes: u64,
}

impl BackupFile {
    pub(crate) fn open(path: &Path) -> Result<Self, CliError> {
        let file = File::open(path).or_unreadable(path)?;
        let bytes = file.metadata().or_unreadable(path)?.len();
        let start = read_chunk(file).or_unreadable(path)?;
        let header =
            read_header(&start).and_then(|header| header.ok_or(BackupError::Truncated { offset: bytes }));
        let header = header.map_err(|error| backup_error(path, &error))?;
        Ok(Self {
            path: path.to_owned(),
            header,
            bytes,
        })
    }

    /// Returns the first part of the backup file, which holds the cluster state.
    pub(crate) fn state(&self) -> Result<BackupPart, CliError> {
        self.part(0, 0)
    }

    /// Returns the volumes in the backup. This authenticates the header and decrypts the volumes' records, but not
    /// their content.
    pub(crate) fn volumes(&self, key: &RecoveryKey) -> Result<Vec<BackedUpVolume>, CliError> {
        let mut volumes = Vec::new();
        if self.header.images {
            return Ok(volumes); // blobs follow the state instead
        }
        let state = self.state()?;
        state.open_expecting(BackupDecryptor::new(key), &self.header)?;
        let mut start = state.range.end;
        for number in 1..=self.header.volumes {
            let part = self.part(number, start)?;
            let header = BackupHeader {
                part: number,
                ..self.header.clone()
            };
            let (record, _) = part.open_expecting(BackupDecryptor::for_volume(key, start), &header)?;
            let volume = Volume::decode(&record[..])
                .map_err(|_| corrupt_backup(&self.path, "the record of a volume cannot be decoded"))?;
            start = part.range.end;
            volumes.push(BackedUpVolume { volume, header, part });
        }
        Ok(volumes)
    }

    /// Returns the part of the backup file that has this number and begins at the offset `start`. The last
    /// part extends to the end of the file.
    fn part(&self, number: u32, start: u64) -> Result<BackupPart, CliError> {
        let path = &self.path;
        let end = if number == self.header.volumes {
            Some(self.bytes)
        } else {
            File::open(path)
                .and_then(|file| find_part_end(file, start))
                .or_unreadable(path)?
        };
        let truncated = || {
            corrupt_backup(
                path,
                &format!("the backup is truncated or corrupt after byte {start}"),
            )
        };
        Ok(BackupPart {
            path: path.clone(),
            range: start..end.ok_or_else(truncated)?,
        })
    }
}

/// The location of one part of a backup file. A part holds either the cluster state or one volume.
pub(crate) struct BackupPart {
    path: PathBuf,
    range: Range<u64>,
}

impl BackupPart {
    /// Opens the backup file and returns a reader that is limited to this part's encrypted bytes.
    pub(crate) fn open(&self) -> Result<io::Take<File>, CliError> {
        let mut file = File::open(&self.path).or_unreadable(&self.path)?;
        file.seek(SeekFrom::Start(self.range.start))
            .or_unreadable(&self.path)?;
        Ok(file.take(self.range.end.saturating_sub(self.range.start)))
    }

    pub(super) fn decrypt<'k>(
        &self,
        decryptor: BackupDecryptor<'k>,
    ) -> Result<BackupPartReader<'k>, CliError> {
        Ok(BackupPartReader {
            path: self.path.clone(),
            input: self.open()?,
            decryptor,
            chunks: VecDeque::new(),
        })
    }

    /// Checks that this part has the header `expected`. Returns its first chunk, and a reader of the others.
    fn open_expecting<'k>(
        &self,
        decryptor: BackupDecryptor<'k>,
        expected: &BackupHeader,
    ) -> Result<(Zeroizing<Vec<u8>>, BackupPartReader<'k>), CliError> {
        let mut reader = self.decrypt(decryptor)?;
        match reader.next_chunk()? {
            Some(first) if reader.decryptor.header() == Some(expected) => Ok((first, reader)),
            Some(_) | None => {
                let start = self.range.start;
                let reason =
                    format!("the part at byte {start} is out of order, or belongs to another backup");
                Err(corrupt_backup(&self.path, &reason))
            }
        }
    }
}

/// A reader that decrypts one part of a backup file, chunk by chunk.
pub(super) struct BackupPartReader<'k> {
    path: PathBuf,
    input: io::Take<File>,
    decryptor: BackupDecryptor<'k>,
    chunks: VecDeque<Zeroizing<Vec<u8>>>,
}

impl BackupPartReader<'_> {
    /// Returns the next decrypted chunk, or `None` once this part of the backup has been read completely.
    pub(super) fn next_chunk(&mut self) -> Result<Option<Zeroizing<Vec<u8>>>, CliError> {
        let corrupt = |error| backup_error(&self.path, &error);
        while self.chunks.is_empty() {
            let bytes = read_chunk(&mut self.input).or_unreadable(&self.path)?;
            if bytes.is_empty() {
                return self.decryptor.finish().map(|()| None).map_err(corrupt);
            }
            self.chunks.extend(self.decryptor.push(&bytes).map_err(corrupt)?);
        }
        Ok(self.chunks.pop_front())
    }
}

/// A volume in a backup file.
pub(crate) struct BackedUpVolume {
    /// The volume's record at the time of the backup.
    pub(crate) volume: Volume,
    /// The header of its part. Each read checks it again, because others may be able to write to the file.
    header: BackupHeader,
    part: BackupPart,
}

impl BackedUpVolume {
    /// Returns a reader of the chunks of the volume's tar archive.
    pub(super) fn open<'k>(&self, key: &'k RecoveryKey) -> Result<BackupPartReader<'k>, CliError> {
        let decryptor = BackupDecryptor::for_volume(key, self.part.range.start);
        let (_record, reader) = self.part.open_expecting(decryptor, &self.header)?;
        Ok(reader)
    }

    /// Decrypts the volume's tar archive and writes it to `output`.
    pub(crate) fn write_archive(&self, key: &RecoveryKey, mut output: impl Write) -> io::Result<()> {
        let unreadable = |error: CliError| io::Error::other(error.reason().to_owned());
        let mut reader = self.open(key).map_err(unreadable)?;
        while let Some(chunk) = reader.next_chunk().map_err(unreadable)? {
            output.write_all(&chunk)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_identity::backup::BackupEncryptor;
    use bulkhead_identity::keys::recovery_key::BackupAuthenticationKey;
    use bulkhead_platform::environment::SystemEntropy;

    use super::*;

    fn key() -> RecoveryKey {
        RecoveryKey::from_wire(&[2; 33]).expect("a key of version 2")
    }

    /// Builds one authenticated part of the test backup `id`, which has two volumes.
    fn part(id: u8, number: u32, content: &[u8]) -> Vec<u8> {
        let state_key = key().authentication_key().expect("version 2");
        let authentication = match number {
            0 => state_key,
            _ => state_key.for_volumes(&[id; 16]),
        };
        part_authenticated_by(Some(&authentication), id, number, content)
    }

    fn part_authenticated_by(
        authentication: Option<&BackupAuthenticationKey>,
        id: u8,
        number: u32,
        content: &[u8],
    ) -> Vec<u8> {
        let header = BackupHeader {
            recovery_key: key().public().to_vec(),
            id: vec![id; 16],
            volumes: 2,
            part: number,
            ..Default::default()
        };
        let volume = Volume {
            name: format!("volume-{number}"),
            ..Default::default()
        };
        let (mut encryptor, mut bytes) =
            BackupEncryptor::begin(&header, authentication, &SystemEntropy).expect("a public key");
        bytes.extend(encryptor.chunk(&volume.encode_to_vec(), false));
        bytes.extend(encryptor.chunk(content, false));
        bytes.extend(encryptor.chunk(&[], true));
        bytes
    }

    /// Builds a backup file from these encrypted parts, and returns the name and the tar archive of each
    /// volume in it.
    fn read(parts: &[&[u8]]) -> Result<Vec<(String, Vec<u8>)>, String> {
        let file = tempfile::NamedTempFile::new().expect("a temporary file");
        std::fs::write(file.path(), parts.concat()).expect("write the file");
        let volumes = BackupFile::open(file.path()).and_then(|file| file.volumes(&key()));
        let read_volume = |stored: BackedUpVolume| {
            let mut archive = Vec::new();
            stored
                .write_archive(&key(), &mut archive)
                .map_err(|error| error.to_string())?;
            Ok((stored.volume.name, archive))
        };
        volumes
            .map_err(|error| error.one_line())?
            .into_iter()
            .map(read_volume)
            .collect()
    }

    #[test]
    fn volumes_of_a_backup_are_read_back_unchanged() {
        let full_chunk = vec![7; limits::CHUNK_BYTES];
        let volumes = read(&[
            &part(5, 0, b"state"),
            &part(5, 1, &full_chunk),
            &part(5, 2, b"small"),
        ]);
        let expected = vec![
            ("volume-1".to_owned(), full_chunk),
            ("volume-2".to_owned(), b"small".to_vec()),
        ];
        assert_eq!(volumes, Ok(expected));
    }

    #[test]
    fn backup_is_rejected_if_a_volume_is_missing_truncated_reordered_or_from_another_backup() {
        let (state, one, two) = (part(5, 0, b"state"), part(5, 1, b"one"), part(5, 2, b"two"));
        assert!(read(&[&state]).is_err());
        assert!(read(&[&state, &one]).is_err());
        assert!(read(&[&state, &one, &two[..two.len() - 1]]).is_err());
        assert!(read(&[&state, &two, &one]).is_err());
        assert!(read(&[&state, &one, &part(6, 2, b"two")]).is_err());
        assert!(read(&[&state, &one, &two, b"x"]).is_err());
    }

    #[test]
    fn volumes_are_not_restored_from_a_backup_with_a_forged_part() {
        let (state, one, two) = (part(5, 0, b"state"), part(5, 1, b"one"), part(5, 2, b"two"));
        let forged = |number| part_authenticated_by(None, 5, number, b"forged");
        for error in [read(&[&state, &one, &forged(2)]), read(&[&forged(0), &one, &two])] {
            assert!(error.is_err_and(|error| error.contains("not authentic")));
        }
    }

    #[test]
    fn volume_that_is_swapped_after_the_backup_was_opened_is_rejected() {
        let backup = |id| [part(id, 0, b"state"), part(id, 1, b"one"), part(id, 2, b"two")].concat();
        let file = tempfile::NamedTempFile::new().expect("a temporary file");
        std::fs::write(file.path(), backup(5)).expect("write the file");
        let volumes = BackupFile::open(file.path()).and_then(|file| file.volumes(&key()));
        let volume = volumes.expect("authentic").remove(0);
        std::fs::write(file.path(), backup(6)).expect("write the file");
        let error = volume.write_archive(&key(), io::sink()).expect_err("swapped");
        assert!(error.to_string().contains("another backup"), "{error}");
    }
}
