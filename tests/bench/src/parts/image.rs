//! The time from an archive (200 MiB, ten layers) to a running task, on one worker and on ten, compared with
//! `docker load`.

use std::io;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::Context as _;
use tokio::process::Command;
use tokio::time::Instant;

use super::BenchmarkRun;
use super::work::{TaskChangeStream, remove, service};
use crate::image_archive::{self, ImageLayer, probe_config};
use crate::peer::Peer;
use crate::report::{BenchmarkResultRow, MeasurementUnit};
use crate::samples::SampleStatistics;
use crate::system::peak_memory;
use bulkhead_harness::TestCluster;

const LAYERS: usize = 10;
const FILES: usize = 200;
const FILE_BYTES: usize = 100 << 10;
const WORKERS: u8 = 10;

/// Measures the time from loading an image archive until a task runs that image. Each round uses a new image,
/// so that none of its data is cached.
pub(super) async fn measure(bench: &mut BenchmarkRun) -> anyhow::Result<Vec<BenchmarkResultRow>> {
    bench.end().await;
    let rounds = bench.times(3, 1);
    let (mut ours, mut docker, mut peak) = (Vec::new(), Vec::new(), 0);
    let cluster = TestCluster::up(&bench.cluster_config(), 1, 1).await?.0;
    for round in 0..rounds {
        let archive = cluster.path().join("image.tar");
        let name = format!("bench:{round}");
        write(
            &archive,
            &name,
            &cluster.config().binary("bulkhead-probe")?,
            round,
        )?;
        ours.push(run(&cluster, &archive, &name, 1).await?.as_secs_f64());
        if bench.find_peer(Peer::Docker).is_some() {
            docker.extend(docker_load(&archive, &name).await.map(|took| took.as_secs_f64()));
        }
    }
    for pid in [
        cluster.managers[0].pid()?,
        cluster.workers[0].pid()?,
        cluster.workers[0].pid_of("bulkhead-worker")?,
    ] {
        peak = peak.max(peak_memory(pid)?);
    }
    drop(cluster);

    let cluster = TestCluster::up(&bench.cluster_config(), 1, WORKERS).await?.0;
    let archive = cluster.path().join("image.tar");
    write(
        &archive,
        "bench:all",
        &cluster.config().binary("bulkhead-probe")?,
        1_000,
    )?;
    let all = run(&cluster, &archive, "bench:all", WORKERS.into()).await?;

    let ours =
        SampleStatistics::of(ours).context("the benchmark completed no rounds, so there is no result")?;
    let docker = SampleStatistics::of(docker);
    let one = BenchmarkResultRow {
        what: "load and run a 200 MiB image".into(),
        figures: serde_json::json!({ "seconds": ours, "docker_load_seconds": docker }),
        ..BenchmarkResultRow::default()
    };
    let mebibytes = peak as f64 / f64::from(1 << 20);
    Ok(vec![
        one.with_summary(&ours, MeasurementUnit::Seconds)
            .with_peer(Peer::Docker, docker.map(|docker| docker.p50)),
        BenchmarkResultRow {
            what: "peak memory of a manager, launcher or worker during an image load".into(),
            n: "1".into(),
            ..BenchmarkResultRow::default()
        }
        .with_value(mebibytes, MeasurementUnit::Mebibytes),
        BenchmarkResultRow {
            what: format!("load and run a 200 MiB image on {WORKERS} workers of this machine"),
            n: "1".into(),
            ..BenchmarkResultRow::default()
        }
        .with_value(all.as_secs_f64(), MeasurementUnit::Seconds),
    ])
}

/// Loads the image and waits until `replicas` tasks are running. The scheduler spreads them over the workers.
async fn run(cluster: &TestCluster, archive: &Path, name: &str, replicas: u32) -> anyhow::Result<Duration> {
    let mut control = cluster.admin()?.control(&cluster.managers[0].address)?;
    let mut watch = TaskChangeStream::begin(&mut control).await?;
    let start = Instant::now();
    cluster
        .bulkhead(&["image", "load", &archive.to_string_lossy()])
        .await?;
    let mut request = service("image", replicas, None)?;
    if let Some(spec) = &mut request.spec {
        spec.image_name = name.to_owned();
    }
    control.create_service(request).await?;
    watch.wait_for_running(replicas as usize, |_| true).await?;
    let took = start.elapsed();
    remove(&mut control, "image").await?;
    Ok(took)
}

/// Returns the time that Docker takes to load and unpack the same archive, or `None` if Docker is
/// unavailable.
async fn docker_load(archive: &Path, name: &str) -> Option<Duration> {
    let docker = async |line: &[&str]| {
        let mut command = Command::new("docker");
        let quiet = command.args(line).stdout(Stdio::null()).stderr(Stdio::null());
        quiet.status().await.is_ok_and(|status| status.success())
    };
    let start = Instant::now();
    let loaded = docker(&["load", "-q", "-i", &archive.to_string_lossy()]).await;
    let took = start.elapsed();
    docker(&["rmi", "-f", name]).await;
    loaded.then_some(took)
}

/// Writes the archive of an image whose layers of data are unique to `number`.
fn write(path: &Path, name: &str, probe: &Path, number: usize) -> io::Result<()> {
    let mut layers = ImageLayer::random(number * LAYERS..(number + 1) * LAYERS, FILES, FILE_BYTES)?;
    layers.push(ImageLayer::of_probe(probe)?);
    image_archive::write(path, name, &probe_config(), &layers)
}
