//! The queue of changes that wait to be written, and the writer that flushes them.
//!
//! A change shows in the view at once. A flush takes the changes that are in no frame yet, writes them without holding the lock,
//! and then wakes the callers that wait for them; changes that arrive meanwhile share the next flush. Flushes run one at a time
//! and in order, so after one has failed no other runs.

use std::collections::VecDeque;
use std::io;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::thread::JoinHandle;

use bulkhead_proto::wire::LogRecord;
use futures::executor::block_on;
use openraft::storage::IOFlushed;
use openraft::type_config::TypeConfigExt as _;
use prost::Message as _;
use tokio::sync::Notify;

use super::disk::Disk;
use super::files::Spares;
use super::view::{Budget, Checkpoint, FrameRef, View, after, weight};
use super::{Delay, Durable, Flushing, LogStore, WriteError};
use crate::encoding::{Malformed, from_entry, from_id, from_vote, to_entry};
use crate::encryption::{Frame, Part};
use crate::lock;
use crate::type_config::{Entry, LogId, TypeConfig};
use bulkhead_proto::planted::{Bug, planted};

/// A frame takes no more entries past this many bytes. Doubling it doubles the longest flush; halving it costs
/// throughput only where a thousand clients write at once.
const BATCH_BYTES: usize = 1 << 20;
/// `append` waits while about so much more than this is in memory than stays there.
const QUEUE_BYTES: usize = 8 << 20;
/// Jobs that may wait for the helper thread: one for a spare, a few retirements.
const JOBS: usize = 16;

/// The view, and what of it no frame tells yet.
pub(super) struct Queue {
    pub(super) view: View,
    /// The last entry that a frame holds, of those that the log still has.
    written: Option<LogId>,
    /// Whether something changed since the last frame.
    changed: bool,
    /// Who waits, and up to which index the log must be on disk for them. It never falls from one to the next.
    waiting: VecDeque<(u64, IOFlushed<TypeConfig>)>,
    failed: Option<WriteError>,
    closing: bool,
    cache_bytes: usize,
}

impl Queue {
    pub(super) fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        self.view.truncate_after(last)?;
        let kept = match planted(Bug::TruncatesOneTooFew) {
            true => last.map(|last| LogId::new(*last.committed_leader_id(), last.index + 1)),
            false => last,
        };
        if after(self.written) > after(kept) && !planted(Bug::ForgetsTruncation) {
            self.written = kept;
        }
        // Who waits for an entry that is gone waits for its end.
        for (end, _) in &mut self.waiting {
            *end = (*end).min(after(last));
        }
        Ok(())
    }

    pub(super) fn append(&mut self, entry: Entry) -> io::Result<()> {
        if weight(&entry) > 2 * BATCH_BYTES {
            let why = format!("entry {} is larger than any frame", entry.log_id.index);
            return Err(io::Error::new(io::ErrorKind::InvalidInput, why));
        }
        self.view.append(entry)
    }

    pub(super) fn set_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        self.changed = true;
        self.view.set_committed(committed)
    }

    pub(super) fn purge(&mut self, upto: LogId) {
        let upto = match planted(Bug::PurgesAboveSnapshot) {
            true => self.view.now.last.unwrap_or(upto),
            false => upto,
        };
        self.changed = true;
        self.view.purge(upto);
        if after(self.written) <= upto.index {
            self.written = Some(upto);
        }
    }

    /// Waits until the log is on disk as it stands now.
    pub(super) fn wait(&mut self, flushed: IOFlushed<TypeConfig>) {
        self.changed = true;
        match planted(Bug::AcknowledgesBeforeFlush) {
            true => flushed.io_completed(Ok(())),
            false => self.waiting.push_back((after(self.view.now.last), flushed)),
        }
    }

    /// What nobody waits for rides in the next frame.
    fn has_work(&self) -> bool {
        let urgent = self.closing || planted(Bug::AcknowledgesBeforeFlush);
        self.failed.is_none() && (!self.waiting.is_empty() || (self.changed && urgent))
    }

    /// The next frame's record, and who waits for it.
    fn take(&mut self) -> Option<(LogRecord, Vec<IOFlushed<TypeConfig>>)> {
        if !self.has_work() {
            return None;
        }
        let (now, previous) = (self.view.now, self.written);
        let entries = self.view.cached(after(previous), BATCH_BYTES);
        let mut last = previous;
        let entries = entries.inspect(|entry| last = Some(entry.log_id));
        let entries = entries.map(from_entry).collect();
        self.written = last;
        self.changed = after(last) < after(now.last);
        // What is committed must be there at the next start; of the entries there may be more than this frame takes.
        let committed = match self.changed {
            true => now.committed.min(last),
            false => now.committed,
        };
        let record = LogRecord {
            vote: now.vote.as_ref().and_then(from_vote),
            previous: previous.map(from_id),
            entries,
            committed: committed.map(from_id),
            purged: now.purged.map(from_id),
        };
        let told = self.waiting.partition_point(|(end, _)| *end <= after(last));
        let told = self.waiting.drain(..told).map(|(_, flushed)| flushed);
        Some((record, told.collect()))
    }

    /// Takes nothing more; gives who waited.
    fn fail(&mut self, error: &WriteError) -> Vec<IOFlushed<TypeConfig>> {
        self.failed = Some(error.clone());
        self.waiting.drain(..).map(|(_, flushed)| flushed).collect()
    }
}

/// What the store's handles and its writer share.
pub(super) struct Shared {
    queue: Mutex<Queue>,
    disk: Mutex<Disk>,
    spares: Arc<Spares>,
    /// Wakes the writer.
    work: Arc<Notify>,
    /// Wakes who waits for room in the queue.
    room: Notify,
    inline: bool,
    /// The thread that makes spares and lets go of segments, so that no flush waits for it. Without one, the flush does it.
    helper: Mutex<Option<SyncSender<Job>>>,
}

/// Work on the segments that are in no use.
type Job = Box<dyn FnOnce(&Spares) -> io::Result<()> + Send>;

/// A job that fails costs time or space only: a rotation makes its own segment, the next start lets go.
fn work_on(spares: &Spares, job: Job) {
    if let Err(error) = job(spares) {
        tracing::warn!(%error, "a log segment could not be prepared or removed");
    }
}

impl LogStore {
    /// How the log stands, on disk or on its way there.
    pub(crate) fn now(&self) -> Checkpoint {
        lock(&self.shared().queue).view.now
    }

    /// What of it is durable, from now on.
    pub(crate) fn durable(&self) -> Durable {
        lock(&self.shared().disk).durable.clone()
    }

    /// Waits until the log is durable as it stands now.
    pub(super) async fn flushed(&self) -> io::Result<()> {
        let (sender, flushed) = TypeConfig::oneshot();
        self.shared().queue()?.wait(IOFlushed::signal(sender));
        self.shared().kick();
        let closed = |_| io::Error::other("the log store was closed");
        flushed.await.map_err(closed)?
    }

    /// Writes under the present data key from now on, header included, in a segment of its own; its number. Blocks for a
    /// few flushes.
    ///
    /// # Errors
    /// A write failed: nothing more is accepted.
    pub(crate) fn begin_anew(&self) -> io::Result<u64> {
        drop(self.shared().queue()?);
        let begun = lock(&self.shared().disk).begin_anew();
        begun.map_err(|error| {
            let waiting = lock(&self.shared().queue).fail(&error);
            tell(waiting, || Err(error.io()));
            error.io()
        })
    }

    /// Makes durable what waits for company, and says which segment is the oldest in use.
    ///
    /// # Errors
    /// A write failed: nothing more is accepted.
    pub(crate) async fn oldest(&self) -> io::Result<u64> {
        self.flushed().await?;
        let disk = lock(&self.shared().disk);
        Ok(disk.tail.held.front().map_or(0, |held| held.name))
    }

    /// Removes every file of the log that is older than this segment, those that wait for their next use too; whether there
    /// was one. Call it once [`LogStore::oldest`] is no older. Blocks.
    ///
    /// # Errors
    /// The disk's own.
    pub(crate) fn remove_older(&self, first: u64) -> io::Result<bool> {
        self.shared().spares.remove_older(first)
    }

    /// Waits until the writer has caught up enough.
    pub(super) async fn room(&self) {
        loop {
            let freed = self.shared().room.notified();
            {
                let queue = lock(&self.shared().queue);
                let few = queue.view.cache_bytes <= queue.cache_bytes + QUEUE_BYTES;
                if few || self.shared().inline || queue.failed.is_some() {
                    return;
                }
            }
            freed.await;
        }
    }

    /// Live entries of a range, from its start; stops after about so many bytes.
    pub(crate) fn read(&self, start: u64, end: u64, bytes: usize) -> io::Result<Vec<Entry>> {
        let mut entries: Vec<Entry> = Vec::new();
        let mut budget = Budget(bytes);
        let mut at = start;
        loop {
            let queue = lock(&self.shared().queue);
            let (from, to) = queue.view.clip(at, end);
            if from >= to || budget.0 == 0 {
                return Ok(entries);
            }
            if from != at {
                entries.clear(); // purged meanwhile: what was read so far is gone too
            }
            let Some(frame) = queue.view.on_disk(from) else {
                let newest = queue.view.cached(from, budget.0);
                let newest = newest.take_while(|entry| entry.log_id.index < to);
                entries.extend(newest.cloned());
                return match entries.iter().any(|entry| entry.log_id.index == from) {
                    true => Ok(entries),
                    false => Err(damaged(format_args!(
                        "entry {from} is neither in memory nor on disk"
                    ))),
                };
            };
            drop(queue);
            let live = from..to.min(frame.end);
            let held = self.read_frame(&frame).map(|held| {
                let held = held.into_iter();
                let held = held.filter(|entry| live.contains(&entry.log_id.index));
                held.take_while(|entry| budget.take(entry)).collect::<Vec<_>>()
            });
            match held {
                Ok(held) if held.first().is_some_and(|first| first.log_id.index == from) => {
                    at = from + held.len() as u64;
                    entries.extend(held);
                }
                // The segment may have been purged and used again since the lock was let go.
                _ if lock(&self.shared().queue).view.clip(from, to).0 > from => at = from,
                Ok(_) => return Err(damaged(format_args!("{frame}: entry {from} is missing"))),
                Err(error) => return Err(error),
            }
        }
    }

    fn read_frame(&self, at: &FrameRef) -> io::Result<Vec<Entry>> {
        let mut bytes = vec![0; at.bytes];
        at.file.read_exact_at(&mut bytes, at.offset)?;
        let sealing = &self.shared().spares.store.sealing;
        let opened = Frame::read(Part::Log, &bytes).and_then(|frame| sealing.open(&frame));
        let content = opened.map_err(|error| damaged(format_args!("{at}: {error}")))?;
        let read = LogRecord::decode(&**content).map_err(Malformed::from);
        let read = read.and_then(|record| record.entries.into_iter().map(to_entry).collect());
        read.map_err(|error| damaged(format_args!("{at}: {error}")))
    }
}

impl Shared {
    /// The queue, unless a write failed.
    pub(super) fn queue(&self) -> io::Result<MutexGuard<'_, Queue>> {
        let queue = lock(&self.queue);
        match &queue.failed {
            None => Ok(queue),
            Some(failed) => Err(failed.io()),
        }
    }

    pub(super) fn kick(&self) {
        if self.inline {
            while self.flush() {}
        } else {
            self.work.notify_one();
        }
    }

    /// Writes a frame and tells who waits for it; false where there was nothing to write.
    fn flush(&self) -> bool {
        let Some((record, mut waiting)) = lock(&self.queue).take() else {
            return false;
        };
        let mut disk = lock(&self.disk);
        let written = disk.write(&record);
        let spare_for = disk.wants_spare().then_some(disk.tail.next.number);
        drop(disk);
        let mut queue = lock(&self.queue);
        let (result, retired) = match written {
            Ok((frame, retired)) => {
                queue.view.written(frame);
                let (bytes, unwritten) = (queue.cache_bytes, after(queue.written));
                queue.view.shrink(bytes, unwritten);
                (Ok(()), retired)
            }
            Err(_) if planted(Bug::IgnoresFailedFlush) => (Ok(()), Vec::new()),
            Err(error) => {
                waiting.extend(queue.fail(&error));
                (Err(error), Vec::new())
            }
        };
        drop(queue);
        self.room.notify_waiters();
        tell(waiting, || result.as_ref().map_err(WriteError::io).copied());
        if let Some(number) = spare_for {
            self.beside(Box::new(move |spares| spares.prepare(number)));
        }
        if !retired.is_empty() {
            self.beside(Box::new(move |spares| spares.retire(&retired)));
        }
        true
    }

    fn beside(&self, job: Job) {
        let is_closing = lock(&self.queue).closing;
        match &*lock(&self.helper) {
            // A full queue means that the disk is far behind; the next start lets go of what stays.
            Some(jobs) => drop(jobs.try_send(job)),
            // Who closes the store waits for nothing that the next start does as well.
            None if is_closing => {}
            None => work_on(&self.spares, job),
        }
    }
}

fn tell(waiting: Vec<IOFlushed<TypeConfig>>, result: impl Fn() -> io::Result<()>) {
    for flushed in waiting {
        flushed.io_completed(result());
    }
}

fn damaged(what: std::fmt::Arguments<'_>) -> io::Error {
    let why =
        format!("the store is damaged: {what}; started again, this manager asks the others to take it back");
    io::Error::new(io::ErrorKind::InvalidData, why)
}

/// Owns the writer: ends it when the last handle goes.
pub(super) struct Guard {
    pub(super) shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
    task: Option<tokio::task::JoinHandle<()>>,
}

impl Guard {
    /// Starts the writer.
    ///
    /// # Errors
    /// The system refused a thread.
    pub(super) fn start(disk: Disk, view: View) -> io::Result<Self> {
        let (spares, options) = (disk.spares.clone(), disk.store.log.clone());
        let mut threads = Vec::new();
        let mut helper = None;
        if matches!(options.flushing, Flushing::Thread) {
            let (jobs, queue) = sync_channel::<Job>(JOBS);
            let spares = spares.clone();
            let thread = std::thread::Builder::new().name("log-segments".to_owned());
            threads.push(thread.spawn(move || queue.iter().for_each(|job| work_on(&spares, job)))?);
            helper = Some(jobs);
        }
        let shared = Arc::new(Shared {
            disk: Mutex::new(disk),
            queue: Mutex::new(Queue {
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
            room: Notify::new(),
            inline: matches!(options.flushing, Flushing::Inline),
            helper: Mutex::new(helper),
        });
        let (weak, work) = (Arc::downgrade(&shared), shared.work.clone());
        let mut task = None;
        match options.flushing {
            Flushing::Inline => {}
            Flushing::Thread => {
                let thread = std::thread::Builder::new().name("log-writer".to_owned());
                threads.push(thread.spawn(move || block_on(run(weak, work, None)))?);
            }
            Flushing::Delayed(delay) => task = Some(crate::runtime::spawn(run(weak, work, Some(delay)))),
        }
        Ok(Self {
            shared,
            threads,
            task,
        })
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        if let Some(task) = &self.task {
            task.abort(); // a simulation's end is a crash
        }
        if self.threads.is_empty() {
            return;
        }
        lock(&self.shared.queue).closing = true;
        self.shared.work.notify_one();
        *lock(&self.shared.helper) = None; // ends the helper once it has done what it was given
        // Both end before the folder's lock is let go of, which `shared` holds.
        for thread in self.threads.drain(..) {
            let _ = thread.join(); // a panic there was reported by the thread itself
        }
        // After a clean end nothing is left to guess.
        if let Err(error) = lock(&self.shared.disk).mark.sync() {
            tracing::warn!(%error, "the log's mark could not be flushed");
        }
    }
}

/// Writes whenever there is something to write, until the store is closed.
async fn run(shared: Weak<Shared>, work: Arc<Notify>, delay: Option<Arc<Delay>>) {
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
