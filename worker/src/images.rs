//! The node's blob store: a content-addressed OCI image layout on disk (image specification,
//! "image-layout.md").
//!
//! A blob appears under its digest only after its size and hash are verified and its data is synced, so every
//! stored blob is complete. All functions block on disk I/O; the agent runs them outside its loop.

mod documents;
pub(crate) mod eviction;
mod index;

use bulkhead_launcher_protocol::message::{DISK_FULL, is_disk_full};
use bulkhead_oci::layout;
use bulkhead_proto::{Digest, limits};
use sha2::{Digest as _, Sha256};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

pub(crate) use documents::DocumentCache;
pub(crate) use index::ImageIndex;

/// Adds context to a disk error, with a hint if the disk is full.
fn disk_error(error: io::Error) -> io::Error {
    if is_disk_full(&error) {
        io::Error::new(error.kind(), DISK_FULL)
    } else {
        io::Error::new(error.kind(), format!("blob store I/O error: {error}"))
    }
}

/// Treats the removal of a nonexistent path as a success.
fn ignore_not_found(removed: io::Result<()>) -> io::Result<()> {
    match removed {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

/// The worker's store of downloaded image blobs, which are verified against their digests.
#[derive(Debug, Clone)]
pub struct BlobStore {
    blobs: PathBuf,
    ingest: PathBuf,
    /// The number of the next download, which makes the name of its temporary file unique.
    next_download: Arc<AtomicU64>,
    pub(crate) documents: DocumentCache,
    capacity: u64,
}

impl BlobStore {
    /// Opens or creates the store of image blobs, and deletes partial downloads that an earlier process left.
    /// Only one process may use a store.
    pub fn open(directory: &Path, capacity: u64) -> io::Result<Self> {
        let store = BlobStore {
            blobs: directory.join(layout::BLOB_DIRECTORY),
            ingest: directory.join("ingest"),
            next_download: Arc::default(),
            documents: DocumentCache(directory.join("documents")),
            capacity,
        };
        ignore_not_found(fs::remove_dir_all(&store.ingest))?;
        fs::create_dir_all(&store.blobs)?;
        fs::create_dir_all(&store.ingest)?;
        fs::write(directory.join(layout::MARKER_FILE), layout::MARKER_CONTENT)?;
        Ok(store)
    }

    /// Returns the stored blobs and their sizes. Files whose name is not a digest are ignored.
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

    /// Returns the size and the free space of the file system that holds the store.
    pub(crate) fn disk_space(&self) -> io::Result<eviction::DiskSpace> {
        Ok(eviction::DiskSpace::of(&rustix::fs::statvfs(&self.blobs)?))
    }

    /// Returns whether the file system that holds the store is nearly out of bytes or inodes. `was_low` is the previous result.
    pub(crate) fn is_disk_low(&self, was_low: bool) -> io::Result<bool> {
        let disk = rustix::fs::statvfs(&self.blobs)?;
        let lacks_inodes =
            eviction::is_low(disk.f_files, disk.f_favail, eviction::MAX_RESERVE_INODES, was_low);
        let space = eviction::DiskSpace::of(&disk);
        Ok(lacks_inodes
            || eviction::is_low(
                space.total_bytes,
                space.free_bytes,
                eviction::MAX_RESERVE_BYTES,
                was_low,
            ))
    }

    /// Opens a blob for reading.
    pub fn read(&self, digest: Digest) -> io::Result<File> {
        File::open(self.path(digest)).map_err(disk_error)
    }

    /// Starts receiving a blob. Nothing is stored until [`BlobWriter::finish`], and dropping the writer
    /// deletes the partial data.
    pub fn receive(&self, digest: Digest, size: u64) -> io::Result<BlobWriter> {
        let limit = limits::MAX_BLOB_BYTES;
        if size > limit {
            let reason = format!("blob {digest} is too large: {size} bytes (the limit is {limit})");
            return Err(io::Error::other(reason));
        }
        let used: u64 = self.list()?.values().sum();
        let capacity = self.capacity;
        let free = capacity.saturating_sub(used);
        if size > free {
            return Err(io::Error::other(format!(
                "blob {digest} needs {size} bytes, but only {free} of the store's {capacity} are free; \
                 remove unused images"
            )));
        }
        // The images of two stacks can describe one blob as different layers, which are downloaded independently.
        let number = self.next_download.fetch_add(1, Ordering::Relaxed);
        let temporary = self.ingest.join(format!("{}.{number}", digest.hex()));
        let file = File::create(&temporary).map_err(disk_error)?;
        Ok(BlobWriter {
            file,
            temporary,
            destination: self.path(digest),
            digest,
            size,
            written: 0,
            hash: Sha256::new(),
        })
    }

    /// Deletes a blob. Succeeds if it does not exist.
    pub fn remove(&self, digest: Digest) -> io::Result<()> {
        ignore_not_found(fs::remove_file(self.path(digest)))
    }

    fn path(&self, digest: Digest) -> PathBuf {
        self.blobs.join(digest.hex())
    }
}

/// A blob that is being received.
#[derive(Debug)]
pub struct BlobWriter {
    file: File,
    temporary: PathBuf,
    destination: PathBuf,
    digest: Digest,
    size: u64,
    written: u64,
    hash: Sha256,
}

impl BlobWriter {
    /// Appends bytes. Data beyond the expected size is rejected before it reaches the disk.
    pub fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        let written = self.written.saturating_add(bytes.len() as u64);
        if written > self.size {
            return Err(self.size_mismatch("more"));
        }
        if !eviction::DiskSpace::of(&rustix::fs::fstatvfs(&self.file)?).has_room_for_blobs() {
            return Err(io::Error::new(io::ErrorKind::StorageFull, DISK_FULL));
        }
        self.file.write_all(bytes).map_err(disk_error)?;
        self.hash.update(bytes);
        self.written = written;
        Ok(())
    }

    /// Returns the number of bytes received, which is the offset at which an interrupted transfer resumes.
    pub fn written(&self) -> u64 {
        self.written
    }

    /// Stores the received blob: verifies its size and digest, syncs it to disk, and then renames the file so
    /// that its name is the digest.
    pub fn finish(self) -> io::Result<()> {
        if self.written < self.size {
            return Err(self.size_mismatch("fewer"));
        }
        let got = Digest::from_bytes(self.hash.clone().finalize().into());
        if got != self.digest {
            let digest = self.digest;
            let reason =
                format!("digest mismatch for blob {digest}: the received content has the digest {got}");
            return Err(io::Error::new(io::ErrorKind::InvalidData, reason));
        }
        self.file.sync_all().map_err(disk_error)?;
        fs::rename(&self.temporary, &self.destination).map_err(disk_error)?;
        match self.destination.parent() {
            Some(directory) => File::open(directory)?.sync_all().map_err(disk_error),
            None => Ok(()),
        }
    }

    fn size_mismatch(&self, comparison: &str) -> io::Error {
        let (digest, size) = (self.digest, self.size);
        let reason = format!("size mismatch for blob {digest}: expected {size} bytes, received {comparison}");
        io::Error::new(io::ErrorKind::InvalidData, reason)
    }
}

impl Drop for BlobWriter {
    fn drop(&mut self) {
        // After `finish` the file has been renamed. If the removal fails, the next start deletes the file.
        let _ = fs::remove_file(&self.temporary);
    }
}

/// Tracks the time at which each blob became unused. Does no I/O; the agent deletes the expired blobs.
///
/// An image is kept for a while after its last task, because the next task of an update or restart would
/// fetch it again.
#[derive(Debug, Default)]
pub struct UnusedBlobs(BTreeMap<Digest, i64>);

impl UnusedBlobs {
    /// Returns the blobs that have been unused for [`bulkhead_proto::limits::BLOB_GRACE`].
    pub fn expired(
        &mut self,
        stored: &BTreeSet<Digest>,
        needed: &BTreeSet<Digest>,
        now_ms: i64,
    ) -> Vec<Digest> {
        self.0
            .retain(|digest, _| stored.contains(digest) && !needed.contains(digest));
        for digest in stored.difference(needed) {
            let since = self.0.entry(*digest).or_insert(now_ms);
            *since = now_ms.min(*since); // the clock may have been set back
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
        let directory = tempfile::tempdir().expect("directory");
        let store = BlobStore::open(directory.path(), capacity).expect("store");
        (directory, store)
    }

    fn files(directory: &Path) -> usize {
        fs::read_dir(directory).expect("directory").count()
    }

    #[test]
    fn blob_is_stored_after_its_digest_is_verified() {
        let (directory, store) = store(100);
        let digest = Digest::of(b"hello");
        let mut ingest = store.receive(digest, 5).expect("enough space");
        ingest.write(b"he").expect("part");
        assert!(
            store.list().expect("list").is_empty(),
            "an incomplete blob is not listed"
        );
        ingest.write(b"llo").expect("part");
        ingest.finish().expect("whole");
        assert_eq!(store.list().expect("list"), BTreeMap::from([(digest, 5)]));
        assert_eq!(
            io::read_to_string(store.read(digest).expect("open")).expect("text"),
            "hello"
        );
        assert_eq!(files(&directory.path().join("ingest")), 0);
        let again = BlobStore::open(directory.path(), 100).expect("store");
        assert_eq!(
            again.list().expect("list").len(),
            1,
            "the blob survives a restart"
        );
    }

    #[test]
    fn blob_that_does_not_match_its_descriptor_is_discarded() {
        let (directory, store) = store(100);
        let digest = Digest::of(b"hello");
        let cases: [(&[u8], &str); 3] = [
            (b"hell", "expected 5 bytes, received fewer"),
            (b"hello!", "expected 5 bytes, received more"),
            (b"hallo", "has the digest"),
        ];
        for (content, expected) in cases {
            let mut ingest = store.receive(digest, 5).expect("enough space");
            let result = ingest.write(content).and_then(|()| ingest.finish());
            let error = result.expect_err("the blob does not match");
            assert!(error.to_string().contains(expected), "{error}");
            assert!(store.list().expect("list").is_empty());
            assert_eq!(files(&directory.path().join("ingest")), 0);
        }
    }

    #[test]
    fn second_download_of_a_blob_does_not_damage_the_first() {
        let (_directory, store) = store(100);
        let digest = Digest::of(b"hello");
        let mut first = store.receive(digest, 5).expect("enough space");
        first.write(b"he").expect("part");
        let second = store.receive(digest, 5).expect("enough space");
        first.write(b"llo").expect("part");
        first.finish().expect("whole");
        drop(second);
        let content = io::read_to_string(store.read(digest).expect("open"));
        assert_eq!(content.expect("text"), "hello");
    }

    #[test]
    fn blob_store_enforces_its_capacity() {
        let (_directory, store) = store(8);
        let mut ingest = store.receive(Digest::of(b"hello"), 5).expect("enough space");
        ingest.write(b"hello").expect("part");
        ingest.finish().expect("whole");
        let error = store.receive(Digest::of(b"more"), 4).expect_err("full");
        assert!(
            error.to_string().contains("3 of the store's 8 are free"),
            "{error}"
        );
        let error = store
            .receive(Digest::of(b"x"), limits::MAX_BLOB_BYTES + 1)
            .expect_err("too large");
        assert!(error.to_string().contains("is too large"), "{error}");
        store.remove(Digest::of(b"hello")).expect("remove");
        store.remove(Digest::of(b"hello")).expect("and again");
        store.receive(Digest::of(b"more"), 4).expect("enough space again");
    }

    #[test]
    fn opening_the_blob_store_deletes_partial_downloads() {
        let (directory, store) = store(100);
        let ingest = store.receive(Digest::of(b"hello"), 5).expect("enough space");
        std::mem::forget(ingest); // as if the worker had been killed
        assert_eq!(files(&directory.path().join("ingest")), 1);
        BlobStore::open(directory.path(), 100).expect("store");
        assert_eq!(files(&directory.path().join("ingest")), 0);
    }

    #[test]
    fn image_blob_is_deleted_only_after_being_unused_for_the_whole_grace_period() {
        let grace = i64::try_from(limits::BLOB_GRACE.as_millis()).expect("fits");
        let (digest, none) = (Digest::of(b"a"), BTreeSet::new());
        let here = BTreeSet::from([digest]);
        let mut unused = UnusedBlobs::default();
        assert!(unused.expired(&here, &none, 0).is_empty());
        assert!(unused.expired(&here, &here, grace / 2).is_empty(), "used again");
        assert!(
            unused.expired(&here, &none, grace).is_empty(),
            "the grace period restarted"
        );
        assert_eq!(unused.expired(&here, &none, 2 * grace), [digest]);
        assert!(
            unused.expired(&none, &none, 3 * grace).is_empty(),
            "the blob is gone"
        );
    }
}
