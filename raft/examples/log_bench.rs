//! Benchmarks the log store against a plain preallocated file with one write and one flush per batch, in the
//! same directory.
//!
//! Run `cargo run --release -p bulkhead-raft --example log_bench -- [--json] [DIR]`. The two alternate, so
//! that background load affects both. For the store, it measures what consensus waits for: from `append` to
//! its callback.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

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

const ENTRIES: u64 = 64;
const ENTRY_BYTES: usize = 1024;
const BATCH_BYTES: usize = 64 * ENTRY_BYTES;
const FILE_BYTES: usize = 16 << 20;
const WARM_UP: usize = 300; // past the first rotation: from then on segments are recycled
const ROUNDS: usize = 3000;

#[expect(clippy::disallowed_methods, reason = "a benchmark measures real time")]
fn now() -> Instant {
    Instant::now()
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> io::Result<()> {
    let (options, directories): (Vec<String>, Vec<String>) = std::env::args()
        .skip(1)
        .partition(|argument| argument.starts_with("--"));
    let base = directories.first().map_or_else(std::env::temp_dir, PathBuf::from);
    let directory = base.join(format!("bulkhead-log-bench-{}", std::process::id()));
    RealFileSystem.create_directory(&directory)?;
    let result = run(&directory).await;
    std::fs::remove_dir_all(&directory)?;
    let (log, file) = result?;
    if options.iter().any(|option| option == "--json") {
        print_json(log, file);
    } else {
        print(log, file);
    }
    Ok(())
}

async fn run(directory: &Path) -> io::Result<(LatencyPercentiles, LatencyPercentiles)> {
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
        let start = now();
        store.append(entries, IOFlushed::signal(sender)).await?;
        flushed.await.map_err(io::Error::other)??;
        log.push(start.elapsed());
        if round % 64 == 63 {
            store.purge(log_id(1, at)).await?;
        }
        let start = now();
        plain.append(round)?;
        file.push(start.elapsed());
    }
    Ok((
        percentiles(log.split_off(WARM_UP)),
        percentiles(file.split_off(WARM_UP)),
    ))
}

fn print(log: LatencyPercentiles, file: LatencyPercentiles) {
    println!("{ENTRIES} x {ENTRY_BYTES} B per batch, n={ROUNDS}      p50        p99");
    println!(
        "log store                     {:>9.1?}  {:>9.1?}",
        log.p50, log.p99
    );
    println!(
        "plain preallocated file       {:>9.1?}  {:>9.1?}",
        file.p50, file.p99
    );
    println!(
        "ratio (plain / log store)     {:>9.2}  {:>9.2}",
        file.p50.as_secs_f64() / log.p50.as_secs_f64(),
        file.p99.as_secs_f64() / log.p99.as_secs_f64()
    );
}

/// Prints the results as one line of JSON, for `make bench`.
fn print_json(log: LatencyPercentiles, file: LatencyPercentiles) {
    let times = |latency: LatencyPercentiles| {
        format!(
            r#"{{"p50_ms":{:.4},"p99_ms":{:.4}}}"#,
            latency.p50.as_secs_f64() * 1e3,
            latency.p99.as_secs_f64() * 1e3
        )
    };
    println!(
        r#"{{"n":{ROUNDS},"entries":{ENTRIES},"entry_bytes":{ENTRY_BYTES},"log_store":{},"plain_file":{}}}"#,
        times(log),
        times(file)
    );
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

#[derive(Clone, Copy)]
struct LatencyPercentiles {
    p50: Duration,
    p99: Duration,
}

fn percentiles(mut times: Vec<Duration>) -> LatencyPercentiles {
    times.sort_unstable();
    LatencyPercentiles {
        p50: times[times.len() / 2],
        p99: times[times.len() * 99 / 100],
    }
}
