//! Measures the resources that the tasks, their volumes and the host use, and keeps an hour of history.
//!
//! The launcher reads the tasks' cgroups. The monitor asks it once per point of the history, and more often only while
//! someone reads the results.

mod host;
mod series;
mod store;
mod volumes;

pub(crate) use store::UsageStore;

use crate::agent::TaskInventory;
use bulkhead_launcher_client::LauncherClient;
use bulkhead_platform::environment::Clock;
use bulkhead_platform::sync::lock;
use bulkhead_proto::usage::{HISTORY_INTERVAL_MS, history_time};
use series::SampleTime;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep_until};

/// The shortest interval at which readers get new samples. This limits the cost of any number of readers.
const MIN_REFRESH_INTERVAL: Duration = Duration::from_secs(2);
/// The interval at which readers get new samples, for each running task. Measuring a task takes about 0.1 ms.
const REFRESH_INTERVAL_PER_TASK: Duration = Duration::from_millis(40);

/// The channel on which a reader learns that the store is up to date, or why it is not.
type RefreshReply = oneshot::Sender<Result<(), String>>;

/// The component that takes the samples.
#[derive(Debug)]
pub(crate) struct UsageMonitor {
    runtime: LauncherClient,
    clock: Arc<dyn Clock>,
    /// The worker's data directory, whose file system is measured.
    data: PathBuf,
    store: Arc<Mutex<UsageStore>>,
    refreshes: mpsc::Receiver<RefreshReply>,
    /// The age at which the latest sample is replaced for a reader.
    refresh_interval: Duration,
}

/// A handle for reading the samples of a [`UsageMonitor`].
#[derive(Debug)]
pub(crate) struct UsageReader {
    store: Arc<Mutex<UsageStore>>,
    refreshes: mpsc::Sender<RefreshReply>,
}

impl UsageReader {
    /// Takes a new sample unless the latest one is recent. Returns the reason if the node cannot be measured.
    pub(crate) async fn refresh(&self) -> Result<(), String> {
        let (reply, refreshed) = oneshot::channel();
        let _ = self.refreshes.send(reply).await; // a failed send drops the sender, which is handled below
        refreshed.await.map_err(|_| "the worker is shutting down")?
    }

    /// Calls `read` with the samples.
    pub(crate) fn read<T>(&self, read: impl FnOnce(&UsageStore) -> T) -> T {
        read(&lock(&self.store))
    }
}

impl UsageMonitor {
    /// Creates a monitor without samples, and its reader.
    pub(crate) fn new(runtime: LauncherClient, clock: Arc<dyn Clock>, data: PathBuf) -> (Self, UsageReader) {
        let (sender, refreshes) = mpsc::channel(1);
        let reader = UsageReader {
            store: Arc::default(),
            refreshes: sender,
        };
        let monitor = Self {
            runtime,
            clock,
            data,
            store: reader.store.clone(),
            refreshes,
            refresh_interval: MIN_REFRESH_INTERVAL,
        };
        (monitor, reader)
    }

    /// Takes samples until the worker exits.
    pub(crate) async fn run(self, inventory: watch::Receiver<TaskInventory>) {
        let volumes = volumes::measure(self.runtime.clone(), inventory, self.store.clone());
        tokio::join!(self.sample_tasks(), volumes);
    }

    async fn sample_tasks(mut self) {
        let (mut sampled_at, mut result) = (Instant::now(), self.sample(None).await);
        let mut next_point = self.next_history_point();
        loop {
            tokio::select! {
                biased;
                () = sleep_until(next_point.0) => {
                    (sampled_at, result) = (Instant::now(), self.sample(Some(next_point.1)).await);
                    next_point = self.next_history_point();
                }
                Some(reply) = self.refreshes.recv() => {
                    if sampled_at.elapsed() >= self.refresh_interval {
                        (sampled_at, result) = (Instant::now(), self.sample(None).await);
                    }
                    drop(reply.send(result.clone())); // the reader may have given up
                }
            }
        }
    }

    /// Returns when the next point of the history is due, on the monotonic clock and as a Unix time in milliseconds.
    fn next_history_point(&self) -> (Instant, i64) {
        let now_ms = self.clock.now_ms();
        // The timer may have fired slightly before the wall clock reached the previous point.
        let at = history_time(now_ms + HISTORY_INTERVAL_MS / 10) + HISTORY_INTERVAL_MS;
        (Instant::now() + Duration::from_millis(at.abs_diff(now_ms)), at)
    }

    async fn sample(&mut self, history_point: Option<i64>) -> Result<(), String> {
        let tasks = self.runtime.measure_tasks().await;
        let tasks = tasks.map_err(|error| format!("could not measure the tasks: {error}"))?;
        let count = u32::try_from(tasks.len()).unwrap_or(u32::MAX);
        self.refresh_interval = MIN_REFRESH_INTERVAL.max(REFRESH_INTERVAL_PER_TASK * count);
        let time = SampleTime {
            now_ms: self.clock.now_ms(),
            history_point,
        };
        lock(&self.store).record_tasks(tasks, time);
        let host =
            host::measure(&self.data).map_err(|error| format!("could not measure the host: {error}"))?;
        lock(&self.store).record_host(host, time);
        Ok(())
    }
}
