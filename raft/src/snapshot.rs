//! The newest snapshot on disk: one file of sealed frames, replaced atomically.
//!
//! The first frame says what the snapshot covers, each further one holds a chunk of the state, the last one its own number.
//! The frames are chained and numbered as the log's are, so none can be lost, moved or taken from another
//! snapshot. Neither saving nor loading holds the encoded state as a whole.

use std::io;
use std::path::Path;

use bulkhead_proto::wire::SnapshotHead;
use prost::Message as _;
use zeroize::Zeroizing;

use crate::encoding::{Malformed, from_head, to_head};
use crate::encryption::{Frame, FrameError, HEADER_BYTES, Part, Place};
use crate::file_system::{File, OpenMode};
use crate::state::{Decoder, State, chunks};
use crate::state_machine::SnapshotMeta;
use crate::store::Store;
use bulkhead_proto::planted::{Bug, planted};

const NAME: &str = "snapshot";
const NEW: &str = "snapshot.new";

impl Store {
    /// Replaces the snapshot; gives its size in bytes. When this returns, the new one is durable; where it fails, the old one
    /// is as it was. Blocks.
    ///
    /// # Errors
    /// The disk's own.
    pub(crate) fn save_snapshot(&self, meta: &SnapshotMeta, state: &State) -> io::Result<u64> {
        let new = self.folder.join(NEW);
        self.unlink(NEW)?;
        let written = self.write_snapshot(&new, meta, state);
        if written.is_err() {
            let _ = self.unlink(NEW); // gives the space back; otherwise the next one does
        }
        let bytes = written?;
        self.fs.rename(&new, &self.folder.join(NAME))?;
        if !planted(Bug::SkipsFolderFlush) {
            self.fs.sync_directory(&self.folder)?;
        }
        Ok(bytes)
    }

    fn write_snapshot(&self, path: &Path, meta: &SnapshotMeta, state: &State) -> io::Result<u64> {
        let file = self.fs.open(path, OpenMode::CreateNew)?;
        let (mut offset, mut place) = (0, Place::first(Part::Snapshot));
        let mut write = |content: &[u8]| -> io::Result<u64> {
            let mut buffer = vec![0; HEADER_BYTES];
            buffer.extend_from_slice(content);
            let next = self.sealing.seal(&*self.entropy, place, &mut buffer)?;
            file.write_all_at(&buffer, offset)?;
            offset += buffer.len() as u64;
            place = next;
            Ok(place.number)
        };
        let mut next = write(&from_head(None, meta).encode_to_vec())?;
        for chunk in chunks(state) {
            next = write(&chunk)?;
        }
        write(&next.to_le_bytes())?;
        if !planted(Bug::SnapshotBeforeFlush) {
            file.sync_data()?;
        }
        Ok(offset)
    }

    /// The newest snapshot, if there is one, and its size in bytes. Blocks.
    ///
    /// # Errors
    /// The disk's own, or [`io::ErrorKind::InvalidData`] where the snapshot is damaged.
    pub(crate) fn load_snapshot(&self) -> io::Result<Option<(SnapshotMeta, State, u64)>> {
        let path = self.folder.join(NAME);
        if planted(Bug::SkipsLoadingSnapshot) {
            return Ok(None);
        }
        let file = match self.fs.open(&path, OpenMode::Read) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            opened => opened?,
        };
        let mut reader = Reader {
            store: self,
            end: file.len()?,
            file: &*file,
            offset: 0,
            next: Place::first(Part::Snapshot),
        };
        match reader.read() {
            Ok((meta, state)) => Ok(Some((meta, state, reader.end))),
            Err(LoadError::Io(error)) => Err(error),
            Err(what) => {
                let file = path.display();
                let offset = reader.offset;
                let why = format!("the snapshot is damaged: {file} at byte {offset}: {what}");
                Err(io::Error::new(io::ErrorKind::InvalidData, why))
            }
        }
    }
}

#[derive(Debug, thiserror::Error)]
enum LoadError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Frame(#[from] FrameError),
    #[error(transparent)]
    Head(#[from] Malformed),
    #[error(transparent)]
    State(#[from] crate::state::SnapshotError),
    #[error("the frame does not follow the one before")]
    Chain,
    #[error("bytes follow its end")]
    Surplus,
}

struct Reader<'a> {
    store: &'a Store,
    file: &'a dyn File,
    end: u64,
    offset: u64,
    next: Place,
}

impl Reader<'_> {
    fn read(&mut self) -> Result<(SnapshotMeta, State), LoadError> {
        let head = SnapshotHead::decode(&**self.frame()?).map_err(Malformed::from)?;
        let (_, meta) = to_head(head)?;
        let mut decoder = Decoder::new(&self.frame()?)?;
        loop {
            let number = self.next.number;
            let chunk = self.frame()?;
            if self.offset == self.end {
                // The last frame holds its own number.
                return match chunk[..] == number.to_le_bytes() {
                    true => Ok((meta, decoder.finish()?)),
                    false => Err(LoadError::Surplus),
                };
            }
            decoder.push(&chunk)?;
        }
    }

    fn frame(&mut self) -> Result<Zeroizing<Vec<u8>>, LoadError> {
        let mut bytes = self.bytes(HEADER_BYTES)?;
        bytes = self.bytes(Frame::whole_bytes(&bytes)?)?;
        let frame = Frame::read(Part::Snapshot, &bytes)?;
        if frame.place != self.next {
            return Err(LoadError::Chain);
        }
        let content = self.store.sealing.open(&frame)?;
        self.next = frame.next();
        self.offset += bytes.len() as u64;
        Ok(content)
    }

    fn bytes(&self, bytes: usize) -> Result<Vec<u8>, LoadError> {
        if self.end - self.offset < bytes as u64 {
            return Err(FrameError::CutOff.into());
        }
        let mut read = vec![0; bytes];
        self.file.read_exact_at(&mut read, self.offset)?;
        Ok(read)
    }
}

#[cfg(test)]
mod tests;
