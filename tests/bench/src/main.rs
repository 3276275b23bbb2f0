//! `bulkhead-bench`: benchmarks a real cluster, compares it with its peers in the same run, and prints one
//! table.
//!
//! The daemons run as in production, with all security enabled. This process generates the load and uses the
//! same client stack for both systems. Each figure includes its sample size and the CPU usage of other
//! processes, because figures from a busy machine should not be quoted. Only a comparison of two builds
//! fails because of a timing.

mod comparison;
mod etcd;
mod floor;
mod image_archive;
mod load;
mod measurement;
mod outage;
mod parts;
mod peer;
mod random;
mod report;
mod samples;
mod saved_run;
mod system;
mod traffic;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Context as _;
use clap::{Parser, ValueEnum};
use tokio::signal::unix::{SignalKind, signal};

use parts::{BenchmarkKind, BenchmarkRun};
use report::BenchmarkReport;
use saved_run::{SavedRun, chart};

/// The manager's allocator, because `decide` and `log` run the manager's code in this process.
#[global_allocator]
static ALLOCATOR: zeroizing_alloc::ZeroAlloc<mimalloc::MiMalloc> =
    zeroizing_alloc::ZeroAlloc(mimalloc::MiMalloc);

/// Benchmark Bulkhead and print the results
#[derive(Debug, Parser)]
#[command(name = "bulkhead-bench", version)]
struct BenchArgs {
    /// Run only these benchmarks, in table order
    #[arg(long, value_delimiter = ',', value_enum)]
    only: Vec<BenchmarkKind>,
    /// Use fewer repetitions, as a smoke test. Do not quote the results
    #[arg(long)]
    quick: bool,
    /// Output format
    #[arg(long, value_enum, default_value_t = BenchReportFormat::Table)]
    format: BenchReportFormat,
    /// Also write the results to this file as JSON
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
    /// Directory of the Bulkhead binaries [default: the directory of this binary]
    #[arg(long, value_name = "DIR")]
    bin: Option<PathBuf>,
    /// Directory on the disk to measure [default: the temporary directory]
    #[arg(long = "dir", value_name = "DIR")]
    directory: Option<PathBuf>,
    /// First three octets of the nodes' loopback addresses; etcd and a second cluster use the next subnet
    #[arg(long, value_name = "A.B.C", default_value = "127.83.0")]
    subnet: String,
    /// Command of Docker Compose v2 or newer
    #[arg(
        long,
        value_name = "COMMAND",
        env = "COMPOSE",
        default_value = "docker compose"
    )]
    compose: String,
    /// Alternate with the binaries in this directory instead of with the peers, and fail if a result has regressed
    #[arg(long, value_name = "DIR", conflicts_with_all = ["format", "out"])]
    baseline: Option<PathBuf>,
    /// Print the SVG chart of a run that --out saved, instead of running benchmarks. It shows only results with a peer
    #[arg(long, value_name = "FILE", conflicts_with_all = ["only", "out", "baseline"])]
    chart: Option<PathBuf>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum BenchReportFormat {
    Table,
    Json,
}

fn main() -> ExitCode {
    let arguments = BenchArgs::parse();
    match start(arguments) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("bulkhead-bench: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn start(arguments: BenchArgs) -> anyhow::Result<bool> {
    if let Some(path) = &arguments.chart {
        print!("{}", chart::render(&SavedRun::read(path)?));
        return Ok(true);
    }
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()?;
    runtime.block_on(async {
        let (mut terminate, mut interrupt) =
            (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
        tokio::select! {
            biased;
            // Dropping the run stops and removes whatever it started.
            _ = terminate.recv() => anyhow::bail!("interrupted by a signal"),
            _ = interrupt.recv() => anyhow::bail!("interrupted by a signal"),
            ran = Box::pin(run(arguments)) => ran,
        }
    })
}

/// Runs the benchmarks. Returns whether all of them completed without a regression.
async fn run(arguments: BenchArgs) -> anyhow::Result<bool> {
    let executable_dir = || {
        let executable = std::env::current_exe().context("could not find the path of this executable")?;
        Ok::<_, anyhow::Error>(executable.parent().map(PathBuf::from).unwrap_or_default())
    };
    let mut parts = arguments.only;
    if parts.is_empty() {
        parts = BenchmarkKind::defaults();
    }
    parts.sort_unstable();
    parts.dedup();
    let options = parts::BenchOptions {
        bin_dir: arguments.bin.map_or_else(executable_dir, Ok)?,
        directory: arguments.directory.unwrap_or_else(std::env::temp_dir),
        subnet: arguments.subnet,
        compose: arguments.compose,
        quick: arguments.quick,
        measures_peers: arguments.baseline.is_none(),
    };
    if let Some(baseline) = arguments.baseline {
        return comparison::compare(&options, &baseline, &parts).await;
    }
    let mut bench = BenchmarkRun::new(options);
    let mut report = BenchmarkReport::new(system::machine(bench.directory()));
    let mut complete = true;
    for part in parts {
        complete &= bench.measure(part, &mut report).await;
    }
    bench.end().await;
    if let Some(path) = arguments.out {
        save(&report, &path)?;
    }
    print!(
        "{}",
        match arguments.format {
            BenchReportFormat::Table => report.table(),
            BenchReportFormat::Json => report.json(),
        }
    );
    Ok(complete)
}

fn save(report: &BenchmarkReport, path: &Path) -> anyhow::Result<()> {
    if let Some(directory) = path.parent() {
        std::fs::create_dir_all(directory)
            .with_context(|| format!("could not create {}", directory.display()))?;
    }
    std::fs::write(path, report.json()).with_context(|| format!("could not write {}", path.display()))
}
