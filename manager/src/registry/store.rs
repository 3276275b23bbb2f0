//! Blobs on this manager's disk: one file for each, named by the digest of its content.
//!
//! A blob is written to a file of its own beside, hashed while it is written, flushed, and only then renamed to its
//! name: what has a name was whole and true when it got it. The folder is the only record, so there is no index that
//! could disagree with it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read as _, Seek as _, SeekFrom, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use bulkhead_proto::{Digest, limits};
use futures::StreamExt as _;
use futures::stream::{BoxStream, try_unfold};
use nix::errno::Errno;
use nix::fcntl::{FallocateFlags, fallocate};
use nix::sys::{stat::futimens, statvfs::statvfs, time::TimeSpec};
use sha2::{Digest as _, Sha256};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::{blocking, lock};

/// Blobs that are received at once; more wait. Each holds one chunk in memory and keeps the disk busy.
const RECEIVING: usize = 8;

/// Why a blob was not stored or read.
#[derive(Debug, thiserror::Error)]
pub enum BlobError {
    /// No blob of this digest is here.
    #[error("no manager that can be reached has {0}")]
    Absent(Digest),
    /// Larger than any blob may be.
    #[error("{digest} has {size} bytes; the limit is {}", limits::BLOB_BYTES)]
    TooLarge {
        /// The blob.
        digest: Digest,
        /// Bytes announced.
        size: u64,
    },
    /// The content is not what its digest or its announced size says.
    #[error("the content received for {0} does not match its digest and size")]
    Damaged(Digest),
    /// Reading from past the end.
    #[error("{0} is shorter than the offset asked for")]
    Offset(Digest),
    /// The disk is kept free for the log.
    #[error(
        "this manager's disk has no room for {size} bytes more beside its reserve of {}",
        limits::DISK_RESERVE_BYTES
    )]
    Full {
        /// Bytes announced.
        size: u64,
    },
    /// The disk failed.
    #[error("the blob store could not {action}")]
    Disk {
        /// What was tried.
        action: &'static str,
        /// Why it failed.
        source: io::Error,
    },
}

pub(super) fn disk(action: &'static str) -> impl FnOnce(io::Error) -> BlobError {
    move |source| BlobError::Disk { action, source }
}

/// The folder of blobs. Once it is open, its methods use the disk beside the runtime's threads.
pub(super) struct BlobStore {
    blobs: PathBuf,
    incoming: PathBuf,
    next_file: AtomicU64,
    receiving: Arc<Semaphore>,
    /// Held while a blob's age is looked at to remove it, and while it is renewed: neither overtakes the other.
    ages: Mutex<()>,
    /// CRC-32C of each blob whose digest this program has computed. Reading one again, that is enough to see whether it rotted, at
    /// a hundredth of the cost: who receives it computes the digest anyhow.
    sums: Mutex<BTreeMap<Digest, u32>>,
}

impl BlobStore {
    /// Opens or makes the store under `folder`, and clears what a crash left half received.
    pub(super) fn open(folder: &Path) -> io::Result<Arc<Self>> {
        let store = Self {
            blobs: folder.join("blobs/sha256"),
            incoming: folder.join("incoming"),
            next_file: AtomicU64::new(0),
            receiving: Arc::new(Semaphore::new(RECEIVING)),
            ages: Mutex::new(()),
            sums: Mutex::default(),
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

    /// The size of a stored blob, whose grace starts anew: whoever asks is about to rely on it.
    pub(super) async fn touch(self: &Arc<Self>, digest: Digest) -> Option<u64> {
        let store = self.clone();
        let touch = move || {
            let _ages = lock(&store.ages);
            let file = File::open(store.path(digest)).ok()?;
            // An age that cannot be renewed is only the older one.
            let _ = futimens(&file, &TimeSpec::UTIME_NOW, &TimeSpec::UTIME_NOW);
            Some(file.metadata().ok()?.len())
        };
        blocking(touch).await
    }

    /// Starts to receive a blob; waits while too many are under way. Without a size the digest alone decides, up to the largest size.
    pub(super) async fn receive(
        self: &Arc<Self>,
        digest: Digest,
        size: Option<u64>,
    ) -> Result<Incoming, BlobError> {
        if let Some(size) = size.filter(|size| *size > limits::BLOB_BYTES) {
            return Err(BlobError::TooLarge { digest, size });
        }
        let permit = self.receiving.clone().acquire_owned().await;
        let permit = permit.expect("the semaphore is never closed");
        let number = self.next_file.fetch_add(1, Ordering::Relaxed);
        let path = self.incoming.join(format!("{}.{number}", digest.hex()));
        let store = self.clone();
        let begin = move || {
            store.check_room(size.unwrap_or(0))?;
            let partial = Partial {
                store,
                file: File::create_new(&path).map_err(disk("create a file"))?,
                path,
                digest,
                size,
                written: 0,
                check: Check::default(),
                _permit: permit,
            };
            // The room is taken now, so that two large blobs cannot both be promised the same. A file system that
            // cannot do that finds out while writing.
            if let Some(size @ 1..) = size
                && fallocate(&partial.file, FallocateFlags::empty(), 0, size.cast_signed())
                    == Err(Errno::ENOSPC)
            {
                return Err(BlobError::Full { size });
            }
            Ok(Incoming(Arc::new(Mutex::new(partial))))
        };
        blocking(begin).await
    }

    fn check_room(&self, size: u64) -> Result<(), BlobError> {
        let about = statvfs(&self.incoming).map_err(|errno| disk("read the free space")(errno.into()))?;
        let free = about.blocks_available().saturating_mul(about.fragment_size());
        if free < size.saturating_add(limits::DISK_RESERVE_BYTES) {
            return Err(BlobError::Full { size });
        }
        Ok(())
    }

    /// The content of a blob from `offset` on, in chunks.
    pub(super) async fn read(self: &Arc<Self>, digest: Digest, offset: u64) -> Result<Chunks, BlobError> {
        let store = self.clone();
        let reader = blocking(move || BlobReader::open(store, digest, offset)).await?;
        Ok(try_unfold(reader, |reader| blocking(|| reader.next_chunk())).boxed())
    }

    /// A whole manifest or config, checked.
    pub(super) async fn read_document(self: &Arc<Self>, digest: Digest) -> Result<Vec<u8>, BlobError> {
        let mut chunks = self.read(digest, 0).await?;
        let mut content = Vec::new();
        while let Some(chunk) = chunks.next().await {
            content.extend(chunk?);
            if content.len() > limits::MANIFEST_BYTES {
                let size = content.len() as u64;
                return Err(BlobError::TooLarge { digest, size });
            }
        }
        Ok(content)
    }

    /// Removes what nothing refers to and nobody asked for since `before_ms` (milliseconds since 1970). Answers how many. It blocks.
    pub(super) fn collect(&self, referenced: &BTreeSet<Digest>, before_ms: i64) -> io::Result<usize> {
        let mut removed = 0;
        for entry in fs::read_dir(&self.blobs)? {
            let entry = entry?;
            let digest = format!("sha256:{}", entry.file_name().display()).parse().ok();
            if digest.is_some_and(|digest: Digest| referenced.contains(&digest)) {
                continue;
            }
            let _ages = lock(&self.ages);
            let about = entry.metadata()?;
            if about.mtime() * 1000 + about.mtime_nsec() / 1_000_000 < before_ms {
                fs::remove_file(entry.path())?;
                if let Some(digest) = digest {
                    lock(&self.sums).remove(&digest);
                }
                removed += 1;
            }
        }
        Ok(removed)
    }
}

/// The content of a blob, at most [`limits::CHUNK_BYTES`] at a time.
pub(super) type Chunks = BoxStream<'static, Result<Vec<u8>, BlobError>>;

/// Whether content that passes by is what a blob has to be.
#[derive(Default)]
struct Check {
    /// What the sum was when the digest was found to be right. With it, the digest is not computed again.
    known: Option<u32>,
    sum: u32,
    hasher: Sha256,
}

impl Check {
    fn update(&mut self, bytes: &[u8]) {
        self.sum = crc32c::crc32c_append(self.sum, bytes);
        if self.known.is_none() {
            self.hasher.update(bytes);
        }
    }

    /// Whether what was seen is the blob of this digest.
    fn is_of(&self, digest: Digest) -> bool {
        match self.known {
            Some(sum) => sum == self.sum,
            None => Digest::from_bytes(self.hasher.clone().finalize().into()) == digest,
        }
    }
}

/// A blob under way. Dropped before [`Incoming::finish`], it leaves nothing.
pub(super) struct Incoming(Arc<Mutex<Partial>>);

impl Incoming {
    /// Takes the next bytes.
    pub(super) async fn write(&self, bytes: impl AsRef<[u8]> + Send + 'static) -> Result<(), BlobError> {
        let partial = self.0.clone();
        blocking(move || lock(&partial).write(bytes.as_ref())).await
    }

    /// Bytes that came.
    pub(super) fn written(&self) -> u64 {
        lock(&self.0).written
    }

    /// Checks the whole, makes it durable and gives it its name.
    pub(super) async fn finish(self) -> Result<(), BlobError> {
        blocking(move || lock(&self.0).finish()).await
    }
}

struct Partial {
    store: Arc<BlobStore>,
    file: File,
    path: PathBuf,
    digest: Digest,
    size: Option<u64>,
    written: u64,
    check: Check,
    _permit: OwnedSemaphorePermit,
}

impl Partial {
    fn write(&mut self, bytes: &[u8]) -> Result<(), BlobError> {
        let size = bytes.len() as u64;
        self.written = self.written.saturating_add(size);
        if self.written > self.size.unwrap_or(limits::BLOB_BYTES) {
            return Err(BlobError::Damaged(self.digest));
        }
        if self.size.is_none() {
            self.store.check_room(size)?;
        }
        self.check.update(bytes);
        match self.file.write_all(bytes) {
            Err(e) if e.kind() == io::ErrorKind::StorageFull => Err(BlobError::Full { size }),
            written => written.map_err(disk("write a blob")),
        }
    }

    fn finish(&self) -> Result<(), BlobError> {
        if self.size.is_some_and(|size| size != self.written) || !self.check.is_of(self.digest) {
            return Err(BlobError::Damaged(self.digest));
        }
        self.file.sync_all().map_err(disk("flush a blob"))?;
        let _ages = lock(&self.store.ages);
        fs::rename(&self.path, self.store.path(self.digest)).map_err(disk("name a blob"))?;
        lock(&self.store.sums).insert(self.digest, self.check.sum);
        let flushed = File::open(&self.store.blobs).and_then(|folder| folder.sync_all());
        flushed.map_err(disk("flush the blob folder"))
    }
}

impl Drop for Partial {
    fn drop(&mut self) {
        // After `finish` there is nothing at the path; what stays after an error goes at the next start.
        let _ = fs::remove_file(&self.path);
    }
}

/// A blob that is read in chunks. Read from its start, it is checked, and one that rotted on disk is removed, so that
/// the next reader's manager takes a good one from a peer.
struct BlobReader {
    store: Arc<BlobStore>,
    digest: Digest,
    file: File,
    check: Option<Check>,
}

impl BlobReader {
    fn open(store: Arc<BlobStore>, digest: Digest, offset: u64) -> Result<Self, BlobError> {
        let mut file = match File::open(store.path(digest)) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Err(BlobError::Absent(digest)),
            file => file.map_err(disk("open a blob"))?,
        };
        if offset > file.metadata().map_err(disk("read a blob's size"))?.len() {
            return Err(BlobError::Offset(digest));
        }
        file.seek(SeekFrom::Start(offset)).map_err(disk("seek"))?;
        let check = (offset == 0).then(|| Check {
            known: lock(&store.sums).get(&digest).copied(),
            ..Check::default()
        });
        Ok(Self {
            store,
            digest,
            file,
            check,
        })
    }

    /// The next bytes, and the reader of the rest; nothing at the end.
    fn next_chunk(mut self) -> Result<Option<(Vec<u8>, Self)>, BlobError> {
        let mut chunk = vec![0; limits::CHUNK_BYTES];
        let read = self.file.read(&mut chunk).map_err(disk("read a blob"))?;
        chunk.truncate(read);
        self.check.iter_mut().for_each(|check| check.update(&chunk));
        if read > 0 {
            return Ok(Some((chunk, self)));
        }
        let Some(check) = self.check else { return Ok(None) };
        if !check.is_of(self.digest) {
            // If it cannot be removed, the next reader tries again.
            let _ = fs::remove_file(self.store.path(self.digest));
            lock(&self.store.sums).remove(&self.digest);
            return Err(BlobError::Damaged(self.digest));
        }
        lock(&self.store.sums).insert(self.digest, check.sum);
        Ok(None)
    }
}
