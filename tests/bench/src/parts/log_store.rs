//! Compares the log store with a plain preallocated file that has one write and one flush per batch.
//!
//! The two alternate, so that background load affects both. For the store, the benchmark measures what
//! consensus waits for: from `append` to its callback.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use bulkhead_platform::environment::SystemEntropy;
use bulkhead_raft::encryption::{DataKeys, FrameCipher};
use bulkhead_raft::file_system::{FileSystem as _, OpenFile, OpenMode, RealFileSystem};
use bulkhead_raft::log_store::{LogStore, RaftStoreOptions};
use bulkhead_raft::store::RaftStoreConfig;
use bulkhead_raft::{Entry, RaftCommand, TypeConfig, log_id};
use bytes::Bytes;
use openraft::EntryPayload;
use openraft::storage::{IOFlushed, RaftLogStorage as _};
use openraft::type_config::TypeConfigExt as _;
use tokio::time::Instant;

use super::BenchmarkRun;
use crate::report::{BenchmarkResultRow, MeasurementUnit};
use crate::samples::SampleStatistics;

const ENTRIES: u64 = 64;
const ENTRY_BYTES: usize = 1024;
const BATCH_BYTES: usize = 64 * ENTRY_BYTES;
const FILE_BYTES: usize = 16 << 20;
const WARM_UP: usize = 300; // past the first rotation: from then on segments are recycled
const ROUNDS: usize = 3000;

pub(super) async fn measure(bench: &BenchmarkRun) -> anyhow::Result<Vec<BenchmarkResultRow>> {
    let directory = tempfile::TempDir::with_prefix_in("bulkhead-bench-log.", bench.directory())?;
    let (log, file) = append_batches(directory.path()).await?;
    let log = SampleStatistics::of_times(&log).context("no rounds")?;
    let file = SampleStatistics::of_times(&file).context("no rounds")?;
    let ratio = file.p50 / log.p50;
    let row = BenchmarkResultRow {
        what: "log store alone, 64 × 1 KiB per batch, encrypted".into(),
        remark: format!(
            "{ratio:.2} of {} (p99 {})",
            MeasurementUnit::Millis.format(file.p50),
            MeasurementUnit::Millis.format(file.p99)
        ),
        ..BenchmarkResultRow::default()
    };
    Ok(vec![row.with_summary(&log, MeasurementUnit::Millis)])
}

/// Returns the time of each batch in the log store and in the plain file.
async fn append_batches(directory: &Path) -> io::Result<(Vec<Duration>, Vec<Duration>)> {
    let store = RaftStoreConfig {
        fs: Arc::new(RealFileSystem),
        directory: directory.join("log"),
        sealing: FrameCipher {
            keys: Arc::new(DataKeys::new(&[7; 32], None)),
            store: [1; 16],
            cluster_epoch: 1,
            member: 1,
        },
        entropy: Arc::new(SystemEntropy),
        log: RaftStoreOptions::default(),
    };
    let mut store = LogStore::open(&store).map_err(io::Error::other)?;
    let plain = PlainFileLog::new(&directory.join("plain"))?;

    let payload = Bytes::from(vec![0xA5; ENTRY_BYTES]);
    let (mut log, mut file) = (Vec::new(), Vec::new());
    for round in 0..WARM_UP + ROUNDS {
        let at = round as u64 * ENTRIES;
        let entries: Vec<Entry> = (at..at + ENTRIES)
            .map(|index| Entry {
                log_id: log_id(1, index),
                payload: EntryPayload::Normal(RaftCommand(payload.clone())),
            })
            .collect();
        let (sender, flushed) = TypeConfig::oneshot();
        let start = Instant::now();
        store.append(entries, IOFlushed::signal(sender)).await?;
        flushed.await.map_err(io::Error::other)??;
        log.push(start.elapsed());
        if round % 64 == 63 {
            store.purge(log_id(1, at)).await?;
        }
        let start = Instant::now();
        plain.append(round)?;
        file.push(start.elapsed());
    }
    Ok((log.split_off(WARM_UP), file.split_off(WARM_UP)))
}

/// The baseline: a log that only writes, without encryption, checksums or a writer thread.
struct PlainFileLog {
    file: Box<dyn OpenFile>,
    batch: Vec<u8>,
}

impl PlainFileLog {
    fn new(path: &Path) -> io::Result<Self> {
        let file = RealFileSystem.open(path, OpenMode::CreateNew)?;
        file.write_all_at(&vec![0; FILE_BYTES], 0)?;
        file.sync_data()?;
        let batch = vec![0x5A; BATCH_BYTES];
        Ok(Self { file, batch })
    }

    fn append(&self, round: usize) -> io::Result<()> {
        let offset = (round * BATCH_BYTES) % FILE_BYTES;
        self.file.write_all_at(&self.batch, offset as u64)?;
        self.file.sync_data()
    }
}
