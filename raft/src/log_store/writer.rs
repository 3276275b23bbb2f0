//! The queue of pending log changes, and the writer that flushes them.
//!
//! A change is visible in the view immediately. A flush takes the changes that are not in a frame yet, writes
//! them without holding the queue lock, and then wakes the callers that wait for them. Changes that arrive in
//! the meantime share the next flush (group commit). Flushes run one at a time and in order, and none runs
//! after one has failed.

use std::collections::VecDeque;
use std::io;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::thread::JoinHandle;

use bulkhead_platform::metrics::latency_histogram;
use bulkhead_platform::sync::lock;
use bulkhead_proto::wire::LogRecord;
use futures::executor::block_on;
use openraft::storage::IOFlushed;
use openraft::type_config::TypeConfigExt as _;
use prometheus_client::metrics::histogram::Histogram;
use prost::Message as _;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::disk::LogDiskWriter;
use super::files::SpareLogSegments;
use super::view::{
    InMemoryLogView, LogCheckpoint, LogFrameLocation, LogReadByteLimit, entry_size, index_after,
};
use super::{Delay, DurableLogPosition, FlushMode, LogStore, WriteError};
use crate::encoding::{MalformedRaftMessageError, from_entry, from_id, from_vote, to_entry};
use crate::encryption::{EncryptedFrame, RaftStoreFileKind};
use crate::type_config::{Entry, LogId, TypeConfig};
use bulkhead_proto::mutants::{Bug, is_injected};

/// Size in bytes at which the writer stops adding Raft log entries to one disk write. A larger size would
/// lengthen the slowest flush in proportion. Half this size would reduce throughput only with about a
/// thousand concurrent writers.
const MAX_BATCH_BYTES: usize = 1 << 20;
/// Backpressure threshold: `append` waits while the entries in memory exceed the cache size by more than
/// this.
const MAX_QUEUED_BYTES: usize = 8 << 20;
/// Capacity of the job queue of the thread that preallocates and deletes log segment files. It needs one job
/// to preallocate and a few to delete.
const MAX_QUEUED_JOBS: usize = 16;

/// The in-memory view of the log, and the changes that have not been written to a frame yet.
pub(super) struct LogWriteQueue {
    pub(super) view: InMemoryLogView,
    /// The last log entry that has been included in a disk write and has not been truncated since.
    written: Option<LogId>,
    /// Whether the log's state changed since the last write to disk.
    changed: bool,
    /// Flush callbacks, each with the index up to which the log must be durable first. The indexes never
    /// decrease.
    waiting: VecDeque<(u64, IOFlushed<TypeConfig>)>,
    failed: Option<WriteError>,
    closing: bool,
    cache_bytes: usize,
}

impl LogWriteQueue {
    pub(super) fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        self.view.truncate_after(last)?;
        let kept = if is_injected(Bug::TruncatesOneTooFew) {
            last.map(|last| LogId::new(*last.committed_leader_id(), last.index + 1))
        } else {
            last
        };
        if index_after(self.written) > index_after(kept) && !is_injected(Bug::ForgetsTruncation) {
            self.written = kept;
        }
        // A callback that waits for a truncated entry now waits for the new end of the log.
        for (end, _) in &mut self.waiting {
            *end = (*end).min(index_after(last));
        }
        Ok(())
    }

    pub(super) fn append(&mut self, entry: Entry) -> io::Result<()> {
        if entry_size(&entry) > 2 * MAX_BATCH_BYTES {
            let message = format!("entry {} exceeds the maximum frame size", entry.log_id.index);
            return Err(io::Error::new(io::ErrorKind::InvalidInput, message));
        }
        self.view.append(entry)
    }

    pub(super) fn set_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        self.changed = true;
        self.view.set_committed(committed)
    }

    pub(super) fn purge(&mut self, upto: LogId) {
        let upto = if is_injected(Bug::PurgesAboveSnapshot) {
            self.view.now.last.unwrap_or(upto)
        } else {
            upto
        };
        self.changed = true;
        self.view.purge(upto);
        if index_after(self.written) <= upto.index {
            self.written = Some(upto);
        }
    }

    /// Registers a callback that fires once the current contents of the log are durable.
    pub(super) fn wait(&mut self, flushed: IOFlushed<TypeConfig>) {
        self.changed = true;
        if is_injected(Bug::AcknowledgesBeforeFlush) {
            flushed.io_completed(Ok(()));
        } else {
            self.waiting.push_back((index_after(self.view.now.last), flushed));
        }
    }

    /// Returns whether the Raft log needs a flush. Changes that no caller waits for are deferred to the next
    /// write.
    fn has_work(&self) -> bool {
        let urgent = self.closing || is_injected(Bug::AcknowledgesBeforeFlush);
        self.failed.is_none() && (!self.waiting.is_empty() || (self.changed && urgent))
    }

    /// Returns the next batch of Raft log changes to write, and the callbacks to invoke once it is flushed.
    fn take(&mut self) -> Option<(LogRecord, Vec<IOFlushed<TypeConfig>>)> {
        if !self.has_work() {
            return None;
        }
        let (now, previous) = (self.view.now, self.written);
        let entries = self.view.cached(index_after(previous), MAX_BATCH_BYTES);
        let mut last = previous;
        let entries = entries.inspect(|entry| last = Some(entry.log_id));
        let entries = entries.map(from_entry).collect();
        self.written = last;
        self.changed = index_after(last) < index_after(now.last);
        // The committed entry must exist after a restart, but this frame may not hold all pending entries.
        let committed = if self.changed {
            now.committed.min(last)
        } else {
            now.committed
        };
        let record = LogRecord {
            vote: now.vote.as_ref().and_then(from_vote),
            previous: previous.map(from_id),
            entries,
            committed: committed.map(from_id),
            purged: now.purged.map(from_id),
        };
        let completed = self.waiting.partition_point(|(end, _)| *end <= index_after(last));
        let completed = self.waiting.drain(..completed).map(|(_, flushed)| flushed);
        Some((record, completed.collect()))
    }

    /// Rejects all further writes, and returns the pending callbacks.
    fn fail(&mut self, error: &WriteError) -> Vec<IOFlushed<TypeConfig>> {
        self.failed = Some(error.clone());
        self.waiting.drain(..).map(|(_, flushed)| flushed).collect()
    }
}

/// State shared by the log store's handles and its writer.
pub(super) struct SharedLogState {
    queue: Mutex<LogWriteQueue>,
    disk: Mutex<LogDiskWriter>,
    spares: Arc<SpareLogSegments>,
    /// The notification that wakes the log writer when it has work to do.
    work: Arc<Notify>,
    /// Wakes callers that wait for space in the queue.
    space_available: Notify,
    inline: bool,
    fsync_duration: Histogram,
    /// The channel to a background thread that preallocates and deletes log segment files, so that flushes do
    /// not wait for that work. If `None`, the flushing thread does the work itself.
    helper: Mutex<Option<SyncSender<SegmentFileJob>>>,
}

/// Background work on unused log segment files, such as preallocating or deleting one.
type SegmentFileJob = Box<dyn FnOnce(&SpareLogSegments) -> io::Result<()> + Send>;

/// Runs a background job on log segment files, and logs a failure. A failure is harmless: the writer creates
/// a segment itself if none is preallocated, and the next startup removes leftover files.
fn run_job(spares: &SpareLogSegments, job: SegmentFileJob) {
    if let Err(error) = job(spares) {
        tracing::warn!(%error, "failed to preallocate or delete an unused Raft log file; the Raft log itself is not affected");
    }
}

impl LogStore {
    /// Returns the current log state, including changes that are not durable yet.
    pub(crate) fn checkpoint(&self) -> LogCheckpoint {
        lock(&self.shared().queue).view.now
    }

    /// Returns a handle that tracks the durable state of the log.
    pub(crate) fn durable(&self) -> DurableLogPosition {
        lock(&self.shared().disk).durable.clone()
    }

    /// Returns the histogram of the time that each flush takes, in seconds.
    pub(crate) fn fsync_duration(&self) -> Histogram {
        self.shared().fsync_duration.clone()
    }

    /// Waits until the current contents of the log are durable.
    pub(super) async fn flushed(&self) -> io::Result<()> {
        let (sender, flushed) = TypeConfig::oneshot();
        self.shared().queue()?.wait(IOFlushed::signal(sender));
        self.shared().trigger_flush();
        let closed = |_| io::Error::other("the log store was closed");
        flushed.await.map_err(closed)?
    }

    /// Starts a new log segment file that is encrypted with the current key, and returns its number. Also
    /// re-encrypts the store's header. Blocks for a few flushes.
    ///
    /// # Errors
    /// Fails if a write fails. The store then rejects all further writes.
    pub(crate) fn start_new_segment(&self) -> io::Result<u64> {
        drop(self.shared().queue()?);
        let started = lock(&self.shared().disk).begin_rekeyed_segment();
        started.map_err(|error| {
            let waiting = lock(&self.shared().queue).fail(&error);
            notify_flushed(waiting, || Err(error.io()));
            error.io()
        })
    }

    /// Flushes deferred changes, and returns the number of the oldest segment in use.
    ///
    /// # Errors
    /// Fails if a write fails. The store then rejects all further writes.
    pub(crate) async fn oldest_segment(&self) -> io::Result<u64> {
        self.flushed().await?;
        let disk = lock(&self.shared().disk);
        Ok(disk.tail.segments.front().map_or(0, |held| held.name))
    }

    /// Removes all used and unused log segment files that are older than segment `first`, and returns whether
    /// there were any. Call this only once [`LogStore::oldest_segment`] is at least `first`. Blocks.
    ///
    /// # Errors
    /// Returns any I/O error.
    pub(crate) fn remove_older(&self, first: u64) -> io::Result<bool> {
        self.shared().spares.remove_older(first)
    }

    /// Waits until the write backlog is below the backpressure threshold.
    pub(super) async fn wait_for_capacity(&self) {
        loop {
            let freed = self.shared().space_available.notified();
            {
                let queue = lock(&self.shared().queue);
                let has_capacity = queue.view.cache_bytes <= queue.cache_bytes + MAX_QUEUED_BYTES;
                if has_capacity || self.shared().inline || queue.failed.is_some() {
                    return;
                }
            }
            freed.await;
        }
    }

    /// Reads the live entries from `start` up to `end`, and stops after approximately `bytes` bytes.
    pub(crate) fn read(&self, start: u64, end: u64, bytes: usize) -> io::Result<Vec<Entry>> {
        let mut entries: Vec<Entry> = Vec::new();
        let mut budget = LogReadByteLimit(bytes);
        let mut at = start;
        loop {
            let queue = lock(&self.shared().queue);
            let (from, to) = queue.view.clip(at, end);
            if from >= to || budget.0 == 0 {
                return Ok(entries);
            }
            if from != at {
                entries.clear(); // purged concurrently, including the entries read so far
            }
            let Some(frame) = queue.view.on_disk(from) else {
                let newest = queue.view.cached(from, budget.0);
                let newest = newest.take_while(|entry| entry.log_id.index < to);
                entries.extend(newest.cloned());
                return if entries.iter().any(|entry| entry.log_id.index == from) {
                    Ok(entries)
                } else {
                    Err(corruption_error(format_args!(
                        "entry {from} is neither in memory nor on disk"
                    )))
                };
            };
            drop(queue);
            let live = from..to.min(frame.end);
            let frame_entries = self.read_frame(&frame).map(|frame_entries| {
                let frame_entries = frame_entries.into_iter();
                let frame_entries = frame_entries.filter(|entry| live.contains(&entry.log_id.index));
                frame_entries
                    .take_while(|entry| budget.take(entry))
                    .collect::<Vec<_>>()
            });
            match frame_entries {
                Ok(frame_entries)
                    if frame_entries
                        .first()
                        .is_some_and(|first| first.log_id.index == from) =>
                {
                    at = from + frame_entries.len() as u64;
                    entries.extend(frame_entries);
                }
                // The segment may have been purged and reused since the lock was released.
                _ if lock(&self.shared().queue).view.clip(from, to).0 > from => at = from,
                Ok(_) => return Err(corruption_error(format_args!("{frame}: entry {from} is missing"))),
                Err(error) => return Err(error),
            }
        }
    }

    fn read_frame(&self, at: &LogFrameLocation) -> io::Result<Vec<Entry>> {
        let mut bytes = vec![0; at.bytes];
        at.file.read_exact_at(&mut bytes, at.offset)?;
        let sealing = &self.shared().spares.store.sealing;
        let opened =
            EncryptedFrame::read(RaftStoreFileKind::Log, &bytes).and_then(|frame| sealing.open(&frame));
        let content = opened.map_err(|error| corruption_error(format_args!("{at}: {error}")))?;
        let read = LogRecord::decode(&**content).map_err(MalformedRaftMessageError::from);
        let read = read.and_then(|record| record.entries.into_iter().map(to_entry).collect());
        read.map_err(|error| corruption_error(format_args!("{at}: {error}")))
    }
}

impl SharedLogState {
    /// Locks the queue of pending log writes, or returns the error of an earlier failed write.
    pub(super) fn queue(&self) -> io::Result<MutexGuard<'_, LogWriteQueue>> {
        let queue = lock(&self.queue);
        match &queue.failed {
            None => Ok(queue),
            Some(failed) => Err(failed.io()),
        }
    }

    pub(super) fn trigger_flush(&self) {
        if self.inline {
            while self.flush() {}
        } else {
            self.work.notify_one();
        }
    }

    /// Writes one batch of Raft log changes to disk, and notifies the callers that wait for it. Returns
    /// `false` if there was nothing to write.
    fn flush(&self) -> bool {
        let Some((record, mut waiting)) = lock(&self.queue).take() else {
            return false;
        };
        let mut disk = lock(&self.disk);
        let started = Instant::now();
        let written = disk.write(&record);
        self.fsync_duration.observe(started.elapsed().as_secs_f64());
        let spare_for = disk.wants_spare().then_some(disk.tail.next.number);
        drop(disk);
        let mut queue = lock(&self.queue);
        let (result, retired) = match written {
            Ok((frame, retired)) => {
                queue.view.written(frame);
                let (bytes, unwritten) = (queue.cache_bytes, index_after(queue.written));
                queue.view.shrink(bytes, unwritten);
                (Ok(()), retired)
            }
            Err(_) if is_injected(Bug::IgnoresFailedFlush) => (Ok(()), Vec::new()),
            Err(error) => {
                waiting.extend(queue.fail(&error));
                (Err(error), Vec::new())
            }
        };
        drop(queue);
        self.space_available.notify_waiters();
        notify_flushed(waiting, || result.as_ref().map_err(WriteError::io).copied());
        if let Some(number) = spare_for {
            self.run_in_background(Box::new(move |spares| spares.prepare(number)));
        }
        if !retired.is_empty() {
            self.run_in_background(Box::new(move |spares| spares.retire(&retired)));
        }
        true
    }

    fn run_in_background(&self, job: SegmentFileJob) {
        let is_closing = lock(&self.queue).closing;
        match &*lock(&self.helper) {
            // A full queue means that the disk is far behind. The next startup removes leftover segments.
            Some(jobs) => drop(jobs.try_send(job)),
            // During shutdown, skip work that the next startup does anyway.
            None if is_closing => {}
            None => run_job(&self.spares, job),
        }
    }
}

fn notify_flushed(waiting: Vec<IOFlushed<TypeConfig>>, result: impl Fn() -> io::Result<()>) {
    for flushed in waiting {
        flushed.io_completed(result());
    }
}

fn corruption_error(what: std::fmt::Arguments<'_>) -> io::Error {
    let message = format!(
        "the store is corrupt: {what}; after a restart, this manager asks the other managers to readmit it"
    );
    io::Error::new(io::ErrorKind::InvalidData, message)
}

/// A guard that stops the Raft log's writer when the last handle is dropped.
pub(super) struct LogWriterShutdownGuard {
    pub(super) shared: Arc<SharedLogState>,
    threads: Vec<JoinHandle<()>>,
    task: Option<tokio::task::JoinHandle<()>>,
}

impl LogWriterShutdownGuard {
    /// Starts the writer that flushes the Raft log to disk.
    ///
    /// # Errors
    /// Fails if a thread cannot be spawned.
    pub(super) fn start(disk: LogDiskWriter, view: InMemoryLogView) -> io::Result<Self> {
        let (spares, options) = (disk.spares.clone(), disk.store.log.clone());
        let mut threads = Vec::new();
        let mut helper = None;
        if matches!(options.flushing, FlushMode::Thread) {
            let (jobs, queue) = sync_channel::<SegmentFileJob>(MAX_QUEUED_JOBS);
            let spares = spares.clone();
            let thread = std::thread::Builder::new().name("log-segments".to_owned());
            threads.push(thread.spawn(move || queue.iter().for_each(|job| run_job(&spares, job)))?);
            helper = Some(jobs);
        }
        let shared = Arc::new(SharedLogState {
            disk: Mutex::new(disk),
            queue: Mutex::new(LogWriteQueue {
                written: view.now.last,
                view,
                changed: false,
                waiting: VecDeque::new(),
                failed: None,
                closing: false,
                cache_bytes: options.cache_bytes,
            }),
            spares,
            work: Arc::default(),
            space_available: Notify::new(),
            inline: matches!(options.flushing, FlushMode::Inline),
            fsync_duration: latency_histogram(),
            helper: Mutex::new(helper),
        });
        let (weak, work) = (Arc::downgrade(&shared), shared.work.clone());
        let mut task = None;
        match options.flushing {
            FlushMode::Inline => {}
            FlushMode::Thread => {
                let thread = std::thread::Builder::new().name("log-writer".to_owned());
                threads.push(thread.spawn(move || block_on(run(weak, work, None)))?);
            }
            FlushMode::Delayed(delay) => task = Some(crate::runtime::spawn(run(weak, work, Some(delay)))),
        }
        Ok(Self {
            shared,
            threads,
            task,
        })
    }
}

impl Drop for LogWriterShutdownGuard {
    fn drop(&mut self) {
        if let Some(task) = &self.task {
            task.abort(); // in a simulation, dropping the store models a crash
        }
        if self.threads.is_empty() {
            return;
        }
        lock(&self.shared.queue).closing = true;
        self.shared.work.notify_one();
        *lock(&self.shared.helper) = None; // the helper exits after it finishes the queued jobs
        // Both threads exit before `shared` releases the directory lock.
        for thread in self.threads.drain(..) {
            let _ = thread.join(); // the thread has already reported any panic
        }
        // After a clean shutdown the watermark is exact, so recovery does not have to guess.
        if let Err(error) = lock(&self.shared.disk).mark.sync() {
            tracing::warn!(%error, "failed to flush the file that records the last acknowledged Raft log write");
        }
    }
}

/// Flushes pending changes until the Raft store is closed.
async fn run(shared: Weak<SharedLogState>, work: Arc<Notify>, delay: Option<Arc<Delay>>) {
    loop {
        work.notified().await;
        loop {
            if let Some(delay) = &delay {
                delay().await;
            }
            let Some(shared) = shared.upgrade() else { return };
            if shared.flush() {
                continue;
            }
            if lock(&shared.queue).closing {
                return;
            }
            break;
        }
    }
}
