//! Stores the latest snapshot on disk as one file of encrypted frames, which is replaced atomically.
//!
//! The first frame holds the snapshot's metadata, the following frames hold chunks of the state, and the last
//! frame holds its own frame number. Frames are chained and numbered like those of the log, so none can be
//! dropped, reordered or spliced in from another snapshot. Neither saving nor loading holds the whole encoded
//! state in memory.

use std::io;
use std::path::Path;

use bulkhead_proto::wire::SnapshotHead;
use prost::Message as _;
use zeroize::Zeroizing;

use crate::encoding::{MalformedRaftMessageError, from_head, to_head};
use crate::encryption::{
    EncryptedFrame, EncryptedFramePosition, FrameError, HEADER_BYTES, RaftStoreFileKind,
};
use crate::file_system::{OpenFile, OpenMode};
use crate::state::{SnapshotDecoder, SnapshotError, State, chunks};
use crate::store_config::RaftStoreConfig;
use crate::type_config::SnapshotMeta;
use bulkhead_proto::mutants::{Bug, is_injected};

const SNAPSHOT_FILE: &str = "snapshot";
const TEMP_SNAPSHOT_FILE: &str = "snapshot.new";

impl RaftStoreConfig {
    /// Replaces the snapshot and returns its size in bytes. On success the new snapshot is durable; on
    /// failure the old one is intact. Blocks.
    ///
    /// # Errors
    /// Returns any I/O error.
    pub(crate) fn save_snapshot(&self, meta: &SnapshotMeta, state: &State) -> io::Result<u64> {
        let new = self.directory.join(TEMP_SNAPSHOT_FILE);
        self.unlink(TEMP_SNAPSHOT_FILE)?;
        let written = self.write_snapshot(&new, meta, state);
        if written.is_err() {
            let _ = self.unlink(TEMP_SNAPSHOT_FILE); // frees the space; if this fails, the next save does it
        }
        let bytes = written?;
        self.fs.rename(&new, &self.directory.join(SNAPSHOT_FILE))?;
        if !is_injected(Bug::SkipsDirectoryFlush) {
            self.fs.sync_directory(&self.directory)?;
        }
        Ok(bytes)
    }

    fn write_snapshot(&self, path: &Path, meta: &SnapshotMeta, state: &State) -> io::Result<u64> {
        let file = self.fs.open(path, OpenMode::CreateNew)?;
        let (mut offset, mut position) = (0, EncryptedFramePosition::first(RaftStoreFileKind::Snapshot));
        let mut buffer = Vec::new();
        let mut write = |content: &[u8]| -> io::Result<u64> {
            buffer.resize(HEADER_BYTES, 0);
            buffer.extend_from_slice(content);
            let next = self.sealing.seal(&*self.entropy, position, &mut buffer)?;
            file.write_all_at(&buffer, offset)?;
            offset += buffer.len() as u64;
            position = next;
            Ok(position.number)
        };
        let mut next = write(&from_head(None, meta).encode_to_vec())?;
        for chunk in chunks(state) {
            next = write(&chunk)?;
        }
        write(&next.to_le_bytes())?;
        if !is_injected(Bug::SnapshotBeforeFlush) {
            file.sync_data()?;
        }
        Ok(offset)
    }

    /// Loads the latest snapshot, if there is one, with its size in bytes. Blocks.
    ///
    /// # Errors
    /// Returns any I/O error, [`io::ErrorKind::InvalidData`] if the snapshot is corrupt, or
    /// [`io::ErrorKind::Unsupported`] if a newer release wrote it.
    pub(crate) fn load_snapshot(&self) -> io::Result<Option<(SnapshotMeta, State, u64)>> {
        let path = self.directory.join(SNAPSHOT_FILE);
        if is_injected(Bug::SkipsLoadingSnapshot) {
            return Ok(None);
        }
        let file = match self.fs.open(&path, OpenMode::Read) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            opened => opened?,
        };
        let mut reader = SnapshotReader {
            store: self,
            end: file.len()?,
            file: &*file,
            offset: 0,
            next: EncryptedFramePosition::first(RaftStoreFileKind::Snapshot),
        };
        match reader.read() {
            Ok((meta, state)) => Ok(Some((meta, state, reader.end))),
            Err(SnapshotLoadError::Io(error)) => Err(error),
            Err(SnapshotLoadError::State(error @ SnapshotError::NewerRelease)) => {
                let message = format!("{}: {error}; install that release again", path.display());
                Err(io::Error::new(io::ErrorKind::Unsupported, message))
            }
            Err(what) => {
                let file = path.display();
                let offset = reader.offset;
                let message = format!("the snapshot is corrupt: {file} at byte {offset}: {what}");
                Err(io::Error::new(io::ErrorKind::InvalidData, message))
            }
        }
    }
}

#[derive(Debug, thiserror::Error)]
enum SnapshotLoadError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Frame(#[from] FrameError),
    #[error(transparent)]
    Head(#[from] MalformedRaftMessageError),
    #[error(transparent)]
    State(#[from] SnapshotError),
    #[error("an encrypted block of the Raft snapshot is out of sequence")]
    Chain,
    #[error("the Raft snapshot has unexpected data after its last block")]
    TrailingData,
}

struct SnapshotReader<'a> {
    store: &'a RaftStoreConfig,
    file: &'a dyn OpenFile,
    end: u64,
    offset: u64,
    next: EncryptedFramePosition,
}

impl SnapshotReader<'_> {
    fn read(&mut self) -> Result<(SnapshotMeta, State), SnapshotLoadError> {
        let head = SnapshotHead::decode(&**self.read_frame()?).map_err(MalformedRaftMessageError::from)?;
        let (_, meta) = to_head(head)?;
        let mut decoder = SnapshotDecoder::new(&self.read_frame()?)?;
        loop {
            let number = self.next.number;
            let chunk = self.read_frame()?;
            if self.offset == self.end {
                // The last frame holds its own number.
                return if chunk[..] == number.to_le_bytes() {
                    Ok((meta, decoder.finish()?))
                } else {
                    Err(SnapshotLoadError::TrailingData)
                };
            }
            decoder.push(&chunk)?;
        }
    }

    fn read_frame(&mut self) -> Result<Zeroizing<Vec<u8>>, SnapshotLoadError> {
        let mut bytes = self.read_bytes(HEADER_BYTES)?;
        bytes = self.read_bytes(EncryptedFrame::total_len(&bytes)?)?;
        let frame = EncryptedFrame::read(RaftStoreFileKind::Snapshot, &bytes)?;
        if frame.position != self.next {
            return Err(SnapshotLoadError::Chain);
        }
        let content = self.store.sealing.open(&frame)?;
        self.next = frame.next();
        self.offset += bytes.len() as u64;
        Ok(content)
    }

    fn read_bytes(&self, bytes: usize) -> Result<Vec<u8>, SnapshotLoadError> {
        if self.end - self.offset < bytes as u64 {
            return Err(FrameError::Truncated.into());
        }
        let mut read = vec![0; bytes];
        self.file.read_exact_at(&mut read, self.offset)?;
        Ok(read)
    }
}

#[cfg(test)]
mod tests;
