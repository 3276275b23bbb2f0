//! Content-addressed blob storage on this manager's disk, with one file per blob.
//!
//! A blob is written to a temporary file, hashed as it is written, flushed, and only then renamed to its
//! digest. A named file was therefore complete and verified when it got its name. The directory is the only
//! record, so there is no index that could disagree with it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read as _, Seek as _, SeekFrom, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use bulkhead_platform::sync::lock;
use bulkhead_proto::{Digest, limits};
use futures::StreamExt as _;
use futures::stream::{BoxStream, try_unfold};
use nix::errno::Errno;
use nix::fcntl::{FallocateFlags, fallocate};
use nix::sys::{stat::futimens, statvfs::statvfs, time::TimeSpec};
use sha2::{Digest as _, Sha256};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

use super::blocking;

/// Maximum number of blobs received concurrently. Each holds one chunk in memory and loads the disk.
const MAX_CONCURRENT_RECEIVES: usize = 32;
/// Maximum number of chunks that are read concurrently to verify blobs. A request of a few bytes can start a verification.
const MAX_CONCURRENT_VERIFICATIONS: usize = 2;
/// The store is short of space while less than one part in this many of its disk is free, within the two limits below.
const HEADROOM_DIVISOR: u64 = 10;
const MIN_HEADROOM_BYTES: u64 = 2 * limits::DISK_RESERVE_BYTES;
const MAX_HEADROOM_BYTES: u64 = 2 << 30;

/// An error from storing or reading a blob.
#[derive(Debug, thiserror::Error)]
pub enum BlobError {
    /// The blob was not found.
    #[error("no reachable manager has the blob {0}")]
    NotFound(Digest),
    /// The blob exceeds the size limit.
    #[error("{digest} has {size} bytes; the limit is {}", limits::MAX_BLOB_BYTES)]
    TooLarge {
        /// The blob's digest.
        digest: Digest,
        /// The declared size in bytes.
        size: u64,
    },
    /// The content does not match its digest or declared size.
    #[error("the content received for {0} does not match its digest and size")]
    Corrupt(Digest),
    /// The read offset is past the end of the blob.
    #[error("the requested offset is past the end of the blob {0}")]
    Offset(Digest),
    /// Storing the blob would use disk space that is reserved for the Raft log and for the tasks of a local worker.
    #[error("this manager cannot store {size} more bytes of images and still keep its disk space reserve")]
    Full {
        /// The declared size in bytes.
        size: u64,
    },
    /// The user's uploads exceed the disk limits of its stacks.
    #[error(
        "this user's uploads that belong to no image would exceed {limit} bytes, the disk limit of its stacks"
    )]
    OverUploadLimit {
        /// The limit in bytes.
        limit: u64,
    },
    /// An I/O operation failed.
    #[error("the blob store could not {action}")]
    Disk {
        /// The operation that failed.
        action: &'static str,
        /// The underlying error.
        source: io::Error,
    },
}

pub(super) fn disk_error(action: &'static str) -> impl FnOnce(io::Error) -> BlobError {
    move |source| BlobError::Disk { action, source }
}

/// The blob directory. After opening, its async methods do their I/O on the blocking thread pool.
pub(super) struct BlobStore {
    blobs: PathBuf,
    incoming: PathBuf,
    next_file: AtomicU64,
    receiving: Arc<Semaphore>,
    verifying: Semaphore,
    /// A lock that prevents garbage collection from checking a blob's modification time while that time is
    /// being refreshed.
    mtime_lock: Mutex<()>,
    /// The CRC-32C of each blob whose digest this process has verified. Later reads check the CRC instead of
    /// the digest, which detects disk corruption at a hundredth of the cost. The node that receives the blob
    /// still verifies the digest.
    checksums: Mutex<BTreeMap<Digest, u32>>,
    /// Notified when a blob arrives while the store is short of space.
    pub(super) short_of_space: Notify,
    /// The size of the largest blob that has not fit since the garbage collector last took this value.
    pub(super) rejected_bytes: AtomicU64,
}

impl BlobStore {
    /// Opens or creates the store in the given directory, and deletes partial blobs left by a crash.
    pub(super) fn open(directory: &Path) -> io::Result<Arc<Self>> {
        let store = Self {
            blobs: directory.join("blobs/sha256"),
            incoming: directory.join("incoming"),
            next_file: AtomicU64::new(0),
            receiving: Arc::new(Semaphore::new(MAX_CONCURRENT_RECEIVES)),
            verifying: Semaphore::new(MAX_CONCURRENT_VERIFICATIONS),
            mtime_lock: Mutex::new(()),
            checksums: Mutex::default(),
            short_of_space: Notify::new(),
            rejected_bytes: AtomicU64::new(0),
        };
        fs::create_dir_all(&store.blobs)?;
        fs::create_dir_all(&store.incoming)?;
        for left in fs::read_dir(&store.incoming)? {
            fs::remove_file(left?.path())?;
        }
        Ok(Arc::new(store))
    }

    fn path(&self, digest: Digest) -> PathBuf {
        self.blobs.join(digest.hex())
    }

    /// Returns the size of a stored blob. Also restarts the grace period that protects the blob from garbage
    /// collection, because the caller is about to use it.
    pub(super) async fn touch(self: &Arc<Self>, digest: Digest) -> Option<u64> {
        let store = self.clone();
        let touch = move || {
            let _ages = lock(&store.mtime_lock);
            let file = File::open(store.path(digest)).ok()?;
            // Best effort: on failure the blob keeps its older timestamp.
            let _ = futimens(&file, &TimeSpec::UTIME_NOW, &TimeSpec::UTIME_NOW);
            Some(file.metadata().ok()?.len())
        };
        blocking(touch).await
    }

    /// Like [`Self::touch`], but reads the whole blob, and returns `None` if it is damaged or unreadable.
    pub(super) async fn verify(self: &Arc<Self>, digest: Digest) -> Option<u64> {
        let size = self.touch(digest).await?;
        let mut chunks = self.read(digest, 0).await.ok()?;
        loop {
            // A permit for each chunk, so that a large blob does not delay a small one.
            let _permit = self.verifying.acquire().await;
            match chunks.next().await {
                Some(Ok(_)) => {}
                Some(Err(_)) => {
                    tracing::warn!(%digest, "this manager's copy of an image blob is damaged or unreadable");
                    return None;
                }
                None => return Some(size),
            }
        }
    }

    /// Starts receiving a blob, waiting if too many are in progress. Without `size`, only the digest and the
    /// size limit are checked.
    pub(super) async fn receive(
        self: &Arc<Self>,
        digest: Digest,
        size: Option<u64>,
    ) -> Result<IncomingBlob, BlobError> {
        if let Some(size) = size.filter(|size| *size > limits::MAX_BLOB_BYTES) {
            return Err(BlobError::TooLarge { digest, size });
        }
        let permit = self.receiving.clone().acquire_owned().await;
        let permit = permit.expect("the semaphore is never closed");
        let number = self.next_file.fetch_add(1, Ordering::Relaxed);
        let path = self.incoming.join(format!("{}.{number}", digest.hex()));
        let store = self.clone();
        let begin = move || {
            store.check_free_space(size.unwrap_or(0))?;
            let partial = PartialBlob {
                store,
                file: File::create_new(&path).map_err(disk_error("create a file"))?,
                path,
                digest,
                size,
                written: 0,
                check: BlobVerifier::default(),
                _permit: permit,
            };
            // Reserve the space now, so that two large blobs cannot both count on it. Without `fallocate`
            // support, a write fails instead.
            if let Some(size @ 1..) = size
                && fallocate(&partial.file, FallocateFlags::empty(), 0, size.cast_signed())
                    == Err(Errno::ENOSPC)
            {
                return Err(BlobError::Full { size });
            }
            Ok(IncomingBlob(Arc::new(Mutex::new(partial))))
        };
        blocking(begin).await
    }

    fn check_free_space(&self, size: u64) -> Result<(), BlobError> {
        let (free, headroom) = self.free_space().map_err(disk_error("read the free space"))?;
        // A worker on the same disk shares the other half among its stacks.
        let fits = free >= size.saturating_add(headroom / 2);
        if !fits {
            self.rejected_bytes.fetch_max(size, Ordering::Relaxed);
        }
        if free < size.saturating_add(headroom) {
            self.short_of_space.notify_one();
        }
        if fits {
            Ok(())
        } else {
            Err(BlobError::Full { size })
        }
    }

    /// Returns the bytes that are free, and those that should be.
    fn free_space(&self) -> io::Result<(u64, u64)> {
        let disk = statvfs(&self.incoming)?;
        let [total, free] = [disk.blocks(), disk.blocks_available()]
            .map(|blocks| blocks.saturating_mul(disk.fragment_size()));
        Ok((
            free,
            (total / HEADROOM_DIVISOR).clamp(MIN_HEADROOM_BYTES, MAX_HEADROOM_BYTES),
        ))
    }

    /// Returns the bytes to free so that the store is not short of space after `wanted` more. Blocks the thread.
    pub(super) fn missing_bytes(&self, wanted: u64) -> io::Result<u64> {
        let (free, headroom) = self.free_space()?;
        Ok(headroom.saturating_add(wanted).saturating_sub(free))
    }

    /// Streams the content of a blob from `offset` in chunks.
    pub(super) async fn read(self: &Arc<Self>, digest: Digest, offset: u64) -> Result<Chunks, BlobError> {
        let store = self.clone();
        let reader = blocking(move || BlobReader::open(store, digest, offset)).await?;
        Ok(try_unfold(reader, |reader| blocking(|| reader.next_chunk())).boxed())
    }

    /// Reads and verifies a whole manifest or config.
    pub(super) async fn read_document(self: &Arc<Self>, digest: Digest) -> Result<Vec<u8>, BlobError> {
        let mut chunks = self.read(digest, 0).await?;
        let mut content = Vec::new();
        while let Some(chunk) = chunks.next().await {
            content.extend(chunk?);
            if content.len() > limits::MAX_MANIFEST_BYTES {
                let size = content.len() as u64;
                return Err(BlobError::TooLarge { digest, size });
            }
        }
        Ok(content)
    }

    /// Removes the unreferenced blobs that were last used before `before_ms` (Unix milliseconds), and returns
    /// their number. Blocks the thread.
    pub(super) fn collect(&self, referenced: &BTreeSet<Digest>, before_ms: i64) -> io::Result<usize> {
        let is_garbage = |digest: Option<Digest>| digest.is_none_or(|digest| !referenced.contains(&digest));
        self.collect_where(is_garbage, before_ms)
    }

    /// Like [`Self::collect`], for the files that `is_garbage` selects. It gets `None` for a file that is not a blob.
    pub(super) fn collect_where(
        &self,
        is_garbage: impl Fn(Option<Digest>) -> bool,
        before_ms: i64,
    ) -> io::Result<usize> {
        let mut removed = 0;
        for entry in fs::read_dir(&self.blobs)? {
            let entry = entry?;
            let digest: Option<Digest> = format!("sha256:{}", entry.file_name().display()).parse().ok();
            if !is_garbage(digest) {
                continue;
            }
            let _ages = lock(&self.mtime_lock);
            if last_use_ms(&entry.metadata()?) < before_ms {
                fs::remove_file(entry.path())?;
                if let Some(digest) = digest {
                    lock(&self.checksums).remove(&digest);
                }
                removed += 1;
            }
        }
        Ok(removed)
    }

    /// Restarts the grace period of the blobs whose last use is in the future, because it would not end until that time.
    /// Blocks the thread.
    pub(super) fn touch_future_blobs(&self, now_ms: i64) -> io::Result<()> {
        let is_future = |metadata: fs::Metadata| crate::wall_clock::is_ahead(last_use_ms(&metadata), now_ms);
        for entry in fs::read_dir(&self.blobs)? {
            let entry = entry?;
            if entry.metadata().is_ok_and(is_future)
                && let Ok(file) = File::open(entry.path())
            {
                // Best effort: the next collection tries again.
                let _ = futimens(&file, &TimeSpec::UTIME_NOW, &TimeSpec::UTIME_NOW);
            }
        }
        Ok(())
    }

    /// Returns the blobs that are being received, or that were last used at or after `since_ms`. Blocks the thread.
    pub(super) fn recent(&self, since_ms: i64) -> io::Result<BTreeSet<Digest>> {
        let mut recent = BTreeSet::new();
        // A blob moves from the first directory to the second, so this order misses none.
        for directory in [&self.incoming, &self.blobs] {
            for entry in fs::read_dir(directory)? {
                let entry = entry?;
                if entry
                    .metadata()
                    .is_ok_and(|metadata| last_use_ms(&metadata) >= since_ms)
                {
                    let name = entry.file_name().to_string_lossy().into_owned();
                    recent.extend(format!("sha256:{name:.64}").parse::<Digest>().ok());
                }
            }
        }
        Ok(recent)
    }
}

fn last_use_ms(blob: &fs::Metadata) -> i64 {
    blob.mtime() * 1000 + blob.mtime_nsec() / 1_000_000
}

/// The content of a blob, at most [`bulkhead_proto::limits::CHUNK_BYTES`] at a time.
pub(super) type Chunks = BoxStream<'static, Result<Vec<u8>, BlobError>>;

/// Incremental verification of a blob's content.
#[derive(Default)]
struct BlobVerifier {
    /// The blob's CRC-32C from when its digest was last verified. If it is set, the reader checks the CRC
    /// instead of the digest.
    known: Option<u32>,
    sum: u32,
    hasher: Sha256,
}

impl BlobVerifier {
    fn update(&mut self, bytes: &[u8]) {
        self.sum = crc32c::crc32c_append(self.sum, bytes);
        if self.known.is_none() {
            self.hasher.update(bytes);
        }
    }

    /// Returns whether the content so far is the blob with this digest.
    fn matches(&self, digest: Digest) -> bool {
        match self.known {
            Some(sum) => sum == self.sum,
            None => Digest::from_bytes(self.hasher.clone().finalize().into()) == digest,
        }
    }
}

/// A blob that is being received. Dropping it before [`IncomingBlob::finish`] deletes the partial file.
pub(super) struct IncomingBlob(Arc<Mutex<PartialBlob>>);

impl IncomingBlob {
    /// Appends bytes to the blob that is being received.
    pub(super) async fn write(&self, bytes: impl AsRef<[u8]> + Send + 'static) -> Result<(), BlobError> {
        let partial = self.0.clone();
        blocking(move || lock(&partial).write(bytes.as_ref())).await
    }

    /// Returns the number of bytes received.
    pub(super) fn written(&self) -> u64 {
        lock(&self.0).written
    }

    /// Verifies the content, flushes it, and renames the file to its digest.
    pub(super) async fn finish(self) -> Result<(), BlobError> {
        blocking(move || lock(&self.0).finish()).await
    }
}

struct PartialBlob {
    store: Arc<BlobStore>,
    file: File,
    path: PathBuf,
    digest: Digest,
    size: Option<u64>,
    written: u64,
    check: BlobVerifier,
    _permit: OwnedSemaphorePermit,
}

impl PartialBlob {
    fn write(&mut self, bytes: &[u8]) -> Result<(), BlobError> {
        let size = bytes.len() as u64;
        self.written = self.written.saturating_add(size);
        if self.written > self.size.unwrap_or(limits::MAX_BLOB_BYTES) {
            return Err(BlobError::Corrupt(self.digest));
        }
        if self.size.is_none() {
            self.store.check_free_space(size)?;
        }
        self.check.update(bytes);
        match self.file.write_all(bytes) {
            Err(e) if e.kind() == io::ErrorKind::StorageFull => Err(BlobError::Full { size }),
            written => written.map_err(disk_error("write a blob")),
        }
    }

    fn finish(&self) -> Result<(), BlobError> {
        if self.size.is_some_and(|size| size != self.written) || !self.check.matches(self.digest) {
            return Err(BlobError::Corrupt(self.digest));
        }
        self.file.sync_all().map_err(disk_error("flush a blob"))?;
        let _ages = lock(&self.store.mtime_lock);
        fs::rename(&self.path, self.store.path(self.digest)).map_err(disk_error("rename a blob"))?;
        lock(&self.store.checksums).insert(self.digest, self.check.sum);
        let flushed = File::open(&self.store.blobs).and_then(|directory| directory.sync_all());
        flushed.map_err(disk_error("flush the blob directory"))
    }
}

impl Drop for PartialBlob {
    fn drop(&mut self) {
        // After `finish` the path no longer exists. A file left after an error is deleted at the next start.
        let _ = fs::remove_file(&self.path);
    }
}

/// A chunked blob reader. A read from offset 0 is verified, and a corrupt blob is deleted so that the next
/// read fetches a good copy from a peer.
struct BlobReader {
    store: Arc<BlobStore>,
    digest: Digest,
    file: File,
    check: Option<BlobVerifier>,
}

impl BlobReader {
    fn open(store: Arc<BlobStore>, digest: Digest, offset: u64) -> Result<Self, BlobError> {
        let mut file = match File::open(store.path(digest)) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Err(BlobError::NotFound(digest)),
            file => file.map_err(disk_error("open a blob"))?,
        };
        if offset > file.metadata().map_err(disk_error("read a blob's size"))?.len() {
            return Err(BlobError::Offset(digest));
        }
        file.seek(SeekFrom::Start(offset)).map_err(disk_error("seek"))?;
        let check = (offset == 0).then(|| BlobVerifier {
            known: lock(&store.checksums).get(&digest).copied(),
            ..BlobVerifier::default()
        });
        Ok(Self {
            store,
            digest,
            file,
            check,
        })
    }

    /// Returns the next chunk and the reader for the rest, or `None` at the end.
    fn next_chunk(mut self) -> Result<Option<(Vec<u8>, Self)>, BlobError> {
        let mut chunk = vec![0; limits::CHUNK_BYTES];
        let read = self.file.read(&mut chunk).map_err(disk_error("read a blob"))?;
        chunk.truncate(read);
        self.check.iter_mut().for_each(|check| check.update(&chunk));
        if read > 0 {
            return Ok(Some((chunk, self)));
        }
        let Some(check) = self.check else { return Ok(None) };
        if !check.matches(self.digest) {
            // If it cannot be removed, the next reader tries again.
            let _ = fs::remove_file(self.store.path(self.digest));
            lock(&self.store.checksums).remove(&self.digest);
            return Err(BlobError::Corrupt(self.digest));
        }
        lock(&self.store.checksums).insert(self.digest, check.sum);
        Ok(None)
    }
}
