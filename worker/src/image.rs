//! Image blobs on this node: an OCI layout on disk (image specification, "image-layout.md"), content by digest.
//!
//! A blob appears under its digest only after its size and its hash were found right and its bytes are on disk, so
//! what is there is whole. All calls block on the disk; the agent makes them beside its loop.

use bulkhead_launcher::message::{DISK_FULL, is_full};
use bulkhead_proto::{Digest, limits};
use sha2::{Digest as _, Sha256};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

/// Marks the folder for other tools.
const LAYOUT: &str = r#"{"imageLayoutVersion":"1.0.0"}"#;

/// An error of the disk, with what to do where that is full.
fn of_disk(error: io::Error) -> io::Error {
    match is_full(&error) {
        true => io::Error::new(error.kind(), DISK_FULL),
        false => io::Error::new(error.kind(), format!("the blob store's disk: {error}")),
    }
}

/// A removal of something that is not there has succeeded.
fn unless_absent(removed: io::Result<()>) -> io::Result<()> {
    match removed {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

/// Verified blobs by digest.
#[derive(Debug, Clone)]
pub struct BlobStore {
    blobs: PathBuf,
    ingest: PathBuf,
    capacity: u64,
}

impl BlobStore {
    /// Opens or makes the store; what an earlier run left half-received is deleted. One program uses a store.
    pub fn open(folder: &Path, capacity: u64) -> io::Result<Self> {
        let store = BlobStore {
            blobs: folder.join("blobs/sha256"),
            ingest: folder.join("ingest"),
            capacity,
        };
        unless_absent(fs::remove_dir_all(&store.ingest))?;
        fs::create_dir_all(&store.blobs)?;
        fs::create_dir_all(&store.ingest)?;
        fs::write(folder.join("oci-layout"), LAYOUT)?;
        Ok(store)
    }

    /// Which blobs are here, with their sizes. A file that is not named by a digest is no blob.
    pub fn list(&self) -> io::Result<BTreeMap<Digest, u64>> {
        let mut found = BTreeMap::new();
        for entry in fs::read_dir(&self.blobs)? {
            let entry = entry?;
            if let Ok(digest) = format!("sha256:{}", entry.file_name().display()).parse() {
                found.insert(digest, entry.metadata()?.len());
            }
        }
        Ok(found)
    }

    /// The blob, read-only, at its start.
    pub fn read(&self, digest: Digest) -> io::Result<File> {
        File::open(self.path(digest)).map_err(of_disk)
    }

    /// Begins to receive a blob. Nothing is stored until [`Ingest::finish`]; dropping it deletes what came.
    pub fn receive(&self, digest: Digest, size: u64) -> io::Result<Ingest> {
        let most = limits::BLOB_BYTES;
        if size > most {
            let why = format!("the blob {digest} has {size} bytes; {most} are the most");
            return Err(io::Error::other(why));
        }
        let used: u64 = self.list()?.values().sum();
        let capacity = self.capacity;
        let free = capacity.saturating_sub(used);
        if size > free {
            return Err(io::Error::other(format!(
                "the blob {digest} needs {size} bytes; {free} of the store's {capacity} are free: remove unused images"
            )));
        }
        let temporary = self.ingest.join(digest.hex());
        // Whoever received it before has lost it: one blob is fetched once at a time.
        let file = File::create(&temporary).map_err(of_disk)?;
        Ok(Ingest {
            file,
            temporary,
            place: self.path(digest),
            digest,
            size,
            written: 0,
            hash: Sha256::new(),
        })
    }

    /// Deletes a blob, also one that is not there.
    pub fn remove(&self, digest: Digest) -> io::Result<()> {
        unless_absent(fs::remove_file(self.path(digest)))
    }

    fn path(&self, digest: Digest) -> PathBuf {
        self.blobs.join(digest.hex())
    }
}

/// A blob that is being received.
#[derive(Debug)]
pub struct Ingest {
    file: File,
    temporary: PathBuf,
    place: PathBuf,
    digest: Digest,
    size: u64,
    written: u64,
    hash: Sha256,
}

impl Ingest {
    /// Takes the next bytes. More than were announced are refused before they reach the disk.
    pub fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        let written = self.written.saturating_add(bytes.len() as u64);
        if written > self.size {
            return Err(self.unfit("more"));
        }
        self.file.write_all(bytes).map_err(of_disk)?;
        self.hash.update(bytes);
        self.written = written;
        Ok(())
    }

    /// How many bytes have come: where a broken transfer goes on.
    pub fn written(&self) -> u64 {
        self.written
    }

    /// Checks size and digest, brings the bytes to the disk, and only then names them by the digest.
    pub fn finish(self) -> io::Result<()> {
        if self.written < self.size {
            return Err(self.unfit("fewer"));
        }
        let got = Digest::from_bytes(self.hash.clone().finalize().into());
        if got != self.digest {
            let digest = self.digest;
            let why = format!("the content that came for the blob {digest} has the digest {got}");
            return Err(io::Error::new(io::ErrorKind::InvalidData, why));
        }
        self.file.sync_all().map_err(of_disk)?;
        fs::rename(&self.temporary, &self.place).map_err(of_disk)?;
        match self.place.parent() {
            Some(folder) => File::open(folder)?.sync_all().map_err(of_disk),
            None => Ok(()),
        }
    }

    fn unfit(&self, has: &str) -> io::Error {
        let (digest, size) = (self.digest, self.size);
        let why = format!("the blob {digest} was announced with {size} bytes and has {has}");
        io::Error::new(io::ErrorKind::InvalidData, why)
    }
}

impl Drop for Ingest {
    fn drop(&mut self) {
        // After `finish` the file has moved away; otherwise the next start deletes what this cannot.
        let _ = fs::remove_file(&self.temporary);
    }
}

/// Since when each blob has had no task that needs it. Pure; the agent deletes what it names.
///
/// An image outlives its last task for a while: the next task of an update or a restart would fetch it again.
#[derive(Debug, Default)]
pub struct Unused(BTreeMap<Digest, i64>);

impl Unused {
    /// The blobs that have been without use for [`limits::BLOB_GRACE`].
    pub fn expired(
        &mut self,
        here: &BTreeSet<Digest>,
        needed: &BTreeSet<Digest>,
        now_ms: i64,
    ) -> Vec<Digest> {
        self.0
            .retain(|digest, _| here.contains(digest) && !needed.contains(digest));
        for digest in here.difference(needed) {
            self.0.entry(*digest).or_insert(now_ms);
        }
        let grace = i64::try_from(limits::BLOB_GRACE.as_millis()).unwrap_or(i64::MAX);
        let old = self
            .0
            .iter()
            .filter(|(_, since)| now_ms.saturating_sub(**since) >= grace);
        old.map(|(digest, _)| *digest).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn store(capacity: u64) -> (tempfile::TempDir, BlobStore) {
        let folder = tempfile::tempdir().expect("folder");
        let store = BlobStore::open(folder.path(), capacity).expect("store");
        (folder, store)
    }

    fn files(folder: &Path) -> usize {
        fs::read_dir(folder).expect("folder").count()
    }

    #[test]
    fn what_is_stored_is_what_was_announced() {
        let (folder, store) = store(100);
        let digest = Digest::of(b"hello");
        let mut ingest = store.receive(digest, 5).expect("room");
        ingest.write(b"he").expect("part");
        assert!(store.list().expect("list").is_empty(), "not before it is whole");
        ingest.write(b"llo").expect("part");
        ingest.finish().expect("whole");
        assert_eq!(store.list().expect("list"), BTreeMap::from([(digest, 5)]));
        assert_eq!(
            io::read_to_string(store.read(digest).expect("open")).expect("text"),
            "hello"
        );
        assert_eq!(files(&folder.path().join("ingest")), 0);
        let again = BlobStore::open(folder.path(), 100).expect("store");
        assert_eq!(again.list().expect("list").len(), 1, "it outlives the program");
    }

    #[test]
    fn what_differs_is_not_stored_and_leaves_nothing() {
        let (folder, store) = store(100);
        let digest = Digest::of(b"hello");
        let cases: [(&[u8], &str); 3] = [
            (b"hell", "announced with 5 bytes and has fewer"),
            (b"hello!", "announced with 5 bytes and has more"),
            (b"hallo", "has the digest"),
        ];
        for (content, expected) in cases {
            let mut ingest = store.receive(digest, 5).expect("room");
            let result = ingest.write(content).and_then(|()| ingest.finish());
            let error = result.expect_err("it differs");
            assert!(error.to_string().contains(expected), "{error}");
            assert!(store.list().expect("list").is_empty());
            assert_eq!(files(&folder.path().join("ingest")), 0);
        }
    }

    #[test]
    fn the_store_has_a_bound() {
        let (_folder, store) = store(8);
        let mut ingest = store.receive(Digest::of(b"hello"), 5).expect("room");
        ingest.write(b"hello").expect("part");
        ingest.finish().expect("whole");
        let error = store.receive(Digest::of(b"more"), 4).expect_err("full");
        assert!(
            error.to_string().contains("3 of the store's 8 are free"),
            "{error}"
        );
        let error = store
            .receive(Digest::of(b"x"), limits::BLOB_BYTES + 1)
            .expect_err("too large");
        assert!(error.to_string().contains("are the most"), "{error}");
        store.remove(Digest::of(b"hello")).expect("remove");
        store.remove(Digest::of(b"hello")).expect("and again");
        store.receive(Digest::of(b"more"), 4).expect("room again");
    }

    #[test]
    fn a_start_deletes_what_was_half_received() {
        let (folder, store) = store(100);
        let ingest = store.receive(Digest::of(b"hello"), 5).expect("room");
        std::mem::forget(ingest); // as if the program had been killed
        assert_eq!(files(&folder.path().join("ingest")), 1);
        BlobStore::open(folder.path(), 100).expect("store");
        assert_eq!(files(&folder.path().join("ingest")), 0);
    }

    #[test]
    fn a_blob_goes_only_after_a_whole_grace_without_use() {
        let grace = i64::try_from(limits::BLOB_GRACE.as_millis()).expect("fits");
        let (digest, none) = (Digest::of(b"a"), BTreeSet::new());
        let here = BTreeSet::from([digest]);
        let mut unused = Unused::default();
        assert!(unused.expired(&here, &none, 0).is_empty());
        assert!(unused.expired(&here, &here, grace / 2).is_empty(), "used again");
        assert!(
            unused.expired(&here, &none, grace).is_empty(),
            "its grace began anew"
        );
        assert_eq!(unused.expired(&here, &none, 2 * grace), [digest]);
        assert!(unused.expired(&none, &none, 3 * grace).is_empty(), "it is gone");
    }
}
